//! Runs one seed and checks the result.
//!
//! **Safety phase**: clients send requests while faults are injected, for a minute or two of
//! virtual time.
//!
//! **Liveness phase**: all faults end and clients stop. Topology changes must finish within
//! [`REBALANCE_TIMEOUT`], and the cluster must converge within [`CONVERGENCE_TIMEOUT`]: all owners
//! hold the same states, no hints or tombstones remain, and no data is unverified. Then every key
//! is read once more, the disks are dumped, and the checkers verify the history.

use std::{cell::Cell, sync::Arc, time::Duration};

use atoll_antientropy::Lifetime;
use atoll_check::{Checker, HistoryEvent};
use atoll_client::lock_queue_key;
use atoll_node::{
    Clock as _, HintLimits, UnverifiedStart,
    mutation::Mutation,
    storage::{Keyspace, rows},
};
use atoll_ring::{MemberState, MembershipCommand, NodeId, PartitionOwners, View};
use atoll_transport::rng::SeededRng;
use atoll_wire::{NodeStatus, millis_u64};
use atoll_workload::{
    Environment as _, RegisterHabits, Role, Worker, Workload, keys, record::History as _,
};
use futures_util::{
    StreamExt as _,
    future::{join, join_all, join3, join5},
    stream::FuturesUnordered,
};
use itertools::Itertools;
use tokio::time::{Instant, sleep};

use crate::{
    access, backup,
    buckets::{self, BucketOptions, WIDE_REPLICAS},
    clients::{self, client_address},
    cluster::{SimCluster, decode_state, read_row},
    durable_copies,
    faults::SimFaultKind,
    feed, indexes,
    mutations::{SearchScope, affects_strong_keys, affects_watches, search_scope},
    nemesis::Nemesis,
    operator::Operator,
    profile::{Layout, SimProfile},
    queries::{self, Finder},
    recorder::RunRecord,
    stats::SimStats,
    transfers::{self, Ledger},
    watch,
    world::{SharedWorld, SimWorld},
};

/// The time allowed for repair after faults end. The longest single wait in a node is one minute,
/// the backoff for a hint that its owner repeatedly refused. An anti-entropy round takes 12 s, and
/// verifying all data takes up to three rounds. Two rounds of tombstone GC may follow.
pub const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(145);

/// The time allowed for topology changes to finish after faults end, before convergence is checked.
pub const REBALANCE_TIMEOUT: Duration = Duration::from_secs(180);

/// Intervals between tombstone GC rounds. Short ones let a round fit between two faults and
/// overtake delayed messages.
const GC_PERIODS_MS: [u64; 4] = [400, 1000, 2000, 8000];

/// The ID of the client that performs the final reads.
const FINAL_READER: u32 = 900;

/// The interval between convergence checks.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One seed in this many also runs the scenario of [`access`].
const ACCESS_EVERY: u64 = 16;

/// The share of the seeds with [`queries`], outside [`SimProfile::Indexes`].
const QUERIES_PER_MILLE: u64 = 330;

/// The number of clients that read with a staleness bound in [`SimProfile::Staleness`].
const BOUNDED_READERS: u32 = 3;

/// The TTL in [`SimProfile::Expiry`]. It outlasts a run, so the checkers report a value that has
/// expired as lost.
const TTL_MS: u64 = 30 * 60_000;

/// The settings of a run.
pub struct SimSettings {
    /// The topology and the levels.
    pub profile: SimProfile,
    /// The faults that may be injected.
    pub kinds: Vec<SimFaultKind>,
    /// If true, clients use all kinds of values and some use sessions. Otherwise they use only
    /// registers.
    pub all_kinds: bool,
    /// The injected bug, if any.
    pub mutation: Option<Mutation>,
}

/// The result of a run.
pub struct SimResult {
    /// The seed of the run.
    pub seed: u64,
    /// The violated guarantees. Empty if the run passed.
    pub violations: Vec<String>,
    /// The statistics of the run.
    pub stats: SimStats,
    /// The history and the trace.
    pub record: RunRecord,
}

/// Runs one seed.
pub fn run(seed: u64, settings: &SimSettings) -> SimResult {
    simulate(seed, settings.mutation, run_scenarios(seed, settings))
}

/// Runs the future of one seed on virtual time, with a mutation enabled if one is given.
pub(crate) fn simulate<T>(
    seed: u64,
    mutation: Option<Mutation>,
    run: impl Future<Output = T>,
) -> T {
    SEED.set(Some(seed));
    atoll_node::mutation::set(mutation);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    let result = runtime.block_on(run);
    atoll_node::mutation::set(None);
    result
}

/// Returns the seed of the latest run on this thread, so that a panic hook can report it.
pub fn current_seed() -> Option<u64> {
    SEED.get()
}

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

async fn run_scenarios(seed: u64, settings: &SimSettings) -> SimResult {
    if settings.mutation.map(search_scope) == Some(SearchScope::Access) {
        return access::run_scenario(seed).await;
    }
    let mut result = main_scenario(seed, settings).await;
    if settings.mutation.is_none()
        && settings.profile == SimProfile::Basic
        && seed.is_multiple_of(ACCESS_EVERY)
    {
        result.violations.extend(access::run_scenario(seed).await.violations);
    }
    result
}

/// Returns a random number stream of a seed. Each part of a run has its own, so that a change to
/// one part leaves the others as they are.
pub(crate) fn stream(seed: u64, part: u64) -> SeededRng {
    // Mix the seed so that consecutive seeds are uncorrelated.
    SeededRng::from_seed(seed ^ part).split()
}

/// The workers of a run and their keys.
#[derive(Default)]
struct WorkloadPlan {
    keys: Vec<String>,
    /// The role of each worker, and its longest pause in milliseconds.
    workers: Vec<(Role, u64)>,
}

impl WorkloadPlan {
    fn add(&mut self, keys: &[&str], roles: impl IntoIterator<Item = Role>, pause_ms: u64) {
        self.keys.extend(keys.iter().map(|key| (*key).to_owned()));
        self.workers.extend(roles.into_iter().map(|role| (role, pause_ms)));
    }

    /// Adds the workers for strong keys. `recipe` selects one further use of such keys: 0 a lock, 1
    /// a log, and 2 operation IDs. Each is too costly to be part of every run.
    fn add_strong(
        &mut self,
        rng: &mut SeededRng,
        has_gc: bool,
        recipe: Option<u64>,
        has_correct_time: bool,
    ) {
        let roles = [has_gc, false, false].map(|cycles_key| Role::Strong { cycles_key });
        self.add(&keys::STRONG_KEYS, roles, rng.choose(&[60, 300, 1200]));
        self.add(&[keys::COLLECTED_KEY], [], 0);
        match recipe {
            None => {}
            Some(1) => {
                let role = Role::Log { uses_operation_ids: has_correct_time };
                self.add(&[keys::LOG_KEY], [role; 3], rng.choose(&[600, 2000]));
            }
            Some(2) if has_correct_time => self.add(&[keys::OPERATION_SHARD], [], 0),
            Some(_) => {
                let queue = format!("locks/{}", lock_queue_key(b"lock"));
                self.add(&[keys::LOCK_KEY, &queue, keys::GUARDED_KEY], [Role::Lock; 3], 1);
            }
        }
    }
}

async fn main_scenario(seed: u64, settings: &SimSettings) -> SimResult {
    let SimSettings { profile, mutation, .. } = *settings;
    let mut rng = stream(seed, 0xa701);
    let nodes = rng.choose(&[5, 5, 5, 4, 6, 3]);
    let layout = Layout::draw(settings.profile, seed, nodes);
    let nodes = u32::try_from(layout.nodes.len()).expect("a small cluster");
    let has_datacenters = layout.has_datacenters();
    let limits = HintLimits {
        // Either unlimited, or space for one or two states of one key.
        bytes_per_owner_max: rng.choose(&[u64::MAX, u64::MAX, 5000, 150, 150]),
        downtime_max: Duration::from_secs(rng.choose(&[100_000, 100_000, 6])),
    };
    let mut cluster = SimCluster::with_layout(layout, limits, &mut rng);
    let hot_keys = &keys::HOT_KEYS[..rng.between(2, 4) as usize];
    let readers = if profile == SimProfile::Staleness { BOUNDED_READERS } else { 0 };
    let writers = rng.between(3, 6) as u32;
    let mut fault_kinds = draw_fault_kinds(&mut rng, &settings.kinds);
    draw_disk_copy_faults(seed, &settings.kinds, &mut fault_kinds);
    if has_datacenters {
        let [cut, blackout] = SimFaultKind::DATACENTER_FAULTS;
        let allowed = [cut, cut, blackout].into_iter().filter(|kind| settings.kinds.contains(kind));
        fault_kinds.extend(allowed.filter(|_| rng.happens(600)));
    }
    let is_spread = profile == SimProfile::Transactions;
    let has_alterations = profile == SimProfile::Alterations || (is_spread && seed % 3 == 1);
    if has_alterations {
        // An alteration is a ring change; see `draw_disk_copy_faults`.
        let replaced = [SimFaultKind::Rollback, SimFaultKind::Twin, SimFaultKind::Ring];
        fault_kinds.retain(|kind| !replaced.contains(kind));
        fault_kinds.push(SimFaultKind::Ring);
    }
    let has_ttl = profile == SimProfile::Expiry;
    let alters_indexes = profile == SimProfile::Indexes;
    let has_feeds = profile == SimProfile::Feed || alters_indexes || (has_ttl && seed % 3 == 1);
    let has_rows = profile == SimProfile::Rows
        || alters_indexes
        || ((has_feeds || has_ttl || has_alterations || readers > 0) && seed.is_multiple_of(3));
    if has_ttl {
        cluster.machine(NodeId(1)).clock.jump(rng.choose(&[-2, 2]) * TTL_MS.cast_signed());
    }
    cluster.use_bucket_options(BucketOptions {
        is_spread,
        has_rows,
        feed_retention_ms: has_feeds.then(|| rng.choose(&feed::RETENTIONS_MS)),
        ttl_ms: has_ttl.then_some(TTL_MS),
        alters_indexes,
    });
    if cluster.needs_correct_clocks() {
        // No node can detect this fault, so none can tell a consumer that its copy is too new. It
        // also requires that no clock has been wrong.
        fault_kinds.retain(|kind| *kind != SimFaultKind::Rollback);
    }
    if is_spread {
        // A run with one of these faults has no strong keys.
        fault_kinds.retain(|kind| !matches!(kind, SimFaultKind::Rollback | SimFaultKind::Twin));
    }
    draw_engine(seed, settings, &mut cluster, &mut fault_kinds);
    // The guarantees of counters and sessions do not survive a rollback of the entire cluster.
    let has_rollbacks = fault_kinds.contains(&SimFaultKind::Rollback);
    let all_kinds = settings.all_kinds && !has_rollbacks;
    // The search for a bug runs only the clients that can detect it. The in-memory log supports
    // only one process per node.
    let has_strong = all_kinds
        && (has_feeds || is_spread || mutation.is_none_or(affects_strong_keys))
        && !fault_kinds.contains(&SimFaultKind::Twin);
    let has_watchers = has_strong && mutation.is_none_or(affects_watches);
    let has_gc = has_feeds || mutation.is_none_or(|it| search_scope(it) == SearchScope::Gc);
    let mut query_rng = stream(seed, 0xf19d);
    // A rollback of all disks can undo a write during a query.
    let has_queries = alters_indexes
        || (mutation.is_none() && !has_rollbacks && query_rng.happens(QUERIES_PER_MILLE));
    let fault_pause_ms = rng.choose(&[800, 2500, 6000]);
    let register_pause_ms = rng.choose(&[100, 400, 1200]);
    let phase = Duration::from_secs(rng.choose(&[20, 30, 40, 90]));

    let has_ring_faults = fault_kinds.contains(&SimFaultKind::Ring);
    let mut wide_rng = stream(seed, 0x71de);
    let is_wide = !has_datacenters
        && !is_spread
        && !cluster.needs_correct_clocks()
        && mutation.is_none_or(|mutation| mutation == Mutation::CountBeforeCopy)
        && has_ring_faults
        && nodes >= u32::from(WIDE_REPLICAS)
        && wide_rng.happens(400);
    let mut plan = WorkloadPlan::default();
    let register_role = |number: u32| {
        let timeout_ms = 2 * u64::from(cluster.layout.wan_delay.subsec_millis()) + 50;
        Role::Registers(RegisterHabits {
            in_session: all_kinds && number % 2 == 1,
            uses_queue: has_gc && number < 2,
            prefers_majorities: readers > 0,
            bounded_timeout_ms: (number >= writers).then_some(timeout_ms),
        })
    };
    let registers = [hot_keys, &keys::COLD_KEYS, &keys::NARROW_KEYS].concat();
    plan.add(&registers, (0..writers).map(register_role), register_pause_ms);
    plan.add(&[], (writers..writers + readers).map(register_role), 30);
    if is_wide {
        cluster.widen(&mut wide_rng);
        plan.add(&keys::WIDE_KEYS, [], 0);
    }
    if has_gc {
        let period_ms = stream(seed, 0xf100).choose(&GC_PERIODS_MS);
        cluster.gc_period = Some(Duration::from_millis(period_ms));
        plan.add(&keys::QUEUE_KEYS, [], 0);
    }
    if all_kinds {
        let roles = [false, true, false, true].map(|in_session| Role::Typed { in_session });
        plan.add(&keys::TYPED_KEYS, roles, stream(seed, 0x51de).choose(&[150, 500, 1500]));
        plan.add(has_rows.then_some(keys::SECOND_FLAG).as_slice(), [], 0);
    }
    if has_strong {
        let mut rng = stream(seed, 0x57a0);
        let recipe = match mutation {
            // The simulator cannot name the shard of operation IDs in a sorted bucket.
            None => Some(stream(seed, 0x10c5).below(if has_rows { 2 } else { 3 })),
            Some(mutation) => (mutation == Mutation::IgnoreToken).then_some(0),
        };
        let has_correct_time =
            cluster.needs_correct_clocks() || !fault_kinds.contains(&SimFaultKind::Clock);
        plan.add_strong(&mut rng, has_gc, recipe, has_correct_time);
    }
    let has_transfers = is_spread && has_strong;
    if has_transfers {
        plan.add(&transfers::ACCOUNTS, [], 0);
    }
    cluster.unverified_start = match (mutation, seed % 8) {
        (None, 1) => UnverifiedStart::Wait,
        (None, 2) => UnverifiedStart::TrustDisk,
        _ => UnverifiedStart::Serve,
    };
    for node in cluster.nodes().into_iter().filter(|_| readers > 0) {
        // The bound tolerates a clock that is 1 % slow.
        cluster.machine(node).clock.set_uptime_drift(rng.choose(&[-10_000, -10_000, 0, 10_000]));
    }
    let initial_view = cluster.head();

    let mut world = SimWorld::new(cluster);
    let SimWorld { cluster, recorder, .. } = &mut world;
    recorder.log(format_args!(
        "seed {seed}: {nodes} nodes, {} workers, {} keys, {limits:?}, faults {fault_kinds:?}, \
         unverified_start = {}",
        plan.workers.len(),
        plan.keys.len(),
        cluster.unverified_start
    ));
    if has_datacenters {
        recorder.log(format_args!("{:?}", cluster.layout));
    }
    recorder.event(HistoryEvent::Format(atoll_check::history::FORMAT));
    world.use_keys(&plan.keys);
    world.has_alterations = has_alterations;
    let world = SharedWorld(world.into());
    // The clients are numbered in this order: workers, operator, watchers, backups, consumers and
    // transfers.
    let workers = u32::try_from(plan.workers.len()).expect("a few workers");
    let backup_client = workers + 1 + if has_watchers { watch::CLIENTS } else { 0 };
    let backups = backup::BackupClient::draw(seed, settings, backup_client).filter(|_| has_strong);
    let first_consumer = backup_client + u32::from(backups.is_some());
    let first_teller = first_consumer + if has_feeds { feed::CLIENTS } else { 0 };
    let all_clients = first_teller + if has_transfers { transfers::CLIENTS } else { 0 };
    let mut nemesis = Nemesis::new(rng.split(), fault_kinds, fault_pause_ms, all_clients);
    let operator_address = client_address(workers);
    let ring_pause_ms = rng.choose(&[300, 1500, 5000]);
    let mut operator = Operator::new(rng.split(), operator_address, ring_pause_ms, nodes, is_wide);

    nemesis.begin(&world).await;
    buckets::create(&world, operator_address, &plan.keys).await;
    let scenario = Box::pin(async {
        let keys = plan.keys.iter().map(|key| world.cluster().workload_key(key)).collect();
        let workload = Workload::new(&world, keys);
        let numbers = first_consumer..first_teller;
        let mut consumers = feed::consumers(&world.borrow(), stream(seed, 0xfeed), numbers.clone());
        let connect = |number| clients::connect(&world, number, rng.split());
        let clients = join_all((0..workers).chain(numbers).map(connect)).await;
        let (worker_clients, consumer_clients) = clients.split_at(plan.workers.len());
        let mut index_rng = stream(seed, 0x1d35);
        let connect =
            alters_indexes.then(|| clients::connect(&world, indexes::CLIENT, index_rng.split()));
        let index_clients = join_all(connect).await;
        let index_task =
            join_all(index_clients.iter().map(|it| indexes::run(&world, it, index_rng.split())));
        let ledger = Ledger::connect(&world, first_teller..all_clients, stream(seed, 0x7e11)).await;
        let finders =
            join_all(has_queries.then(|| Finder::connect(&world, query_rng.split()))).await;
        let query_task = join_all(finders.iter().map(|it| it.run(&world, query_rng.split())));
        let until = Instant::now() + phase;
        let faults = async {
            nemesis.run(&world, until).await;
            nemesis.end(&world).await;
            world.borrow_mut().is_finished = true;
        };
        let operator_task = async {
            if has_ring_faults {
                operator.run(&world).await;
            }
        };
        // Unlike `join_all`, this polls only the clients that were woken.
        let worker_tasks = FuturesUnordered::new();
        for ((number, client), (role, pause_ms)) in (0..).zip(worker_clients).zip(&plan.workers) {
            worker_tasks
                .push(workload.worker(client, number, rng.split()).run(*role, *pause_ms, None));
        }
        let followers = consumers.iter_mut().zip(consumer_clients);
        let followers =
            FuturesUnordered::from_iter(followers.map(|(it, client)| it.run(&world, client)));
        let backup_tasks = join_all(backups.iter().map(|client| client.run(&world)));
        let (.., backups) = join5(
            faults,
            operator_task,
            join(worker_tasks.count(), ledger.run(&world)),
            join3(followers.count(), index_task, query_task),
            backup_tasks,
        )
        .await;
        backups.iter().flatten().for_each(|backup| backup.check(&mut world.borrow_mut()));
        if has_ring_faults {
            finish_topology_changes(&world, &mut nemesis, &mut operator).await;
        }
        let client = clients::connect(&world, FINAL_READER, rng.split()).await;
        let final_reader = workload.worker(&client, FINAL_READER, rng.split());
        await_convergence(&world, &mut nemesis, final_reader, &mut consumers).await;
        if has_transfers {
            ledger.check_balances(&world, &client).await;
        }
        if has_queries {
            queries::check_entries(&world, &client).await;
        }
    });
    if has_watchers {
        watch::run_during(scenario, &world, stream(seed, 0x3a7c), workers + 1).await
    } else {
        scenario.await
    }
    // A tombstone that a transaction has released since may be collected on only some owners yet.
    settle(&world, Instant::now()).await;

    world.borrow_mut().dump();
    let SimWorld { recorder, mut stats, mut violations, mut cluster, keys, .. } =
        world.0.into_inner();
    let traffic = cluster.network.traffic();
    violations.extend(cluster.engine_violations());
    stats.seeds = 1;
    stats.messages = traffic.sent;
    stats.lost = traffic.lost + traffic.cut;
    stats.duplicated = traffic.duplicated;
    stats.seconds = recorder.now_us() / 1_000_000;
    let entries = cluster.log.entries();
    stats.epochs = entries.len() as u64;
    let mut view = initial_view;
    for entry in &entries {
        let next = Arc::new(view.apply(entry).expect("the entry was applied before"));
        if let MembershipCommand::Finish { partitions } = &entry.command {
            stats.moved += partitions.len() as u64;
            stats.promoted_owners += count_promoted_owners(&cluster, &keys, &view, &next);
        }
        view = next;
    }
    // breaks the reference cycle with the network
    cluster.terminate_all();
    let record = recorder.finish();
    let mut checker = Checker::new();
    for event in &record.events {
        checker.observe(event).expect("the recorder produces a valid history");
    }
    let check_result = checker.verdict();
    stats.quorum_overlap_reads = check_result.stats.guaranteed_reads;
    stats.bounded_overlap_reads = check_result.stats.bounded_reads;
    violations.extend(check_result.violations.iter().map(ToString::to_string));
    SimResult { seed, violations, stats, record }
}

/// Adds disk copy faults to about half of the runs that allow them. A full rollback excludes ring
/// faults, because the membership log is not rolled back. It also excludes clock faults, because
/// after an undetectable rollback only the clocks keep old and new counters apart.
fn draw_disk_copy_faults(seed: u64, allowed: &[SimFaultKind], fault_kinds: &mut Vec<SimFaultKind>) {
    let mut rng = stream(seed, 0xc0b7);
    let only_copy_faults = allowed.iter().all(|kind| SimFaultKind::DISK_COPY_FAULTS.contains(kind));
    let per_mille = if only_copy_faults { 700 } else { 250 };
    let copy_faults = SimFaultKind::DISK_COPY_FAULTS.into_iter();
    fault_kinds.extend(copy_faults.filter(|kind| allowed.contains(kind) && rng.happens(per_mille)));
    if fault_kinds.contains(&SimFaultKind::Rollback) {
        fault_kinds.retain(|kind| !matches!(kind, SimFaultKind::Ring | SimFaultKind::Clock));
    }
    if fault_kinds.contains(&SimFaultKind::Ring) {
        fault_kinds.retain(|kind| *kind != SimFaultKind::Twin); // one process per node
    }
}

/// Selects the real storage engine for a quarter of the seeds, and for all seeds if corruption is
/// among a restricted list of faults. Corruption of its files then replaces damage to records.
fn draw_engine(
    seed: u64,
    settings: &SimSettings,
    cluster: &mut SimCluster,
    fault_kinds: &mut Vec<SimFaultKind>,
) {
    let mut rng = stream(seed, 0xd15c);
    let is_drawn =
        settings.kinds != SimFaultKind::all() || (settings.mutation.is_none() && rng.happens(250));
    if is_drawn && settings.kinds.contains(&SimFaultKind::Corruption) {
        cluster.engine_seeds = Some(rng);
        fault_kinds.retain(|kind| *kind != SimFaultKind::Damage);
        fault_kinds.extend([SimFaultKind::Corruption].repeat(1 + fault_kinds.len() / 6));
    }
}

/// Counts the owners that become replicas of a key in `after` without replacing a departing node:
/// they moved forward in the preference list or filled a new replica slot.
fn count_promoted_owners(
    cluster: &SimCluster,
    keys: &[String],
    before: &View,
    after: &View,
) -> u64 {
    let count_for_key = |key: &String| {
        let at = cluster.partition(key);
        let copies = cluster.definition(key).initial_n;
        let (PartitionOwners::One(old) | PartitionOwners::Joint { old, .. }) = before.owners(at);
        let replica_set = after.owners(at).first(copies).all();
        let is_new = |(slot, node): &(usize, NodeId)| {
            let position = old.iter().position(|owner| owner == node);
            let was_replica = position.is_some_and(|position| position < usize::from(copies));
            !was_replica && (position.is_some() || *slot >= old.len())
        };
        replica_set.into_iter().enumerate().filter(is_new).count() as u64
    };
    keys.iter().map(count_for_key).sum()
}

/// Selects the fault kinds of a run: one or two in some runs, many in most.
fn draw_fault_kinds(rng: &mut SeededRng, allowed: &[SimFaultKind]) -> Vec<SimFaultKind> {
    let is_drawn_here = |kind: &SimFaultKind| {
        !SimFaultKind::DISK_COPY_FAULTS.contains(kind)
            && !SimFaultKind::DATACENTER_FAULTS.contains(kind)
            && !matches!(kind, SimFaultKind::Corruption | SimFaultKind::Backup)
    };
    let allowed: Vec<SimFaultKind> = allowed.iter().copied().filter(is_drawn_here).collect();
    if allowed.is_empty() {
        return Vec::new();
    }
    match rng.below(8) {
        0 if rng.happens(300) && allowed.contains(&SimFaultKind::Ring) => vec![SimFaultKind::Ring],
        0 => vec![rng.choose(&allowed)],
        1 => vec![rng.choose(&allowed), rng.choose(&allowed)],
        2 => allowed,
        _ => {
            // The ring changes in about half of the runs.
            let per_mille = |kind| if kind == SimFaultKind::Ring { 450 } else { 350 };
            let selected: Vec<SimFaultKind> =
                allowed.iter().copied().filter(|kind| rng.happens(per_mille(*kind))).collect();
            if selected.is_empty() { allowed } else { selected }
        }
    }
}

/// Waits until all moves are finished or canceled and all departing nodes are removed.
async fn finish_topology_changes(
    world: &SharedWorld,
    nemesis: &mut Nemesis,
    operator: &mut Operator,
) {
    let until = Instant::now() + REBALANCE_TIMEOUT;
    let is_finished = Cell::new(false);
    let finishing = async {
        operator.finish_changes(world, until).await;
        is_finished.set(true);
    };
    // Run each tick to completion; canceling it could leave a node half started.
    let ticking = async {
        while !is_finished.get() {
            sleep(POLL_INTERVAL / 5).await;
            nemesis.tick(world).await;
        }
    };
    join(finishing, ticking).await;
    let head = world.view();
    let remaining = (head.moves().len(), head.scheduled_moves().len());
    world.log(format_args!(
        "topology changes ended at epoch {}; (active, planned) moves remaining: {remaining:?}",
        head.epoch()
    ));
}

/// Waits until the replicas converge, then reads every key once more.
async fn await_convergence(
    world: &SharedWorld,
    nemesis: &mut Nemesis,
    mut final_reader: Worker<'_>,
    consumers: &mut [feed::FeedConsumer],
) {
    let started_at = Instant::now();
    let keys = world.borrow().keys.clone();
    let strong_keys = world.borrow().strong_keys.clone();
    let mut divergence = Some("not checked yet".to_owned());
    while divergence.is_some() && started_at.elapsed() < CONVERGENCE_TIMEOUT {
        sleep(POLL_INTERVAL).await;
        nemesis.tick(world).await;
        let hidden = Nemesis::keys_with_hidden_damage(&world.borrow());
        for key in hidden {
            // Without a read, only a later scrub would detect the corruption.
            final_reader.read_from_all_owners(&key).await;
        }
        divergence = find_divergence(&world.borrow());
    }
    if divergence.is_none() {
        // Reads resolve abandoned transactions, and the result then has to replicate.
        for key in &strong_keys {
            final_reader.read_from_all_owners(key).await;
        }
        divergence = settle(world, started_at).await;
    }
    let elapsed_ms = millis_u64(started_at.elapsed());
    world.borrow_mut().stats.convergence_ms_max = elapsed_ms;
    if let Some(reason) = divergence {
        world.report_violation(format!("not converged after {CONVERGENCE_TIMEOUT:?}: {reason}"));
    }
    world.log(format_args!("converged after {elapsed_ms} ms"));
    for key in &keys {
        final_reader.read_from_all_owners(key).await;
    }
    if world.cluster().bucket_options.alters_indexes {
        indexes::finish(world).await;
    }
    final_reader.check_value_indexes().await;
    join_all(consumers.iter_mut().map(|consumer| consumer.finish(world))).await;
    // A strong read may run a Paxos round. The checker reports any difference.
    settle(world, started_at).await;
    world.write(HistoryEvent::Converged { at_us: world.now_us() });
}

/// Waits until the cluster has converged, or returns the reason why it has not done so in time.
async fn settle(world: &SharedWorld, started_at: Instant) -> Option<String> {
    loop {
        let divergence = find_divergence(&world.borrow());
        if divergence.is_none() || started_at.elapsed() >= CONVERGENCE_TIMEOUT {
            return divergence;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns each quarantined key with the node that quarantined it.
fn quarantined_keys(cluster: &SimCluster) -> Vec<String> {
    let keys_at = |node| {
        let rows = durable_copies::all_rows(cluster.store(node), Keyspace::Quarantine);
        rows.into_iter().map(move |(row, _)| format!("{} at {node}", cluster.key_name(&row)))
    };
    cluster.nodes().into_iter().flat_map(keys_at).collect()
}

/// Returns a reason why the cluster has not converged, if there is one.
fn find_divergence(world: &SimWorld) -> Option<String> {
    let cluster = &world.cluster;
    let head = cluster.head();
    if let Some(partition) = head.moves().keys().chain(head.scheduled_moves().keys()).next() {
        let moves = head.moves().len();
        let wanted = head.scheduled_moves().len();
        let owners = head.owners(*partition);
        let target = head.scheduled_moves().get(partition);
        let members: Vec<String> = head
            .members()
            .iter()
            .map(|member| format!("{} {} up={}", member.id, member.state, cluster.is_up(member.id)))
            .collect();
        return Some(format!(
            "{moves} moves in progress and {wanted} planned, e.g. {partition} from {owners:?} to \
             {target:?}; {} leader {:?}, voters {:?}, {members:?}",
            world.describe_unconfirmed(),
            cluster.log.leader(),
            head.voters(),
        ));
    }
    if let Some(node) = cluster.corrupt_node() {
        let state = cluster.status(node).map_or("it is down".into(), |status| {
            let NodeStatus {
                unverified_partitions: partitions,
                unverified_keys: keys,
                quarantined_ranges: ranges,
                ..
            } = status;
            format!("unverified: {partitions} partitions, {keys} keys and {ranges} ranges")
        });
        return Some(format!("the corrupt files of {node} are not repaired; {state}"));
    }
    let stable_states = [MemberState::Active, MemberState::Joining];
    if let Some(member) =
        head.members().iter().find(|member| !stable_states.contains(&member.state))
    {
        return Some(format!("{} is {} and has not been removed", member.id, member.state));
    }
    if let Some(node) = cluster.nodes().into_iter().find(|node| !cluster.is_member(*node)) {
        return Some(format!(
            "{node} was removed but has not learned of it or holds the last copy of a write"
        ));
    }
    if let Some(gone) = head.members().iter().find(|member| cluster.is_removed(member.id)) {
        return Some(format!("{} is shut down permanently but is still a member", gone.id));
    }
    for node in cluster.nodes() {
        if let Some(orphan) = find_orphan(cluster, &head, node) {
            return Some(orphan);
        }
        let Some(status) = cluster.status(node) else { return Some(format!("{node} is not up")) };
        if status.epoch != head.epoch().0 {
            return Some(format!("{node} is at epoch {} of {}", status.epoch, head.epoch()));
        }
        if !status.starting_reason.is_empty() {
            return Some(format!("{node} is starting: {}", status.starting_reason));
        }
    }
    for node in cluster.nodes() {
        let Some(status) = cluster.status(node) else { continue };
        if status.hints > 0 {
            return Some(format!("{node} still has {} hints", status.hints));
        }
        if status.quarantined_ranges > 0 {
            return Some(format!("{node} has {} quarantined ranges", status.quarantined_ranges));
        }
        let NodeStatus { unverified_partitions: partitions, unverified_keys: keys, .. } = status;
        if partitions > 0 || keys > 0 {
            let unverified = quarantined_keys(cluster).join(", ") + &world.describe_unconfirmed();
            return Some(format!(
                "{node} has {partitions} unverified partitions and {keys} unverified keys: \
                 {unverified}"
            ));
        }
    }
    for key in &world.keys {
        let mut replicas = Vec::new();
        for owner in cluster.owners(key) {
            let store = cluster.store(owner);
            let row = cluster.row(key);
            let stored = read_row(store, Keyspace::Data, &row);
            let state = match stored.map(|value| decode_state(&row, &value)) {
                None => None,
                Some(Some(state))
                    if cluster.gc_period.is_some()
                        && state.lifetime() == Lifetime::Tombstone
                        && !state.has_retry_window() // which outlasts the run
                        && state.latest_stamp_ms() < Some(gc_horizon_ms(cluster)) =>
                {
                    let reason = cluster.status(owner).unwrap_or_default().gc_blocked_reason;
                    return Some(format!("{owner} still has a tombstone of {key}: {reason}"));
                }
                Some(Some(state))
                    if let Lifetime::Expires(end_ms) = state.lifetime()
                        && end_ms.abs_diff(cluster.true_time_ms() + TTL_MS) > TTL_MS / 2 =>
                {
                    return Some(format!("{key} has the wrong expiry time {end_ms} on {owner}"));
                }
                Some(Some(state)) => Some(state.encode()),
                Some(None) => {
                    return Some(format!("{key} is corrupt on {owner}"));
                }
            };
            let watermark = durable_copies::synced_watermark(cluster, store, key);
            replicas.push((state, watermark));
        }
        if !replicas.iter().all_equal() {
            return Some(format!("the owners of {key} differ"));
        }
    }
    None
}

/// Returns the median wall-clock time plus 5 s. A tombstone with a later timestamp outlasts the
/// run.
fn gc_horizon_ms(cluster: &SimCluster) -> u64 {
    let clocks = cluster
        .nodes()
        .into_iter()
        .map(|node| cluster.machine(node).clock.wall_ms())
        .sorted()
        .collect_vec();
    clocks[(clocks.len() - 1) / 2] + 5000
}

/// Describes an orphaned row: a record on a node that is not among the first N owners of its
/// partition.
fn find_orphan(cluster: &SimCluster, head: &View, node: NodeId) -> Option<String> {
    let rows = durable_copies::all_rows(cluster.store(node), Keyspace::Data);
    let (row, _) = rows.iter().find(|(row, _)| {
        let at = rows::partition_of_data(row).expect("a data row contains its partition");
        !head.bucket_owners(at, cluster.on_ring_of_row(row)).contains(node)
    })?;
    Some(format!("{node} still stores {} but is not one of its replicas", cluster.key_name(row)))
}
