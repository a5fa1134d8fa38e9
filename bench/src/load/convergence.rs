//! Measures how long replicas take to converge after a fault ends.
//!
//! ```text
//!   fault ─────────────────────────── ends ──────────────────────────────────────────────►
//!   write dedicated keys                   read each key once and compare all owners
//! ```
//!
//! A check reads from *all* owners, and the receipt shows which of them were out of date. The read
//! also repairs the key, so each key is checked only once, and the results reflect only hinted
//! handoff and anti-entropy. The interval between checks starts short and grows, to measure fast
//! convergence precisely and still observe slow convergence. Every run uses the same keys
//! (`bench-heal:0000000042`), and they remain in the cluster.

use std::{cell::RefCell, rc::Rc, time::Duration};

use atoll_client::{ReplicaOutcome, RequestError};
use bytes::Bytes;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    FaultConvergence,
    load::{shared::LoadState, window::MeasurementWindow},
    report::round,
};

/// Measures convergence after each fault of a run.
pub(crate) struct ConvergenceMonitor {
    load: Rc<LoadState>,
    window: Rc<MeasurementWindow>,
    /// The faults, in the order in which they started.
    faults: RefCell<Vec<MonitoredFault>>,
    /// The tasks that write and check keys.
    in_flight: RefCell<JoinSet<()>>,
}

/// One fault and the checks made after it ended.
#[derive(Default)]
struct MonitoredFault {
    fault: usize,
    /// Keys whose write was acknowledged while the fault was active.
    written: Vec<u32>,
    ended_at: Option<Instant>,
    checks: Vec<ReplicaCheck>,
}

/// The result of comparing the replicas of one key.
#[derive(Clone, Copy)]
struct ReplicaCheck {
    /// The time from the end of the fault to the check.
    after: Duration,
    /// True if all owners responded and none was out of date.
    agreed: bool,
}

impl ConvergenceMonitor {
    pub fn new(load: Rc<LoadState>, window: Rc<MeasurementWindow>) -> Rc<ConvergenceMonitor> {
        Rc::new(ConvergenceMonitor {
            load,
            window,
            faults: RefCell::default(),
            in_flight: RefCell::default(),
        })
    }

    /// Records the start of a fault. If it `ends` within the run, keys are written until then. Must
    /// run in a `LocalSet`.
    pub fn on_fault_start(self: &Rc<Self>, fault: usize, ends: bool) {
        let mut faults = self.faults.borrow_mut();
        faults.push(MonitoredFault { fault, ..MonitoredFault::default() });
        if ends {
            self.in_flight.borrow_mut().spawn_local(self.clone().write(faults.len() - 1));
        }
    }

    /// Records the end of a fault and starts the checks. Must run in a `LocalSet`.
    pub fn on_fault_end(self: &Rc<Self>, fault: usize) {
        let mut faults = self.faults.borrow_mut();
        let index = faults
            .iter()
            .position(|monitored| monitored.fault == fault)
            .expect("the fault has started");
        faults[index].ended_at = Some(Instant::now());
        self.in_flight.borrow_mut().spawn_local(self.clone().check_keys(index));
    }

    /// Returns the results in the order in which the faults started. An entry is `None` if the
    /// fault did not end or no key was written.
    pub async fn results(&self) -> Vec<Option<FaultConvergence>> {
        self.in_flight.take().join_all().await;
        self.faults.borrow().iter().map(|monitored| summarize(&monitored.checks)).collect()
    }

    /// Writes keys until the fault ends. Writes are concurrent, because one sent to a partitioned
    /// node may block for the entire fault.
    async fn write(self: Rc<Self>, index: usize) {
        let first = u32::try_from(index).unwrap_or(u32::MAX).wrapping_mul(KEYS);
        let mut writing = JoinSet::new();
        for key in (0..KEYS).map(|key| first.wrapping_add(key)) {
            let next = Instant::now() + WRITE_INTERVAL;
            let monitor = self.clone();
            writing.spawn_local(async move {
                if monitor.put(key).await.is_ok() && monitor.is_active(index) {
                    monitor.faults.borrow_mut()[index].written.push(key);
                }
            });
            while writing.try_join_next().is_some() {}
            if writing.len() >= MAX_CONCURRENT_WRITES {
                writing.join_next().await;
            }
            sleep_until(next).await;
            if !self.is_active(index) {
                break;
            }
        }
        writing.join_all().await;
    }

    fn is_active(&self, index: usize) -> bool {
        self.faults.borrow()[index].ended_at.is_none() && Instant::now() < self.window.end.get()
    }

    /// Writes a key with the run's settings, replacing any value from an earlier run.
    async fn put(&self, key: u32) -> Result<(), RequestError> {
        let load = &self.load;
        let mut name = load.extra_names("heal");
        let name = name.get(key);
        let client = load.client(key);
        let context = client.get(name, &load.context_read_options(key)).await?.context;
        let options = load.options(&load.run.quorum);
        client.put(name, Bytes::from_static(b"heal"), context.as_ref(), &options).await.map(drop)
    }

    /// Checks each key once, in write order, until none is left or the run ends.
    async fn check_keys(self: Rc<Self>, index: usize) {
        let written = std::mem::take(&mut self.faults.borrow_mut()[index].written);
        let ended_at = self.faults.borrow()[index].ended_at.expect("the fault has ended");
        let mut checking = JoinSet::new();
        for (keys_checked, key) in written.into_iter().enumerate() {
            if Instant::now() >= self.window.end.get() {
                break;
            }
            let monitor = self.clone();
            checking.spawn_local(async move {
                let after = ended_at.elapsed();
                let agreed = monitor.replicas_match(key).await;
                monitor.faults.borrow_mut()[index].checks.push(ReplicaCheck { after, agreed });
            });
            sleep(CHECK_INTERVAL * (1_u32 << (keys_checked / CHECKS_PER_INTERVAL))).await;
        }
        checking.join_all().await;
    }

    async fn replicas_match(&self, key: u32) -> bool {
        let response =
            self.load.get_from_all_owners(key, self.load.extra_names("heal").get(key)).await;
        response.is_ok_and(|reply| {
            reply.receipt.replicas.iter().all(|replica| replica.outcome == ReplicaOutcome::Current)
        })
    }
}

/// Summarizes the checks. Returns `None` if there are none.
fn summarize(checks: &[ReplicaCheck]) -> Option<FaultConvergence> {
    let mut checks = checks.to_vec();
    checks.sort_unstable_by_key(|check| check.after);
    let differed = checks.iter().filter(|check| !check.agreed).count();
    let last = checks.iter().rposition(|check| !check.agreed);
    let since = &checks[last.map_or(0, |last| last + 1)..];
    let after = since.first().filter(|_| since.len() >= MIN_CONSECUTIVE_MATCHES);
    (!checks.is_empty()).then(|| FaultConvergence {
        keys_checked: checks.len() as u64,
        differed: differed as u64,
        after_s: after.map(|check| round(check.after.as_secs_f64(), 3)),
    })
}

/// The maximum number of keys per fault.
const KEYS: u32 = 1000;

const WRITE_INTERVAL: Duration = Duration::from_millis(5);
const MAX_CONCURRENT_WRITES: usize = 64;

/// The initial interval between checks, and the number of checks after which it doubles. 1,000
/// checks take a minute.
const CHECK_INTERVAL: Duration = Duration::from_millis(10);
const CHECKS_PER_INTERVAL: usize = 200;

/// The number of consecutive matching keys required. If one key in 33 still differed, the
/// probability of missing that would be 5 %.
const MIN_CONSECUTIVE_MATCHES: usize = 100;

#[cfg(test)]
mod tests {
    use super::*;

    fn checks(agreed: impl IntoIterator<Item = bool>) -> Vec<ReplicaCheck> {
        let check = |(index, agreed)| ReplicaCheck { after: CHECK_INTERVAL * index, agreed };
        (0..).zip(agreed).map(check).collect()
    }

    #[test]
    fn convergence_is_the_first_check_after_the_last_difference() {
        let mut agreed = vec![true; 300];
        (agreed[3], agreed[50]) = (false, false);
        let expected = |keys_checked, differed, after_s| {
            Some(FaultConvergence { keys_checked, differed, after_s })
        };
        assert_eq!(summarize(&checks(agreed.clone())), expected(300, 2, Some(0.51)));
        agreed[201] = false;
        assert_eq!(summarize(&checks(agreed)), expected(300, 3, None), "98 are not enough");
        assert_eq!(summarize(&checks([true; 100])), expected(100, 0, Some(0.0)));
        assert_eq!(summarize(&[]), None);
    }
}
