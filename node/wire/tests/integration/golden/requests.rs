//! The example request of each message kind, as recorded in the golden files.

use atoll_paxos::{ChangeCondition, TransactionPhase};
use atoll_ring::{ConsistencyLevel, NodeId, QuorumRequest};
use atoll_wire::{
    AckLevel, BackupRequest, BackupStep, BucketChange, BucketsQuery, Channel, CompareRequest,
    CompareRootsRequest, CopyRequest, CopyRows, CoverageRequest, DumpRequest, EntriesRequest,
    ExplainRequest, FaultsRequest, FetchRequest, GcRequest, GcStep, GetRequest, Hello,
    HopLatencyQuery, InternodeBatch, KeyRequest, ListRequest, ManyItem, ManyRequest, MovesQuery,
    Ping, ProposeRequest, RaftRequest, ReadRepairMode, RecallRequest, RegistryChange, RepairQuery,
    RepairRun, ReplicateRequest, Request, ResidualQuery, RootsDigest, ScanRequest, StatusQuery,
    StrongWrite, TransactRequest, TransactionPart, ViewQuery, WriteRequest,
    bucket::{BucketSpec, Properties},
    changes::{ChangesRequest, ProofRequest},
    feed::{FeedFilter, FeedRequest, FeedScan, MarkerScan},
    history::HistoryQuery,
    keys::RepairScan,
    membership::InquiryMessage,
    messages::DuplicateQuery,
    range::{Interval, Intervals, RangeContent, RangeRequest, RangeScan},
    row_key,
};
use bytes::Bytes;

use super::{FEED_POSITION, ballot, faults, gc_blockers, watermark, watermarks};

pub(super) fn requests() -> Vec<Request> {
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
        downgrade_after_ms: Some(20),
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
            downgrade_after_ms: None,
            indexed_field: Some("score".into()),
        }),
        Request::RangeScan(RangeScan {
            key: row_key::encode(b"room:7", b""),
            limit: 400,
            by_value: false,
            with_states: true,
            durable: false,
            known_hash: Some([9; 16]),
            index: Some(0x0102_0304_0506_0708),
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
        Request::HopLatencies(HopLatencyQuery { measure: vec![2, 3], measure_written: true }),
        Request::Traffic(atoll_wire::traffic::TrafficQuery {}),
        Request::Probe(atoll_wire::hop_latencies::LatencyProbe {
            commit: Some(atoll_wire::AckLevel::Durable),
        }),
        Request::CheckReads(atoll_wire::traffic::CheckReads {
            reads: Bytes::from_static(b"reads, as they are"),
        }),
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
                bucket: Some(atoll_wire::BucketId([31; 16])),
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
        Request::Gateways(atoll_wire::gateways::GatewaysQuery {
            announce: Some(atoll_wire::gateways::GatewayEntry {
                url: "https://a.example:7480".into(),
                datacenter: "eu".parse().expect("a name"),
            }),
        }),
        Request::Activity(atoll_wire::activity::ActivityQuery {
            slow_threshold_ms: Some(20),
            buckets: "sixteen bytes ID".into(),
        }),
    ]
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
            max_staleness_ms: Some(324),
        },
    }
}
