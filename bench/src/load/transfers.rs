//! The transfers workload: transactions between accounts, checked by their total.
//!
//! Accounts form groups of ten, and money never leaves its group, so every snapshot of a group must
//! have the initial total. A partial transaction or an inconsistent snapshot would change it. Each
//! transaction also increments a counter of its session, which reveals duplicated or lost
//! transfers. The counters have the key indexes that follow those of the accounts.

use std::{ops::Range, time::Duration};

use atoll_client::{Options, ReadValue, RequestError, WriteEffect};
use bytes::Bytes;
use itertools::Itertools;
use rand::{RngExt as _, rngs::SmallRng, seq::SliceRandom as _};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::{BenchError, shared::LoadState};

/// The number of accounts in a group.
pub(crate) const GROUP: u32 = 10;
const INITIAL_BALANCE: i64 = 100;

/// The time limit for retrying the final read of a group. A node may just have failed.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);
const VERIFY_BACKOFF: Duration = Duration::from_millis(20);

/// The consistency checks of the transfers workload. All counts include the warm-up.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Transfers {
    /// Transfers that were acknowledged.
    pub acknowledged: u64,
    /// Transfers that failed but may have been applied.
    pub unknown: u64,
    /// The sum of the sessions' transfer counters after the run.
    pub counted: i64,
    /// Snapshots of a group that were read during the run.
    pub snapshots: u64,
    /// The actual and the expected total of each snapshot in which they differed.
    pub wrong: Vec<(i64, i64)>,
    /// The total of all accounts after the run.
    pub sum: i64,
    /// The total of all accounts before the run.
    pub expected: i64,
}

impl Transfers {
    /// Describes the invariant that was violated, if any.
    pub fn violation(&self) -> Option<&'static str> {
        let possible = self.acknowledged..=self.acknowledged + self.unknown;
        if !u64::try_from(self.counted).is_ok_and(|counted| possible.contains(&counted)) {
            return Some("a transfer was lost or applied twice");
        }
        (self.sum != self.expected || !self.wrong.is_empty()).then_some("money was lost or created")
    }
}

/// A payment of `amount` from the first account to each of the others.
pub(crate) struct Transfer {
    accounts: Vec<u32>,
    amount: i64,
}

impl Transfer {
    /// Draws a transfer between `count` accounts of the group that contains `account`.
    pub fn draw(account: u32, count: u8, rng: &mut SmallRng) -> Transfer {
        let mut accounts = group_of(account).collect_vec();
        accounts.shuffle(rng);
        accounts.truncate(count.into());
        Transfer { accounts, amount: rng.random_range(1..10) }
    }

    /// Commits the transfer and counts its outcome.
    pub async fn commit(
        self,
        load: &LoadState,
        session: u32,
        options: &Options,
    ) -> Result<(), RequestError> {
        let payer = self.accounts[0];
        let payees = &self.accounts[1..];
        let total = self.amount * payees.len() as i64;
        let mut transaction =
            load.client(session).transaction().add(&key_name(load, payer), -total);
        for payee in payees {
            transaction = transaction.add(&key_name(load, *payee), self.amount);
        }
        let counter = key_name(load, load.run.keys + session);
        let outcome = transaction.add(&counter, 1).commit(options).await;
        let mut counts = load.transfers.borrow_mut();
        match &outcome {
            Ok(_) => counts.acknowledged += 1,
            Err(error) => counts.unknown += u64::from(error.effect() != WriteEffect::NotApplied),
        }
        outcome.map(drop)
    }
}

/// Returns the name of an account or of a session's transfer counter.
pub(crate) fn key_name(load: &LoadState, key: u32) -> Bytes {
    let variant = load.run.key_prefix.trim_start_matches("bench");
    match key.checked_sub(load.run.keys) {
        None => format!("account{variant}/{key:07}").into(),
        Some(session) => format!("transfers{variant}/{session}").into(),
    }
}

/// Stores the initial value of an account or a transfer counter.
pub(crate) async fn reset(
    load: &LoadState,
    key: u32,
    options: &Options,
) -> Result<(), RequestError> {
    let value = if key < load.run.keys { INITIAL_BALANCE } else { 0 };
    load.client(key).put(&key_name(load, key), value.to_string(), None, options).await.map(drop)
}

/// Reads a snapshot of the group that contains `account` and records whether its total is correct.
pub(crate) async fn check_group(
    load: &LoadState,
    account: u32,
    options: &Options,
) -> Result<(), RequestError> {
    let total = total(load, group_of(account), options).await?;
    let expected = i64::from(GROUP) * INITIAL_BALANCE;
    let mut counts = load.transfers.borrow_mut();
    counts.snapshots += 1;
    if total != expected {
        counts.wrong.push((total, expected));
    }
    Ok(())
}

/// Reads all accounts and transfer counters after the load has ended.
pub(crate) async fn verify(load: &LoadState) -> Result<Transfers, BenchError> {
    let accounts = load.run.keys;
    let mut result = load.transfers.take();
    result.expected = i64::from(accounts) * INITIAL_BALANCE;
    for account in (0..accounts).step_by(GROUP as usize) {
        result.sum += total_with_retries(load, group_of(account)).await?;
    }
    for counter in accounts..accounts + load.run.sessions() {
        result.counted += total_with_retries(load, counter..counter + 1).await?;
    }
    Ok(result)
}

async fn total_with_retries(load: &LoadState, keys: Range<u32>) -> Result<i64, BenchError> {
    let options = load.options(&load.run.quorum);
    let deadline = Instant::now() + VERIFY_TIMEOUT;
    loop {
        match total(load, keys.clone(), &options).await {
            Ok(total) => return Ok(total),
            Err(error) if Instant::now() >= deadline => return Err(BenchError::Verify(error)),
            Err(_) => sleep(VERIFY_BACKOFF).await,
        }
    }
}

/// Returns the sum of the keys' values in one snapshot.
async fn total(load: &LoadState, keys: Range<u32>, options: &Options) -> Result<i64, RequestError> {
    let client = load.client(keys.start / GROUP);
    let names = keys.map(|key| key_name(load, key)).collect_vec();
    let replies = client.snapshot(&names, options).await?;
    let values = replies.iter().filter_map(|reply| match &reply.value {
        ReadValue::Strong { value: Some(value), .. } => {
            str::from_utf8(value).ok()?.parse::<i64>().ok()
        }
        _ => None,
    });
    Ok(values.sum())
}

fn group_of(account: u32) -> Range<u32> {
    let first = account - account % GROUP;
    first..first + GROUP
}
