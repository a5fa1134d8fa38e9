//! Tests of the join laws, name resolution, generations, limits and encoding.

use atoll_ring::{ConsistencyLevel, DatacenterId, Replicas};
use proptest::prelude::*;

use super::*;
use crate::{
    access::AccessChange,
    bucket::{BucketProperty, Properties},
};

/// Returns the datacenter table for replica counts such as `eu=3,us=2`.
fn table(counts: &str) -> Vec<DatacenterEntry> {
    let counts: Replicas = counts.parse().expect("valid counts");
    let entry = |(id, (name, replicas))| DatacenterEntry { id: DatacenterId(id), name, replicas };
    (0..).zip(counts.0).map(entry).collect()
}

impl Registry {
    /// Like [`Registry::create_in`], in a cluster that has altered no bucket's replication.
    fn create(
        &mut self,
        spec: &BucketSpec,
        table: &[DatacenterEntry],
        node: u32,
    ) -> Result<(BucketId, bool), BucketChangeError> {
        self.create_with(spec, table, node, |it| (it.initial_n, it.initial_pin.clone()))
    }
}

fn bucket_spec(name: &str, kind: Kind, n: u8) -> BucketSpec {
    BucketSpec {
        name: name.into(),
        kind,
        n: Some(n),
        datacenters: Vec::new(),
        layout: Default::default(),
        properties: Properties::default(),
    }
}

fn create(registry: &mut Registry, name: &str, kind: Kind, n: u8) -> BucketId {
    registry
        .create(&bucket_spec(name, kind, n), &table("dc1=3"), 1)
        .expect("the definition is valid")
        .0
}

/// An operation on one node. Few names are used, so that conflicts are likely.
#[derive(Clone, Debug)]
enum RegistryAction {
    Create(u8, Kind, u8),
    /// Alters the bucket at this index.
    Alter(usize, u8),
    Drop(usize),
    /// Adds or removes the default grant.
    SetDefaultGrant(bool),
    /// Merges another node's registry.
    Merge(usize),
}

fn step() -> impl Strategy<Value = RegistryAction> {
    let kind = prop::sample::select(vec![Kind::Register, Kind::Counter]);
    prop_oneof![
        (0u8..3, kind, 1u8..3).prop_map(|(name, kind, n)| RegistryAction::Create(name, kind, n)),
        (0usize..6, 1u8..3).prop_map(|(position, level)| RegistryAction::Alter(position, level)),
        (0usize..6).prop_map(RegistryAction::Drop),
        any::<bool>().prop_map(RegistryAction::SetDefaultGrant),
        (0usize..3).prop_map(RegistryAction::Merge),
    ]
}

/// Generates three registries by applying random operations.
fn reachable() -> impl Strategy<Value = [Registry; 3]> {
    prop::collection::vec((0usize..3, step()), 0..40).prop_map(|steps| {
        let mut nodes = [0; 3].map(|_| Registry::new(3));
        for (index, step) in steps {
            let others = nodes.clone();
            let node = u32::try_from(index).expect("small");
            let registry = &mut nodes[index];
            let nth = |registry: &Registry, position: usize| {
                registry.entries().map(|(id, _)| id).nth(position)
            };
            match step {
                RegistryAction::Create(name, kind, n) => {
                    let _ = registry.create(
                        &bucket_spec(&format!("b{name}"), kind, n),
                        &table("dc1=3"),
                        node,
                    );
                }
                RegistryAction::Alter(position, level) => {
                    let r = Some(ConsistencyLevel::Count(level));
                    let set = Properties { r, ..Properties::default() };
                    let unset = Vec::from_iter((level == 1).then_some(BucketProperty::Feed));
                    let update = PropertyUpdate {
                        set,
                        unset,
                        feed: level == 2,
                        index: None,
                        indexes: BTreeMap::new(),
                    };
                    if let Some(id) = nth(registry, position) {
                        let _ = registry.alter(id, &update, node);
                    }
                }
                RegistryAction::SetDefaultGrant(is_open) => {
                    let mut access = AccessControl::clone(registry.access());
                    let grant = AccessControl::default()
                        .grants()
                        .next()
                        .expect("the default grant")
                        .clone();
                    let change = match is_open {
                        true => AccessChange::Grant(grant),
                        false => AccessChange::Ungrant(grant),
                    };
                    access.apply_change(&change, node, 0).expect("the grant exists");
                    registry.set_access(access);
                }
                RegistryAction::Drop(position) => {
                    if let Some(id) = nth(registry, position) {
                        let _ = registry.drop_bucket(id);
                    }
                }
                RegistryAction::Merge(from) => drop(registry.join(&others[from])),
            }
        }
        nodes
    })
}

fn joined(a: &Registry, b: &Registry) -> Registry {
    let mut joined = a.clone();
    let changed = joined.join(b);
    assert_eq!(
        changed.is_empty(),
        joined.entries().eq(a.entries()),
        "join reports the changed buckets"
    );
    joined
}

proptest! {
    /// The join is also monotonic, and equal registries have equal encodings.
    #[test]
    fn join_is_commutative_associative_and_idempotent([a, b, c] in reachable()) {
        prop_assert_eq!(joined(&a, &b), joined(&b, &a));
        prop_assert_eq!(joined(&a, &b).encode(), joined(&b, &a).encode());
        prop_assert_eq!(joined(&joined(&a, &b), &c), joined(&a, &joined(&b, &c)));
        prop_assert_eq!(joined(&a, &a), a.clone());
        let both = joined(&a, &b);
        prop_assert_eq!(joined(&both, &a), both.clone());
        for (id, entry) in a.entries().chain(b.entries()) {
            let merged = both.entry(id).expect("no entry is lost");
            prop_assert!(!entry.dropped || merged.dropped, "a drop is permanent");
            prop_assert!(entry.version <= merged.version);
        }
        prop_assert_eq!(both.digest() == a.digest(), both == a);
    }

    /// The encoding round-trips, and truncated or extended input is rejected.
    #[test]
    fn encoding_round_trips_and_rejects_wrong_lengths([a, b, _] in reachable()) {
        let registry = joined(&a, &b);
        let bytes = registry.encode();
        prop_assert_eq!(Registry::decode(&bytes, 3), Ok(registry.clone()));
        for length in 0..bytes.len() {
            prop_assert!(Registry::decode(&bytes[..length], 3).is_err());
        }
        let longer = [&bytes[..], &[0]].concat();
        prop_assert_eq!(Registry::decode(&longer, 3), Err(RegistryError::Malformed));
    }

    /// Random bytes are either rejected or a canonical encoding.
    #[test]
    fn random_bytes_decode_only_if_canonical(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Ok(registry) = Registry::decode(&bytes, 3) {
            prop_assert_eq!(registry.encode(), bytes);
        }
    }
}

/// If two buckets are created concurrently with the same name, every node resolves the name to the
/// smaller ID. The other bucket is accessible by its ID.
#[test]
fn conflicting_name_resolves_to_smallest_id() {
    let (mut local, mut remote) = (Registry::new(3), Registry::new(3));
    let register = create(&mut local, "a", Kind::Register, 3);
    let counter = create(&mut remote, "a", Kind::Counter, 3);
    let (first, second) = (register.min(counter), register.max(counter));
    let both = joined(&local, &remote);
    for both in [&both, &joined(&remote, &local)] {
        assert_eq!(both.resolve("a").map(|(id, _)| id), Ok(first));
        for id in [first, second] {
            for digits in [8, 9, 32] {
                let text = format!("a@{}", &id.to_string()[..digits]);
                assert_eq!(both.resolve(&text).map(|(id, _)| id), Ok(id));
                assert_eq!(both.resolve(&text.to_uppercase().replace('A', "a")).is_ok(), {
                    // The digits may be uppercase, but the name must match exactly.
                    let capital = text.to_uppercase().replace('A', "a");
                    capital.starts_with("a@")
                });
            }
        }
        assert_eq!(both.live_entries("a").len(), 2);
    }
    // After the first bucket is dropped, the name resolves to the second.
    let mut after = both.clone();
    assert_eq!(after.drop_bucket(first), Ok(true));
    assert_eq!(after.resolve("a").map(|(id, _)| id), Ok(second));
}

#[test]
fn unresolvable_names_return_specific_errors() {
    let mut registry = Registry::new(3);
    let id = create(&mut registry, "a", Kind::Register, 3);
    let unresolved = |registry: &Registry, text: &str| registry.resolve(text).err();
    let name = || "b".to_owned();
    assert_eq!(unresolved(&registry, "b"), Some(ResolveBucketError::Unknown { name: name() }));
    for text in ["a@", "a@1234567", "a@1234567g", &format!("a@{id}0")] {
        let text = text.to_owned();
        assert_eq!(
            unresolved(&registry, &text),
            Some(ResolveBucketError::InvalidId { text: text.clone() })
        );
    }
    let other = format!("b@{id}");
    assert_eq!(
        unresolved(&registry, &other),
        Some(ResolveBucketError::Unknown { name: other.clone() })
    );
    let advice = unresolved(&registry, &other).expect("unknown").to_string();
    assert!(advice.ends_with("`atoll bucket create --kind KIND b`"), "{advice}");
    registry.drop_bucket(id).expect("the bucket exists");
    let name = "a".to_owned();
    assert_eq!(unresolved(&registry, "a"), Some(ResolveBucketError::Dropped { name }));
}

/// A re-created bucket has the next generation and a new ID, regardless of its kind.
#[test]
fn recreated_bucket_gets_next_generation() {
    let mut registry = Registry::new(3);
    let first = create(&mut registry, "a", Kind::Register, 3);
    assert_eq!(registry.drop_bucket(first), Ok(true));
    assert_eq!(registry.drop_bucket(first), Ok(false));
    let second = create(&mut registry, "a", Kind::Register, 3);
    assert_ne!(first, second);
    registry.drop_bucket(second).expect("the bucket exists");
    let third = create(&mut registry, "a", Kind::Set, 2);
    assert_eq!(registry.entry(third).expect("the bucket was created").definition.generation, 2);
    let refused = registry.alter(first, &PropertyUpdate::default(), 1);
    assert_eq!(
        refused,
        Err(BucketChangeError::Dropped { name: "a".to_owned().try_into().expect("a valid name") })
    );
}

/// Repeating an identical creation succeeds and changes nothing.
#[test]
fn create_is_idempotent_and_rejects_conflicting_definitions() {
    let mut registry = Registry::new(3);
    let id = create(&mut registry, "a", Kind::Register, 2);
    let before = registry.clone();
    assert_eq!(
        registry.create(&bucket_spec("a", Kind::Register, 2), &table("dc1=3"), 9),
        Ok((id, false))
    );
    for other in [bucket_spec("a", Kind::Register, 3), bucket_spec("a", Kind::Lww, 2)] {
        let refused = registry.create(&other, &table("dc1=3"), 9);
        assert!(matches!(refused, Err(BucketChangeError::Exists { n: 2, .. })), "{refused:?}");
    }
    let refused = registry.create(&bucket_spec("default", Kind::Register, 3), &table("dc1=3"), 1);
    assert_eq!(refused, Err(DefinitionError::Default.into()));
    let refused = registry.create(&bucket_spec("b", Kind::Register, 4), &table("dc1=3"), 1);
    assert_eq!(refused, Err(DefinitionError::NAboveReplicas { n: 4, replicas: 3 }.into()));
    assert_eq!(registry, before);
}

#[test]
fn create_accepts_an_altered_bucket_unless_it_names_another_setting() {
    let (mut registry, table) = (Registry::new(3), table("dc1=3"));
    let (id, spec) = (create(&mut registry, "a", Kind::Lww, 3), bucket_spec("a", Kind::Lww, 3));
    let with_ttl = |ms| Properties { ttl_ms: Some(ms), ..Properties::default() };
    let update = PropertyUpdate { feed: true, set: with_ttl(1000), ..PropertyUpdate::default() };
    assert_eq!(registry.alter(id, &update, 1), Ok(true));
    for matching in [spec.clone(), BucketSpec { properties: with_ttl(1000), ..spec.clone() }] {
        assert_eq!(registry.create(&matching, &table, 1), Ok((id, false)));
    }
    for other in [
        BucketSpec { properties: with_ttl(2000), ..spec.clone() },
        BucketSpec { layout: Layout { sorted: true, ..Layout::default() }, ..spec.clone() },
        BucketSpec { n: Some(2), ..spec.clone() },
        BucketSpec { kind: Kind::Map, ..spec },
    ] {
        let refused = registry.create(&other, &table, 1);
        assert!(matches!(refused, Err(BucketChangeError::Exists { .. })), "{other:?}");
    }
}

/// `default` always exists and can be altered. Neither a request nor a peer's registry can drop it.
#[test]
fn default_bucket_cannot_be_dropped() {
    let mut registry = Registry::new(3);
    let (id, _) = registry.resolve("default").expect("the default bucket always exists");
    assert_eq!(id, BucketId::default_bucket(3));
    assert_eq!(registry.drop_bucket(id), Err(BucketChangeError::CannotDropDefault));
    let set = Properties { w: Some(ConsistencyLevel::All), ..Properties::default() };
    assert_eq!(
        registry.alter(id, &PropertyUpdate { set, ..PropertyUpdate::default() }, 1),
        Ok(true)
    );
    let mut forged = registry.clone();
    let dropped = RegistryEntry {
        dropped: true,
        ..RegistryEntry::clone(registry.entry(id).expect("the entry exists"))
    };
    forged.insert(id, dropped);
    assert!(Registry::decode(&forged.encode(), 3).is_err());
    assert!(
        Registry::new(3).join(&forged) == [id],
        "the properties are merged, but the drop is ignored"
    );
    let mut merged = Registry::new(3);
    merged.join(&forged);
    assert_eq!(merged, registry);
}

/// If two nodes alter a bucket under the same version number, the higher node ID wins everywhere,
/// and the next change increments that version.
#[test]
fn concurrent_alterations_resolve_to_greater_version() {
    let mut local = Registry::new(3);
    let id = create(&mut local, "a", Kind::Register, 3);
    let mut remote = local.clone();
    let set = |r: u8| PropertyUpdate {
        set: Properties { r: Some(ConsistencyLevel::Count(r)), ..Properties::default() },
        ..PropertyUpdate::default()
    };
    assert_eq!(local.alter(id, &set(1), 5), Ok(true));
    assert_eq!(remote.alter(id, &set(2), 4), Ok(true));
    let both = joined(&local, &remote);
    let read = |registry: &Registry| {
        let entry = registry.entry(id).expect("the entry exists");
        (entry.definition.properties.r, entry.version)
    };
    assert_eq!(
        read(&both),
        (Some(ConsistencyLevel::Count(1)), PropertiesVersion { number: 2, node: 5 })
    );
    let mut after = both.clone();
    assert_eq!(after.alter(id, &set(2), 1), Ok(true));
    assert_eq!(
        read(&after),
        (Some(ConsistencyLevel::Count(2)), PropertiesVersion { number: 3, node: 1 })
    );
    assert_eq!(read(&joined(&both, &after)), read(&after));
    // An update that changes no value does not create a version.
    assert_eq!(after.alter(id, &set(2), 9), Ok(false));
    let unset = PropertyUpdate {
        set: Properties::default(),
        unset: vec![BucketProperty::R],
        ..PropertyUpdate::default()
    };
    assert_eq!(after.alter(id, &unset, 9), Ok(true));
    assert_eq!(read(&after).0, None);
    let bad = set(17); // Counts up to 16 are checked against the view, in the node.
    assert!(matches!(after.alter(id, &bad, 9), Err(BucketChangeError::Invalid(_))));
}

/// The limit includes dropped buckets. Buckets created by other nodes are merged even beyond it.
#[test]
fn bucket_limit_applies_to_create_but_not_to_join() {
    let mut registry = Registry::new(3);
    for number in 1..BUCKETS_MAX {
        let id = create(&mut registry, &format!("b{number}"), Kind::Register, 3);
        registry.drop_bucket(id).expect("the bucket exists");
    }
    let refused = registry.create(&bucket_spec("one more", Kind::Register, 3), &table("dc1=3"), 1);
    assert_eq!(refused, Err(BucketChangeError::TooMany));
    let mut other = Registry::new(3);
    let id = create(&mut other, "elsewhere", Kind::Register, 3);
    assert_eq!(registry.join(&other), [id]);
    assert_eq!(Registry::decode(&registry.encode(), 3), Ok(registry));
    let many = u32::MAX.to_le_bytes();
    assert_eq!(Registry::decode(&many, 3), Err(RegistryError::TooMany { count: u32::MAX >> 3 }));
}

/// A bucket is created and dropped thousands of times. No ID repeats, each retired bucket takes 21
/// bytes, and a node that was offline does not resurrect any of them.
#[test]
fn retiring_dropped_buckets_frees_capacity() {
    let (mut registry, mut ids) = (Registry::new(3), std::collections::BTreeSet::new());
    let mut offline = Registry::new(3);
    let spec = BucketSpec {
        name: "daily".into(),
        kind: Kind::Set,
        n: None,
        datacenters: Vec::new(),
        layout: Default::default(),
        properties: Default::default(),
    };
    offline.create(&spec, &table("dc1=3"), 1).expect("the registry is not full");
    for _ in 0..3 * (BUCKETS_MAX - 1) {
        let (id, _) =
            registry.create(&spec, &table("dc1=3"), 1).expect("dropped buckets were retired");
        assert!(ids.insert(id));
        registry.drop_bucket(id).expect("the bucket exists");
        registry.retire_dropped_if_full();
    }
    assert_eq!(registry.encode().len(), Registry::new(3).encode().len() + 4 + 21 * ids.len());
    assert_eq!(Registry::decode(&registry.encode(), 3).as_ref(), Ok(&registry));
    assert_eq!(registry.join(&offline), []);
    offline.join(&registry);
    assert_eq!(offline, registry);
}

fn pinned_spec(n: Option<u8>, names: &[&str]) -> BucketSpec {
    let datacenters = names.iter().map(|name| name.parse().expect("a valid name")).collect();
    BucketSpec { n, datacenters, ..bucket_spec("a", Kind::Register, 1) }
}

#[test]
fn pin_is_part_of_the_id_and_limits_n() {
    let table = table("ap=0,eu=3,us=2");
    let create = |n, names: &[&str]| {
        let mut registry = Registry::new(3);
        let created = registry.create(&pinned_spec(n, names), &table, 1);
        let (id, _) = created.map_err(|error| error.to_string())?;
        Ok::<_, String>((id, registry.entry(id).expect("it was created").definition.initial_n))
    };
    let pins: [&[&str]; 4] = [&[], &["eu"], &["us"], &["eu", "us"]];
    let ids = pins.map(|names| create(Some(2), names).expect("a valid pin").0);
    assert_eq!(std::collections::BTreeSet::from(ids).len(), 4);
    assert_eq!(create(Some(2), &["us", "eu", "us"]), Ok((ids[3], 2)));
    assert_eq!(pins.map(|names| create(None, names).expect("a valid pin").1), [3, 3, 2, 3]);
    let error = create(Some(3), &["us"]).expect_err("us has two replicas");
    assert!(error.contains("(us=2)") && error.ends_with("1 to 2"), "{error}");
    for name in ["ap", "mars"] {
        let error = create(None, &["eu", name]).expect_err("no replicas there");
        assert!(error.contains(name) && error.ends_with("choose from eu, us"), "{error}");
    }
}

#[test]
fn pin_is_compared_on_creation_and_survives_encoding_and_retirement() {
    let (mut registry, table) = (Registry::new(3), table("eu=3,us=3"));
    let (id, _) = registry.create(&pinned_spec(None, &["us"]), &table, 1).expect("a valid pin");
    assert_eq!(registry.create(&pinned_spec(None, &["us"]), &table, 1), Ok((id, false)));
    let error = registry.create(&pinned_spec(None, &[]), &table, 1).expect_err("another pin");
    assert!(error.to_string().contains("with N=3 in us;"), "{error}");
    assert_eq!(Registry::decode(&registry.encode(), 3).as_ref(), Ok(&registry));
    let replication = Replication { n: 3, datacenters: DatacenterSet::only(DatacenterId(1)) };
    assert!(registry.retire(id, replication));
    let decoded = Registry::decode(&registry.encode(), 3).expect("a valid encoding");
    assert_eq!(decoded.retired()[&id], replication);
}

fn stage(registry: &mut Registry, name: &str) -> BucketId {
    let spec = bucket_spec(name, Kind::Register, 3);
    registry.stage(&spec, &table("dc1=3"), 1).expect("the definition is valid")
}

#[test]
fn staged_bucket_gets_its_name_only_when_it_is_published() {
    for name in ["carts", "default"] {
        let mut registry = Registry::new(3);
        create(&mut registry, "carts", Kind::Register, 3);
        let selected = |registry: &Registry| registry.resolve(name).expect("it exists").0;
        let (old, interrupted) = (selected(&registry), stage(&mut registry, name));
        let staged = stage(&mut registry, name);
        assert!(registry.entries[&interrupted].dropped);
        assert!(registry.publish(interrupted, true).is_err());
        assert!(matches!(registry.publish(staged, false), Err(BucketChangeError::Exists { .. })));
        assert_eq!(selected(&registry), old);
        assert_eq!(registry.resolve(&format!("{name}@{staged}")).expect("by its ID").0, staged);

        let mut peer = Registry::decode(&registry.encode(), 3).expect("valid");
        assert_eq!(peer, registry);
        assert_eq!(registry.publish(staged, true), Ok(true));
        assert_eq!(registry.publish(staged, false), Ok(false), "a retry succeeds");
        registry.join(&peer);
        peer.join(&Registry::decode(&registry.encode(), 3).expect("valid"));
        assert_eq!(peer, registry);
        assert!(selected(&peer) == staged && peer.entries[&old].dropped);
        assert_eq!(peer.drop_bucket(staged).is_err(), name == "default");
    }
}

/// A node that has lost data can reuse a version for another change.
#[test]
fn indexes_keep_the_id_and_converge_if_a_version_is_reused() {
    let mut local = Registry::new(3);
    let id = create(&mut local, "a", Kind::Lww, 3);
    let mut remote = local.clone();
    let (feed, index) = (true, Some("value".into()));
    let unsorted = local.alter(id, &PropertyUpdate { feed, index, ..Default::default() }, 1);
    assert_eq!((unsorted, &local), (Err(DefinitionError::IndexNotSorted.into()), &remote));

    let add = PropertyUpdate { feed, ..Default::default() };
    let remove = PropertyUpdate { unset: vec![BucketProperty::Feed], ..Default::default() };
    let set = Properties { w: Some(ConsistencyLevel::All), ..Properties::default() };
    let w = PropertyUpdate { set, ..Default::default() };
    assert_eq!([&add, &remove, &add].map(|it| local.alter(id, it, 1)), [const { Ok(true) }; 3]);
    let both = PropertyUpdate {
        unset: vec![BucketProperty::W, BucketProperty::Feed],
        ..Default::default()
    };
    assert_eq!([&w, &add, &both].map(|it| remote.alter(id, it, 1)), [const { Ok(true) }; 3]);
    assert_eq!(local.entry(id).expect("it exists").definition.id(), id);
    let before = local.clone();
    local.join(&remote);
    remote.join(&before);
    assert_eq!(local, remote);
}

#[test]
fn property_of_a_later_version_is_skipped_by_clients_and_refused_by_nodes() {
    let mut registry = Registry::new(3);
    create(&mut registry, "carts", Kind::Register, 3);
    let entries = registry.entries.values().map(|entry| [entry.encode(), vec![0; 64], vec![7]]);
    let count = u32::try_from(entries.len()).expect("few").to_le_bytes();
    let later = entries.fold(Writer(count.to_vec()), |out, entry| out.bytes(&entry.concat())).0;
    let decoded = Registry::decode_for_client(&later, 3).expect("the known fields are valid");
    assert_eq!(decoded.encode(), registry.encode());
    assert!(matches!(Registry::decode(&later, 3), Err(RegistryError::Malformed)));
}

/// Regression test: resolving a name visited every entry, including those of dropped buckets.
#[test]
fn index_of_names_has_only_the_buckets_that_are_not_dropped() {
    let (mut registry, table) = (Registry::new(3), table("eu=3"));
    let spec = bucket_spec("carts", Kind::Register, 3);
    let mut peer = Registry::new(3);
    for _ in 0..5 {
        let (id, _) = registry.create(&spec, &table, 1).expect("the name is free");
        peer.join(&registry);
        registry.drop_bucket(id).expect("the bucket exists");
    }
    let (replaced, _) = registry.create(&spec, &table, 1).expect("the name is free");
    let restored = registry.stage(&spec, &table, 1).expect("the definition is valid");
    registry.publish(restored, true).expect("the bucket is staged");
    peer.join(&registry);
    let decoded = Registry::decode(&registry.encode(), 3).expect("the encoding is canonical");
    for copy in [peer, decoded, registry.with_names(|_| true), registry.state_of_name("carts")] {
        assert_eq!(copy.by_name.len(), 2, "the default bucket and the restored one");
        assert_eq!(copy.resolve("carts").map(|(id, _)| id), Ok(restored));
        assert!(copy.resolve(&format!("carts@{replaced}")).is_err());
    }
    registry.retire(restored, Replication::everywhere(3));
    assert!(registry.resolve("carts").is_err());
}
