//! The HTTP door: a cluster for every language, and its metrics for Prometheus.
//!
//! It stands beside the nodes and not in them, on top of the client that Rust programs embed. A request comes in at [`serve`](serve()), which bounds what
//! strangers can take up. The table in `resources.rs` says what can be asked; `door.rs` has the way of a request: who asks (`guard.rs`,
//! [`crate::tokens`]), with which choices (`query.rs`), and who answers (`keys.rs`, `listing.rs`, `events.rs` and so on). `console.rs` has the pages at `/ui/`. What goes wrong is a
//! `problem.rs`.

mod cluster;
mod conditions;
mod console;
mod door;
mod events;
mod guard;
mod health;
mod keys;
mod listing;
mod many;
mod metrics;
mod openapi;
mod operation;
mod path;
mod problem;
mod query;
mod request;
mod resources;
mod serve;
mod transaction;

pub use door::Door;
pub use serve::serve;
