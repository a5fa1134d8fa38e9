//! The floor under every request: what its parts cost on this machine when nothing else happens.
//!
//! ```text
//!   cargo bench -p atoll-node --bench floor
//! ```
//!
//! A [`Part`] is something that a request does, done over and over in one thread: the pure ones are in `parts.rs`; the store is a
//! real engine in a folder of its own, and a message goes over a real connection on the loopback. Parts take turns in short
//! batches, so a machine that drifts favours none. The **median** of the batches is told, and the interval in which the true one
//! lies with 95 % (by rank, so no bell curve is assumed).
//!
//! `atoll bench run` tells what the nodes really spend on an operation: what is above the floor is waiting, waking up and
//! bookkeeping. `cargo test -p atoll-node --benches` runs it for a moment, to see that it runs.

mod parts;

use std::{
    cell::RefCell,
    path::Path,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use atoll_node::storage::{Space, Store as _, Write, engine::EngineStore, rows};
use atoll_ring::{ClusterId, Epoch, NodeId, Partition, Token};
use atoll_transport::{Answer, Authority, Caller, Expect, Handler, Identity, Link, Quic};
use atoll_wire::{BucketId, Envelope, Lane, Replicate, Replicated, Reply, Request, Role};
use bytes::Bytes;
use tokio::task::JoinSet;

/// Bytes of a value in all parts that handle one.
const VALUE_BYTES: usize = 1024;

fn main() {
    let is_measured = std::env::args().any(|argument| argument == "--bench");
    let each = if is_measured { Duration::from_secs(4) } else { Duration::ZERO };
    let folder = tempfile::tempdir().expect("there is room for files");
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    let mut all = parts::parts(VALUE_BYTES);
    all.extend(store_parts(&folder.path().join("store"), &value));
    all.extend(exchange_parts(folder.path(), &value));
    let costs = measure(all, each);
    println!("{:<52} {:>8}   95 %", "part", "us");
    for PartCost { name, ns, between_ns: (low, high), .. } in &costs {
        println!("{name:<52} {:>8.2}   {:.2} to {:.2}", ns / 1e3, low / 1e3, high / 1e3);
    }
    for (what, recipe) in
        [("a put that three owners store", PUT), ("a get that two owners answer", GET)]
    {
        let us = |kinds: &[PartKind]| floor(&costs, recipe, kinds);
        let transport = us(&[PartKind::Exchange]);
        let store = us(&[PartKind::StorePut, PartKind::StoreGet]);
        let rest = us(&[PartKind::Place, PartKind::Tally, PartKind::Merge, PartKind::Tree]);
        println!(
            "{what} costs {:.0} µs, of which transport {transport:.0}, store {store:.0}, the rest {rest:.0}",
            transport + store + rest
        );
    }
    println!(
        "(processor time of client and nodes together; writes that are under way together share a sync)"
    );
}

/// Something that a request does.
struct Part {
    name: &'static str,
    kind: PartKind,
    /// Does it so many times and tells how long that took.
    run: Box<dyn FnMut(u32) -> Duration>,
    /// How many make a batch.
    batch: u32,
    /// Nanoseconds for one, by batch.
    took: Vec<f64>,
}

/// What a part stands for in the sum of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum PartKind {
    /// Finding the owners of a key.
    Place,
    /// Counting the answers.
    Tally,
    /// Joining a change into a record.
    Merge,
    /// Telling the tree of the partition.
    Tree,
    /// Writing a record, without the sync.
    StorePut,
    /// Reading a record.
    StoreGet,
    /// A value there and an answer back, many at a time.
    Exchange,
    /// Making the store durable. Requests wait for it together, and it costs hardly any processor time.
    Sync,
    /// Told for its own sake.
    Detail,
}

/// What one part costs.
struct PartCost {
    name: &'static str,
    kind: PartKind,
    /// Nanoseconds for one: the median of the batches.
    ns: f64,
    /// Where the true median lies, with 95 %.
    between_ns: (f64, f64),
}

impl Part {
    /// Something that is done by calling this once.
    fn new<T>(name: &'static str, kind: PartKind, mut once: impl FnMut() -> T + 'static) -> Part {
        Part::timed(name, kind, move |times| {
            let began = Instant::now();
            for _ in 0..times {
                std::hint::black_box(once());
            }
            began.elapsed()
        })
    }

    /// Something that is done so many times by calling this once, which tells how long it took.
    fn timed(
        name: &'static str,
        kind: PartKind,
        run: impl FnMut(u32) -> Duration + 'static,
    ) -> Part {
        Part { name, kind, run: Box::new(run), batch: 1, took: Vec::new() }
    }

    /// Finds out how many last as long as a batch shall. Warms up on the way.
    fn settle(&mut self) {
        while (self.run)(self.batch) < BATCH && self.batch < BATCH_MAX {
            self.batch *= 2;
        }
    }

    fn cost(mut self) -> PartCost {
        self.took.sort_by(f64::total_cmp);
        let at = |index: usize| self.took[index];
        let (low, high) = ranks(self.took.len());
        PartCost {
            name: self.name,
            kind: self.kind,
            ns: at(self.took.len() / 2),
            between_ns: (at(low), at(high)),
        }
    }
}

/// Measures all parts in turns until each has had about so long, and at least once.
fn measure(mut parts: Vec<Part>, each: Duration) -> Vec<PartCost> {
    parts.iter_mut().for_each(Part::settle);
    let until = Instant::now() + each * u32::try_from(parts.len()).expect("parts are few");
    loop {
        for part in &mut parts {
            let took = (part.run)(part.batch);
            part.took.push(took.as_nanos() as f64 / f64::from(part.batch));
        }
        if Instant::now() >= until {
            return parts.into_iter().map(Part::cost).collect();
        }
    }
}

/// How often each part happens for one request.
type Recipe = &'static [(PartKind, f64)];

/// One exchange between client and coordinator, one with each of the two other owners; each of the three finds the key's
/// place, joins, stores and tells its tree.
const PUT: Recipe = &[
    (PartKind::Exchange, 3.0),
    (PartKind::StorePut, 3.0),
    (PartKind::Place, 3.0),
    (PartKind::Merge, 3.0),
    (PartKind::Tree, 3.0),
    (PartKind::Tally, 1.0),
];

/// One exchange with the client, one with another owner; both read.
const GET: Recipe = &[
    (PartKind::Exchange, 2.0),
    (PartKind::StoreGet, 2.0),
    (PartKind::Place, 2.0),
    (PartKind::Tally, 1.0),
];

/// Microseconds that a request spends at least on parts of these kinds.
fn floor(costs: &[PartCost], recipe: Recipe, kinds: &[PartKind]) -> f64 {
    let cost = |kind| costs.iter().find(|part| part.kind == kind).expect("all are measured").ns;
    let of_kind = recipe.iter().filter(|(kind, _)| kinds.contains(kind));
    of_kind.map(|(kind, times)| cost(*kind) * times / 1000.0).sum()
}

/// Between which of so many sorted values the true median lies with 95 %: 0.98 roots of the number to either side (the
/// binomial distribution, approximated).
fn ranks(values: usize) -> (usize, usize) {
    let half = (0.98 * (values as f64).sqrt()).ceil() as usize;
    let middle = values / 2;
    (middle.saturating_sub(half), (middle + half).min(values - 1))
}

/// As short as a clock still sees well, so that many fit between two interruptions by the system.
const BATCH: Duration = Duration::from_millis(1);

/// Whatever a clock says, a batch ends.
const BATCH_MAX: u32 = 1 << 24;

/// Records as a node writes them: one row of data and one of its digest, many in one batch.
fn store_parts(folder: &Path, value: &Bytes) -> Vec<Part> {
    let store = Arc::new(EngineStore::open(folder).expect("a new store"));
    let next = Rc::new(RefCell::new(0));
    let record = {
        let value = value.clone();
        move |number: u64| {
            let row = row(number % KEYS);
            let digest = Some(Bytes::copy_from_slice(&[7; 17]));
            [
                Write { space: Space::Data, row: row.clone(), value: Some(value.clone()) },
                Write { space: Space::Digests, row, value: digest },
            ]
        }
    };
    let filled: Vec<Write> = (0..KEYS).flat_map(&record).collect();
    store.apply(&filled).expect("the disk works");
    let write = {
        let store = store.clone();
        move |records: u32| {
            let mut next = next.borrow_mut();
            let writes: Vec<Write> =
                (*next..*next + u64::from(records)).flat_map(&record).collect();
            *next += u64::from(records);
            store.apply(&writes).expect("the disk works");
        }
    };
    let write_one = write.clone();
    let synced = store.clone();
    let mut read = 0;
    vec![
        Part::timed("store: a record written, 64 at a time", PartKind::StorePut, move |times| {
            let began = Instant::now();
            for _ in 0..times {
                write(TOGETHER);
            }
            began.elapsed() / TOGETHER
        }),
        Part::new("store: a record read", PartKind::StoreGet, move || {
            read = (read + 7919) % KEYS; // a prime: all of them, in no order
            store.get(Space::Data, &row(read)).expect("the disk works").expect("it was written")
        }),
        Part::new("store: a record written and synced", PartKind::Sync, move || {
            write_one(1);
            synced.sync().expect("the disk works");
        }),
    ]
}

/// So many records that they lie in tables and not only in memory.
const KEYS: u64 = 20_000;

/// What is under way at the same time: a load as `atoll bench run` has by default.
const TOGETHER: u32 = 64;

fn row(number: u64) -> Bytes {
    let token = Token::of(&BUCKET.0, &number.to_be_bytes());
    rows::data(Partition((token.0 >> 54) as u16), token, BUCKET, &number.to_be_bytes())
}

const BUCKET: BucketId = BucketId([9; 16]);

/// A value sent to another node and its acknowledgement back, over the lanes of one connection. Both ends share a thread, so
/// what they take together is the time that passes.
fn exchange_parts(folder: &Path, value: &Bytes) -> Vec<Part> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (socket, link) = runtime.block_on(connect(folder));
    let runtime = Rc::new((runtime, socket)); // the socket stays open as long as somebody may ask
    let exchange = |name, kind, together: u32| {
        let (runtime, link, value) = (runtime.clone(), link.clone(), value.clone());
        Part::timed(name, kind, move |times| {
            let began = Instant::now();
            for _ in 0..times {
                runtime.0.block_on(exchange(&link, &value, together));
            }
            began.elapsed() / together
        })
    };
    vec![
        exchange("QUIC: a value there, an answer back, 64 at a time", PartKind::Exchange, TOGETHER),
        exchange("QUIC: the same, one at a time", PartKind::Detail, 1),
    ]
}

async fn exchange(link: &Arc<Link>, value: &Bytes, together: u32) {
    let mut under_way = JoinSet::new();
    for _ in 0..together {
        let (link, state) = (link.clone(), value.clone());
        under_way.spawn(async move {
            let key = Bytes::from_static(b"user:0000000001");
            let request = Request::Replicate(Replicate::durably(key, state));
            let envelope = Envelope {
                epoch: Epoch(1),
                left_ms: 1000,
                operation: 1 << 100,
                bucket: BUCKET,
                trace: false,
                role: Role::Node,
            };
            link.call(Lane::Request, &envelope, &request).await.expect("the loopback works");
        });
    }
    under_way.join_all().await;
}

/// Two nodes of a cluster that nobody else is in.
async fn connect(folder: &Path) -> (Quic, Arc<Link>) {
    let authority = Authority::create("floor").expect("a new authority");
    let ca = folder.join("ca.pem");
    authority.write_certificate(&ca).expect("the disk works");
    let bind = |node: u32| {
        let file = |end: &str| folder.join(format!("n{node}.{end}"));
        let (certificate, key) = (file("pem"), file("key"));
        authority.issue_node(NodeId(node), VALID, &certificate, &key).expect("the disk works");
        let identity = Identity::load(&ca, &certificate, &key).expect("just written");
        Quic::bind("127.0.0.1:0".parse().expect("an address"), &identity).expect("a free port")
    };
    let (answering, asking) = (bind(1), bind(2));
    let address = answering.address().expect("it is bound");
    tokio::spawn(async move { answering.serve(Arc::new(Acknowledges)).await });
    let link = asking.dial(address, Expect::Node(NodeId(1)), Role::Node, Some(NodeId(2))).await;
    (asking, Arc::new(link.expect("the loopback works")))
}

/// Longer than anybody measures.
const VALID: Duration = Duration::from_secs(24 * 60 * 60);

/// A node that does nothing with what it is told.
struct Acknowledges;

impl Handler for Acknowledges {
    fn node(&self) -> NodeId {
        NodeId(1)
    }

    fn cluster(&self) -> ClusterId {
        ClusterId([7; 16])
    }

    fn epoch(&self) -> Epoch {
        Epoch(1)
    }

    fn handle(self: Arc<Self>, _: Caller, _: Envelope, _: Request) -> Answer {
        Answer::Now(Reply::Replicated(Replicated {
            fence: 0,
            durable: true,
            trace: None,
            may_be_outdated: false,
            promised: None,
        }))
    }
}
