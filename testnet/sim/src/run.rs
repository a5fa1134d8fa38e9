//! The story of one run, from a seed to a verdict.
//!
//! **Safety**: clients ask and faults happen, together, for a minute or two of virtual time. **Liveness**: all faults end,
//! clients stop, the ring comes to rest within [`AT_REST_WITHIN`], and within [`SETTLED_WITHIN`] everything must be equal by
//! itself: owners hold the same states, nobody keeps a hint or a tombstone, nothing is in doubt. Then every key is read once more, the disks
//! are dumped, and the judges read the history.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use atoll_antientropy::{Floor, Lifetime};
use atoll_node::{
    Clock as _, HintLimits, UnverifiedStart,
    mutation::Mutation,
    storage::{Space, rows},
};
use atoll_ring::{Command, MemberState, NodeId, Owners, View};
use atoll_transport::rng::SeededRng;
use bytes::Bytes;
use futures_util::future::{join, join_all, join5};
use tokio::time::Instant;

use crate::{
    access, backup, buckets,
    cluster::{Cluster, Lies, SECOND_KEYS, THIRD_COPIES, THIRD_KEYS, key_of, read},
    durable_copies,
    faults::Kind,
    figures::Figures,
    kinds, locks,
    mutations::{Where, is_of_recovery, is_of_strong, is_of_watches, place},
    nemesis::Nemesis,
    operator::Operator,
    recorder::{Record, Recorder},
    session::{CLIENTS_FROM, Session},
    strong, watch,
    world::World,
};

/// How long repair may take when faults are over. The longest single wait in a node is that of a hint that its owner has
/// refused again and again: a minute. A round of comparisons takes 12 s; what the first one leaves in doubt the second one
/// ends, or the third. Two rounds of tombstone collection may follow.
pub const SETTLED_WITHIN: Duration = Duration::from_secs(145);

/// How long the ring may take to come to rest when faults are over, before that.
pub const AT_REST_WITHIN: Duration = Duration::from_secs(180);

/// Keys that are written seldom: what is lost of them is not soon written anew.
pub const SELDOM: [&str; 3] = ["x", "y", "z"];

/// Keys that are written, read and deleted in turn, so that they are often without a value.
pub const QUEUE: [&str; 6] = ["q1", "q2", "q3", "q4", "q5", "q6"];

/// Pauses between rounds of tombstone collection. Short ones let a round fit between two faults, and overtake late messages.
const PERIODS_MS: [u64; 4] = [400, 1000, 2000, 8000];

/// Who reads every key of the other kinds once more.
const LAST_READER: u32 = 900;

/// How often to look whether everything is equal.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// One seed in this many also runs the scenario of [`access`].
const ACCESS_EVERY: u64 = 16;

/// What a run shall be.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Faults that may happen.
    pub kinds: Vec<Kind>,
    /// Whether clients use values of all kinds, and some work in sessions. Else only registers, and nobody does.
    pub all_kinds: bool,
    /// A deliberate bug.
    pub mutation: Option<Mutation>,
    /// Print what happens while it does.
    pub aloud: bool,
}

/// What came of a run.
pub struct Verdict {
    /// Which one.
    pub seed: u64,
    /// Broken promises; none, if all is well.
    pub broken: Vec<String>,
    /// How much happened.
    pub figures: Figures,
    /// What happened.
    pub record: Record,
}

/// Lives through a seed.
pub fn run(seed: u64, settings: &Settings) -> Verdict {
    simulate(seed, settings.mutation, stories(seed, settings))
}

/// Runs the future of one seed on virtual time, with a mutation enabled if one is given.
pub(crate) fn simulate<T>(
    seed: u64,
    mutation: Option<Mutation>,
    run: impl Future<Output = T>,
) -> T {
    if let Some(begin) = ON_BEGIN.get() {
        begin(seed);
    }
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

/// Called with the seed on the thread of each run that begins from now on. Only the first one who asks is told.
pub fn on_begin(tell: fn(u64)) {
    let _ = ON_BEGIN.set(tell);
}

static ON_BEGIN: OnceLock<fn(u64)> = OnceLock::new();

async fn stories(seed: u64, settings: &Settings) -> Verdict {
    if settings.mutation.map(place) == Some(Where::Access) {
        return access::story(seed, settings.aloud).await;
    }
    let mut verdict = story(seed, settings).await;
    if settings.mutation.is_none() && seed.is_multiple_of(ACCESS_EVERY) {
        verdict.broken.extend(access::story(seed, settings.aloud).await.broken);
    }
    verdict
}

async fn story(seed: u64, settings: &Settings) -> Verdict {
    // neighbouring seeds shall have nothing in common
    let mut chance = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0xa701).draw());
    let nodes = chance.of(&[5, 5, 5, 4, 6, 3]);
    let limits = HintLimits {
        // room for all, or for a state or two of one key
        bytes_per_owner_max: chance.of(&[u64::MAX, u64::MAX, 5000, 150, 150]),
        away_max: Duration::from_secs(chance.of(&[100_000, 100_000, 6])),
    };
    let mut cluster = Cluster::new(nodes, limits, &mut chance);
    let keys = ["a", "b", "c", "d"][..chance.between(2, 4) as usize].iter();
    let mut keys: Vec<String> =
        keys.chain(&SELDOM).chain(&SECOND_KEYS).map(|key| (*key).to_owned()).collect();
    let sessions = chance.between(3, 6) as u32;
    let mut drawn = drawn_kinds(&mut chance, &settings.kinds);
    draw_of_copies(seed, &settings.kinds, &mut drawn);
    draw_engine(seed, settings, &mut cluster, &mut drawn);
    // who counts, or works in a session, is promised more than a cluster can keep that was put back
    let all_kinds = settings.all_kinds && !drawn.contains(&Kind::Rollback);
    // in searches for other bugs there are none, so that the seeds that catch rare ones still do
    let has_strong =
        all_kinds && settings.mutation.is_none_or(is_of_strong) && !drawn.contains(&Kind::Twin); // the log in memory knows one process of each node
    // not in the searches for other bugs of strong keys, for the same reason
    let has_locks = has_strong && settings.mutation.is_none_or(|one| one == Mutation::IgnoreToken);
    let has_watchers = has_strong && settings.mutation.is_none_or(is_of_watches);
    let fault_pause_ms = chance.of(&[800, 2500, 6000]);
    let session_pause_ms = chance.of(&[100, 400, 1200]);
    let phase = Duration::from_secs(chance.of(&[20, 30, 40, 90]));

    let changes = drawn.contains(&Kind::Ring);
    {
        // a source of its own: what other runs go through does not depend on it, and the seeds that catch rare bugs still do
        let mut chance = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0x71de).draw());
        let may_be_wide = settings.mutation.is_none_or(|mutation| mutation == Mutation::EnterEmpty);
        if may_be_wide && changes && nodes >= u32::from(THIRD_COPIES) && chance.happens(400) {
            cluster.widen(&mut chance);
            keys.extend(THIRD_KEYS.map(str::to_owned));
        }
    }
    // a source of its own again, and nothing is collected in the searches for other bugs
    let mut of_collection = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0xf100).draw());
    let collects = settings.mutation.is_none_or(|one| place(one) == Where::Collection);
    if collects {
        cluster.collection_period = Some(Duration::from_millis(of_collection.of(&PERIODS_MS)));
        keys.extend(QUEUE.map(str::to_owned));
    }
    if settings.mutation.map_or(seed % 2 == 1, is_of_recovery) {
        cluster.unverified_start = UnverifiedStart::Wait;
    }
    let first = cluster.head();

    let mut recorder = Recorder::new(cluster.network.clone(), settings.aloud);
    recorder.say(format_args!(
        "seed {seed}: {nodes} nodes, {sessions} sessions, {} keys, {limits:?}, faults {drawn:?}, unverified_start = {}",
        keys.len(), cluster.unverified_start
    ));
    let is_wide = cluster.is_wide;
    let world = RefCell::new(World::new(cluster, recorder, keys));
    let clients = sessions + 2 + if all_kinds { kinds::CLIENTS + 1 } else { 0 };
    let first_of_strong = clients;
    let first_of_locks = clients + if has_strong { strong::CLIENTS + 1 } else { 0 };
    let first_watcher = first_of_locks + if has_locks { locks::CLIENTS } else { 0 };
    let clients = first_watcher + if has_watchers { watch::CLIENTS } else { 0 };
    let backups = backup::Client::draw(seed, settings, clients).filter(|_| has_strong);
    let all_clients = clients + u32::from(backups.is_some());
    let mut mischief = Nemesis::new(chance.split(), drawn, fault_pause_ms, all_clients);
    let number = NodeId(CLIENTS_FROM + sessions + 1);
    let ring_pause_ms = chance.of(&[300, 1500, 5000]);
    let mut operator = Operator::new(chance.split(), number, ring_pause_ms, nodes, is_wide);
    let mut asking: Vec<Session> = (0..sessions)
        .map(|number| Session::new(number, chance.split(), session_pause_ms))
        .collect();
    let last = Session::new(sessions, chance.split(), 1);
    let of_kinds = match all_kinds {
        true => {
            // a source of its own: what registers go through does not depend on it
            let mut chance = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0x51de).draw());
            asking.iter_mut().skip(1).step_by(2).for_each(|one| one.work_in_session(&world));
            kinds::clients(&mut world.borrow_mut(), &mut chance, sessions + 2)
        }
        false => Vec::new(),
    };

    let of_strong = match has_strong {
        true => {
            let mut chance = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0x57a0).draw());
            strong::clients(&mut world.borrow_mut(), &mut chance, first_of_strong)
        }
        false => Vec::new(),
    };

    let of_locks = match has_locks {
        true => {
            let mut chance = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0x10c5).draw());
            locks::clients(&mut world.borrow_mut(), &mut chance, first_of_locks)
        }
        false => Vec::new(),
    };

    if collects {
        asking.iter_mut().take(2).for_each(Session::use_queue);
        let world = &mut *world.borrow_mut();
        world.cluster.keys = world.all_keys().cloned().collect();
    }

    mischief.begin(&world).await;
    buckets::make_second(&world, NodeId(CLIENTS_FROM)).await;
    if is_wide {
        buckets::make_third(&world, NodeId(CLIENTS_FROM)).await;
    }
    if all_kinds {
        buckets::make_kinds(&world, NodeId(CLIENTS_FROM + sessions + 2)).await;
    }
    if has_strong {
        buckets::make_strong(&world, NodeId(CLIENTS_FROM + first_of_strong)).await;
    }
    let until = Instant::now() + phase;
    let to_the_end = async {
        let faults = async {
            mischief.run(&world, until).await;
            mischief.end(&world).await;
            world.borrow_mut().is_over = true;
        };
        let changing = async {
            if changes {
                operator.run(&world).await;
            }
        };
        let asked = join_all(asking.into_iter().map(|session| session.run(&world)));
        let counting = join_all(of_kinds.into_iter().map(|client| client.run(&world)));
        let agreeing = join_all(of_strong.into_iter().map(|client| client.run(&world)));
        let locking = join_all(of_locks.into_iter().map(|worker| worker.run(&world)));
        let agreeing = join(agreeing, locking);
        let backing_up = join_all(backups.iter().map(|client| client.run(&world)));
        let (_, backups) =
            join(join5(faults, changing, asked, counting, agreeing), backing_up).await;
        backups.iter().flatten().for_each(|backup| backup.check(&mut world.borrow_mut()));
        if changes {
            come_to_rest(&world, &mut mischief, &mut operator).await;
        }
        settle(&world, &mut mischief, last).await;
    };
    let of_watchers = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0x3a7c).draw());
    watch::during(Box::pin(to_the_end), &world, of_watchers, first_watcher..clients).await;

    let mut world = world.into_inner();
    world.dump();
    let traffic = world.cluster.network.traffic();
    let World { recorder, mut figures, mut broken, mut cluster, keys, .. } = world;
    broken.extend(cluster.engine_violations());
    figures.seeds = 1;
    figures.messages = traffic.sent;
    figures.lost = traffic.lost + traffic.cut;
    figures.doubled = traffic.doubled;
    figures.seconds = recorder.now_us() / 1_000_000;
    let entries = cluster.log.entries();
    figures.epochs = entries.len() as u64;
    let mut view = first;
    for entry in &entries {
        let next = Arc::new(view.apply(entry).expect("it was applied before"));
        if let Command::Finish { partitions } = &entry.command {
            figures.moved += partitions.len() as u64;
            figures.entered += entered(&cluster, &keys, &view, &next);
        }
        view = next;
    }
    cluster.nodes().into_iter().for_each(|node| cluster.end(node)); // nodes and network hold each other
    let record = recorder.finish();
    let judged = crate::judge::judge(&record.events);
    figures.promised_reads = judged.figures.promised_reads;
    broken.extend(judged.violations.iter().map(ToString::to_string));
    Verdict { seed, broken, figures, record }
}

/// What copies do happens in half of the runs in which it may. The ring is left alone when all disks are put back, for its log is
/// not; and so are clocks: if nobody can tell that all were, they keep the counters of both times apart.
fn draw_of_copies(seed: u64, allowed: &[Kind], drawn: &mut Vec<Kind>) {
    let mut chance = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0xc0b7).draw());
    let may = |kind: &Kind| allowed.contains(kind);
    let only = allowed.iter().all(|kind| Kind::OF_COPIES.contains(kind));
    let share = if only { 700 } else { 250 };
    let of_copies = Kind::OF_COPIES.into_iter().filter(may).filter(|_| chance.happens(share));
    drawn.extend(of_copies.collect::<Vec<_>>());
    if drawn.contains(&Kind::Rollback) {
        drawn.retain(|kind| !matches!(kind, Kind::Ring | Kind::Clock));
    }
    if drawn.contains(&Kind::Ring) {
        drawn.retain(|kind| *kind != Kind::Twin); // the log in memory knows one process of each node
    }
}

/// Selects the real storage engine for a quarter of the seeds, and for all seeds if corruption is
/// among a restricted list of faults. Corruption of its files then replaces damage to records.
fn draw_engine(seed: u64, settings: &Settings, cluster: &mut Cluster, drawn: &mut Vec<Kind>) {
    let mut random = SeededRng::of_seed(SeededRng::of_seed(seed ^ 0xd15c).draw());
    let is_drawn =
        settings.kinds != Kind::ALL || (settings.mutation.is_none() && random.happens(250));
    if is_drawn && settings.kinds.contains(&Kind::Corruption) {
        cluster.use_engine(random);
        drawn.retain(|kind| *kind != Kind::Damage);
        drawn.extend([Kind::Corruption].repeat(1 + drawn.len() / 6));
    }
}

/// Owners that keep a key from this view on and did not before, without taking the seat of a node that left: they have moved
/// forward, or nobody held their seat.
fn entered(cluster: &Cluster, keys: &[String], before: &View, after: &View) -> u64 {
    let of_key = |key: &String| {
        let (at, copies) = (cluster.partition(key), cluster.copies(key));
        let (Owners::One(old) | Owners::Joint { old, .. }) = before.owners(at);
        let keeps = after.owners(at).first(copies).all();
        let is_new = |(seat, node): &(usize, NodeId)| {
            let place = old.iter().position(|owner| owner == node);
            let kept = place.is_some_and(|place| place < usize::from(copies));
            !kept && (place.is_some() || *seat >= old.len())
        };
        keeps.into_iter().enumerate().filter(is_new).count() as u64
    };
    keys.iter().map(of_key).sum()
}

/// Some runs know one kind of fault or two, most of them many.
fn drawn_kinds(chance: &mut SeededRng, allowed: &[Kind]) -> Vec<Kind> {
    let is_drawn_here = |kind: &Kind| {
        !Kind::OF_COPIES.contains(kind) && !matches!(kind, Kind::Corruption | Kind::Backup)
    };
    let allowed: Vec<Kind> = allowed.iter().copied().filter(is_drawn_here).collect();
    let allowed = &allowed[..];
    if allowed.is_empty() {
        return Vec::new();
    }
    match chance.below(8) {
        0 if chance.happens(300) && allowed.contains(&Kind::Ring) => vec![Kind::Ring],
        0 => vec![chance.of(allowed)],
        1 => vec![chance.of(allowed), chance.of(allowed)],
        2 => allowed.to_vec(),
        _ => {
            // the ring changes in every second run
            let share = |kind| if kind == Kind::Ring { 450 } else { 350 };
            let some: Vec<Kind> =
                allowed.iter().copied().filter(|kind| chance.happens(share(*kind))).collect();
            if some.is_empty() { allowed.to_vec() } else { some }
        }
    }
}

/// All wishes end: moves are finished or cancelled, and whoever goes is gone.
async fn come_to_rest(world: &RefCell<World>, mischief: &mut Nemesis, operator: &mut Operator) {
    let until = Instant::now() + AT_REST_WITHIN;
    let is_tidy = Cell::new(false);
    let tidying = async {
        operator.tidy(world, until).await;
        is_tidy.set(true);
    };
    // to its end: a node that it starts would be left half started
    let tending = async {
        while !is_tidy.get() {
            tokio::time::sleep(LOOK_EVERY / 5).await;
            mischief.tend(world).await;
        }
    };
    join(tidying, tending).await;
    let world = &mut world.borrow_mut();
    let head = world.cluster.head();
    let left = (head.moves().len(), head.wanted().len());
    world.recorder.say(format_args!("the ring rests at epoch {}, {left:?} are left", head.epoch()));
}

/// Waits until everything is equal, and reads it once more.
async fn settle(world: &RefCell<World>, mischief: &mut Nemesis, mut last: Session) {
    let begun = Instant::now();
    let keys = world.borrow().keys.clone();
    let mut uneven = Some("not looked yet".to_owned());
    while uneven.is_some() && begun.elapsed() < SETTLED_WITHIN {
        tokio::time::sleep(LOOK_EVERY).await;
        mischief.tend(world).await;
        let hidden = Nemesis::keys_with_hidden_damage(&world.borrow());
        for key in hidden {
            if key.starts_with("strong/") {
                strong::read(world, &key, LAST_READER).await;
                continue;
            }
            if key.contains('/') {
                kinds::read(world, &key, LAST_READER).await;
                continue;
            }
            last.read_all(world, &key).await; // who never reads a record learns of its damage from the scrub, some day
        }
        uneven = unevenness(&world.borrow());
    }
    if uneven.is_none() {
        // who reads ends the transactions that nobody has ended, and that has to spread
        strong::read_all(world, LAST_READER).await;
        uneven = unevenness(&world.borrow());
        while uneven.is_some() && begun.elapsed() < SETTLED_WITHIN {
            tokio::time::sleep(LOOK_EVERY).await;
            uneven = unevenness(&world.borrow());
        }
    }
    {
        let world = &mut world.borrow_mut();
        let took = u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        world.figures.settled_ms_max = took;
        if let Some(why) = uneven {
            world.breaks(format!("not settled after {SETTLED_WITHIN:?}: {why}"));
        }
        world.recorder.say(format_args!("settled after {took} ms"));
    }
    for key in &keys {
        last.read_all(world, key).await;
    }
    kinds::read_all(world, LAST_READER).await;
    strong::read_all(world, LAST_READER).await;
    let at_us = world.borrow().recorder.now_us();
    world.borrow_mut().recorder.event(atoll_check::Event::Settled { at_us });
}

/// Each key that some node has set aside, and that node.
fn keys_in_doubt(cluster: &Cluster) -> Vec<String> {
    let set_aside = cluster.nodes().into_iter().flat_map(|node| {
        let rows = durable_copies::all_rows(&cluster.machine(node).store, Space::Quarantine);
        rows.into_iter().map(move |(row, _)| (node, row))
    });
    set_aside.map(|(node, row)| format!("{} at {node}", cluster.name_of(&row))).collect()
}

/// What is not as it should be when repair is done.
fn unevenness(world: &World) -> Option<String> {
    let cluster = &world.cluster;
    let head = cluster.head();
    let (moves, wanted) = (head.moves().len(), head.wanted().len());
    if moves + wanted > 0 {
        let one = head.moves().keys().chain(head.wanted().keys()).next().expect("there is one");
        let (owners, target) = (head.owners(*one), head.wanted().get(one));
        let members: Vec<String> = head
            .members()
            .iter()
            .map(|member| format!("{} {} up={}", member.id, member.state, cluster.is_up(member.id)))
            .collect();
        return Some(format!(
            "{moves} partitions move and {wanted} shall, such as {one} of {owners:?} to {target:?}; {} {:?} leads, voters {:?}, {members:?}",
            world.unheard_words(),
            cluster.log.leader(),
            head.voters(),
        ));
    }
    if let Some(node) = cluster.corrupt_node() {
        return Some(format!("the corrupt files of {node} are not repaired"));
    }
    let settled = [MemberState::Active, MemberState::Joining];
    if let Some(member) = head.members().iter().find(|member| !settled.contains(&member.state)) {
        return Some(format!("{} is {} and has not gone", member.id, member.state));
    }
    if let Some(node) = cluster.nodes().into_iter().find(|node| head.member(*node).is_none()) {
        return Some(format!("{node} was removed, and does not know it or holds the last copy"));
    }
    if let Some(gone) = head.members().iter().find(|member| cluster.is_gone(member.id)) {
        return Some(format!("{} is gone for ever, and still a member", gone.id));
    }
    for node in cluster.nodes() {
        if let Some(stray) = stray(cluster, &head, node) {
            return Some(stray);
        }
        let Some(status) = cluster.status(node) else { return Some(format!("{node} is not up")) };
        if status.epoch != head.epoch().0 {
            return Some(format!("{node} is at epoch {} of {}", status.epoch, head.epoch()));
        }
        if !status.rising.is_empty() {
            return Some(format!("{node} is rising: {}", status.rising));
        }
    }
    for node in cluster.nodes() {
        let Some(status) = cluster.status(node) else { continue };
        if status.hints > 0 {
            return Some(format!("{node} keeps {} hints", status.hints));
        }
        if status.quarantined_ranges > 0 {
            return Some(format!(
                "n{} has {} quarantined ranges",
                status.node, status.quarantined_ranges
            ));
        }
        if status.partitions_in_doubt > 0 || status.keys_in_doubt > 0 {
            let (partitions, keys) = (status.partitions_in_doubt, status.keys_in_doubt);
            let in_doubt = keys_in_doubt(cluster).join(", ") + &world.unheard_words();
            return Some(format!(
                "{node} doubts {partitions} partitions and {keys} keys; in doubt are {in_doubt}"
            ));
        }
    }
    for key in world.all_keys() {
        let mut held: BTreeMap<NodeId, (Option<Bytes>, Floor)> = BTreeMap::new();
        for owner in cluster.owners(key) {
            let rows = durable_copies::all_rows(&cluster.machine(owner).store, Space::Data);
            let own = rows.iter().find(|(row, _)| *row == cluster.row(key));
            let state = match own.map(|(row, value)| read(Space::Data, row, value)) {
                None => None,
                Some((_, Lies::State(state)))
                    if cluster.collection_period.is_some()
                        && state.lifetime() == Lifetime::Tombstone
                        && state.latest_stamp_ms() < Some(soon_ms(cluster)) =>
                {
                    let why = cluster.status(owner).unwrap_or_default().collection_obstacle;
                    return Some(format!("{owner} still has a tombstone of {key}: {why}"));
                }
                Some((_, Lies::State(state))) => Some(Bytes::from(state.encode())),
                Some((_, Lies::Damaged)) => return Some(format!("{key} is damaged at {owner}")),
            };
            let floor = durable_copies::floor(cluster, &cluster.machine(owner).store, key);
            held.insert(owner, (state, floor));
        }
        let mut states = held.values();
        let first = states.next();
        if states.any(|state| Some(state) != first) {
            return Some(format!("the owners of {key} differ"));
        }
    }
    None
}

/// A few seconds from now on the clocks of most nodes. A tombstone with a later stamp stays for longer than a run waits.
fn soon_ms(cluster: &Cluster) -> u64 {
    let clocks = cluster.nodes().into_iter().map(|node| cluster.machine(node).clock.wall_ms());
    let mut clocks: Vec<u64> = clocks.collect();
    clocks.sort_unstable();
    clocks[(clocks.len() - 1) / 2] + 5000
}

/// A record that lies where it does not belong: with a node that is none of the first owners of its partition, so many as
/// its bucket has copies.
fn stray(cluster: &Cluster, head: &View, node: NodeId) -> Option<String> {
    let rows = durable_copies::all_rows(&cluster.machine(node).store, Space::Data);
    let (row, _) = rows.iter().find(|(row, _)| {
        let at = rows::partition_of_data(row).expect("a row of data names its partition");
        !head.owners(at).first(cluster.copies(&cluster.name_of(row))).contains(node)
    })?;
    Some(format!("{node} still holds {} and is none of its keepers", key_of(row)))
}
