/** The keys of a bucket: values of all kinds, batches, transactions, watches, locks and logs. */

import { randomUUID } from "node:crypto";

import * as batches from "./batches.js";
import {
  type BatchChange,
  type FieldChange,
  type RowWrite,
  type TransactionEntry,
  encodeBatchChange,
  encodeEntry,
  encodeOperation,
  encodeRowWrite,
  onlyIncrements,
} from "./changes.js";
import {
  type Data,
  type Document,
  type Integer,
  type Key,
  type Query,
  type Shape,
  bucketPath,
  count,
  durationText,
  encodeList,
  flag,
  fromBase64,
  idempotencyKey,
  integer,
  keyFields,
  keyName,
  keyPath,
  keyUrl,
  segmentName,
  string,
  toBytes,
  withQuery,
} from "./encoding.js";
import { BucketNotFoundError, ConditionFailedError, InvalidRequestError, own } from "./errors.js";
import { type FindOptions, type IndexQuery, QUERY_SELECTION, foundPage } from "./indexes.js";
import { type Lease, type LockOptions, acquire } from "./locks.js";
import { Log } from "./logs.js";
import {
  type BucketOptions,
  CHANGE,
  CONDITION,
  type ChangeOptions,
  DELETE,
  FENCED,
  FIND,
  GENERAL,
  type GeneralOptions,
  LIST,
  PREVIOUS,
  PUT,
  QUORUM,
  type QuorumOptions,
  RANGE,
  READ,
  ROW,
  type ReadOptions,
  type RowOptions,
  type WriteOptions,
  hasCondition,
  mergeDefaults,
  refuseUndefined,
  resolve,
  toQuery,
} from "./options.js";
import {
  BOUNDS,
  type Bounds,
  RANGE_SELECTION,
  type RangeOptions,
  RowRange,
  RowSelection,
  addPages,
  rowPage,
} from "./rows.js";
import { type ChangesPage, events, pages } from "./streams.js";
import { Backoff, type Request, type Response, type Transport } from "./transport.js";
import {
  type Count,
  Reading,
  type Receipt,
  Row,
  WatchEvent,
  type WriteResult,
  listedOrigin,
  skipped,
  writeResult,
} from "./values.js";
import {
  NOTHING,
  UNAVAILABLE,
  contextFor,
  lacksContext,
  originOf,
  revisionIn,
} from "./versions.js";

/** With elements of the maximum size, a request stays below the 1 MiB that nginx accepts. */
const ELEMENTS_PER_REQUEST = 500;

/** The number of attempts to return a counter session to its gateway through a load balancer. */
const RELEASE_ATTEMPTS = 16;

const SESSION_KEYS_MAX = 10_000;

/** The times for which the gateway may scan before it responds. */
const ROW_SCAN_MS = 2000;
const KEY_SCAN_MS = 5000;

/** The options of a write to one key or row that cannot be defaults. */
const SINGLE_WRITE: Shape = { ...ROW, ...PREVIOUS, ...CONDITION };

const LISTING: Shape = { prefix: toBytes, page: string };

const FEED_SELECTION: Shape = {
  cursor: (cursor) => (cursor === null ? undefined : string(cursor)), // as a database returns it
  key: toBytes,
  prefix: toBytes,
  part: string,
  fromNow: flag,
  follow: flag,
  limit: count,
};

/** The checked arguments of a request for one key or row. */
interface KeyCall {
  key: Uint8Array;
  origin: string;
  query: Query;
  /** The context or the condition. */
  headers: Record<string, string>;
  signal?: AbortSignal;
}

/** What a session has observed of one key. After a read, the token is also a context. */
interface SessionState {
  token?: string;
  isContext?: boolean;
}

export interface TransactionOptions extends GeneralOptions {
  token?: bigint;
  /** The time to live of all writes. The bucket's default applies only to its own keys. */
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
    private readonly defaults: Document,
    private readonly sessionKeys?: Map<string, SessionState>,
  ) {}

  /**
   * Returns the same bucket with further defaults, e.g. `{ token: lease.token }` for fencing. An
   * explicit `undefined` removes any other default.
   */
  with(defaults: BucketOptions): Bucket {
    const merged = mergeDefaults(this.defaults, defaults);
    return new Bucket(this.transport, this.name, merged, this.sessionKeys);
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
    const call = this.keyCall(key, resolve(this.defaults, READ, options, ROW));
    return new Reading((await this.send(call, { method: "GET" })).document, call.origin);
  }

  /** Writes the value of a register, an `lww` value or a strong key. */
  async put(key: Data, value: Data, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.write(this.writeCall(key, PUT, options), "PUT", toBytes(value));
  }

  /** Deletes a key of any kind. It is not an error if the key has no value. */
  async delete(key: Data, options: ChangeOptions = {}): Promise<WriteResult> {
    refuseUndefined(options, ["sort"], "the whole key would be deleted");
    return this.write(this.writeCall(key, DELETE, options), "DELETE");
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
    options: BucketOptions & RowOptions = {},
  ): Promise<WriteResult> {
    const { sort, ...defaults } = resolve(this.defaults, { ...READ, ...PUT }, options, ROW);
    const bucket = new Bucket(this.transport, this.name, defaults, this.sessionKeys);
    const name = toBytes(key);
    const backoff = new Backoff(this.transport.timeout);
    for (;;) {
      const previous = await bucket.get(name, { sort });
      const value = await change(previous.values);
      try {
        const replacing = sort === undefined ? { previous } : { sort, previous };
        return await (value === null
          ? bucket.delete(name, replacing)
          : bucket.put(name, value, replacing));
      } catch (error) {
        if (!(error instanceof ConditionFailedError)) throw error;
        error.transient = true;
        await backoff.retry(error, bucket.defaults.signal);
      }
    }
  }

  /**
   * Adds to a counter or a strong integer exactly once. The result has the new `sum`. The amount is
   * 1 if it is omitted, but an explicit `undefined` is refused.
   */
  async increment(
    key: Data,
    ...rest: [by?: Integer, options?: ChangeOptions]
  ): Promise<WriteResult> {
    const [by, options = {}] = rest.length === 0 ? [1] : rest;
    return this.countOnce(this.writeCall(key, CHANGE, options), encodeOperation("increment", by));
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
  async enable(key: Data, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.write(this.writeCall(key, CHANGE, options), "POST", { enable: true });
  }

  /** Turns a flag off. A concurrent `enable` wins. */
  async disable(key: Data, options: ChangeOptions = {}): Promise<WriteResult> {
    return this.write(this.writeCall(key, DELETE, options), "POST", { enable: false });
  }

  /** Raises a maximum to at least this number. */
  async raise(key: Data, number: Integer, options: ChangeOptions = {}): Promise<WriteResult> {
    const call = this.writeCall(key, CHANGE, options);
    return this.write(call, "POST", encodeOperation("raise", number));
  }

  /** Applies changes to the fields of a map. Increments count exactly once. */
  async update(
    key: Data,
    changes: FieldChange[],
    options: ChangeOptions = {},
  ): Promise<WriteResult> {
    const call = this.writeCall(key, CHANGE, options);
    const operation = encodeOperation("update", changes);
    if (onlyIncrements(operation)) return this.countOnce(call, operation);
    return this.write(call, "POST", operation);
  }

  /** Yields the keys that start with `prefix`, in unspecified order. This is a full scan. */
  keys(options: ListOptions = {}): AsyncGenerator<Uint8Array> {
    return this.listKeys(resolve(this.defaults, LIST, options, LISTING));
  }

  /** Reads up to 1,000 keys that start with `prefix`. */
  async keyPage(options: ListOptions = {}): Promise<KeyPage> {
    return this.readKeyPage(resolve(this.defaults, LIST, options, { ...LISTING, limit: count }));
  }

  /** Selects rows of a key, or elements of a set, to iterate over, page through or count. */
  range(key: Data, options: RangeOptions = {}): RowRange {
    const name = toBytes(key);
    const { limit, ...call } = resolve(this.defaults, RANGE, options, RANGE_SELECTION);
    const toRow = (row: Document, receipt: Receipt) =>
      new Row(row, listedOrigin(this.name, row, name), receipt);
    return new RowRange(
      (query) => this.sendRows(name, { ...call, ...query }, { method: "GET" }),
      (document) => rowPage(document, toRow),
      limit,
    );
  }

  /** Selects rows by a secondary index. Each page visits every node. */
  find(index: string, options: FindOptions = {}): IndexQuery {
    const resource = `indexes/${encodeURIComponent(segmentName(index))}`;
    const selection = { ...QUORUM, ...QUERY_SELECTION };
    const { limit, ...call } = resolve(this.defaults, FIND, options, selection);
    const send = async (query: Query) => {
      this.refuseSession();
      const request = this.request("GET", resource, { ...call, ...query });
      return (await this.transport.request({ ...request, wait: ROW_SCAN_MS })).document;
    };
    return new RowSelection(send, (document) => foundPage(this.name, document), limit);
  }

  /**
   * Deletes the rows within the bounds, or `all` rows of the key. This is not atomic. The count is
   * too low if a response was lost. A bound that is explicitly `undefined` is refused.
   */
  async deleteRange(
    key: Data,
    options: Bounds & QuorumOptions & { all?: boolean },
  ): Promise<Count> {
    const name = toBytes(key);
    const call = resolve(this.defaults, DELETE, options, { ...BOUNDS, all: flag });
    refuseUndefined(options, Object.keys(BOUNDS), "more rows would be deleted");
    if ("prefix" in call && ("from" in call || "to" in call)) {
      throw new InvalidRequestError("prefix cannot be combined with from or to");
    }
    return addPages(
      (query) => this.sendRows(name, { ...call, ...query }, { method: "DELETE" }),
      "deleted",
    );
  }

  /** Changes up to 1,000 distinct rows of a key with one request, not atomically. */
  async batchRows(
    key: Data,
    changes: RowWrite[],
    options: WriteOptions = {},
  ): Promise<WriteResult> {
    const name = toBytes(key);
    const call = resolve(this.defaults, CHANGE, options);
    const change = encodeList(changes, (it) => encodeRowWrite(this.name, name, it));
    const isUnrepeatable = change.some(onlyIncrements);
    const headers: Record<string, string> = isUnrepeatable
      ? {}
      : { "Idempotency-Key": randomUUID() };
    const request = { method: "POST", body: { change }, headers, isUnrepeatable };
    return writeResult(await this.sendRows(name, call, request), undefined);
  }

  /** Reads any number of keys, and returns them in the same order. The result is not a snapshot. */
  async getMany(keys: Key[], options: ReadOptions = {}): Promise<Reading[]> {
    this.refuseSession();
    const request = this.request("POST", "many", resolve(this.defaults, READ, options));
    return batches.read(this.transport, request, this.name, encodeList(keys, keyName));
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
      this.request("POST", "many", resolve(this.defaults, CHANGE, options)),
      encodeList(changes, (change) => encodeBatchChange(this.name, change)),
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
    const call = resolve(this.defaults, FENCED, options, { ttl: durationText, idempotencyKey });
    const defaultTtl = call.ttl === undefined ? this.defaults.ttl : undefined;
    const writes = encodeList(entries, (entry) => encodeEntry(this.name, entry, defaultTtl));
    const { document } = await this.transport.request({
      ...this.request("POST", "tx", call),
      body: { changes: writes.map((write) => write.change) },
      headers: { "Idempotency-Key": call.idempotencyKey ?? randomUUID() },
    });
    const { keys, receipt } = document;
    return writes.map(({ origin }, index) => writeResult({ ...keys[index], receipt }, origin));
  }

  /** Reads up to 100 strong keys as they were at one instant, and returns them in the same order. */
  async snapshot(keys: Key[], options: GeneralOptions = {}): Promise<Reading[]> {
    const request = this.request("POST", "snapshot", resolve(this.defaults, GENERAL, options));
    const names = encodeList(keys, keyName);
    const body = { keys: names.map(keyFields) };
    const { document } = await this.transport.request({ ...request, body, isRead: true });
    return names.map(({ bucket = this.name, key, sort }, index) => {
      return new Reading(document.keys[index], originOf(bucket, key, sort), document.receipt);
    });
  }

  /**
   * Yields the current state of a strong key, or only states after the revision `since`, and then
   * its changes. The latest state is always delivered, but others may be skipped.
   *
   * It fails if the first connection cannot be established in time, and afterwards reconnects for
   * as long as that takes. After `PositionLostError`, watch again without `since`.
   */
  watch(
    key: Data,
    options: GeneralOptions & RowOptions & { since?: Integer } = {},
  ): AsyncGenerator<WatchEvent> {
    const call = resolve(this.defaults, GENERAL, options, { ...ROW, since: integer });
    const path = keyUrl(this.name, "watch", key, toQuery(call));
    const origin = originOf(this.name, key, call.sort);
    const decode = (event: Document) => new WatchEvent({ ...event, kind: "strong" }, origin);
    return events(this.transport, path, decode, call.signal);
  }

  /**
   * Yields the pages of the bucket's change feed until one has caught up.
   *
   * The current state of each changed row is delivered at least once. `PositionLostError` means
   * that the cursor may have missed a delete: discard the copy and start without a cursor.
   */
  changes(options: ChangesOptions = {}): AsyncGenerator<ChangesPage> {
    const { follow = false, ...call } = resolve(this.defaults, GENERAL, options, FEED_SELECTION);
    return pages(this.transport, this.name, { limit: 1000, ...toQuery(call) }, follow, call.signal);
  }

  /**
   * Acquires a lock in a strong bucket, the same as that of `atoll lock`. It is not reentrant.
   * Throws `LockHeldError` if the lock does not become free within `wait`.
   */
  async lock(name: Data, options: LockOptions = {}): Promise<Lease> {
    const key = toBytes(name);
    const general = toQuery(resolve(this.defaults, GENERAL, {}));
    const url = (query: Query) => keyUrl(this.name, "locks", key, { ...general, ...query });
    return acquire(this.transport, url, options, this.defaults.signal);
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
    const call = resolve(this.defaults, GENERAL, options);
    const path = keyUrl(this.name, "locks", name, toQuery(call));
    const request = { method: "GET", path, signal: call.signal };
    return (await this.transport.request(request)).document.holder ?? undefined;
  }

  /** Returns a log in a sorted strong bucket. */
  log(name: Data): Log {
    return new Log(this.transport, this.name, toBytes(name), this.defaults);
  }

  private async *listKeys(call: Document): AsyncGenerator<Uint8Array> {
    let page = call.page;
    do {
      const { keys, next } = await this.readKeyPage({ ...call, page });
      yield* keys;
      page = next;
    } while (page !== undefined);
  }

  private async readKeyPage(call: Document): Promise<KeyPage> {
    const request = this.request("GET", "keys", call);
    const { document } = await this.transport.request({ ...request, wait: KEY_SCAN_MS });
    const keys = document.keys.map((key: Document) => fromBase64(key.base64));
    return { keys, next: document.next ?? undefined, receipt: document.receipt };
  }

  /** Sends the elements in groups. A context or a session applies to single elements. */
  private async changeSet(
    key: Data,
    verb: "add" | "remove",
    given: Data[],
    options: ChangeOptions,
  ): Promise<WriteResult> {
    const name = toBytes(key);
    const elements = encodeList(given, toBytes);
    const call = resolve(this.defaults, verb === "add" ? CHANGE : DELETE, options, PREVIOUS);
    if (call.previous && elements.length !== 1)
      throw new TypeError("`previous` applies to exactly one element");
    const isSingle = call.previous !== undefined || this.sessionKeys !== undefined;
    const size = isSingle ? 1 : ELEMENTS_PER_REQUEST;
    let result: WriteResult = { ...skipped(originOf(this.name, name)), context: UNAVAILABLE };
    for (let start = 0; start < elements.length; start += size) {
      const group = elements.slice(start, start + size);
      const operation = isSingle ? { enable: verb === "add" } : encodeOperation(verb, group);
      const target = this.keyCall(name, { ...call, sort: isSingle ? group[0] : undefined });
      try {
        result = await this.write(target, "POST", operation);
      } catch (error) {
        if (start > 0) own(error).effect = "unknown";
        throw error;
      }
    }
    return result;
  }

  /** Applies an operation with increments, using sessions that the gateway lends. */
  private async countOnce(call: KeyCall, operation: Document): Promise<WriteResult> {
    const { key, origin, query, signal } = call;
    const prefer: Record<string, string> =
      "increment" in operation ? { Prefer: "return=representation" } : {};
    const batchPath = callsPath(this.name);
    if (this.transport.coalescer.strongContext(batchPath) !== undefined) {
      // A strong key counts an operation ID once, and needs no session.
      const headers = { "Idempotency-Key": randomUUID(), ...prefer };
      const response = await this.send(call, { method: "POST", body: operation, headers });
      return writeResult(response.document, origin);
    }
    const path = keyPath("prepare", key, { sort: query.sort });
    const preparation = { method: "POST", path, batchPath, body: operation, isRead: true, signal };
    for (let attempt = 0; attempt < 2; attempt++) {
      const prepared = await this.transport.request(preparation);
      const { bucket, kind, operation: body } = prepared.document;
      const headers = { "Idempotency-Key": randomUUID(), ...(kind === "strong" ? {} : prefer) };
      try {
        const response = await this.send(call, { method: "POST", body, headers }, bucket);
        const isLent = kind !== "strong" && !response.headers["atoll-prepared"];
        if (isLent && response.gateway === prepared.gateway) {
          await this.releaseSessions(keyUrl(bucket, "keys", key, query), body);
        }
        return writeResult(response.document, origin);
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
    return writeResult((await this.send(call, request)).document, origin);
  }

  /** Repeats acknowledged increments until they reach the gateway that prepared them. */
  private async releaseSessions(path: string, operation: Document): Promise<void> {
    const request = { method: "POST", path, body: onlyIncrements(operation) };
    for (let attempt = 0; attempt < RELEASE_ATTEMPTS; attempt++) {
      const response = await this.transport.request(request, 1000).catch(() => undefined);
      if (response === undefined || response.headers["atoll-prepared"]) return;
    }
  }

  private writeCall(key: Data, shared: Shape, options: ChangeOptions): KeyCall {
    return this.keyCall(key, resolve(this.defaults, shared, options, SINGLE_WRITE));
  }

  /** Turns encoded options into the parameters and headers of a request for one key. */
  private keyCall(key: Data, options: Document): KeyCall {
    const origin = originOf(this.name, key, options.sort);
    const context = options.previous && contextFor(options.previous, origin);
    const observedRevision = context && revisionIn(context);
    if (observedRevision !== undefined && hasCondition(options)) {
      throw new InvalidRequestError("a write cannot have both previous and a condition");
    }
    const revision = observedRevision ?? options.ifRevision;
    const headers: Record<string, string> = {};
    if (context !== undefined && observedRevision === undefined) headers["Atoll-Context"] = context;
    if (revision !== undefined) headers["If-Match"] = `"${revision}"`;
    if (options.ifAbsent) headers["If-None-Match"] = "*";
    return { key: toBytes(key), origin, query: toQuery(options), headers, signal: options.signal };
  }

  private write(call: KeyCall, method: string, body?: Request["body"]): Promise<WriteResult> {
    const request = { method, body, headers: { "Idempotency-Key": randomUUID() } };
    return batches.completeWrite(this.send(call, request), call.origin);
  }

  /** Sends a request for one key, within the session if there is one. */
  private async send(
    { key, origin, query, headers: conditions, signal }: KeyCall,
    request: Omit<Request, "path">,
    bucket = this.name,
  ): Promise<Response> {
    const headers = { ...request.headers, ...conditions };
    const state = this.sessionState(origin);
    if (state) headers["Atoll-Session"] = state.token ?? "new";
    if (state?.isContext && request.method !== "GET") {
      headers["Atoll-Context"] ??= state.token ?? NOTHING;
    }
    const response = await batches.sendCall(this.transport, {
      method: request.method,
      path: keyPath("keys", key, query),
      batchPath: callsPath(bucket),
      body: request.body,
      isUnrepeatable: request.isUnrepeatable,
      headers,
      signal,
    });
    if (state) {
      state.token = (response.headers["atoll-session"] as string | undefined) || state.token;
      if (request.method === "GET" && response.document.revision === undefined)
        state.isContext = !lacksContext(response.document);
    }
    return response;
  }

  private sessionState(name: string): SessionState | undefined {
    if (this.sessionKeys === undefined) return undefined;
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
    call: Document,
    request: Omit<Request, "path">,
  ): Promise<Document> {
    this.refuseSession();
    const path = keyUrl(this.name, "rows", key, toQuery(call));
    const { signal } = call;
    return (await this.transport.request({ ...request, path, signal, wait: ROW_SCAN_MS })).document;
  }

  private request(method: string, resource: string, call: Document): Request {
    const path = withQuery(`${bucketPath(this.name)}/${resource}`, toQuery(call));
    return { method, path, signal: call.signal };
  }

  private refuseSession(): void {
    if (this.sessionKeys)
      throw new InvalidRequestError("a session accesses only single keys; use its bucket");
  }
}

function callsPath(bucket: string): string {
  return `${bucketPath(bucket)}/many`;
}
