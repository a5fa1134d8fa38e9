//! The goals of a bucket, and the table of a setting's outcomes during failures. `atoll tune`,
//! `atoll explain` and the console all show this table.

use std::collections::BTreeMap;

use atoll_advice::{
    AdviceError, Assessment, Behavior, Condition, Conditions, Goals, HopSamples, Level, Loss,
    Observation, Outcome, SampleFilter, Setting, Shares, Times, WhatIf,
};
use atoll_client::{Client, ExplainReply, HopLatencyReport, NodeId, bucket::Definition};
use atoll_wire::NodeHopLatencies;
use itertools::Itertools;
use serde::Serialize;

use crate::{
    format::{approximate_ms, time, whole_percent},
    table::{SummaryTable, or_dash},
};

/// Returns the goals as one line.
pub fn describe(goals: &Goals) -> String {
    let percent = (goals.fresh * 1e6).round() / 1e4;
    let limit = |name, ms: Option<f64>| ms.map(|ms| format!("{name} p99 up to {ms} ms"));
    let parts = [
        Some(format!("{percent} % of reads fresh {}", delay(goals))),
        limit("read", goals.read_p99_ms),
        limit("write", goals.write_p99_ms),
        (goals.during != Conditions::default()).then(|| format!("also when {}", goals.during)),
        (goals.survive != Loss::Nodes(0)).then(|| format!("{} may be down", goals.survive)),
        (goals.durability != Loss::Nodes(0)).then(|| format!("{} may be lost", goals.durability)),
        goals.fsync.map(|it| if it { "writes are synced" } else { "writes need no sync" }.into()),
    ];
    parts.into_iter().flatten().join("; ")
}

/// Returns the time at which the goal for freshness applies.
pub fn delay(goals: &Goals) -> String {
    match (goals.within_ms * 1e3) as u64 {
        0 => "at once".into(),
        micros => format!("after {}", time(micros)),
    }
}

/// Returns the median and the 99th percentile of reads and of writes, and the fresh reads at once
/// and at the time of the goal.
pub fn cells(setting: &Assessment, behavior: &Behavior, goals: &Goals) -> [String; 6] {
    let cells = |times: Option<Times>| {
        [times.map(|it| it.p50_ms), times.map(|it| it.p99_ms)].map(|ms| or_dash(ms, approximate_ms))
    };
    let [[read_p50, read_p99], [write_p50, write_p99]] = [behavior.read, behavior.write].map(cells);
    let is_served = behavior.read.is_some() && behavior.write.is_some();
    let fresh = |ms: f64, share| {
        if is_served && setting.guarantees(ms) {
            "always".to_owned()
        } else {
            or_dash(share, whole_percent)
        }
    };
    let later = (goals.within_ms > 0.0).then(|| fresh(goals.within_ms, behavior.fresh));
    let at_once = fresh(0.0, behavior.fresh_immediately);
    [read_p50, read_p99, write_p50, write_p99, at_once, later.unwrap_or_default()]
}

/// The parts of the table of a setting's outcomes.
pub struct ConditionTable<'a> {
    /// The setting, with its predicted outcomes.
    pub setting: &'a Assessment,
    /// The outcomes that were measured, which follow the predicted ones.
    pub measured: &'a BTreeMap<Condition, Outcome>,
    /// The goals, which determine the columns and the extent of the failures.
    pub goals: &'a Goals,
    /// True to show the goals that each outcome misses.
    pub is_judged: bool,
    /// False if a node is unavailable now.
    pub is_healthy: bool,
}

impl ConditionTable<'_> {
    /// Builds the table, unless the setting has no outcomes.
    pub fn build(&self) -> Option<SummaryTable> {
        let mut rows = Vec::new();
        for (condition, predicted) in &self.setting.conditions {
            rows.push(self.row(self.label(*condition), *condition, predicted));
            let measured = self.measured.get(condition);
            rows.extend(measured.map(|it| self.row("  measured".into(), *condition, it)));
        }
        let setting = self.setting.setting.to_string();
        let later = delay(self.goals);
        let headings = [
            &setting,
            "read p50 ms",
            "p99",
            "write p50 ms",
            "p99",
            "fresh at once",
            &later,
            "available",
            "goals",
        ];
        SummaryTable::new(headings, rows)
    }

    fn label(&self, condition: Condition) -> String {
        match condition {
            Condition::Healthy if self.is_healthy => "healthy".into(),
            Condition::Healthy => "as it is now".into(),
            Condition::Slow => format!("1 node slow by {} ms", self.goals.slow_by_ms),
            Condition::Down => format!("{} down", Loss::Nodes(self.goals.nodes_down())),
            Condition::Returned => "1 node just returned".into(),
            Condition::Isolated => "1 node isolated".into(),
            Condition::WanCut => "WAN cut".into(),
        }
    }

    fn row(&self, label: String, condition: Condition, outcome: &Outcome) -> [String; 9] {
        let [read_p50, read_p99, write_p50, write_p99, at_once, later] =
            cells(self.setting, &outcome.behavior, self.goals);
        let available = match outcome.available {
            Shares::ALL => "yes".into(),
            Shares { read: 0.0, write: 0.0 } => "no".into(),
            Shares { read, write } => {
                format!("{} of reads, {} of writes", whole_percent(read), whole_percent(write))
            }
        };
        let is_named = condition == Condition::Healthy || self.goals.during.contains(condition);
        let result = match outcome.misses.iter().join(", ") {
            _ if !self.is_judged => String::new(),
            missed if missed.is_empty() => "met".into(),
            missed if is_named => format!("misses {missed}"),
            missed => format!("misses {missed} (not required)"),
        };
        [label, read_p50, read_p99, write_p50, write_p99, at_once, later, available, result]
    }
}

/// The predicted outcomes of the request in an explanation, over all keys of its bucket.
#[derive(Serialize)]
pub struct Forecast {
    /// The outcome in each condition.
    pub conditions: BTreeMap<Condition, Outcome>,
    /// The same as text; the wording may change.
    pub conditions_table: Option<SummaryTable>,
}

impl Forecast {
    /// Predicts from the latencies of the node that has explained the request. The hops between
    /// other nodes are taken to be like its own.
    ///
    /// # Errors
    /// The node has too few samples, or the levels do not fit the assumed cluster.
    pub async fn new(
        client: &Client,
        bucket: Definition,
        details: &ExplainReply,
        what_if: WhatIf,
    ) -> Result<Forecast, AdviceError> {
        let view = client.view();
        let quorum = details.quorum;
        let node = NodeId(details.node);
        let nodes = details.replicas.iter().map(|replica| NodeHopLatencies {
            node: replica.node,
            is_down: !details.is_reachable(replica.node),
            fetch: replica.fetch.clone(),
            written: replica.written.clone(),
            durable: replica.durable.clone(),
        });
        let report = HopLatencyReport { nodes: nodes.collect() };
        let down = report.nodes.iter().filter(|it| it.is_down).map(|it| NodeId(it.node)).collect();
        let mut samples = HopSamples { down, ..HopSamples::default() };
        let filter = SampleFilter { is_unsynced: quorum.dw() == 0, age_max_ms: None };
        samples.add(node, &[], Some(report), filter);
        let reading = quorum.read_requirements();
        let writing = quorum.write_requirements();
        let level = |threshold: atoll_ring::Threshold| Level(threshold.level());
        let is_partial = quorum.n() < details.bucket_n && what_if.n.is_none();
        let setting = Setting {
            n: is_partial.then(|| quorum.n()),
            r: level(reading.acks),
            w: level(writing.acks),
            dw: (quorum.dw() < quorum.w()).then(|| level(writing.durable)),
            pr: (quorum.sloppy() && quorum.pr() > 0).then(|| level(reading.owners)),
            pw: (quorum.sloppy() && quorum.pw() > 0).then(|| level(writing.owners)),
            strict: !quorum.sloppy(),
            max_staleness_ms: details.max_staleness_ms,
        };
        let site = view.member(node).map_or(client.datacenter(), |member| member.datacenter);
        let is_healthy = samples.down.is_empty() || what_if != WhatIf::default();
        let stored = bucket.properties.goals;
        let real = Observation { view, bucket, writer: site, reader: site, samples };
        let goals = stored.unwrap_or_default();
        let assess = move || what_if.apply(real)?.assess(setting, goals);
        let setting =
            tokio::task::spawn_blocking(assess).await.expect("the model does not panic")?;
        let measured = &BTreeMap::new();
        let is_judged = stored.is_some();
        let table =
            ConditionTable { setting: &setting, measured, goals: &goals, is_judged, is_healthy }
                .build();
        Ok(Forecast { conditions: setting.conditions, conditions_table: table })
    }
}
