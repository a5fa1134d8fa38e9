//! The transfer window: bounds the bytes of the pages that are requested but not yet stored.
//!
//! A request reserves the largest size that its page may have. The window is halved when a page is
//! slow and doubled when one is fast, so that a narrow link delivers each page before its timeout.

use std::{
    sync::atomic::{AtomicU32, Ordering},
    time::Duration,
};

use atoll_wire::CopyRequest;
use tokio::sync::{Semaphore, SemaphorePermit};

/// The size of the largest window, which has room for eight full pages.
const WINDOW_BYTES_MAX: u32 = 8 * CopyRequest::PAGE_BYTES_MAX;

/// The number of times that the window is halved initially (4 MiB) and at most (256 KiB).
const HALVINGS_INITIAL: u32 = 1;
const HALVINGS_MAX: u32 = 5;

/// The response times below which the window grows and above which it shrinks.
const FAST_RESPONSE: Duration = Duration::from_secs(1);
const SLOW_RESPONSE: Duration = Duration::from_millis(2500);

/// The size of the page to request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PageSize {
    /// At most this many bytes, and fewer if the window is small.
    UpTo(u32),
    /// The largest size, which is the only one that admits a single larger row.
    Full,
}

/// The window that all copies and rebuilds of a node share.
pub(super) struct TransferWindow {
    /// One permit per byte of the largest window. In a halved window, each byte takes two.
    bytes: Semaphore,
    /// Held by the first waiting request, so that the others are sized when their turn comes.
    queue: Semaphore,
    halvings: AtomicU32,
}

/// A reservation for one page.
pub(super) struct PagePermit<'a> {
    window: &'a TransferWindow,
    /// The page size to request.
    pub(super) bytes_max: u32,
    halvings: u32,
    _bytes: SemaphorePermit<'a>,
}

impl TransferWindow {
    pub(super) fn new() -> Self {
        TransferWindow {
            bytes: Semaphore::new(WINDOW_BYTES_MAX as usize),
            queue: Semaphore::new(1),
            halvings: AtomicU32::new(HALVINGS_INITIAL),
        }
    }

    /// Waits for room for a page. Requests are admitted in order.
    pub(super) async fn reserve(&self, size: PageSize) -> PagePermit<'_> {
        let _first = self.queue.acquire().await.expect("the semaphore is never closed");
        let halvings = self.halvings.load(Ordering::Relaxed);
        let bytes_max = match size {
            PageSize::UpTo(bytes) => bytes.min(CopyRequest::PAGE_BYTES_MAX >> halvings),
            PageSize::Full => CopyRequest::PAGE_BYTES_MAX,
        };
        let permits = self.bytes.acquire_many((bytes_max << halvings).min(WINDOW_BYTES_MAX));
        let permits = permits.await.expect("the semaphore is never closed");
        PagePermit { window: self, bytes_max, halvings, _bytes: permits }
    }
}

impl PagePermit<'_> {
    /// Adapts the window to the time until the page arrived or its request failed.
    pub(super) fn record_response(&self, elapsed: Duration, has_arrived: bool) {
        let next = match elapsed {
            _ if elapsed > SLOW_RESPONSE => (self.halvings + 1).min(HALVINGS_MAX),
            _ if elapsed < FAST_RESPONSE && has_arrived => self.halvings.saturating_sub(1),
            _ => return,
        };
        // Of the pages that were requested under one window size, only the first changes it.
        let relaxed = Ordering::Relaxed;
        let _ = self.window.halvings.compare_exchange(self.halvings, next, relaxed, relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    /// Reserves pages until the window is full, and responds to all after `seconds`. Returns their
    /// total size in KiB.
    fn fill(window: &TransferWindow, size: PageSize, seconds: u64) -> u32 {
        let pages: Vec<_> = std::iter::from_fn(|| window.reserve(size).now_or_never()).collect();
        pages.iter().for_each(|page| page.record_response(Duration::from_secs(seconds), true));
        pages.iter().map(|page| page.bytes_max >> 10).sum()
    }

    #[test]
    fn window_shrinks_on_slow_responses_and_grows_on_fast_ones() {
        let (window, size) = (TransferWindow::new(), PageSize::UpTo(u32::MAX));
        let sizes = [0, 0, 3, 3, 3, 3, 3, 3, 2].map(|seconds| fill(&window, size, seconds));
        assert_eq!(sizes, [4096, 8192, 8192, 4096, 2048, 1024, 512, 256, 256]);
        assert_eq!(fill(&window, PageSize::Full, 0), 1024, "a full page fits in every window");
        assert_eq!(fill(&window, PageSize::UpTo(1 << 10), 2), 512);
    }
}
