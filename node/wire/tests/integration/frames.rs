//! Well-formed frames round-trip, and malformed frames are rejected.

use atoll_antientropy::Kind as ValueKind;
use atoll_paxos::{Ballot, ChangeCondition, TransactionPhase};
use atoll_ring::{ConsistencyLevel, Epoch, NodeId, Quorum, QuorumRequest};
use atoll_wire::{
    AckLevel, BackupExtent, BackupPage, BackupRequest, BackupStatus, BackupStep, BatchReply,
    BucketChange, BucketChangeReply, BucketId, BucketsQuery, BucketsReply, Channel, CompareReply,
    CompareRequest, CompareRootsRequest, ConsensusResult, CopyRequest, CopyRows, CoverageReply,
    CoverageRequest, DumpReply, DumpRequest, DumpedRow, EntriesReply, EntriesRequest, Envelope,
    ErrorCode, ExplainReply, ExplainRequest, Failure, FaultList, FaultsReport, FaultsRequest,
    FetchReply, FetchRequest, Frame, FrameError, GcReply, GcRequest, GcStep, GetRequest, Hello,
    HelloReply, HopLatencyQuery, HopLatencyReport, InternodeBatch, LatencySummary, ListReply,
    ListRequest, ManyReply, ManyRequest, MessageKind, MovesQuery, MovesReport, NodeHopLatencies,
    NodeStart, NodeStatus, PartitionRepair, PeerStatus, Ping, Pong, ProposeReply, ProposeRequest,
    RaftReply, RaftRequest, ReadRepairMode, ReadResponse, RecallReply, RecallRequest, Receipt,
    RecoveryStatus, RegistryChange, RepairQuery, RepairReport, RepairRun, RepairStarted,
    ReplicaHealth, ReplicaInfo, ReplicaOutcome, ReplicaReport, ReplicateReply, ReplicateRequest,
    Reply, Request, ReturnedValue, Role, RootsDigest, ScanReply, ScanRequest, ScannedRow,
    SparseHistogram, StatusQuery, StrongWrite, Trace, TraceEvent, TraceStep, TransactRequest,
    ViewQuery, ViewReply, WriteEffect, WriteRequest, WriteResponse,
    bucket::{BucketProperty, BucketSpec, Properties, PropertyUpdate},
    changes::{ChangesReply, ChangesRequest},
    faults::{ClockFault, DiskFault, FaultWindow, LinkFault, Probability},
    feed::{FeedEntry, FeedReply, FeedRow, FeedScanReply, MarkerScanReply},
    frame::{FIXED_BYTES, encode_reply, encode_request, peek_length},
    gc::decode_watermarks,
    keys::RepairScan,
    limits::{
        COMPARE_TAIL_BYTES_MAX, DUMP_TAIL_BYTES_MAX, HEADER_BYTES_MAX, KEYS_TAIL_BYTES_MAX,
        MANY_TAIL_BYTES_MAX, OPERATION_TAIL_BYTES_MAX, PARTITIONS_TAIL_BYTES_MAX,
        REGISTRY_TAIL_BYTES_MAX, STATE_TAIL_BYTES_MAX, TRANSACTION_TAIL_BYTES_MAX,
        VIEW_TAIL_BYTES_MAX, WATERMARKS_TAIL_BYTES_MAX,
    },
    membership::InquiryMessage,
    range::{RangeReply, RangeRequest, RangeScan, RangeScanReply},
};
use bytes::Bytes;
use proptest::{collection::vec, option, prelude::*, sample::select};

const VERSION_OFFSET: usize = 4;
const KIND_OFFSET: usize = 5;
const FLAGS_OFFSET: usize = 6;
const HEADER_LENGTH_OFFSET: usize = 16;
const FLAG_REPLY: u16 = 1;
const FLAG_FAILED: u16 = 2;

proptest! {
    /// A request round-trips and cannot be decoded as a reply.
    #[test]
    fn request_round_trips(id in any::<u64>(), envelope in envelope(), request in request()) {
        let bytes = concat_frame(encode_request(id, &envelope, &request));
        prop_assert_eq!(peek_length(&bytes), Ok(Some(bytes.len())));
        let frame = Frame::parse(&bytes).expect("a valid frame");
        prop_assert_eq!((frame.id, frame.kind, frame.reply), (id, request.kind(), false));
        prop_assert_eq!(frame.request(), Ok((envelope, request)));
        prop_assert_eq!(frame.reply(), Err(FrameError::Direction));
    }

    /// A reply round-trips and cannot be decoded as a request.
    #[test]
    fn reply_round_trips(id in any::<u64>(), epoch in any::<u64>(), (kind, reply) in reply()) {
        let bytes = concat_frame(encode_reply(kind, id, Epoch(epoch), &reply));
        prop_assert_eq!(peek_length(&bytes), Ok(Some(bytes.len())));
        let frame = Frame::parse(&bytes).expect("a valid frame");
        prop_assert_eq!((frame.id, frame.kind, frame.reply), (id, kind, true));
        prop_assert_eq!(frame.reply(), Ok((Epoch(epoch), reply)));
        prop_assert_eq!(frame.request(), Err(FrameError::Direction));
    }

    /// A failure is valid for every kind, and some kinds share a reply type.
    #[test]
    fn reply_of_wrong_kind_cannot_be_encoded((kind, reply) in reply(), other in select(&MessageKind::ALL[..])) {
        let reply_kind = |kind| match kind {
            MessageKind::CompareRoots => MessageKind::Compare,
            MessageKind::StrongWrite | MessageKind::Restore => MessageKind::Write,
            MessageKind::Transact => MessageKind::Many,
            other => other,
        };
        let fits = reply_kind(kind) == reply_kind(other) || matches!(reply, Reply::Failed(_));
        let expected = if fits { None } else { Some(FrameError::Direction) };
        prop_assert_eq!(encode_reply(other, 1, Epoch(1), &reply).err(), expected);
    }

    #[test]
    fn random_bytes_do_not_panic(bytes in vec(any::<u8>(), 0..4096)) {
        decode_all(bytes);
    }

    /// A valid prefix lets the random bytes reach the header decoders.
    #[test]
    fn random_header_after_valid_prefix_does_not_panic(
        kind in select(&MessageKind::ALL[..]),
        flags in select(&[0, FLAG_REPLY, FLAG_REPLY | FLAG_FAILED][..]),
        header in vec(any::<u8>(), 0..600),
        tail in vec(any::<u8>(), 0..64),
    ) {
        decode_all(raw_frame(kind, flags, &header, &tail));
    }

    #[test]
    fn corrupted_frame_does_not_panic(
        bytes in any_frame(),
        damage in vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
    ) {
        let mut bytes = bytes.to_vec();
        for (at, byte) in damage {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        decode_all(bytes);
    }

    /// `peek_length` reports the full length as soon as it has 8 bytes.
    #[test]
    fn truncated_frame_is_rejected(bytes in any_frame()) {
        for length in 0..bytes.len() {
            let cut = bytes.slice(..length);
            prop_assert_eq!(Frame::parse(&cut), Err(FrameError::Short));
            let known = (length >= 8).then_some(bytes.len());
            prop_assert_eq!(peek_length(&cut), Ok(known));
        }
    }

    #[test]
    fn length_over_limit_is_rejected(
        length in any::<u32>(),
        kind in select(&MessageKind::ALL[..]),
        flags in 0u16..4,
    ) {
        let mut head = raw_frame(kind, flags, &[], &[]);
        head[..4].copy_from_slice(&length.to_le_bytes());
        let cap = FIXED_BYTES - 4 + HEADER_BYTES_MAX + tail_cap(kind, flags);
        let length = length as usize;
        let expected = match length {
            0..14 => Err(FrameError::Short),
            _ if length > cap => Err(FrameError::TooLong { length, cap }),
            _ => Ok(Some(length + 4)),
        };
        prop_assert_eq!(peek_length(&head), expected);
    }

    /// Covers fields appended to the envelope or epoch, and to the body.
    #[test]
    fn fields_appended_by_later_version_are_ignored(
        bytes in any_frame(),
        (first, last) in (vec(any::<u8>(), 0..20), vec(any::<u8>(), 0..20)),
    ) {
        let frame = Frame::parse(&bytes).expect("a valid frame");
        let header_length = u16::from_le_bytes([bytes[HEADER_LENGTH_OFFSET], bytes[HEADER_LENGTH_OFFSET + 1]]);
        let (header, tail) = bytes[FIXED_BYTES..].split_at(header_length.into());
        let (length, parts) = header.split_first_chunk().expect("the length of the first part");
        let (envelope, body) = parts.split_at(u32::from_le_bytes(*length) as usize);
        let flags = u16::from_le_bytes([bytes[FLAGS_OFFSET], bytes[FLAGS_OFFSET + 1]]);
        let longer = [&part(&[envelope, &first].concat())[..], body, &last].concat();
        let later = Frame::parse(&raw_frame(frame.kind, flags, &longer, tail).into()).expect("a frame");
        prop_assert_eq!(later.request(), frame.request());
        prop_assert_eq!(later.reply(), frame.reply());
    }

    /// Pages and reports round-trip. A page that is truncated inside a row is rejected.
    #[test]
    fn row_lists_round_trip_and_reject_partial_rows(
        rows in vec(dumped_row(), 0..6),
        partitions in vec(partition_repair(), 0..6),
        cut in any::<prop::sample::Index>(),
    ) {
        let page = DumpReply::new(&rows, true);
        prop_assert_eq!(page.decode_rows(), Some(rows.clone()));
        let mut row_ends: Vec<usize> = (0..=rows.len()).map(|n| DumpReply::new(&rows[..n], true).rows.len()).collect();
        row_ends.dedup();
        let at = cut.index(page.rows.len() + 1);
        let shorter = DumpReply { more: true, rows: page.rows.slice(..at) };
        prop_assert_eq!(shorter.decode_rows().is_some(), row_ends.contains(&at));

        let mut partitions = partitions;
        partitions.sort_by_key(|partition| partition.partition);
        partitions.dedup_by_key(|partition| partition.partition);
        let report = RepairReport::new(&partitions);
        prop_assert_eq!(report.decode_partitions(), Some(partitions.clone()));
        let twice = [&report.partitions[..], &report.partitions[..]].concat();
        let twice = RepairReport { partitions: twice.into() };
        prop_assert_eq!(twice.decode_partitions().is_some(), partitions.is_empty());
    }
}

/// These checks precede any use of the length field.
#[test]
fn unknown_version_kind_or_flags_are_rejected() {
    let good = raw_frame(MessageKind::Ping, 0, &[], &[]);
    for version in (0..=u8::MAX).filter(|version| *version != good[VERSION_OFFSET]) {
        let mut frame = good.clone();
        frame[VERSION_OFFSET] = version;
        assert_eq!(peek_length(&frame), Err(FrameError::Version(version)));
        assert_eq!(Frame::parse(&frame.into()), Err(FrameError::Version(version)));
    }
    let known = MessageKind::ALL.map(MessageKind::number);
    for kind in (0..=u8::MAX).filter(|kind| !known.contains(kind)) {
        let mut frame = good.clone();
        frame[KIND_OFFSET] = kind;
        assert_eq!(peek_length(&frame), Err(FrameError::Kind(kind)));
        assert_eq!(Frame::parse(&frame.into()), Err(FrameError::Kind(kind)));
    }
    for flags in (2..16).map(|bit| 1u16 << bit) {
        let frame = raw_frame(MessageKind::Ping, flags | FLAG_REPLY, &[], &[]);
        assert_eq!(peek_length(&frame), Err(FrameError::Flags(flags | FLAG_REPLY)));
    }
}

/// A frame with the failed flag but without the reply flag is neither a request nor a reply.
#[test]
fn failed_flag_without_reply_flag_is_rejected() {
    for kind in MessageKind::ALL {
        let frame = Frame::parse(&raw_frame(kind, FLAG_FAILED, &[], &[]).into()).expect("a frame");
        assert_eq!(frame.request(), Err(FrameError::Direction));
        assert_eq!(frame.reply(), Err(FrameError::Direction));
    }
}

/// Checks the limits against an independent table. A tail exactly at the limit is accepted, and one
/// more byte is rejected. A failure reply has a tail only for a write.
#[test]
fn oversized_tail_is_rejected_by_encoder_and_decoder() {
    let kinds = MessageKind::ALL.into_iter();
    for (kind, flags) in kinds.flat_map(|kind| [0, 1, 3].map(|flags| (kind, flags))) {
        let cap = tail_cap(kind, flags);
        let tail = Bytes::from(vec![0; cap + 1]);
        let over = FrameError::TooLong { length: cap + 1, cap };
        assert!(Frame::parse(&raw_frame(kind, flags, &[], &tail[1..]).into()).is_ok(), "{kind:?}");
        // The length field alone cannot reveal this, because it allows for a full header.
        assert_eq!(Frame::parse(&raw_frame(kind, flags, &[], &tail).into()), Err(over), "{kind:?}");
        for (tail, expected) in [(tail.slice(1..), None), (tail, Some(over))] {
            if let Some(written) = write_with_tail(kind, flags, tail) {
                assert_eq!(written.err(), expected, "{kind:?}");
            }
        }
    }
}

#[test]
fn oversized_header_is_rejected_by_encoder_and_decoder() {
    let write = |length: usize| {
        let body = WriteRequest { context: vec![0; length].into(), ..plain_write() };
        encode_request(1, &plain_envelope(), &Request::Write(body))
    };
    let header_len = write(HEADER_BYTES_MAX - 100).expect("fits")[0].len() - FIXED_BYTES;
    let capacity = HEADER_BYTES_MAX - header_len + HEADER_BYTES_MAX - 100;
    assert!(write(capacity).is_ok());
    let over = FrameError::TooLong { length: HEADER_BYTES_MAX + 1, cap: HEADER_BYTES_MAX };
    assert_eq!(write(capacity + 1), Err(over));

    // Only a kind with a tail allows a frame large enough for an oversized header.
    let frame = raw_frame(MessageKind::Write, 0, &vec![0; HEADER_BYTES_MAX + 1], &[]);
    assert_eq!(Frame::parse(&frame.into()), Err(over));
    let frame = raw_frame(MessageKind::Write, 0, &vec![0; HEADER_BYTES_MAX], &[]);
    assert!(Frame::parse(&frame.into()).is_ok());
}

#[test]
fn header_length_past_end_of_frame_is_rejected() {
    let mut frame = raw_frame(MessageKind::Write, 0, &[0; 10], &[]);
    frame[HEADER_LENGTH_OFFSET] = 11;
    assert_eq!(Frame::parse(&frame.into()), Err(FrameError::Short));
}

/// Decodes the worst-case header: as many minimal list elements as fit. Memory use stays within a
/// few dozen times the header limit, or 1 to 2 MB. (Serde does not preallocate for a list that
/// claims more elements than there are bytes left. Otherwise it preallocates the claimed length, up
/// to 1 MB.)
#[test]
fn malicious_header_uses_bounded_memory() {
    let budget = 32 * HEADER_BYTES_MAX;

    // A status reply filled with peers of five bytes each.
    let empty = NodeStatus::default();
    let head = [part(&[0]), postcard::to_stdvec(&empty).expect("in memory")].concat();
    let head = &head[..head.len() - 11]; // Omit the peer count and the fields after it.
    let peers = (HEADER_BYTES_MAX - head.len() - 3) / 5;
    let header = [head, &varint(peers as u64), &vec![0; peers * 5]].concat();
    let frame = Frame::parse(&raw_frame(MessageKind::Status, FLAG_REPLY, &header, &[]).into())
        .expect("a frame");
    let Ok((_, Reply::Status(status))) = frame.reply() else {
        panic!("all-zero peers must decode")
    };
    assert_eq!(status.peers.len(), peers);
    assert!(status.peers.capacity() * size_of::<PeerStatus>() <= budget);
}

/// Fills a header with false lengths, for every kind and both directions. Messages without length
/// fields decode them as numbers.
#[test]
fn false_lengths_do_not_panic() {
    for claim in [HEADER_BYTES_MAX as u64 / 2, u64::from(u32::MAX), u64::MAX] {
        let false_lengths = varint(claim).repeat(HEADER_BYTES_MAX / varint(claim).len() - 10);
        let (unpacked, header) = (
            raw_frame(MessageKind::Get, 0, &false_lengths, &[]),
            [part(&varint(claim)), false_lengths].concat(),
        );
        let frame = Frame::parse(&unpacked.into()).expect("a frame");
        assert_eq!(frame.request(), Err(FrameError::Header), "the first part exceeds the header");
        for (kind, flags) in
            MessageKind::ALL.into_iter().flat_map(|kind| [0, 1, 3].map(|f| (kind, f)))
        {
            decode_all(raw_frame(kind, flags, &header, &[]));
        }
        let reply_frame =
            Frame::parse(&raw_frame(MessageKind::Get, FLAG_REPLY, &header, &[]).into())
                .expect("a frame");
        assert_eq!(reply_frame.reply(), Err(FrameError::Header));
    }
}

/// Runs every decoder that is applied to untrusted frames.
fn decode_all(bytes: Vec<u8>) {
    let _ = peek_length(&bytes);
    if let Ok(frame) = Frame::parse(&bytes.into()) {
        if let Ok((_, Request::Collect(body))) = frame.request() {
            drop(decode_watermarks(&body.watermarks));
        }
        if let Ok((_, Reply::Changes(body))) = frame.reply() {
            drop(body.decode_changes());
        }
        if let Ok((_, Request::Covered(body))) = frame.request() {
            drop(body.decode_rows());
        }
        if let Ok((_, Request::Transact(transact))) = frame.request() {
            drop(transact.decode_parts());
        }
        if let Ok((_, Request::Many(many))) = frame.request() {
            drop(many.decode_items());
        }
        if let Ok((_, Request::Batch(batch))) = frame.request() {
            drop(batch.decode_frames());
        }
        match frame.reply() {
            Ok((_, Reply::Dumped(dumped))) => drop(dumped.decode_rows()),
            Ok((_, Reply::RepairStatus(report))) => drop(report.decode_partitions()),
            Ok((_, Reply::Moves(report))) => drop(report.decode_moves()),
            Ok((_, Reply::Copied(page))) => drop(page.decode_rows()),
            Ok((_, Reply::Many(many))) => drop(many.decode_replies()),
            Ok((_, Reply::Batched(batched))) => drop(batched.decode_frames()),
            Ok((_, Reply::Feed(page))) => drop(FeedRow::decode_all(&page.rows)),
            Ok((_, Reply::FeedScanned(page))) => drop(FeedEntry::decode_all(&page.entries)),
            Ok((_, Reply::Markers(page))) => drop(page.decode_keys()),
            Ok((_, Reply::Listed(page))) => drop(page.decode_keys()),
            Ok((_, Reply::Scanned(page))) => drop(ScannedRow::decode_all(&page.rows)),
            Ok((_, Reply::RepairScanned(page))) => drop(ScannedRow::decode_all(&page.rows)),
            _ => (),
        }
    }
}

/// Builds a frame without any validation.
fn raw_frame(kind: MessageKind, flags: u16, header: &[u8], tail: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(FIXED_BYTES + header.len() + tail.len());
    let length = FIXED_BYTES - 4 + header.len() + tail.len();
    frame.extend((length as u32).to_le_bytes());
    frame.extend([1, kind.number()]);
    frame.extend(flags.to_le_bytes());
    frame.extend(77u64.to_le_bytes());
    frame.extend((header.len() as u16).to_le_bytes());
    frame.extend(header);
    frame.extend(tail);
    frame
}

/// Encodes a length-prefixed message part.
fn part(fields: &[u8]) -> Vec<u8> {
    [&(fields.len() as u32).to_le_bytes()[..], fields].concat()
}

fn plain_write() -> WriteRequest {
    WriteRequest {
        key: Bytes::new(),
        context: Bytes::new(),
        session: None,
        quorum: QuorumRequest::default(),
        ttl_ms: None,
        expires_ms: None,
        keep_ttl: false,
        hops: 0,
        user: 0,
        condition: ChangeCondition::None,
        is_retry: false,
        returning: false,
        is_restore: false,
        operation: Bytes::new(),
    }
}

fn varint(number: u64) -> Vec<u8> {
    postcard::to_stdvec(&number).expect("in memory")
}

fn tail_cap(kind: MessageKind, flags: u16) -> usize {
    match (kind, flags) {
        (MessageKind::Write, 0 | FLAG_FAILED) => atoll_wire::limits::WRITE_TAIL_BYTES_MAX,
        (MessageKind::Write, flags) if flags & FLAG_FAILED != 0 => STATE_TAIL_BYTES_MAX,
        (MessageKind::Range | MessageKind::RangeScan, 0) => KEYS_TAIL_BYTES_MAX,
        (MessageKind::Range | MessageKind::RangeScan, FLAG_REPLY) => DUMP_TAIL_BYTES_MAX,
        (MessageKind::StrongWrite, 0) => OPERATION_TAIL_BYTES_MAX,
        (MessageKind::Transact, 0) => TRANSACTION_TAIL_BYTES_MAX,
        (MessageKind::Transact, FLAG_REPLY) => MANY_TAIL_BYTES_MAX,
        (MessageKind::Many | MessageKind::Batch, 0 | FLAG_REPLY) => MANY_TAIL_BYTES_MAX,
        (MessageKind::List | MessageKind::Scan | MessageKind::RepairScan, FLAG_REPLY) => {
            KEYS_TAIL_BYTES_MAX
        }
        (MessageKind::Replicate | MessageKind::Relay | MessageKind::Restore, 0)
        | (MessageKind::Write | MessageKind::Get | MessageKind::Fetch, FLAG_REPLY) => {
            STATE_TAIL_BYTES_MAX
        }
        (MessageKind::RepairStatus | MessageKind::Moves, FLAG_REPLY)
        | (MessageKind::Propose | MessageKind::Inquire, 0) => PARTITIONS_TAIL_BYTES_MAX,
        (MessageKind::View | MessageKind::Inquire, FLAG_REPLY)
        | (MessageKind::Raft, 0 | FLAG_REPLY) => VIEW_TAIL_BYTES_MAX,
        (MessageKind::Dump | MessageKind::Copy | MessageKind::Backup, FLAG_REPLY) => {
            DUMP_TAIL_BYTES_MAX
        }
        (MessageKind::BucketChange, 0) | (MessageKind::Buckets, FLAG_REPLY) => {
            REGISTRY_TAIL_BYTES_MAX
        }
        (
            MessageKind::CompareRoots
            | MessageKind::Compare
            | MessageKind::Entries
            | MessageKind::Covered,
            0 | FLAG_REPLY,
        ) => COMPARE_TAIL_BYTES_MAX,
        (MessageKind::Feed, FLAG_REPLY) => DUMP_TAIL_BYTES_MAX,
        (MessageKind::FeedScan | MessageKind::Markers, FLAG_REPLY) => KEYS_TAIL_BYTES_MAX,
        (MessageKind::Changes, FLAG_REPLY) => COMPARE_TAIL_BYTES_MAX,
        (MessageKind::Collect, 0 | FLAG_REPLY) => WATERMARKS_TAIL_BYTES_MAX,
        // An experiment has no recorded limits.
        (_, 0 | FLAG_REPLY) if kind.number() >= crate::golden::FIRST_EXPERIMENT => {
            kind.frame_bytes_max(flags == FLAG_REPLY) - (FIXED_BYTES - 4 + HEADER_BYTES_MAX)
        }
        (_, _) => 0,
    }
}

/// Encodes a message of this kind with the given tail. Returns `None` if the message has no tail.
fn write_with_tail(
    kind: MessageKind,
    flags: u16,
    tail: Bytes,
) -> Option<Result<atoll_wire::frame::EncodedFrame, FrameError>> {
    let request = |request| Some(encode_request(1, &plain_envelope(), &request));
    let reply = |reply| Some(encode_reply(kind, 1, Epoch(1), &reply));
    let key = Bytes::new();
    match (kind, flags) {
        (MessageKind::Write, 0) => {
            request(Request::Write(WriteRequest { operation: tail, ..plain_write() }))
        }
        (MessageKind::Batch, 0) => request(Request::Batch(InternodeBatch { requests: tail })),
        (MessageKind::Batch, FLAG_REPLY) => reply(Reply::Batched(BatchReply { replies: tail })),
        (MessageKind::Range, 0) => {
            request(Request::Range(RangeRequest { intervals: tail, ..Default::default() }))
        }
        (MessageKind::RangeScan, 0) => {
            request(Request::RangeScan(RangeScan { intervals: tail, ..Default::default() }))
        }
        (MessageKind::Range, FLAG_REPLY) => reply(Reply::Range(RangeReply {
            next: key,
            count: 0,
            scanned: 0,
            receipt: crate::golden::receipt(),
            rows: tail,
        })),
        (MessageKind::RangeScan, FLAG_REPLY) => reply(Reply::RangeScanned(RangeScanReply {
            end: None,
            hash_matches: false,
            recovery_status: RecoveryStatus::Verified,
            watermark: Default::default(),
            fence: 0,
            rows: tail,
        })),
        (MessageKind::List, FLAG_REPLY) => {
            let page = Bytes::new();
            reply(Reply::Listed(ListReply { page, scanned: 0, partitions: (0, 0), keys: tail }))
        }
        (MessageKind::Scan, FLAG_REPLY) => {
            let last = Bytes::new();
            reply(Reply::Scanned(ScanReply {
                last,
                examined: 0,
                recovery_status: RecoveryStatus::Verified,
                rows: tail,
            }))
        }
        (MessageKind::Restore, 0) => {
            request(Request::Restore(WriteRequest { operation: tail, ..plain_write() }))
        }
        (MessageKind::StrongWrite, 0) => {
            let write = WriteRequest { operation: tail, ..plain_write() };
            request(Request::StrongWrite(write.into()))
        }
        (MessageKind::Transact, 0) => {
            let (context, is_retry) = (Bytes::new(), false);
            request(Request::Transact(TransactRequest {
                context,
                is_retry,
                in_order: false,
                parts: tail,
            }))
        }
        (MessageKind::Transact, FLAG_REPLY) => reply(Reply::Many(ManyReply { replies: tail })),
        (MessageKind::Many, 0) => request(Request::Many(ManyRequest { requests: tail })),
        (MessageKind::Many, FLAG_REPLY) => reply(Reply::Many(ManyReply { replies: tail })),
        (MessageKind::Relay, 0) => request(Request::Relay(atoll_wire::RelayRequest {
            forward_to: Vec::new(),
            wait_for: 1,
            wait_ms: 0,
            write: ReplicateRequest::durable(key, tail),
        })),
        (MessageKind::Replicate, 0) => {
            let (ack, hint_for, state) = (AckLevel::Written, None, tail);
            request(Request::Replicate(ReplicateRequest {
                key,
                ack,
                hint_for,
                event: None,
                watermark: Default::default(),
                state,
            }))
        }
        (MessageKind::View, FLAG_REPLY) => reply(Reply::View(ViewReply { view: tail })),
        (MessageKind::Write, FLAG_REPLY) => reply(Reply::Written(WriteResponse {
            context: Bytes::new(),
            session: Bytes::new(),
            dot: (1, 0, 1),
            receipt: empty_receipt(),
            returned: ReturnedValue { reading: tail, ..ReturnedValue::default() },
        })),
        (MessageKind::Get, FLAG_REPLY) => reply(Reply::Found(ReadResponse {
            context: Bytes::new(),
            receipt: empty_receipt(),
            expires_ms: None,
            reading: tail,
        })),
        (MessageKind::Fetch, FLAG_REPLY) => reply(Reply::Fetched(FetchReply {
            copied: false,
            fence: 0,
            exists: true,
            recovery_status: RecoveryStatus::Verified,
            trace: None,
            omitted_bytes: 0,
            digest_matches: false,
            promised: None,
            watermark: Default::default(),
            state: tail,
        })),
        (MessageKind::RepairStatus, FLAG_REPLY) => {
            reply(Reply::RepairStatus(RepairReport { partitions: tail }))
        }
        (MessageKind::Dump, FLAG_REPLY) => {
            reply(Reply::Dumped(DumpReply { more: false, rows: tail }))
        }
        (MessageKind::Backup, FLAG_REPLY) => {
            reply(Reply::BackedUp(BackupPage { data: tail, ..BackupPage::default() }))
        }
        (MessageKind::CompareRoots, 0) => {
            request(Request::CompareRoots(CompareRootsRequest { roots: tail }))
        }
        (MessageKind::Compare, 0) => {
            let (partition, n, level) = (1, 3, 0);
            request(Request::Compare(CompareRequest { partition, n, level, hashes: tail }))
        }
        (MessageKind::Entries, 0) => {
            let (partition, n, level) = (1, 3, 0);
            request(Request::Entries(EntriesRequest { partition, n, level, fingerprints: tail }))
        }
        (MessageKind::CompareRoots | MessageKind::Compare, FLAG_REPLY) => {
            reply(Reply::Differing(CompareReply { which: tail }))
        }
        (MessageKind::Entries, FLAG_REPLY) => {
            reply(Reply::Unmatched(EntriesReply { entries: tail }))
        }
        (MessageKind::Propose, 0) => request(Request::Propose(ProposeRequest { command: tail })),
        (MessageKind::Moves, FLAG_REPLY) => {
            reply(Reply::Moves(MovesReport { moves: tail, ..MovesReport::default() }))
        }
        (MessageKind::Inquire, 0) => request(Request::Inquire(InquiryMessage { message: tail })),
        (MessageKind::Inquire, FLAG_REPLY) => {
            reply(Reply::Inquired(InquiryMessage { message: tail }))
        }
        (MessageKind::Raft, 0) => request(Request::Raft(RaftRequest { message: tail })),
        (MessageKind::Raft, FLAG_REPLY) => reply(Reply::Raft(RaftReply { message: tail })),
        (MessageKind::Copy, FLAG_REPLY) => {
            reply(Reply::Copied(DumpReply { more: false, rows: tail }))
        }
        (MessageKind::Covered, 0) => {
            request(Request::Covered(CoverageRequest { partition: 1, rows: tail }))
        }
        (MessageKind::BucketChange, 0) => request(Request::BucketChange(BucketChange {
            change: RegistryChange::Join,
            requested_ms: 0,
            registry: tail,
        })),
        (MessageKind::Buckets, FLAG_REPLY) => {
            reply(Reply::Buckets(BucketsReply { digest: 1, time_ms: None, registry: tail }))
        }
        (MessageKind::Covered, FLAG_REPLY) => reply(Reply::Covering(CoverageReply { flags: tail })),
        (MessageKind::Feed, FLAG_REPLY) => {
            reply(Reply::Feed(FeedReply { rows: tail, ..Default::default() }))
        }
        (MessageKind::FeedScan, FLAG_REPLY) => {
            reply(Reply::FeedScanned(FeedScanReply { entries: tail, ..Default::default() }))
        }
        (MessageKind::Markers, FLAG_REPLY) => {
            reply(Reply::Markers(MarkerScanReply { keys: tail, ..Default::default() }))
        }
        (MessageKind::Changes, FLAG_REPLY) => {
            reply(Reply::Changes(ChangesReply { changes: tail, ..ChangesReply::default() }))
        }
        (MessageKind::Collect, 0) => request(Request::Collect(GcRequest {
            step: GcStep::Fence,
            round: 1,
            partitions: (0, 1),
            absent: Vec::new(),
            blockers: Vec::new(),
            watermarks: tail,
        })),
        (MessageKind::Collect, FLAG_REPLY) => {
            reply(Reply::Collected(GcReply { watermarks: tail, ..GcReply::default() }))
        }
        (_, _) => None,
    }
}

fn concat_frame(parts: Result<atoll_wire::frame::EncodedFrame, FrameError>) -> Bytes {
    parts.expect("within the size limits").concat().into()
}

fn plain_envelope() -> Envelope {
    let bucket = BucketId([0; 16]);
    let (epoch, trace, role) = (Epoch(1), false, Role::Node);
    Envelope { epoch, remaining_ms: 0, operation: 0, bucket, trace, role, may_release: false }
}

fn ballot() -> Ballot {
    Ballot { partition_epoch: Epoch(300), round: 2, node: NodeId(3), start: u64::MAX }
}

fn empty_receipt() -> Receipt {
    Receipt {
        epoch: Epoch(0),
        coordinator: 0,
        n: 0,
        needed: 0,
        owners_needed: 0,
        durable_needed: 0,
        replicas: Vec::new(),
        hinted: Vec::new(),
        unhinted: Vec::new(),
        repaired: Vec::new(),
        trace: None,
        consensus: None,
        staleness: None,
        datacenters: None,
    }
}

// Strategies for arbitrary messages. The large ones are boxed to avoid a stack overflow in debug
// builds.

fn any_frame() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        (envelope(), request())
            .prop_map(|(e, request)| concat_frame(encode_request(1, &e, &request))),
        reply().prop_map(|(kind, reply)| concat_frame(encode_reply(kind, 1, Epoch(1), &reply))),
    ]
}

fn envelope() -> impl Strategy<Value = Envelope> {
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

fn request() -> impl Strategy<Value = Request> {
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
        (bytes(), any::<Option<[u8; 16]>>(), bytes()).prop_map(|(key, known_hash, intervals)| {
            Request::RangeScan(RangeScan { key, known_hash, intervals, ..Default::default() })
        }),
        (bytes(), quorum()).prop_map(|(key, quorum)| Request::Explain(ExplainRequest {
            key,
            quorum,
            max_staleness_ms: None
        })),
        Just(Request::HopLatencies(HopLatencyQuery {})),
        bytes().prop_map(|requests| Request::Batch(InternodeBatch { requests })),
        (any::<u16>(), bytes(), any::<u16>()).prop_map(|(partition, after, limit)| {
            Request::Scan(ScanRequest {
                partition,
                prefix: after.slice(..after.len() / 2),
                by_token: limit % 2 == 0,
                after,
                limit,
            })
        }),
        bytes().prop_map(|requests| Request::Many(ManyRequest { requests })),
        (bytes(), any::<[bool; 2]>(), bytes()).prop_map(
            |(context, [is_retry, in_order], parts)| {
                Request::Transact(TransactRequest { context, is_retry, in_order, parts })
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
                        is_restore: false,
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
                max_staleness_ms: None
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
    let alteration = (properties(), vec(select(&BucketProperty::ALL[..]), 0..4))
        .prop_map(|(set, unset)| PropertyUpdate { set, unset });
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
            Request::Buckets(BucketsQuery { known_digest, tokens })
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

/// Generates explain replies. The quorum is valid, because an invalid one fails to decode.
fn explain_reply() -> BoxedStrategy<ExplainReply> {
    let measured = || {
        option::of(any::<(u32, u32, u32)>().prop_map(|(p50_micros, p99_micros, samples)| {
            LatencySummary { p50_micros, p99_micros, samples }
        }))
    };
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
            datacenters: Vec::new(),
            unconfirmed: vec![ids.1; (counts[0] % 3) as usize],
            waits_for: vec![ids.0; (counts[1] % 3) as usize],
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
            released_write: Bytes::new(),
        },
    )
}

fn reply() -> impl Strategy<Value = (MessageKind, Reply)> {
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
                node,
                start_id,
                fence,
                min_round,
                roots,
                wall_ms,
                buckets,
                news,
                time_ms: wall_ms.checked_sub(buckets),
            })
        },
    );
    let fetched = (any::<bool>(), select(&RecoveryStatus::ALL[..]), option::of(trace()), bytes())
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
        (bytes(), any::<u32>(), any::<(u32, u32)>(), bytes()).prop_map(
            |(page, scanned, partitions, keys)| {
                (MessageKind::List, Reply::Listed(ListReply { page, scanned, partitions, keys }))
            }
        ),
        (bytes(), any::<u32>(), select(&RecoveryStatus::ALL[..]), bytes()).prop_map(
            |(last, examined, recovery_status, rows)| {
                (
                    MessageKind::Scan,
                    Reply::Scanned(ScanReply { last, examined, recovery_status, rows }),
                )
            }
        ),
        (bytes(), any::<(u64, u64)>(), receipt(), bytes()).prop_map(
            |(next, (count, scanned), receipt, rows)| {
                (
                    MessageKind::Range,
                    Reply::Range(RangeReply { next, count, scanned, receipt, rows }),
                )
            }
        ),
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
        bytes().prop_map(|replies| (MessageKind::Batch, Reply::Batched(BatchReply { replies }))),
        write_response().prop_map(|stored| (MessageKind::Write, Reply::Written(stored))),
        read_response().prop_map(|found| (MessageKind::Get, Reply::Found(found))),
        explain_reply().prop_map(|all| (MessageKind::Explain, Reply::Explained(Box::new(all)))),
        vec(any::<(u32, [u64; 3])>(), 0..4).prop_map(|nodes| {
            let latencies = |(node, [fetch, written, durable]): (u32, [u64; 3])| {
                let (fetch, written, durable) =
                    (histogram(fetch), histogram(written), histogram(durable));
                NodeHopLatencies { node, fetch, written, durable }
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
        Reply::Buckets(BucketsReply { digest, time_ms: digest.checked_mul(2), registry })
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
                data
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

fn dumped_row() -> impl Strategy<Value = DumpedRow> {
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

fn partition_repair() -> impl Strategy<Value = PartitionRepair> {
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
