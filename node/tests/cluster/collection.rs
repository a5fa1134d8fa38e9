//! Tombstone collection and expiry: deleted data leaves no row, nothing of it comes back, and nothing that lives goes with it.
//!
//! `testnet/sim/tests/integration/collection.rs` runs the public tests again, each with a deliberate bug that it must notice.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{Actor, Context, Event, Kind, Operation, State};
use atoll_node::{
    COLLECTION_PERIOD, HintLimits,
    storage::{Room, Space, Store as _, Write, rows},
};
use atoll_ring::{Command, Entry, Epoch, NodeId, Plan, Wish};
use atoll_wire::{
    Collect, CollectStep, Envelope, ErrorCode, Lane, Remains, RemainsQuery, Replicate, Reply,
    Request, Role, RowKind, Shard, collection::encode_floors,
};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    bucket::{Bucket, Said, Session, Shown, add, once, put, remove, update},
    cluster::{Cluster, With, blind, r, sloppy_w, values, w},
};

const KEY: &str = "k";

/// Enough for two rounds and their sweeps.
const ROUNDS: Duration = Duration::from_secs(30);

/// Enough for doubt to end, and for rounds after that.
const DOUBT: Duration = Duration::from_secs(120);

/// A cluster that collects. Anti-entropy is held, so that it hides no mistake of a round.
async fn collecting(nodes: u32) -> Cluster {
    collecting_of(nodes, 3).await
}

async fn collecting_of(nodes: u32, copies: u8) -> Cluster {
    let mut cluster = Cluster::start_of(nodes, copies, HintLimits::default()).await;
    cluster.collection_period = Some(COLLECTION_PERIOD);
    restart_all(&mut cluster).await;
    cluster
}

async fn restart_all(cluster: &mut Cluster) {
    let all = cluster.up();
    cluster.crash_all(&all);
    cluster.boot_all(&all).await;
    cluster.settle().await;
}

/// Puts a value on all owners of a key, through the first one.
async fn write(cluster: &Cluster, key: &str, value: &str) {
    let owners = cluster.owners(key);
    cluster.put(owners[0], key, value, &blind(), &w(owners.len() as u8)).await.expect("up");
}

async fn delete(cluster: &Cluster, key: &str) {
    let owners = cluster.owners(key);
    cluster.delete(owners[0], key, &blind(), &w(owners.len() as u8)).await.expect("up");
}

/// Writes and deletes a key, and waits until it is collected. Gives the state that it had.
async fn collected(cluster: &Cluster, key: &str) -> State {
    write(cluster, key, "old").await;
    let old = cluster.state(cluster.owners(key)[0], key).expect("it was written");
    delete(cluster, key).await;
    sleep(ROUNDS).await;
    assert_gone(cluster, key).await;
    old
}

async fn remains(cluster: &Cluster, node: NodeId, key: &str) -> Remains {
    let asked = Request::Remains(RemainsQuery { key: Bytes::copy_from_slice(key.as_bytes()) });
    match cluster.client().call(node, asked, 1000).await {
        Ok(Reply::Remains(remains)) => remains,
        other => panic!("{other:?}"),
    }
}

async fn assert_gone(cluster: &Cluster, key: &str) {
    for node in cluster.up() {
        assert_eq!(cluster.on_disk(node, key), None, "{node}");
        assert_eq!(remains(cluster, node, key).await.rows, [], "{node}");
    }
}

fn assert_no_rows(cluster: &Cluster) {
    for node in cluster.up() {
        for space in [Space::Data, Space::Digests, Space::Hints, Space::Quarantine] {
            assert_eq!(cluster.store(node).rows(space), 0, "{space:?} of {node}");
        }
    }
}

/// Asks a node in the name of another one.
async fn as_peer(cluster: &Cluster, to: NodeId, request: Request) -> Reply {
    let from = cluster.up().into_iter().find(|node| *node != to).expect("there are several");
    let (epoch, bucket) = (cluster.node(to).view().epoch(), cluster.bucket());
    let envelope =
        Envelope { epoch, left_ms: 1000, operation: 0, bucket, trace: false, role: Role::Node };
    cluster.network.port(from).call(to, Lane::Bulk, envelope, request).await.expect("it is up").1
}

fn replicate(state: &State) -> Replicate {
    Replicate::durably(KEY.into(), state.encode().into())
}

/// A state of [`KEY`] arrives at each owner, as a hint from an old disk would.
async fn arrives_late(cluster: &Cluster, state: &State) {
    for owner in cluster.owners(KEY) {
        as_peer(cluster, owner, Request::Replicate(replicate(state))).await;
    }
}

/// The next view, known to all that run.
async fn change_ring(cluster: &mut Cluster, command: Command) {
    let entry = Entry { epoch: Epoch(cluster.view.epoch().0 + 1), at_ms: 0, command };
    cluster.view = Arc::new(cluster.view.apply(&entry).expect("it fits"));
    for node in cluster.up() {
        cluster.node(node).adopt((*cluster.view).clone(), &[], Vec::new()).await.expect("memory");
    }
    cluster.settle().await;
}

/// Moves the partition of [`KEY`] to these owners.
async fn move_to(cluster: &mut Cluster, owners: &[NodeId]) {
    let partition = rows::partition_of_data(&cluster.row(KEY)).expect("a row");
    let (base, moves) = (cluster.view.epoch(), BTreeMap::from([(partition, owners.to_vec())]));
    change_ring(cluster, Command::Change { base, wish: Wish::Rebalance, moves }).await;
    change_ring(cluster, Command::Begin { partitions: vec![partition] }).await;
    sleep(ROUNDS).await;
    let partitions = vec![(partition, cluster.view.epoch())];
    change_ring(cluster, Command::Finish { partitions }).await;
}

/// A first change of each kind that is collected.
fn first_changes() -> [(Kind, Operation); 5] {
    let fields = [("a", Kind::Lww, put("v")), ("b", Kind::Set, add(&["x"]))];
    [
        (Kind::Register, put("v")),
        (Kind::Lww, put("v")),
        (Kind::Set, add(&["x", "y"])),
        (Kind::Flag, Operation::Enable),
        (Kind::Map, update(&fields)),
    ]
}

/// Of every kind a deleted key leaves no row. A disk from before the delete is shown to no reader and is emptied again.
#[tokio::test(start_paused = true)]
pub async fn a_restored_disk_brings_nothing_back() {
    for (kind, change) in first_changes() {
        let mut cluster = collecting(4).await;
        cluster.release_exchange();
        let bucket = Bucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        let nothing = bucket.shown(owners[0], KEY).await;
        bucket.change(owners[0], KEY, &change, &Said::nothing(), &w(3)).await.expect("up");
        let backup = cluster.backup(owners[2]);
        bucket.apply(owners[1], KEY, &Operation::Clear).await;
        sleep(ROUNDS).await;
        assert_no_rows(&cluster);

        cluster.crash(owners[2]);
        cluster.restore(owners[2], &backup);
        cluster.boot(owners[2]).await;
        assert_eq!(bucket.shown(owners[2], KEY).await, nothing, "{kind}");
        sleep(DOUBT).await;
        assert_no_rows(&cluster);
        let status = cluster.status(owners[2]).await;
        assert_eq!((status.partitions_in_doubt, status.collected), (0, 1));
    }
}

/// The same for a log that has lost its end, and for a copy from before an earlier loss of the whole disk.
#[tokio::test(start_paused = true)]
async fn a_lost_tail_and_a_copy_of_a_former_life_bring_nothing_back() {
    for was_wiped in [false, true] {
        let mut cluster = collecting(3).await;
        cluster.release_exchange();
        let owner = cluster.owners(KEY)[2];
        write(&cluster, KEY, "v").await;
        let backup = cluster.backup(owner);
        if was_wiped {
            cluster.wipe(owner);
            cluster.boot(owner).await;
            sleep(DOUBT).await;
        }
        collected(&cluster, KEY).await;
        cluster.crash(owner);
        cluster.lose_tail(owner, &backup);
        cluster.boot(owner).await;
        assert_eq!(values(&cluster.get(owner, KEY, &r(1)).await.expect("up")), [""; 0]);
        sleep(DOUBT).await;
        assert_no_rows(&cluster);
    }
}

/// A member that owns nothing of the key may hold a hint of it, and an owner in doubt may lack what it should pass on.
#[tokio::test(start_paused = true)]
async fn tombstones_wait_for_any_member_and_for_doubt_to_end() {
    let mut cluster = collecting(4).await;
    cluster.release_exchange();
    let (owners, other) = (cluster.owners(KEY), cluster.not_owner(KEY));
    write(&cluster, KEY, "v").await;
    cluster.crash(other);
    delete(&cluster, KEY).await;
    sleep(DOUBT).await;
    let obstacle = cluster.status(owners[0]).await.collection_obstacle;
    assert!(obstacle.starts_with(&format!("{other} must be started")), "{obstacle}");

    cluster.wipe(owners[2]);
    cluster.boot_all(&[other, owners[2]]).await;
    sleep(ROUNDS).await;
    let obstacle = cluster.status(owners[0]).await.collection_obstacle;
    assert!(obstacle.starts_with(&format!("{} has lost data", owners[2])), "{obstacle}");
    sleep(DOUBT).await;
    assert_no_rows(&cluster);
}

/// Partitions get more owners and then fewer again. Tombstones wait meanwhile, and the floor holds afterwards.
#[tokio::test(start_paused = true)]
async fn the_floor_follows_the_number_of_replicas() {
    let mut cluster = collecting(4).await;
    let old = collected(&cluster, KEY).await;
    let other = &cluster.neighbours(KEY, 2)[1];
    for replicas in [4, 3] {
        let plan = Plan::of(&cluster.view, &Wish::Replicas { replicas }).expect("four nodes");
        change_ring(&mut cluster, plan.command()).await;
        change_ring(&mut cluster, Command::Begin { partitions: plan.order.clone() }).await;
        let first = cluster.owners(KEY)[0];
        cluster.put(first, other, "v", &blind(), &w(2)).await.expect("up");
        cluster.delete(first, other, &blind(), &w(2)).await.expect("up");
        sleep(DOUBT).await;
        let obstacle = cluster.status(first).await.collection_obstacle;
        assert!(obstacle.ends_with("is moving"), "{obstacle}");
        let partitions = plan.order.iter().map(|at| (*at, cluster.view.epoch())).collect();
        change_ring(&mut cluster, Command::Finish { partitions }).await;
        arrives_late(&cluster, &old).await;
        sleep(DOUBT).await;
        assert_no_rows(&cluster);
    }
}

/// Rounds wait for an owner that is away, and `status` says for whom. When it is back its value goes, too.
#[tokio::test(start_paused = true)]
async fn tombstones_wait_for_an_owner_that_is_away() {
    let mut cluster = collecting(3).await;
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    cluster.crash(owners[2]);
    cluster.delete(owners[0], KEY, &blind(), &w(2)).await.expect("two are up");
    sleep(5 * DOUBT).await;
    let status = cluster.status(owners[0]).await;
    assert!(status.tombstones == 1 && status.collection_lag_ms > 590_000, "{status:?}");
    assert!(status.collection_obstacle.starts_with(&format!("{} must be started", owners[2])));
    let kinds = remains(&cluster, owners[0], KEY).await.rows.into_iter().map(|(kind, _)| kind);
    assert!(kinds.eq([RowKind::Tombstone, RowKind::Hint(owners[2].0)]));
    assert_eq!(remains(&cluster, owners[0], "").await.tombstones, 1);

    cluster.boot(owners[2]).await;
    sleep(ROUNDS).await;
    assert_no_rows(&cluster);
    let status = cluster.status(owners[0]).await;
    assert_eq!((status.collected, status.collection_lag_ms), (1, 0));
}

/// The leader alone missed a member, and began no round. The others waited without a word.
#[tokio::test(start_paused = true)]
async fn a_pause_is_reported_whoever_knows_the_reason() {
    let cluster = collecting(3).await;
    write(&cluster, KEY, "v").await;
    delete(&cluster, KEY).await;
    cluster.network.cut(NodeId(1), NodeId(3));
    cluster.network.cut(NodeId(3), NodeId(1));
    sleep(DOUBT).await;
    for (node, reason) in [(1, "n3 must be started"), (2, "n1 leads"), (3, "n1 must be started")] {
        let obstacle = cluster.status(NodeId(node)).await.collection_obstacle;
        assert!(obstacle.contains(reason), "n{node}: {obstacle}");
    }
}

/// A member that never comes back holds rounds up until it is removed. Then its events are collected like any others.
#[tokio::test(start_paused = true)]
async fn a_removed_member_is_not_waited_for() {
    let mut cluster = collecting(4).await;
    write(&cluster, KEY, "v").await;
    delete(&cluster, KEY).await;
    let node = cluster.owners(KEY)[0];
    cluster.crash(node);
    let plan = Plan::of(&cluster.view, &Wish::RemoveDead { node }).expect("three are left");
    change_ring(&mut cluster, plan.command()).await;
    change_ring(&mut cluster, Command::Begin { partitions: plan.order.clone() }).await;
    sleep(ROUNDS).await;
    let obstacle = cluster.status(cluster.owners(KEY)[1]).await.collection_obstacle;
    assert!(obstacle.starts_with(&format!("{node} must be out of the ring")), "{obstacle}");
    let partitions = plan.order.iter().map(|at| (*at, cluster.view.epoch())).collect();
    change_ring(&mut cluster, Command::Finish { partitions }).await;
    assert_eq!(cluster.status(cluster.owners(KEY)[0]).await.tombstones, 1);
    let voters = cluster.up();
    change_ring(&mut cluster, Command::Voters { voters }).await;
    change_ring(&mut cluster, Command::Retire { node }).await;
    sleep(ROUNDS).await;
    assert_no_rows(&cluster);
}

/// A delete that only one owner has heard of reaches the others before its tombstone goes.
#[tokio::test(start_paused = true)]
pub async fn a_round_brings_a_delete_to_all_owners() {
    let cluster = collecting(3).await;
    write(&cluster, KEY, "v").await;
    let alone = With { n: Some(1), ..w(1) };
    cluster.delete(cluster.owners(KEY)[0], KEY, &blind(), &alone).await.expect("up");
    sleep(ROUNDS).await;
    assert_no_rows(&cluster);
}

/// The value is under the floor, the delete is not, and an owner has missed it: the tombstone stays.
#[tokio::test(start_paused = true)]
pub async fn a_tombstone_partly_under_the_floor_stays() {
    let mut cluster = collecting(3).await;
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    collected(&cluster, &cluster.neighbours(KEY, 2)[1]).await;
    cluster.crash(owners[2]);
    cluster.delete(owners[0], KEY, &blind(), &w(2)).await.expect("two are up");
    sleep(ROUNDS).await;
    assert!(cluster.state(owners[1], KEY).is_some_and(|state| state.is_tombstone()));
}

/// The only copy of an acknowledged value is a hint that cannot be delivered, and a later event of its coordinator is in a tombstone.
#[tokio::test(start_paused = true)]
pub async fn a_value_that_only_a_hint_holds_is_not_lost() {
    let cluster = collecting(4).await;
    let is_apart = |key: &String| {
        ![cluster.owners(key)[0], cluster.not_owner(key)].contains(&NodeId(1)) // the leader hears both
    };
    let key = (0..).map(|number| format!("k{number}")).find(is_apart).expect("there is one");
    let (owners, fallback) = (cluster.owners(&key), cluster.not_owner(&key));
    let other = &cluster.neighbours(&key, 2)[1];
    cluster.isolate(fallback);
    sleep(ROUNDS).await;
    cluster.put(fallback, &key, "v", &blind(), &sloppy_w(1)).await.expect("it stands in");
    let later = cluster.put(fallback, other, "w", &blind(), &sloppy_w(1)).await.expect("again");
    cluster.delete(owners[0], other, &later.context, &w(3)).await.expect("the owners are up");
    for owner in &owners[1..] {
        cluster.network.mend(*owner, fallback);
        cluster.network.mend(fallback, *owner);
    }
    sleep(DOUBT).await;
    let obstacle = cluster.status(owners[0]).await.collection_obstacle;
    cluster.heal();
    sleep(ROUNDS).await;
    cluster.assert_whole(&key, &["v"]).await;
    assert_gone(&cluster, other).await;
    assert!(obstacle.starts_with(&fallback.to_string()), "{obstacle}");
}

/// An old state arrives after a restart of all nodes, and again when the key was written anew.
#[tokio::test(start_paused = true)]
pub async fn a_late_state_brings_nothing_back() {
    let mut cluster = collecting(3).await;
    let old = collected(&cluster, KEY).await;
    restart_all(&mut cluster).await;
    arrives_late(&cluster, &old).await;
    assert_gone(&cluster, KEY).await;
    write(&cluster, KEY, "new").await;
    arrives_late(&cluster, &old).await;
    cluster.assert_whole(KEY, &["new"]).await;
}

/// A change that no disk had during a round is not acknowledged afterwards, and what it would have replaced lives.
#[tokio::test(start_paused = true)]
pub async fn a_change_that_a_round_has_passed_over_is_refused() {
    let cluster = collecting(4).await;
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    let seen = cluster.state(owners[0], KEY).expect("written").context().clone();
    let gone = collected(&cluster, &cluster.neighbours(KEY, 2)[1]).await;
    let (dot, _) = gone.values().next().expect("it had a value");
    let lost = State::put(&seen, Event::alone(dot.actor, dot.counter), "lost".into());
    let event = Some((dot.actor.node, dot.actor.incarnation, dot.counter));
    for (to, hint_for) in [(owners[1], None), (cluster.not_owner(KEY), Some(owners[1].0))] {
        let change = Request::Replicate(Replicate { event, hint_for, ..replicate(&lost) });
        assert!(matches!(as_peer(&cluster, to, change).await, Reply::Failed(_)), "{to}");
    }
    arrives_late(&cluster, &lost).await;
    cluster.assert_whole(KEY, &["v"]).await;
}

/// A session and an old context go on working when only floors know what they have seen.
#[tokio::test(start_paused = true)]
async fn a_session_outlives_its_tombstones() {
    for (kind, change) in first_changes() {
        let cluster = collecting(4).await;
        let (bucket, mut session) = (Bucket::create(&cluster, kind).await, Session::default());
        let nothing = bucket.shown(NodeId(1), KEY).await;
        for via in cluster.up() {
            session.replace(&bucket, via, KEY, &change, &w(2)).await.expect("up");
            assert_ne!(session.read(&bucket, via, KEY, &r(1)).await.expect("up"), nothing);
            session.replace(&bucket, via, KEY, &Operation::Clear, &w(2)).await.expect("up");
            sleep(ROUNDS).await;
            assert_no_rows(&cluster);
            assert_eq!(session.read(&bucket, via, KEY, &r(1)).await.expect("known"), nothing);
        }
    }
}

/// One owner after the other loses its disk. Each gets the living value and the floor back.
#[tokio::test(start_paused = true)]
async fn emptied_owners_get_values_and_floor_back() {
    let mut cluster = collecting(3).await;
    cluster.release_exchange();
    let living = &cluster.neighbours(KEY, 2)[1];
    write(&cluster, living, "v").await;
    let old = collected(&cluster, KEY).await;
    for owner in cluster.owners(KEY) {
        cluster.wipe(owner);
        cluster.boot(owner).await;
        sleep(DOUBT).await;
    }
    arrives_late(&cluster, &old).await;
    assert_gone(&cluster, KEY).await;
    cluster.assert_whole(living, &["v"]).await;
}

/// The only owner of a partition gives it away and gets it back. The floor travels with the records.
#[tokio::test(start_paused = true)]
pub async fn the_floor_moves_with_its_partition() {
    let mut cluster = collecting_of(3, 1).await;
    let living = &cluster.neighbours(KEY, 2)[1];
    write(&cluster, living, "v").await;
    let old = collected(&cluster, KEY).await;
    for owner in [cluster.not_owner(KEY), cluster.owners(KEY)[0]] {
        move_to(&mut cluster, &[owner]).await;
        arrives_late(&cluster, &old).await;
        assert_gone(&cluster, KEY).await;
        cluster.assert_whole(living, &["v"]).await;
    }
}

/// One owner's record is damaged while another, which has no floor yet, holds the value: that is no reason to drop it.
#[tokio::test(start_paused = true)]
pub async fn a_damaged_record_is_not_a_collected_one() {
    let mut cluster = collecting_of(2, 2).await;
    let owners = cluster.owners(KEY);
    write(&cluster, KEY, "v").await;
    collected(&cluster, &cluster.neighbours(KEY, 2)[1]).await;
    damage_floor(&mut cluster, owners[1]).await;
    assert!(cluster.store(owners[0]).damage(Space::Data, &cluster.row(KEY)));
    let beside = State::put(&Context::new(), Event::alone(Actor::new(9, 0), 1), "w".into());
    as_peer(&cluster, owners[0], Request::Replicate(replicate(&beside))).await;
    assert!(remains(&cluster, owners[0], KEY).await.floor.is_none());
    cluster.release_exchange();
    sleep(DOUBT).await;
    cluster.assert_whole(KEY, &["v", "w"]).await;
}

async fn damage_floor(cluster: &mut Cluster, owner: NodeId) {
    cluster.crash(owner);
    let floors = cluster.store(owner).scan(Space::Meta, rows::FLOOR, None, 1).expect("memory");
    let gone =
        atoll_node::storage::Write { space: Space::Meta, row: floors[0].0.clone(), value: None };
    cluster.store(owner).apply(&[gone]).expect("memory");
    cluster.store(owner).sync().expect("memory");
    cluster.boot(owner).await;
    assert!(remains(cluster, owner, KEY).await.floor.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_damaged_floor_comes_back_with_the_next_round() {
    let mut cluster = collecting(3).await;
    let old = collected(&cluster, KEY).await;
    damage_floor(&mut cluster, NodeId(2)).await;
    arrives_late(&cluster, &old).await;
    assert!(cluster.on_disk(NodeId(2), KEY).is_some(), "without a floor it cannot know");
    sleep(ROUNDS).await;
    arrives_late(&cluster, &old).await;
    assert_gone(&cluster, KEY).await;
}

/// The value in a damaged hint must not outlive the deletion of its key.
#[tokio::test(start_paused = true)]
async fn a_damaged_hint_leaves_nothing() {
    let mut cluster = collecting(4).await;
    let (owners, fallback) = (cluster.owners(KEY), cluster.not_owner(KEY));
    cluster.crash(owners[2]);
    cluster.settle().await;
    cluster.put(owners[0], KEY, "secret", &blind(), &sloppy_w(3)).await.expect("a fallback is up");
    cluster.crash(fallback);
    let hint = rows::hint(owners[2], &cluster.row(KEY));
    assert!(cluster.store(fallback).damage(Space::Hints, &hint));
    cluster.boot_all(&[owners[2], fallback]).await;
    cluster.settle().await;
    delete(&cluster, KEY).await;
    sleep(DOUBT).await;
    let is_secret = |value: Bytes| value.windows(6).any(|bytes| bytes == b"secret");
    for node in cluster.up() {
        assert!(!cluster.backup(node).into_iter().filter_map(|row| row.value).any(is_secret));
    }
}

/// Between owners with equal floors a missing record is a loss to be repaired, not a delete to be spread.
#[tokio::test(start_paused = true)]
pub async fn a_record_that_vanishes_unnoticed_is_repaired() {
    let mut cluster = collecting(3).await;
    write(&cluster, KEY, "v").await;
    collected(&cluster, &cluster.neighbours(KEY, 2)[1]).await;
    cluster.crash(NodeId(2));
    let gone = [Space::Data, Space::Digests];
    let gone = gone.map(|space| Write { space, row: cluster.row(KEY), value: None });
    cluster.store(NodeId(2)).apply(&gone).expect("memory");
    cluster.boot(NodeId(2)).await;
    cluster.settle().await;
    assert_eq!(values(&cluster.get(NodeId(2), KEY, &r(3)).await.expect("up")), ["v"]);
    sleep(ROUNDS).await;
    cluster.assert_whole(KEY, &["v"]).await;
}

/// A reset must be remembered: a client may send its running total again at any time.
#[tokio::test(start_paused = true)]
async fn counters_keep_their_tombstones() {
    let in_map = update(&[("a", Kind::Counter, once(1))]);
    for (kind, change) in [(Kind::Counter, once(1)), (Kind::Map, in_map)] {
        let cluster = collecting(3).await;
        let bucket = Bucket::create(&cluster, kind).await;
        bucket.apply(NodeId(1), KEY, &change).await;
        bucket.apply(NodeId(1), KEY, &Operation::Clear).await;
        sleep(DOUBT).await;
        let status = cluster.status(NodeId(1)).await;
        assert_eq!((status.tombstones, status.collection_lag_ms), (1, 0), "{kind}");
    }
}

/// The payload goes soon after the end, also over a restart and while the first owner is away. The key goes when it is back.
#[tokio::test(start_paused = true)]
pub async fn an_expired_value_goes_and_then_its_key() {
    for kind in [Kind::Register, Kind::Lww] {
        let mut cluster = collecting(3).await;
        let bucket = Bucket::create(&cluster, kind).await;
        let owners = bucket.owners(KEY);
        bucket.change(owners[0], KEY, &put("v"), &Said::ttl_ms(55_000), &w(3)).await.expect("up");
        restart_all(&mut cluster).await;
        cluster.crash(owners[0]);
        for is_deleted in [false, true] {
            sleep(ROUNDS).await;
            let state = bucket.state(&cluster, owners[2], KEY).expect("no round can end");
            assert_eq!(state.is_tombstone(), is_deleted, "{kind}");
        }
        cluster.boot(owners[0]).await;
        sleep(ROUNDS).await;
        assert_no_rows(&cluster);
    }
}

/// Only the first owner deleted expired values. While its disk was full it took none, so they stayed with the others for ever.
#[tokio::test(start_paused = true)]
async fn values_expire_although_the_first_owner_is_read_only() {
    let cluster = collecting(3).await;
    let bucket = Bucket::create(&cluster, Kind::Register).await;
    let owners = bucket.owners(KEY);
    cluster.store(owners[0]).set_room(Some(Room { free_bytes: 0, total_bytes: 1 << 30 }));
    cluster.settle().await;
    bucket.change(owners[1], KEY, &put("v"), &Said::ttl_ms(1000), &w(2)).await.expect("two");
    sleep(ROUNDS).await;
    let whole_bucket = Request::Remains(RemainsQuery { key: Bytes::new() });
    let counted = bucket.client().call(owners[1], whole_bucket, 1000).await;
    assert!(matches!(counted, Ok(Reply::Remains(Remains { expired: 1, .. }))), "{counted:?}");
    sleep(2 * DOUBT).await;
    assert_no_rows(&cluster);
}

#[tokio::test(start_paused = true)]
pub async fn expiry_spares_a_sibling_that_lives_on() {
    let cluster = collecting(3).await;
    let bucket = Bucket::create(&cluster, Kind::Register).await;
    for (value, said) in [("a", Said::ttl_ms(10)), ("b", Said::nothing()), ("c", Said::ttl_ms(10))]
    {
        bucket.change(NodeId(1), KEY, &put(value), &said, &w(3)).await.expect("up");
    }
    sleep(ROUNDS).await;
    bucket.assert_whole(&cluster, KEY, &Shown::values(&["b"])).await;
}

/// Only the first owner has heard of the put that replaced a value. Expiry beside it took that value from the others, and did not
/// bring them its successor.
#[tokio::test(start_paused = true)]
async fn expiry_brings_the_living_siblings_along() {
    let cluster = collecting(3).await;
    let bucket = Bucket::create(&cluster, Kind::Register).await;
    let (first, alone) = (bucket.owners(KEY)[0], With { n: Some(1), ..w(1) });
    let seen = Said::context(&bucket.apply(first, KEY, &put("old")).await.context);
    bucket.change(first, KEY, &put("new"), &seen, &alone).await.expect("up");
    bucket.change(first, KEY, &put("brief"), &Said::ttl_ms(10), &w(3)).await.expect("up");
    sleep(ROUNDS).await;
    bucket.assert_whole(&cluster, KEY, &Shown::values(&["new"])).await;
}

/// A session's context names collected events. Each removal left a note that waited for them, and the set grew without bound.
#[tokio::test(start_paused = true)]
async fn a_set_that_was_collected_does_not_grow_by_removals() {
    let cluster = collecting(3).await;
    let (bucket, mut session) = (Bucket::create(&cluster, Kind::Set).await, Session::default());
    for job in 0..50 {
        for change in [add, remove].map(|change| change(&[&job.to_string()])) {
            session.replace(&bucket, NodeId(1), KEY, &change, &w(3)).await.expect("up");
        }
        if job == 0 {
            sleep(ROUNDS).await;
            assert_no_rows(&cluster);
        }
    }
    let state = bucket.state(&cluster, NodeId(1), KEY).expect("no round has passed");
    assert!(state.encode().len() < 64, "{state:?}");
}

/// All clocks are set back after a delete. Its stamp is remembered until they are there again.
#[tokio::test(start_paused = true)]
async fn a_tombstone_stamped_in_the_future_waits() {
    let cluster = collecting(3).await;
    let bucket = Bucket::create(&cluster, Kind::Lww).await;
    bucket.apply(NodeId(1), KEY, &put("v")).await;
    bucket.apply(NodeId(1), KEY, &Operation::Clear).await;
    cluster.up().into_iter().for_each(|node| cluster.clock(node).jump(-60_000));
    sleep(ROUNDS).await;
    assert_eq!(cluster.status(NodeId(1)).await.tombstones, 1);
    sleep(DOUBT).await;
    assert_no_rows(&cluster);
}

/// The first owner's clock is a day ahead: while it hears the others, and after it has started alone.
#[tokio::test(start_paused = true)]
async fn one_wrong_clock_deletes_nothing() {
    let mut cluster = collecting(3).await;
    let bucket = Bucket::create(&cluster, Kind::Register).await;
    let first = bucket.owners(KEY)[0];
    bucket.change(first, KEY, &put("v"), &Said::ttl_ms(3_600_000), &w(3)).await.expect("up");
    cluster.clock(first).jump(86_400_000);
    sleep(ROUNDS).await;
    cluster.crash(first);
    cluster.isolate(first);
    cluster.boot(first).await;
    sleep(ROUNDS).await;
    bucket.assert_whole(&cluster, KEY, &Shown::values(&["v"])).await;
}

/// Ranges and shards that cannot be, and steps out of their order, raise nothing.
#[tokio::test(start_paused = true)]
async fn steps_that_make_no_sense_are_refused() {
    let cluster = collecting(3).await;
    let of = |partition, copies| {
        let shard = Shard { partition: atoll_ring::Partition(partition), copies };
        encode_floors(&[(shard, Default::default())].into())
    };
    for (step, partitions, floors, code) in [
        (CollectStep::Floors, (9, 1), Bytes::new(), ErrorCode::Malformed),
        (CollectStep::Floors, (0, u16::MAX), Bytes::new(), ErrorCode::Malformed),
        (CollectStep::Fence, (0, 99), of(64, 3), ErrorCode::Malformed),
        (CollectStep::Fence, (0, 99), of(1, 0), ErrorCode::Malformed),
        (CollectStep::Fence, (0, 99), "noise".into(), ErrorCode::Malformed),
        (CollectStep::Raise, (0, 99), of(1, 3), ErrorCode::StaleView),
    ] {
        let asked = Collect { step, round: 7, partitions, obstacle: String::new(), floors };
        let reply = as_peer(&cluster, NodeId(2), Request::Collect(asked)).await;
        assert!(matches!(&reply, Reply::Failed(failure) if failure.code == code), "{reply:?}");
    }
}
