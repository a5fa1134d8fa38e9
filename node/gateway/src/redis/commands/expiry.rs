//! Generic key commands: expiry, existence, deletion and renaming.

use bytes::Bytes;

use crate::redis::{
    arguments::{integer, keyword},
    error::{RedisError, RedisResult},
    keys::KeySet,
    reply::RespReply,
};

const INVALID_EXPIRE_TIME: RedisError = RedisError::new("ERR invalid expire time");

/// One of the four expiry time formats, named after the options of SET.
#[derive(Clone, Copy)]
pub(super) struct ExpiryFormat {
    unit_ms: i64,
    is_relative: bool,
}

impl ExpiryFormat {
    pub(super) const EX: ExpiryFormat = ExpiryFormat { unit_ms: 1000, is_relative: true };
    pub(super) const PX: ExpiryFormat = ExpiryFormat { unit_ms: 1, is_relative: true };
    pub(super) const EXAT: ExpiryFormat = ExpiryFormat { unit_ms: 1000, is_relative: false };
    pub(super) const PXAT: ExpiryFormat = ExpiryFormat { unit_ms: 1, is_relative: false };

    pub(super) fn from_option(option: &str) -> RedisResult<ExpiryFormat> {
        match option {
            "EX" => Ok(ExpiryFormat::EX),
            "PX" => Ok(ExpiryFormat::PX),
            "EXAT" => Ok(ExpiryFormat::EXAT),
            "PXAT" => Ok(ExpiryFormat::PXAT),
            _ => Err(RedisError::SYNTAX),
        }
    }

    /// Converts the argument to a Unix timestamp in milliseconds.
    pub(super) fn to_unix_ms(self, arg: &[u8], now_ms: i64) -> RedisResult<i64> {
        let ms = self.unit_ms.checked_mul(integer(arg)?);
        ms.and_then(|ms| ms.checked_add(self.origin_ms(now_ms))).ok_or(INVALID_EXPIRE_TIME)
    }

    /// Like [`Self::to_unix_ms`], but requires a positive argument.
    pub(super) fn positive_to_unix_ms(self, arg: &[u8], now_ms: i64) -> RedisResult<i64> {
        if integer::<i64>(arg)? > 0 {
            self.to_unix_ms(arg, now_ms)
        } else {
            Err(INVALID_EXPIRE_TIME)
        }
    }

    fn origin_ms(self, now_ms: i64) -> i64 {
        if self.is_relative { now_ms } else { 0 }
    }

    /// `EXPIRE key time [NX | XX | GT | LT]`
    pub(super) fn expire(self, keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
        let (slot, now_ms) = (keys.at(&args[0]), keys.now_ms);
        let (old, new) = (slot.expires_ms(), self.to_unix_ms(&args[1], now_ms)?);
        let mut condition_met = slot.exists();
        for option in args[2..].iter().map(|arg| keyword(arg)) {
            condition_met &= match option.as_str() {
                "NX" => old.is_none(),
                "XX" => old.is_some(),
                "GT" => old.is_some_and(|old| new > old),
                "LT" => old.is_none_or(|old| new < old),
                _ => return Err(RedisError::SYNTAX),
            };
            keys.require_strong(&format!("EXPIRE {option}"))?;
        }
        if condition_met {
            keys.at_mut(&args[0]).expire(Some(new), now_ms);
        }
        Ok(condition_met.into())
    }

    pub(super) fn ttl(self, keys: &KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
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

pub(super) fn persist(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let (now_ms, slot) = (keys.now_ms, keys.at_mut(&args[0]));
    let expires = slot.expires_ms().is_some();
    if expires {
        slot.expire(None, now_ms);
    }
    Ok(expires.into())
}

pub(super) fn getex(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let (now_ms, slot) = (keys.now_ms, keys.at_mut(&args[0]));
    let value = slot.string()?.into();
    match &args[1..] {
        [] => {}
        [option] if keyword(option) == "PERSIST" => slot.expire(None, now_ms),
        [unit, time] => slot.expire(
            Some(ExpiryFormat::from_option(&keyword(unit))?.positive_to_unix_ms(time, now_ms)?),
            now_ms,
        ),
        _ => return Err(RedisError::SYNTAX),
    }
    Ok(value)
}

pub(super) fn exists(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    Ok(args.iter().filter(|key| keys.at(key).exists()).count().into())
}

pub(super) fn del(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    Ok(args.iter().filter_map(|key| keys.at_mut(key).delete()).count().into())
}

pub(super) fn rename(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    if !keys.at(&args[0]).exists() {
        return Err(RedisError::new("ERR no such key"));
    }
    let entry = keys.at_mut(&args[0]).delete();
    let target = keys.at_mut(&args[1]);
    target.delete(); // marks it as edited; a strong bucket then stores whatever entry it has
    target.entry = entry;
    Ok(RespReply::OK)
}
