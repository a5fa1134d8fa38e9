/** Conversions between JavaScript values and the gateway's URLs and JSON documents. */

/** A key, value or name. Text is stored as UTF-8. */
export type Data = string | Uint8Array;

/** A 64-bit integer. A `number` must be a safe integer. */
export type Integer = number | bigint;

/** A row of a sorted bucket or, with `bucket`, a key of another strong bucket. */
export interface KeyName {
  key: Data;
  sort?: Data;
  bucket?: string;
}

export type Key = Data | KeyName;

/** A JSON object, as described in `/openapi.json`. */
export type Document = Record<string, any>;

type Parameter = Data | number | bigint | boolean;

export type Query = Record<string, Parameter | Parameter[] | undefined>;

export function toBytes(data: Data): Buffer {
  if (typeof data === "string") return Buffer.from(data);
  if (data instanceof Uint8Array) return Buffer.from(data.buffer, data.byteOffset, data.length);
  throw new TypeError(`expected a string or a Uint8Array, not ${typeof data}`);
}

/** Decodes UTF-8. */
export function text(bytes: Uint8Array): string {
  return toBytes(bytes).toString();
}

export function toJson(data: Data): Document {
  return { base64: toBytes(data).toString("base64") };
}

export function fromBase64(base64: string): Uint8Array {
  return Buffer.from(base64, "base64");
}

export function keyName(key: Key): KeyName {
  return typeof key === "string" || key instanceof Uint8Array ? { key } : key;
}

/** Returns the JSON fields that name a key or a row. */
export function keyFields(name: Key): Document {
  const { key, sort, bucket } = keyName(name);
  return { key: toJson(key), sort: sort === undefined ? undefined : toJson(sort), bucket };
}

/** Formats an integer. Throws instead of sending a number that has been rounded. */
export function integer(number: Integer): string {
  if (typeof number !== "bigint" && !Number.isSafeInteger(number)) {
    throw new RangeError(`${number} is not a safe integer; use a bigint`);
  }
  return number.toString();
}

/** Returns an integer field, which the gateway quotes if it exceeds 53 bits. */
export function optionalBigInt(field: string | number | null | undefined): bigint | undefined {
  return field === undefined || field === null ? undefined : BigInt(field);
}

/** Formats a number of milliseconds. Text such as `1h` or `forever` is passed unchanged. */
export function durationText(duration: number | string): string {
  return typeof duration === "string" ? duration : `${Math.ceil(duration)}ms`;
}

export function bucketPath(bucket: string): string {
  return `/v1/buckets/${encodeURIComponent(bucket)}`;
}

/** Appends the parameters that are defined. An array repeats its parameter. */
export function withQuery(path: string, query: Query): string {
  let separator = "?";
  for (const name in query) {
    const given = query[name];
    if (given === undefined) continue;
    for (const value of Array.isArray(given) ? given : [given]) {
      const escaped =
        value instanceof Uint8Array
          ? toBytes(value).toString("hex").replace(/../g, "%$&")
          : encodeURIComponent(value.toString());
      path += `${separator}${name}=${escaped}`;
      separator = "&";
    }
  }
  return path;
}

/** Passes the key as base64url, because proxies normalize or reject many paths. */
export function keyUrl(bucket: string, resource: string, key: Data, query: Query): string {
  const path = withQuery(`${bucketPath(bucket)}/${resource}/`, query);
  return `${path}${path.includes("?") ? "&" : "?"}key64=${toBytes(key).toString("base64url")}`;
}
