//! Tests of the Rust client and of both gateways, with real nodes on virtual time.

mod catalog;
mod http;
mod redis;
mod resend;
mod transactions;

use atoll_client_tests::VirtualCluster;
use atoll_node_tests::{bucket, cluster};

/// The server's allocator, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Returns the number of reads and of writes that the nodes have coordinated for clients.
fn coordinated(cluster: &VirtualCluster, bucket: &str) -> (u64, u64) {
    cluster.sleep(std::time::Duration::from_secs(1)); // the counts are collected periodically
    cluster.with_client(async |client| {
        let (mut reads, mut writes) = (0, 0);
        for node in client.view().member_ids() {
            let report = client.traffic(node, bucket, atoll_client::TIMEOUT).await;
            let report = report.expect("the node is up").total;
            reads += report.reads;
            writes += report.writes;
        }
        (reads, writes)
    })
}
