/** Distributed locks with leases, background renewal and fencing tokens. */

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

import {
  type Document,
  type Query,
  type Shape,
  abortSignal,
  durationText,
  encodeObject,
  milliseconds,
  string,
} from "./encoding.js";
import { LockHeldError, LockLostError, own, requiredWait } from "./errors.js";
import { Backoff, type Request, type Transport } from "./transport.js";
import type { Receipt } from "./values.js";

/** The longest wait of one request. A gateway that hangs is noticed only after it. */
const POLL_MS = 10_000;

/** The time for which a failed acquisition waits for the release of its lock. */
const CLEANUP_WAIT_MS = 500;

export interface LockOptions {
  /** The milliseconds after which the lock of a dead holder expires, from 1 s to 1 day. Default: 15 s. */
  ttl?: number;
  /** The longest wait for a held lock in milliseconds. 0 fails at once. Default: no limit. */
  wait?: number;
  /** The name that other clients see. Default: the host name and the process ID. */
  holder?: string;
  /** Ends the acquisition, which then releases the lock. It has no effect on the lease. */
  signal?: AbortSignal;
}

type Url = (query: Query) => string;

const LOCK_OPTIONS: Shape = {
  ttl: durationText,
  wait: milliseconds,
  holder: string,
  signal: abortSignal,
};

/**
 * Acquires a lock. A call that fails releases the lock if it may have been granted.
 * @internal
 */
export async function acquire(
  transport: Transport,
  url: Url,
  options: LockOptions,
  defaultSignal: AbortSignal | undefined,
): Promise<Lease> {
  const settings = encodeObject(options, LOCK_OPTIONS);
  const { ttl = "15s", wait = Infinity, signal = defaultSignal } = settings;
  const holder = settings.holder ?? `${hostname().slice(0, 100)}:${process.pid}`;
  const acquisition = new Acquisition(transport, url, holder);
  try {
    let sent = performance.now();
    const granted = await acquisition.waitForGrant(ttl, wait, signal);
    const path = url({ token: granted.token });
    if (performance.now() > sent + granted.ttl_ms / 3) {
      sent = performance.now(); // The lease began at an unknown time during the wait.
      await transport.request({ method: "PUT", path, isUnpooled: true, signal });
    }
    return new Lease(transport, path, granted, sent);
  } catch (error) {
    if (acquisition.isPending) {
      const withdrawn = acquisition.withdraw().catch(() => {}); // Otherwise the lock expires.
      await Promise.race([withdrawn, sleep(CLEANUP_WAIT_MS, undefined, { ref: false })]);
    }
    throw error;
  }
}

/** The requests of one call of `acquire`. */
class Acquisition {
  /** Whether the cluster may list this waiter as the holder or in the queue. */
  isPending = false;
  /** The operation ID identifies this waiter in all its requests. */
  private readonly headers = { "Idempotency-Key": randomUUID() };

  constructor(
    private readonly transport: Transport,
    private readonly url: Url,
    private readonly holder: string,
  ) {}

  async waitForGrant(ttl: string, patience: number, signal?: AbortSignal): Promise<Document> {
    const { transport } = this;
    const deadline = performance.now() + patience;
    const backoff = new Backoff(Math.max(patience, transport.timeout));
    for (;;) {
      const wait = Math.min(Math.max(deadline - performance.now(), 0), POLL_MS);
      try {
        const request = { ...this.request(ttl, wait), signal };
        const limit = performance.now() + wait + transport.timeout;
        const { document } = await transport.attempt(request, limit, transport.timeout / 3);
        this.isPending = true;
        return document;
      } catch (caught) {
        const error = own(caught);
        const keepsPlace = error instanceof LockHeldError && wait === POLL_MS;
        if (error instanceof LockHeldError) this.isPending = keepsPlace;
        else this.isPending ||= error.maybeApplied;
        if (!keepsPlace) await backoff.retry(error, signal);
      }
    }
  }

  /** Repeats the acquisition without waiting, which returns its token or leaves the queue. */
  async withdraw(): Promise<void> {
    const { token } = (await this.transport.request(this.request("1s", 0))).document;
    await this.transport.request({ method: "DELETE", path: this.url({ token }), isUnpooled: true });
  }

  private request(ttl: string, wait: number): Request {
    const { holder, headers } = this;
    const query = { ttl, wait: `${Math.ceil(wait)}ms`, holder, "keep-place": wait === POLL_MS };
    return { method: "POST", path: this.url(query), headers, wait, isUnpooled: true };
  }
}

/**
 * One acquisition of a lock, which is renewed in the background until it is released.
 *
 * The lease is renewed after each third of its TTL. It counts as lost once no renewal has succeeded
 * for two thirds, which leaves the last third to stop the work.
 */
export class Lease {
  /** The fencing token. Every later holder receives a greater one. */
  readonly token: bigint;
  readonly receipt: Receipt;
  private readonly interval: number;
  private readonly controller = new AbortController();
  private isReleased = false;

  /** @internal */
  constructor(
    private readonly transport: Transport,
    private readonly path: string,
    granted: Document,
    private renewed: number, // when the last successful request was sent
  ) {
    this.token = BigInt(granted.token);
    this.receipt = granted.receipt;
    this.interval = granted.ttl_ms / 3;
    void this.keepAlive();
  }

  /** Is aborted when the lease is lost, with a `LockLostError`, or released. */
  get signal(): AbortSignal {
    return this.controller.signal;
  }

  /** False once the lease is lost or released, even if the event loop has been blocked. */
  get isHeld(): boolean {
    if (this.remaining() <= 0)
      this.controller.abort(new LockLostError("the lock could not be renewed in time"));
    return !this.signal.aborted;
  }

  /**
   * Releases the lock. Does nothing if called again. Throws `LockLostError` if the lease had been
   * lost, so that another holder may have run concurrently.
   */
  async release(): Promise<void> {
    if (this.isReleased) return;
    const wasHeld = this.isHeld;
    this.isReleased = true;
    this.controller.abort();
    try {
      await this.send("DELETE", wasHeld ? this.transport.timeout : Math.min(this.interval, 1000));
    } catch (error) {
      const hasReleasedEarlier = error instanceof LockLostError && error.maybeApplied;
      if (wasHeld && !hasReleasedEarlier) throw error;
    }
    if (!wasHeld) throw this.signal.reason;
  }

  private send(method: string, timeout: number, signal?: AbortSignal): Promise<unknown> {
    return this.transport.request({ method, path: this.path, isUnpooled: true, signal }, timeout);
  }

  private remaining(): number {
    return this.renewed + 2 * this.interval - performance.now();
  }

  private async keepAlive(): Promise<void> {
    const { signal } = this;
    for (let delay = this.remaining() - this.interval; ;) {
      await sleep(Math.max(delay, 0), undefined, { signal }).catch(() => {});
      if (!this.isHeld) return;
      const sent = performance.now();
      try {
        await this.send("PUT", Math.min(this.remaining(), this.transport.timeout), signal);
        this.renewed = sent;
        delay = this.remaining() - this.interval;
      } catch (error) {
        if (error instanceof LockLostError) this.controller.abort(error);
        // A timer can fire a millisecond early, which would allow one more attempt.
        const untilLost = Math.ceil(this.remaining()) + 1;
        delay = Math.min(untilLost, requiredWait(error) + this.interval / 10);
      }
    }
  }
}
