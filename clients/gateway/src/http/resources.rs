//! The table of all endpoints, from which the router, the access checks and `/openapi.json` are
//! built.

use atoll_output::options::QUORUM;
use atoll_wire::Right;

use crate::http::response::{EVENT_STREAM, NDJSON};

/// An endpoint: one method on one path.
pub(crate) struct Resource {
    pub(crate) method: Method,
    /// The path template in axum and OpenAPI syntax, except that `{key}` matches the rest of the
    /// path, including slashes.
    pub(crate) path: &'static str,
    pub(crate) endpoint: Endpoint,
    pub(crate) access: RequiredAccess,
    /// The names of the accepted query parameters.
    pub(crate) parameter_groups: &'static [&'static [&'static str]],
    /// The request headers that it reads.
    pub(crate) headers: &'static [HeaderSpec],
    pub(crate) body: Option<BodyKind>,
    pub(crate) description: &'static str,
    /// The successful responses.
    pub(crate) responses: &'static [ResponseSpec],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Get,
    Put,
    Post,
    Delete,
}

/// The handler of a resource. The variant names determine the OpenAPI operation IDs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Endpoint {
    Read,
    Put,
    Change,
    Delete,
    Keys,
    Many,
    RangeRead,
    RangeDelete,
    RowBatch,
    Find,
    Watch,
    Changes,
    LogAppend,
    LogRead,
    LogTrim,
    LockAcquire,
    LockRenew,
    LockRelease,
    LockShow,
    Transact,
    Snapshot,
    Prepare,
    ShowBucket,
    CreateBucket,
    AlterBucket,
    DropBucket,
    Buckets,
    Explain,
    Status,
    Ring,
    Gateways,
    Metrics,
    Live,
    Ready,
    OpenApi,
}

/// The authorization that a resource requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RequiredAccess {
    Public,
    /// Any valid token.
    Token,
    /// A token with this right on the bucket in the path.
    Right(Right),
}

/// A request header.
pub(crate) struct HeaderSpec {
    pub(crate) name: &'static str,
    /// A regular expression for the valid values.
    pub(crate) pattern: &'static str,
    pub(crate) description: &'static str,
}

/// The type of a request body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// A raw value.
    Value,
    /// One operation in JSON.
    Operation,
    /// Several changes in JSON.
    Transaction,
    /// The keys of a snapshot in JSON.
    Snapshot,
    /// Changes of the rows of one key in JSON.
    Rows,
    /// The settings of a bucket in JSON.
    Bucket,
    /// Reads and changes of many keys in JSON.
    Many,
}

/// A response: its status, its description, and the name of its schema for each media type.
pub(crate) struct ResponseSpec(
    pub(crate) u16,
    pub(crate) &'static str,
    pub(crate) &'static [(&'static str, &'static str)],
);

const JSON: &str = "application/json";
const TEXT: &str = "text/plain";
pub(crate) const BYTES: &str = "application/octet-stream";

/// The media type documented for JSON responses of endpoints that return raw bytes by default.
/// Generated clients send every documented type in `Accept`, and `application/json` there would
/// select the document instead of the bytes.
pub(crate) const JSON_IF_REQUESTED: &str = "application/*";

const CONTEXT: HeaderSpec = HeaderSpec {
    name: "Atoll-Context",
    pattern: "^(none|[A-Za-z0-9_-]+)$",
    description: "Causal context: the `Atoll-Context` of an earlier response for this key. If \
                  omitted, the key is read first; `none` supersedes no version.",
};
const SESSION: HeaderSpec = HeaderSpec {
    name: "Atoll-Session",
    pattern: "^(new|[A-Za-z0-9_-]+)$",
    description: "Session token: the `Atoll-Session` of the last response for this key; `new` \
                  starts a session.",
};
const IDEMPOTENCY: HeaderSpec = HeaderSpec {
    name: "Idempotency-Key",
    pattern: "^[!#-~]([ -~]{0,253}[!-~])?$",
    description: "A unique string, such as a UUID. Retries with the same key are applied only \
                  once.",
};
const PREFER: HeaderSpec = HeaderSpec {
    name: "Prefer",
    pattern: "^.*$",
    description: "`return=representation` returns the coordinator's value after the write in \
                  `after`. Not supported in strong buckets.",
};
const IF_MATCH: HeaderSpec = HeaderSpec {
    name: "If-Match",
    pattern: r#"^"[0-9]{1,19}"$"#,
    description: "Write only if the key is at this revision (the `ETag` of a response). Strong \
                  buckets only.",
};
const IF_NONE_MATCH: HeaderSpec = HeaderSpec {
    name: "If-None-Match",
    pattern: r"^\*$",
    description: "`*` writes only if the key has no value. Strong buckets only.",
};
const IF_NONE_MATCH_ON_READ: HeaderSpec = HeaderSpec {
    name: "If-None-Match",
    pattern: "",
    description: "Return 304 if the key still has this `ETag`.",
};

const WRITE_HEADERS: &[HeaderSpec] =
    &[CONTEXT, SESSION, IDEMPOTENCY, PREFER, IF_MATCH, IF_NONE_MATCH];
/// The options of every request to the cluster. [`QUORUM`] includes them.
const GENERAL: &[&str] = &["datacenter", "timeout", "via"];
const KEY: &[&str] = &["key64"];
const ROW: &[&str] = &["key64", "sort", "sort64"];
const RANGE: &[&str] = &["from", "to", "prefix", "page"];
const CONDITIONS: &[&str] = &["token", "if-value", "if-at-least"];

const BUCKET_CHANGED: &[ResponseSpec] =
    &[ResponseSpec(200, "The bucket was changed", &[(JSON, "BucketChange")])];

const LOCK_RENEWAL: Resource = Resource {
    method: Method::Put,
    path: "/v1/buckets/{bucket}/locks/{key}",
    endpoint: Endpoint::LockRenew,
    access: RequiredAccess::Right(Right::Write),
    parameter_groups: &[GENERAL, KEY, &["token"]],
    headers: &[],
    body: None,
    description: "Renew the lock that is held with `token`",
    responses: &[ResponseSpec(
        200,
        "The lock is held, with the fencing token in `token`",
        &[(JSON, "Lock")],
    )],
};

pub(crate) const RESOURCES: &[Resource] = &[
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/keys/{key}",
        endpoint: Endpoint::Read,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[
            QUORUM,
            ROW,
            &["repair", "max-staleness", "downgrade-after", "trace", "dot", "token"],
        ],
        headers: &[SESSION, IF_NONE_MATCH_ON_READ],
        body: None,
        description: "Read a key",
        responses: &[
            ResponseSpec(
                200,
                "The raw value, or a JSON document for CRDT values and with `Accept: \
                 application/json`",
                &[(BYTES, "Value"), (JSON_IF_REQUESTED, "ReadResult")],
            ),
            ResponseSpec(
                300,
                "Siblings: concurrently written values, each with its URL",
                &[(JSON_IF_REQUESTED, "ReadResult")],
            ),
            ResponseSpec(304, "The value still matches `If-None-Match`", &[]),
        ],
    },
    Resource {
        method: Method::Put,
        path: "/v1/buckets/{bucket}/keys/{key}",
        endpoint: Endpoint::Put,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[QUORUM, ROW, &["trace", "ttl"], CONDITIONS],
        headers: WRITE_HEADERS,
        body: Some(BodyKind::Value),
        description: "Write a value",
        responses: &[ResponseSpec(200, "The value was written", &[(JSON, "WriteResult")])],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/keys/{key}",
        endpoint: Endpoint::Change,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[QUORUM, ROW, &["trace", "ttl", "keep-ttl"], CONDITIONS],
        headers: WRITE_HEADERS,
        body: Some(BodyKind::Operation),
        description: "Update a counter, set, flag, maximum or map, or increment a strong key",
        responses: &[ResponseSpec(200, "The operation was applied", &[(JSON, "WriteResult")])],
    },
    Resource {
        method: Method::Delete,
        path: "/v1/buckets/{bucket}/keys/{key}",
        endpoint: Endpoint::Delete,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[QUORUM, ROW, &["trace"], CONDITIONS],
        headers: WRITE_HEADERS,
        body: None,
        description: "Delete a key",
        responses: &[ResponseSpec(200, "The key was deleted", &[(JSON, "WriteResult")])],
    },
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/rows/{key}",
        endpoint: Endpoint::RangeRead,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[
            QUORUM,
            KEY,
            RANGE,
            &["limit", "reverse", "count", "keys-only", "compact", "by", "snapshot"],
            &["repair", "max-staleness", "downgrade-after", "trace"],
        ],
        headers: &[],
        body: None,
        description: "Read or count the rows of a key in a sorted bucket",
        responses: &[ResponseSpec(
            200,
            "A page or a count; continue until `next` is null",
            &[(JSON, "RowPage")],
        )],
    },
    Resource {
        method: Method::Delete,
        path: "/v1/buckets/{bucket}/rows/{key}",
        endpoint: Endpoint::RangeDelete,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[QUORUM, KEY, RANGE, &["all", "trace", "token"]],
        headers: &[],
        body: None,
        description: "Delete a range of rows, not atomically",
        responses: &[ResponseSpec(
            200,
            "The number `deleted`; continue until `next` is null",
            &[(JSON, "RowsDeleted")],
        )],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/rows/{key}",
        endpoint: Endpoint::RowBatch,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[QUORUM, KEY, &["trace", "ttl", "keep-ttl"]],
        headers: &[IDEMPOTENCY],
        body: Some(BodyKind::Rows),
        description: "Change up to 1000 rows of a key, not atomically",
        responses: &[ResponseSpec(200, "Every row was written", &[(JSON, "RowBatchResult")])],
    },
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/indexes/{index}",
        endpoint: Endpoint::Find,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[
            QUORUM,
            RANGE,
            &["eq", "limit", "reverse", "keys-only", "compact", "repair"],
        ],
        headers: &[],
        body: None,
        description: "Find records by value with a secondary index, which visits every node",
        responses: &[ResponseSpec(
            200,
            "A page; continue until `next` is null",
            &[(JSON, "FindPage")],
        )],
    },
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/keys",
        endpoint: Endpoint::Keys,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[QUORUM, &["prefix", "page", "limit", "max-staleness"]],
        headers: &[],
        body: None,
        description: "List keys (a full scan), one page at a time or as a stream with `Accept: \
                      application/x-ndjson`",
        responses: &[ResponseSpec(
            200,
            "A page, or a stream with one key per line that ends with `{\"done\":true}` or a \
             problem",
            &[(JSON, "KeyPage"), (NDJSON, "KeyLine")],
        )],
    },
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/watch/{key}",
        endpoint: Endpoint::Watch,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[GENERAL, ROW, &["since"]],
        headers: &[HeaderSpec {
            name: "Last-Event-ID",
            pattern: "^[0-9]{1,19}$",
            description: "Same as `since`. Browsers send it when they reconnect.",
        }],
        body: None,
        description: "Watch a strong key for committed changes",
        responses: &[ResponseSpec(
            200,
            "One event per revision, until either side closes the stream",
            &[(EVENT_STREAM, "WatchEvent")],
        )],
    },
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/changes",
        endpoint: Endpoint::Changes,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[
            GENERAL,
            &["cursor", "key", "prefix", "part", "from-now", "limit", "wait"],
        ],
        headers: &[HeaderSpec {
            name: "Last-Event-ID",
            pattern: "^[A-Za-z0-9_-]+$",
            description: "Same as `cursor`. Browsers send it when they reconnect.",
        }],
        body: None,
        description: "Read a page of a change feed, or follow it with `Accept: text/event-stream`",
        responses: &[ResponseSpec(
            200,
            "A page, or a stream with one event per page",
            &[(JSON, "ChangesPage"), (EVENT_STREAM, "ChangesPage")],
        )],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/logs/{key}",
        endpoint: Endpoint::LogAppend,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[GENERAL, KEY],
        headers: &[IDEMPOTENCY],
        body: Some(BodyKind::Value),
        description: "Append an entry to a log",
        responses: &[ResponseSpec(
            200,
            "The entry was appended; `number` is its offset",
            &[(JSON, "LogAppended")],
        )],
    },
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/logs/{key}",
        endpoint: Endpoint::LogRead,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[GENERAL, KEY, &["after", "limit"]],
        headers: &[HeaderSpec {
            name: "Last-Event-ID",
            pattern: "^[0-9]{1,19}$",
            description: "Same as `after`. Browsers send it when they reconnect.",
        }],
        body: None,
        description: "Read a page of a log, or follow it with `Accept: text/event-stream`",
        responses: &[ResponseSpec(
            200,
            "A page, or a stream with one event per entry",
            &[(JSON, "LogPage"), (EVENT_STREAM, "LogEntry")],
        )],
    },
    Resource {
        method: Method::Delete,
        path: "/v1/buckets/{bucket}/logs/{key}",
        endpoint: Endpoint::LogTrim,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[GENERAL, KEY, &["before"]],
        headers: &[],
        body: None,
        description: "Delete the oldest entries of a log",
        responses: &[ResponseSpec(200, "The entries were deleted", &[(JSON, "LogTrimmed")])],
    },
    Resource {
        method: Method::Post,
        endpoint: Endpoint::LockAcquire,
        parameter_groups: &[GENERAL, KEY, &["ttl", "wait", "holder", "keep-place"]],
        headers: &[IDEMPOTENCY],
        description: "Acquire a lock, with a `ttl` from 1s to 1 day (default: 15s)",
        ..LOCK_RENEWAL
    },
    LOCK_RENEWAL,
    Resource {
        method: Method::Delete,
        endpoint: Endpoint::LockRelease,
        description: "Release the lock that is held with `token`",
        responses: &[ResponseSpec(204, "The lock was released", &[])],
        ..LOCK_RENEWAL
    },
    Resource {
        method: Method::Get,
        endpoint: Endpoint::LockShow,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[GENERAL, KEY],
        description: "Show the holder and the waiters of a lock",
        responses: &[ResponseSpec(
            200,
            "The lock; `holder` is null if it is free",
            &[(JSON, "Lock")],
        )],
        ..LOCK_RENEWAL
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/tx",
        endpoint: Endpoint::Transact,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[GENERAL, &["token", "ttl"]],
        headers: &[IDEMPOTENCY],
        body: Some(BodyKind::Transaction),
        description: "Update several strong keys atomically",
        responses: &[ResponseSpec(
            200,
            "The transaction was committed",
            &[(JSON, "TransactionResult")],
        )],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/snapshot",
        endpoint: Endpoint::Snapshot,
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[GENERAL],
        headers: &[],
        body: Some(BodyKind::Snapshot),
        description: "Read several strong keys as they were at one instant",
        responses: &[ResponseSpec(
            200,
            "The value and the revision of each key",
            &[(JSON, "SnapshotResult")],
        )],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/many",
        endpoint: Endpoint::Many,
        access: RequiredAccess::Right(Right::Read), // changes also require the write permission
        parameter_groups: &[
            QUORUM,
            &["repair", "max-staleness", "downgrade-after", "trace", "ttl", "keep-ttl"],
        ],
        headers: &[],
        body: Some(BodyKind::Many),
        description: "Write and read up to 256 keys independently",
        responses: &[ResponseSpec(
            200,
            "A document or a problem for each key",
            &[(JSON, "BatchResult")],
        )],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/prepare/{key}",
        endpoint: Endpoint::Prepare,
        access: RequiredAccess::Right(Right::Write),
        parameter_groups: &[GENERAL, ROW],
        headers: &[],
        body: Some(BodyKind::Operation),
        description: "Make the increments of an operation idempotent, without applying it",
        responses: &[ResponseSpec(
            200,
            "The `operation` to send, and its `bucket`",
            &[(JSON, "Prepared")],
        )],
    },
    Resource {
        access: RequiredAccess::Right(Right::Read),
        responses: &[ResponseSpec(200, "The definition of the bucket", &[(JSON, "Bucket")])],
        ..bucket_resource(Method::Get, Endpoint::ShowBucket, "Show a bucket")
    },
    Resource {
        body: Some(BodyKind::Bucket),
        responses: &[
            ResponseSpec(200, "An identical bucket exists", &[(JSON, "BucketChange")]),
            ResponseSpec(201, "The bucket was created", &[(JSON, "BucketChange")]),
        ],
        ..bucket_resource(Method::Put, Endpoint::CreateBucket, "Create a bucket")
    },
    Resource {
        body: Some(BodyKind::Bucket),
        responses: BUCKET_CHANGED,
        ..bucket_resource(
            Method::Post,
            Endpoint::AlterBucket,
            "Change the properties, feed or indexes of a bucket",
        )
    },
    Resource {
        responses: BUCKET_CHANGED,
        ..bucket_resource(
            Method::Delete,
            Endpoint::DropBucket,
            "Permanently drop a bucket, given as `NAME@ID`, and all its data",
        )
    },
    Resource {
        responses: &[ResponseSpec(200, "The buckets, ordered by name", &[(JSON, "BucketList")])],
        ..cluster_resource(
            "/v1/buckets",
            Endpoint::Buckets,
            "List the buckets that the token may read",
        )
    },
    Resource {
        access: RequiredAccess::Right(Right::Read),
        parameter_groups: &[QUORUM, ROW, &["cached"]],
        responses: &[ResponseSpec(200, "The plan of the request", &[(JSON, "Explanation")])],
        ..cluster_resource(
            "/v1/explain/{bucket}/{key}",
            Endpoint::Explain,
            "Explain the routing and fault tolerance of a request for a key",
        )
    },
    Resource {
        responses: &[ResponseSpec(200, "The status", &[(JSON, "Status")])],
        ..cluster_resource("/v1/status", Endpoint::Status, "Get the status of all nodes")
    },
    Resource {
        responses: &[ResponseSpec(200, "The ring", &[(JSON, "Ring")])],
        ..cluster_resource(
            "/v1/ring",
            Endpoint::Ring,
            "List the members and their partition ownership",
        )
    },
    Resource {
        responses: &[ResponseSpec(200, "The gateways", &[(JSON, "GatewayList")])],
        ..cluster_resource(
            "/v1/gateways",
            Endpoint::Gateways,
            "List the HTTP gateways of the cluster",
        )
    },
    Resource {
        parameter_groups: &[],
        responses: &[ResponseSpec(200, "Metrics in the Prometheus text format", &[(TEXT, "Text")])],
        ..cluster_resource(
            "/metrics",
            Endpoint::Metrics,
            "Get the gateway's metrics and a summary of the cluster",
        )
    },
    Resource {
        access: RequiredAccess::Public,
        parameter_groups: &[],
        responses: &[ResponseSpec(200, "The gateway is running", &[(TEXT, "Text")])],
        ..cluster_resource("/livez", Endpoint::Live, "Liveness check")
    },
    Resource {
        access: RequiredAccess::Public,
        parameter_groups: &[&["node"]],
        responses: &[ResponseSpec(200, "The cluster is ready", &[(TEXT, "Text")])],
        ..cluster_resource(
            "/readyz",
            Endpoint::Ready,
            "Readiness check: returns 503 with the reason if the default quorum is unavailable",
        )
    },
    Resource {
        access: RequiredAccess::Public,
        parameter_groups: &[],
        responses: &[ResponseSpec(200, "This document", &[(JSON, "OpenApi")])],
        ..cluster_resource("/openapi.json", Endpoint::OpenApi, "Get this OpenAPI document")
    },
];

/// Defines a resource that manages the bucket in its path.
const fn bucket_resource(
    method: Method,
    endpoint: Endpoint,
    description: &'static str,
) -> Resource {
    Resource {
        method,
        access: RequiredAccess::Right(Right::Manage),
        ..cluster_resource("/v1/buckets/{bucket}", endpoint, description)
    }
}

/// Defines a GET resource that returns cluster information.
const fn cluster_resource(
    path: &'static str,
    endpoint: Endpoint,
    description: &'static str,
) -> Resource {
    Resource {
        method: Method::Get,
        path,
        endpoint,
        access: RequiredAccess::Token,
        parameter_groups: &[GENERAL],
        headers: &[],
        body: None,
        description,
        responses: &[],
    }
}

impl Resource {
    /// Returns the names of all accepted query parameters.
    pub(crate) fn parameters(&self) -> Vec<&'static str> {
        self.parameter_groups.concat()
    }
}
