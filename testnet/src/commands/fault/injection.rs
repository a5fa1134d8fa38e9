//! Applies a fault to a testnet, for `testnet fault add` and `bench run --fault`.
//!
//! [`FaultSpec::resolve`] validates a fault without changing anything, so that a benchmark can
//! reject it before the load starts. [`Injection::begin`] applies it, and its schedule counts from
//! that moment.

use std::future::pending;

use atoll_cli::{
    Report,
    exit::{CliError, CliResult},
};
use atoll_wire::{FaultList, faults::FaultWindow};
use clap::Args;
use itertools::Itertools;

use super::{now_ms, table};
use crate::{
    Launcher, Outage, Testnet, TestnetNode, certificates,
    commands::{
        damage, lock,
        selection::{self, SelectedNodes},
        show,
    },
    faults::{
        self, FaultTiming, LinkEffect, TestnetFault,
        TestnetFaultEffect::{
            self, Corrupt, ExpireCertificate, FailSync, FailWrite, Link, Node, Restart, TruncateWal,
        },
        links,
    },
    select::RandomSample,
    start,
    status::TestnetNodeState,
};

/// A fault as it is given on the command line.
#[derive(Args, Clone)]
pub struct FaultSpec {
    /// The fault and its arguments; see below
    #[arg(value_name = "FAULT", required = true)]
    pub(super) arguments: Vec<String>,

    /// Apply the fault to only COUNT of the given nodes, chosen at random [default: 1]
    #[arg(long, value_name = "COUNT", num_args = 0..=1, default_missing_value = "1", value_parser = selection::parse_random_count)]
    pub(super) random: Option<usize>,

    /// Seed for --random, corrupt, lossy links, and the node order of half, minority, bridge and
    /// ring
    #[arg(long, value_name = "NUMBER")]
    pub(super) seed: Option<u32>,

    /// The bucket of the key in owners-of:KEY, stale-read and siblings [default: default]
    #[arg(long, value_name = "NAME")]
    pub(super) bucket: Option<String>,
}

/// A validated fault whose nodes have been resolved.
pub struct Injection {
    /// The fault.
    pub fault: TestnetFault,
    /// Its duration and repetition, if it has any.
    pub schedule: Option<FaultTiming>,
    /// The testnet, the nodes that the fault names, and the seed.
    pub(super) target: SelectedNodes,
}

impl FaultSpec {
    /// Parses the fault and checks that it fits the testnet.
    pub async fn resolve(&self, testnet: Testnet) -> CliResult<Injection> {
        let arguments = self.arguments.iter().map(String::as_str).collect_vec();
        let invalid = |error| CliError::refused(error).hint("atoll testnet fault add --help");
        let (TestnetFault { effect, groups, direction }, schedule) =
            faults::parse(&arguments).map_err(invalid)?;
        if self.random.is_some() && groups.len() != 1 {
            return Err(invalid("--random needs exactly one group of nodes".into()));
        }
        let needs_seed = self.random.is_some() || matches!(effect, Corrupt(_));
        if self.seed.is_some() && !needs_seed && !matches!(effect, Link(_)) {
            let message = format!("--seed has no effect on `{}`", effect.name());
            return Err(CliError::refused(message).hint("add --random, or leave it out"));
        }
        let seed = self.seed.or_else(|| needs_seed.then(rand::random)).map(u64::from);
        let random = self.random.zip(seed).map(|(count, seed)| RandomSample { count, seed });
        let groups =
            selection::choose_groups(&testnet, groups, random, self.bucket.as_deref()).await?;
        let ids = |group: &Vec<TestnetNode>| group.iter().map(|node| node.id).collect();
        let fault = TestnetFault { effect, groups: groups.iter().map(ids).collect(), direction };
        if needs_seed && let Some(seed) = seed {
            eprintln!("chosen with --seed {seed}: {fault}");
        }
        let target = SelectedNodes { testnet, nodes: groups.concat(), gateways: Vec::new(), seed };
        let injection = Injection { fault, schedule, target };
        injection.check().await?;
        Ok(injection)
    }
}

impl Injection {
    /// Checks the preconditions of the fault.
    async fn check(&self) -> CliResult {
        let SelectedNodes { testnet, nodes, .. } = &self.target;
        match self.fault.effect {
            ExpireCertificate if !testnet.spec.allow_faults => {
                return Err(faults::not_allowed(testnet, nodes[0].id));
            }
            // Wide-area latencies slow down the start of a cluster, so they are added after it.
            Link(LinkEffect::Wan3) => {
                let reports = crate::status::query(testnet).await?.reports;
                if let Some(report) =
                    reports.iter().find(|report| report.state != TestnetNodeState::Ready)
                {
                    let node = report.node.id;
                    let state = report.state.as_str();
                    let message =
                        format!("wan3 needs all nodes to be ready, but {node} is {state}");
                    return Err(CliError::refused(message).hint("atoll testnet up"));
                }
            }
            _ => {}
        }
        self.link_plan(None).map(drop)
    }

    /// Applies the fault silently. It does not wait for restarted nodes, so that a benchmark can
    /// measure their recovery.
    pub async fn begin(&self) -> CliResult {
        self.apply(Launcher::current()?.silent(), false).await.map(drop)
    }

    /// Applies the fault. If `waits` is set, restarted nodes are ready afterwards.
    pub(super) async fn apply(&self, mut launcher: Launcher, waits: bool) -> CliResult<Report> {
        let SelectedNodes { testnet, nodes, seed, .. } = &self.target;
        let _lock = lock(testnet).await?;
        let effect = self.fault.effect;
        match effect {
            Link(_) | Node(_) => {
                return self.update_lists().await;
            }
            Corrupt(records) => {
                Outage::Kill.begin_on_running(nodes, &launcher).await?;
                return damage::corrupt(&self.target, records, seed.unwrap_or_default());
            }
            TruncateWal(bytes) => {
                Outage::Kill.begin_on_running(nodes, &launcher).await?;
                return damage::truncate(&self.target, bytes);
            }
            TestnetFaultEffect::Outage(outage) => outage.begin(nodes, &launcher).await?,
            ExpireCertificate => certificates::expire(testnet, &launcher, nodes).await?,
            Restart | FailWrite(_) | FailSync(_) => {
                if let FailWrite(number) | FailSync(number) = effect {
                    let option = format!("--{}={number}", effect.name());
                    launcher.node_arguments = vec!["--allow-faults".into(), option];
                }
                Outage::Stop.begin(nodes, &launcher).await?;
                if waits {
                    start::start(testnet, &launcher, nodes.clone(), pending()).await?;
                } else {
                    start::spawn_missing(testnet, &launcher, nodes)?;
                }
            }
        }
        Ok(match effect {
            TestnetFaultEffect::Outage(Outage::Wipe) => show::wiped(&self.target),
            _ => self.target.report(effect.name()),
        })
    }

    /// Ends the fault, unless the nodes end it on their own. The testnet's lock must be held.
    pub async fn end(&self) -> CliResult {
        let SelectedNodes { testnet, nodes, .. } = &self.target;
        let launcher = Launcher::current()?.silent();
        match self.fault.effect {
            TestnetFaultEffect::Outage(outage) => outage.end(testnet, &launcher, nodes)?,
            Corrupt(_) | TruncateWal(_) => {
                start::spawn_missing(testnet, &launcher, nodes)?;
            }
            ExpireCertificate => certificates::renew(testnet, &launcher, nodes).await?,
            _ => {}
        }
        Ok(())
    }

    /// Adds a link, disk or clock fault to the fault lists of the nodes.
    async fn update_lists(&self) -> CliResult<Report> {
        let SelectedNodes { testnet, nodes, seed, .. } = &self.target;
        let now_ms = now_ms();
        let fault_window = self.schedule.map(|schedule| schedule.starting_at(now_ms));
        let (name, plan, updated) = if let Node(fault) = self.fault.effect {
            let updated =
                faults::change(testnet, nodes, |_, list| fault.add_to(list, fault_window)).await?;
            let (name, details) = fault.describe();
            (format!("{name}: {details}"), None, updated)
        } else {
            let plan = self.link_plan(fault_window)?;
            let edit = |node, list: &mut FaultList| {
                plan.apply(node, list, now_ms);
                list.seed = seed.and_then(|seed| seed.try_into().ok()).unwrap_or(list.seed);
            };
            let updated = faults::change(testnet, &testnet.nodes(), edit).await?;
            (self.fault.effect.name().to_owned(), Some(plan), updated)
        };
        Ok(table::injected(testnet, &name, plan.as_ref(), fault_window, &updated))
    }

    /// Computes the link rules. For a shape, a seed shuffles the order of the nodes.
    fn link_plan(&self, fault_window: Option<FaultWindow>) -> CliResult<links::LinkPlan> {
        let mut nodes =
            self.target.testnet.nodes().into_iter().map(|node| (node.id, node.zone)).collect_vec();
        if let (Link(LinkEffect::Shape(_)), Some(seed)) = (self.fault.effect, self.target.seed) {
            let mut rng = atoll_transport::rng::SeededRng::from_seed(seed);
            for index in (1..nodes.len()).rev() {
                nodes.swap(index, rng.index(index + 1));
            }
        }
        Ok(self.fault.plan(&nodes, fault_window)?)
    }
}
