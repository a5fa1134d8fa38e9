//! Commands on sets and hashes, and those that sorted sets share with them.

use std::collections::BTreeSet;

use bytes::Bytes;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};

use super::{counted_keys, listing::Scan};
use crate::redis::{
    arguments::{integer, keyword, pairs},
    error::{Error, Result},
    keys::{
        Collection::{self, Hash, Set, SortedSet},
        Keys,
    },
    reply::Reply,
};

/// Most elements drawn with repetition. The size of the collection does not bound those.
const DRAWS_MAX: i64 = 10_000;

pub(super) fn len(keys: &Keys<'_>, args: &[Bytes], of: Collection) -> Result<Reply> {
    Ok(keys.at(&args[0]).elements(of)?.len().into())
}

pub(super) fn contains(keys: &Keys<'_>, args: &[Bytes], of: Collection) -> Result<Reply> {
    Ok(keys.at(&args[0]).elements(of)?.contains_key(&args[1]).into())
}

pub(super) fn values(keys: &Keys<'_>, args: &[Bytes], of: Collection) -> Result<Reply> {
    let elements = keys.at(&args[0]).elements(of)?;
    Ok(Reply::array(args[1..].iter().map(|name| Some(value(of, elements.get(name)?)))))
}

pub(super) fn remove(keys: &mut Keys<'_>, args: &[Bytes], of: Collection) -> Result<Reply> {
    Ok(keys.at_mut(&args[0]).remove(of, &args[1..])?.into())
}

/// One page has everything, as in Redis for small collections.
pub(super) fn scan(keys: &Keys<'_>, args: &[Bytes], of: Collection) -> Result<Reply> {
    let Scan { pattern, type_name: None, .. } = Scan::parse(&args[1..])? else {
        return Err(Error::SYNTAX);
    };
    let found = keys.at(&args[0]).elements(of)?.iter().filter(|(name, _)| pattern.matches(name));
    let width = if of == Set { 1 } else { 2 };
    let page = found.flat_map(|(name, value)| [name, value].into_iter().take(width));
    Ok(Reply::array([Reply::text(0), Reply::array(page)]))
}

/// `key [count [WITHVALUES | WITHSCORES]]`. A negative count allows repetitions.
pub(super) fn random(keys: &Keys<'_>, args: &[Bytes], of: Collection) -> Result<Reply> {
    let elements = Vec::from_iter(keys.at(&args[0]).elements(of)?);
    let rng = &mut rand::rng();
    let Some(count) = args.get(1) else {
        return Ok(elements.choose(rng).map(|(name, _)| *name).into());
    };
    let drawn: Vec<_> = match integer::<i64>(count)? {
        count @ 0.. => elements.choose_multiple(rng, count as usize).copied().collect(),
        count if count >= -DRAWS_MAX => {
            (count..0).filter_map(|_| elements.choose(rng).copied()).collect()
        }
        _ => return Err(Error::refused(format!("at most {DRAWS_MAX} elements are drawn at once"))),
    };
    match &args[2..] {
        [] => Ok(Reply::array(drawn.into_iter().map(|(name, _)| name))),
        [with]
            if matches!(
                (of, &*keyword(with)),
                (Hash, "WITHVALUES") | (SortedSet, "WITHSCORES")
            ) =>
        {
            Ok(Reply::Pairs(with_values(of, drawn)))
        }
        _ => Err(Error::SYNTAX),
    }
}

pub(super) fn with_values<'a>(
    of: Collection,
    elements: impl IntoIterator<Item = (&'a Bytes, &'a Bytes)>,
) -> Vec<Reply> {
    elements.into_iter().flat_map(|(name, held)| [name.into(), value(of, held)]).collect()
}

fn value(of: Collection, held: &Bytes) -> Reply {
    if of == SortedSet { Reply::Double(held.clone()) } else { held.into() }
}

pub(super) fn hset(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    Ok(keys.at_mut(&args[0]).insert(Hash, pairs(&args[1..], "hset")?.collect())?.into())
}

pub(super) fn hsetnx(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let exists = keys.at(&args[0]).elements(Hash)?.contains_key(&args[1]);
    if exists { Ok(false.into()) } else { hset(keys, args) }
}

pub(super) fn hincrby(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    keys.at_mut(&args[0]).increment_field(&args[1], integer(&args[2])?).map(Reply::Integer)
}

pub(super) fn hgetall(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    Ok(Reply::Map(with_values(Hash, keys.at(&args[0]).elements(Hash)?)))
}

pub(super) fn hstrlen(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    Ok(keys.at(&args[0]).elements(Hash)?.get(&args[1]).map_or(0, Bytes::len).into())
}

/// Members that are there already are written too: this addition must win over a concurrent removal.
pub(super) fn sadd(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let members = args[1..].iter().map(|member| (member.clone(), Bytes::new()));
    Ok(keys.at_mut(&args[0]).insert(Set, members.collect())?.into())
}

pub(super) fn smismember(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let members = keys.at(&args[0]).elements(Set)?;
    Ok(Reply::array(args[1..].iter().map(|member| members.contains_key(member))))
}

pub(super) fn spop(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let count: Option<usize> = match args {
        [_] => None,
        [_, count] => Some(integer(count)?),
        _ => return Err(Error::SYNTAX),
    };
    let members = keys.at(&args[0]).elements(Set)?;
    let wanted = count.unwrap_or(1).min(members.len());
    let drawn = members.keys().cloned().choose_multiple(&mut rand::rng(), wanted);
    keys.at_mut(&args[0]).remove(Set, &drawn)?;
    Ok(match count {
        None => drawn.first().into(),
        Some(_) => Reply::Set(drawn.into_iter().map(Reply::Bulk).collect()),
    })
}

pub(super) fn sintercard(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let (names, limit) = match counted_keys(args)? {
        ([], _) => return Err(Error::new("ERR numkeys should be greater than 0")),
        (names, []) => (names, 0),
        (names, [option, limit]) if keyword(option) == "LIMIT" => (names, integer(limit)?),
        _ => return Err(Error::SYNTAX),
    };
    let count = Algebra::Intersection.of(keys, names)?.len();
    Ok(Reply::from(if limit == 0 { count } else { count.min(limit) }))
}

#[derive(Clone, Copy)]
pub(super) enum Algebra {
    Union,
    Intersection,
    Difference,
}

impl Algebra {
    pub(super) fn reply(self, keys: &Keys<'_>, names: &[Bytes]) -> Result<Reply> {
        Ok(Reply::Set(self.of(keys, names)?.into_iter().map(Reply::from).collect()))
    }

    fn of<'a>(self, keys: &'a Keys<'_>, names: &[Bytes]) -> Result<BTreeSet<&'a Bytes>> {
        let mut members = BTreeSet::from_iter(keys.at(&names[0]).elements(Set)?.keys());
        // each set once, so that the work is bounded by what was loaded
        for name in BTreeSet::from_iter(&names[1..]) {
            let other = keys.at(name).elements(Set)?;
            match self {
                Algebra::Union => members.extend(other.keys()),
                Algebra::Intersection => members.retain(|member| other.contains_key(*member)),
                Algebra::Difference => other.keys().for_each(|member| _ = members.remove(member)),
            }
        }
        Ok(members)
    }
}
