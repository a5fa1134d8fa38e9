//! The state shared by all workers of a run: keys, contexts, clients and statistics.

use std::{cell::RefCell, rc::Rc};

use atoll_check::{
    Levels, Op, RegisterOperation, ValueCodec,
    history::strong::{StrongOperation, StrongPrecondition, StrongResult},
};
use atoll_client::{
    Client, ConsistencyLevel, GetReply, NodeId, Options, QuorumRequest, RequestError, WriteReply,
};
use atoll_ring::Quorum;
use atoll_workload::record::{self, History as _, HistoryWriter};
use bytes::Bytes;
use rand::{Rng as _, RngExt as _, rngs::SmallRng};
use tokio::time::Instant;

use crate::{
    AckHistory, KeyChooser, RunSettings, Transfers,
    load::{
        bucket::BenchBucket,
        contexts::{SourcedContext, WriterContext, revision},
        keys::KeyNames,
        measure::LoadStats,
        sites::{SiteQuorums, Sites},
    },
};

/// The bucket of a run and the places from which it is accessed.
pub(crate) struct RunTarget {
    pub bucket: BenchBucket,
    pub sites: Sites,
    /// The quorums of each site.
    pub quorums: Vec<SiteQuorums>,
}

/// The state shared by all workers. They run on one thread, and no borrow is held across an await.
pub(crate) struct LoadState {
    pub run: RunSettings,
    pub bucket: BenchBucket,
    pub keys: RefCell<KeyChooser>,
    pub history: RefCell<AckHistory>,
    pub stats: RefCell<LoadStats>,
    /// All nodes at the start of the run.
    pub members: Vec<NodeId>,
    /// The clients, shared evenly among the sessions.
    pub sites: Sites,
    /// The quorums of each site.
    pub quorums: Vec<SiteQuorums>,
    /// By reading and writing site: whether the staleness bound covers the writes.
    pub covered: Vec<Vec<bool>>,
    /// The origin of acknowledgment and read times.
    pub started_at: Instant,
    /// The writer's context for each key. Unused when keys are shared.
    pub contexts: RefCell<Vec<WriterContext>>,
    /// The running counts of the transfers workload.
    pub transfers: RefCell<Transfers>,
    pub value_pool: ValuePool,
    /// A random ID that appears in run-specific key names.
    run_id: u32,
    pub history_writer: Option<Rc<HistoryWriter>>,
}

impl LoadState {
    /// Creates the initial state of a run.
    pub fn new(
        run: RunSettings,
        RunTarget { bucket, sites, quorums }: RunTarget,
        history_writer: Option<Rc<HistoryWriter>>,
        rng: &mut SmallRng,
    ) -> LoadState {
        let value_pool = ValuePool::new(run.largest_value_bytes(), rng);
        let covered = |reader: &SiteQuorums| -> Vec<bool> {
            quorums.iter().map(|writer| reader.covers(writer)).collect()
        };
        LoadState {
            keys: RefCell::new(KeyChooser::new(run.keys, run.sessions(), run.distribution)),
            history: RefCell::new(AckHistory::new(run.keys)),
            stats: RefCell::new(LoadStats::new()),
            members: sites.first_client().view().members().iter().map(|member| member.id).collect(),
            covered: quorums.iter().map(covered).collect(),
            sites,
            quorums,
            started_at: Instant::now(),
            contexts: RefCell::new(vec![WriterContext::default(); run.keys as usize]),
            value_pool,
            run_id: rand::random(),
            transfers: RefCell::default(),
            history_writer,
            run,
            bucket,
        }
    }

    /// Returns a formatter for key names.
    pub fn names(&self) -> KeyNames {
        KeyNames::new(self.run_id, if self.history_writer.is_some() { 0 } else { self.run.keys })
    }

    /// Returns the client with which a session writes.
    pub fn client(&self, session: u32) -> &Client {
        self.sites.client(self.sites.writer(session), session)
    }

    /// Returns the client with which a session reads.
    pub fn read_client(&self, session: u32) -> &Client {
        self.sites.client(self.sites.reader(session), session)
    }

    /// Returns the quorums of the site from which a session writes.
    pub fn writer_quorums(&self, session: u32) -> &SiteQuorums {
        &self.quorums[self.sites.writer(session)]
    }

    /// Returns true if a node is in the datacenter of a site.
    pub fn is_in_site(&self, site: usize, node: u32) -> bool {
        let site = &self.sites.all[site];
        let view = site.clients[0].view();
        view.member(NodeId(node)).is_some_and(|member| member.datacenter == site.datacenter)
    }

    /// Returns the options of the measured reads.
    pub fn read_options(&self) -> Options {
        let max_staleness = self.run.max_staleness;
        Options { max_staleness, ..self.options(&self.quorums[0].read_request) }
    }

    /// Returns the options of the read that obtains the context for a session's write.
    pub fn context_read_options(&self, session: u32) -> Options {
        self.options(&self.writer_quorums(session).context_request)
    }

    /// Returns the request options for a quorum.
    pub fn options(&self, quorum: &QuorumRequest) -> Options {
        Options {
            bucket: self.run.bucket.clone(),
            quorum: *quorum,
            timeout: Some(self.run.timeout),
            ..Options::default()
        }
    }

    /// Reads a key from all its owners in all datacenters, failing if one does not respond. A
    /// strong key needs only a majority.
    pub async fn get_from_all_owners(
        &self,
        key: u32,
        name: &[u8],
    ) -> Result<GetReply, RequestError> {
        let quorum = match self.bucket.is_strong {
            true => QuorumRequest::default(),
            false => QuorumRequest {
                n: self.run.quorum.n,
                r: Some(ConsistencyLevel::All),
                sloppy: Some(false),
                ..QuorumRequest::default()
            },
        };
        self.client(key).get(name, &self.options(&quorum)).await
    }

    /// Allocates a new key and returns its writer and its index.
    ///
    /// The per-key tables are reallocated whenever the key count doubles. With a million keys, that
    /// takes long enough to show up as schedule slip.
    pub fn new_key(&self) -> (u32, u32) {
        let mut keys = self.keys.borrow_mut();
        let key = keys.insert();
        self.history.borrow_mut().grow(keys.allocated());
        self.contexts.borrow_mut().resize_with(keys.allocated() as usize, WriterContext::default);
        (keys.writer_of(key), key)
    }

    /// Records the start of an operation in the history. Returns its ID, or 0 if no history is
    /// recorded.
    pub fn begin(
        &self,
        session: u32,
        name: &[u8],
        op_kind: RegisterOperation,
        context: Option<&SourcedContext>,
        levels: impl FnOnce() -> Levels,
    ) -> Op {
        let Some(writer) = &self.history_writer else { return 0 };
        let name = String::from_utf8_lossy(name);
        let key = match &self.run.bucket {
            Some(bucket) => format!("{bucket}/{name}"),
            None => name.into_owned(),
        };
        if !self.bucket.is_strong {
            let context_from = context.map(|context| context.from);
            return writer.begin(session, key.as_bytes(), op_kind, context_from, levels());
        }
        let operation = match (op_kind, context.and_then(|context| context.revision)) {
            (RegisterOperation::Get, _) => StrongOperation::Get,
            (_, None) => StrongOperation::Put(StrongPrecondition::Always),
            (_, Some(revision)) => StrongOperation::Put(StrongPrecondition::Revision(revision)),
        };
        writer.begin_strong(session, &[(&key, operation)], false, 0)[0]
    }

    /// Records the response to a get, if a history is recorded.
    pub fn end_get(&self, op: Op, response: &Result<GetReply, RequestError>) {
        let Some(writer) = &self.history_writer else { return };
        if !self.bucket.is_strong {
            return writer.end_read(op, response);
        }
        let found = |reply: &GetReply| StrongResult::Found {
            revision: revision(&reply.receipt).unwrap_or_default(),
            value: reply.values.first().map(|value| ValueCodec::decode(&value.bytes).cast_signed()),
        };
        writer.end_strong(op, response.as_ref().map_or_else(record::strong_failure, found));
    }

    /// Records the response to a put, if a history is recorded.
    pub fn end_put(&self, op: Op, response: &Result<WriteReply, RequestError>, quorum: &Quorum) {
        let Some(writer) = &self.history_writer else { return };
        if !self.bucket.is_strong {
            return writer.end_write(op, response, quorum);
        }
        let done = |reply: &WriteReply| {
            let commit = reply.receipt.consensus.as_ref().expect("the key is strong");
            let before = commit.previous_revision.expect("a write has a previous revision");
            StrongResult::Done { revision: commit.revision, before, sum: None }
        };
        writer.end_strong(op, response.as_ref().map_or_else(record::strong_failure, done));
    }
}

/// A buffer of incompressible random bytes from which values are sliced.
pub struct ValuePool(Bytes);

impl ValuePool {
    /// Creates a pool for values of up to `value_bytes_max` bytes.
    pub fn new(value_bytes_max: usize, rng: &mut SmallRng) -> ValuePool {
        let mut value_pool = vec![0; value_bytes_max + POOL_BYTES];
        rng.fill_bytes(&mut value_pool);
        ValuePool(value_pool.into())
    }

    /// Returns a value of `bytes` bytes without copying.
    pub fn value(&self, bytes: usize, rng: &mut SmallRng) -> Bytes {
        let from = rng.random_range(0..=POOL_BYTES);
        self.0.slice(from..from + bytes)
    }
}

/// The range of start offsets, large enough that values rarely overlap in a way that a compressor
/// could exploit.
const POOL_BYTES: usize = 4 << 20;
