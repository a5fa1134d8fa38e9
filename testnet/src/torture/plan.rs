//! Generates random fault plans. The same seed, length, nodes and kinds produce the same plan.
//!
//! Steps may overlap, subject to three rules: a node is affected by at most one step at a time; at
//! most three steps are active at once; and a wipe starts only when no other step is active and the
//! previous wipe has had time to be repaired.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_transport::rng::SeededRng;
use atoll_wire::{faults::Probability, millis_u64};
use derive_more::Display;

use super::FaultKind::{
    self, Clock, CutDatacenter, DiskFull, DiskSlow, Flaky, Isolate, Kill, Partition, Pause, Slow,
    Stop, Wipe,
};
use crate::{
    faults::TestnetFaultEffect::{Link, Node},
    faults::{Direction, LinkEffect, NodeFault, TestnetFault, TestnetFaultEffect},
    stop::Outage,
};

/// The schedule of faults for a torture run.
#[derive(Debug, PartialEq, Eq)]
pub struct TorturePlan {
    /// The steps, sorted by start time.
    pub steps: Vec<TortureStep>,
}

/// One fault with its start time and duration.
#[derive(Debug, PartialEq, Eq, Display)]
#[display("{fault} for {:.1}s", duration.as_secs_f64())]
pub struct TortureStep {
    /// The start time, relative to the start of the workload.
    pub at: Duration,
    /// The time until the fault is healed.
    pub duration: Duration,
    /// The kind that was drawn.
    pub kind: FaultKind,
    /// The fault. Steps that overlap in time share no node.
    pub fault: TestnetFault,
}

impl TorturePlan {
    /// Generates a plan of the given length for the nodes of one datacenter. It is empty if `kinds`
    /// is empty.
    #[cfg(test)]
    pub fn generate(
        seed: u64,
        length: Duration,
        nodes: &[NodeId],
        kinds: &[FaultKind],
    ) -> TorturePlan {
        TorturePlan::for_datacenters(seed, length, &[nodes.to_vec()], kinds)
    }

    /// Generates a plan for the nodes of each datacenter. [`FaultKind::CutDatacenter`] is ignored
    /// unless there are several.
    pub fn for_datacenters(
        seed: u64,
        length: Duration,
        datacenters: &[Vec<NodeId>],
        kinds: &[FaultKind],
    ) -> TorturePlan {
        let mut kinds = kinds.to_vec();
        kinds.retain(|kind| *kind != CutDatacenter || datacenters.len() > 1);
        let mut generator = PlanGenerator {
            rng: SeededRng::from_seed(seed),
            nodes: &datacenters.concat(),
            datacenters,
            kinds: &kinds,
            end: millis_u64(length.saturating_sub(FINAL_QUIET_PERIOD)),
            now: millis_u64(INITIAL_QUIET_PERIOD),
            next_wipe: millis_u64(INITIAL_QUIET_PERIOD),
            active: Vec::new(),
        };
        TorturePlan { steps: std::iter::from_fn(|| generator.next()).collect() }
    }
}

/// The state of plan generation. Times are in milliseconds.
struct PlanGenerator<'a> {
    rng: SeededRng,
    nodes: &'a [NodeId],
    datacenters: &'a [Vec<NodeId>],
    kinds: &'a [FaultKind],
    end: u64,
    now: u64,
    /// The earliest time for the next wipe.
    next_wipe: u64,
    /// The end time and nodes of each active step.
    active: Vec<(u64, Vec<NodeId>)>,
}

impl PlanGenerator<'_> {
    fn next(&mut self) -> Option<TortureStep> {
        loop {
            let pause = match self.rng.below(4) {
                0 => self.rng.below(300),
                _ => self.rng.between(500, 7000),
            };
            self.now += pause;
            let kind = self.kind()?;
            if matches!(kind, Wipe | CutDatacenter) {
                // Start after all active faults have ended.
                let last_end = self.active.iter().map(|(until, _)| *until).max().unwrap_or(0);
                self.now = self.now.max(last_end);
            }
            self.active.retain(|(until, _)| *until > self.now);
            if self.active.len() >= MAX_CONCURRENT_FAULTS {
                let first = self.active.iter().map(|(until, _)| *until).min();
                self.now = first.expect("there are active steps");
                continue;
            }
            let (min_ms, max_ms) = kind.parameters().2;
            let duration = self.rng.between(min_ms, max_ms).min(self.end.checked_sub(self.now)?);
            let Some(fault) = self.generate_fault(kind) else { continue };
            let until = self.now + duration;
            if kind == Wipe {
                self.next_wipe = until + millis_u64(MIN_WIPE_INTERVAL);
            }
            self.active.push((until, fault.groups.concat()));
            let at = Duration::from_millis(self.now);
            let duration = Duration::from_millis(duration);
            return Some(TortureStep { at, duration, kind, fault });
        }
    }

    fn kind(&mut self) -> Option<FaultKind> {
        let is_allowed = |kind: &&FaultKind| **kind != Wipe || self.now >= self.next_wipe;
        // Each kind appears as often as its weight.
        let copies = |kind: &FaultKind| std::iter::repeat_n(*kind, kind.parameters().1 as usize);
        let kinds = Vec::from_iter(self.kinds.iter().filter(is_allowed).flat_map(copies));
        if kinds.is_empty() {
            self.now = self.next_wipe; // only wipes are enabled
            return (!self.kinds.is_empty()).then_some(Wipe);
        }
        Some(self.rng.choose(&kinds))
    }

    /// Generates a fault. It usually affects one node, and sometimes two, a majority or all idle
    /// nodes.
    fn generate_fault(&mut self, kind: FaultKind) -> Option<TestnetFault> {
        let wanted = match (kind, self.rng.below(20)) {
            (Wipe | Isolate | DiskFull | Clock, _) => 1,
            (Partition, _) => self.rng.between(2, 3) as usize,
            (_, 0..=12) => 1,
            (_, 13..=16) => 2,
            (_, 17 | 18) => self.nodes.len() / 2 + 1,
            _ => self.nodes.len(),
        };
        let nodes = match kind {
            CutDatacenter => self.rng.choose(self.datacenters),
            _ => self.pick_idle_nodes(wanted),
        };
        if nodes.is_empty() {
            return None;
        }
        let rng = &mut self.rng;
        let mut direction = None;
        let effect = match kind {
            Kill => TestnetFaultEffect::Outage(Outage::Kill),
            Pause => TestnetFaultEffect::Outage(Outage::Pause),
            Stop => TestnetFaultEffect::Outage(Outage::Stop),
            Wipe => TestnetFaultEffect::Outage(Outage::Wipe),
            Partition if nodes.len() < 2 => return None, // that would be an isolation
            Partition | Isolate => {
                direction = rng.happens(300).then_some(Direction::Out);
                match nodes.len() {
                    count if count == self.nodes.len() => return None,
                    1 => Link(LinkEffect::Isolate),
                    _ => Link(LinkEffect::Partition),
                }
            }
            CutDatacenter => {
                direction = rng.happens(200).then_some(Direction::Out);
                Link(LinkEffect::Isolate)
            }
            Slow => {
                direction = Some(Direction::Out);
                let delay_ms = rng.choose(&[5, 40, 40, 150, 400]);
                let jitter_ms = delay_ms / rng.choose(&[1, 2, 4]);
                Link(LinkEffect::Slow { delay_ms, jitter_ms })
            }
            Flaky => {
                direction = Some(Direction::Out);
                let millionths = rng.choose(&[10_000, 50_000, 50_000, 200_000]);
                Link(LinkEffect::Flaky(Probability::from_millionths(millionths)?))
            }
            DiskFull => Node(NodeFault::FreeSpace(0)),
            DiskSlow => Node(NodeFault::SlowDisk(rng.choose(&[20, 100, 400]))),
            Clock => Node(NodeFault::Clock(rng.choose(&[-HOUR_MS, -300, 300, HOUR_MS]))),
        };
        Some(TestnetFault { effect, groups: vec![nodes], direction })
    }

    /// Picks up to `wanted` random nodes that have no active fault.
    fn pick_idle_nodes(&mut self, wanted: usize) -> Vec<NodeId> {
        let busy = |node: &NodeId| self.active.iter().any(|(_, nodes)| nodes.contains(node));
        let mut free: Vec<NodeId> = self.nodes.iter().filter(|n| !busy(n)).copied().collect();
        let mut nodes = Vec::new();
        while nodes.len() < wanted && !free.is_empty() {
            nodes.push(free.remove(self.rng.index(free.len())));
        }
        nodes.sort_unstable();
        nodes
    }
}

/// The large clock offset, at which a node refuses to timestamp writes. The small offset goes
/// undetected.
const HOUR_MS: i64 = 3_600_000;

/// The maximum number of concurrently active steps.
const MAX_CONCURRENT_FAULTS: usize = 3;

/// The minimum time from the end of one wipe to the start of the next. Recovery takes at least a
/// minute.
const MIN_WIPE_INTERVAL: Duration = Duration::from_secs(75);

/// Fault-free periods that let the workload start, and observe the end of the last fault.
const INITIAL_QUIET_PERIOD: Duration = Duration::from_secs(2);
const FINAL_QUIET_PERIOD: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn nodes(count: u32) -> Vec<NodeId> {
        (1..=count).map(NodeId).collect()
    }

    #[test]
    fn plan_is_determined_by_seed() {
        let generate = |seed| {
            TorturePlan::generate(seed, Duration::from_secs(600), &nodes(5), &FaultKind::ALL)
        };
        assert_eq!(generate(7), generate(7));
        assert_ne!(generate(7), generate(8));
        assert!(generate(7).steps.len() > 50, "{}", generate(7).steps.len());
    }

    /// A recorded seed must keep producing the same plan and the same text.
    #[test]
    fn plans_match_golden_values() {
        let render = |seed, length| {
            let plan = TorturePlan::generate(
                seed,
                Duration::from_secs(length),
                &nodes(5),
                &FaultKind::ALL,
            );
            let steps = plan.steps.iter().map(|step| format!("{:?} {step}\n", step.at));
            steps.collect::<String>()
        };
        let first = "\
4.513s flaky n1,n4 5% out for 6.3s
10.169s stop n3 for 1.2s
13.546s kill n1,n4,n5 for 11.2s
24.716s wipe n5 for 4.3s
28.683s partition n1,n2 for 0.3s
";
        assert_eq!(render(7, 30), first);
        let sum = |sum: u64, byte: u8| sum.wrapping_mul(31).wrapping_add(byte.into());
        let all: String = (0..50).map(|seed| render(seed, 600)).collect();
        assert_eq!(
            (all.lines().count(), all.bytes().fold(0, sum)),
            (7912, 15_737_820_402_939_262_497)
        );
    }

    /// Checks the three rules of the module and that all steps end in time.
    #[test]
    fn every_plan_satisfies_the_overlap_rules() {
        let mut seen = BTreeSet::new();
        for seed in 0..400 {
            let count = [1, 3, 5, 9][seed as usize % 4];
            let length = Duration::from_secs([5, 20, 120, 900][seed as usize / 4 % 4]);
            let sites: Vec<_> = nodes(count).chunks(5).map(<[NodeId]>::to_vec).collect();
            let plan = TorturePlan::for_datacenters(seed, length, &sites, &FaultKind::ALL);
            let until = |step: &TortureStep| step.at + step.duration;
            for (index, step) in plan.steps.iter().enumerate() {
                seen.insert(step.kind);
                assert!(until(step) <= length, "seed {seed}: {step}");
                let before = &plan.steps[..index];
                assert!(before.iter().all(|other| other.at <= step.at), "seed {seed}: {step}");
                let active: Vec<&TortureStep> =
                    before.iter().filter(|other| until(other) > step.at).collect();
                assert!(active.len() < MAX_CONCURRENT_FAULTS, "seed {seed}: {step}");
                let overlaps = |other: &&TortureStep| other.fault.overlaps(&step.fault);
                assert!(!active.iter().any(overlaps), "seed {seed}: {step}");
                if step.kind == FaultKind::Wipe {
                    assert!(active.is_empty(), "seed {seed}: {step}");
                    let mut wipes = before.iter().filter(|other| other.kind == FaultKind::Wipe);
                    let apart = |wipe: &TortureStep| until(wipe) + MIN_WIPE_INTERVAL <= step.at;
                    assert!(wipes.all(apart), "seed {seed}: {step}");
                }
            }
        }
        assert_eq!(seen, BTreeSet::from(FaultKind::ALL));
    }

    #[test]
    fn plan_contains_only_requested_kinds() {
        for kind in FaultKind::ALL {
            let sites = [nodes(3), vec![NodeId(4), NodeId(5)]];
            let plan = TorturePlan::for_datacenters(3, Duration::from_secs(400), &sites, &[kind]);
            let cuts_site = |step: &TortureStep| sites.contains(&step.fault.groups[0]);
            assert!(kind != FaultKind::CutDatacenter || plan.steps.iter().all(cuts_site));
            assert!(!plan.steps.is_empty(), "{}", kind.as_str());
            assert!(plan.steps.iter().all(|step| step.kind == kind));
            assert_eq!(kind.as_str().parse(), Ok(kind));
        }
        assert!(
            TorturePlan::generate(3, Duration::from_secs(400), &nodes(3), &[]).steps.is_empty()
        );
        assert!("kil".parse::<FaultKind>().unwrap_err().contains("kill, pause"));
    }
}
