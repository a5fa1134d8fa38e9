//! Commands on strings and numbers.

use std::ops::Range;

use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::Bytes;
use rust_decimal::Decimal;

use super::expiry::{ExpiryFormat, ExpiryOption};
use crate::redis::{
    arguments::{float, integer, keyword, pairs},
    error::{CommandResult, RedisError, RedisResult},
    keys::KeySet,
    reply::RespReply,
};

/// The number of decimal places that Redis keeps in the result of INCRBYFLOAT.
const DECIMAL_PLACES: u32 = 17;

/// `SET key value [NX | XX | IFEQ value] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`
pub(super) fn set(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let slot = keys.at(&args[0]);
    let now_ms = keys.now_ms;
    let mut condition = None;
    let mut expected = None;
    let mut returns_old = false;
    let mut expiry = ExpiryOption::Absent;
    let mut argv = args[2..].iter();
    while let Some(option) = argv.next().map(|arg| keyword(arg)) {
        match option.as_str() {
            "NX" | "XX" | "IFEQ" if condition.as_ref().is_none_or(|other| *other == option) => {
                if option == "IFEQ" {
                    expected = Some(argv.next().ok_or(RedisError::SYNTAX)?);
                }
                condition = Some(option);
            }
            "GET" => returns_old = true,
            _ => expiry.parse(&option, "KEEPTTL", &mut argv)?,
        }
    }
    let end = match expiry {
        ExpiryOption::Absent => None,
        ExpiryOption::Flag => slot.expires_ms(),
        ExpiryOption::Time(format, time) => Some(format.positive_to_unix_ms(time, now_ms, "set")?),
    };
    if let Some(option) = condition.as_deref().or(returns_old.then_some("GET")) {
        keys.require_strong(&format!("SET {option}"))?;
    }
    let old = if returns_old { Some(slot.string()?.into()) } else { None };
    let is_met = match condition.as_deref() {
        None => true,
        Some("NX") => !slot.exists(),
        Some("XX") => slot.exists(),
        Some(_) => slot.string()? == expected,
    };
    if !is_met {
        return Ok(old.unwrap_or(RespReply::Null));
    }
    match end {
        Some(end) if end <= now_ms => drop(keys.at_mut(&args[0]).delete()),
        end => keys.at_mut(&args[0]).set(args[1].clone(), end),
    }
    Ok(old.unwrap_or(RespReply::OK))
}

pub(super) fn setex(
    keys: &mut KeySet<'_>,
    args: &[Bytes],
    expiry_format: ExpiryFormat,
) -> CommandResult {
    let command = if expiry_format == ExpiryFormat::EX { "setex" } else { "psetex" };
    let end = expiry_format.positive_to_unix_ms(&args[1], keys.now_ms, command)?;
    keys.at_mut(&args[0]).set(args[2].clone(), Some(end));
    Ok(RespReply::OK)
}

pub(super) fn mset(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    pairs(args, "mset")?.for_each(|(key, value)| keys.at_mut(&key).set(value, None));
    Ok(RespReply::OK)
}

pub(super) fn msetnx(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    if pairs(args, "msetnx")?.any(|(key, _)| keys.at(&key).exists()) {
        return Ok(false.into());
    }
    mset(keys, args).map(|_| true.into())
}

pub(super) fn mget(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    Ok(RespReply::array(args.iter().map(|key| keys.at(key).string().unwrap_or(None))))
}

pub(super) fn getset(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let old = keys.at(&args[0]).string()?.into();
    keys.at_mut(&args[0]).set(args[1].clone(), None);
    Ok(old)
}

pub(super) fn getdel(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let old = keys.at(&args[0]).string()?.into();
    keys.at_mut(&args[0]).delete();
    Ok(old)
}

pub(super) fn getrange(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let first = integer(&args[1])?;
    let last = integer(&args[2])?;
    let string = string_or_empty(keys, &args[0])?;
    Ok(RespReply::Bulk(string.slice(substring_range(first, last, string.len()))))
}

pub(super) fn setrange(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let offset =
        usize::try_from(integer::<i64>(&args[1])?).map_err(|_| "ERR offset is out of range")?;
    if args[2].is_empty() {
        return Ok(string_or_empty(keys, &args[0])?.len().into());
    }
    overwrite(keys, &args[0], offset, &args[2]).map(RespReply::from)
}

pub(super) fn append(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let end = string_or_empty(keys, &args[0])?.len();
    overwrite(keys, &args[0], end, &args[1]).map(RespReply::from)
}

/// Writes `part` into a string at `offset`, padding with zero bytes, and returns the new length.
pub(super) fn overwrite(
    keys: &mut KeySet<'_>,
    key: &[u8],
    offset: usize,
    part: &[u8],
) -> RedisResult<usize> {
    let mut string = string_or_empty(keys, key)?.to_vec();
    let end = offset + part.len();
    if end > VALUE_BYTES_MAX {
        return Err(RedisError::new(
            "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
        ));
    }
    string.resize(string.len().max(end), 0);
    string[offset..end].copy_from_slice(part);
    let length = string.len();
    let slot = keys.at_mut(key);
    slot.set(string.into(), slot.expires_ms());
    Ok(length)
}

pub(super) fn incr(keys: &mut KeySet<'_>, args: &[Bytes], by: i64) -> CommandResult {
    keys.at_mut(&args[0]).increment(by).map(RespReply::Integer)
}

pub(super) fn negated(arg: &[u8]) -> RedisResult<i64> {
    integer::<i64>(arg)?.checked_neg().ok_or(RedisError::new("ERR decrement would overflow"))
}

pub(super) fn incrbyfloat(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let slot = keys.at_mut(&args[0]);
    let sum = add_floats(slot.string()?.map_or(&b"0"[..], |old| old), &args[1])?;
    slot.set(sum.clone(), slot.expires_ms());
    Ok(RespReply::Bulk(sum))
}

/// Adds two numbers and formats the sum without an exponent.
///
/// Redis uses C's `long double`, in which 0.1 + 0.2 prints as 0.3. Decimal arithmetic has the same
/// property. Numbers beyond its 28 digits are added as `f64`.
pub(super) fn add_floats(left: &[u8], right: &[u8]) -> RedisResult<Bytes> {
    let binary_sum = float(left)? + float(right)?;
    if !binary_sum.is_finite() {
        return Err(RedisError::new("ERR increment would produce NaN or Infinity"));
    }
    let decimal = |number: &[u8]| {
        let exact = str::from_utf8(number)
            .ok()
            .filter(|text| text.len() <= 64)
            .and_then(|text| Decimal::from_str_exact(text).ok());
        exact.or_else(|| float(number).ok()?.to_string().parse().ok())
    };
    Ok(match decimal(left).zip(decimal(right)).and_then(|(left, right)| left.checked_add(right)) {
        Some(sum) => sum.round_dp(DECIMAL_PLACES).normalize().to_string().into(),
        None => format!("{binary_sum:.0}").into(),
    })
}

/// Returns the string value of a key, or an empty string if the key does not exist.
pub(super) fn string_or_empty(keys: &KeySet<'_>, key: &[u8]) -> RedisResult<Bytes> {
    Ok(keys.at(key).string()?.cloned().unwrap_or_default())
}

/// Converts inclusive indexes into a range clamped to `length`. Negative indexes count from the
/// end.
pub(crate) fn index_range(first: i64, last: i64, length: usize) -> Range<usize> {
    let length = length as i64;
    let index = |index: i64| if index < 0 { index + length } else { index };
    let start = index(first).clamp(0, length);
    start as usize..index(last).saturating_add(1).clamp(start, length) as usize
}

/// Like [`index_range`], but an end index before the start of a string selects its first item.
pub(super) fn substring_range(first: i64, last: i64, length: usize) -> Range<usize> {
    let mut range = index_range(first, last, length);
    if range.end == 0 && (first >= 0 || first <= last) {
        range.end = length.min(1);
    }
    range
}

pub(super) fn delifeq(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let slot = keys.at_mut(&args[0]);
    Ok((slot.string()? == Some(&args[1]) && slot.delete().is_some()).into())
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
