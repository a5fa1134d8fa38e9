//! A client that adds, removes and redefines feeds and value indexes, and checks reads by value.
//!
//! It runs in [`SimProfile::Indexes`](crate::profile::SimProfile::Indexes), beside the consumers of
//! [`crate::feed`], whose checks apply unchanged.

use std::time::Duration;

use atoll_client::{
    Client, ConsistencyLevel, Kind, NodeId, Options, Range, ReplicaOutcome, RowValue,
    bucket::{BucketProperty, Definition, PropertyUpdate},
};
use atoll_transport::rng::SeededRng;
use atoll_workload::Environment as _;
use tokio::time::{Instant, sleep};

use crate::{buckets::SORTED_KEY, clients, run::CONVERGENCE_TIMEOUT, world::SharedWorld};

/// The number of the client. No fault cuts its links.
pub const CLIENT: u32 = 901;

const TIMEOUT: Duration = Duration::from_millis(500);

/// Alters buckets and checks their value indexes until the faults end.
pub async fn run(world: &SharedWorld, client: &Client, mut rng: SeededRng) {
    let per_mille = rng.choose(&[50, 200, 500]);
    while !world.is_finished() {
        sleep(Duration::from_millis(rng.between(1, 300))).await;
        let key = rng.choose(&world.borrow().keys);
        let bucket = world.cluster().definition(&key).clone();
        if rng.happens(per_mille) {
            let mut update = additions(world, &bucket, &mut rng);
            update.unset.extend(rng.happens(250).then_some(BucketProperty::Feed));
            update.unset.extend(rng.happens(250).then_some(BucketProperty::Index));
            let via = Some(rng.choose(&world.nodes()));
            let options = Options { via, timeout: Some(TIMEOUT), ..Options::default() };
            let reply = client.alter_bucket(bucket.id(), update.clone(), &options).await;
            let (name, PropertyUpdate { index, unset, .. }) = (&bucket.name, update);
            let world = &mut world.borrow_mut();
            let is_changed = reply.is_ok_and(|it| it.changed);
            world.recorder.log(format_args!("alter {name}: {index:?}, {unset:?}: {is_changed}"));
            if is_changed {
                world.stats.count("alterations of indexes");
            }
        }
        let owner = rng.choose(&world.cluster().owners(&key));
        check(world, client, &bucket, owner).await;
    }
}

/// Returns an update that adds the feed, and a value index if the bucket can have one.
fn additions(world: &SharedWorld, bucket: &Definition, rng: &mut SeededRng) -> PropertyUpdate {
    let index = match bucket.kind {
        Kind::Register if bucket.layout.sorted => Some("value".into()),
        Kind::Map => Some(rng.choose(&["name", "last"]).into()),
        _ => None,
    };
    let mut update = PropertyUpdate { feed: true, index, ..PropertyUpdate::default() };
    update.set.feed_retention_ms = world.cluster().bucket_options.feed_retention_ms;
    update
}

/// Gives every bucket of the converged cluster its indexes, waits for the builds and checks them.
pub async fn finish(world: &SharedWorld) {
    let mut rng = SeededRng::from_seed(CLIENT.into());
    let client = clients::connect(world, CLIENT, rng.split()).await;
    let keys = world.borrow().keys.clone();
    let started_at = Instant::now();
    for key in &keys {
        let bucket = world.cluster().definition(key).clone();
        let update = additions(world, &bucket, &mut rng);
        // A concurrent alteration that some node has not passed on yet can still win.
        loop {
            drop(client.alter_bucket(bucket.id(), update.clone(), &Options::default()).await);
            let builds = client.index_builds(TIMEOUT).await;
            let newest = client.bucket_named(bucket.name.as_str()).await.map(|(_, it)| it.layout);
            if builds.is_empty() && newest.is_ok_and(|it| it.feed && it.index == update.index) {
                break;
            } else if started_at.elapsed() > CONVERGENCE_TIMEOUT {
                return world.report_violation(format!("unfinished: {builds:?}"));
            }
            sleep(TIMEOUT).await;
        }
        let owners = world.cluster().owners(key);
        for owner in owners {
            check(world, &client, &bucket, owner).await;
        }
    }
}

/// Reads an owner's rows by sort key, by value and by sort key again. If it answers all three reads
/// alone, the rows that have not changed meanwhile must be listed by value, in order.
async fn check(
    world: &SharedWorld,
    client: &Client,
    bucket: &Definition,
    owner: NodeId,
) -> Option<()> {
    let name = Some(bucket.name.to_string());
    let mut options = Options { bucket: name, via: Some(owner), ..Options::default() };
    options.quorum.r = Some(ConsistencyLevel::Count(1));
    options.timeout = Some(TIMEOUT);
    let entry = async || client.buckets_of(owner, TIMEOUT).await.ok()?.entry(bucket.id()).cloned();
    let read = async |range: Range| {
        let page = client.range(SORTED_KEY, &range, &options).await.ok()?;
        let mut others = page.receipt.replicas.iter().filter(|report| report.node != owner.0);
        let is_alone = others.all(|report| report.outcome == ReplicaOutcome::NotContacted);
        (is_alone && page.next.is_none()).then_some(page.rows)
    };
    let started_at = Instant::now();
    let first = entry().await.filter(|entry| entry.definition.layout.index.is_some())?;
    let mut stable = read(Range::all()).await?;
    let mut listed = read(Range::all().by_value()).await?;
    let after = read(Range::all()).await?;
    entry().await.filter(|last| *last == first)?;
    // A crash can remove a row that a repair then brings back.
    let world = &mut world.borrow_mut();
    world
        .cluster
        .status(owner)
        .filter(|it| started_at.elapsed() < Duration::from_millis(it.uptime_ms))?;

    let is_same = |a: &RowValue, b: &RowValue| a.sort_key == b.sort_key && a.value == b.value;
    stable.retain(|row| after.iter().any(|other| is_same(row, other)));
    // A sibling can be added and removed again between the reads.
    stable.retain(|row| listed.iter().all(|it| it.sort_key != row.sort_key || is_same(row, it)));
    listed.retain(|row| stable.iter().any(|other| other.sort_key == row.sort_key));
    let mut expected = Vec::new();
    for row in &stable {
        let values = first.definition.layout.indexed_values(row.value.as_ref()?);
        expected.extend(values.into_iter().map(|value| (value, &row.sort_key)));
    }
    expected.sort();
    world.stats.count("reads by value that were checked");
    if !listed.iter().map(|row| &row.sort_key).eq(expected.iter().map(|(_, row)| *row)) {
        world.report_violation(format!("the index of {} on {owner} is wrong", bucket.name));
    }
    Some(())
}
