//! The table of all endpoints, from which the router, the access checks and `/openapi.json` are
//! built.

use atoll_output::options::QUORUM;
use atoll_wire::Right;

use self::Method::{Delete, Get, Post, Put};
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
    parameter_groups: &'static [&'static [&'static str]],
    /// The request headers that it reads.
    pub(crate) headers: &'static [HeaderSpec],
    pub(crate) body: Option<BodyKind>,
    pub(crate) description: &'static str,
    /// The successful responses.
    pub(crate) responses: [Option<ResponseSpec>; 3],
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

const READ: RequiredAccess = RequiredAccess::Right(Right::Read);
const WRITE: RequiredAccess = RequiredAccess::Right(Right::Write);
const MANAGE: RequiredAccess = RequiredAccess::Right(Right::Manage);

pub(crate) const RESOURCES: &[Resource] = &[
    Resource::new(Get, "/v1/buckets/{bucket}/keys/{key}", Endpoint::Read, READ, "Read a key")
        .query(&[
            QUORUM,
            ROW,
            &["repair", "max-staleness", "downgrade-after", "trace", "dot", "token"],
        ])
        .headers(&[SESSION, IF_NONE_MATCH_ON_READ])
        .returns(
            200,
            "The raw value, or a JSON document for CRDT values and with `Accept: \
         application/json`",
            &[(BYTES, "Value"), (JSON_IF_REQUESTED, "ReadResult")],
        )
        .returns(
            300,
            "Siblings: concurrently written values, each with its URL",
            &[(JSON_IF_REQUESTED, "ReadResult")],
        )
        .returns(304, "The value still matches `If-None-Match`", &[]),
    Resource::new(Put, "/v1/buckets/{bucket}/keys/{key}", Endpoint::Put, WRITE, "Write a value")
        .query(&[QUORUM, ROW, &["trace", "ttl"], CONDITIONS])
        .headers(WRITE_HEADERS)
        .body(BodyKind::Value)
        .returns(200, "The value was written", &[(JSON, "WriteResult")]),
    Resource::new(
        Post,
        "/v1/buckets/{bucket}/keys/{key}",
        Endpoint::Change,
        WRITE,
        "Update a counter, set, flag, maximum or map, or increment a strong key",
    )
    .query(&[QUORUM, ROW, &["trace", "ttl", "keep-ttl"], CONDITIONS])
    .headers(WRITE_HEADERS)
    .body(BodyKind::Operation)
    .returns(200, "The operation was applied", &[(JSON, "WriteResult")]),
    Resource::new(
        Delete,
        "/v1/buckets/{bucket}/keys/{key}",
        Endpoint::Delete,
        WRITE,
        "Delete a key",
    )
    .query(&[QUORUM, ROW, &["trace"], CONDITIONS])
    .headers(WRITE_HEADERS)
    .returns(200, "The key was deleted", &[(JSON, "WriteResult")]),
    Resource::new(
        Get,
        "/v1/buckets/{bucket}/rows/{key}",
        Endpoint::RangeRead,
        READ,
        "Read or count the rows of a key in a sorted bucket",
    )
    .query(&[
        QUORUM,
        KEY,
        RANGE,
        &["limit", "reverse", "count", "keys-only", "compact", "by", "snapshot"],
        &["repair", "max-staleness", "downgrade-after", "trace"],
    ])
    .returns(200, "A page or a count; continue until `next` is null", &[(JSON, "RowPage")]),
    Resource::new(
        Delete,
        "/v1/buckets/{bucket}/rows/{key}",
        Endpoint::RangeDelete,
        WRITE,
        "Delete a range of rows, not atomically",
    )
    .query(&[QUORUM, KEY, RANGE, &["all", "trace", "token"]])
    .returns(
        200,
        "The number `deleted`; continue until `next` is null",
        &[(JSON, "RowsDeleted")],
    ),
    Resource::new(
        Post,
        "/v1/buckets/{bucket}/rows/{key}",
        Endpoint::RowBatch,
        WRITE,
        "Change up to 1000 rows of a key, not atomically",
    )
    .query(&[QUORUM, KEY, &["trace", "ttl", "keep-ttl"]])
    .headers(&[IDEMPOTENCY])
    .body(BodyKind::Rows)
    .returns(200, "Every row was written", &[(JSON, "RowBatchResult")]),
    Resource::new(
        Get,
        "/v1/buckets/{bucket}/indexes/{index}",
        Endpoint::Find,
        READ,
        "Find records by value with a secondary index, which visits every node",
    )
    .query(&[QUORUM, RANGE, &["eq", "limit", "reverse", "keys-only", "compact", "repair"]])
    .returns(200, "A page; continue until `next` is null", &[(JSON, "FindPage")]),
    Resource::new(
        Get,
        "/v1/buckets/{bucket}/keys",
        Endpoint::Keys,
        READ,
        "List keys (a full scan), one page at a time or as a stream with `Accept: \
         application/x-ndjson`",
    )
    .query(&[QUORUM, &["prefix", "page", "limit", "max-staleness"]])
    .returns(
        200,
        "A page, or a stream with one key per line that ends with `{\"done\":true}` or a \
         problem",
        &[(JSON, "KeyPage"), (NDJSON, "KeyLine")],
    ),
    Resource::new(
        Get,
        "/v1/buckets/{bucket}/watch/{key}",
        Endpoint::Watch,
        READ,
        "Watch a strong key for committed changes",
    )
    .query(&[GENERAL, ROW, &["since"]])
    .headers(&[HeaderSpec {
        name: "Last-Event-ID",
        pattern: "^[0-9]{1,19}$",
        description: "Same as `since`. Browsers send it when they reconnect.",
    }])
    .returns(
        200,
        "One event per revision, until either side closes the stream",
        &[(EVENT_STREAM, "WatchEvent")],
    ),
    Resource::new(
        Get,
        "/v1/buckets/{bucket}/changes",
        Endpoint::Changes,
        READ,
        "Read a page of a change feed, or follow it with `Accept: text/event-stream`",
    )
    .query(&[GENERAL, &["cursor", "key", "prefix", "part", "from-now", "limit", "wait"]])
    .headers(&[HeaderSpec {
        name: "Last-Event-ID",
        pattern: "^[A-Za-z0-9_-]+$",
        description: "Same as `cursor`. Browsers send it when they reconnect.",
    }])
    .returns(
        200,
        "A page, or a stream with one event per page",
        &[(JSON, "ChangesPage"), (EVENT_STREAM, "ChangesPage")],
    ),
    Resource::new(
        Post,
        "/v1/buckets/{bucket}/logs/{key}",
        Endpoint::LogAppend,
        WRITE,
        "Append an entry to a log",
    )
    .query(&[GENERAL, KEY])
    .headers(&[IDEMPOTENCY])
    .body(BodyKind::Value)
    .returns(200, "The entry was appended; `number` is its offset", &[(JSON, "LogAppended")]),
    Resource::new(
        Get,
        "/v1/buckets/{bucket}/logs/{key}",
        Endpoint::LogRead,
        READ,
        "Read a page of a log, or follow it with `Accept: text/event-stream`",
    )
    .query(&[GENERAL, KEY, &["after", "limit"]])
    .headers(&[HeaderSpec {
        name: "Last-Event-ID",
        pattern: "^[0-9]{1,19}$",
        description: "Same as `after`. Browsers send it when they reconnect.",
    }])
    .returns(
        200,
        "A page, or a stream with one event per entry",
        &[(JSON, "LogPage"), (EVENT_STREAM, "LogEntry")],
    ),
    Resource::new(
        Delete,
        "/v1/buckets/{bucket}/logs/{key}",
        Endpoint::LogTrim,
        WRITE,
        "Delete the oldest entries of a log",
    )
    .query(&[GENERAL, KEY, &["before"]])
    .returns(200, "The entries were deleted", &[(JSON, "LogTrimmed")]),
    Resource::new(
        Post,
        "/v1/buckets/{bucket}/locks/{key}",
        Endpoint::LockAcquire,
        WRITE,
        "Acquire a lock, with a `ttl` from 1s to 1 day (default: 15s)",
    )
    .query(&[GENERAL, KEY, &["ttl", "wait", "holder", "keep-place"]])
    .headers(&[IDEMPOTENCY])
    .returns(200, "The lock is held, with the fencing token in `token`", &[(JSON, "Lock")]),
    Resource::new(
        Put,
        "/v1/buckets/{bucket}/locks/{key}",
        Endpoint::LockRenew,
        WRITE,
        "Renew the lock that is held with `token`",
    )
    .query(&[GENERAL, KEY, &["token"]])
    .returns(200, "The lock is held, with the fencing token in `token`", &[(JSON, "Lock")]),
    Resource::new(
        Delete,
        "/v1/buckets/{bucket}/locks/{key}",
        Endpoint::LockRelease,
        WRITE,
        "Release the lock that is held with `token`",
    )
    .query(&[GENERAL, KEY, &["token"]])
    .returns(204, "The lock was released", &[]),
    Resource::new(
        Get,
        "/v1/buckets/{bucket}/locks/{key}",
        Endpoint::LockShow,
        READ,
        "Show the holder and the waiters of a lock",
    )
    .query(&[GENERAL, KEY])
    .returns(200, "The lock; `holder` is null if it is free", &[(JSON, "Lock")]),
    Resource::new(
        Post,
        "/v1/buckets/{bucket}/tx",
        Endpoint::Transact,
        WRITE,
        "Update several strong keys atomically",
    )
    .query(&[GENERAL, &["token", "ttl"]])
    .headers(&[IDEMPOTENCY])
    .body(BodyKind::Transaction)
    .returns(200, "The transaction was committed", &[(JSON, "TransactionResult")]),
    Resource::new(
        Post,
        "/v1/buckets/{bucket}/snapshot",
        Endpoint::Snapshot,
        READ,
        "Read several strong keys as they were at one instant",
    )
    .body(BodyKind::Snapshot)
    .returns(200, "The value and the revision of each key", &[(JSON, "SnapshotResult")]),
    // Changes also require the write permission.
    Resource::new(
        Post,
        "/v1/buckets/{bucket}/many",
        Endpoint::Many,
        READ,
        "Write and read up to 256 keys independently",
    )
    .query(&[QUORUM, &["repair", "max-staleness", "downgrade-after", "trace", "ttl", "keep-ttl"]])
    .body(BodyKind::Many)
    .returns(200, "A document or a problem for each key", &[(JSON, "BatchResult")]),
    Resource::new(
        Post,
        "/v1/buckets/{bucket}/prepare/{key}",
        Endpoint::Prepare,
        WRITE,
        "Make the increments of an operation idempotent, without applying it",
    )
    .query(&[GENERAL, ROW])
    .body(BodyKind::Operation)
    .returns(200, "The `operation` to send, and its `bucket`", &[(JSON, "Prepared")]),
    Resource::new(Get, "/v1/buckets/{bucket}", Endpoint::ShowBucket, READ, "Show a bucket")
        .returns(200, "The definition of the bucket", &[(JSON, "Bucket")]),
    Resource::new(Put, "/v1/buckets/{bucket}", Endpoint::CreateBucket, MANAGE, "Create a bucket")
        .body(BodyKind::Bucket)
        .returns(200, "An identical bucket exists", &[(JSON, "BucketChange")])
        .returns(201, "The bucket was created", &[(JSON, "BucketChange")]),
    Resource::new(
        Post,
        "/v1/buckets/{bucket}",
        Endpoint::AlterBucket,
        MANAGE,
        "Change the properties, feed or indexes of a bucket",
    )
    .body(BodyKind::Bucket)
    .returns(200, "The bucket was changed", &[(JSON, "BucketChange")]),
    Resource::new(
        Delete,
        "/v1/buckets/{bucket}",
        Endpoint::DropBucket,
        MANAGE,
        "Permanently drop a bucket, given as `NAME@ID`, and all its data",
    )
    .returns(200, "The bucket was changed", &[(JSON, "BucketChange")]),
    Resource::new(
        Get,
        "/v1/buckets",
        Endpoint::Buckets,
        RequiredAccess::Token,
        "List the buckets that the token may read",
    )
    .returns(200, "The buckets, ordered by name", &[(JSON, "BucketList")]),
    Resource::new(
        Get,
        "/v1/explain/{bucket}/{key}",
        Endpoint::Explain,
        READ,
        "Explain the routing and fault tolerance of a request for a key",
    )
    .query(&[QUORUM, ROW, &["cached", "max-staleness", "replicas", "rtt", "datacenters"]])
    .returns(200, "The plan of the request", &[(JSON, "Explanation")]),
    Resource::new(
        Get,
        "/v1/status",
        Endpoint::Status,
        RequiredAccess::Token,
        "Get the status of all nodes",
    )
    .returns(200, "The status", &[(JSON, "Status")]),
    Resource::new(
        Get,
        "/v1/ring",
        Endpoint::Ring,
        RequiredAccess::Token,
        "List the members and their partition ownership",
    )
    .returns(200, "The ring", &[(JSON, "Ring")]),
    Resource::new(
        Get,
        "/v1/gateways",
        Endpoint::Gateways,
        RequiredAccess::Token,
        "List the HTTP gateways of the cluster",
    )
    .returns(200, "The gateways", &[(JSON, "GatewayList")]),
    Resource::new(
        Get,
        "/metrics",
        Endpoint::Metrics,
        RequiredAccess::Token,
        "Get the gateway's metrics and a summary of the cluster",
    )
    .query(&[])
    .returns(200, "Metrics in the Prometheus text format", &[(TEXT, "Text")]),
    Resource::new(Get, "/livez", Endpoint::Live, RequiredAccess::Public, "Liveness check")
        .query(&[])
        .returns(200, "The gateway is running", &[(TEXT, "Text")]),
    Resource::new(
        Get,
        "/readyz",
        Endpoint::Ready,
        RequiredAccess::Public,
        "Readiness check: returns 503 with the reason if the default quorum is unavailable",
    )
    .query(&[&["node"]])
    .returns(200, "The cluster is ready", &[(TEXT, "Text")]),
    Resource::new(
        Get,
        "/openapi.json",
        Endpoint::OpenApi,
        RequiredAccess::Public,
        "Get this OpenAPI document",
    )
    .query(&[])
    .returns(200, "This document", &[(JSON, "OpenApi")]),
];

impl Endpoint {
    pub(crate) fn resource(self) -> &'static Resource {
        RESOURCES.iter().find(|it| it.endpoint == self).expect("every endpoint has a resource")
    }
}

impl Resource {
    /// Defines a resource that accepts the [`GENERAL`] parameters, no headers and no body.
    const fn new(
        method: Method,
        path: &'static str,
        endpoint: Endpoint,
        access: RequiredAccess,
        description: &'static str,
    ) -> Resource {
        Resource {
            method,
            path,
            endpoint,
            access,
            parameter_groups: &[GENERAL],
            headers: &[],
            body: None,
            description,
            responses: [None, None, None],
        }
    }

    /// Replaces the accepted query parameters.
    const fn query(self, parameter_groups: &'static [&'static [&'static str]]) -> Resource {
        Resource { parameter_groups, ..self }
    }

    const fn headers(self, headers: &'static [HeaderSpec]) -> Resource {
        Resource { headers, ..self }
    }

    const fn body(self, kind: BodyKind) -> Resource {
        Resource { body: Some(kind), ..self }
    }

    /// Adds a successful response.
    const fn returns(
        mut self,
        status: u16,
        description: &'static str,
        content: &'static [(&'static str, &'static str)],
    ) -> Resource {
        let mut index = 0;
        while self.responses[index].is_some() {
            index += 1;
        }
        self.responses[index] = Some(ResponseSpec(status, description, content));
        self
    }

    /// Returns the names of all accepted query parameters.
    pub(crate) fn parameters(&self) -> Vec<&'static str> {
        self.parameter_groups.concat()
    }
}
