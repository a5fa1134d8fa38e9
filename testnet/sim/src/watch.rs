//! Clients that watch a strong key, and their checker.
//!
//! A watch may lag, so its responses are not linearizable reads and are not recorded in the
//! history. It guarantees that revisions increase, that the key really had each delivered state,
//! and that the final state is delivered.

use std::{cell::RefCell, collections::BTreeMap, convert::Infallible, ops::Range, time::Duration};

use atoll_antientropy::ReadValue;
use atoll_check::{
    FailureEffect, HistoryEvent, Op,
    history::strong::{StrongOperation, StrongResult},
};
use atoll_client::{Client, Options};
use atoll_ring::NodeId;
use atoll_transport::rng::SeededRng;
use atoll_wire::{GetRequest, Reply, Request};
use atoll_workload::{Environment as _, decode_strong};
use tokio::time::{Instant, sleep};

use crate::{
    clients::{self, client_address, send_raw},
    world::{SharedWorld, SimWorld},
};

/// The number of watchers in a run.
pub const CLIENTS: u32 = 2;

/// Only one key is watched, because reads repair it and would hide anti-entropy bugs on other keys.
const KEY: &str = "strong/a";

/// The long-poll duration of a watch request.
const WAIT: Duration = Duration::from_secs(10);

/// The tolerance around `WAIT` for a response that reports no change.
const SLACK: Duration = Duration::from_millis(500);

/// The pause after an error.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The time allowed for the final state to arrive after convergence: one lost request and a retry.
const FINAL_STATE_TIMEOUT: Duration = Duration::from_secs(14);

/// A revision and its value.
type WatchedState = (u64, Option<i64>);

/// Runs the watchers, numbered from `first`, until `scenario` ends, then checks what they received.
pub async fn run_during(
    scenario: impl Future<Output = ()>,
    world: &SharedWorld,
    mut rng: SeededRng,
    first: u32,
) {
    let client = clients::connect(world, first, rng.split()).await;
    let watchers =
        [first, first + 1].map(|number| Watcher { number, delivered: RefCell::default() });
    let checking = async {
        scenario.await;
        let mut history = WatchedKeyHistory::from_events(world.borrow().recorder.events());
        let until = Instant::now() + FINAL_STATE_TIMEOUT;
        while watchers.iter().any(|watcher| !history.ends_at(watcher.state()))
            && Instant::now() < until
        {
            sleep(RETRY_DELAY).await;
        }
        // The key may have been collected after the final reads.
        if watchers.iter().any(|watcher| !history.ends_at(watcher.state())) {
            let key = world.cluster().locate(KEY).1;
            let read = client.read(&key, &Options::in_bucket("strong")).await;
            history.ends_collected = read.is_ok_and(|read| decode_strong(&read.value).0 == 0);
        }
        watchers.iter().for_each(|watcher| watcher.check(&mut world.borrow_mut(), &history));
    };
    tokio::select! { biased;
        () = checking => {}
        _ = watchers[0].watch(world, &client) => {}
        _ = watchers[1].poll(world, rng) => {}
    }
}

struct Watcher {
    number: u32,
    delivered: RefCell<Vec<WatchedState>>,
}

impl Watcher {
    /// Watches with the client library.
    async fn watch(&self, world: &SharedWorld, client: &Client) -> Infallible {
        let key = world.cluster().locate(KEY).1;
        let mut watch = client.watch(&key, Some(0), &Options::in_bucket("strong"));
        loop {
            if let Ok(reply) = watch.next().await {
                self.deliver(&mut world.borrow_mut(), decode_strong(&reply.value));
            }
        }
    }

    /// Watches through one node until a request fails, then picks another. It sends its own
    /// requests, because the client library hides a response that comes early and has no change.
    async fn poll(&self, world: &SharedWorld, mut rng: SeededRng) -> Infallible {
        loop {
            let via = rng.choose(&world.nodes());
            let mut requested_at = Instant::now();
            while let Some(state) = self.poll_newer(world, via).await {
                let world = &mut world.borrow_mut();
                let (last, _) = self.state();
                if state.0 > last || (state.0 == 0 && last > 0) {
                    self.deliver(world, state);
                } else if requested_at.elapsed() < WAIT - SLACK {
                    world.report_violation(format!(
                        "{via} woke a watcher of {KEY} with {state:?} after revision {last}"
                    ));
                    break;
                }
                requested_at = Instant::now();
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn poll_newer(&self, world: &SharedWorld, via: NodeId) -> Option<WatchedState> {
        let get = |key| {
            let newer_than = Some(self.state().0);
            Request::Get(GetRequest { key, newer_than, ..GetRequest::default() })
        };
        let reply = send_raw(world, (client_address(self.number), via), KEY, WAIT, get).await;
        let Reply::Found(found) = reply? else { return None };
        Some(decode_strong(&ReadValue::decode(&found.reading).expect("valid read value")))
    }

    fn deliver(&self, world: &mut SimWorld, state: WatchedState) {
        world.recorder.log(format_args!("watcher {} receives {state:?}", self.number));
        world.stats.count("watch updates");
        self.delivered.borrow_mut().push(state);
    }

    fn state(&self) -> WatchedState {
        self.delivered.borrow().last().copied().unwrap_or_default()
    }

    fn check(&self, world: &mut SimWorld, history: &WatchedKeyHistory) {
        if let Some(state) = self.delivered.borrow().iter().find(|state| !history.allows(**state)) {
            world.report_violation(format!("a watcher received {state:?}, which {KEY} never had"));
        }
        let state = self.state();
        let last = history.last_revision();
        let mut revisions = Vec::from_iter(self.delivered.borrow().iter().map(|state| state.0));
        revisions.retain(|revision| *revision > 0);
        if !revisions.is_sorted_by(|earlier, later| earlier < later) {
            world.report_violation(format!("a watcher of {KEY} received revisions {revisions:?}"));
        }
        if !history.ends_at(state) {
            world.report_violation(format!(
                "a watcher of {KEY} ended at {state:?}, but the key is at revision {last}"
            ));
        }
    }
}

/// The states of the watched key, as observed by the other clients.
#[derive(Default)]
struct WatchedKeyHistory {
    states: BTreeMap<u64, Option<i64>>,
    /// Revisions that a write skipped.
    gaps: Vec<Range<u64>>,
    /// The values of changes whose outcome is unknown.
    possible: Vec<Option<i64>>,
    /// True if the latest read found no value, so that the key may be collected.
    ends_deleted: bool,
    /// True if the latest read found that it was.
    ends_collected: bool,
}

impl WatchedKeyHistory {
    fn from_events(events: &[HistoryEvent]) -> WatchedKeyHistory {
        let mut history = WatchedKeyHistory::default();
        let mut pending = BTreeMap::new();
        for event in events {
            if let HistoryEvent::StrongBegin(invocation) = event
                && invocation.key == KEY
            {
                pending.insert(invocation.op, invocation.operation);
            } else if let HistoryEvent::StrongEnd(completion) = event
                && let Some(strong_op) = pending.remove(&completion.op)
            {
                history.add(completion.op, strong_op, &completion.reply);
            }
        }
        history
    }

    fn add(&mut self, op: Op, strong_op: StrongOperation, response: &StrongResult) {
        let written = matches!(strong_op, StrongOperation::Put(_)).then_some(op.cast_signed());
        match *response {
            StrongResult::Found { revision, value } => {
                self.states.insert(revision, value);
                self.ends_deleted = value.is_none();
                self.ends_collected = revision == 0;
            }
            StrongResult::Done { revision, before, .. } => {
                self.states.insert(revision, written);
                self.gaps.extend((before > 0).then_some(before + 1..revision));
            }
            StrongResult::NoResponse
            | StrongResult::Failed { effect: FailureEffect::Unknown, .. }
                if matches!(strong_op, StrongOperation::Put(_) | StrongOperation::Delete(_)) =>
            {
                self.possible.push(written)
            }
            StrongResult::NoResponse
            | StrongResult::Failed { .. }
            | StrongResult::Met { .. }
            | StrongResult::NotMet { .. }
            | StrongResult::Outdated => {}
        }
    }

    fn allows(&self, (revision, value): WatchedState) -> bool {
        match self.states.get(&revision) {
            None if revision == 0 => {
                self.states.values().chain(&self.possible).any(Option::is_none)
            }
            Some(known_value) => *known_value == value,
            None => {
                self.possible.contains(&value)
                    && !self.gaps.iter().any(|gap| gap.contains(&revision))
            }
        }
    }

    /// Returns true if a watcher that has this state is up to date. It need not learn of a delete
    /// that has been collected if it already has no value.
    fn ends_at(&self, (revision, value): WatchedState) -> bool {
        revision == self.last_revision()
            || (self.ends_deleted && (revision == 0 || (self.ends_collected && value.is_none())))
    }

    fn last_revision(&self) -> u64 {
        self.states.last_key_value().map_or(0, |(revision, _)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use atoll_check::history::strong::StrongPrecondition;

    use super::*;

    #[test]
    fn state_that_the_key_never_had_is_rejected() {
        let (mut history, put) =
            (WatchedKeyHistory::default(), StrongOperation::Put(StrongPrecondition::Always));
        history.add(1, put, &StrongResult::Done { revision: 5, before: 0, sum: None });
        history.add(4, put, &StrongResult::Done { revision: 7, before: 5, sum: None });
        history.add(2, put, &StrongResult::NoResponse);
        history.add(3, put, &StrongResult::NotMet { revision: 5 });
        assert!(history.allows((5, Some(1))) && history.allows((9, Some(2))));
        for state in [(5, Some(2)), (6, Some(2)), (9, Some(3)), (9, None), (0, None)] {
            assert!(!history.allows(state), "{state:?}");
        }
    }
}
