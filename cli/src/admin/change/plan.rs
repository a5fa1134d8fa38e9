//! Displays a topology change plan and estimates its cost.
//!
//! Sizes and durations are estimates. Nodes report only their total disk usage, so all partitions
//! are assumed to be the same size, and the transfer rate depends on the load.

use std::{cmp::Ordering, collections::BTreeSet, sync::Arc, time::Duration};

use atoll_client::{Client, NodeId, View};
use atoll_output::buckets::BucketWarning;
pub use atoll_output::format::format_bytes;
use atoll_ring::{NodeShare, RebalancePlan, Transition};
use serde::Serialize;

use super::{
    AffectedNodes, MemberStatus, datacenters, followers::Followers, is_reachable, responding,
    review_buckets,
};
use crate::{
    CliResult, cells, object,
    terminal::output::{self, OutputFormat},
};

/// The rate at which one node sends or receives partitions.
struct TransferRate {
    /// The throughput in either direction.
    bytes_per_second: u64,
    /// The fixed overhead per partition.
    partition_ms: u64,
}

/// Conservative rates without and with client load, measured with four nodes on two cores and 1 KiB
/// values.
const IDLE: TransferRate = TransferRate { bytes_per_second: 20 << 20, partition_ms: 5 };
const SERVING: TransferRate = TransferRate { bytes_per_second: 5 << 20, partition_ms: 32 };

impl TransferRate {
    fn duration(&self, partitions: u64, partition_bytes: u64) -> Duration {
        let copying = Duration::from_secs(partitions * partition_bytes / self.bytes_per_second);
        copying + Duration::from_millis(partitions * self.partition_ms)
    }
}

/// The estimated cost of a plan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CostEstimate {
    /// The number of bytes to copy, or `None` for an alteration or if no node reported its usage.
    pub bytes: Option<u64>,
    /// The duration without and with client load.
    pub time: Option<(Duration, Duration)>,
}

impl CostEstimate {
    /// Estimates the cost from the disk usage that the nodes report.
    fn for_plan(view: &View, plan: &RebalancePlan, statuses: &[MemberStatus]) -> CostEstimate {
        let mut stored_bytes = 0;
        let mut slots = 0;
        for (node, status) in responding(statuses) {
            let owned = view
                .partitions()
                .all()
                .filter(|partition| view.owners(*partition).contains(node))
                .count() as u64;
            if owned > 0 {
                stored_bytes += status.disk_bytes;
                slots += owned;
            }
        }
        // The nodes do not report the size of individual buckets.
        let size = stored_bytes.checked_div(slots).filter(|_| !plan.change.is_alteration());
        let Some(partition_bytes) = size else {
            return CostEstimate::default();
        };
        let busiest =
            |count: fn(&NodeShare) -> u32| plan.nodes.iter().map(count).max().unwrap_or(0);
        let busiest = u64::from(busiest(|node| node.incoming).max(busiest(|node| node.outgoing)));
        let time =
            (IDLE.duration(busiest, partition_bytes), SERVING.duration(busiest, partition_bytes));
        CostEstimate { bytes: Some(plan.bytes(view, |_| partition_bytes)), time: Some(time) }
    }
}

/// A plan with its cost and its consequences for the buckets.
pub struct PlanReview<'a> {
    /// The view on which the plan is based.
    pub view: &'a View,
    /// The reviewed plan.
    pub plan: &'a RebalancePlan,
    /// The status of each member at the time of the review.
    pub statuses: &'a [MemberStatus],
    /// The estimated cost of the moves.
    pub cost: CostEstimate,
    /// The problems that buckets have after the change.
    pub buckets: Vec<BucketWarning>,
    /// The buckets that are raised after the change.
    pub followers: Followers,
}

impl<'a> PlanReview<'a> {
    /// Reviews a plan. Fails if the datacenters or the buckets do not allow the change.
    pub async fn new(
        client: &Arc<Client>,
        view: &'a View,
        plan: &'a RebalancePlan,
        statuses: &'a [MemberStatus],
        keep_n: bool,
    ) -> CliResult<Self> {
        datacenters::check_removal(view, &plan.change, statuses)?;
        let mut buckets = review_buckets(client, view, &plan.change, statuses).await?;
        let followers = Followers::find(client, view, &plan.change, keep_n).await?;
        followers.resolve(&mut buckets);
        let cost = CostEstimate::for_plan(view, plan, statuses);
        Ok(PlanReview { view, plan, statuses, cost, buckets, followers })
    }

    /// Returns the JSON fields that summarize a plan and its cost.
    pub fn document(&self) -> impl Serialize + use<> {
        let PlanReview { plan, cost, buckets, followers, .. } = self;
        object! {
            partitions: plan.moves.len(),
            copies: plan.slots_moved,
            ?bytes_estimated: cost.bytes,
            ?seconds_estimated: cost.time.map(|(idle, _)| idle.as_secs()),
            ?seconds_estimated_under_load: cost.time.map(|(_, serving)| serving.as_secs()),
            ?fullest_percent_before: plan.balance_before.map(|balance| balance.percent),
            ?fullest_percent_after: plan.balance_after.map(|balance| balance.percent),
            warnings: output::strings(&plan.warnings),
            bucket_warnings: buckets.to_vec(),
            raised_buckets: followers.document(),
        }
    }

    /// Prints a plan to stdout.
    pub fn print(&self) {
        println!("{}", self.summary_line());
        let row = |it: &NodeShare| cells![it.node, it.before, it.after, it.incoming, it.outgoing];
        let rows = Vec::from_iter(self.plan.nodes.iter().map(row));
        let headings = ["NODE", "PARTITIONS", "AFTER", "INCOMING", "OUTGOING"];
        output::rows(OutputFormat::Table, &headings, &rows);
        self.notes().for_each(|line| println!("{line}"));
    }

    /// Prints a plan to stderr, for when stdout carries the plan file.
    pub fn print_to_stderr(&self) {
        eprintln!("{}", self.summary_line());
        self.notes().for_each(|line| eprintln!("{line}"));
    }

    fn summary_line(&self) -> String {
        let PlanReview { view, plan, cost, .. } = self;
        let mut text = format!("\x1b[1m{}\x1b[0m, at epoch {}: ", plan.change, plan.base);
        if plan.moves.is_empty() {
            text.push_str("no partitions move");
        } else {
            let moving = plan.moves.len();
            let all = view.partitions().count();
            text += &format!("{moving} of {all} partitions move, {} copies", plan.slots_moved);
            if let Some(bytes) = cost.bytes {
                text += &format!(", about {}", format_bytes(bytes));
            }
            if let Some((idle, serving)) = cost.time {
                let [idle, serving] = [idle, serving].map(approximate_duration);
                text += &format!(", about {idle}, under load {serving}");
            }
        }
        text
    }

    fn notes(&self) -> impl Iterator<Item = String> {
        let PlanReview { view, plan, statuses, .. } = *self;
        let balance = plan.balance_before.zip(plan.balance_after).map(|(before, after)| {
            format!(
                "balance: the most loaded node is {} at {} % of its fair share; afterwards {} at \
                 {} %",
                before.fullest, before.percent, after.fullest, after.percent
            )
        });
        let mut warnings = output::strings(&plan.warnings);
        warnings.extend(datacenters::warning(view, &plan.change));
        warnings.extend(alteration_warnings(view, plan));
        warnings.extend(self.buckets.iter().map(|warning| format!("after this change, {warning}")));
        let declared_dead = AffectedNodes::for_change(&plan.change).dead;
        let declared_dead: Vec<NodeId> =
            datacenters::dead_nodes(view, &plan.change).chain(declared_dead).collect();
        for (node, _) in statuses {
            let is_involved = plan.nodes.iter().any(|share| {
                share.node == *node
                    && (share.incoming + share.outgoing > 0 || plan.change.is_alteration())
            });
            let is_dead = view.is_dead(*node) || declared_dead.contains(node);
            if !is_reachable(*node, statuses) && is_involved && !is_dead {
                warnings.push(format!(
                    "{node} is not responding: its moves will wait until it returns or you run \
                     `atoll cluster leave --dead {node}`"
                ));
            }
        }
        let warnings = warnings.into_iter().map(output::warning);
        balance.into_iter().chain(warnings).chain(self.followers.notes())
    }
}

/// Returns the consequences of an alteration for the requests of clients, and a note if the change
/// cancels one.
fn alteration_warnings(view: &View, plan: &RebalancePlan) -> Vec<String> {
    if view.is_alteration_running() {
        return vec!["this cancels the running alteration".into()];
    }
    let after = view.with_change(&plan.change).ok().filter(|_| plan.change.is_alteration());
    let Some(after) = after else { return Vec::new() };
    let mut warnings = BTreeSet::new();
    for Transition { from, to } in after.altered_buckets().map(|bucket| after.replication(bucket)) {
        let old = after.replica_count(from);
        let new = after.replica_count(to);
        warnings.extend(match old.cmp(&new) {
            Ordering::Less => Some(format!(
                "numeric levels, such as R = W = {}, may stop overlapping with {new} copies of \
                 each key; `quorum` and `all` adapt",
                old / 2 + 1
            )),
            Ordering::Greater => Some(format!(
                "each key will have {new} instead of {old} copies, and numeric levels above {new} \
                 are refused"
            )),
            Ordering::Equal => None,
        });
        let stored = from.datacenters.intersection(after.target_datacenters()).iter();
        for left in stored.filter(|id| !to.datacenters.contains(*id)) {
            let name = after.datacenter_name(left).unwrap_or_default();
            warnings.insert(format!(
                "local consistency levels stop working in {name} for these buckets: move their \
                 clients first"
            ));
        }
    }
    warnings.into_iter().collect()
}

/// Formats a duration with no more precision than an estimate has.
fn approximate_duration(time: Duration) -> String {
    match time.as_secs() {
        0..=1 => "a second".into(),
        seconds @ 2..=90 => format!("{seconds} s"),
        seconds @ 91..=5400 => format!("{} min", seconds.div_ceil(60)),
        seconds => format!("{} h", seconds.div_ceil(3600)),
    }
}

#[cfg(test)]
mod tests {
    use atoll_client::NodeStatus;
    use atoll_ring::{
        ClusterId, Epoch, Member, MemberState, MembershipCommand, MembershipEntry, Partitions,
        TopologyChange,
    };

    use super::*;

    fn member(id: u32) -> Member {
        Member {
            id: NodeId(id),
            incarnation: 0,
            address: atoll_ring::Address::from(([127, 0, 0, 1], 7400 + u16::try_from(id).unwrap())),
            client_address: None,
            datacenter: atoll_ring::Datacenter::default(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        }
    }

    /// Three nodes, and a fourth that has registered.
    fn view() -> View {
        let members = (1..=3).map(member).collect();
        let partitions = Partitions::new(64).unwrap();
        let (view, _) = View::create(ClusterId([7; 16]), partitions, 3, members).unwrap();
        let entry_at = |epoch, command| MembershipEntry { epoch: Epoch(epoch), at_ms: 0, command };
        let node = NodeId(4);
        let Member { address, zone, weight, .. } = member(4);
        view.apply(&entry_at(
            2,
            MembershipCommand::Register {
                node,
                address,
                datacenter: Default::default(),
                zone,
                weight,
            },
        ))
        .unwrap()
    }

    #[test]
    fn join_cost_is_estimated_from_reported_disk_usage() {
        let view = view();
        let plan = RebalancePlan::new(&view, &TopologyChange::Join { node: NodeId(4) }).unwrap();
        let status_of = |id: u32| {
            let disk_bytes = 64 << 20; // a MiB per partition
            (NodeId(id), Some(NodeStatus { node: id, disk_bytes, ..NodeStatus::default() }))
        };
        // the new node owns no partition, so its disk usage is ignored
        let statuses: Vec<_> = (1..=4).map(status_of).collect();
        let cost = CostEstimate::for_plan(&view, &plan, &statuses);
        assert_eq!(cost.bytes, Some(plan.slots_moved as u64 * (1 << 20)));
        assert_eq!(plan.slots_moved, 48);
        // the new node receives 48 MiB
        let (idle, serving) = cost.time.unwrap();
        assert_eq!((idle.as_millis(), serving.as_millis()), (2000 + 48 * 5, 9000 + 48 * 32));
        // unreachable nodes are ignored; if all are unreachable, there is no estimate
        let unreachable: Vec<_> = (1..=4).map(|id| (NodeId(id), None)).collect();
        assert_eq!(CostEstimate::for_plan(&view, &plan, &unreachable), CostEstimate::default());

        let review = PlanReview {
            view: &view,
            plan: &plan,
            statuses: &unreachable,
            cost,
            buckets: Vec::new(),
            followers: Followers::default(),
        };
        let summary = review.summary_line();
        assert!(
            summary.contains("join n4") && summary.contains("48 copies, about 48 MiB"),
            "{summary}"
        );
        let warnings = Vec::from_iter(review.notes()).join("\n");
        assert!(
            warnings.contains("n4 is not responding") && warnings.contains("% of its fair share")
        );
    }

    #[test]
    fn sizes_and_durations_are_rounded_for_display() {
        let cases =
            [(0, "0.0 KiB"), (5 << 20, "5.0 MiB"), (48 << 20, "48 MiB"), (3 << 40, "3.0 TiB")];
        for (number, text) in cases {
            assert_eq!(format_bytes(number), text);
        }
        assert_eq!(approximate_duration(Duration::from_secs(91)), "2 min");
        assert_eq!(approximate_duration(Duration::ZERO), "a second");
    }
}
