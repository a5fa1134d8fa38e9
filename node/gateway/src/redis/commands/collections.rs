//! Set and hash commands, and the commands that sorted sets share with them.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};

use super::{counted_keys, listing::KeyScan};
use crate::redis::{
    arguments::{integer, keyword, pairs},
    error::{RedisError, RedisResult},
    keys::{
        CollectionType::{self, Hash, Set, SortedSet},
        KeySet,
    },
    reply::RespReply,
};

/// The maximum number of elements sampled with replacement, which the collection's size does not
/// limit.
const SAMPLES_MAX: i64 = 10_000;

pub(super) fn len(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> RedisResult<RespReply> {
    Ok(keys.at(&args[0]).elements(collection_type)?.len().into())
}

pub(super) fn contains(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> RedisResult<RespReply> {
    Ok(keys.at(&args[0]).elements(collection_type)?.contains_key(&args[1]).into())
}

pub(super) fn values(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> RedisResult<RespReply> {
    let elements = keys.at(&args[0]).elements(collection_type)?;
    Ok(RespReply::array(
        args[1..].iter().map(|name| Some(value(collection_type, elements.get(name)?))),
    ))
}

pub(super) fn remove(
    keys: &mut KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> RedisResult<RespReply> {
    Ok(keys.at_mut(&args[0]).remove(collection_type, &args[1..])?.into())
}

/// Returns all elements in one page, as Redis does for small collections.
pub(super) fn scan(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> RedisResult<RespReply> {
    let KeyScan { pattern, type_name: None, .. } = KeyScan::parse(&args[1..])? else {
        return Err(RedisError::SYNTAX);
    };
    let matching = keys
        .at(&args[0])
        .elements(collection_type)?
        .iter()
        .filter(|(name, _)| pattern.matches(name));
    let width = if collection_type == Set { 1 } else { 2 };
    let page = matching.flat_map(|(name, value)| [name, value].into_iter().take(width));
    Ok(RespReply::array([RespReply::text(0), RespReply::array(page)]))
}

/// `key [count [WITHVALUES | WITHSCORES]]`. A negative count allows repetitions.
pub(super) fn random(
    keys: &KeySet<'_>,
    args: &[Bytes],
    collection_type: CollectionType,
) -> RedisResult<RespReply> {
    let elements = Vec::from_iter(keys.at(&args[0]).elements(collection_type)?);
    let rng = &mut rand::rng();
    let Some(count) = args.get(1) else {
        return Ok(elements.choose(rng).map(|(name, _)| *name).into());
    };
    let sampled: Vec<_> = match integer::<i64>(count)? {
        count @ 0.. => elements.choose_multiple(rng, count as usize).copied().collect(),
        count if count >= -SAMPLES_MAX => {
            (count..0).filter_map(|_| elements.choose(rng).copied()).collect()
        }
        _ => {
            return Err(RedisError::unsupported(format!(
                "at most {SAMPLES_MAX} random elements can be requested"
            )));
        }
    };
    match &args[2..] {
        [] => Ok(RespReply::array(sampled.into_iter().map(|(name, _)| name))),
        [with]
            if matches!(
                (collection_type, &*keyword(with)),
                (Hash, "WITHVALUES") | (SortedSet, "WITHSCORES")
            ) =>
        {
            Ok(RespReply::Pairs(with_values(collection_type, sampled)))
        }
        _ => Err(RedisError::SYNTAX),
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

pub(super) fn hset(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    Ok(keys.at_mut(&args[0]).insert(Hash, pairs(&args[1..], "hset")?.collect())?.into())
}

pub(super) fn hsetnx(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let exists = keys.at(&args[0]).elements(Hash)?.contains_key(&args[1]);
    if exists { Ok(false.into()) } else { hset(keys, args) }
}

pub(super) fn hincrby(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    keys.at_mut(&args[0]).increment_field(&args[1], integer(&args[2])?).map(RespReply::Integer)
}

pub(super) fn hgetall(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    Ok(RespReply::Map(with_values(Hash, keys.at(&args[0]).elements(Hash)?)))
}

pub(super) fn hstrlen(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    Ok(keys.at(&args[0]).elements(Hash)?.get(&args[1]).map_or(0, Bytes::len).into())
}

/// Also writes members that already exist, so that this addition wins over a concurrent removal.
pub(super) fn sadd(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let members = args[1..].iter().map(|member| (member.clone(), Bytes::new()));
    Ok(keys.at_mut(&args[0]).insert(Set, members.collect())?.into())
}

pub(super) fn smismember(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let members = keys.at(&args[0]).elements(Set)?;
    Ok(RespReply::array(args[1..].iter().map(|member| members.contains_key(member))))
}

pub(super) fn spop(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let count: Option<usize> = match args {
        [_] => None,
        [_, count] => Some(integer(count)?),
        _ => return Err(RedisError::SYNTAX),
    };
    let members = keys.at(&args[0]).elements(Set)?;
    let sample_size = count.unwrap_or(1).min(members.len());
    let sampled = members.keys().cloned().choose_multiple(&mut rand::rng(), sample_size);
    keys.at_mut(&args[0]).remove(Set, &sampled)?;
    Ok(match count {
        None => sampled.first().into(),
        Some(_) => RespReply::Set(sampled.into_iter().map(RespReply::Bulk).collect()),
    })
}

pub(super) fn sintercard(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let (names, limit) = match counted_keys(args)? {
        ([], _) => return Err(RedisError::new("ERR numkeys should be greater than 0")),
        (names, []) => (names, 0),
        (names, [option, limit]) if keyword(option) == "LIMIT" => (names, integer(limit)?),
        _ => return Err(RedisError::SYNTAX),
    };
    let count = SetOperation::Intersection.evaluate(keys, names)?.len();
    Ok(RespReply::from(if limit == 0 { count } else { count.min(limit) }))
}

#[derive(Clone, Copy)]
pub(super) enum SetOperation {
    Union,
    Intersection,
    Difference,
}

impl SetOperation {
    pub(super) fn reply(self, keys: &KeySet<'_>, names: &[Bytes]) -> RedisResult<RespReply> {
        Ok(RespReply::Set(self.evaluate(keys, names)?.into_iter().map(RespReply::from).collect()))
    }

    fn evaluate<'a>(
        self,
        keys: &'a KeySet<'_>,
        names: &[Bytes],
    ) -> RedisResult<BTreeSet<&'a Bytes>> {
        let mut members = BTreeSet::from_iter(keys.at(&names[0]).elements(Set)?.keys());
        // visit each set once, so that the work is bounded by the loaded data
        for name in BTreeSet::from_iter(&names[1..]) {
            let other = keys.at(name).elements(Set)?;
            match self {
                SetOperation::Union => members.extend(other.keys()),
                SetOperation::Intersection => members.retain(|member| other.contains_key(*member)),
                SetOperation::Difference => {
                    other.keys().for_each(|member| _ = members.remove(member))
                }
            }
        }
        Ok(members)
    }
}
