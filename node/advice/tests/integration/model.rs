//! Tests of `bench/src/model.rs`.

use atoll_advice::{ClauseSetting, LatencyModel, ModelTrial, ReadStrategy, WarsLatencies, predict};
use atoll_ring::{ConsistencyLevel, NodeId, OwnerList, Quorum, QuorumRequest};
use rand::{RngExt, SeedableRng as _, rngs::SmallRng};

/// Returns the setting in which a read waits for `r` replicas of the model, and a write for `w`.
pub fn setting(model: &impl LatencyModel, r: u8, w: u8, strategy: ReadStrategy) -> ClauseSetting {
    let [r, w] = [r, w].map(|acks| Some(ConsistencyLevel::Count(acks)));
    let request = QuorumRequest { r, w, ..QuorumRequest::default() };
    let quorum = Quorum::new(&request, model.owners().count()).unwrap();
    ClauseSetting::new(model, &quorum, &quorum, None, strategy)
}

/// Returns this many owners in one datacenter.
pub fn local_owners(count: usize) -> OwnerList {
    OwnerList::new(&Vec::from_iter((1..).map(NodeId).take(count)))
}

/// Constant latencies, so that the results can be calculated by hand.
struct FixedLatencies(Vec<[f64; 4]>, f64);

impl LatencyModel for FixedLatencies {
    fn owners(&self) -> OwnerList {
        local_owners(self.0.len())
    }

    fn draw(&self, _: &mut impl RngExt, trial: &mut ModelTrial) {
        for (hops, [write, ack, read, response]) in trial.hops.iter_mut().zip(&self.0) {
            *hops = WarsLatencies { write: *write, ack: *ack, read: *read, response: *response };
        }
        trial.client_ms = [self.1; 2];
    }
}

/// Reads query the three replicas in the given order.
#[test]
fn fixed_latencies_give_the_hand_calculated_results() {
    let hops = vec![[8.0, 1.0, 5.0, 5.0], [2.0, 2.0, 1.0, 1.0], [40.0, 1.0, 4.0, 4.0]];
    let check = |r, w, strategy, client, [fresh, read, write]: [f64; 3]| {
        let model = FixedLatencies(hops.clone(), client);
        let setting = setting(&model, r, w, strategy);
        let mut rng = SmallRng::seed_from_u64(1);
        let expected = &predict(&model, std::slice::from_ref(&setting), 10, &mut rng)[0];
        let near = |actual: f64, exact: f64| (actual - exact).abs() <= exact * 0.005;
        assert!(near(expected.fresh.quantile(0.5), fresh), "{setting:?} {:?}", expected.fresh);
        assert!(near(expected.read.quantile(0.5), read), "{setting:?} {:?}", expected.read);
        assert!(near(expected.write.quantile(0.5), write), "{setting:?} {:?}", expected.write);
    };
    // The second replica responds first. It has the write at 2, before the commit at 4.
    check(1, 1, ReadStrategy::All, 0.0, [0.0, 2.0, 4.0]);
    // Only the first is queried. It has the write at 8, and the read arrives after 5: 8 - 5 - 4 <
    // 0.
    check(1, 1, ReadStrategy::Fewest, 0.0, [0.0, 10.0, 4.0]);
    // After 3 ms the second is queried too, and responds at 5.
    check(1, 1, ReadStrategy::Hedged(3.0), 0.0, [0.0, 5.0, 4.0]);
    check(1, 1, ReadStrategy::Hedged(10.0), 0.0, [0.0, 10.0, 4.0]);
    // The second and the third respond first.
    check(2, 3, ReadStrategy::All, 1.0, [0.0, 9.0, 42.0]);
    check(3, 2, ReadStrategy::All, 0.0, [0.0, 10.0, 9.0]);
    let late = FixedLatencies(vec![[30.0, 0.0, 1.0, 1.0], [1.0, 1.0, 9.0, 9.0]], 3.0);
    let setting = setting(&late, 1, 1, ReadStrategy::Fewest);
    let expected = &predict(&late, &[setting], 1, &mut SmallRng::seed_from_u64(1))[0];
    // 30 for the write to arrive, minus 1 for the read to arrive, 2 for the commit and 3 for the
    // client's round trip.
    assert_eq!(expected.fresh.share_up_to(23.8), 0.0);
    assert_eq!(expected.fresh.share_up_to(24.2), 1.0);
}
