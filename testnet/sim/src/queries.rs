//! A client that queries secondary indexes while it adds, replaces and drops them.
//!
//! The indexes cover the buckets of the workload, and the disks are the oracle:
//!
//! - The rows of all pages of a query are within its bounds, and in order.
//! - A record appears once for each matching value if enough owners had stored it before the query
//!   to overlap its level, and no disk has any other write afterwards. That excludes the records
//!   with a write in progress or an intent, which a query may miss.
//! - When the cluster has converged, the entries of each node are those of its records.

use std::{collections::BTreeSet, iter::repeat_n, time::Duration};

use atoll_antientropy::{CrdtState, WatermarkedState};
use atoll_client::{
    Client,
    ConsistencyLevel::{self, All, Count, EachQuorum, LocalOne, LocalQuorum, Quorum},
    FoundRow, IndexQuery, Kind, NodeId, Options,
};
use atoll_node::storage::{Keyspace, strong_state::StrongState};
use atoll_paxos::RegisterRecord;
use atoll_transport::rng::SeededRng;
use atoll_wire::{
    ReadRepairMode,
    bucket::{Definition, IndexFormat, Listing, PropertyUpdate, Registry, SecondaryIndex},
    find::{FindRequest, Selection, position},
    row_key,
};
use atoll_workload::Environment as _;
use bytes::Bytes;
use futures_util::future::{join, try_join_all};
use tokio::time::{Instant, sleep};

use crate::{
    clients,
    cluster::{SimCluster, read_state, stored_view},
    durable_copies::{DurableState, all_rows, stores},
    faults::SimFaultKind,
    run::CONVERGENCE_TIMEOUT,
    world::{SharedWorld, SimWorld},
};

/// The number of the client. No fault cuts its links.
const CLIENT: u32 = 903;

const TIMEOUT: Duration = Duration::from_millis(1000);

/// The client, and the indexes that it maintains. An index of a map has the name of its field.
pub struct Finder {
    client: Client,
    indexes: Vec<(Definition, &'static str)>,
}

impl Finder {
    /// Connects the client and adds all indexes, because the first needs every member to be up.
    pub async fn connect(world: &SharedWorld, mut rng: SeededRng) -> Finder {
        let mut indexes = Vec::new();
        for key in &world.borrow().keys {
            let bucket = world.cluster().definition(key).clone();
            let names: &[&str] = match bucket.kind {
                Kind::Register | Kind::Lww | Kind::Strong => &["value"],
                Kind::Map => &["name", "last"],
                _ => &[],
            };
            indexes.extend(names.iter().map(|name| (bucket.clone(), *name)));
        }
        indexes.sort_by_key(|(bucket, name)| (bucket.id(), *name));
        indexes.dedup();
        let finder = Finder { client: clients::connect(world, CLIENT, rng.split()).await, indexes };
        for (bucket, name) in &finder.indexes {
            finder.alter(bucket, name, Some(""), None).await;
        }
        finder
    }

    /// Queries and alters the indexes until the faults end.
    pub async fn run(&self, world: &SharedWorld, mut rng: SeededRng) {
        let mut query_rng = rng.split();
        let per_mille = rng.choose(&[0, 100, 500]);
        let queries = async {
            while !world.is_finished() {
                self.query(world, &mut query_rng).await;
                sleep(Duration::from_millis(query_rng.below(200))).await;
            }
        };
        let alterations = async {
            while !world.is_finished() {
                let (bucket, name) = rng.choose(&self.indexes);
                let suffix = rng.choose(&[None, Some(""), Some(""), Some(":string")]);
                let via = Some(rng.choose(&world.nodes()));
                if rng.happens(per_mille) && self.alter(&bucket, name, suffix, via).await {
                    world.count("alterations of secondary indexes");
                }
                sleep(Duration::from_millis(rng.below(500))).await;
            }
        };
        join(queries, alterations).await;
    }

    /// Defines an index, or drops it if there is no `suffix`. The suffix changes the hash of the
    /// index but not its values. Returns true if the bucket has changed.
    async fn alter(
        &self,
        bucket: &Definition,
        name: &str,
        suffix: Option<&str>,
        via: Option<NodeId>,
    ) -> bool {
        let definition = suffix.map(|suffix| definition(bucket, name).to_owned() + suffix);
        let indexes = [(name.into(), definition)].into();
        let update = PropertyUpdate { indexes, ..PropertyUpdate::default() };
        let options = Options { via, timeout: Some(TIMEOUT), ..Options::default() };
        self.client.alter_bucket(bucket.id(), update, &options).await.is_ok_and(|it| it.changed)
    }

    /// Reads all pages of a random query and checks them.
    async fn query(&self, world: &SharedWorld, rng: &mut SeededRng) -> Option<()> {
        let (bucket, name) = rng.choose(&self.indexes);
        let index = SecondaryIndex { name, definition: definition(&bucket, name) };
        let options = draw_options(&world.cluster(), &bucket, rng);
        let settled = settled_records(&world.borrow(), &bucket, options.quorum.r);
        let terminations = world.cluster().terminations;
        let stored =
            settled.iter().flat_map(|(_, record)| index.list(&record.state.read(0)).values());
        let request = draw_request(stored.collect(), rng);
        let selection = request.select(index).expect("valid bounds");
        let reverse = request.reverse;
        let query = IndexQuery::new(name)
            .with_arguments(request.equal, [request.from, request.to, request.prefix])
            .reverse(reverse)
            .limit(request.limit.into());

        let mut rows = Vec::new();
        let mut next = Some(Bytes::new());
        while next.is_some() {
            let via = rng.happens(750).then(|| rng.choose(&world.nodes()));
            let options = Options { via, ..options.clone() };
            let page = self
                .client
                .find(&query.clone().page(next), &options)
                .await
                .inspect_err(|error| world.count_error(error.label()))
                .ok()?;
            for FoundRow { key, row, .. } in page.rows {
                let key = if page.is_sorted { row_key::encode(&key, &row.sort_key) } else { key };
                rows.push((key, index.list(&row.value.expect("the query asks for values"))));
            }
            next = page.next;
        }
        let subject = format!("{query:?} in {} at {:?}", bucket.name, options.quorum);
        world.count("queries that were checked");
        if !is_in_order(&rows, &selection, reverse) {
            world.report_violation(format!("{subject} is out of order: {rows:?}"));
        }

        let compare = |(key, record): &(String, WatermarkedState)| {
            let (_, record_key) = world.cluster().locate(key);
            let values = index.list(&record.state.read(0));
            let matches = selection.shown(&values).len();
            let shown = rows.iter().filter(|(other, _)| *other == record_key);
            (matches, shown.map(|(_, values)| values).eq(repeat_n(&values, matches)))
        };
        let results = Vec::from_iter(settled.iter().map(compare));
        if results.iter().any(|(_, is_correct)| !is_correct) {
            // The query may have seen a write that is not durable yet.
            let nodes = world.nodes().into_iter();
            let nodes = Vec::from_iter(nodes.filter_map(|id| world.cluster().node(id)));
            try_join_all(nodes.iter().map(|node| node.disk().synced().done())).await.ok()?;
        }
        let world = &mut *world.borrow_mut();
        // A node that has stopped may have lost such a write.
        (world.cluster.terminations == terminations).then_some(())?;
        let after = DurableState::from_cluster(&world.cluster, &[]);
        for ((key, record), (matches, is_correct)) in settled.iter().zip(results) {
            if after.of_key(&world.cluster, key) != *record {
                continue;
            } else if !is_correct {
                let problem = format!("does not show {key} {matches} times as {record:?}");
                world.report_violation(format!("{subject} {problem}: {rows:?}"));
            }
            world.stats.count(match matches {
                0 => "records that a query had to omit",
                _ => "records that a query had to show",
            });
        }
        Some(())
    }
}

/// Returns the definition of an index without a suffix.
fn definition<'a>(bucket: &Definition, name: &'a str) -> &'a str {
    if bucket.kind == Kind::Map { name } else { "" }
}

fn draw_options(cluster: &SimCluster, bucket: &Definition, rng: &mut SeededRng) -> Options {
    let mut options =
        Options { timeout: Some(TIMEOUT), ..Options::in_bucket(bucket.name.as_str()) };
    if bucket.kind != Kind::Strong {
        let levels = [Quorum, Quorum, LocalQuorum, EachQuorum, All, Count(1), LocalOne];
        options.quorum.r = Some(rng.choose(&levels));
        options.quorum.sloppy = Some(false);
        options.quorum.datacenter = Some(rng.choose(cluster.head().datacenters()).name);
        options.repair = Some(rng.choose(&ReadRepairMode::ALL));
    }
    options
}

/// Draws the conditions of a query. Its bounds are stored values or their first bytes.
fn draw_request(mut stored: Vec<Bytes>, rng: &mut SeededRng) -> FindRequest {
    stored.push(row_key::encode(&[rng.next_u64() as u8], b""));
    let mut bounds = [(); 2].map(|()| row_key::decode(&rng.choose(&stored)).expect("one part").0);
    bounds.sort();
    let [low, high] = bounds;
    let limit = rng.choose(&[1, 2, 3, 100]);
    let all = FindRequest { limit, reverse: rng.happens(500), ..FindRequest::default() };
    match rng.below(6) {
        0 => FindRequest { equal: vec![low], ..all },
        1 => FindRequest { prefix: Some(low.slice(..1)), ..all },
        2 => FindRequest { from: Some(low), to: Some(high), ..all },
        3 => FindRequest { from: Some(low.slice(..1)), ..all },
        _ => all,
    }
}

/// Returns the records of a bucket that every read at this level must return: no write of them is
/// missing from a majority in any datacenter, or from any owner if the level is one replica.
fn settled_records(
    world: &SimWorld,
    bucket: &Definition,
    level: Option<ConsistencyLevel>,
) -> Vec<(String, WatermarkedState)> {
    let cluster = &world.cluster;
    let head = world.cluster.head();
    let is_outdated =
        |node| stored_view(cluster.store(node)).is_some_and(|it| it.epoch() < head.epoch());
    // Former owners can meet these levels until they learn of the change.
    if matches!(level, Some(Count(_) | LocalOne | LocalQuorum))
        && cluster.nodes().into_iter().any(is_outdated)
    {
        return Vec::new();
    }
    let is_settled = |(key, record): &(String, WatermarkedState)| {
        let suffices = |owners: &[NodeId]| {
            let lacking = owners.iter().filter(|owner| !stores(cluster, **owner, key, record));
            match level {
                Some(Count(_) | LocalOne) => lacking.count() == 0,
                _ => 2 * lacking.count() < owners.len(),
            }
        };
        !record
            .state
            .paxos_record()
            .is_some_and(|it| RegisterRecord::header(&it.operations).has_intent)
            && cluster.owner_sets(key).lists().all(|list| {
                let mut owners = list.to_vec();
                owners.sort_by_key(|owner| head.datacenter_of(*owner));
                owners
                    .chunk_by(|a, b| head.datacenter_of(*a) == head.datacenter_of(*b))
                    .all(suffices)
            })
    };
    let durable = DurableState::from_cluster(cluster, &[]);
    world
        .keys
        .iter()
        .filter(|key| cluster.definition(key) == bucket)
        .map(|key| (key.clone(), durable.of_key(cluster, key)))
        .filter(is_settled)
        .collect()
}

/// Returns true if each row, given as its key and its values, has a position within the bounds that
/// follows the position of the previous row.
fn is_in_order(rows: &[(Bytes, Listing)], selection: &Selection, reverse: bool) -> bool {
    let mut ascending = Vec::from_iter(rows);
    if reverse {
        ascending.reverse();
    }
    let next_position = |previous: Bytes, (key, values): &(Bytes, Listing)| {
        let matching = selection.shown(values).into_iter();
        matching.map(|value| position(&value, key)).find(|position| *position > previous)
    };
    ascending.into_iter().try_fold(Bytes::new(), next_position).is_some()
}

/// Waits until each node of the converged cluster has exactly the entries of its records.
pub async fn check_entries(world: &SharedWorld, client: &Client) {
    let started_at = Instant::now();
    for node in world.nodes() {
        loop {
            let registry = client.buckets_of(node, TIMEOUT).await;
            let wrong = registry.map(|registry| wrong_entry(&world.borrow(), node, &registry));
            if matches!(wrong, Ok(None)) {
                break;
            } else if started_at.elapsed() > CONVERGENCE_TIMEOUT {
                let problem = format!("a missing or surplus index entry: {wrong:?}");
                return world.report_violation(format!("{node} has {problem}"));
            }
            sleep(TIMEOUT).await;
        }
    }
}

/// Returns an entry that a node lacks or should not have. The entries of a corrupt record are
/// unknown, so they remain until their index is dropped or built again.
fn wrong_entry(world: &SimWorld, node: NodeId, registry: &Registry) -> Option<Bytes> {
    let cluster = &world.cluster;
    let store = world.cluster.store(node);
    let mut expected = BTreeSet::new();
    let mut prefixes = Vec::new();
    for key in &world.keys {
        let (bucket, record_key) = cluster.locate(key);
        let row = cluster.row(key);
        let state = read_state(store, &row);
        let pending = state.as_ref().and_then(pending_value);
        for index in
            registry.entry(bucket).iter().flat_map(|it| it.definition.layout.secondary_indexes())
        {
            let prefix = [&bucket.0[..], &index.hash(IndexFormat::Exact).to_be_bytes()].concat();
            let entry = |value: Bytes| [&prefix[..], &position(&value, &record_key)].concat();
            let listing = state.as_ref().map_or_default(|it| index.list(&it.read(0)));
            let partition = cluster.partition(key).0.to_be_bytes();
            let marker =
                |reason| [&prefix[..], &[0, 0], &partition, &[reason], &record_key].concat();
            expected.extend(listing.omission.map(|reason| marker(reason as u8).into()));
            let pending = pending.iter().flat_map(|it| index.list_document(it.clone()).values());
            expected
                .extend(listing.values().into_iter().chain(pending).map(entry).map(Bytes::from));
            prefixes.push(prefix);
        }
    }
    let faults = [SimFaultKind::Damage, SimFaultKind::Corruption];
    let had_corruption = faults.iter().any(|kind| world.stats.faults.contains_key(kind));
    let may_remain =
        |entry: &Bytes| had_corruption && prefixes.iter().any(|it| entry.starts_with(it));
    let mut entries = all_rows(store, Keyspace::SecondaryIndex).into_iter().map(|(entry, _)| entry);
    let surplus = entries.find(|entry| !expected.remove(entry) && !may_remain(entry));
    surplus.or(expected.pop_first())
}

/// Returns the value in the intent of a strong key, which can remain after its commit.
fn pending_value(state: &CrdtState) -> Option<Bytes> {
    StrongState(state.clone()).record().ok()?.intent()?.new_value().cloned()
}
