//! Compares one key on both sides, and writes the difference.
//!
//! A collection is compared page by page, so its size does not matter. The other side is asked for
//! the elements of a page unless its own first page holds all of them.

use std::collections::BTreeMap;

use atoll_client::Kind;
use atoll_wire::limits::{KEY_BYTES_MAX, REDIS_ROW_NAME_BYTES_MAX};
use redis::{
    Cmd, RedisError, RedisResult, Value, aio::MultiplexedConnection as Connection, cmd, pipe,
};

use super::{RedisCopy, SCAN_COUNT};
use crate::{Outcome, check_size};

/// The difference up to which two expiry times are equal if one was computed from a time to live.
const EXPIRY_TOLERANCE_MS: u64 = 2000;

/// The names of elements with their values. That of a set's member is 1, as SISMEMBER returns it.
type Elements = BTreeMap<Vec<u8>, Vec<u8>>;

/// The commands of one type of collection.
struct Collection {
    type_name: &'static str,
    scan: &'static str,
    get: &'static str,
    add: &'static str,
    remove: &'static str,
}

const HASH: Collection =
    Collection { type_name: "hash", scan: "HSCAN", get: "HGET", add: "HSET", remove: "HDEL" };
const SET: Collection =
    Collection { type_name: "set", scan: "SSCAN", get: "SISMEMBER", add: "SADD", remove: "SREM" };
const SORTED_SET: Collection =
    Collection { type_name: "zset", scan: "ZSCAN", get: "ZSCORE", add: "ZADD", remove: "ZREM" };

/// A part of a collection.
#[derive(Clone, Default)]
struct ElementPage {
    elements: Elements,
    /// The cursor of the next page, or 0.
    next: u64,
}

/// The reason why the work on a key ends early.
enum Stop {
    Rejected(String),
    Failed(RedisError),
}

impl From<RedisError> for Stop {
    fn from(error: RedisError) -> Stop {
        Stop::Failed(error)
    }
}

/// The work on one key.
pub(super) struct KeyCopy<'a> {
    copy: &'a RedisCopy,
    source: Side<'a>,
    target: Side<'a>,
    differs: bool,
}

/// A key on one server.
struct Side<'a> {
    server: Connection,
    key: &'a [u8],
}

impl<'a> KeyCopy<'a> {
    pub(super) fn new(
        copy: &'a RedisCopy,
        source: &Connection,
        target: &Connection,
        key: &'a [u8],
    ) -> Self {
        let [source, target] = [source, target].map(|it| Side { server: it.clone(), key });
        KeyCopy { copy, source, target, differs: false }
    }

    pub(super) async fn run(mut self) -> RedisResult<Outcome> {
        match self.compare().await {
            Ok(outcome) => Ok(outcome),
            Err(Stop::Rejected(reason)) => Ok(Outcome::Rejected(reason)),
            Err(Stop::Failed(error)) => Err(error),
        }
    }

    async fn compare(&mut self) -> Result<Outcome, Stop> {
        let has_exact_times = self.copy.source.has_exact_times;
        let bucket = &self.copy.target.bucket;
        let expiry_command = if has_exact_times { "PEXPIRETIME" } else { "PTTL" };
        let (type_name, expiry) = self.source.describe(expiry_command).await?;
        let origin_ms = if has_exact_times { 0 } else { self.copy.target.client.time().now_ms() };
        let expires_ms = u64::try_from(expiry).ok().map(|ms| origin_ms + ms);
        let collection =
            [&HASH, &SET, &SORTED_SET].into_iter().find(|it| it.type_name == type_name);
        if type_name == "none" || expiry == -2 {
            return Ok(Outcome::Expired);
        } else if collection.is_none() && type_name != "string" {
            return Err(Stop::Rejected(format!("the type `{type_name}` is not supported")));
        } else if !(1..=KEY_BYTES_MAX).contains(&self.source.key.len()) {
            return Err(Stop::Rejected(format!("a key must have 1 to {KEY_BYTES_MAX} bytes")));
        }
        let (stored_type, stored_expiry) = self.target.describe("PEXPIRETIME").await?;
        let is_on_time = match (u64::try_from(stored_expiry).ok(), expires_ms) {
            (Some(stored), Some(ms)) if !has_exact_times => {
                stored.abs_diff(ms) <= EXPIRY_TOLERANCE_MS
            }
            (stored, wanted) => stored == wanted,
        };
        if let Some(collection) = collection {
            self.copy_collection(collection, &stored_type).await?;
        } else {
            let Some(value) = self.source.string(bucket.properties.value_bytes_max()).await? else {
                return Ok(Outcome::Expired);
            };
            check_size(value.len(), bucket).map_err(Stop::Rejected)?;
            if stored_type != "string"
                || !is_on_time
                || self.target.string(value.len()).await?.as_ref() != Some(&value)
            {
                let expiry = expires_ms.map(|ms| ("PXAT", ms));
                self.write(self.target.command("SET").arg(value).arg(expiry)).await?;
            }
        }
        // A write without an expiry time gets the bucket's TTL.
        match expires_ms {
            Some(ms) if collection.is_some() && (self.differs || !is_on_time) => {
                self.write(self.target.command("PEXPIREAT").arg(ms)).await?;
            }
            None if !is_on_time || (self.differs && bucket.properties.ttl_ms.is_some()) => {
                self.write(&self.target.command("PERSIST")).await?;
            }
            _ => {}
        }
        Ok(match self.differs {
            false => Outcome::Equal,
            true if stored_type == "none" => Outcome::Missing,
            true => Outcome::Different,
        })
    }

    async fn copy_collection(
        &mut self,
        collection: &Collection,
        stored_type: &str,
    ) -> Result<(), Stop> {
        let mut wanted = self.source.page(collection, 0).await?;
        self.check_page(collection, &wanted.elements).await?;
        // A strong database holds all elements in one value, so their total size must fit.
        while wanted.next != 0 && self.copy.target.bucket.kind == Kind::Strong {
            let ElementPage { elements, next } = self.source.page(collection, wanted.next).await?;
            wanted.elements.extend(elements);
            wanted.next = next;
            self.check_page(collection, &wanted.elements).await?;
        }
        let mut stored = ElementPage::default();
        if stored_type == collection.type_name {
            stored = self.target.page(collection, 0).await?;
        } else if stored_type != "none" {
            self.write(&self.target.command("DEL")).await?;
        }
        let mut page = stored.clone();
        loop {
            let values = self.source.look_up(collection, &wanted, &page.elements).await?;
            let names = page.elements.keys().zip(values).filter(|(_, value)| value.is_none());
            for names in Vec::from_iter(names.map(|(name, _)| name)).chunks(SCAN_COUNT) {
                self.write(self.target.command(collection.remove).arg(names)).await?;
            }
            if page.next == 0 {
                break;
            }
            page = self.target.page(collection, page.next).await?;
        }
        loop {
            let values = self.target.look_up(collection, &stored, &wanted.elements).await?;
            let changed = wanted
                .elements
                .iter()
                .zip(values)
                .filter(|((_, new), old)| old.as_ref() != Some(new));
            for elements in
                Vec::from_iter(changed.map(|(element, _)| element)).chunks(10 * SCAN_COUNT)
            {
                let mut command = self.target.command(collection.add);
                for (name, value) in elements {
                    match collection.type_name {
                        "hash" => command.arg(name).arg(value),
                        "zset" => command.arg(value).arg(name),
                        _ => command.arg(name),
                    };
                }
                self.write(&command).await?;
            }
            if wanted.next == 0 {
                return Ok(());
            }
            wanted = self.source.page(collection, wanted.next).await?;
            self.check_page(collection, &wanted.elements).await?;
        }
    }

    /// Checks that the target can hold these elements.
    async fn check_page(
        &mut self,
        collection: &Collection,
        elements: &Elements,
    ) -> Result<(), Stop> {
        let bucket = &self.copy.target.bucket;
        if bucket.kind == Kind::Strong {
            let with_length =
                |bytes: &[u8]| bytes.len() + 1 + bytes.len().max(1).ilog(128) as usize;
            let value_bytes =
                |value| if collection.type_name == "set" { 1 } else { with_length(value) };
            let sizes = elements.iter().map(|(name, value)| with_length(name) + value_bytes(value));
            let advice =
                |cause| format!("{cause}; a `map` database has no such limit for a collection");
            check_size(sizes.sum(), bucket).map_err(|cause| Stop::Rejected(advice(cause)))?;
        } else if elements.keys().any(|name| name.len() > REDIS_ROW_NAME_BYTES_MAX) {
            let reason = format!("the name of an element exceeds {REDIS_ROW_NAME_BYTES_MAX} bytes");
            return Err(Stop::Rejected(reason));
        }
        check_size(elements.values().map(Vec::len).max().unwrap_or(0), bucket)
            .map_err(Stop::Rejected)?;
        if self.copy.source.has_expiring_fields
            && collection.type_name == "hash"
            && !elements.is_empty()
        {
            let mut command = self.source.command("HPTTL");
            command.arg("FIELDS").arg(elements.len()).arg(Vec::from_iter(elements.keys()));
            let lifetimes: Vec<i64> = command.query_async(&mut self.source.server).await?;
            if lifetimes.iter().any(|ms| *ms >= 0) {
                return Err(Stop::Rejected(
                    "a field of a hash cannot have its own expiry time".into(),
                ));
            }
        }
        Ok(())
    }

    /// Records a difference, and removes it unless this is a comparison.
    async fn write(&mut self, command: &Cmd) -> Result<(), Stop> {
        self.differs = true;
        if !self.copy.writes {
            return Ok(());
        }
        command.exec_async(&mut self.target.server).await.map_err(|error| match error.code() {
            Some("ERR") => Stop::Rejected(error.detail().unwrap_or_default().into()),
            _ => Stop::Failed(error),
        })
    }
}

impl Side<'_> {
    fn command(&self, name: &str) -> Cmd {
        let mut command = cmd(name);
        command.arg(self.key);
        command
    }

    /// Returns the type and the result of a command for the expiry.
    async fn describe(&mut self, expiry_command: &str) -> RedisResult<(String, i64)> {
        let commands = [self.command("TYPE"), self.command(expiry_command)];
        self.query(commands).await
    }

    /// Returns the string, or one byte more than `bytes_max` of it.
    async fn string(&mut self, bytes_max: usize) -> RedisResult<Option<Vec<u8>>> {
        let mut start = self.command("GETRANGE");
        start.arg(0).arg(bytes_max);
        let (value, exists) = self.query([start, self.command("EXISTS")]).await?;
        Ok(bool::then_some(exists, value))
    }

    async fn page(&mut self, collection: &Collection, cursor: u64) -> RedisResult<ElementPage> {
        let mut command = self.command(collection.scan);
        command.arg(cursor).arg("COUNT").arg(SCAN_COUNT);
        let (next, items): (u64, Vec<Vec<u8>>) = command.query_async(&mut self.server).await?;
        let mut items = items.into_iter();
        let mut elements = Elements::new();
        while let Some(name) = items.next() {
            let value =
                if collection.type_name == "set" { Some(b"1".into()) } else { items.next() };
            elements.extend(collection.normalize(value).map(|value| (name, value)));
        }
        Ok(ElementPage { elements, next })
    }

    /// Returns this side's values of some elements. `first` is its first page.
    async fn look_up(
        &mut self,
        collection: &Collection,
        first: &ElementPage,
        elements: &Elements,
    ) -> RedisResult<Vec<Option<Vec<u8>>>> {
        if first.next == 0 || elements.is_empty() {
            return Ok(elements.keys().map(|name| first.elements.get(name).cloned()).collect());
        }
        let replies: Vec<Value> = self
            .query(Vec::from_iter(
                elements.keys().map(|name| self.command(collection.get).arg(name).clone()),
            ))
            .await?;
        let value = |reply| match reply {
            Value::BulkString(bytes) => Some(bytes),
            Value::Int(1) => Some(b"1".into()),
            _ => None,
        };
        Ok(replies.into_iter().map(|reply| collection.normalize(value(reply))).collect())
    }

    /// Runs a pipeline, and fails with the error of its first failed command.
    async fn query<T: redis::FromRedisValue>(
        &mut self,
        commands: impl IntoIterator<Item = Cmd>,
    ) -> RedisResult<T> {
        let mut pipeline = pipe();
        for command in commands {
            pipeline.add_command(command);
        }
        let replies: Vec<Value> = pipeline.ignore_errors().query_async(&mut self.server).await?;
        Ok(redis::from_redis_value(Value::Array(replies).extract_error()?)?)
    }
}

impl Collection {
    /// Gives equal scores the same text, which depends on the version of the server.
    fn normalize(&self, value: Option<Vec<u8>>) -> Option<Vec<u8>> {
        if self.type_name != "zset" {
            return value;
        }
        let score: f64 = str::from_utf8(&value?).ok()?.parse().ok()?;
        Some(format!("{:?}", score + 0.0).trim_end_matches(".0").into())
    }
}
