//! Replicates the writes of one event loop iteration together, if they have the same quorum and
//! the same owners.
//!
//! A batch has one task, one tally and one timer, and waits for one commit and for one reply per
//! owner. It counts only what holds for all of its writes, which is that an owner has stored them.
//! At any other event it ends, and each write continues in its own [`Replication`] with the
//! acknowledgements so far and the calls that are still outstanding.

use std::{collections::hash_map::Entry, pin::pin, sync::Arc};

use atoll_ring::{
    Epoch, NodeId, OwnerSet, PartitionOwners, Quorum, QuorumOutcome, QuorumTally, ReplicaVote,
};
use atoll_wire::{
    AckLevel, BatchedReply, BucketId, ErrorCode, Failure, Receipt, ReplicaOutcome, ReplicaReport,
    WriteResponse,
};
use foldhash::HashMap;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep_until},
};

use super::{AppliedWrite, Replication, first_ack};
use crate::{
    cluster::batch::BatchedCall,
    coordinate::{Coordinator, local_write::ReplicaSlot},
    mutation::{self, Mutation},
    request::{in_flight::InFlight, indeterminate, micros, trace::TraceHandle},
    threads::{PerThread, Scope},
    trust::{Purpose, Rows},
};

/// The batches of each thread that still accept writes.
#[derive(Default)]
pub(in crate::coordinate) struct OpenBatches(
    PerThread<Mutex<HashMap<BatchKey, Vec<BatchedWrite>>>>,
);

/// The properties that all writes of a batch have in common.
#[derive(Clone, PartialEq, Eq, Hash)]
struct BatchKey {
    bucket: BucketId,
    epoch: Epoch,
    quorum: Quorum,
    /// The owners other than this node, in ascending order.
    peers: OwnerSet,
}

struct BatchedWrite {
    write: Box<AppliedWrite>,
    /// `None` once the write has been acknowledged.
    client: Option<oneshot::Sender<BatchOutcome>>,
}

#[expect(clippy::large_enum_variant, reason = "a box would add an allocation to every put")]
enum BatchOutcome {
    Acknowledged(WriteResponse),
    /// The write continues alone.
    Split(Box<Replication>),
}

/// An owner that has stored all writes of a batch.
#[derive(Clone, Copy)]
pub(super) struct OwnerAck {
    pub(super) owner: NodeId,
    pub(super) level: AckLevel,
    pub(super) at: Instant,
}

/// Replicates a write. Returns as soon as its quorum is met or becomes impossible.
pub(in crate::coordinate) async fn replicate(
    coordinator: &Arc<Coordinator>,
    mut write: Box<AppliedWrite>,
) -> Result<WriteResponse, Failure> {
    let replication = match send_in_batches(coordinator, &mut write) {
        None => Replication::start(coordinator, write, &[], None),
        Some(key) => match join_batch(coordinator, key, write).await {
            Ok(BatchOutcome::Acknowledged(response)) => return Ok(response),
            Ok(BatchOutcome::Split(replication)) => replication,
            Err(_) => return Err(indeterminate(ErrorCode::Stopping, "the node is stopping")),
        },
    };
    Box::pin(replication.wait_for_quorum()).await
}

/// Sends a write to the other owners and returns its batch, unless it is certain to need more than
/// their first replies: a fallback, a relay, a second set of owners or a later fsync.
fn send_in_batches(coordinator: &Coordinator, write: &mut AppliedWrite) -> Option<BatchKey> {
    let (cluster, quorum) = (&coordinator.cluster, write.quorum);
    let PartitionOwners::One(owners) = write.route.owners(quorum.n()) else { return None };
    let mut peers: OwnerSet = owners.iter().copied().filter(|it| *it != cluster.id).collect();
    if write.slot != ReplicaSlot::Owner
        || write.ctx.traced != TraceHandle::Off
        || write.route.view.datacenters().len() > 1
        || (2..quorum.w()).contains(&quorum.dw())
        || peers.iter().any(|peer| cluster.failure_detector.is_down(*peer))
    {
        return None;
    }
    peers.sort_unstable();
    for peer in &peers {
        let request = write.request(first_ack(&quorum), None);
        let call = cluster.join_batch(*peer, request.into(), write.terms()).ok()?;
        write.calls.push(call);
    }
    Some(BatchKey { bucket: write.route.bucket, epoch: write.route.epoch(), quorum, peers })
}

/// Adds a write to its batch. A new batch starts when the tasks that are ready now have run.
fn join_batch(
    coordinator: &Arc<Coordinator>,
    key: BatchKey,
    write: Box<AppliedWrite>,
) -> oneshot::Receiver<BatchOutcome> {
    let (client, outcome) = oneshot::channel();
    let operation = write.ctx.operation;
    let write = BatchedWrite { write, client: Some(client) };
    match coordinator.write_batches.0.local().lock().entry(key) {
        Entry::Occupied(mut batch) => batch.get_mut().push(write),
        Entry::Vacant(batch) => {
            let run = run(coordinator.clone(), batch.key().clone());
            batch.insert(vec![write]);
            coordinator.tasks.spawn_for_request(Scope::Shared, operation, run);
        }
    }
    outcome
}

/// Counts the acknowledgements of a batch until all owners have stored it, or until it must split.
async fn run(coordinator: Arc<Coordinator>, key: BatchKey) {
    let open = coordinator.write_batches.0.local().lock().remove(&key);
    let mut batch = open.expect("only this task closes the batch");
    let (cluster, quorum) = (&coordinator.cluster, &key.quorum);
    let writes = || batch.iter().map(|it| &it.write);
    let first = &batch[0].write;
    let fence = first.fence;
    let mut tally =
        QuorumTally::new(first.route.owners(quorum.n()), quorum.write_requirements(), false);
    let give_up_at = writes().map(|write| write.sent_at + write.response_timeout).min();
    let deadline = writes().map(|write| write.ctx.deadline).min();
    let mut timer = pin!(sleep_until(give_up_at.expect("a batch is not empty")));
    let mut isolated = pin!(cluster.until_isolated(writes().any(|write| write.ctx.may_release)));
    let mut steps = await_owners(&coordinator, &batch);
    let (mut acks, mut is_decided) = (Vec::new(), false);
    let isolation = loop {
        let step = tokio::select! { biased;
            step = steps.next() => match step {
                Some(step) => step,
                None if is_decided => return,
                None => break None,
            },
            () = &mut timer => break None,
            failure = &mut isolated, if !is_decided => break Some(failure),
        };
        // The receipts include the other replies that have already arrived.
        let arrived = std::iter::from_fn(|| steps.next().now_or_never()?);
        let mut has_exception = false;
        for step in std::iter::once(step).chain(arrived) {
            let Some(ack) = step else {
                has_exception = true;
                continue;
            };
            record_latencies(&coordinator, &batch, ack);
            tally.add(ack.owner, ack.vote());
            acks.push(ack);
        }
        let is_reached = tally.outcome() == QuorumOutcome::Reached
            || (mutation::is_on(Mutation::AckEarly) && tally.acks() + 1 >= quorum.w());
        if has_exception {
            break None;
        } else if is_decided || !is_reached {
            continue;
        }
        if cluster.with_view(|view| view.epoch()) != key.epoch
            || cluster.restart_fence.has_changed_since(fence)
        {
            break None;
        }
        batch.iter_mut().for_each(|write| write.acknowledge(&coordinator, &acks));
        is_decided = true;
        timer.as_mut().reset(deadline.expect("a batch is not empty"));
    };
    for BatchedWrite { write, client } in batch {
        let isolation = isolation.clone().filter(|_| write.ctx.may_release);
        let replication = Replication::start(&coordinator, write, &acks, isolation);
        match client {
            Some(client) => drop(client.send(BatchOutcome::Split(replication))),
            None => replication.finish_in_background(),
        }
    }
}

/// Waits for each owner. A result is `None` unless the owner has stored every write as an owner.
fn await_owners(
    coordinator: &Arc<Coordinator>,
    batch: &[BatchedWrite],
) -> InFlight<Option<OwnerAck>> {
    let mut steps = InFlight::new();
    let last = &batch[batch.len() - 1].write;
    let (ticket, level, bucket) = (last.on_disk.clone(), last.local_ack, last.route.bucket);
    let partitions: Vec<_> = batch.iter().map(|it| it.write.route.partition).collect();
    let replica = coordinator.replica.clone();
    steps.push(Box::pin(async move {
        ticket.done().await.ok()?;
        let counts =
            |partition| replica.trust.counts(Rows::Bucket(partition, bucket), Purpose::Write);
        let ack = OwnerAck { owner: replica.cluster.id, level, at: replica.clock.now() };
        partitions.into_iter().all(counts).then_some(ack)
    }));
    for index in 0..last.calls.len() {
        let calls: Vec<BatchedCall> =
            batch.iter().map(|it| it.write.calls[index].clone()).collect();
        let (clock, level) = (coordinator.clock.clone(), first_ack(&last.quorum));
        steps.push(Box::pin(async move {
            for call in &calls {
                let BatchedReply::Replicated(reply) = call.reply().await? else { return None };
                if reply.may_be_outdated || (level == AckLevel::Durable && !reply.durable) {
                    return None;
                }
            }
            Some(OwnerAck { owner: calls[0].peer(), level, at: clock.now() })
        }));
    }
    steps
}

fn record_latencies(coordinator: &Coordinator, batch: &[BatchedWrite], ack: OwnerAck) {
    let OwnerAck { owner, level, at } = ack;
    for BatchedWrite { write, .. } in batch {
        coordinator.peer_latencies.add(owner, level.into(), at - write.sent_at, at);
    }
    if owner != coordinator.cluster.id {
        coordinator.cluster.failure_detector.record_write_ack(owner, at);
    }
}

impl OwnerAck {
    fn vote(self) -> ReplicaVote {
        match self.level {
            AckLevel::Written => ReplicaVote::Written,
            AckLevel::Durable => ReplicaVote::Durable,
        }
    }
}

impl BatchedWrite {
    /// Replies to the client, because these acknowledgements meet the quorum.
    fn acknowledge(&mut self, coordinator: &Coordinator, acks: &[OwnerAck]) {
        let AppliedWrite { route, quorum, started, .. } = &*self.write;
        let report = |owner: &NodeId| {
            let ack = acks.iter().find(|ack| ack.owner == *owner);
            let outcome = match ack.map(|ack| ack.level) {
                Some(AckLevel::Durable) => ReplicaOutcome::Durable,
                Some(AckLevel::Written) => ReplicaOutcome::Written,
                None => ReplicaOutcome::Pending,
            };
            let micros = ack.map_or(0, |ack| micros(*started, ack.at));
            ReplicaReport { node: owner.0, fallback_for: None, outcome, micros }
        };
        let owners = route.owners(quorum.n());
        let reports = owners.lists().flatten().map(report).collect();
        let receipt = Receipt::for_write(&route.view, owners, quorum, route.local_id, reports);
        let response = self.write.acknowledge(coordinator, receipt);
        if let Some(client) = self.client.take() {
            let _ = client.send(BatchOutcome::Acknowledged(response)); // It may have given up.
        }
    }
}
