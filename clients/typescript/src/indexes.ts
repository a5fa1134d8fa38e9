/** Queries of the secondary indexes of a bucket. */

import type { Data } from "./encoding.js";
import type { GeneralOptions, ReadOptions } from "./options.js";
import type { RowSelection } from "./rows.js";
import type { FoundRow } from "./values.js";

/** The value of one part of an index. */
export type IndexValue = Data | number | bigint | boolean;

export interface FindOptions
  extends GeneralOptions, Pick<ReadOptions, "n" | "r" | "pr" | "strict" | "repair"> {
  /** The exact values of the leading parts of the index, in order. */
  eq?: IndexValue[];
  /** The lower bound of the next part, inclusive, in both directions. */
  from?: IndexValue;
  /** The upper bound of the next part, exclusive. */
  to?: IndexValue;
  /** A prefix of the next part, instead of bounds. */
  prefix?: Data;
  reverse?: boolean;
  /** The maximum number of rows, at least 1. Default: all, or 100 for a single page. */
  limit?: number;
  keysOnly?: boolean;
}

/** A query of a secondary index, to iterate over or page through. */
export type IndexQuery = RowSelection<FoundRow>;

/** An unfinished build or removal of an index or a change feed on one node. */
export interface IndexBuild {
  node: string;
  /** `index` is the value index of a sorted bucket. */
  index: "secondary" | "index" | "feed";
  /** The name of a secondary index. It is absent while a dropped index is being removed. */
  name?: string;
  state: "building" | "removing" | "disk-full" | "pending" | "unreachable";
  percent: number;
  /** The number of records that the node has indexed so far. */
  rows: number;
}
