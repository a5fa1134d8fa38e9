//! Gateways that serve a cluster over HTTP and over the Redis protocol.
//!
//! Both gateways are built on the Rust client. [`listener`] accepts connections, terminates TLS
//! and closes dead connections. [`tokens`] authenticates callers and decides which buckets they may
//! use. `quota.rs` limits the resources of each client. [`http`] and [`redis`] implement the two
//! protocols. [`service`] starts and drains them, either in `atoll serve` or [`embedded`] in a
//! node.

pub mod embedded;
pub mod http;
pub mod listener;
pub mod metrics;
mod quota;
pub mod redis;
pub mod service;
pub mod tokens;
