//! The registry of all buckets known to a node. It is a join-semilattice.
//!
//! ```text
//!   id ──▶ entry { definition, version, dropped }
//!                  │           │        └─ never reset once it is true
//!                  │           └─ (number, node) of the last property change; the greater wins
//!                  └─ name, kind, generation, initial N and initial pin form the ID
//! ```
//!
//! The version number is a change counter, not a timestamp. The nodes agree on each change before
//! they store it. If two have the same number nevertheless, because of an earlier release or a loss
//! of data, the node ID and then the property values break the tie. Any two registries therefore
//! have a deterministic join.
//!
//! When the registry is full, dropped buckets are *retired*: only their ID, N and datacenters are
//! retained. That is enough to reject their rows and to find them in the Merkle trees. A retired ID
//! overrides any entry with the same ID.
//!
//! A restore fills a *staged* bucket, which only `name@id` selects, and then *publishes* it. That
//! drops the bucket that had the name, in the same change.
//!
//! The registry also holds the access control state ([`crate::access`]), which is merged with it.
//!
//! Several live definitions can share a name if an earlier release created them concurrently. The
//! name resolves to the smallest ID, and the others remain readable as `name@id`.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_antientropy::Kind;
use atoll_ring::{DatacenterEntry, DatacenterSet, Replication, View};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{
    BucketId, BucketName, BucketSpec, DEFAULT_BUCKET, Definition, DefinitionError, Goals, Layout,
    MinRevision, PinnedDatacenters, PropertyUpdate, decisions,
};
use crate::{
    access::{AccessControl, GrantError},
    hash_prefix,
    limits::{
        BUCKET_N_MAX, BUCKETS_MAX, DECISION_BUCKETS_MAX, REGISTRY_ENTRIES_MAX, RETIRED_BUCKETS_MAX,
    },
    list::Writer,
    parts,
};

/// All bucket definitions, including dropped ones.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registry {
    default: BucketId,
    entries: BTreeMap<BucketId, Arc<RegistryEntry>>,
    /// The user buckets that are not dropped, by the hash of their name.
    by_name: BTreeSet<(u64, BucketId)>,
    /// The replication of each dropped bucket whose entry has been removed.
    retired: Arc<BTreeMap<BucketId, Replication>>,
    /// The access control state.
    access: Arc<AccessControl>,
    min_revision: MinRevision,
    min_protocol: u16,
}

/// The registry's record of one bucket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryEntry {
    /// The version of the latest known change to the properties or indexes.
    pub version: PropertiesVersion,
    /// True if the bucket was dropped. This is permanent: its data is deleted, and a new bucket
    /// with the same name has a different ID.
    pub dropped: bool,
    /// True while a restore fills the bucket. Once it is false, it stays false.
    #[serde(skip)]
    pub is_staged: bool,
    /// The definition. Its secondary indexes and its goals follow the entry.
    pub definition: Definition,
}

/// The first byte of an entry: its format number, plus [`STAGED`] if the bucket is staged.
const FORMAT: u8 = 0;
const STAGED: u8 = 0x80;

/// Flag in the entry count: the access control state follows the entries.
const HAS_ACCESS: u32 = 1 << 31;

/// Flag in the entry count: retired buckets are appended at the end, 21 bytes each.
const HAS_RETIRED: u32 = 1 << 30;

/// Flag in the entry count: a nonzero minimum revision follows the entries.
const HAS_MIN_REVISION: u32 = 1 << 29;

/// The number of a change, and the node that made it.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct PropertiesVersion {
    /// The change counter, starting at 1; 0 = never altered.
    pub number: u64,
    /// The node that made the change.
    pub node: u32,
}

impl RegistryEntry {
    /// Returns the name of the bucket.
    pub fn name(&self) -> &str {
        self.definition.name.as_str()
    }

    /// Returns the canonical encoding. Trailing zeros are omitted, so a property added by a later
    /// version does not change the encoding of buckets that leave it unset.
    pub fn encode(&self) -> Vec<u8> {
        let first = if self.is_staged { FORMAT | STAGED } else { FORMAT };
        let Definition { layout, properties, .. } = &self.definition;
        let fields = (self, &layout.indexes, properties.goals.as_ref().map(Goals::encode));
        let mut bytes = postcard::serialize_with_flavor(&fields, vec![first])
            .expect("serializing to memory cannot fail");
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        bytes.truncate(end);
        bytes
    }

    /// Decodes the output of [`encode`](RegistryEntry::encode) from this or an adjacent version.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid entry.
    pub fn decode(bytes: &[u8]) -> Result<RegistryEntry, RegistryError> {
        let split = bytes.split_first().filter(|(first, _)| *first & !STAGED == FORMAT);
        let (first, entry) = split.ok_or(RegistryError::Malformed)?;
        let (mut entry, indexes, goals): (RegistryEntry, _, Option<String>) =
            parts::read(entry).ok_or(RegistryError::Malformed)?;
        entry.definition.layout.indexes = indexes;
        // A node notices unreadable goals, because the registry is then not canonical.
        entry.definition.properties.goals = goals.and_then(|it| serde_json::from_str(&it).ok());
        Ok(RegistryEntry { is_staged: first & STAGED != 0, ..entry })
    }

    /// Returns true if merging this entry into `other` would not change it.
    fn is_subsumed_by(&self, other: &RegistryEntry) -> bool {
        self.rank() <= other.rank()
            && self.dropped <= other.dropped
            && self.is_staged >= other.is_staged
    }

    fn rank(&self) -> (PropertiesVersion, &Definition) {
        (self.version, &self.definition)
    }

    /// Merges two entries with the same ID.
    fn joined(&self, other: &RegistryEntry) -> RegistryEntry {
        let newer = if self.rank() < other.rank() { other } else { self };
        let dropped = self.dropped | other.dropped;
        let is_staged = self.is_staged & other.is_staged;
        RegistryEntry { dropped, is_staged, ..newer.clone() }
    }
}

impl Registry {
    /// Creates the registry of a new cluster with the given replication factor. It contains the
    /// `default` bucket.
    pub fn new(replicas: u8) -> Self {
        let definition = Definition::default_bucket(replicas);
        let default = definition.id();
        let version = PropertiesVersion::default();
        let entry = RegistryEntry { definition, version, dropped: false, is_staged: false };
        let mut registry = Registry {
            default,
            entries: BTreeMap::new(),
            by_name: BTreeSet::new(),
            retired: Arc::default(),
            access: Arc::default(),
            min_revision: MinRevision::default(),
            min_protocol: 0,
        };
        registry.insert(default, entry);
        registry
    }

    /// Adds or replaces an entry, and updates the index of the names.
    fn insert(&mut self, id: BucketId, entry: impl Into<Arc<RegistryEntry>>) {
        let entry = entry.into();
        let name = (xxh3_64(entry.name().as_bytes()), id);
        if entry.dropped || id.holds_decisions() {
            self.by_name.remove(&name);
        } else {
            self.by_name.insert(name);
        }
        self.entries.insert(id, entry);
    }

    /// Returns the protocol version that every member needs for the [features](crate::feature) that
    /// the cluster has ever used, or 0 if it has used none.
    pub fn min_protocol(&self) -> u16 {
        self.min_protocol
    }

    /// Merges a minimum protocol version into the registry's, which never decreases.
    pub fn raise_min_protocol(&mut self, protocol: u16) {
        self.min_protocol = self.min_protocol.max(protocol);
    }

    /// Returns the lower bound for new revisions of strong keys.
    pub fn min_revision(&self) -> MinRevision {
        self.min_revision
    }

    /// Merges a minimum revision into the registry's, which never decreases.
    pub fn raise_min_revision(&mut self, minimum: MinRevision) {
        self.min_revision = self.min_revision.joined(minimum);
    }

    /// Returns true if a dropped bucket may have had this name. The names of retired buckets are
    /// unknown.
    pub fn may_have_dropped(&self, name: &str) -> bool {
        let had_name = |entry: &Arc<RegistryEntry>| entry.dropped && entry.name() == name;
        !self.retired.is_empty() || self.entries.values().any(had_name)
    }

    /// Returns the access control state.
    pub fn access(&self) -> &Arc<AccessControl> {
        &self.access
    }

    /// Replaces the access control state.
    pub fn set_access(&mut self, access: AccessControl) {
        if access.uses_quotas() {
            self.raise_min_protocol(crate::Feature::QUOTAS.protocol);
        }
        self.access = Arc::new(access);
    }

    /// Returns the entry of a bucket.
    pub fn entry(&self, id: BucketId) -> Option<&Arc<RegistryEntry>> {
        self.entries.get(&id)
    }

    /// Returns the ID and replication of each retired bucket.
    pub fn retired(&self) -> &BTreeMap<BucketId, Replication> {
        &self.retired
    }

    /// If the registry is full, retires dropped buckets, up to the limit on retired buckets.
    /// Returns their IDs.
    pub fn retire_dropped_if_full(&mut self) -> Vec<BucketId> {
        if self.entries.len() < BUCKETS_MAX {
            return Vec::new();
        }
        let dropped = self.entries().filter(|(_, entry)| entry.dropped);
        let dropped = dropped.take(RETIRED_BUCKETS_MAX.saturating_sub(self.retired.len()));
        let mut dropped: Vec<_> =
            dropped.map(|(id, entry)| (id, entry.definition.initial_replication())).collect();
        dropped.retain(|(id, replication)| self.retire(*id, *replication));
        dropped.into_iter().map(|(id, _)| id).collect()
    }

    /// Replaces a bucket's entry with a record of its ID and replication. Returns false if the
    /// bucket is already retired or cannot be retired.
    pub fn retire(&mut self, id: BucketId, replication: Replication) -> bool {
        let is_possible = id != self.default && (1..=BUCKET_N_MAX).contains(&replication.n);
        if !is_possible || self.retired.get(&id) >= Some(&replication) {
            return false;
        }
        if let Some(entry) = self.entries.remove(&id) {
            self.by_name.remove(&(xxh3_64(entry.name().as_bytes()), id));
        }
        Arc::make_mut(&mut self.retired).insert(id, replication);
        true
    }

    /// Encodes the replication of a retired bucket.
    pub fn encode_retired(Replication { n, datacenters }: Replication) -> [u8; 5] {
        let [a, b, c, d] = datacenters.0.to_le_bytes();
        [n, a, b, c, d]
    }

    /// Decodes the output of [`Registry::encode_retired`].
    pub fn decode_retired(bytes: &[u8]) -> Option<Replication> {
        let (n, set) = bytes.split_first()?;
        let datacenters = DatacenterSet(u32::from_le_bytes(set.try_into().ok()?));
        Some(Replication { n: *n, datacenters })
    }

    /// Returns all entries that are not retired, ordered by ID.
    pub fn entries(&self) -> impl Iterator<Item = (BucketId, &Arc<RegistryEntry>)> {
        self.entries.iter().map(|(id, entry)| (*id, entry))
    }

    /// Like [`Registry::entries`], but without the [decision buckets](decisions).
    pub fn user_entries(&self) -> impl Iterator<Item = (BucketId, &Arc<RegistryEntry>)> {
        self.entries().filter(|(id, _)| !id.holds_decisions())
    }

    /// Returns the buckets whose data matters: all that are not dropped, except for the decision
    /// buckets on which no strong bucket can depend any longer.
    pub fn in_use(&self, view: &View) -> impl Iterator<Item = (BucketId, &Arc<RegistryEntry>)> {
        let may_serve = |decisions: BucketId| {
            self.user_entries().any(|(id, entry)| {
                let stored = view.replication(id.on_ring(&entry.definition)).narrower();
                !entry.dropped
                    && entry.definition.kind == Kind::Strong
                    && decisions::covers(decisions, stored.datacenters)
            })
        };
        self.entries()
            .filter(move |(id, entry)| !entry.dropped && (!id.holds_decisions() || may_serve(*id)))
    }

    /// Returns a copy with only the buckets of the selected names, and without decision buckets.
    /// Unless its name is selected, the default bucket has its initial definition.
    #[must_use]
    pub fn with_names(&self, is_selected: impl Fn(&str) -> bool) -> Registry {
        let mut copy = Registry::new(self.entries[&self.default].definition.initial_n);
        for (id, entry) in self.user_entries().filter(|(_, entry)| is_selected(entry.name())) {
            copy.insert(id, entry.clone());
        }
        let Registry { entries, by_name, .. } = copy;
        Registry {
            entries,
            by_name,
            retired: self.retired.clone(),
            access: self.access.clone(),
            ..*self
        }
    }

    /// Returns the part of the registry on which the next change of this name depends. Of the
    /// dropped buckets, it has only the latest, so that its size is bounded.
    #[must_use]
    pub fn state_of_name(&self, name: &str) -> Registry {
        let mut state = self.with_names(|other| other == name);
        let latest = state.last_dropped(name).map(|(id, _)| id);
        let default = state.default;
        state.entries.retain(|id, entry| !entry.dropped || Some(*id) == latest || *id == default);
        Registry { retired: Arc::default(), access: Arc::default(), ..state }
    }

    /// Returns the latest dropped bucket that has had this name, unless it is retired.
    pub fn last_dropped(&self, name: &str) -> Option<(BucketId, &Arc<RegistryEntry>)> {
        let dropped = self
            .user_entries()
            .filter(|(_, entry)| entry.dropped && !entry.is_staged && entry.name() == name);
        dropped.max_by_key(|(_, entry)| entry.definition.generation)
    }

    /// Like [`Registry::resolve`], but also selects the bucket that was last dropped under the
    /// name, so that an incomplete drop can be repeated.
    ///
    /// # Errors
    /// See [`Registry::resolve`].
    pub fn resolve_for_drop(
        &self,
        text: &str,
    ) -> Result<(BucketId, &Arc<RegistryEntry>), ResolveBucketError> {
        let (name, digits) = text.rsplit_once('@').unwrap_or((text, ""));
        let has_digits = |id: BucketId| id.to_string().starts_with(&digits.to_ascii_lowercase());
        self.resolve(text).or_else(|error| match error {
            ResolveBucketError::Dropped { .. } | ResolveBucketError::Unknown { .. } => {
                self.last_dropped(name).filter(|(id, _)| has_digits(*id)).ok_or(error)
            }
            ResolveBucketError::InvalidId { .. } | ResolveBucketError::Ambiguous { .. } => {
                Err(error)
            }
        })
    }

    /// Adds the decision bucket with this ID, unless there are too many or the view lacks one of
    /// its datacenters. There is always room for the [catalog](decisions::catalog_bucket).
    pub fn define_decision_bucket(&mut self, id: BucketId, view: &View) {
        let definition = Definition::for_decisions(id, view);
        let defined = self.entries.len() - self.user_entries().count();
        if definition.id() == id
            && (defined < DECISION_BUCKETS_MAX || id == decisions::catalog_bucket())
        {
            let version = PropertiesVersion::default();
            let entry = RegistryEntry { definition, version, dropped: false, is_staged: false };
            self.insert(id, entry);
        }
    }

    /// Returns the live definitions with this name. The first is the one that the name resolves to.
    pub fn live_entries(&self, name: &str) -> Vec<(BucketId, &Arc<RegistryEntry>)> {
        let mut live: Vec<_> = self.live(name).collect();
        live.sort_by_key(|(id, _)| self.precedence(*id));
        live
    }

    fn live(&self, name: &str) -> impl Iterator<Item = (BucketId, &Arc<RegistryEntry>)> {
        self.live_or_staged(name).filter(|(_, entry)| !entry.is_staged)
    }

    fn live_or_staged(&self, name: &str) -> impl Iterator<Item = (BucketId, &Arc<RegistryEntry>)> {
        let hash = xxh3_64(name.as_bytes());
        let ids = self.by_name.range((hash, BucketId([0; _]))..=(hash, BucketId([u8::MAX; _])));
        ids.map(|(_, id)| (*id, &self.entries[id])).filter(move |(_, entry)| entry.name() == name)
    }

    fn precedence(&self, id: BucketId) -> (bool, BucketId) {
        (id != self.default, id)
    }

    /// Resolves `name` or `name@id` to a bucket. The ID may be a unique prefix of at least eight
    /// digits.
    ///
    /// # Errors
    /// Fails unless exactly one bucket matches.
    pub fn resolve(
        &self,
        text: &str,
    ) -> Result<(BucketId, &Arc<RegistryEntry>), ResolveBucketError> {
        let Some((name, digits)) = text.rsplit_once('@') else {
            if let Some(first) = self.live(text).min_by_key(|(id, _)| self.precedence(*id)) {
                return Ok(first);
            }
            let mut published = self.user_entries().filter(|(_, entry)| !entry.is_staged);
            let existed = published.any(|(_, entry)| entry.name() == text);
            let name = text.to_owned();
            return Err(if existed {
                ResolveBucketError::Dropped { name }
            } else {
                ResolveBucketError::Unknown { name }
            });
        };
        let is_hex = digits.bytes().all(|digit| digit.is_ascii_hexdigit());
        if digits.len() < ID_DIGITS_MIN || digits.len() > 2 * size_of::<BucketId>() || !is_hex {
            return Err(ResolveBucketError::InvalidId { text: text.to_owned() });
        }
        let digits = digits.to_ascii_lowercase();
        let mut matching =
            self.live_or_staged(name).filter(|(id, _)| id.to_string().starts_with(&digits));
        match (matching.next(), matching.next()) {
            (Some(only), None) => Ok(only),
            (Some(_), Some(_)) => Err(ResolveBucketError::Ambiguous { text: text.to_owned() }),
            (None, _) => Err(ResolveBucketError::Unknown { name: text.to_owned() }),
        }
    }

    /// Creates a bucket. Returns its ID and whether it is new. An existing bucket with an identical
    /// definition is not an error. The request is compared with the N and the datacenters that this
    /// bucket has in the view. If it has been altered, the settings that `spec` omits are not
    /// compared.
    ///
    /// # Errors
    /// Fails without modifying the registry if the definition is invalid, the name is in use, or
    /// the bucket limit is reached.
    pub fn create_in(
        &mut self,
        spec: &BucketSpec,
        view: &View,
        node: u32,
    ) -> Result<(BucketId, bool), BucketChangeError> {
        self.create_with(spec, view.datacenters(), node, |it| {
            (it.replication(view).n, it.pin(view))
        })
    }

    fn create_with(
        &mut self,
        spec: &BucketSpec,
        table: &[DatacenterEntry],
        node: u32,
        placement_of: impl Fn(&Definition) -> (u8, PinnedDatacenters),
    ) -> Result<(BucketId, bool), BucketChangeError> {
        if spec.name == DEFAULT_BUCKET {
            return Err(DefinitionError::Default.into());
        }
        let (n, datacenters) = spec.placement(table)?;
        let Some((id, entry)) = self.live_entries(&spec.name).first().copied() else {
            return Ok((self.insert_next_generation(spec, table, node, false)?, true));
        };
        let (initial_n, initial_pin) = placement_of(&entry.definition);
        let existing = &Definition { initial_n, initial_pin, ..entry.definition.clone() };
        let mut requested = Definition {
            kind: spec.kind,
            initial_n: n,
            initial_pin: datacenters,
            layout: spec.layout.clone(),
            properties: spec.properties,
            ..existing.clone()
        };
        // An application may create its buckets at every start, also after an operator's changes.
        if *existing != entry.definition {
            requested.initial_n = spec.n.unwrap_or(existing.initial_n);
            if spec.datacenters.is_empty() {
                requested.initial_pin = existing.initial_pin.clone();
            }
        }
        if entry.version.number > 1 {
            let Layout { sorted, index, feed, indexes } = requested.layout;
            let indexes = indexes.into_iter().map(|(name, parts)| (name, Some(parts))).collect();
            let unset = Vec::new();
            let set = spec.properties;
            let named = PropertyUpdate { unset, feed, index, indexes, set };
            requested.layout = Layout { sorted, ..existing.layout.with_update(&named) };
            requested.properties = existing.properties.with_update(&named);
        }
        if spec.layout.indexes.is_empty() {
            requested.layout.indexes = existing.layout.indexes.clone();
        }
        (requested == *existing)
            .then_some((id, false))
            .ok_or_else(|| BucketChangeError::exists(existing))
    }

    /// Creates a staged bucket, and drops those that interrupted restores of this name have left.
    ///
    /// # Errors
    /// Fails without modifying the registry if the definition is invalid or the bucket limit is
    /// reached.
    pub fn stage(
        &mut self,
        spec: &BucketSpec,
        table: &[DatacenterEntry],
        node: u32,
    ) -> Result<BucketId, BucketChangeError> {
        let id = self.insert_next_generation(spec, table, node, true)?;
        self.drop_named(&spec.name, |other, entry| entry.is_staged && other != id);
        Ok(id)
    }

    /// Gives a staged bucket its name. Returns false if it was already published.
    ///
    /// # Errors
    /// Fails without modifying the registry if the bucket was dropped, or if another one has the
    /// name and `overwrite` is false.
    pub fn publish(&mut self, id: BucketId, overwrite: bool) -> Result<bool, BucketChangeError> {
        let entry = RegistryEntry::clone(self.live_entry(id)?);
        if !entry.is_staged {
            return Ok(false);
        }
        let name = entry.name();
        if let Some((_, other)) = self.live(name).next().filter(|_| !overwrite) {
            return Err(BucketChangeError::exists(&other.definition));
        }
        self.drop_named(name, |other, _| other != id);
        self.insert(id, RegistryEntry { is_staged: false, ..entry });
        Ok(true)
    }

    fn drop_named(&mut self, name: &str, is_selected: impl Fn(BucketId, &RegistryEntry) -> bool) {
        for (id, entry) in &mut self.entries {
            if entry.name() == name && is_selected(*id, entry) {
                Arc::make_mut(entry).dropped = true;
                self.by_name.remove(&(xxh3_64(name.as_bytes()), *id));
            }
        }
    }

    /// Returns true if a restore has replaced the original default bucket, which may then be
    /// dropped.
    fn has_replaced_default(&self) -> bool {
        let mut others =
            self.entries().filter(|(id, entry)| *id != self.default && !entry.is_staged);
        others.any(|(_, entry)| entry.definition.is_default())
    }

    /// Adds a bucket with an ID that no earlier bucket of its name has had.
    fn insert_next_generation(
        &mut self,
        spec: &BucketSpec,
        table: &[DatacenterEntry],
        node: u32,
        is_staged: bool,
    ) -> Result<BucketId, BucketChangeError> {
        let name = BucketName::try_from(spec.name.clone())?;
        name.check_new()?;
        let (initial_n, initial_pin) = spec.placement(table)?;
        let BucketSpec { kind, layout, properties, .. } = spec.clone();
        let same_name = self.entries.values().filter(|entry| entry.definition.name == name);
        let last = same_name.map(|entry| entry.definition.generation).max();
        let next = |generation: u32| generation.checked_add(1).ok_or(BucketChangeError::TooMany);
        let generation = last.map_or(Ok(0), next)?;
        let mut definition =
            Definition { name, kind, initial_n, initial_pin, generation, layout, properties };
        definition.check()?;
        while self.retired.contains_key(&definition.id()) {
            definition.generation = next(definition.generation)?;
        }
        if self.user_entries().count() >= BUCKETS_MAX {
            return Err(BucketChangeError::TooMany);
        }
        let id = definition.id();
        let entry = RegistryEntry {
            definition,
            version: PropertiesVersion { number: 1, node },
            dropped: false,
            is_staged,
        };
        self.insert(id, entry);
        Ok(id)
    }

    /// Alters the properties and indexes of a bucket. Returns true if they changed.
    ///
    /// # Errors
    /// Fails without modifying the registry if the bucket does not exist or the result is invalid.
    pub fn alter(
        &mut self,
        id: BucketId,
        update: &PropertyUpdate,
        node: u32,
    ) -> Result<bool, BucketChangeError> {
        let mut entry = RegistryEntry::clone(self.live_entry(id)?);
        let before = entry.definition.clone();
        entry.definition.properties = before.properties.with_update(update);
        entry.definition.layout = before.layout.with_update(update);
        entry.definition.check()?;
        if entry.definition == before {
            return Ok(false);
        }
        let number = entry.version.number.checked_add(1).ok_or(BucketChangeError::TooMany)?;
        entry.version = PropertiesVersion { number, node };
        self.insert(id, entry);
        Ok(true)
    }

    /// Drops a bucket. Returns false if it was already dropped.
    ///
    /// # Errors
    /// Fails if the bucket is unknown or is the default bucket.
    pub fn drop_bucket(&mut self, id: BucketId) -> Result<bool, BucketChangeError> {
        let entry = self.user_entry(id)?;
        if entry.definition.is_default() && !entry.is_staged {
            return Err(BucketChangeError::CannotDropDefault);
        }
        if entry.dropped {
            return Ok(false);
        }
        self.insert(id, RegistryEntry { dropped: true, ..RegistryEntry::clone(entry) });
        Ok(true)
    }

    fn user_entry(&self, id: BucketId) -> Result<&Arc<RegistryEntry>, BucketChangeError> {
        self.entry(id).filter(|_| !id.holds_decisions()).ok_or(BucketChangeError::Unknown { id })
    }

    fn live_entry(&self, id: BucketId) -> Result<&Arc<RegistryEntry>, BucketChangeError> {
        match self.user_entry(id)? {
            entry if entry.dropped => {
                Err(BucketChangeError::Dropped { name: entry.definition.name.clone() })
            }
            entry => Ok(entry),
        }
    }

    /// Merges another registry into this one. Returns the IDs of the buckets that changed.
    pub fn join(&mut self, other: &Registry) -> Vec<BucketId> {
        let retired =
            other.retired.iter().filter(|(id, replication)| self.retire(**id, **replication));
        let mut changed: Vec<BucketId> = retired.map(|(id, _)| *id).collect();
        for (id, remote) in &other.entries {
            // The default bucket is dropped only if a restore has replaced it.
            let remote = match remote.dropped
                && *id == self.default
                && !other.has_replaced_default()
            {
                true => &Arc::new(RegistryEntry { dropped: false, ..RegistryEntry::clone(remote) }),
                false => remote,
            };
            let joined = match self.entries.get(id) {
                _ if self.retired.contains_key(id) => continue,
                Some(local) if remote.is_subsumed_by(local) => continue,
                Some(local) => Arc::new(local.joined(remote)),
                None => remote.clone(),
            };
            self.insert(*id, joined);
            changed.push(*id);
        }
        self.raise_min_revision(other.min_revision);
        self.raise_min_protocol(other.min_protocol);
        if self.access != other.access {
            Arc::make_mut(&mut self.access).join(&other.access);
        }
        changed
    }

    /// Returns the canonical encoding: equal registries produce equal bytes.
    pub fn encode(&self) -> Vec<u8> {
        let mut count =
            u32::try_from(self.entries.len()).expect("the number of entries is bounded");
        let mut parts = Vec::from_iter(self.entries.values().map(|entry| entry.encode()));
        if self.min_revision != MinRevision::default() {
            count |= HAS_MIN_REVISION;
            parts.push(self.min_revision.encode().to_vec());
        }
        if *self.access != AccessControl::default() {
            count |= HAS_ACCESS;
            parts.push(self.access.encode());
        }
        if !self.retired.is_empty() {
            count |= HAS_RETIRED;
            let retired = self.retired.iter().flat_map(|(id, replication)| {
                id.0.into_iter().chain(Registry::encode_retired(*replication))
            });
            parts.push(retired.collect());
        }
        // This section has no flag, because the clients of 0.1.0 accept no further flags.
        if self.min_protocol > 0 {
            parts.push(self.min_protocol.to_le_bytes().to_vec());
        }
        parts.iter().fold(Writer(count.to_le_bytes().to_vec()), |out, part| out.bytes(part)).0
    }

    /// Decodes the registry of a cluster that was created with the given replication factor.
    ///
    /// # Errors
    /// Fails if the bytes are malformed or not canonical. A node must not store or pass on a
    /// registry of which it understands only a part.
    pub fn decode(bytes: &[u8], replicas: u8) -> Result<Registry, RegistryError> {
        let registry = Registry::decode_for_client(bytes, replicas)?;
        let is_understood =
            registry.encode() == bytes && registry.min_protocol <= crate::Feature::NEWEST.protocol;
        if is_understood { Ok(registry) } else { Err(RegistryError::Malformed) }
    }

    /// Like [`Registry::decode`], but skips the bucket properties and the sections that a later
    /// version has appended, so that a client keeps working when its cluster is upgraded.
    ///
    /// # Errors
    /// Fails if the bytes are malformed.
    pub fn decode_for_client(bytes: &[u8], replicas: u8) -> Result<Registry, RegistryError> {
        let (header, mut rest) = bytes.split_first_chunk().ok_or(RegistryError::Malformed)?;
        let mut next_part = || {
            let (part, remaining) = parts::split(rest).ok_or(RegistryError::Malformed)?;
            rest = remaining;
            Ok::<_, RegistryError>(part)
        };
        let header = u32::from_le_bytes(*header);
        let count = header & !(HAS_ACCESS | HAS_RETIRED | HAS_MIN_REVISION);
        if count as usize > REGISTRY_ENTRIES_MAX {
            return Err(RegistryError::TooMany { count });
        }
        let mut registry = Registry::new(replicas);
        let mut last = None;
        for _ in 0..count {
            let entry = RegistryEntry::decode(next_part()?)?;
            let id = entry.definition.id();
            if last.replace(id) >= Some(id) {
                return Err(RegistryError::Malformed);
            }
            registry.restore(entry)?;
        }
        if registry.entries[&registry.default].dropped && !registry.has_replaced_default() {
            return Err(RegistryError::InvalidDefinition(DefinitionError::Default));
        }
        if header & HAS_MIN_REVISION != 0 {
            registry.min_revision =
                MinRevision::decode(next_part()?).ok_or(RegistryError::Malformed)?;
        }
        if header & HAS_ACCESS != 0 {
            registry
                .set_access(AccessControl::decode(next_part()?).map_err(RegistryError::Access)?);
        }
        if header & HAS_RETIRED != 0 {
            for chunk in next_part()?.as_chunks::<21>().0 {
                let (id, rest) = chunk.split_first_chunk().ok_or(RegistryError::Malformed)?;
                let replication = Registry::decode_retired(rest).ok_or(RegistryError::Malformed)?;
                registry.retire(BucketId(*id), replication);
            }
        }
        let protocol = next_part().ok().and_then(<[u8]>::first_chunk);
        registry.min_protocol = protocol.map_or(0, |bytes| u16::from_le_bytes(*bytes));
        Ok(registry)
    }

    /// Inserts an entry that was loaded from this node's storage.
    ///
    /// # Errors
    /// Fails if the entry is invalid.
    pub fn restore(&mut self, entry: RegistryEntry) -> Result<(), RegistryError> {
        entry.definition.check().map_err(RegistryError::InvalidDefinition)?;
        let id = entry.definition.id();
        if entry.definition.is_default()
            && entry.definition.generation == 0
            && (id != self.default || entry.is_staged)
        {
            return Err(RegistryError::InvalidDefinition(DefinitionError::Default));
        }
        // An older release keeps an entry that it restores from a backup, but not the minimum.
        if !entry.definition.layout.indexes.is_empty() {
            self.raise_min_protocol(crate::Feature::SECONDARY_INDEXES.protocol);
        }
        if entry.definition.properties.goals.is_some() {
            self.raise_min_protocol(crate::Feature::GOALS.protocol);
        }
        self.insert(id, entry);
        Ok(())
    }

    /// Returns the first 8 bytes of the BLAKE3 hash of the canonical encoding.
    pub fn digest(&self) -> u64 {
        u64::from_le_bytes(hash_prefix(blake3::hash(&self.encode())))
    }
}

/// The minimum number of ID digits in `name@id`.
pub const ID_DIGITS_MIN: usize = 8;

/// The reason why a name does not resolve to exactly one bucket.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ResolveBucketError {
    /// No bucket has this name.
    #[error(
        "there is no bucket `{name}`; list buckets with `atoll bucket list`, or create it with \
         `atoll bucket create --kind KIND {}{}`",
        if .name.starts_with('-') { "-- " } else { "" },
        atoll_ring::ShellWord(.name.split('@').next().unwrap_or_default())
    )]
    Unknown {
        /// The requested name.
        name: String,
    },
    /// The bucket was dropped.
    #[error("the bucket `{name}` was dropped; creating it again gives a new, empty bucket")]
    Dropped {
        /// The requested name.
        name: String,
    },
    /// The text after `@` is not a valid ID prefix.
    #[error(
        "invalid bucket `{text}`: `@` must be followed by {ID_DIGITS_MIN} to 32 hexadecimal digits \
         of the bucket ID; see `atoll bucket list`"
    )]
    InvalidId {
        /// The text to resolve.
        text: String,
    },
    /// The ID prefix matches more than one bucket.
    #[error("`{text}` matches several bucket IDs; specify more digits")]
    Ambiguous {
        /// The text to resolve.
        text: String,
    },
}

/// The reason why a bucket change was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BucketChangeError {
    /// The definition is invalid.
    #[error(transparent)]
    Invalid(#[from] DefinitionError),
    /// A bucket with this name and a different definition exists.
    #[error(
        "the bucket `{name}` already exists, as {kind}{layout} with N={n}{}{datacenters}; drop it \
         first, alter its properties, or choose another name",
        if .datacenters.0.is_empty() { "" } else { " in " }
    )]
    Exists {
        /// The name.
        name: BucketName,
        /// The kind of the existing bucket.
        kind: Kind,
        /// The layout of the existing bucket.
        layout: super::Layout,
        /// The replication factor of the existing bucket.
        n: u8,
        /// The datacenters to which the existing bucket is pinned.
        datacenters: PinnedDatacenters,
    },
    /// This node does not know the bucket.
    #[error("bucket {id} is unknown to this node")]
    Unknown {
        /// The bucket ID.
        id: BucketId,
    },
    /// The bucket was dropped.
    #[error("the bucket `{name}` was dropped")]
    Dropped {
        /// The bucket name.
        name: BucketName,
    },
    /// The default bucket cannot be dropped.
    #[error("the built-in bucket `{DEFAULT_BUCKET}` cannot be dropped; delete its keys instead")]
    CannotDropDefault,
    /// The bucket limit is reached.
    #[error(
        "bucket limit reached: a cluster has at most {BUCKETS_MAX} live and {RETIRED_BUCKETS_MAX} \
         dropped buckets; drop a bucket or use an existing one"
    )]
    TooMany,
}

impl BucketChangeError {
    fn exists(existing: &Definition) -> BucketChangeError {
        let Definition { name, kind, initial_n: n, initial_pin: datacenters, layout, .. } =
            existing.clone();
        BucketChangeError::Exists { name, kind, layout, n, datacenters }
    }
}

/// An error from decoding a registry.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RegistryError {
    /// The encoding is invalid or not canonical.
    #[error("malformed bucket registry")]
    Malformed,
    /// The entry count exceeds the limit.
    #[error("the bucket registry has {count} entries, which exceeds the limit")]
    TooMany {
        /// The entry count.
        count: u32,
    },
    /// A definition is invalid.
    #[error("invalid definition in the bucket registry: {0}")]
    InvalidDefinition(DefinitionError),
    /// The access control state is invalid.
    #[error("invalid grants in the bucket registry: {0}")]
    Access(GrantError),
}

#[cfg(test)]
mod tests;
