//! A deterministic simulator: real nodes run in one thread on virtual time, with a simulated
//! network and simulated disks that model crashes. All faults derive from one seed.
//!
//! Start with [`run`], which executes one seed.
//! - [`profile`] selects the topology: one datacenter or several, with or without bounded reads.
//! - [`cluster`] holds the nodes and their machines.
//! - [`clients`] connects the client library, on which `atoll-workload` uses the [`buckets`].
//!   [`watch`], [`feed`], [`queries`], [`transfers`] and [`backup`] are further clients with their
//!   own checks.
//! - [`faults`] names the fault kinds and [`nemesis`] injects them. [`operator`] changes the ring
//!   during the run.
//! - [`durable_copies`] prevents faults that would destroy the last copy of any data, so every loss
//!   is a bug in the node.
//! - [`recorder`] records the history, which `atoll-check` verifies.
//!   [`mutations`] proves that the checks detect bugs.
//! - [`many`] runs seeds in parallel.
//!
//! A quarter of the runs use the real storage engine ([`engine_disk`]) and corrupt its files.
//! [`bit_rot`] is a separate scenario that injects only single-bit errors, many per run.
//!
//! The same seed reproduces a run exactly: there is one thread, the clock advances only when all
//! tasks are waiting, and all randomness comes from one RNG, which is split for independent
//! components.

#![deny(missing_docs)]

pub mod access;
pub mod backup;
pub mod bit_rot;
pub mod buckets;
pub mod clients;
pub mod cluster;
pub mod durable_copies;
pub mod engine_disk;
pub mod faults;
pub mod feed;
pub mod indexes;
pub mod many;
pub mod mutations;
pub mod nemesis;
pub mod operator;
pub mod profile;
pub mod queries;
pub mod recorder;
pub mod run;
pub mod stats;
pub mod transfers;
pub mod watch;
pub mod world;
