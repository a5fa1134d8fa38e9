//! JSON output documents, and the text syntax of names and request options.
//!
//! `atoll -o json` and the HTTP gateway return the same documents, which are defined here. Each
//! document has a `schema` field (e.g. `atoll.get/v1`). Fields may be added to a schema, but are
//! never removed and never change their meaning.
//!
//! | module | documents |
//! |---|---|
//! | [`key`] | `atoll.get/v1`, `put`, `del` and so on, `watch`, `tx`, and a page of keys |
//! | [`rows`] | `atoll.range/v1`, `count`, `range-delete` and `batch` |
//! | [`reading`], [`vector_clock`], [`receipt`] | parts of those documents |
//! | [`lock`], [`log`] | `atoll.lock/v1`, `log-append`, `log-trim`, `log-entry` and `log-page` |
//! | [`feed`] | `atoll.changes/v1` |
//! | [`explain`], [`status`], [`ring`], [`moves`], [`buckets`] | cluster state |
//! | [`top`] | `atoll.top/v1` |
//! | [`traffic`] | the staleness of the real reads of a bucket |
//!
//! The benchmark's reports and the web console share [`chart`], [`conditions`], [`freshness`],
//! [`table`] and [`mod@format`].
//!
//! [`name`] and [`options`] parse command-line arguments and URL parameters. [`pretty`] and
//! [`compact`] serialize a document so that JSON parsers do not round its integers. [`text`]
//! escapes the other output of the CLI.

pub mod buckets;
pub mod chart;
pub mod conditions;
pub mod expiry;
pub mod explain;
pub mod feed;
pub mod format;
pub mod freshness;
mod json;
pub mod key;
pub mod lock;
pub mod log;
pub mod moves;
pub mod name;
mod object;
pub mod options;
pub mod reading;
pub mod receipt;
pub mod ring;
pub mod rows;
pub mod status;
pub mod table;
pub mod text;
pub mod top;
pub mod traffic;
pub mod vector_clock;

pub use json::{compact, pretty, try_pretty};
pub use object::unless_empty;
