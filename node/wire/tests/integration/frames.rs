//! Well-formed frames round-trip, and malformed frames are rejected.

mod strategies;

use atoll_paxos::ChangeCondition;
use atoll_ring::{Epoch, QuorumRequest};
use atoll_wire::{
    AckLevel, BackupPage, BucketChange, BucketId, BucketsReply, CompareReply, CompareRequest,
    CompareRootsRequest, CoverageReply, CoverageRequest, DumpReply, EntriesReply, EntriesRequest,
    Envelope, FetchReply, Frame, FrameError, GcReply, GcRequest, GcStep, InternodeBatch, ListReply,
    ManyReply, ManyRequest, MessageKind, MovesReport, NodeStatus, PeerStatus, ProposeRequest,
    RaftReply, RaftRequest, ReadResponse, Receipt, RecoveryStatus, RegistryChange, RepairReport,
    ReplicateRequest, Reply, Request, ReturnedValue, Role, ScanReply, ScannedRow, TransactRequest,
    ViewReply, WritePurpose, WriteRequest, WriteResponse,
    changes::ChangesReply,
    feed::{FeedEntry, FeedReply, FeedRow, FeedScanReply, MarkerScanReply},
    find::{IndexScan, IndexScanReply},
    frame::{FIXED_BYTES, encode_reply, encode_request, peek_length},
    gc::decode_watermarks,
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
use proptest::{collection::vec, prelude::*, sample::select};

use self::strategies::{any_frame, dumped_row, envelope, partition_repair, reply, request};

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
            MessageKind::StrongWrite | MessageKind::Restore | MessageKind::Resend => MessageKind::Write,
            MessageKind::Transact => MessageKind::Many,
            MessageKind::Find => MessageKind::Range,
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
    let head = [part(&[0]), postcard::to_vec(&empty).expect("in memory")].concat();
    let head = &head[..head.len() - 15]; // Omit the peer count and the fields after it.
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
            drop(batch.requests());
        }
        match frame.reply() {
            Ok((_, Reply::Dumped(dumped))) => drop(dumped.decode_rows()),
            Ok((_, Reply::RepairStatus(report))) => drop(report.decode_partitions()),
            Ok((_, Reply::Moves(report))) => drop(report.decode_moves()),
            Ok((_, Reply::Copied(page))) => drop(page.decode_rows()),
            Ok((_, Reply::Many(many))) => drop(many.decode_replies()),
            Ok((_, Reply::Batched(batched))) => drop(batched.replies()),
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
        purpose: WritePurpose::Change,
        operation: Bytes::new(),
    }
}

fn varint(number: u64) -> Vec<u8> {
    postcard::to_vec(&number).expect("in memory")
}

fn tail_cap(kind: MessageKind, flags: u16) -> usize {
    match (kind, flags) {
        (MessageKind::Write | MessageKind::Resend, 0 | FLAG_FAILED) => {
            atoll_wire::limits::WRITE_TAIL_BYTES_MAX
        }
        (MessageKind::Write | MessageKind::Resend, flags) if flags & FLAG_FAILED != 0 => {
            STATE_TAIL_BYTES_MAX
        }
        (MessageKind::Range | MessageKind::RangeScan | MessageKind::CheckReads, 0) => {
            KEYS_TAIL_BYTES_MAX
        }
        (MessageKind::Range | MessageKind::RangeScan, FLAG_REPLY) => DUMP_TAIL_BYTES_MAX,
        (MessageKind::IndexScan, 0) => KEYS_TAIL_BYTES_MAX,
        (MessageKind::Find | MessageKind::IndexScan, FLAG_REPLY) => DUMP_TAIL_BYTES_MAX,
        (MessageKind::StrongWrite, 0) => OPERATION_TAIL_BYTES_MAX,
        (MessageKind::Transact, 0) => TRANSACTION_TAIL_BYTES_MAX,
        (MessageKind::Transact, FLAG_REPLY) => MANY_TAIL_BYTES_MAX,
        (MessageKind::Many | MessageKind::Batch | MessageKind::Frames, 0 | FLAG_REPLY) => {
            MANY_TAIL_BYTES_MAX
        }
        (MessageKind::List | MessageKind::Scan | MessageKind::RepairScan, FLAG_REPLY) => {
            KEYS_TAIL_BYTES_MAX
        }
        (MessageKind::Replicate | MessageKind::Relay | MessageKind::Restore, 0)
        | (
            MessageKind::Write | MessageKind::Resend | MessageKind::Get | MessageKind::Fetch,
            FLAG_REPLY,
        ) => STATE_TAIL_BYTES_MAX,
        (MessageKind::RepairStatus | MessageKind::Moves, FLAG_REPLY)
        | (MessageKind::Propose | MessageKind::Inquire, 0) => PARTITIONS_TAIL_BYTES_MAX,
        (MessageKind::View | MessageKind::Inquire, FLAG_REPLY)
        | (MessageKind::Raft, 0 | FLAG_REPLY) => VIEW_TAIL_BYTES_MAX,
        (MessageKind::Dump | MessageKind::Copy | MessageKind::Backup, FLAG_REPLY) => {
            DUMP_TAIL_BYTES_MAX
        }
        (MessageKind::BucketChange | MessageKind::Activity, 0)
        | (MessageKind::Buckets | MessageKind::Activity, FLAG_REPLY) => REGISTRY_TAIL_BYTES_MAX,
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
        (MessageKind::Batch, 0) => request(Request::Batch(InternodeBatch { items: tail })),
        (MessageKind::Frames, 0) => {
            request(Request::Frames(atoll_wire::FrameBatch { frames: tail }))
        }
        (MessageKind::Batch, FLAG_REPLY) => reply(Reply::Batched(InternodeBatch { items: tail })),
        (MessageKind::Frames, FLAG_REPLY) => {
            reply(Reply::Frames(atoll_wire::FrameBatch { frames: tail }))
        }
        (MessageKind::Range, 0) => {
            request(Request::Range(RangeRequest { intervals: tail, ..Default::default() }))
        }
        (MessageKind::RangeScan, 0) => {
            request(Request::RangeScan(RangeScan { intervals: tail, ..Default::default() }))
        }
        (MessageKind::IndexScan, 0) => {
            request(Request::IndexScan(IndexScan { positions: tail, ..Default::default() }))
        }
        (MessageKind::IndexScan, FLAG_REPLY) => {
            reply(Reply::IndexScanned(IndexScanReply { entries: tail, ..Default::default() }))
        }
        (MessageKind::Range | MessageKind::Find, FLAG_REPLY) => reply(Reply::Range(RangeReply {
            left_out: None,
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
            reply(Reply::Listed(ListReply {
                page,
                scanned: 0,
                partitions: (0, 0),
                receipt: empty_receipt(),
                keys: tail,
            }))
        }
        (MessageKind::Scan, FLAG_REPLY) => {
            let last = Bytes::new();
            reply(Reply::Scanned(ScanReply {
                last,
                examined: 0,
                recovery_status: RecoveryStatus::Verified,
                following: Vec::new(),
                rows: tail,
            }))
        }
        (MessageKind::Resend, 0) => {
            request(Request::Resend(WriteRequest { operation: tail, ..plain_write() }))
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
                returns_values: false,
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
        (MessageKind::Write | MessageKind::Resend, FLAG_REPLY) => {
            reply(Reply::Written(WriteResponse {
                context: Bytes::new(),
                session: Bytes::new(),
                dot: (1, 0, 1),
                receipt: empty_receipt(),
                returned: ReturnedValue { reading: tail, ..ReturnedValue::default() },
            }))
        }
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
        (MessageKind::Buckets, FLAG_REPLY) => reply(Reply::Buckets(BucketsReply {
            digest: 1,
            time_ms: None,
            builds: Vec::new(),
            hides_default: false,
            registry: tail,
        })),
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
    Envelope {
        epoch,
        remaining_ms: 0,
        operation: 0,
        bucket,
        trace,
        role,
        may_release: false,
        traceparent: None,
        definition: None,
        sent_ms: 0,
        api_token: None,
    }
}

fn empty_receipt() -> Receipt {
    Receipt {
        downgraded: false,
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
