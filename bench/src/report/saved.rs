//! Reads the saved report of a run, a comparison or a sweep.

use std::io::{self, Read};

use serde::Deserialize;
use serde_json::from_slice;

use crate::{BenchReport, COMPARISON_SCHEMA, ComparisonReport, SCHEMA, SWEEP_SCHEMA, SweepReport};

/// An error in reading a saved report.
#[derive(Debug, thiserror::Error)]
pub enum ReportReadError {
    /// An I/O error.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The input is larger than any report.
    #[error("not a benchmark report: larger than {} MiB", BYTES_MAX >> 20)]
    TooLong,
    /// The input is not JSON or is truncated.
    #[error("invalid JSON: {0}")]
    InvalidJson(serde_json::Error),
    /// The JSON has no schema field.
    #[error("not a benchmark report: missing \"schema\": \"{SCHEMA}\"")]
    NoSchema,
    /// The input is another type of document, or a report of another version.
    #[error("unsupported schema {found}; expected {SCHEMA}")]
    UnsupportedSchema {
        /// The schema that the document declares.
        found: String,
    },
    /// The schema is correct, but a field is missing or has the wrong type.
    #[error("malformed benchmark report: {0}")]
    Malformed(serde_json::Error),
}

/// The size limit. A one-hour run with a row per second takes about a tenth of it.
const BYTES_MAX: u64 = 512 << 20;

/// A saved report.
#[derive(Debug)]
pub enum SavedReport {
    /// The report of `bench run`.
    Run(Box<BenchReport>),
    /// The reports of `bench run` with several targets.
    Comparison(Vec<BenchReport>),
    /// The report of `bench sweep`.
    Sweep(Box<SweepReport>),
}

impl SavedReport {
    /// Reads a report of any kind.
    ///
    /// # Errors
    /// Fails if the input is none, or has another schema version.
    pub fn read(from: impl Read) -> Result<SavedReport, ReportReadError> {
        let mut text = Vec::new();
        if from.take(BYTES_MAX + 1).read_to_end(&mut text)? as u64 > BYTES_MAX {
            return Err(ReportReadError::TooLong);
        }
        let parsed = match &schema(&text)?[..] {
            SCHEMA => from_slice(&text).map(SavedReport::Run),
            COMPARISON_SCHEMA => {
                from_slice(&text).map(|all: ComparisonReport| SavedReport::Comparison(all.runs))
            }
            SWEEP_SCHEMA => from_slice(&text).map(SavedReport::Sweep),
            found => return Err(ReportReadError::UnsupportedSchema { found: found.into() }),
        };
        parsed.map_err(ReportReadError::Malformed)
    }
}

/// Returns the schema that a document declares.
fn schema(text: &[u8]) -> Result<String, ReportReadError> {
    #[derive(Deserialize)]
    struct SchemaHeader {
        schema: Option<String>,
    }
    match from_slice(text) {
        Ok(SchemaHeader { schema }) => schema.ok_or(ReportReadError::NoSchema),
        Err(error) if error.is_data() => Err(ReportReadError::NoSchema),
        Err(error) => Err(ReportReadError::InvalidJson(error)),
    }
}
