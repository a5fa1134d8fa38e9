//! End-to-end tests with real processes, sockets and disks.
//!
//! A test that stops nodes or changes the cluster has a testnet of its own; the others share one.
//! Prefer `node/tests` and `clients/tests`, which run on virtual time. `cargo test --workspace`
//! skips this target; run it with `cargo test --workspace --test processes [FILTER]`.

mod alterations;
mod attacks;
mod backup;
mod buckets;
mod client_datacenter;
mod cluster;
mod concurrent_clients;
mod damage;
mod data_loss;
mod downgrade;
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
mod simulated_wan;
mod start;
#[path = "../support/mod.rs"]
mod support;
mod testnet_status;
mod top;
mod torture;
mod transactions;

use support::{gateways, testnet};
