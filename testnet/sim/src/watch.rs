//! The clients of a run that watch a strong key, as `atoll_client::Client::watch` does, and their judge.
//!
//! A watch may lag, so its answers are no linearizable reads and stay out of the history. It promises three things: revisions
//! rise, each state shown is one that the key had, and the last state arrives.

use std::{cell::RefCell, collections::BTreeMap, convert::Infallible, ops::Range, time::Duration};

use atoll_antientropy::Reading;
use atoll_check::{
    Effect, Event, Op,
    generator::strong::number,
    history::strong::{Says, Wish},
};
use atoll_ring::{Epoch, NodeId, QuorumRequest};
use atoll_transport::rng::SeededRng;
use atoll_wire::{Envelope, Get, Lane, Repair, Reply, Request, Role};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use crate::{session::CLIENTS_FROM, world::World};

/// Watchers in a run.
pub const CLIENTS: u32 = 2;

/// Only one key is watched: reads repair it, and would hide mistakes of anti-entropy in the others.
const KEY: &str = "strong/a";

/// How long a node is asked to wait for something newer.
const WAIT: Duration = Duration::from_secs(10);

/// So much earlier or later its answer may come that there is nothing newer.
const SLACK: Duration = Duration::from_millis(500);

/// The pause after an error.
const PAUSE: Duration = Duration::from_millis(200);

/// How long the last state may take once the cluster has settled: a request that was lost, and another one.
const LAST_WITHIN: Duration = Duration::from_secs(12);

/// A revision and its value.
type State = (u64, Option<i64>);

/// Lets clients with these numbers watch until `story` is over, and judges what they were shown.
pub async fn during(
    story: impl Future<Output = ()>,
    world: &RefCell<World>,
    mut chance: SeededRng,
    numbers: Range<u32>,
) {
    let watchers: Vec<Watcher> =
        numbers.map(|number| Watcher { number, shown: RefCell::default() }).collect();
    let watching = join_all(watchers.iter().map(|watcher| watcher.run(world, chance.split())));
    let judging = async {
        story.await;
        let past = Past::of(world.borrow().recorder.events());
        let until = Instant::now() + LAST_WITHIN;
        while watchers.iter().any(|one| one.revision() < past.last()) && Instant::now() < until {
            sleep(PAUSE).await;
        }
        watchers.iter().for_each(|watcher| watcher.judge(&mut world.borrow_mut(), &past));
    };
    tokio::select! { biased;
        () = judging => {}
        _ = watching, if !watchers.is_empty() => {}
    }
}

struct Watcher {
    number: u32,
    shown: RefCell<Vec<State>>,
}

impl Watcher {
    /// Stays with a node until that fails.
    async fn run(&self, world: &RefCell<World>, mut chance: SeededRng) -> Infallible {
        loop {
            let via = chance.of(&world.borrow().cluster.nodes());
            let mut asked = Instant::now();
            while let Some(state) = self.newer(world, via).await {
                let (world, known) = (&mut world.borrow_mut(), self.revision());
                world.recorder.say(format_args!("{via} shows watcher {} {state:?}", self.number));
                if state.0 > known {
                    world.figures.watched += 1;
                    self.shown.borrow_mut().push(state);
                } else if asked.elapsed() < WAIT - SLACK {
                    world.breaks(format!(
                        "a watcher of {KEY} was woken with {state:?} after revision {known}"
                    ));
                    break;
                }
                asked = Instant::now();
            }
            sleep(PAUSE).await;
        }
    }

    async fn newer(&self, world: &RefCell<World>, via: NodeId) -> Option<State> {
        let call = {
            let cluster = &world.borrow().cluster;
            let (bucket, key) = cluster.locate(KEY);
            let get = Get {
                key: Bytes::copy_from_slice(key.as_bytes()),
                session: None,
                quorum: QuorumRequest::default(),
                repair: Repair::Async,
                newer_than: Some(self.revision()),
            };
            let envelope = Envelope {
                epoch: Epoch(0),
                left_ms: WAIT.as_millis() as u32,
                operation: 0,
                bucket,
                trace: false,
                role: Role::Client,
            };
            let port = cluster.network.port(NodeId(CLIENTS_FROM + self.number));
            port.call(via, Lane::Request, envelope, Request::Get(get))
        };
        let Ok(Ok((_, Reply::Found(found)))) = timeout(WAIT + SLACK, call).await else {
            return None;
        };
        match Reading::decode(&found.reading).expect("a node sends readings") {
            Reading::Strong { revision, value } => {
                Some((revision, value.map(|value| number(&value))))
            }
            other => panic!("a strong key was answered with {other:?}"),
        }
    }

    fn revision(&self) -> u64 {
        self.shown.borrow().last().map_or(0, |(revision, _)| *revision)
    }

    fn judge(&self, world: &mut World, past: &Past) {
        if let Some(state) = self.shown.borrow().iter().find(|state| !past.allows(**state)) {
            world.breaks(format!("a watcher was shown {state:?}, which {KEY} never had"));
        }
        let (revision, last) = (self.revision(), past.last());
        if revision != last {
            world.breaks(format!(
                "a watcher of {KEY} ends at revision {revision}, the key at {last}"
            ));
        }
    }
}

/// What the other clients know of the key.
#[derive(Default)]
struct Past {
    states: BTreeMap<u64, Option<i64>>,
    /// Revisions that a change has jumped over.
    gaps: Vec<Range<u64>>,
    /// The values of changes whose outcome is unknown.
    possible: Vec<Option<i64>>,
}

impl Past {
    fn of(events: &[Event]) -> Past {
        let (mut past, mut wishes) = (Past::default(), BTreeMap::new());
        for event in events {
            if let Event::Wants(wants) = event
                && wants.key == KEY
            {
                wishes.insert(wants.op, wants.wish);
            } else if let Event::Decided(decided) = event
                && let Some(wish) = wishes.remove(&decided.op)
            {
                past.add(decided.op, wish, &decided.reply);
            }
        }
        past
    }

    fn add(&mut self, op: Op, wish: Wish, says: &Says) {
        let written = matches!(wish, Wish::Put(_)).then_some(op.cast_signed());
        match *says {
            Says::Found { revision, value } => drop(self.states.insert(revision, value)),
            Says::Done { revision, before, .. } => {
                self.states.insert(revision, written);
                self.gaps.push(before + 1..revision);
            }
            Says::Silence | Says::Failed { effect: Effect::Unknown, .. }
                if matches!(wish, Wish::Put(_) | Wish::Delete(_)) =>
            {
                self.possible.push(written)
            }
            Says::Silence
            | Says::Failed { .. }
            | Says::Met { .. }
            | Says::NotMet { .. }
            | Says::Outdated => {}
        }
    }

    fn allows(&self, (revision, value): State) -> bool {
        match self.states.get(&revision) {
            Some(known) => *known == value,
            None => {
                self.possible.contains(&value)
                    && !self.gaps.iter().any(|gap| gap.contains(&revision))
            }
        }
    }

    fn last(&self) -> u64 {
        self.states.last_key_value().map_or(0, |(revision, _)| *revision)
    }
}

#[cfg(test)]
mod tests {
    use atoll_check::history::strong::If;

    use super::*;

    #[test]
    fn a_state_that_the_key_never_had_is_noticed() {
        let (mut past, put) = (Past::default(), Wish::Put(If::Always));
        past.add(1, put, &Says::Done { revision: 5, before: 0, sum: None });
        past.add(2, put, &Says::Silence);
        past.add(3, put, &Says::NotMet { revision: 5 });
        assert!(past.allows((5, Some(1))) && past.allows((7, Some(2))));
        for state in [(5, Some(2)), (4, Some(2)), (7, Some(3)), (7, None)] {
            assert!(!past.allows(state), "{state:?}");
        }
    }
}
