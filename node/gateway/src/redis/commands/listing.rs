//! Commands that list keys: a full scan of the bucket, page by page.
//!
//! A cursor is a position on the ring, so it is good on any connection and at any door. Nodes know nothing of Redis's types and
//! expiry, so each listed key that matches is also read.

use atoll_wire::limits::LIST_KEYS_MAX;
use bytes::Bytes;
use rand::seq::IndexedRandom as _;

use super::Call;
use crate::redis::{
    arguments::{integer, keyword},
    error::{Error, Result},
    glob::Glob,
    reply::Reply,
    store::{Store, now_ms},
};

/// How many listed keys are in memory with their values.
const CHUNK_KEYS: usize = 16;

#[derive(Clone, Copy)]
pub(crate) enum Listing {
    Scan,
    Keys,
    Random,
    Count,
    Flush,
    Purge,
}

/// A scan under way.
pub(super) struct Scan<'a> {
    /// None: it has ended.
    cursor: Option<u64>,
    count: usize,
    pub(super) pattern: Glob<'a>,
    pub(super) type_name: Option<String>,
}

impl Listing {
    pub(crate) async fn run(self, store: &Store<'_>, args: &[Bytes]) -> Result<Reply> {
        let mut scan = Scan { count: LIST_KEYS_MAX, ..Scan::at(0) };
        match self {
            Listing::Scan => {
                scan = Scan::parse(args)?;
                let page = scan.next_live(store).await?.unwrap_or_default();
                Ok(Reply::array([Reply::text(scan.cursor.unwrap_or(0)), Reply::array(&page)]))
            }
            Listing::Keys => {
                scan.pattern = Glob::new(&args[0])?;
                let (mut keys, mut bytes, mut memory) =
                    (Vec::new(), 0, store.door.budget.reserve());
                while let Some(page) = scan.next_live(store).await? {
                    bytes += page.iter().map(|key| key.len() + size_of::<Reply>()).sum::<usize>();
                    memory.resize(bytes)?;
                    keys.extend(page.into_iter().map(Reply::Bulk));
                }
                Ok(Reply::Array(keys))
            }
            Listing::Count => {
                let mut count = 0;
                while let Some(page) = scan.next_live(store).await? {
                    count += page.len();
                }
                Ok(count.into())
            }
            Listing::Random => random_key(store).await,
            Listing::Flush => flush(store, scan, args).await,
            Listing::Purge => purge(store, scan, integer(&args[0])?).await,
        }
    }
}

/// One of the first keys behind a random position, or else behind the beginning.
async fn random_key(store: &Store<'_>) -> Result<Reply> {
    for mut scan in [Scan::at(rand::random_range(0..1 << 52)), Scan::at(0)] {
        while let Some(page) = scan.next_live(store).await? {
            if let Some(key) = page.choose(&mut rand::rng()) {
                return Ok(key.into());
            }
        }
    }
    Ok(Reply::Null)
}

/// Deletes key by key, expired ones too. A failure leaves some deleted, and repeating it is safe.
async fn flush(store: &Store<'_>, mut scan: Scan<'_>, args: &[Bytes]) -> Result<Reply> {
    if !args.iter().all(|mode| matches!(keyword(mode).as_str(), "SYNC" | "ASYNC")) {
        return Err(Error::SYNTAX);
    }
    while let Some(page) = scan.next_stored(store).await? {
        for keys in page.chunks(CHUNK_KEYS) {
            let words = [&[Bytes::from("DEL")], keys].concat();
            store.run(&Call::new(words, store.options.clone(), store.sequence)?).await?;
        }
    }
    Ok(Reply::OK)
}

/// Deletes the keys that expired at least so many seconds ago, and counts them.
async fn purge(store: &Store<'_>, mut scan: Scan<'_>, seconds: u32) -> Result<Reply> {
    let (by_ms, mut deleted) = (now_ms() - i64::from(seconds) * 1000, 0);
    while let Some(page) = scan.next_stored(store).await? {
        for keys in page.chunks(CHUNK_KEYS) {
            deleted += store.purge(keys, by_ms).await?;
        }
    }
    Ok(deleted.into())
}

impl<'a> Scan<'a> {
    fn at(cursor: u64) -> Self {
        Scan { cursor: Some(cursor), count: 10, pattern: Glob::ALL, type_name: None }
    }

    /// `cursor [MATCH pattern] [COUNT count] [TYPE type]`
    pub(super) fn parse(args: &'a [Bytes]) -> Result<Self> {
        let mut scan = Scan::at(integer(&args[0]).map_err(|_| Error::new("ERR invalid cursor"))?);
        for option in args[1..].chunks(2) {
            match (keyword(&option[0]).as_str(), option.get(1)) {
                ("MATCH", Some(pattern)) => scan.pattern = Glob::new(pattern)?,
                ("COUNT", Some(count)) => scan.count = integer(count)?,
                ("TYPE", Some(name)) => scan.type_name = Some(keyword(name).to_lowercase()),
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(scan)
    }

    /// The next page of keys that match the pattern, expired or not.
    async fn next_stored(&mut self, store: &Store<'_>) -> Result<Option<Vec<Bytes>>> {
        let Some(cursor) = self.cursor else { return Ok(None) };
        let page = store.door.client.keys_from(cursor, self.count, &store.options).await;
        let (mut keys, next) = page.map_err(Error::of_read)?;
        self.cursor = (next != 0).then_some(next);
        keys.retain(|key| self.pattern.matches(key));
        Ok(Some(keys))
    }

    async fn next_live(&mut self, store: &Store<'_>) -> Result<Option<Vec<Bytes>>> {
        let Some(stored) = self.next_stored(store).await? else { return Ok(None) };
        let mut live = Vec::new();
        for keys in stored.chunks(CHUNK_KEYS) {
            for (key, slot) in store.load(keys.iter().collect()).await?.keys.slots {
                if slot.exists() && self.type_name.iter().all(|name| name == slot.type_name()) {
                    live.push(Bytes::copy_from_slice(&key)); // a slice would keep its whole page
                }
            }
        }
        Ok(Some(live))
    }
}
