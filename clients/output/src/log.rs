//! The documents of logs.

use atoll_client::{LogEntry, LogPage};
use serde::Serialize;

use crate::{object, reading::bytes_fields};

/// Builds the `atoll.log-append/v1` document for the entry with this number.
pub fn appended(number: u64) -> impl Serialize {
    object! { schema: "atoll.log-append/v1", number }
}

/// Builds the `atoll.log-trim/v1` document for the deletion of the entries before a number.
pub fn trimmed(before: u64, deleted: u64) -> impl Serialize {
    object! { schema: "atoll.log-trim/v1", before, deleted }
}

/// Builds the `atoll.log-entry/v1` document.
pub fn entry(entry: &LogEntry) -> impl Serialize {
    let fields = entry_fields(entry);
    object! { schema: "atoll.log-entry/v1", ..fields }
}

/// Builds the `atoll.log-page/v1` document.
pub fn page(page: &LogPage) -> impl Serialize {
    let entries: Vec<_> = page.entries.iter().map(entry_fields).collect();
    object! { schema: "atoll.log-page/v1", entries, after: page.after, last: page.last }
}

fn entry_fields(LogEntry { number, value }: &LogEntry) -> impl Serialize {
    let value = bytes_fields(value);
    object! { number, ..value }
}
