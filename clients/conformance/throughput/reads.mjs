// Prints the reads per second of the key "k" in 32 loops. The argument `bare` selects node:http.

import http from "node:http";
import { setTimeout as sleep } from "node:timers/promises";

import { Atoll } from "../../typescript/dist/index.js";

const { hostname, port } = new URL(process.env.ATOLL_HTTP);
const headers = { Authorization: `Bearer ${process.env.ATOLL_TOKEN}`, Accept: "application/json" };
const options = { hostname, port, headers, path: "/v1/buckets/default/keys/k" };
const bare = () =>
  new Promise((resolve, reject) => {
    http.get(options, (response) => {
      let body = "";
      response.on("data", (chunk) => (body += chunk));
      response.on("end", () =>
        response.statusCode === 200 ? resolve(JSON.parse(body)) : reject(body),
      );
    });
  });
const bucket = Atoll.fromEnvironment().bucket("default");
const read = process.argv[2] === "bare" ? bare : async () => (await bucket.get("k")).value;

let reads = 0;
Array.from({ length: 32 }, async () => {
  for (; ; reads++) await read();
});
await sleep(1000);
reads = 0;
await sleep(3000);
console.log(Math.round(reads / 3));
process.exit();
