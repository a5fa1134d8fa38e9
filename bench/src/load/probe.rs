//! Freshness probes: a write, followed by a read at a fixed delay after its acknowledgment.
//!
//! The load's own reads sample P(fresh | t) only at whatever delays happen to occur. A probe
//! chooses t, as in the experiment by Bailis et al. (Probabilistically Bounded Staleness, VLDB
//! 2012, section 5.2):
//!
//! ```text
//!   put ──► acknowledged ── t ──► get     fresh if the returned context covers the put's dot
//!           (each uses a random coordinator, which may be the same)
//! ```
//!
//! Probes use dedicated keys (`bench-probe:0000000042`) with one probe at a time, so no other write
//! affects the result. Both times are taken from the client's monotonic clock. The acknowledgment
//! and the read each cross the network, so an owner has one round trip more than t to receive the
//! write.
//!
//! **Cost.** Probes are sent at a fixed rate, which is under 2 % of the throughput of a small
//! cluster. They are excluded from all other statistics except the nodes' use of resources.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, VecDeque},
    io,
    rc::Rc,
    time::Duration,
};

use atoll_client::{CausalContext, ContextToken, Dot, ErrorCode, NodeId, Options, RequestError};
use atoll_output::freshness::DELAYS_US;
use atoll_wire::micros_u64;
use rand::{SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};
use tokio::{task::JoinSet, time::Instant};

use crate::{
    ProbeDelayStats, ProbeSample, Probes, ReadCoordinator,
    load::{
        alarm::PreciseTimer,
        contexts::{context_up_to, reply_context, revision_dot},
        measure::LatencyHistogram,
        shared::{Address, LoadState, RunTarget},
        stall_detector::Outcomes,
        window::MeasurementWindow,
    },
    target::Command,
};

/// The settings for probes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probing {
    /// The delays from acknowledgment to read, used in rotation, each at most [`PROBE_AFTER_MAX`].
    /// The default is twelve delays from 0 to 1 s.
    pub after: Vec<Duration>,
    /// Probes per second, 1 to [`PROBE_RATE_MAX`]. `None` means [`PROBE_RATE_DEFAULT`], or fewer
    /// for large values. A higher rate narrows the confidence intervals but adds load.
    pub rate: Option<u32>,
    /// True to send only probes, without other load.
    pub alone: bool,
    /// True if the probes are omitted in a strong bucket, which otherwise refuses them.
    pub is_optional: bool,
    /// The bucket of the probe keys. By default the run creates one and drops it afterwards.
    pub bucket: Option<String>,
}

impl Default for Probing {
    fn default() -> Self {
        let after = DELAYS_US.map(Duration::from_micros).into();
        Probing { after, rate: None, alone: false, is_optional: false, bucket: None }
    }
}

/// The longest time from an acknowledgement to its read.
pub const PROBE_AFTER_MAX: Duration = Duration::from_secs(60);

/// The maximum number of probes per second.
pub const PROBE_RATE_MAX: u32 = 100_000;

/// The default probes per second. In ten seconds, each default delay gets a confidence interval of
/// at most eight points to either side.
pub const PROBE_RATE_DEFAULT: u32 = 200;

/// The bytes per second that probes write by default, unless that allows fewer than ten probes.
const PROBE_BYTES_PER_S: usize = 1 << 20;

/// The number of initial probes that are always logged. Only stale ones follow them.
const PROBES_LOGGED: usize = 1000;

/// The time for which probes do not use a coordinator that was unreachable.
const AVOID_UNREACHABLE: Duration = Duration::from_secs(5);

/// Sends the probes of a run and collects their results.
pub(crate) struct Prober {
    load: Rc<LoadState>,
    settings: Probing,
    timer: PreciseTimer,
    rng: RefCell<SmallRng>,
    /// The keys not in use, least recently used first.
    idle: RefCell<VecDeque<FreshnessProbeKey>>,
    /// The coordinators that were unreachable, and the time at which they are tried again.
    avoided: RefCell<BTreeMap<NodeId, Instant>>,
    tally: RefCell<ProbeTally>,
    /// The latest version that a probe has written into a value.
    versions: Cell<u32>,
}

/// A key that only probes write.
struct FreshnessProbeKey {
    number: u32,
    /// The context of the last write, or `None` if it is unknown.
    context: Option<ContextToken>,
}

#[derive(Default)]
struct ProbeTally {
    /// The counts for each configured delay.
    after: Vec<DelayCounts>,
    log: Vec<ProbeSample>,
    failed: u64,
    skipped: u64,
    /// The number of keys allocated, idle or not.
    keys: u32,
}

#[derive(Default)]
struct DelayCounts {
    reads: u64,
    fresh: u64,
    /// The actual delays from acknowledgment to read, in microseconds.
    sent: LatencyHistogram,
}

/// The reason why a probe yields no sample.
enum NoSample {
    /// The write or the read failed, or the read could not be checked.
    Failed,
    /// The run ended before the read was due.
    CutOff,
    /// The coordinator that the probe had chosen is down. A client would have used another one.
    CoordinatorDown,
}

impl From<RequestError> for NoSample {
    fn from(_: RequestError) -> NoSample {
        NoSample::Failed
    }
}

impl Prober {
    /// Creates a prober.
    ///
    /// # Errors
    /// Fails if the timer thread cannot be started.
    pub fn new(load: &Rc<LoadState>, settings: &Probing, rng: &mut SmallRng) -> io::Result<Prober> {
        let after = settings.after.iter().map(|_| DelayCounts::default()).collect();
        Ok(Prober {
            load: load.clone(),
            settings: settings.clone(),
            timer: PreciseTimer::start()?,
            rng: RefCell::new(SmallRng::from_rng(rng)),
            idle: RefCell::new((0..KEYS_MIN).map(FreshnessProbeKey::new).collect()),
            avoided: RefCell::default(),
            versions: Cell::default(),
            tally: RefCell::new(ProbeTally { after, keys: KEYS_MIN, ..ProbeTally::default() }),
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
            let turn = window.turn(now);
            let in_time = |index: &usize| now + self.settings.after[*index] < turn.end;
            let index = match delay_indexes.by_ref().take(self.settings.after.len()).find(in_time) {
                None if turn.end >= window.end.get() => break,
                Some(index) if turn.contains(&now) => index,
                _ => {
                    next = if now < turn.start { turn.start } else { turn.end };
                    continue;
                }
            };
            next += Duration::from_secs(1) / self.rate();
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
            let t_us = micros_u64(*after);
            ProbeDelayStats::new(
                t_us,
                counts.sent.value_at_quantile(0.5),
                counts.reads,
                counts.fresh,
            )
        };
        Probes {
            writes: self.outcomes().successes,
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

    /// Returns the number of probes per second.
    fn rate(&self) -> u32 {
        let affordable = u32::try_from(PROBE_BYTES_PER_S / self.load.run.value_bytes.max(1));
        self.settings.rate.unwrap_or(affordable.unwrap_or(u32::MAX).clamp(10, PROBE_RATE_DEFAULT))
    }

    /// Returns the options of a request of the load, for the bucket of the probes.
    fn in_bucket(&self, options: Options) -> Options {
        Options { bucket: self.settings.bucket.clone(), ..options }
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
            Ok(probe) => {
                let counts = &mut tally.after[index];
                counts.reads += 1;
                counts.fresh += u64::from(probe.fresh);
                counts.sent.observe(Duration::from_micros(probe.after_us));
                let logged_max = if probe.fresh { PROBES_LOGGED } else { 3 * PROBES_LOGGED };
                if tally.log.len() < logged_max {
                    tally.log.push(probe);
                }
            }
            Err(NoSample::Failed) => tally.failed += 1,
            Err(NoSample::CoordinatorDown) => tally.skipped += 1,
            Err(NoSample::CutOff) => {}
        }
    }

    async fn write_and_read(
        &self,
        key: &mut FreshnessProbeKey,
        after: Duration,
        window: &MeasurementWindow,
    ) -> Result<ProbeSample, NoSample> {
        let mut name = self.load.extra_names("probe");
        let name = name.get(key.number);
        let turn_end = window.turn(Instant::now()).end;
        let (dot, written_by) = match self.load.cluster {
            Some(_) => self.write(key, name).await?,
            None => self.write_version(key.number, name).await?,
        };
        let acknowledged = Instant::now();
        self.timer.sleep_until(acknowledged + after).await;
        let sent = Instant::now();
        if sent >= turn_end.min(window.end.get()) {
            return Err(NoSample::CutOff);
        }
        let (context, read_by) = self.read(key.number, name).await?;

        Ok(ProbeSample {
            acked_us: micros_u64(window.measured(acknowledged)),
            after_us: micros_u64(sent - acknowledged),
            written_by,
            read_by,
            fresh: context.ok_or(NoSample::Failed)?.contains(&dot),
        })
    }

    /// Overwrites a probe key, reading it first if its context is unknown. Returns the write's dot
    /// and its coordinator.
    async fn write(
        &self,
        key: &mut FreshnessProbeKey,
        name: &[u8],
    ) -> Result<(Dot, u32), NoSample> {
        let load = &self.load;
        let client = load.client(key.number);
        let context = match key.context.take() {
            Some(context) => Some(context),
            None => {
                client
                    .get(name, &self.in_bucket(load.context_read_options(key.number)))
                    .await?
                    .context
            }
        };
        let value = load.common.value_pool.value(load.run.value_bytes, &mut self.rng.borrow_mut());
        let options = self.in_bucket(load.options(&load.run.quorum));
        let put = async |via| {
            client.put(name, value, context.as_ref(), &Options { via, ..options }).await
        };
        let site = load.cluster().sites.writer(key.number);
        let stored = self.through_random(site, ReadCoordinator::Owners, name, put).await?;
        key.context = Some(stored.context);
        Ok((stored.dot, stored.receipt.coordinator))
    }

    /// Overwrites a probe key through the driver. Returns the dot of its version.
    async fn write_version(&self, number: u32, name: &[u8]) -> Result<(Dot, u32), NoSample> {
        let load = &self.load;
        let version = self.versions.get() + 1;
        self.versions.set(version);
        load.probe_keys.set(load.probe_keys.get().max(number + 1));
        let value = load.common.stamps.stamped(&load.value(&mut self.rng.borrow_mut()), version);
        let address = Address { session: number, key: name, row: 0 };
        load.call(address, Command::Put(value), &load.options(&load.run.quorum)).await?;
        Ok((revision_dot(version.into()), 0))
    }

    /// Returns the context of a probe key, if it is known, and the coordinator of the read.
    async fn read(
        &self,
        number: u32,
        name: &[u8],
    ) -> Result<(Option<CausalContext>, u32), NoSample> {
        let load = &self.load;
        let Some(RunTarget { sites, .. }) = &load.cluster else {
            let address = Address { session: number, key: name, row: 0 };
            let value = load.call(address, Command::Get, &load.read_options()).await?;
            let version = value.map_or(Some(0), |value| load.common.stamps.version(&value));
            return Ok((version.map(|version| context_up_to(version.into())), 0));
        };
        let site = sites.any_reader(number);
        let client = sites.client(site, number);
        let options = self.in_bucket(load.read_options());
        let get = async |via| client.get(name, &Options { via, ..options }).await;
        let reply = self.through_random(site, load.run.read_coordinator, name, get).await?;
        Ok((reply_context(&reply), reply.receipt.coordinator))
    }

    /// Sends a request through a random reachable coordinator in a site, as the model assumes. The
    /// client's own choice depends on the load, and is often the same for a write and its read.
    async fn through_random<T>(
        &self,
        site: usize,
        choice: ReadCoordinator,
        name: &[u8],
        send: impl AsyncFnOnce(Option<NodeId>) -> Result<T, RequestError>,
    ) -> Result<T, NoSample> {
        let cluster = self.load.cluster();
        let client = cluster.sites.client(site, 0);
        let bucket = self.settings.bucket.as_deref().expect("the run has resolved the bucket");
        let token = client.bucket_named(bucket).await?.0.token(name);
        let view = client.view();
        let mut candidates = match choice {
            ReadCoordinator::Any => cluster.members.clone(),
            ReadCoordinator::Owners => {
                view.owners(view.partition(token)).of(cluster.bucket.replication).all()
            }
        };
        candidates.retain(|node| self.load.is_in_site(site, node.0));
        candidates
            .retain(|node| self.avoided.borrow().get(node).is_none_or(|it| *it < Instant::now()));
        let via = candidates.choose(&mut *self.rng.borrow_mut()).copied();
        match (via, send(via).await) {
            (Some(node), Err(error)) if is_coordinator_down(&error) => {
                // The read is not repeated, because it would no longer have its delay.
                self.avoided.borrow_mut().insert(node, Instant::now() + AVOID_UNREACHABLE);
                Err(NoSample::CoordinatorDown)
            }
            (_, response) => Ok(response?),
        }
    }
}

/// Returns true if the node to which a request was sent did not respond or does not serve.
fn is_coordinator_down(error: &RequestError) -> bool {
    use RequestError::{Lost, TimedOut, Unreachable};
    matches!(error, Unreachable { .. } | TimedOut { .. } | Lost { .. })
        || matches!(error.code(), Some(ErrorCode::Starting | ErrorCode::Draining))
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
