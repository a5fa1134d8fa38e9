/** Requests to the gateways: failover, retries, the effect of failed writes, and response checks. */

import http from "node:http";
import https from "node:https";
import type { Socket } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { urlToHttpOptions } from "node:url";

import { encodeCall } from "./calls.js";
import type { ClientOptions } from "./client.js";
import { Coalescer } from "./coalescer.js";
import type { Document } from "./encoding.js";
import * as errors from "./errors.js";
import { AtollError, own } from "./errors.js";
import { Gateways, REFRESH_MS } from "./gateways.js";

/** The statuses with which a proxy rejects a request instead of forwarding it. */
const PROXY_REJECTIONS = [401, 403, 404, 405, 407, 411, 413, 414, 429, 431];

/** The outcomes that a strong write with an operation ID repeats for every attempt. */
const FINAL_OUTCOMES = [
  errors.ConditionFailedError,
  errors.NotANumberError,
  errors.StaleTokenError,
];

/** The gateway and common proxies close a connection that has been idle for about a minute. */
const IDLE_MS = 30_000;

/** A timer with a longer delay fires at once. */
const TIMER_MS_MAX = 2 ** 31 - 1;

/** A request, and what the transport must know in order to repeat it. */
export interface Request {
  method: string;
  path: string;
  body?: Uint8Array | Document;
  headers?: Record<string, string>;
  signal?: AbortSignal;
  /** True for a POST request that changes nothing. */
  isRead?: boolean;
  /** Forbids another attempt once the request may have been applied. */
  isUnrepeatable?: boolean;
  /** Exempts the request from `maxConnections`, so that it never queues behind others. */
  isUnpooled?: boolean;
  /** The time in milliseconds for which the gateway may hold the request on purpose. */
  wait?: number;
  /** Makes the request a call in a batch with this path. `path` is then relative to the bucket. */
  batchPath?: string;
  /** Makes a call an attempt to write a strong key, and is the context that precedes it. */
  attempt?: string;
}

export interface Response {
  gateway: string;
  headers: Record<string, string | string[] | undefined>;
  document: Document;
}

/** An attempt in progress. It ends when its timer fires or its signal is aborted. */
export interface Exchange<T> {
  result: Promise<T>;
  /** Restarts the timer, or stops it. */
  limit(ms: number | undefined): void;
  /** Returns the effect that the request would have if it ended now. */
  effect(): errors.Effect;
  /** Converts an error of the connection. */
  failure(cause: unknown): AtollError;
  /** Frees the timer and the signal, and closes the connection if the response is incomplete. */
  end(): void;
}

/** Exponentially growing delays with jitter, which end at a deadline. */
export class Backoff {
  deadline: number;
  private ms = 10;

  constructor(timeout: number) {
    this.deadline = performance.now() + timeout;
  }

  /** Waits before the next attempt. Throws the error if it is permanent or the time is over. */
  async retry(error: AtollError, signal?: AbortSignal): Promise<void> {
    const delay = this.ms * (0.5 + Math.random() / 2);
    this.ms = Math.min(this.ms * 2, 1000);
    // The delay is added to the required wait, so that rate-limited calls do not return together.
    const wait = errors.requiredWait(error);
    if (!error.transient || performance.now() + wait + 2 * delay > this.deadline) throw error;
    await sleep(Math.min(wait + delay, TIMER_MS_MAX), undefined, { signal }).catch(() => {
      throw aborted(signal, error.effect);
    });
  }
}

/** The gateways, credentials and connections of a client. */
export class Transport {
  readonly gateways: Gateways;
  readonly timeout: number;
  readonly coalescer: Coalescer = new Coalescer(this);
  private readonly attemptTimeout: number;
  private readonly maxResponseBytes: number;
  private readonly discovers: boolean;
  private readonly authorization: string;
  private readonly protocol: typeof http | typeof https;
  private readonly agents: { pooled: http.Agent; unpooled: http.Agent };
  private address = { url: "", options: {} as http.RequestOptions };

  constructor(options: ClientOptions) {
    const { timeout = 10_000, attemptTimeout = 2000, maxConnections = 64, tls } = options;
    const { maxResponseBytes = 64 << 20, token = "" } = options;
    const given = typeof options.url === "string" ? options.url.split(",") : (options.url ?? []);
    const urls = given.map((url) => url.trim().replace(/\/+$/, ""));
    const isSecure = urls[0]?.startsWith("https:") ?? false;
    const isValid = (url: string) =>
      url.startsWith(isSecure ? "https://" : "http://") && URL.canParse(url) && !/[?#@]/.test(url);
    const require = (condition: boolean, rule: string) => {
      if (!condition) throw new errors.ConfigurationError(`cannot create the client: ${rule}`);
    };
    require(urls.length > 0 &&
      urls.every(isValid), "all URLs must be http://HOST, or https://HOST");
    require(/^[!-~]+$/.test(token.trim()), "the token must be printable ASCII without spaces");
    require(isSecure || tls === undefined, "`tls` requires an https URL");
    const limits = [timeout, attemptTimeout, maxConnections, maxResponseBytes];
    require(limits.every((it) => it > 0 && it < 2 ** 31), "timeouts and limits must be positive");

    this.gateways = new Gateways(urls, options.datacenter, options.remoteFailover ?? false);
    this.timeout = timeout;
    this.attemptTimeout = attemptTimeout;
    this.maxResponseBytes = maxResponseBytes;
    this.discovers = options.discover ?? true;
    this.authorization = `Bearer ${token.trim()}`;
    this.protocol = isSecure ? https : http;
    const shared = { ...tls, keepAlive: true, maxFreeSockets: maxConnections, timeout: IDLE_MS };
    this.agents = {
      pooled: new this.protocol.Agent({
        ...shared,
        maxSockets: maxConnections,
      } as https.AgentOptions),
      unpooled: new this.protocol.Agent(shared as https.AgentOptions),
    };
  }

  close(): void {
    this.agents.pooled.destroy();
    this.agents.unpooled.destroy();
  }

  /** Sends a request, and repeats it after transient errors for as long as that is safe. */
  async request(request: Request, timeout = this.timeout): Promise<Response> {
    const backoff = new Backoff(timeout + (request.wait ?? 0));
    let patience = Math.min(this.attemptTimeout, timeout / 3);
    let earlier = "";
    for (let maybeApplied = false; ;) {
      try {
        return await this.attempt(request, backoff.deadline, patience, maybeApplied);
      } catch (caught) {
        const error = own(caught);
        if (maybeApplied && !FINAL_OUTCOMES.some((type) => error instanceof type)) {
          error.effect = "unknown";
        }
        maybeApplied = error.maybeApplied;
        const isContextOld = /^(outcome forgotten|context)/.test(error.title ?? "");
        if (request.attempt !== undefined && isContextOld && !maybeApplied) {
          request = { ...request, attempt: undefined }; // The idempotency key needs no context.
          continue;
        }
        if (error instanceof errors.UnavailableError) {
          earlier = `; an earlier attempt failed with: ${error.message}`;
        } else if (error instanceof errors.TimeoutError) {
          error.message += earlier;
          patience *= 2;
        }
        if (maybeApplied && request.isUnrepeatable) throw error;
        await backoff.retry(error, request.signal);
      }
    }
  }

  /**
   * Sends a request once. If it can be repeated elsewhere, it gets `patience` milliseconds.
   * `maybeApplied` is true if an earlier attempt may have been applied.
   */
  async attempt(
    request: Request,
    deadline: number,
    patience: number,
    maybeApplied = false,
  ): Promise<Response> {
    if (this.isDiscoveryDue()) await this.discover(deadline, request.signal);
    const gateway = this.gateways.current;
    const mayFailOver = this.gateways.known.size > 1 && !request.isUnrepeatable;
    const limit = mayFailOver ? patience + (request.wait ?? 0) : Infinity;
    const ms = Math.min(deadline - performance.now(), limit);
    const { batchPath, signal } = request;
    try {
      return await (batchPath === undefined
        ? this.exchange(gateway, request, ms)
        : this.coalescer.call(gateway, batchPath, encodeCall(request, maybeApplied), ms, signal));
    } catch (caught) {
      const error = own(caught);
      this.blame(gateway, error);
      if (request.isRead || request.method === "GET") error.effect = "not applied";
      throw error;
    }
  }

  /** Moves on to another gateway if this one may have caused the error. */
  blame(gateway: string, error: AtollError): void {
    const isMisconfigured =
      error instanceof errors.TlsError ||
      error instanceof errors.ProxyError ||
      error.title === "foreign host";
    if (isMisconfigured && !this.gateways.seeds.includes(gateway)) error.transient = true;
    const isInnocent =
      error instanceof errors.ConflictError || error instanceof errors.RateLimitedError;
    if (error.transient && !isInnocent) this.gateways.fail(gateway);
  }

  isDiscoveryDue(): boolean {
    return this.discovers && performance.now() >= this.gateways.refreshAt;
  }

  /** Refreshes the list of gateways. Other requests do not wait for it. */
  async discover(deadline: number, signal?: AbortSignal): Promise<void> {
    const { gateways } = this;
    for (let left = gateways.hasDiscovered ? 1 : gateways.seeds.length; left > 0; left--) {
      const source = gateways.best(gateways.current);
      gateways.refreshAt = performance.now() + REFRESH_MS;
      const limit = Math.min(this.attemptTimeout, (deadline - performance.now()) / 3);
      try {
        const request = { method: "GET", path: "/v1/gateways", isUnpooled: true, signal };
        const { document } = await this.exchange(source, request, limit);
        if (Array.isArray(document.gateways)) return gateways.learn(source, document);
      } catch (error) {
        if (error instanceof errors.RateLimitedError) return;
        if (signal?.aborted) gateways.refreshAt = 0;
        this.blame(source, own(error));
      }
    }
  }

  /**
   * Sends a request. `handle` receives the response as soon as its headers have arrived.
   * @internal
   */
  open<T>(
    gateway: string,
    request: Request,
    handle: (response: http.IncomingMessage, resolve: (result: T) => void) => void,
  ): Exchange<T> {
    const { signal } = request;
    if (signal?.aborted) throw aborted(signal, "not applied");
    let { body, path } = request;
    const headers: Record<string, string> = {
      Authorization: this.authorization,
      Accept: "application/json",
      ...request.headers,
    };
    if (body !== undefined && !(body instanceof Uint8Array)) {
      body = Buffer.from(JSON.stringify(body));
      headers["Content-Type"] = "application/json";
    }
    const datacenter = this.gateways.pinnedDatacenter(gateway);
    if (datacenter && path !== "/v1/gateways" && !/[?&]datacenter=/.test(path)) {
      path += `${path.includes("?") ? "&" : "?"}datacenter=${datacenter}`;
    }
    if (this.address.url !== gateway) {
      const { hostname, port, path } = urlToHttpOptions(new URL(gateway));
      this.address = { url: gateway, options: { hostname, port, path: path!.replace(/\/$/, "") } };
    }
    const { hostname, port, path: prefix } = this.address.options;
    const agent = request.isUnpooled ? this.agents.unpooled : this.agents.pooled;
    const options = { hostname, port, path: prefix + path, method: request.method, headers, agent };
    const outgoing = this.protocol.request(options);

    // Only a request that has never had a connection is known not to be applied.
    let stage: "queued" | "connecting" | "handshake" | "sent" = "queued";
    outgoing.once("socket", (socket: Socket) => {
      stage = socket.connecting ? "connecting" : "sent";
      if (!socket.connecting) return;
      socket.once("connect", () => (stage = this.protocol === https ? "handshake" : "sent"));
      socket.once("secureConnect", () => (stage = "sent"));
    });
    const effect = () => (stage === "sent" ? "unknown" : "not applied");
    let reason: AtollError | undefined;
    const failure = (cause: any): AtollError => {
      if (reason !== undefined || cause instanceof AtollError) return reason ?? cause;
      if (stage === "handshake" && cause.code !== "ECONNRESET") {
        return new errors.TlsError(`the TLS handshake with ${gateway} failed: ${cause}`, { cause });
      }
      const message = `no complete response from ${gateway}: ${cause}`;
      return new errors.ConnectionError(message, { effect: effect(), transient: true, cause });
    };
    const { promise: result, resolve, reject } = Promise.withResolvers<T>();
    const cancel = (error: AtollError) => {
      reject((reason ??= error));
      outgoing.destroy(error);
    };
    outgoing.on("error", (error) => reject(failure(error)));
    outgoing.once("response", (response) => {
      response.on("error", (error) => reject(failure(error)));
      handle(response, resolve);
    });
    const onAbort = () => cancel(aborted(signal, effect()));
    const onTimeout = () => cancel(timedOut(gateway, effect()));
    signal?.addEventListener("abort", onAbort);
    outgoing.end(body);
    let timer: NodeJS.Timeout | undefined;
    const limit = (ms: number | undefined) => {
      clearTimeout(timer);
      if (ms !== undefined) timer = setTimeout(onTimeout, Math.max(ms, 1));
    };
    let incoming: http.IncomingMessage | undefined;
    outgoing.once("response", (response) => (incoming = response));
    const end = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", onAbort);
      if (!incoming?.complete) outgoing.destroy();
    };
    return { result, limit, effect, failure, end };
  }

  /** Returns the error for a response or an event of this size, if it is too large. */
  checkSize(bytes: number): AtollError | undefined {
    if (bytes <= this.maxResponseBytes) return undefined;
    const message = `the response exceeds maxResponseBytes (${this.maxResponseBytes})`;
    return new errors.ResponseTooLargeError(message, { effect: "unknown" });
  }

  /**
   * Passes the whole body to `done`, or destroys the response if it is too large.
   * @internal
   */
  collect(response: http.IncomingMessage, done: (body: string) => void): void {
    const chunks: Buffer[] = [];
    let bytes = 0;
    response.on("data", (chunk: Buffer) => {
      const error = this.checkSize((bytes += chunk.length));
      if (error === undefined) chunks.push(chunk);
      else response.destroy(error);
    });
    response.on("end", () =>
      done((chunks.length === 1 ? chunks[0]! : Buffer.concat(chunks)).toString()),
    );
  }

  private async exchange(gateway: string, request: Request, ms: number): Promise<Response> {
    const exchange = this.open<[http.IncomingMessage, string]>(
      gateway,
      request,
      (response, resolve) => this.collect(response, (body) => resolve([response, body])),
    );
    exchange.limit(ms);
    try {
      const [{ statusCode, headers }, body] = await exchange.result;
      return { gateway, headers, document: interpret(statusCode!, body) };
    } finally {
      exchange.end();
    }
  }
}

export function aborted(signal: AbortSignal | undefined, effect: errors.Effect): AtollError {
  return new errors.AbortError("the request was aborted", { effect, cause: signal?.reason });
}

export function timedOut(gateway: string, effect: errors.Effect): AtollError {
  const message = `no complete response from ${gateway} in time`;
  return new errors.TimeoutError(message, { effect, transient: true });
}

/** Returns the document of a successful response, and throws an error for anything else. */
export function interpret(status: number, body: string): Document {
  const document = parseJson(body);
  if (status === 204 || (isSuccess(status) && String(document.schema).startsWith("atoll.")))
    return document;
  throw unexpected(status, body);
}

function isSuccess(status: number): boolean {
  return status >= 200 && status < 300;
}

/** Returns the error for a response that is not the expected result. */
export function unexpected(status: number, body: string): AtollError {
  const document = parseJson(body);
  const isDamaged = isSuccess(status) && Object.keys(document).length === 0 && /^(\{|$)/.test(body);
  return (
    errors.fromProblem(document) ??
    new errors.ProxyError(
      "the response is not from an Atoll gateway; check the URL and any proxy: " +
        `${status}, ${JSON.stringify(body.slice(0, 200))}`,
      {
        status,
        effect: PROXY_REJECTIONS.includes(status) ? "not applied" : "unknown",
        transient: isDamaged || status === 408 || status === 429 || status >= 502,
      },
    )
  );
}

/** Returns the JSON object in `text`, or an empty one if there is none. */
function parseJson(text: string): Document {
  try {
    const document = JSON.parse(text);
    return typeof document === "object" && document !== null ? document : {};
  } catch {
    return {};
  }
}
