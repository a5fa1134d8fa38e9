//! The HTTP gateway: a REST API for the cluster, and Prometheus metrics.
//!
//! The gateway runs on top of the Rust client. [`serve`](serve()) accepts
//! connections and limits the resources of unauthenticated peers. `resources.rs` defines the
//! endpoints. `gateway.rs` handles a request: it authenticates the caller (`guard.rs`,
//! [`crate::tokens`]), parses the query (`query.rs`) and calls the handler (`keys.rs`,
//! `listing.rs`, `events.rs` and others). `console.rs` serves the web console at `/ui/`, and
//! `problem.rs` formats errors.

mod buckets;
mod calls;
mod cluster;
mod conditions;
mod console;
pub(crate) mod discovery;
mod events;
mod feed;
mod gateway;
mod guard;
mod health;
mod idempotency;
mod keys;
mod listing;
mod locks;
mod logs;
mod many;
mod metrics;
mod openapi;
mod operation;
mod path;
mod prepare;
mod problem;
mod query;
mod request;
mod resources;
mod response;
mod rows;
mod serve;
mod starting;
mod token_lookup;
mod transaction;

pub use discovery::AdvertisedUrl;
pub use gateway::HttpGateway;
pub use metrics::cluster_metric_descriptions;
pub use problem::GATEWAY_PROBLEMS;
pub use serve::{serve, serve_socket};
pub use starting::serve_starting;
