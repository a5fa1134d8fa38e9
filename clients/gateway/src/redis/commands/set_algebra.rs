//! Unions, intersections and differences of sets and sorted sets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{
    collections::elements_reply,
    counted_keys,
    expiry::replace,
    sorted_sets::{format_score, parse_score, sorted},
};
use crate::redis::{
    arguments::{float, integer, keyword, unsigned},
    error::{CommandResult, RedisError, RedisResult},
    keys::{
        CollectionType::{self, Set, SortedSet},
        Elements, KeySet, KeySlot,
    },
    reply::RespReply,
};

/// The maximum number of inputs of a sorted set operation. A key can be repeated, so the size of
/// the loaded data does not limit the work.
const INPUTS_MAX: usize = 1000;

const NEGATIVE_LIMIT: &str = "ERR LIMIT can't be negative";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetOperation {
    Union,
    Intersection,
    Difference,
}

/// The use that a sorted set command makes of its result.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SetOutput {
    Reply,
    Store,
    Count,
}

/// The parsed arguments of a sorted set operation.
struct WeightedInputs<'a> {
    inputs: Vec<WeightedInput<'a>>,
    aggregate: fn(f64, f64) -> f64,
    with_scores: bool,
    /// The maximum count, or 0 for none.
    limit: usize,
}

/// A set or sorted set, and the factor for its scores.
type WeightedInput<'a> = (&'a Elements, f64);

impl SetOperation {
    pub(super) fn reply(self, keys: &KeySet<'_>, names: &[Bytes]) -> CommandResult {
        Ok(RespReply::Set(self.evaluate(keys, names)?.into_iter().map(RespReply::from).collect()))
    }

    /// `destination key...`
    pub(super) fn store(self, keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
        let members = self
            .evaluate(keys, &args[1..])?
            .into_iter()
            .map(|name| (name.clone(), Bytes::new()))
            .collect();
        store_elements(keys, &args[0], Set, members)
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

    /// `[destination] numkeys key... [WEIGHTS weight...] [AGGREGATE SUM | MIN | MAX] [WITHSCORES]`,
    /// or `numkeys key... [LIMIT count]` for [`SetOutput::Count`].
    pub(super) fn sorted(
        self,
        keys: &mut KeySet<'_>,
        args: &[Bytes],
        output: SetOutput,
    ) -> CommandResult {
        let sources = &args[usize::from(output == SetOutput::Store)..];
        let WeightedInputs { inputs, aggregate, with_scores, limit } =
            self.parse(keys, sources, output)?;
        let members = self.combine(inputs, aggregate);
        match output {
            SetOutput::Reply => Ok(elements_reply(SortedSet, sorted(&members, false), with_scores)),
            SetOutput::Store => store_elements(keys, &args[0], SortedSet, members),
            SetOutput::Count => Ok(limited(members.len(), limit)),
        }
    }

    fn parse<'a>(
        self,
        keys: &'a KeySet<'_>,
        args: &[Bytes],
        output: SetOutput,
    ) -> RedisResult<WeightedInputs<'a>> {
        if integer::<i64>(&args[0])? < 1 {
            let stem = ["zunion", "zinter", "zdiff"][self as usize];
            let suffix = ["", "store", "card"][output as usize];
            return Err(
                format!("ERR at least 1 input key is needed for '{stem}{suffix}' command").into()
            );
        }
        let (names, mut options) = counted_keys(args).map_err(|_| RedisError::SYNTAX)?;
        if names.len() > INPUTS_MAX {
            return Err(RedisError::unsupported(format!(
                "at most {INPUTS_MAX} inputs are allowed"
            )));
        }
        let input = |slot: &'a KeySlot| Ok((slot.elements(SortedSet).or(slot.elements(Set))?, 1.0));
        let inputs = names.iter().map(|name| input(keys.at(name))).collect::<RedisResult<_>>()?;
        let mut parsed = WeightedInputs { inputs, aggregate: sum, with_scores: false, limit: 0 };
        let combines_scores = self != SetOperation::Difference && output != SetOutput::Count;
        while let [option, values @ ..] = options {
            options = match (keyword(option).as_str(), values) {
                ("WEIGHTS", _) if combines_scores && values.len() >= names.len() => {
                    for ((_, weight), value) in parsed.inputs.iter_mut().zip(values) {
                        *weight = float(value).map_err(|_| "ERR weight value is not a float")?;
                    }
                    &values[names.len()..]
                }
                ("AGGREGATE", [function, rest @ ..]) if combines_scores => {
                    parsed.aggregate = match keyword(function).as_str() {
                        "SUM" => sum,
                        "MIN" => f64::min,
                        "MAX" => f64::max,
                        _ => return Err(RedisError::SYNTAX),
                    };
                    rest
                }
                ("WITHSCORES", rest) if output == SetOutput::Reply => {
                    parsed.with_scores = true;
                    rest
                }
                ("LIMIT", [limit, rest @ ..]) if output == SetOutput::Count => {
                    parsed.limit = unsigned(limit, NEGATIVE_LIMIT)?;
                    rest
                }
                _ => return Err(RedisError::SYNTAX),
            };
        }
        Ok(parsed)
    }

    fn combine(
        self,
        mut inputs: Vec<WeightedInput<'_>>,
        aggregate: fn(f64, f64) -> f64,
    ) -> Elements {
        if self != SetOperation::Difference {
            // Redis adds in this order, which affects rounding
            inputs.sort_by_key(|(elements, _)| elements.len());
        }
        // a member of a plain set has the score 1
        let score = |text: &Bytes| if text.is_empty() { 1.0 } else { parse_score(text) };
        let mut scores = BTreeMap::new();
        for (index, (elements, weight)) in inputs.into_iter().enumerate() {
            if index == 0 || self == SetOperation::Union {
                for (name, text) in elements {
                    let new = zero_if_nan(weight * score(text));
                    scores.entry(name).and_modify(|old| *old = aggregate(*old, new)).or_insert(new);
                }
            } else if self == SetOperation::Intersection {
                scores.retain(|name, old| {
                    let new = elements.get(*name).map(|text| weight * score(text));
                    new.map(|new| *old = aggregate(*old, new)).is_some()
                });
            } else {
                scores.retain(|name, _| !elements.contains_key(*name));
            }
        }
        scores.into_iter().map(|(name, score)| (name.clone(), format_score(score))).collect()
    }
}

/// `SINTERCARD numkeys key... [LIMIT count]`
pub(super) fn sintercard(keys: &mut KeySet<'_>, args: &[Bytes]) -> CommandResult {
    if !integer::<i64>(&args[0]).is_ok_and(i64::is_positive) {
        return Err(RedisError::new("ERR numkeys should be greater than 0"));
    }
    let (names, options) = counted_keys(args)?;
    let mut limit = 0;
    for option in options.chunks(2) {
        limit = match option {
            [name, count] if keyword(name) == "LIMIT" => unsigned(count, NEGATIVE_LIMIT)?,
            _ => return Err(RedisError::SYNTAX),
        };
    }
    Ok(limited(SetOperation::Intersection.evaluate(keys, names)?.len(), limit))
}

/// Replaces a key of any type with the elements and returns their number. If they exceed a limit,
/// the key is unchanged.
pub(super) fn store_elements(
    keys: &mut KeySet<'_>,
    key: &[u8],
    collection_type: CollectionType,
    elements: Elements,
) -> CommandResult {
    let mut new = KeySlot::default();
    let count = new.insert(collection_type, elements)?;
    replace(keys.at_mut(key), new.entry);
    Ok(count.into())
}

fn limited(count: usize, limit: usize) -> RespReply {
    RespReply::from(if limit == 0 { count } else { count.min(limit) })
}

fn sum(left: f64, right: f64) -> f64 {
    zero_if_nan(left + right)
}

/// Applies the Redis convention that 0 × ∞ and ∞ − ∞ are 0.
fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}
