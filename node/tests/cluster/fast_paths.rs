//! Tests that the fast paths (fast paths) change neither the responses nor the contents of any
//! disk.
//!
//! Requests are sent in waves of one per key, so that they share messages and no race affects a
//! response. Between waves, nodes are isolated or lose power. Hints and anti-entropy are disabled,
//! so owners differ until a read repairs them.

use std::time::Duration;

use atoll_antientropy::{Kind, Operation};
use atoll_node::{HintLimits, fast_paths};
use atoll_ring::NodeId;
use atoll_transport::rng::SeededRng;
use atoll_wire::{ErrorCode, ReplicaOutcome};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::bucket;
use crate::cluster;

use bucket::{TestBucket, VisibleValue, WriteParams, add, once, put, remove, visible_value};
use cluster::{TestCluster, r, w};

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const KINDS: [Kind; 4] = [Kind::Register, Kind::Lww, Kind::Set, Kind::Counter];
const KEYS_PER_KIND: usize = 8;
const WAVES: u32 = 60;

#[test]
fn history_is_identical_with_and_without_fast_paths() {
    for seed in 1..=6 {
        let (short, long) = (history(seed, true), history(seed, false));
        for (at, (short, long)) in short.observations.iter().zip(&long.observations).enumerate() {
            assert_eq!(short, long, "seed {seed}, observation {at}");
        }
        assert!(short.messages < long.messages, "fast paths did not reduce the message count");
        let is_repair = |observation: &FastPathObservation| {
            matches!(observation, FastPathObservation::Read { behind: 1.., .. })
        };
        assert!(short.observations.iter().any(is_repair), "seed {seed}: owners never differed");
    }
}

struct ObservedRun {
    observations: Vec<FastPathObservation>,
    messages: u64,
}

#[derive(Debug, PartialEq)]
enum FastPathObservation {
    Read { value: VisibleValue, behind: usize },
    Written,
    Failed(ErrorCode),
    OnDisk(Option<VisibleValue>),
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn history(seed: u64, short: bool) -> ObservedRun {
    fast_paths::set(short);
    let mut rng = SeededRng::from_seed(seed);
    let no_hints = HintLimits { bytes_per_owner_max: 0, ..HintLimits::default() };
    let mut cluster = TestCluster::start_with(3, no_hints).await;
    let buckets = join_all(KINDS.map(|kind| TestBucket::create(&cluster, kind))).await;
    let mut keys = Vec::new();
    for bucket in &buckets {
        for number in 0..KEYS_PER_KIND {
            let (name, contexts) = (number.to_string(), vec![Bytes::new()]);
            keys.push(KeyDriver { bucket, name, rng: rng.split(), contexts });
        }
    }
    let mut observations = Vec::new();
    for wave in 0..WAVES {
        let node = rng.choose(&NODES);
        cluster.heal();
        match rng.below(6) {
            0 | 1 => cluster.isolate(node),
            2 => {
                cluster.crash(node);
                cluster.boot(node).await;
            }
            _ => {}
        }
        cluster.settle().await;
        observations.extend(join_all(keys.iter_mut().map(|key| key.send_request(wave))).await);
        tokio::time::sleep(Duration::from_secs(2)).await; // virtual time: all deadlines pass
        for key in &keys {
            let states = NODES.map(|node| key.bucket.state(&cluster, node, &key.name));
            observations.extend(states.map(|state| {
                FastPathObservation::OnDisk(
                    state.map(|state| VisibleValue::from_read_value(&state.read(0))),
                )
            }));
        }
    }
    ObservedRun { observations, messages: cluster.network.traffic().sent }
}

struct KeyDriver<'a> {
    bucket: &'a TestBucket,
    name: String,
    rng: SeededRng,
    /// The contexts of the latest responses. A write uses a random one, so some writes create
    /// siblings.
    contexts: Vec<Bytes>,
}

impl KeyDriver<'_> {
    async fn send_request(&mut self, wave: u32) -> FastPathObservation {
        let (via, level) = (self.rng.choose(&NODES), self.rng.choose(&[1, 2, 2, 3]));
        let response = if self.rng.happens(400) {
            self.bucket.get(via, &self.name, None, &r(level)).await.map(|found| {
                let replicas = found.receipt.replicas.iter();
                let behind =
                    replicas.filter(|replica| replica.outcome == ReplicaOutcome::Behind).count();
                (FastPathObservation::Read { value: visible_value(&found), behind }, found.context)
            })
        } else {
            let (change, request_context) =
                (self.change(wave), WriteParams::context(&self.rng.choose(&self.contexts)));
            let stored =
                self.bucket.change(via, &self.name, &change, &request_context, &w(level)).await;
            stored.map(|stored| (FastPathObservation::Written, stored.context))
        };
        match response {
            Ok((observation, context)) => {
                self.contexts.insert(0, context);
                self.contexts.truncate(2);
                observation
            }
            Err(failure) => FastPathObservation::Failed(failure.code),
        }
    }

    fn change(&mut self, wave: u32) -> Operation {
        let element = [self.rng.choose(&["a", "b", "c"])];
        match (self.bucket.kind, self.rng.below(6)) {
            (_, 0) => Operation::Clear,
            (Kind::Set, 1 | 2) => remove(&element),
            (Kind::Set, _) => add(&element),
            (Kind::Counter, _) => once(wave.into()),
            _ => put(&wave.to_string()),
        }
    }
}
