//! Commands on strings and numbers.

use std::ops::Range;

use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::Bytes;

use super::expiry::Time;
use crate::redis::{
    arguments::{integer, keyword, pairs},
    error::{Error, Result},
    keys::Keys,
    reply::Reply,
};

/// `SET key value [NX | XX | IFEQ value] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn set(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let (slot, now_ms) = (keys.at(&args[0]), keys.now_ms);
    let (mut is_met, mut expiry, mut old) = (None, None, None);
    let mut words = args[2..].iter();
    while let Some(option) = words.next().map(|word| keyword(word)) {
        if matches!(option.as_str(), "NX" | "XX" | "IFEQ" | "GET") {
            keys.need_order(&format!("SET {option}"))?;
        }
        let mut value = || words.next().ok_or(Error::SYNTAX);
        match option.as_str() {
            "NX" if is_met.is_none() => is_met = Some(!slot.exists()),
            "XX" if is_met.is_none() => is_met = Some(slot.exists()),
            "IFEQ" if is_met.is_none() => is_met = Some(slot.string()? == Some(value()?)),
            "GET" => old = Some(slot.string()?.into()),
            "KEEPTTL" if expiry.is_none() => expiry = Some(slot.expires_ms()),
            unit if expiry.is_none() => {
                expiry = Some(Some(Time::named(unit)?.positive(value()?, now_ms)?))
            }
            _ => return Err(Error::SYNTAX),
        }
    }
    if is_met == Some(false) {
        return Ok(old.unwrap_or(Reply::Null));
    }
    match expiry.flatten() {
        Some(end) if end <= now_ms => drop(keys.at_mut(&args[0]).delete()),
        end => keys.at_mut(&args[0]).set(args[1].clone(), end),
    }
    Ok(old.unwrap_or(Reply::OK))
}

pub(super) fn setex(keys: &mut Keys<'_>, args: &[Bytes], time: Time) -> Result<Reply> {
    let end = time.positive(&args[1], keys.now_ms)?;
    keys.at_mut(&args[0]).set(args[2].clone(), Some(end));
    Ok(Reply::OK)
}

pub(super) fn mset(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    pairs(args, "mset")?.for_each(|(key, value)| keys.at_mut(&key).set(value, None));
    Ok(Reply::OK)
}

pub(super) fn msetnx(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    if pairs(args, "msetnx")?.any(|(key, _)| keys.at(&key).exists()) {
        return Ok(false.into());
    }
    mset(keys, args).map(|_| true.into())
}

pub(super) fn mget(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    Ok(Reply::array(args.iter().map(|key| keys.at(key).string().unwrap_or(None))))
}

pub(super) fn getset(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let old = keys.at(&args[0]).string()?.into();
    keys.at_mut(&args[0]).set(args[1].clone(), None);
    Ok(old)
}

pub(super) fn getdel(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let old = keys.at(&args[0]).string()?.into();
    keys.at_mut(&args[0]).delete();
    Ok(old)
}

pub(super) fn getrange(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let string = bytes(keys, &args[0])?;
    let mut range = index_range(&args[1], &args[2], string.len())?;
    // unlike in ZRANGE, a last index before the beginning means the first byte
    let (first, last): (i64, i64) = (integer(&args[1])?, integer(&args[2])?);
    if range.end == 0 && (first >= 0 || first <= last) {
        range.end = string.len().min(1);
    }
    Ok(Reply::Bulk(string.slice(range)))
}

pub(super) fn append(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let joined = [bytes(keys, &args[0])?, args[1].clone()].concat();
    let (length, slot) = (joined.len(), keys.at_mut(&args[0]));
    if length > VALUE_BYTES_MAX {
        return Err(Error::refused(format!("a string has at most {VALUE_BYTES_MAX} bytes")));
    }
    slot.set(joined.into(), slot.expires_ms());
    Ok(length.into())
}

pub(super) fn incr(keys: &mut Keys<'_>, args: &[Bytes], by: i64) -> Result<Reply> {
    keys.at_mut(&args[0]).increment(by).map(Reply::Integer)
}

pub(super) fn negated(word: &[u8]) -> Result<i64> {
    integer::<i64>(word)?.checked_neg().ok_or(Error::OVERFLOW)
}

/// A key that does not exist is an empty string.
pub(super) fn bytes(keys: &Keys<'_>, key: &[u8]) -> Result<Bytes> {
    Ok(keys.at(key).string()?.cloned().unwrap_or_default())
}

/// From the first index to the last, both included and cut to `length`. Negative ones count from the end.
pub(super) fn index_range(first: &[u8], last: &[u8], length: usize) -> Result<Range<usize>> {
    let length = length as i64;
    let index =
        |word| integer::<i64>(word).map(|index| if index < 0 { index + length } else { index });
    let start = index(first)?.clamp(0, length);
    Ok(start as usize..index(last)?.saturating_add(1).clamp(start, length) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It was empty, where Redis 7 has the first byte.
    #[test]
    fn a_range_that_ends_before_the_string_has_its_first_byte() {
        let slots = [("k".into(), Default::default())].into();
        let mut keys = Keys { slots, now_ms: 0, unordered: None };
        keys.at_mut(b"k").set("abc".into(), None);
        for (first, expected) in [("0", "a"), ("-9", "a"), ("-8", ""), ("1", "")] {
            let args = ["k", first, "-9"].map(Bytes::from);
            assert_eq!(getrange(&mut keys, &args), Ok(Reply::text(expected)), "{first}");
        }
    }
}
