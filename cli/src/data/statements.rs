//! Reads and parses the statements of `atoll tx` and `atoll batch`.

use std::{
    fs::File,
    io,
    io::Read as _,
    path::{Path, PathBuf},
};

use atoll_migrate::files;
use clap::{Args, Parser, Subcommand};
use itertools::Itertools;
use serde::de::IgnoredAny;

use crate::{CliError, CliResult};

/// The maximum size of the input, far above that of 4 MiB of values in base64.
const INPUT_BYTES_MAX: u64 = 32 << 20;

/// One line of the input, parsed with clap.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
struct StatementLine<S: Subcommand> {
    #[command(subcommand)]
    statement: S,
}

/// The arguments that supply the statements.
#[derive(Args)]
pub struct StatementSource {
    /// File with the statements, or - for stdin
    #[arg(required_unless_present = "line", conflicts_with = "line", value_name = "FILE|-")]
    file: Option<PathBuf>,
    /// Statement to execute; may be repeated
    #[arg(short = 'e', long, allow_hyphen_values = true)]
    line: Vec<String>,
}

/// Returns the text of a file or of stdin (`-`), or else that of the `-e` options.
pub fn read(source: &StatementSource) -> CliResult<String> {
    let (name, input): (_, io::Result<files::Input>) = match source.file.as_deref() {
        None => return Ok(source.line.join("\n")),
        Some(file) if file.as_os_str() == "-" => (Path::new("stdin"), Ok(Box::new(io::stdin()))),
        Some(file) => (file, File::open(file).map(|file| Box::new(file) as _)),
    };
    let text =
        input.and_then(|it| io::read_to_string(files::decode(it, None).take(INPUT_BYTES_MAX + 1)));
    let cause = match text {
        Ok(text) if text.contains('\0') => {
            "it has zero bytes; is it UTF-16 without a byte order mark?".into()
        }
        Ok(text) if text.len() as u64 <= INPUT_BYTES_MAX => {
            return Ok(text.replace("\r\n", "\n").replace('\r', "\n"));
        }
        Ok(_) => format!("it has more than {INPUT_BYTES_MAX} bytes; split it"),
        Err(error) => error.to_string(),
    };
    Err(CliError::refused(format!("cannot read {}: {cause}", name.display())))
}

/// Parses each line that is neither blank nor a comment. `hint` describes the valid statements.
pub fn parse<S: Subcommand>(text: &str, hint: &str) -> CliResult<Vec<S>> {
    let lines = text.lines().map(|line| line.trim_start_matches('\u{feff}')).zip(1..).filter(
        |(line, _)| {
            let line = line.trim();
            !line.is_empty() && !line.starts_with('#')
        },
    );
    let parse_line = |(line, number): (&str, usize)| {
        let refused =
            |reason: &str| CliError::unchanged(format!("line {number}, `{line}`: {reason}"));
        let arguments = split(line).map_err(refused)?;
        StatementLine::<S>::try_parse_from(arguments).map(|line| line.statement).map_err(|error| {
            let rendered = error.render().to_string();
            let reason = rendered.lines().take_while(|line| !line.is_empty());
            refused(reason.map(str::trim).join(" ").trim_start_matches("error: ")).hint(hint)
        })
    };
    lines.map(parse_line).collect()
}

/// Splits a line into words as a shell does, except that a word may be a JSON object or array. It
/// refuses the quotes and backslashes that a shell would drop although they are meant as text.
fn split(line: &str) -> Result<Vec<String>, &'static str> {
    let mut escaped = String::new();
    let mut rest = line;
    let mut quote = None;
    let mut previous = ' ';
    while let Some(first) = rest.chars().next() {
        let next = rest[first.len_utf8()..].chars().next().unwrap_or(' ');
        let mut length = first.len_utf8();
        match (quote, first) {
            (None, '#') if previous.is_whitespace() => break,
            (None, '{' | '[')
                if previous.is_whitespace()
                    && let Some(json) = leading_json(rest) =>
            {
                escaped += &shell_words::quote(json);
                rest = &rest[json.len()..];
                previous = '\'';
                continue;
            }
            (None, '"' | '\'') if "{[,:".contains(previous) && escaped.contains(['{', '[']) => {
                return Err("the value is not valid JSON; to store it anyway, put it in '…'");
            }
            (None, '"' | '\'')
                if previous == first || (previous.is_alphanumeric() && next.is_alphanumeric()) =>
            {
                return Err("a quote within a word would be lost; put the word in other quotes");
            }
            (None, '\\') if next.is_alphanumeric() => {
                return Err("a backslash within a word would be lost; put the word in '…'");
            }
            (None | Some('"'), '\\') => length = (1 + next.len_utf8()).min(rest.len()),
            (None, '"' | '\'') => quote = Some(first),
            (Some(opening), _) if first == opening => quote = None,
            _ => {}
        }
        escaped += &rest[..length];
        rest = &rest[length..];
        previous = first;
    }
    shell_words::split(&escaped).map_err(|_| "unterminated quote")
}

/// Returns the JSON value at the start of a text, if white space or nothing follows it.
fn leading_json(text: &str) -> Option<&str> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    let (json, rest) = text.split_at(values.byte_offset());
    rest.chars().next().is_none_or(char::is_whitespace).then_some(json)
}

/// Decodes the value that a statement writes to `name`.
pub fn decode_value(name: &impl std::fmt::Display, value: &str) -> CliResult<Vec<u8>> {
    atoll_output::text::decode_line(name, value.as_bytes()).map_err(CliError::unchanged)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_keeps_its_quotes_and_spaces_and_shell_quotes_keep_their_meaning() {
        for (value, expected) in [
            (r#"{"status":"open"}"#, r#"{"status":"open"}"#),
            (r#"{"a": ["it's", "b \" #c"]}"#, r#"{"a": ["it's", "b \" #c"]}"#),
            (r#"'{"a": 1}'"#, r#"{"a": 1}"#),
            (r#"{\"a\":1}"#, r#"{"a":1}"#),
            (r#""a [1] b""#, "a [1] b"),
            (r"'it'\''s'", "it's"),
            ("{user}:1", "{user}:1"),
        ] {
            let words = split(&format!("put k {value} --ttl '5s' # it's a comment"));
            assert_eq!(words.expect(value), ["put", "k", expected, "--ttl", "5s"]);
        }
    }

    #[test]
    fn quotes_and_backslashes_that_would_be_lost_are_refused() {
        for value in [r#"{"a":1,}"#, r#"{a:"b"}"#, "O'Brien's", r"C:\temp", "{'a':'b'}", "'it''s'"]
        {
            assert!(split(&format!("put k {value}")).is_err(), "{value}");
        }
    }
}
