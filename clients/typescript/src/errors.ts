/** The errors of the client, and the classification of the gateway's problem documents. */

import type { Document } from "./encoding.js";

/** The effect of a failed write. An `applied` write has too few copies, but it will spread. */
export type Effect = "not applied" | "applied" | "unknown";

/** The entry of a transaction or a snapshot that has failed. */
export interface FailedEntry {
  /** Its position, from 0. */
  index: number;
  bucket: string;
  /** Its key, escaped for display if it is not plain text. */
  key: string;
  sort?: string;
  /** The key's current revision, if its condition is not met. */
  revision?: bigint;
}

interface Details {
  effect?: Effect;
  transient?: boolean;
  status?: number;
  document?: Document;
  cause?: unknown;
}

/** The base class of all errors of the client. */
export class AtollError extends Error {
  /** Whether the write was applied. It covers all attempts. */
  effect: Effect;
  /** True if the cause may go away without any change by the caller. */
  transient: boolean;
  /** The HTTP status, if there was an error response. */
  readonly status?: number;
  /** The gateway's problem details (RFC 9457), or an empty object. */
  readonly document: Document;

  constructor(message: string, details: Details = {}) {
    super(message, details.cause === undefined ? {} : { cause: details.cause });
    this.name = new.target.name;
    this.effect = details.effect ?? "not applied";
    this.transient = details.transient ?? false;
    this.status = details.status;
    this.document = details.document ?? {};
  }

  /** True if the write has taken effect, or may still take effect, despite this error. */
  get maybeApplied(): boolean {
    return this.effect !== "not applied";
  }

  /** The stable name of the gateway's error, such as `read quorum not met`. */
  get title(): string | undefined {
    return this.document.title;
  }

  /** The cluster's numeric error code. */
  get code(): number | undefined {
    return this.document.code;
  }

  get entry(): FailedEntry | undefined {
    const entry = this.document.entry;
    const revision = entry?.revision === undefined ? undefined : BigInt(entry.revision);
    return entry && { ...entry, revision };
  }
}

/** The URL, the token or the environment is invalid. */
export class ConfigurationError extends AtollError {}
/** The signal was aborted. `cause` is its reason. */
export class AbortError extends AtollError {}
/** The connection to the gateway could not be established or was lost. */
export class ConnectionError extends AtollError {}
/** No complete response arrived in time. */
export class TimeoutError extends ConnectionError {}
/** The TLS handshake failed, for example because the certificate is not trusted. */
export class TlsError extends ConnectionError {}
/** The response did not come from an Atoll gateway, or was damaged on its way. */
export class ProxyError extends AtollError {}
/** The response exceeds the client's `maxResponseBytes`. */
export class ResponseTooLargeError extends AtollError {}
/** The gateway or the cluster is overloaded, or too few nodes are reachable. */
export class UnavailableError extends AtollError {}
/** The bucket is above its size limit. Deletes still succeed. */
export class QuotaExceededError extends AtollError {}
/** The request has an invalid argument. */
export class InvalidRequestError extends AtollError {}
/** The value or the request exceeds a size limit. */
export class TooLargeError extends InvalidRequestError {}
/** The method does not apply to the kind of the bucket. */
export class WrongKindError extends InvalidRequestError {}
/** The API token is unknown, expired or revoked. */
export class AuthenticationError extends AtollError {}
/** The API token or the gateway's certificate lacks the required right. */
export class PermissionDeniedError extends AtollError {}
/** The bucket does not exist or was dropped. */
export class BucketNotFoundError extends AtollError {}
/** The bucket has no secondary index with this name. */
export class IndexNotFoundError extends AtollError {}
/** The request conflicts with the stored data. */
export class ConflictError extends AtollError {}
/** A bucket with this name and a different definition exists. */
export class BucketExistsError extends ConflictError {}
/** The change requires a newer version on members that are outdated or do not respond. */
export class UpgradeRequiredError extends ConflictError {}
/** A condition of a strong write or of a transaction is not met. */
export class ConditionFailedError extends ConflictError {}
/** The strong key does not contain an integer, or the sum would overflow 64 bits. */
export class NotANumberError extends ConflictError {}
/** The key has seen a greater fencing token, so the lock has had a later holder. */
export class StaleTokenError extends ConflictError {}
/** A single value was requested, but the key has several concurrently written values. */
export class SiblingsError extends ConflictError {}
/** The lease of a lock ended before it was released. */
export class LockLostError extends ConflictError {}
/** The revision, offset or cursor is not in the history of the key, log or feed. */
export class PositionLostError extends AtollError {}
/** Log entries after the offset were trimmed before they were read. */
export class PositionTrimmedError extends AtollError {}

/** The API token has used up its rate limit, and the wait would pass the call's deadline. */
export class RateLimitedError extends UnavailableError {
  /** The time to wait before the next request, in milliseconds. */
  get retryAfter(): number {
    const ms = this.document.retry_after_ms;
    return Number.isInteger(ms) ? Math.max(ms, 0) : 0;
  }
}

/** The lock did not become free within the waiting time. */
export class LockHeldError extends ConflictError {
  /** The name of the client that holds the lock or is next in its queue. */
  get holder(): string | undefined {
    return this.document.holder;
  }
}

/** Some writes of a batch failed. All writes that `failures` does not list succeeded. */
export class BatchError extends AtollError {
  /** The error of each failed write, by its position. Each error has its own `effect`. */
  failures = new Map<number, AtollError>();
}

const BY_TITLE: Record<string, typeof AtollError> = {
  "bucket dropped": BucketNotFoundError,
  "bucket exists": BucketExistsError,
  "lock held": LockHeldError,
  "lock lost": LockLostError,
  "no compare-and-set": WrongKindError,
  "not a number": NotANumberError,
  "position lost": PositionLostError,
  "position trimmed": PositionTrimmedError,
  "quota exceeded": QuotaExceededError,
  "rate limited": RateLimitedError,
  "token too old": StaleTokenError,
  "unknown bucket": BucketNotFoundError,
  "unknown index": IndexNotFoundError,
  "upgrade required": UpgradeRequiredError,
  "wrong kind": WrongKindError,
  "wrong value kind": WrongKindError,
};

const BY_STATUS: Record<number, typeof AtollError> = {
  400: InvalidRequestError,
  401: AuthenticationError,
  403: PermissionDeniedError,
  408: UnavailableError,
  409: ConflictError,
  412: ConditionFailedError,
  413: TooLargeError,
  422: InvalidRequestError,
  429: UnavailableError,
  502: UnavailableError,
  503: UnavailableError,
  504: UnavailableError,
};

/**
 * Returns the error for a problem document of a gateway, and undefined for any other document.
 * @internal
 */
export function fromProblem(document: Document): AtollError | undefined {
  const { type, title, status, detail, effect, transient } = document;
  if (!String(type).startsWith("urn:atoll:") || typeof status !== "number") return undefined;
  const errorType = BY_TITLE[title] ?? BY_STATUS[status] ?? AtollError;
  return new errorType(`${title}: ${detail}`, { effect, transient, status, document });
}

/**
 * Returns the milliseconds that must pass before a request with this outcome is repeated.
 * @internal
 */
export function requiredWait(outcome: unknown): number {
  return outcome instanceof RateLimitedError ? outcome.retryAfter : 0;
}

/**
 * Returns a caught value if it is an error of the client, and throws it again otherwise.
 * @internal
 */
export function own(error: unknown): AtollError {
  if (error instanceof AtollError) return error;
  throw error;
}

/**
 * Returns an equal error for another call, whose retries change its effect and its message.
 * @internal
 */
export function copyOf(error: AtollError): AtollError {
  const type = error.constructor as typeof AtollError;
  return new type(error.message, { ...error, cause: error.cause });
}
