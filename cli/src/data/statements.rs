//! Reads and parses the statements of `atoll tx` and `atoll batch`.

use std::{fs::File, io, io::Read as _, path::Path};

use clap::{Parser, Subcommand};

use crate::{CliError, CliResult, terminal::reading};

/// The maximum size of the input, far above that of 4 MiB of values in base64.
const INPUT_BYTES_MAX: u64 = 32 << 20;

/// One line of the input, parsed with clap.
#[derive(Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
struct StatementLine<S: Subcommand> {
    #[command(subcommand)]
    statement: S,
}

/// Returns the text of a file or of stdin (`-`), or else that of the `-e` options.
pub fn read(file: Option<&Path>, lines: &[String]) -> CliResult<String> {
    let (name, text) = match file {
        None => return Ok(lines.join("\n")),
        Some(file) if file.as_os_str() == "-" => {
            (Path::new("stdin"), io::read_to_string(io::stdin().take(INPUT_BYTES_MAX + 1)))
        }
        Some(file) => {
            let input = File::open(file).map(|file| file.take(INPUT_BYTES_MAX + 1));
            (file, input.and_then(io::read_to_string))
        }
    };
    let cause = match text {
        Ok(text) if text.len() as u64 <= INPUT_BYTES_MAX => return Ok(text),
        Ok(_) => format!("it has more than {INPUT_BYTES_MAX} bytes; split it"),
        Err(error) => error.to_string(),
    };
    Err(CliError::refused(format!("cannot read {}: {cause}", name.display())))
}

/// Parses each line that is neither blank nor a comment. `hint` describes the valid statements.
pub fn parse<S: Subcommand>(text: &str, hint: &str) -> CliResult<Vec<S>> {
    let lines = text.lines().zip(1..).filter(|(line, _)| {
        let line = line.trim();
        !line.is_empty() && !line.starts_with('#')
    });
    let parse_line = |(line, number): (&str, usize)| {
        let refused =
            |reason: &str| CliError::unchanged(format!("line {number}, `{line}`: {reason}"));
        let arguments = shell_words::split(line).map_err(|_| refused("unterminated quote"))?;
        StatementLine::<S>::try_parse_from(arguments).map(|line| line.statement).map_err(|error| {
            let rendered = error.render().to_string();
            let reason = rendered.lines().take_while(|line| !line.is_empty()).map(str::trim);
            let reason: Vec<&str> = reason.collect();
            refused(reason.join(" ").trim_start_matches("error: ")).hint(hint)
        })
    };
    lines.map(parse_line).collect()
}

/// Decodes the value that a statement writes to `name`.
pub fn decode_value(name: &impl std::fmt::Display, value: &str) -> CliResult<Vec<u8>> {
    reading::decode_line(value.as_bytes()).map_err(|error| {
        CliError::unchanged(format!(
            "the value of `{name}` starts with base64: but is not valid base64: {error}"
        ))
    })
}
