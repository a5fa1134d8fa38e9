/** The binary format of a batch of calls, which `docs/develop/http.md` specifies. */

import type { Document } from "./encoding.js";
import { type AtollError, ProxyError, fromProblem } from "./errors.js";
import type { Request, Response } from "./transport.js";

export const MEDIA_TYPE = "application/vnd.atoll.calls";

export const CALLS_MAX = 256;

/** nginx accepts request bodies of up to 1 MiB by default. */
export const BATCH_BYTES_MAX = 900_000;

const CALL_PREFIX_BYTES = 8;
const OUTCOME_PREFIX_BYTES = 16;
const HEARTBEAT = 0x20;
const NO_BYTES = Buffer.alloc(0);

export type Outcome = Response | AtollError;

/** The two parts of a call. The head is ASCII. */
export interface EncodedCall {
  head: string;
  body: Uint8Array;
}

export function encodeCall(request: Request, maybeApplied: boolean): EncodedCall {
  const { method, path, headers, attempt, body = NO_BYTES } = request;
  let head = `${method} ${path}`;
  for (const name in headers) {
    if (/[^ -~]/.test(headers[name]!)) throw new TypeError(`${name} must be printable ASCII`);
    head += `\n${name}: ${headers[name]}`;
  }
  if (attempt !== undefined) head += `\nAtoll-${maybeApplied ? "Retry" : "Attempt"}: ${attempt}`;
  return { head, body: body instanceof Uint8Array ? body : Buffer.from(JSON.stringify(body)) };
}

export function sizeOf({ head, body }: EncodedCall): number {
  return CALL_PREFIX_BYTES + head.length + body.length;
}

export function encodeBatch(calls: EncodedCall[]): Buffer {
  const batch = Buffer.allocUnsafe(calls.reduce((bytes, call) => bytes + sizeOf(call), 0));
  let at = 0;
  for (const { head, body } of calls) {
    at = batch.writeUInt32BE(body.length, batch.writeUInt32BE(head.length, at));
    at += batch.write(head, at, "latin1");
    batch.set(body, at);
    at += body.length;
  }
  return batch;
}

export function damaged(): AtollError {
  return new ProxyError("the response to a batch is damaged", {
    effect: "unknown",
    transient: true,
  });
}

/** Decodes the outcomes of a response as they arrive. */
export class OutcomeReader {
  private chunks: Buffer[] = [];
  private buffered = 0;
  /** The number of bytes without which the next outcome cannot be decoded. */
  private needed = OUTCOME_PREFIX_BYTES;
  /** The remaining bytes of an outcome that is too large. */
  private skipped = 0;
  private readonly receipts = new Map<number, Document>();

  /** @param checkSize Returns the error for an outcome of this size, if it is too large. */
  constructor(
    private readonly gateway: string,
    private readonly checkSize: (bytes: number) => AtollError | undefined,
    private readonly deliver: (index: number, outcome: Outcome) => void,
  ) {}

  /** Delivers the outcomes that a part of the body completes. Throws if one is malformed. */
  push(chunk: Buffer): void {
    const skipped = Math.min(this.skipped, chunk.length);
    this.skipped -= skipped;
    this.chunks.push(skipped === 0 ? chunk : chunk.subarray(skipped));
    if ((this.buffered += chunk.length - skipped) < this.needed) return;
    const buffer = this.chunks.length === 1 ? this.chunks[0]! : Buffer.concat(this.chunks);
    let at = 0;
    for (let end = 0; end !== -1; end = this.decode(buffer, at)) {
      at = end;
      while (buffer[at] === HEARTBEAT) at++;
    }
    this.skipped = Math.max(at - buffer.length, 0);
    this.buffered = Math.max(buffer.length - at, 0);
    this.chunks = this.buffered === 0 ? [] : [buffer.subarray(at)];
  }

  /** Delivers the outcome at a position and returns its end, or returns -1 if it is incomplete. */
  private decode(buffer: Buffer, at: number): number {
    this.needed = OUTCOME_PREFIX_BYTES;
    if (at + this.needed > buffer.length) return -1;
    const index = buffer.readUInt32BE(at);
    const headersAt = at + OUTCOME_PREFIX_BYTES;
    const documentAt = headersAt + buffer.readUInt32BE(at + 4);
    const valuesAt = documentAt + buffer.readUInt32BE(at + 8);
    const end = valuesAt + buffer.readUInt32BE(at + 12);
    const excess = this.checkSize(end - headersAt);
    // Later outcomes may refer to the receipt of one that is too large.
    const hasDocument = !excess || !this.checkSize(valuesAt - headersAt);
    this.needed = (excess ? (hasDocument ? valuesAt : headersAt) : end) - at;
    if (at + this.needed > buffer.length) return -1;
    const document = hasDocument && JSON.parse(buffer.toString("utf8", documentAt, valuesAt));
    const problem = hasDocument && document.schema === undefined && fromProblem(document);
    if (hasDocument && document.schema === undefined && !problem) {
      this.completeReceipt(index, document);
      if (!excess) addValues(document, buffer.subarray(valuesAt, end));
    }
    const headers = parseHeaders(buffer, headersAt, excess ? headersAt : documentAt);
    this.deliver(index, excess ?? (problem || { gateway: this.gateway, headers, document }));
    return end;
  }

  private completeReceipt(index: number, document: Document): void {
    if (document.receipt !== undefined) this.receipts.set(index, document.receipt);
    const full = document.receipt ?? this.receipts.get(document.receipt_like);
    const replicas = full.replicas.map((replica: Document, position: number) =>
      document.micros && "ms" in replica
        ? { ...replica, ms: document.micros[position] / 1000 }
        : replica,
    );
    document.receipt = { ...full, replicas };
  }
}

/** Copies each value, so that it does not keep the whole response in memory. */
function addValues(document: Document, values: Buffer): void {
  let at = 0;
  for (const value of document.values) {
    value.bytes = Buffer.from(values.subarray(at, (at += value.length)));
  }
  if (at !== values.length) throw new RangeError("the lengths of the values do not add up");
}

function parseHeaders(buffer: Buffer, start: number, end: number): Record<string, string> {
  if (start === end) return {};
  const lines = buffer.toString("latin1", start, end).trimEnd().split("\n");
  return Object.fromEntries(lines.map((line) => line.split(/: (.*)/)));
}
