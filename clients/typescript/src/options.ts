/** Request options, their encoders, and the resources of the gateway that accept them. */

import {
  type Data,
  type Document,
  type Integer,
  type Query,
  type Shape,
  abortSignal,
  durationText,
  encodeObject,
  flag,
  integer,
  integerOrName,
  plainObject,
  string,
  toBytes,
} from "./encoding.js";
import { type Version, toObserved } from "./versions.js";

/** A number of replicas, or a named consistency level. */
export type Level =
  | number
  | "one"
  | "two"
  | "three"
  | "quorum"
  | "all"
  | "local-one"
  | "local-quorum"
  | "each-quorum";

/** The options of every request. Durations are milliseconds. */
export interface GeneralOptions {
  /** The datacenter that coordinates the request, and to which local levels refer. */
  datacenter?: string;
  /** The time limit of one attempt in the cluster. */
  timeout?: number;
  /** The coordinator, such as `n3`. */
  via?: string;
  /** Ends the call with an `AbortError`. A write may have been applied by then. */
  signal?: AbortSignal;
}

/** The quorum of a request; see `docs/concepts/quorums.md`. */
export interface QuorumOptions extends GeneralOptions {
  n?: number;
  r?: Level;
  w?: Level;
  pr?: Level;
  pw?: Level;
  dw?: Level;
  strict?: boolean;
  trace?: boolean;
  /** The fencing token of a `Lease`. An explicit `undefined` is refused. */
  token?: bigint;
}

export interface ReadOptions extends QuorumOptions {
  repair?: "async" | "blocking" | "none";
  /** Accepts a result that is at most this much older than that of a strict read. */
  maxStaleness?: number;
  /** Returns the best result so far, with the guarantee `downgraded`, after this time. */
  downgradeAfter?: number;
}

export interface WriteOptions extends QuorumOptions {
  /** The time to live of what is written. */
  ttl?: number | "forever";
  /** Whether a counter, set, flag, maximum or map keeps an expiry time that it already has. */
  keepTtl?: boolean;
}

/** The defaults of a bucket. Each request uses those that apply to it. */
export interface BucketOptions extends ReadOptions, WriteOptions {}

export interface RowOptions {
  /** The sort key of the row in a sorted bucket, or an element of a set. */
  sort?: Data;
}

/**
 * The condition of a strong write. A write can have only one.
 *
 * An explicit `undefined` is refused unless the write has another condition. It usually comes from
 * a result that has no revision or no value, and would make the write unconditional.
 */
export interface Condition {
  ifAbsent?: boolean;
  ifRevision?: Integer;
  ifValue?: Data;
  ifAtLeast?: Integer;
}

export interface ChangeOptions extends WriteOptions, RowOptions, Condition {
  /**
   * The result of an earlier read or write of the key, or its context. The write replaces or
   * removes exactly that state, and in a strong bucket it is a compare-and-set. By default the
   * cluster reads first. An explicit `undefined` is refused, as for a condition.
   */
  previous?: Version | string;
}

/** @internal */
export const GENERAL: Shape = {
  datacenter: string,
  timeout: durationText,
  via: integerOrName,
  signal: abortSignal,
};
/** @internal */
export const FIND: Shape = {
  ...GENERAL,
  n: integerOrName,
  r: integerOrName,
  pr: integerOrName,
  strict: flag,
  repair: string,
};
/** @internal */
export const QUORUM: Shape = {
  ...GENERAL,
  n: integerOrName,
  r: integerOrName,
  w: integerOrName,
  pr: integerOrName,
  pw: integerOrName,
  dw: integerOrName,
  strict: flag,
};
/** @internal */
export const LIST: Shape = { ...QUORUM, maxStaleness: durationText };
/** @internal */
export const RANGE: Shape = { ...LIST, trace: flag, repair: string, downgradeAfter: durationText };
/**
 * Every write carries the fencing token. If the resource has no fence, the gateway refuses it.
 * @internal
 */
export const FENCED: Shape = { ...GENERAL, token: integerOrName };
/** @internal */
export const READ: Shape = { ...RANGE, ...FENCED };
/** @internal */
export const DELETE: Shape = { ...QUORUM, ...FENCED, trace: flag };
/** @internal */
export const PUT: Shape = { ...DELETE, ttl: durationText };
/** @internal */
export const CHANGE: Shape = { ...PUT, keepTtl: flag };

/** @internal */
export const ROW: Shape = { sort: toBytes };
/** @internal */
export const PREVIOUS: Shape = { previous: toObserved };
/** @internal */
export const CONDITION: Shape = {
  ifAbsent: flag,
  ifRevision: integer,
  ifValue: toBytes,
  ifAtLeast: integer,
};

const DEFAULTS: Shape = { ...READ, ...CHANGE };

const NOT_IN_QUERY = ["signal", "previous", "ifAbsent", "ifRevision", "idempotencyKey"];

/**
 * Returns the encoded options of a call: the given ones, and the defaults that apply to it.
 *
 * @param defaults The result of `mergeDefaults`.
 * @param shared The options that can be defaults.
 * @param own The further options of the call.
 * @internal
 */
export function resolve(defaults: Document, shared: Shape, given: unknown, own?: Shape): Document {
  const isEmpty = Object.keys(plainObject(given)).length === 0;
  const options = isEmpty ? {} : encodeOptions(given, { ...shared, ...own });
  for (const name in defaults) {
    if (Object.hasOwn(shared, name)) options[name] ??= defaults[name];
  }
  return options;
}

/**
 * Returns the encoded defaults of a bucket. An explicit `undefined` removes an earlier one.
 * @internal
 */
export function mergeDefaults(earlier: Document, given: BucketOptions): Document {
  for (const name of Object.keys(plainObject(given))) {
    if (!Object.hasOwn(DEFAULTS, name)) throw new TypeError(`unknown option ${name}`);
  }
  const kept = Object.entries(earlier).filter(([name]) => !Object.hasOwn(given, name));
  return { ...Object.fromEntries(kept), ...encodeOptions(given, DEFAULTS) };
}

/**
 * Encodes options or a change. Refuses an explicit `undefined` that would weaken a write.
 * @internal
 */
export function encodeOptions(given: unknown, shape: Shape): Document {
  const options = encodeObject(given, shape);
  if (options.ifAbsent === false) delete options.ifAbsent;
  refuseUndefined(given, ["token"], "the request would not be fenced");
  if (!hasCondition(options) && options.previous === undefined) {
    const conditions = ["previous", "ifRevision", "ifValue", "ifAtLeast"];
    refuseUndefined(given, conditions, "the write would be unconditional");
  }
  return options;
}

/** @internal */
export function hasCondition(options: Document): boolean {
  return Object.keys(CONDITION).some((name) => name in options);
}

/**
 * Refuses properties that are present without a value, such as a field of the wrong object.
 * @internal
 */
export function refuseUndefined(given: unknown, names: string[], consequence: string): void {
  const object = plainObject(given);
  const name = names.find((it) => Object.hasOwn(object, it) && object[it] === undefined);
  if (name !== undefined) {
    throw new TypeError(`${name} is undefined, so ${consequence}; omit it if that is intended`);
  }
}

/**
 * Converts a name such as `keepTtl` to the gateway's `keep-ttl`.
 * @internal
 */
export function gatewayName(name: string): string {
  return name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`);
}

/**
 * Returns the query parameters among encoded options.
 * @internal
 */
export function toQuery(options: Document): Query {
  const query: Query = {};
  for (const name in options) {
    if (!NOT_IN_QUERY.includes(name)) query[gatewayName(name)] = options[name];
  }
  return query;
}
