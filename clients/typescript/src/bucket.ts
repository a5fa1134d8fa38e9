/** The keys of a bucket: values of all kinds, batches, transactions, watches, locks and logs. */

import { randomUUID } from "node:crypto";

import * as batches from "./batches.js";
import {
  type BatchChange,
  type FieldChange,
  type RowWrite,
  type TransactionEntry,
  encode,
  onlyIncrements,
} from "./changes.js";
import {
  type Data,
  type Document,
  type Integer,
  type Key,
  type Query,
  bucketPath,
  fromBase64,
  integer,
  keyFields,
  keyUrl,
  toBytes,
  withQuery,
} from "./encoding.js";
import { BucketNotFoundError, ConditionFailedError, InvalidRequestError, own } from "./errors.js";
import type { FindOptions, IndexQuery } from "./indexes.js";
import { type Lease, type LockOptions, acquire } from "./locks.js";
import { Log } from "./logs.js";
import {
  type BucketOptions,
  CHANGE,
  type ChangeOptions,
  DELETE,
  FIND,
  GENERAL,
  type GeneralOptions,
  PUT,
  QUORUM,
  type QuorumOptions,
  RANGE,
  READ,
  type ReadOptions,
  type RowOptions,
  type WriteOptions,
  checkDefaults,
  toQuery,
} from "./options.js";
import { type Bounds, type RangeOptions, RowRange, RowSelection, addPages } from "./rows.js";
import { type ChangesPage, events, pages } from "./streams.js";
import { Backoff, type Request, type Response, type Transport } from "./transport.js";
import {
  type Count,
  FoundRow,
  Reading,
  type Receipt,
  WatchEvent,
  type WriteResult,
  skipped,
  writeResult,
  contextOf,
  lacksContext,
} from "./values.js";

/** With elements of the maximum size, a request stays below the 1 MiB that nginx accepts. */
const ELEMENTS_PER_REQUEST = 500;

/** The number of attempts to return a counter session to its gateway through a load balancer. */
const RELEASE_ATTEMPTS = 16;

const SESSION_KEYS_MAX = 10_000;

/** The times for which the gateway may scan before it responds. */
const ROW_SCAN_MS = 2000;
const KEY_SCAN_MS = 5000;

/** What a session has observed of one key. After a read, the token is also a context. */
interface SessionState {
  token?: string;
  isContext?: boolean;
}

export interface TransactionOptions extends GeneralOptions {
  token?: bigint;
  ttl?: number | "forever";
  /** Lets the call be repeated safely after an unknown outcome, also by another process. */
  idempotencyKey?: string;
}

export interface ListOptions extends QuorumOptions {
  prefix?: Data;
  maxStaleness?: number;
  /** The `next` of the previous page. */
  page?: string;
}

/** A page of a listing. It can be empty; the listing has ended only if `next` is absent. */
export interface KeyPage {
  keys: Uint8Array[];
  next?: string;
  receipt: Receipt;
}

export interface ChangesOptions extends GeneralOptions {
  /** The cursor of an earlier page. Default: all existing rows come first. */
  cursor?: string;
  /** Selects one key, with all its rows in a sorted bucket. */
  key?: Data;
  /** Selects the keys with this prefix or, with `key`, the sort keys. */
  prefix?: Data;
  /** Selects one of several disjoint parts of the keys, such as `2/8`. */
  part?: `${number}/${number}`;
  /** Skips the existing rows if there is no cursor. */
  fromNow?: boolean;
  /** Waits for further changes, and retries transient errors after the first page. */
  follow?: boolean;
  /** The maximum number of changes per page, up to the default of 1,000. */
  limit?: number;
}

/** A bucket with default options. A method for another kind of bucket throws `WrongKindError`. */
export class Bucket {
  /** @internal */
  constructor(
    private readonly transport: Transport,
    readonly name: string,
    private readonly defaults: BucketOptions,
    private readonly sessionKeys?: Map<string, SessionState>,
  ) {
    checkDefaults(defaults);
  }

  /** Returns the same bucket with further defaults, e.g. `{ token: lease.token }` for fencing. */
  with(defaults: BucketOptions): Bucket {
    return new Bucket(
      this.transport,
      this.name,
      { ...this.defaults, ...defaults },
      this.sessionKeys,
    );
  }

  /**
   * Returns the same bucket with session guarantees, for one request at a time. Each read reflects
   * the session's earlier reads and writes of that key, and a write replaces what the session has
   * read. A session can access 10,000 keys, but no batches or ranges.
   */
  session(): Bucket {
    return new Bucket(this.transport, this.name, this.defaults, new Map());
  }

  /** Reads a key of any kind. It is not an error if the key has no value. */
  async get(key: Data, options: ReadOptions & RowOptions = {}): Promise<Reading> {
    return new Reading((await this.send(key, READ, options, { method: "GET" })).document);
  }

  /** Writes the value of a register, an `lww` value or a strong key. */
  async put(key: Data, value: Data, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.write(key, PUT, options, "PUT", toBytes(value));
  }

  /** Deletes a key of any kind. It is not an error if the key has no value. */
  delete(key: Data, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.write(key, DELETE, options, "DELETE");
  }

  /**
   * Reads a key, and replaces exactly the values that were read with the result of `change`.
   *
   * `change` receives no value, one value or all siblings, and returns null to delete the key. In a
   * strong bucket it is called again whenever another client has written first.
   */
  async modify(
    key: Data,
    change: (values: Uint8Array[]) => Data | null | Promise<Data | null>,
    { sort, ...options }: BucketOptions & RowOptions = {},
  ): Promise<WriteResult> {
    const [bucket, backoff] = [this.with(options), new Backoff(this.transport.timeout)];
    for (;;) {
      const previous = await bucket.get(key, { sort });
      const value = await change(previous.values);
      try {
        const replacing = { sort, previous };
        return await (value === null
          ? bucket.delete(key, replacing)
          : bucket.put(key, value, replacing));
      } catch (error) {
        if (!(error instanceof ConditionFailedError)) throw error;
        error.transient = true;
        await backoff.retry(error, bucket.defaults.signal);
      }
    }
  }

  /** Adds to a counter or a strong integer exactly once. The result has the new `sum`. */
  async increment(key: Data, by: Integer = 1, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.countOnce(key, encode({ increment: by }), options);
  }

  /** Adds elements to a set, not atomically. `ttl` applies to each of these elements. */
  add(key: Data, elements: Data[], options: WriteOptions = {}): Promise<WriteResult> {
    return this.changeSet(key, "add", elements, options);
  }

  /**
   * Removes elements from a set. A concurrent addition of the same element wins. `previous` applies
   * to a single element, and is the result of `get` with `sort`, or a row of `range`.
   */
  remove(
    key: Data,
    elements: Data[],
    options: QuorumOptions & Pick<ChangeOptions, "previous"> = {},
  ): Promise<WriteResult> {
    return this.changeSet(key, "remove", elements, options);
  }

  /** Turns a flag on. */
  enable(key: Data, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.write(key, CHANGE, options, "POST", { enable: true });
  }

  /** Turns a flag off. A concurrent `enable` wins. */
  disable(key: Data, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.write(key, DELETE, options, "POST", { enable: false });
  }

  /** Raises a maximum to at least this number. */
  async raise(key: Data, number: Integer, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.write(key, CHANGE, options, "POST", encode({ raise: number }));
  }

  /** Applies changes to the fields of a map. Increments count exactly once. */
  async update(
    key: Data,
    changes: FieldChange[],
    options: ChangeOptions = {},
  ): Promise<WriteResult> {
    const operation = encode({ update: changes });
    if (onlyIncrements(operation)) return this.countOnce(key, operation, options);
    return this.write(key, CHANGE, options, "POST", operation);
  }

  /** Yields the keys that start with `prefix`, in unspecified order. This is a full scan. */
  async *keys(options: ListOptions = {}): AsyncGenerator<Uint8Array> {
    let page = options.page;
    do {
      const { keys, next } = await this.keyPage({ ...options, page });
      yield* keys;
      page = next;
    } while (page !== undefined);
  }

  /** Reads up to 1,000 keys that start with `prefix`. */
  async keyPage(options: ListOptions = {}): Promise<KeyPage> {
    const request = this.request("GET", "keys", [...QUORUM, "maxStaleness"], options);
    const { document } = await this.transport.request({ ...request, wait: KEY_SCAN_MS });
    const keys = document.keys.map((key: Document) => fromBase64(key.base64));
    return { keys, next: document.next ?? undefined, receipt: document.receipt };
  }

  /** Selects rows of a key, or elements of a set, to iterate over, page through or count. */
  range(key: Data, { limit, ...options }: RangeOptions = {}): RowRange {
    return new RowRange(
      (query) => this.sendRows(key, RANGE, options, query, { method: "GET" }),
      limit,
    );
  }

  /** Selects rows by a secondary index. Each page visits every node. */
  find(index: string, { limit, ...options }: FindOptions = {}): IndexQuery {
    const resource = `indexes/${encodeURIComponent(index)}`;
    const send = async (query: Query) => {
      this.refuseSession();
      const request = this.request("GET", resource, FIND, { ...options, ...query });
      return (await this.transport.request({ ...request, wait: ROW_SCAN_MS })).document;
    };
    return new RowSelection(send, (document, receipt) => new FoundRow(document, receipt), limit);
  }

  /**
   * Deletes the rows within the bounds, or `all` rows of the key. This is not atomic. The count is
   * too low if a response was lost.
   */
  deleteRange(key: Data, options: Bounds & QuorumOptions & { all?: boolean }): Promise<Count> {
    return addPages(
      (query) => this.sendRows(key, DELETE, options, query, { method: "DELETE" }),
      "deleted",
    );
  }

  /** Changes up to 1,000 distinct rows of a key with one request, not atomically. */
  async batchRows(
    key: Data,
    changes: RowWrite[],
    options: WriteOptions = {},
  ): Promise<WriteResult> {
    const change = changes.map(encode);
    const isUnrepeatable = change.some(onlyIncrements);
    const headers: Record<string, string> = isUnrepeatable
      ? {}
      : { "Idempotency-Key": randomUUID() };
    const request = { method: "POST", body: { change }, headers, isUnrepeatable };
    return writeResult(await this.sendRows(key, CHANGE, options, {}, request));
  }

  /** Reads any number of keys, and returns them in the same order. The result is not a snapshot. */
  async getMany(keys: Key[], options: ReadOptions = {}): Promise<Reading[]> {
    this.refuseSession();
    return batches.read(this.transport, this.request("POST", "many", READ, options), keys);
  }

  /**
   * Applies any number of independent changes, not atomically, and returns their results in the
   * same order. Changes of the same key are sent in order.
   *
   * Throws `BatchError` if some fail. If none was applied, and all for the same reason, it throws
   * the error for that reason instead. An increment is not repeated after an unknown outcome.
   */
  async batch(changes: BatchChange[], options: WriteOptions = {}): Promise<WriteResult[]> {
    this.refuseSession();
    return batches.write(
      this.transport,
      this.request("POST", "many", CHANGE, options),
      changes.map(encode),
    );
  }

  /**
   * Applies changes to up to 100 strong keys atomically, and returns their results in the same
   * order. The `entry` of an error identifies the change that has failed.
   */
  async transact(
    entries: TransactionEntry[],
    options: TransactionOptions = {},
  ): Promise<WriteResult[]> {
    const { idempotencyKey = randomUUID(), ...others } = options;
    const { document } = await this.transport.request({
      ...this.request("POST", "tx", [...GENERAL, "token", "ttl"], others),
      body: { changes: entries.map(encode) },
      headers: { "Idempotency-Key": idempotencyKey },
    });
    return document.keys.map((key: Document) => writeResult({ ...key, receipt: document.receipt }));
  }

  /** Reads up to 100 strong keys as they were at one instant, and returns them in the same order. */
  async snapshot(keys: Key[], options: GeneralOptions = {}): Promise<Reading[]> {
    const request = this.request("POST", "snapshot", GENERAL, options);
    const body = { keys: keys.map(keyFields) };
    const { document } = await this.transport.request({ ...request, body, isRead: true });
    return document.keys.map((key: Document) => new Reading(key, document.receipt));
  }

  /**
   * Yields the current state of a strong key, or only states after the revision `since`, and then
   * its changes. The latest state is always delivered, but others may be skipped.
   *
   * It fails if the first connection cannot be established in time, and afterwards reconnects for
   * as long as that takes. After `PositionLostError`, watch again without `since`.
   */
  async *watch(
    key: Data,
    options: GeneralOptions & RowOptions & { since?: Integer } = {},
  ): AsyncGenerator<WatchEvent> {
    const path = keyUrl(this.name, "watch", key, toQuery(this.defaults, GENERAL, options));
    for await (const event of events(this.transport, path, this.signal(options))) {
      yield new WatchEvent({ ...event, kind: "strong" });
    }
  }

  /**
   * Yields the pages of the bucket's change feed until one has caught up.
   *
   * The current state of each changed row is delivered at least once. `PositionLostError` means
   * that the cursor may have missed a delete: discard the copy and start without a cursor.
   */
  changes({
    follow = false,
    limit = 1000,
    ...options
  }: ChangesOptions = {}): AsyncGenerator<ChangesPage> {
    const query = toQuery(this.defaults, GENERAL, { ...options, limit });
    return pages(
      this.transport,
      `${bucketPath(this.name)}/changes`,
      query,
      follow,
      this.signal(options),
    );
  }

  /**
   * Acquires a lock in a strong bucket, the same as that of `atoll lock`. It is not reentrant.
   * Throws `LockHeldError` if the lock does not become free within `wait`.
   */
  lock(name: Data, options: LockOptions = {}): Promise<Lease> {
    return acquire(this.transport, (query) => this.lockUrl(name, query), {
      ...options,
      signal: this.signal(options),
    });
  }

  /** Runs `work` while holding a lock. Throws `LockLostError` if the lease was lost meanwhile. */
  async withLock<T>(
    name: Data,
    work: (lease: Lease) => Promise<T>,
    options: LockOptions = {},
  ): Promise<T> {
    const lease = await this.lock(name, options);
    let result: T;
    try {
      result = await work(lease);
    } catch (error) {
      await lease.release().catch(() => {});
      throw error;
    }
    await lease.release();
    return result;
  }

  /** Returns the name of the holder of a lock, or undefined if it is free. */
  async lockHolder(
    name: Data,
    options: Pick<GeneralOptions, "signal"> = {},
  ): Promise<string | undefined> {
    const request = { method: "GET", path: this.lockUrl(name, {}), signal: this.signal(options) };
    return (await this.transport.request(request)).document.holder ?? undefined;
  }

  /** Returns a log in a sorted strong bucket. */
  log(name: Data): Log {
    const url = (options: object, isWrite: boolean) =>
      keyUrl(
        this.name,
        "logs",
        name,
        toQuery(this.defaults, isWrite ? [...GENERAL, "token"] : GENERAL, options),
      );
    return new Log(this.transport, url, this.defaults.signal);
  }

  /** Sends the elements in groups. A context or a session applies to single elements. */
  private async changeSet(
    key: Data,
    verb: "add" | "remove",
    elements: Data[],
    options: ChangeOptions,
  ): Promise<WriteResult> {
    if (!Array.isArray(elements)) throw new TypeError("expected an array of elements");
    if (options.previous && elements.length !== 1)
      throw new TypeError("`previous` applies to exactly one element");
    const isSingle = options.previous !== undefined || this.sessionKeys !== undefined;
    const [size, accepted] = [
      isSingle ? 1 : ELEMENTS_PER_REQUEST,
      verb === "add" ? CHANGE : DELETE,
    ];
    let result = skipped();
    for (let start = 0; start < elements.length; start += size) {
      const group = elements.slice(start, start + size);
      const operation = isSingle ? { enable: verb === "add" } : encode({ [verb]: group });
      try {
        result = await this.write(
          key,
          accepted,
          { ...options, sort: isSingle ? group[0] : undefined },
          "POST",
          operation,
        );
      } catch (error) {
        if (start > 0) own(error).effect = "unknown";
        throw error;
      }
    }
    return result;
  }

  /** Applies an operation with increments, using sessions that the gateway lends. */
  private async countOnce(
    key: Data,
    operation: Document,
    options: ChangeOptions,
  ): Promise<WriteResult> {
    const prefer: Record<string, string> =
      "increment" in operation ? { Prefer: "return=representation" } : {};
    const path = keyUrl(this.name, "prepare", key, { sort: options.sort });
    for (let attempt = 0; attempt < 2; attempt++) {
      const preparation = {
        method: "POST",
        path,
        body: operation,
        isRead: true,
        signal: this.signal(options),
      };
      const prepared = await this.transport.request(preparation);
      const { bucket, kind, operation: body } = prepared.document;
      const headers = { "Idempotency-Key": randomUUID(), ...(kind === "strong" ? {} : prefer) };
      try {
        const response = await this.send(
          key,
          CHANGE,
          options,
          { method: "POST", body, headers },
          bucket,
        );
        const isLent = kind !== "strong" && !response.headers["atoll-prepared"];
        if (isLent && response.gateway === prepared.gateway) {
          await this.releaseSessions(
            keyUrl(bucket, "keys", key, toQuery(this.defaults, CHANGE, options)),
            body,
          );
        }
        return writeResult(response.document);
      } catch (caught) {
        const error = own(caught);
        if (error.maybeApplied) throw error;
        if (error.title === "too many sessions") break;
        // The bucket may have been created again, or the counter deleted.
        if (!(error instanceof BucketNotFoundError || error.title === "counter session ended"))
          throw error;
      }
    }
    // A plain increment needs no session, but cannot be repeated after an unknown outcome.
    const request = { method: "POST", body: operation, headers: prefer, isUnrepeatable: true };
    return writeResult((await this.send(key, CHANGE, options, request)).document);
  }

  /** Repeats acknowledged increments until they reach the gateway that prepared them. */
  private async releaseSessions(path: string, operation: Document): Promise<void> {
    const request = { method: "POST", path, body: onlyIncrements(operation) };
    for (let attempt = 0; attempt < RELEASE_ATTEMPTS; attempt++) {
      const response = await this.transport.request(request, 1000).catch(() => undefined);
      if (response === undefined || response.headers["atoll-prepared"]) return;
    }
  }

  private async write(
    key: Data,
    accepted: string[],
    options: ChangeOptions,
    method: string,
    body?: Request["body"],
  ): Promise<WriteResult> {
    try {
      const request = { method, body, headers: { "Idempotency-Key": randomUUID() } };
      const { document, headers } = await this.send(key, accepted, options, request);
      return writeResult(document, "atoll-warning" in headers);
    } catch (error) {
      if (own(error).title === batches.NOTHING_TO_DELETE) return skipped();
      throw error;
    }
  }

  /** Sends a request for one key, within the session if there is one. */
  private async send(
    key: Data,
    accepted: string[],
    options: ChangeOptions,
    request: Omit<Request, "path">,
    bucket = this.name,
  ): Promise<Response> {
    const headers = { ...request.headers };
    const { previous, ifAbsent, ifRevision = previous?.revision } = options;
    const state = this.sessionState(key, options.sort);
    const observed =
      previous ??
      (state?.isContext && request.method !== "GET" ? { context: state.token } : undefined);
    if (observed && previous?.revision === undefined)
      headers["Atoll-Context"] = contextOf(observed);
    if (ifRevision !== undefined) headers["If-Match"] = `"${integer(ifRevision)}"`;
    if (ifAbsent) headers["If-None-Match"] = "*";
    if (state) headers["Atoll-Session"] = state.token ?? "new";
    const path = keyUrl(bucket, "keys", key, toQuery(this.defaults, accepted, options));
    const response = await this.transport.request({
      ...request,
      path,
      headers,
      signal: this.signal(options),
    });
    if (state) {
      state.token = (response.headers["atoll-session"] as string | undefined) || state.token;
      if (request.method === "GET" && response.document.revision === undefined)
        state.isContext = !lacksContext(response.document);
    }
    return response;
  }

  private sessionState(key: Data, sort: Data | undefined): SessionState | undefined {
    if (this.sessionKeys === undefined) return undefined;
    const name = JSON.stringify(keyFields({ key, sort }));
    if (!this.sessionKeys.has(name)) {
      if (this.sessionKeys.size >= SESSION_KEYS_MAX) {
        throw new InvalidRequestError(`a session can access at most ${SESSION_KEYS_MAX} keys`);
      }
      this.sessionKeys.set(name, {});
    }
    return this.sessionKeys.get(name);
  }

  private async sendRows(
    key: Data,
    accepted: string[],
    options: GeneralOptions,
    more: Query,
    request: Omit<Request, "path">,
  ): Promise<Document> {
    this.refuseSession();
    const path = keyUrl(this.name, "rows", key, {
      ...toQuery(this.defaults, accepted, options),
      ...more,
    });
    const signal = this.signal(options);
    return (await this.transport.request({ ...request, path, signal, wait: ROW_SCAN_MS })).document;
  }

  private request<T extends GeneralOptions>(
    method: string,
    resource: string,
    accepted: string[],
    options: T,
  ): Request {
    const path = withQuery(
      `${bucketPath(this.name)}/${resource}`,
      toQuery(this.defaults, accepted, options),
    );
    return { method, path, signal: this.signal(options) };
  }

  private lockUrl(name: Data, query: Query): string {
    return keyUrl(this.name, "locks", name, { ...toQuery(this.defaults, GENERAL, {}), ...query });
  }

  private signal(options: { signal?: AbortSignal }): AbortSignal | undefined {
    return options.signal ?? this.defaults.signal;
  }

  private refuseSession(): void {
    if (this.sessionKeys)
      throw new InvalidRequestError("a session accesses only single keys; use its bucket");
  }
}
