//! The workloads of YCSB by name, so that figures can be laid beside those of others.
//!
//! YCSB (B. Cooper et al.: Benchmarking cloud serving systems with YCSB, SoCC 2010) has six core workloads:
//!
//! ```text
//!       reads  updates  inserts  read-modify-writes  keys       like
//!   A   50 %   50 %                                  scrambled  a session store
//!   B   95 %    5 %                                  scrambled  tags of photos
//!   C  100 %                                         scrambled  a cache of profiles
//!   D   95 %             5 %                         latest     what friends have said
//!   E          95 % scans and 5 % inserts                       threads of a conversation: not offered
//!   F   50 %                      50 %               scrambled  records of users
//! ```
//!
//! **One difference.** A record there has ten fields of 100 bytes, and an update writes one of them. A value here is one piece,
//! so an update writes all 1000 bytes.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Distribution, Requests, Run};

/// A named workload: a core workload of YCSB, or one for a specific kind of request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Workload {
    /// Half reads, half updates.
    A,
    /// Mostly reads, some updates.
    B,
    /// Only reads.
    C,
    /// Reads of what was inserted last.
    D,
    /// Half reads, half read-modify-writes.
    F,
    /// Counter increments.
    Counter,
    /// Additions to sets of 100 elements.
    Set,
    /// Reads of 100 keys per request.
    Mget,
    /// 90 % transactions between two accounts, and 10 % snapshots that check the total.
    Transfers,
}

/// A name that is no workload of ours.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoWorkload {
    /// Workload E.
    #[error(
        "workload e reads ranges of neighbouring keys, and here keys have no neighbours: their places on the ring are hashes; use d, which inserts as much, or b, which reads as much"
    )]
    Scans,
    /// Anything else.
    #[error(
        "no workload {0:?}: there are a, b, c, d and f of YCSB, counter, set, mget and transfers"
    )]
    Unknown(String),
}

impl Workload {
    const YCSB: [Workload; 5] = [Workload::A, Workload::B, Workload::C, Workload::D, Workload::F];

    /// Lets the run be this workload: what is done how often, to which keys, and how large values are.
    pub fn set(self, run: &mut Run) {
        (run.read_ratio, run.insert_ratio, run.rmw_ratio) = match self {
            Workload::A => (0.5, 0.0, 0.0),
            Workload::B => (0.95, 0.0, 0.0),
            Workload::C | Workload::Mget => (1.0, 0.0, 0.0),
            Workload::D => (0.95, 0.05, 0.0),
            Workload::F => (0.5, 0.0, 0.5),
            Workload::Counter | Workload::Set => (0.0, 0.0, 0.0),
            Workload::Transfers => (0.1, 0.0, 0.0),
        };
        run.requests = match self {
            Workload::Counter => Requests::Increment,
            Workload::Set => Requests::SetAdd,
            Workload::Mget => Requests::MultiGet,
            Workload::Transfers => Requests::Transfers { accounts: 2 },
            _ => Requests::GetPut,
        };
        if run.requests != Requests::GetPut {
            (run.keys, run.value_bytes) = (1000, 100);
            run.shared_keys |= self == Workload::Transfers;
            return;
        }
        run.distribution = match self {
            Workload::D => Distribution::Latest,
            _ => Distribution::Scrambled,
        };
        (run.value_bytes, run.value_bytes_max) = (RECORD_BYTES, None);
    }

    /// Which workload a run is, whoever has set it so.
    pub fn of(run: &Run) -> Option<Workload> {
        match run.requests {
            Requests::GetPut => {}
            Requests::Increment => return Some(Workload::Counter),
            Requests::SetAdd => return Some(Workload::Set),
            Requests::MultiGet => return Some(Workload::Mget),
            Requests::Transfers { .. } => return Some(Workload::Transfers),
        }
        let load = |run: &Run| {
            let mix = (run.read_ratio, run.insert_ratio, run.rmw_ratio);
            (mix, run.distribution, run.value_bytes, run.value_bytes_max)
        };
        Workload::YCSB.into_iter().find(|workload| {
            let mut same = run.clone();
            workload.set(&mut same);
            load(&same) == load(run)
        })
    }
}

impl FromStr for Workload {
    type Err = NoWorkload;

    /// `a` or `ycsb-a`, in small letters or capitals.
    fn from_str(name: &str) -> Result<Workload, NoWorkload> {
        let lower = name.to_ascii_lowercase();
        match lower.strip_prefix("ycsb-").unwrap_or(&lower) {
            "a" => Ok(Workload::A),
            "b" => Ok(Workload::B),
            "c" => Ok(Workload::C),
            "d" => Ok(Workload::D),
            "e" => Err(NoWorkload::Scans),
            "f" => Ok(Workload::F),
            "counter" => Ok(Workload::Counter),
            "set" => Ok(Workload::Set),
            "mget" => Ok(Workload::Mget),
            "transfers" => Ok(Workload::Transfers),
            _ => Err(NoWorkload::Unknown(name.into())),
        }
    }
}

/// Ten fields of 100 bytes.
const RECORD_BYTES: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    /// Each name sets a run that can be, and the run knows its name until something of it is changed.
    #[test]
    fn a_run_knows_which_workload_it_is() {
        assert_eq!(Workload::of(&Run::default()), None);
        for (name, workload) in ["a", "B", "ycsb-c", "YCSB-D", "f"].into_iter().zip(Workload::YCSB)
        {
            assert_eq!(name.parse(), Ok(workload));
            let mut run = Run::default();
            workload.set(&mut run);
            run.check().unwrap();
            assert_eq!(Workload::of(&run), Some(workload));
            run.distribution = Distribution::Uniform;
            assert_eq!(Workload::of(&run), None);
        }
        assert_eq!("e".parse::<Workload>(), Err(NoWorkload::Scans));
        assert_eq!("g".parse::<Workload>(), Err(NoWorkload::Unknown("g".into())));
    }
}
