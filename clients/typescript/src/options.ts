/** Request options, and the resources of the gateway that accept them. */

import { type Data, type Integer, type Query, durationText, integer } from "./encoding.js";
import type { Version } from "./values.js";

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
  /** The fencing token of a `Lease`. */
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

/** The condition of a strong write. A write can have only one. */
export interface Condition {
  ifAbsent?: boolean;
  ifRevision?: Integer;
  ifValue?: Data;
  ifAtLeast?: Integer;
}

export interface ChangeOptions extends WriteOptions, RowOptions, Condition {
  /**
   * The result of an earlier read or write of the key. The write replaces or removes exactly that
   * state, and in a strong bucket it is a compare-and-set. By default the cluster reads first.
   */
  previous?: Version;
}

/** @internal */
export const GENERAL = ["datacenter", "timeout", "via"];
/** @internal */
export const QUORUM = [...GENERAL, "n", "r", "w", "pr", "pw", "dw", "strict"];
/** @internal */
export const RANGE = [...QUORUM, "trace", "repair", "maxStaleness", "downgradeAfter"];
/** @internal */
export const READ = [...RANGE, "token"];
/** @internal */
export const FIND = [...GENERAL, "n", "r", "pr", "strict", "repair"];
/**
 * Every write carries the fencing token. If the resource has no fence, the gateway refuses it.
 * @internal
 */
export const DELETE = [...QUORUM, "trace", "token"];
/** @internal */
export const PUT = [...DELETE, "ttl"];
/** @internal */
export const CHANGE = [...PUT, "keepTtl"];

const DURATIONS = ["timeout", "ttl", "maxStaleness", "downgradeAfter"];
const NOT_IN_QUERY = ["signal", "previous", "ifAbsent", "ifRevision"];

/**
 * Returns the accepted defaults and all given options. The gateway refuses those that it does not
 * know, so that a misspelled option cannot weaken a request.
 * @internal
 */
export function toQuery(defaults: BucketOptions, accepted: string[], given: object): Query {
  const query: Query = {};
  const add = (name: string, value: any) => {
    if (value === undefined || NOT_IN_QUERY.includes(name)) return;
    if (DURATIONS.includes(name)) value = durationText(value);
    if (name === "ifAtLeast") value = integer(value);
    query[name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)] = value;
  };
  for (const [name, value] of Object.entries(defaults)) {
    if (accepted.includes(name)) add(name, value);
  }
  for (const [name, value] of Object.entries(given)) add(name, value);
  return query;
}

/**
 * Rejects a default that no request would use.
 * @internal
 */
export function checkDefaults(defaults: BucketOptions): void {
  for (const name of Object.keys(defaults)) {
    if (![...READ, ...CHANGE, "signal"].includes(name))
      throw new TypeError(`unknown option ${name}`);
  }
}
