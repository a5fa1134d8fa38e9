//! Tests of `bench/src/model/advice.rs`.

use atoll_bench::{Published, Set, Wish, Wishes, candidates, loosened};
use rand::{SeedableRng as _, rngs::SmallRng};

/// Which r and w are found among LinkedIn's disks, and what stands in the way if none is: by the published table.
#[test]
fn the_cheapest_that_meets_all_wishes() {
    let easy =
        Wishes { fresh: 0.99, within_ms: 1e3, read_p99_ms: 1e3, write_p99_ms: 1e3, survive: 0 };
    let check = |wishes: Wishes, best: Option<(u8, u8)>, instead: &[(Wish, (u8, u8))]| {
        let world = Published { set: Set::LnkdDisk, n: 3 };
        let may_fail = |r: u8, w: u8| Some((3 - r).min(3 - w).min(w - 1));
        let mut dice = SmallRng::seed_from_u64(1);
        let all = candidates(&world, &wishes, may_fail, &mut dice);
        let found = all.iter().find(|candidate| candidate.unmet.is_empty());
        assert_eq!(found.map(|it| (it.r, it.w)), best, "{wishes:?}: {all:?}");
        if best.is_none() {
            let all = loosened(&all);
            let all: Vec<_> = all.iter().map(|(wish, it)| (*wish, (it.r, it.w))).collect();
            assert_eq!(all, instead, "{wishes:?}");
        }
    };
    check(easy, Some((1, 1)), &[]);
    // with w = 1 an acknowledged write dies with its node
    check(Wishes { survive: 1, ..easy }, Some((1, 2)), &[]);
    // at once: only if reads and writes meet; r = 1 with w = 3 asks least
    check(Wishes { within_ms: 0.0, fresh: 1.0, ..easy }, Some((1, 3)), &[]);
    check(Wishes { within_ms: 0.0, fresh: 1.0, survive: 1, ..easy }, Some((2, 2)), &[]);
    check(Wishes { within_ms: 0.0, fresh: 1.0, write_p99_ms: 9.0, ..easy }, Some((3, 1)), &[]);
    // no two failures are survived by three copies that must be written twice
    check(Wishes { survive: 2, ..easy }, None, &[(Wish::Survive, (1, 2))]);
}
