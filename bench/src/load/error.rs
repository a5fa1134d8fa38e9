//! The errors that end a run without a report.

use std::{io, path::PathBuf};

use atoll_client::{ConnectError, RequestError};
use atoll_ring::QuorumError;

use crate::SettingsError;

/// An error that prevents a run from producing a report.
#[derive(Debug, thiserror::Error)]
pub enum BenchError {
    /// The settings are invalid. Nothing was sent.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// This cluster cannot meet the quorum settings. Nothing was written.
    #[error(transparent)]
    Quorum(QuorumError),
    /// The cluster cannot be reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A key could not be written before the run. Some keys are written, nothing was measured.
    #[error("cannot preload {key}: {error}")]
    Preload {
        /// The key.
        key: String,
        /// The error of the last attempt.
        error: RequestError,
    },
    /// The keys could not be read after a run of transfers or a recorded run in a strong bucket.
    #[error("cannot read the keys after the run: {0}")]
    Verify(RequestError),
    /// The bucket of the run cannot be found. Nothing was written.
    #[error(transparent)]
    NoBucket(RequestError),
    /// A benchmark bucket cannot be created. Nothing was measured.
    #[error("cannot create a temporary bucket for the measurement: {0}")]
    Bucket(RequestError),
    /// The nodes have measured too little for a prediction.
    #[error("too few latency samples for a prediction: {0}")]
    NoSamples(String),
    /// The history file cannot be created or completed.
    #[error("cannot write the history {}: {error}", file.display())]
    History {
        /// The path of the file.
        file: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The timer thread cannot be started. Nothing was measured.
    #[error("cannot start the timer thread: {0}")]
    NoThread(io::Error),
    /// The preparation has taken too long for the start time.
    #[error("the keys and the warm-up cannot be ready at the start time; choose a later one")]
    Late,
    /// Stopped before anything was measured.
    #[error("interrupted before anything was measured")]
    Interrupted,
    /// The run has failed, and its temporary buckets could not be dropped either.
    #[error("{cause}")]
    BucketsRemain {
        /// The failure of the run.
        cause: Box<BenchError>,
        /// The names of the buckets.
        remaining: Vec<String>,
    },
}
