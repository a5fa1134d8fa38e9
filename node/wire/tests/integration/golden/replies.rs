//! The example reply of each message kind and the example failures, as recorded in the golden
//! files.

use atoll_antientropy::Digest;
use atoll_ring::{Epoch, NodeId, Quorum, QuorumRequest};
use atoll_wire::{
    BackupPage, BackupStatus, BucketChangeReply, BucketId, BucketsReply, CompareReply,
    ConsensusResult, CoverageReply, DumpReply, DumpedRow, EntriesReply, ErrorCode, ExplainReply,
    Failure, FaultsReport, FetchReply, GcReply, HelloReply, HopLatencyReport, InternodeBatch,
    LatencySamples, ListReply, ManyReply, MessageKind, MoveReport, MovesReport, NodeHopLatencies,
    NodeStatus, PartitionRepair, PeerStatus, Pong, ProposeReply, RaftReply, ReadResponse,
    RecallReply, Receipt, RecoveryStatus, RelayedVote, RepairReport, RepairStarted, ReplicaHealth,
    ReplicaInfo, ReplicaOutcome, ReplicaReport, ReplicateReply, Reply, ResidualReport,
    ReturnedValue, Role, RootsDigest, RowKind, ScanReply, ScannedRow, SparseHistogram, Trace,
    TraceEvent, TraceStep, ViewReply, WriteEffect, WriteResponse,
    bucket::{Goal, GoalSamples, LeftOut, MissedGoals, Omission},
    changes::{ChangesReply, KeyChange, ProofReply, encode_changes},
    feed::{FeedEntry, FeedNotified, FeedReply, FeedRow, FeedScanReply, MarkerScanReply},
    find::{IndexEntries, IndexScanReply},
    histogram::HISTOGRAM_BUCKETS,
    history::{HistoryEvent, HistoryEventKind, HistoryReport, HistorySample},
    hop_latencies::LatencyProbeReply,
    keys::RepairScanReply,
    membership::InquiryMessage,
    messages::DuplicateReply,
    range::{OwnerRow, RangeReply, RangeRow, RangeScanReply},
    traffic::{CheckedReads, ReadFinding, TrafficCounts, TrafficReport},
};
use bytes::Bytes;

use super::{FEED_POSITION, ballot, faults, gc_blockers, watermark, watermarks};

pub(super) fn replies() -> Vec<(MessageKind, Reply)> {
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
                is_upgrading_indexes: true,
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
                protocol: 300,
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
                receipt: receipt(),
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
                left_out: None,
                rows: RangeRow {
                    indexed: Bytes::new(),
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
                following: vec![RecoveryStatus::Verified, RecoveryStatus::Recovering],
                rows: ScannedRow::encode_all(&[ScannedRow {
                    row: Bytes::from_static(b"a row"),
                    alive: true,
                    digest: Digest([0x71; 16]),
                }]),
            }),
        ),
        (
            MessageKind::Frames,
            Reply::Frames(atoll_wire::FrameBatch {
                frames: Bytes::from_static(b"frames, as they are"),
            }),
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
                builds: vec![atoll_wire::bucket::IndexBuild {
                    bucket: BucketId([7; 16]),
                    index: atoll_wire::bucket::IndexKind::Values,
                    state: atoll_wire::bucket::BuildState::DiskFull,
                    percent: 40,
                    rows: 81_920,
                }],
                hides_default: true,
                registry: Bytes::from_static(b"a registry, as it is"),
            }),
        ),
        (MessageKind::Explain, Reply::Explained(Box::new(explain_reply()))),
        (
            MessageKind::Faults,
            Reply::Faults(Box::new(FaultsReport { list: faults(), wall_ms: 1_790_000_000_123 })),
        ),
        (MessageKind::Traffic, Reply::Traffic(Box::new(traffic_report()))),
        (MessageKind::Probe, Reply::Probed(LatencyProbeReply {})),
        (
            MessageKind::CheckReads,
            Reply::CheckedReads(CheckedReads {
                received_micros: 920,
                replied_micros: 921,
                findings: vec![ReadFinding {
                    is_checked: true,
                    acknowledged: Some((922, 2)),
                    absent_coordinator: Some(923),
                }],
            }),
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
                unverified: [atoll_ring::Partition(10)].into_iter().collect(),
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
        (
            MessageKind::Gateways,
            Reply::Gateways(atoll_wire::gateways::GatewaysReply {
                gateways: vec![atoll_wire::gateways::GatewayEntry {
                    url: "https://a.example:7480".into(),
                    datacenter: "eu".parse().expect("a name"),
                }],
            }),
        ),
        (
            MessageKind::Activity,
            Reply::Activity(atoll_wire::activity::ActivityReply { report: "a report".into() }),
        ),
        (
            MessageKind::Find,
            Reply::Range(RangeReply {
                next: "the next page".into(),
                count: 2,
                scanned: 3,
                receipt: receipt(),
                left_out: Some(left_out()),
                rows: "rows, as they are".into(),
            }),
        ),
        (
            MessageKind::IndexScan,
            Reply::IndexScanned(IndexScanReply {
                end: Some("an end".into()),
                epoch: 601,
                entries: IndexEntries {
                    statuses: vec![RecoveryStatus::Verified, RecoveryStatus::Corrupt],
                    positions: vec![atoll_wire::find::position(b"open\0\x01", b"a key")],
                    left_out: Some([(5, left_out())].into()),
                }
                .encode(),
            }),
        ),
        (MessageKind::Resend, Reply::Written(write_response(b"context after a resent put"))),
        (MessageKind::Batch, Reply::Batched(batched())),
    ]
}

fn batched() -> InternodeBatch {
    use atoll_wire::{BatchedReply, ErrorCode, ReplicateReply};
    let stored = BatchedReply::Replicated(ReplicateReply {
        durable: true,
        trace: None,
        may_be_outdated: false,
        promised: None,
        fence: 604,
    });
    let refused = BatchedReply::Failed(Box::new(Failure::refused(ErrorCode::ReadOnly, "full")));
    InternodeBatch::of_replies(vec![stored.clone(), stored, refused, BatchedReply::Skipped])
}

fn left_out() -> LeftOut {
    let mut counts = LeftOut::default();
    (counts[Omission::NotJson], counts[Omission::Missing]) = (602, 603);
    counts
}

pub(super) fn failures() -> Vec<(&'static str, Failure)> {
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
                entry: Some(7),
                reason: Default::default(),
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
        buckets: vec![(atoll_ring::Replication::everywhere(3).into(), true)],
        incomplete: vec![5],
    };
    BackupPage {
        status,
        checksum: [7; 16],
        is_cached: true,
        data: "part of a file".into(),
        min_protocol: 300,
    }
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

pub(super) const OUTCOMES: [ReplicaOutcome; 13] = [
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
        downgraded: false,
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
    let measured = |scale: u32| LatencySamples {
        count: 30 * scale,
        age_ms: 40 * scale,
        micros: vec![10 * scale, 20 * scale],
    };
    let replica = |(node, health): (u32, ReplicaHealth)| ReplicaInfo {
        node,
        zone: format!("zone of n{node}"),
        health,
        round_trip_micros: 400 + node,
        fetch: measured(node),
        written: LatencySamples::default(),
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
        repair: Default::default(),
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
        is_down: false,
        fetch: LatencySamples { count: 900, age_ms: 901, micros: vec![40, 41] },
        written: LatencySamples::default(),
        durable: LatencySamples { count: 902, age_ms: 903, micros: vec![50, u32::MAX] },
    };
    vec![NodeHopLatencies { node: 1, is_down: true, ..NodeHopLatencies::default() }, far]
}

fn traffic_report() -> TrafficReport {
    let total = TrafficCounts {
        reads: 910,
        writes: 911,
        sampled: 912,
        stale: 913,
        incomplete: 914,
        estimated_reads: 915,
        estimated_stale: 916,
        stale_by: histogram(&[(50, 1), (HISTOGRAM_BUCKETS - 1, 1)]),
    };
    let goals =
        [(Goal::Freshness, GoalSamples { samples: 919, requests: 920, missed: 921 })].into();
    TrafficReport { total, recent: TrafficCounts::default(), span_ms: 917, age_ms: 918, goals }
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
        peer_diagnoses: atoll_wire::PeerDiagnoses { too_old: vec![2], unresolved: vec![3] },
        missed_goals: vec![MissedGoals {
            bucket: atoll_wire::BucketId([78; 16]),
            goals: vec![Goal::ReadLatency, Goal::Freshness],
            remedy: Some("-r 2 -w 2".into()),
        }],
        datacenters: vec![atoll_wire::DatacenterTraffic {
            datacenter: "us".parse().unwrap(),
            bytes_sent: 70_000,
            bytes_received: 80_000,
            copies_sent: 900,
            hints: 10,
            lag_ms: 61,
        }],
        protocol: 300,
    }
}
