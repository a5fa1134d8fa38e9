//! Splits JSON Lines and JSON arrays into records.
//!
//! The end of a record is found by counting brackets, so that a record which is too large or
//! malformed can be skipped. `serde_json` then parses it.

use std::{
    borrow::Cow,
    fmt,
    io::{self, BufRead as _, BufReader},
};

use serde::{
    Deserialize, Deserializer as _,
    de::{MapAccess, Visitor},
};
use serde_json::value::RawValue;

use super::{BoundedText, Cell, Fields, Input, RawRecord, RecordSource, malformed};

pub(super) struct JsonReader {
    input: BufReader<Input>,
    parse: fn(&str) -> Result<Fields<'_>, String>,
    next_line: u64,
    /// True between the brackets of an array of records.
    is_in_array: bool,
    text: BoundedText,
}

/// Follows the strings and brackets of a JSON text.
#[derive(Default)]
struct Nesting {
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
}

impl Nesting {
    fn advance(&mut self, byte: u8) {
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'"' => self.is_in_string = !self.is_in_string,
            _ if self.is_in_string => self.is_escaped = byte == b'\\',
            b'{' | b'[' => self.depth += 1,
            b'}' | b']' => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
    }
}

impl JsonReader {
    pub(super) fn new(
        input: BufReader<Input>,
        parse: fn(&str) -> Result<Fields<'_>, String>,
    ) -> Self {
        JsonReader { input, parse, next_line: 1, is_in_array: false, text: BoundedText::default() }
    }

    /// Skips to the next record and returns its first byte.
    fn skip_separators(&mut self) -> io::Result<Option<u8>> {
        while let Some(&byte) = self.input.fill_buf()?.first() {
            match byte {
                b'[' if !self.is_in_array => self.is_in_array = true,
                b']' if self.is_in_array => self.is_in_array = false,
                b'\n' => self.next_line += 1,
                // Concatenated files can each have a byte order mark.
                b' ' | b'\t' | b'\r' | b',' | 0xef | 0xbb | 0xbf => {}
                first => return Ok(Some(first)),
            }
            self.input.consume(1);
        }
        if self.is_in_array {
            Err(malformed(self.next_line, "the input is truncated; its array has no end"))
        } else {
            Ok(None)
        }
    }

    /// Reads a record into `text`. Outside an array, it ends with its line unless that holds only
    /// the opening brace, so that a broken line does not take the next ones with it.
    fn read_record(&mut self, first: u8) -> io::Result<()> {
        self.text.clear();
        let mut nesting = Nesting::default();
        let mut printed = 0usize;
        let mut spans_lines = self.is_in_array;
        loop {
            let input = self.input.fill_buf()?;
            let mut length = 0;
            let mut is_complete = false;
            for &byte in input {
                let is_outside = nesting.depth == 0 && !nesting.is_in_string;
                spans_lines |= byte == b'\n' && printed == 1 && first == b'{';
                is_complete = match byte {
                    b'\n' => is_outside || nesting.is_in_string || !spans_lines,
                    b',' | b']' => is_outside && self.is_in_array,
                    _ => false,
                };
                if is_complete {
                    break;
                }
                nesting.advance(byte);
                self.next_line += u64::from(byte == b'\n');
                printed += usize::from(!byte.is_ascii_whitespace());
                length += 1;
                is_complete = first == b'{' && nesting.depth == 0;
                if is_complete {
                    break;
                }
            }
            self.text.push(&input[..length]);
            self.input.consume(length);
            if is_complete || length == 0 {
                return Ok(());
            }
        }
    }
}

impl RecordSource for JsonReader {
    fn next(&mut self) -> io::Result<Option<RawRecord<'_>>> {
        let Some(first) = self.skip_separators()? else { return Ok(None) };
        let line = self.next_line;
        self.read_record(first)?;
        let fields = self.text.as_str().and_then(self.parse);
        Ok(Some(RawRecord { line, text: self.text.bytes.trim_ascii_end(), fields }))
    }
}

/// Parses a JSON object. Its values keep their text, and thus all their digits.
pub(super) fn members(text: &str) -> Result<Fields<'_>, String> {
    let mut parser = serde_json::Deserializer::from_str(text);
    parser
        .deserialize_map(Members)
        .and_then(|fields| parser.end().map(|()| fields))
        .map_err(|error| format!("malformed JSON: {error} of the record"))
}

struct Members;

#[derive(Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a> Visitor<'a> for Members {
    type Value = Fields<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'a>>(self, mut map: A) -> Result<Fields<'a>, A::Error> {
        let mut fields = Vec::new();
        while let Some((Name(name), value)) = map.next_entry::<_, &RawValue>()? {
            fields.push((name, Cell::Json(minified(value.get()))));
        }
        Ok(fields)
    }
}

/// Removes the white space from a valid JSON text.
pub(crate) fn minified(json: &str) -> Cow<'_, str> {
    if !json.starts_with(['{', '[']) {
        return json.into();
    }
    let mut nesting = Nesting::default();
    let is_kept = |character: &char| {
        nesting.advance(u8::try_from(*character).unwrap_or(u8::MAX));
        nesting.is_in_string || !character.is_ascii_whitespace()
    };
    String::from_iter(json.chars().filter(is_kept)).into()
}
