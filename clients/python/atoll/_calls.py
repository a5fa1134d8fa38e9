"""The binary format of a batch of calls, which `docs/develop/http.md` specifies."""

import struct
import time

from . import errors
from ._encoding import Document
from ._messages import Request, Response, parse_json, too_large
from ._runtime import HttpResponse, NetworkError
from .errors import UNKNOWN, AtollError

MEDIA_TYPE = "application/vnd.atoll.calls"

CALLS_MAX = 256

# nginx accepts request bodies of up to 1 MiB by default.
BATCH_BYTES_MAX = 900_000

Outcome = Response | AtollError

_CALL_LENGTHS = struct.Struct(">II")
_OUTCOME_PREFIX = struct.Struct(">IIII")
_HEARTBEAT = ord(" ")


def encode_call(request: Request) -> bytes:
    head = f"{request.method} {request.path}"
    for name, value in request.checked_headers().items():
        head += f"\n{name}: {value}"
    if request.attempt is not None:
        head += f"\nAtoll-{'Retry' if request.maybe_applied else 'Attempt'}: {request.attempt}"
    encoded, body = head.encode(), request.encoded_body()
    return b"".join((_CALL_LENGTHS.pack(len(encoded), len(body)), encoded, body))


def damaged() -> AtollError:
    message = "the response to a batch is damaged"
    return errors.ProxyError(message, effect=UNKNOWN, status=200, transient=True)


class OutcomeReader:
    """Decodes the outcomes of a response as they arrive."""

    def __init__(self, gateway: str, response: HttpResponse, deadline: float, limit: int) -> None:
        """`limit` is the maximum size of one outcome."""
        self._gateway, self._response = gateway, response
        self._deadline, self._limit = deadline, limit
        self._buffer, self._position = b"", 0
        self._receipts: dict[int, Document] = {}

    async def next(self) -> tuple[int, Outcome]:
        """Returns the index of a call and its outcome. Raises an error if there is none."""
        await self._fill(_OUTCOME_PREFIX.size)
        while self._buffer[self._position] == _HEARTBEAT:
            self._position += 1
            await self._fill(_OUTCOME_PREFIX.size)
        prefix = _OUTCOME_PREFIX.unpack_from(self._buffer, self._position)
        index, header_bytes, document_bytes, value_bytes = prefix
        self._position += _OUTCOME_PREFIX.size
        text_bytes = header_bytes + document_bytes
        if text_bytes > self._limit:
            await self._skip(text_bytes + value_bytes)
            return index, too_large(self._limit)
        await self._fill(text_bytes)
        lines = self._take(header_bytes).decode("latin-1").splitlines() if header_bytes else ()
        headers = {name: value for name, _, value in (line.partition(": ") for line in lines)}
        document = parse_json(self._take(document_bytes))
        if "schema" not in document and errors.is_problem(document):
            return index, errors.from_problem(document)
        try:
            if "schema" not in document:
                self._complete_receipt(index, document)
            if text_bytes + value_bytes > self._limit:
                await self._skip(value_bytes)
                return index, too_large(self._limit)
            if "schema" not in document:
                await self._fill(value_bytes)
                self._add_values(document, value_bytes)
        except (LookupError, TypeError, ValueError) as error:
            raise damaged() from error
        return index, Response(self._gateway, headers, b"", document)

    async def end(self) -> None:
        """Reads the end of the response, so that its connection can be used again."""
        while await self._receive():
            pass

    def _complete_receipt(self, index: int, document: Document) -> None:
        if "receipt" in document:
            self._receipts[index] = document["receipt"]
            return
        earlier = self._receipts[document.pop("receipt_like")]
        replicas = [
            {**replica, "ms": micros / 1000} if "ms" in replica else replica
            for replica, micros in zip(earlier["replicas"], document.pop("micros"), strict=True)
        ]
        document["receipt"] = {**earlier, "replicas": replicas}

    def _add_values(self, document: Document, value_bytes: int) -> None:
        end = self._position + value_bytes
        for value in document["values"]:
            value["bytes"] = self._take(value.pop("length"))
            if "expires" in value and "revision" in document:
                document["expires"] = value["expires"]
        if self._position != end:
            raise ValueError("the lengths of the values do not add up")

    def _take(self, count: int) -> bytes:
        start = self._position
        self._position = end = start + count
        return self._buffer[start:end]

    async def _fill(self, count: int) -> None:
        """Waits until the buffer has `count` further bytes."""
        if (missing := self._position + count - len(self._buffer)) <= 0:
            return
        parts = [self._buffer[self._position :]]
        while missing > 0:
            if not (part := await self._receive()):
                raise NetworkError(EOFError("the response has ended early"))
            parts.append(part)
            missing -= len(part)
        self._buffer, self._position = b"".join(parts), 0

    async def _skip(self, count: int) -> None:
        while count > 0:
            await self._fill(1)
            step = min(count, len(self._buffer) - self._position)
            self._position += step
            count -= step

    async def _receive(self) -> bytes:
        if (timeout := self._deadline - time.monotonic()) <= 0:
            raise NetworkError(TimeoutError("the response is incomplete"))
        return await self._response.receive(timeout)
