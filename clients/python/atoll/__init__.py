"""A Python client for the HTTP gateway of Atoll. It uses only the standard library.

    from atoll import Atoll

    carts = Atoll.from_environment().bucket("default")   # after: eval "$(atoll testnet env)"
    carts.put("cart", "apples")
    print(carts.get("cart").value)                       # b'apples'

Transient failures are retried until the timeout expires, without applying a write twice. Every
failed request raises a subclass of `AtollError`, which says whether a write may have been applied.
"""

from .bucket import Bucket
from .changes import Batch, MapUpdate, Transaction
from .client import Atoll, BucketChange, BucketInfo
from .errors import (
    AtollConnectionError,
    AtollError,
    AtollTimeoutError,
    AuthenticationError,
    BatchError,
    BucketExistsError,
    BucketNotFoundError,
    ConditionFailedError,
    ConfigurationError,
    ConflictError,
    DowngradedWarning,
    InvalidRequestError,
    LockHeldError,
    LockLostError,
    NotANumberError,
    PermissionDeniedError,
    PositionLostError,
    PositionTrimmedError,
    ProxyError,
    SiblingsError,
    StaleTokenError,
    TlsError,
    TooLargeError,
    UnavailableError,
    WrongKindError,
)
from .feed import Change, ChangesPage
from .locks import Lease, Lock
from .logs import Log, LogEntry
from .rows import Row, RowPage, RowRange
from .streams import EventStream
from .values import BucketKey, GetResult, MapValue, Reading, WatchEvent, WriteResult

__all__ = [
    "Atoll",
    "AtollConnectionError",
    "AtollError",
    "AtollTimeoutError",
    "AuthenticationError",
    "Batch",
    "BatchError",
    "Bucket",
    "BucketChange",
    "BucketExistsError",
    "BucketInfo",
    "BucketKey",
    "BucketNotFoundError",
    "Change",
    "ChangesPage",
    "ConditionFailedError",
    "ConfigurationError",
    "ConflictError",
    "DowngradedWarning",
    "EventStream",
    "GetResult",
    "InvalidRequestError",
    "Lease",
    "Lock",
    "LockHeldError",
    "LockLostError",
    "Log",
    "LogEntry",
    "MapUpdate",
    "MapValue",
    "NotANumberError",
    "PermissionDeniedError",
    "PositionLostError",
    "PositionTrimmedError",
    "ProxyError",
    "Reading",
    "Row",
    "RowPage",
    "RowRange",
    "SiblingsError",
    "StaleTokenError",
    "TlsError",
    "TooLargeError",
    "Transaction",
    "UnavailableError",
    "WatchEvent",
    "WriteResult",
    "WrongKindError",
]
