//! Hinted handoff: delivers stored [hints](crate::replica::hints) to their owners.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use atoll_ring::{NodeId, Token};
use atoll_transport::CallError;
use atoll_wire::{Ack, ErrorCode, Lane, Replicate, Reply, Request};
use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::Instant;

use crate::{
    clock::sleep_until,
    cluster::Cluster,
    mutation::{self, Mutation},
    repair::Repair,
    replica::{self, LocalReplica, Own, buckets::of_row, fence, hints::PAGE},
    storage::{Space, StoreError, rows},
    threads::Scope,
};

/// Hints on their way to one owner at the same time. The next one leaves when one is acknowledged, so the owner sets the
/// pace. Enough to share its syncs, and few enough that its clients hardly notice.
const IN_FLIGHT_MAX: usize = 16;

/// Bytes of hints on their way to one owner at the same time, unless a single one is larger.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

/// How long one may take.
const DELIVERY_LIMIT: Duration = Duration::from_secs(4);

/// How long hints wait that were refused, the first time, and how long to wait for an owner that did not answer.
const PAUSE: Duration = Duration::from_secs(1);

/// How long to wait for a hint that is queued for the disk and not yet among its rows.
const APPLIED_SOON: Duration = Duration::from_millis(20);

/// Refused hints that are remembered and passed over until they have waited; past that all of them wait.
const REFUSED_MAX: usize = 1024;

/// The longest wait of refused hints. It doubles each time they are refused again.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Delivers the hints for one owner whenever it is up and there are any; to others if it stays away for too long. For
/// ever.
pub(crate) async fn deliver(repair: Arc<Repair>, target: NodeId) {
    let mut away_since: Option<Instant> = None;
    let mut refused = Refused::default();
    loop {
        let added = repair.replica.hints.added.notified();
        let came_up = repair.cluster.failure_detector.came_up.notified();
        tokio::pin!(added, came_up);
        added.as_mut().enable();
        came_up.as_mut().enable(); // before looking, or a change in between would be missed
        let now = repair.clock.now();
        refused.forget_when_due(now);
        let up = repair.cluster.failure_detector.is_up(target);
        let away_until = match up {
            true => {
                away_since = None;
                None
            }
            false => Some(*away_since.get_or_insert(now) + repair.replica.hints.limits.away_max),
        };
        let to = match away_until {
            _ if repair.cluster.view().member(target).is_none() => To::AnyOtherOwner,
            None => To::Target,
            Some(until) if now >= until => To::AnyOtherOwner,
            Some(_) => To::Nobody,
        };
        let something_new = repair.replica.hints.count(target) > refused.rows.len() as u64;
        if to == To::Nobody || !something_new {
            let look_again = if to == To::Nobody { away_until } else { refused.again_at };
            tokio::select! { biased;
                () = came_up => refused = Refused::default(),
                () = added => {}
                () = sleep_until(look_again) => {}
            }
            continue;
        }
        let refused_before = refused.rows.len();
        let pass = deliver_all(&repair, target, to, &mut refused.rows);
        let Ok(pass) = Scope::Node.around(pass).await else {
            return; // the storage has failed, the node stops
        };
        let count = pass.delivered;
        match to {
            To::AnyOtherOwner if count > 0 => {
                tracing::info!(%target, count, "away for long: hints given to other owners");
            }
            To::Target if count > 0 => tracing::info!(%target, count, "hints delivered"),
            To::Target | To::AnyOtherOwner | To::Nobody => {}
        }
        refused.wait_from(repair.clock.now());
        let nothing = pass.delivered == 0 && refused.rows.len() == refused_before;
        let rest = match pass.complete {
            false => PAUSE,
            true if nothing => APPLIED_SOON,
            true => continue,
        };
        tokio::select! { biased;
            () = came_up => {}
            () = tokio::time::sleep(rest) => {}
        }
    }
}

/// Hints that their owner did not take, for instance because it plans with another view. They wait, the others do not.
#[derive(Default)]
struct Refused {
    rows: BTreeSet<Bytes>,
    again_at: Option<Instant>,
    /// How long the last wait was.
    pause: Duration,
}

impl Refused {
    /// Begins to wait, twice as long as the last time, if anything was refused.
    fn wait_from(&mut self, now: Instant) {
        if self.rows.is_empty() {
            *self = Refused::default();
        } else if self.again_at.is_none() {
            self.pause = (self.pause * 2).clamp(PAUSE, PAUSE_MAX);
            self.again_at = Some(now + self.pause);
        }
    }

    /// All may be tried again when they have waited long enough.
    fn forget_when_due(&mut self, now: Instant) {
        if self.again_at.is_some_and(|at| now >= at) {
            self.rows.clear();
            self.again_at = None;
        }
    }
}

/// Who gets the hints for an owner.
#[derive(Clone, Copy, PartialEq, Eq)]
enum To {
    /// The owner itself.
    Target,
    /// Whoever else owns the key and has it fsynced first.
    AnyOtherOwner,
    /// Nobody yet.
    Nobody,
}

/// What came of going through the hints for an owner once.
struct Pass {
    delivered: u64,
    /// All were tried; otherwise somebody did not answer.
    complete: bool,
}

/// Goes once through the hints for an owner, but for those it has refused, until a delivery finds nobody there.
async fn deliver_all(
    repair: &Repair,
    target: NodeId,
    to: To,
    refused: &mut BTreeSet<Bytes>,
) -> Result<Pass, StoreError> {
    let prefix = rows::hints_for(target);
    let mut after: Option<Bytes> = None;
    let mut waiting: VecDeque<(Bytes, Bytes)> = VecDeque::new();
    let mut flying = FuturesUnordered::new();
    let mut flying_bytes = 0;
    let mut pass = Pass { delivered: 0, complete: true };
    loop {
        while pass.complete && flying.len() < IN_FLIGHT_MAX {
            if waiting.is_empty() {
                let page =
                    repair.replica.disk.scan(Space::Hints, &prefix, after.as_deref(), PAGE)?;
                let Some((last, _)) = page.last() else { break };
                after = Some(last.clone());
                waiting = page.into_iter().filter(|(row, _)| !refused.contains(row)).collect();
                continue;
            }
            let bytes = waiting.front().map_or(0, |(_, value)| value.len());
            if !flying.is_empty() && flying_bytes + bytes > IN_FLIGHT_BYTES_MAX {
                break;
            }
            let Some((row, value)) = waiting.pop_front() else { break };
            flying_bytes += bytes;
            if mutation::is_on(Mutation::DropHintEarly) {
                repair.replica.hints.delivered(target, &row, &value)?;
            }
            flying.push(async move {
                let outcome = match to {
                    // for ever: nobody has a use for it
                    _ if repair.replica.buckets.is_dropped(of_row(&rows::data_of_hint(&row))) => {
                        Delivery::Done
                    }
                    To::Target if owns_no_longer(&repair.replica, target, &row) => {
                        send_to_others(&repair.replica, target, &row, &value).await
                    }
                    To::Target => send(&repair.cluster, target, &row, &value).await,
                    To::AnyOtherOwner => {
                        send_to_others(&repair.replica, target, &row, &value).await
                    }
                    To::Nobody => Delivery::Unreachable,
                };
                (row, value, outcome)
            });
        }
        let Some((row, value, outcome)) = flying.next().await else { return Ok(pass) };
        flying_bytes -= value.len();
        match outcome {
            Delivery::Done => {
                // a row whose removal is only queued is found again: that is no progress, and must not be tried at once
                pass.delivered += u64::from(repair.replica.hints.delivered(target, &row, &value)?);
            }
            Delivery::Damaged => {
                tracing::warn!(%target, "a hint is damaged and cannot be delivered; it is dropped");
                repair.replica.count_corrupt();
                repair.replica.hints.forget(&row, &value)?;
            }
            Delivery::NotNow if refused.len() < REFUSED_MAX => {
                refused.insert(row);
            }
            Delivery::NotNow | Delivery::Unreachable => pass.complete = false,
        }
    }
}

/// Whether the key of a hint has gone to others since, so that nobody would take it in this owner's name.
fn owns_no_longer(replica: &LocalReplica, target: NodeId, row: &Bytes) -> bool {
    let Some((bucket, key)) = rows::bucket_and_key(&rows::data_of_hint(row)) else { return false };
    !fence::keeps_as(
        replica,
        target,
        replica.cluster.view().partition(Token::of(&bucket.0, &key)),
        bucket,
    )
}

/// How the delivery of one hint went.
enum Delivery {
    /// An owner has it fsynced.
    Done,
    /// The owner does not take this one, for instance because it plans with another view; the others may go on.
    NotNow,
    /// It is not what was written.
    Damaged,
    /// The owner did not answer, or has no room for any.
    Unreachable,
}

/// Gives a hint to the first other owner of its key that takes it.
async fn send_to_others(
    replica: &LocalReplica,
    target: NodeId,
    row: &Bytes,
    value: &Bytes,
) -> Delivery {
    let data_row = rows::data_of_hint(row);
    let Some((bucket, key)) = rows::bucket_and_key(&data_row) else { return Delivery::NotNow };
    let Some(record) = Own::of(row, Some(value.clone())).record() else {
        return Delivery::Damaged;
    };
    let view = replica.cluster.view();
    let owners = view.owners(view.partition(Token::of(&bucket.0, &key)));
    let owners = owners.first(replica.buckets.copies(bucket)).all();
    for owner in owners.into_iter().filter(|owner| *owner != target) {
        if owner == replica.cluster.id {
            let state = record.state.clone();
            if let Ok(joined) = replica::join(replica, &data_row, state.into(), Ack::Durable)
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
    Delivery::NotNow
}

/// Sends one hint to an owner and waits until it is fsynced there.
async fn send(cluster: &Cluster, to: NodeId, row: &Bytes, value: &Bytes) -> Delivery {
    let Some(record) = Own::of(row, Some(value.clone())).record() else {
        return Delivery::Damaged;
    };
    let data_row = rows::data_of_hint(row);
    let (bucket, key) = rows::bucket_and_key(&data_row).expect("we named this row ourselves");
    let replicate = Replicate::durably(key, record.bytes);
    let envelope = cluster.envelope_for(cluster.clock.now() + DELIVERY_LIMIT, 0, bucket);
    let call = cluster.transport.call(to, Lane::Bulk, envelope, Request::Replicate(replicate));
    match tokio::time::timeout(DELIVERY_LIMIT, call).await {
        Ok(result) => {
            cluster.failure_detector.learn(to, &result);
            match result {
                Ok((_, Reply::Replicated(done))) if done.durable => Delivery::Done,
                Ok((_, Reply::Failed(failure))) => match failure.code {
                    ErrorCode::BucketDropped => Delivery::Done,
                    ErrorCode::Overloaded
                    | ErrorCode::Stopping
                    | ErrorCode::Rising
                    | ErrorCode::ReadOnly
                    | ErrorCode::DeadlinePassed => Delivery::Unreachable,
                    _ => Delivery::NotNow,
                },
                Err(CallError::Unsendable(_)) => Delivery::NotNow,
                Ok(_) | Err(CallError::Down(_) | CallError::Overloaded | CallError::Lost(_)) => {
                    Delivery::Unreachable
                }
            }
        }
        Err(_) => Delivery::Unreachable,
    }
}
