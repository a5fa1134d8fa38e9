//! Real processes, real sockets, real disks: the program as a user has it.
//!
//! A test that stops nodes or changes the cluster has a testnet of its own; the others share one.
//! Prefer `node/tests/cluster`, which runs on virtual time. These tests need all executables to be
//! up to date, so run them with `cargo test --workspace --test processes [FILTER]`.

mod attacks;
mod backup;
mod buckets;
mod cluster;
mod command_count;
mod crowd;
mod damage;
mod dump;
mod executables;
mod explain;
mod failing_disk;
mod faults;
mod files;
mod growth;
mod growth_under_kills;
mod http;
mod judged;
mod kills;
mod kinds;
mod links;
mod load_and_faults;
mod locks;
mod lost;
mod names;
mod node_faults;
mod outage;
mod output;
mod positions;
mod redis;
mod refusals;
mod remains;
mod removed_access;
mod repair;
mod reports;
mod selectors;
mod start;
mod stories;
mod testnet;
mod torture;
mod transactions;
mod tune;
mod watch;
