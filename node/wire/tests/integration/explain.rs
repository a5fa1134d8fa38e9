//! Tests of `node/wire/src/explain.rs`.

use atoll_ring::{Level, Quorum, QuorumRequest};
use atoll_wire::{Explained, Health, Measured, Replica};

/// What is down takes nothing and tells nothing; what is in doubt takes, and tells nothing.
#[test]
fn doubt_counts_against_reads_alone() {
    let check = |health: Health, read, write| {
        let mut found = explained(&QuorumRequest::default(), &[None; 3], &[]);
        found.quorum =
            Quorum::new(&QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() }, 3)
                .expect("a quorum");
        found.places[1].health = health.clone();
        let tolerance = found.tolerance();
        assert_eq!((tolerance.read, tolerance.write), (read, write), "{health:?}");
    };
    check(Health::Up, Some(1), Some(1));
    check(Health::Silent, Some(1), Some(1));
    check(Health::InDoubt, Some(0), Some(1));
    check(Health::Down("gone".into()), Some(0), Some(0));
}

fn explained(request: &QuorumRequest, times: &[Option<u32>], down: &[u32]) -> Explained {
    let places = (1..).zip(times).map(|(node, time)| {
        let leg = |scale: u32| {
            let measured = |time| Measured {
                p50_micros: time * scale,
                p99_micros: time * scale * 10,
                samples: 100,
            };
            time.map(measured)
        };
        let health = match down.contains(&node) {
            true => Health::Down("gone".into()),
            false => Health::Up,
        };
        Replica {
            node,
            zone: "z".into(),
            health,
            round_trip_micros: 0,
            fetch: leg(1),
            written: leg(2),
            durable: leg(20),
        }
    });
    Explained {
        node: 1,
        token: 0,
        partition: 0,
        changed_in: 1,
        quorum: Quorum::new(request, 3).expect("a quorum"),
        bucket_n: 3,
        owners: vec![1, 2, 3],
        joining: None,
        fallbacks: Vec::new(),
        places: places.collect(),
    }
}

/// The r-th (w-th) fastest owner that can be reached decides; of owners that were never measured nothing is said.
#[test]
fn the_slowest_answer_that_is_needed_decides() {
    let check = |with: QuorumRequest, times: &[Option<u32>], down: &[u32], read, write| {
        let found = explained(&with, times, down);
        assert_eq!(found.expected_read().map(|it| (it.p50_micros, it.p99_micros)), read);
        assert_eq!(found.expected_write().map(|it| (it.p50_micros, it.p99_micros)), write);
    };
    let plain = QuorumRequest::default();
    let times = [Some(1), Some(30), Some(7)];
    check(plain, &times, &[], Some((7, 70)), Some((140, 1400)));
    check(plain, &times, &[3], Some((30, 300)), Some((600, 6000)));
    check(plain, &times, &[2, 3], None, None);
    check(plain, &[Some(1), None, None], &[], None, None);
    check(plain, &[Some(1), None, Some(7)], &[], Some((7, 70)), Some((140, 1400)));
    let fast = QuorumRequest { dw: Some(Level::Count(0)), ..plain };
    check(fast, &times, &[], Some((7, 70)), Some((14, 140)));
    let one = QuorumRequest { dw: Some(Level::Count(1)), ..plain };
    check(one, &times, &[], Some((7, 70)), Some((22, 220)));
    let all = QuorumRequest { r: Some(Level::All), w: Some(Level::All), ..plain };
    check(all, &times, &[], Some((30, 300)), Some((600, 6000)));
}
