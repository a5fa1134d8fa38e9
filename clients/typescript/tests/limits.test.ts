/** Tests of rate limits and quotas against scripted servers. Sleeps are recorded, not taken. */

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { syncBuiltinESMExports } from "node:module";
import type { AddressInfo } from "node:net";
import { buffer } from "node:stream/consumers";
import { type TestContext, test } from "node:test";
import timers from "node:timers/promises";

import {
  Atoll,
  BatchError,
  type Bucket,
  ConflictError,
  QuotaExceededError,
  RateLimitedError,
  UnavailableError,
} from "atoll";

/** A document, or the text of an event stream. */
type Answer = Record<string, unknown> | string;

const CALLS_TYPE = "application/vnd.atoll.calls";
const DENIED = problem(403, "not permitted");
const WRITTEN = { schema: "atoll.put/v1", receipt: {} };

const CALLS: Record<string, (bucket: Bucket) => Promise<unknown>> = {
  get: (bucket) => bucket.get("k"),
  put: (bucket) => bucket.put("k", "v"),
  increment: (bucket) => bucket.increment("k", 1),
  batch: (bucket) => bucket.getMany(["k"]),
  lock: (bucket) => bucket.lock("k", { wait: 1000 }),
  watch: (bucket) => bucket.watch("k").next(),
  log: (bucket) => bucket.log("k").follow().next(),
  feed: (bucket) => Array.fromAsync(bucket.changes({ follow: true })),
};

function problem(status: number, title: string): Record<string, unknown> {
  return { type: "urn:atoll:test", status, title };
}

function limited(ms: number): Record<string, unknown> {
  return { ...problem(429, "rate limited"), transient: true, retry_after_ms: ms };
}

function outcomes(calls: Buffer, next: () => Answer): Buffer {
  const parts: Buffer[] = [];
  for (let at = 0, index = 0; at < calls.length; index++) {
    at += 8 + calls.readUInt32BE(at) + calls.readUInt32BE(at + 4);
    const document = Buffer.from(JSON.stringify(next()));
    const prefix = Buffer.alloc(16);
    prefix.writeUInt32BE(index, 0);
    prefix.writeUInt32BE(document.length, 8);
    parts.push(prefix, document);
  }
  return Buffer.concat(parts);
}

/**
 * Answers each request, or each call of a batch, with the next answer, and then denies all others.
 * `seen` lists the gateway of each: the client knows `first` and `spare`.
 */
async function serve(t: TestContext, answers: Answer[], discover = false) {
  const seen: string[] = [];
  const sleeps: number[] = [];
  t.mock.method(timers, "setTimeout", async (ms: number) => void sleeps.push(ms));
  syncBuiltinESMExports();
  const server = createServer(async (request, response) => {
    const next = () => answers[seen.push(request.url!.split("/")[1]!) - 1] ?? DENIED;
    const send = (status: number, type: string, body: string | Buffer) =>
      response.writeHead(status, { "Content-Type": type, Connection: "close" }).end(body);
    const body = await buffer(request);
    if (request.headers["content-type"] === CALLS_TYPE) {
      send(200, CALLS_TYPE, outcomes(body, next));
      return;
    }
    const answer = next();
    if (typeof answer === "string") send(200, "text/event-stream", answer);
    else send(Number(answer.status ?? 200), "application/json", JSON.stringify(answer));
  }).listen(0, "127.0.0.1");
  t.after(() => server.close());
  await once(server, "listening");
  const base = `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
  const url = [`${base}/first`, `${base}/spare`];
  const client = new Atoll({ url, token: "t", timeout: 100_000, attemptTimeout: 30_000, discover });
  return { bucket: client.bucket("b"), seen, sleeps };
}

for (const [name, call] of Object.entries(CALLS)) {
  test(`a rate-limited ${name} waits and stays on its gateway`, async (t) => {
    const { bucket, seen, sleeps } = await serve(t, [limited(30_000)]);
    await assert.rejects(call(bucket), { status: 403 });
    assert.deepEqual(seen, ["first", "first"]);
    assert.ok(sleeps[0]! >= 30_000);
  });

  test(`a rate-limited ${name} fails at once if the wait would pass its deadline`, async (t) => {
    const { bucket, seen, sleeps } = await serve(t, [limited(600_000)]);
    const failed = call(bucket);
    await assert.rejects(failed, UnavailableError);
    await assert.rejects(failed, { retryAfter: 600_000, effect: "not applied" });
    assert.deepEqual([seen, sleeps], [["first"], []]);
  });
}

test("of calls that share a request, only the rate-limited one is repeated", async (t) => {
  const { bucket, seen, sleeps } = await serve(t, [WRITTEN, limited(30_000), WRITTEN]);
  await Promise.all([bucket.put("a", "v"), bucket.put("b", "v")]);
  assert.deepEqual(seen, ["first", "first", "first"]);
  assert.ok(sleeps[0]! >= 30_000);
});

test("the unsent writes of a batch fail with the rate limit", async (t) => {
  const { bucket, seen } = await serve(t, [WRITTEN, limited(600_000)]);
  const changes = ["a", "b", "a"].map((key) => ({ key, put: "v" }));
  const error = await bucket.batch(changes).catch((caught) => caught);
  assert.ok(error instanceof BatchError);
  const unsent = error.failures.get(2);
  assert.ok(unsent instanceof RateLimitedError);
  assert.deepEqual([unsent.retryAfter, seen.length], [600_000, 2]);
});

const FOLLOWERS: Record<string, Answer[]> = {
  watch: [`event: problem\ndata: ${JSON.stringify(limited(600_000))}\n\n`],
  feed: [{ schema: "atoll.changes/v1", changes: [], caught_up: true }, limited(600_000)],
};

for (const [name, answers] of Object.entries(FOLLOWERS)) {
  test(`an established ${name} waits beyond the timeout`, async (t) => {
    const { bucket, seen, sleeps } = await serve(t, answers);
    await assert.rejects(CALLS[name]!(bucket), { status: 403 });
    assert.ok(sleeps[0]! >= 600_000 && !seen.includes("spare"));
  });
}

test("the renewal of a lease waits for the rate limit", async (t) => {
  const granted = { schema: "atoll.lock/v1", token: 1, ttl_ms: 600_000 };
  const { bucket, sleeps } = await serve(t, [granted, limited(150_000), problem(409, "lock lost")]);
  await once((await bucket.lock("k")).signal, "abort");
  assert.ok(sleeps[1]! >= 150_000);
});

test("a rate-limited discovery is not repeated", async (t) => {
  const { bucket, seen } = await serve(t, [limited(600_000)], true);
  await assert.rejects(bucket.get("k"), { status: 403 });
  assert.deepEqual(seen, ["first", "first"]);
});

test("an exceeded quota is no conflict and is not repeated", async (t) => {
  const read = { schema: "atoll.get/v1", kind: "lww", values: [], context: "c", receipt: {} };
  const { bucket, seen } = await serve(t, [read, problem(409, "quota exceeded")]);
  const error = await bucket.modify("k", () => "v").catch((caught) => caught);
  assert.ok(error instanceof QuotaExceededError && !(error instanceof ConflictError));
  assert.equal(seen.length, 2);
});
