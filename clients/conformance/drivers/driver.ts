/** The driver of the TypeScript client. */

import { readFileSync } from "node:fs";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

import {
  AbortError,
  Atoll,
  AtollError,
  BatchError,
  type Bucket,
  type Lease,
  LockHeldError,
} from "atoll";

type Json = Record<string, any>;

const saved = new Map<string, any>();
const raw = (text: string) => Buffer.from(text, "latin1");
const shown = (bytes: Uint8Array) => Buffer.from(bytes).toString("latin1");

const indexValue = (value: any) => (typeof value === "string" ? raw(value) : value);

function optionsOf(fields: Json = {}): any {
  const renamed: Json = { start: "from", stop: "to" };
  const entries = Object.entries(fields).map(([name, value]) => {
    if (["sort", "if_value", "prefix"].includes(name)) value = raw(value);
    if (["start", "stop"].includes(name)) value = indexValue(value);
    if (["token", "if_revision", "since"].includes(name)) value = BigInt(value);
    if (name === "previous") value = saved.get(value);
    if (name === "context") return ["previous", saved.get(value).context];
    if (name === "by_value") return ["by", "value"];
    if (name === "ca") return ["tls", { ca: readFileSync(value) }];
    return [renamed[name] ?? name.replace(/_(.)/g, (_, letter) => letter.toUpperCase()), value];
  });
  return Object.fromEntries(entries);
}

function changeOf({ key, options, ...fields }: Json, nameField = "key"): any {
  const change: Json = { [nameField]: raw(key), ...optionsOf(options) };
  for (const [name, value] of Object.entries(fields)) {
    if (name === "put" || name === "sort") change[name] = raw(value);
    else if (name === "increment" || name === "raise") change[name] = BigInt(value);
    else if (name === "add" || name === "remove") change[name] = value.map(raw);
    else if (name === "update") change[name] = value.map((it: Json) => changeOf(it, "field"));
    else change[name] = value;
  }
  return change;
}

/** Returns undefined for a result without a value, such as a row that was read with `keysOnly`. */
function kindOf(result: any): string | undefined {
  try {
    return result.kind;
  } catch {
    return undefined;
  }
}

/** Returns the fields of any result that a case can expect. */
function describe(result: any): unknown {
  if (Array.isArray(result)) return result.map(describe);
  if (result instanceof Uint8Array) return shown(result);
  if (result?.changes instanceof Array) return { ...result, changes: describe(result.changes) };
  if (result?.receipt === undefined) {
    const isHandle = typeof result === "object" && result?.constructor !== Object;
    return isHandle ? null : result;
  }
  const [receipt, kind] = [result.receipt, kindOf(result)];
  const fields: Json = {
    guarantee: receipt.guarantee,
    coordinator: receipt.coordinator,
    datacenter: receipt.coordinator_datacenter,
    replicas: receipt.replicas?.length ?? 0,
    bounded: receipt.staleness !== undefined,
    traced: receipt.trace !== undefined,
    expires: result.expires !== undefined,
  };
  for (const name of [
    "revision",
    "sum",
    "skipped",
    "offset",
    "token",
    "key",
    "sort",
    "name",
    "deleted",
    "rows",
    "next",
  ]) {
    fields[name] = describe(result[name]);
  }
  fields.left_out = result.leftOut;
  if (kind === undefined && (result.key ?? result.sort) !== undefined) return fields;
  if (kind === undefined)
    return { ...fields, count: result.count, values: result.value && [shown(result.value)] };
  if (kind === "counter") fields.number = result.count;
  else if (kind === "max") fields.number = result.maximum ?? 0;
  else if (kind === "flag") fields.enabled = result.enabled;
  else if (kind === "set") fields.elements = result.elements.map(shown).sort();
  else if (kind === "map")
    fields.fields = (describe(result.fields) as Json[]).sort((a, b) => (a.name < b.name ? -1 : 1));
  else fields.values = result.values.map(shown).sort();
  return fields;
}

async function execute(request: Json): Promise<unknown> {
  const options = optionsOf(request.options);
  if (request.op === "connect")
    return new Atoll({ url: request.urls, token: request.token, ...options });
  const client: Atoll = saved.get(request.client);
  const name = request.bucket ?? "default";
  const bucket: Bucket =
    saved.get(request.session) ?? client.bucket(name, optionsOf(request.defaults));
  const [key, value] = [raw(request.key ?? ""), raw(request.value ?? "")];
  const changes = (nameField: string) =>
    (request.changes ?? request.keys).map((it: Json) => changeOf(it, nameField));
  const query = () => bucket.find(request.index, { ...options, eq: request.eq?.map(indexValue) });
  const lease: Lease = saved.get(request.lease);
  switch (request.op) {
    case "gateway":
      return client.gateway;
    case "create_bucket":
      return client.createBucket(name, request.spec);
    case "alter_bucket": {
      const { properties, indexes } = request;
      return (await client.alterBucket(name, { properties, indexes })).changed;
    }
    case "drop_bucket":
      return client.dropBucket(name);
    case "bucket_info":
      return {
        ...(await client.bucketInfo(name)),
        listed: (await client.buckets()).some((it) => it.name === name),
      };
    case "session":
      return bucket.session();
    case "get":
      return bucket.get(key, options);
    case "get_one":
      return (await bucket.get(key, options)).value;
    case "put":
      return bucket.put(key, value, options);
    case "delete":
      return bucket.delete(key, options);
    case "enable":
      return bucket.enable(key, options);
    case "disable":
      return bucket.disable(key, options);
    case "modify":
      return bucket.modify(
        key,
        (values) =>
          request.value === undefined
            ? null
            : Buffer.concat([...values.sort(Buffer.compare), value]),
        options,
      );
    case "increment":
      return bucket.increment(key, BigInt(request.number), options);
    case "raise":
      return bucket.raise(key, BigInt(request.number), options);
    case "add":
      return bucket.add(key, request.elements.map(raw), options);
    case "remove":
      return bucket.remove(key, request.elements.map(raw), options);
    case "update":
      return bucket.update(key, changes("field"), options);
    case "keys":
      return (await Array.fromAsync(bucket.keys(options))).map(shown).sort();
    case "key_page":
      return bucket.keyPage(options);
    case "range":
      return Array.fromAsync(bucket.range(key, options));
    case "range_first":
      return (await Array.fromAsync(bucket.range(key, options)))[0];
    case "field":
      return (await bucket.get(key)).field(value);
    case "count_rows":
      return bucket.range(key, options).count();
    case "delete_range":
      return bucket.deleteRange(key, options);
    case "find":
      return Array.fromAsync(query());
    case "find_first":
      return (await Array.fromAsync(query()))[0];
    case "find_page":
      return query().page(request.cursor);
    case "get_many":
      return bucket.getMany(changes("key"), options);
    case "snapshot":
      return bucket.snapshot(changes("key"), options);
    case "batch":
      return bucket.batch(changes("key"), options);
    case "batch_rows":
      return bucket.batchRows(key, changes("sort"), options);
    case "transact":
      return bucket.transact(changes("key"), options);
    case "watch":
      return bucket.watch(key, options);
    case "follow_log":
      return bucket.log(key).follow(options);
    case "follow_changes":
      return bucket.changes({ ...options, cursor: request.cursor, follow: true });
    case "changes": {
      const pages = await Array.fromAsync(bucket.changes({ ...options, cursor: request.cursor }));
      const { cursor, receipt } = pages.at(-1)!;
      return { changes: pages.flatMap((it) => it.changes), cursor, guarantee: receipt.guarantee };
    }
    case "next":
      return (await saved.get(request.stream).next()).value;
    case "lock":
      return bucket.lock(key, options);
    case "begin_lock":
    case "begin_put": {
      const controller = new AbortController();
      const abortable = { ...options, signal: controller.signal };
      const call =
        request.op === "begin_put" ? bucket.put(key, value, abortable) : bucket.lock(key, abortable);
      const outcome = call.catch((it) => it);
      return async () => {
        controller.abort();
        return (await outcome) instanceof AbortError;
      };
    }
    case "cancel":
      return saved.get(request.lease)();
    case "holder":
      return bucket.lockHolder(key);
    case "release":
      return lease.release();
    case "wait_lost":
      return sleep(request.number, false, { signal: lease.signal }).catch(() => true);
    case "append":
      return bucket.log(key).append(value, options);
    case "read_log":
      return Array.fromAsync(bucket.log(key).read(options));
    case "trim":
      return bucket.log(key).trim(BigInt(request.number));
    default:
      throw new Error(`unknown operation ${request.op}`);
  }
}

function describeError(error: unknown): Json {
  if (error instanceof TypeError) return { class: "Type", message: error.message };
  if (!(error instanceof AtollError))
    return { class: "Driver", message: String((error as Error).stack) };
  const { effect, title, message, entry } = error;
  const holder = error instanceof LockHeldError ? error.holder : undefined;
  const failures =
    error instanceof BatchError ? [...error.failures.values()].map(describeError) : [];
  return {
    class: error.name.replace(/Error$/, ""),
    effect,
    title,
    message,
    entry,
    holder,
    failures,
  };
}

/** Keeps all digits of an integer that a `number` would round. */
function exactly(_name: string, value: unknown, context?: { source?: string }): unknown {
  const source = context?.source ?? "";
  return /^-?[0-9]+$/.test(source) && !Number.isSafeInteger(value) ? BigInt(source) : value;
}

const lines = createInterface(process.stdin);
lines.on("close", () => process.exit());
lines.on("line", async (line) => {
  const request = JSON.parse(line, exactly);
  const response: Json = { id: request.id };
  try {
    const result = await execute(request);
    if (request.as) saved.set(request.as, result);
    response.result = describe(result);
  } catch (error) {
    response.error = describeError(error);
  }
  console.log(JSON.stringify(response, (_, it) => (typeof it === "bigint" ? it.toString() : it)));
});
