//! Memory use of concurrent reads of a large key.
//!
//! All nodes and the network share this process, so the measurement overestimates the use of any
//! single node, but is still bounded.

use std::time::Duration;

use atoll_node_tests::cluster::{RequestOptions, TestCluster, blind, r, values, w};
use atoll_wire::limits::VALUE_BYTES_MAX;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

const KEY: &str = "k";

/// The number of 1 MiB values in the key.
const VALUES: usize = 15;

/// Four reads of 15 MB are admitted at a time. Without that limit the peak is 1,120 MB through an
/// owner and 580 MB through another node.
const PEAK_BYTES_MAX: usize = 400 << 20;

#[tokio::test(start_paused = true)]
async fn concurrent_reads_of_a_large_key_use_bounded_memory() {
    let cluster = TestCluster::start(4).await;
    let (owner, other) = (cluster.owners(KEY)[0], cluster.non_owner(KEY));
    let value = "v".repeat(VALUE_BYTES_MAX);
    for _ in 0..VALUES {
        cluster.put(owner, KEY, &value, &blind(), &w(3)).await.expect("within the limit");
    }
    let nodes = cluster.up();
    for (from, to) in nodes.iter().flat_map(|from| nodes.iter().map(move |to| (*from, *to))) {
        // Otherwise the reads would be served one after another.
        cluster.network.set_delay(from, to, Duration::from_millis(20));
    }
    for via in [owner, other] {
        MEMORY.reset_peak_usage();
        let before = MEMORY.current_usage();
        let options = RequestOptions { timeout_ms: 60_000, ..r(2) };
        let mut reads: FuturesUnordered<_> =
            (0..36).map(|_| cluster.get(via, KEY, &options)).collect();
        while let Some(found) = reads.next().await {
            assert_eq!(values(&found.expect("every read is eventually admitted")).len(), VALUES);
        }
        let peak_bytes = MEMORY.peak_usage() - before;
        println!("via {via}: {} MiB at most", peak_bytes >> 20);
        assert!(peak_bytes < PEAK_BYTES_MAX, "via {via}: {} MiB", peak_bytes >> 20);
    }
}
