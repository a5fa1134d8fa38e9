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

/// The start and end offsets of a match.
type MatchSpan = (usize, usize);

fn rep(call: &NativeCall<'_>) -> Result<MultiValue> {
    let text = call.string(0)?.as_bytes();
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
    let (subject, pattern) = (call.string(0)?.as_bytes(), call.string(1)?.as_bytes());
    let (position, length) = (call.integer_or(2, 1)?, subject.len() as i64);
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
    match matcher.find(from, is_anchored)? {
        None => call.returns(Value::Nil),
        Some((start, end)) if is_find && matcher.captures.is_empty() => {
            call.returns((start + 1, end))
        }
        Some(span) if is_find => {
            call.returns((span.0 + 1, span.1, captures(call, &matcher, span)?))
        }
        Some(span) => captures(call, &matcher, span),
    }
}

/// Performs one step of `string.gmatch`. Takes the subject, the pattern and an offset, and returns
/// the next offset and the captures, or nothing.
pub(super) fn match_from(call: &NativeCall<'_>) -> Result<MultiValue> {
    let (subject, pattern) = (call.string(0)?.as_bytes(), call.string(1)?.as_bytes());
    let mut matcher = PatternMatcher::new(&subject, &pattern, &call.run.limits);
    let Some(span) = matcher.find(call.integer(2)? as usize, false)? else {
        return call.returns(());
    };
    call.returns((span.1.max(span.0 + 1), captures(call, &matcher, span)?))
}

/// Returns a capture. The whole match is the first capture of a pattern that has none.
fn capture(
    call: &NativeCall<'_>,
    matcher: &PatternMatcher<'_>,
    span: MatchSpan,
    index: usize,
) -> Result<Value> {
    let (start, end) = match matcher.captures.get(index) {
        Some(&PatternCapture::Text(start, end)) => (start, end),
        Some(&PatternCapture::Position(offset)) => return Ok(Value::Number(offset as f64 + 1.0)),
        Some(PatternCapture::Open(_)) => return Err(Error::runtime("unfinished capture")),
        None if index == 0 => span,
        None => return Err(Error::runtime("invalid capture index")),
    };
    call.lua.create_string(&matcher.subject[start..end]).map(Value::String)
}

fn captures(
    call: &NativeCall<'_>,
    matcher: &PatternMatcher<'_>,
    span: MatchSpan,
) -> Result<MultiValue> {
    (0..matcher.captures.len().max(1)).map(|index| capture(call, matcher, span, index)).collect()
}

fn gsub(call: &NativeCall<'_>) -> Result<MultiValue> {
    let (subject, pattern) = (call.string(0)?.as_bytes(), call.string(1)?.as_bytes());
    let replacement = match call.value(2) {
        callback @ (Value::Function(_) | Value::Table(_)) => callback,
        _ => Value::String(
            call.string(2).map_err(|_| call.bad_argument(2, "string/function/table expected"))?,
        ),
    };
    let (pattern, is_anchored) = split_anchor(&pattern);
    let count_max = call.integer_or(3, i64::MAX)?.min(if is_anchored { 1 } else { i64::MAX });
    let mut matcher = PatternMatcher::new(&subject, pattern, &call.run.limits);
    let (mut result, mut count, mut copied, mut from) = (Vec::new(), 0, 0, 0);
    while count < count_max
        && let Some(span) = matcher.find(from, is_anchored)?
    {
        call.append(&mut result, &subject[copied..span.0])?;
        match &replacement {
            Value::String(template) => {
                expand(call, &matcher, span, &template.as_bytes(), &mut result)?
            }
            callback => {
                let look_up = || look_up(call, &matcher, span, callback);
                match call.run.limits.while_holding(result.len(), look_up)? {
                    Value::Nil | Value::Boolean(false) => {
                        call.append(&mut result, &subject[span.0..span.1])?;
                    }
                    value => append_value(call, value, &mut result)?,
                }
            }
        }
        (count, copied, from) = (count + 1, span.1, span.1.max(span.0 + 1));
    }
    call.append(&mut result, &subject[copied..])?;
    call.returns((call.lua.create_string(result)?, count))
}

/// Appends a replacement string, in which `%0` to `%9` stand for the match and its captures.
fn expand(
    call: &NativeCall<'_>,
    matcher: &PatternMatcher<'_>,
    span: MatchSpan,
    mut template: &[u8],
    result: &mut Vec<u8>,
) -> Result<()> {
    while let Some(escape) = memchr::memchr(b'%', template) {
        call.append(result, &template[..escape])?;
        match template.get(escape + 1).copied().unwrap_or(0) {
            b'0' => call.append(result, &matcher.subject[span.0..span.1])?,
            digit @ b'1'..=b'9' => {
                append_value(
                    call,
                    capture(call, matcher, span, usize::from(digit - b'1'))?,
                    result,
                )?;
            }
            other => call.append(result, &[other])?,
        }
        template = template.get(escape + 2..).unwrap_or_default();
    }
    call.append(result, template)
}

/// Returns the replacement that a table or a function provides.
fn look_up(
    call: &NativeCall<'_>,
    matcher: &PatternMatcher<'_>,
    span: MatchSpan,
    callback: &Value,
) -> Result<Value> {
    call.run.limits.check()?;
    if let Value::Table(table) = callback {
        return table.get(capture(call, matcher, span, 0)?);
    }
    // a direct call would convert the function's error to a string
    let pcall: Function = call.lua.named_registry_value(RAW_PCALL)?;
    match pcall.call((callback, captures(call, matcher, span)?))? {
        (true, value) => Ok(value),
        (false, error) => Err(throw(call.lua, caught(call.lua, call.run, error)?)),
    }
}

fn append_value(call: &NativeCall<'_>, value: Value, result: &mut Vec<u8>) -> Result<()> {
    let name = type_name(&value);
    let text = call.lua.coerce_string(value)?;
    let text =
        text.ok_or_else(|| Error::runtime(format!("invalid replacement value (a {name})")))?;
    call.append(result, &text.as_bytes())
}
