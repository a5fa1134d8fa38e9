//! Recommends levels and a staleness bound: the cheapest setting that meets all targets, found by
//! exhaustive search.
//!
//! There are a few dozen settings at most, and simulating one takes milliseconds. The model's
//! authors recommend this approach ("Using probabilistically bounded staleness", SIGMOD 2013).
//!
//! A simulation cannot establish that *every* read is fresh. A target of 100 % is therefore met
//! only by a guarantee: overlapping quorums, with or without a staleness bound.

use std::time::Duration;

use atoll_ring::{ConsistencyLevel, Quorum};
use rand::Rng;

use super::{
    ClauseSetting, LatencyModel, ModelPrediction, ReadStrategy, default_hedge_delay, predict,
};
use crate::load::sites::overlaps;

/// A setting to evaluate.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TuningOption {
    /// The level of reads.
    pub r: ConsistencyLevel,
    /// The level of writes.
    pub w: ConsistencyLevel,
    /// The staleness bound of reads, at most [`TuningTargets::within_ms`].
    pub max_staleness: Option<Duration>,
    /// The strict quorum for `r` in the reader's datacenter.
    pub read: Quorum,
    /// The strict quorum for `w` in the writer's datacenter.
    pub write: Quorum,
    /// The number of arbitrary node failures that the setting tolerates.
    pub may_fail: u8,
}

impl TuningOption {
    /// Returns true if every read is fresh, within the bound if there is one, unless a fallback
    /// takes part.
    pub fn is_guaranteed(&self) -> bool {
        overlaps(&self.read, &self.write)
    }
}

/// The targets that a setting must meet.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct TuningTargets {
    /// The fraction of reads, 0 to 1, that must return a write after `within_ms`.
    pub fresh: f64,
    /// The delay from a write's acknowledgment to the read.
    pub within_ms: f64,
    /// The maximum p99 read latency.
    pub read_p99_ms: f64,
    /// The maximum p99 write latency.
    pub write_p99_ms: f64,
    /// The number of arbitrary node failures to tolerate without losing availability or
    /// acknowledged writes.
    pub survive: u8,
}

/// One of the targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TuningTarget {
    /// [`TuningTargets::fresh`] within [`TuningTargets::within_ms`].
    Fresh,
    /// [`TuningTargets::read_p99_ms`].
    ReadP99,
    /// [`TuningTargets::write_p99_ms`].
    WriteP99,
    /// [`TuningTargets::survive`].
    Survive,
}

/// A setting and its predicted behavior.
#[derive(Clone, Debug, PartialEq)]
pub struct QuorumCandidate {
    /// The setting.
    pub option: TuningOption,
    /// The fraction of fresh reads after [`TuningTargets::within_ms`].
    pub fresh: f64,
    /// The delay in milliseconds at which the target fraction of reads is fresh.
    pub fresh_after_ms: f64,
    /// The p99 read latency in milliseconds.
    pub read_p99_ms: f64,
    /// The p99 write latency in milliseconds.
    pub write_p99_ms: f64,
    /// The targets that it misses.
    pub unmet: Vec<TuningTarget>,
}

/// Trials per setting. At 99.9 % freshness, the stale fraction has a relative error of about one
/// seventh.
const TRIALS: u64 = 200_000;

/// The share of bounded reads that one replica must serve for the bound to be cheaper than a
/// quorum.
const ONE_REPLICA_SHARE_MIN: f64 = 0.9;

/// Evaluates the settings, in their order. Omits those whose bound is too short to save a round
/// trip.
pub fn candidates(
    model: &impl LatencyModel,
    targets: &TuningTargets,
    options: &[TuningOption],
    rng: &mut impl Rng,
) -> Vec<QuorumCandidate> {
    let strategy = ReadStrategy::Hedged(default_hedge_delay(model, rng));
    let setting = |option: &TuningOption| {
        let bound_ms = option.max_staleness.map(|bound| bound.as_secs_f64() * 1e3);
        ClauseSetting::new(model, &option.read, &option.write, bound_ms, strategy)
    };
    let settings: Vec<ClauseSetting> = options.iter().map(setting).collect();
    let predictions = predict(model, &settings, TRIALS, rng);
    let candidate = |(option, prediction): (&TuningOption, &ModelPrediction)| {
        let mut candidate = QuorumCandidate {
            option: *option,
            fresh: prediction.fresh.share_up_to(targets.within_ms),
            fresh_after_ms: prediction.fresh.quantile(targets.fresh),
            read_p99_ms: prediction.read.quantile(0.99),
            write_p99_ms: prediction.write.quantile(0.99),
            unmet: Vec::new(),
        };
        if let Some(bound) = option.max_staleness {
            if (prediction.from_one_replica as f64) < ONE_REPLICA_SHARE_MIN * TRIALS as f64 {
                return None;
            }
            if option.is_guaranteed() {
                candidate.fresh = 1.0;
                candidate.fresh_after_ms = candidate.fresh_after_ms.min(bound.as_secs_f64() * 1e3);
            }
        }
        candidate.unmet = targets.unmet_by(&candidate);
        Some(candidate)
    };
    options.iter().zip(&predictions).filter_map(candidate).collect()
}

impl TuningTargets {
    fn unmet_by(&self, candidate: &QuorumCandidate) -> Vec<TuningTarget> {
        let is_fresh = match self.fresh >= 1.0 {
            true => candidate.option.is_guaranteed(),
            false => candidate.fresh >= self.fresh,
        };
        let met = [
            (TuningTarget::Fresh, is_fresh),
            (TuningTarget::ReadP99, candidate.read_p99_ms <= self.read_p99_ms),
            (TuningTarget::WriteP99, candidate.write_p99_ms <= self.write_p99_ms),
            (TuningTarget::Survive, candidate.option.may_fail >= self.survive),
        ];
        met.into_iter().filter(|(_, met)| !met).map(|(target, _)| target).collect()
    }
}

/// For each target that is the only one missed by some setting, returns the setting that misses it
/// by the least.
pub fn relaxations(candidates: &[QuorumCandidate]) -> Vec<(TuningTarget, &QuorumCandidate)> {
    let closest_candidate = |target: TuningTarget| {
        let alone = candidates.iter().filter(move |candidate| candidate.unmet == [target]);
        let closest = alone.min_by(|one, other| {
            let distance = |candidate: &QuorumCandidate| match target {
                TuningTarget::Fresh => candidate.fresh_after_ms,
                TuningTarget::ReadP99 => candidate.read_p99_ms,
                TuningTarget::WriteP99 => candidate.write_p99_ms,
                TuningTarget::Survive => -f64::from(candidate.option.may_fail),
            };
            distance(one).total_cmp(&distance(other))
        });
        closest.map(|candidate| (target, candidate))
    };
    let targets =
        [TuningTarget::Fresh, TuningTarget::ReadP99, TuningTarget::WriteP99, TuningTarget::Survive];
    targets.into_iter().filter_map(closest_candidate).collect()
}
