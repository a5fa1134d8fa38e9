//! Checks after the load that all acknowledged writes are present and no overwritten value has
//! returned.
//!
//! Staleness is temporary, but loss is permanent. A sample of the written keys is therefore read
//! from *all* owners with a strict quorum, repeatedly, until every key is correct or
//! [`CHECK_TIMEOUT`] expires. A write that is still missing then is missing on every owner.

use std::{rc::Rc, time::Duration};

use atoll_client::{CausalContext, Dot};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use crate::{
    DurabilityCheckResult,
    load::{
        contexts::{reply_context, returned_dots},
        shared::LoadState,
    },
    staleness::history::KeyDurability,
};

/// Checks an evenly spaced sample of up to [`KEYS_MAX`] written keys. Must run in a `LocalSet`,
/// after all writes have stopped.
pub(crate) async fn run(load: &Rc<LoadState>) -> DurabilityCheckResult {
    let written = load.history.borrow().written();
    let count = written.len().min(KEYS_MAX);
    let mut pending: Vec<u32> =
        (0..count).map(|index| written[index * written.len() / count]).collect();
    let started_at = Instant::now();
    let mut result =
        DurabilityCheckResult { keys: pending.len() as u64, ..DurabilityCheckResult::default() };
    loop {
        (result.lost, result.resurrected, result.unread) = (0, 0, 0);
        let mut still_pending = Vec::new();
        for batch in pending.chunks(MAX_CONCURRENT_READS) {
            let mut reads = JoinSet::new();
            for key in batch {
                reads.spawn_local(read(load.clone(), *key));
            }
            while let Some(read) = reads.join_next().await {
                let (key, observed) = read.expect("reading does not panic");
                let outcome = observed.map(|(observed, values)| {
                    load.history.borrow().durability(key, &observed, &values)
                });
                match outcome {
                    Some(KeyDurability::Intact) => continue,
                    Some(KeyDurability::Lost(writes)) => result.lost += writes,
                    Some(KeyDurability::Resurrected(writes)) => result.resurrected += writes,
                    None => result.unread += 1,
                }
                still_pending.push(key);
            }
        }
        pending = still_pending;
        if pending.is_empty() {
            result.settled_s = Some(started_at.elapsed().as_secs_f64());
            return result;
        }
        if started_at.elapsed() >= CHECK_TIMEOUT {
            return result;
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Returns the joined context and the values of a key on all owners, or `None` if one does not
/// respond.
async fn read(load: Rc<LoadState>, key: u32) -> (u32, Option<(CausalContext, Vec<Dot>)>) {
    let response = load.get_from_all_owners(key, load.names().get(key)).await;
    let observed =
        response.ok().and_then(|reply| Some((reply_context(&reply)?, returned_dots(&reply))));
    (key, observed)
}

/// The maximum number of keys checked.
const KEYS_MAX: usize = 1000;
const MAX_CONCURRENT_READS: usize = 32;
/// Enough for hinted handoff and anti-entropy, unless there is a large backlog.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);
