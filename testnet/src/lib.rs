//! Starts, inspects, pauses and kills real Atoll nodes on the local machine.
//!
//! A [`Testnet`] is a directory and one process per node, all on 127.0.0.1, with its own
//! certificate authority. There is no supervisor: each command finds the processes through their
//! PID files and verifies their identity before it signals them.
//!
//! Start reading at [`up`](up()), which calls the other parts in order:
//! - [`spec`]: the settings, which are fixed at creation.
//! - [`ports`] and `credentials`: port allocation, certificates and configuration files.
//! - [`start`], [`stop`] and [`process`]: process control and protection against stale PIDs.
//! - `wan`: datacenters and the simulated delay between them.
//! - [`select`]: node selectors.
//! - [`grow`]: adds and removes nodes of a running testnet.
//! - [`faults`]: injects faults through the nodes' fault lists. [`torture`] injects and heals
//!   random faults from a seed.
//! - [`commands`]: the `atoll testnet` commands.
//! - [`recreate()`]: creates a testnet for the cluster in a backup.
//!
//! [`ConvergenceWaiter`] works on any cluster: it collects the final state of all replicas for the
//! history checker.
//!
//! Progress is reported as [`TestnetEvent`]s, which the caller prints. This crate never reads or
//! edits the stored data of a node directly.

#[macro_use]
extern crate atoll_cli; // `print!` and its relatives, which do not panic on a closed stream

use atoll_cli::pki::{files, state_dir};

pub mod certificates;
mod claim;
pub mod commands;
mod convergence;
mod credentials;
mod down;
mod event;
pub mod failure;
pub mod faults;
mod gateway;
pub mod grow;
mod health;
pub mod logs;
pub mod membership;
pub mod node;
mod pid_file;
mod poll;
pub mod ports;
mod probe;
pub mod process;
mod recreate;
pub mod select;
mod smoke_check;
pub mod spec;
pub mod start;
pub mod status;
pub mod stop;
mod testnet;
pub mod torture;
mod up;
pub mod usage;
mod wan;

pub use atoll_cli::pki::FileError;
pub use claim::ClaimError;
pub use convergence::{ConvergenceError, ConvergenceWaiter, FinalState};
pub use credentials::TestnetCredentialsError;
pub use down::down;
pub use event::{EventSink, TestnetEvent};
pub use faults::{FaultError, NodeFault};
pub use gateway::{TestnetGateway, TestnetGatewayError};
pub use grow::AddError;
pub use health::{LinkStatus, NodeConnectivity, NodeProblem};
pub use membership::{AddedNode, MembershipChanges};
pub use node::TestnetNode;
pub use pid_file::ProcessCondition;
pub use ports::NoPorts;
pub use probe::{NodeProbe, ProbeError};
pub use recreate::recreate;
pub use select::{NodeSelection, RandomSample, SelectError, Selector, Selectors};
pub use smoke_check::SmokeCheck;
pub use spec::{NODES_MAX, SpecError, SpecOverrides, TestnetSpec};
pub use start::{Launcher, StartError};
pub use state_dir::{StateDir, StateDirError};
pub use status::{
    NodeReport, STATUS_TIMEOUT, TestnetMonitor, TestnetNodeState, TestnetSnapshot, snapshot, status,
};
pub use stop::Outage;
pub use testnet::{Testnet, TestnetLock, TestnetOpenError};
pub use up::{UpError, UpResult, up};
pub use wan::{DatacenterSizes, RoundTripTimes};
