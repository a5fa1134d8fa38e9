//! Lists the settings of a sweep and derives what each guarantees. Performs no I/O.

use std::time::Duration;

use atoll_client::{ConsistencyLevel, QuorumRequest, Tolerance, View};
use atoll_ring::{
    ConsistencyLevel::{Count, EachQuorum, LocalOne, LocalQuorum},
    Quorum,
};

use super::{
    SweepSettings,
    table::{MayFail, SweepLevels, SweepSkipped},
};
use crate::{
    Requests, RunSettings,
    load::{
        bucket::BenchBucket,
        sites::{SiteQuorums, overlaps, spans_datacenters},
    },
};

/// A valid combination of n, r, w and a staleness bound.
pub(super) struct SweepQuorum {
    /// The workload with this setting.
    pub run: RunSettings,
    /// The quorums of the sites that write. Not empty.
    writers: Vec<SiteQuorums>,
    /// The quorums of the sites that read. Not empty.
    readers: Vec<SiteQuorums>,
}

/// The levels of reads and writes that are compared by default if there are several datacenters.
const DATACENTER_LEVELS: [(ConsistencyLevel, ConsistencyLevel); 5] = [
    (LocalOne, LocalOne),
    (LocalQuorum, LocalQuorum),
    (EachQuorum, LocalQuorum),
    (LocalQuorum, EachQuorum),
    (ConsistencyLevel::Quorum, ConsistencyLevel::Quorum),
];

/// The bounds that are compared with them.
const DATACENTER_BOUNDS_MS: [u64; 3] = [100, 200, 1000];

impl SweepSettings {
    /// Returns the valid combinations for a bucket, and the invalid ones with their reasons.
    pub(super) fn settings(
        &self,
        view: &View,
        bucket: &BenchBucket,
    ) -> (Vec<SweepQuorum>, Vec<SweepSkipped>) {
        let (mut settings, mut skipped) = (Vec::new(), Vec::new());
        let spans = spans_datacenters(view, bucket.replication);
        let copies = view.replica_count(bucket.replication);
        for n in or_default(&self.n, vec![copies]) {
            for (r, w, max_staleness) in self.combinations(n, spans) {
                let request = QuorumRequest {
                    n: (!spans || !self.n.is_empty()).then_some(n),
                    r: Some(r),
                    w: Some(w),
                    ..self.workload.quorum
                };
                let run = RunSettings { quorum: request, max_staleness, ..self.workload.clone() };
                let levels = levels(&run);
                match SweepQuorum::resolve(run, view, bucket) {
                    Ok(setting) => settings.push(setting),
                    Err(reason) => {
                        let [r, w] =
                            [r, w].map(|level| if let Count(count) = level { count } else { 0 });
                        skipped.push(SweepSkipped { n, r, w, levels, reason, failed: false });
                    }
                }
            }
        }
        (settings, skipped)
    }

    /// Returns the levels of reads and writes and the bound of each setting.
    fn combinations(
        &self,
        n: u8,
        spans_datacenters: bool,
    ) -> Vec<(ConsistencyLevel, ConsistencyLevel, Option<Duration>)> {
        let usual = if spans_datacenters { LocalQuorum } else { Count(n / 2 + 1) };
        let (reads, writes) = match (self.overload, spans_datacenters) {
            (true, _) => (vec![usual], vec![usual]),
            (false, true) => (vec![LocalOne, LocalQuorum, EachQuorum], vec![usual]),
            (false, false) => ((1..=n).map(Count).collect(), (1..=n).map(Count).collect()),
        };
        let (reads, writes) = (or_default(&self.r, reads), or_default(&self.w, writes));
        let mut pairs: Vec<_> =
            reads.iter().flat_map(|r| writes.iter().map(|w| (*r, *w))).collect();
        let mut bounds = self.max_staleness.clone();
        if spans_datacenters && !self.overload && self.r.is_empty() && self.w.is_empty() {
            pairs = DATACENTER_LEVELS.into();
            if bounds.is_empty() && self.workload.requests == Requests::GetPut {
                bounds = DATACENTER_BOUNDS_MS.map(Duration::from_millis).into();
            }
        }
        let mut all: Vec<_> = pairs.into_iter().map(|(r, w)| (r, w, None)).collect();
        for w in or_default(&self.w, vec![usual]) {
            all.extend(bounds.iter().map(|bound| (EachQuorum, w, Some(*bound))));
        }
        all
    }
}

fn or_default<T: Clone>(chosen: &[T], default: Vec<T>) -> Vec<T> {
    if chosen.is_empty() { default } else { chosen.into() }
}

/// Returns the levels and the bound of a run, or `None` if numbers describe it.
fn levels(run: &RunSettings) -> Option<SweepLevels> {
    match (run.quorum.r?, run.quorum.w?, run.max_staleness) {
        (Count(_), Count(_), None) => None,
        (r, w, bound) => Some(SweepLevels {
            read: r.to_string(),
            write: w.to_string(),
            max_staleness_ms: bound.and_then(|bound| bound.as_millis().try_into().ok()),
        }),
    }
}

impl SweepQuorum {
    fn resolve(run: RunSettings, view: &View, bucket: &BenchBucket) -> Result<SweepQuorum, String> {
        run.check().map_err(|error| error.to_string())?;
        let populated = view.populated_datacenters().iter();
        let from =
            or_default(&run.from, populated.filter_map(|id| view.datacenter_name(id)).collect());
        let resolve_in = |names: &[_]| {
            let all = names.iter().map(|name| SiteQuorums::resolve(&run, bucket, view, *name));
            all.collect::<Result<Vec<_>, _>>().map_err(|error| error.to_string())
        };
        let writers = resolve_in(&from)?;
        let readers = resolve_in(&or_default(&run.read_from, from))?;
        Ok(SweepQuorum { run, writers, readers })
    }

    /// Returns the total numbers of owners, read responses and write acknowledgments.
    pub fn counts(&self) -> (u8, u8, u8) {
        let write = &self.writers[0].write;
        (write.replicas(), self.readers[0].read.r(), write.w())
    }

    pub fn levels(&self) -> Option<SweepLevels> {
        levels(&self.run)
    }

    /// Returns the entry for this setting after its load has failed.
    pub fn skipped(&self, reason: String) -> SweepSkipped {
        let (n, r, w) = self.counts();
        SweepSkipped { n, r, w, levels: self.levels(), reason, failed: true }
    }

    /// Returns the guarantee that holds between every pair of sites.
    pub fn consistency(&self) -> &'static str {
        let holds = |rule: fn(&SiteQuorums, &SiteQuorums) -> bool| {
            self.readers.iter().all(|reader| self.writers.iter().all(|writer| rule(reader, writer)))
        };
        match self.run.max_staleness {
            Some(_) if holds(SiteQuorums::covers) => "bounded",
            None if holds(|reader, writer| overlaps(&reader.read, &writer.write)) => "strict",
            Some(_) | None => "eventual",
        }
    }

    /// Returns the fault tolerance of the worst partition and site, assuming that all members are
    /// up.
    pub fn may_fail(&self, view: &View, bucket: &BenchBucket) -> MayFail {
        let tolerances = |quorums: Vec<Quorum>| -> Vec<Tolerance> {
            let for_partition = |partition| {
                let owners = view.owners(partition).of(bucket.replication);
                let fallbacks = move |id| {
                    let members = view.members().iter();
                    let near = members.filter(|member| view.datacenter_of(member.id) == Some(id));
                    near.filter(|member| !owners.contains(member.id)).count()
                };
                (quorums.iter()).map(move |quorum| {
                    Tolerance::with_fallbacks(owners, quorum, fallbacks, |_| false)
                })
            };
            view.partitions().all().flat_map(for_partition).collect()
        };
        let reads = tolerances(self.readers.iter().map(|site| site.read).collect());
        let writes = tolerances(self.writers.iter().map(|site| site.write).collect());
        MayFail {
            read: reads.iter().map(|tolerance| tolerance.read).min().flatten(),
            write: writes.iter().map(|tolerance| tolerance.write).min().flatten(),
            without_loss: writes.iter().map(|tolerance| tolerance.loss.running).min().unwrap_or(0),
        }
    }
}
