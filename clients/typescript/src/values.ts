/** The results of reads and writes. */

import { type Data, type Document, fromBase64, optionalBigInt, text, toBytes } from "./encoding.js";
import { InvalidRequestError, NotANumberError, SiblingsError, WrongKindError } from "./errors.js";
import { NOTHING, type Version, contextIn, originOf } from "./versions.js";

/** The data type of a bucket or, except for `strong`, of a map field. */
export type Kind = "register" | "lww" | "counter" | "set" | "flag" | "max" | "map" | "strong";

export type Guarantee =
  "eventual" | "strict" | "local-strict" | "bounded" | "downgraded" | "linearizable";

/**
 * What a response guarantees, and which replicas took part. It is the schema `Receipt` of
 * `/openapi.json`. The receipt of a transaction, snapshot, lock or log has only the guarantee.
 */
export interface Receipt {
  guarantee: Guarantee;
  /**
   * Present if the guarantee is `eventual`, but only owners have responded. A strict result
   * overlaps with every set of `meets` owners.
   */
  achieved?: { guarantee: "strict" | "local-strict"; meets?: number };
  coordinator?: string;
  /** Present if the cluster has several datacenters. */
  coordinator_datacenter?: string;
  /** The number of responses that the request required. */
  needed?: number;
  replicas?: {
    node: string;
    /** For example `durable`, `current`, `behind` or `no response`. */
    outcome: string;
    ms?: number;
    datacenter?: string;
    fallback_for?: string;
  }[];
  /** The owners for which a hint was stored. */
  hinted?: string[];
  /** The datacenters whose permanent loss can lose a write. */
  may_be_lost_with?: string[];
  /** The proof of a read with `maxStaleness`. */
  staleness?: { bound_ms: number; age_ms: number; from_one_replica: boolean };
  trace?: { steps: { node: string; micros: number; step: string; peer?: string }[] };
}

/** An acknowledged write. */
export interface WriteResult extends Version {
  readonly context: string;
  receipt: Receipt;
  /**
   * The value after an increment. That of a counter may lack concurrent increments, and is absent
   * if the gateway is short of memory.
   */
  sum?: bigint;
  /** True if there was nothing to delete or remove. */
  skipped: boolean;
  /** True if a put without `previous` could not read enough owners first. */
  mayHaveSiblings: boolean;
}

/** A number of rows or log entries, with the weakest receipt of its pages. */
export interface Count {
  count: number;
  receipt: Receipt;
}

/** @internal */
export function writeResult(
  document: Document,
  origin: string | undefined,
  mayHaveSiblings = false,
): WriteResult {
  const { receipt, revision, after, sum } = document;
  const total = optionalBigInt(after?.kind === "counter" ? after.value : sum);
  return {
    receipt,
    context: contextIn(document),
    revision: optionalBigInt(revision),
    origin,
    sum: total,
    skipped: false,
    mayHaveSiblings,
  };
}

/**
 * Claims the weakest guarantee, because the gateway's refusal has no receipt.
 * @internal
 */
export function skipped(origin: string): WriteResult {
  const receipt: Receipt = { guarantee: "eventual" };
  return { receipt, context: NOTHING, origin, skipped: true, mayHaveSiblings: false };
}

/**
 * Locates a row of a query or a feed or, with `key`, of a range.
 * @internal
 */
export function listedOrigin(bucket: string, document: Document, key?: Data): string {
  const sort = document.sort_base64 === undefined ? undefined : fromBase64(document.sort_base64);
  return originOf(bucket, key ?? fromBase64(document.key_base64), sort);
}

/** The state of a key, a row or a map field. The getters of other kinds throw `WrongKindError`. */
export class Reading implements Version {
  readonly context: string;
  readonly revision?: bigint;
  readonly origin?: string;

  /** @internal */
  constructor(
    protected readonly document: Document,
    origin: string | undefined,
    readonly receipt: Receipt = document.receipt,
  ) {
    this.context = contextIn(document);
    this.origin = origin;
    this.revision = optionalBigInt(document.revision);
  }

  get kind(): Kind {
    if (this.document.kind !== undefined) return this.document.kind;
    throw new InvalidRequestError("the row has no value, because it was read with `keysOnly`");
  }

  /** The expiry time, if the key has a time to live. */
  get expires(): Date | undefined {
    const time = this.document.expires ?? this.document.values?.[0]?.expires;
    return time && new Date(time);
  }

  /** The value of a register, an `lww` value or a strong key, or all siblings. */
  get values(): Uint8Array[] {
    const document = this.expect("register", "lww", "strong");
    const entries: Document[] =
      document.values ?? (document.base64 === undefined ? [] : [document]);
    return entries.map((entry) => entry.bytes ?? fromBase64(entry.base64));
  }

  /** The only value, if there is one. Throws `SiblingsError` if there are different ones. */
  get value(): Uint8Array | undefined {
    const { values } = this;
    if (values.length > 1 && values.some((value) => !toBytes(value).equals(values[0]!))) {
      throw new SiblingsError(`the key has ${values.length} siblings; merge them, or use modify`);
    }
    return values[0];
  }

  /** The only value, decoded as UTF-8. Throws `TypeError` if it is other data. */
  get text(): string | undefined {
    const { value } = this;
    return value && text(value);
  }

  /** The value of a counter or a strong integer, which is 0 if there is none. */
  get count(): bigint {
    if (this.expect("counter", "strong").kind === "counter")
      return BigInt(this.document.value ?? 0);
    const digits = toBytes(this.value ?? "0")
      .toString()
      .trim();
    if (/^[+-]?[0-9]{1,40}$/.test(digits)) return BigInt(digits);
    throw new NotANumberError(`the value ${JSON.stringify(digits.slice(0, 50))} is not an integer`);
  }

  get maximum(): bigint | undefined {
    return optionalBigInt(this.expect("max").value);
  }

  /** The state of a flag, or whether a set contains the element that was read with `sort`. */
  get enabled(): boolean {
    return this.expect("flag").on ?? false;
  }

  /** The elements of a set. */
  get elements(): Uint8Array[] {
    return (this.expect("set").elements ?? []).map((entry: Document) => fromBase64(entry.base64));
  }

  /** The fields of a map. A name and a kind together identify a field. */
  get fields(): Field[] {
    return (this.expect("map").fields ?? []).map(
      (field: Document) => new Field(field, this.origin, this.receipt),
    );
  }

  /** Returns a field of a map. A missing field reads like a key without a value. */
  field(name: Data, kind: Kind = "register"): Reading {
    const found = this.fields.find(
      (field) => field.kind === kind && toBytes(name).equals(field.name),
    );
    return found ?? new Reading({ kind }, this.origin, this.receipt);
  }

  private expect(...kinds: Kind[]): Document {
    if (kinds.includes(this.kind)) return this.document;
    throw new WrongKindError(`expected the kind ${kinds.join(" or ")}, but it is ${this.kind}`);
  }
}

/** A field of a map. */
export class Field extends Reading {
  get name(): Uint8Array {
    return fromBase64(this.document.name.base64);
  }
}

/** A row of a range, or an element of a set. With `keysOnly`, it has only its sort key. */
export class Row extends Reading {
  get sort(): Uint8Array {
    return fromBase64(this.document.sort_base64);
  }
}

/** A key or row that matches a query. With `keysOnly`, it has only its key and sort key. */
export class FoundRow extends Reading {
  get key(): Uint8Array {
    return fromBase64(this.document.key_base64);
  }

  /** The sort key, if the bucket is sorted. */
  get sort(): Uint8Array | undefined {
    return this.document.sort_base64 === undefined
      ? undefined
      : fromBase64(this.document.sort_base64);
  }
}

/** The current state of a changed key or row. */
export class RowChange extends FoundRow {
  get deleted(): boolean {
    return this.document.deleted;
  }
}

/** A state of a strong key. */
export class WatchEvent extends Reading {
  /** States were skipped if this is not the revision of the preceding event. */
  get previousRevision(): bigint {
    return BigInt(this.document.after);
  }
}
