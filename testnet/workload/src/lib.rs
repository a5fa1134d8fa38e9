//! A workload for fault injection tests, which records a history for `atoll-check`.

pub mod record;
mod torture;

pub use torture::{FaultNote, TortureLoad, TortureReport, TortureSettings, WorkloadError};
