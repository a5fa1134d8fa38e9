//! Microbenchmarks of the components of a request on an idle machine, which give a lower bound on
//! its cost.
//!
//! ```text
//!   cargo bench -p atoll-node --bench baseline
//! ```
//!
//! A [`Microbenchmark`] repeats one component of a request on a single thread. The CPU-only ones
//! are in `parts.rs`. The storage benchmarks use a real engine in a temporary directory, and the
//! transport benchmarks use a real loopback connection. Benchmarks are interleaved in short
//! batches, so that drift in machine speed affects all of them equally. The output is the
//! **median** of the batches and its 95 % confidence interval (computed from ranks, so no normal
//! distribution is assumed).
//!
//! `atoll bench run` reports what the nodes actually spend on an operation. The difference is
//! waiting, wakeups and bookkeeping. `cargo test -p atoll-node --benches` runs this briefly as a
//! smoke test.

mod parts;

use std::{
    cell::RefCell,
    path::Path,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use atoll_node::storage::{Keyspace, RowWrite, Store as _, engine::EngineStore, rows};
use atoll_ring::{ClusterId, Epoch, NodeId, Partition, Token};
use atoll_transport::{
    Authority, Caller, ExpectedPeer, Handler, HandlerReply, Identity, Link, Quic,
};
use atoll_wire::{
    BucketId, Channel, Envelope, ReplicateReply, ReplicateRequest, Reply, Request, Role,
};
use bytes::Bytes;
use tokio::task::JoinSet;

/// The size of a value in all benchmarks that handle one.
const VALUE_BYTES: usize = 1024;

fn main() {
    let is_measured = std::env::args().any(|argument| argument == "--bench");
    let duration_each = if is_measured { Duration::from_secs(4) } else { Duration::ZERO };
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let value = Bytes::from(vec![7; VALUE_BYTES]);
    let mut benchmarks = parts::cpu_benchmarks(VALUE_BYTES);
    benchmarks.extend(store_benchmarks(&dir.path().join("store"), &value));
    benchmarks.extend(transport_benchmarks(dir.path(), &value));
    let costs = measure(benchmarks, duration_each);
    println!("{:<52} {:>8}   95 % CI", "benchmark", "us");
    for ComponentCost { name, ns, confidence_ns: (low, high), .. } in &costs {
        println!("{name:<52} {:>8.2}   {:.2} to {:.2}", ns / 1e3, low / 1e3, high / 1e3);
    }
    for (description, model) in [("a put to three owners", PUT), ("a get from two owners", GET)] {
        let us = |kinds: &[Component]| lower_bound_us(&costs, model, kinds);
        let transport = us(&[Component::RoundTrip]);
        let store = us(&[Component::StorePut, Component::StoreGet]);
        let rest = us(&[Component::Routing, Component::Tally, Component::Merge, Component::Tree]);
        println!(
            "{description} costs {:.0} µs: transport {transport:.0}, storage {store:.0}, other \
             {rest:.0}",
            transport + store + rest
        );
    }
    println!("(total CPU time of client and nodes; concurrent writes share one sync)");
}

/// A benchmark of one component of a request.
struct Microbenchmark {
    name: &'static str,
    kind: Component,
    /// Runs the given number of iterations and returns the elapsed time.
    run: Box<dyn FnMut(u32) -> Duration>,
    /// The number of iterations per batch.
    batch: u32,
    /// The nanoseconds per iteration in each batch.
    samples: Vec<f64>,
}

/// The category under which a benchmark contributes to the cost of a request.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Component {
    /// Finding the owners of a key.
    Routing,
    /// Counting the replies.
    Tally,
    /// Joining a change into a record.
    Merge,
    /// Updating the partition's Merkle tree.
    Tree,
    /// Writing a record, without the sync.
    StorePut,
    /// Reading a record.
    StoreGet,
    /// A round trip that carries a value, with many in flight.
    RoundTrip,
    /// Syncing the store. Requests share a sync, and it uses almost no CPU time.
    Sync,
    /// Reported separately and not included in any total.
    Detail,
}

/// The measured cost of one component.
struct ComponentCost {
    name: &'static str,
    kind: Component,
    /// The median nanoseconds per iteration.
    ns: f64,
    /// The 95 % confidence interval of the median.
    confidence_ns: (f64, f64),
}

impl Microbenchmark {
    /// Creates a benchmark in which each call of `once` is one iteration.
    fn new<T>(
        name: &'static str,
        kind: Component,
        mut once: impl FnMut() -> T + 'static,
    ) -> Microbenchmark {
        Microbenchmark::timed(name, kind, move |iterations| {
            let started_at = Instant::now();
            for _ in 0..iterations {
                std::hint::black_box(once());
            }
            started_at.elapsed()
        })
    }

    /// Creates a benchmark from a function that runs a number of iterations and returns the elapsed
    /// time.
    fn timed(
        name: &'static str,
        kind: Component,
        run: impl FnMut(u32) -> Duration + 'static,
    ) -> Microbenchmark {
        Microbenchmark { name, kind, run: Box::new(run), batch: 1, samples: Vec::new() }
    }

    /// Finds the number of iterations that fill one batch. This also serves as the warm-up.
    fn calibrate(&mut self) {
        while (self.run)(self.batch) < BATCH_DURATION && self.batch < BATCH_MAX {
            self.batch *= 2;
        }
    }

    fn cost(mut self) -> ComponentCost {
        self.samples.sort_by(f64::total_cmp);
        let at = |index: usize| self.samples[index];
        let (low, high) = ranks(self.samples.len());
        ComponentCost {
            name: self.name,
            kind: self.kind,
            ns: at(self.samples.len() / 2),
            confidence_ns: (at(low), at(high)),
        }
    }
}

/// Runs the benchmarks in rotation, at least once and for about `duration_each` per benchmark.
fn measure(mut benchmarks: Vec<Microbenchmark>, duration_each: Duration) -> Vec<ComponentCost> {
    benchmarks.iter_mut().for_each(Microbenchmark::calibrate);
    let until = Instant::now()
        + duration_each * u32::try_from(benchmarks.len()).expect("the count fits in a u32");
    loop {
        for benchmark in &mut benchmarks {
            let elapsed = (benchmark.run)(benchmark.batch);
            benchmark.samples.push(elapsed.as_nanos() as f64 / f64::from(benchmark.batch));
        }
        if Instant::now() >= until {
            return benchmarks.into_iter().map(Microbenchmark::cost).collect();
        }
    }
}

/// The number of times each component occurs in one request.
type CostModel = &'static [(Component, f64)];

/// One round trip between client and coordinator, and one to each of the two other owners. Each of
/// the three owners routes the key, merges, stores and updates its tree.
const PUT: CostModel = &[
    (Component::RoundTrip, 3.0),
    (Component::StorePut, 3.0),
    (Component::Routing, 3.0),
    (Component::Merge, 3.0),
    (Component::Tree, 3.0),
    (Component::Tally, 1.0),
];

/// One round trip to the client and one to another owner. Both owners read.
const GET: CostModel = &[
    (Component::RoundTrip, 2.0),
    (Component::StoreGet, 2.0),
    (Component::Routing, 2.0),
    (Component::Tally, 1.0),
];

/// Returns the minimum microseconds that a request spends on the given components.
fn lower_bound_us(costs: &[ComponentCost], model: CostModel, kinds: &[Component]) -> f64 {
    let cost = |kind| costs.iter().find(|cost| cost.kind == kind).expect("all are measured").ns;
    let selected = model.iter().filter(|(kind, _)| kinds.contains(kind));
    selected.map(|(kind, count)| cost(*kind) * count / 1000.0).sum()
}

/// Returns the ranks that bound the 95 % confidence interval of the median: 0.98 times the square
/// root of the sample size on either side (the normal approximation of the binomial distribution).
fn ranks(values: usize) -> (usize, usize) {
    let half = (0.98 * (values as f64).sqrt()).ceil() as usize;
    let middle = values / 2;
    (middle.saturating_sub(half), (middle + half).min(values - 1))
}

/// The target batch duration: as short as the clock can measure accurately, so that many batches
/// fit between two interruptions by the OS.
const BATCH_DURATION: Duration = Duration::from_millis(1);

/// The maximum batch size, which ends calibration even if the clock does not advance.
const BATCH_MAX: u32 = 1 << 24;

/// Benchmarks records as a node writes them: one data row and one digest row, with many records per
/// batch.
fn store_benchmarks(dir: &Path, value: &Bytes) -> Vec<Microbenchmark> {
    let store = Arc::new(EngineStore::open(dir).expect("a new store"));
    let next = Rc::new(RefCell::new(0));
    let record = {
        let value = value.clone();
        move |number: u64| {
            let row = row(number % KEYS);
            let digest = Some(Bytes::copy_from_slice(&[7; 17]));
            [
                RowWrite { space: Keyspace::Data, row: row.clone(), value: Some(value.clone()) },
                RowWrite { space: Keyspace::Digests, row, value: digest },
            ]
        }
    };
    let filled: Vec<RowWrite> = (0..KEYS).flat_map(&record).collect();
    store.apply(&filled).expect("the disk works");
    let write = {
        let store = store.clone();
        move |records: u32| {
            let mut next = next.borrow_mut();
            let writes: Vec<RowWrite> =
                (*next..*next + u64::from(records)).flat_map(&record).collect();
            *next += u64::from(records);
            store.apply(&writes).expect("the disk works");
        }
    };
    let write_one = write.clone();
    let synced = store.clone();
    let mut read = 0;
    vec![
        Microbenchmark::timed(
            "store: write a record, in batches of 64",
            Component::StorePut,
            move |times| {
                let started_at = Instant::now();
                for _ in 0..times {
                    write(CONCURRENCY);
                }
                started_at.elapsed() / CONCURRENCY
            },
        ),
        Microbenchmark::new("store: read a record", Component::StoreGet, move || {
            read = (read + 7919) % KEYS; // A prime stride visits all keys in a scattered order.
            store.read(Keyspace::Data, &row(read)).expect("the disk works").expect("it was written")
        }),
        Microbenchmark::new("store: write a record and sync", Component::Sync, move || {
            write_one(1);
            synced.sync().expect("the disk works");
        }),
    ]
}

/// Enough records that they are stored in SSTables and not only in the memtable.
const KEYS: u64 = 20_000;

/// The number of concurrent requests, matching the default of `atoll bench run`.
const CONCURRENCY: u32 = 64;

fn row(number: u64) -> Bytes {
    let token = Token::for_key(&BUCKET.0, &number.to_be_bytes());
    rows::data(Partition((token.0 >> 54) as u16), BUCKET, &number.to_be_bytes())
}

const BUCKET: BucketId = BucketId([9; 16]);

/// Benchmarks sending a value to another node and receiving its acknowledgement over one
/// connection. Both ends share a thread, so the elapsed time is their combined cost.
fn transport_benchmarks(dir: &Path, value: &Bytes) -> Vec<Microbenchmark> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let (socket, link) = runtime.block_on(connect(dir));
    // Keep the socket open for as long as the benchmarks exist.
    let runtime = Rc::new((runtime, socket));
    let exchange = |name, kind, concurrency: u32| {
        let (runtime, link, value) = (runtime.clone(), link.clone(), value.clone());
        Microbenchmark::timed(name, kind, move |times| {
            let started_at = Instant::now();
            for _ in 0..times {
                runtime.0.block_on(exchange(&link, &value, concurrency));
            }
            started_at.elapsed() / concurrency
        })
    };
    vec![
        exchange("QUIC: round trip with a value, 64 in flight", Component::RoundTrip, CONCURRENCY),
        exchange("QUIC: round trip with a value, 1 in flight", Component::Detail, 1),
    ]
}

async fn exchange(link: &Arc<Link>, value: &Bytes, concurrency: u32) {
    let mut in_flight = JoinSet::new();
    for _ in 0..concurrency {
        let (link, state) = (link.clone(), value.clone());
        in_flight.spawn(async move {
            let key = Bytes::from_static(b"user:0000000001");
            let request = Request::Replicate(ReplicateRequest::durable(key, state));
            let envelope = Envelope {
                epoch: Epoch(1),
                remaining_ms: 1000,
                operation: 1 << 100,
                bucket: BUCKET,
                trace: false,
                role: Role::Node,
                may_release: false,
                traceparent: None,
                definition: None,
                sent_ms: 0,
                api_token: None,
            };
            link.call(Channel::Request, &envelope, &request).await.expect("the loopback works");
        });
    }
    in_flight.join_all().await;
}

/// Connects the two nodes of a throwaway cluster.
async fn connect(dir: &Path) -> (Quic, Arc<Link>) {
    let authority = Authority::create("bench").expect("a new authority");
    let ca = dir.join("ca.pem");
    authority.write_certificate(&ca).expect("the disk works");
    let bind = |node: u32| {
        let file = |extension: &str| dir.join(format!("n{node}.{extension}"));
        let (certificate, key) = (file("pem"), file("key"));
        authority
            .issue_node(NodeId(node), CERTIFICATE_LIFETIME, &certificate, &key)
            .expect("the disk works");
        let identity = Identity::load(&ca, &certificate, &key).expect("just written");
        Quic::bind("127.0.0.1:0".parse().expect("an address"), &identity).expect("a free port")
    };
    let (server, client) = (bind(1), bind(2));
    let address = server.address().expect("it is bound");
    tokio::spawn(async move { server.serve(Arc::new(AckHandler)).await });
    let link =
        client.dial(address, ExpectedPeer::Node(NodeId(1)), Role::Node, Some(NodeId(2))).await;
    (client, Arc::new(link.expect("the loopback works")))
}

/// The certificate lifetime, longer than any benchmark run.
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);

/// A handler that acknowledges every request without processing it.
struct AckHandler;

impl Handler for AckHandler {
    fn node(&self) -> NodeId {
        NodeId(1)
    }

    fn cluster(&self) -> ClusterId {
        ClusterId([7; 16])
    }

    fn epoch(&self) -> Epoch {
        Epoch(1)
    }

    fn handle(self: Arc<Self>, _: Caller, _: Envelope, _: Request) -> HandlerReply {
        HandlerReply::Ready(Reply::Replicated(ReplicateReply {
            fence: 0,
            durable: true,
            trace: None,
            may_be_outdated: false,
            promised: None,
        }))
    }
}
