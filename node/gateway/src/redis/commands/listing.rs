//! Commands that list keys by scanning the whole bucket, page by page.
//!
//! A cursor is a ring position, so it is valid on any connection and any gateway. Nodes do not know
//! about Redis types and expiry, so the gateway also reads each matching key.

use atoll_wire::limits::LIST_KEYS_MAX;
use bytes::Bytes;
use rand::seq::IndexedRandom as _;

use super::CommandCall;
use crate::redis::{
    arguments::{integer, keyword},
    budget::MemoryReservation,
    error::{RedisError, RedisResult},
    glob::Glob,
    reply::RespReply,
    store::{DatabaseHandle, now_ms},
};

/// The number of listed keys whose values are loaded at a time.
const CHUNK_KEYS: usize = 16;

#[derive(Clone, Copy)]
pub(crate) enum ListingCommand {
    Scan,
    Keys,
    Random,
    Count,
    Flush,
    Purge,
}

/// A scan in progress.
pub(super) struct KeyScan<'a> {
    /// The next position, or `None` if the scan is complete.
    cursor: Option<u64>,
    count: usize,
    pub(super) pattern: Glob<'a>,
    pub(super) type_name: Option<String>,
}

impl ListingCommand {
    pub(crate) async fn run(
        self,
        store: &DatabaseHandle<'_>,
        args: &[Bytes],
    ) -> RedisResult<RespReply> {
        let mut scan = KeyScan { count: LIST_KEYS_MAX, ..KeyScan::starting_at(0) };
        match self {
            ListingCommand::Scan => {
                scan = KeyScan::parse(args)?;
                let page = scan.next_live(store).await?.unwrap_or_default();
                Ok(RespReply::array([
                    RespReply::text(scan.cursor.unwrap_or(0)),
                    RespReply::array(&page),
                ]))
            }
            ListingCommand::Keys => {
                scan.pattern = Glob::new(&args[0])?;
                let (mut keys, mut bytes, mut memory) =
                    (Vec::new(), 0, MemoryReservation::new(store.connection));
                while let Some(page) = scan.next_live(store).await? {
                    bytes +=
                        page.iter().map(|key| key.len() + size_of::<RespReply>()).sum::<usize>();
                    memory.resize(bytes)?;
                    keys.extend(page.into_iter().map(RespReply::Bulk));
                }
                Ok(RespReply::Array(keys))
            }
            ListingCommand::Count => {
                let mut count = 0;
                while let Some(page) = scan.next_live(store).await? {
                    count += page.len();
                }
                Ok(count.into())
            }
            ListingCommand::Random => random_key(store).await,
            ListingCommand::Flush => flush(store, scan, args).await,
            ListingCommand::Purge => purge(store, scan, integer(&args[0])?).await,
        }
    }
}

/// Returns one of the first keys after a random ring position, wrapping around if there is none.
async fn random_key(store: &DatabaseHandle<'_>) -> RedisResult<RespReply> {
    for mut scan in [KeyScan::starting_at(rand::random_range(0..1 << 52)), KeyScan::starting_at(0)]
    {
        while let Some(page) = scan.next_live(store).await? {
            if let Some(key) = page.choose(&mut rand::rng()) {
                return Ok(key.into());
            }
        }
    }
    Ok(RespReply::Null)
}

/// Deletes every key, including expired ones. A failure may leave some keys deleted; retrying is
/// safe.
async fn flush(
    store: &DatabaseHandle<'_>,
    mut scan: KeyScan<'_>,
    args: &[Bytes],
) -> RedisResult<RespReply> {
    if !args.iter().all(|mode| matches!(keyword(mode).as_str(), "SYNC" | "ASYNC")) {
        return Err(RedisError::SYNTAX);
    }
    while let Some(page) = scan.next_stored(store).await? {
        for keys in page.chunks(CHUNK_KEYS) {
            let argv = [&[Bytes::from("DEL")], keys].concat();
            store.run(&CommandCall::new(argv, store.options.clone(), store.sequence)?).await?;
        }
    }
    Ok(RespReply::OK)
}

/// Deletes the keys that expired at least `seconds` ago and returns their number.
async fn purge(
    store: &DatabaseHandle<'_>,
    mut scan: KeyScan<'_>,
    seconds: u32,
) -> RedisResult<RespReply> {
    let (cutoff_ms, mut deleted) = (now_ms() - i64::from(seconds) * 1000, 0);
    while let Some(page) = scan.next_stored(store).await? {
        for keys in page.chunks(CHUNK_KEYS) {
            deleted += store.purge(keys, cutoff_ms).await?;
        }
    }
    Ok(deleted.into())
}

impl<'a> KeyScan<'a> {
    fn starting_at(cursor: u64) -> Self {
        KeyScan { cursor: Some(cursor), count: 10, pattern: Glob::ALL, type_name: None }
    }

    /// `cursor [MATCH pattern] [COUNT count] [TYPE type]`
    pub(super) fn parse(args: &'a [Bytes]) -> RedisResult<Self> {
        let mut scan = KeyScan::starting_at(
            integer(&args[0]).map_err(|_| RedisError::new("ERR invalid cursor"))?,
        );
        for option in args[1..].chunks(2) {
            match (keyword(&option[0]).as_str(), option.get(1)) {
                ("MATCH", Some(pattern)) => scan.pattern = Glob::new(pattern)?,
                ("COUNT", Some(count)) => scan.count = integer(count)?,
                ("TYPE", Some(name)) => scan.type_name = Some(keyword(name).to_lowercase()),
                _ => return Err(RedisError::SYNTAX),
            }
        }
        Ok(scan)
    }

    /// Returns the next page of keys that match the pattern, including expired ones.
    async fn next_stored(&mut self, store: &DatabaseHandle<'_>) -> RedisResult<Option<Vec<Bytes>>> {
        let Some(cursor) = self.cursor else { return Ok(None) };
        let page = store.gateway.client.keys_from(cursor, self.count, &store.options).await;
        let (mut keys, next) = page.map_err(RedisError::from_read)?;
        self.cursor = (next != 0).then_some(next);
        keys.retain(|key| self.pattern.matches(key));
        Ok(Some(keys))
    }

    async fn next_live(&mut self, store: &DatabaseHandle<'_>) -> RedisResult<Option<Vec<Bytes>>> {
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
