//! The faults that `atoll bench run --fault` injects during a load.
//!
//! Each fault is a start time followed by the arguments of `atoll testnet fault add`, or by a
//! change of the ring, which is not undone. All faults are validated before the load starts. The
//! load generator signals when a fault is due, and the testnet is restored afterwards, however the
//! run ends.

use std::{
    cell::RefCell,
    env,
    future::pending,
    io,
    process::{Child, Command, Stdio},
    str::FromStr,
    time::Duration,
};

use atoll_bench::{FaultEdge, ScheduledFault};
use atoll_output::format::strings;
use atoll_testnet::{
    Launcher, Outage, StateDir, Testnet, TestnetNode,
    commands::{FaultSpec, Injection, describe_faults, lock},
    faults::{self, NodeFaultList, TestnetFaultEffect},
    start,
};
use atoll_wire::FaultList;
use clap::Parser;

use crate::exit::{CliError, CliResult, Exit};

/// The value of one `--fault` option.
#[derive(Clone)]
pub struct TimedFault {
    at: Duration,
    event: Event<FaultSpec>,
}

#[derive(Clone)]
enum Event<Fault> {
    Fault(Fault),
    /// The arguments of `atoll testnet add` or `atoll testnet decommission`.
    RingChange(Vec<String>),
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
        let event = match fault {
            ["add"] | ["decommission", _] => Event::RingChange(strings(fault)),
            ["add" | "decommission", ..] => {
                return Err("expected `add` or `decommission NODE`, without a duration".into());
            }
            _ => Event::Fault(FaultLine::try_parse_from(fault).map_err(|_| usage())?.spec),
        };
        Ok(TimedFault { at, event })
    }
}

fn open_testnet(cluster: Option<&str>) -> CliResult<Testnet> {
    let state_dir = StateDir::find()?;
    // `atoll testnet env` identifies the cluster by its profile path.
    let profile = |cluster| state_dir.resolve(cluster).ok()?.canonicalize().ok();
    let names = state_dir.names()?;
    let target_profile = profile(cluster);
    let name = names
        .iter()
        .find(|name| target_profile.is_some() && profile(Some(name.as_str())) == target_profile);
    Testnet::open(&state_dir, name.map(String::as_str).or(cluster))
}

/// Describes the faults of the cluster, if it is a testnet that has any.
pub async fn active_faults(cluster: Option<&str>) -> Vec<String> {
    let Ok(testnet) = open_testnet(cluster) else { return Vec::new() };
    let lists = faults::read(&testnet, &testnet.nodes()).await.unwrap_or_default();
    describe_faults(&lists)
}

/// Returns the longest delay that faults add to a link, in milliseconds. Returns `None` unless the
/// cluster is a testnet that allows faults.
pub async fn delay_of_links(cluster: Option<&str>) -> Option<u32> {
    let testnet = open_testnet(cluster).ok()?;
    let lists = faults::read(&testnet, &testnet.nodes()).await.ok()?;
    let links = lists.iter().flat_map(|it| &it.list.links);
    Some(links.filter_map(|link| link.delay_ms).max().unwrap_or(0))
}

/// The faults of a run, and the state of the testnet before it.
pub struct RunFaults {
    testnet: Testnet,
    /// The schedule for the load generator.
    pub plan: Vec<ScheduledFault>,
    /// One for each entry of the plan.
    events: Vec<Event<Injection>>,
    /// The commands that change the ring.
    ring_changes: RefCell<Vec<Child>>,
    /// The nodes that were running.
    running: Vec<TestnetNode>,
    /// The fault lists of the nodes; `None` if the run does not change them.
    lists: Option<Vec<NodeFaultList>>,
}

impl RunFaults {
    /// Validates the faults against the testnet, and records its current state.
    pub async fn prepare(cluster: Option<&str>, timed: &[TimedFault]) -> CliResult<RunFaults> {
        let testnet = open_testnet(cluster)?;
        let mut plan = Vec::new();
        let mut events = Vec::new();
        let mut changes_lists = false;
        for TimedFault { at, event } in timed {
            let (event, duration, description) = match event {
                Event::RingChange(words) => {
                    let has_added = plan.iter().any(|it: &ScheduledFault| it.description == "add");
                    if let [_, node] = &words[..]
                        && !has_added
                        && !testnet.nodes().iter().any(|it| it.id.to_string() == *node)
                    {
                        return Err(CliError::refused(format!("the testnet has no node {node}")));
                    }
                    (Event::RingChange(words.clone()), None, words.join(" "))
                }
                Event::Fault(spec) => {
                    let injection = spec.resolve(testnet.clone()).await?;
                    let duration = match injection.schedule {
                        _ if injection.fault.effect.is_restart() => Some(Duration::from_millis(1)),
                        Some(schedule) if schedule.period.is_none() => Some(schedule.duration),
                        _ => None, // it lasts, or repeats, until the end of the run
                    };
                    changes_lists |= injection.fault.effect.uses_fault_list();
                    let description = injection.fault.to_string();
                    (Event::Fault(injection), duration, description)
                }
            };
            plan.push(ScheduledFault { at: *at, duration, description });
            events.push(event);
        }
        let nodes = testnet.nodes();
        let lists = if changes_lists { Some(faults::read(&testnet, &nodes).await?) } else { None };
        let is_leaving = |node: &TestnetNode| {
            plan.iter().any(|it| it.description == format!("decommission {}", node.id))
        };
        let mut running = Vec::new();
        for node in nodes.into_iter().filter(|node| !is_leaving(node)) {
            if node.is_running()? {
                running.push(node);
            }
        }
        Ok(RunFaults { testnet, plan, events, ring_changes: RefCell::default(), running, lists })
    }

    /// Begins or ends the fault with the given index in the plan.
    pub async fn apply_edge(&self, index: usize, edge: FaultEdge) -> Result<(), String> {
        let injection = match &self.events[index] {
            Event::Fault(injection) => injection,
            Event::RingChange(words) => {
                return self.change_ring(words).map_err(|it| it.to_string());
            }
        };
        let result = match edge {
            FaultEdge::Begin => injection.begin().await,
            FaultEdge::End => {
                let _lock = lock(&self.testnet).await.map_err(|failed| failed.message)?;
                injection.end().await
            }
        };
        result.map_err(|failed| failed.message)
    }

    /// Starts the command, which runs until the data has moved.
    fn change_ring(&self, words: &[String]) -> io::Result<()> {
        let mut command = Command::new(env::current_exe()?);
        command.arg("testnet").args(words).args(["--name", self.testnet.name()]);
        let child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
        self.ring_changes.borrow_mut().push(child);
        Ok(())
    }

    /// Heals the faults, and waits for the changes of the ring.
    pub async fn undo(&self) -> CliResult {
        self.heal().await?;
        for child in self.ring_changes.take() {
            let ended = child.wait_with_output().map_err(CliError::refused)?;
            if !ended.status.success() {
                let cause = String::from_utf8_lossy(&ended.stderr);
                return Err(CliError::new(
                    Exit::Degraded,
                    format!("the ring was not changed: {}", cause.replace("error: ", "").trim()),
                ));
            }
        }
        Ok(())
    }

    /// Restores the fault lists, and waits until all nodes that were running are ready again.
    async fn heal(&self) -> CliResult {
        let injections = Vec::from_iter(self.events.iter().filter_map(|event| match event {
            Event::Fault(injection) => Some(injection),
            Event::RingChange(_) => None,
        }));
        if injections.is_empty() {
            return Ok(());
        }
        let testnet = &self.testnet;
        let launcher = Launcher::current()?.silent();
        let _lock = lock(testnet).await?;
        for injection in injections {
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
