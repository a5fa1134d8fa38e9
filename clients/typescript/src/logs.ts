/** Ordered logs in sorted strong buckets. */

import { randomUUID } from "node:crypto";

import {
  type Data,
  type Document,
  type Integer,
  fromBase64,
  integer,
  toBytes,
} from "./encoding.js";
import type { GeneralOptions } from "./options.js";
import { events } from "./streams.js";
import type { Transport } from "./transport.js";
import type { Count, Receipt } from "./values.js";

/** An entry of a log. Offsets increase, but can have gaps. */
export interface LogEntry {
  offset: bigint;
  value: Uint8Array;
  receipt: Receipt;
}

export interface LogReadOptions extends GeneralOptions {
  /** The offset after which to read. Default: the oldest entry comes first. */
  after?: Integer;
}

/**
 * A log, the same as that of `atoll log`.
 *
 * Reading throws `PositionTrimmedError` if entries after the offset have been trimmed, and
 * `PositionLostError` if the offset is not in the log's history.
 */
export class Log {
  /** @internal */
  constructor(
    private readonly transport: Transport,
    private readonly url: (options: object, isWrite: boolean) => string,
    private readonly signal: AbortSignal | undefined,
  ) {}

  /** Appends an entry exactly once. An `idempotencyKey` also deduplicates separate calls. */
  async append(
    value: Data,
    options: GeneralOptions & { idempotencyKey?: string } = {},
  ): Promise<LogEntry> {
    const { idempotencyKey = randomUUID(), signal = this.signal, ...others } = options;
    const [body, headers] = [toBytes(value), { "Idempotency-Key": idempotencyKey }];
    const request = { method: "POST", path: this.url(others, true), body, headers, signal };
    const { number, receipt } = (await this.transport.request(request)).document;
    return { offset: BigInt(number), value: body, receipt };
  }

  /** Yields the entries up to the current end. */
  async *read(options: LogReadOptions = {}): AsyncGenerator<LogEntry> {
    const { signal = this.signal } = options;
    for (let after = options.after, end: bigint | undefined; ;) {
      const path = this.url({ ...options, after }, false);
      const { document } = await this.transport.request({ method: "GET", path, signal });
      for (const entry of document.entries) yield toEntry({ ...entry, receipt: document.receipt });
      after = BigInt(document.after);
      if (after >= (end ??= BigInt(document.last))) return;
    }
  }

  /** Yields the entries, and waits for new ones. It reconnects like `Bucket.watch`. */
  async *follow(options: LogReadOptions = {}): AsyncGenerator<LogEntry> {
    const { signal = this.signal } = options;
    for await (const entry of events(this.transport, this.url(options, false), signal))
      yield toEntry(entry);
  }

  /** Deletes the entries before an offset, which may be at most one beyond the last entry. */
  async trim(before: Integer, options: GeneralOptions = {}): Promise<Count> {
    const path = this.url({ ...options, before: integer(before) }, true);
    const { document } = await this.transport.request({
      method: "DELETE",
      path,
      signal: options.signal ?? this.signal,
    });
    return { count: document.deleted, receipt: document.receipt };
  }
}

function toEntry({ number, base64, receipt }: Document): LogEntry {
  return { offset: BigInt(number), value: fromBase64(base64), receipt };
}
