//! P(fresh | t): the probability that a read sent t after a write's acknowledgment returns that
//! write, as measured by probes and as predicted by the model.

use atoll_output::freshness::ProbeDelayStats;
use serde::{Deserialize, Serialize};

/// The results of probes: reads sent at fixed delays after the acknowledgment of a key's latest
/// write.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Probes {
    /// Writes that were acknowledged and then read.
    pub writes: u64,
    /// The results by delay, in ascending order.
    pub after: Vec<ProbeDelayStats>,
    /// Probes without a result, because the write or the read failed or the response could not be
    /// checked.
    pub failed: u64,
    /// Probes that were not started because too many were in flight, or that were abandoned because
    /// the coordinator chosen for them was down.
    pub skipped: u64,
    /// Individual probes in order of completion: the first 1000, then only stale ones, up to 3000
    /// in total.
    pub log: Vec<ProbeSample>,
}

/// One write and the read after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProbeSample {
    /// When the write was acknowledged, in microseconds since the measured time began.
    pub acked_us: u64,
    /// The delay from the acknowledgment to the sending of the read, in microseconds.
    pub after_us: u64,
    /// The node that coordinated the write, or 0 if it is unknown.
    pub written_by: u32,
    /// The node that coordinated the read.
    pub read_by: u32,
    /// True if the read returned the write.
    pub fresh: bool,
}

/// The latency model's prediction for the settings of the run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Prediction {
    /// The source of the model's latencies, such as "measured by 3 nodes".
    pub source: String,
    /// The predictions at the delays of the probes, in ascending order.
    pub after: Vec<PredictedFreshness>,
    /// The predicted 99th percentile of reads in milliseconds.
    pub read_p99_ms: f64,
    /// The same for writes.
    pub write_p99_ms: f64,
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
