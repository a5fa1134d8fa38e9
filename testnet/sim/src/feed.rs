//! Consumers of change feeds, and the checks of what they receive.
//!
//! In [`SimProfile::Feed`](crate::profile::SimProfile::Feed), every bucket has a feed. Each
//! consumer keeps a copy of one bucket or key while the usual clients write to it. It sometimes
//! pauses for longer than the retention, and starts again if its cursor is refused. There are three
//! checks:
//!
//! - No delivery brings back a replaced register value or an earlier strong revision.
//! - After a page that has caught up, the copy has every write that a majority had acknowledged
//!   before the page began. For registers, such a page enters the history as a read of each key.
//! - When the cluster has converged, the copy of a bucket of any kind equals its records.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use atoll_antientropy::{Dot, Kind, ReadValue, Sibling};
use atoll_check::{
    HistoryEvent, Levels, Op, RegisterOperation, RegisterReply, ValueCodec, convert,
    history::strong::{StrongOperation, StrongResult},
};
use atoll_client::{ChangesPage, Client, ErrorCode, Filter, Follower, Options, RequestError};
use atoll_transport::rng::SeededRng;
use atoll_wire::bucket::Definition;
use atoll_workload::{Environment as _, keys::QUEUE_KEYS, record::History as _};
use bytes::Bytes;
use tokio::time::sleep;

use crate::{
    clients,
    cluster::read_state,
    world::{SharedWorld, SimWorld},
};

/// The number of consumers.
pub const CLIENTS: u32 = 6;

/// The retentions of a run, in milliseconds.
pub const RETENTIONS_MS: [u64; 3] = [2000, 8000, 600_000];

/// The number of pages within which a consumer must catch up with a converged cluster.
const FINAL_PAGES_MAX: usize = 200;

/// Creates the consumers with these client numbers. All keys must have been registered.
pub fn consumers(world: &SimWorld, mut rng: SeededRng, numbers: Range<u32>) -> Vec<FeedConsumer> {
    let create = |(index, number)| {
        let key = match (index, world.strong_keys.first()) {
            (0..=2, _) => rng.choose(&QUEUE_KEYS).to_owned(),
            (3, Some(strong)) => strong.clone(),
            _ => rng.choose(&world.keys),
        };
        let bucket = world.cluster.definition(&key).clone();
        let mut keys = world.keys.clone();
        keys.retain(|key| *world.cluster.definition(key) == bucket);
        let (filter, keys) = if index == 0 && !bucket.layout.sorted {
            (Filter::key(&key), vec![key])
        } else {
            (Filter::all(), keys)
        };
        let (cursor, copy, strong) = Default::default();
        FeedConsumer { number, bucket, keys, filter, cursor, copy, strong, rng: rng.split() }
    };
    numbers.enumerate().map(create).collect()
}

/// A client that follows a feed.
pub struct FeedConsumer {
    number: u32,
    bucket: Definition,
    /// The names of the keys that it follows, as in the history.
    keys: Vec<String>,
    filter: Filter,
    cursor: Option<Bytes>,
    copy: FeedCopy,
    strong: StrongHistory,
    rng: SeededRng,
}

impl FeedConsumer {
    /// Reads pages until the faults end. After an error, and at random, it resumes from its cursor
    /// with other options.
    pub async fn run(&mut self, world: &SharedWorld, client: &Client) {
        let longest_ms = self.rng.choose(&[300, 300, 8000, 40_000]);
        let mut follower = self.follow(world, client, &[1, 3, 100, 100]);
        while !world.is_finished() {
            if self.page(world, &mut follower).await.is_none() || self.rng.happens(300) {
                follower = self.follow(world, client, &[1, 3, 100, 100]);
            }
            let pause_ms =
                if self.rng.happens(50) { longest_ms } else { self.rng.choose(&[5, 300]) };
            world.sleep_while_running(self.rng.between(1, pause_ms), Duration::from_secs(1)).await;
        }
    }

    /// Catches up with the converged cluster, and compares the copy with its records. It connects
    /// again, because all nodes that it knew may have been replaced during a pause.
    pub async fn finish(&mut self, world: &SharedWorld) {
        let client = clients::connect(world, self.number, self.rng.split()).await;
        for _ in 0..FINAL_PAGES_MAX {
            let mut follower = self.follow(world, &client, &[3]);
            if self.page(world, &mut follower).await == Some(true) {
                return self.compare_with_records(&mut world.borrow_mut());
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.report(&mut world.borrow_mut(), "never caught up");
    }

    /// Creates a follower with random options, and one of `limits` as the size of its pages.
    fn follow<'a>(
        &mut self,
        world: &SharedWorld,
        client: &'a Client,
        limits: &[usize],
    ) -> Follower<'a> {
        let rng = &mut self.rng;
        let wait = Duration::from_millis(rng.choose(&[1, 1000]));
        let options = Options {
            bucket: Some(self.bucket.name.as_str().into()),
            timeout: Some(Duration::from_millis(rng.choose(&[400, 2000]))),
            via: rng.happens(750).then(|| rng.choose(&world.nodes())),
            ..Options::default()
        };
        let filter = self.filter.clone().limit(rng.choose(limits)).wait(wait);
        client.follow(&filter, self.cursor.clone(), &options)
    }

    fn compare_with_records(&self, world: &mut SimWorld) {
        for key in &self.keys {
            // A strong record may still hold the intent of a committed transaction, so the final
            // read is used instead.
            if let Some(read) = self.strong.last_read.get(key) {
                let copied = self.copy.values.get(key).and(self.copy.revisions.get(key));
                if copied != read.as_ref() {
                    self.report(world, &format!("ends at {copied:?} for {key}, not at {read:?}"));
                }
                continue;
            }
            let row = world.cluster.row(key);
            let owner = world.cluster.owners(key)[0];
            let state = read_state(world.cluster.store(owner), &row);
            let stored = state.filter(|state| state.has_value(0)).map(|state| state.read(0));
            let copied = self.copy.values.get(key);
            if copied != stored.as_ref() {
                self.report(world, &format!("ends with {copied:?} for {key}, not {stored:?}"));
            }
        }
    }

    fn report(&self, world: &mut SimWorld, text: &str) {
        world.report_violation(format!("feed consumer {} {text}", self.number));
    }

    /// Requests and applies one page. Returns whether it has caught up, or `None` after an error.
    async fn page(&mut self, world: &SharedWorld, follower: &mut Follower<'_>) -> Option<bool> {
        self.strong.update(world.borrow().recorder.events());
        let acknowledged = self.strong.latest.clone();
        let reads = self.begin_reads(world);
        let page = follower.next().await;
        let caught_up = self.apply(&mut world.borrow_mut(), page);
        self.end_reads(world, reads, caught_up == Some(true));
        if caught_up == Some(true) {
            let world = &mut *world.borrow_mut();
            world.stats.count("feed pages that caught up");
            self.strong.update(world.recorder.events());
            for (key, revision) in acknowledged.iter().filter(|(key, _)| self.keys.contains(key)) {
                let may_be_deleted =
                    !self.copy.values.contains_key(key) && self.strong.may_delete(key, *revision);
                if self.copy.revisions.get(key) < Some(revision) && !may_be_deleted {
                    self.report(world, &format!("caught up without revision {revision} of {key}"));
                }
            }
        }
        caught_up
    }

    fn apply(
        &mut self,
        world: &mut SimWorld,
        page: Result<ChangesPage, RequestError>,
    ) -> Option<bool> {
        let subject = format!("feed consumer {}", self.number);
        let page = page.inspect_err(|error| {
            world.recorder.log(format_args!("{subject}: {error}"));
            if error.code() == Some(ErrorCode::PositionLost) {
                world.stats.count("feed cursors refused");
                (self.cursor, self.copy) = Default::default();
            }
        });
        let ChangesPage { changes, cursor, caught_up } = page.ok()?;
        for change in changes {
            let name = change.sort_key.unwrap_or(change.key);
            let key = self
                .keys
                .iter()
                .find(|key| key.rsplit('/').next().is_some_and(|key| name == key))
                .expect("the consumer follows the key");
            let value = change.value;
            let deleted = change.deleted;
            let ids =
                Vec::from_iter(siblings(&value).iter().map(|it| ValueCodec::decode(&it.value)));
            world.recorder.log(format_args!("{subject}: {key} {ids:?}, deleted: {deleted}"));
            world.stats.count("feed changes");
            if let Err(older) = self.copy.apply(key, value, deleted) {
                self.report(world, &format!("went back to {older} of {key}"));
            }
        }
        self.cursor = Some(cursor);
        Some(caught_up)
    }

    /// Records the start of a read of each register, from enough owners to meet every majority.
    fn begin_reads(&self, world: &SharedWorld) -> Vec<Op> {
        let n = self.bucket.initial_n;
        let get = RegisterOperation::Get;
        let levels = Levels { n, need: n.div_ceil(2), owners: n.div_ceil(2), ..Levels::NONE };
        let begin = |key: &String| world.begin(self.number, key.as_bytes(), get, None, levels);
        self.keys.iter().filter(|_| self.bucket.kind == Kind::Register).map(begin).collect()
    }

    fn end_reads(&self, world: &SharedWorld, reads: Vec<Op>, caught_up: bool) {
        for (op, key) in reads.into_iter().zip(&self.keys) {
            let copied = self.copy.values.get(key).map_or_default(siblings).iter();
            let values = copied.map(|it| (ValueCodec::decode(&it.value), convert::dot(&it.dot)));
            let reply = if caught_up {
                RegisterReply::Found { values: values.collect(), context: false }
            } else {
                RegisterReply::NoResponse
            };
            world.end(op, reply);
        }
    }
}

/// A consumer's copy of its keys, and what it has left behind.
#[derive(Default)]
struct FeedCopy {
    values: BTreeMap<String, ReadValue>,
    replaced: BTreeSet<(String, Dot)>,
    /// The highest delivered revision of each strong key.
    revisions: BTreeMap<String, u64>,
}

impl FeedCopy {
    /// Stores a delivered state. The error names its part that is older than the copy.
    fn apply(&mut self, key: &str, value: ReadValue, deleted: bool) -> Result<(), String> {
        let dots = |value: &ReadValue| -> BTreeSet<_> {
            siblings(value).iter().map(|sibling| (key.to_owned(), sibling.dot.clone())).collect()
        };
        let before = self.values.remove(key).as_ref().map_or_default(dots);
        let now = dots(&value);
        let mut older = now.intersection(&self.replaced).next().map(|(_, dot)| dot.to_string());
        self.replaced.extend(&before - &now);
        // A collected key has revision 0.
        if let ReadValue::Strong { revision: revision @ 1.., .. } = value {
            let highest = self.revisions.entry(key.to_owned()).or_default();
            older = (revision < *highest).then(|| format!("revision {revision}"));
            *highest = revision.max(*highest);
        }
        self.values.extend((!deleted).then(|| (key.to_owned(), value)));
        older.map_or(Ok(()), Err)
    }
}

fn siblings(value: &ReadValue) -> &[Sibling] {
    if let ReadValue::Register(siblings) = value { siblings } else { &[] }
}

/// The part of the history that concerns the revisions of strong keys.
#[derive(Default)]
struct StrongHistory {
    events_seen: usize,
    keys: BTreeMap<Op, String>,
    /// The highest revision that a client has received for each key.
    latest: BTreeMap<String, u64>,
    /// The revision that the last read of each key returned, if it found a value.
    last_read: BTreeMap<String, Option<u64>>,
    /// The revision of each delete that may have been applied; the maximum if it is unknown.
    deletes: BTreeMap<Op, u64>,
}

impl StrongHistory {
    fn update(&mut self, events: &[HistoryEvent]) {
        for event in &events[std::mem::replace(&mut self.events_seen, events.len())..] {
            if let HistoryEvent::StrongEnd(end) = event
                && let StrongResult::Found { revision, value } = end.reply
            {
                self.last_read.insert(self.keys[&end.op].clone(), value.and(Some(revision)));
            }
            match event {
                HistoryEvent::StrongBegin(begin) => {
                    self.keys.insert(begin.op, begin.key.clone());
                    if let StrongOperation::Delete(_) = begin.operation {
                        self.deletes.insert(begin.op, u64::MAX);
                    }
                }
                HistoryEvent::StrongEnd(end) => match end.reply {
                    StrongResult::Done { revision, .. }
                    | StrongResult::Found { revision: revision @ 1.., .. } => {
                        let latest = self.latest.entry(self.keys[&end.op].clone()).or_default();
                        *latest = revision.max(*latest);
                        self.deletes.entry(end.op).and_modify(|known| *known = revision);
                    }
                    StrongResult::NotMet { .. } => drop(self.deletes.remove(&end.op)),
                    _ => {}
                },
                _ => {}
            }
        }
    }

    /// Returns true if the key may have been deleted at or after a revision.
    fn may_delete(&self, key: &str, revision: u64) -> bool {
        self.deletes.iter().any(|(op, at)| *at >= revision && self.keys[op] == key)
    }
}
