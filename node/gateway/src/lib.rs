//! Gateways that serve a cluster over HTTP and over the Redis protocol.
//!
//! Both gateways are built on the Rust client. [`listener`] accepts connections, terminates TLS
//! and closes dead connections. [`tokens`] authenticates callers and decides which buckets they may
//! use. `quota.rs` limits the resources of each client. [`http`] and [`redis`] implement the two
//! protocols.

pub mod http;
pub mod listener;
mod quota;
pub mod redis;
pub mod tokens;
