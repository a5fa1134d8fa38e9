//! Commands on sorted sets. They are stored by member and sorted for each command, which is cheap
//! at a thousand members.

use std::cmp::Ordering;

use bytes::Bytes;

use super::{collections::with_values, strings::index_range};
use crate::redis::{
    arguments::{float, integer, keyword, pairs},
    error::{RedisError, RedisResult},
    keys::{CollectionType::SortedSet, Elements, KeySet},
    reply::RespReply,
};

/// A member and its score as text.
type ScoredMember<'a> = (&'a Bytes, &'a Bytes);

/// The attribute that the bounds of a range refer to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RangeBy {
    Rank,
    Score,
    Name,
}

/// `ZADD key [NX | XX] [GT | LT] [CH] score member...`
pub(super) fn zadd(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    const OPTIONS: [&str; 6] = ["NX", "XX", "GT", "LT", "CH", "INCR"];
    let argv = args[1..].iter().map(|arg| keyword(arg));
    let options = Vec::from_iter(argv.take_while(|arg| OPTIONS.contains(&arg.as_str())));
    let [nx, xx, gt, lt, ch, incr] = OPTIONS.map(|name| options.iter().any(|arg| arg == name));
    let members = &args[1 + options.len()..];
    if incr {
        return Err(RedisError::unsupported(
            "ZADD INCR is not supported: use ZINCRBY in a strong bucket",
        ));
    }
    if members.is_empty() || (nx && (xx || gt || lt)) || (gt && lt) {
        return Err(RedisError::SYNTAX);
    }
    if let Some(option) = options.first() {
        keys.require_strong(&format!("ZADD {option}"))?;
    }
    let (slot, mut written, mut changed) = (keys.at_mut(&args[0]), Elements::new(), 0);
    for (new, name) in pairs(members, "zadd")? {
        let new = float(&new)?;
        let old = written.get(&name).or(slot.elements(SortedSet)?.get(&name)).map(parse_score);
        if old.map_or(!xx, |old| !nx && (!gt || new > old) && (!lt || new < old)) {
            changed += usize::from(old != Some(new));
            written.insert(name, format_score(new));
        }
    }
    let added = slot.insert(SortedSet, written)?;
    Ok(RespReply::from(if ch { changed } else { added }))
}

pub(super) fn zincrby(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let slot = keys.at_mut(&args[0]);
    let sum = float(&args[1])? + slot.elements(SortedSet)?.get(&args[2]).map_or(0.0, parse_score);
    if sum.is_nan() {
        return Err(RedisError::new("ERR resulting score is not a number (NaN)"));
    }
    slot.insert(SortedSet, [(args[2].clone(), format_score(sum))].into())?;
    Ok(RespReply::Double(format_score(sum)))
}

pub(super) fn zscore(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    Ok(keys.at(&args[0]).elements(SortedSet)?.get(&args[1]).cloned().map(RespReply::Double).into())
}

pub(super) fn zrank(keys: &KeySet<'_>, args: &[Bytes], reverse: bool) -> RedisResult<RespReply> {
    let members = sorted(keys.at(&args[0]).elements(SortedSet)?, reverse);
    let rank = members.iter().position(|(name, _)| **name == args[1]);
    let with_score =
        |rank: usize| RespReply::array([rank.into(), RespReply::Double(members[rank].1.clone())]);
    match &args[2..] {
        [] => Ok(rank.into()),
        [with] if keyword(with) == "WITHSCORE" => Ok(rank.map_or(RespReply::NullArray, with_score)),
        _ => Err(RedisError::SYNTAX),
    }
}

impl RangeBy {
    /// `key from to [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`
    pub(super) fn range(
        mut self,
        keys: &KeySet<'_>,
        args: &[Bytes],
        mut reverse: bool,
    ) -> RedisResult<RespReply> {
        let (mut with_scores, mut limit) = (false, None);
        let mut argv = args[3..].iter();
        while let Some(option) = argv.next() {
            // a negative offset skips everything, a negative count takes everything
            let mut number = || -> RedisResult<usize> {
                Ok(integer::<i64>(argv.next().ok_or(RedisError::SYNTAX)?)?
                    .try_into()
                    .unwrap_or(usize::MAX))
            };
            match keyword(option).as_str() {
                "BYSCORE" => self = RangeBy::Score,
                "BYLEX" => self = RangeBy::Name,
                "REV" => reverse = true,
                "WITHSCORES" => with_scores = true,
                "LIMIT" => limit = Some((number()?, number()?)),
                _ => return Err(RedisError::SYNTAX),
            }
        }
        if (self == RangeBy::Rank && limit.is_some()) || (self == RangeBy::Name && with_scores) {
            return Err(RedisError::SYNTAX);
        }
        let (offset, count) = limit.unwrap_or((0, usize::MAX));
        let members = self.select(keys, args, reverse)?.into_iter().skip(offset).take(count);
        Ok(match with_scores {
            true => RespReply::Pairs(with_values(SortedSet, members)),
            false => RespReply::array(members.map(|(name, _)| name)),
        })
    }

    pub(super) fn count(self, keys: &KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
        Ok(self.select(keys, args, false)?.len().into())
    }

    pub(super) fn remove(self, keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
        let members = self.select(keys, args, false)?;
        let names: Vec<Bytes> = members.into_iter().map(|(name, _)| name.clone()).collect();
        Ok(keys.at_mut(&args[0]).remove(SortedSet, &names)?.into())
    }

    /// Returns the members in the range `key from to`, in order.
    fn select<'a>(
        self,
        keys: &'a KeySet<'_>,
        args: &[Bytes],
        reverse: bool,
    ) -> RedisResult<Vec<ScoredMember<'a>>> {
        let mut members = sorted(keys.at(&args[0]).elements(SortedSet)?, reverse);
        if self == RangeBy::Rank {
            return Ok(members[index_range(&args[1], &args[2], members.len())?].to_vec());
        }
        let direction = if reverse { Ordering::Less } else { Ordering::Greater };
        for (bound, inward) in [(&args[1], direction), (&args[2], direction.reverse())] {
            let is_inside =
                |side: Ordering| side == inward || (side.is_eq() && !bound.starts_with(b"("));
            match (self, &bound[..]) {
                (RangeBy::Score, [b'(', number @ ..] | number) => {
                    let number = float(number)? + 0.0; // -0 becomes 0
                    members.retain(|member| is_inside(parse_score(member.1).total_cmp(&number)));
                }
                (_, b"-") => members.retain(|_| inward.is_gt()),
                (_, b"+") => members.retain(|_| inward.is_lt()),
                (_, [b'(' | b'[', name @ ..]) => {
                    members.retain(|member| is_inside(member.0[..].cmp(name)))
                }
                _ => return Err(RedisError::new("ERR min or max not valid string range item")),
            }
        }
        Ok(members)
    }
}

/// Sorts the members by score. The sort is stable, so equal scores remain ordered by name.
fn sorted(elements: &Elements, reverse: bool) -> Vec<ScoredMember<'_>> {
    let mut scored: Vec<_> =
        elements.iter().map(|member| (parse_score(member.1), member)).collect();
    scored.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    if reverse {
        scored.reverse();
    }
    scored.into_iter().map(|(_, member)| member).collect()
}

/// Parses a score. A non-numeric value, which another client of the bucket may have stored, counts
/// as 0.
fn parse_score(text: &Bytes) -> f64 {
    float(text).unwrap_or(0.0)
}

fn format_score(score: f64) -> Bytes {
    (score + 0.0).to_string().into() // -0 becomes 0
}
