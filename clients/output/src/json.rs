//! JSON serialization that quotes large integers and escapes terminal control characters.
//!
//! Many JSON consumers (JavaScript, jq, spreadsheets) store numbers as doubles and silently round
//! 9007199254740993 to 9007199254740992. Integers beyond ±(2^53 - 1) are therefore written as
//! strings in every document; smaller ones remain numbers. The formatter does this so that new
//! fields are covered automatically.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::{
    Serializer,
    ser::{CompactFormatter, Formatter, PrettyFormatter},
};

use crate::text::is_terminal_control;

/// The largest integer up to which a double represents all integers exactly.
const EXACT_MAX: u128 = (1 << 53) - 1;

const SERIALIZABLE: &str = "output documents are always serializable";

/// Serializes a document as indented JSON.
pub fn pretty(document: &impl Serialize) -> String {
    try_pretty(document).expect(SERIALIZABLE)
}

/// Like [`pretty`], for a document that may contain a file name.
///
/// # Errors
/// A path is not valid UTF-8.
pub fn try_pretty(document: &impl Serialize) -> serde_json::Result<String> {
    to_json(document, PrettyFormatter::new())
}

/// Serializes a document as single-line JSON.
pub fn compact(document: &impl Serialize) -> String {
    to_json(document, CompactFormatter).expect(SERIALIZABLE)
}

fn to_json(document: &impl Serialize, layout: impl Formatter) -> serde_json::Result<String> {
    let mut text = Vec::new();
    let formatter = SafeFormatter { layout, is_key: false };
    let mut serializer = Serializer::with_formatter(&mut text, formatter);
    document.serialize(&mut serializer)?;
    Ok(String::from_utf8(text).expect("JSON is valid UTF-8"))
}

/// A formatter that quotes large integers, escapes control characters and delegates the layout.
struct SafeFormatter<F> {
    layout: F,
    /// True while writing an object key, which is already quoted.
    is_key: bool,
}

impl<F: Formatter> SafeFormatter<F> {
    fn write_integer(
        &mut self,
        writer: &mut (impl Write + ?Sized),
        integer: impl ToString,
        magnitude: u128,
    ) -> io::Result<()> {
        let text = integer.to_string();
        if magnitude <= EXACT_MAX || self.is_key {
            writer.write_all(text.as_bytes())
        } else {
            write!(writer, "\"{text}\"")
        }
    }
}

/// Implements methods of [`Formatter`] by calling those of the layout.
macro_rules! forward_to_layout {
    ($($method:ident($($argument:ident: $type:ty)?);)*) => {$(
        fn $method<W: Write + ?Sized>(
            &mut self,
            writer: &mut W
            $(, $argument: $type)?
        ) -> io::Result<()> {
            self.layout.$method(writer $(, $argument)?)
        }
    )*};
}

impl<F: Formatter> Formatter for SafeFormatter<F> {
    fn write_i64<W: Write + ?Sized>(&mut self, writer: &mut W, value: i64) -> io::Result<()> {
        self.write_integer(writer, value, value.unsigned_abs().into())
    }

    fn write_u64<W: Write + ?Sized>(&mut self, writer: &mut W, value: u64) -> io::Result<()> {
        self.write_integer(writer, value, value.into())
    }

    fn write_i128<W: Write + ?Sized>(&mut self, writer: &mut W, value: i128) -> io::Result<()> {
        self.write_integer(writer, value, value.unsigned_abs())
    }

    fn write_u128<W: Write + ?Sized>(&mut self, writer: &mut W, value: u128) -> io::Result<()> {
        self.write_integer(writer, value, value)
    }

    fn write_string_fragment<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        // Without an early exit, the compiler checks many bytes per instruction.
        if fragment.bytes().fold(true, |all, byte| all & (b' '..=b'~').contains(&byte)) {
            return writer.write_all(fragment.as_bytes());
        }
        let mut rest = fragment;
        while let Some((at, c)) = rest.char_indices().find(|(_, c)| is_terminal_control(*c)) {
            writer.write_all(&rest.as_bytes()[..at])?;
            // all such characters fit in four hex digits
            write!(writer, "\\u{:04x}", u32::from(c))?;
            rest = &rest[at + c.len_utf8()..];
        }
        writer.write_all(rest.as_bytes())
    }

    fn begin_object_key<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        first: bool,
    ) -> io::Result<()> {
        self.is_key = true;
        self.layout.begin_object_key(writer, first)
    }

    fn end_object_key<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.is_key = false;
        self.layout.end_object_key(writer)
    }

    forward_to_layout! {
        begin_array();
        end_array();
        begin_array_value(first: bool);
        end_array_value();
        begin_object();
        end_object();
        begin_object_value();
        end_object_value();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    /// 2^53 - 1 is the largest integer that every JSON parser reads exactly.
    #[test]
    fn integers_beyond_double_precision_are_quoted() {
        let check = |value: Value, expected: &str| assert_eq!(compact(&value), expected);
        check(json!(9_007_199_254_740_991_u64), "9007199254740991");
        check(json!(9_007_199_254_740_992_u64), "\"9007199254740992\"");
        check(json!(-9_007_199_254_740_991_i64), "-9007199254740991");
        check(json!(i64::MIN), "\"-9223372036854775808\"");
        check(json!(u64::MAX), "\"18446744073709551615\"");
        check(json!([1.5, 1e300, 7]), "[1.5,1e+300,7]");
        assert_eq!(compact(&i128::MAX), format!("\"{}\"", i128::MAX));
        assert_eq!(compact(&BTreeMap::from([(u64::MAX, 1)])), "{\"18446744073709551615\":1}");
    }

    #[test]
    fn control_characters_are_escaped_and_round_trip() {
        let document =
            json!({"a": [1, {"b": null}], "c": {}, "d": [], "e": "x\u{9b}2J\u{202e}\u{1b}\"ü"});
        let text = pretty(&document);
        assert_eq!(serde_json::from_str::<Value>(&text).ok(), Some(document.clone()));
        assert!(text.contains(r#""x\u009b2J\u202e\u001b\"ü""#), "{text}");
        let plain = json!({"a": [1, {"b": null}], "c": {}, "d": []});
        assert_eq!(pretty(&plain), serde_json::to_string_pretty(&plain).unwrap());
    }
}
