//! Golden encodings of every message, which other versions and implementations rely on.
//!
//! `tests/golden` holds one file for the request and one for the reply of each kind, plus failures.
//! A mismatch means that two builds may be incompatible, unless fields were only appended to a part
//! (see CONTRIBUTING.md). For a **new** message, generate its file once and commit it:
//!
//! ```text
//! ATOLL_BLESS=1 cargo test -p atoll-wire --test integration golden::
//! ```
//!
//! Every field has a distinct value, so that swapped fields are detected.

use std::{collections::BTreeSet, fs, path::PathBuf, sync::Once};

use atoll_antientropy::{Actor, Digest, DotEvent, GcWatermark};
use atoll_paxos::{Ballot, ChangeCondition, TransactionPhase};
use atoll_ring::{ConsistencyLevel, Epoch, NodeId, Quorum, QuorumRequest};
use atoll_wire::{
    AckLevel, BackupPage, BackupRequest, BackupStatus, BackupStep, BatchReply, BucketChange,
    BucketChangeReply, BucketId, BucketsQuery, BucketsReply, Channel, CompareReply, CompareRequest,
    CompareRootsRequest, ConsensusResult, CopyRequest, CopyRows, CoverageReply, CoverageRequest,
    DumpReply, DumpRequest, DumpedRow, EntriesReply, EntriesRequest, Envelope, ErrorCode,
    ExplainReply, ExplainRequest, Failure, FaultList, FaultsReport, FaultsRequest, FetchReply,
    FetchRequest, Frame, GcReply, GcRequest, GcStep, GetRequest, Hello, HelloReply,
    HopLatencyQuery, HopLatencyReport, InternodeBatch, KeyRequest, LatencySummary, ListReply,
    ListRequest, ManyItem, ManyReply, ManyRequest, MessageKind, MoveReport, MovesQuery,
    MovesReport, NodeHopLatencies, NodeStatus, PartitionRepair, PeerStatus, Ping, Pong,
    ProposeReply, ProposeRequest, RaftReply, RaftRequest, ReadRepairMode, ReadResponse,
    RecallReply, RecallRequest, Receipt, RecoveryStatus, RegistryChange, RelayedVote, RepairQuery,
    RepairReport, RepairRun, RepairStarted, ReplicaHealth, ReplicaInfo, ReplicaOutcome,
    ReplicaReport, ReplicateReply, ReplicateRequest, Reply, Request, ResidualQuery, ResidualReport,
    ReturnedValue, Role, RootsDigest, RowKind, ScanReply, ScanRequest, ScannedRow, Shard,
    SparseHistogram, StatusQuery, StrongWrite, Trace, TraceEvent, TraceStep, TransactRequest,
    TransactionPart, ViewQuery, ViewReply, WriteEffect, WriteRequest, WriteResponse,
    bucket::{BucketSpec, Properties},
    changes::{ChangesReply, ChangesRequest, KeyChange, ProofReply, ProofRequest, encode_changes},
    faults::{ClockFault, DiskFault, FaultWindow, LinkFault, Probability},
    feed::{
        FeedEntry, FeedFilter, FeedNotified, FeedPosition, FeedReply, FeedRequest, FeedRow,
        FeedScan, FeedScanReply, FeedStamp, MarkerScan, MarkerScanReply,
    },
    frame::{encode_reply, encode_request},
    gc::encode_watermarks,
    histogram::HISTOGRAM_BUCKETS,
    history::{HistoryEvent, HistoryEventKind, HistoryQuery, HistoryReport, HistorySample},
    keys::{RepairScan, RepairScanReply},
    membership::InquiryMessage,
    messages::{DuplicateQuery, DuplicateReply},
    range::{
        Interval, Intervals, OwnerRow, RangeContent, RangeReply, RangeRequest, RangeRow, RangeScan,
        RangeScanReply,
    },
    row_key,
};
use bytes::Bytes;

/// Messages with this or a higher number are never released, so their encoding is not recorded.
pub const FIRST_EXPERIMENT: u8 = 240;

const FEED_POSITION: FeedPosition =
    FeedPosition { index: 523, stamp: FeedStamp { generation: 524, micros: 525 } };

/// A message and its request ID.
#[derive(Debug, PartialEq)]
enum GoldenMessage {
    Request(u64, Envelope, Request),
    Reply(u64, MessageKind, Epoch, Reply),
}

/// Checks both encoding and decoding.
#[test]
fn every_message_matches_its_golden_file() {
    bless_if_requested();
    for (name, message) in messages() {
        let path = golden_dir().join(&name);
        let bytes = encode(&message);
        let golden = Bytes::from(fs::read(&path).unwrap_or_else(|error| {
            panic!(
                "{}: {error}; generate the file for a new message with ATOLL_BLESS=1",
                path.display()
            )
        }));
        assert_eq!(
            bytes, golden,
            "{name}: the encoding changed and is incompatible with older builds"
        );
        assert_eq!(decode(&golden), message, "{name}");
    }
}

/// Also checks that every file has a message.
#[test]
fn every_kind_has_golden_files() {
    bless_if_requested();
    let named: BTreeSet<String> = messages().into_iter().map(|(name, _)| name).collect();
    for kind in MessageKind::ALL.into_iter().filter(|kind| kind.number() < FIRST_EXPERIMENT) {
        let stem = format!("{kind:?}").to_lowercase();
        for direction in ["request", "reply"] {
            let name = format!("{stem}.{direction}.bin");
            assert!(named.contains(&name), "{name} is missing: add its message to this test");
        }
    }
    let on_disk: BTreeSet<String> = fs::read_dir(golden_dir())
        .expect("the directory exists")
        .map(|file| file.expect("readable").file_name().into_string().expect("plain names"))
        .collect();
    assert_eq!(on_disk, named);
}

/// Enum variants are encoded by index, so inserting one would renumber those after it.
#[test]
fn enum_variant_indexes_are_stable() {
    fn check<T: serde::Serialize>(variants: &[T]) {
        for (number, variant) in (0u8..).zip(variants) {
            assert_eq!(postcard::to_stdvec(variant).expect("in memory")[0], number);
        }
    }
    check(&Role::ALL);
    check(&Channel::ALL);
    check(&[AckLevel::Written, AckLevel::Durable]);
    check(&[WriteEffect::NotApplied, WriteEffect::Applied(2), WriteEffect::Unknown]);
    check(&[ConsistencyLevel::Count(2), ConsistencyLevel::Quorum, ConsistencyLevel::All]);
    check(&OUTCOMES);
    check(&ReadRepairMode::ALL);
    check(&atoll_wire::faults::MoveStep::ALL);
}

/// Regenerates the files, once per process, if `ATOLL_BLESS=1`.
fn bless_if_requested() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        if std::env::var_os("ATOLL_BLESS").is_some_and(|bless| bless == "1") {
            for (name, message) in messages() {
                fs::write(golden_dir().join(name), encode(&message))
                    .expect("the directory is writable");
            }
        }
    });
}

fn golden_dir() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden")
}

fn encode(message: &GoldenMessage) -> Bytes {
    let parts = match message {
        GoldenMessage::Request(id, envelope, request) => encode_request(*id, envelope, request),
        GoldenMessage::Reply(id, kind, epoch, reply) => encode_reply(*kind, *id, *epoch, reply),
    };
    Bytes::from(parts.expect("small").concat())
}

fn decode(bytes: &Bytes) -> GoldenMessage {
    let frame = Frame::parse(bytes).expect("a frame");
    if frame.reply {
        let (epoch, reply) = frame.reply().expect("a reply");
        GoldenMessage::Reply(frame.id, frame.kind, epoch, reply)
    } else {
        let (envelope, request) = frame.request().expect("a request");
        GoldenMessage::Request(frame.id, envelope, request)
    }
}

fn messages() -> Vec<(String, GoldenMessage)> {
    let mut all = Vec::new();
    for (id, request) in (1..).zip(requests()) {
        let name = format!("{:?}.request.bin", request.kind()).to_lowercase();
        all.push((name, GoldenMessage::Request(id, envelope(), request)));
    }
    for (id, (kind, reply)) in (0x0102_0304_0506_0708..).zip(replies()) {
        let name = format!("{kind:?}.reply.bin").to_lowercase();
        all.push((name, GoldenMessage::Reply(id, kind, Epoch(300), reply)));
    }
    for (name, failure) in failures() {
        let reply = Reply::Failed(Box::new(failure));
        all.push((
            format!("failure.{name}.bin"),
            GoldenMessage::Reply(9, MessageKind::Write, Epoch(301), reply),
        ));
    }
    all
}

fn envelope() -> Envelope {
    Envelope {
        epoch: Epoch(299),
        remaining_ms: 1500,
        operation: 0x0011_2233_4455_6677_8899_aabb_ccdd_eeff,
        bucket: BucketId(*b"sixteen of these"),
        trace: true,
        role: Role::Operator,
        may_release: false,
    }
}

fn faults() -> FaultList {
    let probability = |millionths| Probability::from_millionths(millionths);
    let when =
        |from_ms| Some(FaultWindow { from_ms, until_ms: Some(from_ms + 7), every_ms: Some(9) });
    FaultList {
        seed: 77,
        free_bytes: Some(1_000_001),
        free_bytes_when: when(1_790_000_000_000),
        hold: atoll_wire::faults::MoveStep::ALL.to_vec(),
        links: vec![
            LinkFault { cut: true, ..LinkFault::new(NodeId(4), "partition") },
            LinkFault {
                drop: probability(50_000),
                delay_ms: Some(40),
                jitter_ms: Some(10),
                duplicate: probability(20_000),
                reorder: probability(1_000_000),
                bandwidth_bits: Some(1_000_000),
                when: when(1_790_000_000_100),
                ..LinkFault::new(NodeId(5), "slow")
            },
        ],
        disk: Some(DiskFault { slow_ms: 20, when: when(1_790_000_000_200) }),
        clock: Some(ClockFault { ahead_ms: -3_600_000, when: when(1_790_000_000_300) }),
    }
}

fn requests() -> Vec<Request> {
    let quorum = QuorumRequest {
        n: Some(5),
        r: Some(ConsistencyLevel::Quorum),
        w: Some(ConsistencyLevel::Count(4)),
        pr: Some(ConsistencyLevel::Count(1)),
        pw: Some(ConsistencyLevel::Count(3)),
        dw: Some(ConsistencyLevel::All),
        sloppy: Some(true),
        datacenter: None,
    };
    let key = Bytes::from_static(b"the key");
    let context = Bytes::from_static(b"what was seen");
    let session = Some(Bytes::from_static(b"what the session has seen"));
    let get = GetRequest {
        key: key.clone(),
        session,
        quorum: QuorumRequest { r: None, ..quorum },
        repair: ReadRepairMode::Blocking,
        newer_than: None,
        max_staleness_ms: None,
    };
    vec![
        Request::Hello(Hello {
            trusted: vec![atoll_wire::CaId([0x63; 8])],
            is_pooled: true,
            channel: Channel::Bulk,
            node: Some(7),
            cluster: Some([0xc1; 16]),
            protocol: 300,
            address: Some("db7.example.com:7400".parse().unwrap()),
        }),
        Request::Ping(Ping {
            node: 7,
            start: atoll_wire::NodeStart { number: 300, id: 200 },
            roots: RootsDigest {
                sum: 0x1112_1314_1516_1718,
                is_verified: true,
                recovering_mask: 1 << 9,
                has_remote_hints: true,
                is_repairing: false,
            },
            buckets: 0x4142_4344_4546_4748,
            needs_gc: true,
            news: atoll_wire::LivenessNews { suspected: vec![4, 300], returned: vec![5] },
        }),
        Request::View(ViewQuery { known_epoch: 302 }),
        Request::Status(StatusQuery {}),
        Request::Write(WriteRequest {
            key: key.clone(),
            context,
            session: Some(Bytes::from_static(b"what the session has seen")),
            quorum,
            ttl_ms: Some(3_600_000),
            expires_ms: Some(9_000),
            keep_ttl: true,
            hops: 1,
            user: 0x5152_5354_5556_5758,
            condition: ChangeCondition::Value([0x61; 32]),
            is_retry: true,
            returning: true,
            is_restore: false,
            operation: Bytes::from_static(b"an operation, as it is"),
        }),
        Request::List(ListRequest {
            prefix: Bytes::from_static(b"cart:"),
            page: Bytes::from_static(b"a page"),
            limit: 999,
            quorum,
            rows: true,
            max_staleness_ms: Some(998),
        }),
        Request::Range(RangeRequest {
            key: row_key::encode(b"room\x007", b""),
            page: "a page".into(),
            limit: 20,
            content: RangeContent::Count,
            by_value: true,
            snapshot: false,
            max_staleness_ms: Some(21),
            quorum,
            repair: ReadRepairMode::Blocking,
            intervals: Intervals { list: vec![Interval::prefix(b"2026")], reverse: true }.encode(),
        }),
        Request::RangeScan(RangeScan {
            key: row_key::encode(b"room:7", b""),
            limit: 400,
            by_value: false,
            with_states: true,
            durable: false,
            known_hash: Some([9; 16]),
            intervals: Intervals { list: vec![Interval::default()], reverse: false }.encode(),
        }),
        Request::Scan(ScanRequest {
            partition: 1017,
            after: Bytes::from_static(b"a row"),
            limit: 998,
            prefix: Bytes::from_static(b"user:"),
            by_token: true,
        }),
        Request::Batch(InternodeBatch { requests: Bytes::from_static(b"frames, as they are") }),
        Request::Many(ManyRequest::new(&[
            ManyItem {
                operation: 1,
                request: KeyRequest::Write(WriteRequest::put(key.clone(), quorum, "value".into())),
            },
            ManyItem { operation: 2, request: KeyRequest::Get(get.clone()) },
        ])),
        Request::Get(get),
        Request::Replicate(ReplicateRequest {
            key: key.clone(),
            ack: AckLevel::Durable,
            hint_for: Some(8),
            event: Some((3, 4, 500)),
            watermark: watermark(),
            state: Bytes::from_static(b"a state, as it is"),
        }),
        Request::Relay(atoll_wire::RelayRequest {
            forward_to: vec![NodeId(5), NodeId(600)],
            wait_for: 2,
            wait_ms: 250,
            write: ReplicateRequest::durable(key.clone(), Bytes::from_static(b"a relayed state")),
        }),
        Request::Fetch(FetchRequest {
            key: key.clone(),
            durable: true,
            hints: true,
            bytes_max: 0,
            known_digest: None,
            ballot: Some(ballot()),
        }),
        Request::RepairStatus(RepairQuery {}),
        Request::RepairRun(RepairRun { partition: Some(1023), accept_loss: true }),
        Request::Dump(DumpRequest {
            partition: 1022,
            hints: true,
            after: Bytes::from_static(b"the last row"),
        }),
        Request::Recall(RecallRequest {
            node: 9,
            start: atoll_wire::NodeStart { number: 304, id: 202 },
        }),
        Request::Moves(MovesQuery {}),
        Request::CompareRoots(CompareRootsRequest {
            roots: Bytes::from_static(b"roots, as they are"),
        }),
        Request::Compare(CompareRequest {
            partition: 1021,
            n: 3,
            level: 2,
            hashes: Bytes::from_static(b"hashes, as they are"),
        }),
        Request::Entries(EntriesRequest {
            partition: 1020,
            n: 4,
            level: 5,
            fingerprints: Bytes::from_static(b"fingerprints, as they are"),
        }),
        Request::Propose(ProposeRequest { command: Bytes::from_static(b"a command, as it is") }),
        Request::Raft(RaftRequest { message: Bytes::from_static(b"a message, as it is") }),
        Request::Copy(CopyRequest {
            partition: 1019,
            session: 305,
            rows: CopyRows::Tokens(306, 0x5152_5354_5556_5758),
            bytes_max: 65_537,
            after: Bytes::from_static(b"the last row copied"),
        }),
        Request::Covered(CoverageRequest::new(
            1018,
            [(&b"a row"[..], [0x61; 16]), (b"another", [0x62; 16])],
        )),
        Request::BucketChange(BucketChange {
            change: RegistryChange::Create(bucket_spec()),
            requested_ms: 1_766_529_901_123,
            registry: Bytes::from_static(b"a registry, as it is"),
        }),
        Request::Buckets(BucketsQuery {
            known_digest: 0x6162_6364_6566_6768,
            tokens: Some(vec![atoll_wire::TokenHash([0x74; 32])]),
        }),
        Request::Explain(ExplainRequest { key: key.clone(), quorum, max_staleness_ms: None }),
        Request::Faults(FaultsRequest { list: Some(Box::new(faults())) }),
        Request::HopLatencies(HopLatencyQuery {}),
        Request::History(HistoryQuery {
            resolution: 1,
            samples_from_ms: 60_000,
            events_from_ms: 7,
        }),
        Request::Backup(BackupRequest {
            backup: 0x5152_5354_5556,
            step: BackupStep::Pause { attempt: 301, limit_ms: 125 },
        }),
        Request::Restore(WriteRequest::put(key.clone(), quorum, "state".into())),
        Request::StrongWrite(StrongWrite {
            token: 306,
            phase: TransactionPhase::Commit { others: vec![key.clone()] },
            since: 307,
            yields: true,
            write: WriteRequest::put(key.clone(), quorum, "value".into()),
        }),
        Request::Transact(TransactRequest::new(
            Bytes::from_static(b"what was heard"),
            true,
            &[TransactionPart {
                key: key.clone(),
                condition: ChangeCondition::Revision(308),
                token: 309,
                ttl_ms: None,
                operation: Bytes::from_static(b"an operation, as it is"),
            }],
        )),
        Request::Proof(ProofRequest {
            partition: 570,
            key: "a key".into(),
            is_prefix: true,
            quorum,
            bound_ms: 571,
        }),
        Request::Changes(ChangesRequest { log: Some(470), cursor: 471, is_pipelined: true }),
        Request::Collect(GcRequest {
            step: GcStep::Fence,
            round: 310,
            partitions: (1024, 2047),
            absent: vec![4],
            blockers: gc_blockers(),
            watermarks: watermarks(),
        }),
        Request::Residual(ResidualQuery { key: Bytes::from_static(b"a key") }),
        Request::Feed(FeedRequest {
            key: Some("room:7".into()),
            prefix: "2026".into(),
            part: Some((2, 8)),
            cursor: "a cursor".into(),
            from_now: true,
            limit: 260,
            wait_ms: 261,
        }),
        Request::FeedScan(FeedScan {
            filter: FeedFilter { partitions: (520, 521), prefix: "app/".into(), is_exact: false },
            after: Some(FEED_POSITION),
            limit: 522,
            subscribe: true,
        }),
        Request::FeedNotify(FeedFilter {
            partitions: (530, 531),
            prefix: "key".into(),
            is_exact: true,
        }),
        Request::Markers(MarkerScan { partition: Some(540), after: "a key".into() }),
        Request::RepairScan(RepairScan {
            partition: 580,
            after: "a row".into(),
            through: "the end".into(),
            limit: 581,
        }),
        Request::Inquire(InquiryMessage { message: "an inquiry, as it is".into() }),
        Request::Duplicate(DuplicateQuery {}),
    ]
}

fn replies() -> Vec<(MessageKind, Reply)> {
    let write_response = |context: &'static [u8]| WriteResponse {
        context: Bytes::from_static(context),
        session: Bytes::from_static(b"all that the session has seen"),
        dot: (3, 1, 70_000),
        receipt: receipt(),
        returned: ReturnedValue {
            added: 5,
            removed: 6,
            expires_ms: Some(7),
            reading: Bytes::new(),
        },
    };
    vec![
        (
            MessageKind::Hello,
            Reply::Welcome(HelloReply {
                node: 3,
                cluster: [0xc1; 16],
                role: Role::Client,
                protocol: 300,
                addresses: vec![(atoll_ring::NodeId(3), "[fd00::3]:7400".parse().unwrap())],
                request_threads: 4,
            }),
        ),
        (
            MessageKind::Ping,
            Reply::Pong(Pong {
                time_ms: Some(1_800_000_000_001),
                node: 3,
                start_id: 201,
                fence: 302,
                min_round: 308,
                roots: RootsDigest {
                    sum: 0x3132_3334_3536_3738,
                    is_verified: true,
                    recovering_mask: 0,
                    has_remote_hints: true,
                    is_repairing: false,
                },
                wall_ms: 1_700_000_000_001,
                buckets: 0x5152_5354_5556_5758,
                news: atoll_wire::LivenessNews { suspected: vec![4, 300], returned: vec![5] },
            }),
        ),
        (
            MessageKind::View,
            Reply::View(ViewReply { view: Bytes::from_static(b"a view, as it is") }),
        ),
        (MessageKind::Status, Reply::Status(Box::new(status()))),
        (MessageKind::Write, Reply::Written(write_response(b"context after a write"))),
        (
            MessageKind::Get,
            Reply::Found(ReadResponse {
                context: Bytes::from_static(b"context of a read"),
                receipt: receipt(),
                expires_ms: Some(9_000),
                reading: Bytes::from_static(b"a reading, as it is"),
            }),
        ),
        (
            MessageKind::List,
            Reply::Listed(ListReply {
                page: Bytes::from_static(b"the next page"),
                scanned: 70_000,
                partitions: (300, 1024),
                keys: ListReply::encode_keys(&["cart:7".into(), "cart:8".into()]),
            }),
        ),
        (
            MessageKind::Range,
            Reply::Range(RangeReply {
                next: "the next page".into(),
                count: 1,
                scanned: 300,
                receipt: receipt(),
                rows: RangeRow {
                    sort_key: "a".into(),
                    context: "a context".into(),
                    expires_ms: Some(7),
                    reading: "a value".into(),
                }
                .encode_into(Vec::new())
                .into(),
            }),
        ),
        (
            MessageKind::RangeScan,
            Reply::RangeScanned(RangeScanReply {
                end: Some("b".into()),
                hash_matches: false,
                recovery_status: RecoveryStatus::Recovering,
                watermark: watermark(),
                fence: 77,
                rows: OwnerRow::encode_all(&[OwnerRow {
                    position: "a".into(),
                    digest: Some(Digest([5; 16])),
                    has_value: Some(true),
                    state: "a state".into(),
                }]),
            }),
        ),
        (
            MessageKind::Scan,
            Reply::Scanned(ScanReply {
                last: Bytes::from_static(b"the last row"),
                examined: 70_001,
                recovery_status: RecoveryStatus::Recovering,
                rows: ScannedRow::encode_all(&[ScannedRow {
                    row: Bytes::from_static(b"a row"),
                    alive: true,
                    digest: Digest([0x71; 16]),
                }]),
            }),
        ),
        (
            MessageKind::Batch,
            Reply::Batched(BatchReply { replies: Bytes::from_static(b"frames, as they are") }),
        ),
        (
            MessageKind::Many,
            Reply::Many(ManyReply::from_replies(&[
                Reply::Written(write_response(b"context after one of many")),
                Reply::Found(ReadResponse {
                    context: Bytes::from_static(b"context of one of many"),
                    receipt: receipt(),
                    expires_ms: None,
                    reading: Bytes::from_static(b"a reading among many"),
                }),
                Reply::Failed(Box::new(Failure::refused(ErrorCode::KeyLength, "one of many"))),
            ])),
        ),
        (
            MessageKind::Replicate,
            Reply::Replicated(ReplicateReply {
                fence: 309,
                durable: true,
                trace: Some(Box::new(trace())),
                may_be_outdated: true,
                promised: Some(ballot()),
            }),
        ),
        (
            MessageKind::Relay,
            Reply::Relayed(atoll_wire::RelayReply {
                votes: vec![
                    (NodeId(4), RelayedVote::Stored { may_be_outdated: true, fence: 309 }),
                    (NodeId(5), RelayedVote::Stale(Epoch(300))),
                    (NodeId(6), RelayedVote::Unreachable),
                    (NodeId(700), RelayedVote::Refused),
                ],
                stores_hints: true,
            }),
        ),
        (
            MessageKind::Fetch,
            Reply::Fetched(FetchReply {
                copied: true,
                fence: 310,
                exists: true,
                recovery_status: RecoveryStatus::Recovering,
                trace: None,
                omitted_bytes: 0,
                digest_matches: false,
                promised: Some(ballot()),
                watermark: watermark(),
                state: Bytes::from_static(b"own state"),
            }),
        ),
        (MessageKind::RepairStatus, Reply::RepairStatus(RepairReport::new(&partitions()))),
        (MessageKind::RepairRun, Reply::RepairRun(RepairStarted { partitions: 384 })),
        (MessageKind::Dump, Reply::Dumped(DumpReply::new(&rows(), true))),
        (
            MessageKind::Recall,
            Reply::Recalled(RecallReply {
                is_duplicate: true,
                start: atoll_wire::NodeStart { number: 303, id: 203 },
                round: 311,
            }),
        ),
        (MessageKind::Moves, Reply::Moves(moves())),
        (
            MessageKind::CompareRoots,
            Reply::Differing(CompareReply { which: Bytes::from_static(&[0b101, 0b10]) }),
        ),
        (
            MessageKind::Compare,
            Reply::Differing(CompareReply { which: Bytes::from_static(&[0b1100]) }),
        ),
        (
            MessageKind::Entries,
            Reply::Unmatched(EntriesReply { entries: Bytes::from_static(b"entries, as they are") }),
        ),
        (MessageKind::Propose, Reply::Proposed(ProposeReply { epoch: 307 })),
        (
            MessageKind::Raft,
            Reply::Raft(RaftReply { message: Bytes::from_static(b"an answer, as it is") }),
        ),
        (MessageKind::Copy, Reply::Copied(DumpReply::new(&rows(), true))),
        (
            MessageKind::Covered,
            Reply::Covering(CoverageReply { flags: Bytes::from_static(&[1, 0]) }),
        ),
        (
            MessageKind::BucketChange,
            Reply::BucketChanged(BucketChangeReply {
                bucket: BucketId([9; 16]),
                changed: true,
                acknowledged: vec![1, 300],
                missing: vec![301],
            }),
        ),
        (
            MessageKind::Buckets,
            Reply::Buckets(BucketsReply {
                time_ms: Some(1_800_000_000_001),
                digest: 0x7172_7374_7576_7778,
                registry: Bytes::from_static(b"a registry, as it is"),
            }),
        ),
        (MessageKind::Explain, Reply::Explained(Box::new(explain_reply()))),
        (
            MessageKind::Faults,
            Reply::Faults(Box::new(FaultsReport { list: faults(), wall_ms: 1_790_000_000_123 })),
        ),
        (
            MessageKind::HopLatencies,
            Reply::HopLatencies(HopLatencyReport { nodes: hop_latencies() }),
        ),
        (MessageKind::History, Reply::History(history())),
        (MessageKind::Backup, Reply::BackedUp(backup_page())),
        (
            MessageKind::StrongWrite,
            Reply::Written(write_response(b"context after a change under a lock")),
        ),
        (MessageKind::Restore, Reply::Written(write_response(b"context after a restore"))),
        (MessageKind::Transact, Reply::Many(ManyReply::default())),
        (
            MessageKind::Changes,
            Reply::Changes(ChangesReply {
                log: 470,
                epoch: 472,
                oldest: 473,
                from: 474,
                to: 475,
                is_complete: true,
                excluded: [atoll_ring::Partition(9)].into_iter().collect(),
                changes: encode_changes([476, 477].map(|fingerprint| KeyChange {
                    bucket: BucketId([47; 16]),
                    key: Bytes::from_static(b"a key"),
                    fingerprint,
                })),
            }),
        ),
        (
            MessageKind::Collect,
            Reply::Collected(GcReply {
                pending: true,
                continuity: 311,
                blockers: gc_blockers(),
                watermarks: watermarks(),
            }),
        ),
        (
            MessageKind::Residual,
            Reply::Residual(ResidualReport {
                partition: Some(atoll_ring::Partition(1030)),
                tombstones: 312,
                permanent_tombstones: 313,
                expired: 314,
                more_expired: true,
                rows: vec![(RowKind::Tombstone, 70), (RowKind::Hint(4), 315)],
                watermark: watermark(),
            }),
        ),
        (
            MessageKind::Feed,
            Reply::Feed(FeedReply {
                cursor: "a cursor".into(),
                caught_up: true,
                rows: FeedRow {
                    key: "a".into(),
                    deleted: false,
                    context: "a context".into(),
                    expires_ms: Some(7),
                    reading: "a value".into(),
                }
                .encode_into(Vec::new())
                .into(),
            }),
        ),
        (
            MessageKind::FeedScan,
            Reply::FeedScanned(FeedScanReply {
                end: FEED_POSITION,
                is_cut: true,
                epoch: 526,
                horizon_ms: 527,
                unverified: vec![0, 4],
                index_end: FEED_POSITION.stamp,
                checkpoints: vec![(FEED_POSITION.stamp, 528)],
                entries: FeedEntry::encode_all(&[FeedEntry {
                    stamp: FEED_POSITION.stamp,
                    digest: Some(Digest([5; 16])),
                    key: "a".into(),
                }]),
            }),
        ),
        (MessageKind::Proof, Reply::Proof(ProofReply { age_micros: Some(572) })),
        (MessageKind::FeedNotify, Reply::FeedNotified(FeedNotified {})),
        (
            MessageKind::Markers,
            Reply::Markers(MarkerScanReply {
                wiped_ms: 3,
                horizon_ms: 541,
                next: Some("b".into()),
                keys: MarkerScanReply::encode_keys(&["a".into()]),
            }),
        ),
        (
            MessageKind::RepairScan,
            Reply::RepairScanned(RepairScanReply {
                last: "the last row".into(),
                recovery_status: RecoveryStatus::Recovering,
                damaged_copies: 5,
                rows: ScannedRow::encode_all(&[ScannedRow {
                    row: "a row".into(),
                    alive: false,
                    digest: Digest([0x72; 16]),
                }]),
            }),
        ),
        (
            MessageKind::Inquire,
            Reply::Inquired(InquiryMessage { message: "a response, as it is".into() }),
        ),
        (MessageKind::Duplicate, Reply::Duplicate(DuplicateReply { is_duplicate: true })),
    ]
}

fn failures() -> Vec<(&'static str, Failure)> {
    vec![
        ("refused", Failure::refused(ErrorCode::NotPermitted, "a client may not send Fetch")),
        (
            "quorum",
            Failure {
                code: ErrorCode::WriteQuorumNotMet,
                effect: WriteEffect::Applied(1),
                received: 1,
                needed: 2,
                retry_after_ms: 250,
                released_write: Default::default(),
                detail: "1 of 2".into(),
                receipt: Some(Box::new(receipt())),
            },
        ),
    ]
}

/// Returns one partition that is in sync and one that is not.
fn partitions() -> [PartitionRepair; 2] {
    let in_sync = PartitionRepair {
        partition: 3,
        in_sync_ms_ago: 12_000,
        unverified: false,
        keys_repaired: 400,
        bytes: 50_000,
        backlog: 0,
    };
    let never = PartitionRepair {
        partition: 1023,
        in_sync_ms_ago: u64::MAX,
        unverified: true,
        keys_repaired: 401,
        bytes: 50_001,
        backlog: 7,
    };
    [in_sync, never]
}

/// Returns a bucket spec in which every property has a distinct value.
fn bucket_spec() -> BucketSpec {
    BucketSpec {
        name: "carts".into(),
        kind: atoll_antientropy::Kind::Lww,
        n: Some(3),
        datacenters: Vec::new(),
        layout: Default::default(),
        properties: Properties {
            r: Some(ConsistencyLevel::Count(2)),
            w: Some(ConsistencyLevel::Quorum),
            pr: Some(ConsistencyLevel::Count(1)),
            pw: Some(ConsistencyLevel::Count(0)),
            dw: Some(ConsistencyLevel::All),
            sloppy: Some(true),
            repair: Some(ReadRepairMode::Blocking),
            timeout_ms: Some(320),
            ttl_ms: Some(321),
            value_bytes_max: Some(322),
            elements_max: Some(323),
            compression: Some(atoll_wire::bucket::Compression::None),
            feed_retention_ms: Some(3_600_000),
        },
    }
}

/// Returns the report of a node that is joining one partition and leaving another.
fn moves() -> MovesReport {
    let joining = MoveReport {
        partition: 1017,
        session: 308,
        is_joining: true,
        keys: (309, 310),
        bytes: 311,
        done: false,
        waits_for: Some(312),
    };
    let leaving = MoveReport {
        partition: 1016,
        session: 313,
        is_joining: false,
        keys: (314, 314),
        bytes: 0,
        done: true,
        waits_for: None,
    };
    let report = MovesReport {
        leader: Some(315),
        voters_reachable: 2,
        frozen: "1 of 3 voters reachable".into(),
        voters_wait: "n318 does not follow the log yet".into(),
        orphans: 316,
        hints: 317,
        moves: Bytes::new(),
    };
    report.with_moves(&[joining, leaving])
}

/// Returns a reply in which every field is set.
fn backup_page() -> BackupPage {
    let status = BackupStatus {
        epoch: 321,
        buckets: vec![(atoll_ring::Replication::everywhere(3), true)],
        incomplete: vec![5],
    };
    BackupPage { status, checksum: [7; 16], is_cached: true, data: "part of a file".into() }
}

/// Returns a local record and a corrupt hint.
fn rows() -> [DumpedRow; 2] {
    let record = DumpedRow {
        row: Bytes::from_static(b"one row"),
        key: Bytes::from_static(b"one key"),
        hint_for: None,
        unverified: false,
        state: Some(Bytes::from_static(b"one state, as it is")),
    };
    let hint = DumpedRow {
        row: Bytes::from_static(b"another row"),
        key: Bytes::from_static(b"another key"),
        hint_for: Some(300),
        unverified: true,
        state: None,
    };
    [record, hint]
}

const OUTCOMES: [ReplicaOutcome; 13] = [
    ReplicaOutcome::Durable,
    ReplicaOutcome::Written,
    ReplicaOutcome::Current,
    ReplicaOutcome::Behind,
    ReplicaOutcome::NotContacted,
    ReplicaOutcome::Pending,
    ReplicaOutcome::Down,
    ReplicaOutcome::Silent,
    ReplicaOutcome::Corrupt,
    ReplicaOutcome::Refused,
    ReplicaOutcome::NoData,
    ReplicaOutcome::HintsFull,
    ReplicaOutcome::Unverified,
];

/// Returns a receipt with one replica report for each outcome.
pub(crate) fn receipt() -> Receipt {
    let report = |(node, outcome)| {
        let fallback_for = (node > 10).then_some(10);
        ReplicaReport { node, fallback_for, outcome, micros: 1000 + node }
    };
    Receipt {
        epoch: Epoch(298),
        coordinator: 6,
        n: 5,
        needed: 3,
        owners_needed: 1,
        durable_needed: 2,
        replicas: (1..).zip(OUTCOMES).map(report).collect(),
        hinted: vec![4, 400],
        unhinted: vec![6],
        repaired: vec![5],
        trace: Some(Box::new(trace())),
        consensus: Some(Box::new(ConsensusResult {
            revision: 401,
            previous_revision: Some(399),
            sum: Some(-17),
            ballot: ballot(),
            round_trips: 2,
        })),
        staleness: None,
        datacenters: None,
    }
}

fn ballot() -> Ballot {
    Ballot { partition_epoch: Epoch(297), round: 9, node: NodeId(12), start: 0x6162_6364_6566_6768 }
}

fn trace() -> Trace {
    let step = |(micros, event): (u32, TraceEvent)| {
        let peer = (event == TraceEvent::Sent).then_some(301);
        TraceStep { node: 300, micros, event, peer }
    };
    let steps = (1000..).zip([
        TraceEvent::Arrived,
        TraceEvent::Sent,
        TraceEvent::Fsynced,
        TraceEvent::Unknown(99),
    ]);
    Trace { steps: steps.map(step).collect(), untraced: vec![302], omitted: 303 }
}

fn explain_reply() -> ExplainReply {
    let measured = |scale: u32| {
        Some(LatencySummary { p50_micros: 10 * scale, p99_micros: 20 * scale, samples: 30 * scale })
    };
    let replica = |(node, health): (u32, ReplicaHealth)| ReplicaInfo {
        node,
        zone: format!("zone of n{node}"),
        health,
        round_trip_micros: 400 + node,
        fetch: measured(node),
        written: None,
        durable: measured(1000 * node),
    };
    let healths = [
        ReplicaHealth::Up,
        ReplicaHealth::Unknown,
        ReplicaHealth::Silent,
        ReplicaHealth::Recovering,
        ReplicaHealth::Down("killed".into()),
    ];
    let settings = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
    ExplainReply {
        node: 1,
        token: 0x0102_0304_0506_0708,
        partition: 1016,
        changed_in: 297,
        quorum: Quorum::new(&settings, 3).expect("a valid quorum"),
        max_staleness_ms: None,
        datacenters: Default::default(),
        bucket_n: 4,
        owners: vec![1, 2, 3],
        joining: Some(vec![1, 2, 4]),
        fallbacks: vec![5],
        replicas: (1..).zip(healths).map(replica).collect(),
    }
}

fn hop_latencies() -> Vec<NodeHopLatencies> {
    let far = NodeHopLatencies {
        node: 3,
        fetch: histogram(&[(40, 900), (41, 100)]),
        written: SparseHistogram::default(),
        durable: histogram(&[(50, 1), (HISTOGRAM_BUCKETS - 1, 1)]),
    };
    vec![
        NodeHopLatencies { node: 1, fetch: histogram(&[(0, 7)]), ..NodeHopLatencies::default() },
        far,
    ]
}

fn histogram(counts: &[(usize, u64)]) -> SparseHistogram {
    let mut all = [0; HISTOGRAM_BUCKETS];
    counts.iter().for_each(|(bucket, count)| all[*bucket] = *count);
    SparseHistogram::from_counts(all)
}

fn history() -> HistoryReport {
    let sample = HistorySample {
        start_ms: 1_789_999_980_000,
        length_ms: 20_000,
        reads: 7,
        writes: 3,
        errors: 1,
        read_times: histogram(&[(30, 7)]),
        write_times: histogram(&[(44, 2)]),
        hints: 5,
        disk_bytes: 1 << 30,
    };
    let kind = HistoryEventKind::AddressChanged;
    let event = HistoryEvent { at_ms: 1_789_999_990_000, kind, node: 2, detail: "b:7400".into() };
    let wall_ms = 1_790_000_000_123;
    HistoryReport { wall_ms, samples: vec![sample], has_more: true, events: vec![event] }
}

fn watermark() -> GcWatermark {
    GcWatermark::covering(&DotEvent::single(Actor::new(3, 4), 412).context())
}

fn gc_blockers() -> Vec<atoll_wire::GcBlocker> {
    atoll_wire::GcBlocker::group([(&atoll_ring::Partition(1030), &"n4 did not respond".into())])
}

fn watermarks() -> Bytes {
    let shard = Shard {
        partition: atoll_ring::Partition(1030),
        copies: 3,
        datacenters: atoll_ring::DatacenterSet(0b110),
        needs_all_members: true,
    };
    encode_watermarks(&[(shard, watermark())].into())
}

fn status() -> NodeStatus {
    NodeStatus {
        node: 1,
        incarnation: 2,
        epoch: 300,
        version: "0.1.0".into(),
        uptime_ms: 4_000,
        wall_ms: 1_700_000_000_000,
        clock_ahead_ms: -70_000,
        clock_problem: "behind the others".into(),
        resident_bytes: 50_000_000,
        cpu_micros: 51_000_000,
        keys: 6,
        disk_bytes: 7_000,
        free_bytes: 52_000_000,
        read_only: "free space".into(),
        certificate_expires_ms: 1_800_000_000_000,
        certificate_problem: "expired".into(),
        trust: atoll_wire::TrustStatus {
            trusted: vec![atoll_wire::CaId([0x63; 8]), atoll_wire::CaId([0x64; 8])],
            signed_by: Some(atoll_wire::CaId([0x64; 8])),
            ca_expires_ms: 1_900_000_000_000,
            issuers: vec![atoll_wire::Serial(0x5c1f)],
            connections: vec![atoll_wire::ConnectionTrust {
                signed_by: atoll_wire::CaId([0x63; 8]),
                trusted: vec![atoll_wire::CaId([0x63; 8])],
                count: 3,
                names: "ann, n2".into(),
            }],
        },
        durable_sequence: 8,
        starting_reason: "too few answer".into(),
        recovery_reason: "the directory is new".into(),
        unverified_partitions: 19,
        unverified_keys: 20,
        tombstones: 21,
        scrubbed: (22, 23),
        scrubs: 24,
        hints: 9,
        hint_bytes: 53_000_000,
        hints_refused: 10,
        disk_reads: 4100,
        blocking_reads: 2,
        corrupt_records: 11,
        repaired: 12,
        exchanged: 25,
        compared_ms_ago: 26_000,
        writes: 13,
        reads: 14,
        hedges: 54_000_000,
        write_times: histogram(&[(4, 300), (107, 1)]),
        read_times: histogram(&[(0, 70_000)]),
        unmet: 55,
        reads_behind: 56_000,
        peers: vec![
            PeerStatus {
                node: 15,
                up: true,
                round_trip_micros: 160,
                hints: 0,
                reason: String::new(),
            },
            PeerStatus {
                node: 17,
                up: false,
                round_trip_micros: 0,
                hints: 18,
                reason: "down".into(),
            },
        ],
        unconfirmed: vec![17],
        waits_for: vec![19],
        collected: 4100,
        expired: 4200,
        gc_lag_ms: 43_000,
        gc_blocked_reason: "n4 does not answer".into(),
        gc_blockers: gc_blockers(),
        quarantined_ranges: 77,
        is_draining: true,
        datacenters: vec![atoll_wire::DatacenterTraffic {
            datacenter: "us".parse().unwrap(),
            bytes_sent: 70_000,
            bytes_received: 80_000,
            copies_sent: 900,
            hints: 10,
            lag_ms: 61,
        }],
    }
}
