//! Replacements for the functions of Lua's string library whose time is not bounded by the size of
//! their arguments and results.

use mlua::{Error, Function, MultiValue, Result, Value};

use super::{
    native::{NativeCall, NativeLibrary, caught, throw, type_name},
    pattern::{PatternCapture, PatternMatcher},
    sandbox::RAW_PCALL,
};

pub(super) const STRING: NativeLibrary = &[
    ("find", |call| search(call, true)),
    ("match", |call| search(call, false)),
    ("gsub", gsub),
    ("rep", rep),
];

/// The latest match of `matcher`, with its offsets in the subject.
struct Match<'a> {
    call: &'a NativeCall<'a>,
    matcher: &'a PatternMatcher<'a>,
    start: usize,
    end: usize,
}

fn rep(call: &NativeCall<'_>) -> Result<MultiValue> {
    let text = call.string(0)?;
    let count = usize::try_from(call.integer(1)?).unwrap_or(0);
    call.run.limits.check_buffer(text.len().saturating_mul(count))?;
    call.returns_string(if text.is_empty() { Vec::new() } else { text.repeat(count) })
}

/// Returns the pattern without a leading `^`, and whether there was one.
fn split_anchor(pattern: &[u8]) -> (&[u8], bool) {
    pattern.strip_prefix(b"^").map_or((pattern, false), |rest| (rest, true))
}

/// Implements `string.find` if `is_find` is true, and otherwise `string.match`.
fn search(call: &NativeCall<'_>, is_find: bool) -> Result<MultiValue> {
    let subject = call.string(0)?;
    let pattern = call.string(1)?;
    let position = call.integer_or(2, 1)?;
    let length = subject.len() as i64;
    let from = if position < 0 { length + position } else { position - 1 };
    let from = from.clamp(0, length) as usize;
    let is_plain = || {
        let mut significant = pattern.iter().take_while(|byte| **byte != 0);
        !matches!(call.value(3), Value::Nil | Value::Boolean(false))
            || !significant.any(|byte| b"^$*+?.([%-".contains(byte))
    };
    if is_find && is_plain() {
        return match memchr::memmem::find(&subject[from..], &pattern) {
            Some(offset) => call.returns((from + offset + 1, from + offset + pattern.len())),
            None => call.returns(Value::Nil),
        };
    }
    let (pattern, is_anchored) = split_anchor(&pattern);
    let mut matcher = PatternMatcher::new(&subject, pattern, &call.run.limits);
    let Some((start, end)) = matcher.find(from, is_anchored)? else {
        return call.returns(Value::Nil);
    };
    if is_find && matcher.captures.is_empty() {
        return call.returns((start + 1, end));
    }
    let captures = Match { call, matcher: &matcher, start, end }.captures()?;
    if is_find { call.returns((start + 1, end, captures)) } else { Ok(captures) }
}

/// Performs one step of `string.gmatch`. Takes the subject, the pattern and an offset, and returns
/// the next offset and the captures, or nothing.
pub(super) fn match_from(call: &NativeCall<'_>) -> Result<MultiValue> {
    let subject = call.string(0)?;
    let pattern = call.string(1)?;
    let mut matcher = PatternMatcher::new(&subject, &pattern, &call.run.limits);
    let Some((start, end)) = matcher.find(call.integer(2)? as usize, false)? else {
        return call.returns(());
    };
    call.returns((end.max(start + 1), Match { call, matcher: &matcher, start, end }.captures()?))
}

fn gsub(call: &NativeCall<'_>) -> Result<MultiValue> {
    let subject = call.string(0)?;
    let pattern = call.string(1)?;
    let replacement = match call.value(2) {
        callback @ (Value::Function(_) | Value::Table(_)) => callback,
        other => match call.lua.coerce_string(other) {
            Ok(Some(template)) => Value::String(template),
            _ => return Err(call.bad_argument(2, "string/function/table expected")),
        },
    };
    let (pattern, is_anchored) = split_anchor(&pattern);
    let count_max = call.integer_or(3, i64::MAX)?.min(if is_anchored { 1 } else { i64::MAX });
    let mut matcher = PatternMatcher::new(&subject, pattern, &call.run.limits);
    let mut result = Vec::new();
    let mut count = 0;
    let mut copied = 0;
    let mut from = 0;
    while count < count_max
        && let Some((start, end)) = matcher.find(from, is_anchored)?
    {
        call.append(&mut result, &subject[copied..start])?;
        let found = Match { call, matcher: &matcher, start, end };
        match &replacement {
            Value::String(template) => found.expand(&template.as_bytes(), &mut result)?,
            callback => {
                match call.run.limits.while_holding(result.len(), || found.look_up(callback))? {
                    Value::Nil | Value::Boolean(false) => {
                        call.append(&mut result, &subject[start..end])?;
                    }
                    value => append_value(call, value, &mut result)?,
                }
            }
        }
        count += 1;
        copied = end;
        from = end.max(start + 1);
    }
    call.append(&mut result, &subject[copied..])?;
    call.returns((call.lua.create_string(result)?, count))
}

impl Match<'_> {
    /// Returns a capture. The whole match is the first capture of a pattern that has none.
    fn capture(&self, index: usize) -> Result<Value> {
        let (start, end) = match self.matcher.captures.get(index) {
            Some(&PatternCapture::Text(start, end)) => (start, end),
            Some(&PatternCapture::Position(offset)) => {
                return Ok(Value::Number(offset as f64 + 1.0));
            }
            Some(PatternCapture::Open(_)) => return Err(Error::runtime("unfinished capture")),
            None if index == 0 => (self.start, self.end),
            None => return Err(Error::runtime("invalid capture index")),
        };
        self.call.lua.create_string(&self.matcher.subject[start..end]).map(Value::String)
    }

    fn captures(&self) -> Result<MultiValue> {
        (0..self.matcher.captures.len().max(1)).map(|index| self.capture(index)).collect()
    }

    /// Appends a replacement string, in which `%0` to `%9` stand for the match and its captures.
    fn expand(&self, mut template: &[u8], result: &mut Vec<u8>) -> Result<()> {
        let call = self.call;
        while let Some(escape) = memchr::memchr(b'%', template) {
            call.append(result, &template[..escape])?;
            match template.get(escape + 1).copied().unwrap_or(0) {
                b'0' => call.append(result, &self.matcher.subject[self.start..self.end])?,
                digit @ b'1'..=b'9' => {
                    append_value(call, self.capture(usize::from(digit - b'1'))?, result)?
                }
                other => call.append(result, &[other])?,
            }
            template = template.get(escape + 2..).unwrap_or_default();
        }
        call.append(result, template)
    }

    /// Returns the replacement that a table or a function provides.
    fn look_up(&self, callback: &Value) -> Result<Value> {
        let NativeCall { lua, run, .. } = self.call;
        run.limits.check()?;
        if let Value::Table(table) = callback {
            return table.get(self.capture(0)?);
        }
        // a direct call would convert the function's error to a string
        let pcall: Function = lua.named_registry_value(RAW_PCALL)?;
        match pcall.call((callback, self.captures()?))? {
            (true, value) => Ok(value),
            (false, error) => Err(throw(lua, caught(lua, run, error)?)),
        }
    }
}

fn append_value(call: &NativeCall<'_>, value: Value, result: &mut Vec<u8>) -> Result<()> {
    let name = type_name(&value);
    let text = call
        .lua
        .coerce_string(value)?
        .ok_or_else(|| Error::runtime(format!("invalid replacement value (a {name})")))?;
    call.append(result, &text.as_bytes())
}
