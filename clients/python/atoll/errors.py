"""The exceptions of the client, and the classification of the gateway's problem documents."""

import warnings
from dataclasses import dataclass
from typing import Any, Final, Literal

# `_encoding` imports this module.
lazy from ._encoding import Key

Effect = Literal["not applied", "applied", "unknown"]
"""The effect of a failed write. An `applied` write has too few copies, but it will spread."""

NOT_APPLIED: Final = "not applied"
UNKNOWN: Final = "unknown"


@dataclass(frozen=True)
class FailedEntry:
    """The entry of a transaction or a snapshot that has failed.

    Attributes:
        index: Its position, from 0.
        key: Its key, escaped for display if it is not plain text.
        revision: The key's current revision, if its condition is not met.
    """

    index: int
    bucket: str
    key: str
    sort: str | None
    revision: int | None


class DowngradedWarning(UserWarning):
    """A read with `downgrade_after` has returned without meeting its level."""


# By default, Python shows a warning only once for each line that issues it.
warnings.filterwarnings("always", category=DowngradedWarning, append=True)


class AtollError(Exception):
    """The base class of all errors of the client.

    Attributes:
        effect: Whether the write was applied. It covers all attempts.
        status: The HTTP status, or None if there was no error response.
        document: The gateway's problem details (RFC 9457), or an empty dictionary.
        transient: True if the cause may go away without any change by the caller.
    """

    def __init__(
        self,
        message: str,
        *,
        effect: Effect = NOT_APPLIED,
        status: int | None = None,
        document: dict[str, Any] | None = None,
        transient: bool = False,
    ) -> None:
        super().__init__(message)
        self.effect: Effect = effect
        self.status, self.transient = status, transient
        self.document = document or {}

    @property
    def code(self) -> int | None:
        """The cluster's numeric error code, if any."""
        code: int | None = self.document.get("code")
        return code

    @property
    def title(self) -> str | None:
        """The stable name of the gateway's error, such as `read quorum not met`."""
        return self.document.get("title")

    @property
    def entry(self) -> FailedEntry | None:
        """The entry of a transaction or a snapshot that has failed, if there is one."""
        if (entry := self.document.get("entry")) is None:
            return None
        revision = int(entry["revision"]) if "revision" in entry else None
        return FailedEntry(
            entry["index"], entry["bucket"], entry["key"], entry.get("sort"), revision
        )

    @property
    def maybe_applied(self) -> bool:
        """True if the write has taken effect, or may still take effect, despite this error."""
        return self.effect != NOT_APPLIED

    def __str__(self) -> str:
        return super().__str__() + (f" (effect: {self.effect})" if self.maybe_applied else "")


class ConfigurationError(AtollError, ValueError):
    """The URL, the token, the CA file or the environment is invalid."""


class AtollConnectionError(AtollError, ConnectionError):
    """The connection to the gateway could not be established or was lost."""


class AtollTimeoutError(AtollConnectionError, TimeoutError):
    """No complete response arrived in time."""


class TlsError(AtollConnectionError):
    """The TLS handshake failed, for example because the certificate is not trusted."""


class ProxyError(AtollError):
    """The response did not come from an Atoll gateway, or was damaged on its way."""


class ResponseTooLargeError(AtollError):
    """The response exceeds the client's `max_response_bytes`."""


class UnavailableError(AtollError):
    """The gateway or the cluster is overloaded, or too few nodes are reachable."""


class RateLimitedError(UnavailableError):
    """The API token has used up its rate limit, and the wait would pass the call's deadline."""

    @property
    def retry_after(self) -> float:
        """The time to wait before the next request, in seconds."""
        milliseconds = self.document.get("retry_after_ms")
        return max(milliseconds, 0) / 1000 if isinstance(milliseconds, int) else 0.0


class QuotaExceededError(AtollError):
    """The bucket is above its size limit. Deletes still succeed."""


class InvalidRequestError(AtollError):
    """The request has an invalid argument."""


class TooLargeError(InvalidRequestError):
    """The value or the request exceeds a size limit."""


class WrongKindError(InvalidRequestError):
    """The method does not apply to the kind of the bucket."""


class AuthenticationError(AtollError):
    """The API token is unknown, expired or revoked."""


class PermissionDeniedError(AtollError):
    """The API token or the gateway's certificate lacks the required right."""


class BucketNotFoundError(AtollError):
    """The bucket does not exist or was dropped."""


class IndexNotFoundError(AtollError):
    """The bucket has no secondary index with this name."""


class ConflictError(AtollError):
    """The request conflicts with the stored data."""


class BucketExistsError(ConflictError):
    """A bucket with this name and a different definition exists."""


class UpgradeRequiredError(ConflictError):
    """The change requires a newer version on members that are outdated or do not respond."""


class ConditionFailedError(ConflictError):
    """A condition of a strong write or of a transaction is not met."""


class NotANumberError(ConflictError):
    """The strong key does not contain an integer, or the sum would overflow 64 bits."""


class StaleTokenError(ConflictError):
    """The key has seen a greater fencing token, so the lock has had a later holder."""


class SiblingsError(ConflictError):
    """A single value was requested, but the key has several concurrently written values."""


class LockHeldError(ConflictError):
    """The lock did not become free within the waiting time."""

    @property
    def holder(self) -> str | None:
        """The name of the client that holds the lock or is next in its queue."""
        return self.document.get("holder")


class LockLostError(ConflictError):
    """The lease of a lock ended before it was released."""


class PositionLostError(AtollError):
    """The revision or log offset is not in the history of the key or log."""


class PositionTrimmedError(AtollError):
    """Log entries after the offset were trimmed before they were read."""


class BatchError(AtollError):
    """Some writes of a batch failed. All writes that `failures` does not list succeeded.

    Attributes:
        failures: The key and the error of each failed write. Each error has its own `effect`.
    """

    failures: list[tuple[Key, AtollError]]


_BY_TITLE: dict[str, type[AtollError]] = {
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
}

_BY_STATUS: dict[int, type[AtollError]] = {
    400: InvalidRequestError,
    401: AuthenticationError,
    403: PermissionDeniedError,
    409: ConflictError,
    412: ConditionFailedError,
    413: TooLargeError,
    422: InvalidRequestError,
    **dict.fromkeys((408, 429, 502, 503, 504), UnavailableError),
}


def required_wait(outcome: object) -> float:
    """Returns the seconds that must pass before a request with this outcome is repeated."""
    return outcome.retry_after if isinstance(outcome, RateLimitedError) else 0.0


def is_problem(document: Any) -> bool:
    """Returns true if a JSON value is a problem document of an Atoll gateway."""
    return (
        isinstance(document, dict)
        and str(document.get("type")).startswith("urn:atoll:")
        and isinstance(document.get("status"), int)
    )


def from_problem(document: dict[str, Any]) -> AtollError:
    """Converts a problem document of the gateway into the matching exception."""
    status, title = document["status"], str(document.get("title"))
    error_type = _BY_TITLE.get(title) or _BY_STATUS.get(status, AtollError)
    return error_type(
        f"{title}: {document.get('detail')}",
        effect=document.get("effect", NOT_APPLIED),
        status=status,
        document=document,
        transient=bool(document.get("transient")),
    )
