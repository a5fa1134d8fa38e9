//! How a run went, second by second, and what was done to the cluster meanwhile.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Latencies;

/// One second of the measured time, or some seconds of a long run.
///
/// Runs of up to ten minutes have a row for each second. Longer ones have 300 to 600 rows, each of 2, 4, 8 or more seconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Second {
    /// Seconds since the measured time began; the row is about operations that began (in an open loop: should have begun)
    /// within `lasts_s` from this moment on.
    pub at_s: u32,
    /// How much time the row covers. The last one may be cut short by the end of the run. Rates are counts divided by this.
    pub lasts_s: f64,
    /// Reads that began in it.
    pub reads: Moment,
    /// Writes that began in it.
    pub writes: Moment,
    /// Of the reads, those that could be judged.
    pub judged: u64,
    /// Of those, the stale ones.
    pub stale: u64,
    /// Arrivals of an open loop that were not sent, because too many operations were outstanding.
    pub skipped: u64,
}

/// Reads or writes of one second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Moment {
    /// That failed.
    pub failed: u64,
    /// How long the users of the others waited, to a part in a hundred.
    pub latencies_us: Latencies,
}

/// Something that was done to the cluster on purpose.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FaultBand {
    /// Seconds since the measured time began.
    pub from_s: f64,
    /// When it was taken back; `None` if it was not, within the run.
    pub to_s: Option<f64>,
    /// In the words of the command line: "partition n1,n2 n3,n4,n5".
    pub what: String,
    /// How long the owners disagreed afterwards; `None` if it was not over early enough to say anything.
    pub agreement: Option<Agreement>,
}

/// What was found when a fault was over: keys that were written while it lasted, read from all their owners.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Agreement {
    /// Keys that were looked at, each once.
    pub looked: u64,
    /// Those of which an owner held less than another, or did not answer.
    pub differed: u64,
    /// Seconds after the fault from which on no key differed any more; `None` if the run was over before that was certain.
    pub after_s: Option<f64>,
}

impl fmt::Display for FaultBand {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let FaultBand { from_s, to_s, what, agreement } = self;
        let until = to_s.map_or("the end".to_owned(), |to_s| format!("{to_s:.1} s"));
        write!(out, "{what}, from {from_s:.1} s to {until}")?;
        agreement.map_or(Ok(()), |agreement| write!(out, "; {agreement}"))
    }
}

impl fmt::Display for Agreement {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Agreement { looked, differed, after_s } = self;
        match after_s {
            Some(after_s) => {
                write!(
                    out,
                    "its owners agreed {after_s:.2} s later; until then {differed} of {looked} keys differed"
                )
            }
            None => write!(
                out,
                "not enough of its keys were looked at to say when their owners agreed: {differed} of {looked} differed"
            ),
        }
    }
}
