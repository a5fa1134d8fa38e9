/** The execution of explicit batches, as concurrent calls that the coalescer combines. */

import { randomUUID } from "node:crypto";

import { BATCH_BYTES_MAX, CALLS_MAX } from "./calls.js";
import { type Write, onlyIncrements } from "./changes.js";
import { type KeyName, fromBase64, keyPath } from "./encoding.js";
import {
  AtollError,
  BatchError,
  InvalidRequestError,
  RateLimitedError,
  UnavailableError,
  own,
  requiredWait,
} from "./errors.js";
import type { Request, Transport } from "./transport.js";
import { Reading, type WriteResult, skipped, writeResult } from "./values.js";
import { originOf } from "./versions.js";

const NOTHING_TO_DELETE = "nothing to delete";

type Outcome = WriteResult | AtollError;

/** The call for a write of a batch, and the key that it changes. */
interface BatchWrite {
  call: Request & { body?: Uint8Array };
  origin: string;
}

/** Sends a call for one key. A write with an operation ID becomes an attempt if it can. */
export function sendCall(transport: Transport, call: Request): ReturnType<Transport["request"]> {
  if (call.headers?.["Idempotency-Key"] !== undefined) {
    call.attempt = transport.coalescer.strongContext(call.batchPath!);
  }
  return transport.request(call);
}

/** Returns the result of a write. It is not an error if there was nothing to delete. */
export async function completeWrite(
  sent: ReturnType<Transport["request"]>,
  origin: string,
): Promise<WriteResult> {
  try {
    const { document, headers } = await sent;
    return writeResult(document, origin, "atoll-warning" in headers);
  } catch (error) {
    if (own(error).title === NOTHING_TO_DELETE) return skipped(origin);
    throw error;
  }
}

/** Returns the state of each key, in order. Throws the first error that persists. */
export async function read(
  transport: Transport,
  { path: batchPath, signal }: Request,
  bucket: string,
  keys: KeyName[],
): Promise<Reading[]> {
  if (keys.some((name) => name.bucket !== undefined)) {
    throw new InvalidRequestError("only a snapshot can read the keys of another bucket");
  }
  const readOne = async ({ key, sort }: KeyName) => {
    const call = { method: "GET", path: keyPath("keys", key, { sort }), batchPath, signal };
    return new Reading((await transport.request(call)).document, originOf(bucket, key, sort));
  };
  const readings: Reading[] = [];
  while (readings.length < keys.length) {
    const chunk = keys.slice(readings.length, readings.length + CALLS_MAX);
    readings.push(...(await Promise.all(chunk.map(readOne))));
  }
  return readings;
}

/** Applies the changes. Stops early at a lasting rate limit or unavailability. */
export async function write(
  transport: Transport,
  request: Request,
  changes: Write[],
): Promise<WriteResult[]> {
  const writeOne = ({ call, origin }: BatchWrite) =>
    completeWrite(sendCall(transport, call), origin).catch(own);
  const outcomes: Outcome[] = [];
  let unsent: AtollError | undefined;
  for (const chunk of chunks(changes.map((change) => toCall(request, change)))) {
    const written = await Promise.all(chunk.map(writeOne));
    outcomes.push(...written);
    unsent = reasonToStop(written);
    if (unsent !== undefined) break;
  }
  const failures = new Map<number, AtollError>();
  for (const index of changes.keys()) {
    const outcome = outcomes[index] ?? unsent;
    if (outcome instanceof AtollError) failures.set(index, outcome);
  }
  const [first, ...others] = failures.values();
  if (first === undefined) return outcomes as WriteResult[];
  const isPartial =
    failures.size < changes.length || [first, ...others].some((it) => it.maybeApplied);
  // For example, the bucket does not exist or has another kind.
  if (!isPartial && others.every((error) => error.name === first.name)) throw first;
  const message = `${failures.size} of ${changes.length} writes failed, the first with: ${first.message}`;
  const error = new BatchError(message, {
    effect: isPartial ? "unknown" : "not applied",
    cause: first,
  });
  error.failures = failures;
  throw error;
}

/** Returns the error of the remaining writes, if they must not be sent after these outcomes. */
function reasonToStop(written: Outcome[]): AtollError | undefined {
  const message = "not sent after earlier failures";
  if (written.some((outcome) => outcome instanceof RateLimitedError)) {
    const document = { retry_after_ms: Math.max(...written.map(requiredWait)) };
    return new RateLimitedError(message, { document, transient: true });
  }
  if (written.every((outcome) => outcome instanceof AtollError && outcome.transient)) {
    return new UnavailableError(message, { transient: true });
  }
  return undefined;
}

function toCall({ path: batchPath, signal }: Request, { origin, change }: Write): BatchWrite {
  const { key, sort, context, ...operation } = change;
  const path = keyPath("keys", fromBase64(key.base64), { sort: sort && fromBase64(sort.base64) });
  // A counter would store the ID of each increment, which limits the rate of a busy one.
  const isUnrepeatable = onlyIncrements(operation) !== undefined;
  const headers: Record<string, string> = isUnrepeatable ? {} : { "Idempotency-Key": randomUUID() };
  if (context !== undefined) headers["Atoll-Context"] = context;
  const call = { path, batchPath, headers, signal, isUnrepeatable };
  if (operation.delete) return { origin, call: { ...call, method: "DELETE" } };
  const method = operation.put ? "PUT" : "POST";
  const body = operation.put
    ? fromBase64(operation.put.base64)
    : Buffer.from(JSON.stringify(operation));
  return { origin, call: { ...call, method, body } };
}

/** Splits at the limits of a request, and before a repeated key. */
function* chunks(writes: BatchWrite[]): Generator<BatchWrite[]> {
  let chunk = new Map<string, BatchWrite>();
  let bytes = 0;
  for (const one of writes) {
    const length = one.call.body?.length ?? 0;
    const isFull = chunk.size === CALLS_MAX || bytes + length > BATCH_BYTES_MAX;
    if (chunk.size > 0 && (chunk.has(one.origin) || isFull)) {
      yield [...chunk.values()];
      [chunk, bytes] = [new Map(), 0];
    }
    chunk.set(one.origin, one);
    bytes += length;
  }
  if (chunk.size > 0) yield [...chunk.values()];
}
