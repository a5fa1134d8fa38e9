//! Statistics of a run, which show how much a passing run actually exercised.

use std::{collections::BTreeMap, fmt};

use crate::faults::SimFaultKind;

/// Counters for one or more runs.
#[derive(Debug, Default, PartialEq, Eq)]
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
    /// Successful calls and other events of the clients, by description.
    pub events: BTreeMap<&'static str, u64>,
    /// Failed calls of the clients, by the label of the error.
    pub errors: BTreeMap<&'static str, u64>,
    /// Successful reads that had to return an earlier write because W + R > N.
    pub quorum_overlap_reads: u64,
    /// Bounded reads that had to return an earlier write.
    pub bounded_overlap_reads: u64,
    /// Topology changes made by the operator.
    pub ring_changes: u64,
    /// Topology changes that were rejected.
    pub ring_refused: u64,
    /// Completed partition moves.
    pub moved: u64,
    /// Tombstones removed by the processes still running at the end.
    pub collected: u64,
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
        add_counts(&mut self.faults, &other.faults);
        add_counts(&mut self.corrupt_files, &other.corrupt_files);
        add_counts(&mut self.events, &other.events);
        add_counts(&mut self.errors, &other.errors);
        self.skipped_faults += other.skipped_faults;
        self.quorum_overlap_reads += other.quorum_overlap_reads;
        self.bounded_overlap_reads += other.bounded_overlap_reads;
        self.ring_changes += other.ring_changes;
        self.ring_refused += other.ring_refused;
        self.moved += other.moved;
        self.collected += other.collected;
        self.promoted_owners += other.promoted_owners;
        self.epochs += other.epochs;
        self.exempt += other.exempt;
        self.convergence_ms_max = self.convergence_ms_max.max(other.convergence_ms_max);
    }

    /// Counts an event of a client.
    pub fn count(&mut self, event: &'static str) {
        *self.events.entry(event).or_default() += 1;
    }
}

fn add_counts<K: Clone + Ord>(total: &mut BTreeMap<K, u64>, counts: &BTreeMap<K, u64>) {
    for (key, count) in counts {
        *total.entry(key.clone()).or_default() += count;
    }
}

impl fmt::Display for SimStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let injected: u64 = self.faults.values().sum();
        writeln!(f, "  faults injected       {injected}")?;
        for (kind, count) in &self.faults {
            writeln!(f, "    {kind:<20}{count}")?;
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
        for (title, counts) in [("clients", &self.events), ("failed calls", &self.errors)] {
            writeln!(f, "  {title}")?;
            counts.iter().try_for_each(|(name, count)| writeln!(f, "    {count:>9} {name}"))?;
        }
        writeln!(
            f,
            "  overlapping reads     {} ({} with a bound); {} writes exempt",
            self.quorum_overlap_reads, self.bounded_overlap_reads, self.exempt
        )?;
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
