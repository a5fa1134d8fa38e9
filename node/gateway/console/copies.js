// What the owners of a key hold, and what that makes of a read: is it the last value, or one that was replaced?

import { ask, path } from "./api.js";
import { list } from "./dom.js";

/** The values in a document; none if there are none, or if it is unknown. */
export const valuesOf = (document) => document?.values ?? [];
/** As a sentence has them. */
export const textOf = (values) => list((values ?? []).map(({ text, base64 }) => text ?? base64));
/** As a small place has them. */
export const labelOf = (values) => (values?.length > 1 ? `${values.length} values` : textOf(values));

/** Owners that have stored a write when it was answered, and stand-ins for owners. */
const STORED = ["durable", "written"];

export class Copies {
  constructor(bucket, key) {
    this.bucket = bucket;
    this.key = key;
    /** Owner → its values; undefined if it does not answer. */
    this.held = new Map();
    /** The last write that was made here: its value, its dot, who had it when it was confirmed, and its W. */
    this.last = null;
    /** Dots that it has replaced, or an earlier one. */
    this.replaced = new Set();
    /** Who keeps a value for an owner that is away: stand-in → { owner, value }. */
    this.hints = new Map();
  }

  /** Asks each owner for its own copy. Nothing is repaired by that. */
  async look(owners) {
    const choices = { r: 1, strict: true, repair: "none", timeout: "500ms" };
    const one = async (owner) => {
      const found = await ask(path(this.bucket, this.key, { ...choices, via: owner })).catch(() => null);
      // an owner that is slow or in doubt asks another one, whose copy is not its own
      const answered = found?.receipt.replicas.filter(({ outcome }) => ["current", "behind"].includes(outcome));
      const isOwn = answered?.every(({ node }) => node === owner);
      return [owner, isOwn || !found ? found?.values : this.held.get(owner)];
    };
    this.held = new Map(await Promise.all(owners.map(one)));
  }

  /** Notes a write that was confirmed. */
  wrote(value, { dot, receipt }) {
    this.held.forEach((values) => valuesOf({ values }).forEach((old) => this.replaced.add(old.dot)));
    const has = receipt.replicas.filter(({ outcome }) => STORED.includes(outcome)).map(({ node }) => node);
    this.last = { value, dot, has, w: receipt.needed };
    const standIns = receipt.replicas.filter((it) => it.stands_in_for && [...STORED, "pending"].includes(it.outcome));
    this.hints = new Map(standIns.map((it) => [it.node, { owner: it.stands_in_for, value }]));
  }

  /** Whether a read shows only what the last write had replaced. */
  isStale(values) {
    return this.last != null && values.every(({ dot }) => dot !== this.last.dot && this.replaced.has(dot));
  }

  /** The text of what was written last, of all that is held. */
  get newest() {
    const written = (values) =>
      values
        .map((value) => value.written)
        .sort()
        .at(-1);
    const all = [...this.held.values()].filter((values) => values?.length);
    return textOf(all.sort((a, b) => written(a).localeCompare(written(b))).at(-1));
  }

  /** Whether owners hold different things. */
  get differ() {
    return new Set([...this.held.values()].map(textOf)).size > 1;
  }
}
