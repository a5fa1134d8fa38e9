//! Generates random faults from a seed and injects them into the real processes of a testnet.
//!
//! A [`TorturePlan`] is a pure function of the seed. `lists` converts the active faults into
//! per-node fault lists. [`FaultRunner`] executes the plan, reports each action and finally heals
//! everything. The workload and the history check are not part of this module.
//!
//! **Limit on data loss.** The guarantees tolerate the loss of one disk at a time, in combination
//! with any other faults. A disk is therefore wiped only when the cluster is healthy: all nodes are
//! up, no data is unverified, no hints are pending, and every partition has been compared since the
//! last fault (see `crate::readiness`). If that is not reached in time, the step is skipped and
//! reported. All other faults can affect any number of nodes at any time, because they reduce
//! availability but lose no data.

mod fault_runner;
mod kind;
mod lists;
mod plan;

pub use fault_runner::{FaultRunner, UnexpectedExit};
pub use kind::FaultKind;
pub use plan::TorturePlan;
