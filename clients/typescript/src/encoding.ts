/**
 * Conversions between JavaScript values and the gateway's URLs and JSON documents.
 *
 * Each kind of argument has one encoder. It checks the type, because the caller may be plain
 * JavaScript, and returns a copy, because the caller may change the argument during a request.
 */

import { isUtf8 } from "node:buffer";

import { InvalidRequestError } from "./errors.js";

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

type Parameter = Data | number | boolean;

export type Query = Record<string, Parameter | Parameter[] | undefined>;

/** Checks and converts one argument. */
export type Encoder = (value: any) => unknown;

/** The encoder of each property that an object may have. */
export type Shape = Readonly<Record<string, Encoder>>;

/** HTTP removes the spaces around the value of a header. */
const IDEMPOTENCY_KEY = /^[!-~]([ -~]{0,253}[!-~])?$/;

/** Names the type of a value for an error message. */
export function describe(value: unknown): string {
  if (value === null) return "null";
  return typeof value === "object" ? (value.constructor?.name ?? "object") : typeof value;
}

/** Encodes the properties of a plain object that are not undefined. Refuses unknown ones. */
export function encodeObject(given: unknown, shape: Shape): Document {
  const encoded: Document = {};
  for (const [name, value] of Object.entries(plainObject(given))) {
    if (value === undefined) continue;
    if (!Object.hasOwn(shape, name)) {
      const expected = Object.keys(shape).join(", ");
      throw new InvalidRequestError(`${name} does not apply here; expected one of ${expected}`);
    }
    try {
      encoded[name] = shape[name]!(value);
    } catch (error) {
      if (error instanceof Error) error.message = `${name}: ${error.message}`;
      throw error;
    }
  }
  return encoded;
}

/** Refuses an object that is more than its own properties, such as a `Map` or a promise. */
export function plainObject(given: unknown): Document {
  if (typeof given === "object" && given !== null) {
    const prototype = Object.getPrototypeOf(given);
    if (prototype === null || Object.getPrototypeOf(prototype) === null) return given;
  }
  throw new TypeError(`expected a plain object, not ${describe(given)}`);
}

export function encodeList<T, U>(given: readonly T[], encoder: (item: T) => U): U[] {
  if (!Array.isArray(given)) throw new TypeError(`expected an array, not ${describe(given)}`);
  return Array.from(given, (item) => encoder(item)); // Unlike `map`, this does not skip holes.
}

/** Refuses a lone surrogate, which UTF-8 would replace, so that different keys became equal. */
export function string(value: string): string {
  if (typeof value !== "string") throw new TypeError(`expected a string, not ${describe(value)}`);
  if (!value.isWellFormed()) throw new TypeError("the string contains a lone surrogate");
  return value;
}

export function flag(value: boolean): boolean {
  if (typeof value === "boolean") return value;
  throw new TypeError(`expected true or false, not ${describe(value)}`);
}

export function toBytes(data: Data): Buffer {
  if (typeof data === "string") return Buffer.from(string(data));
  if (data instanceof Uint8Array) return Buffer.from(data);
  throw new TypeError(`expected a string or a Uint8Array, not ${describe(data)}`);
}

/** Decodes UTF-8. Throws `TypeError` for other data, which would change if it were written back. */
export function text(bytes: Uint8Array): string {
  const copy = toBytes(bytes);
  if (!isUtf8(copy)) throw new TypeError("the data is not valid UTF-8; use its bytes");
  return copy.toString();
}

export function toJson(data: Data): Document {
  return { base64: toBytes(data).toString("base64") };
}

export function fromBase64(base64: string): Uint8Array {
  return Buffer.from(base64, "base64");
}

const KEY_NAME: Shape = { key: toBytes, sort: toBytes, bucket: segmentName };

/** Checks the name of a key. Any row that has a key, such as that of a query, is also a name. */
export function keyName(name: Key): KeyName {
  if (typeof name !== "object" || name === null || name instanceof Uint8Array) {
    return { key: toBytes(name) };
  }
  const { key, sort, bucket } = name;
  const fields = name.constructor === Object ? name : { key, sort, bucket };
  return { ...encodeObject(fields, KEY_NAME), key: toBytes(key) };
}

/** Returns the JSON fields that name a key or a row. */
export function keyFields({ key, sort, bucket }: KeyName): Document {
  return { key: toJson(key), sort: sort === undefined ? undefined : toJson(sort), bucket };
}

/** Formats an integer. Throws instead of sending a number that has been rounded. */
export function integer(number: Integer): string {
  if (typeof number === "bigint" || Number.isSafeInteger(number)) return number.toString();
  if (typeof number === "number") {
    throw new RangeError(`${number} is not a safe integer; use a bigint`);
  }
  throw new TypeError(`expected an integer, not ${describe(number)}`);
}

/** Formats an integer, or passes on its name or its digits, such as `quorum` or `n3`. */
export function integerOrName(value: Integer | string): string {
  return typeof value === "string" ? string(value) : integer(value);
}

/** Checks a number of rows or replicas. The gateway checks its range. */
export function count(number: number): number {
  return Number(integer(number));
}

/** Returns an integer field, which the gateway quotes if it exceeds 53 bits. */
export function optionalBigInt(field: string | number | null | undefined): bigint | undefined {
  return field === undefined || field === null ? undefined : BigInt(field);
}

export function milliseconds(duration: number): number {
  if (typeof duration !== "number") {
    throw new TypeError(`expected a number of milliseconds, not ${describe(duration)}`);
  }
  if (Number.isNaN(duration)) throw new RangeError("a duration must not be NaN");
  return duration;
}

/** Formats a number of milliseconds. Text such as `1h` or `forever` is passed unchanged. */
export function durationText(duration: number | string): string {
  if (typeof duration === "string") return string(duration);
  if (milliseconds(duration) < 1 || duration === Infinity) {
    throw new InvalidRequestError(`a duration must be finite and at least 1 ms, not ${duration}`);
  }
  return `${Math.ceil(duration)}ms`;
}

export function idempotencyKey(key: string): string {
  if (IDEMPOTENCY_KEY.test(string(key))) return key;
  throw new InvalidRequestError(
    "an idempotency key must have 1 to 255 printable ASCII characters, and must not start or end " +
      "with a space",
  );
}

export function abortSignal(signal: AbortSignal): AbortSignal {
  if (typeof signal?.aborted === "boolean" && "addEventListener" in signal) return signal;
  throw new TypeError(`expected an AbortSignal, not ${describe(signal)}`);
}

/** Checks the name of a bucket or an index. */
export function segmentName(name: string): string {
  if (string(name) !== "") return name;
  throw new InvalidRequestError("the name of a bucket or an index must not be empty");
}

export function bucketPath(bucket: string): string {
  return `/v1/buckets/${encodeURIComponent(segmentName(bucket))}`;
}

/** Escapes all bytes except the unreserved characters of RFC 3986. */
export function percentEncoded(data: Data): string {
  if (typeof data === "string" && /^[\w.~-]*$/.test(data)) return data;
  const escape = (byte: string) => `%${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;
  return toBytes(data)
    .toString("latin1")
    .replace(/[^\w.~-]/g, escape);
}

/** Appends the parameters that are defined. An array repeats its parameter. */
export function withQuery(path: string, query: Query): string {
  let separator = "?";
  for (const name in query) {
    const given = query[name];
    if (given === undefined) continue;
    for (const value of Array.isArray(given) ? given : [given]) {
      const escaped =
        value instanceof Uint8Array ? percentEncoded(value) : encodeURIComponent(value);
      path += `${separator}${name}=${escaped}`;
      separator = "&";
    }
  }
  return path;
}

/**
 * Returns a path that is relative to the bucket. The key is passed as base64url, because proxies
 * normalize or reject many paths.
 */
export function keyPath(resource: string, key: Data, query: Query): string {
  const path = withQuery(`${resource}/`, query);
  return `${path}${path.includes("?") ? "&" : "?"}key64=${toBytes(key).toString("base64url")}`;
}

export function keyUrl(bucket: string, resource: string, key: Data, query: Query): string {
  return `${bucketPath(bucket)}/${keyPath(resource, key, query)}`;
}
