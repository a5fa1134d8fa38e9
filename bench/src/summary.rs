//! The presentation of a report, independent of the output medium.
//!
//! The command line prints a [`ReportSummary`] to the terminal, and [`page`](crate::page()) renders
//! the same summary as HTML and adds the charts. Only the JSON report has all results.

mod advice;
mod comparison;
pub(crate) mod fresh;
mod run;
mod settings;
mod sweep;

use atoll_output::table::{SummaryTable, or_dash};

/// The presentation of a run, a sweep or a recommendation.
pub struct ReportSummary {
    /// The cluster and the load. The first line identifies the run.
    pub settings: Vec<String>,
    /// Conditions that make the results invalid or less reliable.
    pub warnings: Vec<String>,
    /// The main table, and then that of the freshness or of the overload. No table is empty.
    pub tables: Vec<SummaryTable>,
    /// The results that are single values, each with its label.
    pub details: Vec<(&'static str, String)>,
    /// The answer in sentences, of which the first is the most important.
    pub conclusion: Vec<String>,
}
