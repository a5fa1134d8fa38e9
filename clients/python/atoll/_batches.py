"""The execution of explicit batches: splitting them into requests, and retrying single keys."""

from collections.abc import Iterator

from . import errors
from ._calls import BATCH_BYTES_MAX, CALLS_MAX, Outcome
from ._encoding import Document, Key, from_json, key_path, operation_id
from ._messages import Request
from ._transport import Backoff, Transport, record_failure
from ._versions import Origin
from .changes import Write, Writes, only_increments
from .errors import NOT_APPLIED, UNKNOWN, AtollError
from .values import WriteResult, skipped_result, write_result

NOTHING_TO_DELETE = "nothing to delete"

# An upper bound on the headers of a call, apart from its context.
_HEADER_BYTES = 200


async def read(transport: Transport, path: str, keys: list[Key]) -> list[Document]:
    """Returns the document of each key, in order. Raises the first error that persists."""
    documents = []
    for start in range(0, len(keys), CALLS_MAX):
        calls = [
            Request("GET", key_path("keys", key, {}), None, batch_path=path)
            for key in keys[start : start + CALLS_MAX]
        ]
        for outcome in await _complete(transport, calls):
            if isinstance(outcome, AtollError):
                raise outcome
            documents.append(outcome.document)
    return documents


async def write(transport: Transport, path: str, writes: Writes) -> list[WriteResult]:
    """Applies the writes. Stops early at a lasting rate limit or unavailability."""
    outcomes: list[WriteResult | AtollError] = []
    for chunk in _chunks(transport, path, writes):
        written = await _complete(transport, list(chunk.values()))
        outcomes += map(_write_outcome, chunk, written)
        if (unsent := _reason_to_stop(written)) is not None:
            outcomes += [unsent] * (len(writes) - len(outcomes))
            break
    failures = [(one.name, it) for one, it in zip(writes, outcomes) if isinstance(it, AtollError)]
    if not failures:
        return [outcome for outcome in outcomes if isinstance(outcome, WriteResult)]
    key, first = failures[0]
    is_partial = len(failures) < len(writes) or any(it.maybe_applied for _, it in failures)
    if not is_partial and all(type(it) is type(first) for _, it in failures):
        raise first  # for example, the bucket does not exist or has another kind
    message = f"{len(failures)} of {len(writes)} writes failed, first that of {key!r}: {first}"
    error = errors.BatchError(message, effect=UNKNOWN if is_partial else NOT_APPLIED)
    error.failures = failures
    raise error from first


def _reason_to_stop(written: list[Outcome]) -> AtollError | None:
    """Returns the error of the remaining writes, if they must not be sent after these outcomes."""
    message = "not sent after earlier failures"
    if limited := [it for it in written if isinstance(it, errors.RateLimitedError)]:
        longest = max(limited, key=errors.required_wait)
        document = {"retry_after_ms": longest.document.get("retry_after_ms")}
        return errors.RateLimitedError(message, document=document, transient=True)
    if all(isinstance(outcome, AtollError) and outcome.transient for outcome in written):
        return errors.UnavailableError(message, transient=True)
    return None


def _write_call(path: str, write: Write) -> Request:
    operation = {name: it for name, it in write.change.items() if name not in ("key", "sort")}
    headers = {"Atoll-Context": operation.pop("context")} if "context" in operation else {}
    _, key, sort = write.origin
    target = key_path("keys", key if sort is None else (key, sort), {})
    call = Request("POST", target, None, operation, headers, batch_path=path)
    # A counter would store the ID of each increment, which limits the rate of a busy one.
    call.is_idempotent = not only_increments(operation)
    if call.is_idempotent:
        headers["Idempotency-Key"] = operation_id(None)
    if "put" in operation:
        call.method, call.body = "PUT", from_json(operation["put"])
    elif "delete" in operation:
        call.method, call.body = "DELETE", b""
    call.body = call.encoded_body()
    return call


def _write_outcome(origin: Origin, outcome: Outcome) -> WriteResult | AtollError:
    if not isinstance(outcome, AtollError):
        return write_result(outcome.document, origin, "atoll-warning" in outcome.headers)
    return skipped_result(origin) if outcome.title == NOTHING_TO_DELETE else outcome


def _chunks(transport: Transport, path: str, writes: Writes) -> Iterator[dict[Origin, Request]]:
    """Splits at the limits of a request, and before a repeated key."""
    chunk: dict[Origin, Request] = {}
    size = 0
    for write in writes:
        call = _write_call(path, write)
        length = len(call.path) + len(call.body) + len(write.change.get("context", ""))
        length += _HEADER_BYTES
        is_full = len(chunk) == CALLS_MAX or size + length > BATCH_BYTES_MAX
        if chunk and (write.origin in chunk or is_full):
            yield chunk
            chunk, size = {}, 0
        if call.is_idempotent:
            call.attempt = transport.strong_context(path)
        chunk[write.origin] = call
        size += length
    yield chunk


async def _complete(transport: Transport, calls: list[Request]) -> list[Outcome]:
    """Sends the calls, and repeats those that fail for as long as that is safe."""
    outcomes: dict[int, Outcome] = {}
    pending, backoff = list(range(len(calls))), Backoff(transport, transport.timeout)
    while True:
        batch = [calls[index] for index in pending]
        sent = await transport.attempt_calls(batch, backoff.deadline, transport.timeout / 3)
        outcomes.update(zip(pending, sent))
        waits = {
            index: errors.required_wait(outcome)
            for index, outcome in zip(pending, sent)
            if isinstance(outcome, AtollError) and record_failure(calls[index], outcome)
        }
        # A call that cannot wait fails alone. The others share a request after the longest wait.
        pending = [index for index, wait in waits.items() if not wait or backoff.has_time_for(wait)]
        if not pending or not await backoff.sleep(max(waits[index] for index in pending)):
            return list(outcomes.values())
