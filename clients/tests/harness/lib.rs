//! Clients that speak HTTP and the Redis protocol without any Atoll code, and a cluster on virtual
//! time whose gateways they can use. The tests of real processes use the same clients over TCP.

#![expect(missing_docs, reason = "the names of most test helpers suffice")]

mod cluster;
mod http;
mod redis;
mod stream;

pub use cluster::{VirtualCluster, bucket_spec, connect, map_database, token_spec};
pub use http::{Headers, HttpResponse, HttpTestClient, KEYS};
pub use redis::{RedisEndpoint, RedisTestClient, repeat};
pub use stream::{Endpoint, TestStream};
