//! Tests of `bench/src/model.rs`.

use atoll_bench::{Asks, Drawn, Legs, Setting, World, expect};
use rand::{Rng, SeedableRng as _, rngs::SmallRng};

/// Legs that are always the same, so that what comes out can be reckoned by hand.
struct Still(Vec<[f64; 4]>, f64);

impl World for Still {
    fn replicas(&self) -> usize {
        self.0.len()
    }

    fn draw(&self, _: &mut impl Rng, drawn: &mut Drawn) {
        for (legs, [write, ack, read, answer]) in drawn.legs.iter_mut().zip(&self.0) {
            *legs = Legs { write: *write, ack: *ack, read: *read, answer: *answer };
        }
        drawn.client_ms = self.1;
    }
}

/// Three replicas: one at hand, one near, one far away; reads ask them in that order.
#[test]
fn a_trial_by_hand() {
    let legs = vec![[8.0, 1.0, 5.0, 5.0], [2.0, 2.0, 1.0, 1.0], [40.0, 1.0, 4.0, 4.0]];
    let check = |r, w, asks, client, [fresh, read, write]: [f64; 3]| {
        let world = Still(legs.clone(), client);
        let setting = Setting { r, w, asks };
        let mut dice = SmallRng::seed_from_u64(1);
        let expected = &expect(&world, &[setting], 10, &mut dice)[0];
        let near = |found: f64, exact: f64| (found - exact).abs() <= exact * 0.005;
        assert!(near(expected.fresh.quantile(0.5), fresh), "{setting:?} {:?}", expected.fresh);
        assert!(near(expected.read.quantile(0.5), read), "{setting:?} {:?}", expected.read);
        assert!(near(expected.write.quantile(0.5), write), "{setting:?} {:?}", expected.write);
    };
    // the second answers first and has the write at 2, after the commit at 4 everybody finds it there
    check(1, 1, Asks::All, 0.0, [0.0, 2.0, 4.0]);
    // the first is asked alone: it has the write at 8, the read looks 5 after its beginning: 8 - 5 - 4 < 0
    check(1, 1, Asks::Fewest, 0.0, [0.0, 10.0, 4.0]);
    // after 3 the second is asked too and answers at 5
    check(1, 1, Asks::Hedged(3.0), 0.0, [0.0, 5.0, 4.0]);
    check(1, 1, Asks::Hedged(10.0), 0.0, [0.0, 10.0, 4.0]);
    // of all three the second and the third answer first
    check(2, 3, Asks::All, 1.0, [0.0, 9.0, 42.0]);
    check(3, 2, Asks::All, 0.0, [0.0, 10.0, 9.0]);
    let late = Still(vec![[30.0, 0.0, 1.0, 1.0], [1.0, 1.0, 9.0, 9.0]], 3.0);
    let setting = Setting { r: 1, w: 1, asks: Asks::Fewest };
    let expected = &expect(&late, &[setting], 1, &mut SmallRng::seed_from_u64(1))[0];
    // 30 until it is there, less 1 on the way to look, 2 until the commit, 3 to the client and back
    assert_eq!(expected.fresh.share_up_to(23.8), 0.0);
    assert_eq!(expected.fresh.share_up_to(24.2), 1.0);
}
