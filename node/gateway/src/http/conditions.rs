//! Entity tags, and what must be so for a request to be done (RFC 9110, section 13).
//!
//! The tag of a strong key is its revision, `"7"`, and whoever names it in `If-Match` changes that revision or nothing. Other buckets have no
//! compare-and-set: two owners could each find the condition met, and both writes would stay. There a condition is refused, never ignored.

use atoll_client::{Condition, Kind, Options, Sibling};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};

use crate::http::{guard::text, problem::Problem};

/// What stands for a state of a key.
pub(crate) struct Tag(String);

impl Tag {
    /// Of a strong key.
    pub(crate) fn of_revision(revision: u64) -> Tag {
        Tag(revision.to_string())
    }

    /// Of values that were written by these events: each has one value for ever.
    pub(crate) fn of_dots<'a>(siblings: impl IntoIterator<Item = &'a Sibling>) -> Tag {
        let dots = siblings.into_iter().map(|sibling| sibling.dot.to_string());
        Tag::of_text(&dots.collect::<Vec<_>>().join(" "))
    }

    /// Of anything else that is shown.
    pub(crate) fn of_text(text: &str) -> Tag {
        Tag(blake3::hash(text.as_bytes()).to_hex()[..16].to_owned())
    }

    /// For bytes that are the same whenever the tag is.
    pub(crate) fn strong(&self) -> HeaderValue {
        HeaderValue::from_str(&format!("\"{}\"", self.0)).expect("letters and digits")
    }

    /// For documents that say the same.
    pub(crate) fn weak(&self) -> HeaderValue {
        HeaderValue::from_str(&format!("W/\"{}\"", self.0)).expect("letters and digits")
    }
}

/// Whether a reader has said that he knows this state already. Who says it in a way that makes no sense gets the value.
pub(crate) fn is_known(headers: &HeaderMap, tag: Option<&HeaderValue>) -> bool {
    let Some(tag) = tag.and_then(|tag| tag.to_str().ok()) else { return false };
    let lines = headers.get_all(header::IF_NONE_MATCH).iter();
    let mut known = lines.filter_map(|line| line.to_str().ok()).flat_map(|line| line.split(','));
    let opaque = |tag: &str| tag.trim().trim_start_matches("W/").to_owned();
    known.any(|known| known.trim() == "*" || opaque(known) == opaque(tag))
}

/// What the headers say must be so for a change.
pub(crate) fn of_a_change(
    headers: &HeaderMap,
    kind: Kind,
    options: &Options,
) -> Result<Condition, Problem> {
    let [if_match, if_none_match, unmodified] =
        [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_UNMODIFIED_SINCE]
            .map(|name| text(headers, &name));
    let (if_match, if_none_match, unmodified) = (if_match?, if_none_match?, unmodified?);
    let in_query = options.only_if != Condition::None;
    let given = [if_match.is_some(), if_none_match.is_some(), unmodified.is_some(), in_query];
    let given = given.into_iter().filter(|is_given| *is_given).count();
    if kind != Kind::Strong && (given > 0 || options.token != 0) {
        // silence would be worse: whoever sends a condition relies on it
        let detail = "a condition needs a strong bucket (`atoll bucket create NAME --kind strong`): elsewhere two owners may each find \
                      it met, and both writes stay";
        return Err(Problem::new(StatusCode::CONFLICT, "no compare-and-set", detail));
    }
    if given > 1 {
        return Err(Problem::bad_request("a change has one condition at most"));
    }
    match (if_match, if_none_match) {
        _ if unmodified.is_some() => Err(Problem::bad_request(
            "strong keys have revisions and no times: send If-Match with the ETag of an answer",
        )),
        (Some(tag), _) => revision(tag),
        (None, Some("*")) => Ok(Condition::Absent),
        (None, Some(_)) => Err(Problem::bad_request(
            "`If-None-Match: *` is for keys without a value; to replace a revision name it in If-Match",
        )),
        (None, None) => Ok(Condition::None),
    }
}

fn revision(tag: &str) -> Result<Condition, Problem> {
    if tag.starts_with("W/") {
        let status = StatusCode::PRECONDITION_FAILED;
        let detail = "a weak tag never matches (RFC 9110, 13.1.1): leave out the `W/`, and the revision is meant";
        return Err(Problem::new(status, "condition not met", detail));
    }
    let revision = tag.strip_prefix('"').and_then(|tag| tag.strip_suffix('"'));
    match revision.map(str::parse) {
        Some(Ok(revision)) => Ok(Condition::Revision(revision)),
        _ if tag == "*" => Err(Problem::bad_request(
            "`If-Match: *` names no revision: send the ETag of an answer, such as \"7\"",
        )),
        Some(Err(_)) | None => Err(Problem::bad_request(
            "`If-Match` is the ETag of one answer about this key, such as \"7\"",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(all: &[(&'static str, &'static str)]) -> HeaderMap {
        all.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    /// What each header comes to, in a strong bucket and in another one.
    #[test]
    fn conditions_are_met_or_refused_and_never_ignored() {
        let check = |all: &[(&'static str, &'static str)], expected: Result<Condition, u16>| {
            let condition = |kind| {
                of_a_change(&headers(all), kind, &Options::default()).map_err(|it| it.status())
            };
            assert_eq!(condition(Kind::Strong), expected, "{all:?}");
            let elsewhere = if all.is_empty() { Ok(Condition::None) } else { Err(409) };
            assert_eq!(condition(Kind::Register), elsewhere, "{all:?}");
        };
        check(&[], Ok(Condition::None));
        check(&[("if-match", "\"7\"")], Ok(Condition::Revision(7)));
        check(&[("if-none-match", "*")], Ok(Condition::Absent));
        check(&[("if-match", "W/\"7\"")], Err(412));
        check(&[("if-match", "*")], Err(400));
        check(&[("if-match", "7")], Err(400));
        check(&[("if-match", "\"7\", \"8\"")], Err(400));
        check(&[("if-none-match", "\"7\"")], Err(400));
        check(&[("if-unmodified-since", "Thu, 01 Jan 1970 00:00:00 GMT")], Err(400));
        check(&[("if-match", "\"7\""), ("if-none-match", "*")], Err(400));
        let under_lock = Options { token: 3, ..Options::default() };
        assert!(of_a_change(&HeaderMap::new(), Kind::Register, &under_lock).is_err());
        assert!(of_a_change(&HeaderMap::new(), Kind::Strong, &under_lock).is_ok());
    }

    /// A reader is told "still so" for what he names, weakly compared, and for nothing else.
    #[test]
    fn what_a_reader_knows() {
        let tag = Tag::of_revision(7);
        let known = |said| is_known(&headers(&[("if-none-match", said)]), Some(&tag.strong()));
        assert!(known("\"7\"") && known("W/\"7\"") && known("\"1\", \"7\"") && known("*"));
        assert!(!known("\"77\"") && !known("7"));
        assert!(!is_known(&HeaderMap::new(), Some(&tag.strong())));
    }
}
