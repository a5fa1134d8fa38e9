//! Text that is safe to show on a terminal, and the encoding of values in lines.
//!
//! These functions visit every byte of the output. They are here, and are not generic, because the
//! crate of the CLI is not optimized.

use std::{borrow::Cow, fmt::Display};

use data_encoding::BASE64;

/// Returns true if a terminal interprets the character instead of displaying it. This includes the
/// bidirectional overrides, which can be used to disguise text.
pub fn is_terminal_control(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Escapes all control characters in untrusted text, except newlines and tabs.
pub fn sanitize(text: &str) -> Cow<'_, str> {
    escaped(text, |_| 0)
}

/// Like [`sanitize`], but keeps colors and the sequence that redraws a progress line. The text is
/// borrowed only if it has none of them.
pub fn sanitize_styled(text: &str) -> Cow<'_, str> {
    escaped(text, style_length)
}

/// Like [`sanitize`], and replaces newlines and tabs with spaces.
pub fn plain_cell(text: &str) -> String {
    sanitize(text).replace(['\n', '\t'], " ")
}

/// Returns the bytes as text if a terminal can show them without escapes.
pub fn as_printable(bytes: &[u8]) -> Option<&str> {
    str::from_utf8(bytes).ok().filter(|text| text.chars().all(is_safe))
}

fn is_safe(c: char) -> bool {
    matches!(c, '\n' | '\t') || !is_terminal_control(c)
}

/// Escapes control characters. `kept_length` returns the length of a leading sequence to keep.
fn escaped(text: &str, kept_length: fn(&str) -> usize) -> Cow<'_, str> {
    if text.chars().all(is_safe) {
        return text.into();
    }
    let mut safe = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(c) = rest.chars().next() {
        let length = kept_length(rest);
        let (head, tail) = rest.split_at(length.max(c.len_utf8()));
        if length > 0 || is_safe(c) {
            safe.push_str(head);
        } else {
            safe.extend(c.escape_default());
        }
        rest = tail;
    }
    safe.into()
}

/// Returns the length of the color or line redraw sequence at the start of `text`, or 0 if there is
/// none.
fn style_length(text: &str) -> usize {
    const REDRAW_LINE: &str = "\r\x1b[2K";
    if text.starts_with(REDRAW_LINE) {
        return REDRAW_LINE.len();
    }
    let Some(codes) = text.strip_prefix("\x1b[") else { return 0 };
    match codes.find(|c: char| !c.is_ascii_digit() && c != ';') {
        Some(end) if codes[end..].starts_with('m') => "\x1b[".len() + end + "m".len(),
        _ => 0,
    }
}

/// Formats a value for display: unchanged if it is printable text, otherwise in base64.
pub fn display_value(value: &[u8]) -> String {
    match as_printable(value) {
        Some(text) => text.into(),
        None => format!("{BASE64_PREFIX}{}", BASE64.encode(value)),
    }
}

/// Encodes a value for line-based output. The result contains no newline or tab, and starts with
/// `base64:` only if it is base64.
pub fn encode_line(value: &[u8]) -> String {
    match str::from_utf8(value) {
        Ok(text)
            if !text.contains(is_terminal_control)
                && !text.starts_with(BASE64_PREFIX)
                && unquote_cell(value).is_none() =>
        {
            text.into()
        }
        _ => format!("{BASE64_PREFIX}{}", BASE64.encode(value)),
    }
}

/// Decodes a value produced by [`encode_line`]. An error names `key` as its destination.
///
/// # Errors
/// Fails if the line starts with `base64:` but is not valid base64.
pub fn decode_line(key: &dyn Display, line: &[u8]) -> Result<Vec<u8>, String> {
    match line.strip_prefix(BASE64_PREFIX.as_bytes()) {
        Some(text) => BASE64.decode(text).map_err(|error| {
            format!("the value of `{key}` starts with base64: but is not valid base64: {error}")
        }),
        None => Ok(line.to_vec()),
    }
}

/// Returns the content of a cell that a spreadsheet has quoted because it contains quotes. No JSON
/// string has this form.
pub fn unquote_cell(cell: &[u8]) -> Option<Vec<u8>> {
    let inner = str::from_utf8(cell).ok()?.strip_circumfix('"', '"')?;
    let is_quoted = inner.contains('"') && !inner.replace("\"\"", "").contains('"');
    is_quoted.then(|| inner.replace("\"\"", "\"").into())
}

/// Returns the position of the last tab in a line.
pub fn last_tab(line: &[u8]) -> Option<usize> {
    line.iter().rposition(|byte| *byte == b'\t')
}

/// The prefix of a base64-encoded value.
const BASE64_PREFIX: &str = "base64:";

#[cfg(test)]
mod tests {
    use super::*;

    /// `mput -` must read back the exact bytes that `mget -o plain` prints.
    #[test]
    fn line_encoding_round_trips_without_control_characters() {
        let values: [&[u8]; 7] = [
            b"",
            b"plain",
            "\u{e4}\u{1f30d}".as_bytes(),
            b"a\tb\n",
            b"\x1b[2J",
            b"\xff\0",
            b"base64:aGk=",
        ];
        for value in values {
            let line = encode_line(value);
            assert!(!line.contains(is_terminal_control), "{line:?}");
            assert_eq!(decode_line(&"k", line.as_bytes()).as_deref(), Ok(value), "{line:?}");
        }
        assert!(decode_line(&"k", b"base64:a").is_err());
    }

    #[test]
    fn terminal_control_sequences_are_escaped() {
        let check = |text: &str, trusted: &str, untrusted: &str| {
            assert_eq!(sanitize_styled(text), trusted);
            assert_eq!(sanitize(text), untrusted);
        };
        check("grün\ta\nb", "grün\ta\nb", "grün\ta\nb");
        check("\x1b[1;31mred\x1b[0m", "\x1b[1;31mred\x1b[0m", "\\u{1b}[1;31mred\\u{1b}[0m");
        check("\r\x1b[2K5 of 6", "\r\x1b[2K5 of 6", "\\r\\u{1b}[2K5 of 6");
        for text in
            ["\x1b[2J", "\x1b]0;title\x07", "\x1b[", "\x1b[1;", "a\rb", "\u{9b}2J", "\u{202e}"]
        {
            let output = sanitize_styled(text);
            assert!(!output.chars().any(is_terminal_control), "{output:?}");
            assert_eq!(sanitize(text), output);
        }
    }
}
