//! Set and hash commands, and the commands that sorted sets share with them.

use bytes::Bytes;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};

use super::{
    listing::{KeyScan, parse_cursor},
    strings::add_floats,
};
use crate::redis::{
    arguments::{float, integer, integer_in, keyword, pairs, unsigned},
    error::{CommandResult, RedisError, RedisResult},
    keys::{
        CollectionType::{self, Hash, Set, SortedSet},
        KeySet,
    },
    reply::RespReply,
    selection::Selection,
};

/// The maximum number of elements sampled with replacement, which the collection's size does not
/// limit.
const SAMPLES_MAX: i64 = 10_000;

/// Selects the elements that are named by every `step`-th argument.
pub(super) fn named(of: CollectionType, args: &[Bytes], step: usize) -> Option<Selection> {
    Some(Selection::Named(of, args.iter().step_by(step).cloned().collect()))
}

pub(super) fn scan_selection(args: &[Bytes], collection_type: CollectionType) -> Option<Selection> {
    let count = KeyScan::parse(&args[1..], Some(collection_type)).ok()?.count;
    Some(Selection::Page { collection_type, cursor: parse_cursor(&args[1]).ok()?, count })
}

pub(super) fn random_selection(args: &[Bytes], of: CollectionType) -> Option<Selection> {
    let count: i64 = args.get(1).map_or(Ok(1), |count| integer(count)).ok()?;
    Some(Selection::Sample(of, count.max(-SAMPLES_MAX).unsigned_abs() as usize))
}

pub(super) fn len(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> CommandResult {
    let slot = keys.at(&args[0]);
    Ok(slot.counted().unwrap_or(slot.elements(collection_type)?.len()).into())
}

pub(super) fn contains(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> CommandResult {
    Ok(keys.at(&args[0]).elements(collection_type)?.contains_key(&args[1]).into())
}

pub(super) fn values(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> CommandResult {
    let elements = keys.at(&args[0]).elements(collection_type)?;
    Ok(RespReply::array(
        args[1..].iter().map(|name| Some(value(collection_type, elements.get(name)?))),
    ))
}

pub(super) fn remove(
    keys: &mut KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> CommandResult {
    Ok(keys.at_mut(&args[0]).remove(collection_type, &args[1..])?.into())
}

/// Returns the loaded elements. A whole value is one page, as a small collection is in Redis.
pub(super) fn scan(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> CommandResult {
    parse_cursor(&args[1])?;
    let slot = keys.at(&args[0]);
    let elements = slot.elements(collection_type)?;
    let mut page = Vec::new();
    // Redis checks the options only if the key exists
    if slot.exists() {
        let scan = KeyScan::parse(&args[1..], Some(collection_type))?;
        let width = if collection_type == Set || scan.omits_values { 1 } else { 2 };
        let matching = elements.iter().filter(|(name, _)| scan.pattern.matches(name));
        page.extend(matching.flat_map(|(name, value)| [name, value].into_iter().take(width)));
    }
    let cursor = slot.selected.map_or(0, |selected| selected.cursor);
    Ok(RespReply::array([RespReply::text(cursor), RespReply::array(page)]))
}

/// `key [count [WITHVALUES | WITHSCORES]]`. A negative count allows repetitions.
pub(super) fn random(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> CommandResult {
    if collection_type == Set && args.len() > 2 {
        return Err(RedisError::SYNTAX);
    }
    let count = args.get(1).map(|count| integer_in(count, -i64::MAX, i64::MAX)).transpose()?;
    let option = if collection_type == Hash { "WITHVALUES" } else { "WITHSCORES" };
    let returns_values = match args {
        [_] | [_, _] => false,
        [_, _, with] if keyword(with) == option => true,
        _ => return Err(RedisError::SYNTAX),
    };
    if returns_values && count.is_some_and(|count| count.abs() > i64::MAX / 2) {
        return Err(RedisError::new("ERR value is out of range"));
    }
    let elements = Vec::from_iter(keys.at(&args[0]).elements(collection_type)?);
    let rng = &mut rand::rng();
    let sampled: Vec<_> = match count {
        None => return Ok(elements.choose(rng).map(|(name, _)| *name).into()),
        Some(count @ 0..) => elements.sample(rng, count as usize).copied().collect(),
        Some(count) if count >= -SAMPLES_MAX || elements.is_empty() => {
            (count..0).map_while(|_| elements.choose(rng).copied()).collect()
        }
        Some(_) => {
            return Err(RedisError::unsupported(format!(
                "at most {SAMPLES_MAX} random elements can be requested"
            )));
        }
    };
    Ok(elements_reply(collection_type, sampled, returns_values))
}

/// Returns the names of the elements, or pairs of names and values if `returns_values` is true.
pub(super) fn elements_reply<'a>(
    collection_type: CollectionType,
    elements: Vec<(&'a Bytes, &'a Bytes)>,
    returns_values: bool,
) -> RespReply {
    if returns_values {
        RespReply::Pairs(with_values(collection_type, elements))
    } else {
        RespReply::array(elements.into_iter().map(|(name, _)| name))
    }
}

pub(super) fn with_values<'a>(
    collection_type: CollectionType,
    elements: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>,
) -> Vec<RespReply> {
    elements
        .into_iter()
        .flat_map(|(name, stored)| [name.into(), value(collection_type, stored)])
        .collect()
}

fn value(collection_type: CollectionType, stored: &Bytes) -> RespReply {
    if collection_type == SortedSet { RespReply::Double(stored.clone()) } else { stored.into() }
}

pub(super) fn hset(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    Ok(keys.at_mut(&args[0]).insert(Hash, pairs(&args[1..], "hset")?.collect())?.into())
}

pub(super) fn hmset(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    keys.at_mut(&args[0]).insert(Hash, pairs(&args[1..], "hmset")?.collect())?;
    Ok(RespReply::OK)
}

pub(super) fn hsetnx(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let exists = keys.at(&args[0]).elements(Hash)?.contains_key(&args[1]);
    if exists { Ok(false.into()) } else { hset(keys, args) }
}

pub(super) fn hincrby(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    keys.at_mut(&args[0]).increment_field(&args[1], integer(&args[2])?).map(RespReply::Integer)
}

pub(super) fn hincrbyfloat(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    if float(&args[2])?.is_infinite() {
        return Err(RedisError::new("ERR value is NaN or Infinity"));
    }
    let slot = keys.at_mut(&args[0]);
    let old = slot.elements(Hash)?.get(&args[1]).map_or(&b"0"[..], |old| old);
    float(old).map_err(|_| "ERR hash value is not a float")?;
    let sum = add_floats(old, &args[2])?;
    slot.insert(Hash, [(args[1].clone(), sum.clone())].into())?;
    Ok(RespReply::Bulk(sum))
}

pub(super) fn hgetall(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    Ok(RespReply::Map(with_values(Hash, keys.at(&args[0]).elements(Hash)?)))
}

pub(super) fn hstrlen(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    Ok(keys.at(&args[0]).elements(Hash)?.get(&args[1]).map_or(0, Bytes::len).into())
}

/// Also writes members that already exist, so that this addition wins over a concurrent removal.
pub(super) fn sadd(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let members = args[1..].iter().map(|member| (member.clone(), Bytes::new()));
    Ok(keys.at_mut(&args[0]).insert(Set, members.collect())?.into())
}

pub(super) fn smismember(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let members = keys.at(&args[0]).elements(Set)?;
    Ok(RespReply::array(args[1..].iter().map(|member| members.contains_key(member))))
}

pub(super) fn spop(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let count = pop_count(args)?;
    let members = keys.at(&args[0]).elements(Set)?;
    let sample_size = count.unwrap_or(1).min(members.len());
    let sampled = members.keys().cloned().sample(&mut rand::rng(), sample_size);
    keys.at_mut(&args[0]).remove(Set, &sampled)?;
    Ok(match count {
        None => sampled.first().into(),
        Some(_) => RespReply::Set(sampled.into_iter().map(RespReply::Bulk).collect()),
    })
}

/// Parses `key [count]`.
pub(super) fn pop_count(args: &[Bytes]) -> RedisResult<Option<usize>> {
    match args {
        [_] => Ok(None),
        [_, count] => unsigned(count, "ERR value is out of range, must be positive").map(Some),
        _ => Err(RedisError::SYNTAX),
    }
}

/// `SMOVE source destination member`
pub(super) fn smove(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    if !keys.at(&args[0]).exists() {
        return Ok(false.into());
    }
    keys.at(&args[1]).elements(Set)?;
    let is_member = keys.at(&args[0]).elements(Set)?.contains_key(&args[2]);
    if is_member && args[0] != args[1] {
        sadd(keys, &args[1..])?; // first, because it can fail
        keys.at_mut(&args[0]).remove(Set, &args[2..])?;
    }
    Ok(is_member.into())
}
