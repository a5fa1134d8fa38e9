"""Request options, and the resources of the gateway that accept them."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal, TypedDict

from ._encoding import Data, Document, Duration, duration_text, flag, integer, level, text, to_bytes
from .errors import InvalidRequestError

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


class Condition(TypedDict, total=False):
    """The condition of a strong write. A write can have only one.

    None is refused unless the write has another condition. It usually comes from a result that has
    no revision or no value, and would make the write unconditional.
    """

    if_revision: int | None
    if_absent: bool
    if_value: Data | None
    if_at_least: int | None


class ConditionalOptions(Options, Condition, total=False):
    """The options of a write that can have a condition."""


GENERAL = ("datacenter", "timeout", "via")
QUORUM = (*GENERAL, "n", "r", "w", "pr", "pw", "dw", "strict")
READ = (*QUORUM, "trace", "repair", "max_staleness", "downgrade_after")
FIND = (*GENERAL, "n", "r", "pr", "strict", "repair")
# Every write carries the fencing token. If the resource has no fence, the gateway refuses it.
DELETE = (*QUORUM, "trace", "token")
PUT = (*DELETE, "ttl")
CHANGE = (*PUT, "keep_ttl")

_ENCODERS: dict[str, Callable[[Any], object]] = {
    **dict.fromkeys(("n", "r", "w", "pr", "pw", "dw", "via", "token"), level),
    **dict.fromkeys(("strict", "trace", "keep_ttl"), flag),
    **dict.fromkeys(("datacenter", "repair"), text),
    **dict.fromkeys(("timeout", "ttl", "max_staleness", "downgrade_after"), duration_text),
}

_CONDITION_ENCODERS: dict[str, Callable[[Any], object]] = {
    "if_revision": integer,
    "if_absent": flag,
    "if_value": to_bytes,
    "if_at_least": integer,
}


def encode(options: Mapping[str, object]) -> Document:
    """Checks the names and values of options. None, which removes a default, is kept."""
    for name in options.keys() - _ENCODERS.keys():
        raise TypeError(f"unknown option `{name}`; expected one of {', '.join(_ENCODERS)}")
    return {name: _encoded(name, value, _ENCODERS[name]) for name, value in options.items()}


def to_query(defaults: Document, accepted: Iterable[str], given: Mapping[str, Any]) -> Document:
    """Returns the accepted defaults and all given options, which the gateway may refuse.

    Args:
        defaults: The result of `encode`.
    """
    if not defaults and not given:
        return {}
    options = {**{name: defaults[name] for name in accepted if name in defaults}, **encode(given)}
    return {name.replace("_", "-"): value for name, value in options.items() if value is not None}


def take_condition(options: Document, *, has_previous: bool = False) -> Document:
    """Removes the `Condition` from the options, and returns it with the gateway's names."""
    if not options:
        return {}
    given = {
        name: _encoded(name, options.pop(name), encoder)
        for name, encoder in _CONDITION_ENCODERS.items()
        if name in options
    }
    condition = {
        name.replace("_", "-"): value
        for name, value in given.items()
        if value is not None and value is not False
    }
    for name, value in given.items():
        if value is None and not condition and not has_previous:
            raise TypeError(
                f"`{name}` is None, which would make the write unconditional; omit it, or use "
                "`if_absent` for a key without a value"
            )
    return condition


def _encoded(name: str, value: object, encoder: Callable[[Any], object]) -> object:
    try:
        return None if value is None else encoder(value)
    except (TypeError, ValueError, InvalidRequestError) as error:
        error.add_note(f"The invalid option is `{name}`.")
        raise
