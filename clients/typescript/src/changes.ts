/** The changes of map fields, batches and transactions. */

import {
  type Data,
  type Document,
  type Integer,
  durationText,
  integer,
  toJson,
} from "./encoding.js";
import { WrongKindError } from "./errors.js";
import type { Condition } from "./options.js";
import { type Kind, type Version, contextOf } from "./values.js";

/** A change of a value. The name of its property selects the operation. */
export type Operation =
  | { put: Data }
  | { increment: Integer }
  | { add: Data[] }
  | { remove: Data[] }
  | { enable: boolean }
  | { raise: Integer }
  | { update: FieldChange[] };

/** A change of a map field. The operation implies its kind, except that `put` can also be `lww`. */
export type FieldChange = { field: Data } & ((Operation & { kind?: "lww" }) | { drop: Kind });

/** A write of a batch. */
export type BatchChange = { key: Data; sort?: Data; previous?: Version } & (
  Operation | { delete: true }
);

/** A write of a batch of rows. */
export type RowWrite = { sort: Data; previous?: Version } & (Operation | { delete: true });

/** An entry of a transaction: at most one change and at most one condition. */
export interface TransactionEntry extends Condition {
  key: Data;
  sort?: Data;
  /** Another strong bucket. */
  bucket?: string;
  put?: Data;
  increment?: Integer;
  delete?: true;
  ttl?: number | "forever";
}

const KINDS: Record<string, Kind> = {
  put: "register",
  increment: "counter",
  add: "set",
  remove: "set",
  enable: "flag",
  raise: "max",
  update: "map",
};

/**
 * Returns the JSON form of a change. Unknown properties are kept, so that the gateway refuses them.
 * @internal
 */
export function encode(change: object): Document {
  const encoded: Document = {};
  for (const [name, value] of Object.entries(change)) {
    if (value === undefined || (name === "ifAbsent" && !value)) continue;
    const field = name.replace(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`);
    if (["key", "sort", "field", "put", "ifValue"].includes(name)) encoded[field] = toJson(value);
    else if (["increment", "raise", "ifRevision", "ifAtLeast"].includes(name))
      encoded[field] = integer(value);
    else if (name === "add" || name === "remove") encoded[field] = value.map(toJson);
    else if (name === "update") encoded[field] = value.map(encodeField);
    else if (name === "ttl") encoded[field] = durationText(value);
    else if (name === "previous") encoded.context = batchContext(value);
    else encoded[field] = value;
  }
  return encoded;
}

function encodeField(change: FieldChange): Document {
  if ("drop" in change) return encode({ ...change, kind: change.drop, drop: true });
  const operation = Object.keys(change).find((name) => Object.hasOwn(KINDS, name)) ?? "put";
  return { kind: KINDS[operation], ...encode(change) };
}

function batchContext(previous: Version): string {
  if (previous.revision === undefined) return contextOf(previous);
  throw new WrongKindError("a batch has no compare-and-set; use a transaction");
}

/**
 * Returns an operation without its other changes, or undefined if it has no increment.
 * @internal
 */
export function onlyIncrements(operation: Document): Document | undefined {
  if ("increment" in operation) return operation;
  const update = (operation.update ?? []).map(onlyIncrements).filter(Boolean);
  return update.length > 0 ? { ...operation, update } : undefined;
}
