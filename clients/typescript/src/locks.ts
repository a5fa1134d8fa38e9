/** Distributed locks with leases, background renewal and fencing tokens. */

import { randomUUID } from "node:crypto";
import { hostname } from "node:os";
import { setTimeout as sleep } from "node:timers/promises";

import { type Document, type Query, durationText } from "./encoding.js";
import { LockHeldError, LockLostError, own } from "./errors.js";
import { Backoff, type Transport } from "./transport.js";
import type { Receipt } from "./values.js";

/** The longest wait of one request. A gateway that hangs is noticed only after it. */
const POLL_MS = 10_000;

export interface LockOptions {
  /** The milliseconds after which the lock of a dead holder expires, from 1 s to 1 day. Default: 15 s. */
  ttl?: number;
  /** The longest wait for a held lock in milliseconds. 0 fails at once. Default: no limit. */
  wait?: number;
  /** The name that other clients see. Default: the host name and the process ID. */
  holder?: string;
  /** Ends the acquisition. It has no effect on the lease. */
  signal?: AbortSignal;
}

type Url = (query: Query) => string;

/** @internal */
export async function acquire(
  transport: Transport,
  url: Url,
  options: LockOptions,
): Promise<Lease> {
  let sent = performance.now();
  const granted = await waitForGrant(transport, url, options);
  if (performance.now() > sent + granted.ttl_ms / 3) {
    sent = performance.now(); // The lease began at an unknown time during the wait.
    await transport.request({
      method: "PUT",
      path: url({ token: granted.token }),
      isUnpooled: true,
    });
  }
  return new Lease(transport, url({ token: granted.token }), granted, sent);
}

async function waitForGrant(
  transport: Transport,
  url: Url,
  options: LockOptions,
): Promise<Document> {
  const { ttl = 15_000, wait: patience = Infinity, signal } = options;
  const holder = options.holder ?? `${hostname().slice(0, 100)}:${process.pid}`;
  const headers = { "Idempotency-Key": randomUUID() }; // identifies this waiter in all requests
  const [deadline, backoff] = [
    performance.now() + patience,
    new Backoff(Math.max(patience, transport.timeout)),
  ];
  for (;;) {
    const wait = Math.min(Math.max(deadline - performance.now(), 0), POLL_MS);
    const path = url({
      ttl: durationText(ttl),
      wait: durationText(wait),
      holder,
      "keep-place": wait === POLL_MS,
    });
    try {
      const request = { method: "POST", path, headers, wait, signal, isUnpooled: true };
      const limit = performance.now() + wait + transport.timeout;
      return (await transport.attempt(request, limit, transport.timeout / 3)).document;
    } catch (error) {
      if (!(error instanceof LockHeldError && wait === POLL_MS))
        await backoff.retry(own(error), signal);
    }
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
        delay = Math.min(this.remaining(), this.interval / 10);
      }
    }
  }
}
