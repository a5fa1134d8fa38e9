//! Clients that transfer money between accounts in unsorted, sorted and pinned strong buckets.
//!
//! The balances start at 0, so every snapshot and every backup must have a total of 0. Some
//! transfers also write to a journal, whose bucket another client keeps dropping and creating.

use std::{
    cell::{Cell, RefCell},
    ops::Range,
    time::Duration,
};

use atoll_client::{Client, Kind, Options, RequestError, WriteEffect, bucket::BucketSpec};
use atoll_transport::rng::SeededRng;
use atoll_workload::{Environment as _, decode_strong};
use bytes::Bytes;
use futures_util::future::join_all;
use tokio::time::sleep;

use crate::{
    clients,
    cluster::REPLICATION_FACTOR,
    world::{SharedWorld, SimWorld},
};

/// The accounts; see [`crate::buckets`] for their buckets.
pub const ACCOUNTS: [&str; 4] = ["ledger/a", "ledger/b", "ledger/c", "ledger/d"];

/// The number of clients. The first one manages the journal.
pub const CLIENTS: u32 = 3;

const JOURNAL: &str = "journal";

/// The clients of a run, and the range in which the final balance of each account must lie.
pub struct Ledger {
    clients: Vec<(Client, RefCell<SeededRng>)>,
    bounds: [Cell<(i64, i64)>; ACCOUNTS.len()],
}

impl Ledger {
    /// Connects the clients with these numbers.
    pub async fn connect(world: &SharedWorld, numbers: Range<u32>, mut rng: SeededRng) -> Self {
        let mut clients = Vec::new();
        for number in numbers {
            clients.push((clients::connect(world, number, rng.split()).await, rng.split().into()));
        }
        Ledger { clients, bounds: Default::default() }
    }

    /// Sends requests until the run is over.
    pub async fn run(&self, world: &SharedWorld) {
        let runs = self.clients.iter().enumerate().map(async |(index, (client, rng))| {
            let mut rng = rng.borrow_mut().split();
            while !world.is_finished() {
                match index {
                    0 if rng.happens(200) => replace_journal(world, client).await,
                    _ if rng.happens(250) => drop(read_balances(world, client).await),
                    _ => self.transfer(world, client, &mut rng).await,
                }
                sleep(Duration::from_millis(rng.below(400))).await;
            }
        });
        join_all(runs).await;
    }

    async fn transfer(&self, world: &SharedWorld, client: &Client, rng: &mut SeededRng) {
        let payer = rng.index(4);
        let amount = rng.between(1, 1000).cast_signed();
        let changes = [(payer, -amount), ((payer + rng.between(1, 3) as usize) % 4, amount)];
        let accounts = addresses(world);
        let mut transaction = client.transaction();
        for (account, by) in changes {
            transaction = transaction.add(&accounts[account].1, by).in_bucket(&accounts[account].0);
        }
        if rng.happens(400) {
            transaction = transaction.put(b"0", amount.to_string()).in_bucket(JOURNAL);
        }
        let timeout = Some(Duration::from_millis(rng.choose(&[150, 400, 2000])));
        let options =
            Options { bucket: Some(accounts[payer].0.clone()), timeout, ..Options::default() };
        let effect = transaction.commit(&options).await.map_err(|error| error.effect());
        if effect.is_ok() {
            world.count("transfers");
        }
        for (account, by) in changes {
            self.bounds[account].update(|(low, high)| match effect {
                Ok(_) => (low + by, high + by),
                Err(WriteEffect::NotApplied) => (low, high),
                Err(_) => (low + by.min(0), high + by.max(0)),
            });
        }
    }

    /// Checks that no transfer was lost or applied twice, after all faults have ended.
    pub async fn check_balances(&self, world: &SharedWorld, client: &Client) {
        let balances = read_balances(world, client).await;
        let bounds = self.bounds.each_ref().map(Cell::get);
        let is_possible = |(balance, (low, high)): (Option<i64>, (i64, i64))| {
            (low..=high).contains(&balance.unwrap_or(0))
        };
        if !balances.as_ref().is_ok_and(|all| all.iter().copied().zip(bounds).all(is_possible)) {
            let message = format!("the final balances are {balances:?}, but must be in {bounds:?}");
            world.report_violation(message);
        }
    }
}

/// Returns the bucket and the record key of each account.
fn addresses(world: &SharedWorld) -> [(String, Bytes); ACCOUNTS.len()] {
    let cluster = &world.cluster();
    ACCOUNTS.map(|name| (cluster.definition(name).name.to_string(), cluster.locate(name).1))
}

/// Reads a snapshot of the accounts and checks its total.
async fn read_balances(
    world: &SharedWorld,
    client: &Client,
) -> Result<Vec<Option<i64>>, RequestError> {
    let accounts = addresses(world);
    let keys = accounts.each_ref().map(|(bucket, key)| (bucket.as_str(), key.clone()));
    let reads = client.snapshot_across(&keys, &Options::default()).await?;
    let balances = Vec::from_iter(reads.iter().map(|read| decode_strong(&read.value).1));
    check_total(&mut world.borrow_mut(), "a snapshot", balances.clone());
    Ok(balances)
}

/// Reports a violation unless the balances that `source` shows have a total of 0.
pub fn check_total(world: &mut SimWorld, source: &str, balances: impl Into<Vec<Option<i64>>>) {
    let balances = balances.into();
    if balances.iter().flatten().sum::<i64>() != 0 {
        world.report_violation(format!("{source} has a partial transfer: {balances:?}"));
    }
}

/// Drops the journal, if it exists, and creates it again. Either step may fail.
async fn replace_journal(world: &SharedWorld, client: &Client) {
    let options = Options::default();
    if let Ok((id, _)) = client.bucket_named(JOURNAL).await
        && client.drop_bucket(id, &options).await.is_ok()
    {
        world.count("buckets dropped during transfers");
    }
    let (datacenters, layout, properties) = Default::default();
    let name = JOURNAL.into();
    let kind = Kind::Strong;
    let spec =
        BucketSpec { name, kind, n: Some(REPLICATION_FACTOR), datacenters, layout, properties };
    drop(client.create_bucket(spec, &options).await);
}
