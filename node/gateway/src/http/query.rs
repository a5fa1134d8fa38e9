//! The choices for one request, from its query: the same words as on the command line.
//!
//! [`CHOICES`] is the list of all there are. Each resource names those that it takes; any other one is refused, because a misspelt `?stric`
//! would otherwise weaken a request without a word.

use atoll_client::{Condition, NodeId, Options, Repair};
use atoll_output::{
    choices::{QUORUM, choose, parse_flag, parse_token, parse_ttl},
    key::parse_page,
};
use atoll_ring::Quorum;
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use percent_encoding::percent_decode;

/// Something that can be chosen in a query.
pub(crate) struct Choice {
    pub(crate) name: &'static str,
    pub(crate) form: Form,
    pub(crate) says: &'static str,
}

/// What a choice looks like.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// A whole number within these.
    Number(i64, u64),
    /// Any text.
    Text,
    /// A text that this regular expression matches.
    Like(&'static str),
    /// `true` or `false`; alone it is `true`.
    Flag,
    OneOf(&'static [&'static str]),
}

/// Numbers of 64 bits, without and with a sign.
const NUMBER: Form = Form::Number(0, u64::MAX);
const SIGNED: Form = Form::Number(i64::MIN, i64::MAX as u64);

/// How many of the owners: a number, or a word for one. At least one must answer, and none need do more than that.
const ANSWERS: Form = Form::Like("^(0*[1-9][0-9]?|one|two|three|quorum|all)$");
const OF_THEM: Form = Form::Like("^(0*[0-9]|0*[1-9][0-9]|one|two|three|quorum|all)$");

const NODE: Form = Form::Like("^n?0*[1-9][0-9]{0,8}$");
const TIMEOUT: Form = Form::Like("^([1-9][0-9]{0,3}ms|[1-9]s|[1-5][0-9]s|60s)$");
const TTL: Form = Form::Like("^([1-9][0-9]{0,3}(s|m|h|days)|forever|bucket)$");

/// Base64url without padding, of one byte at least; what is left over in the last letter is zero.
const BASE64URL: Form = Form::Like(
    "^([A-Za-z0-9_-]{4})*([A-Za-z0-9_-]{4}|[A-Za-z0-9_-][AQgw]|[A-Za-z0-9_-]{2}[AEIMQUYcgkosw048])$",
);

/// What a request says.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    pub(crate) options: Options,
    /// A key that cannot stand in the path.
    pub(crate) key: Option<Bytes>,
    /// Which sibling.
    pub(crate) dot: Option<String>,
    pub(crate) prefix: Bytes,
    pub(crate) page: Option<Bytes>,
    pub(crate) limit: Option<usize>,
    /// The revision behind which to go on.
    pub(crate) since: Option<u64>,
    /// A node to be asked how it is.
    pub(crate) node: Option<NodeId>,
}

pub(crate) const CHOICES: &[Choice] = &[
    choice("n", Form::Number(1, 255), "Owners taking part, 1 to the bucket's copies."),
    choice("r", ANSWERS, "Answers a read needs."),
    choice("w", ANSWERS, "Acknowledgements a write needs."),
    choice("pr", OF_THEM, "Of the answers, how many must come from owners, not from fallbacks."),
    choice("pw", OF_THEM, "Of the acknowledgements, how many must come from owners."),
    choice("dw", OF_THEM, "Of the acknowledgements, how many must be on stable storage."),
    choice(
        "strict",
        Form::Flag,
        "Only owners count: if too few can be reached, the request fails. `false`: fallbacks may stand in for them.",
    ),
    choice("timeout", TIMEOUT, "For the whole request, up to 60s."),
    choice("via", NODE, "The node that coordinates, such as `n3`."),
    choice("trace", Form::Flag, "The receipt has each step on each node."),
    choice(
        "repair",
        Form::OneOf(&["async", "blocking", "none"]),
        "What happens to owners that are behind a read.",
    ),
    choice("ttl", TTL, "How long the value is shown, such as `1h`; or `forever`."),
    choice(
        "token",
        Form::Number(1, u64::MAX),
        "The token of the lock under which this is done; strong buckets.",
    ),
    choice("if-value", Form::Text, "Only if this is the value; strong buckets."),
    choice(
        "if-at-least",
        SIGNED,
        "Only if the value is a number and not below this one; strong buckets.",
    ),
    choice(
        "key64",
        BASE64URL,
        "The key in base64url, for one that cannot stand in a path, such as `..`.",
    ),
    choice("dot", Form::Text, "One of several siblings, as a 300 names it."),
    choice("prefix", Form::Text, "Only keys that begin so."),
    choice("page", BASE64URL, "Where to go on: `next` of the page before."),
    choice("limit", Form::Number(1, 1000), "Most keys in a page, 1 to 1000."),
    choice("since", NUMBER, "Only what is newer than this revision."),
    choice("node", NODE, "Only this node, such as `n3`."),
];

const fn choice(name: &'static str, form: Form, says: &'static str) -> Choice {
    Choice { name, form, says }
}

impl Query {
    /// Reads a query that may have these choices.
    ///
    /// # Errors
    /// What is wrong with it, and what would be right.
    pub(crate) fn parse(text: &str, taken: &[&str]) -> Result<Query, String> {
        let mut query = Query::default();
        let mut seen: Vec<String> = Vec::new();
        for part in text.split('&').filter(|part| !part.is_empty()) {
            let (name, value) = part.split_once('=').unwrap_or((part, ""));
            let name = String::from_utf8_lossy(&decoded(name)).into_owned();
            if !taken.contains(&name.as_str()) {
                let all = match taken.is_empty() {
                    true => "it takes none".to_owned(),
                    false => format!("it takes {}", taken.join(", ")),
                };
                return Err(format!("`{name}` is no option of this request; {all}"));
            }
            if seen.contains(&name) {
                return Err(format!("`{name}` is there twice"));
            }
            let value = decoded(value);
            query.take(&name, &value).map_err(|why| format!("`{name}`: {why}"))?;
            seen.push(name);
        }
        let both = |one: &str, other: &str| {
            [one, other].iter().all(|name| seen.iter().any(|seen| seen == name))
        };
        if both("if-value", "if-at-least") {
            return Err("one condition at a time: `if-value` or `if-at-least`".into());
        }
        Quorum::check(&query.options.quorum).map_err(|error| error.to_string())?;
        Ok(query)
    }

    fn take(&mut self, name: &str, value: &[u8]) -> Result<(), String> {
        if name == "prefix" {
            self.prefix = Bytes::copy_from_slice(value);
            return Ok(());
        }
        if name == "if-value" {
            self.options.only_if = Condition::value(value);
            return Ok(());
        }
        let text = std::str::from_utf8(value).map_err(|_| "this is no text".to_owned())?;
        match name {
            _ if QUORUM.contains(&name) => choose(&mut self.options, name, text)?,
            "trace" => self.options.trace = parse_flag(text)?,
            "repair" => {
                let mode = Repair::ALL.into_iter().find(|mode| mode.word() == text);
                self.options.repair = Some(mode.ok_or("async, blocking or none")?);
            }
            "ttl" => self.options.ttl = parse_ttl(text)?,
            "token" => self.options.token = parse_token(text)?,
            "if-at-least" => self.options.only_if = Condition::AtLeast(number(text)?),
            "key64" => {
                let key = BASE64URL_NOPAD.decode(text.as_bytes());
                self.key = Some(key.map_err(|_| "this is no base64url without padding")?.into());
            }
            "dot" => self.dot = Some(text.to_owned()),
            "page" if text.is_empty() => return Err("leave it out to begin anew".into()),
            "page" => self.page = Some(parse_page(text)?),
            "limit" => {
                let limit = number(text)?;
                if !(1..=1000).contains(&limit) {
                    return Err("from 1 to 1000".into());
                }
                self.limit = Some(limit);
            }
            "since" => self.since = Some(number(text)?),
            "node" => self.node = Some(read(text)?),
            _ => return Err("nobody reads this option".into()), // a test takes all that are in the list
        }
        Ok(())
    }
}

/// Bytes of a query, as forms write them: `+` is a space.
fn decoded(text: &str) -> Vec<u8> {
    percent_decode(text.replace('+', " ").as_bytes()).collect()
}

fn read<T: std::str::FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

fn number<T: std::str::FromStr>(text: &str) -> Result<T, String> {
    text.parse().map_err(|_| format!("`{text}` is no whole number of the right size"))
}

#[cfg(test)]
mod tests {
    use atoll_client::Level;

    use super::*;

    fn names() -> Vec<&'static str> {
        CHOICES.iter().map(|choice| choice.name).collect()
    }

    /// Every choice that is documented is read, and in the form that is documented.
    #[test]
    fn all_choices_are_read() {
        for Choice { name, form, .. } in CHOICES {
            let good: &[&str] = match (*name, form) {
                (_, &NODE) => &["n3"],
                (_, &TTL) => &["1h", "7days", "forever", "bucket"],
                (_, &BASE64URL) => &["aGk"],
                (_, &TIMEOUT) => &["200ms", "2s"],
                (_, &ANSWERS) => &["1", "one", "quorum", "all"],
                (_, &OF_THEM) => &["0", "1", "quorum", "all"],
                (_, Form::Number(least, most)) => &[&least.to_string(), &most.to_string()],
                (_, Form::Text | Form::Like(_)) => &["x"],
                (_, Form::Flag) => &["", "true", "false"],
                (_, Form::OneOf(words)) => words,
            };
            for value in good {
                let read = Query::parse(&format!("{name}={value}"), &names());
                assert!(read.is_ok(), "{name}={value}: {read:?}");
            }
        }
    }

    /// What is misspelt, contradicts itself or stands there twice is refused, and the reason names it.
    #[test]
    fn what_makes_no_sense_is_refused() {
        let check = |query: &str, why: &str| {
            let error = Query::parse(query, &names()).expect_err(query);
            assert!(error.contains(why), "{query}: {error}");
        };
        check("stric=1", "`stric` is no option of this request; it takes n, r");
        check("r=1&r=2", "`r` is there twice");
        check("r=many", "`r`");
        check("r=3&n=2", "r");
        check("timeout=2h", "at most 60s");
        check("limit=0", "from 1 to 1000");
        check("page=", "leave it out");
        check("if-value=a&if-at-least=1", "one condition");
        assert!(Query::parse("r=1", &[]).expect_err("none").contains("it takes none"));
    }

    /// Escapes are bytes, and need be no text where any bytes may stand.
    #[test]
    fn escapes_are_bytes() {
        let query = Query::parse("prefix=a%FF+b%2B&r=all", &names()).expect("good");
        assert_eq!(&query.prefix[..], b"a\xff b+");
        assert_eq!(query.options.quorum.r, Some(Level::All));
    }
}
