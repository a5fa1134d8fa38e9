//! The `cjson` library with the default settings of Lua CJSON 2.1.
//!
//! A JSON crate cannot replace this module: scripts rely on strings that are not UTF-8, on numbers
//! with 14 digits, and on the text of errors.

use mlua::{Error, Lua, MultiValue, Result, Table, Value};

use super::native::{NESTING_MAX, NativeCall, NativeLibrary, as_number, type_name};

pub(super) const CJSON: NativeLibrary = &[("encode", encode), ("decode", decode)];

fn check_one_argument(call: &NativeCall<'_>) -> Result<()> {
    (call.values.len() == 1).ok_or_else(|| call.bad_argument(0, "expected 1 argument"))
}

fn encode(call: &NativeCall<'_>) -> Result<MultiValue> {
    check_one_argument(call)?;
    let mut encoder = JsonEncoder { call, text: Vec::new() };
    encoder.value(&call.value(0), 1)?;
    call.returns_string(encoder.text)
}

struct JsonEncoder<'a> {
    call: &'a NativeCall<'a>,
    text: Vec<u8>,
}

fn cannot_serialise(value: &Value, reason: &str) -> Error {
    Error::runtime(format_args!("Cannot serialise {}: {reason}", type_name(value)))
}

impl JsonEncoder<'_> {
    fn push(&mut self, bytes: &[u8]) -> Result<()> {
        self.call.append(&mut self.text, bytes)
    }

    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        match value {
            Value::Nil | Value::LightUserData(_) => self.push(b"null"),
            Value::Boolean(true) => self.push(b"true"),
            Value::Boolean(false) => self.push(b"false"),
            Value::Number(number) if !number.is_finite() => {
                Err(cannot_serialise(value, "must not be NaN or Inf"))
            }
            Value::Integer(_) | Value::Number(_) => {
                let text = self.call.lua.coerce_string(value.clone())?;
                text.map_or(Ok(()), |text| self.push(&text.as_bytes()))
            }
            Value::String(text) => self.string(&text.as_bytes()),
            Value::Table(_) if depth > NESTING_MAX => {
                Err(Error::runtime(format_args!("Cannot serialise, excessive nesting ({depth})")))
            }
            Value::Table(table) => match self.array_length(table)? {
                0 => self.object(table, depth),
                length => {
                    for index in 1..=length {
                        self.push(if index == 1 { b"[" } else { b"," })?;
                        self.value(&table.raw_get(index)?, depth + 1)?;
                    }
                    self.push(b"]")
                }
            },
            _ => Err(cannot_serialise(value, "type not supported")),
        }
    }

    /// Returns the greatest key if all keys are positive integers, and otherwise 0.
    fn array_length(&self, table: &Table) -> Result<usize> {
        let mut length = 0;
        let mut count = 0;
        for pair in table.pairs::<Value, Value>() {
            self.call.run.limits.step(1)?;
            match as_number(&pair?.0).filter(|key| *key >= 1.0 && key.fract() == 0.0) {
                Some(key) => (length, count) = (length.max(key as usize), count + 1),
                None => return Ok(0),
            }
        }
        if length > 10 && length > 2 * count {
            return Err(Error::runtime("Cannot serialise table: excessively sparse array"));
        }
        Ok(length)
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.push(b"{")?;
        for (index, pair) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = pair?;
            let quote: &[u8] = match key {
                Value::String(_) => b"",
                Value::Integer(_) | Value::Number(_) => b"\"",
                _ => return Err(cannot_serialise(&key, "table key must be a number or string")),
            };
            self.push(if index == 0 { b"" } else { b"," })?;
            self.push(quote)?;
            self.value(&key, depth)?;
            self.push(quote)?;
            self.push(b":")?;
            self.value(&value, depth + 1)?;
        }
        self.push(b"}")
    }

    fn string(&mut self, mut rest: &[u8]) -> Result<()> {
        let needs_escape = |byte: &u8| matches!(byte, b'"' | b'\\' | b'/' | ..0x20 | 0x7f);
        self.push(b"\"")?;
        while let Some(index) = rest.iter().position(needs_escape) {
            self.push(&rest[..index])?;
            match ESCAPES.iter().find(|(_, byte)| *byte == rest[index]) {
                Some((letter, _)) => self.push(&[b'\\', *letter])?,
                None => self.push(format!("\\u{:04x}", rest[index]).as_bytes())?,
            }
            rest = &rest[index + 1..];
        }
        self.push(rest)?;
        self.push(b"\"")
    }
}

/// The letters that can follow a backslash, and the bytes that they stand for.
const ESCAPES: [(u8, u8); 8] = [
    (b'"', b'"'),
    (b'\\', b'\\'),
    (b'/', b'/'),
    (b'b', 8),
    (b't', b'\t'),
    (b'n', b'\n'),
    (b'f', 12),
    (b'r', b'\r'),
];

fn decode(call: &NativeCall<'_>) -> Result<MultiValue> {
    check_one_argument(call)?;
    let text = call.string(0)?;
    let mut decoder = JsonDecoder { call, text: &text, offset: 0, token_offset: 0 };
    let first = decoder.token()?;
    let value = decoder.value(first, 1)?;
    match decoder.token()? {
        JsonToken::End => call.returns(value),
        other => Err(decoder.expected("the end", &other)),
    }
}

enum JsonToken {
    /// One of `{}[]:,`.
    Symbol(u8),
    Scalar(Value),
    End,
    Invalid(&'static str),
}

struct JsonDecoder<'a> {
    call: &'a NativeCall<'a>,
    text: &'a [u8],
    offset: usize,
    /// The offset that an error about the last token reports.
    token_offset: usize,
}

impl JsonDecoder<'_> {
    fn expected(&self, expected: &str, found: &JsonToken) -> Error {
        let found = match found {
            JsonToken::Symbol(b'{') => "T_OBJ_BEGIN",
            JsonToken::Symbol(b'}') => "T_OBJ_END",
            JsonToken::Symbol(b'[') => "T_ARR_BEGIN",
            JsonToken::Symbol(b']') => "T_ARR_END",
            JsonToken::Symbol(b':') => "T_COLON",
            JsonToken::Symbol(_) => "T_COMMA",
            JsonToken::Scalar(Value::String(_)) => "T_STRING",
            JsonToken::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            JsonToken::Scalar(Value::Number(_)) => "T_NUMBER",
            JsonToken::Scalar(_) => "T_NULL",
            JsonToken::End => "T_END",
            JsonToken::Invalid(reason) => reason,
        };
        let position = self.token_offset + 1;
        Error::runtime(format_args!(
            "Expected {expected} but found {found} at character {position}"
        ))
    }

    fn value(&mut self, first: JsonToken, depth: usize) -> Result<Value> {
        let (close, separator) = match first {
            JsonToken::Scalar(value) => return Ok(value),
            JsonToken::Symbol(b'{') => (b'}', "comma or object end"),
            JsonToken::Symbol(b'[') => (b']', "comma or array end"),
            other => return Err(self.expected("value", &other)),
        };
        if depth > NESTING_MAX {
            return Err(Error::runtime(format_args!(
                "Found too many nested data structures ({depth}) at character {}",
                self.offset
            )));
        }
        let table = self.call.lua.create_table()?;
        let mut token = self.token()?;
        if matches!(token, JsonToken::Symbol(symbol) if symbol == close) {
            return Ok(Value::Table(table));
        }
        for index in 1.. {
            let mut key = Value::Integer(index);
            if close == b'}' {
                key = match token {
                    JsonToken::Scalar(name @ Value::String(_)) => name,
                    other => return Err(self.expected("object key string", &other)),
                };
                token = match self.token()? {
                    JsonToken::Symbol(b':') => self.token()?,
                    other => return Err(self.expected("colon", &other)),
                };
            }
            table.raw_set(key, self.value(token, depth + 1)?)?;
            token = match self.token()? {
                JsonToken::Symbol(b',') => self.token()?,
                JsonToken::Symbol(symbol) if symbol == close => break,
                other => return Err(self.expected(separator, &other)),
            };
        }
        Ok(Value::Table(table))
    }

    fn token(&mut self) -> Result<JsonToken> {
        self.call.run.limits.step(1)?;
        while matches!(self.text.get(self.offset), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.offset += 1;
        }
        self.token_offset = self.offset;
        let rest = &self.text[self.offset..];
        let (token, length) = match rest {
            [] | [0, ..] => (JsonToken::End, 0),
            [symbol @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => {
                (JsonToken::Symbol(*symbol), 1)
            }
            [b'"', ..] => return self.string(),
            _ if rest.starts_with(b"true") => (JsonToken::Scalar(Value::Boolean(true)), 4),
            _ if rest.starts_with(b"false") => (JsonToken::Scalar(Value::Boolean(false)), 5),
            _ if rest.starts_with(b"null") => (JsonToken::Scalar(Value::NULL), 4),
            _ => number(self.call.lua, rest)?,
        };
        self.offset += length;
        Ok(token)
    }

    fn string(&mut self) -> Result<JsonToken> {
        let mut bytes = Vec::new();
        self.offset += 1;
        let problem = loop {
            let rest = &self.text[self.offset..];
            let plain = memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len());
            self.call.append(&mut bytes, &rest[..plain])?;
            self.offset += plain;
            match &rest[plain..] {
                [b'"', ..] => {
                    self.offset += 1;
                    return Ok(JsonToken::Scalar(Value::String(
                        self.call.lua.create_string(bytes)?,
                    )));
                }
                escape @ [b'\\', b'u', ..] => {
                    let units = escape.chunks(6).take(2).map_while(utf16_unit);
                    let Some(Ok(character)) = char::decode_utf16(units).next() else {
                        break "invalid unicode escape code";
                    };
                    bytes.extend(character.encode_utf8(&mut [0; 4]).as_bytes());
                    self.offset += 6 * character.len_utf16();
                }
                [b'\\', after @ ..] => {
                    let escape = ESCAPES.iter().find(|(letter, _)| after.first() == Some(letter));
                    let Some((_, byte)) = escape else { break "invalid escape code" };
                    bytes.push(*byte);
                    self.offset += 2;
                }
                _ => break "unexpected end of string",
            }
        };
        self.token_offset = self.offset;
        Ok(JsonToken::Invalid(problem))
    }
}

/// Parses `\uXXXX`.
fn utf16_unit(escape: &[u8]) -> Option<u16> {
    let digits = escape.strip_prefix(b"\\u").filter(|digits| digits.len() == 4)?;
    digits
        .iter()
        .try_fold(0, |unit, digit| Some(unit << 4 | char::from(*digit).to_digit(16)? as u16))
}

/// Returns the number at the start of `text` and its length. Like CJSON, accepts whatever `strtod`
/// does, including hexadecimal numbers, `inf` and `nan`.
fn number(lua: &Lua, text: &[u8]) -> Result<(JsonToken, usize)> {
    let word = &text[..text
        .iter()
        .take_while(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(byte))
        .count()];
    let number = lua.coerce_number(Value::String(lua.create_string(word)?))?;
    let token = match (number, word) {
        (Some(number), [b'+' | b'-' | b'0'..=b'9' | b'i' | b'I' | b'n' | b'N', ..]) => {
            JsonToken::Scalar(Value::Number(number))
        }
        (_, [b'+' | b'-' | b'0'..=b'9', ..]) => JsonToken::Invalid("invalid number"),
        _ => JsonToken::Invalid("invalid token"),
    };
    Ok((token, word.len()))
}
