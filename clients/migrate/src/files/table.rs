//! Splits CSV and TSV into records.
//!
//! It uses the parser of the `csv` crate directly, because that crate's reader holds a record of
//! any size and accepts a quote that is never closed.

use std::{
    borrow::Cow,
    io::{self, BufRead as _, BufReader},
};

use csv_core::{ReadFieldResult, Reader, ReaderBuilder};

use super::{BoundedText, Cell, Fields, Input, RawRecord, RecordSource, malformed};

/// The number of rows among which the header must be.
const HEADER_ROWS_MAX: usize = 20;

/// The conventions of a table.
#[derive(Clone, Debug)]
pub struct Dialect {
    /// The byte between two cells.
    pub delimiter: u8,
    /// The meaning of special characters.
    pub escapes: Escapes,
    /// The names of the columns, if the file has no header.
    pub columns: Vec<String>,
}

/// The way in which a table writes special characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Escapes {
    /// A cell may be in quotes, within which a quote is doubled (RFC 4180).
    Quotes,
    /// A quote is an ordinary character.
    None,
    /// The backslashes of Cassandra's `cqlsh`.
    Cqlsh,
    /// The cells of [`plain`](crate::plain).
    Atoll,
}

pub(super) struct TableReader {
    rows: RowReader,
    /// The names of the columns. An unnamed one is empty.
    header: Vec<String>,
    /// The text of the header, which concatenated files repeat.
    header_text: Vec<u8>,
    /// True if the header has spaces around its delimiters, so that the cells do too.
    is_padded: bool,
}

/// Reads one row at a time.
struct RowReader {
    input: BufReader<Input>,
    parser: Reader,
    escapes: Escapes,
    /// The number of the line that the next byte is on, and whether the last byte was a CR.
    next_line: u64,
    follows_cr: bool,
    line: u64,
    text: BoundedText,
    /// The contents of all cells, and the end of each.
    cells: BoundedText,
    ends: Vec<usize>,
    has_stray_quote: bool,
}

impl TableReader {
    /// Reads up to the header, which is the first row that has all `required` names. A column takes
    /// the case of its name from those, or from the other `spellings`.
    pub(super) fn open(
        input: BufReader<Input>,
        dialect: &Dialect,
        required: &[&str],
        spellings: &[&str],
    ) -> io::Result<TableReader> {
        let mut table = TableReader {
            rows: RowReader::new(input, dialect),
            header: dialect.columns.clone(),
            header_text: Vec::new(),
            is_padded: false,
        };
        let lacking = |header: &[String]| {
            let is_named = |name: &str| header.iter().any(|it| same_name(it, name));
            required.iter().copied().find(|name| !is_named(name))
        };
        let mut closest = None;
        for _ in 0..HEADER_ROWS_MAX {
            if !dialect.columns.is_empty() || !table.rows.advance()? {
                break;
            }
            let cells = match table.rows.cells() {
                Ok(cells) => cells,
                Err(cause) if closest.is_none() => return Err(malformed(table.rows.line, cause)),
                Err(_) => continue,
            };
            let names = Vec::from_iter(cells.iter().map(|cell| cell.trim().to_owned()));
            if lacking(&names).is_none() {
                table.is_padded = cells.iter().skip(1).any(|cell| cell.starts_with(' '));
                table.header_text = table.rows.row_text().to_vec();
                closest = Some(names);
                break;
            }
            closest = closest.filter(|it: &Vec<String>| it.len() >= names.len()).or(Some(names));
        }
        table.header = closest.unwrap_or(table.header);
        if let Some(name) = lacking(&table.header) {
            return Err(io::Error::new(io::ErrorKind::InvalidData, no_column(name, &table.header)));
        }
        for spelling in spellings.iter().chain(required) {
            if !table.header.iter().any(|name| name == spelling)
                && let Some(name) = table.header.iter_mut().find(|it| same_name(it, spelling))
            {
                *name = (*spelling).to_owned();
            }
        }
        let mut named = Vec::from_iter(table.header.iter().filter(|name| !name.is_empty()));
        named.sort_unstable();
        match named.array_windows().find(|[name, next]| name == next) {
            Some([name, _]) => {
                Err(malformed(table.rows.line, format!("two columns are named `{name}`")))
            }
            None => Ok(table),
        }
    }

    fn fields(&self) -> Result<Fields<'_>, String> {
        let mut cells = self.rows.cells()?;
        let named = self.header.iter().rposition(|name| !name.is_empty()).map_or(0, |at| at + 1);
        while cells.len() > named && cells.last().is_some_and(|cell| cell.is_empty()) {
            cells.pop();
        }
        if !(named..=self.header.len()).contains(&cells.len()) {
            return Err(format!(
                "the row has {} cells, but there are {named} columns",
                cells.len()
            ));
        }
        let mut fields = Vec::with_capacity(cells.len());
        for (number, (name, cell)) in (1..).zip(self.header.iter().zip(cells)) {
            let name: Cow<str> = match name.as_str() {
                "" if cell.is_empty() => continue,
                "" => format!("column{number}").into(),
                name => name.into(),
            };
            let cell = if self.is_padded { cell.trim() } else { cell };
            let cell = match self.rows.escapes {
                Escapes::Quotes | Escapes::None => Cell::Text(cell.into()),
                Escapes::Cqlsh => Cell::Text(unescape_cqlsh(cell)),
                Escapes::Atoll => crate::plain::decode_cell(cell)?,
            };
            fields.push((name, cell));
        }
        if self.rows.escapes == Escapes::Atoll {
            crate::plain::check_columns(&fields)?;
        }
        Ok(fields)
    }
}

impl RecordSource for TableReader {
    fn next(&mut self) -> io::Result<Option<RawRecord<'_>>> {
        while self.rows.advance()? {
            if self.header.len() == 1
                || self.rows.row_text() != self.header_text
                || self.header_text.is_empty()
            {
                let text = self.rows.row_text();
                return Ok(Some(RawRecord { line: self.rows.line, text, fields: self.fields() }));
            }
        }
        Ok(None)
    }
}

/// Returns true if a cell begins with a quote, but is not a text in quotes with its own doubled.
fn is_misquoted(cell: &[u8]) -> bool {
    match cell {
        [b'"', text @ .., b'"'] => {
            text.chunk_by(u8::eq).any(|run| run[0] == b'"' && run.len() % 2 == 1)
        }
        _ => cell.trim_ascii_start().starts_with(b"\""),
    }
}

fn same_name(a: &str, b: &str) -> bool {
    a.to_lowercase() == b.to_lowercase()
}

fn no_column(name: &str, header: &[String]) -> String {
    let row = String::from_iter(header.join(", ").chars().take(300));
    let mut other = [(';', "';'"), ('\t', "tab"), ('|', "'|'"), (',', ",")]
        .into_iter()
        .filter(|(it, _)| header.iter().any(|name| name.contains(*it)));
    let advice = match other.next() {
        _ if header.is_empty() => return "the input is empty; expected a header".into(),
        Some((_, delimiter)) => {
            format!("if that separates the cells, pass --delimiter {delimiter}")
        }
        None => "if the file has no header, name its columns with --columns".into(),
    };
    format!(
        "no column is named `{name}`; the header seems to be `{}`; {advice}",
        row.escape_debug()
    )
}

/// Reverses the escapes with which `cqlsh` formats text.
fn unescape_cqlsh(cell: &str) -> Cow<'_, str> {
    if !cell.contains('\\') {
        return cell.into();
    }
    let mut text = String::new();
    let mut rest = cell;
    while let Some((before, escape)) = rest.split_once('\\') {
        let code = || u8::from_str_radix(escape.strip_prefix('x')?.get(..2)?, 16).ok();
        let (character, length) = match escape.chars().next() {
            Some('n') => ('\n', 1),
            Some('r') => ('\r', 1),
            Some('t') => ('\t', 1),
            Some('\\') => ('\\', 1),
            _ => code().map_or(('\\', 0), |code| (code.into(), 3)),
        };
        text.extend(before.chars().chain([character]));
        rest = &escape[length..];
    }
    (text + rest).into()
}

impl RowReader {
    fn new(input: BufReader<Input>, Dialect { delimiter, escapes, .. }: &Dialect) -> RowReader {
        let mut parser = ReaderBuilder::new();
        RowReader {
            input,
            parser: parser.delimiter(*delimiter).quoting(*escapes != Escapes::None).build(),
            escapes: *escapes,
            next_line: 1,
            follows_cr: false,
            line: 0,
            text: BoundedText::default(),
            cells: BoundedText::default(),
            ends: Vec::new(),
            has_stray_quote: false,
        }
    }

    /// Reads the next row that has any content. Returns false at the end.
    fn advance(&mut self) -> io::Result<bool> {
        while self.read_row()? {
            if self.text.is_too_long || !self.cells.bytes.trim_ascii().is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn read_row(&mut self) -> io::Result<bool> {
        self.text.clear();
        self.cells.clear();
        self.ends.clear();
        self.line = 0;
        self.has_stray_quote = false;
        let mut output = [0; 1024];
        let mut cell_start = 0;
        loop {
            let input = self.input.fill_buf()?;
            let (result, read, written) = self.parser.read_field(input, &mut output);
            let mut consumed = &input[..read];
            for &byte in &input[..read] {
                let is_line_end = matches!(byte, b'\r' | b'\n');
                match self.line {
                    0 if is_line_end => consumed = &consumed[1..],
                    0 => self.line = self.next_line,
                    _ => {}
                }
                self.next_line += u64::from(is_line_end && !(self.follows_cr && byte == b'\n'));
                self.follows_cr = byte == b'\r';
            }
            self.text.push(consumed);
            self.cells.push(&output[..written]);
            self.input.consume(read);
            match result {
                ReadFieldResult::End => return Ok(false),
                ReadFieldResult::Field { record_end } => {
                    if !self.text.is_too_long {
                        // Only the last cell of the input lacks a delimiter or a line end.
                        let end = self.text.bytes.len() - usize::from(read > 0);
                        let raw = &self.text.bytes[cell_start..end];
                        self.has_stray_quote |= self.escapes != Escapes::None && is_misquoted(raw);
                        cell_start = self.text.bytes.len();
                        self.ends.push(self.cells.bytes.len());
                    }
                    if record_end {
                        return Ok(true);
                    }
                }
                ReadFieldResult::InputEmpty | ReadFieldResult::OutputFull => {}
            }
        }
    }

    /// Returns the text of the row without its line end.
    fn row_text(&self) -> &[u8] {
        let text = self.text.bytes.trim_prefix("\u{feff}".as_bytes());
        text.strip_suffix(b"\n").or(text.strip_suffix(b"\r")).unwrap_or(text)
    }

    fn cells(&self) -> Result<Vec<&str>, String> {
        self.text.as_str()?;
        if self.has_stray_quote {
            let last = self.next_line - u64::from(self.row_text().len() < self.text.bytes.len());
            return Err(format!(
                "quotes must enclose a whole cell and be doubled within it; the row ends on line \
                 {last}; if quotes are ordinary characters, pass --no-quotes"
            ));
        }
        let content = self.cells.as_str()?;
        let mut start = 0;
        Ok(self
            .ends
            .iter()
            .map(|end| &content[std::mem::replace(&mut start, *end)..*end])
            .collect())
    }
}
