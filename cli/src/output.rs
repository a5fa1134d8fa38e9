//! The three ways to print: a table for people, JSON and plain lines for programs.
//!
//! A command says its answer once, in all three forms: as a document ([`object!`]) with its [`answer`] in a few words, or with a
//! [`table`] of rows ([`cells!`]).

use std::fmt::Display;

use clap::ValueEnum;
use comfy_table::{Cell, Color, ContentArrangement, Table, presets};
use serde::Serialize;

use crate::stdio::visible;

pub use atoll_output::{object, unless_empty};

/// How to print.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Aligned, with headings.
    #[default]
    Table,
    /// One JSON document with a `schema` field.
    Json,
    /// Tab-separated, without headings.
    Plain,
}

/// An answer in a few words: `plain` for programs that read lines, `said` to people.
pub fn answer(format: Format, document: &impl Serialize, plain: impl Display, said: impl Display) {
    match format {
        Format::Json => json(document),
        Format::Plain => println!("{plain}"),
        Format::Table => println!("{said}"),
    }
}

/// An answer that is a table. What people are told `beneath` it may be nothing.
pub fn table(
    format: Format,
    document: &impl Serialize,
    headings: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
    beneath: &str,
) {
    if format == Format::Json {
        return json(document);
    }
    self::rows(format, headings, &rows.into_iter().collect::<Vec<_>>());
    if format == Format::Table && !beneath.is_empty() {
        println!("{beneath}");
    }
}

/// A row of a table: each cell as it is displayed.
#[macro_export]
macro_rules! cells {
    ($($cell:expr),* $(,)?) => { vec![$($cell.to_string()),*] };
}
pub use cells;

/// Something that is not wrong yet, on stderr.
pub fn warn(what: impl Display) {
    eprintln!("\x1b[33mwarning\x1b[0m: {what}");
}

/// One JSON document on stdout.
pub fn json(document: &impl Serialize) {
    print!("{}", json_text(document));
}

/// The same as text.
pub fn json_text(document: &impl Serialize) -> String {
    atoll_output::pretty(document) + "\n"
}

/// What stands in a cell, and in which colour a terminal shows it.
#[derive(Debug, PartialEq, Eq)]
pub struct Shown {
    text: String,
    colour: Option<Color>,
}

impl Shown {
    /// With a colour, or as everything else.
    pub fn of(text: String, colour: Option<Color>) -> Self {
        Shown { text, colour }
    }
}

impl From<String> for Shown {
    fn from(text: String) -> Self {
        Shown::of(text, None)
    }
}

impl From<&str> for Shown {
    fn from(text: &str) -> Self {
        Shown::of(text.into(), None)
    }
}

/// Columns are aligned if no cell is longer.
const CELL_BYTES_MAX: usize = 16 << 10;

/// One JSON document on a line of its own: for what comes bit by bit.
pub fn json_line(document: &impl Serialize) {
    println!("{}", atoll_output::compact(document));
}

/// Rows as a table with these headings, or as plain lines.
pub fn rows(format: Format, headings: &[&str], rows: &[Vec<String>]) {
    let shown = |row: &Vec<String>| row.iter().map(|text| text.as_str().into()).collect();
    print!("{}", coloured(format, headings, rows.iter().map(shown).collect()));
}

/// The same as text, with colours. Whoever prints it strips them where nobody can see them.
pub fn coloured(format: Format, headings: &[&str], rows: Vec<Vec<Shown>>) -> String {
    match format {
        Format::Plain | Format::Json => {
            let line = |row: Vec<Shown>| {
                let cell = |shown: Shown| visible(&shown.text).replace(['\n', '\t'], " ");
                row.into_iter().map(cell).collect::<Vec<_>>().join("\t") + "\n"
            };
            rows.into_iter().map(line).collect()
        }
        // to measure a megabyte takes a second, and no column is as wide
        Format::Table if rows.iter().flatten().any(|shown| shown.text.len() > CELL_BYTES_MAX) => {
            let line = |row: Vec<Shown>| {
                let cells: Vec<_> = row.iter().map(|shown| visible(&shown.text)).collect();
                cells.join("  ") + "\n"
            };
            headings.join("  ") + "\n" + &rows.into_iter().map(line).collect::<String>()
        }
        Format::Table => {
            let mut table = Table::new();
            table
                .load_preset(presets::NOTHING)
                .set_content_arrangement(ContentArrangement::Disabled)
                .enforce_styling()
                .set_header(headings);
            for row in rows {
                table.add_row(row.into_iter().map(|shown| match shown.colour {
                    Some(colour) => Cell::new(visible(&shown.text)).fg(colour),
                    None => Cell::new(visible(&shown.text)),
                }));
            }
            for column in table.column_iter_mut() {
                column.set_padding((0, 2));
            }
            table.trim_fmt() + "\n"
        }
    }
}
