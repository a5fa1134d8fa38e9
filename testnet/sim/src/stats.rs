//! Statistics of a run, which show how much a passing run actually exercised.

use std::{collections::BTreeMap, fmt};

use crate::faults::SimFaultKind;

/// Counters for one or more runs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SimStats {
    /// Number of runs.
    pub seeds: u64,
    /// Messages sent.
    pub messages: u64,
    /// Messages dropped by lossy or cut links.
    pub lost: u64,
    /// Requests that arrived twice.
    pub duplicated: u64,
    /// Seconds of virtual time.
    pub seconds: u64,
    /// Injected faults, by kind.
    pub faults: BTreeMap<SimFaultKind, u64>,
    /// Corruption faults by the type of the file.
    pub corrupt_files: BTreeMap<String, u64>,
    /// Faults that were skipped because they would have destroyed the last copy of a write.
    pub skipped_faults: u64,
    /// Puts and deletes that were acknowledged.
    pub acknowledged: u64,
    /// Acknowledged writes that used a fallback.
    pub by_fallbacks: u64,
    /// Acknowledged writes coordinated by a node that does not own the key.
    pub coordinated_by_fallbacks: u64,
    /// Puts and deletes that returned an error.
    pub failed: u64,
    /// Requests that received no response.
    pub unanswered: u64,
    /// Successful reads.
    pub reads: u64,
    /// Successful reads that had to return an earlier write because W + R > N.
    pub quorum_overlap_reads: u64,
    /// Successful reads with a staleness bound.
    pub bounded_reads: u64,
    /// Pages of range reads.
    pub pages: u64,
    /// Acknowledged batches of rows.
    pub batches: u64,
    /// Bounded reads that one replica answered alone.
    pub from_one_replica: u64,
    /// Bounded reads that had to return an earlier write.
    pub bounded_overlap_reads: u64,
    /// Acknowledged writes to kinds other than registers.
    pub typed_writes: u64,
    /// Successful reads of kinds other than registers.
    pub typed_reads: u64,
    /// Successful writes to strong keys.
    pub strong_writes: u64,
    /// Successful reads of strong keys.
    pub strong_reads: u64,
    /// Committed transactions.
    pub transactions: u64,
    /// Writes rejected because their fencing token was outdated.
    pub fenced: u64,
    /// Updates delivered to watchers.
    pub watched: u64,
    /// Changes that feeds have delivered.
    pub feed_changes: u64,
    /// Pages of feeds that had caught up.
    pub feed_caught_up: u64,
    /// Feed cursors that were refused.
    pub feed_expired: u64,
    /// Requests whose session guarantees could not be satisfied.
    pub not_satisfied: u64,
    /// Topology changes made by the operator.
    pub ring_changes: u64,
    /// Topology changes that were rejected.
    pub ring_refused: u64,
    /// Completed partition moves.
    pub moved: u64,
    /// Tombstones removed by the processes still running at the end.
    pub collected: u64,
    /// Times that a client found revision 0 in a strong key that it had written.
    pub strong_collected: u64,
    /// Owners that became replicas of a key without replacing a departing node, because they moved
    /// forward in the preference list or filled a new replica slot. Counted per key.
    pub promoted_owners: u64,
    /// Number of ring epochs.
    pub epochs: u64,
    /// Writes that were acknowledged without an fsync and lost all copies.
    pub exempt: u64,
    /// The longest time from the end of faults to convergence, in virtual milliseconds.
    pub convergence_ms_max: u64,
}

impl SimStats {
    /// Adds the statistics of another run.
    pub fn add(&mut self, other: &SimStats) {
        self.seeds += other.seeds;
        self.messages += other.messages;
        self.lost += other.lost;
        self.duplicated += other.duplicated;
        self.seconds += other.seconds;
        for (kind, count) in &other.faults {
            *self.faults.entry(*kind).or_default() += count;
        }
        for (file_type, count) in &other.corrupt_files {
            *self.corrupt_files.entry(file_type.clone()).or_default() += count;
        }
        self.skipped_faults += other.skipped_faults;
        self.acknowledged += other.acknowledged;
        self.by_fallbacks += other.by_fallbacks;
        self.coordinated_by_fallbacks += other.coordinated_by_fallbacks;
        self.failed += other.failed;
        self.unanswered += other.unanswered;
        self.reads += other.reads;
        self.quorum_overlap_reads += other.quorum_overlap_reads;
        self.bounded_reads += other.bounded_reads;
        self.pages += other.pages;
        self.batches += other.batches;
        self.from_one_replica += other.from_one_replica;
        self.bounded_overlap_reads += other.bounded_overlap_reads;
        self.typed_writes += other.typed_writes;
        self.typed_reads += other.typed_reads;
        self.strong_writes += other.strong_writes;
        self.strong_reads += other.strong_reads;
        self.transactions += other.transactions;
        self.fenced += other.fenced;
        self.watched += other.watched;
        self.feed_changes += other.feed_changes;
        self.feed_caught_up += other.feed_caught_up;
        self.feed_expired += other.feed_expired;
        self.not_satisfied += other.not_satisfied;
        self.ring_changes += other.ring_changes;
        self.ring_refused += other.ring_refused;
        self.moved += other.moved;
        self.collected += other.collected;
        self.strong_collected += other.strong_collected;
        self.promoted_owners += other.promoted_owners;
        self.epochs += other.epochs;
        self.exempt += other.exempt;
        self.convergence_ms_max = self.convergence_ms_max.max(other.convergence_ms_max);
    }

    /// Returns the number of register requests, regardless of outcome.
    pub fn operations(&self) -> u64 {
        self.acknowledged + self.failed + self.unanswered + self.reads
    }
}

impl fmt::Display for SimStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let injected: u64 = self.faults.values().sum();
        writeln!(f, "  faults injected       {injected}")?;
        for (kind, count) in &self.faults {
            writeln!(f, "    {:<20}{count}", kind.as_str())?;
        }
        writeln!(f, "  corrupted files       {:?}", self.corrupt_files)?;
        writeln!(f, "  unsafe faults skipped {}", self.skipped_faults)?;
        writeln!(
            f,
            "  topology changes      {} ({} rejected): {} partitions moved in {} epochs",
            self.ring_changes, self.ring_refused, self.moved, self.epochs
        )?;
        writeln!(f, "    replicas promoted or in a new slot  {}", self.promoted_owners)?;
        writeln!(f, "  tombstones collected  {}", self.collected)?;
        writeln!(f, "  strong keys collected {}", self.strong_collected)?;
        writeln!(f, "  operations checked    {}", self.operations())?;
        writeln!(
            f,
            "    writes acknowledged {} ({} used a fallback, {} coordinated by a fallback)",
            self.acknowledged, self.by_fallbacks, self.coordinated_by_fallbacks
        )?;
        writeln!(f, "    writes failed       {}", self.failed)?;
        writeln!(
            f,
            "    reads               {} ({} with W + R > N)",
            self.reads, self.quorum_overlap_reads
        )?;
        if self.bounded_reads > 0 {
            writeln!(
                f,
                "      with a bound      {} ({} from one replica, {} had to return a write)",
                self.bounded_reads, self.from_one_replica, self.bounded_overlap_reads
            )?;
        }
        if self.pages > 0 {
            writeln!(f, "    pages of rows       {}", self.pages)?;
            writeln!(f, "    batches of rows     {}", self.batches)?;
        }
        writeln!(f, "    no response         {}", self.unanswered)?;
        writeln!(f, "    exempt              {}", self.exempt)?;
        writeln!(
            f,
            "  other data types      {} writes, {} reads; {} session guarantees not satisfied",
            self.typed_writes, self.typed_reads, self.not_satisfied
        )?;
        writeln!(
            f,
            "  strong keys           {} writes, {} reads, {} transactions; {} writes fenced; {} \
             watch updates",
            self.strong_writes, self.strong_reads, self.transactions, self.fenced, self.watched
        )?;
        if self.feed_changes > 0 {
            writeln!(
                f,
                "  change feeds          {} changes, {} pages caught up, {} cursors refused",
                self.feed_changes, self.feed_caught_up, self.feed_expired
            )?;
        }
        writeln!(
            f,
            "  messages              {} ({} lost, {} duplicated)",
            self.messages, self.lost, self.duplicated
        )?;
        writeln!(
            f,
            "  virtual time          {} s; converged at most {} ms after faults ended",
            self.seconds, self.convergence_ms_max
        )
    }
}
