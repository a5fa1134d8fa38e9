//! Commands that list keys by scanning the whole bucket, page by page.
//!
//! A cursor is a ring position, so it is valid on any connection and any gateway. Nodes do not know
//! about Redis types, so the gateway also reads each matching key.

use std::collections::BTreeSet;

use atoll_client::Kind;
use atoll_wire::limits::{LIST_KEYS_MAX, TRANSACTION_KEYS_MAX};
use bytes::Bytes;
use futures_util::future::join_all;
use rand::seq::SliceRandom as _;

use super::CommandCall;
use crate::redis::{
    arguments::{integer, is_flush_mode, keyword},
    budget::MemoryReservation,
    error::{CommandResult, RedisError, RedisResult},
    glob::Glob,
    keys::CollectionType,
    reply::RespReply,
    store::DatabaseHandle,
};

/// The number of listed keys whose values are loaded at a time.
const CHUNK_KEYS: usize = 16;

/// The number of keys that FLUSHDB deletes at a time in a large strong database.
const CONCURRENT_DELETES: usize = 128;

/// The maximum number of listings with which FLUSHDB collects the keys of its transaction.
const FLUSH_LISTINGS_MAX: usize = 3;

/// The bound of all cursors.
const CURSOR_END: u64 = 1 << 52;

#[derive(Clone, Copy)]
pub(crate) enum ListingCommand {
    Scan,
    Keys,
    Random,
    Count,
    Flush,
}

/// A scan in progress.
pub(super) struct KeyScan<'a> {
    position: ScanPosition,
    pub(super) count: usize,
    pub(super) pattern: Glob<'a>,
    type_name: Option<String>,
    /// HSCAN returns only the names of the fields.
    pub(super) omits_values: bool,
}

/// The start of the next page of a scan.
enum ScanPosition {
    /// A cursor that a client can hold. A collection may be listed more than once.
    Cursor(u64),
    /// A page token, or `None` for the first page. Each key is listed once.
    Page(Option<Bytes>),
    End,
}

impl ListingCommand {
    pub(crate) async fn run(self, store: &DatabaseHandle<'_>, args: &[Bytes]) -> CommandResult {
        let mut scan = KeyScan::of_all_keys();
        match self {
            ListingCommand::Scan => {
                scan = KeyScan::parse(args, None)?;
                let page = scan.next_live(store).await?.unwrap_or_default();
                let cursor = if let ScanPosition::Cursor(next) = scan.position { next } else { 0 };
                Ok(RespReply::array([RespReply::text(cursor), RespReply::array(&page)]))
            }
            ListingCommand::Keys => {
                scan.pattern = Glob::new(&args[0])?;
                let mut keys = Vec::new();
                let mut bytes = 0;
                let mut memory = MemoryReservation::new(store.connection);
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
            ListingCommand::Flush => flush(store, args).await,
        }
    }
}

/// Returns one of the first keys after a random ring position, wrapping around if there is none.
async fn random_key(store: &DatabaseHandle<'_>) -> CommandResult {
    let mut start = rand::random_range(0..CURSOR_END);
    if store.has_rows() {
        // Within a partition, a cursor would select keys in proportion to their elements.
        let partitions = store.gateway.client.view().partitions().count();
        start -= start % (CURSOR_END / u64::from(partitions));
    }
    for mut scan in [KeyScan::starting_at(start), KeyScan::starting_at(0)] {
        while let Some(mut page) = scan.next_stored(store).await? {
            page.shuffle(&mut rand::rng());
            for key in &page {
                if store.load([key].into()).await?.keys.at(key).exists() {
                    return Ok(key.into());
                }
            }
        }
    }
    Ok(RespReply::Null)
}

/// Deletes every key, including expired ones. A strong database does so in one transaction if the
/// keys fit in one. Otherwise a failure may leave some keys deleted.
async fn flush(store: &DatabaseHandle<'_>, args: &[Bytes]) -> CommandResult {
    if !is_flush_mode(args) {
        return Err(RedisError::SYNTAX);
    }
    if store.kind == Kind::Strong
        && let Some(keys) = keys_of_small_database(store).await?
        && (keys.is_empty() || store.delete_atomically(&keys).await?)
    {
        return Ok(RespReply::OK);
    }
    let mut has_deleted = false;
    delete_key_by_key(store, &mut has_deleted)
        .await
        .map_err(|error| if has_deleted { error.after_write() } else { error })?;
    Ok(RespReply::OK)
}

async fn delete_key_by_key(store: &DatabaseHandle<'_>, has_deleted: &mut bool) -> RedisResult {
    // A DEL of several strong keys would fail whenever one of them is being written.
    let (concurrent_keys, keys_per_command) =
        if store.kind == Kind::Strong { (CONCURRENT_DELETES, 1) } else { (CHUNK_KEYS, CHUNK_KEYS) };
    let mut scan = KeyScan::of_all_keys();
    while let Some(page) = scan.next_stored(store).await? {
        for keys in page.chunks(concurrent_keys) {
            let mut deletes = Vec::new();
            for keys in keys.chunks(keys_per_command) {
                let argv = [&[Bytes::from("DEL")], keys].concat();
                let call = CommandCall::new(argv, store.options.clone(), store.sequence)?;
                deletes.push(store.run(call));
            }
            let outcomes = join_all(deletes).await;
            let may_have_deleted = |outcome: &RedisResult<_>| {
                outcome.as_ref().err().is_none_or(RedisError::is_uncertain)
            };
            *has_deleted |= outcomes.iter().any(may_have_deleted);
            outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))?;
        }
    }
    Ok(())
}

/// Returns all stored keys, or `None` if they are too many for one transaction.
///
/// A listing can find only a part of the keys that a concurrent transaction creates, so it is
/// repeated a few times while it finds new ones.
async fn keys_of_small_database(store: &DatabaseHandle<'_>) -> RedisResult<Option<Vec<Bytes>>> {
    let mut keys = BTreeSet::new();
    for _ in 0..FLUSH_LISTINGS_MAX {
        let known = keys.len();
        let mut scan = KeyScan::of_all_keys();
        while let Some(page) = scan.next_stored(store).await? {
            keys.extend(page);
            if keys.len() > TRANSACTION_KEYS_MAX {
                return Ok(None);
            }
        }
        if keys.len() == known {
            break;
        }
    }
    Ok(Some(keys.into_iter().collect()))
}

/// Parses a cursor. Unlike other integers, it may have leading spaces, zeros and a plus sign.
pub(super) fn parse_cursor(arg: &[u8]) -> RedisResult<u64> {
    let number = str::from_utf8(arg.trim_ascii_start()).ok().and_then(|text| text.parse().ok());
    number
        .and_then(|number: i128| number.try_into().ok())
        .ok_or(RedisError::new("ERR invalid cursor"))
}

impl<'a> KeyScan<'a> {
    fn of_all_keys() -> Self {
        let position = ScanPosition::Page(None);
        KeyScan { position, count: LIST_KEYS_MAX, ..KeyScan::starting_at(0) }
    }

    fn starting_at(cursor: u64) -> Self {
        KeyScan {
            position: ScanPosition::Cursor(cursor),
            count: 10,
            pattern: Glob::ALL,
            type_name: None,
            omits_values: false,
        }
    }

    /// Parses `cursor [MATCH pattern] [COUNT count]`, with `[TYPE type]` for the keys of a database
    /// and `[NOVALUES]` for a `collection` that is a hash.
    pub(super) fn parse(
        args: &'a [Bytes],
        collection: Option<CollectionType>,
    ) -> RedisResult<Self> {
        let mut scan = KeyScan::starting_at(parse_cursor(&args[0])?);
        let mut argv = args[1..].iter();
        while let Some(option) = argv.next() {
            let mut value = || argv.next().ok_or(RedisError::SYNTAX);
            match (keyword(option).as_str(), collection) {
                ("MATCH", _) => scan.pattern = Glob::new(value()?)?,
                ("COUNT", _) => match integer::<i64>(value()?)? {
                    count @ 1.. => scan.count = count as usize,
                    _ => return Err(RedisError::SYNTAX),
                },
                ("TYPE", None) => scan.type_name = Some(keyword(value()?).to_lowercase()),
                ("NOVALUES", Some(CollectionType::Hash)) => scan.omits_values = true,
                ("NOVALUES", _) => {
                    return Err(RedisError::new("ERR NOVALUES option can only be used in HSCAN"));
                }
                _ => return Err(RedisError::SYNTAX),
            }
        }
        Ok(scan)
    }

    /// Returns the next page of keys that match the pattern, including expired ones.
    async fn next_stored(&mut self, store: &DatabaseHandle<'_>) -> RedisResult<Option<Vec<Bytes>>> {
        let (mut keys, next) = match &self.position {
            ScanPosition::Cursor(cursor) => {
                let (keys, next) = store.list(*cursor, self.count).await?;
                (keys, (next != 0).then_some(ScanPosition::Cursor(next)))
            }
            ScanPosition::Page(page) => {
                let page = store.list_page(page.as_ref(), self.count).await?;
                (page.keys, page.next.map(|next| ScanPosition::Page(Some(next))))
            }
            ScanPosition::End => return Ok(None),
        };
        self.position = next.unwrap_or(ScanPosition::End);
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
