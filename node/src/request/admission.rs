//! Admission control: decides when each client request starts, by its [cost](super::cost).
//!
//! ```text
//!   request ──▶ rate limit ──▶ the tenant's queue ──▶ the tenant's window ──▶ handler
//!                   │                  │
//!             `rate limited`     `overloaded`, if the wait is too long for the deadline
//! ```
//!
//! Every tenant has its own queue on each request thread, so it waits only behind its own requests.
//! A request starts while the tenant's cost in progress is below its [window]. A tenant with
//! nothing in progress therefore never waits, and a request that exceeds the window runs alone.
//!
//! The requests with which coordinators reach replicas are not admitted again.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use atoll_wire::{
    ErrorCode, Failure, Reply, Tenant, activity::TenantUsage, limits::VALUE_BYTES_MAX,
    messages::ClientOperation, millis_u32,
};
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::{
    RESPONSE_TIMEOUT_DIVISOR,
    cost::{self, UNIT_BYTES},
    outcomes::OPERATIONS,
};
use crate::{clock::Clock, threads::PerThread};

mod rate_limit;
mod window;

pub(crate) use rate_limit::Rate;
use rate_limit::RateLimit;
pub use window::WINDOW_MIN;
use window::{LoadSample, SAMPLE_INTERVAL, Window};

/// The time after its last request for which a tenant counts as using the node.
const ACTIVE_TIME: Duration = Duration::from_secs(10);

/// The time after its last request at which a tenant and its statistics are forgotten.
const RETENTION: Duration = Duration::from_secs(600);

/// The cost that is assumed for a reply until the tenant has received one.
const FIRST_REPLY_COST: usize = VALUE_BYTES_MAX / UNIT_BYTES;

/// The admission of a node's client requests.
pub(crate) struct AdmissionControl {
    threads: PerThread<Arc<Mutex<ThreadAdmission>>>,
    /// The time of a recent request of each active tenant, on any thread.
    active: Mutex<BTreeMap<TenantId, Instant>>,
    rate_limits: Mutex<BTreeMap<Rate, Arc<RateLimit>>>,
}

/// The ID of a user, a token, or a node that forwards requests.
pub(crate) type TenantId = u128;

/// A request that is to be admitted.
#[derive(Clone, Copy)]
pub(crate) struct Work {
    pub(crate) tenant: TenantId,
    pub(crate) operation: ClientOperation,
    /// The cost without that of the reply.
    pub(crate) cost: usize,
    pub(crate) time_left: Duration,
}

/// A tenant's name and quotas.
pub(crate) struct TenantTerms {
    pub(crate) name: Tenant,
    pub(crate) weight: usize,
    pub(crate) rate: Option<Rate>,
}

#[repr(align(128))]
struct ThreadAdmission {
    window: Window,
    tenants: BTreeMap<TenantId, TenantQueue>,
}

/// The requests of one tenant on one thread.
#[derive(Default)]
struct TenantQueue {
    /// `None` for a node, whose requests were charged where they arrived.
    terms: Option<TenantTerms>,
    rate_limit: Option<Arc<RateLimit>>,
    /// The time at which the terms were read.
    refreshed_at: Option<Instant>,
    /// The estimated cost of the requests in progress.
    reserved: usize,
    waiting: VecDeque<(Work, oneshot::Sender<AdmissionPermit>)>,
    /// The cost of the replies to each operation: the latest, or three quarters of the one before.
    reply_costs: [Option<usize>; OPERATIONS.len()],
    usage: TenantUsage,
}

/// The outcome of an admission.
pub(crate) enum Admitted {
    Now(AdmissionPermit),
    Queued(QueuedRequest),
}

/// A place in a tenant's queue.
pub(crate) struct QueuedRequest {
    thread: Arc<Mutex<ThreadAdmission>>,
    work: Work,
    permit: oneshot::Receiver<AdmissionPermit>,
}

/// The reservation of a request in progress. Dropping it starts the tenant's next requests.
pub(crate) struct AdmissionPermit {
    thread: Arc<Mutex<ThreadAdmission>>,
    work: Work,
    reserved: usize,
    reply_cost: usize,
}

impl AdmissionControl {
    pub(crate) fn new(clock: &dyn Clock) -> Self {
        let threads = PerThread::new(|thread| {
            let busy_time = if thread == 0 { clock.busy_time() } else { Duration::ZERO };
            let window = Window::new(clock.now(), busy_time);
            Arc::new(Mutex::new(ThreadAdmission { window, tenants: BTreeMap::new() }))
        });
        AdmissionControl { threads, active: Mutex::default(), rate_limits: Mutex::default() }
    }

    /// Returns true if the calling thread was idle recently.
    pub(crate) fn keeps_up(&self) -> bool {
        self.threads.local().lock().window.keeps_up()
    }

    /// Returns true unless a thread that still receives requests has not been idle recently.
    pub(crate) fn all_keep_up(&self, now: Instant) -> bool {
        let mut threads = self.threads.iter().map(|thread| thread.lock());
        threads.all(|thread| thread.window.keeps_up() || thread.window.is_outdated(now))
    }

    /// Returns the usage of each tenant since it was last forgotten.
    pub(crate) fn usage(&self) -> BTreeMap<Tenant, TenantUsage> {
        let mut sums = BTreeMap::<_, TenantUsage>::new();
        for thread in self.threads.iter() {
            for queue in thread.lock().tenants.values() {
                if let Some(terms) = &queue.terms {
                    let sum = sums.entry(terms.name.clone()).or_default();
                    sum.combine(queue.usage, u64::saturating_add);
                }
            }
        }
        sums
    }

    /// Starts or queues a request while `disk_bytes` wait for the disk.
    ///
    /// # Errors
    /// The tenant has used up its rate limit, or its queue is too long.
    pub(crate) fn admit(
        &self,
        work: Work,
        read_terms: impl FnOnce() -> Option<TenantTerms>,
        disk_bytes: u64,
        clock: &dyn Clock,
    ) -> Result<Admitted, Failure> {
        let (thread, now) = (self.threads.local(), clock.now());
        let mut state = thread.lock();
        let ThreadAdmission { window, tenants } = &mut *state;
        if now >= window.sampled_at + SAMPLE_INTERVAL {
            let mut active = self.active.lock();
            active.retain(|_, used_at| now < *used_at + ACTIVE_TIME);
            let (busy_time, count) = (clock.busy_time(), active.len().max(1));
            window.adjust(now, LoadSample { busy_time, disk_bytes, tenants: count });
            tenants.retain(|_, queue| queue.reserved > 0 || !queue.is_older(RETENTION, now));
        }

        let queue = tenants.entry(work.tenant).or_default();
        if queue.is_older(SAMPLE_INTERVAL, now) {
            self.refresh(work.tenant, queue, read_terms(), now);
        }
        queue.usage.requests += 1;
        if let Some(limit) = &queue.rate_limit {
            limit.admit(work.cost, now).inspect_err(|_| queue.usage.refused += 1)?;
        }
        // The client must learn that its request has expired in transit because of an overload.
        let is_late = work.time_left.is_zero() && !window.keeps_up();
        if !is_late && queue.waiting.is_empty() && queue.has_room(window) {
            return Ok(Admitted::Now(queue.start(work, thread)));
        }
        if is_late || !window.may_queue(queue.waiting.len(), work) {
            queue.usage.refused += 1;
            return Err(overloaded());
        }
        let (sender, permit) = oneshot::channel();
        queue.waiting.push_back((work, sender));
        Ok(Admitted::Queued(QueuedRequest { thread: thread.clone(), work, permit }))
    }

    /// Applies the current terms of a tenant, and marks it as active.
    fn refresh(
        &self,
        id: TenantId,
        queue: &mut TenantQueue,
        terms: Option<TenantTerms>,
        now: Instant,
    ) {
        queue.refreshed_at = Some(now);
        let Some(terms) = terms else { return };
        self.active.lock().insert(id, now);
        queue.rate_limit = terms.rate.clone().map(|rate| {
            let mut limits = self.rate_limits.lock();
            limits.entry(rate.clone()).or_insert_with(|| RateLimit::new(rate, now)).clone()
        });
        queue.terms = Some(terms);
    }
}

impl TenantQueue {
    fn is_older(&self, age: Duration, now: Instant) -> bool {
        self.refreshed_at.is_none_or(|at| now >= at + age)
    }

    fn has_room(&self, window: &Window) -> bool {
        self.reserved < window.size(self.terms.as_ref().map_or(1, |terms| terms.weight))
    }

    fn start(&mut self, work: Work, thread: &Arc<Mutex<ThreadAdmission>>) -> AdmissionPermit {
        let reply_cost = match (self.reply_costs[work.operation as usize], work.operation) {
            (Some(estimate), _) => estimate,
            (None, ClientOperation::Write | ClientOperation::StrongWrite) => 0,
            (None, _) => FIRST_REPLY_COST,
        };
        let reserved = work.cost + reply_cost;
        self.reserved += reserved;
        AdmissionPermit { thread: thread.clone(), work, reserved, reply_cost: 0 }
    }
}

impl QueuedRequest {
    /// Waits for the permit, as long as the request could still meet its deadline afterwards.
    pub(crate) async fn wait(self) -> Result<AdmissionPermit, Failure> {
        let limit = self.work.time_left / RESPONSE_TIMEOUT_DIVISOR;
        if let Ok(Ok(permit)) = tokio::time::timeout(limit, self.permit).await {
            return Ok(permit);
        }
        self.thread.lock().tenants.entry(self.work.tenant).or_default().usage.refused += 1;
        Err(overloaded())
    }
}

fn overloaded() -> Failure {
    let detail = "the node is overloaded; try again in a moment";
    let retry_after_ms = millis_u32(SAMPLE_INTERVAL);
    Failure { retry_after_ms, ..Failure::refused(ErrorCode::Overloaded, detail) }
}

impl AdmissionPermit {
    /// Completes the request with this reply.
    pub(crate) fn complete(mut self, reply: &Reply) {
        self.reply_cost = cost::of_reply(reply);
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        // A permit whose request has just given up is dropped after the lock is released.
        let mut unclaimed = Vec::new();
        let mut state = self.thread.lock();
        let ThreadAdmission { window, tenants } = &mut *state;
        let queue = tenants.get_mut(&self.work.tenant).expect("it has a request in progress");
        let cost = self.work.cost + self.reply_cost;
        window.completed += cost;
        queue.usage.cost += cost as u64;
        queue.reserved -= self.reserved;
        let estimate = queue.reply_costs[self.work.operation as usize].get_or_insert(0);
        *estimate = self.reply_cost.max(*estimate * 3 / 4);
        if let Some(limit) = &queue.rate_limit {
            limit.charge(self.reply_cost);
        }
        while queue.has_room(window)
            && let Some((work, sender)) = queue.waiting.pop_front()
        {
            if !sender.is_closed() {
                unclaimed.extend(sender.send(queue.start(work, &self.thread)).err());
            }
        }
    }
}
