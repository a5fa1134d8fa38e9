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
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    ops::Range,
    time::Duration,
};

use atoll_antientropy::{Dot, Kind, ReadValue, Sibling};
use atoll_check::{
    HistoryEvent, Levels, Op, RegisterOperation, RegisterReply, convert,
    history::strong::{StrongOperation, StrongResult},
};
use atoll_node::storage::{Keyspace, Store as _};
use atoll_ring::{Epoch, NodeId};
use atoll_transport::rng::SeededRng;
use atoll_wire::{
    BucketId, Channel, Envelope, ErrorCode, Reply, Request, Role,
    feed::{FeedRequest, FeedRow},
};
use bytes::Bytes;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    cluster::{RowContent, decode_row},
    kinds::key_kind,
    run::QUEUE_KEYS,
    session::FIRST_CLIENT_ID,
    world::{SimWorld, decode_value},
};

/// The number of consumers.
pub const CLIENTS: u32 = 6;

/// The retentions of a run, in milliseconds.
pub const RETENTIONS_MS: [u64; 3] = [2000, 8000, 600_000];

/// The number of pages within which a consumer must catch up with a converged cluster.
const FINAL_PAGES_MAX: usize = 200;

/// Creates the consumers with these client numbers. All keys must have been registered.
pub fn consumers(world: &SimWorld, seed: u64, numbers: Range<u32>) -> Vec<FeedConsumer> {
    let mut rng = SeededRng::from_seed(SeededRng::from_seed(seed ^ 0xfeed).next_u64());
    let all: Vec<String> = world.all_keys().cloned().collect();
    let create = |(index, number)| {
        let key = match (index, world.strong_keys.first()) {
            (0..=2, _) => rng.choose(&QUEUE_KEYS).to_owned(),
            (3, Some(strong)) => strong.clone(),
            _ => rng.choose(&all),
        };
        let (bucket, only) =
            (world.cluster.bucket(&key), (index == 0 && !world.cluster.has_rows).then_some(key));
        let mut keys = all.clone();
        keys.retain(|key| world.cluster.bucket(key) == bucket);
        keys.retain(|key| only.as_ref().is_none_or(|only| only == key));
        FeedConsumer {
            number,
            bucket,
            keys,
            request: FeedRequest { key: only.map(Bytes::from), ..FeedRequest::default() },
            copy: FeedCopy::default(),
            strong: StrongHistory::default(),
            rng: rng.split(),
        }
    };
    numbers.enumerate().map(create).collect()
}

/// A client that follows a feed.
pub struct FeedConsumer {
    number: u32,
    bucket: BucketId,
    /// The names of the keys that it follows, as in the history.
    keys: Vec<String>,
    request: FeedRequest,
    copy: FeedCopy,
    strong: StrongHistory,
    rng: SeededRng,
}

impl FeedConsumer {
    /// Reads pages until the faults end.
    pub async fn run(&mut self, world: &RefCell<SimWorld>) {
        let longest_ms = self.rng.choose(&[300, 300, 8000, 40_000]);
        while !world.borrow().is_finished {
            self.request.limit = self.rng.choose(&[1, 3, 100, 100]);
            self.request.wait_ms = self.rng.choose(&[0, 0, 1000]);
            self.page(world).await;
            let pause_ms =
                if self.rng.happens(50) { longest_ms } else { self.rng.choose(&[5, 300]) };
            let until = Instant::now() + Duration::from_millis(self.rng.between(1, pause_ms));
            while Instant::now() < until && !world.borrow().is_finished {
                sleep((until - Instant::now()).min(Duration::from_secs(1))).await;
            }
        }
    }

    /// Catches up with the converged cluster, and compares the copy with its records.
    pub async fn finish(&mut self, world: &RefCell<SimWorld>) {
        (self.request.limit, self.request.wait_ms) = (3, 0);
        for _ in 0..FINAL_PAGES_MAX {
            if self.page(world).await {
                return self.compare_with_records(&mut world.borrow_mut());
            }
            sleep(Duration::from_millis(20)).await;
        }
        self.report(&mut world.borrow_mut(), "never caught up");
    }

    fn compare_with_records(&self, world: &mut SimWorld) {
        for key in &self.keys {
            // A strong record may still hold the intent of a committed transaction, so the final
            // read stands in for it.
            if let Some(read) = self.strong.last_read.get(key) {
                let copied = self.copy.values.get(key).and(self.copy.revisions.get(key));
                if copied != read.as_ref() {
                    self.report(world, &format!("ends at {copied:?} for {key}, not at {read:?}"));
                }
                continue;
            }
            let (row, owner) = (world.cluster.row(key), world.cluster.owners(key)[0]);
            let record = world.cluster.machine(owner).store.get(Keyspace::Data, &row);
            let record = record.expect("in-memory store cannot fail");
            let stored = match record.map(|value| decode_row(Keyspace::Data, &row, &value).1) {
                Some(RowContent::State(state)) if state.has_value(0) => Some(state.read(0)),
                _ => None,
            };
            let copied = self.copy.values.get(key);
            if copied != stored.as_ref() {
                self.report(world, &format!("ends with {copied:?} for {key}, not {stored:?}"));
            }
        }
    }

    fn report(&self, world: &mut SimWorld, text: &str) {
        world.report_violation(format!("feed consumer {} {text}", self.number));
    }

    /// Requests and applies one page. Returns true if it has caught up.
    async fn page(&mut self, world: &RefCell<SimWorld>) -> bool {
        let timeout_ms = self.request.wait_ms + self.rng.choose(&[400, 2000]);
        let (via, reads, call) = {
            let world = &mut *world.borrow_mut();
            self.strong.update(world.recorder.events());
            let envelope = Envelope {
                epoch: Epoch(0),
                remaining_ms: timeout_ms,
                operation: world.next_op().into(),
                bucket: self.bucket,
                trace: false,
                role: Role::Client,
                may_release: false,
            };
            let via = self.rng.choose(&world.cluster.nodes());
            let port = world.cluster.network.port(NodeId(FIRST_CLIENT_ID + self.number));
            let call = port.call(via, Channel::Bulk, envelope, Request::Feed(self.request.clone()));
            (via, self.begin_reads(world), call)
        };
        let acknowledged = self.strong.latest.clone();
        let response = timeout(Duration::from_millis(u64::from(timeout_ms) + 500), call).await;
        let world = &mut *world.borrow_mut();
        let caught_up = match response {
            Ok(Ok((_, reply))) => self.apply(world, via, reply),
            Ok(Err(_)) | Err(_) => false,
        };
        self.end_reads(world, reads, caught_up);
        if caught_up {
            world.stats.feed_caught_up += 1;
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

    fn apply(&mut self, world: &mut SimWorld, via: NodeId, reply: Reply) -> bool {
        let subject = format!("feed consumer {} via {via}", self.number);
        let page = match reply {
            Reply::Feed(page) => page,
            Reply::Failed(failure) => {
                world.recorder.log(format_args!("{subject}: {failure}"));
                if failure.code == ErrorCode::PositionLost {
                    world.stats.feed_expired += 1;
                    (self.request.cursor, self.copy) = Default::default();
                }
                return false;
            }
            other => panic!("unexpected reply to a feed request: {other:?}"),
        };
        for row in FeedRow::decode_all(&page.rows).expect("valid rows") {
            let is_named = |key: &&String| world.cluster.locate(key).1 == row.key;
            let key = self.keys.iter().find(is_named).expect("the consumer follows the key");
            let value = ReadValue::decode(&row.reading).expect("valid read value");
            let ids: Vec<_> = siblings(&value).iter().map(|it| decode_value(&it.value)).collect();
            world.recorder.log(format_args!("{subject}: {key} {ids:?}, deleted: {}", row.deleted));
            world.stats.feed_changes += 1;
            if let Err(older) = self.copy.apply(key, value, row.deleted) {
                self.report(world, &format!("went back to {older} of {key}"));
            }
        }
        self.request.cursor = page.cursor;
        page.caught_up
    }

    /// Records the start of a read of each register, from enough owners to meet every majority.
    fn begin_reads(&self, world: &mut SimWorld) -> Vec<(Op, String)> {
        let begin = |key: &String| {
            let (op, n) = (world.next_op(), world.cluster.replicas(key));
            let (need, owners) = (n.div_ceil(2), n.div_ceil(2));
            let (named, max_staleness_ms) = (None, None);
            world.recorder.event(HistoryEvent::Begin {
                op,
                at_us: world.recorder.now_us(),
                session: self.number,
                key: key.clone(),
                operation: RegisterOperation::Get,
                context_from: None,
                levels: Levels {
                    n,
                    need,
                    owners,
                    durable: 0,
                    blocking: false,
                    named,
                    max_staleness_ms,
                },
            });
            (op, key.clone())
        };
        self.keys.iter().filter(|key| key_kind(key) == Kind::Register).map(begin).collect()
    }

    fn end_reads(&self, world: &mut SimWorld, reads: Vec<(Op, String)>, caught_up: bool) {
        for (op, key) in reads {
            let copied = self.copy.values.get(&key).map(siblings).unwrap_or_default();
            let values = copied.iter().map(|it| (decode_value(&it.value), convert::dot(&it.dot)));
            let reply = match caught_up {
                true => RegisterReply::Found { values: values.collect(), context: false },
                false => RegisterReply::NoResponse,
            };
            world.recorder.event(HistoryEvent::End { op, at_us: world.recorder.now_us(), reply });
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
        let dots = |value: &ReadValue| -> BTreeSet<(String, Dot)> {
            siblings(value).iter().map(|sibling| (key.to_owned(), sibling.dot.clone())).collect()
        };
        let before = self.values.remove(key).as_ref().map(dots).unwrap_or_default();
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
