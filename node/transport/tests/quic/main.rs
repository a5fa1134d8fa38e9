//! Tests of the transport over real QUIC on the loopback interface, with ephemeral ports and
//! per-test certificates.
//!
//! No test asserts an upper bound on time. Tests wait for the condition itself, and a watchdog
//! fails them if it never holds.

#![expect(clippy::disallowed_methods, reason = "certificates use the local clock")]

mod addresses;
mod calls;
mod certificates;
mod chains;
mod drain;
mod floods;
mod forged;
mod garbage;
mod hostile;
mod lazy;
mod link_faults;
mod long_links;
mod memory;
mod peers;
mod raw;
mod renewal;
mod restart;
mod revocation;
mod roles;
mod small_file;
mod support;
mod threads;
