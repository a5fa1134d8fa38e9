//! The table of all that can be asked: the router, the checks and `/openapi.json` are made of it.

use atoll_output::choices::QUORUM;
use atoll_wire::Right;

/// One method of one path.
pub(crate) struct Resource {
    pub(crate) method: Method,
    /// As axum and OpenAPI write it, but that a key is the rest of the path, slashes included.
    pub(crate) path: &'static str,
    pub(crate) deed: Deed,
    pub(crate) needs: Needs,
    /// The choices in its query, by their names.
    pub(crate) takes: &'static [&'static [&'static str]],
    /// The request headers that it reads.
    pub(crate) headers: &'static [Header],
    pub(crate) body: Option<Body>,
    pub(crate) says: &'static str,
    /// What comes back if all is well.
    pub(crate) answers: &'static [Answer],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Method {
    Get,
    Put,
    Post,
    Delete,
}

/// What is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deed {
    Read,
    Put,
    Change,
    Delete,
    Keys,
    Many,
    Watch,
    Transact,
    Buckets,
    Explain,
    Status,
    Ring,
    Metrics,
    Targets,
    Live,
    Ready,
    OpenApi,
}

/// What whoever asks must have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Needs {
    Nothing,
    /// A token, whatever it allows.
    Token,
    /// A token that allows this with the bucket in the path.
    Right(Right),
}

/// A request header.
pub(crate) struct Header {
    pub(crate) name: &'static str,
    /// A regular expression for what it can be.
    pub(crate) like: &'static str,
    pub(crate) says: &'static str,
}

/// What a request brings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Body {
    /// Any bytes: the value.
    Value,
    /// One operation in JSON.
    Operation,
    /// Several changes in JSON.
    Transaction,
    /// Reads and changes of many keys in JSON.
    Many,
}

/// An answer: its status, its media type, and when it comes.
pub(crate) struct Answer(pub(crate) u16, pub(crate) &'static str, pub(crate) &'static str);

const JSON: &str = "application/json";
pub(crate) const BYTES: &str = "application/octet-stream";

/// JSON where bytes are the rule. Generated clients send each type that is described as their `Accept`, and whoever names JSON there gets a document and
/// not the bytes.
pub(crate) const JSON_IF_ASKED: &str = "application/*";

const CONTEXT: Header = Header {
    name: "Atoll-Context",
    like: "^(none|[A-Za-z0-9_-]+)$",
    says: "What the writer has seen: the `Atoll-Context` of an answer about this key. Without it the key is read first; `none` replaces nothing.",
};
const SESSION: Header = Header {
    name: "Atoll-Session",
    like: "^(new|[A-Za-z0-9_-]+)$",
    says: "What the answer must know: the `Atoll-Session` of the last answer about this key; `new` begins a session.",
};
const IDEMPOTENCY: Header = Header {
    name: "Idempotency-Key",
    like: r#"^"?(0*[1-9a-fA-F][0-9a-fA-F]{0,15}|[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12})"?$"#,
    says: "The number of the operation, a UUID or up to 32 hex digits. A repetition with the same one counts once.",
};
const PREFER: Header = Header {
    name: "Prefer",
    like: "^.*$",
    says: "`return=representation`: the answer has the value after the change in `after`, as its coordinator holds it. Not in strong buckets.",
};
const IF_MATCH: Header = Header {
    name: "If-Match",
    like: r#"^"[0-9]{1,19}"$"#,
    says: "Only if the value is of this revision: the `ETag` of an answer. Strong buckets.",
};
const IF_NONE_MATCH: Header = Header {
    name: "If-None-Match",
    like: r"^\*$",
    says: "`*`: only if there is no value. Strong buckets.",
};
const UNLESS_SEEN: Header = Header {
    name: "If-None-Match",
    like: "",
    says: "The `ETag` of what is known: if it is still so, 304.",
};

const WRITE_HEADERS: &[Header] = &[CONTEXT, SESSION, IDEMPOTENCY, PREFER, IF_MATCH, IF_NONE_MATCH];
const KEY: &[&str] = &["key64"];
const CONDITIONS: &[&str] = &["token", "if-value", "if-at-least"];

pub(crate) const RESOURCES: &[Resource] = &[
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/keys/{key}",
        deed: Deed::Read,
        needs: Needs::Right(Right::Read),
        takes: &[QUORUM, KEY, &["repair", "trace", "dot", "token"]],
        headers: &[SESSION, UNLESS_SEEN],
        body: None,
        says: "Read a key",
        answers: &[
            Answer(
                200,
                BYTES,
                "The value; or with `Accept: application/json`, and for values that merge, a document",
            ),
            Answer(
                300,
                JSON_IF_ASKED,
                "Siblings: several values that were written without knowledge of each other, each with its URL",
            ),
            Answer(304, "", "It is still what `If-None-Match` names"),
        ],
    },
    Resource {
        method: Method::Put,
        path: "/v1/buckets/{bucket}/keys/{key}",
        deed: Deed::Put,
        needs: Needs::Right(Right::Write),
        takes: &[QUORUM, KEY, &["trace", "ttl"], CONDITIONS],
        headers: WRITE_HEADERS,
        body: Some(Body::Value),
        says: "Store a value in place of what was seen",
        answers: &[Answer(200, JSON, "It is stored")],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/keys/{key}",
        deed: Deed::Change,
        needs: Needs::Right(Right::Write),
        takes: &[QUORUM, KEY, &["trace"], CONDITIONS],
        headers: WRITE_HEADERS,
        body: Some(Body::Operation),
        says: "Change a value that merges: a counter, a set, a flag, a maximum, a map; or add to a strong number",
        answers: &[Answer(200, JSON, "It is changed")],
    },
    Resource {
        method: Method::Delete,
        path: "/v1/buckets/{bucket}/keys/{key}",
        deed: Deed::Delete,
        needs: Needs::Right(Right::Write),
        takes: &[QUORUM, KEY, &["trace"], CONDITIONS],
        headers: WRITE_HEADERS,
        body: None,
        says: "Delete what was seen",
        answers: &[Answer(200, JSON, "It is deleted")],
    },
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/keys",
        deed: Deed::Keys,
        needs: Needs::Right(Right::Read),
        takes: &[QUORUM, &["prefix", "page", "limit"]],
        headers: &[],
        body: None,
        says: "List keys that have a value: a full scan, a page at a time, or all of them with `Accept: application/x-ndjson`",
        answers: &[Answer(
            200,
            JSON,
            "A page; as a stream one key a line, and `{\"done\":true}` or a problem as the last one",
        )],
    },
    Resource {
        method: Method::Get,
        path: "/v1/buckets/{bucket}/watch/{key}",
        deed: Deed::Watch,
        needs: Needs::Right(Right::Read),
        takes: &[KEY, &["since"]],
        headers: &[Header {
            name: "Last-Event-ID",
            like: "^[0-9]{1,19}$",
            says: "As `since`: a browser that comes back sends it.",
        }],
        body: None,
        says: "Follow a strong key: each value as soon as its owners agree on it",
        answers: &[Answer(
            200,
            "text/event-stream",
            "An event per revision, until one side ends it",
        )],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/tx",
        deed: Deed::Transact,
        needs: Needs::Right(Right::Write),
        takes: &[&["timeout", "token"]],
        headers: &[IDEMPOTENCY],
        body: Some(Body::Transaction),
        says: "Change several strong keys: all, or none",
        answers: &[Answer(200, JSON, "All are changed")],
    },
    Resource {
        method: Method::Post,
        path: "/v1/buckets/{bucket}/many",
        deed: Deed::Many,
        needs: Needs::Right(Right::Read), // and to write, if it has a change
        takes: &[QUORUM],
        headers: &[],
        body: Some(Body::Many),
        says: "Change and read up to 256 keys, each by itself",
        answers: &[Answer(200, JSON, "A document or a problem for each key")],
    },
    about("/v1/buckets", Deed::Buckets, "The buckets that the token may read"),
    Resource {
        needs: Needs::Right(Right::Read),
        takes: &[QUORUM, KEY],
        ..about(
            "/v1/explain/{bucket}/{key}",
            Deed::Explain,
            "What would happen to a request about a key, and why",
        )
    },
    about("/v1/status", Deed::Status, "How the nodes are, each asked itself"),
    about("/v1/ring", Deed::Ring, "The members and how much each owns"),
    Resource {
        takes: &[&["node"]],
        answers: &[Answer(200, "text/plain", "In the text format of Prometheus")],
        ..about("/metrics", Deed::Metrics, "Metrics of all nodes, or of one")
    },
    about("/targets", Deed::Targets, "All nodes, for Prometheus' `http_sd_configs`"),
    Resource {
        needs: Needs::Nothing,
        answers: &[Answer(200, "text/plain", "It does")],
        ..about("/livez", Deed::Live, "Whether this door runs")
    },
    Resource {
        needs: Needs::Nothing,
        takes: &[&["node"]],
        answers: &[Answer(200, "text/plain", "It would")],
        ..about(
            "/readyz",
            Deed::Ready,
            "Whether a request with the defaults would be answered; 503 says why not",
        )
    },
    Resource { needs: Needs::Nothing, ..about("/openapi.json", Deed::OpenApi, "This description") },
];

/// What reads nothing but what is known of the cluster.
const fn about(path: &'static str, deed: Deed, says: &'static str) -> Resource {
    Resource {
        method: Method::Get,
        path,
        deed,
        needs: Needs::Token,
        takes: &[],
        headers: &[],
        body: None,
        says,
        answers: &[Answer(200, JSON, "As `atoll -o json` prints it")],
    }
}

impl Resource {
    /// All names of choices in its query.
    pub(crate) fn choices(&self) -> Vec<&'static str> {
        self.takes.concat()
    }
}
