/** Mistakes that only plain JavaScript can make. clients/conformance has the common cases. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { buffer as readBytes } from "node:stream/consumers";
import { type TestContext, test } from "node:test";

import { Atoll, text } from "atoll";

/** One response for every request, with the fields that any of them needs. */
const RESULT = { schema: "atoll.test/v1", kind: "strong", revision: 7, rows: [], next: null };

const CALLS = "application/vnd.atoll.calls";

const queryOf = (target: string) => new URLSearchParams(target.split("?")[1]);

async function start(t: TestContext) {
  const requests: { query: URLSearchParams; headers: any; body: string }[] = [];
  const server = createServer(async (request, response) => {
    const body = await readBytes(request);
    const document = Buffer.from(JSON.stringify({ ...RESULT, keys: [], deleted: 0, receipt: {} }));
    if (request.headers["content-type"] !== CALLS) {
      requests.push({ query: queryOf(request.url!), headers: request.headers, body: `${body}` });
      return void response.end(document);
    }
    // The tests make one call at a time.
    const headEnd = 8 + body.readUInt32BE();
    const [target, ...lines] = body.toString("latin1", 8, headEnd).split("\n");
    const headers = Object.fromEntries(lines.map((line) => line.toLowerCase().split(": ")));
    requests.push({ query: queryOf(target!), headers, body: body.toString("utf8", headEnd) });
    const prefix = Buffer.alloc(16);
    prefix.writeUInt32BE(document.length, 8);
    response.setHeader("Content-Type", CALLS).end(Buffer.concat([prefix, document]));
  }).listen(0, "127.0.0.1");
  await once(server, "listening");
  const url = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const client: any = new Atoll({ url, token: "t", discover: false });
  t.after(() => {
    client.close();
    server.close();
  });
  return { client, bucket: client.bucket("b"), requests };
}

const date = new Date("2026-12-01");

/** Each call receives a bucket and its client, and must fail with a matching message. */
const MISTAKES: [(b: any, client: any) => unknown, RegExp][] = [
  [(b) => b.deleteRange("k", { to: date }), /^to: .* not Date/],
  [(b) => b.deleteRange("k", { to: 10 }), /^to: .* not number/],
  [(b) => b.deleteRange("k", { to: ["b"] }), /^to: .* not Array/],
  [(b) => b.deleteRange("k", { from: "a", to: [] }), /^to: .* not Array/],
  [(b) => b.deleteRange("k", { from: "a", to: undefined }), /^to is undefined/],
  [(b) => b.deleteRange("k", { from: null, to: "b" }), /^from: .* not null/],
  [(b) => b.deleteRange("k", { prefix: "", to: "b" }), /^prefix cannot/],
  [(b) => b.deleteRange("k", { all: "" }), /^all: /],
  [(b) => b.deleteRange("k", { all: true, previous: "none" }), /^previous does not apply/],
  [(b) => b.range("k", { from: date }).page(), /^from: .* not Date/],
  [(b) => b.range("k", { page: "abc" }).page(), /^page does not apply/],
  [(b) => b.find("i", { eq: [date] }).page(), /^eq: .* not Date/],
  [(b) => b.find("i", { eq: [{}] }).page(), /^eq: .* not Object/],
  [(b) => b.find("i", { from: NaN }).page(), /^from: .* NaN/],
  [(b) => b.find("i", { to: 1e30 }).page(), /^to: .* use a bigint/],
  [(b) => b.find(undefined).page(), /not undefined/],
  [(b) => b.put("k", "v", { sort: date }), /^sort: .* not Date/],
  [(b) => b.put("k", "v", { sort: 7 }), /^sort: .* not number/],
  [(b) => b.put("\ud800", "v"), /lone surrogate/],
  [(b) => b.put("k", "\udc00"), /lone surrogate/],
  [(b) => b.put("k", "v", 3600), /plain object, not number/],
  [(b) => b.put("k", "v", new Map([["ifAbsent", true]])), /plain object, not Map/],
  [(b) => b.put("k", "v", { ttl: date }), /^ttl: .* not Date/],
  [(b) => b.put("k", "v", { ttl: true }), /^ttl: .* not boolean/],
  [(b) => b.put("k", "v", { ttl: NaN }), /^ttl: .* NaN/],
  [(b) => b.put("k", "v", { strict: "" }), /^strict: /],
  [(b) => b.put("k", "v", { previous: null }), /^previous: .* not null/],
  [(b) => b.put("k", "v", { previous: {} }), /^previous: .* not Object/],
  [(b) => b.put("k", "v", { previous: Promise.resolve() }), /^previous: .* not Promise/],
  [(b) => b.put("k", "v", { previous: [{ revision: 7n }] }), /^previous: .* not Array/],
  [(b) => b.put("k", "v", { previous: 7n }), /^previous: .* not bigint/],
  [(b) => b.put("k", "v", { ifRevision: undefined }), /^ifRevision is undefined/],
  [(b) => b.put("k", "v", { previous: undefined }), /^previous is undefined/],
  [(b) => b.batch([{ key: "a", put: "v", previous: undefined }]), /^previous is undefined/],
  [(b) => b.delete("k", { sort: undefined }), /^sort is undefined/],
  [(b) => b.batch([{ key: "a", sort: undefined, delete: true }]), /^sort is undefined/],
  [(b) => b.put("k", "v", { ifValue: undefined }), /^ifValue is undefined/],
  [(b) => b.put("k", "v", { ifValue: { a: 1 } }), /^ifValue: .* not Object/],
  [(b) => b.put("k", "v", { ifAbsent: "false" }), /^ifAbsent: /],
  [(b) => b.put("k", "v", { token: undefined }), /^token is undefined/],
  [(b) => b.put("k", "v", { token: 2 ** 60 }), /^token: .* safe integer/],
  [(b) => b.put("k", "v", { signal: new AbortController() }), /^signal: /],
  [(b) => b.with({ token: undefined }), /^token is undefined/],
  [(b) => b.increment("k", undefined), /integer, not undefined/],
  [(b) => b.increment("k", 2 ** 53), /safe integer/],
  [(b) => b.add("k", "abc"), /array, not string/],
  [(b) => b.add("k", [...Array(600).fill("a"), 5]), /not number/],
  [(b) => b.add("k", ["a"], { sort: "row" }), /^sort does not apply/],
  [(b) => b.update("k", [{ field: "a", put: undefined }]), /exactly one operation/],
  [
    (b) =>
      b.batch([
        { key: "a", put: "v" },
        { key: "a", put: "v", ttl: 5 },
      ]),
    /^ttl does not/,
  ],
  [(b) => b.batch([{ key: "a", put: "v" }], { previous: "none" }), /^previous does not apply/],
  [(b) => b.transact([{ key: "a", put: undefined, ifAbsent: true }]), /^put is undefined/],
  [(b) => b.transact([{ key: "a", put: "v", ifRevision: undefined }]), /^ifRevision is undefined/],
  [(b) => b.transact([{ key: "a", put: "v", bucket: undefined }]), /^bucket is undefined/],
  [(b) => b.transact([{ key: "a", put: "v", bucket: null }]), /^bucket: .* not null/],
  [(b) => b.transact([{ key: "a", put: "v", ifAbsent: 0 }]), /^ifAbsent: /],
  [(b) => b.transact([{ key: "a", put: "v" }], { idempotencyKey: {} }), /^idempotencyKey: /],
  [(b) => b.snapshot([{ key: "a", bukcet: "other" }]), /^bukcet does not apply/],
  [(b) => b.log("l").append("v", { idempotencyKey: null }), /^idempotencyKey: /],
  [(b) => b.lock("l", { timeout: 5000 }), /^timeout does not apply/],
  [(b) => b.lock("l", { wait: "5000" }), /^wait: .* not string/],
  [(_, client) => client.bucket(undefined).put("k", "v"), /not undefined/],
  [(_, client) => client.createBucket(null, { kind: "lww" }), /not null/],
  [(_, client) => client.createBucket("b", { kind: "lww", n: NaN }), /^n: /],
  [(_, client) => client.alterBucket("b", { properties: { ttl: NaN } }), /^properties: ttl: /],
  [(_, client) => client.alterBucket("b", { indexes: { due: NaN } }), /^indexes: due: /],
  [() => Reflect.construct(Atoll, [{ url: "http://h", token: "t", dc: "eu" }]), /dc does not/],
  [() => text(Uint8Array.of(0xff)), /not valid UTF-8/],
];

test("a mistake is refused before anything is sent", async (t) => {
  const { client, bucket, requests } = await start(t);
  for (const [call, message] of MISTAKES) {
    await t.test(call.toString(), async () => {
      requests.length = 0;
      await assert.rejects(async () => call(bucket, client), { message });
      assert.deepEqual(requests, []);
    });
  }
});

test("a missing condition is accepted beside another one", async (t) => {
  const { bucket, requests } = await start(t);
  await bucket.put("k", "v", { ifRevision: undefined, ifAbsent: true });
  assert.equal(requests[0]!.headers["if-none-match"], "*");
});

test("arguments that change after the call do not change the request", async (t) => {
  const { client, requests } = await start(t);
  const defaults = { ttl: 5000 };
  const key = Buffer.from("key");
  const value = Buffer.from("value");
  const bounds = { from: Buffer.from("a") };
  const bucket = client.bucket("b", defaults);
  defaults.ttl = 1;
  const written = bucket.put(key, value);
  const range = bucket.range(key, bounds);
  for (const buffer of [key, value, bounds.from]) buffer.fill("x");
  await written;
  await range.page();
  const [put, page] = requests;
  assert.deepEqual([put!.body, put!.query.get("ttl")], ["value", "5000ms"]);
  assert.deepEqual([page!.query.get("key64"), page!.query.get("from")], ["a2V5", "a"]);
});

test("modify keeps a default for an option that is undefined", async (t) => {
  const { client, requests } = await start(t);
  await client.bucket("b", { ttl: 5000 }).modify("k", () => "v", { ttl: undefined });
  assert.equal(requests[1]!.query.get("ttl"), "5000ms");
});
