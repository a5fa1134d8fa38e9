//! Commands on strings and numbers.

use std::ops::Range;

use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::Bytes;

use super::expiry::ExpiryFormat;
use crate::redis::{
    arguments::{integer, keyword, pairs},
    error::{RedisError, RedisResult},
    keys::KeySet,
    reply::RespReply,
};

/// `SET key value [NX | XX | IFEQ value] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn set(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let (slot, now_ms) = (keys.at(&args[0]), keys.now_ms);
    let (mut is_met, mut expiry, mut old) = (None, None, None);
    let mut argv = args[2..].iter();
    while let Some(option) = argv.next().map(|arg| keyword(arg)) {
        if matches!(option.as_str(), "NX" | "XX" | "IFEQ" | "GET") {
            keys.require_strong(&format!("SET {option}"))?;
        }
        let mut value = || argv.next().ok_or(RedisError::SYNTAX);
        match option.as_str() {
            "NX" if is_met.is_none() => is_met = Some(!slot.exists()),
            "XX" if is_met.is_none() => is_met = Some(slot.exists()),
            "IFEQ" if is_met.is_none() => is_met = Some(slot.string()? == Some(value()?)),
            "GET" => old = Some(slot.string()?.into()),
            "KEEPTTL" if expiry.is_none() => expiry = Some(slot.expires_ms()),
            unit if expiry.is_none() => {
                expiry = Some(Some(
                    ExpiryFormat::from_option(unit)?.positive_to_unix_ms(value()?, now_ms)?,
                ))
            }
            _ => return Err(RedisError::SYNTAX),
        }
    }
    if is_met == Some(false) {
        return Ok(old.unwrap_or(RespReply::Null));
    }
    match expiry.flatten() {
        Some(end) if end <= now_ms => drop(keys.at_mut(&args[0]).delete()),
        end => keys.at_mut(&args[0]).set(args[1].clone(), end),
    }
    Ok(old.unwrap_or(RespReply::OK))
}

pub(super) fn setex(
    keys: &mut KeySet<'_>,
    args: &[Bytes],
    expiry_format: ExpiryFormat,
) -> RedisResult<RespReply> {
    let end = expiry_format.positive_to_unix_ms(&args[1], keys.now_ms)?;
    keys.at_mut(&args[0]).set(args[2].clone(), Some(end));
    Ok(RespReply::OK)
}

pub(super) fn mset(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    pairs(args, "mset")?.for_each(|(key, value)| keys.at_mut(&key).set(value, None));
    Ok(RespReply::OK)
}

pub(super) fn msetnx(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    if pairs(args, "msetnx")?.any(|(key, _)| keys.at(&key).exists()) {
        return Ok(false.into());
    }
    mset(keys, args).map(|_| true.into())
}

pub(super) fn mget(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    Ok(RespReply::array(args.iter().map(|key| keys.at(key).string().unwrap_or(None))))
}

pub(super) fn getset(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let old = keys.at(&args[0]).string()?.into();
    keys.at_mut(&args[0]).set(args[1].clone(), None);
    Ok(old)
}

pub(super) fn getdel(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let old = keys.at(&args[0]).string()?.into();
    keys.at_mut(&args[0]).delete();
    Ok(old)
}

pub(super) fn getrange(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let string = string_or_empty(keys, &args[0])?;
    let mut range = index_range(&args[1], &args[2], string.len())?;
    // unlike in ZRANGE, an end index before the start of the string selects the first byte
    let (first, last): (i64, i64) = (integer(&args[1])?, integer(&args[2])?);
    if range.end == 0 && (first >= 0 || first <= last) {
        range.end = string.len().min(1);
    }
    Ok(RespReply::Bulk(string.slice(range)))
}

pub(super) fn append(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let joined = [string_or_empty(keys, &args[0])?, args[1].clone()].concat();
    let (length, slot) = (joined.len(), keys.at_mut(&args[0]));
    if length > VALUE_BYTES_MAX {
        return Err(RedisError::unsupported(format!(
            "the string would exceed the limit of {VALUE_BYTES_MAX} bytes"
        )));
    }
    slot.set(joined.into(), slot.expires_ms());
    Ok(length.into())
}

pub(super) fn incr(keys: &mut KeySet<'_>, args: &[Bytes], by: i64) -> RedisResult<RespReply> {
    keys.at_mut(&args[0]).increment(by).map(RespReply::Integer)
}

pub(super) fn negated(arg: &[u8]) -> RedisResult<i64> {
    integer::<i64>(arg)?.checked_neg().ok_or(RedisError::OVERFLOW)
}

/// Returns the string value of a key, or an empty string if the key does not exist.
pub(super) fn string_or_empty(keys: &KeySet<'_>, key: &[u8]) -> RedisResult<Bytes> {
    Ok(keys.at(key).string()?.cloned().unwrap_or_default())
}

/// Converts inclusive indexes into a range clamped to `length`. Negative indexes count from the
/// end.
pub(super) fn index_range(first: &[u8], last: &[u8], length: usize) -> RedisResult<Range<usize>> {
    let length = length as i64;
    let index =
        |arg| integer::<i64>(arg).map(|index| if index < 0 { index + length } else { index });
    let start = index(first)?.clamp(0, length);
    Ok(start as usize..index(last)?.saturating_add(1).clamp(start, length) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Regression test: the result used to be empty, whereas Redis 7 returns the first byte.
    #[test]
    fn getrange_ending_before_the_string_returns_the_first_byte() {
        let slots = [("k".into(), Default::default())].into();
        let mut keys = KeySet { slots, now_ms: 0, non_strong_gateway: None };
        keys.at_mut(b"k").set("abc".into(), None);
        for (first, expected) in [("0", "a"), ("-9", "a"), ("-8", ""), ("1", "")] {
            let args = ["k", first, "-9"].map(Bytes::from);
            assert_eq!(getrange(&mut keys, &args), Ok(RespReply::text(expected)), "{first}");
        }
    }
}
