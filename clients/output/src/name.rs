//! The text syntax of keys, set elements and map fields, which may contain arbitrary bytes.
//!
//! ```text
//!   cart:7         plain form: exactly these bytes
//!   %%tmp%0Aa      escaped form: tmp, newline, a (at least one %XX must follow the %%)
//!   %%             the empty name
//! ```
//!
//! A name is printed in plain form if it passes unchanged through line-based tools, a terminal and
//! the shell's `read`, and cannot be mistaken for an option. Otherwise it is printed in escaped
//! form. Every printed name therefore parses back to the same bytes. The escaped form contains only
//! letters, digits and `%_./`, so it needs no shell quoting and contains none of the argument
//! separators `=`, `:` and `,`. URL-encoded text never starts with `%%`.

use std::{fmt, str};

use atoll_client::{Row, ShellWord, row_key};
use bytes::Bytes;
use data_encoding::HEXUPPER_PERMISSIVE;
use serde::{Serialize, Serializer};

use crate::text::is_terminal_control;

/// A key, set element or map field name. It holds raw bytes and escapes them for display.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ByteName(Bytes);

/// The prefix of the escaped form.
const ESCAPE_PREFIX: &str = "%%";

impl ByteName {
    /// Parses a name in plain or escaped form.
    ///
    /// # Errors
    /// Fails if the input starts with `%%` but is not a valid escaped name.
    pub fn parse(input: &[u8]) -> Result<ByteName, String> {
        let Some(escaped) = input.strip_prefix(ESCAPE_PREFIX.as_bytes()) else {
            return Ok(ByteName(Bytes::copy_from_slice(input)));
        };
        let invalid_escape = || {
            let literal = ByteName(Bytes::copy_from_slice(input)).escaped();
            format!(
                "a name that starts with %% must contain valid %XX escapes; to use this name \
                 literally, write `{literal}`"
            )
        };
        if !escaped.is_empty() && !escaped.contains(&b'%') {
            return Err(invalid_escape()); // otherwise the prefix would be dropped silently
        }
        let mut pieces = escaped.split(|byte| *byte == b'%');
        let mut name = pieces.next().unwrap_or_default().to_vec();
        for piece in pieces {
            let (digits, literal) = piece.split_at_checked(2).ok_or_else(invalid_escape)?;
            name.extend(HEXUPPER_PERMISSIVE.decode(digits).map_err(|_| invalid_escape())?);
            name.extend(literal);
        }
        Ok(ByteName(name.into()))
    }

    /// Returns the raw bytes.
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns a shared handle to the raw bytes.
    pub fn bytes(&self) -> Bytes {
        self.0.clone()
    }

    /// Formats the name for a map field path (`NAME:KIND`), escaping it if it contains a colon.
    pub fn in_path(&self) -> String {
        self.without_separator(':')
    }

    /// Formats the name for a comma-separated list, escaping it if it contains a comma.
    pub fn in_list(&self) -> String {
        self.without_separator(',')
    }

    fn without_separator(&self, separator: char) -> String {
        match self.plain() {
            Some(text) if !text.contains(separator) => text.to_owned(),
            _ => self.escaped(),
        }
    }

    /// Formats the name for a NUL-separated list: raw bytes, unless that would be ambiguous.
    pub fn for_nul_separated_list(&self) -> Bytes {
        match self.0.contains(&0)
            || self.0.starts_with(ESCAPE_PREFIX.as_bytes())
            || self.0.is_empty()
        {
            true => self.escaped().into(),
            false => self.bytes(),
        }
    }

    /// Returns the plain form, or `None` if the name must be escaped.
    fn plain(&self) -> Option<&str> {
        let text = str::from_utf8(&self.0).ok()?;
        // The readers of lines skip a byte order mark, and refuse a key in quotes.
        let is_plain = !text.is_empty()
            && !text.starts_with('\u{feff}')
            && text.strip_circumfix('"', '"').is_none()
            && text.trim().len() == text.len()
            && !text.starts_with('-') // would be parsed as an option
            && !text.starts_with(ESCAPE_PREFIX)
            && !text.contains(is_terminal_control);
        is_plain.then_some(text)
    }

    fn escaped(&self) -> String {
        let mut text = ESCAPE_PREFIX.to_owned();
        for byte in &self.0 {
            if is_literal(*byte) {
                text.push(char::from(*byte));
            } else {
                text.push_str(&format!("%{byte:02X}"));
            }
        }
        text
    }
}

/// Returns true if the byte appears unchanged in the escaped form. A name that consists only of
/// such bytes is never escaped.
fn is_literal(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"_./".contains(&byte)
}

impl From<&Bytes> for ByteName {
    fn from(bytes: &Bytes) -> ByteName {
        ByteName(bytes.clone())
    }
}

impl fmt::Display for ByteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.plain() {
            Some(text) => f.write_str(text),
            None => f.write_str(&self.escaped()),
        }
    }
}

impl Serialize for ByteName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// Lets a clap argument accept both forms, including bytes that are not valid UTF-8.
#[cfg(feature = "arguments")]
impl clap::builder::ValueParserFactory for ByteName {
    type Parser = clap::builder::ValueParser;

    fn value_parser() -> Self::Parser {
        use clap::builder::{OsStringValueParser, TypedValueParser as _, ValueParser};
        let parse = |input: std::ffi::OsString| ByteName::parse(input.as_encoded_bytes());
        ValueParser::new(OsStringValueParser::new().try_map(parse))
    }
}

// The name of a record as users write and read it.

/// A key and, in a sorted bucket, a sort key. It is displayed as `KEY` or `KEY[SORT]`.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize)]
#[cfg_attr(feature = "arguments", derive(clap::Args))]
pub struct RowName {
    /// Key name
    pub key: ByteName,
    /// Sort key of the row in a sorted bucket, 0 to 1024 bytes
    #[cfg_attr(feature = "arguments", arg(long, allow_negative_numbers = true))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sort: Option<ByteName>,
}

impl RowName {
    /// Creates a name from raw bytes.
    pub fn new(key: &Bytes, sort: Option<&Bytes>) -> RowName {
        RowName { key: key.into(), sort: sort.map(ByteName::from) }
    }

    /// Decodes a record key. The reserved keys of a strong bucket have no sort key.
    pub fn from_record_key(record_key: &Bytes, is_sorted: bool) -> RowName {
        match is_sorted.then(|| row_key::decode(record_key)).flatten() {
            Some((key, sort)) => RowName::new(&key, Some(&sort)),
            None => RowName::new(record_key, None),
        }
    }

    /// Returns the name in the form that the client accepts.
    pub fn row(&self) -> Row {
        match &self.sort {
            Some(sort) => Row::new(self.key.as_bytes(), sort.as_bytes()),
            None => self.key.as_bytes().into(),
        }
    }

    /// Like [`RowName::row`], for questions of placement, which need no sort key.
    pub fn row_for_placement(&self, is_sorted: bool) -> Row {
        match self.sort {
            None if is_sorted => Row::new(self.key.as_bytes(), b""),
            _ => self.row(),
        }
    }

    /// Formats the name and its bucket as the arguments of a command, quoted for a shell.
    pub fn arguments(&self, bucket: Option<&str>) -> String {
        let sort = self.sort.iter().map(|sort| format!(" --sort={}", ShellWord(sort)));
        let bucket = bucket.map(|bucket| format!(" --bucket={}", ShellWord(bucket)));
        format!("{}{}", ShellWord(&self.key), String::from_iter(sort.chain(bucket)))
    }

    /// Returns the cells of a line of output: the key, the sort key if there is one, and `rest`.
    pub fn columns(&self, rest: impl IntoIterator<Item = String>) -> Vec<String> {
        [&self.key].into_iter().chain(&self.sort).map(ByteName::to_string).chain(rest).collect()
    }
}

impl From<ByteName> for RowName {
    fn from(key: ByteName) -> RowName {
        RowName { key, sort: None }
    }
}

impl fmt::Display for RowName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.key)?;
        self.sort.iter().try_for_each(|sort| write!(f, "[{sort}]"))
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

    use super::*;

    fn assert_round_trip(name: &[u8]) {
        let name = ByteName(Bytes::copy_from_slice(name));
        let printed = name.to_string();
        assert_eq!(ByteName::parse(printed.as_bytes()), Ok(name.clone()), "{printed:?}");
        assert_eq!(ByteName::parse(name.in_path().as_bytes()), Ok(name.clone()));
        assert_eq!(ByteName::parse(&name.for_nul_separated_list()), Ok(name.clone()));
        assert!(!printed.contains(is_terminal_control) && !printed.starts_with('-'), "{printed:?}");
        assert_eq!(printed.trim(), printed, "the shell's `read` strips surrounding whitespace");
        assert!(!printed.is_empty() && !name.in_path().contains(':'));
        assert!(!name.for_nul_separated_list().contains(&0));
    }

    /// Covers all names of up to two bytes, all names of up to five special characters, and random
    /// longer names.
    #[test]
    fn printed_name_parses_to_the_same_bytes() {
        assert_round_trip(b"");
        (0..=u8::MAX).for_each(|byte| assert_round_trip(&[byte]));
        (0..=u16::MAX).for_each(|bytes| assert_round_trip(&bytes.to_be_bytes()));
        let special = b"%2a- \n:\xff";
        for length in 3..=5u32 {
            for number in 0..special.len().pow(length) {
                let digit =
                    |position| special[number / special.len().pow(position) % special.len()];
                assert_round_trip(&(0..length).map(digit).collect::<Vec<u8>>());
            }
        }
        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..1_000 {
            let length = rng.random_range(0..200);
            assert_round_trip(&(0..length).map(|_| rng.random()).collect::<Vec<u8>>());
            let text = (0..length).map(|_| rng.random::<char>()).collect::<String>();
            assert_round_trip(text.as_bytes());
        }
    }

    #[test]
    fn only_unsafe_names_are_escaped() {
        let check = |name: &[u8], printed: &str| {
            assert_eq!(ByteName(Bytes::copy_from_slice(name)).to_string(), printed);
        };
        for plain in ["cart:7", "a b", "100%", "a%20b", "C:\\temp", "grün", "x=y,z", "a-b", "'q'"]
        {
            check(plain.as_bytes(), plain);
        }
        check(b"tmp\na", "%%tmp%0Aa");
        check(b"\xff/x", "%%%FF/x");
        check(b"--all", "%%%2D%2Dall");
        check(b" a", "%%%20a");
        check(b"%%a", "%%%25%25a");
        check("a\u{202e}b".as_bytes(), "%%a%E2%80%AEb");
    }

    #[test]
    fn invalid_escape_is_rejected_with_the_literal_spelling() {
        for input in ["%%a", "%%a%", "%%a%0", "%%a%zz", "%%%"] {
            let error = ByteName::parse(input.as_bytes()).expect_err(input);
            let (_, literal) =
                error.split_once('`').expect("the error quotes the literal spelling");
            let name = ByteName::parse(literal.trim_end_matches('`').as_bytes());
            assert_eq!(name.as_ref().map(ByteName::as_bytes), Ok(input.as_bytes()), "{error}");
        }
    }
}
