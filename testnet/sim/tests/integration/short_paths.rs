//! The short paths are no second truth: a history has the same answers with and without them, and leaves the same on every disk.
//!
//! Requests come in waves, one for each key at once, so that they share messages and no race decides an answer. Between waves nodes are
//! cut off or lose power. There are no hints and no anti-entropy: owners differ until a read repairs them.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_node::{HintLimits, short_paths};
use atoll_ring::NodeId;
use atoll_transport::rng::SeededRng;
use atoll_wire::{ErrorCode, Outcome};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::bucket;
use crate::cluster;

use bucket::{Bucket, Said, Shown, add, once, put, remove, shown};
use cluster::{Cluster, r, w};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const KINDS: [Kind; 4] = [Kind::Register, Kind::Lww, Kind::Set, Kind::Counter];
const KEYS_PER_KIND: usize = 8;
const WAVES: u32 = 60;

#[test]
fn a_history_is_the_same_with_and_without_short_paths() {
    for seed in 1..=6 {
        let (short, long) = (history(seed, true), history(seed, false));
        for (at, (short, long)) in short.seen.iter().zip(&long.seen).enumerate() {
            assert_eq!(short, long, "seed {seed}, observation {at}");
        }
        assert!(short.messages < long.messages, "the switch does nothing");
        let is_repair = |seen: &Seen| matches!(seen, Seen::Read { behind: 1.., .. });
        assert!(short.seen.iter().any(is_repair), "seed {seed}: owners never differed");
    }
}

struct History {
    seen: Vec<Seen>,
    messages: u64,
}

#[derive(Debug, PartialEq)]
enum Seen {
    Read { shown: Shown, behind: usize },
    Written,
    Failed(ErrorCode),
    OnDisk(Option<Shown>),
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn history(seed: u64, short: bool) -> History {
    short_paths::set(short);
    let mut chance = SeededRng::of_seed(seed);
    let no_hints = HintLimits { bytes_per_owner_max: 0, ..HintLimits::default() };
    let mut cluster = Cluster::start_with(3, no_hints).await;
    let buckets = join_all(KINDS.map(|kind| Bucket::create(&cluster, kind))).await;
    let mut keys = Vec::new();
    for bucket in &buckets {
        for number in 0..KEYS_PER_KIND {
            let (name, contexts) = (number.to_string(), vec![Bytes::new()]);
            keys.push(Key { bucket, name, chance: chance.split(), contexts });
        }
    }
    let mut seen = Vec::new();
    for wave in 0..WAVES {
        let node = chance.of(&NODES);
        cluster.heal();
        match chance.below(6) {
            0 | 1 => cluster.isolate(node),
            2 => {
                cluster.crash(node);
                cluster.boot(node).await;
            }
            _ => {}
        }
        cluster.settle().await;
        seen.extend(join_all(keys.iter_mut().map(|key| key.ask(wave))).await);
        tokio::time::sleep(Duration::from_secs(2)).await; // virtual time: all deadlines pass
        for key in &keys {
            let states = NODES.map(|node| key.bucket.state(&cluster, node, &key.name));
            seen.extend(states.map(|state| Seen::OnDisk(state.map(|it| Shown::of(&it.read(0))))));
        }
    }
    History { seen, messages: cluster.network.traffic().sent }
}

struct Key<'a> {
    bucket: &'a Bucket,
    name: String,
    chance: SeededRng,
    /// Of its last answers. A write takes any of them, so some leave siblings.
    contexts: Vec<Bytes>,
}

impl Key<'_> {
    async fn ask(&mut self, wave: u32) -> Seen {
        let (via, level) = (self.chance.of(&NODES), self.chance.of(&[1, 2, 2, 3]));
        let answer = if self.chance.happens(400) {
            self.bucket.find(via, &self.name, None, &r(level)).await.map(|found| {
                let replicas = found.receipt.replicas.iter();
                let behind = replicas.filter(|it| it.outcome == Outcome::Behind).count();
                (Seen::Read { shown: shown(&found), behind }, found.context)
            })
        } else {
            let (change, said) =
                (self.change(wave), Said::context(&self.chance.of(&self.contexts)));
            let stored = self.bucket.change(via, &self.name, &change, &said, &w(level)).await;
            stored.map(|stored| (Seen::Written, stored.context))
        };
        match answer {
            Ok((seen, context)) => {
                self.contexts.insert(0, context);
                self.contexts.truncate(2);
                seen
            }
            Err(failure) => Seen::Failed(failure.code),
        }
    }

    fn change(&mut self, wave: u32) -> Operation {
        let element = [self.chance.of(&["a", "b", "c"])];
        match (self.bucket.kind, self.chance.below(6)) {
            (_, 0) => Operation::Clear,
            (Kind::Set, 1 | 2) => remove(&element),
            (Kind::Set, _) => add(&element),
            (Kind::Counter, _) => once(wave.into()),
            _ => put(&wave.to_string()),
        }
    }
}
