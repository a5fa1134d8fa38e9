//! JSON that arrives unharmed: whole numbers that readers would round, and characters that a terminal would obey.
//!
//! Many readers (JavaScript, jq, spreadsheets) keep numbers as doubles, and a counter of 9007199254740993 becomes
//! 9007199254740992 there, silently. So an integer beyond ±(2^53 - 1) is written as a string, in every document. Below that, where
//! nearly all are, a number stays a number. It is done here and not field by field, so that no new field can be forgotten.

use std::io::{self, Write};

use serde::Serialize;
use serde_json::{
    Serializer,
    ser::{CompactFormatter, Formatter, PrettyFormatter},
};

use crate::steers;

/// The greatest integer up to which a double has all of them.
const EXACT_MAX: u128 = (1 << 53) - 1;

/// A document for people and programs, on several lines.
pub fn pretty(document: &impl Serialize) -> String {
    written(document, PrettyFormatter::new())
}

/// A document on one line.
pub fn compact(document: &impl Serialize) -> String {
    written(document, CompactFormatter)
}

fn written(document: &impl Serialize, layout: impl Formatter) -> String {
    let mut text = Vec::new();
    let exact = Exact { layout, is_key: false };
    let mut serializer = Serializer::with_formatter(&mut text, exact);
    document.serialize(&mut serializer).expect("our documents are plain data");
    String::from_utf8(text).expect("JSON is text")
}

/// Leaves the layout to another formatter.
struct Exact<F> {
    layout: F,
    /// Names of fields are strings already.
    is_key: bool,
}

impl<F: Formatter> Exact<F> {
    fn integer(
        &mut self,
        writer: &mut (impl Write + ?Sized),
        integer: impl ToString,
        magnitude: u128,
    ) -> io::Result<()> {
        let text = integer.to_string();
        match magnitude <= EXACT_MAX || self.is_key {
            true => writer.write_all(text.as_bytes()),
            false => write!(writer, "\"{text}\""),
        }
    }
}

impl<F: Formatter> Formatter for Exact<F> {
    fn write_i64<W: Write + ?Sized>(&mut self, writer: &mut W, value: i64) -> io::Result<()> {
        self.integer(writer, value, value.unsigned_abs().into())
    }

    fn write_u64<W: Write + ?Sized>(&mut self, writer: &mut W, value: u64) -> io::Result<()> {
        self.integer(writer, value, value.into())
    }

    fn write_i128<W: Write + ?Sized>(&mut self, writer: &mut W, value: i128) -> io::Result<()> {
        self.integer(writer, value, value.unsigned_abs())
    }

    fn write_u128<W: Write + ?Sized>(&mut self, writer: &mut W, value: u128) -> io::Result<()> {
        self.integer(writer, value, value)
    }

    fn write_string_fragment<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        fragment: &str,
    ) -> io::Result<()> {
        let mut rest = fragment;
        while let Some((at, c)) = rest.char_indices().find(|(_, c)| steers(*c)) {
            writer.write_all(&rest.as_bytes()[..at])?;
            write!(writer, "\\u{:04x}", u32::from(c))?; // all of them have four digits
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

    fn begin_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.layout.begin_array(writer)
    }

    fn end_array<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.layout.end_array(writer)
    }

    fn begin_array_value<W: Write + ?Sized>(
        &mut self,
        writer: &mut W,
        first: bool,
    ) -> io::Result<()> {
        self.layout.begin_array_value(writer, first)
    }

    fn end_array_value<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.layout.end_array_value(writer)
    }

    fn begin_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.layout.begin_object(writer)
    }

    fn end_object<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.layout.end_object(writer)
    }

    fn begin_object_value<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.layout.begin_object_value(writer)
    }

    fn end_object_value<W: Write + ?Sized>(&mut self, writer: &mut W) -> io::Result<()> {
        self.layout.end_object_value(writer)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;

    /// 2^53 - 1 is the last that every reader has right.
    #[test]
    fn integers_that_readers_round_are_strings() {
        let check = |value: Value, written: &str| assert_eq!(compact(&value), written);
        check(json!(9_007_199_254_740_991_u64), "9007199254740991");
        check(json!(9_007_199_254_740_992_u64), "\"9007199254740992\"");
        check(json!(-9_007_199_254_740_991_i64), "-9007199254740991");
        check(json!(i64::MIN), "\"-9223372036854775808\"");
        check(json!(u64::MAX), "\"18446744073709551615\"");
        check(json!([1.5, 1e300, 7]), "[1.5,1e+300,7]");
        assert_eq!(compact(&i128::MAX), format!("\"{}\"", i128::MAX));
        assert_eq!(compact(&BTreeMap::from([(u64::MAX, 1)])), "{\"18446744073709551615\":1}");
    }

    /// The same document as ever, but for that; a reader gets back what was in it.
    #[test]
    fn all_else_is_as_it_was() {
        let document =
            json!({"a": [1, {"b": null}], "c": {}, "d": [], "e": "x\u{9b}2J\u{202e}\u{1b}\"ü"});
        let text = pretty(&document);
        assert_eq!(serde_json::from_str::<Value>(&text).ok(), Some(document.clone()));
        assert!(text.contains(r#""x\u009b2J\u202e\u001b\"ü""#), "{text}");
        let plain = json!({"a": [1, {"b": null}], "c": {}, "d": []});
        assert_eq!(pretty(&plain), serde_json::to_string_pretty(&plain).unwrap());
    }
}
