//! The steps of every topology change: plan, display, confirm and commit.
//!
//! The plan is computed here from the current view and the requested change, by the same code that
//! the cluster validates it with ([`atoll_ring::RebalancePlan`]). It is valid only for that view:
//! if another change is committed first, the commit is rejected and nothing changes. [`plan`]
//! displays a plan and estimates its cost, and [`watch`] waits for the partitions to move.

use std::{io::IsTerminal as _, sync::Arc, time::Duration};

use atoll_client::{
    Client, ErrorCode, NodeId, NodeStatus, ProposeError, RequestError, View, bucket::Registry,
};
use atoll_output::buckets::{self, BucketWarning};
use atoll_ring::{Epoch, MembershipCommand, RebalancePlan, Rejected, TopologyChange};
use clap::Args;
use futures_util::future::join_all;
use plan::PlanReview;

use crate::{
    CliError, CliResult, Exit, Report, object,
    terminal::{
        failure::operator_required,
        output::OutputFormat,
        receipt::{self, RequestClass},
    },
};

pub mod change_request;
pub mod datacenters;
pub mod followers;
pub mod plan;
pub mod watch;

/// The options for committing a topology change.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct CommitOptions {
    /// Do not prompt for confirmation
    #[arg(short, long)]
    pub yes: bool,

    /// Wait until all partitions have moved
    #[arg(long)]
    pub wait: bool,

    /// True if the buckets do not [follow](followers) a higher replica count.
    #[arg(skip)]
    pub keep_n: bool,
}

/// The timeout of a proposal, which allows for a leader election.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(12);

/// The timeout of a status request to a node.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for a committed change to appear in a member's view.
const VIEW_TIMEOUT: Duration = Duration::from_secs(5);

/// A member and its status, if it has responded.
pub type MemberStatus = (NodeId, Option<NodeStatus>);

/// Returns the status of each member, or `None` for members that do not respond.
pub async fn statuses(client: &Arc<Client>, view: &View) -> Vec<MemberStatus> {
    let query = |node| async move { (node, client.status(node, NODE_TIMEOUT).await.ok()) };
    join_all(view.member_ids().map(query)).await
}

/// Returns the members that have responded, with their status.
pub fn responding(statuses: &[MemberStatus]) -> impl Iterator<Item = (NodeId, &NodeStatus)> {
    statuses.iter().filter_map(|(node, status)| Some((*node, status.as_ref()?)))
}

/// The behavior if the ring changes between planning and committing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum StalePlanPolicy {
    /// Plan again, because the ring also changes automatically, e.g. when voters are replaced. If
    /// the user confirmed the plan, the new one must have the same moves.
    Replan,
    /// Fail, because only this exact plan may be committed.
    Fail,
}

/// Displays, confirms and commits an existing plan.
pub async fn show_and_commit(
    client: &Arc<Client>,
    view: &View,
    rebalance_plan: &RebalancePlan,
    stale_policy: StalePlanPolicy,
    commit: CommitOptions,
    format: OutputFormat,
) -> CliResult {
    let statuses = statuses(client, view).await;
    check_dead(&rebalance_plan.change, &statuses)?;
    check_started(&rebalance_plan.change, &statuses)?;
    let review = PlanReview::new(client, view, rebalance_plan, &statuses, commit.keep_n).await?;
    let PlanReview { buckets, followers, .. } = &review;
    if format == OutputFormat::Table {
        review.print();
        println!();
    }
    if !commit.yes {
        confirm("Commit this change?")?;
    }
    let epoch = commit_plan(client, rebalance_plan, stale_policy, commit.yes).await?;
    let change = rebalance_plan.change.to_string();
    let plan_fields = review.document();
    let document = object! {
        schema: "atoll.ring-change/v1",
        cluster: view.cluster(),
        // the committed change
        change: &change,
        epoch: epoch.0,
        ..plan_fields,
    };
    let mut summary = format!("\x1b[1mcommitted\x1b[0m as epoch {epoch}: {change}");
    if !commit.wait && followers.is_empty() && !rebalance_plan.moves.is_empty() {
        summary += "\nPartitions are moving in the background.\n  atoll ring moves --watch    show \
                    the progress\n  atoll ring cancel           cancel the remaining moves";
    }
    Report::new(&document, epoch.0, summary).print(format);
    client.wait_for_epoch(epoch, VIEW_TIMEOUT).await;
    if !followers.is_empty() {
        return followers.raise(client, view, &rebalance_plan.change, commit).await;
    }
    let loss = buckets.iter().find(|warning| warning.problem == buckets::DATA_LOST);
    if let Some(loss) = loss.filter(|_| commit.wait) {
        let message = format!(
            "the change is committed, but data of these buckets is lost: {}",
            loss.buckets.join(", ")
        );
        let hint = format!("accept the loss with `{}`, or restore a backup", loss.command);
        return Err(CliError::new(Exit::Degraded, message).hint(hint));
    }
    if commit.wait { watch::until_complete(client, &rebalance_plan.change).await } else { Ok(()) }
}

/// Checks a change against the buckets, and returns the warnings that will apply after it.
async fn review_buckets(
    client: &Client,
    view: &View,
    change: &TopologyChange,
    statuses: &[MemberStatus],
) -> CliResult<Vec<BucketWarning>> {
    let registry = registry(client, statuses).await?;
    registry.check_ring_change(view, change).map_err(|it| CliError::unchanged(it.detail))?;
    let after = view.with_change(change)?;
    let mut warnings = buckets::warnings(&after, &registry);
    // Without its moves, an alteration looks cancelled.
    warnings.retain(|warning| !change.is_alteration() || warning.problem != "alteration_cancelled");
    warnings.extend(buckets::data_lost(view, &after, &registry));
    Ok(warnings)
}

/// Reads the buckets from a responding member, preferably one that has finished starting.
async fn registry(client: &Client, statuses: &[MemberStatus]) -> CliResult<Arc<Registry>> {
    let source = responding(statuses).min_by_key(|(_, status)| !status.starting_reason.is_empty());
    client
        .buckets(source.map(|(node, _)| node), NODE_TIMEOUT)
        .await
        .map_err(|error| request_error(&error))
}

/// Commits a plan. If `is_unattended` is true, the user did not confirm it, so any new plan for the
/// same change is acceptable.
pub async fn commit_plan(
    client: &Arc<Client>,
    rebalance_plan: &RebalancePlan,
    stale_policy: StalePlanPolicy,
    is_unattended: bool,
) -> CliResult<Epoch> {
    let mut plan = rebalance_plan.clone();
    for _ in 0..PLAN_ATTEMPTS_MAX {
        let error = match client.propose(&plan.command(), PROPOSE_TIMEOUT).await {
            Ok(epoch) => return Ok(epoch),
            Err(error) => error,
        };
        let view = client.refresh(NODE_TIMEOUT).await;
        let is_stale = matches!(error, ProposeError::Rejected(_)) && view.epoch() != plan.base;
        if stale_policy == StalePlanPolicy::Fail || !is_stale {
            return Err(proposal_error(&error));
        }
        let replanned = RebalancePlan::new(&view, &rebalance_plan.change)?;
        if !is_unattended && replanned.moves != rebalance_plan.moves {
            return Err(proposal_error(&error));
        }
        plan = replanned;
    }
    let message = "cannot commit the plan: the ring keeps changing";
    Err(CliError::unchanged(message).hint("check `atoll ring history`, then retry"))
}

/// The maximum number of planning attempts. Automatic ring changes are rare and brief.
const PLAN_ATTEMPTS_MAX: usize = 5;

/// Appends a command to the membership log. Returns its epoch once a member has reported it.
pub async fn propose(client: &Arc<Client>, command: &MembershipCommand) -> CliResult<Epoch> {
    let epoch =
        client.propose(command, PROPOSE_TIMEOUT).await.map_err(|error| proposal_error(&error))?;
    client.wait_for_epoch(epoch, VIEW_TIMEOUT).await.map(|_| epoch).ok_or_else(|| {
        let message = format!("epoch {epoch} is committed, but no member has reported it yet");
        CliError::new(Exit::Timeout, message).hint("atoll status")
    })
}

/// Converts the error of a proposal that was rejected or whose outcome is unknown.
fn proposal_error(error: &ProposeError) -> CliError {
    let unchanged = |exit, reason: String| CliError::new(exit, reason).and("nothing was changed");
    match error {
        ProposeError::Rejected(reason) => CliError::unchanged(reason),
        ProposeError::Frozen(reason) => {
            unchanged(Exit::QuorumNotMet, format!("ring frozen: {reason}")).hint(
                "run `atoll status` to see which voters are unreachable; reads and writes are not \
                 affected",
            )
        }
        ProposeError::Removed(reason) => unchanged(Exit::Removed, reason.to_string()),
        ProposeError::Unknown(_) => CliError::new(Exit::Timeout, error.to_string())
            .hint("run `atoll ring history` to see whether the change was committed"),
        ProposeError::Request(error) => request_error(error),
    }
}

/// Converts the error of a failed administrative request.
pub fn request_error(error: &RequestError) -> CliError {
    match error {
        RequestError::Failed(failure) if failure.code == ErrorCode::NotPermitted => {
            let detail = &failure.detail;
            operator_required(format!("this command requires an operator certificate: {detail}"))
        }
        _ => receipt::failure(RequestClass::Read, error),
    }
}

impl From<Rejected> for CliError {
    /// Converts a rejected topology change into an error with a suggested next step.
    fn from(reason: Rejected) -> CliError {
        let error = CliError::unchanged(&reason);
        match reason {
            Rejected::OtherEpoch { .. } => {
                error.hint("create a new plan: atoll cluster … --dry-run > FILE")
            }
            Rejected::TooFewLeft { .. } => error.hint(
                "add a node (see `atoll cluster credentials --help`), or run `atoll cluster \
                 replace OLD --with NEW`",
            ),
            Rejected::WeightZero { node } => error.hint(format!(
                "atoll cluster alter {node} --weight 1, or atoll cluster leave {node}"
            )),
            Rejected::NoMember { .. }
            | Rejected::WrongState { .. }
            | Rejected::StillOwns { .. } => error.hint("atoll status"),
            Rejected::Replicas { .. } => {
                error.hint("choose a number in this range, or add nodes first")
            }
            Rejected::NothingMoves => error.hint("atoll ring moves"),
            // the other messages already include the next step
            _ => error,
        }
    }
}

/// The nodes that a topology change adds or removes.
pub struct AffectedNodes {
    /// The node that joins.
    pub joining: Option<NodeId>,
    /// The node that leaves.
    pub leaving: Option<NodeId>,
    /// The leaving node, if it is declared dead.
    pub dead: Option<NodeId>,
}

impl AffectedNodes {
    /// Returns the nodes affected by `topology_change`.
    pub fn for_change(topology_change: &TopologyChange) -> AffectedNodes {
        let (joining, leaving, dead) = match *topology_change {
            TopologyChange::Join { node } => (Some(node), None, None),
            TopologyChange::Leave { node } => (None, Some(node), None),
            TopologyChange::RemoveDead { node } => (None, Some(node), Some(node)),
            TopologyChange::Replace { old, new, dead } => {
                (Some(new), Some(old), dead.then_some(old))
            }
            TopologyChange::Reweight { .. }
            | TopologyChange::Rezone { .. }
            | TopologyChange::Replicas { .. }
            | TopologyChange::RemoveDeadDatacenter { .. }
            | TopologyChange::Replication(_)
            | TopologyChange::ResumeAlteration { .. }
            | TopologyChange::Rebalance => (None, None, None),
        };
        AffectedNodes { joining, leaving, dead }
    }
}

/// Refuses to declare a reachable node dead, because writes that only it has acknowledged would be
/// lost.
pub fn check_dead(topology_change: &TopologyChange, statuses: &[MemberStatus]) -> CliResult {
    let AffectedNodes { joining, dead: Some(node), .. } =
        AffectedNodes::for_change(topology_change)
    else {
        return Ok(());
    };
    let next = match joining {
        Some(new) => format!("atoll cluster replace {node} --with {new}"),
        None => format!("atoll cluster leave {node}"),
    };
    let evidence = responding(statuses).find_map(|(reporter, status)| {
        if reporter == node {
            Some(format!("{node} is responding"))
        } else {
            can_reach(status, node).then(|| format!("{reporter} can reach {node}"))
        }
    });
    let Some(evidence) = evidence else { return Ok(()) };
    Err(CliError::unchanged(format!("{evidence}, so it cannot be removed with --dead")).hint(next))
}

/// Checks that the joining node is running, because moves to it would otherwise stall.
fn check_started(topology_change: &TopologyChange, statuses: &[MemberStatus]) -> CliResult {
    let Some(node) = AffectedNodes::for_change(topology_change).joining else { return Ok(()) };
    if is_reachable(node, statuses) {
        return Ok(());
    }
    let message = format!("{node} is not responding, so partitions cannot be moved to it");
    Err(CliError::unchanged(message)
        .hint("start it on its host first: atolld run --config DIR/node.toml"))
}

/// Returns true if the node responded or another node can reach it.
pub fn is_reachable(node: NodeId, statuses: &[MemberStatus]) -> bool {
    responding(statuses).any(|(reporter, status)| reporter == node || can_reach(status, node))
}

fn can_reach(status: &NodeStatus, node: NodeId) -> bool {
    status.peers.iter().any(|peer| peer.node == node.0 && peer.up)
}

/// Prompts for confirmation.
///
/// # Errors
/// Fails if stdin is not a terminal or the user declines.
pub fn confirm(question: &str) -> CliResult {
    let answer = prompt(&format!("{question} [y/N] "))?;
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::other("aborted; nothing was changed")),
    }
}

/// Prompts for a line of input.
///
/// # Errors
/// Fails if stdin is not a terminal or is closed.
pub fn prompt(question: &str) -> CliResult<String> {
    let no_terminal = || {
        CliError::refused(
            "confirmation required, but no terminal input is available; nothing was changed",
        )
        .hint("rerun with --yes")
    };
    if !std::io::stdin().is_terminal() {
        return Err(no_terminal());
    }
    eprint!("{question}");
    let mut line = String::new();
    match std::io::stdin().read_line(&mut line) {
        Ok(1..) => Ok(line),
        Ok(0) | Err(_) => Err(no_terminal()),
    }
}

#[cfg(test)]
mod tests {
    use atoll_client::PeerStatus;

    use super::*;

    fn status(node: u32, reachable: &[u32]) -> (NodeId, Option<NodeStatus>) {
        let peer = |node: &u32| PeerStatus {
            node: *node,
            up: true,
            round_trip_micros: 0,
            hints: 0,
            reason: String::new(),
        };
        let peers = reachable.iter().map(peer).collect();
        (NodeId(node), Some(NodeStatus { node, peers, ..NodeStatus::default() }))
    }

    #[test]
    fn reachable_node_cannot_be_declared_dead() {
        let dead = TopologyChange::RemoveDead { node: NodeId(2) };
        let unreachable = (NodeId(2), None);
        check_dead(&dead, &[status(1, &[3]), unreachable.clone()]).unwrap();
        for statuses in [vec![status(1, &[]), status(2, &[])], vec![status(1, &[2]), unreachable]] {
            let error = check_dead(&dead, &statuses).unwrap_err();
            assert_eq!(error.exit, Exit::Refused);
            assert_eq!(error.hint.as_deref(), Some("atoll cluster leave n2"), "{error:?}");
            let leave = TopologyChange::Leave { node: NodeId(2) };
            check_dead(&leave, &statuses).unwrap();
        }
        let replace = TopologyChange::Replace { old: NodeId(2), new: NodeId(4), dead: true };
        let error = check_dead(&replace, &[status(2, &[])]).unwrap_err();
        assert_eq!(error.hint.as_deref(), Some("atoll cluster replace n2 --with n4"));
    }

    #[test]
    fn proposal_errors_map_to_exit_codes() {
        let exit = |error: ProposeError| proposal_error(&error).exit;
        assert_eq!(exit(ProposeError::Rejected("why".into())), Exit::Refused);
        assert_eq!(exit(ProposeError::Frozen("why".into())), Exit::QuorumNotMet);
        assert_eq!(exit(ProposeError::Unknown("why".into())), Exit::Timeout);
        let frozen = proposal_error(&ProposeError::Frozen("1 of 3 voters reachable".into()));
        assert!(frozen.message.starts_with("ring frozen: 1 of 3 voters"), "{frozen:?}");
    }
}
