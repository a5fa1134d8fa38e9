//! The state shared by all workers of a run: keys, contexts, clients and statistics.

use std::{cell::RefCell, rc::Rc, sync::Arc};

use atoll_check::{Levels, Op, RegisterOperation};
use atoll_client::{
    Client, ConsistencyLevel, GetReply, NodeId, Options, QuorumRequest, RequestError,
};
use atoll_ring::Quorum;
use bytes::Bytes;
use rand::{Rng as _, RngCore as _, rngs::SmallRng};
use tokio::time::Instant;

use crate::{
    AckHistory, KeyChooser, RunSettings, Transfers,
    load::{
        bucket::BenchBucket,
        contexts::WriterContext,
        keys::KeyNames,
        measure::LoadStats,
        record::{self, HistoryWriter},
    },
    staleness::session::{self, SessionHistory},
};

/// The state shared by all workers. They run on one thread, and no borrow is held across an await.
pub(crate) struct LoadState {
    pub run: RunSettings,
    pub bucket: BenchBucket,
    pub keys: RefCell<KeyChooser>,
    pub history: RefCell<AckHistory>,
    pub stats: RefCell<LoadStats>,
    /// The nodes that can coordinate requests.
    pub members: Vec<NodeId>,
    /// The clients, shared evenly among the sessions.
    clients: Vec<Arc<Client>>,
    /// The sessions, by number.
    pub sessions: RefCell<Vec<SessionHistory>>,
    /// The origin of acknowledgment and read times.
    pub started_at: Instant,
    /// The writer's context for each key. Unused when keys are shared.
    pub contexts: RefCell<Vec<WriterContext>>,
    pub context_read_quorum: QuorumRequest,
    /// The running counts of the transfers workload.
    pub transfers: RefCell<Transfers>,
    pub value_pool: ValuePool,
    /// A random ID that appears in run-specific key names.
    run_id: u32,
    pub recording: Option<Recording>,
}

/// The history writer of a run and the quorum levels of its operations.
pub(crate) struct Recording {
    writer: Rc<HistoryWriter>,
    pub read: Levels,
    pub context_read: Levels,
    pub write: Levels,
    /// The quorum that write receipts must satisfy.
    quorum: Quorum,
}

impl LoadState {
    /// Creates the initial state of a run.
    pub fn new(
        run: RunSettings,
        bucket: BenchBucket,
        clients: &[Arc<Client>],
        history_writer: Option<Rc<HistoryWriter>>,
        rng: &mut SmallRng,
    ) -> LoadState {
        let value_pool = ValuePool::new(run.largest_value_bytes(), rng);
        let keys_remembered = session::keys_max(run.sessions());
        let quorum = |request: &QuorumRequest| {
            let quorum = Quorum::new(request, bucket.copies);
            quorum.expect("the run was checked")
        };
        let first_read = run.context_read_quorum(bucket.copies).expect("the run was checked");
        let recording = history_writer.map(|writer| {
            let (first_read, quorum) = (quorum(&first_read), quorum(&run.quorum));
            let ((read, write), (first_read, _)) =
                (record::levels(&quorum), record::levels(&first_read));
            Recording { writer, read, context_read: first_read, write, quorum }
        });
        let sessions = (0..run.sessions()).map(|_| SessionHistory::new(keys_remembered));
        LoadState {
            keys: RefCell::new(KeyChooser::new(run.keys, run.sessions(), run.distribution)),
            history: RefCell::new(AckHistory::new(run.keys)),
            stats: RefCell::new(LoadStats::new()),
            members: clients[0].view().members().iter().map(|member| member.id).collect(),
            clients: clients.to_vec(),
            sessions: RefCell::new(sessions.collect()),
            started_at: Instant::now(),
            contexts: RefCell::new(vec![WriterContext::default(); run.keys as usize]),
            context_read_quorum: first_read,
            value_pool,
            run_id: rand::random(),
            transfers: RefCell::default(),
            recording,
            run,
            bucket,
        }
    }

    /// Returns a formatter for key names.
    pub fn names(&self) -> KeyNames {
        KeyNames::new(self.run_id, if self.recording.is_some() { 0 } else { self.run.keys })
    }

    /// Returns the client that a session uses.
    pub fn client(&self, session: u32) -> &Client {
        &self.clients[session as usize % self.clients.len()]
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

    /// Reads a key from all its owners, failing if one does not respond. A strong key needs only a
    /// majority.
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
        context_from: Option<Op>,
        levels: impl FnOnce(&Recording) -> Levels,
    ) -> Op {
        let begin = |recording: &Recording| {
            recording.writer.begin(session, name, op_kind, context_from, levels(recording))
        };
        self.recording.as_ref().map_or(0, begin)
    }

    /// Calls `write` to record a response, if a history is recorded.
    pub fn record_response(&self, write: impl FnOnce(&HistoryWriter, &Quorum)) {
        if let Some(recording) = &self.recording {
            write(&recording.writer, &recording.quorum);
        }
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
