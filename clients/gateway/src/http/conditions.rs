//! Entity tags and conditional requests (RFC 9110, section 13).
//!
//! The ETag of a strong key is its revision, e.g. `"7"`. A write with `If-Match` succeeds only at
//! that revision. Other buckets have no compare-and-set, because two owners could each find the
//! condition met and accept both writes. They reject conditions instead of ignoring them.
//!
//! A tag is never reused for another state. Revisions continue across the re-creation of a bucket,
//! but dots start again, so every other tag includes the bucket's ID.

use atoll_client::{BucketId, ChangeCondition, Kind, Options, ReadReply, Sibling};
use atoll_output::reading;
use axum::http::{HeaderMap, HeaderValue, header};
use serde_json::Value;

use crate::http::{
    guard::{header_text, reject_headers},
    problem::{HttpProblem, HttpResult},
    resources::{Method, Resource},
};

/// An HTTP entity tag (ETag) that identifies a state of a key.
pub(crate) struct EntityTag(String);

impl EntityTag {
    /// Creates the tag of a strong key from its revision.
    pub(crate) fn from_revision(revision: u64) -> EntityTag {
        EntityTag(revision.to_string())
    }

    /// Creates the tag of siblings from their dots. Their times distinguish them even if the bucket
    /// was re-created during the read.
    pub(crate) fn from_siblings<'a>(
        bucket: BucketId,
        siblings: impl IntoIterator<Item = &'a Sibling>,
    ) -> EntityTag {
        let write = |sibling: &Sibling| format!("{}@{} ", sibling.dot, sibling.written_ms);
        EntityTag::from_hash(
            bucket,
            &[siblings.into_iter().map(write).collect::<String>().as_ref()],
        )
    }

    /// Creates the tag of a merged value. It also changes with the expiry time and the context,
    /// which the response contains.
    pub(crate) fn from_merged_value(bucket: BucketId, read: &ReadReply) -> EntityTag {
        let value = Value::Object(reading::document(&read.value)).to_string();
        let expires = read.expires_ms.unwrap_or(0).to_be_bytes();
        let context = read.context.as_ref().map_or(&[][..], |context| context.as_bytes());
        EntityTag::from_hash(bucket, &[&expires, value.as_bytes(), context])
    }

    fn from_hash(bucket: BucketId, parts: &[&[u8]]) -> EntityTag {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&bucket.0);
        for part in parts {
            hasher.update(part);
        }
        EntityTag(hasher.finalize().to_hex()[..16].to_owned())
    }

    /// Formats a strong ETag, for responses that are byte-identical whenever the tag is equal.
    pub(crate) fn strong(&self) -> HeaderValue {
        HeaderValue::from_str(&format!("\"{}\"", self.0)).expect("tags are alphanumeric")
    }

    /// Formats a weak ETag, for responses that are semantically equivalent.
    pub(crate) fn weak(&self) -> HeaderValue {
        HeaderValue::from_str(&format!("W/\"{}\"", self.0)).expect("tags are alphanumeric")
    }
}

/// Returns true if `If-None-Match` matches `tag`. A malformed header does not match, so the client
/// receives the value.
pub(crate) fn matches_if_none_match(headers: &HeaderMap, tag: Option<&HeaderValue>) -> bool {
    let Some(tag) = tag.and_then(|tag| tag.to_str().ok()) else { return false };
    let lines = headers.get_all(header::IF_NONE_MATCH).iter();
    let mut candidates =
        lines.filter_map(|line| line.to_str().ok()).flat_map(|line| line.split(','));
    let opaque = |tag: &str| tag.trim().trim_start_matches("W/").to_owned();
    candidates.any(|candidate| candidate.trim() == "*" || opaque(candidate) == opaque(tag))
}

/// Rejects a conditional write to a resource that would ignore the condition.
pub(crate) fn check_supported(resource: &Resource, headers: &HeaderMap) -> HttpResult<()> {
    if resource.method == Method::Get
        || resource.headers.iter().any(|it| header::IF_MATCH == it.name)
    {
        return Ok(());
    }
    let names = [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE];
    reject_headers(headers, &names, "applies only to a write of a single key or row; omit it")
}

/// Converts the conditional headers of a write into a [`ChangeCondition`].
pub(crate) fn write_condition(
    headers: &HeaderMap,
    kind: Kind,
    options: &Options,
) -> HttpResult<ChangeCondition> {
    let if_match = header_text(headers, &header::IF_MATCH)?;
    let if_none_match = header_text(headers, &header::IF_NONE_MATCH)?;
    let unmodified = header_text(headers, &header::IF_UNMODIFIED_SINCE)?;
    let in_query = options.only_if != ChangeCondition::None;
    let given = [if_match.is_some(), if_none_match.is_some(), unmodified.is_some(), in_query]
        .into_iter()
        .filter(|is_given| *is_given)
        .count();
    if kind != Kind::Strong && (given > 0 || options.token != 0) {
        // the client relies on the condition, so it must not be ignored
        let detail = "conditional writes require a strong bucket; create one with `atoll bucket \
                      create NAME --kind strong`";
        return Err(HttpProblem::unsupported("no compare-and-set", detail));
    }
    if given > 1 {
        return Err(HttpProblem::bad_request("a write can have at most one condition"));
    }
    match (if_match, if_none_match) {
        _ if unmodified.is_some() => Err(HttpProblem::bad_request(
            "If-Unmodified-Since is not supported because strong keys have no timestamps; use \
             If-Match with an ETag",
        )),
        (Some(tag), _) => parse_if_match(tag),
        (None, Some("*")) => Ok(ChangeCondition::Absent),
        (None, Some(_)) => Err(HttpProblem::bad_request(
            "writes support only `If-None-Match: *`; use If-Match to replace a specific revision",
        )),
        (None, None) => Ok(options.only_if),
    }
}

fn parse_if_match(tag: &str) -> HttpResult<ChangeCondition> {
    // RFC 9110 lets no weak tag match, but a revision is exact however the response was encoded,
    // and a proxy that compresses a response weakens its tag.
    let tag = tag.strip_prefix("W/").unwrap_or(tag);
    let revision = tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"'));
    match revision.map(str::parse) {
        Some(Ok(revision)) => Ok(ChangeCondition::Revision(revision)),
        _ if tag == "*" => Err(HttpProblem::bad_request(
            "`If-Match: *` is not supported; send the key's ETag, e.g. \"7\"",
        )),
        Some(Err(_)) | None => Err(HttpProblem::bad_request(
            "`If-Match` must be a single ETag of this key, e.g. \"7\"",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &'static str)]) -> HeaderMap {
        all.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn conditional_headers_are_parsed_or_rejected_but_never_ignored() {
        let check = |all: &[(&'static str, &'static str)],
                     expected: Result<ChangeCondition, u16>| {
            let condition = |kind| {
                write_condition(&headers(all), kind, &Options::default())
                    .map_err(|problem| problem.status())
            };
            assert_eq!(condition(Kind::Strong), expected, "{all:?}");
            let elsewhere = if all.is_empty() { Ok(ChangeCondition::None) } else { Err(409) };
            assert_eq!(condition(Kind::Register), elsewhere, "{all:?}");
        };
        check(&[], Ok(ChangeCondition::None));
        check(&[("if-match", "\"7\"")], Ok(ChangeCondition::Revision(7)));
        check(&[("if-none-match", "*")], Ok(ChangeCondition::Absent));
        check(&[("if-match", "W/\"7\"")], Ok(ChangeCondition::Revision(7)));
        check(&[("if-match", "*")], Err(400));
        check(&[("if-match", "7")], Err(400));
        check(&[("if-match", "\"7\", \"8\"")], Err(400));
        check(&[("if-none-match", "\"7\"")], Err(400));
        check(&[("if-unmodified-since", "Thu, 01 Jan 1970 00:00:00 GMT")], Err(400));
        check(&[("if-match", "\"7\""), ("if-none-match", "*")], Err(400));
        let under_lock = Options { token: 3, ..Options::default() };
        assert!(write_condition(&HeaderMap::new(), Kind::Register, &under_lock).is_err());
        assert!(write_condition(&HeaderMap::new(), Kind::Strong, &under_lock).is_ok());
    }

    #[test]
    fn if_none_match_uses_weak_comparison() {
        let tag = EntityTag::from_revision(7);
        let is_match = |value| {
            matches_if_none_match(&headers(&[("if-none-match", value)]), Some(&tag.strong()))
        };
        assert!(
            is_match("\"7\"") && is_match("W/\"7\"") && is_match("\"1\", \"7\"") && is_match("*")
        );
        assert!(!is_match("\"77\"") && !is_match("7"));
        assert!(!matches_if_none_match(&HeaderMap::new(), Some(&tag.strong())));
    }
}
