//! What all workers of a run share: the keys, what is known of them, the clients, and where things are written down.

use std::{cell::RefCell, rc::Rc, sync::Arc};

use atoll_check::{Levels, Op, What};
use atoll_client::{Client, GetReply, Level, NodeId, Options, QuorumRequest, RequestError};
use atoll_ring::Quorum;
use bytes::Bytes;
use rand::{Rng as _, RngCore as _, rngs::SmallRng};
use tokio::time::Instant;

use crate::{
    History, Keys, Run, Transfers,
    load::{
        bucket::Bucket,
        contexts::KnownContexts,
        keys::Names,
        measure::Measure,
        record::{self, Record},
    },
    staleness::session::{self, Session},
};

/// What all workers of a run share. They live in one thread; no borrow is held across an await.
pub(crate) struct Load {
    pub run: Run,
    pub bucket: Bucket,
    pub keys: RefCell<Keys>,
    pub history: RefCell<History>,
    pub measure: RefCell<Measure>,
    /// Who can be asked to coordinate.
    pub members: Vec<NodeId>,
    /// Sessions share them evenly.
    clients: Vec<Arc<Client>>,
    /// By number.
    pub sessions: RefCell<Vec<Session>>,
    /// Where the time of acknowledgements and reads begins.
    pub zero: Instant,
    /// By key. Only the key's writer looks at it; unused when keys are shared.
    pub known: RefCell<Vec<KnownContexts>>,
    pub first_read: QuorumRequest,
    /// The running counts of the transfers workload.
    pub transfers: RefCell<Transfers>,
    pub noise: Noise,
    /// In the names of the keys that no other run has.
    number: u32,
    pub record: Option<Recording>,
}

/// The record of a run, and what all its operations have in common.
pub(crate) struct Recording {
    to: Rc<Record>,
    pub read: Levels,
    pub first_read: Levels,
    pub write: Levels,
    /// What the receipts of writes must show.
    quorum: Quorum,
}

impl Load {
    /// Nothing is written, nothing is known.
    pub fn new(
        run: Run,
        bucket: Bucket,
        clients: &[Arc<Client>],
        record: Option<Rc<Record>>,
        dice: &mut SmallRng,
    ) -> Load {
        let noise = Noise::new(run.value_bytes_most(), dice);
        let keys_remembered = session::keys_max(run.sessions());
        let quorum = |request: &QuorumRequest| {
            let quorum = Quorum::new(request, bucket.copies);
            quorum.expect("the run was checked")
        };
        let first_read = run.first_read(bucket.copies).expect("the run was checked");
        let record = record.map(|to| {
            let (first_read, quorum) = (quorum(&first_read), quorum(&run.quorum));
            let ((read, write), (first_read, _)) =
                (record::levels(&quorum), record::levels(&first_read));
            Recording { to, read, first_read, write, quorum }
        });
        let sessions = (0..run.sessions()).map(|_| Session::new(keys_remembered));
        Load {
            keys: RefCell::new(Keys::new(run.keys, run.sessions(), run.distribution)),
            history: RefCell::new(History::new(run.keys)),
            measure: RefCell::new(Measure::new()),
            members: clients[0].view().members().iter().map(|member| member.id).collect(),
            clients: clients.to_vec(),
            sessions: RefCell::new(sessions.collect()),
            zero: Instant::now(),
            known: RefCell::new(vec![KnownContexts::default(); run.keys as usize]),
            first_read,
            noise,
            number: rand::random(),
            transfers: RefCell::default(),
            record,
            run,
            bucket,
        }
    }

    /// What the keys are called.
    pub fn names(&self) -> Names {
        Names::new(self.number, if self.record.is_some() { 0 } else { self.run.keys })
    }

    /// Whoever speaks for this session.
    pub fn client(&self, session: u32) -> &Client {
        &self.clients[session as usize % self.clients.len()]
    }

    /// What a request is sent with.
    pub fn options(&self, quorum: &QuorumRequest) -> Options {
        Options {
            bucket: self.run.bucket.clone(),
            quorum: *quorum,
            timeout: Some(self.run.timeout),
            ..Options::default()
        }
    }

    /// What all owners of a key together know of it. Fails if one of them does not answer; of a strong key, if half of them do
    /// not.
    pub async fn get_from_all_owners(
        &self,
        key: u32,
        name: &[u8],
    ) -> Result<GetReply, RequestError> {
        let quorum = match self.bucket.is_strong {
            true => QuorumRequest::default(),
            false => QuorumRequest {
                n: self.run.quorum.n,
                r: Some(Level::All),
                sloppy: Some(false),
                ..QuorumRequest::default()
            },
        };
        self.client(key).get(name, &self.options(&quorum)).await
    }

    /// Makes room for a key that nobody has written, and gives it to its writer: who that is, and which key.
    ///
    /// Each time the keys have doubled their tables move. With a million of them that takes long enough to be seen as slip.
    pub fn new_key(&self) -> (u32, u32) {
        let mut keys = self.keys.borrow_mut();
        let key = keys.insert();
        self.history.borrow_mut().grow(keys.begun());
        self.known.borrow_mut().resize_with(keys.begun() as usize, KnownContexts::default);
        (keys.writer_of(key), key)
    }

    /// Writes down what is about to be asked; gives 0 if nobody records.
    pub fn begin(
        &self,
        session: u32,
        name: &[u8],
        what: What,
        seen: Option<Op>,
        levels: impl FnOnce(&Recording) -> Levels,
    ) -> Op {
        let begin = |record: &Recording| record.to.begin(session, name, what, seen, levels(record));
        self.record.as_ref().map_or(0, begin)
    }

    /// Writes down what was heard.
    pub fn recorded(&self, write: impl FnOnce(&Record, &Quorum)) {
        if let Some(record) = &self.record {
            write(&record.to, &record.quorum);
        }
    }
}

/// Where values are cut from: incompressible bytes, drawn once.
pub struct Noise(Bytes);

impl Noise {
    /// For values of up to so many bytes.
    pub fn new(value_bytes_max: usize, dice: &mut SmallRng) -> Noise {
        let mut noise = vec![0; value_bytes_max + NOISE_BYTES];
        dice.fill_bytes(&mut noise);
        Noise(noise.into())
    }

    /// A value of so many bytes, without a copy.
    pub fn value(&self, bytes: usize, dice: &mut SmallRng) -> Bytes {
        let from = dice.random_range(0..=NOISE_BYTES);
        self.0.slice(from..from + bytes)
    }
}

/// Values begin anywhere in so much noise, so that few share enough bytes for a compressor to find.
const NOISE_BYTES: usize = 4 << 20;
