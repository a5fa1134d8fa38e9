//! Reads the rows that an index has listed, for a page of a change feed or of a query.

use atoll_wire::{Failure, limits::RANGE_PAGE_BYTES};
use futures_util::stream::{FuturesOrdered, StreamExt as _};
use tokio::time::Instant;

/// The number of rows that are read concurrently before their size is known, and at most.
const FIRST_READS: usize = 16;
const READS_MAX: usize = 128;

/// Reads rows in order until the page is full, `end` has passed or a read fails. Returns the
/// encodings of the leading rows. The last one may exceed the size of a page.
///
/// # Errors
/// The first row cannot be read.
pub(super) async fn read_rows<'a, T, F: Future<Output = Result<Vec<u8>, Failure>>>(
    rows: &'a [T],
    end: Instant,
    read: impl Fn(&'a T) -> F,
) -> Result<Vec<Vec<u8>>, Failure> {
    let mut page = Vec::new();
    let mut bytes = 0;
    let mut count = FIRST_READS;
    while page.len() < rows.len() && (page.is_empty() || Instant::now() < end) {
        let mut reads = FuturesOrdered::from_iter(rows[page.len()..].iter().take(count).map(&read));
        while let Some(result) = reads.next().await {
            match result {
                Ok(row) if bytes < RANGE_PAGE_BYTES => {
                    bytes += row.len();
                    page.push(row);
                }
                Err(failure) if page.is_empty() => return Err(failure),
                Ok(_) | Err(_) => return Ok(page),
            }
        }
        let row_bytes = (bytes / page.len()).max(1);
        count = (RANGE_PAGE_BYTES.saturating_sub(bytes) / row_bytes).clamp(1, READS_MAX);
        tokio::task::yield_now().await; // Reads of cached local rows never wait.
    }
    Ok(page)
}
