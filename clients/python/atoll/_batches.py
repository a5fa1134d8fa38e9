"""The execution of batches: splitting them into requests, and retrying single keys."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterator

from . import errors
from ._encoding import Document, Key, key_fields, to_json
from ._transport import Backoff, Transport
from .changes import only_increments
from .errors import NOT_APPLIED, UNKNOWN, AtollError

_KEYS_MAX = 256

# nginx accepts request bodies of up to 1 MiB by default.
_BYTES_MAX = 900_000

NOTHING_TO_DELETE = 23


def read(transport: Transport, path: str, keys: list[Key]) -> Iterator[Document]:
    """Yields the document of each key, in order. Raises the first error that persists."""
    for start in range(0, len(keys), _KEYS_MAX):
        chunk = [
            key_fields(key) if isinstance(key, tuple) else to_json(key)
            for key in keys[start : start + _KEYS_MAX]
        ]
        found: dict[int, Document] = {}
        backoff = Backoff(time.monotonic() + transport.timeout)
        while pending := [index for index in range(len(chunk)) if index not in found]:
            body = {"get": [chunk[index] for index in pending]}
            response = transport.request("POST", path, "atoll.many/", body, is_write=False)
            failure = None
            for index, document in zip(pending, response.document["found"]):
                if not errors.is_problem(document):
                    found[index] = document
                elif failure is None or failure.transient:
                    failure = errors.from_problem({**document, "effect": NOT_APPLIED})
            if failure is not None and not (failure.transient and backoff.sleep()):
                raise failure
        yield from (found[index] for index in range(len(chunk)))


def write(
    transport: Transport,
    path: str,
    is_strong: Callable[[], bool],
    writes: list[tuple[Key, Document]],
) -> None:
    """Applies the writes. Stops early if the gateway or the cluster stays unavailable."""
    changes = [change for _, change in writes]
    failures: dict[int, AtollError] = {}
    for chunk in _chunks(changes):
        failed = _write_chunk(transport, path, is_strong, {i: changes[i] for i in chunk})
        failures.update(failed)
        if len(failed) == len(chunk) and all(error.transient for error in failed.values()):
            unsent = errors.UnavailableError("not sent after earlier failures", transient=True)
            failures.update(dict.fromkeys(range(chunk.stop, len(changes)), unsent))
            break
    if failures:
        failed_writes = [(writes[index][0], failures[index]) for index in sorted(failures)]
        key, first = failed_writes[0]
        is_partial = len(failures) < len(writes) or any(e.maybe_applied for e in failures.values())
        if not is_partial and all(type(e) is type(first) for e in failures.values()):
            raise first  # for example, the bucket does not exist or has another kind
        message = f"{len(failures)} of {len(writes)} writes failed, first that of {key!r}: {first}"
        error = errors.BatchError(message, effect=UNKNOWN if is_partial else NOT_APPLIED)
        error.failures = failed_writes
        raise error from first


def _chunks(changes: list[Document]) -> Iterator[range]:
    """Splits at the limits of a request, and before a repeated key."""
    start, size = 0, 0
    keys: set[str] = set()
    for index, change in enumerate(changes):
        key, length = json.dumps([change["key"], change.get("sort")]), len(json.dumps(change))
        if keys and (key in keys or len(keys) == _KEYS_MAX or size + length > _BYTES_MAX):
            yield range(start, index)
            start, size, keys = index, 0, set()
        keys.add(key)
        size += length
    if keys:
        yield range(start, len(changes))


def _write_chunk(
    transport: Transport, path: str, is_strong: Callable[[], bool], pending: dict[int, Document]
) -> dict[int, AtollError]:
    """Returns the errors of the writes that finally failed, by index."""
    failures: dict[int, AtollError] = {}
    backoff = Backoff(time.monotonic() + transport.timeout)
    while True:
        for index, error in zip(pending, _send(transport, path, list(pending.values()))):
            earlier = failures.pop(index, None)
            if error is not None and error.code != NOTHING_TO_DELETE:
                if earlier is not None and earlier.maybe_applied:
                    error.effect = UNKNOWN
                failures[index] = error
        transient = {i: failures[i] for i in pending if i in failures and failures[i].transient}
        # A batch has no operation IDs, so a repeated increment or strong write would apply twice.
        try:
            may_repeat = any(e.maybe_applied for e in transient.values()) and not is_strong()
        except AtollError:
            may_repeat = False
        pending = {
            index: pending[index]
            for index, error in transient.items()
            if not error.maybe_applied or (may_repeat and not only_increments(pending[index]))
        }
        if not pending or not backoff.sleep():
            return failures


def _send(transport: Transport, path: str, changes: list[Document]) -> list[AtollError | None]:
    body = {"change": changes}
    try:
        response = transport.request("POST", path, "atoll.many/", body, is_idempotent=False)
    except AtollError as error:
        return [error] * len(changes)
    outcomes = response.document["changed"]
    return [errors.from_problem(one) if errors.is_problem(one) else None for one in outcomes]
