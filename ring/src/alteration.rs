//! Changes of a bucket's N and datacenters.
//!
//! A bucket's ID keeps the replication with which it was created. The view lists the buckets that
//! have been altered since, and the progress of the one *alteration* that may be unfinished. An
//! alteration moves every partition to its present owners. During that move, only the altered
//! buckets have two sets of owners:
//!
//! ```text
//!   a partition   scheduled ──Begin──▶ moving ──Finish──▶ finished
//!   the bucket    from                 from and to        to
//! ```
//!
//! A cancelled alteration keeps its finished partitions until it is resumed or reversed.

use std::fmt;

use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{
    Datacenter, DatacenterSet, OwnerList, Partition, PartitionOwners, REPLICAS_MAX, Rejected,
    Replication, ShellWord, View, ViewError, bounded, token::PARTITIONS_MAX,
};

/// The maximum number of buckets that can be altered in the lifetime of a cluster. Every view lists
/// them, at up to 34 bytes each.
pub const ALTERED_BUCKETS_MAX: usize = 4096;

/// The maximum length of a bucket's name in an [`Alteration`], including `@` and the ID.
const NAME_BYTES_MAX: usize = 192;

/// The part of a bucket's definition from which a view derives its owners.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RingBucket {
    /// The replication with which the bucket was created.
    pub initial: Replication,
    /// The bucket's ID. `None` stands for all buckets with this replication that were never
    /// altered.
    pub id: Option<[u8; 16]>,
}

impl From<Replication> for RingBucket {
    fn from(initial: Replication) -> RingBucket {
        RingBucket { initial, id: None }
    }
}

/// The replication of a bucket before and after an unfinished alteration. Both are equal if there
/// is none. Otherwise the owners under one of them include those under the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Transition {
    /// The replication before the alteration.
    pub from: Replication,
    /// The replication after it.
    pub to: Replication,
}

impl Transition {
    /// Returns the transition of a bucket that keeps its replication.
    #[must_use]
    pub fn settled(replication: Replication) -> Transition {
        Transition { from: replication, to: replication }
    }

    /// Returns true if the replication does not change.
    #[must_use]
    pub fn is_settled(self) -> bool {
        self.from == self.to
    }

    /// Returns the replication of the owners that store the bucket before or after.
    #[must_use]
    pub fn wider(self) -> Replication {
        let datacenters = self.from.datacenters.union(self.to.datacenters);
        Replication { n: self.from.n.max(self.to.n), datacenters }
    }

    /// Returns the replication of the owners that store the bucket both before and after.
    #[must_use]
    pub fn narrower(self) -> Replication {
        let datacenters = self.from.datacenters.intersection(self.to.datacenters);
        Replication { n: self.from.n.min(self.to.n), datacenters }
    }
}

/// An operator's request to change the N or the datacenters of buckets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alteration {
    /// The buckets, each with a name that selects it.
    #[serde(deserialize_with = "bounded::list::<_, _, ALTERED_BUCKETS_MAX>")]
    pub buckets: Vec<(String, RingBucket)>,
    /// The new replication factor per datacenter. `None` keeps that of each bucket.
    pub n: Option<u8>,
    /// The new datacenters, or an empty list for all, including future ones. `None` keeps those of
    /// each bucket.
    pub datacenters: Option<Vec<Datacenter>>,
}

impl Alteration {
    /// Returns the replication that this alteration gives to one of its buckets.
    ///
    /// # Errors
    /// A datacenter has no replicas, or N is 0 or exceeds the replica count of each datacenter.
    pub fn target(&self, view: &View, bucket: RingBucket) -> Result<Replication, Rejected> {
        let current = view.replication(bucket).to;
        let available = view.target_datacenters();
        let id_of = |name: &Datacenter| {
            view.datacenter_id(*name).filter(|id| available.contains(*id)).ok_or_else(|| {
                refused(format!(
                    "the cluster has no replicas in a datacenter named `{name}`; choose from {}, \
                     or `all`",
                    view.datacenter_names(available)
                ))
            })
        };
        let datacenters = match self.datacenters.as_deref() {
            None => current.datacenters,
            Some([]) => DatacenterSet::ALL,
            Some(names) => names.iter().map(id_of).collect::<Result<_, _>>()?,
        };
        match (self.n.unwrap_or(current.n), view.max_replicas_in(datacenters)) {
            (n, max) if (1..=max).contains(&n) => Ok(Replication { n, datacenters }),
            (n, max) => Err(refused(format!(
                "N={n} is not possible with {max} replicas per partition; choose --n from 1 to \
                 {max}, or first add replicas with `atoll cluster rebalance --replicas N`"
            ))),
        }
    }

    /// Returns the command that requests this alteration.
    #[must_use]
    pub fn command(&self) -> String {
        format!("atoll bucket {self}")
    }
}

/// Formats the arguments of `atoll bucket`, quoted for a shell. The alternate form adds `--wait`.
impl fmt::Display for Alteration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let quoted = |(name, _): &(String, _)| format!(" {}", ShellWord(name));
        let names: String = self.buckets.iter().map(quoted).collect();
        let mut options = self.n.map_or_default(|n| format!(" --n {n}"));
        match self.datacenters.as_deref() {
            None => {}
            Some([]) => options += " --datacenters all",
            Some(pin) => {
                let pin = pin.iter().map(Datacenter::as_str).join(",");
                options += &format!(" --datacenters {pin}");
            }
        }
        if f.alternate() {
            options += " --wait";
        }
        if self.buckets.iter().any(|(name, _)| name.starts_with('-')) {
            write!(f, "alter{options} --{names}")
        } else {
            write!(f, "alter{names}{options}")
        }
    }
}

fn refused(reason: String) -> Rejected {
    Rejected::BadAlteration { reason }
}

/// A bucket that has been altered. Its entry stays even after the bucket is dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct AlteredBucket {
    id: [u8; 16],
    initial: Replication,
    replication: Transition,
    /// Every datacenter that has ever stored the bucket.
    ever: DatacenterSet,
}

/// The altered buckets of a view.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AlterationTable {
    /// Sorted by ID.
    #[serde(deserialize_with = "bounded::list::<_, _, ALTERED_BUCKETS_MAX>")]
    buckets: Vec<AlteredBucket>,
    /// The ID of the bucket that was last altered under the name `default`.
    default: Option<[u8; 16]>,
    /// The partitions that the unfinished alteration has finished, in ascending order.
    #[serde(deserialize_with = "bounded::list::<_, _, { PARTITIONS_MAX as usize }>")]
    finished: Vec<Partition>,
    /// Derived: the distinct transitions of the unfinished alteration.
    #[serde(skip)]
    unfinished: Vec<Transition>,
    /// Derived: [`View::storage_digest`] for each [`Stage`].
    #[serde(skip)]
    digests: [u64; 3],
}

/// The progress of an alteration in one partition.
#[derive(Clone, Copy)]
enum Stage {
    Before,
    Moving,
    Finished,
}

impl Stage {
    fn apply(self, transition: Transition) -> Transition {
        match self {
            Stage::Before => Transition::settled(transition.from),
            Stage::Moving => transition,
            Stage::Finished => Transition::settled(transition.to),
        }
    }
}

impl AlterationTable {
    fn position(&self, id: [u8; 16]) -> Result<usize, usize> {
        self.buckets.binary_search_by_key(&id, |entry| entry.id)
    }

    fn find(&self, id: Option<[u8; 16]>) -> Option<&AlteredBucket> {
        Some(&self.buckets[self.position(id?).ok()?])
    }

    /// Recomputes the derived fields.
    pub(crate) fn update(&mut self) {
        let transitions = self.buckets.iter().map(|entry| entry.replication);
        self.unfinished = transitions.filter(|transition| !transition.is_settled()).collect();
        self.unfinished.sort_unstable();
        self.unfinished.dedup();
        self.digests = [Stage::Before, Stage::Moving, Stage::Finished].map(|stage| {
            let digest_of = |entry: &AlteredBucket| {
                let stored = stage.apply(entry.replication).wider();
                let fields = [&entry.id[..], &[stored.n], &stored.datacenters.0.to_le_bytes()];
                let hash = *blake3::hash(&fields.concat()).as_bytes().first_chunk()?;
                (stored != entry.initial).then(|| u64::from_le_bytes(hash))
            };
            self.buckets.iter().filter_map(digest_of).fold(0, u64::wrapping_add)
        });
    }

    /// Ends the unfinished alteration, with all partitions at this stage.
    fn settle(&mut self, stage: Stage) {
        self.finished.clear();
        for entry in &mut self.buckets {
            entry.replication = stage.apply(entry.replication);
        }
        self.update();
    }
}

impl View {
    /// Returns the replication of a bucket. While an alteration is unfinished, some partitions may
    /// have its old replication and others its new one; see [`View::replication_in`].
    #[must_use]
    pub fn replication(&self, bucket: RingBucket) -> Transition {
        let altered = self.alterations.find(bucket.id);
        altered.map_or(Transition::settled(bucket.initial), |entry| entry.replication)
    }

    /// Returns the replication of a bucket in one partition, which is settled unless an alteration
    /// of the bucket is moving that partition.
    #[must_use]
    pub fn replication_in(&self, partition: Partition, bucket: RingBucket) -> Transition {
        match self.replication(bucket) {
            transition if transition.is_settled() => transition,
            transition => self.stage(partition).apply(transition),
        }
    }

    /// Returns the owners of a bucket's keys in a partition: one set, or two while they change.
    ///
    /// # Panics
    /// If the partition does not exist; see [`Partitions::contains`](crate::Partitions::contains).
    #[must_use]
    pub fn bucket_owners(&self, partition: Partition, bucket: RingBucket) -> PartitionOwners {
        let Transition { from, to } = self.replication_in(partition, bucket);
        match self.owners(partition) {
            PartitionOwners::One(all) if from != to => {
                PartitionOwners::Joint { old: all.of(from), new: all.of(to) }
            }
            owners => owners.of(from),
        }
    }

    /// Returns the bucket without its ID, unless it has been altered. Buckets with equal results
    /// have always had the same owners.
    #[must_use]
    pub fn class_of(&self, bucket: RingBucket) -> RingBucket {
        RingBucket { id: self.alterations.find(bucket.id).map(|entry| entry.id), ..bucket }
    }

    /// Returns every bucket that has been altered, including dropped ones.
    pub fn altered_buckets(&self) -> impl ExactSizeIterator<Item = RingBucket> {
        let entries = self.alterations.buckets.iter();
        entries.map(|entry| RingBucket { initial: entry.initial, id: Some(entry.id) })
    }

    /// Returns the bucket `default`.
    #[must_use]
    pub fn default_bucket(&self) -> RingBucket {
        let id = self.alterations.default;
        let initial = self.alterations.find(id).map(|entry| entry.initial);
        RingBucket { initial: initial.unwrap_or(Replication::everywhere(self.bucket_n)), id }
    }

    /// Returns every datacenter that has ever stored a bucket, and may thus hold hints of it.
    #[must_use]
    pub fn datacenters_ever(&self, bucket: RingBucket) -> DatacenterSet {
        self.alterations.find(bucket.id).map_or(bucket.initial.datacenters, |entry| entry.ever)
    }

    /// Returns a number that changes whenever an alteration changes the buckets that the owners of
    /// a partition store. It is 0 if all buckets have their initial replication.
    #[must_use]
    pub fn storage_digest(&self, partition: Partition) -> u64 {
        self.alterations.digests[self.stage(partition) as usize]
    }

    /// Returns the number of finished partitions if an alteration is running or was cancelled.
    #[must_use]
    pub fn alteration_progress(&self) -> Option<usize> {
        (!self.alterations.unfinished.is_empty()).then_some(self.alterations.finished.len())
    }

    /// Returns true if the active and scheduled moves are those of an alteration.
    #[must_use]
    pub fn is_alteration_running(&self) -> bool {
        self.moves.keys().any(|partition| self.is_altering(*partition))
            || self.wanted.iter().any(|(at, target)| target == self.target_owners(*at))
    }

    /// Returns true if an alteration is moving the partition.
    #[must_use]
    pub fn is_altering(&self, partition: Partition) -> bool {
        self.moves.get(&partition).is_some_and(|it| it.target == self.owners[partition.index()])
    }

    /// Returns the owners from which and to which a partition is moving. In an alteration, these
    /// are the old and the new owners of any altered bucket.
    #[must_use]
    pub fn moving_owners(&self, partition: Partition) -> Option<(OwnerList, OwnerList)> {
        match self.owners(partition) {
            PartitionOwners::Joint { old, new } => Some((old, new)),
            PartitionOwners::One(all) => self.is_altering(partition).then(|| self.altering(&all)),
        }
    }

    /// Returns those of a partition's owners that store a bucket of the unfinished alteration
    /// before it, and those that store one after it.
    pub(crate) fn altering(&self, all: &OwnerList) -> (OwnerList, OwnerList) {
        let select = |side: fn(&Transition) -> Replication| -> OwnerList {
            let sides = self.alterations.unfinished.iter().map(side);
            let stores = |node| sides.clone().any(|side| all.of(side).contains(&node));
            all.entries().filter(|(node, _)| stores(*node)).collect()
        };
        (select(|transition| transition.from), select(|transition| transition.to))
    }

    /// Returns the moves of the partitions that the unfinished alteration has not finished.
    pub(crate) fn alteration_moves(&self) -> crate::targets::Targets {
        let finished = &self.alterations.finished;
        let remaining = self.partitions.all().filter(|at| finished.binary_search(at).is_err());
        remaining.map(|partition| (partition, self.owners[partition.index()].clone())).collect()
    }

    fn stage(&self, partition: Partition) -> Stage {
        match self.alterations.finished.binary_search(&partition) {
            Ok(_) => Stage::Finished,
            Err(_) if self.is_altering(partition) => Stage::Moving,
            Err(_) => Stage::Before,
        }
    }

    /// Checks the invariants of the table.
    pub(crate) fn check_alterations(&self) -> Result<(), ViewError> {
        let AlterationTable { buckets, finished, .. } = &self.alterations;
        let has_valid_n = |AlteredBucket { initial, replication, .. }: &AlteredBucket| {
            let all = [initial.n, replication.from.n, replication.to.n];
            all.iter().all(|n| (1..=REPLICAS_MAX).contains(n))
        };
        let is_valid = buckets.is_sorted_by(|a, b| a.id < b.id)
            && buckets.iter().all(has_valid_n)
            && finished.is_sorted_by(|a, b| a < b)
            && finished.iter().all(|partition| self.partitions.contains(*partition));
        is_valid.ok_or(ViewError::AlterationTable)
    }
}

// The rules of the membership state machine that concern alterations.

impl View {
    /// Enters the buckets of a new alteration into the table, without scheduling any moves.
    pub(crate) fn start_alteration(&mut self, alteration: &Alteration) -> Result<(), Rejected> {
        if self.alteration_progress().is_some() {
            return Err(refused(
                "an earlier alteration was cancelled; finish it with `atoll ring resume`, or undo \
                 it with `atoll ring resume --reverse`"
                    .into(),
            ));
        }
        self.check_placed()?;
        for (name, bucket) in &alteration.buckets {
            let is_valid =
                name.len() <= NAME_BYTES_MAX && (1..=REPLICAS_MAX).contains(&bucket.initial.n);
            let Some(id) = bucket.id.filter(|_| is_valid) else {
                return Err(refused("a bucket has no valid name, ID or N".into()));
            };
            let from = self.replication(*bucket).from;
            let to = alteration.target(self, *bucket)?;
            if from == to {
                continue;
            }
            let replication = Transition { from, to };
            self.check_direction(replication, alteration, name)?;
            let ever = self.datacenters_ever(*bucket).union(to.datacenters);
            let entry = AlteredBucket { id, initial: bucket.initial, replication, ever };
            let table = &mut self.alterations;
            match table.position(id) {
                Ok(index) => table.buckets[index] = entry,
                Err(index) => table.buckets.insert(index, entry),
            }
            if name == "default" {
                table.default = Some(id);
            }
        }
        if self.alterations.buckets.len() > ALTERED_BUCKETS_MAX {
            return Err(refused(format!(
                "a cluster can alter at most {ALTERED_BUCKETS_MAX} different buckets; create a \
                 new bucket and copy the data"
            )));
        }
        self.alterations.update();
        let unchanged = || refused("the buckets already have this N and these datacenters".into());
        self.alteration_progress().map(drop).ok_or_else(unchanged)
    }

    /// Checks that a transition only adds owners or only removes them, so that a moving partition
    /// can store the bucket under the wider replication.
    fn check_direction(
        &self,
        transition: Transition,
        alteration: &Alteration,
        name: &str,
    ) -> Result<(), Rejected> {
        let wider = transition.wider();
        let available = self.target_datacenters();
        let effect = |it: Replication| (it.n, it.datacenters.intersection(available));
        if [transition.from, transition.to].map(effect).contains(&effect(wider)) {
            return Ok(());
        }
        let names = effect(wider).1.iter().filter_map(|id| self.datacenter_name(id));
        let datacenters = Some(names.filter(|_| wider.is_pinned()).collect());
        let mut buckets = alteration.buckets.clone();
        buckets.retain(|(_, bucket)| self.replication(*bucket).from == transition.from);
        let first = Alteration { buckets, n: alteration.n.map(|_| wider.n), datacenters };
        Err(refused(format!(
            "one alteration cannot both add and remove owners of `{name}`; run `atoll bucket \
             {first:#}`, then `{}`",
            alteration.command()
        )))
    }

    /// Checks that every partition has its permanent owners, all of which an alteration may need.
    fn check_placed(&self) -> Result<(), Rejected> {
        match self.misplaced_count() {
            0 => Ok(()),
            count => Err(refused(format!(
                "{count} partitions lack their permanent owners after a cancelled topology \
                 change; run `atoll cluster rebalance` first"
            ))),
        }
    }

    /// Prepares a cancelled alteration for its remaining moves, or for those that undo it.
    pub(crate) fn resume_alteration(&mut self, reverse: bool) -> Result<(), Rejected> {
        if self.alteration_progress().is_none() {
            return Err(refused("there is no cancelled alteration to resume".into()));
        }
        self.check_placed()?;
        if reverse {
            self.alterations.finished = self.alteration_moves().into_keys().collect();
            for AlteredBucket { replication, .. } in &mut self.alterations.buckets {
                *replication = Transition { from: replication.to, to: replication.from };
            }
            self.alterations.update();
        }
        Ok(())
    }

    /// Gives a partition the new replication, and ends the alteration after the last one.
    pub(crate) fn finish_altering(&mut self, partition: Partition) {
        let finished = &mut self.alterations.finished;
        finished.insert(finished.partition_point(|other| *other < partition), partition);
        if finished.len() == self.partitions.count() as usize {
            self.alterations.settle(Stage::Finished);
        }
    }

    /// Forgets a cancelled alteration that has finished no partition.
    pub(crate) fn forget_unstarted_alteration(&mut self) {
        if self.alteration_progress() == Some(0) {
            self.alterations.settle(Stage::Before);
        }
    }

    /// Gives owners to the altered buckets that have partitions only in a dead datacenter. A bucket
    /// that was entering or leaving a surviving datacenter keeps the partitions that are stored
    /// there. `default` otherwise loses its pin; any other bucket must be dropped first.
    pub(crate) fn settle_stranded_buckets(&mut self) {
        let remaining = self.target_datacenters();
        let table = &mut self.alterations;
        let survives = |it: Replication| !it.datacenters.intersection(remaining).is_empty();
        for entry in table.buckets.iter_mut().filter(|it| !survives(it.replication.narrower())) {
            let wider = entry.replication.wider();
            if survives(wider) {
                entry.replication = Transition::settled(wider);
            } else if table.default == Some(entry.id) {
                entry.replication = Transition::settled(Replication::everywhere(wider.n));
                entry.ever = DatacenterSet::ALL;
            }
        }
        table.update();
        if table.unfinished.is_empty() {
            table.finished.clear();
        }
    }
}
