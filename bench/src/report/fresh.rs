//! P(fresh | t): how likely a read that is sent t after the acknowledgement of a write shows that write; measured by probes, and
//! predicted by a model.

use serde::{Deserialize, Serialize};

/// Reads that were sent at chosen times after the acknowledgement of a write that nobody else followed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Probes {
    /// Writes that were acknowledged and then read.
    pub writes: u64,
    /// By time, ascending.
    pub after: Vec<Probed>,
    /// Probes without a result: the write or the read failed, or the answer could not be judged.
    pub failed: u64,
    /// Probes that were due and not begun, because too many were under way.
    pub skipped: u64,
    /// Single probes, in the order in which they ended: the first thousand, and of the later ones those that were stale,
    /// three times as many in all.
    pub log: Vec<Probe>,
}

/// The first probes of a run, all of which stand in its log.
const PROBES_LOGGED: usize = 1000;

/// One write and the read after it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Probe {
    /// When the write was acknowledged, in microseconds since the measured time began.
    pub acked_us: u64,
    /// From then to the sending of the read, in microseconds.
    pub after_us: u64,
    /// The node that coordinated the write.
    pub written_by: u32,
    /// The node that coordinated the read.
    pub read_by: u32,
    /// Whether the read showed the write.
    pub fresh: bool,
}

/// The probes of one distance in time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Probed {
    /// From the acknowledgement to the sending of the read, in microseconds: what was planned.
    pub t_us: u64,
    /// The same as it came out, the median: what a model is to be compared at. Never earlier, and later by as much as
    /// the load generator was busy.
    pub sent_us: u64,
    /// Reads that were answered and could be judged.
    pub reads: u64,
    /// Of those, reads that showed the write.
    pub fresh: u64,
    /// Where the true share of fresh reads is, with a confidence of 95 %.
    pub likely: Interval,
}

/// Between which shares the truth lies, 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Interval {
    /// At least.
    pub low: f64,
    /// At most.
    pub high: f64,
}

/// From when on a share of all reads is fresh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FreshFrom {
    /// The first probed time, in microseconds, from which on all reads together reached the share.
    pub t_us: u64,
    /// How many those were.
    pub reads: u64,
    /// Whether they were enough to say so with a confidence of 95 %: for 99.9 %, some 3000 without a stale one.
    pub certain: bool,
}

impl Probed {
    /// So many reads that were planned for `t_us` and sent at `sent_us`, and how many showed the write.
    #[must_use]
    pub fn new(t_us: u64, sent_us: u64, reads: u64, fresh: u64) -> Probed {
        Probed { t_us, sent_us, reads, fresh, likely: Interval::wilson(fresh, reads) }
    }

    /// The share of fresh reads; `None` of none.
    #[must_use]
    pub fn share(&self) -> Option<f64> {
        (self.reads > 0).then(|| self.fresh as f64 / self.reads as f64)
    }

    /// The best that so many reads can show: if none of n was stale, more than 1 - 3/n is not certain ("rule of three").
    /// This is where a chart puts a point that would else be at 100 %.
    #[must_use]
    pub fn ceiling(&self) -> f64 {
        ceiling(self.reads)
    }
}

impl Probes {
    /// Adds to the log what belongs there.
    pub(crate) fn logged(log: &mut Vec<Probe>, probe: Probe) {
        if log.len() < PROBES_LOGGED || !probe.fresh && log.len() < 3 * PROBES_LOGGED {
            log.push(probe);
        }
    }

    /// From when on this share of the reads was fresh; `None` if that never came.
    #[must_use]
    pub fn fresh_from(&self, share: f64) -> Option<FreshFrom> {
        let (mut reads, mut fresh, mut found) = (0, 0, None);
        for probed in self.after.iter().rev().filter(|probed| probed.reads > 0) {
            // what was stale at a later time must not hide behind many fresh reads at an earlier one
            if probed.fresh < probed.reads && probed.share() < Some(share) {
                break;
            }
            (reads, fresh) = (reads + probed.reads, fresh + probed.fresh);
            if (fresh as f64) < share * reads as f64 {
                break;
            }
            let certain = match fresh == reads {
                true => ceiling(reads) >= share,
                false => Interval::wilson(fresh, reads).low >= share,
            };
            found = Some(FreshFrom { t_us: probed.t_us, reads, certain });
        }
        found
    }
}

impl Interval {
    /// The 95 % interval of a share of which `hits` of `of` were seen. (E. B. Wilson, Probable Inference, the Law of
    /// Succession, and Statistical Inference, JASA 22, 1927.) Unlike the textbook's plus and minus it stays within 0 and
    /// 1 and means something at 0 % and 100 %, which is where fresh reads are.
    #[must_use]
    pub fn wilson(hits: u64, of: u64) -> Interval {
        if of == 0 {
            return Interval { low: 0.0, high: 1.0 };
        }
        let (n, p) = (of as f64, hits as f64 / of as f64);
        let z2 = Z95 * Z95;
        let middle = p + z2 / (2.0 * n);
        let half = Z95 * (p * (1.0 - p) / n + z2 / (4.0 * n * n)).sqrt();
        let scale = 1.0 + z2 / n;
        let rounded = |share: f64| (share * 1e6).round() / 1e6;
        Interval {
            low: if hits == 0 { 0.0 } else { rounded((middle - half) / scale) },
            high: if hits == of { 1.0 } else { rounded((middle + half) / scale) },
        }
    }
}

/// 95 % of a normal distribution lie within so many standard deviations.
const Z95: f64 = 1.959_964;

fn ceiling(reads: u64) -> f64 {
    (1.0 - 3.0 / reads as f64).max(0.0)
}

/// What a model of the cluster's latencies expects of the same settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Prediction {
    /// Where its latencies are from, in a few words: "measured by 3 nodes", "lnkd-disk".
    pub source: String,
    /// Expected p99 of reads in milliseconds.
    pub read_p99_ms: f64,
    /// Expected p99 of writes in milliseconds.
    pub write_p99_ms: f64,
    /// By time, ascending: at the times of the probes if there were any.
    pub after: Vec<Predicted>,
    /// The root of the mean squared difference between predicted and measured shares, in points of a hundred; `None`
    /// if nothing was measured beside it.
    pub rms_error_points: Option<f64>,
}

/// What is expected at one distance in time.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Predicted {
    /// From the acknowledgement to the sending of the read, in microseconds.
    pub t_us: u64,
    /// The share of reads that show the write, 0 to 1.
    pub fresh: f64,
}
