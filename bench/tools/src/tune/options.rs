//! Lists the settings that `atoll tune` evaluates, cheapest first.
//!
//! A round trip over the WAN costs more than anything else, and more in reads than in writes. Next
//! comes the number of replicas that a read queries, because a write goes to all owners at every
//! level. A bounded read queries one replica, but the replicas poll each other, so it ranks just
//! above a read of one replica.

use std::time::Duration;

use atoll_bench::TuningOption;
use atoll_client::{ConsistencyLevel, QuorumRequest, Tolerance, View, bucket::Definition};
use atoll_ring::{
    ConsistencyLevel::{All, Count, EachQuorum, LocalOne, LocalQuorum},
    Datacenter, Quorum,
};

/// A bucket and the datacenters from which it is written and read.
pub struct TunedBucket<'a> {
    pub view: &'a View,
    pub definition: &'a Definition,
    pub from: Datacenter,
    pub read_from: Datacenter,
    /// True if all requests are to be strict, whatever the bucket's default.
    pub is_strict: bool,
}

impl TunedBucket<'_> {
    /// Returns true if more than one datacenter stores the bucket.
    pub fn spans_datacenters(&self) -> bool {
        let storing = self.definition.replication().datacenters;
        self.view.populated_datacenters().intersection(storing).len() > 1
    }

    /// Returns the valid settings. With a `bound`, each level of writes also gets a setting with
    /// that bound, at the lowest level of reads that covers the writes.
    pub fn options(&self, bound: Option<Duration>) -> Vec<TuningOption> {
        let levels: Vec<ConsistencyLevel> = match self.spans_datacenters() {
            true => vec![LocalOne, LocalQuorum, ConsistencyLevel::Quorum, EachQuorum, All],
            false => {
                (1..=self.view.replica_count(self.definition.replication())).map(Count).collect()
            }
        };
        let mut options = Vec::new();
        for w in &levels {
            options.extend(levels.iter().filter_map(|r| self.option(*r, *w, None)));
            let mut bounded = levels.iter().filter_map(|r| self.option(*r, *w, Some(bound?)));
            options.extend(bounded.find(TuningOption::is_guaranteed).filter(|it| it.read.r() > 1));
        }
        let rank = |level| levels.iter().position(|other| *other == level);
        let is_remote = |level: ConsistencyLevel| self.spans_datacenters() && !level.is_local();
        options.sort_by_key(|&TuningOption { r, w, max_staleness, .. }| match max_staleness {
            Some(_) => (false, is_remote(w), Some(0), true, rank(w)),
            None => (is_remote(r), is_remote(w), rank(r), false, rank(w)),
        });
        options
    }

    /// Returns a setting, or `None` if it conflicts with the bucket's other properties.
    fn option(
        &self,
        r: ConsistencyLevel,
        w: ConsistencyLevel,
        max_staleness: Option<Duration>,
    ) -> Option<TuningOption> {
        let (view, replication) = (self.view, self.definition.replication());
        let resolve = |datacenter, is_strict: bool| {
            let (r, w, datacenter) = (Some(r), Some(w), Some(datacenter));
            let request = QuorumRequest { r, w, datacenter, ..QuorumRequest::default() };
            let mut request =
                self.definition.properties.fill(&request, view.replica_count(replication));
            if is_strict {
                (request.pr, request.pw, request.sloppy) = (None, None, Some(false));
            }
            Quorum::resolve(&request, view, replication).ok()
        };
        let reader = resolve(self.read_from, self.is_strict || max_staleness.is_some())?;
        let writer = resolve(self.from, self.is_strict)?;
        let tolerated = |partition| {
            let owners = view.owners(partition).of(replication);
            let fallbacks = |id| {
                let members = view.members().iter();
                let near = members.filter(|member| view.datacenter_of(member.id) == Some(id));
                near.filter(|member| !owners.contains(member.id)).count()
            };
            let [read, write] = [&reader, &writer]
                .map(|quorum| Tolerance::with_fallbacks(owners, quorum, fallbacks, |_| false));
            Some(read.read?.min(write.write?).min(write.loss.running))
        };
        Some(TuningOption {
            r,
            w,
            max_staleness,
            read: resolve(self.read_from, true)?,
            write: resolve(self.from, true)?,
            may_fail: view.partitions().all().map(tolerated).min().flatten()?,
        })
    }
}
