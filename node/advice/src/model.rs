//! Predicts read freshness from message latencies with the WARS model.
//!
//! See P. Bailis et al., "Probabilistically bounded staleness for practical partial quorums", VLDB
//! 2012, section 4.1. A write is sent to every replica. A read queries some of them, and returns
//! the write if one of its responders already had it:
//!
//! ```text
//!   writer ──W──▶ replica ──A──▶ committed after w acks    a read sent t after the commit is fresh
//!   reader ──R──▶ replica ──S──▶ done after r responses    if a responder has W ≤ commit + t + R
//! ```
//!
//! The paper sweeps over t and counts. This module instead solves the condition for the smallest t
//! at which a trial is fresh: `need = min over the responders of (W - R) - commit`. Each trial
//! yields one number. P(fresh | t) is the fraction of those up to t, and t-visibility is a quantile
//! of them. That takes one pass and has no discretization error.
//!
//! With several datacenters, a request has clauses, each of which needs some responses from the
//! replicas of one datacenter or of all. It completes when the last clause is met.
//!
//! The model covers one write and one read, without repair, so it is conservative where repair
//! helps. A replica that is down has infinite latencies, and a fallback may acknowledge for it.
//!
//! This module performs no I/O. Latencies come from a [`LatencyModel`], and randomness from the
//! caller.

pub(crate) mod curve;
pub(crate) mod fault;
pub(crate) mod live;
mod one_way_latency;
mod paths;

use atoll_ring::{
    DatacenterId, OwnerList, PartitionOwners, Quorum, QuorumClause, QuorumRequirements,
    REPLICAS_MAX,
};
use rand::RngExt;

use self::curve::Curve;

/// A source of message latencies for trials.
pub trait LatencyModel {
    /// Returns the owners of a key with their datacenters.
    fn owners(&self) -> OwnerList;

    /// Samples the latencies of one write and one read.
    fn draw(&self, rng: &mut impl RngExt, trial: &mut ModelTrial);
}

/// The latencies of one write and one subsequent read.
#[derive(Clone, Debug, Default)]
pub struct ModelTrial {
    /// One entry per replica, in the order in which the read queries them. Entries beyond the
    /// replica count are ignored.
    pub hops: [WarsLatencies; REPLICAS_MAX as usize],
    /// The datacenter of each of those replicas.
    pub datacenters: [DatacenterId; REPLICAS_MAX as usize],
    /// The round trips between the client and the coordinator, for the write and for the read. Half
    /// of each elapses between the commit and the read.
    pub client_ms: [f64; 2],
    /// The time until a fallback acknowledges for a replica that is down, if there is one.
    pub fallback_ms: Option<f64>,
    /// Whether the coordinator of the write, and that of the read, is isolated. If it cannot serve
    /// the request, the client turns to another one, so the trial is no failure.
    pub is_isolated: [bool; 2],
}

/// The four WARS latencies of one replica in a trial, in milliseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct WarsLatencies {
    /// W: until the write is visible on the replica.
    pub write: f64,
    /// A: from then until the coordinator has the acknowledgement.
    pub ack: f64,
    /// R: until the read reaches the replica.
    pub read: f64,
    /// S: from then until the coordinator has the response.
    pub response: f64,
}

/// The clauses and the staleness bound to simulate.
#[derive(Clone, Debug, PartialEq)]
pub struct ClauseSetting {
    read: Vec<QuorumClause>,
    write: Vec<QuorumClause>,
    bound_ms: Option<f64>,
    strategy: ReadStrategy,
}

impl ClauseSetting {
    /// Expands the quorums of a read and a write for the owners of a model.
    pub fn new(
        model: &impl LatencyModel,
        read: &Quorum,
        write: &Quorum,
        bound_ms: Option<f64>,
        strategy: ReadStrategy,
    ) -> ClauseSetting {
        let expand = |requirements: QuorumRequirements| {
            let clauses = requirements.clauses(PartitionOwners::One(model.owners()));
            clauses.into_iter().filter(|clause| clause.acks > 0).collect()
        };
        let read = expand(read.read_requirements());
        let write = expand(write.write_requirements());
        ClauseSetting { read, write, bound_ms, strategy }
    }
}

/// The strategy by which a read obtains its r responses.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum ReadStrategy {
    /// Query all replicas and use the first r responses, as in the paper.
    All,
    /// Query the r nearest replicas.
    Fewest,
    /// Query the r nearest replicas, and one more if they have not all responded after this many
    /// milliseconds. Atoll does this.
    Hedged(f64),
}

/// The predicted freshness and latency of a setting.
#[derive(Clone, Debug, Default)]
pub struct ModelPrediction {
    /// The time after the acknowledgment from which a read is fresh. [`Curve::share_up_to`] gives
    /// P(fresh | t), and the quantiles give t-visibility.
    pub fresh: Curve,
    /// The read latency.
    pub read: Curve,
    /// The write latency.
    pub write: Curve,
    /// The number of trials in which the read queried no other replica.
    pub from_one_replica: u64,
    /// The number of reads for which too few replicas were up. They are in no distribution.
    pub failed_reads: u64,
    /// The same for writes.
    pub failed_writes: u64,
}

/// Simulates each setting `trials` times. All settings use the same samples, so their differences
/// are not due to noise.
pub fn predict(
    model: &impl LatencyModel,
    settings: &[ClauseSetting],
    trials: u64,
    rng: &mut impl RngExt,
) -> Vec<ModelPrediction> {
    let replicas = model.owners().len();
    let mut predictions = vec![ModelPrediction::default(); settings.len()];
    let mut trial = ModelTrial::default();
    let mut buffer = Vec::new();
    for _ in 0..trials {
        model.draw(rng, &mut trial);
        for (setting, prediction) in settings.iter().zip(&mut predictions) {
            let mut commit = 0.0f64;
            let mut read_time = 0.0f64;
            let mut visible_after = f64::INFINITY;
            for clause in &setting.write {
                let (hops, acks) = select(clause, &trial, replicas, &mut buffer);
                let from_owners = commit_time(hops, clause.owner_acks.min(acks), None);
                commit = commit.max(from_owners).max(commit_time(hops, acks, trial.fallback_ms));
            }
            for clause in &setting.read {
                let (hops, acks) = select(clause, &trial, replicas, &mut buffer);
                let (time, visible) = match setting.bound_ms {
                    None => read_times(hops, acks, setting.strategy),
                    Some(bound_ms) => bounded_read_times(hops, acks, bound_ms, rng),
                };
                read_time = read_time.max(time);
                visible_after = visible_after.min(visible);
            }
            let [writer_ms, reader_ms] = trial.client_ms;
            let [is_writer_isolated, is_reader_isolated] = trial.is_isolated;
            if commit.is_finite() {
                prediction.write.add(commit + writer_ms)
            } else {
                prediction.failed_writes += u64::from(!is_writer_isolated)
            }
            if read_time.is_finite() {
                prediction.read.add(read_time + reader_ms)
            } else {
                prediction.failed_reads += u64::from(!is_reader_isolated)
            }
            if commit.is_finite() && read_time.is_finite() {
                prediction.fresh.add(visible_after - commit - (writer_ms + reader_ms) / 2.0);
            }
            prediction.from_one_replica += u64::from(read_time == 0.0);
        }
    }
    predictions
}

/// Returns the latencies of the replicas that count, and the number of them that is needed.
fn select<'a>(
    clause: &QuorumClause,
    trial: &'a ModelTrial,
    replicas: usize,
    buffer: &'a mut Vec<WarsLatencies>,
) -> (&'a [WarsLatencies], u8) {
    let mut hops = &trial.hops[..replicas];
    if let Some(datacenter) = clause.datacenter {
        let located = hops.iter().zip(trial.datacenters);
        buffer.clear();
        buffer.extend(located.filter(|(_, other)| *other == datacenter).map(|(hop, _)| *hop));
        hops = &buffer[..];
    }
    // While replicas are being added, a count can exceed the current owners.
    (hops, clause.acks.min(hops.len() as u8))
}

/// Like [`read_times`], for a read with a staleness bound. The coordinator polls each other replica
/// four times per bound, so its vote is one round trip and up to a quarter of the bound old. The
/// read queries only as many replicas as it lacks valid votes.
fn bounded_read_times(
    hops: &[WarsLatencies],
    needed: u8,
    bound_ms: f64,
    rng: &mut impl RngExt,
) -> (f64, f64) {
    let mut without_vote = [WarsLatencies::default(); REPLICAS_MAX as usize];
    let mut count = 0;
    let mut missing = needed;
    let mut visible_after = f64::INFINITY;
    for hop in hops {
        let round_trip = hop.read + hop.response;
        if round_trip == 0.0 {
            visible_after = hop.write; // the coordinator's own replica
        }
        if round_trip + rng.random::<f64>() * bound_ms / 4.0 <= 0.99 * bound_ms {
            missing = missing.saturating_sub(1);
        } else {
            without_vote[count] = *hop;
            count += 1;
        }
    }
    let (time, visible) = read_times(&without_vote[..count], missing, ReadStrategy::Fewest);
    (time, visible.min(visible_after))
}

/// Returns the delay before a read queries one more replica: the p95 of remote response times.
pub fn default_hedge_delay(model: &impl LatencyModel, rng: &mut impl RngExt) -> f64 {
    let mut response_times = Curve::default();
    let mut trial = ModelTrial::default();
    for _ in 0..20_000 {
        model.draw(rng, &mut trial);
        let times = trial.hops[..model.owners().len()].iter().map(|hop| hop.read + hop.response);
        times.filter(|time| time.is_normal()).for_each(|time| response_times.add(time));
    }
    response_times.quantile(0.95)
}

/// Returns the time at which w replicas have acknowledged.
fn commit_time(hops: &[WarsLatencies], w: u8, fallback_ms: Option<f64>) -> f64 {
    let mut acks = [(0.0, 0.0); REPLICAS_MAX as usize];
    for (ack, hop) in acks.iter_mut().zip(hops) {
        ack.0 = fallback_ms.filter(|_| hop.write.is_infinite()).unwrap_or(hop.write + hop.ack);
    }
    nth_fastest(&mut acks[..hops.len()], w).0
}

/// Returns the read's latency, and how long after the start of the write it must start so that one
/// of its responders has the write.
fn read_times(hops: &[WarsLatencies], r: u8, strategy: ReadStrategy) -> (f64, f64) {
    let mut responses = [(0.0, 0.0); REPLICAS_MAX as usize];
    let mut queried = match strategy {
        ReadStrategy::All => hops.len(),
        ReadStrategy::Fewest | ReadStrategy::Hedged(_) => usize::from(r),
    };
    for (response, hop) in responses.iter_mut().zip(&hops[..queried]) {
        *response = (hop.read + hop.response, hop.write - hop.read);
    }
    if let (ReadStrategy::Hedged(hedge_delay), Some(hop)) = (strategy, hops.get(queried))
        && responses[..queried].iter().any(|(after, _)| *after > hedge_delay)
    {
        responses[queried] =
            (hedge_delay + hop.read + hop.response, hop.write - hop.read - hedge_delay);
        queried += 1;
    }
    nth_fastest(&mut responses[..queried], r)
}

/// Given (time, value) pairs, returns the `needed`-th smallest time and the minimum value among the
/// pairs up to it.
fn nth_fastest(pairs: &mut [(f64, f64)], needed: u8) -> (f64, f64) {
    let mut least = f64::INFINITY;
    let mut time = 0.0;
    for index in 0..usize::from(needed) {
        for other in index + 1..pairs.len() {
            if pairs[other].0 < pairs[index].0 {
                pairs.swap(index, other);
            }
        }
        time = pairs[index].0;
        least = least.min(pairs[index].1);
    }
    (time, least)
}
