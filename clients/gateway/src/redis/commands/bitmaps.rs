//! Commands on the bits of a string. Bit 0 is the most significant bit of the first byte.

use atoll_wire::limits::VALUE_BYTES_MAX;
use bytes::Bytes;

use super::strings::{overwrite, string_or_empty, substring_range};
use crate::redis::{
    arguments::{integer, keyword},
    error::{CommandResult, RedisError, RedisResult},
    keys::KeySet,
    reply::RespReply,
};

pub(super) fn getbit(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let (index, mask) = locate(&args[1])?;
    Ok(string_or_empty(keys, &args[0])?.get(index).is_some_and(|byte| byte & mask != 0).into())
}

pub(super) fn setbit(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let (index, mask) = locate(&args[1])?;
    let bit = match &args[2][..] {
        b"0" => 0,
        b"1" => mask,
        _ => return Err(RedisError::new("ERR bit is not an integer or out of range")),
    };
    let old = string_or_empty(keys, &args[0])?.get(index).copied().unwrap_or(0);
    overwrite(keys, &args[0], index, &[(old & !mask) | bit])?;
    Ok((old & mask != 0).into())
}

/// `BITCOUNT key [first last [BYTE | BIT]]`
pub(super) fn bitcount(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let (first, last) = match args {
        [_] => (0, -1),
        [_, first, last] | [_, first, last, _] => (integer(first)?, integer(last)?),
        _ => return Err(RedisError::SYNTAX),
    };
    let unit_bits = match args.get(3).map(|unit| keyword(unit)).as_deref() {
        None | Some("BYTE") => 8,
        Some("BIT") => 1,
        Some(_) => return Err(RedisError::SYNTAX),
    };
    let string = string_or_empty(keys, &args[0])?;
    let units = substring_range(first, last, string.len() * 8 / unit_bits);
    let ones_before = |bit: usize| {
        let whole: u32 = string[..bit / 8].iter().map(|byte| byte.count_ones()).sum();
        whole + string.get(bit / 8).map_or(0, |byte| (byte & !(0xff >> (bit % 8))).count_ones())
    };
    let ones = ones_before(units.end * unit_bits) - ones_before(units.start * unit_bits);
    Ok(RespReply::Integer(ones.into()))
}

/// Converts a bit offset to the index of its byte and its mask.
fn locate(offset: &[u8]) -> RedisResult<(usize, u8)> {
    let offset = integer::<usize>(offset)
        .ok()
        .filter(|offset| offset / 8 < VALUE_BYTES_MAX)
        .ok_or("ERR bit offset is not an integer or out of range")?;
    Ok((offset / 8, 0x80 >> (offset % 8)))
}
