//! The faults that `atoll bench run --fault` injects during a load.
//!
//! Each fault is a start time followed by the arguments of `atoll testnet fault add`. All faults
//! are validated before the load starts. The load generator signals when a fault is due, and the
//! testnet is restored afterwards, however the run ends.

use std::{future::pending, str::FromStr, time::Duration};

use atoll_bench::{FaultEdge, ScheduledFault};
use atoll_testnet::{
    Launcher, Outage, ProcessCondition, StateDir, Testnet, TestnetNode,
    commands::{FaultSpec, Injection, lock},
    faults::{self, NodeFaultList, TestnetFaultEffect},
    start,
};
use atoll_wire::FaultList;
use clap::Parser;

use crate::exit::CliResult;

/// The value of one `--fault` option.
#[derive(Clone, Debug)]
pub struct TimedFault {
    at: Duration,
    spec: FaultSpec,
}

#[derive(Parser)]
#[command(no_binary_name = true)]
struct FaultLine {
    #[command(flatten)]
    spec: FaultSpec,
}

impl FromStr for TimedFault {
    type Err = String;

    fn from_str(text: &str) -> Result<TimedFault, String> {
        let usage = || "expected e.g.: at 20s partition n1,n2 n3,n4,n5 for 10s".to_owned();
        let arguments: Vec<&str> = text.split_whitespace().collect();
        let ["at", at, fault @ ..] = &arguments[..] else { return Err(usage()) };
        let at = humantime::parse_duration(at).map_err(|_| usage())?;
        let FaultLine { spec } = FaultLine::try_parse_from(fault).map_err(|_| usage())?;
        Ok(TimedFault { at, spec })
    }
}

/// The faults of a run, and the state of the testnet before it.
pub struct RunFaults {
    testnet: Testnet,
    plan: Vec<ScheduledFault>,
    /// One for each entry of the plan.
    injections: Vec<Injection>,
    /// The nodes that were running.
    running: Vec<TestnetNode>,
    /// The fault lists of the nodes; `None` if the run does not change them.
    lists: Option<Vec<NodeFaultList>>,
}

impl RunFaults {
    /// Validates the faults against the testnet, and records its current state.
    pub async fn prepare(cluster: Option<&str>, timed: &[TimedFault]) -> CliResult<RunFaults> {
        let state_dir = StateDir::find()?;
        // `atoll testnet env` identifies the cluster by its profile path.
        let profile = |cluster| state_dir.resolve(cluster).ok()?.canonicalize().ok();
        let (names, target_profile) = (state_dir.names()?, profile(cluster));
        let name = names.iter().find(|name| {
            target_profile.is_some() && profile(Some(name.as_str())) == target_profile
        });
        let testnet = Testnet::open(&state_dir, name.map(String::as_str).or(cluster))?;
        let (mut plan, mut injections) = (Vec::new(), Vec::new());
        for TimedFault { at, spec } in timed {
            let injection = spec.resolve(testnet.clone()).await?;
            let duration = match injection.schedule {
                _ if injection.fault.effect.is_restart() => Some(Duration::from_millis(1)),
                Some(schedule) if schedule.period.is_none() => Some(schedule.duration),
                _ => None, // it lasts, or repeats, until the end of the run
            };
            plan.push(ScheduledFault {
                at: *at,
                duration,
                description: injection.fault.to_string(),
            });
            injections.push(injection);
        }
        let nodes = testnet.nodes();
        let lists =
            match injections.iter().any(|candidate| candidate.fault.effect.uses_fault_list()) {
                true => Some(faults::read(&testnet, &nodes).await?),
                false => None,
            };
        let mut running = Vec::new();
        for node in nodes {
            if let ProcessCondition::Running(_) = node.condition()? {
                running.push(node);
            }
        }
        Ok(RunFaults { testnet, plan, injections, running, lists })
    }

    /// Returns the schedule for the load generator.
    pub fn plan(&self) -> &[ScheduledFault] {
        &self.plan
    }

    /// Begins or ends the fault with the given index in the plan.
    pub async fn apply_edge(&self, index: usize, edge: FaultEdge) -> Result<(), String> {
        let injection = &self.injections[index];
        let result = match edge {
            FaultEdge::Begin => injection.begin().await,
            FaultEdge::End => match lock(&self.testnet).await {
                Ok(_lock) => injection.end().await,
                Err(failed) => Err(failed),
            },
        };
        result.map_err(|failed| failed.message)
    }

    /// Restores the fault lists, and waits until all nodes that were running are ready again.
    pub async fn undo(&self) -> CliResult<()> {
        let (testnet, launcher) = (&self.testnet, Launcher::current()?.silent());
        let _lock = lock(testnet).await?;
        for injection in &self.injections {
            if let TestnetFaultEffect::Outage(Outage::Pause)
            | TestnetFaultEffect::ExpireCertificate = injection.fault.effect
            {
                injection.end().await?;
            }
        }
        start::spawn_missing(testnet, &launcher, &self.running)?;
        if let Some(lists) = &self.lists {
            let restore = |node, list: &mut FaultList| {
                if let Some(before) = lists.iter().find(|before| before.node == node) {
                    *list = before.list.clone();
                }
            };
            // This comes first because a node that is cut off may never become ready.
            faults::change_within(launcher.ready_timeout, testnet, &testnet.nodes(), restore)
                .await?;
        }
        start::start(testnet, &launcher, self.running.clone(), pending()).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timed_fault_needs_a_start_time_and_a_fault() {
        let start = |text: &str| text.parse::<TimedFault>().ok().map(|fault| fault.at.as_secs());
        assert_eq!(start("at 20s partition n1,n2 n3,n4,n5 for 10s"), Some(20));
        assert_eq!(start("at 1m30s restart all --random 2 --seed 7"), Some(90));
        assert_eq!(start("at 0s flaky 5% for 1s every 5s"), Some(0));
        for invalid in ["", "kill n1", "at 20s", "at 20 kill n1", "at 20s minority --for 10s"] {
            assert_eq!(start(invalid), None, "{invalid:?}");
        }
    }
}
