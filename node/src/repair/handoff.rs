//! Hinted handoff: delivers stored [hints](crate::replica::hints) to their owners.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use atoll_ring::{NodeId, Token};
use atoll_transport::CallError;
use atoll_wire::{AckLevel, Channel, ErrorCode, ReplicateRequest, Reply, Request};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use crate::{
    clock::sleep_until,
    cluster::Cluster,
    mutation::{self, Mutation},
    repair::AntiEntropy,
    replica::{self, LocalCopy, LocalReplica, buckets::bucket_of_row, fence},
    storage::{Keyspace, RowScan, StoreError, rows},
    threads::Scope,
};

/// Maximum number of hints in flight to one owner. Each acknowledgement releases the next hint, so
/// the owner sets the pace. The value lets hints share fsyncs with little effect on the owner's
/// clients.
const IN_FLIGHT_MAX: usize = 16;

/// Maximum bytes of hints in flight to one owner, unless a single hint is larger.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// Timeout for delivering one hint.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(4);

/// Initial retry delay for rejected hints, and the retry delay for an unresponsive owner.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Delay after a pass in which every hint changed while it was in flight.
const CHANGED_HINT_DELAY: Duration = Duration::from_millis(20);

/// Maximum number of rejected hints that are tracked and skipped until their retry. Beyond it, all
/// hints wait.
const REJECTED_MAX: usize = 1024;

/// Maximum retry delay for rejected hints. The delay doubles with each rejection.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

/// Delivers one owner's hints whenever it is up, or redirects them to the other owners if it is
/// down for too long. Returns only if storage fails.
pub(crate) async fn deliver(repair: Arc<AntiEntropy>, target: NodeId) {
    let mut down_since: Option<Instant> = None;
    let mut rejected = RejectedHints::default();
    loop {
        let added = repair.replica.hints.added.notified();
        let peer_up = repair.cluster.failure_detector.peer_up.notified();
        tokio::pin!(added, peer_up);
        added.as_mut().enable();
        peer_up.as_mut().enable(); // Register before checking so that no change is missed.
        let now = repair.clock.now();
        rejected.clear_if_expired(now);
        let up = repair.cluster.failure_detector.is_up(target);
        let redirect_at = match up {
            true => {
                down_since = None;
                None
            }
            false => {
                Some(*down_since.get_or_insert(now) + repair.replica.hints.limits.downtime_max)
            }
        };
        let to = match redirect_at {
            _ if repair.cluster.view().member(target).is_none() => HintDestination::AnyOtherOwner,
            None => HintDestination::Target,
            Some(until) if now >= until => HintDestination::AnyOtherOwner,
            Some(_) => HintDestination::Undecided,
        };
        let has_new_hints = repair.replica.hints.count(target) > rejected.rows.len() as u64;
        if to == HintDestination::Undecided || !has_new_hints {
            let wake_at =
                if to == HintDestination::Undecided { redirect_at } else { rejected.retry_at };
            tokio::select! { biased;
                () = peer_up => rejected = RejectedHints::default(),
                () = added => {}
                () = sleep_until(wake_at) => {}
            }
            continue;
        }
        let rejected_before = rejected.rows.len();
        let pass = deliver_all(&repair, target, to, &mut rejected.rows);
        let Ok(pass) = Scope::Background.wrap(pass).await else {
            return; // Storage failed; the node is stopping.
        };
        let count = pass.delivered;
        match to {
            HintDestination::AnyOtherOwner if count > 0 => {
                tracing::info!(%target, count, "owner has been down too long; hints delivered to other owners");
            }
            HintDestination::Target if count > 0 => {
                tracing::info!(%target, count, "hints delivered")
            }
            HintDestination::Target
            | HintDestination::AnyOtherOwner
            | HintDestination::Undecided => {}
        }
        rejected.start_backoff(repair.clock.now());
        let made_no_progress = pass.delivered == 0 && rejected.rows.len() == rejected_before;
        let delay = match pass.complete {
            false => RETRY_DELAY,
            true if made_no_progress => CHANGED_HINT_DELAY,
            true => continue,
        };
        tokio::select! { biased;
            () = peer_up => {}
            () = tokio::time::sleep(delay) => {}
        }
    }
}

/// Hints that the owner rejected, e.g. because it has a different view. They back off without
/// delaying other hints.
#[derive(Default)]
struct RejectedHints {
    rows: BTreeSet<Bytes>,
    retry_at: Option<Instant>,
    /// The previous retry delay.
    pause: Duration,
}

impl RejectedHints {
    /// Schedules a retry after twice the previous delay, if any hint was rejected.
    fn start_backoff(&mut self, now: Instant) {
        if self.rows.is_empty() {
            *self = RejectedHints::default();
        } else if self.retry_at.is_none() {
            self.pause = (self.pause * 2).clamp(RETRY_DELAY, RETRY_DELAY_MAX);
            self.retry_at = Some(now + self.pause);
        }
    }

    /// Makes all rejected hints eligible again once the delay has elapsed.
    fn clear_if_expired(&mut self, now: Instant) {
        if self.retry_at.is_some_and(|at| now >= at) {
            self.rows.clear();
            self.retry_at = None;
        }
    }
}

/// The recipient of an owner's hints.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HintDestination {
    /// The owner itself.
    Target,
    /// The first other owner of the key that fsyncs the hint.
    AnyOtherOwner,
    /// No recipient yet: the owner is down, but not for long enough to redirect.
    Undecided,
}

/// The result of one pass over an owner's hints.
struct HandoffPass {
    delivered: u64,
    /// True if all hints were tried; false if a recipient did not respond.
    complete: bool,
}

/// Makes one pass over an owner's hints, skipping rejected ones. Stops when a recipient is
/// unreachable.
async fn deliver_all(
    repair: &AntiEntropy,
    target: NodeId,
    to: HintDestination,
    rejected: &mut BTreeSet<Bytes>,
) -> Result<HandoffPass, StoreError> {
    let (disk, hints) = (&repair.replica.disk, &repair.replica.hints);
    let mut scan = Some(RowScan::new(Keyspace::Hints, &rows::hints_for(target), None));
    let mut waiting: VecDeque<(Bytes, Bytes)> = VecDeque::new();
    let mut in_flight = FuturesUnordered::new();
    let mut in_flight_bytes = 0;
    let mut pass = HandoffPass { delivered: 0, complete: true };
    loop {
        while pass.complete && in_flight.len() < IN_FLIGHT_MAX {
            if waiting.is_empty() {
                let Some(current) = scan.take() else { break };
                let page = disk.read_page(current.clone()).await?;
                scan = page.next.map(|next| RowScan { after: Some(next), ..current });
                waiting =
                    page.rows.into_iter().filter(|(row, _)| !rejected.contains(row)).collect();
                continue;
            }
            let bytes = waiting.front().map_or(0, |(_, value)| value.len());
            if !in_flight.is_empty() && in_flight_bytes + bytes > IN_FLIGHT_BYTES_MAX {
                break;
            }
            let Some((row, value)) = waiting.pop_front() else { break };
            in_flight_bytes += bytes;
            if mutation::is_on(Mutation::DropHintEarly) {
                let remove = || hints.remove_delivered(target, &row, &value);
                disk.in_partition(&rows::data_of_hint(&row), remove).await?;
            }
            in_flight.push(async move {
                let outcome = match to {
                    // A dropped bucket never returns, so its hints are discarded.
                    _ if repair
                        .replica
                        .buckets
                        .is_dropped(bucket_of_row(&rows::data_of_hint(&row))) =>
                    {
                        Delivery::Done
                    }
                    HintDestination::Target if is_former_owner(&repair.replica, target, &row) => {
                        send_to_others(&repair.replica, target, &row, &value).await
                    }
                    HintDestination::Target => send(&repair.cluster, target, &row, &value).await,
                    HintDestination::AnyOtherOwner => {
                        send_to_others(&repair.replica, target, &row, &value).await
                    }
                    HintDestination::Undecided => Delivery::Unreachable,
                };
                (row, value, outcome)
            });
        }
        let Some((row, value, outcome)) = in_flight.next().await else { return Ok(pass) };
        in_flight_bytes -= value.len();
        match outcome {
            Delivery::Done => {
                let remove = || hints.remove_delivered(target, &row, &value);
                pass.delivered +=
                    u64::from(disk.in_partition(&rows::data_of_hint(&row), remove).await?);
            }
            Delivery::Corrupt => {
                tracing::warn!(%target, "dropping a corrupt hint");
                repair.replica.count_corrupt();
                disk.in_partition(&rows::data_of_hint(&row), || hints.discard(&row, &value))
                    .await?;
            }
            Delivery::Rejected if rejected.len() < REJECTED_MAX => {
                rejected.insert(row);
            }
            Delivery::Rejected | Delivery::Unreachable => pass.complete = false,
        }
    }
}

/// Returns true if the target no longer owns the hint's key and would reject it.
fn is_former_owner(replica: &LocalReplica, target: NodeId, row: &Bytes) -> bool {
    let Some((bucket, key)) = rows::bucket_and_key(&rows::data_of_hint(row)) else { return false };
    !fence::node_stores_bucket(
        replica,
        target,
        replica.cluster.view().partition(Token::for_key(&bucket.0, &key)),
        bucket,
    )
}

/// The outcome of delivering one hint.
enum Delivery {
    /// An owner has fsynced the hint.
    Done,
    /// The owner rejected this hint, e.g. because it has a different view. Other hints may proceed.
    Rejected,
    /// The stored hint is corrupt.
    Corrupt,
    /// The owner did not respond or cannot accept any writes.
    Unreachable,
}

/// Delivers a hint to the first other owner of its key that accepts it.
async fn send_to_others(
    replica: &LocalReplica,
    target: NodeId,
    row: &Bytes,
    value: &Bytes,
) -> Delivery {
    let data_row = rows::data_of_hint(row);
    let Some((bucket, key)) = rows::bucket_and_key(&data_row) else { return Delivery::Rejected };
    let Some(record) = LocalCopy::decode(row, Some(value.clone())).record() else {
        return Delivery::Corrupt;
    };
    let view = replica.cluster.view();
    let owners = view.owners(view.partition(Token::for_key(&bucket.0, &key)));
    let owners = owners.first(replica.buckets.copies(bucket)).all();
    for owner in owners.into_iter().filter(|owner| *owner != target) {
        if owner == replica.cluster.id {
            let join = || {
                replica::join(replica, &data_row, record.state.clone().into(), AckLevel::Durable)
            };
            if let Ok(joined) = replica.disk.in_partition(&data_row, join).await
                && joined.done().await.is_ok()
            {
                return Delivery::Done;
            }
        } else if replica.cluster.failure_detector.is_up(owner)
            && let Delivery::Done = send(&replica.cluster, owner, row, value).await
        {
            return Delivery::Done;
        }
    }
    Delivery::Rejected
}

/// Sends one hint to an owner and waits until it is fsynced there.
async fn send(cluster: &Cluster, to: NodeId, row: &Bytes, value: &Bytes) -> Delivery {
    let Some(record) = LocalCopy::decode(row, Some(value.clone())).record() else {
        return Delivery::Corrupt;
    };
    let data_row = rows::data_of_hint(row);
    let (bucket, key) =
        rows::bucket_and_key(&data_row).expect("hint row keys are built locally and are valid");
    let replicate = ReplicateRequest::durable(key, record.bytes);
    let envelope = cluster.envelope_for(cluster.clock.now() + DELIVERY_TIMEOUT, 0, bucket);
    let call = cluster.transport.call(to, Channel::Bulk, envelope, Request::Replicate(replicate));
    match tokio::time::timeout(DELIVERY_TIMEOUT, call).await {
        Ok(result) => {
            cluster.failure_detector.record_result(to, &result);
            match result {
                Ok((_, Reply::Replicated(ack))) if ack.durable => Delivery::Done,
                Ok((_, Reply::Failed(failure))) => match failure.code {
                    ErrorCode::BucketDropped => Delivery::Done,
                    ErrorCode::Overloaded
                    | ErrorCode::Stopping
                    | ErrorCode::Starting
                    | ErrorCode::ReadOnly
                    | ErrorCode::DeadlinePassed => Delivery::Unreachable,
                    _ => Delivery::Rejected,
                },
                Err(CallError::Unsendable(_)) => Delivery::Rejected,
                Ok(_) | Err(CallError::Down(_) | CallError::Overloaded | CallError::Lost(_)) => {
                    Delivery::Unreachable
                }
            }
        }
        Err(_) => Delivery::Unreachable,
    }
}
