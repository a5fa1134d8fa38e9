//! End-to-end tests with real processes, sockets and disks.
//!
//! A test that stops nodes or changes the cluster has a testnet of its own; the others share one.
//! Prefer `node/tests/cluster`, which runs on virtual time. These tests need all executables to be
//! up to date, so run them with `cargo test --workspace --test processes [FILTER]`.

mod alterations;
mod attacks;
mod backup;
mod buckets;
mod client_datacenter;
mod cluster;
mod command_count;
mod concurrent_clients;
mod damage;
mod data_loss;
mod downgrade;
mod dump;
mod executables;
mod explain;
mod export;
mod failing_disk;
mod faults;
mod files;
mod gateway_limits;
mod growth;
mod growth_under_kills;
mod history_check;
mod http;
mod indexes;
mod isolation;
mod kills;
mod kinds;
mod links;
mod load_and_faults;
mod locks;
mod names;
mod node_faults;
mod outage;
mod output;
mod positions;
mod redis;
mod refusals;
mod removed_access;
mod repair;
mod residuals;
mod restored_buckets;
mod retention;
mod rows;
mod scenarios;
mod selectors;
mod sets;
mod shell;
mod simulated_wan;
mod start;
mod testnet;
mod testnet_status;
mod top;
mod torture;
mod transactions;
mod tune;
