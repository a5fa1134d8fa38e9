//! P(fresh | t): the probability that a read sent t after a write's acknowledgment returns that
//! write, as measured by probes and as predicted by the model.

use serde::{Deserialize, Serialize};

/// The results of probes: reads sent at fixed delays after the acknowledgment of a key's latest
/// write.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Probes {
    /// Writes that were acknowledged and then read.
    pub writes: u64,
    /// The results by delay, in ascending order.
    pub after: Vec<ProbeDelayStats>,
    /// Probes without a result, because the write or the read failed or the response could not be
    /// checked.
    pub failed: u64,
    /// Probes that were not started because too many were in flight.
    pub skipped: u64,
    /// Individual probes in order of completion: the first 1000, then only stale ones, up to 3000
    /// in total.
    pub log: Vec<ProbeSample>,
}

/// The number of initial probes that are always logged.
const PROBES_LOGGED: usize = 1000;

/// One write and the read after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeSample {
    /// When the write was acknowledged, in microseconds since the measured time began.
    pub acked_us: u64,
    /// The delay from the acknowledgment to the sending of the read, in microseconds.
    pub after_us: u64,
    /// The node that coordinated the write.
    pub written_by: u32,
    /// The node that coordinated the read.
    pub read_by: u32,
    /// True if the read returned the write.
    pub fresh: bool,
}

/// The results of the probes with one delay.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ProbeDelayStats {
    /// The scheduled delay from the acknowledgment to the read, in microseconds.
    pub t_us: u64,
    /// The median actual delay, which is used for comparison with the model. It is never below the
    /// scheduled delay, and higher if the load generator was busy.
    pub sent_us: u64,
    /// Reads that succeeded and could be checked.
    pub reads: u64,
    /// Checked reads that returned the write.
    pub fresh: u64,
    /// The 95 % confidence interval of the fraction of fresh reads.
    pub confidence_interval: ConfidenceInterval,
}

/// A confidence interval for a fraction from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ConfidenceInterval {
    /// The lower bound.
    pub low: f64,
    /// The upper bound.
    pub high: f64,
}

/// The delay from which a given fraction of reads is fresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreshFrom {
    /// The smallest probed delay, in microseconds, such that the reads at this and all longer
    /// delays reach the fraction.
    pub t_us: u64,
    /// The number of those reads.
    pub reads: u64,
    /// True if there were enough reads for 95 % confidence. For 99.9 %, that takes about 3000 with
    /// none stale.
    pub certain: bool,
}

impl ProbeDelayStats {
    /// Creates the results for reads scheduled at `t_us` and sent at `sent_us`.
    #[must_use]
    pub fn new(t_us: u64, sent_us: u64, reads: u64, fresh: u64) -> ProbeDelayStats {
        ProbeDelayStats {
            t_us,
            sent_us,
            reads,
            fresh,
            confidence_interval: ConfidenceInterval::wilson(fresh, reads),
        }
    }

    /// Returns the fraction of fresh reads, or `None` if there were no reads.
    #[must_use]
    pub fn share(&self) -> Option<f64> {
        (self.reads > 0).then(|| self.fresh as f64 / self.reads as f64)
    }

    /// Returns the highest fraction that this sample size can establish: 1 - 3/n if none of n reads
    /// was stale (the rule of three). Charts use it for points that would otherwise be at 100 %.
    #[must_use]
    pub fn ceiling(&self) -> f64 {
        ceiling(self.reads)
    }
}

impl Probes {
    /// Appends a probe to the log if the log's limits allow it.
    pub(crate) fn append_to_log(log: &mut Vec<ProbeSample>, probe: ProbeSample) {
        if log.len() < PROBES_LOGGED || !probe.fresh && log.len() < 3 * PROBES_LOGGED {
            log.push(probe);
        }
    }

    /// Returns the delay from which `share` of the reads was fresh, or `None` if it was never
    /// reached.
    #[must_use]
    pub fn fresh_from(&self, share: f64) -> Option<FreshFrom> {
        let (mut reads, mut fresh, mut earliest) = (0, 0, None);
        for probed in self.after.iter().rev().filter(|probed| probed.reads > 0) {
            // Many fresh reads at one delay must not mask stale reads at a longer delay.
            if probed.fresh < probed.reads && probed.share() < Some(share) {
                break;
            }
            (reads, fresh) = (reads + probed.reads, fresh + probed.fresh);
            if (fresh as f64) < share * reads as f64 {
                break;
            }
            let certain = match fresh == reads {
                true => ceiling(reads) >= share,
                false => ConfidenceInterval::wilson(fresh, reads).low >= share,
            };
            earliest = Some(FreshFrom { t_us: probed.t_us, reads, certain });
        }
        earliest
    }
}

impl ConfidenceInterval {
    /// Returns the 95 % Wilson score interval for `hits` out of `trials`. (E. B. Wilson, Probable
    /// Inference, the Law of Succession, and Statistical Inference, JASA 22, 1927.) Unlike the
    /// normal approximation, it stays between 0 and 1 and is meaningful near 0 % and 100 %, where
    /// freshness usually is.
    #[must_use]
    pub fn wilson(hits: u64, trials: u64) -> ConfidenceInterval {
        if trials == 0 {
            return ConfidenceInterval { low: 0.0, high: 1.0 };
        }
        let (n, p) = (trials as f64, hits as f64 / trials as f64);
        let z2 = Z95 * Z95;
        let middle = p + z2 / (2.0 * n);
        let half = Z95 * (p * (1.0 - p) / n + z2 / (4.0 * n * n)).sqrt();
        let scale = 1.0 + z2 / n;
        let rounded = |share: f64| (share * 1e6).round() / 1e6;
        ConfidenceInterval {
            low: if hits == 0 { 0.0 } else { rounded((middle - half) / scale) },
            high: if hits == trials { 1.0 } else { rounded((middle + half) / scale) },
        }
    }
}

/// The z-score for a two-sided 95 % confidence interval.
const Z95: f64 = 1.959_964;

fn ceiling(reads: u64) -> f64 {
    (1.0 - 3.0 / reads as f64).max(0.0)
}

/// The latency model's prediction for the settings of the run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Prediction {
    /// The source of the model's latencies, such as "measured by 3 nodes" or "lnkd-disk".
    pub source: String,
    /// Expected p99 of reads in milliseconds.
    pub read_p99_ms: f64,
    /// Expected p99 of writes in milliseconds.
    pub write_p99_ms: f64,
    /// Predictions by ascending delay, at the probe delays if there were probes.
    pub after: Vec<PredictedFreshness>,
    /// The root mean square error between predicted and measured freshness, in percentage points.
    /// `None` if there were no probes.
    pub rms_error_points: Option<f64>,
}

/// The predicted freshness at one delay.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct PredictedFreshness {
    /// The delay from the acknowledgment to the sending of the read, in microseconds.
    pub t_us: u64,
    /// The fraction of reads that return the write, from 0 to 1.
    pub fresh: f64,
}
