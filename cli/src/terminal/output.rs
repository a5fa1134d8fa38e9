//! The output formats: tables for people, and JSON and plain lines for scripts.
//!
//! A command returns a [`Report`](crate::Report) that has all three: a document ([`object!`]) with
//! a short message or rows ([`cells!`]). The functions here print the parts of streamed output.

use std::{
    fmt::Display,
    time::{Duration, UNIX_EPOCH},
};

use atoll_output::text::{plain_cell, sanitize};
pub use atoll_output::{
    format::{counted, strings},
    object, unless_empty,
};
use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
use itertools::Itertools;
use serde::Serialize;

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum OutputFormat {
    /// Aligned columns with headings.
    #[default]
    Table,
    /// One JSON document with a `schema` field.
    Json,
    /// Tab-separated, without headings.
    Plain,
}

/// Builds a table row from the `Display` output of each cell.
#[macro_export]
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub use cells;

/// Prints a warning to stderr.
pub fn warn(message: impl Display) {
    eprintln!("{}", warning(message));
}

/// Formats a warning.
pub fn warning(message: impl Display) -> String {
    format!("\x1b[33mwarning\x1b[0m: {message}")
}

/// Formats a line that accompanies a result, so that it stands out less.
pub fn dim(line: impl Display) -> String {
    format!("\x1b[2m{line}\x1b[0m")
}

/// Formats items as a comma-separated list.
pub fn list(items: impl IntoIterator<Item = impl ToString>) -> String {
    strings(items).join(", ")
}

/// Formats a time in milliseconds since 1970 in whole seconds, at most the end of the year 9999.
pub fn timestamp(ms: u64) -> String {
    let at = UNIX_EPOCH + Duration::from_millis(ms.min(253_402_300_799_000));
    humantime::format_rfc3339_seconds(at).to_string()
}

/// Prints a JSON document to stdout.
pub fn json(document: &impl Serialize) {
    print!("{}", json_text(document));
}

/// Serializes a JSON document, with a trailing newline.
pub fn json_text(document: &impl Serialize) -> String {
    atoll_output::pretty(document) + "\n"
}

/// Columns are aligned only if no cell exceeds this size.
const CELL_BYTES_MAX: usize = 16 << 10;

/// Prints a JSON document on one line, for streamed output.
pub fn json_line(document: &impl Serialize) {
    println!("{}", atoll_output::compact(document));
}

/// Prints rows as a table with these headings, or as plain lines.
pub fn rows(format: OutputFormat, headings: &[&str], rows: &[Vec<String>]) {
    print!("{}", render(format, headings, rows));
}

/// Prints further rows of a long table, without the headings if earlier rows have had them.
pub fn more_rows(format: OutputFormat, headings: &[&str], rows: &[Vec<String>], is_first: bool) {
    let text = render(format, headings, rows);
    let body = text.split_once('\n').filter(|_| format == OutputFormat::Table && !is_first);
    print!("{}", body.map_or(&text[..], |(_, body)| body));
}

/// Renders rows as a table with these headings, or as plain lines.
pub fn render(format: OutputFormat, headings: &[&str], rows: &[Vec<String>]) -> String {
    let line = |row: &Vec<String>, separator| {
        let cell = |text: &String| match format {
            OutputFormat::Table => sanitize(text).into_owned(),
            OutputFormat::Plain | OutputFormat::Json => plain_cell(text),
        };
        row.iter().map(cell).join(separator) + "\n"
    };
    if format != OutputFormat::Table {
        return rows.iter().map(|row| line(row, "\t")).collect();
    }
    // Measuring a megabyte takes a second, and such a column could not be displayed anyway.
    if rows.iter().flatten().any(|text| text.len() > CELL_BYTES_MAX) {
        return headings.join("  ")
            + "\n"
            + &rows.iter().map(|row| line(row, "  ")).collect::<String>();
    }
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(headings);
    for row in rows {
        table.add_row(row.iter().map(|text| sanitize(text)));
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, 2));
    }
    table.trim_fmt() + "\n"
}

/// Creates a progress bar on stderr, whose length is not known yet.
pub fn progress_bar(template: &str) -> ProgressBar {
    ProgressBar::new(0).with_style(ProgressStyle::with_template(template).expect("valid template"))
}

/// Sets the length and the position of a progress bar.
pub fn show_progress(bar: &ProgressBar, done: u64, total: u64) {
    bar.set_length(total);
    bar.set_position(done);
}
