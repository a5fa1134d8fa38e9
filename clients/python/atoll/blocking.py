"""The blocking API. Each method completes the asyncio method of the same name; see `_runtime`."""

import functools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeVar, Unpack

from ._blocking_runtime import BlockingRuntime
from ._encoding import Data, Duration, Key
from ._runtime import iterate, run
from .bucket import AsyncBucket
from .changes import Batch, Transaction
from .client import AsyncAtoll, ClientOptions, from_environment
from .indexes import AsyncIndexQuery, FoundRow
from .locks import AsyncLease, AsyncLock
from .logs import AsyncLog, LogEntry
from .options import Options
from .rows import AsyncRowRange
from .streams import AsyncEventStream
from .values import BucketKey, GetResult, Reading, Receipt, Row, WatchEvent, WriteResult

_Inner = TypeVar("_Inner")
_P = ParamSpec("_P")
_R = TypeVar("_R")
_T = TypeVar("_T")
_Key = TypeVar("_Key", bound=Key)
_Entry = TypeVar("_Entry", bound="Key | BucketKey")


class _Blocking(Generic[_Inner]):
    def __init__(self, inner: _Inner) -> None:
        self._inner = inner

    def __repr__(self) -> str:
        return repr(self._inner)


def _converted(
    method: Callable[Concatenate[_Inner, _P], _R], convert: Callable[[_R], _T]
) -> Callable[Concatenate[_Blocking[_Inner], _P], _T]:
    """Returns a method with the same parameters and documentation that converts the result."""

    @functools.wraps(method)
    def converted(self: _Blocking[_Inner], /, *args: _P.args, **kwargs: _P.kwargs) -> _T:
        return convert(method(self._inner, *args, **kwargs))

    return converted


def _completed(
    method: Callable[Concatenate[_Inner, _P], Awaitable[_T]],
) -> Callable[Concatenate[_Blocking[_Inner], _P], _T]:
    return _converted(method, run)


def _iterated(
    method: Callable[Concatenate[_Inner, _P], AsyncIterator[_T]],
) -> Callable[Concatenate[_Blocking[_Inner], _P], Iterator[_T]]:
    return _converted(method, iterate)


class EventStream(_Blocking[AsyncEventStream[_T]], Iterator[_T]):
    __doc__ = AsyncEventStream.__doc__

    @property
    def position(self) -> int | None:
        return self._inner.position

    def __next__(self) -> _T:
        return next(iterate(self._inner))

    def close(self) -> None:
        """Ends the iteration. Another thread may call this while the consumer waits."""
        run(self._inner.close())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


class RowRange(_Blocking[AsyncRowRange]):
    __doc__ = AsyncRowRange.__doc__

    page = _completed(AsyncRowRange.page)
    count = _completed(AsyncRowRange.count)

    def __iter__(self) -> Iterator[Row]:
        return iterate(aiter(self._inner))


class IndexQuery(_Blocking[AsyncIndexQuery]):
    __doc__ = AsyncIndexQuery.__doc__

    page = _completed(AsyncIndexQuery.page)

    def __iter__(self) -> Iterator[FoundRow]:
        return iterate(aiter(self._inner))


class Log(_Blocking[AsyncLog]):
    __doc__ = AsyncLog.__doc__

    append = _completed(AsyncLog.append)
    read = _iterated(AsyncLog.read)
    follow = _converted(AsyncLog.follow, EventStream[LogEntry])
    trim = _completed(AsyncLog.trim)


class Lease(_Blocking[AsyncLease]):
    __doc__ = AsyncLease.__doc__

    @property
    def token(self) -> int:
        return self._inner.token

    @property
    def receipt(self) -> Receipt:
        return self._inner.receipt

    @property
    def is_held(self) -> bool:
        """False once the lease is lost or released, and in a forked child."""
        return self._inner.is_held

    check = _converted(AsyncLease.check, lambda nothing: nothing)
    wait_lost = _completed(AsyncLease.wait_lost)
    release = _completed(AsyncLease.release)


class Lock(_Blocking[AsyncLock]):
    __doc__ = AsyncLock.__doc__

    acquire = _converted(AsyncLock.acquire, lambda acquiring: Lease(run(acquiring)))
    release = _completed(AsyncLock.release)
    holder = _completed(AsyncLock.holder)

    def __enter__(self) -> Lease:
        return self.acquire()

    def __exit__(self, *exception: object) -> None:
        run(self._inner.__aexit__(*exception))


def _bucket(inner: AsyncBucket) -> Bucket:
    return Bucket(inner)


class Bucket(_Blocking[AsyncBucket]):
    __doc__ = AsyncBucket.__doc__

    @property
    def name(self) -> str:
        return self._inner.name

    with_options = _converted(AsyncBucket.with_options, _bucket)
    session = _converted(AsyncBucket.session, _bucket)
    read = _completed(AsyncBucket.read)
    get = _completed(AsyncBucket.get)
    get_map = _completed(AsyncBucket.get_map)
    count = _completed(AsyncBucket.count)
    is_enabled = _completed(AsyncBucket.is_enabled)
    maximum = _completed(AsyncBucket.maximum)
    contains = _completed(AsyncBucket.contains)
    members = _completed(AsyncBucket.members)
    put = _completed(AsyncBucket.put)
    delete = _completed(AsyncBucket.delete)
    modify = _completed(AsyncBucket.modify)
    increment = _completed(AsyncBucket.increment)
    add = _completed(AsyncBucket.add)
    remove = _completed(AsyncBucket.remove)
    enable = _completed(AsyncBucket.enable)
    disable = _completed(AsyncBucket.disable)
    raise_to = _completed(AsyncBucket.raise_to)
    update = _completed(AsyncBucket.update)
    keys = _iterated(AsyncBucket.keys)
    key_page = _completed(AsyncBucket.key_page)
    range = _converted(AsyncBucket.range, RowRange)
    find = _converted(AsyncBucket.find, IndexQuery)
    delete_range = _completed(AsyncBucket.delete_range)
    delete_many = _completed(AsyncBucket.delete_many)
    batch = _converted(AsyncBucket.batch, lambda batch: Batch(batch._send, batch._locate))
    transaction = _converted(
        AsyncBucket.transaction, lambda it: Transaction(it._transport, it._settings)
    )
    key = _converted(AsyncBucket.key, lambda key: key)
    watch = _converted(AsyncBucket.watch, EventStream[WatchEvent])
    changes = _iterated(AsyncBucket.changes)
    lock = _converted(AsyncBucket.lock, Lock)
    log = _converted(AsyncBucket.log, Log)

    # A converted method cannot be generic.

    def read_many(self, keys: Iterable[_Key], **options: Unpack[Options]) -> dict[_Key, Reading]:
        """Reads any number of keys of any kind. The result is not a snapshot."""
        return run(self._inner.read_many(keys, **options))

    def get_many(self, keys: Iterable[_Key], **options: Unpack[Options]) -> dict[_Key, GetResult]:
        """Reads any number of registers, `lww` values or strong keys."""
        return run(self._inner.get_many(keys, **options))

    def put_many(
        self, values: Mapping[_Key, Data], **options: Unpack[Options]
    ) -> list[WriteResult]:
        """Writes any number of values as a batch."""
        return run(self._inner.put_many(values, **options))

    def snapshot(
        self, keys: Iterable[_Entry], **options: Unpack[Options]
    ) -> dict[_Entry, GetResult]:
        """Reads up to 100 strong keys as they were at one instant; see `AsyncBucket.snapshot`."""
        return run(self._inner.snapshot(keys, **options))


class _BlockingClient(AsyncAtoll):
    _runtime_type = BlockingRuntime


class Atoll(_Blocking[AsyncAtoll]):
    """A blocking client. It can be shared by threads, inherited by `fork` and pickled."""

    def __init__(
        self,
        url: str | Iterable[str],
        token: str,
        timeout: Duration = 10.0,
        **options: Unpack[ClientOptions],
    ) -> None:
        """Creates a client without connecting. The arguments are those of `AsyncAtoll`."""
        super().__init__(_BlockingClient(url, token, timeout, **options))

    @classmethod
    def from_environment(cls, timeout: Duration = 10.0, **options: Unpack[ClientOptions]) -> Self:
        """Creates a client from the environment; see `AsyncAtoll.from_environment`."""
        url, token, options = from_environment(options)
        return cls(url, token, timeout, **options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exception: Any) -> None:
        self.close()

    @property
    def gateway(self) -> str:
        """The URL of the gateway that receives the next request."""
        return self._inner.gateway

    close = _completed(AsyncAtoll.close)
    bucket = _converted(AsyncAtoll.bucket, _bucket)
    buckets = _completed(AsyncAtoll.buckets)
    bucket_info = _completed(AsyncAtoll.bucket_info)
    create_bucket = _converted(AsyncAtoll.create_bucket, lambda creating: Bucket(run(creating)))
    alter_bucket = _completed(AsyncAtoll.alter_bucket)
    drop_bucket = _completed(AsyncAtoll.drop_bucket)
    request = _completed(AsyncAtoll.request)
