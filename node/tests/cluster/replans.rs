//! Repeated changes of a partition during one request. The request is planned at most four times,
//! and then fails with its effect so far.
//!
//! Each view is installed while the messages of the previous plan are in flight, so that all of
//! them are rejected:
//!
//! ```text
//!   ms    0        50       100       150       200   ...
//!   plan  1 ────── joint ─▶ 2 ─────── new ────▶ 3     ...
//! ```

use std::{collections::BTreeMap, time::Duration};

use atoll_ring::{Epoch, MembershipCommand, MembershipEntry, NodeId, Token, TopologyChange, View};
use atoll_wire::{ErrorCode, WriteEffect};
use tokio::time::Instant;

use crate::{
    cluster::{RequestOptions, blind, r, values, w},
    fencing::FencingFixture,
};

/// The delay of the coordinator's messages.
const LINK_DELAY: Duration = Duration::from_millis(100);

/// Long enough for more than the maximum number of plans.
const TIMEOUT_MS: u32 = 4000;

/// The maximum number of times a request is planned.
const MAX_PLANS: usize = 4;

/// Returns views in which the partition moves to the joining owner, back to the leaving one, and so
/// on.
fn successive_views(fixture: &FencingFixture, count: usize) -> Vec<View> {
    let FencingFixture { first, second, leaving, joining, .. } = fixture;
    let partition = fixture.new.partition(Token::for_key(&fixture.cluster.bucket().0, b"k"));
    let next = |view: &View, command| {
        let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
        view.apply(&entry).expect("the ring change is valid")
    };
    let mut views = vec![fixture.joint.clone(), fixture.new.clone()];
    for last in [leaving, joining] {
        let view = &views[views.len() - 1];
        let moves = BTreeMap::from([(partition, vec![*first, *second, *last])]);
        let base = view.epoch();
        let planned = next(
            view,
            MembershipCommand::Change { base, change: TopologyChange::Rebalance, moves },
        );
        let joint = next(&planned, MembershipCommand::Begin { partitions: vec![partition] });
        let finish = MembershipCommand::Finish { partitions: vec![(partition, joint.epoch())] };
        views.extend([joint.clone(), next(&joint, finish)]);
    }
    views.truncate(count);
    views
}

/// Installs the views on these nodes in sequence, each while a plan is in flight.
async fn install_views_in_sequence(fixture: &FencingFixture, nodes: &[NodeId], views: &[View]) {
    let start = Instant::now();
    for (number, view) in (0..).zip(views) {
        tokio::time::sleep_until(start + LINK_DELAY / 2 + number * LINK_DELAY).await;
        fixture.install_view(nodes, view).await;
    }
}

/// Returns the number of nodes that store the value.
fn holders(fixture: &FencingFixture) -> usize {
    fixture.all_nodes().into_iter().filter(|node| fixture.values_at(*node) == ["v"]).count()
}

/// After three changes the fourth plan succeeds. After a fourth change the write fails with "stale
/// view" and reports one durable replica, the coordinator, because the others rejected every plan.
/// In both cases the write has a single dot and eventually reaches every owner, because owners that
/// rejected the last plan get a hint. (Previously no hint was stored if all had rejected it before
/// the client's reply, leaving the write to anti-entropy.)
#[tokio::test(start_paused = true)]
async fn write_is_planned_at_most_four_times() {
    for count in [MAX_PLANS - 1, MAX_PLANS] {
        let fixture = FencingFixture::start().await;
        let first = fixture.first;
        for other in fixture.all_nodes() {
            fixture.cluster.network.set_delay(first, other, LINK_DELAY);
        }
        let views = successive_views(&fixture, count);
        let client = fixture.cluster.client();
        let options = RequestOptions { timeout_ms: TIMEOUT_MS, ..w(3) };
        let put =
            tokio::spawn(async move { client.put(first, "k", "v", &blind(), &options).await });
        install_views_in_sequence(&fixture, &fixture.all_nodes(), &views).await;
        let last = views.last().expect("not empty");
        match put.await.expect("the task completes") {
            Ok(stored) => {
                assert_eq!((count, stored.receipt.epoch), (MAX_PLANS - 1, last.epoch()));
            }
            Err(failure) => {
                assert_eq!((count, failure.code), (MAX_PLANS, ErrorCode::StaleView), "{failure}");
                assert_eq!((failure.effect, holders(&fixture)), (WriteEffect::Applied(1), 1));
                assert!(failure.detail.contains("after 4 attempts"), "{}", failure.detail);
                assert!(failure.receipt.is_some() && failure.retry_after_ms > 0);
            }
        }
        fixture.cluster.heal();
        tokio::time::sleep(Duration::from_secs(10)).await; // Owners that missed it receive a hint.
        let partition = last.partition(Token::for_key(&fixture.cluster.bucket().0, b"k"));
        for owner in last.owners(partition).all() {
            let stored_state = (fixture.values_at(owner), fixture.events_at(owner));
            assert_eq!(stored_state, (vec!["v".to_owned()], 1), "{owner} after {count} changes");
        }
    }
}

/// Every owner stores and acknowledges the write from the first plan on, but the coordinator gets a
/// new view just before each round of replies.
#[tokio::test(start_paused = true)]
async fn write_that_runs_out_of_plans_does_not_overstate_its_effect() {
    let mut fixture = FencingFixture::start().await;
    let first = fixture.first;
    for other in fixture.all_nodes() {
        fixture.cluster.network.set_delay(other, first, LINK_DELAY);
    }
    let views = successive_views(&fixture, MAX_PLANS);
    let client = fixture.cluster.client();
    let options = RequestOptions { timeout_ms: TIMEOUT_MS, ..w(3) };
    let put = tokio::spawn(async move { client.put(first, "k", "v", &blind(), &options).await });
    install_views_in_sequence(&fixture, &[first], &views).await;
    let failure =
        put.await.expect("the task completes").expect_err("the view changes during every plan");
    assert_eq!(failure.code, ErrorCode::StaleView, "{failure}");
    let WriteEffect::Applied(reported) = failure.effect else { panic!("{:?}", failure.effect) };
    assert!(reported > 1, "others have answered to the last plan");
    fixture.cluster.crash_all(&fixture.all_nodes());
    assert!(usize::from(reported) <= holders(&fixture), "{reported} of {}", holders(&fixture));
    assert!(fixture.all_nodes().into_iter().all(|node| fixture.events_at(node) <= 1));
}

/// A read that runs out of plans has no effect.
#[tokio::test(start_paused = true)]
async fn read_is_planned_at_most_four_times() {
    for count in [MAX_PLANS - 1, MAX_PLANS] {
        let fixture = FencingFixture::start().await;
        let first = fixture.first;
        fixture.cluster.put(first, "k", "v", &blind(), &w(3)).await.expect("all are up");
        for other in fixture.all_nodes() {
            fixture.cluster.network.set_delay(first, other, LINK_DELAY);
        }
        let views = successive_views(&fixture, count);
        let client = fixture.cluster.client();
        let options = RequestOptions { timeout_ms: TIMEOUT_MS, ..r(3) };
        let get = tokio::spawn(async move { client.get(first, "k", &options).await });
        install_views_in_sequence(&fixture, &fixture.all_nodes(), &views).await;
        match get.await.expect("the task completes") {
            Ok(found) => {
                let epoch = views.last().expect("not empty").epoch();
                assert_eq!((count, found.receipt.epoch), (MAX_PLANS - 1, epoch));
                assert_eq!(values(&found), ["v"]);
            }
            Err(failure) => {
                assert_eq!((count, failure.code), (MAX_PLANS, ErrorCode::StaleView), "{failure}");
                assert_eq!(failure.effect, WriteEffect::NotApplied);
                assert!(failure.detail.contains("after 4 attempts"), "{}", failure.detail);
            }
        }
    }
}
