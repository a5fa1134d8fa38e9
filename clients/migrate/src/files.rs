//! Reads the records of CSV and JSON files as entries of a bucket.
//!
//! A `RecordSource` splits the text into records with named fields, and a [`Mapping`] turns each
//! record into entries. A bad record is rejected alone; only a fault that affects the records after
//! it ends the input.

mod cell;
mod dynamodb;
mod json;
mod mapping;
mod seen;
mod table;

use std::{
    borrow::Cow,
    io::{self, BufRead, BufReader, Read},
};

use atoll_client::{bucket::Definition, row_key};
use bytes::Bytes;
pub use cell::FieldType;
pub(crate) use cell::{Cell, quoted};
pub use encoding_rs::Encoding;
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::bufread::MultiGzDecoder;
pub(crate) use json::minified;
pub use mapping::Mapping;
use seen::SeenKeys;
pub use table::{Dialect, Escapes};

use crate::Wanted;

/// The maximum size of a record in a file: a value of 1 MiB in any notation.
const RECORD_BYTES_MAX: usize = 4 << 20;

const BUFFER_BYTES: usize = 64 << 10;

/// A stream that can be moved to the thread that parses it.
pub type Input = Box<dyn Read + Send>;

/// The syntax of a file.
#[derive(Clone, Debug)]
pub enum Syntax {
    /// CSV or TSV.
    Table(Dialect),
    /// JSON Lines or a JSON array.
    Json,
    /// JSON Lines with the typed items of DynamoDB.
    Dynamodb,
}

/// The fields of a record, by name.
pub(crate) type Fields<'a> = Vec<(Cow<'a, str>, Cell<'a>)>;

/// A record as it is in the file.
struct RawRecord<'a> {
    line: u64,
    /// Empty if the record exceeds [`RECORD_BYTES_MAX`].
    text: &'a [u8],
    fields: Result<Fields<'a>, String>,
}

trait RecordSource: Send {
    /// Returns the next record, or `None` at the end.
    fn next(&mut self) -> io::Result<Option<RawRecord<'_>>>;
}

/// A record and its entries.
pub struct Record {
    /// The line on which the record begins.
    pub line: u64,
    /// The text of the record, unless it is too long.
    pub text: Bytes,
    /// The entries, or the reason why the record is rejected.
    pub entries: Result<Vec<Wanted>, String>,
}

/// Reads the records of one or more files.
pub struct RecordReader {
    syntax: Syntax,
    mapping: Mapping,
    bucket: Definition,
    source: Option<Box<dyn RecordSource>>,
    /// `None` if a key may be repeated.
    seen: Option<SeenKeys>,
    /// The fields that the mapping names and that no record has had; `None` before the first one.
    absent: Option<Vec<String>>,
}

/// Returns the text of a stream in UTF-8. The stream may be compressed with gzip. A byte order mark
/// selects the encoding, and otherwise `encoding` does; without either, the bytes are unchanged.
pub fn decode(input: Input, encoding: Option<&'static Encoding>) -> Input {
    let input = MaybeGzip { unread: Some(BufReader::new(input)), plain: Box::new(io::empty()) };
    let mut decoder = DecodeReaderBytesBuilder::new();
    decoder.encoding(encoding).bom_override(true).utf8_passthru(true).strip_bom(true);
    Box::new(decoder.build(input))
}

/// Decompresses a stream if it begins like gzip. Creating it does not wait for the stream.
struct MaybeGzip {
    unread: Option<BufReader<Input>>,
    plain: Input,
}

impl Read for MaybeGzip {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some(mut input) = self.unread.take() {
            self.plain = match input.fill_buf()? {
                [0x1f, 0x8b, ..] => Box::new(MultiGzDecoder::new(input)),
                _ => Box::new(input),
            };
        }
        self.plain.read(buffer)
    }
}

impl RecordReader {
    /// Creates a reader. Unless `allows_repeats`, it rejects a record with the key of an earlier
    /// one.
    ///
    /// # Errors
    /// The mapping does not fit the bucket.
    pub fn new(
        syntax: Syntax,
        mapping: Mapping,
        bucket: Definition,
        allows_repeats: bool,
    ) -> Result<RecordReader, String> {
        mapping.check(&bucket)?;
        let seen = (!allows_repeats && !atoll_client::is_set_bucket(&bucket)).then(SeenKeys::new);
        Ok(RecordReader { syntax, mapping, bucket, source: None, seen, absent: None })
    }

    /// Continues with another file, which [`decode`] has opened.
    ///
    /// # Errors
    /// A table has no header with the fields of the mapping.
    pub fn open(&mut self, input: Input) -> io::Result<()> {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        self.source = Some(match &self.syntax {
            Syntax::Table(dialect) => {
                let required = Vec::from_iter(self.mapping.names());
                let indexed = self
                    .bucket
                    .layout
                    .indexes
                    .values()
                    .flat_map(|it| it.split(','))
                    .filter_map(|part| part.split(['/', ':']).nth(1));
                let spellings = Vec::from_iter(indexed);
                Box::new(table::TableReader::open(input, dialect, &required, &spellings)?)
            }
            Syntax::Json => Box::new(json::JsonReader::new(input, json::members)),
            Syntax::Dynamodb => Box::new(json::JsonReader::new(input, dynamodb::members)),
        });
        Ok(())
    }

    /// Returns the next record of the current file, or `None` at its end.
    ///
    /// # Errors
    /// The rest of the file cannot be read.
    pub fn next_record(&mut self) -> io::Result<Option<Record>> {
        let Some(source) = &mut self.source else { return Ok(None) };
        let Some(RawRecord { line, text, fields }) = source.next()? else { return Ok(None) };
        let entries = fields.and_then(|fields| {
            if self.mapping.encoding.is_some() && String::from_utf8_lossy(text).contains('\u{fffd}')
            {
                return Err("the text has bytes that are invalid in its --encoding".into());
            }
            self.absent
                .get_or_insert_with(|| self.mapping.names().map(str::to_owned).collect())
                .retain(|name| mapping::find(&fields, name).is_none());
            let entries = self.mapping.apply(fields, &self.bucket)?;
            for wanted in &entries {
                if let Wanted::Entry(entry) = wanted {
                    crate::check_fit(entry, &self.bucket)?;
                }
                if self.seen.as_mut().is_some_and(|seen| !seen.insert(wanted.key())) {
                    let key = row_key::decode(wanted.key()).filter(|_| self.bucket.layout.sorted);
                    let key = key.map_or(wanted.key().clone(), |(key, _)| key);
                    return Err(format!(
                        "duplicate key `{}`; the first record with it counts",
                        String::from_utf8_lossy(&key)
                    ));
                }
            }
            Ok(entries)
        });
        Ok(Some(Record { line, text: Bytes::copy_from_slice(text), entries }))
    }

    /// Returns a field that the mapping names and that none of the records has had.
    pub fn absent_field(&self) -> Option<&String> {
        self.absent.as_ref()?.first()
    }
}

/// Collects the text of a record, and discards it once it is too long.
#[derive(Default)]
struct BoundedText {
    bytes: Vec<u8>,
    is_too_long: bool,
}

impl BoundedText {
    fn clear(&mut self) {
        self.bytes.clear();
        self.is_too_long = false;
    }

    fn push(&mut self, bytes: &[u8]) {
        self.is_too_long |= self.bytes.len() + bytes.len() > RECORD_BYTES_MAX;
        if self.is_too_long { self.bytes.clear() } else { self.bytes.extend_from_slice(bytes) }
    }

    fn as_str(&self) -> Result<&str, String> {
        if self.is_too_long {
            return Err(format!("the record is too large; the limit is {RECORD_BYTES_MAX} bytes"));
        }
        str::from_utf8(&self.bytes).ok().filter(|text| !text.contains('\0')).ok_or_else(|| {
            "the text is not UTF-8; name its encoding, as in --encoding windows-1252 or utf-16le"
                .into()
        })
    }
}

fn malformed(line: u64, cause: impl std::fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("line {line}: {cause}"))
}

#[cfg(test)]
mod tests;
