//! The votes with which this replica proves its freshness to reads with a staleness bound.
//!
//! A peer's *vote* for a key is a time, on this node's [uptime](crate::Clock::uptime) clock. It
//! states that the local record covers everything that the peer had acknowledged for the key by
//! then, and that the peer's response would have counted toward a read quorum. [`crate::staleness`]
//! obtains the votes, and `coordinate/get/bounded` counts them.
//!
//! ```text
//!   partition      vote for its keys
//!   following      the time at which the last complete poll was sent
//!   otherwise      the vote that it had when it stopped following, if any
//! ```
//!
//! A key with a *pending* change, which the peer has reported and the local record lacks, keeps the
//! vote from before that report. A vote is void once its partition has changed owners or this
//! replica may have lost a record.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use atoll_ring::{Epoch, NodeId, Partition};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::{
    mutation::{self, Mutation},
    storage::rows,
};

/// The time for which a read's bound determines the poll interval. Polling on demand stops after
/// this time without a read, or after the bound if that is longer.
const DEMAND_LIFETIME: Duration = Duration::from_secs(60);

/// The number of polls per staleness bound.
const POLLS_PER_BOUND: u32 = 4;

/// The shortest poll interval, which limits the cost of a tiny bound.
pub(crate) const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// The longest poll interval, which keeps the peer's log from overflowing between polls.
pub(crate) const POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// The maximum memory for the pending changes of one peer. Beyond it, their partitions stop
/// following.
const PENDING_BYTES_MAX: usize = 4 << 20;

/// The rows to which a vote applies, given a row key.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Rows {
    One,
    WithPrefix,
}

/// The votes of all peers, and the counters of bounded reads.
#[derive(Default)]
pub(crate) struct Freshness {
    peers: RwLock<BTreeMap<NodeId, Arc<PeerFreshness>>>,
    pub(crate) counters: FreshnessCounters,
}

/// Totals since the start, for metrics.
#[derive(Default)]
pub(crate) struct FreshnessCounters {
    pub(crate) reads_from_one_replica: AtomicU64,
    pub(crate) reads_from_several: AtomicU64,
    pub(crate) reads_failed: AtomicU64,
    pub(crate) polls: AtomicU64,
    pub(crate) fetches: AtomicU64,
    pub(crate) comparisons: AtomicU64,
}

/// The state that reads share with the poller of one peer.
#[derive(Default)]
pub(crate) struct PeerFreshness {
    pub(crate) votes: Mutex<PeerVotes>,
    demand: Mutex<Option<Demand>>,
    /// Notified when reads need more frequent polls than before.
    pub(crate) demand_raised: Notify,
}

/// The bounds of recent reads.
#[derive(Clone, Copy)]
struct Demand {
    smallest_bound: Duration,
    smallest_at: Duration,
    last_read_at: Duration,
}

impl Freshness {
    /// Returns the state of a peer, which is empty at first.
    pub(crate) fn peer(&self, peer: NodeId) -> Arc<PeerFreshness> {
        let known = self.peers.read().get(&peer).cloned();
        known.unwrap_or_else(|| self.peers.write().entry(peer).or_default().clone())
    }

    /// Makes the pollers check whether they are needed under a new view.
    pub(crate) fn follow_view(&self) {
        self.peers.read().values().for_each(|peer| peer.demand_raised.notify_one());
    }

    /// Discards the state of a former member.
    pub(crate) fn forget(&self, peer: NodeId) {
        self.peers.write().remove(&peer);
    }
}

impl PeerFreshness {
    /// Records that a read needs this peer's vote to be at most `bound` old.
    pub(crate) fn demand(&self, bound: Duration, now: Duration) {
        let mut demand = self.demand.lock();
        let current = demand.filter(|old| now.saturating_sub(old.smallest_at) < DEMAND_LIFETIME);
        *demand = Some(match current {
            Some(current) if current.smallest_bound < bound => {
                Demand { last_read_at: now, ..current }
            }
            _ => Demand { smallest_bound: bound, smallest_at: now, last_read_at: now },
        });
        if current.is_none_or(|current| bound < current.smallest_bound) {
            self.demand_raised.notify_one();
        }
    }

    /// Returns the time between polls, or `None` if no recent read has needed this peer.
    pub(crate) fn poll_interval(&self, now: Duration) -> Option<Duration> {
        let demand = (*self.demand.lock())?;
        let interval = demand.smallest_bound / POLLS_PER_BOUND;
        (now.saturating_sub(demand.last_read_at) < DEMAND_LIFETIME.max(demand.smallest_bound))
            .then(|| interval.clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX))
    }
}

/// The votes of one peer.
#[derive(Default)]
pub(crate) struct PeerVotes {
    /// The local replica's continuity value, under which these votes were obtained.
    continuity: u64,
    /// The vote of every partition that is following.
    pub(crate) polled_at: Duration,
    partitions: BTreeMap<Partition, PartitionVote>,
    pending: BTreeMap<Bytes, Vec<PendingChange>>,
    pending_bytes: usize,
}

struct PartitionVote {
    /// The epoch at which the partition last changed, as of its comparison.
    epoch: Epoch,
    phase: Phase,
    /// The vote unless the partition is following.
    last_vote: Option<Duration>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Changes of the peer may have gone unnoticed.
    Gap,
    /// A comparison is running, or waits for the poll that confirms it.
    Comparing,
    /// Each of the peer's changes up to the cursor is either covered or pending.
    Following,
}

struct PendingChange {
    fingerprint: u64,
    /// The number of the poll that reported the change.
    poll: u64,
    /// The key's vote until the local record covers the change.
    vote: Duration,
}

impl PartitionVote {
    fn vote(&self, polled_at: Duration) -> Option<Duration> {
        if self.phase == Phase::Following { Some(polled_at) } else { self.last_vote }
    }

    fn open_gap(&mut self, polled_at: Duration) {
        (self.last_vote, self.phase) = (self.vote(polled_at), Phase::Gap);
    }
}

impl PeerVotes {
    /// Creates a table without votes, for a replica with this continuity value.
    pub(crate) fn new(continuity: u64) -> Self {
        PeerVotes { continuity, ..PeerVotes::default() }
    }

    /// Returns the vote for rows whose partition last changed at `epoch`. `is_covered` determines
    /// whether a pending change has arrived by now.
    pub(crate) fn vote(
        &self,
        (row, selected): (&Bytes, Rows),
        epoch: Epoch,
        continuity: u64,
        is_covered: impl Fn(u64) -> bool,
    ) -> Option<Duration> {
        let partition = self.partitions.get(&rows::partition_of_data(row)?)?;
        let is_same_epoch =
            partition.epoch == epoch || mutation::is_on(Mutation::KeepVotesAcrossEpochs);
        if !is_same_epoch || self.continuity != continuity {
            return None;
        }
        let vote = partition.vote(self.polled_at)?;
        let is_prefix =
            selected == Rows::WithPrefix && !mutation::is_on(Mutation::RangeIgnoresPendingChanges);
        let is_selected = |other: &Bytes| other == row || (is_prefix && other.starts_with(row));
        let pending =
            self.pending.range::<Bytes, _>(row..).take_while(|(other, _)| is_selected(other));
        let pending = pending.filter(|_| !mutation::is_on(Mutation::IgnorePendingChanges));
        let missing = pending.flat_map(|(_, all)| all).filter(|it| !is_covered(it.fingerprint));
        Some(missing.map(|change| change.vote).fold(vote, Duration::min))
    }

    /// Stops following the selected partitions. Their votes remain and age.
    pub(crate) fn open_gaps(&mut self, is_selected: impl Fn(Partition) -> bool) {
        for (_, vote) in self.partitions.iter_mut().filter(|(key, _)| is_selected(**key)) {
            vote.open_gap(self.polled_at);
        }
    }

    /// Returns true if a partition that last changed at `epoch` needs a comparison.
    pub(crate) fn has_gap(&self, partition: Partition, epoch: Epoch) -> bool {
        let vote = self.partitions.get(&partition);
        vote.is_none_or(|vote| vote.epoch != epoch || vote.phase == Phase::Gap)
    }

    /// Starts tracking the changes of a partition whose comparison is about to begin.
    pub(crate) fn begin_comparison(&mut self, partition: Partition, epoch: Epoch) {
        let previous = self.partitions.get(&partition).filter(|vote| vote.epoch == epoch);
        let last_vote = previous.and_then(|vote| vote.vote(self.polled_at));
        let vote = PartitionVote { epoch, phase: Phase::Comparing, last_vote };
        self.partitions.insert(partition, vote);
    }

    /// Ends the current comparison. A `compared` partition follows unless a gap has opened since
    /// the comparison began.
    pub(crate) fn end_comparison(&mut self, compared: &BTreeSet<Partition>) {
        for (partition, vote) in &mut self.partitions {
            if vote.phase == Phase::Comparing {
                let is_compared = compared.contains(partition);
                vote.phase = if is_compared { Phase::Following } else { Phase::Gap };
            }
        }
    }

    /// Records a change that the local record may lack. Call it before `polled_at` advances.
    /// Returns true if the row had no pending change and now has one.
    pub(crate) fn add_pending(&mut self, row: &Bytes, fingerprint: u64, poll: u64) -> bool {
        let partition = rows::partition_of_data(row).and_then(|key| self.partitions.get_mut(&key));
        let Some(partition) = partition.filter(|vote| vote.phase != Phase::Gap) else {
            return false; // The next comparison includes the change.
        };
        if self.pending_bytes + pending_bytes(row) > PENDING_BYTES_MAX {
            partition.open_gap(self.polled_at);
            return false;
        }
        self.pending_bytes += pending_bytes(row);
        let changes = self.pending.entry(row.clone()).or_default();
        changes.push(PendingChange { fingerprint, poll, vote: self.polled_at });
        changes.len() == 1
    }

    /// Removes a row's pending changes for which `is_covered(fingerprint, poll)` holds. Returns the
    /// number of the last poll that reported one of the others, or `None` if none remains.
    pub(crate) fn resolve(
        &mut self,
        row: &Bytes,
        is_covered: impl Fn(u64, u64) -> bool,
    ) -> Option<u64> {
        let changes = self.pending.get_mut(row)?;
        let before = changes.len();
        changes.retain(|change| !is_covered(change.fingerprint, change.poll));
        self.pending_bytes -= (before - changes.len()) * pending_bytes(row);
        let last_poll = changes.last().map(|change| change.poll);
        if last_poll.is_none() {
            self.pending.remove(row);
        }
        last_poll
    }

    /// Returns true if all pending changes of a row have this fingerprint.
    pub(crate) fn has_only(&self, row: &Bytes, fingerprint: u64) -> bool {
        self.pending.get(row).into_iter().flatten().all(|change| change.fingerprint == fingerprint)
    }

    /// Gives up on a row's pending changes. Its whole partition takes the row's vote and needs a
    /// comparison.
    pub(crate) fn abandon(&mut self, row: &Bytes) {
        let Some(oldest) = self.pending.get(row).map(|changes| changes[0].vote) else { return };
        self.resolve(row, |_, _| true);
        if let Some(partition) =
            rows::partition_of_data(row).and_then(|key| self.partitions.get_mut(&key))
        {
            partition.open_gap(self.polled_at);
            partition.last_vote = partition.last_vote.min(Some(oldest));
        }
    }
}

/// Returns the memory that is attributed to one pending change.
fn pending_bytes(row: &Bytes) -> usize {
    size_of::<(Bytes, PendingChange)>() + row.len()
}

/// Returns an upper bound on the true time since a vote, if the clock runs at most 1% slow.
pub(crate) fn age(vote: Duration, now: Duration) -> Duration {
    let measured = now.saturating_sub(vote);
    match mutation::is_on(Mutation::IgnoreClockDrift) {
        true => measured,
        false => measured + (measured + Duration::from_nanos(98)) / 99,
    }
}

#[cfg(test)]
mod tests {
    use atoll_wire::BucketId;

    use super::*;

    const PARTITION: Partition = Partition(3);
    const EPOCH: Epoch = Epoch(5);

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn row(key: &str) -> Bytes {
        rows::data(PARTITION, BucketId([1; 16]), key.as_bytes())
    }

    /// Returns votes that follow one partition and were last confirmed at 100 ms.
    fn following() -> PeerVotes {
        let mut votes = PeerVotes { polled_at: ms(100), ..PeerVotes::new(7) };
        votes.begin_comparison(PARTITION, EPOCH);
        assert_eq!(vote(&votes, "a"), None);
        votes.end_comparison(&[PARTITION].into());
        votes
    }

    fn vote(votes: &PeerVotes, key: &str) -> Option<Duration> {
        votes.vote((&row(key), Rows::One), EPOCH, 7, |_| false)
    }

    #[test]
    fn pending_change_holds_back_only_its_key() {
        let mut votes = following();
        assert!(votes.add_pending(&row("a"), 11, 2));
        votes.polled_at = ms(150);
        assert!(!votes.add_pending(&row("a"), 12, 3));
        votes.polled_at = ms(200);
        assert_eq!([vote(&votes, "a"), vote(&votes, "b")], [Some(ms(100)), Some(ms(200))]);
        assert_eq!(
            votes.vote((&row("a"), Rows::One), EPOCH, 7, |change| change == 11),
            Some(ms(150))
        );
        assert_eq!(votes.resolve(&row("a"), |_, poll| poll <= 2), Some(3));
        assert_eq!(votes.resolve(&row("a"), |_, _| true), None);
        assert_eq!((vote(&votes, "a"), votes.pending_bytes), (Some(ms(200)), 0));
    }

    #[test]
    fn votes_are_void_after_a_change_of_owners_or_a_local_loss() {
        let mut votes = following();
        assert_eq!(votes.vote((&row("a"), Rows::One), Epoch(6), 7, |_| true), None);
        assert_eq!(votes.vote((&row("a"), Rows::One), EPOCH, 8, |_| true), None);
        votes.begin_comparison(PARTITION, Epoch(6));
        assert_eq!(votes.vote((&row("a"), Rows::One), Epoch(6), 7, |_| true), None);
    }

    #[test]
    fn gap_during_a_comparison_leaves_the_old_vote() {
        let mut votes = following();
        votes.open_gaps(|_| true);
        votes.polled_at = ms(300);
        votes.begin_comparison(PARTITION, EPOCH);
        votes.open_gaps(|_| true);
        votes.end_comparison(&[PARTITION].into());
        assert_eq!(vote(&votes, "a"), Some(ms(100)));
        assert!(votes.has_gap(PARTITION, EPOCH));
    }

    #[test]
    fn abandoned_or_excess_changes_hold_back_their_partition() {
        let mut votes = following();
        votes.add_pending(&row("a"), 11, 2);
        votes.polled_at = ms(150);
        votes.abandon(&row("a"));
        assert_eq!([vote(&votes, "a"), vote(&votes, "b")], [Some(ms(100)); 2]);

        let (mut votes, long) = (following(), row(&"k".repeat(1 << 20)));
        for poll in 0..5 {
            votes.add_pending(&long, 11, poll);
        }
        votes.polled_at = ms(150);
        assert!(votes.pending_bytes <= PENDING_BYTES_MAX);
        assert_eq!(vote(&votes, "b"), Some(ms(100)));
    }

    #[test]
    fn poll_interval_follows_the_smallest_bound_of_the_last_minute() {
        let peer = PeerFreshness::default();
        assert_eq!(peer.poll_interval(ms(0)), None);
        for (at, bound, interval) in
            [(0, 9000, 1000), (1, 1, 10), (59_000, 200, 10), (61_000, 200, 50)]
        {
            peer.demand(ms(bound), ms(at));
            assert_eq!(peer.poll_interval(ms(at)), Some(ms(interval)));
        }
        assert_eq!(peer.poll_interval(ms(121_000)), None);
    }

    #[test]
    fn age_allows_for_a_slow_clock() {
        assert_eq!(age(ms(2), ms(200)), ms(200));
        assert_eq!(age(ms(2), ms(2)), ms(0));
    }
}
