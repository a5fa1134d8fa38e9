//! What was asked for, as the report repeats it: defaults filled in, so that a figure can be read without the command.

use atoll_ring::{Quorum, QuorumRequest};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};

use crate::{Arrivals, Distribution, Pace, Run, Through, Workload, load::bucket::Bucket};

/// A [`Run`] as it was carried out.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Configuration {
    /// The form of the load. "closed": a worker sends its next operation when the last one is answered. "open":
    /// operations are sent at a planned rate. "probes": there was none but them.
    pub load: String,
    /// How long was to be measured, at most.
    pub length_s: f64,
    /// After how many operations it was to end before that; `None`: however many there were.
    pub ops: Option<u64>,
    /// How long the load ran before.
    pub warmup_s: f64,
    /// Operations in flight in a closed loop; `None` in an open one.
    pub concurrency: Option<u32>,
    /// Whether nobody chose that number.
    pub concurrency_is_default: bool,
    /// Arrivals per second in an open loop; `None` in a closed one.
    pub rate: Option<u32>,
    /// How those were spread.
    pub arrivals: Option<Arrivals>,
    /// Most operations that could be outstanding in an open loop.
    pub outstanding_max: Option<u32>,
    /// The bucket of all keys; `None`, and left out, if it is the one that every cluster has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket: Option<String>,
    /// Whether it is strong: then the levels below are a majority of its owners, and nobody chose them. Left out if not.
    #[serde(default, skip_serializing_if = "is_not")]
    pub strong: bool,
    /// Connections to each node.
    pub connections: u32,
    /// Keys there were.
    pub keys: u32,
    /// The named workload that these settings match, if any.
    pub workload: Option<Workload>,
    /// Bytes of a value, or of the smallest.
    pub value_bytes: usize,
    /// Bytes of the largest value; `None` if all were alike.
    pub value_bytes_max: Option<usize>,
    /// Share of operations that were reads.
    pub read_ratio: f64,
    /// Share that wrote a new key.
    pub insert_ratio: f64,
    /// Share that read a key and then replaced what they had found.
    pub rmw_ratio: f64,
    /// How keys were drawn.
    pub distribution: Distribution,
    /// Owners taking part.
    pub n: u8,
    /// Answers a read needed.
    pub r: u8,
    /// Acks a write needed.
    pub w: u8,
    /// Of the r answers, those that had to be owners'.
    pub pr: u8,
    /// Of the w acks, those that had to be owners'.
    pub pw: u8,
    /// Of the w acks, those that had to be fsynced.
    pub dw: u8,
    /// Whether fallbacks could stand in for owners that were out of reach.
    pub sloppy: bool,
    /// For one request.
    pub timeout_ms: f64,
    /// Whether all keys were written beforehand.
    pub preload: bool,
    /// Whether any worker wrote any key.
    pub shared_keys: bool,
    /// Who coordinated the reads.
    pub through: Through,
    /// Where chance began.
    #[serde(deserialize_with = "number_or_text")]
    pub seed: u64,
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde passes it so")]
fn is_not(value: &bool) -> bool {
    !*value
}

/// `atoll` prints integers beyond 2^53 as strings, and what it prints is read again.
fn number_or_text<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Either {
        Number(u64),
        Text(String),
    }
    match Either::deserialize(from)? {
        Either::Number(number) => Ok(number),
        Either::Text(text) => text.parse().map_err(D::Error::custom),
    }
}

impl Configuration {
    pub(crate) fn new(run: &Run, bucket: Bucket) -> Configuration {
        let majority = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
        let levels = if bucket.is_strong { &majority } else { &run.quorum };
        let quorum = Quorum::new(levels, bucket.copies).expect("checked before the run");
        let (load, concurrency, open) = match run.pace {
            _ if run.is_without_load() => ("probes", None, None),
            Pace::Closed(_) => ("closed", Some(run.sessions()), None),
            Pace::Open(open) => ("open", None, Some(open)),
        };
        Configuration {
            load: load.into(),
            length_s: run.length.as_secs_f64(),
            ops: run.ops,
            warmup_s: run.warmup.as_secs_f64(),
            concurrency,
            concurrency_is_default: run.pace == Pace::Closed(None),
            rate: open.map(|open| open.rate),
            arrivals: open.map(|open| open.arrivals),
            outstanding_max: open.map(|open| open.outstanding_max),
            bucket: run.bucket.clone(),
            strong: bucket.is_strong,
            connections: run.connections,
            keys: run.keys,
            workload: Workload::of(run),
            value_bytes: run.value_bytes,
            value_bytes_max: run.value_bytes_max,
            read_ratio: run.read_ratio,
            insert_ratio: run.insert_ratio,
            rmw_ratio: run.rmw_ratio,
            distribution: run.distribution,
            n: quorum.n(),
            r: quorum.r(),
            w: quorum.w(),
            pr: quorum.pr(),
            pw: quorum.pw(),
            dw: quorum.dw(),
            sloppy: quorum.sloppy(),
            timeout_ms: run.timeout.as_secs_f64() * 1000.0,
            preload: run.preload,
            shared_keys: run.shared_keys,
            through: run.through,
            seed: run.seed,
        }
    }
}
