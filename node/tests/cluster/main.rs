//! Cluster tests on a single thread: real nodes with an in-memory network and disks, running in
//! virtual time.
//!
//! The library of this package builds a cluster and acts as its client. Each module here tests one
//! area of user-visible behavior; randomized histories are covered by `testnet/sim`.

mod achieved;
mod admission;
mod alter;
mod authorization;
mod backup;
mod backup_bucket;
mod backup_cut;
mod backup_incremental;
mod backup_verify;
mod batches;
mod blocking_read_repair;
mod buckets;
mod change_cost;
mod clock;
mod cold_reads;
mod coordinators;
mod counting;
mod damaged_ranges;
mod damaged_strong_keys;
mod datacenter_moves;
mod datacenter_reads;
mod downgrade;
mod drain;
mod dump;
mod durability;
mod engine;
mod exchange;
mod exchange_cost;
mod expiry;
mod explain;
mod failing_disk;
mod failures;
mod fast_paths;
mod feed;
mod fencing;
mod find;
mod full_disk;
mod gc;
mod goals;
mod hedge;
mod hints;
mod history;
mod isolation;
mod key_expiry;
mod kinds;
mod large;
mod large_cluster;
mod layering;
mod list;
mod many;
mod move_cost;
mod mutations;
mod permissions;
mod quarantine;
mod quorums;
mod rebalance;
mod recovery;
mod removed_access;
mod repair;
mod replans;
mod replicas;
mod request_stats;
mod retire;
mod rollback;
mod rows;
mod scrub;
mod sessions;
mod siblings;
mod sloppy;
mod staleness;
mod staleness_load;
mod staleness_wan;
mod startup;
mod storage;
mod storage_commit_queued;
mod storage_directory;
mod storage_memory;
mod storage_meta;
mod storage_record;
mod storage_rows;
mod strong;
mod strong_expiry;
mod testing_faulty_store;
mod tokens;
mod tombstones;
mod topology;
mod trace;
mod traffic;
mod transactions;
mod versions;
mod voters;
mod wan_hints;
mod wan_repair;
mod wan_rules;
mod wan_writes;

use atoll_node_tests::{bucket, cluster};

/// The server's allocator, so that the cost tests match production.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
