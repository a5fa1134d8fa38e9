//! Proptest strategies for arbitrary messages.
//!
//! The large strategies are boxed to avoid a stack overflow in debug builds.

use atoll_antientropy::Kind as ValueKind;
use atoll_paxos::{Ballot, ChangeCondition, TransactionPhase};
use atoll_ring::{ConsistencyLevel, Epoch, NodeId, Quorum, QuorumRequest};
use atoll_wire::{
    AckLevel, BackupExtent, BackupPage, BackupRequest, BackupStatus, BackupStep, BucketChange,
    BucketChangeReply, BucketId, BucketsQuery, BucketsReply, Channel, CompareReply, CompareRequest,
    CompareRootsRequest, ConsensusResult, CopyRequest, CopyRows, CoverageReply, CoverageRequest,
    DumpReply, DumpRequest, DumpedRow, EntriesReply, EntriesRequest, Envelope, ErrorCode,
    ExplainReply, ExplainRequest, Failure, FaultList, FaultsReport, FaultsRequest, FetchReply,
    FetchRequest, GetRequest, Hello, HelloReply, HopLatencyQuery, HopLatencyReport, InternodeBatch,
    LatencySamples, ListReply, ListRequest, ManyReply, ManyRequest, MessageKind, MovesQuery,
    MovesReport, NodeHopLatencies, NodeStart, NodeStatus, PartitionRepair, PeerStatus, Ping, Pong,
    ProposeReply, ProposeRequest, RaftReply, RaftRequest, ReadRepairMode, ReadResponse,
    RecallReply, RecallRequest, Receipt, RecoveryStatus, RegistryChange, RepairQuery, RepairReport,
    RepairRun, RepairStarted, ReplicaHealth, ReplicaInfo, ReplicaOutcome, ReplicaReport,
    ReplicateReply, ReplicateRequest, Reply, Request, ReturnedValue, Role, RootsDigest, ScanReply,
    ScanRequest, SparseHistogram, StatusQuery, StrongWrite, Trace, TraceEvent, TraceStep,
    TransactRequest, ViewQuery, ViewReply, WriteEffect, WriteRequest, WriteResponse,
    bucket::{BucketProperty, BucketSpec, Properties, PropertyUpdate},
    changes::{ChangesReply, ChangesRequest},
    faults::{ClockFault, DiskFault, FaultWindow, LinkFault, Probability},
    find::{FindRequest, IndexScan, IndexScanReply},
    frame::{encode_reply, encode_request},
    keys::RepairScan,
    membership::InquiryMessage,
    range::{RangeReply, RangeRequest, RangeScan, RangeScanReply},
};
use bytes::Bytes;
use proptest::{collection::vec, option, prelude::*, sample::select};

use super::{concat_frame, plain_write};

const RECOVERY_STATUSES: &[RecoveryStatus] = &[
    RecoveryStatus::Verified,
    RecoveryStatus::Unconfirmed,
    RecoveryStatus::Recovering,
    RecoveryStatus::Corrupt,
    RecoveryStatus::Partial,
    RecoveryStatus::RecoveringRemotely,
    RecoveryStatus::UnconfirmedRemotely,
    RecoveryStatus::PartialRemotely,
];

pub(super) fn any_frame() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        (envelope(), request())
            .prop_map(|(e, request)| concat_frame(encode_request(1, &e, &request))),
        reply().prop_map(|(kind, reply)| concat_frame(encode_reply(kind, 1, Epoch(1), &reply))),
    ]
}

pub(super) fn envelope() -> impl Strategy<Value = Envelope> {
    let role = select(&Role::ALL[..]);
    (any::<(u64, u32, u128)>(), any::<[u8; 16]>(), any::<bool>(), role).prop_map(
        |((epoch, remaining_ms, operation), bucket, trace, role)| Envelope {
            epoch: Epoch(epoch),
            remaining_ms,
            operation,
            bucket: BucketId(bucket),
            trace,
            role,
            may_release: false,
            traceparent: None,
            definition: epoch.checked_mul(2),
            sent_ms: epoch / 3,
            api_token: None,
        },
    )
}

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn quorum() -> BoxedStrategy<QuorumRequest> {
    let level = || {
        let count = any::<u8>().prop_map(ConsistencyLevel::Count);
        option::of(prop_oneof![count, Just(ConsistencyLevel::Quorum), Just(ConsistencyLevel::All)])
    };
    let levels = (level(), level(), level(), level(), level());
    (option::of(any::<u8>()), levels, option::of(any::<bool>()))
        .prop_map(|(n, levels, sloppy)| {
            let (r, w, pr, pw, dw) = levels;
            QuorumRequest { n, r, w, pr, pw, dw, sloppy, datacenter: None }
        })
        .boxed()
}

pub(super) fn request() -> impl Strategy<Value = Request> {
    let (channel, ack) =
        (select(&Channel::ALL[..]), select(&[AckLevel::Written, AckLevel::Durable][..]));
    prop_oneof![
        (channel, option::of(any::<u32>()), option::of(any::<[u8; 16]>()), any::<u16>()).prop_map(
            |(channel, node, cluster, protocol)| Request::Hello(Hello {
                channel,
                node,
                cluster,
                protocol,
                address: node.map(|node| (node.to_be_bytes(), protocol).into()),
                trusted: cluster.iter().map(|id| atoll_wire::CaId([id[0]; 8])).collect(),
                is_pooled: protocol % 2 == 1,
            })
        ),
        (any::<(u32, u64)>(), start(), roots()).prop_map(|((node, buckets), start, roots)| {
            let news = atoll_wire::LivenessNews { suspected: vec![node], returned: Vec::new() };
            Request::Ping(Ping { node, start, roots, buckets, needs_gc: node % 2 == 0, news })
        }),
        (bytes(), bytes(), any::<u16>(), quorum()).prop_map(|(prefix, page, limit, quorum)| {
            Request::List(ListRequest {
                prefix,
                page,
                limit,
                quorum,
                rows: false,
                max_staleness_ms: None,
            })
        }),
        (bytes(), bytes(), any::<u16>(), quorum(), bytes()).prop_map(
            |(key, page, limit, quorum, intervals)| {
                Request::Range(RangeRequest {
                    key,
                    page,
                    limit,
                    quorum,
                    intervals,
                    ..Default::default()
                })
            }
        ),
        (any::<String>(), vec(bytes(), 0..4), option::of(bytes()), quorum()).prop_map(
            |(index, equal, from, quorum)| {
                Request::Find(FindRequest { index, equal, from, quorum, ..Default::default() })
            }
        ),
        (any::<(u64, u16)>(), bytes()).prop_map(|((index, limit), positions)| {
            Request::IndexScan(IndexScan { index, limit, positions })
        }),
        (bytes(), any::<Option<[u8; 16]>>(), bytes()).prop_map(|(key, known_hash, intervals)| {
            Request::RangeScan(RangeScan { key, known_hash, intervals, ..Default::default() })
        }),
        (bytes(), quorum()).prop_map(|(key, quorum)| Request::Explain(ExplainRequest {
            key,
            quorum,
            max_staleness_ms: None
        })),
        (vec(any::<u32>(), 0..4), any::<bool>()).prop_map(|(measure, measure_written)| {
            Request::HopLatencies(HopLatencyQuery { measure, measure_written })
        }),
        bytes().prop_map(|items| Request::Batch(InternodeBatch { items })),
        (any::<u16>(), bytes(), any::<u16>()).prop_map(|(partition, after, limit)| {
            Request::Scan(ScanRequest {
                partition,
                prefix: after.slice(..after.len() / 2),
                by_token: limit % 2 == 0,
                following: limit / 2,
                after,
                limit,
            })
        }),
        bytes().prop_map(|requests| Request::Many(ManyRequest { requests })),
        (bytes(), any::<[bool; 3]>(), bytes()).prop_map(
            |(context, [is_retry, in_order, returns_values], parts)| {
                Request::Transact(TransactRequest {
                    context,
                    is_retry,
                    in_order,
                    returns_values,
                    parts,
                })
            }
        ),
        (bytes(), any::<(u64, u64, bool)>(), bytes()).prop_map(
            |(key, (token, since, commit), operation)| {
                let phase = match since % 5 {
                    0 => TransactionPhase::Standalone,
                    1 => TransactionPhase::Prepare { anchor: key.clone() },
                    2 => TransactionPhase::Commit { others: vec![key.clone(); 3] },
                    3 => TransactionPhase::Cancel,
                    _ => TransactionPhase::Finish { commit },
                };
                let write = WriteRequest { key, operation, ..plain_write() };
                Request::StrongWrite(StrongWrite { token, phase, since, yields: commit, write })
            }
        ),
        any::<u64>().prop_map(|known_epoch| Request::View(ViewQuery { known_epoch })),
        Just(Request::Status(StatusQuery {})),
        (
            (bytes(), bytes(), option::of(bytes())),
            quorum(),
            option::of(any::<u64>()),
            any::<(u8, u128)>(),
            bytes()
        )
            .prop_map(
                |((key, context, session), quorum, ttl_ms, (hops, user), operation)| {
                    Request::Write(WriteRequest {
                        key,
                        context,
                        session,
                        quorum,
                        ttl_ms,
                        expires_ms: ttl_ms,
                        keep_ttl: ttl_ms.is_some(),
                        hops,
                        user,
                        condition: match hops % 4 {
                            0 => ChangeCondition::None,
                            1 => ChangeCondition::Revision(user as u64),
                            2 => ChangeCondition::Absent,
                            _ => ChangeCondition::Value([hops; 32]),
                        },
                        is_retry: user % 2 == 1,
                        returning: user % 3 == 1,
                        purpose: atoll_wire::WritePurpose::Change,
                        operation,
                    })
                }
            ),
        (bytes(), option::of(bytes()), quorum(), select(&ReadRepairMode::ALL[..])).prop_map(
            |(key, session, quorum, repair)| Request::Get(GetRequest {
                key,
                session,
                quorum,
                repair,
                newer_than: None,
                max_staleness_ms: None,
                downgrade_after_ms: None
            })
        ),
        (bytes(), ack, option::of(any::<u32>()), bytes()).prop_map(
            |(key, ack, hint_for, state)| {
                Request::Replicate(ReplicateRequest {
                    key,
                    ack,
                    hint_for,
                    event: None,
                    watermark: Default::default(),
                    state,
                })
            }
        ),
        (bytes(), any::<(bool, bool)>()).prop_map(|(key, (durable, hints))| {
            let bytes_max = key.len() as u32;
            let (known_digest, ballot) = (hints.then_some([7; 16]), durable.then(ballot));
            Request::Fetch(FetchRequest { key, durable, hints, bytes_max, known_digest, ballot })
        }),
        repair_requests(),
        membership_requests(),
        bucket_requests(),
    ]
}

/// Generates bucket requests.
fn bucket_requests() -> BoxedStrategy<Request> {
    let bucket = || any::<[u8; 16]>().prop_map(BucketId);
    let alteration = (
        properties(),
        vec(select(&BucketProperty::ALL[..]), 0..4),
        any::<bool>(),
        proptest::option::of("[a-z]{0,8}"),
        proptest::collection::btree_map("[a-z]{0,8}", option::of("[a-z/,]{0,8}"), 0..3),
    )
        .prop_map(|(set, unset, feed, index, indexes)| PropertyUpdate {
            set,
            unset,
            feed,
            index,
            indexes,
        });
    let kind = select(&ValueKind::ALL[..]);
    let change = prop_oneof![
        (any::<String>(), kind, option::of(any::<u8>()), properties()).prop_map(
            |(name, kind, n, properties)| RegistryChange::Create(BucketSpec {
                name,
                kind,
                n,
                datacenters: Vec::new(),
                layout: Default::default(),
                properties
            })
        ),
        (bucket(), alteration).prop_map(|(bucket, change)| RegistryChange::Alter(bucket, change)),
        bucket().prop_map(RegistryChange::Drop),
        Just(RegistryChange::Join),
        any::<[u8; 32]>().prop_map(|hash| {
            RegistryChange::Token(atoll_wire::TokenChange::Revoke(atoll_wire::TokenHash(hash)))
        }),
    ];
    prop_oneof![
        (change, bytes()).prop_map(|(change, registry)| Request::BucketChange(BucketChange {
            change,
            requested_ms: 7,
            registry
        })),
        (any::<u64>(), option::of(any::<[u8; 32]>())).prop_map(|(known_digest, hash)| {
            let tokens = hash.map(|hash| vec![atoll_wire::TokenHash(hash)]);
            Request::Buckets(BucketsQuery { known_digest, tokens, name: None })
        }),
    ]
    .boxed()
}

fn properties() -> BoxedStrategy<Properties> {
    let limits = any::<(Option<u32>, Option<u64>, Option<u32>, Option<u16>)>();
    (quorum(), option::of(select(&ReadRepairMode::ALL[..])), limits)
        .prop_map(|(quorum, repair, (timeout_ms, ttl_ms, value_bytes_max, elements_max))| {
            let QuorumRequest { n: _, r, w, pr, pw, dw, sloppy, datacenter: _ } = quorum;
            Properties {
                r,
                w,
                pr,
                pw,
                dw,
                sloppy,
                repair,
                timeout_ms,
                ttl_ms,
                value_bytes_max,
                elements_max,
                compression: elements_max.map(|_| atoll_wire::bucket::Compression::None),
                feed_retention_ms: elements_max.map(u64::from),
                max_staleness_ms: timeout_ms,
                goals: timeout_ms.map(|slow_by_ms| atoll_wire::bucket::Goals {
                    slow_by_ms,
                    ..Default::default()
                }),
            }
        })
        .boxed()
}

/// Generates membership requests.
fn membership_requests() -> BoxedStrategy<Request> {
    prop_oneof![
        bytes().prop_map(|command| Request::Propose(ProposeRequest { command })),
        Just(Request::Moves(MovesQuery {})),
        bytes().prop_map(|message| Request::Raft(RaftRequest { message })),
        bytes().prop_map(|message| Request::Inquire(InquiryMessage { message })),
        (any::<(u16, u16)>(), bytes(), bytes()).prop_map(|((partition, limit), after, through)| {
            Request::RepairScan(RepairScan { partition, after, through, limit })
        }),
        (any::<(u16, u64, (u64, u64), u32)>(), bytes()).prop_map(
            |((partition, session, tokens, bytes_max), after)| {
                let all = [
                    CopyRows::AllRecords,
                    CopyRows::Tokens(tokens.0, tokens.1),
                    CopyRows::Quarantined,
                ];
                let rows = all[usize::from(partition) % all.len()];
                Request::Copy(CopyRequest { partition, session, rows, bytes_max, after })
            }
        ),
        (any::<u16>(), bytes())
            .prop_map(|(partition, rows)| Request::Covered(CoverageRequest { partition, rows })),
        any::<(Option<u64>, u64, bool)>().prop_map(|(log, cursor, is_pipelined)| {
            Request::Changes(ChangesRequest { log, cursor, is_pipelined })
        }),
    ]
    .boxed()
}

/// Generates repair and maintenance requests.
fn repair_requests() -> BoxedStrategy<Request> {
    let tree_level = || any::<(u16, u8, u8)>();
    prop_oneof![
        Just(Request::RepairStatus(RepairQuery {})),
        (option::of(any::<u16>()), any::<bool>()).prop_map(|(partition, accept_loss)| {
            Request::RepairRun(RepairRun { partition, accept_loss })
        }),
        (any::<(u16, bool)>(), bytes()).prop_map(|((partition, hints), after)| {
            Request::Dump(DumpRequest { partition, hints, after })
        }),
        any::<(u128, u32, u64, u32)>().prop_map(|(backup, file, offset, bytes)| {
            let step = BackupStep::Read(BackupExtent { file, offset, bytes });
            Request::Backup(BackupRequest { backup, step })
        }),
        option::of(faults())
            .prop_map(|list| Request::Faults(FaultsRequest { list: list.map(Box::new) })),
        (any::<u32>(), start())
            .prop_map(|(node, start)| { Request::Recall(RecallRequest { node, start }) }),
        bytes().prop_map(|roots| Request::CompareRoots(CompareRootsRequest { roots })),
        (tree_level(), bytes()).prop_map(|((partition, n, level), hashes)| {
            Request::Compare(CompareRequest { partition, n, level, hashes })
        }),
        (tree_level(), bytes()).prop_map(|((partition, n, level), fingerprints)| {
            Request::Entries(EntriesRequest { partition, n, level, fingerprints })
        }),
    ]
    .boxed()
}

/// Generates fault lists, including invalid ones.
fn faults() -> BoxedStrategy<FaultList> {
    let when = || {
        let times = any::<(u64, Option<u64>, Option<u64>)>();
        option::of(times.prop_map(|(from_ms, until_ms, every_ms)| FaultWindow {
            from_ms,
            until_ms,
            every_ms,
        }))
    };
    let probability = || (0..1_000_001u32).prop_map(Probability::from_millionths);
    let probabilities = (probability(), probability(), probability());
    let numbers = any::<(u32, bool, Option<u32>, Option<u32>, Option<u64>)>();
    let link = (numbers, "[a-z]{0,20}", probabilities, when()).prop_map(
        |((peer, cut, delay_ms, jitter_ms, bandwidth_bits), name, probabilities, when)| LinkFault {
            peer: NodeId(peer),
            name,
            cut,
            drop: probabilities.0,
            delay_ms,
            jitter_ms,
            duplicate: probabilities.1,
            reorder: probabilities.2,
            bandwidth_bits,
            when,
        },
    );
    let disk = (any::<u32>(), when()).prop_map(|(slow_ms, when)| DiskFault { slow_ms, when });
    let clock = (any::<i64>(), when()).prop_map(|(ahead_ms, when)| ClockFault { ahead_ms, when });
    let rest = (option::of(disk), option::of(clock));
    let hold = vec(select(atoll_wire::faults::MoveStep::ALL.to_vec()), 0..5);
    (any::<(u32, Option<u64>)>(), when(), hold, vec(link, 0..4), rest)
        .prop_map(|((seed, free_bytes), free_bytes_when, hold, links, rest)| FaultList {
            seed,
            free_bytes,
            free_bytes_when,
            hold,
            links,
            disk: rest.0,
            clock: rest.1,
        })
        .boxed()
}

fn start() -> impl Strategy<Value = NodeStart> {
    any::<(u64, u64)>().prop_map(|(number, id)| NodeStart { number, id })
}

fn roots() -> impl Strategy<Value = RootsDigest> {
    any::<(u64, bool, u64, [bool; 2])>().prop_map(
        |(sum, is_verified, recovering_mask, [has_remote_hints, is_repairing])| RootsDigest {
            has_remote_hints,
            is_repairing,
            sum,
            is_verified,
            recovering_mask,
        },
    )
}

fn receipt() -> BoxedStrategy<Receipt> {
    let outcomes = [
        ReplicaOutcome::Durable,
        ReplicaOutcome::Behind,
        ReplicaOutcome::Silent,
        ReplicaOutcome::Unverified,
    ];
    let report = (any::<(u32, Option<u32>, u32)>(), select(outcomes.to_vec())).prop_map(
        |((node, fallback_for, micros), outcome)| ReplicaReport {
            node,
            fallback_for,
            outcome,
            micros,
        },
    );
    let nodes = || vec(any::<u32>(), 0..4);
    let head = any::<(u64, u32, u8, u8, u8, u8)>();
    (head, vec(report, 0..6), (nodes(), nodes(), nodes()), option::of(trace()))
        .prop_map(
            |(
                (epoch, coordinator, n, needed, owners_needed, durable_needed),
                replicas,
                nodes,
                trace,
            )| {
                let (hinted, unhinted, repaired) = nodes;
                Receipt {
                    downgraded: false,
                    epoch: Epoch(epoch),
                    coordinator,
                    n,
                    needed,
                    owners_needed,
                    durable_needed,
                    replicas,
                    hinted,
                    unhinted,
                    repaired,
                    trace,
                    consensus: (n % 2 == 1).then(|| {
                        Box::new(ConsensusResult {
                            revision: epoch,
                            previous_revision: Some(epoch / 2),
                            sum: (n % 4 == 1).then_some(-7),
                            ballot: ballot(),
                            round_trips: needed,
                        })
                    }),
                    staleness: None,
                    datacenters: None,
                }
            },
        )
        .boxed()
}

fn trace() -> impl Strategy<Value = Box<Trace>> {
    let step = any::<(u32, u32, u8, Option<u32>)>().prop_map(|(node, micros, event, peer)| {
        TraceStep { node, micros, event: TraceEvent::from(event), peer }
    });
    (vec(step, 0..6), vec(any::<u32>(), 0..3), any::<u16>())
        .prop_map(|(steps, untraced, omitted)| Box::new(Trace { steps, untraced, omitted }))
}

fn latency_samples() -> impl Strategy<Value = LatencySamples> {
    (any::<(u32, u32)>(), vec(any::<u32>(), 0..4))
        .prop_map(|((count, age_ms), micros)| LatencySamples { count, age_ms, micros })
}

/// Generates explain replies. The quorum is valid, because an invalid one fails to decode.
fn explain_reply() -> BoxedStrategy<ExplainReply> {
    let measured = latency_samples;
    let health = prop_oneof![
        select(vec![
            ReplicaHealth::Up,
            ReplicaHealth::Unknown,
            ReplicaHealth::Silent,
            ReplicaHealth::Recovering
        ]),
        any::<String>().prop_map(ReplicaHealth::Down),
    ];
    let replica = (any::<(u32, String, u32)>(), health, (measured(), measured(), measured()))
        .prop_map(|((node, zone, round_trip_micros), health, (fetch, written, durable))| {
            ReplicaInfo { node, zone, health, round_trip_micros, fetch, written, durable }
        });
    let nodes = || vec(any::<u32>(), 0..4);
    let head = any::<(u32, u64, u16, u64, u8)>();
    (head, 1..9_u8, (nodes(), option::of(nodes()), nodes()), vec(replica, 0..4))
        .prop_map(|(head, n, (owners, joining, fallbacks), replicas)| ExplainReply {
            node: head.0,
            token: head.1,
            partition: head.2,
            changed_in: head.3,
            quorum: Quorum::new(&QuorumRequest::default(), n).expect("n is above 0"),
            max_staleness_ms: None,
            datacenters: Default::default(),
            repair: Default::default(),
            bucket_n: head.4,
            owners,
            joining,
            fallbacks,
            replicas,
        })
        .boxed()
}

fn write_response() -> impl Strategy<Value = WriteResponse> {
    (bytes(), bytes(), any::<(u32, u32, u64)>(), receipt(), any::<(u32, u32)>()).prop_map(
        |(context, session, dot, receipt, (added, removed))| {
            let returned =
                ReturnedValue { added, removed, expires_ms: None, reading: Bytes::new() };
            WriteResponse { context, session, dot, receipt, returned }
        },
    )
}

fn read_response() -> impl Strategy<Value = ReadResponse> {
    (bytes(), receipt(), bytes()).prop_map(|(context, receipt, reading)| ReadResponse {
        context,
        receipt,
        expires_ms: None,
        reading,
    })
}

/// Derives a histogram with some nonempty buckets from a seed.
fn histogram(seed: u64) -> SparseHistogram {
    SparseHistogram::from_counts(std::array::from_fn(|index| {
        seed.rotate_left(index as u32) & (seed >> 32)
    }))
}

fn status() -> BoxedStrategy<NodeStatus> {
    let peer = any::<(u32, bool, u32, u64, String)>().prop_map(|parts| {
        let (node, up, round_trip_micros, hints, reason) = parts;
        PeerStatus { node, up, round_trip_micros, hints, reason }
    });
    let ids = any::<(u32, u32, u64, String, String, String)>();
    let diagnostics = any::<(String, String, u32, i64, String)>();
    (ids, diagnostics, any::<[u64; 28]>(), vec(peer, 0..4))
        .prop_map(|(ids, diagnostics, counts, peers)| NodeStatus {
            node: ids.0,
            incarnation: ids.1,
            epoch: ids.2,
            version: ids.3,
            uptime_ms: counts[0],
            wall_ms: counts[1],
            clock_ahead_ms: diagnostics.3,
            clock_problem: diagnostics.4,
            resident_bytes: counts[11],
            cpu_micros: counts[12],
            keys: counts[2],
            disk_bytes: counts[3],
            free_bytes: counts[13],
            read_only: ids.4,
            certificate_expires_ms: counts[14],
            certificate_problem: ids.5,
            trust: atoll_wire::TrustStatus { ca_expires_ms: counts[14], ..Default::default() },
            durable_sequence: counts[4],
            starting_reason: diagnostics.0,
            recovery_reason: diagnostics.1,
            unverified_partitions: diagnostics.2,
            unverified_keys: counts[17],
            tombstones: counts[18],
            scrubbed: (counts[19], counts[20]),
            scrubs: counts[21],
            hints: counts[5],
            hint_bytes: counts[15],
            hints_refused: counts[6],
            disk_reads: counts[7],
            blocking_reads: counts[5],
            corrupt_records: counts[7],
            repaired: counts[8],
            exchanged: counts[22],
            compared_ms_ago: counts[23],
            writes: counts[9],
            reads: counts[10],
            hedges: counts[16],
            write_times: histogram(counts[24]),
            read_times: histogram(counts[25]),
            unmet: counts[26],
            reads_behind: counts[27],
            peers,
            collected: counts[1],
            expired: counts[2],
            gc_lag_ms: counts[3],
            gc_blocked_reason: counts[4].to_string(),
            gc_blockers: Vec::new(),
            quarantined_ranges: counts[5],
            is_draining: counts[5] % 2 == 1,
            peer_diagnoses: Default::default(),
            missed_goals: Vec::new(),
            datacenters: Vec::new(),
            unconfirmed: vec![ids.1; (counts[0] % 3) as usize],
            waits_for: vec![ids.0; (counts[1] % 3) as usize],
            protocol: 6,
        })
        .boxed()
}

fn failure() -> impl Strategy<Value = Failure> {
    let applied = any::<u8>().prop_map(WriteEffect::Applied);
    let effect = prop_oneof![Just(WriteEffect::NotApplied), applied, Just(WriteEffect::Unknown)];
    let numbers = any::<(u8, u8, u32, String)>();
    (select(ErrorCode::ALL), effect, numbers, option::of(receipt())).prop_map(
        |(code, effect, (received, needed, retry_after_ms, detail), receipt)| Failure {
            code,
            effect,
            received,
            needed,
            retry_after_ms,
            detail,
            receipt: receipt.map(Box::new),
            entry: u16::from(needed).pow(2).checked_sub(128 * 128),
            reason: Default::default(),
            released_write: Bytes::new(),
        },
    )
}

pub(super) fn reply() -> impl Strategy<Value = (MessageKind, Reply)> {
    let welcome = (any::<u32>(), any::<[u8; 16]>(), select(&Role::ALL[..]), any::<u16>()).prop_map(
        |(node, cluster, role, protocol)| {
            let addresses = vec![(atoll_ring::NodeId(node), (cluster, protocol).into())];
            Reply::Welcome(HelloReply {
                node,
                cluster,
                role,
                protocol,
                addresses,
                request_threads: cluster[0],
            })
        },
    );
    let pong = (any::<(u32, u64, u64)>(), any::<(u64, u32)>(), roots()).prop_map(
        |((node, start_id, wall_ms), (fence, min_round), roots)| {
            let buckets = wall_ms ^ 1;
            let news = atoll_wire::LivenessNews { suspected: Vec::new(), returned: vec![node] };
            Reply::Pong(Pong {
                is_upgrading_indexes: false,
                node,
                start_id,
                fence,
                min_round,
                roots,
                wall_ms,
                buckets,
                news,
                time_ms: wall_ms.checked_sub(buckets),
                protocol: 6,
            })
        },
    );
    let fetched = (any::<bool>(), select(RECOVERY_STATUSES), option::of(trace()), bytes())
        .prop_map(|(exists, recovery_status, trace, state)| {
            let omitted_bytes = state.len() as u32;
            let (digest_matches, promised) = (!exists, exists.then(ballot));
            Reply::Fetched(FetchReply {
                copied: exists,
                fence: omitted_bytes.into(),
                exists,
                recovery_status,
                trace,
                omitted_bytes,
                digest_matches,
                promised,
                watermark: Default::default(),
                state,
            })
        });
    let replicated = (any::<bool>(), option::of(trace()), any::<bool>()).prop_map(
        |(durable, trace, may_be_outdated)| {
            let promised = durable.then(ballot);
            Reply::Replicated(ReplicateReply {
                durable,
                trace,
                may_be_outdated,
                promised,
                fence: 7,
            })
        },
    );
    let with_kind = |kind: MessageKind| move |reply: Reply| (kind, reply);
    prop_oneof![
        welcome.prop_map(with_kind(MessageKind::Hello)),
        pong.prop_map(with_kind(MessageKind::Ping)),
        bytes().prop_map(|view| (MessageKind::View, Reply::View(ViewReply { view }))),
        status().prop_map(|status| (MessageKind::Status, Reply::Status(Box::new(status)))),
        (bytes(), any::<u32>(), any::<(u32, u32)>(), receipt(), bytes()).prop_map(
            |(page, scanned, partitions, receipt, keys)| {
                (
                    MessageKind::List,
                    Reply::Listed(ListReply { page, scanned, partitions, receipt, keys }),
                )
            }
        ),
        (bytes(), any::<u32>(), select(RECOVERY_STATUSES), bytes()).prop_map(
            |(last, examined, recovery_status, rows)| {
                (
                    MessageKind::Scan,
                    Reply::Scanned(ScanReply {
                        last,
                        examined,
                        recovery_status,
                        following: vec![recovery_status; examined as usize % 4],
                        rows,
                    }),
                )
            }
        ),
        (bytes(), any::<(u64, u64)>(), receipt(), bytes()).prop_map(
            |(next, (count, scanned), receipt, rows)| {
                (
                    MessageKind::Range,
                    Reply::Range(RangeReply {
                        next,
                        count,
                        scanned,
                        receipt,
                        left_out: None,
                        rows,
                    }),
                )
            }
        ),
        (option::of(bytes()), any::<u64>(), bytes()).prop_map(|(end, epoch, entries)| {
            (MessageKind::IndexScan, Reply::IndexScanned(IndexScanReply { end, epoch, entries }))
        }),
        (bytes(), any::<(bool, u64)>(), bytes()).prop_map(|(end, (matches, token), tail)| {
            (
                MessageKind::RangeScan,
                Reply::RangeScanned(RangeScanReply {
                    end: Some(end),
                    hash_matches: matches,
                    recovery_status: RecoveryStatus::Verified,
                    watermark: Default::default(),
                    fence: token,
                    rows: tail,
                }),
            )
        }),
        bytes().prop_map(|replies| (MessageKind::Many, Reply::Many(ManyReply { replies }))),
        bytes().prop_map(|replies| (MessageKind::Transact, Reply::Many(ManyReply { replies }))),
        write_response().prop_map(|stored| (MessageKind::StrongWrite, Reply::Written(stored))),
        bytes().prop_map(|items| (MessageKind::Batch, Reply::Batched(InternodeBatch { items }))),
        write_response().prop_map(|stored| (MessageKind::Write, Reply::Written(stored))),
        read_response().prop_map(|found| (MessageKind::Get, Reply::Found(found))),
        explain_reply().prop_map(|all| (MessageKind::Explain, Reply::Explained(Box::new(all)))),
        vec((any::<(u32, bool)>(), latency_samples(), latency_samples()), 0..4).prop_map(|nodes| {
            let latencies = |((node, is_down), fetch, durable)| NodeHopLatencies {
                node,
                is_down,
                fetch,
                written: Default::default(),
                durable,
            };
            let nodes = nodes.into_iter().map(latencies).collect();
            (MessageKind::HopLatencies, Reply::HopLatencies(HopLatencyReport { nodes }))
        }),
        replicated.prop_map(with_kind(MessageKind::Replicate)),
        fetched.prop_map(with_kind(MessageKind::Fetch)),
        repair_replies(),
        membership_replies(),
        bucket_replies(),
        (select(&MessageKind::ALL[..]), failure())
            .prop_map(|(kind, failure)| (kind, Reply::Failed(Box::new(failure)))),
    ]
}

/// Generates bucket replies.
fn bucket_replies() -> BoxedStrategy<(MessageKind, Reply)> {
    let nodes = || vec(any::<u32>(), 0..4);
    let changed = (any::<([u8; 16], bool)>(), nodes(), nodes()).prop_map(
        |((bucket, changed), acknowledged, missing)| {
            let bucket = BucketId(bucket);
            Reply::BucketChanged(BucketChangeReply { bucket, changed, acknowledged, missing })
        },
    );
    let all = (any::<u64>(), bytes()).prop_map(|(digest, registry)| {
        Reply::Buckets(BucketsReply {
            digest,
            time_ms: digest.checked_mul(2),
            builds: Vec::new(),
            hides_default: false,
            registry,
        })
    });
    prop_oneof![
        changed.prop_map(|reply| (MessageKind::BucketChange, reply)),
        all.prop_map(|reply| (MessageKind::Buckets, reply)),
    ]
    .boxed()
}

/// Generates repair and maintenance replies. Tails are arbitrary bytes, because the frame codec
/// does not interpret them.
fn repair_replies() -> BoxedStrategy<(MessageKind, Reply)> {
    let with_kind = |kind: MessageKind| move |reply: Reply| (kind, reply);
    let recalled = (any::<(u32, bool)>(), start()).prop_map(|((round, is_duplicate), start)| {
        Reply::Recalled(RecallReply { is_duplicate, start, round })
    });
    let differing = || bytes().prop_map(|which| Reply::Differing(CompareReply { which }));
    prop_oneof![
        bytes().prop_map(|partitions| (
            MessageKind::RepairStatus,
            Reply::RepairStatus(RepairReport { partitions })
        )),
        any::<u32>().prop_map(|partitions| (
            MessageKind::RepairRun,
            Reply::RepairRun(RepairStarted { partitions })
        )),
        (any::<bool>(), bytes())
            .prop_map(|(more, rows)| (MessageKind::Dump, Reply::Dumped(DumpReply { more, rows }))),
        (any::<([u8; 16], bool)>(), bytes()).prop_map(|((checksum, is_cached), data)| (
            MessageKind::Backup,
            Reply::BackedUp(BackupPage {
                status: BackupStatus::default(),
                checksum,
                is_cached,
                data,
                min_protocol: 6
            })
        )),
        (faults(), any::<u64>()).prop_map(|(list, wall_ms)| (
            MessageKind::Faults,
            Reply::Faults(Box::new(FaultsReport { list, wall_ms }))
        )),
        recalled.prop_map(with_kind(MessageKind::Recall)),
        differing().prop_map(with_kind(MessageKind::CompareRoots)),
        differing().prop_map(with_kind(MessageKind::Compare)),
        bytes()
            .prop_map(|entries| (MessageKind::Entries, Reply::Unmatched(EntriesReply { entries }))),
    ]
    .boxed()
}

/// Generates membership replies.
fn membership_replies() -> BoxedStrategy<(MessageKind, Reply)> {
    let reasons = ("[a-z ]{0,20}", "[a-z ]{0,20}");
    let moves = (option::of(any::<u32>()), any::<(u8, u64, u64)>(), reasons, bytes());
    let moves = moves.prop_map(|(leader, (voters_reachable, orphans, hints), reasons, moves)| {
        let (frozen, voters_wait) = reasons;
        Reply::Moves(MovesReport {
            leader,
            voters_reachable,
            frozen,
            voters_wait,
            orphans,
            hints,
            moves,
        })
    });
    prop_oneof![
        any::<u64>()
            .prop_map(|epoch| (MessageKind::Propose, Reply::Proposed(ProposeReply { epoch }))),
        moves.prop_map(|report| (MessageKind::Moves, report)),
        bytes().prop_map(|message| (MessageKind::Raft, Reply::Raft(RaftReply { message }))),
        (any::<bool>(), bytes())
            .prop_map(|(more, rows)| (MessageKind::Copy, Reply::Copied(DumpReply { more, rows }))),
        bytes().prop_map(|flags| (MessageKind::Covered, Reply::Covering(CoverageReply { flags }))),
        (any::<[u64; 4]>(), any::<(bool, u16)>(), bytes()).prop_map(
            |([log, oldest, from, to], (is_complete, partition), changes)| {
                let (epoch, excluded) =
                    (to, [atoll_ring::Partition(partition)].into_iter().collect());
                let reply =
                    ChangesReply { log, epoch, oldest, from, to, is_complete, excluded, changes };
                (MessageKind::Changes, Reply::Changes(reply))
            }
        ),
    ]
    .boxed()
}

pub(super) fn dumped_row() -> impl Strategy<Value = DumpedRow> {
    (bytes(), bytes(), option::of(any::<u32>()), any::<bool>(), option::of(bytes())).prop_map(
        |(row, key, hint_for, unverified, state)| DumpedRow {
            row,
            key,
            hint_for,
            unverified,
            state,
        },
    )
}

pub(super) fn partition_repair() -> impl Strategy<Value = PartitionRepair> {
    any::<(u16, u64, bool, u64, u64, u32)>().prop_map(
        |(partition, in_sync_ms_ago, unverified, keys_repaired, bytes, backlog)| PartitionRepair {
            partition,
            in_sync_ms_ago,
            unverified,
            keys_repaired,
            bytes,
            backlog,
        },
    )
}

fn ballot() -> Ballot {
    Ballot { partition_epoch: Epoch(300), round: 2, node: NodeId(3), start: u64::MAX }
}
