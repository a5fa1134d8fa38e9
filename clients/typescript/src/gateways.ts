/** The choice of a gateway. `docs/develop/libraries.md` describes the rules. */

import type { Document } from "./encoding.js";

/** The interval between discoveries, and the time for which a failed gateway is avoided. */
export const REFRESH_MS = 30_000;

/** The delay of the next discovery after a failure. */
const RETRY_MS = 1000;

export class Gateways {
  /** The URL to which requests are sent until it fails. */
  current: string;
  /** The monotonic time at which the next discovery is due. */
  refreshAt = 0;
  hasDiscovered = false;
  /** The datacenter of each gateway, if it is known. */
  known: Map<string, string | undefined>;
  private readonly failedAt = new Map<string, number>();

  constructor(
    readonly seeds: string[],
    private home: string | undefined,
    private readonly remoteFailover: boolean,
  ) {
    this.current = seeds[0]!;
    this.known = new Map(seeds.map((url) => [url, undefined]));
  }

  /** Returns a gateway that has not failed recently, is local and was given by the user. */
  best(preferred: string): string {
    const longAgo = performance.now() - REFRESH_MS;
    const failure = (url: string) => Math.max(this.failedAt.get(url) ?? longAgo, longAgo);
    const rank = (url: string) => {
      const isRemote = (this.known.get(url) ?? this.home) !== this.home;
      return (isRemote ? 4 : 0) + (this.seeds.includes(url) ? 0 : 2) + (url === preferred ? 0 : 1);
    };
    return [...this.known.keys()].sort((a, b) => failure(a) - failure(b) || rank(a) - rank(b))[0]!;
  }

  /** Moves on to another gateway, if there is one. */
  fail(url: string): void {
    const now = performance.now();
    this.failedAt.set(url, now);
    this.refreshAt = Math.min(this.refreshAt, now + RETRY_MS);
    if (url === this.current) this.current = this.best(url);
  }

  /** Adopts the list of gateways that `source` has returned. */
  learn(source: string, document: Document): void {
    const known = new Map(this.seeds.map((url) => [url, this.known.get(url)]));
    const listed: Document[] = [...document.gateways];
    // The clients of a failed gateway spread out, and the token never moves to plain HTTP.
    while (listed.length > 0) {
      const { url, datacenter } = listed.splice(Math.random() * listed.length, 1)[0]!;
      if (url.startsWith(source.split("//")[0])) known.set(url, datacenter);
    }
    this.known = known.set(source, document.datacenter);
    for (const url of this.failedAt.keys()) {
      if (url === source || !known.has(url)) this.failedAt.delete(url);
    }
    this.home ??= document.datacenter;
    this.hasDiscovered = true;
    this.current = this.best(source);
  }

  /** Returns the datacenter that a request to `url` must name to keep its local levels. */
  pinnedDatacenter(url: string): string | undefined {
    const datacenter = this.known.get(url);
    const mayDiffer = datacenter !== undefined && this.remoteFailover;
    return datacenter === this.home || mayDiffer ? undefined : this.home;
  }
}
