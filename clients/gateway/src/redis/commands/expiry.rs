//! Generic key commands: expiry, existence, deletion, renaming and copying.

use bytes::Bytes;

use crate::redis::{
    arguments::{integer, keyword, quotable},
    error::{CommandResult, RedisError, RedisResult},
    keys::{KeySet, KeySlot, RedisEntry},
    reply::RespReply,
};

/// One of the four expiry time formats, named after the options of SET.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct ExpiryFormat {
    unit_ms: i64,
    is_relative: bool,
}

/// The expiry option of SET or GETEX.
#[derive(Clone, Copy)]
pub(super) enum ExpiryOption<'a> {
    Absent,
    /// KEEPTTL or PERSIST.
    Flag,
    /// The time is not parsed yet, because Redis reports syntax errors first.
    Time(ExpiryFormat, &'a Bytes),
}

impl<'a> ExpiryOption<'a> {
    /// Applies `option`, which is `flag` or a format whose time is next in `argv`. An option may be
    /// repeated, but not combined with another one.
    pub(super) fn parse(
        &mut self,
        option: &str,
        flag: &str,
        argv: &mut impl Iterator<Item = &'a Bytes>,
    ) -> RedisResult {
        let mut time = |format| argv.next().map(|time| ExpiryOption::Time(format, time));
        let new = match (*self, ExpiryFormat::from_option(option)) {
            (ExpiryOption::Absent | ExpiryOption::Flag, None) if option == flag => {
                Some(ExpiryOption::Flag)
            }
            (ExpiryOption::Absent, Some(format)) => time(format),
            (ExpiryOption::Time(old, _), Some(format)) if old == format => time(format),
            _ => None,
        };
        *self = new.ok_or(RedisError::SYNTAX)?;
        Ok(())
    }
}

impl ExpiryFormat {
    pub(super) const EX: ExpiryFormat = ExpiryFormat { unit_ms: 1000, is_relative: true };
    pub(super) const PX: ExpiryFormat = ExpiryFormat { unit_ms: 1, is_relative: true };
    pub(super) const EXAT: ExpiryFormat = ExpiryFormat { unit_ms: 1000, is_relative: false };
    pub(super) const PXAT: ExpiryFormat = ExpiryFormat { unit_ms: 1, is_relative: false };

    fn from_option(option: &str) -> Option<ExpiryFormat> {
        match option {
            "EX" => Some(ExpiryFormat::EX),
            "PX" => Some(ExpiryFormat::PX),
            "EXAT" => Some(ExpiryFormat::EXAT),
            "PXAT" => Some(ExpiryFormat::PXAT),
            _ => None,
        }
    }

    /// Converts the argument of EXPIRE or a related command to a Unix timestamp in milliseconds.
    fn to_unix_ms(self, arg: &[u8], now_ms: i64) -> RedisResult<i64> {
        self.checked_unix_ms(integer(arg)?, now_ms).ok_or_else(|| {
            let prefix = if self.unit_ms == 1 { "p" } else { "" };
            let suffix = if self.is_relative { "" } else { "at" };
            invalid_expire_time(&format!("{prefix}expire{suffix}"))
        })
    }

    /// Like [`Self::to_unix_ms`], but for a `command` that requires a positive argument.
    pub(super) fn positive_to_unix_ms(
        self,
        arg: &[u8],
        now_ms: i64,
        command: &str,
    ) -> RedisResult<i64> {
        let time = Some(integer::<i64>(arg)?).filter(|time| *time > 0);
        time.and_then(|time| self.checked_unix_ms(time, now_ms))
            .ok_or_else(|| invalid_expire_time(command))
    }

    fn checked_unix_ms(self, time: i64, now_ms: i64) -> Option<i64> {
        time.checked_mul(self.unit_ms)?.checked_add(self.origin_ms(now_ms))
    }

    fn origin_ms(self, now_ms: i64) -> i64 {
        if self.is_relative { now_ms } else { 0 }
    }

    /// `EXPIRE key time [NX | XX | GT | LT]`
    pub(super) fn expire(self, keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
        const OPTIONS: [&str; 4] = ["NX", "XX", "GT", "LT"];
        let options = Vec::from_iter(args[2..].iter().map(|arg| keyword(arg)));
        if let Some(index) = options.iter().position(|option| !OPTIONS.contains(&&**option)) {
            return Err(format!("ERR Unsupported option {}", quotable(&args[2 + index])).into());
        }
        let [nx, xx, gt, lt] = OPTIONS.map(|name| options.iter().any(|option| option == name));
        if nx && (xx || gt || lt) {
            return Err(RedisError::new(
                "ERR NX and XX, GT or LT options at the same time are not compatible",
            ));
        }
        if gt && lt {
            return Err(RedisError::new(
                "ERR GT and LT options at the same time are not compatible",
            ));
        }
        let slot = keys.at(&args[0]);
        let now_ms = keys.now_ms;
        let old = slot.expires_ms();
        let new = self.to_unix_ms(&args[1], now_ms)?;
        if let Some(option) = options.first() {
            keys.require_strong(&format!("EXPIRE {option}"))?;
        }
        let condition_met = slot.exists()
            && old.map_or(!xx && !gt, |old| !nx && (!gt || new > old) && (!lt || new < old));
        if condition_met {
            keys.at_mut(&args[0]).expire(Some(new), now_ms);
        }
        Ok(condition_met.into())
    }

    pub(super) fn ttl(self, keys: &KeySet<'_>, args: &[Bytes]) -> CommandResult {
        let slot = keys.at(&args[0]);
        Ok(RespReply::Integer(
            match slot.expires_ms().map(|end| end - self.origin_ms(keys.now_ms)) {
                Some(ms) => ms.saturating_add(self.unit_ms / 2) / self.unit_ms,
                None if slot.exists() => -1,
                None => -2,
            },
        ))
    }
}

fn invalid_expire_time(command: &str) -> RedisError {
    format!("ERR invalid expire time in '{command}' command").into()
}

pub(super) fn persist(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let now_ms = keys.now_ms;
    let slot = keys.at_mut(&args[0]);
    let expires = slot.expires_ms().is_some();
    if expires {
        slot.expire(None, now_ms);
    }
    Ok(expires.into())
}

/// `GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`
pub(super) fn getex(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let mut expiry = ExpiryOption::Absent;
    let mut argv = args[1..].iter();
    while let Some(option) = argv.next() {
        expiry.parse(&keyword(option), "PERSIST", &mut argv)?;
    }
    let now_ms = keys.now_ms;
    let slot = keys.at_mut(&args[0]);
    let Some(value) = slot.string()?.cloned() else { return Ok(RespReply::Null) };
    match expiry {
        ExpiryOption::Absent => {}
        ExpiryOption::Flag => slot.expire(None, now_ms),
        ExpiryOption::Time(format, time) => {
            slot.expire(Some(format.positive_to_unix_ms(time, now_ms, "getex")?), now_ms);
        }
    }
    Ok(RespReply::Bulk(value))
}

pub(super) fn exists(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    Ok(args.iter().filter(|key| keys.at(key).exists()).count().into())
}

pub(super) fn del(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    Ok(args.iter().filter_map(|key| keys.at_mut(key).delete()).count().into())
}

pub(super) fn rename(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    if !keys.at(&args[0]).exists() {
        return Err(RedisError::new("ERR no such key"));
    }
    let entry = keys.at_mut(&args[0]).delete();
    replace(keys.at_mut(&args[1]), entry);
    Ok(RespReply::OK)
}

pub(super) fn renamenx(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    if keys.at(&args[0]).exists() && keys.at(&args[1]).exists() {
        return Ok(false.into());
    }
    rename(keys, args).map(|_| true.into())
}

/// `COPY source destination [REPLACE]`
pub(super) fn copy(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    for (index, option) in args.iter().enumerate().skip(2) {
        match keyword(option).as_str() {
            "REPLACE" => {}
            "DB" if index + 1 < args.len() => {
                return Err(RedisError::unsupported("COPY does not support the DB option"));
            }
            _ => return Err(RedisError::SYNTAX),
        }
    }
    if args[0] == args[1] {
        return Err(RedisError::new("ERR source and destination objects are the same"));
    }
    let entry = keys.at(&args[0]).entry.clone();
    let copies = entry.is_some() && (args.len() > 2 || !keys.at(&args[1]).exists());
    if copies {
        replace(keys.at_mut(&args[1]), entry);
    }
    Ok(copies.into())
}

/// Replaces the value and expiry of a key in a strong bucket.
pub(super) fn replace(slot: &mut KeySlot, entry: Option<RedisEntry>) {
    slot.delete(); // marks it as edited; a strong bucket then stores whatever entry it has
    slot.entry = entry;
}
