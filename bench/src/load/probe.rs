//! Freshness probes: a write, followed by a read at a fixed delay after its acknowledgment.
//!
//! The load's own reads sample P(fresh | t) only at whatever delays happen to occur. A probe
//! chooses t, as in the experiment by Bailis et al. (Probabilistically Bounded Staleness, VLDB
//! 2012, section 5.2):
//!
//! ```text
//!   put ──► acknowledged ── t ──► get     fresh if the returned context covers the put's dot
//!           (the get uses a random coordinator, which may be that of the put)
//! ```
//!
//! Probes use dedicated keys (`bench-probe:0000000042`) with one probe at a time, so no other write
//! affects the result. Both times are taken from the client's monotonic clock. The acknowledgment
//! and the read each cross the network, so an owner has one round trip more than t to receive the
//! write.
//!
//! **Cost.** With a load, there is one probe per [`OPERATIONS_PER_PROBE`] operations regardless of
//! throughput, which keeps the overhead below 2 %. Probes are excluded from all other statistics
//! except the nodes' own counters.

use std::{cell::RefCell, collections::VecDeque, io, rc::Rc, time::Duration};

use atoll_client::{ContextToken, Dot, GetReply, NodeId, Options, RequestError};
use hdrhistogram::Histogram;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    KeyName, ProbeDelayStats, ProbeSample, Probes, ReadCoordinator,
    load::{
        alarm::PreciseTimer,
        contexts::reply_context,
        measure::{micros, record},
        shared::LoadState,
        stall_detector::Outcomes,
        window::MeasurementWindow,
    },
};

/// The settings for probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probing {
    /// The delays from acknowledgment to read, used in rotation, each at most [`PROBE_AFTER_MAX`].
    /// The default is twelve delays from 0 to 200 ms.
    pub after: Vec<Duration>,
    /// Probes per second, 1 to [`PROBE_RATE_MAX`]. `None` means one per [`OPERATIONS_PER_PROBE`]
    /// operations, or [`PROBE_RATE_ALONE`] without a load. A higher rate narrows the confidence
    /// intervals but perturbs the measurement.
    pub rate: Option<u32>,
    /// True to send only probes, without other load.
    pub alone: bool,
}

impl Default for Probing {
    fn default() -> Self {
        let micros = [0, 100, 200, 500, 1000, 2000, 5000, 10_000, 20_000, 50_000, 100_000, 200_000];
        Probing { after: micros.map(Duration::from_micros).into(), rate: None, alone: false }
    }
}

/// The longest time from an acknowledgement to its read.
pub const PROBE_AFTER_MAX: Duration = Duration::from_secs(60);

/// The maximum number of probes per second.
pub const PROBE_RATE_MAX: u32 = 100_000;

/// The default probes per second without a load, low enough that probes do not interfere.
pub const PROBE_RATE_ALONE: u32 = 200;

/// The default number of load operations per probe. A probe is one write and one read.
pub const OPERATIONS_PER_PROBE: u32 = 750;

/// Sends the probes of a run and collects their results.
pub(crate) struct Prober {
    load: Rc<LoadState>,
    settings: Probing,
    timer: PreciseTimer,
    rng: RefCell<SmallRng>,
    /// The keys not in use, least recently used first.
    idle: RefCell<VecDeque<FreshnessProbeKey>>,
    tally: RefCell<ProbeTally>,
}

/// A key that only probes write.
struct FreshnessProbeKey {
    number: u32,
    /// The context of the last write, or `None` if it is unknown.
    context: Option<ContextToken>,
}

struct ProbeTally {
    /// The counts for each configured delay.
    after: Vec<DelayCounts>,
    log: Vec<ProbeSample>,
    failed: u64,
    skipped: u64,
    /// The number of keys allocated, idle or not.
    keys: u32,
}

struct DelayCounts {
    reads: u64,
    fresh: u64,
    /// The actual delays from acknowledgment to read, in microseconds.
    sent: Histogram<u64>,
}

/// The outcome of a probe.
enum ProbeOutcome {
    /// The read succeeded, whether fresh or stale.
    Read(ProbeSample),
    /// The write or the read failed, or the read could not be checked.
    Failed,
    /// The run ended before the read was due.
    CutOff,
}

impl Prober {
    /// Creates a prober.
    ///
    /// # Errors
    /// Fails if the timer thread cannot be started.
    pub fn new(load: &Rc<LoadState>, settings: &Probing, rng: &mut SmallRng) -> io::Result<Prober> {
        let empty = || DelayCounts { reads: 0, fresh: 0, sent: micros() };
        let after = settings.after.iter().map(|_| empty()).collect();
        Ok(Prober {
            load: load.clone(),
            settings: settings.clone(),
            timer: PreciseTimer::start()?,
            rng: RefCell::new(SmallRng::from_rng(rng)),
            idle: RefCell::new((0..KEYS_MIN).map(FreshnessProbeKey::new).collect()),
            tally: RefCell::new(ProbeTally {
                after,
                log: Vec::new(),
                failed: 0,
                skipped: 0,
                keys: KEYS_MIN,
            }),
        })
    }

    /// Sends probes while the window is open. A probe whose read would fall after the window is not
    /// started, because it would measure an idle cluster.
    pub async fn run(self: Rc<Self>, window: Rc<MeasurementWindow>) {
        let mut in_flight = JoinSet::new();
        let mut delay_indexes = (0..self.settings.after.len()).cycle();
        let mut next = window.begin;
        loop {
            self.timer.sleep_until(next).await;
            while let Some(ended) = in_flight.try_join_next() {
                ended.expect("probes do not panic");
            }
            let now = Instant::now();
            let in_time = |index: &usize| now + self.settings.after[*index] < window.end.get();
            let all = delay_indexes.by_ref().take(self.settings.after.len());
            let Some(index) = { all }.find(in_time) else { break };
            next += self.gap(now - window.begin);
            match self.idle_key() {
                Some(key) => {
                    in_flight.spawn_local(self.clone().probe(key, index, window.clone()));
                }
                None => self.tally.borrow_mut().skipped += 1,
            }
        }
        in_flight.join_all().await;
    }

    /// Returns the results so far.
    pub fn results(&self) -> Probes {
        let tally = self.tally.borrow();
        let probed = |(after, counts): (&Duration, &DelayCounts)| {
            let t_us = u64::try_from(after.as_micros()).expect("a minute at most");
            ProbeDelayStats::new(
                t_us,
                counts.sent.value_at_quantile(0.5),
                counts.reads,
                counts.fresh,
            )
        };
        Probes {
            writes: tally.after.iter().map(|counts| counts.reads).sum(),
            after: self.settings.after.iter().zip(&tally.after).map(probed).collect(),
            failed: tally.failed,
            skipped: tally.skipped,
            log: tally.log.clone(),
        }
    }

    /// Returns the number of successful and failed probes.
    pub fn outcomes(&self) -> Outcomes {
        let tally = self.tally.borrow();
        let successes = tally.after.iter().map(|counts| counts.reads).sum();
        Outcomes { successes, failures: tally.failed }
    }

    /// Returns the interval until the next probe, `elapsed` into the measurement.
    fn gap(&self, elapsed: Duration) -> Duration {
        let rate = match (self.settings.rate, self.settings.alone) {
            (Some(rate), _) => rate,
            (None, true) => PROBE_RATE_ALONE,
            (None, false) => {
                let stats = self.load.stats.borrow();
                let done = stats.reads.latency.len() + stats.writes.latency.len();
                let probes = done as f64 / f64::from(OPERATIONS_PER_PROBE);
                let gap = elapsed.as_secs_f64() / probes.max(f64::MIN_POSITIVE);
                return Duration::from_secs_f64(gap.clamp(GAP_S_MIN, GAP_S_MAX));
            }
        };
        Duration::from_secs(1) / rate
    }

    fn idle_key(&self) -> Option<FreshnessProbeKey> {
        self.idle.borrow_mut().pop_front().or_else(|| {
            let keys = &mut self.tally.borrow_mut().keys;
            let number = (*keys < KEYS_MAX).then_some(*keys)?;
            *keys += 1;
            Some(FreshnessProbeKey::new(number))
        })
    }

    /// Runs one probe and records its outcome.
    async fn probe(
        self: Rc<Self>,
        mut key: FreshnessProbeKey,
        index: usize,
        window: Rc<MeasurementWindow>,
    ) {
        let outcome = self.write_and_read(&mut key, self.settings.after[index], &window).await;
        self.idle.borrow_mut().push_back(key);
        let mut tally = self.tally.borrow_mut();
        match outcome {
            ProbeOutcome::Read(probe) => {
                let counts = &mut tally.after[index];
                counts.reads += 1;
                counts.fresh += u64::from(probe.fresh);
                record(&mut counts.sent, Duration::from_micros(probe.after_us));
                Probes::append_to_log(&mut tally.log, probe);
            }
            ProbeOutcome::Failed => tally.failed += 1,
            ProbeOutcome::CutOff => {}
        }
    }

    async fn write_and_read(
        &self,
        key: &mut FreshnessProbeKey,
        after: Duration,
        window: &MeasurementWindow,
    ) -> ProbeOutcome {
        let mut name = KeyName::for_probes();
        let name = name.get(key.number);
        let Ok((dot, written_by)) = self.write(key, name).await else {
            return ProbeOutcome::Failed;
        };
        let acknowledged = Instant::now();
        self.timer.sleep_until(acknowledged + after).await;
        let sent = Instant::now();
        if sent >= window.end.get() {
            return ProbeOutcome::CutOff;
        }
        let Ok(reply) = self.read(key.number, name).await else { return ProbeOutcome::Failed };
        let Some(context) = reply_context(&reply) else { return ProbeOutcome::Failed };
        let micros =
            |time: Duration| u64::try_from(time.as_micros()).expect("microseconds fit in u64");
        ProbeOutcome::Read(ProbeSample {
            acked_us: micros(acknowledged.saturating_duration_since(window.begin)),
            after_us: micros(sent - acknowledged),
            written_by,
            read_by: reply.receipt.coordinator,
            fresh: context.contains(&dot),
        })
    }

    /// Overwrites a probe key, reading it first if its context is unknown. Returns the write's dot
    /// and its coordinator.
    async fn write(
        &self,
        key: &mut FreshnessProbeKey,
        name: &[u8],
    ) -> Result<(Dot, u32), RequestError> {
        let (load, client) = (&self.load, self.load.client(key.number));
        let context = match key.context.take() {
            Some(context) => Some(context),
            None => client.get(name, &load.context_read_options(key.number)).await?.context,
        };
        let value = load.value_pool.value(load.run.value_bytes, &mut self.rng.borrow_mut());
        let options = load.options(&load.run.quorum);
        let stored = client.put(name, value, context.as_ref(), &options).await?;
        key.context = Some(stored.context);
        Ok((stored.dot, stored.receipt.coordinator))
    }

    async fn read(&self, number: u32, name: &[u8]) -> Result<GetReply, RequestError> {
        let site = self.load.sites.any_reader(number);
        let client = self.load.sites.client(site, number);
        let options = Options { via: self.coordinator(site, name), ..self.load.read_options() };
        match client.get(name, &options).await {
            Err(RequestError::Unreachable { .. }) => {
                client.get(name, &Options { via: None, ..options }).await
            }
            response => response,
        }
    }

    /// Picks a random coordinator in a site. The client's own choice prefers the least loaded
    /// node, which is often the one that has just acknowledged the write.
    fn coordinator(&self, site: usize, name: &[u8]) -> Option<NodeId> {
        let view = self.load.client(0).view();
        let mut candidates = match self.load.run.read_coordinator {
            ReadCoordinator::Any => self.load.members.clone(),
            ReadCoordinator::Owners => {
                let bucket = self.load.bucket;
                let partition = view.partition(bucket.id.token(name));
                view.owners(partition).of(bucket.replication).all()
            }
        };
        candidates.retain(|node| self.load.is_in_site(site, node.0));
        candidates.get(self.rng.borrow_mut().random_range(0..candidates.len().max(1))).copied()
    }
}

impl FreshnessProbeKey {
    fn new(number: u32) -> FreshnessProbeKey {
        FreshnessProbeKey { number, context: None }
    }
}

/// The initial number of probe keys, enough for every owner to have some.
const KEYS_MIN: u32 = 256;

/// The maximum number of keys, and so of concurrent probes. Further probes are skipped and counted.
const KEYS_MAX: u32 = 65_536;

/// Bounds on the interval between probes under load. The maximum ensures that a short run has some.
const GAP_S_MIN: f64 = 0.000_1;
const GAP_S_MAX: f64 = 0.1;
