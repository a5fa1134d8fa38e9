//! YCSB's workload E, "threaded conversations": short range scans and inserts.
//!
//! Each key holds 1,000 consecutive records as rows. A scan begins at a record, requests 1 to 100
//! rows, and continues in the next key if it reaches the end of its own.

use atoll_client::{Client, Options, Range, RequestError, Row};

/// The number of records per key.
const ROWS_PER_KEY: u32 = 1000;

/// The maximum length of a scan, YCSB's `maxscanlength`.
pub(super) const SCAN_ROWS_MAX: u32 = 100;

fn key(record: u32) -> String {
    format!("bench:thread:{}", record / ROWS_PER_KEY)
}

fn sort_key(record: u32) -> String {
    format!("{record:010}")
}

/// Returns the row of a record.
pub(super) fn row(record: u32) -> Row {
    Row::new(key(record), sort_key(record))
}

/// Reads up to `count` consecutive records.
pub(super) async fn scan(
    client: &Client,
    first: u32,
    count: u32,
    options: &Options,
) -> Result<(), RequestError> {
    let in_first_key = count.min(ROWS_PER_KEY - first % ROWS_PER_KEY);
    for (first, count) in [(first, in_first_key), (first + in_first_key, count - in_first_key)] {
        let (mut remaining, mut token) = (count as usize, None);
        while remaining > 0 {
            let range = Range::starting_at(sort_key(first)).limit(remaining).page(token);
            let page = client.range(key(first), &range, options).await?;
            remaining = if page.next.is_some() { remaining - page.rows.len() } else { 0 };
            token = page.next;
        }
    }
    Ok(())
}
