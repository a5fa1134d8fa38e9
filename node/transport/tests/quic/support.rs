//! Test support: certificates, a stub node and request helpers.

use std::{
    future::Future,
    net::SocketAddr,
    path::PathBuf,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use atoll_ring::{ClusterId, Epoch, NodeId, Quorum, QuorumRequest};
use atoll_transport::{
    Authority, CallError, Caller, CertificateHolder, ExpectedPeer, Handler, HandlerReply, Identity,
    Link, Quic,
};
use atoll_wire::{
    AccessControl, AckLevel, BackupPage, BackupRequest, BucketChange, BucketChangeReply, BucketId,
    BucketsQuery, BucketsReply, Channel, CompareReply, CompareRequest, CompareRootsRequest,
    CopyRequest, CopyRows, CoverageReply, CoverageRequest, DumpReply, DumpRequest, EntriesReply,
    EntriesRequest, Envelope, ExplainReply, ExplainRequest, FaultList, FaultsReport, FaultsRequest,
    FetchReply, FetchRequest, Frame, GcRequest, GcStep, GetRequest, Hello, HopLatencyQuery,
    HopLatencyReport, InternodeBatch, ListReply, ListRequest, ManyReply, ManyRequest, MessageKind,
    MovesQuery, MovesReport, NodeStatus, PROTOCOL, Ping, Pong, ProposeReply, ProposeRequest,
    RaftReply, RaftRequest, ReadRepairMode, ReadResponse, RecallReply, RecallRequest, Receipt,
    RecoveryStatus, RegistryChange, RepairQuery, RepairReport, RepairRun, RepairStarted,
    ReplicateReply, ReplicateRequest, Reply, Request, ResidualQuery, Role, RootsDigest, ScanReply,
    ScanRequest, StatusQuery, TransactRequest, ViewQuery, ViewReply, WriteRequest, WriteResponse,
    bucket::{BucketSpec, Properties},
    range::{RangeReply, RangeScanReply},
};
use bytes::Bytes;
use tempfile::TempDir;
use tokio::sync::{Semaphore, watch};

pub const CLUSTER: ClusterId = ClusterId([7; 16]);
pub const DAY: Duration = Duration::from_secs(86_400);

/// An authority and its issued certificates in a temporary directory.
pub struct TestPki {
    dir: TempDir,
    pub authority: Authority,
}

impl TestPki {
    pub fn new() -> TestPki {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create("test").unwrap();
        authority.write_certificate(&dir.path().join("ca.pem")).unwrap();
        // This also enables the register.
        authority.write_key(&dir.path().join("ca.key")).unwrap();
        TestPki { dir, authority }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a node's identity, issuing it on first use.
    pub fn node(&self, id: u32) -> Identity {
        if !self.path(&format!("n{id}.pem")).exists() {
            self.issue_node(id, DAY);
        }
        self.load(&format!("n{id}"))
    }

    pub fn issue_node(&self, id: u32, validity: Duration) {
        let (certificate, key) = self.pair(&format!("n{id}"));
        self.authority.issue_node(NodeId(id), validity, &certificate, &key).unwrap();
    }

    /// Issues a user identity with these roles.
    pub fn user(&self, roles: &[Role]) -> Identity {
        self.user_for(roles, DAY)
    }

    pub fn user_for(&self, roles: &[Role], validity: Duration) -> Identity {
        let (certificate, key) = self.pair("user");
        self.authority.issue_user_named("user", roles, validity, &certificate, &key).unwrap();
        self.load("user")
    }

    /// Issues an identity with a different name than [`user`](TestPki::user).
    pub fn other_user(&self, roles: &[Role]) -> Identity {
        let (certificate, key) = self.pair("visitor");
        self.authority.issue_user_named("visitor", roles, DAY, &certificate, &key).unwrap();
        self.load("visitor")
    }

    pub fn load(&self, name: &str) -> Identity {
        let (certificate, key) = self.pair(name);
        Identity::load(&self.path("ca.pem"), &certificate, &key).unwrap()
    }

    /// Renews the named certificate and returns its new expiry time.
    pub fn renew(&self, name: &str, validity: Duration, new_key: bool) -> SystemTime {
        let (certificate, key) = self.pair(name);
        self.authority.renew(&certificate, new_key.then_some(&*key), validity).unwrap()
    }

    fn pair(&self, name: &str) -> (PathBuf, PathBuf) {
        (self.path(&format!("{name}.pem")), self.path(&format!("{name}.key")))
    }
}

/// A stub node that answers every request, records its callers, and can block requests.
pub struct StubNode {
    id: NodeId,
    requests: Mutex<Vec<(Role, MessageKind, Caller)>>,
    /// Requests for [`BLOCKING_KEY`] wait here for a permit.
    pub gate: Semaphore,
    /// The threads that have handled a request.
    pub threads: Mutex<std::collections::BTreeSet<usize>>,
    in_flight: AtomicUsize,
    peak_in_flight: AtomicUsize,
    /// The access control state.
    pub access: watch::Sender<Arc<AccessControl>>,
    /// The name and reason of each rejection.
    pub rejections: Mutex<Vec<(String, String)>>,
    pub drain: Arc<atoll_transport::Drain>,
    /// The nodes to which it relays.
    pub members: Mutex<std::collections::BTreeMap<NodeId, SocketAddr>>,
}

/// Requests for this key block until the test releases them.
pub const BLOCKING_KEY: &str = "gate";

impl StubNode {
    pub fn new(id: u32) -> Arc<StubNode> {
        Arc::new(StubNode {
            id: NodeId(id),
            requests: Mutex::default(),
            gate: Semaphore::new(0),
            threads: Mutex::default(),
            in_flight: AtomicUsize::new(0),
            peak_in_flight: AtomicUsize::new(0),
            access: watch::channel(Arc::default()).0,
            rejections: Mutex::default(),
            drain: Arc::default(),
            members: Mutex::default(),
        })
    }

    /// Returns the role, kind and caller of each request received so far.
    pub fn requests(&self) -> Vec<(Role, MessageKind, Caller)> {
        self.requests.lock().unwrap().clone()
    }

    /// Returns the number of blocked requests.
    pub fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::SeqCst)
    }

    /// Returns the peak number of blocked requests.
    pub fn peak_in_flight(&self) -> usize {
        self.peak_in_flight.load(Ordering::SeqCst)
    }

    fn reply(&self, request: Request) -> Reply {
        match request {
            Request::Hello(_) => panic!("the transport answers a hello"),
            Request::Ping(_) => Reply::Pong(Pong {
                is_upgrading_indexes: false,
                node: self.id.0,
                start_id: 0,
                fence: 0,
                min_round: 0,
                roots: RootsDigest::default(),
                wall_ms: 0,
                buckets: 0,
                news: atoll_wire::LivenessNews::default(),
                time_ms: None,
                protocol: atoll_wire::PROTOCOL,
            }),
            Request::View(_) => Reply::View(ViewReply { view: Bytes::from_static(b"a view") }),
            Request::Status(_) => Reply::Status(Box::default()),
            Request::Write(write) => Reply::Written(write_response(&write.operation)),
            Request::Get(get) => Reply::Found(ReadResponse {
                context: Bytes::new(),
                receipt: receipt(),
                expires_ms: None,
                reading: pattern(length_in(&get.key)),
            }),
            Request::Restore(body) | Request::Resend(body) => {
                Reply::Written(write_response(&body.operation))
            }
            Request::StrongWrite(body) => Reply::Written(write_response(&body.write.operation)),
            Request::Many(_) | Request::Transact(_) => Reply::Many(ManyReply::default()),
            Request::List(_) => Reply::Listed(ListReply {
                page: Bytes::new(),
                scanned: 0,
                partitions: (0, 0),
                receipt: receipt(),
                keys: Bytes::new(),
            }),
            Request::IndexScan(_) => Reply::IndexScanned(Default::default()),
            Request::Range(_) | Request::Find(_) => Reply::Range(RangeReply {
                left_out: None,
                next: Bytes::new(),
                count: 0,
                scanned: 0,
                receipt: receipt(),
                rows: Bytes::new(),
            }),
            Request::RangeScan(_) => Reply::RangeScanned(RangeScanReply {
                end: None,
                hash_matches: false,
                recovery_status: RecoveryStatus::Verified,
                watermark: Default::default(),
                fence: 0,
                rows: Bytes::new(),
            }),
            Request::Explain(_) => Reply::Explained(Box::new(ExplainReply {
                node: self.id.0,
                token: 0,
                partition: 0,
                changed_in: 1,
                quorum: Quorum::new(&QuorumRequest::default(), 3).unwrap(),
                max_staleness_ms: None,
                datacenters: Default::default(),
                repair: Default::default(),
                bucket_n: 3,
                owners: Vec::new(),
                joining: None,
                fallbacks: Vec::new(),
                replicas: Vec::new(),
            })),
            Request::Batch(_) => Reply::Batched(InternodeBatch::default()),
            Request::Frames(_) => Reply::Frames(Default::default()),
            Request::Scan(_) => Reply::Scanned(ScanReply {
                last: Bytes::new(),
                examined: 0,
                recovery_status: RecoveryStatus::Verified,
                following: Vec::new(),
                rows: Bytes::new(),
            }),
            Request::Replicate(_) => Reply::Replicated(ReplicateReply {
                fence: 0,
                durable: true,
                trace: None,
                may_be_outdated: false,
                promised: None,
            }),
            Request::Fetch(fetch) => Reply::Fetched(FetchReply {
                copied: false,
                fence: 0,
                exists: true,
                recovery_status: RecoveryStatus::Verified,
                trace: None,
                omitted_bytes: 0,
                digest_matches: false,
                promised: None,
                watermark: Default::default(),
                state: pattern(length_in(&fetch.key)),
            }),
            Request::RepairStatus(_) => Reply::RepairStatus(RepairReport::new(&[])),
            Request::RepairRun(_) => Reply::RepairRun(RepairStarted { partitions: 0 }),
            Request::Backup(_) => Reply::BackedUp(BackupPage::default()),
            Request::Faults(_) => {
                Reply::Faults(Box::new(FaultsReport { list: FaultList::default(), wall_ms: 0 }))
            }
            Request::Dump(_) => Reply::Dumped(DumpReply::new(&[], false)),
            Request::Recall(_) => Reply::Recalled(RecallReply {
                is_duplicate: false,
                start: atoll_wire::NodeStart::default(),
                round: 0,
            }),
            Request::CompareRoots(compare) => {
                Reply::Differing(CompareReply { which: compare.roots })
            }
            Request::Compare(compare) => Reply::Differing(CompareReply { which: compare.hashes }),
            Request::Entries(entries) => {
                Reply::Unmatched(EntriesReply { entries: entries.fingerprints })
            }
            Request::Propose(_) => Reply::Proposed(ProposeReply { epoch: 6 }),
            Request::Moves(_) => Reply::Moves(MovesReport::default()),
            Request::HopLatencies(_) => Reply::HopLatencies(HopLatencyReport::default()),
            Request::Traffic(_) => Reply::Traffic(Box::default()),
            Request::Probe(_) => Reply::Probed(atoll_wire::hop_latencies::LatencyProbeReply {}),
            Request::CheckReads(_) => Reply::CheckedReads(Default::default()),
            Request::Gateways(_) => Reply::Gateways(Default::default()),
            Request::Activity(_) => Reply::Activity(Default::default()),
            Request::History(_) => Reply::History(Default::default()),
            Request::BucketChange(_) => Reply::BucketChanged(BucketChangeReply {
                bucket: BucketId([0; 16]),
                changed: true,
                acknowledged: vec![1],
                missing: Vec::new(),
            }),
            Request::Buckets(_) => Reply::Buckets(BucketsReply {
                digest: 0,
                time_ms: None,
                builds: Vec::new(),
                hides_default: false,
                registry: Bytes::new(),
            }),
            Request::Raft(raft) => Reply::Raft(RaftReply { message: raft.message }),
            Request::Copy(_) => Reply::Copied(DumpReply::new(&[], false)),
            Request::Feed(_) => Reply::Feed(Default::default()),
            Request::FeedScan(_) => Reply::FeedScanned(Default::default()),
            Request::FeedNotify(_) => Reply::FeedNotified(Default::default()),
            Request::Markers(_) => Reply::Markers(Default::default()),
            Request::Changes(_) => Reply::Changes(Default::default()),
            Request::Proof(_) => Reply::Proof(Default::default()),
            Request::Collect(_) => Reply::Collected(Default::default()),
            Request::Residual(_) => Reply::Residual(Default::default()),
            Request::Relay(_) => {
                Reply::Relayed(atoll_wire::RelayReply { votes: Vec::new(), stores_hints: false })
            }
            Request::Covered(body) => Reply::Covering(CoverageReply { flags: body.rows }),
            other => empty_frame(other.kind(), 1).reply().expect("all fields are zero").1,
        }
    }
}

impl Handler for StubNode {
    fn node(&self) -> NodeId {
        self.id
    }

    fn cluster(&self) -> ClusterId {
        CLUSTER
    }

    fn epoch(&self) -> Epoch {
        Epoch(5)
    }

    fn access(&self) -> watch::Receiver<Arc<AccessControl>> {
        self.access.subscribe()
    }

    fn drain(&self) -> Arc<atoll_transport::Drain> {
        self.drain.clone()
    }

    fn member_address(&self, node: NodeId) -> Option<atoll_ring::Address> {
        self.members.lock().unwrap().get(&node).map(|address| (*address).into())
    }

    fn on_rejected(&self, holder: &CertificateHolder, _: SocketAddr, reason: &str) {
        self.rejections.lock().unwrap().push((holder.name.clone(), reason.into()));
    }

    fn accepts_direct_read(&self, _: &Envelope, _: &atoll_wire::GetRequest) -> bool {
        true
    }

    /// Answers gets asynchronously, and other unblocked requests immediately.
    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        self.requests.lock().unwrap().push((envelope.role, request.kind(), caller));
        self.threads.lock().unwrap().insert(atoll_transport::threads::index());
        let waits = match &request {
            Request::Write(write) => write.key == BLOCKING_KEY,
            Request::Fetch(fetch) => fetch.key == BLOCKING_KEY,
            Request::Get(_) => {
                return HandlerReply::Deferred(Box::pin(async move { self.reply(request) }));
            }
            _ => false,
        };
        if !waits {
            return HandlerReply::Ready(self.reply(request));
        }
        let in_flight = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
        self.peak_in_flight.fetch_max(in_flight, Ordering::SeqCst);
        HandlerReply::Deferred(Box::pin(async move {
            self.gate.acquire().await.unwrap().forget();
            self.in_flight.fetch_sub(1, Ordering::SeqCst);
            self.reply(request)
        }))
    }
}

/// Returns a byte pattern in which misplaced chunks are detectable.
pub fn pattern(length: usize) -> Bytes {
    let block: Vec<u8> = (0..251).collect();
    Bytes::from(block.repeat(length / 251 + 1)).slice(..length)
}

fn length_in(key: &[u8]) -> usize {
    std::str::from_utf8(key).ok().and_then(|key| key.parse().ok()).unwrap_or(0)
}

/// Returns a write reply that contains the hash of the received value.
fn write_response(value: &[u8]) -> WriteResponse {
    let context = Bytes::copy_from_slice(blake3::hash(value).as_bytes());
    WriteResponse {
        context,
        session: Bytes::new(),
        dot: (1, 0, 1),
        receipt: receipt(),
        returned: Default::default(),
    }
}

fn receipt() -> Receipt {
    Receipt {
        downgraded: false,
        epoch: Epoch(5),
        coordinator: 1,
        n: 1,
        needed: 1,
        owners_needed: 0,
        durable_needed: 1,
        replicas: Vec::new(),
        hinted: Vec::new(),
        unhinted: Vec::new(),
        repaired: Vec::new(),
        consensus: None,
        trace: None,
        staleness: None,
        datacenters: None,
    }
}

/// A listening stub node.
pub struct TestServer {
    pub stub: Arc<StubNode>,
    pub quic: Quic,
    pub address: SocketAddr,
}

/// Starts a stub node with its own certificate, in the test's runtime.
pub fn serve(pki: &TestPki, id: u32) -> TestServer {
    serve_as(&pki.node(id), id)
}

/// Starts a stub node that presents an arbitrary certificate.
pub fn serve_as(identity: &Identity, id: u32) -> TestServer {
    serve_on(Quic::bind(loopback(), identity).unwrap(), id)
}

/// Starts a stub node on an existing endpoint.
pub fn serve_on(quic: Quic, id: u32) -> TestServer {
    let (stub, address) = (StubNode::new(id), quic.address().unwrap());
    let (accepting, handler) = (quic.clone(), stub.clone());
    tokio::spawn(async move { accepting.serve(handler).await });
    TestServer { stub, quic, address }
}

/// Returns a loopback address with an ephemeral port.
pub fn loopback() -> SocketAddr {
    "127.0.0.1:0".parse().unwrap()
}

/// Connects to the server as node 9.
pub async fn link(pki: &TestPki, server: &TestServer) -> Link {
    let quic = Quic::bind(loopback(), &pki.node(9)).unwrap();
    quic.dial(server.address, ExpectedPeer::AnyNode, Role::Node, Some(NodeId(9))).await.unwrap()
}

pub fn envelope(role: Role) -> Envelope {
    let bucket = BucketId::default_bucket(3);
    Envelope {
        epoch: Epoch(4),
        remaining_ms: 60_000,
        operation: 1,
        bucket,
        trace: false,
        role,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    }
}

pub fn ping() -> Request {
    Request::Ping(Ping {
        node: 9,
        start: atoll_wire::NodeStart::default(),
        roots: RootsDigest::default(),
        buckets: 0,
        needs_gc: false,
        news: atoll_wire::LivenessNews::default(),
    })
}

/// Returns a write with these bytes as its operation.
pub fn put(key: &'static str, operation: Bytes) -> Request {
    let write = WriteRequest::put(key.into(), QuorumRequest::default(), Bytes::new());
    Request::Write(WriteRequest { operation, ..write })
}

fn plain_write() -> WriteRequest {
    WriteRequest::put("key".into(), QuorumRequest::default(), Bytes::new())
}

/// Returns a get for a value of this length.
pub fn get(length: usize) -> Request {
    let quorum = QuorumRequest::default();
    Request::Get(GetRequest {
        key: length.to_string().into(),
        session: None,
        quorum,
        repair: ReadRepairMode::Async,
        newer_than: None,
        max_staleness_ms: None,
        downgrade_after_ms: None,
    })
}

pub fn fetch(key: impl Into<Bytes>) -> Request {
    Request::Fetch(FetchRequest {
        key: key.into(),
        durable: false,
        hints: false,
        bytes_max: 0,
        known_digest: None,
        ballot: None,
    })
}

/// Returns a small request of this kind.
pub fn sample_request(kind: MessageKind) -> Request {
    match kind {
        MessageKind::Hello => Request::Hello(Hello {
            channel: Channel::Request,
            node: None,
            cluster: None,
            protocol: PROTOCOL,
            address: None,
            trusted: Vec::new(),
            is_pooled: false,
        }),
        MessageKind::Ping => ping(),
        MessageKind::View => Request::View(ViewQuery { known_epoch: 0 }),
        MessageKind::Status => Request::Status(StatusQuery {}),
        MessageKind::Write => put("key", Bytes::from_static(b"value")),
        MessageKind::Get => get(3),
        MessageKind::Resend => Request::Resend(plain_write()),
        MessageKind::Restore => Request::Restore(plain_write()),
        MessageKind::StrongWrite => Request::StrongWrite(plain_write().into()),
        MessageKind::Transact => Request::Transact(TransactRequest::new(Bytes::new(), false, &[])),
        MessageKind::Many => Request::Many(ManyRequest::new(&[])),
        MessageKind::Explain => {
            let (key, quorum) = (Bytes::from_static(b"key"), QuorumRequest::default());
            Request::Explain(ExplainRequest { key, quorum, max_staleness_ms: None })
        }
        MessageKind::Range => Request::Range(Default::default()),
        MessageKind::Find => Request::Find(Default::default()),
        MessageKind::IndexScan => Request::IndexScan(Default::default()),
        MessageKind::RangeScan => Request::RangeScan(Default::default()),
        MessageKind::List => {
            let (prefix, page, quorum) = (Bytes::new(), Bytes::new(), QuorumRequest::default());
            Request::List(ListRequest {
                prefix,
                page,
                limit: 1,
                quorum,
                rows: false,
                max_staleness_ms: None,
            })
        }
        MessageKind::Scan => Request::Scan(ScanRequest {
            partition: 0,
            after: Bytes::new(),
            limit: 1,
            prefix: Bytes::new(),
            by_token: false,
            following: 0,
        }),
        MessageKind::Batch => Request::Batch(InternodeBatch::default()),
        MessageKind::Frames => Request::Frames(Default::default()),
        MessageKind::Replicate => replicate(Bytes::from_static(b"state")),
        MessageKind::Fetch => fetch("3"),
        MessageKind::RepairStatus => Request::RepairStatus(RepairQuery {}),
        MessageKind::RepairRun => {
            Request::RepairRun(RepairRun { partition: None, accept_loss: false })
        }
        MessageKind::Backup => {
            Request::Backup(BackupRequest { backup: 1, step: atoll_wire::BackupStep::Prepare })
        }
        MessageKind::Faults => Request::Faults(FaultsRequest { list: None }),
        MessageKind::Dump => {
            Request::Dump(DumpRequest { partition: 0, hints: false, after: Bytes::new() })
        }
        MessageKind::Recall => {
            Request::Recall(RecallRequest { node: 9, start: atoll_wire::NodeStart::default() })
        }
        MessageKind::CompareRoots => {
            Request::CompareRoots(CompareRootsRequest { roots: Bytes::from_static(b"roots") })
        }
        MessageKind::Compare => {
            let hashes = Bytes::from_static(b"hashes");
            Request::Compare(CompareRequest { partition: 0, n: 3, level: 0, hashes })
        }
        MessageKind::Entries => {
            let fingerprints = Bytes::from_static(b"fingerprints");
            Request::Entries(EntriesRequest { partition: 0, n: 3, level: 0, fingerprints })
        }
        MessageKind::Propose => {
            Request::Propose(ProposeRequest { command: Bytes::from_static(b"command") })
        }
        MessageKind::Moves => Request::Moves(MovesQuery {}),
        MessageKind::HopLatencies => Request::HopLatencies(HopLatencyQuery::default()),
        MessageKind::Traffic => Request::Traffic(atoll_wire::traffic::TrafficQuery {}),
        MessageKind::Probe => {
            Request::Probe(atoll_wire::hop_latencies::LatencyProbe { commit: None })
        }
        MessageKind::CheckReads => Request::CheckReads(Default::default()),
        MessageKind::Gateways => Request::Gateways(Default::default()),
        MessageKind::Activity => Request::Activity(Default::default()),
        MessageKind::History => Request::History(Default::default()),
        MessageKind::BucketChange => {
            let creation = BucketSpec {
                name: "b".into(),
                kind: atoll_wire::bucket::Kind::Register,
                n: None,
                datacenters: Vec::new(),
                layout: Default::default(),
                properties: Properties::default(),
            };
            let change = RegistryChange::Create(creation);
            Request::BucketChange(BucketChange { change, requested_ms: 0, registry: Bytes::new() })
        }
        MessageKind::Buckets => Request::Buckets(BucketsQuery::default()),
        MessageKind::Raft => Request::Raft(RaftRequest { message: Bytes::from_static(b"message") }),
        MessageKind::Copy => {
            let (rows, bytes_max, after) = (CopyRows::AllRecords, 1 << 20, Bytes::new());
            Request::Copy(CopyRequest { partition: 0, session: 5, rows, bytes_max, after })
        }
        MessageKind::Collect => Request::Collect(GcRequest {
            step: GcStep::Watermarks,
            round: 0,
            partitions: (0, 0),
            absent: Vec::new(),
            blockers: Vec::new(),
            watermarks: Bytes::new(),
        }),
        MessageKind::Feed => Request::Feed(Default::default()),
        MessageKind::FeedScan => Request::FeedScan(Default::default()),
        MessageKind::FeedNotify => Request::FeedNotify(Default::default()),
        MessageKind::Markers => Request::Markers(Default::default()),
        MessageKind::Changes => Request::Changes(Default::default()),
        MessageKind::Proof => Request::Proof(Default::default()),
        MessageKind::Residual => Request::Residual(ResidualQuery { key: Bytes::new() }),
        MessageKind::Relay => Request::Relay(atoll_wire::RelayRequest {
            forward_to: Vec::new(),
            wait_for: 1,
            wait_ms: 0,
            write: ReplicateRequest::durable("key".into(), "state".into()),
        }),
        MessageKind::Covered => Request::Covered(CoverageRequest::new(0, [(&b"row"[..], [7; 16])])),
        _ => empty_frame(kind, 0).request().expect("all fields are zero").1,
    }
}

/// Returns a frame without fields, all of which are then decoded as zero.
fn empty_frame(kind: MessageKind, flags: u16) -> Frame {
    let bytes = crate::raw::frame(kind.number(), flags, &[0; 4], &[]);
    Frame::parse(&bytes.into()).expect("a valid frame")
}

pub fn replicate(state: Bytes) -> Request {
    let key = Bytes::from_static(b"key");
    let (ack, hint_for) = (AckLevel::Durable, None);
    Request::Replicate(ReplicateRequest {
        key,
        ack,
        hint_for,
        event: None,
        watermark: Default::default(),
        state,
    })
}

/// Sends a request as a node and returns the reply without the epoch.
pub async fn send(link: &Link, channel: Channel, request: &Request) -> Result<Reply, CallError> {
    with_timeout(link.call(channel, &envelope(Role::Node), request)).await.map(|(epoch, reply)| {
        assert_eq!(epoch, Epoch(5), "the responder's epoch");
        reply
    })
}

/// Asserts that the link answers a ping.
pub async fn assert_responsive(link: &Link) {
    let reply = send(link, Channel::Control, &ping()).await;
    assert!(matches!(reply, Ok(Reply::Pong(_))), "{reply:?}");
}

/// Returns the stub's reply to a status query.
pub fn status() -> Reply {
    Reply::Status(Box::<NodeStatus>::default())
}

/// Waits until the condition holds.
pub async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let watch = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(WATCHDOG, watch)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting until {description}"))
}

/// Awaits a future, and panics if it exceeds the watchdog timeout.
pub async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(WATCHDOG, future).await.expect("the test timed out")
}

const WATCHDOG: Duration = Duration::from_secs(60);
