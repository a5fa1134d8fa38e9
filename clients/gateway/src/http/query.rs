//! Parses the query parameters of a request, which mirror the command-line options.
//!
//! [`PARAMETERS`] lists all parameters, and each resource lists those that it accepts. Any other
//! parameter is rejected, because a misspelled `?stric` would otherwise weaken the request
//! silently.

use super::problem::HttpProblem;
use std::time::Duration;

use atoll_client::{ChangeCondition, NodeId, Options, ReadRepairMode};
use atoll_output::{
    feed::{parse_cursor, parse_part},
    key::parse_page,
    options::{
        QUORUM, parse_downgrade_after, parse_duration, parse_fencing_token, parse_flag,
        parse_max_staleness, parse_ttl, set_option,
    },
};
use atoll_ring::Quorum;
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use percent_encoding::percent_decode;

use self::ParameterFormat::{Flag, Number, OneOf, Pattern, Text, Texts};

/// The definition of a query parameter.
pub(crate) struct QueryParameter {
    pub(crate) name: &'static str,
    pub(crate) format: ParameterFormat,
    pub(crate) description: &'static str,
}

/// The syntax of a parameter's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ParameterFormat {
    /// An integer in this inclusive range.
    Number(i64, u64),
    /// Any text.
    Text,
    /// Any text, in a parameter that may be repeated.
    Texts,
    /// A string that matches this regular expression.
    Pattern(&'static str),
    /// `true` or `false`. A parameter without a value means `true`.
    Flag,
    OneOf(&'static [&'static str]),
}

/// Unsigned and signed 64-bit integers.
const NUMBER: ParameterFormat = Number(0, u64::MAX);
const SIGNED: ParameterFormat = Number(i64::MIN, i64::MAX as u64);

/// A replica count, as a number or a named level. `r` and `w` must be at least 1; `pr`, `pw` and
/// `dw` may be 0.
const LEVEL: ParameterFormat =
    Pattern("^(0*[1-9][0-9]?|one|two|three|quorum|all|local-one|local-quorum|each-quorum)$");
const LEVEL_OR_ZERO: ParameterFormat =
    Pattern("^(0*[0-9]|0*[1-9][0-9]|one|two|three|quorum|all|local-one|local-quorum|each-quorum)$");

const PART: ParameterFormat = Pattern("^[1-9][0-9]{0,3}/[1-9][0-9]{0,3}$");
const LAYOUT: ParameterFormat = Pattern("^([a-z][a-z0-9-]*=[0-9]+,?)+$");
const NODE: ParameterFormat = Pattern("^n?0*[1-9][0-9]{0,8}$");
const TIMEOUT: ParameterFormat = Pattern("^([1-9][0-9]{0,3}ms|[1-9]s|[1-5][0-9]s|60s)$");
const STALENESS: ParameterFormat =
    Pattern("^([1-9][0-9]{0,3}(ms|s)|[1-9][0-9]{0,2}m|([1-9]|1[0-9]|2[0-4])h)$");
const WAIT: ParameterFormat = Pattern("^([0-9]{1,3}(ms|s)|[1-5]?[0-9]m|1h)$");
const TTL: ParameterFormat = Pattern("^([1-9][0-9]{0,3}(s|m|h|days)|forever|bucket)$");

/// Canonical unpadded base64url of at least one byte; unused trailing bits are zero.
const BASE64URL: ParameterFormat = Pattern(
    "^([A-Za-z0-9_-]{4})*([A-Za-z0-9_-]{4}|[A-Za-z0-9_-][AQgw]|[A-Za-z0-9_-]{2}[AEIMQUYcgkosw048])$",
);

/// The parsed query string of a request.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    pub(crate) options: Options,
    /// A key that cannot appear in the path.
    pub(crate) key: Option<Bytes>,
    /// The sort key of a row.
    pub(crate) sort: Option<Bytes>,
    pub(crate) range: RangeQuery,
    /// The dot of the sibling to return.
    pub(crate) dot: Option<String>,
    pub(crate) prefix: Bytes,
    pub(crate) page: Option<Bytes>,
    pub(crate) limit: Option<usize>,
    /// The revision after which a watch resumes.
    pub(crate) since: Option<u64>,
    /// The offset after which a log is read.
    pub(crate) after: Option<u64>,
    /// The offset before which a log is trimmed.
    pub(crate) before: Option<u64>,
    /// The time to wait for a lock or a change.
    pub(crate) wait: Duration,
    /// The name under which a lock is held.
    pub(crate) holder: Option<String>,
    pub(crate) keep_place: bool,
    /// True if an explanation must not wait for measurements.
    pub(crate) cached: bool,
    /// The assumed cluster for the predictions of an explanation.
    pub(crate) what_if: atoll_advice::WhatIf,
    pub(crate) feed: super::feed::FeedQuery,
    /// The node to report on.
    pub(crate) node: Option<NodeId>,
}

/// The parameters that only range reads, range deletes and queries of indexes have.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeQuery {
    pub(crate) equal: Vec<Bytes>,
    pub(crate) from: Option<Bytes>,
    pub(crate) to: Option<Bytes>,
    pub(crate) reverse: bool,
    pub(crate) count: bool,
    pub(crate) keys_only: bool,
    pub(crate) compact: bool,
    pub(crate) by_value: bool,
    pub(crate) snapshot: bool,
    pub(crate) all: bool,
}

pub(crate) const PARAMETERS: &[QueryParameter] = &[
    parameter(
        "n",
        Number(1, 255),
        "Number of owners to use, from 1 to the bucket's replication factor.",
    ),
    parameter("r", LEVEL, "Number of responses required for a read."),
    parameter("w", LEVEL, "Number of acknowledgements required for a write."),
    parameter(
        "pr",
        LEVEL_OR_ZERO,
        "Number of read responses that must come from owners rather than fallbacks.",
    ),
    parameter(
        "pw",
        LEVEL_OR_ZERO,
        "Number of write acknowledgements that must come from owners rather than fallbacks.",
    ),
    parameter("dw", LEVEL_OR_ZERO, "Number of write acknowledgements that must be fsynced."),
    parameter(
        "strict",
        Flag,
        "Use a strict quorum, which fails if too few owners are reachable. `false` lets fallbacks \
         substitute for them. By default, `quorum`, `all` and the datacenter levels are strict, \
         and numbers and omitted levels are not.",
    ),
    parameter(
        "datacenter",
        Pattern("^[a-z][a-z0-9_-]{0,30}$"),
        "Datacenter that coordinates the request and to which local levels refer. Default: the \
         gateway's.",
    ),
    parameter("timeout", TIMEOUT, "Timeout of the request, at most 60s."),
    parameter("via", NODE, "Coordinator node, e.g. `n3`."),
    parameter("trace", Flag, "Include a trace of each step on each node in the receipt."),
    parameter("repair", OneOf(&["async", "blocking", "none"]), "Read repair mode."),
    parameter(
        "max-staleness",
        STALENESS,
        "Accept a result that is at most this much older than that of a strict read, from `1ms` to \
         `24h`. The response header `Atoll-Staleness` has the proven age in milliseconds.",
    ),
    parameter(
        "downgrade-after",
        TIMEOUT,
        "If the read has not met its level after this time, such as `20ms`, return the best result \
         so far with the header `Atoll-Guarantee: downgraded`. It must be below the timeout. Strong \
         buckets and sessions refuse it.",
    ),
    parameter(
        "cached",
        Flag,
        "Respond at once. Otherwise a node without recent latencies measures them for a second.",
    ),
    parameter("replicas", Number(1, 16), "Predict `conditions` for another N."),
    parameter("rtt", TIMEOUT, "Predict `conditions` for this round-trip time."),
    parameter("datacenters", LAYOUT, "Predict `conditions` for these nodes, e.g. `eu=3,us=3`."),
    parameter("ttl", TTL, "Time to live, e.g. `1h`; `forever` disables expiry."),
    parameter(
        "keep-ttl",
        Flag,
        "Keep the expiry time of a counter, set, flag, maximum or map that already has one.",
    ),
    parameter(
        "token",
        Number(1, u64::MAX),
        "Fencing token of the lock that guards this request. Strong buckets only.",
    ),
    parameter("if-value", Text, "Write only if the key has this value. Strong buckets only."),
    parameter(
        "if-at-least",
        SIGNED,
        "Write only if the value is a number that is at least this one. Strong buckets only.",
    ),
    parameter(
        "key64",
        BASE64URL,
        "The key in base64url, for keys that cannot appear in a path, such as `..`.",
    ),
    parameter("dot", Text, "Return the sibling with this dot, as listed in a 300 response."),
    parameter("sort", Text, "Sort key of the row in a sorted bucket; may be empty."),
    parameter("sort64", BASE64URL, "The sort key in base64url, instead of `sort`."),
    parameter(
        "eq",
        Texts,
        "Exact value of the next part of the index. The range or prefix applies to the part after \
         the last one.",
    ),
    parameter("from", Text, "Lower bound of the range, inclusive."),
    parameter("to", Text, "Upper bound of the range, exclusive."),
    parameter("reverse", Flag, "Return the rows in descending order."),
    parameter("count", Flag, "Count the rows instead of returning them."),
    parameter(
        "compact",
        Flag,
        "Omit the contexts, and return a row's only value as just `text` or `base64`.",
    ),
    parameter("keys-only", Flag, "Omit the values and the contexts."),
    parameter(
        "by",
        OneOf(&["sort", "value"]),
        "Apply the bounds and the order to the sort key (default) or to the indexed value.",
    ),
    parameter(
        "snapshot",
        Flag,
        "Read all rows at one instant. The range must fit in one page. Strong buckets only.",
    ),
    parameter("all", Flag, "Delete all rows of the key."),
    parameter("prefix", Text, "Select only the keys or rows with this prefix."),
    parameter("page", BASE64URL, "Page token: the `next` field of the previous page."),
    parameter(
        "limit",
        Number(1, 1000),
        "Maximum number of keys, rows or entries per page, from 1 to 1000.",
    ),
    parameter("since", NUMBER, "Return only revisions after this one."),
    parameter("after", NUMBER, "Return the entries after this offset. Default: all entries."),
    parameter("before", NUMBER, "Delete the entries before this offset."),
    parameter("wait", WAIT, "Time to wait for a lock (at most 1h) or a change (30s). Default: 0s."),
    parameter("holder", Text, "Name of the lock's holder, at most 128 bytes."),
    parameter(
        "keep-place",
        Flag,
        "Keep the place in the lock's queue for 5 s after the response, for another request with \
         the same `Idempotency-Key`.",
    ),
    parameter("cursor", BASE64URL, "The `cursor` of the previous page of a change feed."),
    parameter("key", Text, "Return only the changes of this key."),
    parameter("part", PART, "Return only one of several disjoint parts of the keys, e.g. `2/8`."),
    parameter("from-now", Flag, "Skip the existing rows if there is no cursor."),
    parameter("node", NODE, "Report only on this node, e.g. `n3`."),
];

const fn parameter(
    name: &'static str,
    format: ParameterFormat,
    description: &'static str,
) -> QueryParameter {
    QueryParameter { name, format, description }
}

/// The reason why a query string is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    /// The value of one parameter is invalid.
    #[error("`{parameter}`: {reason}")]
    Value { parameter: String, reason: String },
    /// A parameter is unknown or repeated, or contradicts another.
    #[error("{0}")]
    Other(String),
}

impl From<QueryError> for HttpProblem {
    fn from(error: QueryError) -> Self {
        HttpProblem::bad_request(error.to_string())
    }
}

impl Query {
    /// Adds a query string that may contain the parameters in `accepted`.
    ///
    /// # Errors
    /// Fails if a parameter is unknown, duplicated or invalid, or conflicts with another one.
    pub(crate) fn with(mut self, text: &str, accepted: &[&str]) -> Result<Query, QueryError> {
        let mut seen: Vec<String> = Vec::new();
        for part in text.split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let name = String::from_utf8_lossy(&decoded(name)).into_owned();
            if !accepted.contains(&name.as_str()) {
                let all = if accepted.is_empty() { "none".into() } else { accepted.join(", ") };
                let reason = format!("unknown parameter `{name}`; accepted parameters: {all}");
                return Err(QueryError::Other(reason));
            }
            if seen.contains(&name) && name != "eq" {
                return Err(QueryError::Other(format!("duplicate parameter `{name}`")));
            }
            let value = decoded(value);
            if let Err(reason) = self.set(&name, &value) {
                return Err(QueryError::Value { parameter: name, reason });
            }
            seen.push(name);
        }
        let both = |one: &str, other: &str| {
            [one, other].iter().all(|name| seen.iter().any(|seen| seen == name))
        };
        if both("sort", "sort64") {
            let reason = "specify the sort key either in `sort` or in `sort64`, not both";
            return Err(QueryError::Other(reason.into()));
        }
        if both("if-value", "if-at-least") {
            let reason = "only one condition is allowed: `if-value` or `if-at-least`";
            return Err(QueryError::Other(reason.into()));
        }
        Quorum::check(&self.options.quorum)
            .map_err(|error| QueryError::Other(error.to_string()))?;
        Ok(self)
    }

    fn set(&mut self, name: &str, value: &[u8]) -> Result<(), String> {
        let bytes = || Bytes::copy_from_slice(value);
        match name {
            "key" => self.feed.key = Some(bytes()),
            "eq" => self.range.equal.push(bytes()),
            "prefix" => self.prefix = bytes(),
            "sort" => self.sort = Some(bytes()),
            "from" => self.range.from = Some(bytes()),
            "to" => self.range.to = Some(bytes()),
            "if-value" => self.options.only_if = ChangeCondition::value(value),
            _ => {
                let text = str::from_utf8(value).map_err(|_| "the value is not valid UTF-8")?;
                self.set_text(name, text)?;
            }
        }
        Ok(())
    }

    /// Sets a parameter whose value must be UTF-8.
    fn set_text(&mut self, name: &str, text: &str) -> Result<(), String> {
        match name {
            _ if QUORUM.contains(&name) => set_option(&mut self.options, name, text)?,
            "trace" => self.options.trace = parse_flag(text)?,
            "repair" => self.options.repair = Some(parse_repair(text)?),
            "max-staleness" => self.options.max_staleness = Some(parse_max_staleness(text)?),
            "downgrade-after" => self.options.downgrade_after = Some(parse_downgrade_after(text)?),
            "cached" => self.cached = parse_flag(text)?,
            "replicas" => self.what_if.n = Some(number(text)?),
            "rtt" => {
                self.what_if.rtt =
                    Some(parse_duration(text).map_err(|_| "expected a duration, e.g. 80ms")?)
            }
            "datacenters" => self.what_if.datacenters = Some(parse(text)?),
            "keep-ttl" => self.options.keep_ttl = parse_flag(text)?,
            "ttl" => self.options.ttl = parse_ttl(text)?,
            "token" => self.options.token = parse_fencing_token(text)?,
            "if-at-least" => self.options.only_if = ChangeCondition::AtLeast(number(text)?),
            "key64" => self.key = Some(base64url(text)?),
            "sort64" => self.sort = Some(base64url(text)?),
            "reverse" => self.range.reverse = parse_flag(text)?,
            "count" => self.range.count = parse_flag(text)?,
            "compact" => self.range.compact = parse_flag(text)?,
            "keys-only" => self.range.keys_only = parse_flag(text)?,
            "snapshot" => self.range.snapshot = parse_flag(text)?,
            "all" => self.range.all = parse_flag(text)?,
            "by" if matches!(text, "sort" | "value") => self.range.by_value = text == "value",
            "by" => return Err("expected sort or value".into()),
            "dot" => self.dot = Some(text.to_owned()),
            "page" if text.is_empty() => {
                return Err("must not be empty; omit it to list from the beginning".into());
            }
            "page" => self.page = Some(parse_page(text)?),
            "limit" => {
                let limit = number(text)?;
                if !(1..=1000).contains(&limit) {
                    return Err("must be from 1 to 1000".into());
                }
                self.limit = Some(limit);
            }
            "since" => self.since = Some(number(text)?),
            "after" => self.after = Some(number(text)?),
            "before" => self.before = Some(number(text)?),
            "wait" => self.wait = parse_duration(text)?,
            "holder" => self.holder = Some(text.to_owned()),
            "keep-place" => self.keep_place = parse_flag(text)?,
            "cursor" => self.feed.cursor = parse_cursor(text)?,
            "part" => self.feed.part = Some(parse_part(text)?),
            "from-now" => self.feed.from_now = parse_flag(text)?,
            "node" => self.node = Some(parse(text)?),
            // a test checks that every listed parameter is handled
            _ => return Err("unsupported parameter".into()),
        }
        Ok(())
    }
}

/// Decodes a form-encoded query component, in which `+` is a space.
fn decoded(text: &str) -> Vec<u8> {
    percent_decode(text.replace('+', " ").as_bytes()).collect()
}

fn base64url(text: &str) -> Result<Bytes, String> {
    Ok(BASE64URL_NOPAD
        .decode(text.as_bytes())
        .map_err(|_| "expected base64url without padding")?
        .into())
}

/// Parses a value with its `FromStr` implementation.
pub(crate) fn parse<T: std::str::FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

/// Parses the name of a read repair mode.
pub(crate) fn parse_repair(text: &str) -> Result<ReadRepairMode, &'static str> {
    ReadRepairMode::ALL
        .into_iter()
        .find(|mode| mode.as_str() == text)
        .ok_or("expected async, blocking or none")
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{text}` is not an integer in the allowed range"))
}

#[cfg(test)]
mod tests {
    use atoll_client::ConsistencyLevel;

    use super::*;

    fn names() -> Vec<&'static str> {
        PARAMETERS.iter().map(|parameter| parameter.name).collect()
    }

    #[test]
    fn every_parameter_is_parsed_in_its_documented_format() {
        for QueryParameter { name, format, .. } in PARAMETERS {
            let valid: &[&str] = match (*name, format) {
                (_, &NODE) => &["n3"],
                (_, &LAYOUT) => &["eu=3,us=3"],
                (_, &PART) => &["2/8"],
                (_, &TTL) => &["1h", "7days", "forever", "bucket"],
                (_, &BASE64URL) => &["aGk"],
                (_, &TIMEOUT | &WAIT | &STALENESS) => &["200ms", "2s"],
                (_, &LEVEL) => &["1", "one", "quorum", "all"],
                (_, &LEVEL_OR_ZERO) => &["0", "1", "quorum", "all"],
                (_, ParameterFormat::Number(min, max)) => &[&min.to_string(), &max.to_string()],
                (
                    _,
                    ParameterFormat::Text | ParameterFormat::Texts | ParameterFormat::Pattern(_),
                ) => &["x"],
                (_, ParameterFormat::Flag) => &["", "true", "false"],
                (_, ParameterFormat::OneOf(values)) => values,
            };
            for value in valid {
                let read = Query::default().with(&format!("{name}={value}"), &names());
                assert!(read.is_ok(), "{name}={value}: {read:?}");
            }
        }
    }

    #[test]
    fn unknown_duplicate_and_conflicting_parameters_are_rejected() {
        let check = |query: &str, reason: &str| {
            let error = Query::default().with(query, &names()).expect_err(query).to_string();
            assert!(error.contains(reason), "{query}: {error}");
        };
        check("stric=1", "unknown parameter `stric`; accepted parameters: n, r");
        check("r=1&r=2", "duplicate parameter `r`");
        check("r=many", "`r`");
        check("r=3&n=2", "r");
        check("timeout=2h", "at most 60s");
        check("timeout=18446744073709551615s+1000ms", "expected a duration");
        check("ttl=18446744073709551615s+1000ms", "too many digits");
        check("max-staleness=0s", "from 1ms to 24h");
        check("max-staleness=25h", "from 1ms to 24h");
        check("limit=0", "from 1 to 1000");
        check("page=", "omit it");
        check("if-value=a&if-at-least=1", "one condition");
        assert!(
            Query::default()
                .with("r=1", &[])
                .expect_err("none")
                .to_string()
                .contains("accepted parameters: none")
        );
    }

    #[test]
    fn percent_escapes_decode_to_arbitrary_bytes() {
        let query = Query::default().with("prefix=a%FF+b%2B&r=all", &names()).expect("good");
        assert_eq!(&query.prefix[..], b"a\xff b+");
        assert_eq!(query.options.quorum.r, Some(ConsistencyLevel::All));
    }
}
