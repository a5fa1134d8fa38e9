//! Imports the entries that another thread reads from files.
//!
//! After a failed request no more batches start, and the error states what was imported.

use std::{
    fs::File,
    io::{self, Read},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use atoll_client::{BulkClient, RequestError};
use atoll_migrate::{
    Outcome, Wanted,
    files::{self, Encoding, Input},
};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{
    tally::{Mode, Origin, Tally},
    untouched,
};
use crate::{
    CliError, CliResult, Exit, Report,
    data::pipeline::{Pipeline, PipelineInput, PipelineItem},
    name::RowName,
    object,
    terminal::failure::read_error,
};

/// Checking that the bucket is empty scans every partition, which pays only for a large input.
const EMPTY_CHECK_BYTES_MIN: u64 = 1 << 20;
const EMPTY_CHECK_TIME: Duration = Duration::from_secs(3);

/// A point in the input, after a record.
#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct InputPosition {
    /// The number of records up to this point.
    records: u64,
    /// A hash of their text, by which a different input is recognized.
    hash: u64,
    /// The number of the last record's file, and its line.
    file: usize,
    pub line: u64,
}

/// An entry with its record.
pub struct InputEntry {
    pub wanted: Result<Wanted, String>,
    pub position: InputPosition,
    /// False if further entries of the record follow.
    pub ends_record: bool,
    pub text: Bytes,
}

/// The files of an import.
#[derive(Clone)]
pub struct InputFiles {
    pub paths: Vec<PathBuf>,
    /// The total size, unless one of the files has none.
    bytes: Option<u64>,
    bytes_read: Arc<AtomicU64>,
}

struct CountingReader(Input, Arc<AtomicU64>);

impl Read for CountingReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|bytes| _ = self.1.fetch_add(*bytes as u64, Relaxed))
    }
}

impl InputFiles {
    /// Checks that the files exist.
    pub fn new(paths: &[PathBuf]) -> CliResult<InputFiles> {
        let size = |path: &PathBuf| match path.metadata() {
            _ if path.as_os_str() == "-" => Ok(None),
            Ok(found) if found.is_dir() => {
                Err(cannot_open(path, "it is a directory").hint("name the files in it"))
            }
            Ok(found) => Ok(found.is_file().then_some(found.len())),
            Err(error) => Err(cannot_open(path, error)),
        };
        let bytes = paths.iter().map(size).collect::<CliResult<Vec<_>>>()?.into_iter().sum();
        Ok(InputFiles { paths: paths.to_vec(), bytes, bytes_read: Arc::default() })
    }

    /// Returns the text of a file.
    pub fn open(&self, path: &Path, encoding: Option<&'static Encoding>) -> CliResult<Input> {
        let input: io::Result<Input> = if path.as_os_str() == "-" {
            Ok(Box::new(io::stdin()))
        } else {
            File::open(path).map(|file| Box::new(file) as Input)
        };
        let counted = |input| Box::new(CountingReader(input, self.bytes_read.clone()));
        input.map(|it| files::decode(counted(it), encoding)).map_err(|it| cannot_open(path, it))
    }

    fn name(&self, position: &InputPosition) -> Option<String> {
        (self.paths.len() > 1).then(|| self.paths[position.file].display().to_string())
    }

    fn place(&self, position: &InputPosition) -> String {
        let file = self.name(position).map_or_default(|name| format!(" of {name}"));
        format!("line {}{file}", position.line)
    }
}

fn cannot_open(path: &Path, cause: impl std::fmt::Display) -> CliError {
    CliError::refused(format!("cannot open {}: {cause}", path.display()))
}

impl InputPosition {
    /// Moves past a record. Returns true unless it precedes `start`, the position of an interrupted
    /// run.
    pub fn advance(
        &mut self,
        file: usize,
        line: u64,
        text: &[u8],
        start: &Self,
    ) -> CliResult<bool> {
        let records = self.records + 1;
        let hash = xxh3_64_with_seed(text, self.hash);
        *self = InputPosition { records, hash, file, line };
        if records == start.records {
            self.check_reached(start)?;
        }
        Ok(records > start.records)
    }

    /// Checks that the input so far includes that of an interrupted run.
    pub fn check_reached(&self, start: &Self) -> CliResult {
        if self.records > start.records || self.hash == start.hash {
            return Ok(());
        }
        let message = format!(
            "cannot resume: the first {} lines differ from those of the interrupted import",
            start.line
        );
        Err(CliError::refused(message).hint("omit --resume to import all lines"))
    }
}

impl InputEntry {
    pub fn into_item(self) -> PipelineItem<InputEntry> {
        let exclusive_key = self.wanted.as_ref().ok().map(|wanted| wanted.key().clone());
        PipelineItem { exclusive_key, bytes: self.text.len(), data: self }
    }
}

/// One run on some files.
pub struct FileImport {
    pub bulk: Arc<BulkClient>,
    pub files: InputFiles,
    pub tally: Tally<InputPosition>,
    /// If true, an entry that the nodes refuse ends the run.
    pub stops_at_reject: bool,
}

impl FileImport {
    pub async fn run(mut self, input: PipelineInput<InputEntry>) -> Report {
        let bulk = self.bulk.clone();
        let writes = self.tally.mode == Mode::Import;
        let is_compressed = self.files.paths[0].extension().is_some_and(|it| it == "gz");
        if writes
            && (is_compressed || self.files.bytes.is_none_or(|it| it >= EMPTY_CHECK_BYTES_MIN))
        {
            let _ = tokio::time::timeout(EMPTY_CHECK_TIME, bulk.skip_reads_if_empty()).await;
        }
        let process = move |bulk: Arc<BulkClient>, entries: Vec<InputEntry>| async move {
            let wanted = entries.iter().map(|entry| entry.wanted.clone()).collect();
            let outcomes = atoll_migrate::apply(&bulk, wanted, writes).await;
            (entries, outcomes)
        };
        let mut pipeline = Pipeline::new(&bulk, input, process);
        let mut error = None;
        let mut last_sent = None;
        while let Some((entries, outcomes)) = pipeline.next().await {
            for (entry, outcome) in entries.iter().zip(outcomes) {
                let failure = self.record(entry, outcome).err();
                error = error.or(failure);
                last_sent = Some(entry.position);
                if error.is_none() && entry.ends_record {
                    self.tally.advance(entry.position);
                }
            }
            if error.is_some() {
                pipeline.stop();
            }
            let bytes_read = self.files.bytes_read.load(Relaxed) as f64;
            self.tally.show_progress(self.files.bytes.map(|all| bytes_read / all as f64)).await;
        }
        let error = error.or(pipeline.finish().err()).map(|error| self.explain(error, last_sent));
        let details = object! {
            resumed_after_line: self.tally.start.line,
            imported_through_line: self.tally.position().line,
        };
        self.tally.finish(&bulk, details, error).await
    }

    fn record(&mut self, entry: &InputEntry, outcome: Result<Outcome, RequestError>) -> CliResult {
        let is_sorted = self.bulk.bucket().0.is_sorted();
        let key =
            || entry.wanted.as_ref().ok().map(|it| RowName::from_record_key(it.key(), is_sorted));
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(error) if atoll_migrate::is_about_entry(&error) && !self.stops_at_reject => {
                Outcome::Rejected(error.to_string())
            }
            Err(error) => {
                self.tally.counts.failed += 1;
                let place = self.files.place(&entry.position);
                let key = key().expect("it was sent");
                let verb = if self.tally.mode == Mode::Import { "import" } else { "read" };
                let message = format!("{place}: cannot {verb} `{key}`: {error}");
                return Err(CliError::new(read_error(error).exit, message));
            }
        };
        self.tally.record(outcome, || Origin {
            file: self.files.name(&entry.position),
            line: Some(entry.position.line),
            key: key(),
            record: (!entry.text.is_empty()).then(|| String::from_utf8_lossy(&entry.text).into()),
        })
    }

    /// Adds to an error what has been imported and how to continue.
    fn explain(&self, error: CliError, last_sent: Option<InputPosition>) -> CliError {
        let imported = self.tally.position();
        let counts = &self.tally.counts;
        if self.tally.mode != Mode::Import
            || (last_sent.is_none() && (imported.line == 0 || error.hint.is_some()))
        {
            return untouched(error);
        }
        let mut message = error.message;
        if imported.line > 0 {
            message += &format!("\n  all keys up to {} are imported", self.files.place(&imported));
        }
        if let Some(sent) = last_sent.filter(|_| counts.failed > 0) {
            message += &format!(
                "\n  {} keys up to {} failed and may be imported in part; the others up to that \
                 line are imported",
                counts.failed,
                self.files.place(&sent)
            );
        }
        message += &format!("\n  no later line is imported ({})", counts.describe(Mode::Import));
        // Exit code 2 promises that nothing was changed.
        let exit = if error.exit == Exit::Refused { Exit::Other } else { error.exit };
        let hint = "correct the cause, then repeat the command with --resume";
        CliError::new(exit, message).hint(hint)
    }
}
