//! The state shared by all workers of a run: keys, contexts, clients and statistics.

use std::{
    cell::{Cell, OnceCell, RefCell, RefMut},
    rc::Rc,
};

use atoll_check::{
    Levels, Op, RegisterOperation, ValueCodec,
    history::strong::{StrongOperation, StrongPrecondition, StrongResult},
};
use atoll_client::{
    Client, ConsistencyLevel, GetReply, NodeId, Options, QuorumRequest, RequestError, Ttl,
    WriteReply,
};
use atoll_ring::Quorum;
use atoll_wire::limits::VALUE_BYTES_MAX;
use atoll_workload::record::{self, History as _, HistoryWriter};
use bytes::Bytes;
use rand::{Rng as _, RngExt as _, rngs::SmallRng};
use tokio::time::{Instant, timeout};

use crate::{
    AckHistory, KeyChooser, KeyName, RunSettings, Transfers,
    load::{
        bucket::BenchBucket,
        contexts::{SourcedContext, WriterContext, revision},
        keys::KeyNames,
        measure::LoadStats,
        sites::{SiteQuorums, Sites},
        versions::{DOCUMENT_START, STAMP_BYTES, Stamps},
    },
    target::{Call, Command, Driver},
};

/// The bucket of a load in Atoll's own protocol, and the places from which it is accessed.
pub(crate) struct RunTarget {
    pub bucket: BenchBucket,
    /// The clients, shared evenly among the sessions.
    pub sites: Sites,
    /// The quorums of each site.
    pub quorums: Vec<SiteQuorums>,
    /// All nodes at the start of the run.
    pub members: Vec<NodeId>,
}

/// The state that all loads of a run share. They run on one thread, and no borrow is held across an
/// await.
pub(crate) struct RunState {
    pub driver: Rc<dyn Driver>,
    pub stats: RefCell<LoadStats>,
    /// The origin of acknowledgment and read times.
    pub started_at: Instant,
    /// A random ID that appears in run-specific key names.
    pub run_id: u32,
    pub stamps: Stamps,
    pub value_pool: ValuePool,
    pub history_writer: OnceCell<HistoryWriter>,
}

/// The writes of a set of keys, which several loads may share.
pub(crate) struct KeyWrites {
    pub history: RefCell<AckHistory>,
    /// The writer's context for each key. Unused when keys are shared.
    pub contexts: RefCell<Vec<WriterContext>>,
}

/// The state of one load: a whole run, or one operation of a workload file.
pub(crate) struct LoadState {
    pub run: RunSettings,
    pub common: Rc<RunState>,
    /// `None` for a gateway or another store.
    pub cluster: Option<RunTarget>,
    pub keys: RefCell<KeyChooser>,
    pub writes: Rc<KeyWrites>,
    /// The running counts of the transfers workload.
    pub transfers: RefCell<Transfers>,
    /// The number of keys that probes have used.
    pub probe_keys: Cell<u32>,
}

/// The sender of a command, and its key and row.
#[derive(Clone, Copy)]
pub(crate) struct Address<'a> {
    pub session: u32,
    pub key: &'a [u8],
    pub row: u32,
}

impl LoadState {
    /// Creates the state of a load whose keys have not been written.
    pub fn new(run: RunSettings, cluster: Option<RunTarget>, common: Rc<RunState>) -> LoadState {
        LoadState {
            keys: RefCell::new(KeyChooser::new(run.keys, run.sessions(), run.distribution)),
            writes: Rc::new(KeyWrites {
                history: RefCell::new(AckHistory::new(run.keys)),
                contexts: RefCell::new(vec![WriterContext::default(); run.keys as usize]),
            }),
            transfers: RefCell::default(),
            probe_keys: Cell::default(),
            run,
            common,
            cluster,
        }
    }

    /// Returns the cluster of a load that uses Atoll's own protocol.
    pub fn cluster(&self) -> &RunTarget {
        self.cluster.as_ref().expect("the load uses Atoll's own protocol")
    }

    /// Returns true if contexts show the staleness of gets. Otherwise versions in the values do.
    pub fn has_contexts(&self) -> bool {
        self.cluster.is_some() && self.run.has_contexts()
    }

    /// Returns true if the keys are written before the run. Those of a file have their own loads.
    pub fn is_preloaded(&self) -> bool {
        self.run.preload && self.run.file.is_none() && !self.run.is_without_load()
    }

    /// Returns what the writer of `key` knows about its earlier writes.
    pub fn writer_context(&self, key: u32) -> RefMut<'_, WriterContext> {
        RefMut::map(self.writes.contexts.borrow_mut(), |all| &mut all[key as usize])
    }

    /// Returns a formatter for key names.
    pub fn names(&self) -> KeyNames {
        let shared = if self.run.history.is_some() { 0 } else { self.run.keys };
        KeyNames::new(&self.run.key_prefix, self.common.run_id, shared)
    }

    /// Returns a formatter for the names of the keys of probes or of other checks.
    pub fn extra_names(&self, purpose: &str) -> KeyName {
        KeyName::new(&format!("{}-{purpose}", self.run.key_prefix))
    }

    /// Sends a command through the driver. `row` is the record, in a sorted bucket.
    pub async fn call(
        &self,
        Address { session, key, row }: Address<'_>,
        command: Command,
        options: &Options,
    ) -> Result<Option<Bytes>, RequestError> {
        let key = str::from_utf8(key).expect("the names of keys are ASCII");
        let sort = self.run.has_sort_keys().then(|| format!("{row:010}"));
        let call = Call { session, key, sort: sort.as_deref(), kind: self.run.kind(), options };
        let sent = self.common.driver.send(call, command);
        let Some(limit) = options.timeout.filter(|_| self.cluster.is_none()) else {
            return sent.await;
        };
        let ms = limit.as_millis() as u32;
        let timed_out = |_| Err(RequestError::TimedOut { node: "the server".into(), ms });
        timeout(limit, sent).await.unwrap_or_else(timed_out)
    }

    /// Returns a value: random bytes, or a JSON document of about that size.
    pub fn value(&self, rng: &mut SmallRng) -> Bytes {
        let bytes = match self.run.value_bytes_max {
            None => self.run.value_bytes,
            Some(max) => rng.random_range(self.run.value_bytes..=max),
        };
        let fields = self
            .run
            .shape
            .fields
            .iter()
            .map(|(name, values)| format!(r#","{name}":{}"#, rng.random_range(0..*values)));
        let fields = String::from_iter(fields);
        if fields.is_empty() {
            return self.common.value_pool.value(bytes, rng);
        }
        let filler = bytes.saturating_sub(DOCUMENT_START.len() + fields.len() + 2).max(STAMP_BYTES);
        let filler = self.common.value_pool.value(filler, rng);
        [DOCUMENT_START.as_bytes(), &filler, b"\"", fields.as_bytes(), b"}"].concat().into()
    }

    /// Returns the client with which a session writes.
    pub fn client(&self, session: u32) -> &Client {
        self.cluster().sites.client(self.cluster().sites.writer(session), session)
    }

    /// Returns the quorums of the site from which a session writes.
    pub fn writer_quorums(&self, session: u32) -> &SiteQuorums {
        &self.cluster().quorums[self.cluster().sites.writer(session)]
    }

    /// Returns true if a node is in the datacenter of a site.
    pub fn is_in_site(&self, site: usize, node: u32) -> bool {
        let site = &self.cluster().sites.all[site];
        site.clients[0]
            .view()
            .member(NodeId(node))
            .is_some_and(|member| member.datacenter == site.datacenter)
    }

    /// Returns the options of the measured reads.
    pub fn read_options(&self) -> Options {
        let quorum = self.cluster.as_ref().map_or(self.run.quorum, |it| it.quorums[0].read_request);
        Options { max_staleness: self.run.max_staleness, ..self.options(&quorum) }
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
            ttl: self.run.ttl.map_or(Ttl::BucketDefault, Ttl::For),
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
        let quorum = if self.cluster().bucket.is_strong {
            QuorumRequest::default()
        } else {
            QuorumRequest {
                n: self.run.quorum.n,
                r: Some(ConsistencyLevel::All),
                sloppy: Some(false),
                ..QuorumRequest::default()
            }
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
        self.writes.history.borrow_mut().grow(keys.allocated());
        self.writes
            .contexts
            .borrow_mut()
            .resize_with(keys.allocated() as usize, WriterContext::default);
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
        let Some(writer) = self.common.history_writer.get() else { return 0 };
        let name = String::from_utf8_lossy(name);
        let key = match &self.run.bucket {
            Some(bucket) => format!("{bucket}/{name}"),
            None => name.into_owned(),
        };
        if !self.cluster().bucket.is_strong {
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
        let Some(writer) = self.common.history_writer.get() else { return };
        if !self.cluster().bucket.is_strong {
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
        let Some(writer) = self.common.history_writer.get() else { return };
        if !self.cluster().bucket.is_strong {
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
    /// Creates a pool for values of any size.
    pub fn new(rng: &mut SmallRng) -> ValuePool {
        let mut value_pool = vec![0; VALUE_BYTES_MAX + POOL_BYTES];
        rng.fill_bytes(&mut value_pool);
        ValuePool(value_pool.into())
    }

    /// Returns a pool of letters and other characters that a JSON string holds unescaped.
    pub fn into_text(self) -> ValuePool {
        ValuePool(self.0.iter().map(|byte| b'#' + byte % (b'\\' - b'#')).collect())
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
