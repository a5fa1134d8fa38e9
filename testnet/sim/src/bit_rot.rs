//! The bit rot scenario: single-bit errors in every type of storage engine file.
//!
//! A cluster of three nodes holds registers, counters, sets and strong keys, and goes through many
//! rounds. A round changes some keys, flips one bit on one or two nodes, and then reads, writes and
//! restarts nodes in random order. Every key keeps an intact copy, and every strong key a majority.
//! While damage exists, a read or listing at R=1 must return the current data or fail. After the
//! repair, a read of all three replicas must return the current data.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    time::Duration,
};

use atoll_antientropy::{Increment, Operation, ReadValue};
use atoll_node::{HintLimits, mutation::Mutation, storage::Keyspace};
use atoll_ring::{ConsistencyLevel, NodeId, QuorumRequest};
use atoll_transport::rng::SeededRng;
use atoll_wire::{
    Channel, Envelope, GetRequest, ListRequest, ReadResponse, Reply, Request, Role, WriteRequest,
};
use atoll_workload::padding_text;
use bytes::Bytes;
use itertools::Itertools;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    buckets,
    clients::{FIRST_CLIENT_ID, envelope},
    cluster::{SimCluster, is_repairing},
    run::{CONVERGENCE_TIMEOUT, simulate, stream},
    world::{SharedWorld, SimWorld, boot},
};

/// The number of bits that one seed flips.
pub const FLIPS_PER_SEED: u64 = 100;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
const CLIENT: NodeId = NodeId(FIRST_CLIENT_ID);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Key prefixes, which select the bucket, and the number of keys with each.
const KEYS: [(&str, u32); 4] = [("", 40), ("counter/", 8), ("set/", 8), ("strong/", 16)];

/// The result of one or more seeds.
#[derive(Default)]
pub struct BitRotReport {
    /// Statistics by file type.
    pub files: BTreeMap<String, FileStatistics>,
    /// Violated guarantees, each with its seed.
    pub violations: Vec<String>,
}

/// The effect of the flipped bits in one type of file.
#[derive(Default)]
pub struct FileStatistics {
    /// Bits flipped.
    pub flips: u64,
    /// Flips that made at least one row unreadable.
    pub harmful_flips: u64,
    /// Records that became unreadable and had to be repaired from other replicas.
    pub records_repaired: u64,
}

impl BitRotReport {
    /// Adds the result of another seed.
    pub fn add(&mut self, other: BitRotReport) {
        for (file_type, added) in other.files {
            let sum = self.files.entry(file_type).or_default();
            sum.flips += added.flips;
            sum.harmful_flips += added.harmful_flips;
            sum.records_repaired += added.records_repaired;
        }
        self.violations.extend(other.violations);
    }
}

impl fmt::Display for BitRotReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "  {:<16}{:>8}{:>10}{:>18}",
            "file type", "flips", "harmful", "records repaired"
        )?;
        self.files.iter().try_for_each(|(file_type, counts)| {
            let FileStatistics { flips, harmful_flips, records_repaired } = counts;
            writeln!(f, "  {file_type:<16}{flips:>8}{harmful_flips:>10}{records_repaired:>18}")
        })
    }
}

/// Flips `flips` bits in one cluster, stopping at the first violation.
pub fn run(seed: u64, flips: u64, mutation: Option<Mutation>) -> BitRotReport {
    simulate(seed, mutation, async {
        let mut scenario = BitRotScenario::new(seed);
        let result = scenario.run(flips).await;
        scenario.world.0.get_mut().cluster.terminate_all();
        let faults = scenario.last_faults.join(", ");
        let violation = result.err().map(|text| format!("seed {seed}, after {faults}: {text}"));
        BitRotReport { violations: Vec::from_iter(violation), ..scenario.report }
    })
}

struct BitRotScenario {
    world: SharedWorld,
    rng: SeededRng,
    /// The current values, members or count of each key, as sorted text.
    expected: BTreeMap<String, Vec<String>>,
    /// Descriptions of the faults in the current round.
    last_faults: Vec<String>,
    report: BitRotReport,
}

impl BitRotScenario {
    fn new(seed: u64) -> BitRotScenario {
        let mut rng = stream(seed, 0xb170);
        let mut cluster = SimCluster::new(3, HintLimits::default(), &mut rng);
        cluster.engine_seeds = Some(rng.split());
        cluster.gc_period = Some(Duration::from_secs(30));

        let names = |(prefix, count)| (0..count).map(move |number| format!("{prefix}k{number}"));
        BitRotScenario {
            world: SharedWorld(SimWorld::new(cluster).into()),
            rng,
            expected: KEYS.into_iter().flat_map(names).map(|key| (key, Vec::new())).collect(),
            last_faults: Vec::new(),
            report: BitRotReport::default(),
        }
    }

    async fn run(&mut self, flips: u64) -> Result<(), String> {
        for node in NODES {
            boot(&self.world, node).await;
        }
        buckets::create(&self.world, CLIENT, &KEYS.map(|(prefix, _)| prefix)).await;
        self.wait_for_repair().await?;
        let keys: Vec<String> = self.expected.keys().cloned().collect();
        for key in &keys {
            self.change(key).await?;
        }
        let mut remaining = flips;
        while remaining > 0 {
            for _ in 0..4 {
                let key = self.rng.choose(&keys);
                self.change(&key).await?;
            }
            remaining -= self.round(remaining.min(2)).await?;
        }
        self.restart(&NODES).await;
        self.wait_for_repair().await?;
        self.check_all_replicas(&keys).await
    }

    /// Flips up to `flips_max` bits, each on another node, and returns how many it flipped.
    async fn round(&mut self, flips_max: u64) -> Result<u64, String> {
        self.last_faults.clear();
        let first = self.rng.index(3);
        let mut victims = Vec::new();
        let mut damaged = BTreeSet::new();
        for index in 0..self.rng.between(1, flips_max) as usize {
            let node = NODES[(first + index) % 3];
            if let Some(keys) = self.flip_bit(node, &damaged) {
                victims.push(node);
                damaged.extend(keys);
            }
        }
        let damaged: Vec<String> = damaged.into_iter().collect();
        for _ in 0..self.rng.below(4) {
            match self.rng.below(5) {
                0 => self.restart(&victims).await,
                1 => self.restart(&NODES).await,
                2 if victims.len() == 1 && !damaged.is_empty() => {
                    let key = self.rng.choose(&damaged);
                    self.change(&key).await?;
                }
                3 => self.check_listings(victims[0], &damaged).await?,
                _ => self.check_single_replica(&victims, &damaged).await?,
            }
        }
        self.wait_for_repair().await?;
        self.check_all_replicas(&damaged).await?;
        Ok(victims.len() as u64)
    }

    /// Flips a bit and returns the keys that it damages. Does nothing if a strong key that is
    /// already damaged on another node would be among them.
    fn flip_bit(
        &mut self,
        node: NodeId,
        damaged_elsewhere: &BTreeSet<String>,
    ) -> Option<Vec<String>> {
        let cluster = &mut self.world.0.get_mut().cluster;
        let machine = cluster.machine_mut(node);
        let disk = machine.engine.as_mut().expect("the cluster uses the engine");
        disk.quiesce();
        let fault = disk.draw_bit_flip().expect("the engine has files");
        let inspection = disk.inspect(Some(&fault));
        let unreadable = inspection.unreadable(&machine.store, Keyspace::Data);
        let is_damaged = |key: &&String| {
            let row = cluster.row(key);
            inspection.has_unknown_loss
                || inspection.damage.iter().any(|range| range.covers(Keyspace::Data, &row))
        };
        let keys: Vec<String> = self.expected.keys().filter(is_damaged).cloned().collect();
        if keys.iter().any(|key| key.starts_with("strong/") && damaged_elsewhere.contains(key)) {
            return None;
        }
        cluster.machine(node).engine.as_ref()?.corrupt(&fault);
        self.last_faults.push(format!("{:?} in {} of {node}", fault.corruption, fault.file));
        let statistics = self.report.files.entry(fault.file_type().to_owned()).or_default();
        statistics.flips += 1;
        statistics.harmful_flips += u64::from(!inspection.is_clean());
        statistics.records_repaired += unreadable.len() as u64;
        Some(keys)
    }

    /// Stops nodes, cleanly or by a power failure, and starts them again.
    async fn restart(&mut self, nodes: &[NodeId]) {
        let is_clean = self.rng.happens(500);
        let restart_kind = if is_clean { "restart" } else { "power failure" };
        self.last_faults.push(format!("{restart_kind} of {nodes:?}"));
        for node in nodes {
            let cluster = &mut self.world.0.get_mut().cluster;
            match cluster.node(*node).filter(|_| is_clean) {
                Some(running) => drop(timeout(Duration::from_secs(5), running.stop()).await),
                None => cluster.crash(*node, 0),
            }
            cluster.terminate(*node);
        }
        for node in nodes {
            boot(&self.world, *node).await;
        }
        sleep(Duration::from_millis(self.rng.choose(&[10, 700, 2000]))).await;
    }

    /// Scrubs damaged disks and waits until no node has anything left to repair.
    async fn wait_for_repair(&mut self) -> Result<(), String> {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        let mut pending = NODES.to_vec();
        loop {
            let world = self.world.0.get_mut();
            let violations = world.cluster.engine_violations();
            if let Some(violation) = violations.first().or(world.violations.first()) {
                return Err(violation.clone());
            }
            pending.retain(|node| {
                let disk = world.cluster.machine(*node).engine.as_ref().expect("an engine");
                let is_clean = disk.inspect(None).is_clean();
                if !is_clean {
                    disk.scrub();
                }
                !is_clean
            });
            let is_busy = |node: &NodeId| {
                pending.contains(node)
                    || world.cluster.status(*node).is_none_or(|status| is_repairing(&status))
            };
            let Some(node) = NODES.into_iter().find(is_busy) else { return Ok(()) };
            if Instant::now() > deadline {
                return Err(format!("{node} is not repaired after {CONVERGENCE_TIMEOUT:?}"));
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Changes a key on all replicas. Retries use the same operation ID, so it takes effect once.
    async fn change(&mut self, key: &str) -> Result<(), String> {
        let operation_id = self.world.0.get_mut().next_op();
        let padding = padding_text(operation_id, self.rng.choose(&[0, 0, 200, 1500]));
        let text = format!("{operation_id}{padding}");
        let values = self.expected.get_mut(key).expect("a key of the scenario");
        let operation = if key.starts_with("counter/") {
            let count = values.first().map_or(0, |count| count.parse().expect("a number"));
            *values = vec![(count + 1_u64).to_string()];
            Operation::Increment(Increment::Once(1))
        } else if !values.is_empty() && self.rng.happens(150) {
            values.clear();
            Operation::Clear
        } else if key.starts_with("set/") {
            values.push(operation_id.to_string());
            values.sort();
            Operation::Add(vec![operation_id.to_string().into()])
        } else {
            *values = vec![text.clone()];
            Operation::Put { value: text.into(), expires_ms: None }
        };
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        let context = self.read_until(deadline, key, 2).await?.context;
        let quorum = strict(
            key,
            QuorumRequest { w: Some(ConsistencyLevel::Count(3)), ..Default::default() },
        );
        let mut write = WriteRequest::new(self.key_bytes(key), quorum, &operation);
        if !key.starts_with("counter/") && !matches!(operation, Operation::Add(_)) {
            write.context = context;
        }
        loop {
            let via = self.rng.choose(&NODES);
            match self.call(via, key, operation_id, Request::Write(write.clone())).await {
                Ok(_) => return Ok(()),
                Err(error) if Instant::now() > deadline => {
                    return Err(format!("{key} cannot be written: {error}"));
                }
                Err(_) => write.is_retry = key.starts_with("strong/"),
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    async fn check_single_replica(
        &mut self,
        coordinators: &[NodeId],
        keys: &[String],
    ) -> Result<(), String> {
        for key in keys {
            for via in coordinators {
                if let Ok(response) = self.read(*via, key, 1).await {
                    self.compare(key, &response)
                        .map_err(|text| format!("at R=1 via {via}, {text}"))?;
                }
            }
        }
        Ok(())
    }

    async fn check_all_replicas(&mut self, keys: &[String]) -> Result<(), String> {
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        for key in keys {
            let response = self.read_until(deadline, key, 3).await?;
            self.compare(key, &response)?;
        }
        self.check_single_replica(&NODES, keys).await
    }

    /// Lists the buckets of the given keys at R=1. A listing that completes must contain all keys
    /// that have a value.
    async fn check_listings(&mut self, via: NodeId, keys: &[String]) -> Result<(), String> {
        let prefix_of = |key: &str| key[..key.find('/').map_or(0, |at| at + 1)].to_owned();
        let prefixes = BTreeSet::from_iter(keys.iter().map(|key| prefix_of(key)));
        'buckets: for prefix in prefixes {
            let quorum = read_quorum(&prefix, 1);
            let mut list = ListRequest {
                prefix: Bytes::new(),
                page: Bytes::new(),
                limit: 1000,
                quorum,
                rows: false,
                max_staleness_ms: None,
            };
            let mut listed = BTreeSet::new();
            loop {
                let id = self.world.0.get_mut().next_op();
                let reply = self.call(via, &prefix, id, Request::List(list.clone())).await;
                let Ok(Reply::Listed(page)) = reply else { continue 'buckets };
                listed.extend(page.decode_keys().expect("a page of keys"));
                list.page = page.page;
                if list.page.is_empty() {
                    break;
                }
            }
            for (key, values) in self.expected.iter().filter(|(key, _)| prefix_of(key) == prefix) {
                if !values.is_empty() && !listed.contains(&self.key_bytes(key)) {
                    return Err(format!("a listing via {via} omits {key}"));
                }
            }
        }
        Ok(())
    }

    fn compare(&self, key: &str, response: &ReadResponse) -> Result<(), String> {
        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        let mut values: Vec<String> =
            match ReadValue::decode(&response.reading).expect("a valid read value") {
                ReadValue::Register(siblings) => {
                    siblings.iter().map(|sibling| text(&sibling.value)).collect()
                }
                ReadValue::Counter(count) => vec![count.to_string()],
                ReadValue::Set(members) => members.iter().map(text).collect(),
                ReadValue::Strong { value, .. } => value.iter().map(text).collect(),
                other => unreachable!("the scenario has no key that reads as {other:?}"),
            };
        values.sort();
        let short =
            |values: &[String]| values.iter().map(|value| value.trim_start_matches('0')).join(", ");
        let expected = &self.expected[key];
        if *expected == values {
            Ok(())
        } else {
            Err(format!("{key} is [{}], not [{}]", short(&values), short(expected)))
        }
    }

    async fn read_until(
        &mut self,
        deadline: Instant,
        key: &str,
        r: u8,
    ) -> Result<ReadResponse, String> {
        loop {
            let via = self.rng.choose(&NODES);
            match self.read(via, key, r).await {
                Ok(response) => return Ok(response),
                Err(error) if Instant::now() > deadline => {
                    return Err(format!("{key} cannot be read at R={r}: {error}"));
                }
                Err(_) => sleep(Duration::from_secs(1)).await,
            }
        }
    }

    async fn read(&mut self, via: NodeId, key: &str, r: u8) -> Result<ReadResponse, String> {
        let quorum = read_quorum(key, r);
        let get = GetRequest { key: self.key_bytes(key), quorum, ..GetRequest::default() };
        let id = self.world.0.get_mut().next_op();
        match self.call(via, key, id, Request::Get(get)).await? {
            Reply::Found(response) => Ok(response),
            other => unreachable!("a get was answered with {other:?}"),
        }
    }

    async fn call(
        &self,
        via: NodeId,
        key: &str,
        id: u64,
        request: Request,
    ) -> Result<Reply, String> {
        let call = {
            let cluster = &self.world.cluster();
            let envelope = Envelope {
                epoch: cluster.head().epoch(),
                operation: id.into(),
                ..envelope(Role::Client, cluster.bucket(key), REQUEST_TIMEOUT)
            };
            cluster.network.port(CLIENT).call(via, Channel::Request, envelope, request)
        };
        match timeout(2 * REQUEST_TIMEOUT, call).await {
            Ok(Ok((_, Reply::Failed(failure)))) => Err(format!("{failure:?}")),
            Ok(Ok((_, reply))) => Ok(reply),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("no response".into()),
        }
    }

    fn key_bytes(&self, key: &str) -> Bytes {
        self.world.cluster().locate(key).1
    }
}

/// Returns `levels` as a strict quorum, or no levels for a strong key, which accepts none.
fn strict(key: &str, levels: QuorumRequest) -> QuorumRequest {
    if key.starts_with("strong/") {
        QuorumRequest::default()
    } else {
        QuorumRequest { sloppy: Some(false), ..levels }
    }
}

/// Strong buckets accept no quorum options; they always use a majority.
fn read_quorum(key: &str, r: u8) -> QuorumRequest {
    strict(key, QuorumRequest { r: Some(ConsistencyLevel::Count(r)), ..Default::default() })
}
