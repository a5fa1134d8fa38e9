//! Whole clusters in one thread: real nodes over a network and disks in memory, on virtual time.
//!
//! `cluster` builds them and speaks to them as a client does; the other modules ask, one subject each, what a user could
//! notice (random histories are the business of `testnet/sim`). Disks lose what was not synced when their node crashes, so "acknowledged"
//! means what it says.

mod authorization;
mod backup;
mod backup_cut;
mod backup_verify;
mod batches;
mod blocking;
mod bucket;
mod buckets;
mod change_cost;
mod clock;
mod cluster;
mod collection;
mod coordinators;
mod counting;
mod damaged_ranges;
mod damaged_strong_keys;
mod doubt;
mod dump;
mod durability;
mod engine;
mod exchange;
mod exchange_cost;
mod expiry;
mod explain;
mod failing_disk;
mod failures;
mod fencing;
mod full_disk;
mod hedge;
mod hints;
mod kinds;
mod large;
mod layering;
mod list;
mod load_shedding;
mod many;
mod move_cost;
mod permissions;
mod quarantine;
mod quorums;
mod rebalance;
mod removed_access;
mod repair;
mod replans;
mod replicas;
mod request_stats;
mod retire;
mod rollback;
mod scrub;
mod sessions;
mod siblings;
mod sloppy;
mod startup;
mod storage;
mod storage_commit_queued;
mod storage_directory;
mod storage_memory;
mod storage_meta;
mod storage_record;
mod storage_rows;
mod strong;
mod testing_faulty_store;
mod tombstones;
mod trace;
mod transactions;
mod versions;
mod voters;

/// The allocator of the server, so that the cost tests measure what it would do.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
