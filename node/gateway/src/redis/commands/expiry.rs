//! The lifetime of keys of any type: expiry, existence, deletion, renaming.

use bytes::Bytes;

use crate::redis::{
    arguments::{integer, keyword},
    error::{Error, Result},
    keys::Keys,
    reply::Reply,
};

const INVALID: Error = Error::new("ERR invalid expire time");

/// One of the four ways to write a moment, named after the options of SET.
#[derive(Clone, Copy)]
pub(super) struct Time {
    unit_ms: i64,
    is_from_now: bool,
}

impl Time {
    pub(super) const EX: Time = Time { unit_ms: 1000, is_from_now: true };
    pub(super) const PX: Time = Time { unit_ms: 1, is_from_now: true };
    pub(super) const EXAT: Time = Time { unit_ms: 1000, is_from_now: false };
    pub(super) const PXAT: Time = Time { unit_ms: 1, is_from_now: false };

    pub(super) fn named(option: &str) -> Result<Time> {
        match option {
            "EX" => Ok(Time::EX),
            "PX" => Ok(Time::PX),
            "EXAT" => Ok(Time::EXAT),
            "PXAT" => Ok(Time::PXAT),
            _ => Err(Error::SYNTAX),
        }
    }

    /// In milliseconds since 1970.
    pub(super) fn moment(self, word: &[u8], now_ms: i64) -> Result<i64> {
        let ms = self.unit_ms.checked_mul(integer(word)?);
        ms.and_then(|ms| ms.checked_add(self.origin_ms(now_ms))).ok_or(INVALID)
    }

    /// The same where the number must be above 0.
    pub(super) fn positive(self, word: &[u8], now_ms: i64) -> Result<i64> {
        if integer::<i64>(word)? > 0 { self.moment(word, now_ms) } else { Err(INVALID) }
    }

    fn origin_ms(self, now_ms: i64) -> i64 {
        if self.is_from_now { now_ms } else { 0 }
    }

    /// `EXPIRE key time [NX | XX | GT | LT]`
    pub(super) fn expire(self, keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
        let (slot, now_ms) = (keys.at(&args[0]), keys.now_ms);
        let (old, new) = (slot.expires_ms(), self.moment(&args[1], now_ms)?);
        let mut is_met = slot.exists();
        for option in args[2..].iter().map(|word| keyword(word)) {
            is_met &= match option.as_str() {
                "NX" => old.is_none(),
                "XX" => old.is_some(),
                "GT" => old.is_some_and(|old| new > old),
                "LT" => old.is_none_or(|old| new < old),
                _ => return Err(Error::SYNTAX),
            };
            keys.need_order(&format!("EXPIRE {option}"))?;
        }
        if is_met {
            keys.at_mut(&args[0]).expire(Some(new), now_ms);
        }
        Ok(is_met.into())
    }

    pub(super) fn ttl(self, keys: &Keys<'_>, args: &[Bytes]) -> Result<Reply> {
        let slot = keys.at(&args[0]);
        Ok(Reply::Integer(match slot.expires_ms().map(|end| end - self.origin_ms(keys.now_ms)) {
            Some(ms) => ms.saturating_add(self.unit_ms / 2) / self.unit_ms,
            None if slot.exists() => -1,
            None => -2,
        }))
    }
}

pub(super) fn persist(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let (now_ms, slot) = (keys.now_ms, keys.at_mut(&args[0]));
    let expires = slot.expires_ms().is_some();
    if expires {
        slot.expire(None, now_ms);
    }
    Ok(expires.into())
}

pub(super) fn getex(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let (now_ms, slot) = (keys.now_ms, keys.at_mut(&args[0]));
    let value = slot.string()?.into();
    match &args[1..] {
        [] => {}
        [option] if keyword(option) == "PERSIST" => slot.expire(None, now_ms),
        [unit, time] => {
            slot.expire(Some(Time::named(&keyword(unit))?.positive(time, now_ms)?), now_ms)
        }
        _ => return Err(Error::SYNTAX),
    }
    Ok(value)
}

pub(super) fn exists(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    Ok(args.iter().filter(|key| keys.at(key).exists()).count().into())
}

pub(super) fn del(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    Ok(args.iter().filter_map(|key| keys.at_mut(key).delete()).count().into())
}

pub(super) fn rename(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    if !keys.at(&args[0]).exists() {
        return Err(Error::new("ERR no such key"));
    }
    let entry = keys.at_mut(&args[0]).delete();
    let target = keys.at_mut(&args[1]);
    target.delete(); // marks it as edited; a strong bucket then stores whatever entry it has
    target.entry = entry;
    Ok(Reply::OK)
}
