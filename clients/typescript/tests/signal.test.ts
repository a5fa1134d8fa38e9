import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import type { AddressInfo } from "node:net";
import { test } from "node:test";

import { Atoll, type Bucket } from "atoll";

const CALLS: [string, (bucket: Bucket, signal: AbortSignal) => Promise<unknown>, string][] = [
  ["get", (bucket, signal) => bucket.get("k", { signal }), "not applied"],
  ["put", (bucket, signal) => bucket.put("k", "v", { signal }), "unknown"],
  ["lock", (bucket, signal) => bucket.lock("k", { signal }), "unknown"],
  ["watch", (bucket, signal) => bucket.watch("k", { signal }).next(), "not applied"],
  ["batch", (bucket, signal) => bucket.getMany(["k"], { signal }), "not applied"],
];

for (const [name, call, effect] of CALLS) {
  test(`an aborted ${name} closes its connection and reports its effect`, async (t) => {
    const controller = new AbortController();
    const silent = createServer((_, response) => {
      // An aborted acquisition asks whether it holds the lock.
      if (controller.signal.aborted) response.writeHead(404, { Connection: "close" }).end();
      controller.abort("enough");
    }).listen(0, "127.0.0.1");
    t.after(() => silent.close());
    await once(silent, "listening");
    const closed = once(silent, "connection").then(([socket]) => once(socket, "close"));
    const url = `http://127.0.0.1:${(silent.address() as AddressInfo).port}`;
    const bucket = new Atoll({ url, token: "t", discover: false }).bucket("b");
    await assert.rejects(call(bucket, controller.signal), {
      name: "AbortError",
      cause: "enough",
      effect,
    });
    await closed;
  });
}

test("a call is sent while timers are faked", { timeout: 30_000 }, async (t) => {
  const denying = createServer((_, response) => {
    response.writeHead(403, { Connection: "close" }).end();
  }).listen(0, "127.0.0.1");
  t.after(() => denying.close());
  await once(denying, "listening");
  const url = `http://127.0.0.1:${(denying.address() as AddressInfo).port}`;
  const bucket = new Atoll({ url, token: "t", discover: false }).bucket("b");
  t.mock.timers.enable();
  await assert.rejects(bucket.get("k"), { status: 403 });
});
