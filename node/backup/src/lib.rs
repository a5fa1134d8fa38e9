//! Backups: taking, storing, verifying and restoring them. [`atoll_node::backup`] is the node's
//! side.
//!
//! | module | contents |
//! |---|---|
//! | [`mod@cut`] | the client's side, and why the snapshots of all nodes are consistent |
//! | [`mod@coverage`] | which nodes a backup must include |
//! | [`mod@transfer`] | copying the files that an earlier backup lacks |
//! | [`mod@file`], [`mod@set`], [`mod@writer`] | the files of a node, and the backup's directory |
//! | [`mod@storage`] | the file system or object store that holds the directory |
//! | [`mod@verify`] | offline verification |
//! | [`mod@restore`] | creating a data directory from a backup |
//! | [`mod@bucket`] | reading one bucket from a backup |
//!
//! This crate is separate from the node so that it can be compiled without optimization.

pub mod bucket;
pub mod coverage;
pub mod cut;
pub mod file;
pub mod min_revision;
pub mod restore;
pub mod restore_access;
pub mod set;
pub mod storage;
mod stored;
pub mod transfer;
pub mod verify;
pub mod writer;
