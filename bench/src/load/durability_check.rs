//! When the load is over: is all there that was acknowledged, and nothing that was replaced?
//!
//! Staleness passes, loss does not. So a sample of the written keys is read from *all* their owners, strictly, again and again
//! until everything is as it should be, or until [`PATIENCE`] is over. What is missing then is missing on every owner.

use std::{rc::Rc, time::Duration};

use atoll_client::{Context, Dot};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    Aftermath,
    load::{
        contexts::{known_to, shown_by},
        shared::Load,
    },
    staleness::history::Fate,
};

/// Reads up to [`KEYS_MAX`] of the keys that the run has written, spread over all, when nobody writes any more. Needs a `LocalSet`
/// around it.
pub(crate) async fn look(load: &Rc<Load>) -> Aftermath {
    let written = load.history.borrow().written();
    let count = written.len().min(KEYS_MAX);
    let mut open: Vec<u32> =
        (0..count).map(|index| written[index * written.len() / count]).collect();
    let began = Instant::now();
    let mut found = Aftermath { keys: open.len() as u64, ..Aftermath::default() };
    loop {
        (found.lost, found.came_back, found.unread) = (0, 0, 0);
        let mut still_open = Vec::new();
        for some in open.chunks(AT_A_TIME) {
            let mut reading = JoinSet::new();
            for key in some {
                reading.spawn_local(read(load.clone(), *key));
            }
            while let Some(read) = reading.join_next().await {
                let (key, seen) = read.expect("reading does not panic");
                let fate =
                    seen.map(|(seen, values)| load.history.borrow().fate(key, &seen, &values));
                match fate {
                    Some(Fate::Kept) => continue,
                    Some(Fate::Lost(writes)) => found.lost += writes,
                    Some(Fate::CameBack(writes)) => found.came_back += writes,
                    None => found.unread += 1,
                }
                still_open.push(key);
            }
        }
        open = still_open;
        if open.is_empty() {
            found.settled_s = Some(began.elapsed().as_secs_f64());
            return found;
        }
        if began.elapsed() >= PATIENCE {
            return found;
        }
        sleep(PAUSE).await;
    }
}

/// What all owners together know of a key, and the values they show; `None` if one of them does not answer.
async fn read(load: Rc<Load>, key: u32) -> (u32, Option<(Context, Vec<Dot>)>) {
    let answer = load.get_from_all_owners(key, load.names().of(key)).await;
    let seen = answer.ok().and_then(|reply| Some((known_to(&reply)?, shown_by(&reply))));
    (key, seen)
}

/// Most keys that are looked at after a run.
const KEYS_MAX: usize = 1000;
const AT_A_TIME: usize = 32;
/// Hints are delivered and owners compared within this time, unless there is much to do.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(500);
