//! The data sets, client traffic and report of the `large-data` workload.
//!
//! The workload measures what grows with the number of keys on one node. `atoll bench run` starts
//! and kills that node. Most results are CPU time, bytes and system calls per key, so they hold on
//! a busy machine and can be extrapolated.

mod report;
mod traffic;
mod values;

pub use crate::page::sizing::sizing_chart;
pub use report::{DataSetResults, LargeDataReport, MeasuredRow, ScaleCheckpoint};
pub use traffic::{BackgroundReads, DataSetClient, ReadPattern, ReadResults, WriteTotals};
pub use values::{DataSet, DataSetValues};
