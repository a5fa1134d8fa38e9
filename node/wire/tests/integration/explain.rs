//! Tests of `node/wire/src/explain.rs`.

use std::time::Duration;

use atoll_ring::{ConsistencyLevel, Quorum, QuorumRequest};
use atoll_wire::{ExplainReply, LatencySamples, ReplicaHealth, ReplicaInfo};

/// A down node serves neither reads nor writes. A recovering node serves only writes.
#[test]
fn recovering_replica_reduces_only_read_tolerance() {
    let check = |health: ReplicaHealth, read, write| {
        let mut plan = explain_reply(&QuorumRequest::default(), &[None; 3], &[]);
        plan.quorum =
            Quorum::new(&QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() }, 3)
                .expect("a quorum");
        plan.replicas[1].health = health.clone();
        let tolerance = plan.tolerance();
        assert_eq!((tolerance.read, tolerance.write), (read, write), "{health:?}");
    };
    check(ReplicaHealth::Up, Some(1), Some(1));
    check(ReplicaHealth::Silent, Some(1), Some(1));
    check(ReplicaHealth::Recovering, Some(0), Some(1));
    check(ReplicaHealth::Down("gone".into()), Some(0), Some(0));
}

fn explain_reply(request: &QuorumRequest, times: &[Option<u32>], down: &[u32]) -> ExplainReply {
    let replicas = (1..).zip(times).map(|(node, time)| {
        let hop = |scale: u32| {
            // One sample in four is ten times as slow.
            let micros =
                |time| (0..100).map(|it| time * scale * if it < 25 { 10 } else { 1 }).collect();
            LatencySamples::new(time.map(micros).unwrap_or_default(), Duration::from_secs(2))
        };
        let health = match down.contains(&node) {
            true => ReplicaHealth::Down("gone".into()),
            false => ReplicaHealth::Up,
        };
        ReplicaInfo {
            node,
            zone: "z".into(),
            health,
            round_trip_micros: 0,
            fetch: hop(1),
            written: hop(2),
            durable: hop(20),
        }
    });
    ExplainReply {
        node: 1,
        token: 0,
        partition: 0,
        changed_in: 1,
        quorum: Quorum::new(request, 3).expect("a quorum"),
        max_staleness_ms: None,
        datacenters: Default::default(),
        repair: Default::default(),
        bucket_n: 3,
        owners: vec![1, 2, 3],
        joining: None,
        fallbacks: Vec::new(),
        replicas: replicas.collect(),
    }
}

/// The estimate is the latency of the r-th (or w-th) fastest reachable owner. Unmeasured owners are
/// excluded.
#[test]
fn estimate_is_latency_of_slowest_required_response() {
    let check = |settings: QuorumRequest, times: &[Option<u32>], down: &[u32], read, write| {
        let plan = explain_reply(&settings, times, down);
        assert_eq!(
            plan.expected_read().map(|estimate| (estimate.p50_micros, estimate.p99_micros)),
            read
        );
        assert_eq!(
            plan.expected_write().map(|estimate| (estimate.p50_micros, estimate.p99_micros)),
            write
        );
    };
    let plain = QuorumRequest::default();
    let times = [Some(1), Some(30), Some(7)];
    check(plain, &times, &[], Some((7, 70)), Some((140, 1400)));
    check(plain, &times, &[3], Some((30, 300)), Some((600, 6000)));
    check(plain, &times, &[2, 3], None, None);
    check(plain, &[Some(1), None, None], &[], None, None);
    check(plain, &[Some(1), None, Some(7)], &[], Some((7, 70)), Some((140, 1400)));
    let fast = QuorumRequest { dw: Some(ConsistencyLevel::Count(0)), ..plain };
    check(fast, &times, &[], Some((7, 70)), Some((14, 140)));
    let one = QuorumRequest { dw: Some(ConsistencyLevel::Count(1)), ..plain };
    check(one, &times, &[], Some((7, 70)), Some((22, 220)));
    let all =
        QuorumRequest { r: Some(ConsistencyLevel::All), w: Some(ConsistencyLevel::All), ..plain };
    check(all, &times, &[], Some((30, 300)), Some((600, 6000)));
}
