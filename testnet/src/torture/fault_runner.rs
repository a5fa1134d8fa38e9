//! Executes a torture plan: injects each fault on schedule, heals it when it ends and reports both.
//!
//! A wipe waits until the cluster is healthy, which delays all later steps. Steps that no longer
//! fit into the run are skipped. A node that exits unexpectedly is reported with its last log lines
//! and restarted.

use std::{collections::BTreeMap, time::Duration};

use atoll_cli::exit::{CliError, CliResult, Exit};
use atoll_ring::NodeId;
use atoll_wire::FaultList;
use atoll_workload::FaultNote;
use itertools::Itertools;
use tokio::{
    sync::mpsc::UnboundedSender,
    time::{Instant, sleep_until},
};

use super::{
    FaultKind, lists,
    plan::{TorturePlan, TortureStep},
};
use crate::{
    faults::{self, TestnetFault, TestnetFaultEffect},
    node::TestnetNode,
    readiness,
    start::{self, Launcher},
    stop::{self, Outage},
    testnet::{Testnet, TestnetLock},
};

/// A node process that exited without being stopped or killed.
pub struct UnexpectedExit {
    /// The node.
    pub node: NodeId,
    /// The last lines of its log.
    pub last_lines: Vec<String>,
}

/// Executes a plan on a testnet whose nodes are all running.
pub struct FaultRunner<'a> {
    testnet: &'a Testnet,
    /// Silent, because the runner reports its own events.
    launcher: Launcher,
    nodes: Vec<TestnetNode>,
    /// The active faults.
    active: Vec<TestnetFault>,
    started_at: Instant,
    /// The accumulated delay of the schedule.
    delay: Duration,
    /// The last time a fault was injected or healed.
    last_change: Instant,
    /// The nodes that have exited without being stopped or killed.
    pub unexpected_exits: Vec<UnexpectedExit>,
    /// Receives the progress events, for the history.
    notes: UnboundedSender<FaultNote>,
    /// The number of injected faults of each kind.
    pub injected: BTreeMap<FaultKind, u64>,
}

impl<'a> FaultRunner<'a> {
    /// Creates a runner whose schedule starts now and which reports progress to `notes`.
    pub fn new(
        testnet: &'a Testnet,
        launcher: &Launcher,
        notes: UnboundedSender<FaultNote>,
    ) -> Self {
        let now = Instant::now();
        FaultRunner {
            testnet,
            launcher: launcher.silent(),
            nodes: testnet.nodes(),
            active: Vec::new(),
            started_at: now,
            delay: Duration::ZERO,
            last_change: now,
            unexpected_exits: Vec::new(),
            notes,
            injected: BTreeMap::new(),
        }
    }

    /// Executes the plan for `length` or until the future is dropped. Call [`FaultRunner::undo`]
    /// afterwards.
    pub async fn run_plan(&mut self, plan: &TorturePlan, length: Duration) -> CliResult {
        let end = self.started_at + length;
        let mut upcoming = plan.steps.iter().peekable();
        let mut active: Vec<(Instant, &TortureStep)> = Vec::new();
        loop {
            let next_heal = active.iter().map(|(until, _)| *until).min();
            // A fault that started late also ends late, so the next step may have to wait for it.
            let next = upcoming
                .peek()
                .filter(|step| step.is_compatible_with(&active))
                .map(|step| self.started_at + step.at + self.delay);
            let moment = next_heal.into_iter().chain(next).min().unwrap_or(end).min(end);
            let next_check = Instant::now() + CHECK_INTERVAL;
            sleep_until(moment.min(next_check)).await;
            self.restart_crashed_nodes().await?;
            let now = Instant::now();
            if now >= end {
                return Ok(());
            }
            for (_, step) in active.extract_if(.., |(until, _)| *until <= now) {
                self.heal(&step.fault).await?;
            }
            if next.is_some_and(|next| next <= now) {
                let step = upcoming.next().expect("peek returned a step");
                if step.kind.destroys_data() && !self.wait_until_healthy(end, step).await? {
                    continue;
                }
                if Instant::now() + step.duration >= end {
                    self.report(format!("{step}: skipped, not enough time left"));
                    continue;
                }
                self.inject(step).await?;
                active.push((Instant::now() + step.duration, step));
            }
        }
    }

    /// Heals all faults, starts all nodes and waits until they are ready.
    pub async fn undo(&mut self) -> CliResult {
        let _lock = self.lock().await?;
        stop::resume(self.nodes.iter().map(TestnetNode::process), &self.launcher)?;
        let ended_faults = std::mem::take(&mut self.active);
        if ended_faults.iter().any(|fault| fault.effect.uses_fault_list()) {
            // first, because an isolated node may never become ready
            self.push_fault_lists().await?;
        }
        let forever = std::future::pending();
        let names = start::start(self.testnet, &self.launcher, self.nodes.clone(), forever)
            .await
            .map_err(degraded)?
            .iter()
            .map(|node| node.id)
            .join(" ");
        let started = if names.is_empty() { names } else { format!("; {names} started") };
        self.report(format!("all faults healed{started}"));
        Ok(())
    }

    /// Updates the fault list of every node to match the active faults.
    async fn push_fault_lists(&self) -> CliResult {
        let ids = self.nodes.iter().map(|node| node.id).collect_vec();
        let put =
            |node, list: &mut FaultList| lists::apply_active_faults(list, node, &ids, &self.active);
        faults::change_within(self.launcher.ready_timeout, self.testnet, &self.nodes, put).await
    }

    /// Reports an event that is not a new fault.
    fn report(&self, text: String) {
        self.announce(None, text);
    }

    /// Prints an event and passes it on for the history. Only an injected fault has a `kind`.
    fn announce(&self, kind: Option<String>, description: String) {
        eprintln!("{:>7.1} s  {description}", self.started_at.elapsed().as_secs_f64());
        let _ = self.notes.send(FaultNote { kind, description });
    }

    async fn inject(&mut self, step: &TortureStep) -> CliResult {
        let _lock = self.lock().await?;
        self.announce(Some(step.kind.as_str().to_owned()), step.to_string());
        *self.injected.entry(step.kind).or_default() += 1;
        self.active.push(step.fault.clone());
        if let TestnetFaultEffect::Outage(outage) = step.fault.effect {
            let nodes = self.nodes_of(&step.fault);
            outage.begin(&nodes, &self.launcher).await?;
        } else {
            self.push_fault_lists().await?;
        }
        self.last_change = Instant::now();
        Ok(())
    }

    async fn heal(&mut self, fault: &TestnetFault) -> CliResult {
        let _lock = self.lock().await?;
        self.active.retain(|other| other != fault);
        let text = if let TestnetFaultEffect::Outage(outage) = fault.effect {
            // Do not wait for readiness: starting while other nodes are down is part of the test.
            outage.end(self.testnet, &self.launcher, &self.nodes_of(fault)).map_err(degraded)?;
            let verb = if outage == Outage::Pause { "resumed" } else { "started" };
            format!("{} {verb}", fault.groups.iter().flatten().join(" "))
        } else {
            self.push_fault_lists().await?;
            format!("{fault} healed")
        };
        self.last_change = Instant::now();
        self.report(text);
        Ok(())
    }

    /// Waits until the cluster can tolerate the loss of a disk. Returns false on timeout.
    async fn wait_until_healthy(&mut self, end: Instant, step: &TortureStep) -> CliResult<bool> {
        let started_at = Instant::now();
        let until = (started_at + HEALTH_TIMEOUT).min(end);
        let mut is_reported = false;
        loop {
            let problem = readiness::find_problem(self.testnet, self.last_change.elapsed()).await?;
            self.restart_crashed_nodes().await?;
            let Some(problem) = problem else { break };
            if Instant::now() >= until {
                self.report(format!(
                    "{step}: skipped after waiting {:.0?}: {problem}",
                    started_at.elapsed()
                ));
                self.delay += started_at.elapsed();
                return Ok(false);
            }
            if !is_reported {
                self.report(format!("{step}: waiting: {problem}"));
            }
            is_reported = true;
            sleep_until((Instant::now() + HEALTH_POLL_INTERVAL).min(until)).await;
        }
        self.delay += started_at.elapsed();
        Ok(true)
    }

    /// Records and restarts nodes that have exited unexpectedly.
    async fn restart_crashed_nodes(&mut self) -> CliResult {
        let is_down_by_fault = |node: &TestnetNode| {
            let mut active = self.active.iter().filter(|fault| fault.involves(node.id));
            active.any(|fault| !fault.effect.uses_fault_list())
        };
        let mut expected = self.nodes.clone();
        expected.retain(|node| !is_down_by_fault(node));
        for node in expected {
            if node.has_process()? {
                continue;
            }
            // `testnet restart` holds the lock until the node is running again.
            let _lock = self.lock().await?;
            if node.has_process()? {
                continue;
            }
            self.report(format!("{} EXITED UNEXPECTEDLY; restarting it", node.id));
            let last_lines = start::last_lines(&node.log(), 0);
            self.unexpected_exits.push(UnexpectedExit { node: node.id, last_lines });
            self.launcher.spawn(self.testnet, &node).map_err(degraded)?;
        }
        Ok(())
    }

    fn nodes_of(&self, fault: &TestnetFault) -> Vec<TestnetNode> {
        self.nodes.iter().filter(|node| fault.involves(node.id)).cloned().collect()
    }

    /// Acquires the lock for a single action, so that other commands can run in between.
    async fn lock(&self) -> CliResult<TestnetLock> {
        self.testnet.lock(self.launcher.lock_timeout()).await
    }
}

/// Marks the failure of a node to start as a failure of the cluster to recover.
fn degraded(error: CliError) -> CliError {
    CliError { exit: Exit::Degraded, ..error }
}

impl TortureStep {
    /// Returns true if this step does not conflict with the active steps.
    fn is_compatible_with(&self, active: &[(Instant, &TortureStep)]) -> bool {
        !active.iter().any(|(_, other)| other.fault.overlaps(&self.fault))
            && (!self.kind.destroys_data() || active.is_empty())
    }
}

/// Interval between checks for unexpected exits.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Time allowed for the cluster to become healthy before a wipe. Recovery from data loss takes at
/// least a minute.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(120);
const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(500);
