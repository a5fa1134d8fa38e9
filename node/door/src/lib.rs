//! What all doors share. A door serves a cluster in another protocol, from a process beside the nodes.
//!
//! [`listener`] accepts connections, speaks TLS and bounds what strangers can take up. [`tokens`] authenticates callers and says
//! which buckets they may use.

pub mod listener;
pub mod tokens;
