//! Tests of the Rust client and of both gateways, with real nodes on virtual time.

mod catalog;
mod http;
mod redis;
mod resend;
mod transactions;

use atoll_node_tests::{bucket, cluster};

/// The server's allocator, which is faster than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
