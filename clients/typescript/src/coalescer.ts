/**
 * Sends the calls of one iteration of the event loop as one batch. Each caller waits for its own
 * outcome until its own deadline, and can leave without affecting the others.
 */

import type { IncomingMessage } from "node:http";
// Fake timers replace the global function.
import { setImmediate } from "node:timers";

import {
  BATCH_BYTES_MAX,
  CALLS_MAX,
  type EncodedCall,
  MEDIA_TYPE,
  type Outcome,
  OutcomeReader,
  damaged,
  encodeBatch,
  sizeOf,
} from "./calls.js";
import { AtollError, type Effect, UpgradeRequiredError, copyOf, own } from "./errors.js";
import {
  type Exchange,
  type Response,
  type Transport,
  aborted,
  timedOut,
  unexpected,
} from "./transport.js";

/** The time for which a strong context is used. A key may have forgotten an older one. */
const CONTEXT_MS = 1000;

interface StrongContext {
  text: string;
  received: number;
}

/** The time for the end of a response after its last outcome, for which no caller has a deadline. */
const END_MS = 1000;

interface PendingCall extends EncodedCall {
  /** Ends the call. It is absent once that has happened. */
  settle?: (outcome: Outcome) => void;
}

class Batch {
  calls: PendingCall[] = [];
  bytes = 0;
  /** The number of calls that have not ended. */
  waiting = 0;
  exchange?: Exchange<void>;

  constructor(
    readonly gateway: string,
    readonly path: string,
  ) {}

  /** Returns the effect of a call that leaves now. Other calls would still send it. */
  effectOfLeaving(): Effect {
    if (this.exchange === undefined) return "not applied";
    return this.waiting > 1 ? "unknown" : this.exchange.effect();
  }
}

/** The batches of a client. */
export class Coalescer {
  /** The batches that have not been sent. */
  private open: Batch[] = [];
  /** The latest context from each strong bucket, by the path of its batches. */
  private readonly strongContexts = new Map<string, StrongContext>();

  constructor(private readonly transport: Transport) {}

  /** Returns the context for an attempt, if the bucket has recently responded as a strong one. */
  strongContext(batchPath: string): string | undefined {
    const context = this.strongContexts.get(batchPath.split("?", 1)[0]!);
    return context && performance.now() - context.received < CONTEXT_MS ? context.text : undefined;
  }

  /** Sends a call in the next batch, and waits at most `ms` for its outcome. */
  call(
    gateway: string,
    path: string,
    call: PendingCall,
    ms: number,
    signal?: AbortSignal,
  ): Promise<Response> {
    if (signal?.aborted) return Promise.reject(aborted(signal, "not applied"));
    const batch = this.join(gateway, path, call);
    return new Promise((resolve, reject) => {
      const leave = (error: AtollError) => {
        call.settle?.(error);
        if (batch.waiting === 0) batch.exchange?.end();
      };
      const onAbort = () => leave(aborted(signal, batch.effectOfLeaving()));
      const onTimeout = () => leave(timedOut(gateway, batch.effectOfLeaving()));
      const timer = setTimeout(onTimeout, Math.max(Math.ceil(ms), 1));
      const unsubscribe = signal && subscribe(signal, onAbort);
      call.settle = (outcome) => {
        call.settle = undefined;
        batch.waiting--;
        clearTimeout(timer);
        unsubscribe?.();
        if (outcome instanceof AtollError) reject(outcome);
        else resolve(outcome);
      };
    });
  }

  private join(gateway: string, path: string, call: PendingCall): Batch {
    if (this.open.length === 0) setImmediate(() => this.flush());
    const bytes = sizeOf(call);
    let batch = this.open.findLast((it) => it.path === path && it.gateway === gateway);
    if (!batch || batch.calls.length === CALLS_MAX || batch.bytes + bytes > BATCH_BYTES_MAX) {
      this.open.push((batch = new Batch(gateway, path)));
    }
    batch.calls.push(call);
    batch.bytes += bytes;
    batch.waiting++;
    return batch;
  }

  private flush(): void {
    for (const batch of this.open.splice(0)) {
      batch.calls = batch.calls.filter((call) => call.settle);
      if (batch.calls.length > 0) void this.send(batch);
    }
  }

  private async send(batch: Batch): Promise<void> {
    const { gateway, path, calls } = batch;
    const headers = { "Content-Type": MEDIA_TYPE };
    try {
      const request = { method: "POST", path, headers, body: encodeBatch(calls) };
      batch.exchange = this.transport.open(gateway, request, (response, resolve) =>
        this.receive(batch, response, resolve),
      );
      await batch.exchange.result;
      if (batch.waiting > 0) throw batch.exchange.failure(new Error("the response has ended early"));
    } catch (error) {
      const failure = batch.exchange?.failure(error) ?? own(error);
      for (const call of calls) call.settle?.(copyOf(failure));
    } finally {
      batch.exchange?.end();
    }
  }

  private receive(batch: Batch, response: IncomingMessage, resolve: () => void): void {
    const { statusCode, headers } = response;
    if (statusCode !== 200 || headers["content-type"] !== MEDIA_TYPE) {
      return this.transport.collect(response, (body) => {
        const expectsJson = statusCode === 400 && body.includes("invalid batch");
        const advice = `${batch.gateway} runs Atoll 0.2 or earlier; upgrade the gateways first`;
        for (const call of batch.calls) {
          call.settle?.(
            expectsJson ? new UpgradeRequiredError(advice) : unexpected(statusCode!, body),
          );
        }
        resolve();
      });
    }
    const bucket = batch.path.split("?", 1)[0]!;
    const context = headers["atoll-strong-context"];
    if (typeof context === "string") {
      this.strongContexts.set(bucket, { text: context, received: performance.now() });
    } else {
      this.strongContexts.delete(bucket);
    }
    const reader = new OutcomeReader(
      batch.gateway,
      (bytes) => this.transport.checkSize(bytes),
      (index, outcome) => batch.calls[index]!.settle?.(outcome),
    );
    response.on("data", (chunk: Buffer) => {
      try {
        reader.push(chunk);
      } catch {
        response.destroy(damaged());
      }
      if (batch.waiting === 0 && !response.complete) batch.exchange?.limit(END_MS);
    });
    response.on("end", resolve);
  }
}

/** The calls of each signal. Node warns about more than ten listeners, so they share one. */
const subscriptions = new WeakMap<AbortSignal, { listener: () => void; calls: Set<() => void> }>();

/** Calls `onAbort` when the signal is aborted, unless the returned function is called first. */
function subscribe(signal: AbortSignal, onAbort: () => void): () => void {
  let subscription = subscriptions.get(signal);
  if (subscription === undefined) {
    const calls = new Set<() => void>();
    subscription = { calls, listener: () => calls.forEach((call) => call()) };
    subscriptions.set(signal, subscription);
    signal.addEventListener("abort", subscription.listener);
  }
  const { calls, listener } = subscription;
  calls.add(onAbort);
  return () => {
    if (!calls.delete(onAbort) || calls.size > 0) return;
    subscriptions.delete(signal);
    signal.removeEventListener("abort", listener);
  };
}
