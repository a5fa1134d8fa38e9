//! A report that was saved is read again: that of a run, or of a sweep.

use std::io::{self, Read};

use serde::Deserialize;

use super::{Report, SCHEMA};
use crate::{SweepReport, sweep::table::SWEEP_SCHEMA};

/// Why a document is no report that we can read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    /// It could not be read at all.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// Longer than any run makes it.
    #[error("longer than {} MiB: no report of a run", BYTES_MAX >> 20)]
    TooLong,
    /// Not JSON, or cut off.
    #[error("no JSON document: {0}")]
    NoJson(serde_json::Error),
    /// JSON of something else.
    #[error("it does not say what it is: a report has \"schema\": \"{SCHEMA}\"")]
    NoSchema,
    /// Another document of ours, or a report of another version.
    #[error("it is {found}, and this program reads {SCHEMA}")]
    OtherSchema {
        /// What it says it is.
        found: String,
    },
    /// It says it is a report, and something is missing or of another kind.
    #[error("it is not what it says it is: {0}")]
    OtherForm(serde_json::Error),
}

/// An hour by the second takes about a tenth of it.
const BYTES_MAX: u64 = 512 << 20;

/// What can be saved and looked at again.
#[derive(Clone, Debug)]
pub enum Saved {
    /// By `bench run`.
    Run(Box<Report>),
    /// By `bench sweep`.
    Sweep(Box<SweepReport>),
}

impl Saved {
    /// Reads it from a file or anything else.
    ///
    /// # Errors
    /// It is neither, or of another version. The error names what it is instead.
    pub fn read(from: impl Read) -> Result<Saved, ReadError> {
        let mut text = Vec::new();
        if from.take(BYTES_MAX + 1).read_to_end(&mut text)? as u64 > BYTES_MAX {
            return Err(ReadError::TooLong);
        }
        let other_form = |error| ReadError::OtherForm(error);
        match &schema(&text)?[..] {
            SCHEMA => serde_json::from_slice(&text).map(Saved::Run).map_err(other_form),
            SWEEP_SCHEMA => serde_json::from_slice(&text).map(Saved::Sweep).map_err(other_form),
            found => Err(ReadError::OtherSchema { found: found.into() }),
        }
    }
}

impl Report {
    /// Reads what a run has saved, from a file or anything else.
    ///
    /// # Errors
    /// It is no report of this [`SCHEMA`]. The error names what it is instead.
    pub fn read(from: impl Read) -> Result<Report, ReadError> {
        match Saved::read(from)? {
            Saved::Run(report) => Ok(*report),
            Saved::Sweep(sweep) => Err(ReadError::OtherSchema { found: sweep.schema }),
        }
    }
}

/// What a document says it is.
fn schema(text: &[u8]) -> Result<String, ReadError> {
    #[derive(Deserialize)]
    struct Named {
        schema: Option<String>,
    }
    match serde_json::from_slice::<Named>(text) {
        Ok(Named { schema }) => schema.ok_or(ReadError::NoSchema),
        Err(error) if error.is_data() => Err(ReadError::NoSchema),
        Err(error) => Err(ReadError::NoJson(error)),
    }
}
