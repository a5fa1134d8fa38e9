"""Request options, and the resources of the gateway that accept them."""

from collections.abc import Iterable, Mapping
from typing import Any, Literal, TypedDict

from ._encoding import Document, Duration, duration_text

Level = (
    int
    | Literal["one", "two", "three", "quorum", "all", "local-one", "local-quorum", "each-quorum"]
)
"""A number of replicas, or a named consistency level."""


class Options(TypedDict, total=False):
    """The options of a request; see `docs/concepts/quorums.md`. None means the bucket's default."""

    n: int | None
    r: Level | None
    w: Level | None
    pr: Level | None
    pw: Level | None
    dw: Level | None
    strict: bool | None
    datacenter: str | None
    """The datacenter that coordinates the request, and to which local levels refer."""
    timeout: Duration | str | None
    """The time limit of one attempt in the cluster."""
    via: str | None
    """The coordinator, such as `n3`."""
    trace: bool | None
    repair: Literal["async", "blocking", "none"] | None
    max_staleness: Duration | str | None
    downgrade_after: Duration | str | None
    ttl: Duration | str | None
    """The time to live of what is written, or `forever`."""
    keep_ttl: bool | None
    """Whether a counter, set, flag, maximum or map keeps an expiry time that it already has."""
    token: int | None
    """The fencing token of a `Lease`."""


GENERAL = ("datacenter", "timeout", "via")
QUORUM = (*GENERAL, "n", "r", "w", "pr", "pw", "dw", "strict")
READ = (*QUORUM, "trace", "repair", "max_staleness", "downgrade_after")
FIND = (*GENERAL, "n", "r", "pr", "strict", "repair")
# Every write carries the fencing token. If the resource has no fence, the gateway refuses it.
DELETE = (*QUORUM, "trace", "token")
PUT = (*DELETE, "ttl")
CHANGE = (*PUT, "keep_ttl")

_DURATIONS = ("timeout", "ttl", "max_staleness", "downgrade_after")


def check(options: Mapping[str, object]) -> None:
    for name in options.keys() - Options.__annotations__.keys():
        expected = ", ".join(Options.__annotations__)
        raise TypeError(f"unknown option `{name}`; expected one of {expected}")


def to_query(
    defaults: Mapping[str, Any], accepted: Iterable[str], given: Mapping[str, Any]
) -> Document:
    """Returns the accepted defaults and all given options, which the gateway may refuse."""
    check(given)
    options = {**{name: defaults[name] for name in accepted if name in defaults}, **given}
    return {
        name.replace("_", "-"): duration_text(value) if name in _DURATIONS else value
        for name, value in options.items()
        if value is not None
    }
