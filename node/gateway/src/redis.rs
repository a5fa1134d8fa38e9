//! The Redis door: RESP2 and RESP3 on top of the client that Rust programs embed. `docs/redis.md` is its manual.
//!
//! ```text
//!  connection.rs   buffers and pipelining; protocol.rs reads commands, reply.rs writes replies
//!  session.rs      who asks, in which database, with which quorum; MULTI
//!  commands.rs     the table of all commands; commands/ has what they do
//!  keys.rs         the keys of one command, in memory
//!  store.rs        loads those keys and stores their edits: as CRDT operations, or by compare-and-set
//! ```
//!
//! A command on data is a plain function of keys in memory. It never waits and does not know what kind of bucket it runs on.

mod arguments;
mod budget;
mod commands;
mod connection;
mod door;
mod error;
mod glob;
mod keys;
mod protocol;
mod reply;
mod session;
mod store;

pub use arguments::parse_choices;
pub use door::{DEFAULT_DATABASE, Door, serve};
