//! Recommends R and W: the cheapest setting that meets all targets, found by exhaustive search.
//!
//! There are n² settings, usually nine, and simulating one takes milliseconds. The model's authors
//! recommend this approach ("Using probabilistically bounded staleness", SIGMOD 2013).
//!
//! **Cost** is the work for the nodes. A write goes to all owners regardless of w, while a read
//! queries r of them. So a lower r is cheaper, and for equal r a lower w, which affects only
//! latency.

use rand::Rng;

use super::{LatencyModel, QuorumSetting, ReadStrategy, default_hedge_delay, predict};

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
    /// The number of responses that a read waits for.
    pub r: u8,
    /// Acknowledgements that a write waits for.
    pub w: u8,
    /// The fraction of fresh reads after [`TuningTargets::within_ms`].
    pub fresh: f64,
    /// The delay in milliseconds at which the target fraction of reads is fresh.
    pub fresh_after_ms: f64,
    /// The p99 read latency in milliseconds.
    pub read_p99_ms: f64,
    /// The p99 write latency in milliseconds.
    pub write_p99_ms: f64,
    /// The number of arbitrary node failures that it tolerates.
    pub may_fail: u8,
    /// The targets that it misses.
    pub unmet: Vec<TuningTarget>,
}

/// Trials per setting. At 99.9 % freshness, the stale fraction has a relative error of about one
/// seventh.
const TRIALS: u64 = 200_000;

/// Returns all valid settings, cheapest first. `may_fail` returns the number of node failures that
/// r and w tolerate, or `None` if the setting is invalid.
pub fn candidates(
    model: &impl LatencyModel,
    targets: &TuningTargets,
    may_fail: impl Fn(u8, u8) -> Option<u8>,
    rng: &mut impl Rng,
) -> Vec<QuorumCandidate> {
    let n = u8::try_from(model.replicas()).expect("at most sixteen");
    let strategy = ReadStrategy::Hedged(default_hedge_delay(model, rng));
    let all = (1..=n).flat_map(|r| (1..=n).map(move |w| (r, w)));
    let possible: Vec<(QuorumSetting, u8)> = all
        .filter_map(|(r, w)| Some((QuorumSetting { r, w, strategy }, may_fail(r, w)?)))
        .collect();
    let settings: Vec<QuorumSetting> = possible.iter().map(|(setting, _)| *setting).collect();
    let predictions = predict(model, &settings, TRIALS, rng);
    let candidate =
        |((setting, may_fail), prediction): (&(QuorumSetting, u8), &super::ModelPrediction)| {
            let mut candidate = QuorumCandidate {
                r: setting.r,
                w: setting.w,
                fresh: prediction.fresh.share_up_to(targets.within_ms),
                fresh_after_ms: prediction.fresh.quantile(targets.fresh),
                read_p99_ms: prediction.read.quantile(0.99),
                write_p99_ms: prediction.write.quantile(0.99),
                may_fail: *may_fail,
                unmet: Vec::new(),
            };
            candidate.unmet = targets.unmet_by(&candidate);
            candidate
        };
    possible.iter().zip(&predictions).map(candidate).collect()
}

impl TuningTargets {
    fn unmet_by(&self, candidate: &QuorumCandidate) -> Vec<TuningTarget> {
        let met = [
            (TuningTarget::Fresh, candidate.fresh >= self.fresh),
            (TuningTarget::ReadP99, candidate.read_p99_ms <= self.read_p99_ms),
            (TuningTarget::WriteP99, candidate.write_p99_ms <= self.write_p99_ms),
            (TuningTarget::Survive, candidate.may_fail >= self.survive),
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
                TuningTarget::Survive => -f64::from(candidate.may_fail),
            };
            distance(one).total_cmp(&distance(other))
        });
        closest.map(|candidate| (target, candidate))
    };
    let targets =
        [TuningTarget::Fresh, TuningTarget::ReadP99, TuningTarget::WriteP99, TuningTarget::Survive];
    targets.into_iter().filter_map(closest_candidate).collect()
}
