//! The output formats: tables for people, and JSON and plain lines for scripts.
//!
//! A command provides its result for all three formats in one call: a document ([`object!`])
//! together with either a short message ([`print_result`]) or a [`table`] of rows ([`cells!`]).

use std::fmt::Display;

use clap::ValueEnum;
use comfy_table::{Cell, Color, ContentArrangement, Table, presets};
use serde::Serialize;

use crate::stdio::sanitize;

pub use atoll_output::{object, unless_empty};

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

/// Prints a short result: `document` as JSON, `plain` for scripts or `summary` for people.
pub fn print_result(
    format: OutputFormat,
    document: &impl Serialize,
    plain: impl Display,
    summary: impl Display,
) {
    match format {
        OutputFormat::Json => json(document),
        OutputFormat::Plain => println!("{plain}"),
        OutputFormat::Table => println!("{summary}"),
    }
}

/// Prints a tabular result. `footer` follows the table and may be empty.
pub fn table(
    format: OutputFormat,
    document: &impl Serialize,
    headings: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
    footer: &str,
) {
    if format == OutputFormat::Json {
        return json(document);
    }
    self::rows(format, headings, &rows.into_iter().collect::<Vec<_>>());
    if format == OutputFormat::Table && !footer.is_empty() {
        println!("{footer}");
    }
}

/// Builds a table row from the `Display` output of each cell.
#[macro_export]
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub use cells;

/// Prints a warning to stderr.
pub fn warn(message: impl Display) {
    eprintln!("\x1b[33mwarning\x1b[0m: {message}");
}

/// Prints a JSON document to stdout.
pub fn json(document: &impl Serialize) {
    print!("{}", json_text(document));
}

/// Serializes a JSON document, with a trailing newline.
pub fn json_text(document: &impl Serialize) -> String {
    atoll_output::pretty(document) + "\n"
}

/// The text of a table cell and its color on a terminal.
#[derive(Debug, PartialEq, Eq)]
pub struct ColoredCell {
    text: String,
    color: Option<Color>,
}

impl ColoredCell {
    /// Creates a cell with an optional color.
    pub fn new(text: String, color: Option<Color>) -> Self {
        ColoredCell { text, color }
    }
}

impl From<String> for ColoredCell {
    fn from(text: String) -> Self {
        ColoredCell::new(text, None)
    }
}

impl From<&str> for ColoredCell {
    fn from(text: &str) -> Self {
        ColoredCell::new(text.into(), None)
    }
}

/// Columns are aligned only if no cell exceeds this size.
const CELL_BYTES_MAX: usize = 16 << 10;

/// Prints a JSON document on one line, for streamed output.
pub fn json_line(document: &impl Serialize) {
    println!("{}", atoll_output::compact(document));
}

/// Prints rows as a table with these headings, or as plain lines.
pub fn rows(format: OutputFormat, headings: &[&str], rows: &[Vec<String>]) {
    let to_cells = |row: &Vec<String>| row.iter().map(|text| text.as_str().into()).collect();
    print!("{}", render_colored(format, headings, rows.iter().map(to_cells).collect()));
}

/// Renders rows with color codes, which the print macros strip if the output is not a terminal.
pub fn render_colored(
    format: OutputFormat,
    headings: &[&str],
    rows: Vec<Vec<ColoredCell>>,
) -> String {
    match format {
        OutputFormat::Plain | OutputFormat::Json => {
            let line = |row: Vec<ColoredCell>| {
                let cell =
                    |table_cell: ColoredCell| sanitize(&table_cell.text).replace(['\n', '\t'], " ");
                row.into_iter().map(cell).collect::<Vec<_>>().join("\t") + "\n"
            };
            rows.into_iter().map(line).collect()
        }
        // measuring a megabyte takes a second, and such a column could not be displayed anyway
        OutputFormat::Table
            if rows.iter().flatten().any(|table_cell| table_cell.text.len() > CELL_BYTES_MAX) =>
        {
            let line = |row: Vec<ColoredCell>| {
                let cells: Vec<_> =
                    row.iter().map(|table_cell| sanitize(&table_cell.text)).collect();
                cells.join("  ") + "\n"
            };
            headings.join("  ") + "\n" + &rows.into_iter().map(line).collect::<String>()
        }
        OutputFormat::Table => {
            let mut table = Table::new();
            table
                .load_preset(presets::NOTHING)
                .set_content_arrangement(ContentArrangement::Disabled)
                .enforce_styling()
                .set_header(headings);
            for row in rows {
                table.add_row(row.into_iter().map(|table_cell| match table_cell.color {
                    Some(color) => Cell::new(sanitize(&table_cell.text)).fg(color),
                    None => Cell::new(sanitize(&table_cell.text)),
                }));
            }
            for column in table.column_iter_mut() {
                column.set_padding((0, 2));
            }
            table.trim_fmt() + "\n"
        }
    }
}
