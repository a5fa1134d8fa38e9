//! Answers a peer's poll from the change log.
//!
//! A reply is this node's vote in every partition that it does not exclude. The conditions are
//! those under which a fetch would count toward a strict read: the partition has not changed since
//! the peer's epoch, and this node's data is verified.

use atoll_ring::{Epoch, NodeId, Partition, View};
use atoll_wire::{
    Envelope,
    changes::{
        CHANGES_MAX, ChangesReply, ChangesRequest, KeyChange, PartitionBitmap, encode_changes,
    },
    limits::COMPARE_TAIL_BYTES_MAX,
};

use super::VoteCollector;
use crate::{
    catalog::fence,
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        change_log::{self, LogPage, LoggedChange},
    },
    storage::rows,
    threads,
    trust::{Purpose, Rows},
};

/// Handles a poll. A member receives only the keys that it owns.
pub(crate) fn handle_poll(
    collector: &VoteCollector,
    peer: NodeId,
    envelope: &Envelope,
    request: &ChangesRequest,
) -> ChangesReply {
    let (replica, log) = (&collector.replica, collector.replica.lifecycle.start_id());
    change_log::keep_active(replica);
    let view = replica.cluster.view();
    let excluded = excluded_partitions(replica, &view, envelope.epoch);

    let mut sent = collector.sent.lock();
    let sent_to = sent.entry(peer).or_default();
    let cursor = if request.is_pipelined { request.cursor.max(*sent_to) } else { request.cursor };
    let cursor = (request.log == Some(log)).then_some(cursor);
    // An entry takes less space in a reply than in the log.
    let LogPage { oldest, from, changes, is_complete } =
        replica.changes.read(cursor, CHANGES_MAX, COMPARE_TAIL_BYTES_MAX);
    let to = from + changes.len() as u64;
    *sent_to = to;
    drop(sent);

    let changes = changes.into_iter().filter_map(|change| select(replica, peer, &change));
    let changes = encode_changes(changes);
    if cursor != Some(from) {
        threads::wait_for_steps(); // The peer's comparison must see every change before `from`.
    }
    let epoch = view.epoch().0;
    ChangesReply { log, epoch, oldest, from, to, is_complete, excluded, changes }
}

/// Returns a change in its wire form if the peer owns its key.
fn select(replica: &LocalReplica, peer: NodeId, change: &LoggedChange) -> Option<KeyChange> {
    let (bucket, key) = rows::bucket_and_key(&change.row)?;
    fence::node_stores_bucket(&replica.buckets, peer, rows::partition_of_data(&change.row)?, bucket)
        .then_some(KeyChange { bucket, key, fingerprint: change.fingerprint })
}

/// Returns the partitions in which this node gives no vote to a peer at the epoch `planned`.
fn excluded_partitions(replica: &LocalReplica, view: &View, planned: Epoch) -> PartitionBitmap {
    let is_current = planned >= view.epoch() || mutation::is_on(Mutation::SkipPollFence);
    let counts = |rows| replica.trust.counts(rows, Purpose::BoundedVote);
    let is_trusted = counts(Rows::All) || mutation::is_on(Mutation::CountUnverifiedVote);
    if is_current && is_trusted {
        return PartitionBitmap::default();
    }
    let is_excluded = |partition: &Partition| {
        (!is_current && view.last_changed(*partition) > planned)
            || (!is_trusted && !counts(Rows::Partition(*partition)))
    };
    view.partitions().all().filter(is_excluded).collect()
}
