//! Runs a node as a process: its settings, its sockets, bootstrap, startup and shutdown.
//!
//! This crate is compiled without optimization, and so is every generic or `async` function that it
//! calls. A function of another crate that starts frequent work must therefore return a boxed
//! future, as [`atoll_node::Node::start`] does.

pub mod config;
mod listen;
pub mod run;
pub mod stored_access;

pub use config::{ConfigError, NodeConfig};
pub use listen::advertised as advertised_address;
pub use run::{
    NodeRunError,
    bootstrap::{ClusterConflict, known_node},
    recovery::{QuorumRecovery, RecoveryError},
    run,
};
