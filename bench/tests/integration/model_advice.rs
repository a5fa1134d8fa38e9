//! Tests of `bench/src/model/advice.rs`.

use atoll_bench::{
    QuorumCandidate, TuningOption, TuningTarget, TuningTargets, candidates, relaxations,
};
use atoll_ring::{ConsistencyLevel, Quorum, QuorumRequest};
use rand::{SeedableRng as _, rngs::SmallRng};

use crate::paper_latencies::{LatencySet, PublishedLatencies};

fn option(r: u8, w: u8) -> TuningOption {
    let may_fail = (3 - r).min(3 - w).min(w - 1);
    let (r, w) = (ConsistencyLevel::Count(r), ConsistencyLevel::Count(w));
    let request =
        QuorumRequest { r: Some(r), w: Some(w), sloppy: Some(false), ..Default::default() };
    let quorum = Quorum::new(&request, 3).unwrap();
    TuningOption { r, w, max_staleness: None, read: quorum, write: quorum, may_fail }
}

fn counts(candidate: &QuorumCandidate) -> (u8, u8) {
    (candidate.option.read.r(), candidate.option.write.w())
}

/// Uses the LinkedIn disk latencies. If no setting qualifies, checks the suggested relaxation.
#[test]
#[ignore = "slow"]
fn cheapest_setting_that_meets_all_targets_is_recommended() {
    let easy = TuningTargets {
        fresh: 0.99,
        within_ms: 1e3,
        read_p99_ms: 1e3,
        write_p99_ms: 1e3,
        survive: 0,
    };
    let check = |targets: TuningTargets,
                 best: Option<(u8, u8)>,
                 relaxed: &[(TuningTarget, (u8, u8))]| {
        let model = PublishedLatencies { set: LatencySet::LnkdDisk, n: 3 };
        let options: Vec<_> = (1..=3).flat_map(|r| (1..=3).map(move |w| option(r, w))).collect();
        let mut rng = SmallRng::seed_from_u64(1);
        let all = candidates(&model, &targets, &options, &mut rng);
        let recommended = all.iter().find(|candidate| candidate.unmet.is_empty());
        assert_eq!(recommended.map(counts), best, "{targets:?}: {all:?}");
        if best.is_none() {
            let all = relaxations(&all);
            let all: Vec<_> = all.iter().map(|(target, it)| (*target, counts(it))).collect();
            assert_eq!(all, relaxed, "{targets:?}");
        }
    };
    check(easy, Some((1, 1)), &[]);
    // With w = 1, one node failure can lose an acknowledged write.
    check(TuningTargets { survive: 1, ..easy }, Some((1, 2)), &[]);
    // Immediate freshness needs overlapping quorums, of which r = 1, w = 3 is the cheapest.
    check(TuningTargets { within_ms: 0.0, fresh: 1.0, ..easy }, Some((1, 3)), &[]);
    check(TuningTargets { within_ms: 0.0, fresh: 1.0, survive: 1, ..easy }, Some((2, 2)), &[]);
    check(
        TuningTargets { within_ms: 0.0, fresh: 1.0, write_p99_ms: 9.0, ..easy },
        Some((3, 1)),
        &[],
    );
    // Only a guarantee meets a target of 100 %, however long the reader waits.
    check(TuningTargets { fresh: 1.0, within_ms: 1e6, ..easy }, Some((1, 3)), &[]);
    // With three replicas, no setting tolerates two failures.
    check(TuningTargets { survive: 2, ..easy }, None, &[(TuningTarget::Survive, (1, 2))]);
}
