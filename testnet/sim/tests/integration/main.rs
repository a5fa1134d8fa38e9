//! Tests that need the `mutations` feature, and tests of the simulator itself.

mod alter;
mod bit_rot;
#[path = "../../../../node/tests/cluster/bucket.rs"]
#[expect(dead_code, reason = "shared with the tests of the node, which use more of it")]
mod bucket;
mod catalog;
#[path = "../../../../node/tests/cluster/cluster.rs"]
#[expect(dead_code, reason = "shared with the tests of the node, which use more of it")]
mod cluster;
mod damage;
mod datacenter_moves;
mod durable_copies;
mod fast_paths;
mod feed;
mod find;
mod gc;
mod kv679;
mod moving;
mod relays;
mod resend;
mod rows;
mod same_seed;
mod simulated_cluster;
mod staleness;
mod strong;
mod transactions;
mod wan_repair;
