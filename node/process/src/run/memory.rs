//! Applies the memory limit to the process and watches its resident size.

use std::{
    io, thread,
    time::{Duration, Instant},
};

use atoll_metrics::process::resident_bytes;
use atoll_transport::memory_limit;

/// The fastest growth that the watcher expects: about 2 GB/s.
const GROWTH_BYTES_PER_MS: usize = 2 << 20;

const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Sets the configured limit, or else the default, and starts the thread that compares the resident
/// size with it.
pub(super) fn limit(configured: Option<usize>) -> io::Result<()> {
    let Some(bytes) = configured.or_else(memory_limit::detect) else { return Ok(()) };
    if bytes < memory_limit::LIMIT_BYTES_MIN {
        tracing::warn!("a node needs a container with 256 MiB of memory, and may be killed");
    }
    memory_limit::set(bytes);
    thread::Builder::new().name("atoll-memory".into()).spawn(watch).map(drop)
}

fn watch() {
    let mut next_warning = Instant::now();
    while let Some(resident) = resident_bytes() {
        let remaining = memory_limit::observe(resident as usize);
        if memory_limit::is_exhausted() && Instant::now() >= next_warning {
            next_warning = Instant::now() + WARNING_INTERVAL;
            tracing::warn!(
                resident_mib = resident >> 20,
                limit_mib = memory_limit::get().map(|bytes| bytes >> 20),
                "close to the memory limit: admitting fewer requests"
            );
        }
        thread::sleep(Duration::from_millis(
            (remaining / GROWTH_BYTES_PER_MS).clamp(10, 1000) as u64
        ));
    }
}
