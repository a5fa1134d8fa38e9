//! Gateways that serve a cluster over HTTP and over the Redis protocol.
//!
//! Both gateways are built on the Rust client. [`listener`] accepts connections, terminates TLS
//! and limits the resources of unauthenticated peers. [`tokens`] authenticates callers and decides
//! which buckets they may use. [`http`] and [`redis`] implement the two protocols.

pub mod http;
pub mod listener;
pub mod redis;
pub mod tokens;
