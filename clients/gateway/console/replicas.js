// Tracks the values that each owner stores for a key, in order to recognize stale reads.

import { fetchJson, keyUrl } from "./api.js";
import { formatList } from "./format.js";

/** Formats values for use in a sentence. */
export const valuesText = (values) =>
  formatList((values ?? []).map(({ text, base64 }) => text ?? base64));

/** Formats values for use inside a node of the diagram. */
export const valuesLabel = (values) =>
  values?.length > 1 ? `${values.length} values` : valuesText(values);

const nodesWithOutcome = (receipt, outcomes) =>
  receipt.replicas.filter(({ outcome }) => outcomes.includes(outcome)).map(({ node }) => node);

/** Returns the nodes that had stored a write when it was acknowledged. */
export const nodesWritten = (receipt) => nodesWithOutcome(receipt, ["durable", "written"]);

/** Returns the nodes whose responses a read used. */
export const nodesRead = (receipt) => nodesWithOutcome(receipt, ["current", "behind"]);

export class ReplicaTracker {
  constructor(bucket, key) {
    this.bucket = bucket;
    this.key = key;
    /** Maps each owner to its values, or to undefined if it did not respond. */
    this.values = new Map();
    /** The last write from this page: its value, dot, W and the nodes that acknowledged it. */
    this.lastWrite = null;
    /** The dots of the versions that writes from this page have superseded. */
    this.supersededDots = new Set();
    /** Maps each fallback to the hint that it stores: `{ owner, value }`. */
    this.hints = new Map();
  }

  /** Reads the local replica of each owner, without read repair. */
  async refresh(owners) {
    const readReplica = async (owner) => {
      const options = { r: 1, strict: true, repair: "none", timeout: "500ms", via: owner };
      const read = await fetchJson(keyUrl(this.bucket, this.key, options)).catch(() => null);
      if (!read) return [owner, undefined];
      // A slow or recovering owner may return the value of another replica.
      const isLocal = nodesRead(read.receipt).every((node) => node === owner);
      return [owner, isLocal ? read.values : this.values.get(owner)];
    };
    this.values = new Map(await Promise.all(owners.map(readReplica)));
  }

  /** Records an acknowledged write. */
  recordWrite(value, { dot, receipt }) {
    for (const values of this.values.values()) {
      values?.forEach((version) => this.supersededDots.add(version.dot));
    }
    this.lastWrite = { value, dot, nodes: nodesWritten(receipt), w: receipt.needed };
    const fallbacks = receipt.replicas.filter(
      (replica) =>
        replica.fallback_for && ["durable", "written", "pending"].includes(replica.outcome),
    );
    this.hints = new Map(
      fallbacks.map((replica) => [replica.node, { owner: replica.fallback_for, value }]),
    );
  }

  /** Returns true if a read returned only versions that the last write has superseded. */
  isStale(values) {
    const isSuperseded = ({ dot }) => dot !== this.lastWrite.dot && this.supersededDots.has(dot);
    return this.lastWrite != null && values.every(isSuperseded);
  }

  /** The text of the most recently written replica. */
  get newestText() {
    const timestamp = (values) =>
      values
        .map(({ written }) => written)
        .sort()
        .at(-1);
    const replicas = [...this.values.values()].filter((values) => values?.length);
    return valuesText(replicas.sort((a, b) => timestamp(a).localeCompare(timestamp(b))).at(-1));
  }

  /** True if the owners store different values. */
  get hasDiverged() {
    return new Set([...this.values.values()].map(valuesText)).size > 1;
  }
}
