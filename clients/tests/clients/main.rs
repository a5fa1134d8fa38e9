//! Tests of the Rust client and of both gateways, with real nodes on virtual time.

mod catalog;
mod http;
mod quotas;
mod redis;
mod resend;
mod transactions;

use std::cell::Cell;

use atoll_client_tests::VirtualCluster;
use atoll_node_tests::{bucket, cluster, lossy::drop_requests};
use atoll_wire::Request;

/// The server's allocator, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns the number of reads that the nodes receive from clients during `work`.
fn count_reads(cluster: &VirtualCluster, work: impl FnOnce()) -> usize {
    thread_local!(static READS: Cell<usize> = const { Cell::new(0) });
    let count = |request: &Request| {
        READS.set(READS.get() + usize::from(matches!(request, Request::Get(_))));
        false
    };
    cluster.with_nodes(async |nodes| drop_requests(nodes, &nodes.up(), count));
    READS.set(0);
    work();
    READS.get()
}
