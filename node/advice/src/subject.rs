//! The settings that are valid for a bucket, and what their quorums guarantee.

use std::collections::BTreeMap;

use atoll_ring::{
    Consistency,
    ConsistencyLevel::{self, All, Count, EachQuorum, LocalOne, LocalQuorum},
    Datacenter, DatacenterId, PartitionOwners, Quorum, QuorumError, QuorumRequest, Replication,
    Tolerance, View,
};
use atoll_wire::{ReadRepairMode, bucket::Definition, limits::STALENESS_MS_MAX};

use crate::{Assessment, Behavior, Goals, Level, MayFail, ModelSetting, OwnersNeeded, Setting};

/// The bounds that are tried if that of the goal is too short, in milliseconds. Replicas poll each
/// other four times per bound, so none is shorter than the first.
const BOUNDS_MS: [u32; 8] = [20, 50, 100, 200, 300, 500, 1000, 2000];

/// A bucket with its clients and goals.
pub struct Subject<'a> {
    /// The cluster.
    pub view: &'a View,
    /// The bucket.
    pub bucket: &'a Definition,
    /// The datacenters of the writers. There is at least one.
    pub writers: Vec<Datacenter>,
    /// The datacenters of the readers, likewise.
    pub readers: Vec<Datacenter>,
    /// The goals.
    pub goals: Goals,
}

/// A setting that is valid for a [`Subject`].
pub struct Candidate {
    /// The quorums of the first reading and the first writing datacenter.
    pub(crate) quorums: ModelSetting,
    /// The properties that follow from the quorums alone.
    pub derived: Assessment,
}

impl Subject<'_> {
    /// Returns true if more than one datacenter stores the bucket.
    pub fn spans_datacenters(&self) -> bool {
        spans_datacenters(self.view, self.bucket.replication(self.view))
    }

    /// Returns the setting with these levels, and with the `dw` that the goals call for.
    pub fn setting(&self, r: ConsistencyLevel, w: ConsistencyLevel) -> Setting {
        let dw = match self.goals.fsync {
            Some(false) => Some(Count(0)),
            Some(true) => self.bucket.properties.dw.and(Some(w)),
            None => self.bucket.properties.dw.filter(|dw| *dw == Count(0)),
        };
        Setting {
            n: None,
            r: Level(r),
            w: Level(w),
            dw: dw.map(Level),
            pr: None,
            pw: None,
            strict: self.bucket.properties.sloppy == Some(false),
            max_staleness_ms: None,
        }
    }

    /// Returns the setting with a staleness bound. It is strict, because a bound does not cover a
    /// write that fallbacks have acknowledged.
    pub fn bounded(&self, w: ConsistencyLevel, bound_ms: u32) -> Setting {
        let mut bucket = self.bucket.clone();
        bucket.properties.w = Some(w);
        let setting = self.setting(bucket.bounded_read_level(self.view), w);
        Setting { strict: true, max_staleness_ms: Some(bound_ms), ..setting }
    }

    /// Returns the bucket's default setting for the first datacenter of the writers.
    ///
    /// # Errors
    /// That datacenter is unknown, or cannot meet the bucket's levels.
    pub fn current(&self) -> Result<Setting, QuorumError> {
        let request = QuorumRequest::default();
        let properties = &self.bucket.properties;
        let quorum = self.resolve(request, self.writers[0])?;
        let [r, w] = [quorum.read_requirements().acks, quorum.write_requirements().acks]
            .map(|acks| if self.spans_datacenters() { acks.level() } else { Count(acks.total) });
        let max_staleness_ms = properties.max_staleness_ms;
        let r = max_staleness_ms.map_or(Level(r), |bound| self.bounded(w, bound).r);
        let dw = properties.dw.filter(|dw| self.goals.fsync.is_some() || *dw == Count(0));
        let setting = Setting { r, dw: dw.map(Level), max_staleness_ms, ..self.setting(r.0, w) };
        let mut owner_levels = properties.owner_levels(&request);
        if max_staleness_ms.is_some() {
            // A bounded read ignores the bucket's r, and counts only owners anyway.
            owner_levels.r = owner_levels.w;
        }
        Ok(setting.counting_owners(owner_levels))
    }

    /// Returns the valid settings. Those with a bound are in ascending order of it.
    pub(crate) fn candidates(&self, current: Setting) -> Result<Vec<Candidate>, QuorumError> {
        let levels: Vec<ConsistencyLevel> = if self.spans_datacenters() {
            vec![LocalOne, LocalQuorum, ConsistencyLevel::Quorum, EachQuorum, All]
        } else {
            (1..=self.view.replica_count(self.bucket.replication(self.view))).map(Count).collect()
        };
        let within = self.goals.within_ms.min(STALENESS_MS_MAX.into()) as u32;
        let mut bounds = Vec::from_iter(Some(within).filter(|ms| *ms >= BOUNDS_MS[0]));
        bounds.extend(BOUNDS_MS.into_iter().filter(|bound| *bound > within));
        // The present `dw` may be ruled out by the goals.
        let mut settings =
            Vec::from_iter(Some(current).filter(|it| self.setting(All, it.w.0).dw == it.dw));
        // A bucket that counts only owners in its reads or its writes continues to do so.
        let counts_owners = current.strict || current.pr.is_some() || current.pw.is_some();
        for w in &levels {
            if !counts_owners {
                settings.extend(levels.iter().map(|r| self.setting(*r, *w)));
            }
            settings
                .extend(levels.iter().map(|r| Setting { strict: true, ..self.setting(*r, *w) }));
            settings.extend(bounds.iter().map(|bound| self.bounded(*w, *bound)));
        }
        let mut valid = Vec::<Candidate>::new();
        let mut refusal = None;
        for setting in settings {
            // The bucket's `pr`, `pw` and `dw` are taken as given, and may rule out lower levels.
            let properties = self.bucket.properties.with_update(&setting.update());
            let altered = Definition { properties, ..self.bucket.clone() };
            match self.candidate(setting) {
                Ok(_) if setting != current && altered.check_levels(self.view).is_err() => {}
                Ok(_) if valid.iter().any(|it| it.derived.setting == setting) => {}
                // A sloppy bucket gives up its fallbacks only for a guarantee.
                Ok(it)
                    if setting.strict != current.strict && it.derived.guaranteed_ms.is_none() => {}
                Ok(it) => valid.push(it),
                Err(error) => refusal = refusal.or(Some(error)),
            }
        }
        refusal.filter(|_| valid.is_empty()).map_or(Ok(valid), Err)
    }

    fn resolve(&self, request: QuorumRequest, site: Datacenter) -> Result<Quorum, QuorumError> {
        self.bucket.quorum(&QuorumRequest { datacenter: Some(site), ..request }, self.view)
    }

    /// Resolves a setting for every datacenter of the clients.
    ///
    /// # Errors
    /// The setting is invalid for the bucket or for one of the datacenters.
    pub fn candidate(&self, setting: Setting) -> Result<Candidate, QuorumError> {
        let request = setting.request();
        let bound_ms = setting.max_staleness_ms;
        let resolve = |request: QuorumRequest, site: Datacenter| {
            let reading = if bound_ms.is_some() { strict(&request) } else { request };
            let read = self.resolve(reading, site)?;
            let write = self.resolve(request, site)?;
            Ok(ModelSetting { read, write, bound_ms })
        };
        let resolve_all = |request| {
            let [readers, writers] = [&self.readers, &self.writers].map(|sites| {
                let resolved = sites.iter().map(|site| resolve(request, *site));
                resolved.collect::<Result<Vec<_>, QuorumError>>()
            });
            Ok::<_, QuorumError>([readers?, writers?])
        };
        let all_overlap = |[readers, writers]: &[Vec<ModelSetting>; 2]| {
            readers.iter().all(|it| writers.iter().all(|writer| overlaps(&it.read, &writer.write)))
        };
        let sites = resolve_all(request)?;
        // Such reads miss a write only if a fallback takes part.
        let is_covered = bound_ms.is_none() && all_overlap(&resolve_all(strict(&request))?);
        let [readers, writers] = &sites;
        let replication = self.bucket.replication(self.view);
        let storing = self.view.serving_datacenters().intersection(replication.datacenters);
        let survives = |lost: DatacenterId| {
            let others = storing.iter().filter(|id| *id != lost);
            others
                .filter_map(|id| resolve(request, self.view.datacenter_name(id)?).ok())
                .all(|site| self.tolerated(&[site], Some(lost)).iter().all(Option::is_some))
        };
        let [read, ..] = self.tolerated(readers, None).map(Option::unwrap_or_default);
        let [_, write, removal, without_loss] =
            self.tolerated(writers, None).map(Option::unwrap_or_default);
        let fits_into_one = |owners: PartitionOwners| {
            let needs = writers.iter().map(|site| site.write.write_requirements());
            { needs }.any(|needs| storing.iter().any(|id| needs.can_be_met_in(owners, id)))
        };
        let nodes = read.min(write).min(removal);
        let may_fail = MayFail {
            nodes,
            read,
            write,
            removal,
            datacenter: nodes > 0 && storing.len() > 1 && storing.iter().all(survives),
            without_loss,
            datacenter_without_loss: !self.owners().any(fits_into_one),
        };
        let quorums = ModelSetting { read: readers[0].read, ..writers[0] };
        let has_fallbacks = quorums.write.sloppy()
            && self.view.members().len() > self.view.replica_count(replication).into();
        let fresh = is_covered.then_some(1.0);
        let derived = Assessment {
            setting,
            guaranteed_ms: all_overlap(&sites).then(|| bound_ms.unwrap_or(0)),
            overlaps: is_covered,
            may_fail,
            owners_needed: Some(OwnersNeeded {
                read: quorums.read.r(),
                write: if has_fallbacks { quorums.write.pw().max(1) } else { quorums.write.w() },
            }),
            behavior: Behavior { fresh_immediately: fresh, fresh, ..Behavior::default() },
            noise: None,
            misses: Vec::new(),
            conditions: BTreeMap::new(),
        };
        Ok(Candidate { quorums, derived })
    }

    /// Returns the owners of each partition.
    pub(crate) fn owners(&self) -> impl Iterator<Item = PartitionOwners> {
        let replication = self.bucket.replication(self.view);
        self.view
            .partitions()
            .all()
            .map(move |partition| self.view.owners(partition).of(replication))
    }

    /// Returns the node failures that reads, writes and removals tolerate while a datacenter is
    /// down, and the losses that a write survives. `None` means that the operation fails.
    fn tolerated(&self, sites: &[ModelSetting], lost: Option<DatacenterId>) -> [Option<u8>; 4] {
        let is_blocking = self.bucket.properties.repair == Some(ReadRepairMode::Blocking);
        let is_down = |node| self.view.datacenter_of(node) == lost;
        let mut least = [Some(u8::MAX); 4];
        for (owners, site) in self.owners().flat_map(|it| sites.iter().map(move |site| (it, site)))
        {
            let fallbacks = |id| {
                let near = self
                    .view
                    .members()
                    .iter()
                    .map(|member| member.id)
                    .filter(|node| self.view.datacenter_of(*node) == Some(id));
                near.filter(|node| !owners.first(site.write.n()).contains(*node) && !is_down(*node))
                    .count()
            };
            let [reading, writing] = [&site.read, &site.write]
                .map(|quorum| Tolerance::with_fallbacks(owners, quorum, fallbacks, is_down));
            let read = if is_blocking { reading.blocking_read } else { reading.read };
            let these = [read, writing.write, writing.removal, Some(writing.loss.running)];
            least = std::array::from_fn(|index| least[index].min(these[index]));
        }
        least
    }
}

/// Returns true if more than one datacenter stores the bucket.
pub fn spans_datacenters(view: &View, replication: Replication) -> bool {
    view.populated_datacenters().intersection(replication.datacenters).len() > 1
}

/// Returns the same levels without fallbacks.
pub fn strict(request: &QuorumRequest) -> QuorumRequest {
    QuorumRequest { pr: None, pw: None, sloppy: Some(false), ..*request }
}

/// Returns true if every such read returns every such write.
pub fn overlaps(read: &Quorum, write: &Quorum) -> bool {
    Consistency::for_quorums(read, write).is_strict()
}
