//! Tests that need the `mutations` feature, and tests of the simulator itself.

#[path = "../../../../node/tests/cluster/bucket.rs"]
#[expect(dead_code, reason = "shared with the tests of the node, which use more of it")]
mod bucket;
#[path = "../../../../node/tests/cluster/cluster.rs"]
#[expect(dead_code, reason = "shared with the tests of the node, which use more of it")]
mod cluster;
mod collection;
mod moving;
mod same_seed;
mod short_paths;
mod strong;
