//! Commands on sorted sets. A command sorts the members that were loaded for it: either a whole
//! value of at most 1 MiB, or a range that was read from the bucket's index.

use std::{cmp::Ordering, ops::Bound};

use bytes::Bytes;
use itertools::Itertools;

use super::{
    collections::{elements_reply, pop_count, with_values},
    set_algebra::store_elements,
    strings::index_range,
};
use crate::redis::{
    arguments::{float, format_double, integer, keyword, score_bound},
    error::{CommandResult, RedisError, RedisResult},
    keys::{CollectionType::SortedSet, Elements, KeySet},
    reply::RespReply,
    selection::{MemberBounds, Selection, Window},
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

/// The options of ZRANGE and its variants.
struct RangeQuery {
    by: RangeBy,
    window: Window,
    with_scores: bool,
}

/// One end of a range of scores or names.
enum RangeBound<'a> {
    Score(f64),
    Name(&'a [u8]),
    /// `-` or `+`: every member compares to the bound in this way.
    Infinite(Ordering),
}

/// `ZADD key [NX | XX] [GT | LT] [CH] [INCR] score member...`. With `increments`, INCR is implied.
pub(super) fn zadd(keys: &mut KeySet<'_>, args: &[Bytes], increments: bool) -> CommandResult {
    const OPTIONS: [&str; 6] = ["NX", "XX", "GT", "LT", "CH", "INCR"];
    let argv = args[1..].iter().map(|arg| keyword(arg));
    let options = Vec::from_iter(argv.take_while(|arg| OPTIONS.contains(&arg.as_str())));
    let [nx, xx, gt, lt, ch, incr] = OPTIONS.map(|name| options.iter().any(|arg| arg == name));
    let increments = increments || incr;
    let (members @ [_, ..], []) = args[1 + options.len()..].as_chunks::<2>() else {
        return Err(RedisError::SYNTAX);
    };
    if nx && xx {
        return Err(RedisError::new("ERR XX and NX options at the same time are not compatible"));
    }
    if (nx && (gt || lt)) || (gt && lt) {
        return Err(RedisError::new(
            "ERR GT, LT, and/or NX options at the same time are not compatible",
        ));
    }
    if increments && members.len() > 1 {
        return Err(RedisError::new("ERR INCR option supports a single increment-element pair"));
    }
    let members: Vec<_> = members
        .iter()
        .map(|[score, name]| Ok((float(score)?, name)))
        .collect::<RedisResult<_>>()?;
    if let Some(option) = options.first() {
        keys.require_strong(&format!("ZADD {option}"))?;
    }
    let slot = keys.at_mut(&args[0]);
    let mut written = Elements::new();
    let mut changed = 0;
    let mut last_score = None;
    for (mut new, name) in members {
        let old = written.get(name).or(slot.elements(SortedSet)?.get(name)).map(parse_score);
        if let Some(old) = old.filter(|_| increments && !nx) {
            new += old;
        }
        if new.is_nan() {
            return Err(RedisError::new("ERR resulting score is not a number (NaN)"));
        }
        if old.map_or(!xx, |old| !nx && (!gt || new > old) && (!lt || new < old)) {
            changed += usize::from(old != Some(new));
            written.insert(name.clone(), format_score(new));
            last_score = Some(new);
        }
    }
    let added = slot.insert(SortedSet, written)?;
    Ok(if increments {
        last_score.map(|score| RespReply::Double(format_double(score).into())).into()
    } else {
        RespReply::from(if ch { changed } else { added })
    })
}

pub(super) fn zscore(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    Ok(keys.at(&args[0]).elements(SortedSet)?.get(&args[1]).cloned().map(RespReply::Double).into())
}

pub(super) fn zrank(keys: &KeySet<'_>, args: &[Bytes], reverse: bool) -> CommandResult {
    let with_score = match &args[2..] {
        [] => false,
        [with] if keyword(with) == "WITHSCORE" => true,
        [_] => return Err(RedisError::SYNTAX),
        _ => return Err(RedisError::arity(if reverse { "zrevrank" } else { "zrank" })),
    };
    let members = sorted(keys.at(&args[0]).elements(SortedSet)?, reverse);
    let Some(index) = members.iter().position(|(name, _)| **name == args[1]) else {
        return Ok(if with_score { RespReply::NullArray } else { RespReply::Null });
    };
    let rank = keys.at(&args[0]).counted().unwrap_or(index).into();
    let score = RespReply::Double(members[index].1.clone());
    Ok(if with_score { RespReply::array([rank, score]) } else { rank })
}

/// `ZPOPMIN key [count]`, or ZPOPMAX if `reverse` is true.
pub(super) fn zpop(keys: &mut KeySet<'_>, args: &[Bytes], reverse: bool) -> CommandResult {
    let count = pop_count(args)?;
    let mut members = sorted(keys.at(&args[0]).elements(SortedSet)?, reverse);
    members.truncate(count.unwrap_or(1));
    let names = members.iter().map(|(name, _)| (*name).clone()).collect_vec();
    let popped = with_values(SortedSet, members);
    keys.at_mut(&args[0]).remove(SortedSet, &names)?;
    Ok(if count.is_some() { RespReply::Pairs(popped) } else { RespReply::Array(popped) })
}

/// `ZRANGE key from to [BYSCORE | BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`
pub(super) fn zrange(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    RangeQuery::parse(&args[3..], None, true)?.reply(keys, args)
}

pub(super) fn zrange_selection(args: &[Bytes]) -> Option<Selection> {
    RangeQuery::parse(&args[3..], None, true).ok()?.selection(args)
}

/// `ZRANGESTORE destination key from to [BYSCORE | BYLEX] [REV] [LIMIT offset count]`
pub(super) fn zrangestore(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    let members = RangeQuery::parse(&args[4..], None, false)?
        .select(keys, &args[1..])?
        .into_iter()
        .map(|(name, score)| (name.clone(), score.clone()))
        .collect();
    store_elements(keys, &args[0], SortedSet, members)
}

impl RangeQuery {
    /// Parses the options. `fixed` is the attribute and direction, if the command's name has them.
    fn parse(
        mut options: &[Bytes],
        fixed: Option<(RangeBy, bool)>,
        allows_scores: bool,
    ) -> RedisResult<RangeQuery> {
        let (mut by, mut reverse) = fixed.unzip();
        let mut with_scores = false;
        let mut offset = 0_i64;
        let mut count = -1_i64;
        while let [option, rest @ ..] = options {
            options = rest;
            match (keyword(option).as_str(), rest) {
                ("BYSCORE", _) if by.is_none() => by = Some(RangeBy::Score),
                ("BYLEX", _) if by.is_none() => by = Some(RangeBy::Name),
                ("REV", _) if reverse.is_none() => reverse = Some(true),
                ("WITHSCORES", _) if allows_scores => with_scores = true,
                ("LIMIT", [first, second, rest @ ..]) => {
                    offset = integer(first)?;
                    count = integer(second)?;
                    options = rest;
                }
                _ => return Err(RedisError::SYNTAX),
            }
        }
        match by.unwrap_or(RangeBy::Rank) {
            RangeBy::Rank if count != -1 => Err(RedisError::new(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or \
                 BYLEX",
            )),
            RangeBy::Name if with_scores => Err(RedisError::new(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            )),
            by => {
                let offset = if by == RangeBy::Rank { 0 } else { offset };
                // A negative offset skips all members, and a negative count selects all.
                let take = if offset < 0 { 0 } else { count.try_into().unwrap_or(usize::MAX) };
                let window = Window {
                    reverse: reverse == Some(true),
                    skip: offset.try_into().unwrap_or(0),
                    take,
                };
                Ok(RangeQuery { by, window, with_scores })
            }
        }
    }

    fn select<'a>(
        &self,
        keys: &'a KeySet<'_>,
        args: &[Bytes],
    ) -> RedisResult<Vec<ScoredMember<'a>>> {
        let Window { reverse, skip, take } = self.window;
        let members = self.by.select(keys, args, reverse)?;
        Ok(if is_range_loaded(keys, &args[0]) {
            members
        } else {
            members.into_iter().skip(skip).take(take).collect()
        })
    }

    fn selection(&self, args: &[Bytes]) -> Option<Selection> {
        let from = &args[1];
        let to = &args[2];
        let reverse = self.window.reverse;
        if self.by == RangeBy::Rank {
            let first = integer(from).ok()?;
            let last = integer(to).ok()?;
            return Some(Selection::Ranks { first, last, reverse });
        }
        let bounds = if reverse { self.by.bounds(to, from) } else { self.by.bounds(from, to) };
        Some(Selection::Window(bounds?, self.window))
    }

    fn reply(&self, keys: &KeySet<'_>, args: &[Bytes]) -> CommandResult {
        Ok(elements_reply(SortedSet, self.select(keys, args)?, self.with_scores))
    }
}

impl RangeBy {
    /// `key from to [LIMIT offset count] [WITHSCORES]`
    pub(super) fn range(self, keys: &KeySet<'_>, args: &[Bytes], reverse: bool) -> CommandResult {
        RangeQuery::parse(&args[3..], Some((self, reverse)), true)?.reply(keys, args)
    }

    pub(super) fn count(self, keys: &KeySet<'_>, args: &[Bytes]) -> CommandResult {
        let loaded = self.select(keys, args, false)?.len();
        Ok(keys.at(&args[0]).counted().unwrap_or(loaded).into())
    }

    /// Selects the members for [`RangeBy::range`] or [`RangeBy::remove`].
    pub(super) fn selection(self, args: &[Bytes], reverse: bool) -> Option<Selection> {
        RangeQuery::parse(&args[3..], Some((self, reverse)), true).ok()?.selection(args)
    }

    pub(super) fn count_selection(self, args: &[Bytes]) -> Option<Selection> {
        self.bounds(&args[1], &args[2]).map(Selection::CountWithin)
    }

    /// Parses a range of scores or names. Returns `None` if it is invalid, begins at `+` or ends at
    /// `-`.
    fn bounds(self, min: &[u8], max: &[u8]) -> Option<MemberBounds> {
        fn finite<T>(text: &[u8], value: T) -> Bound<T> {
            if text.starts_with(b"(") { Bound::Excluded(value) } else { Bound::Included(value) }
        }
        let name = |text, bound, inward| match bound {
            RangeBound::Name(name) => Some(finite(text, Bytes::copy_from_slice(name))),
            RangeBound::Infinite(side) if side == inward => Some(Bound::Unbounded),
            _ => None,
        };
        Some(match (self.bound(min).ok()?, self.bound(max).ok()?) {
            (RangeBound::Score(low), RangeBound::Score(high)) => {
                MemberBounds::Scores([finite(min, low), finite(max, high)])
            }
            (low, high) => MemberBounds::Names([
                name(min, low, Ordering::Greater)?,
                name(max, high, Ordering::Less)?,
            ]),
        })
    }

    pub(super) fn remove(self, keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
        let members = self.select(keys, args, false)?;
        let names = members.into_iter().map(|(name, _)| name.clone()).collect_vec();
        Ok(keys.at_mut(&args[0]).remove(SortedSet, &names)?.into())
    }

    /// Returns the members in the range `key from to`, in order.
    fn select<'a>(
        self,
        keys: &'a KeySet<'_>,
        args: &[Bytes],
        reverse: bool,
    ) -> RedisResult<Vec<ScoredMember<'a>>> {
        let members = keys.at(&args[0]).elements(SortedSet).map(|all| sorted(all, reverse));
        if is_range_loaded(keys, &args[0]) {
            return members;
        }
        if self == RangeBy::Rank {
            let first = integer(&args[1])?;
            let last = integer(&args[2])?;
            let members = members?;
            return Ok(members[index_range(first, last, members.len())].to_vec());
        }
        let from = self.bound(&args[1])?;
        let to = self.bound(&args[2])?;
        let mut members = members?;
        let direction = if reverse { Ordering::Less } else { Ordering::Greater };
        for (bound, text, inward) in
            [(from, &args[1], direction), (to, &args[2], direction.reverse())]
        {
            members.retain(|(name, score)| {
                let side = match bound {
                    RangeBound::Score(bound) => parse_score(score).total_cmp(&bound),
                    RangeBound::Name(bound) => name[..].cmp(bound),
                    RangeBound::Infinite(side) => side,
                };
                side == inward || (side.is_eq() && !text.starts_with(b"("))
            });
        }
        Ok(members)
    }

    fn bound(self, text: &[u8]) -> RedisResult<RangeBound<'_>> {
        match (self, text) {
            (RangeBy::Score, [b'(', number @ ..] | number) => {
                Ok(RangeBound::Score(score_bound(number)? + 0.0)) // -0 becomes 0
            }
            (_, b"-") => Ok(RangeBound::Infinite(Ordering::Greater)),
            (_, b"+") => Ok(RangeBound::Infinite(Ordering::Less)),
            (_, [b'(' | b'[', name @ ..]) => Ok(RangeBound::Name(name)),
            _ => Err(RedisError::new("ERR min or max not valid string range item")),
        }
    }
}

/// Returns true if the store has already applied the command's bounds and limit.
fn is_range_loaded(keys: &KeySet<'_>, key: &[u8]) -> bool {
    keys.at(key).selected.is_some_and(|selected| selected.is_range)
}

/// Sorts the members by score. The sort is stable, so equal scores remain ordered by name.
pub(super) fn sorted(elements: &Elements, reverse: bool) -> Vec<ScoredMember<'_>> {
    let mut scored = elements.iter().map(|member| (parse_score(member.1), member)).collect_vec();
    scored.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    if reverse {
        scored.reverse();
    }
    scored.into_iter().map(|(_, member)| member).collect()
}

/// Parses a score. A non-numeric value, which another client of the bucket may have stored, counts
/// as 0.
pub(super) fn parse_score(text: &Bytes) -> f64 {
    float(text).unwrap_or(0.0)
}

pub(super) fn format_score(score: f64) -> Bytes {
    format_double(score + 0.0).into() // -0 becomes 0
}
