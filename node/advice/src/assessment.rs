//! Compares settings with goals, and chooses among them.
//!
//! The cost of a setting is its mean latency for the given mix of reads and writes. The choice is
//! the cheapest setting that meets all goals. Differences below [`TOLERANCE`] or the noise of a
//! measurement mean nothing, so among such settings the current one is kept, or else the safest one
//! is chosen.

use std::{cmp::Reverse, collections::BTreeMap};

use serde::{Deserialize, Serialize, Serializer};

use crate::{Condition, Goal, Goals, Loss, Setting};

/// The factor within which two latencies count as equal.
pub const TOLERANCE: f64 = 1.1;

/// The highest fraction of fresh reads for which a time is suggested. Only a guarantee gives more.
pub const FRESH_SUGGESTED_MAX: f64 = 0.999;

/// The latency of one kind of request in milliseconds. JSON has two significant digits.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Times {
    /// The median.
    #[serde(serialize_with = "two_digits")]
    pub p50_ms: f64,
    /// The 99th percentile.
    #[serde(serialize_with = "two_digits")]
    pub p99_ms: f64,
    /// The mean.
    #[serde(serialize_with = "two_digits")]
    pub mean_ms: f64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde requires a reference")]
fn two_digits<S: Serializer>(ms: &f64, to: S) -> Result<S::Ok, S::Error> {
    to.serialize_f64(significant(ms * 1e3) / 1e3)
}

/// Rounds a positive number to two significant digits, but to no less than a tenth. A prediction is
/// no more precise than that.
pub fn significant(value: f64) -> f64 {
    match 10f64.powf(value.log10().floor() - 1.0) {
        unit if unit >= 1.0 => (value / unit).round() * unit,
        _ => (value * 10.0).round().max(1.0) / 10.0,
    }
}

/// The failures that a setting tolerates, for the worst choice of key and nodes, counted from a
/// cluster in which all nodes are up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MayFail {
    /// The nodes that may be down while every operation succeeds: the least of the next three.
    pub nodes: u8,
    /// The same for reads alone.
    pub read: u8,
    /// The same for writes alone.
    pub write: u8,
    /// The same for deletes and removals without a context, which read first.
    pub removal: u8,
    /// True if one node may fail, or any one datacenter while the others serve every operation.
    pub datacenter: bool,
    /// The nodes that may be lost with their disks without the loss of an acknowledged write.
    pub without_loss: u8,
    /// True if a write is acknowledged only after it has reached a second datacenter.
    pub datacenter_without_loss: bool,
}

/// The number of owners that must be up for a request. A sloppy write needs fewer than its level if
/// there are fallbacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnersNeeded {
    /// For a read.
    pub read: u8,
    /// For a write.
    pub write: u8,
}

/// The fractions of the requests that succeed.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Shares {
    /// Of the reads.
    pub read: f64,
    /// Of the writes.
    pub write: f64,
}

impl Shares {
    /// All requests succeed.
    pub const ALL: Shares = Shares { read: 1.0, write: 1.0 };
}

/// The latency and the freshness of a setting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Behavior {
    /// The latency of reads; `None` if none succeeds.
    pub read: Option<Times>,
    /// The latency of writes; `None` if none succeeds.
    pub write: Option<Times>,
    /// The fraction of reads that are fresh immediately after a write, if it is known.
    pub fresh_immediately: Option<f64>,
    /// The same after [`Goals::within_ms`].
    pub fresh: Option<f64>,
    /// The time until [`Goals::fresh`] is reached, but at most 99.9 %. `None` in a measurement, and
    /// if it is reached only after a failure has ended.
    pub fresh_after_ms: Option<f64>,
}

impl Behavior {
    /// Returns the worse value of each quantity. One that either lacks is unknown.
    pub(crate) fn worst(self, other: Behavior) -> Behavior {
        let slower = |one: Times, other: Times| Times {
            p50_ms: one.p50_ms.max(other.p50_ms),
            p99_ms: one.p99_ms.max(other.p99_ms),
            mean_ms: one.mean_ms.max(other.mean_ms),
        };
        Behavior {
            read: combine(self.read, other.read, slower),
            write: combine(self.write, other.write, slower),
            fresh_immediately: combine(self.fresh_immediately, other.fresh_immediately, f64::min),
            fresh: combine(self.fresh, other.fresh, f64::min),
            fresh_after_ms: combine(self.fresh_after_ms, other.fresh_after_ms, f64::max),
        }
    }
}

fn combine<T>(one: Option<T>, other: Option<T>, operation: fn(T, T) -> T) -> Option<T> {
    Some(operation(one?, other?))
}

/// The predicted or measured result of a setting in one [`Condition`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The latency and the freshness of the requests that succeed.
    #[serde(flatten)]
    pub behavior: Behavior,
    /// The requests that succeed.
    pub available: Shares,
    /// The goals that are missed, whether or not they name the condition.
    pub misses: Vec<Goal>,
}

/// The predicted or measured behavior of a setting.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Assessment {
    /// The setting.
    #[serde(flatten)]
    pub setting: Setting,
    /// The time after its acknowledgement from which every read returns a write, in milliseconds.
    /// It follows from the quorums. `None` if they guarantee nothing.
    pub guaranteed_ms: Option<u32>,
    /// True if every read shares an owner with every write, unless a fallback takes part. Omitted
    /// otherwise.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub overlaps: bool,
    /// The failures that the setting tolerates.
    pub may_fail: MayFail,
    /// The owners that must be up. A saved report of 0.2.0 lacks them.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub owners_needed: Option<OwnersNeeded>,
    /// The latency and the freshness on the cluster as it is.
    #[serde(flatten)]
    pub behavior: Behavior,
    /// The uncertainty of a measured mean latency, as the logarithm of a factor. Omitted unless the
    /// setting was measured in several rounds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub noise: Option<f64>,
    /// The goals that the setting does not meet, now or during a failure that they name.
    pub misses: Vec<Goal>,
    /// The outcome in each condition that was predicted or measured. Omitted in a sweep.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub conditions: BTreeMap<Condition, Outcome>,
}

impl Assessment {
    /// Returns true if every read is fresh after this many milliseconds.
    pub fn guarantees(&self, within_ms: f64) -> bool {
        self.guaranteed_ms.is_some_and(|ms| f64::from(ms) <= within_ms)
    }

    /// Compares a behavior of this setting with the goals.
    pub fn outcome(&self, behavior: Behavior, available: Shares, goals: &Goals) -> Outcome {
        let exceeds = |times: Option<Times>, limit: Option<f64>| {
            times.zip(limit).is_some_and(|(times, limit)| times.p99_ms > limit)
        };
        // Without successful requests of both kinds, no read is stale.
        let is_fresh = self.guarantees(goals.within_ms)
            || (goals.fresh < 1.0 && behavior.fresh >= Some(goals.fresh))
            || available.read.min(available.write) == 0.0;
        let misses = [
            exceeds(behavior.read, goals.read_p99_ms).then_some(Goal::ReadLatency),
            exceeds(behavior.write, goals.write_p99_ms).then_some(Goal::WriteLatency),
            (!is_fresh).then_some(Goal::Freshness),
            (available != Shares::ALL).then_some(Goal::FaultTolerance),
        ];
        Outcome { behavior, available, misses: misses.into_iter().flatten().collect() }
    }

    /// Returns the outcomes of the failures that the goals name.
    pub fn named_outcomes(&self, goals: &Goals) -> impl Iterator<Item = &Outcome> {
        self.conditions.iter().filter(|(it, _)| goals.during.contains(**it)).map(|(_, it)| it)
    }

    /// Returns the worst behavior now and during the failures that the goals name.
    pub fn worst(&self, goals: &Goals) -> Behavior {
        let served = self.named_outcomes(goals).filter(|it| it.available == Shares::ALL);
        served.fold(self.behavior, |worst, it| worst.worst(it.behavior))
    }

    /// Fills in the goals that the setting misses.
    #[must_use]
    pub fn judged(mut self, goals: &Goals) -> Assessment {
        let falls_short = |goal, nodes: u8, datacenter: bool| match goal {
            Loss::Nodes(needed) => nodes < needed,
            Loss::Datacenter => !datacenter,
        };
        let MayFail { nodes, datacenter, without_loss, datacenter_without_loss, .. } =
            self.may_fail;
        let mut misses = self.outcome(self.behavior, Shares::ALL, goals).misses;
        misses.extend(self.named_outcomes(goals).flat_map(|it| &it.misses));
        if falls_short(goals.survive, nodes, datacenter) {
            misses.push(Goal::FaultTolerance);
        }
        if falls_short(goals.durability, without_loss, datacenter_without_loss) {
            misses.push(Goal::Durability);
        }
        misses.sort_unstable();
        misses.dedup();
        self.misses = misses;
        self
    }

    /// Returns the mean latency of a mix in milliseconds.
    pub fn cost(&self, read_share: f64) -> f64 {
        let mean = |times: Option<Times>| times.map_or(0.0, |times| times.mean_ms);
        read_share * mean(self.behavior.read) + (1.0 - read_share) * mean(self.behavior.write)
    }

    /// Returns the uncertainty of the ratio of two mean latencies, as a logarithm.
    pub fn noise_beside(&self, other: &Assessment) -> f64 {
        self.noise.unwrap_or_default().hypot(other.noise.unwrap_or_default())
    }

    /// Returns true if the setting is faster than another, by more than the tolerance and the
    /// noise.
    pub fn is_faster(&self, other: &Assessment, read_share: f64) -> bool {
        let factor = TOLERANCE.max(self.noise_beside(other).exp());
        self.cost(read_share) * factor < other.cost(read_share)
    }

    /// Returns a key that is higher for a setting that tolerates more or is fresher.
    pub fn safety(&self) -> impl Ord + use<> {
        let MayFail { nodes, datacenter, without_loss, write, .. } = self.may_fail;
        let fresh = self.behavior.fresh_immediately.map(|share| (share * 20.0) as u8);
        let guarantee = self.guaranteed_ms.map(Reverse);
        (nodes, datacenter, without_loss, fresh, self.overlaps, write, guarantee)
    }
}

/// Returns the settings that meet their goals and are as fast as any other such setting, with the
/// best one first. `read_share` is from 0 to 1.
pub fn choose(all: &[Assessment], read_share: f64, current: Option<Setting>) -> Vec<&Assessment> {
    let eligible = all.iter().filter(|it| it.misses.is_empty());
    let is_slower = |it: &Assessment| eligible.clone().any(|other| other.is_faster(it, read_share));
    let mut equals = Vec::from_iter(eligible.clone().filter(|it| !is_slower(it)));
    equals.sort_by(|one, other| one.cost(read_share).total_cmp(&other.cost(read_share)));
    equals.sort_by_key(|it| Reverse((Some(it.setting) == current, it.safety())));
    equals
}
