//! Frames that are well formed come back as they were; frames that are not are refused, whoever wrote them.

use atoll_antientropy::Kind as ValueKind;
use atoll_paxos::{Ballot, Condition, Phase};
use atoll_ring::{Epoch, Level, NodeId, Quorum, QuorumRequest};
use atoll_wire::{
    Ack, Agreement, Backup, BackupPage, BackupRow, BackupStatus, BackupStep, Batch, Batched,
    BucketChange, BucketChanged, BucketId, Buckets, BucketsQuery, Change, Collect, CollectStep,
    Collected, Compare, CompareRoots, Copy, Covered, Covering, Deed, Differing, Doubt, Dump,
    Dumped, DumpedRow, Effect, Entries, Envelope, ErrorCode, Explain, Explained, Failure,
    FaultList, FaultsReport, FaultsRequest, Fetch, Fetched, Found, Frame, FrameError, Get, Health,
    Hello, Kind, Lane, LegsQuery, LegsReport, List, Listed, Many, ManyReply, Measured, MovesQuery,
    MovesReport, NodeLegs, NodeStatus, Outcome, PartitionRepair, PeerStatus, Ping, Pong, Propose,
    Proposed, Raft, RaftReply, Recall, Recalled, Receipt, Repair, RepairQuery, RepairReport,
    RepairRun, RepairStarted, Replica, ReplicaReport, Replicate, Replicated, Reply, Request,
    Returned, Role, Roots, Scan, Scanned, Start, StatusQuery, Step, Stored, StrongWrite, Times,
    Trace, Transact, Unmatched, ViewQuery, ViewReply, Welcome, Write,
    bucket::{Alteration, Creation, Properties, Property},
    collection::decode_floors,
    faults::{ClockFault, DiskFault, LinkFault, SeededRng, When},
    frame::{FIXED_BYTES, encode_reply, encode_request, peek_length},
    limits::{
        COMPARE_TAIL_BYTES_MAX, DUMP_TAIL_BYTES_MAX, FLOORS_TAIL_BYTES_MAX, HEADER_BYTES_MAX,
        KEYS_TAIL_BYTES_MAX, MANY_TAIL_BYTES_MAX, OPERATION_TAIL_BYTES_MAX,
        PARTITIONS_TAIL_BYTES_MAX, REGISTRY_TAIL_BYTES_MAX, STATE_TAIL_BYTES_MAX,
        TRANSACTION_TAIL_BYTES_MAX, VIEW_TAIL_BYTES_MAX,
    },
};
use bytes::Bytes;
use proptest::{collection::vec, option, prelude::*, sample::select};

const VERSION_AT: usize = 4;
const KIND_AT: usize = 5;
const FLAGS_AT: usize = 6;
const HEADER_LENGTH_AT: usize = 16;
const FLAG_REPLY: u16 = 1;
const FLAG_FAILED: u16 = 2;

proptest! {
    /// Whatever can be said arrives as it was said, and is no message of the other direction.
    #[test]
    fn a_request_survives_the_way(id in any::<u64>(), envelope in envelope(), request in request()) {
        let bytes = whole(encode_request(id, &envelope, &request));
        prop_assert_eq!(peek_length(&bytes), Ok(Some(bytes.len())));
        let frame = Frame::parse(&bytes).expect("our own frame");
        prop_assert_eq!((frame.id, frame.kind, frame.reply), (id, request.kind(), false));
        prop_assert_eq!(frame.request(), Ok((envelope, request)));
        prop_assert_eq!(frame.reply(), Err(FrameError::Direction));
    }

    /// The same for replies.
    #[test]
    fn a_reply_survives_the_way(id in any::<u64>(), epoch in any::<u64>(), (kind, reply) in reply()) {
        let bytes = whole(encode_reply(kind, id, Epoch(epoch), &reply));
        prop_assert_eq!(peek_length(&bytes), Ok(Some(bytes.len())));
        let frame = Frame::parse(&bytes).expect("our own frame");
        prop_assert_eq!((frame.id, frame.kind, frame.reply), (id, kind, true));
        prop_assert_eq!(frame.reply(), Ok((Epoch(epoch), reply)));
        prop_assert_eq!(frame.request(), Err(FrameError::Direction));
    }

    /// A reply that does not belong to the kind cannot be written, except a failure, which belongs to all. Some kinds have the same
    /// answers.
    #[test]
    fn a_reply_belongs_to_its_kind((kind, reply) in reply(), other in select(&Kind::ALL[..])) {
        let alike = |kind| match kind {
            Kind::CompareRoots => Kind::Compare,
            Kind::StrongWrite => Kind::Write,
            Kind::Transact => Kind::Many,
            other => other,
        };
        let fits = alike(kind) == alike(other) || matches!(reply, Reply::Failed(_));
        let expected = if fits { None } else { Some(FrameError::Direction) };
        prop_assert_eq!(encode_reply(other, 1, Epoch(1), &reply).err(), expected);
    }

    /// Noise is no frame, and asking never panics.
    #[test]
    fn noise_is_harmless(bytes in vec(any::<u8>(), 0..4096)) {
        swallow(bytes);
    }

    /// Noise with a plausible beginning gets further, into the headers.
    #[test]
    fn noise_behind_a_good_head_is_harmless(
        kind in select(&Kind::ALL[..]),
        flags in select(&[0, FLAG_REPLY, FLAG_REPLY | FLAG_FAILED][..]),
        header in vec(any::<u8>(), 0..600),
        tail in vec(any::<u8>(), 0..64),
    ) {
        swallow(raw(kind, flags, &header, &tail));
    }

    /// A good frame with a few bytes changed is a frame or none, and never a panic.
    #[test]
    fn a_damaged_frame_is_harmless(
        bytes in any_frame(),
        damage in vec((any::<prop::sample::Index>(), any::<u8>()), 1..8),
    ) {
        let mut bytes = bytes.to_vec();
        for (at, byte) in damage {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        swallow(bytes);
    }

    /// However a frame is cut, it is no frame any more, and the reader asks for the rest.
    #[test]
    fn a_frame_cut_anywhere_is_no_frame(bytes in any_frame()) {
        for length in 0..bytes.len() {
            let cut = bytes.slice(..length);
            prop_assert_eq!(Frame::parse(&cut), Err(FrameError::Short));
            let known = (length >= 8).then_some(bytes.len());
            prop_assert_eq!(peek_length(&cut), Ok(known));
        }
    }

    /// No length above the cap of its kind passes, whatever else the head says.
    #[test]
    fn a_length_over_the_cap_never_passes(
        length in any::<u32>(),
        kind in select(&Kind::ALL[..]),
        flags in 0u16..4,
    ) {
        let mut head = raw(kind, flags, &[], &[]);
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

    /// Fields that a later version has appended, to the envelope or epoch and to the message itself, are skipped.
    #[test]
    fn what_a_later_version_appends_is_skipped(
        bytes in any_frame(),
        (first, last) in (vec(any::<u8>(), 0..20), vec(any::<u8>(), 0..20)),
    ) {
        let frame = Frame::parse(&bytes).expect("our own frame");
        let header_length = u16::from_le_bytes([bytes[HEADER_LENGTH_AT], bytes[HEADER_LENGTH_AT + 1]]);
        let (header, tail) = bytes[FIXED_BYTES..].split_at(header_length.into());
        let (length, parts) = header.split_first_chunk().expect("the length of the first part");
        let (envelope, body) = parts.split_at(u32::from_le_bytes(*length) as usize);
        let flags = u16::from_le_bytes([bytes[FLAGS_AT], bytes[FLAGS_AT + 1]]);
        let longer = [&part(&[envelope, &first].concat())[..], body, &last].concat();
        let later = Frame::parse(&raw(frame.kind, flags, &longer, tail).into()).expect("a frame");
        prop_assert_eq!(later.request(), frame.request());
        prop_assert_eq!(later.reply(), frame.reply());
    }

    /// A page of rows comes back as it was, and so does a report; cut anywhere but between two rows they are none.
    #[test]
    fn long_lists_survive_the_way(
        rows in vec(dumped_row(), 0..6),
        partitions in vec(partition_repair(), 0..6),
        backed_up in vec(backup_row(), 0..6),
        cut in any::<prop::sample::Index>(),
    ) {
        let page = Dumped::of(&rows, true);
        prop_assert_eq!(page.read(), Some(rows.clone()));
        let mut ends: Vec<usize> = (0..=rows.len()).map(|n| Dumped::of(&rows[..n], true).rows.len()).collect();
        ends.dedup();
        let at = cut.index(page.rows.len() + 1);
        let shorter = Dumped { more: true, rows: page.rows.slice(..at) };
        prop_assert_eq!(shorter.read().is_some(), ends.contains(&at));

        let page = BackupPage::default().with(&backed_up);
        prop_assert_eq!(page.read(), Some(backed_up.clone()));
        let end = |n: usize| BackupPage::default().with(&backed_up[..n]).rows.len();
        let at = cut.index(page.rows.len() + 1);
        let shorter = BackupPage { rows: page.rows.slice(..at), ..page };
        let is_end = (0..=backed_up.len()).any(|n| end(n) == at);
        prop_assert_eq!(shorter.read().is_some(), is_end);

        let mut partitions = partitions;
        partitions.sort_by_key(|partition| partition.partition);
        partitions.dedup_by_key(|partition| partition.partition);
        let report = RepairReport::of(&partitions);
        prop_assert_eq!(report.read(), Some(partitions.clone()));
        let twice = [&report.partitions[..], &report.partitions[..]].concat();
        let twice = RepairReport { partitions: twice.into() };
        prop_assert_eq!(twice.read().is_some(), partitions.is_empty());
    }
}

/// One version, the kinds we have, two flags. Everything else is refused, before a length is believed.
#[test]
fn what_is_not_known_is_refused() {
    let good = raw(Kind::Ping, 0, &[], &[]);
    for version in (0..=u8::MAX).filter(|version| *version != good[VERSION_AT]) {
        let mut frame = good.clone();
        frame[VERSION_AT] = version;
        assert_eq!(peek_length(&frame), Err(FrameError::Version(version)));
        assert_eq!(Frame::parse(&frame.into()), Err(FrameError::Version(version)));
    }
    let known = Kind::ALL.map(Kind::number);
    for kind in (0..=u8::MAX).filter(|kind| !known.contains(kind)) {
        let mut frame = good.clone();
        frame[KIND_AT] = kind;
        assert_eq!(peek_length(&frame), Err(FrameError::Kind(kind)));
        assert_eq!(Frame::parse(&frame.into()), Err(FrameError::Kind(kind)));
    }
    for flags in (2..16).map(|bit| 1u16 << bit) {
        let frame = raw(Kind::Ping, flags | FLAG_REPLY, &[], &[]);
        assert_eq!(peek_length(&frame), Err(FrameError::Flags(flags | FLAG_REPLY)));
    }
}

/// "Failed" without "reply" is neither a request nor a reply.
#[test]
fn a_request_cannot_have_failed() {
    for kind in Kind::ALL {
        let frame = Frame::parse(&raw(kind, FLAG_FAILED, &[], &[]).into()).expect("a frame");
        assert_eq!(frame.request(), Err(FrameError::Direction));
        assert_eq!(frame.reply(), Err(FrameError::Direction));
    }
}

/// The caps, said a second time by hand: a tail of exactly the cap passes both doors, one byte more neither. A failure
/// has no tail, whatever it answers.
#[test]
fn a_tail_over_its_cap_is_refused_at_both_doors() {
    let kinds = Kind::ALL.into_iter();
    for (kind, flags) in kinds.flat_map(|kind| [0, 1, 3].map(|flags| (kind, flags))) {
        let cap = tail_cap(kind, flags);
        let tail = Bytes::from(vec![0; cap + 1]);
        let over = FrameError::TooLong { length: cap + 1, cap };
        assert!(Frame::parse(&raw(kind, flags, &[], &tail[1..]).into()).is_ok(), "{kind:?}");
        // with a full header the length word alone would not tell
        assert_eq!(Frame::parse(&raw(kind, flags, &[], &tail).into()), Err(over), "{kind:?}");
        for (tail, expected) in [(tail.slice(1..), None), (tail, Some(over))] {
            if let Some(written) = write_with_tail(kind, flags, tail) {
                assert_eq!(written.err(), expected, "{kind:?}");
            }
        }
    }
}

/// The cap of a header, at both doors.
#[test]
fn a_header_over_its_cap_is_refused_at_both_doors() {
    let write = |length: usize| {
        let body = Write { context: vec![0; length].into(), ..plain_write() };
        encode_request(1, &plain_envelope(), &Request::Write(body))
    };
    let spent = write(HEADER_BYTES_MAX - 100).expect("fits")[0].len() - FIXED_BYTES;
    let room = HEADER_BYTES_MAX - spent + HEADER_BYTES_MAX - 100;
    assert!(write(room).is_ok());
    let over = FrameError::TooLong { length: HEADER_BYTES_MAX + 1, cap: HEADER_BYTES_MAX };
    assert_eq!(write(room + 1), Err(over));

    // only a kind with a tail leaves room for a header that claims too much
    let frame = raw(Kind::Write, 0, &vec![0; HEADER_BYTES_MAX + 1], &[]);
    assert_eq!(Frame::parse(&frame.into()), Err(over));
    let frame = raw(Kind::Write, 0, &vec![0; HEADER_BYTES_MAX], &[]);
    assert!(Frame::parse(&frame.into()).is_ok());
}

/// A header may claim to end behind its frame. It is not followed there.
#[test]
fn a_header_ends_inside_its_frame() {
    let mut frame = raw(Kind::Write, 0, &[0; 10], &[]);
    frame[HEADER_LENGTH_AT] = 11;
    assert_eq!(Frame::parse(&frame.into()), Err(FrameError::Short));
}

/// The most that a header of hostile bytes can make of itself: as many list elements as fit, each as small on the wire
/// as it can be. Memory stays within a few dozen times the cap of a header, so within a megabyte or two. (A list that
/// claims more elements than bytes are left is given no room in advance; one that claims fewer gets room for what it
/// claims, at most a megabyte, by serde's rule.)
#[test]
fn a_hostile_header_cannot_take_much_memory() {
    let budget = 32 * HEADER_BYTES_MAX;

    // a status full of peers of five bytes each
    let empty = NodeStatus::default();
    let head = [part(&[0]), postcard::to_stdvec(&empty).expect("in memory")].concat();
    let head = &head[..head.len() - 8]; // without the count of peers, and what follows them
    let peers = (HEADER_BYTES_MAX - head.len() - 3) / 5;
    let header = [head, &varint(peers as u64), &vec![0; peers * 5]].concat();
    let frame = Frame::parse(&raw(Kind::Status, FLAG_REPLY, &header, &[]).into()).expect("a frame");
    let Ok((_, Reply::Status(status))) = frame.reply() else { panic!("peers of zeros are peers") };
    assert_eq!(status.peers.len(), peers);
    assert!(status.peers.capacity() * size_of::<PeerStatus>() <= budget);
}

/// A full header in which every length is a lie, for every kind and both directions. Some messages have no lengths, and take
/// them for numbers.
#[test]
fn lengths_that_lie_are_harmless() {
    for claim in [HEADER_BYTES_MAX as u64 / 2, u64::from(u32::MAX), u64::MAX] {
        let lies = varint(claim).repeat(HEADER_BYTES_MAX / varint(claim).len() - 10);
        let (unpacked, header) =
            (raw(Kind::Get, 0, &lies, &[]), [part(&varint(claim)), lies].concat());
        let frame = Frame::parse(&unpacked.into()).expect("a frame");
        assert_eq!(frame.request(), Err(FrameError::Header), "the first part is longer than all");
        for (kind, flags) in Kind::ALL.into_iter().flat_map(|kind| [0, 1, 3].map(|f| (kind, f))) {
            swallow(raw(kind, flags, &header, &[]));
        }
        let text = Frame::parse(&raw(Kind::Get, FLAG_REPLY, &header, &[]).into()).expect("a frame");
        assert_eq!(text.reply(), Err(FrameError::Header));
    }
}

/// Everything that is ever done with bytes from outside.
fn swallow(bytes: Vec<u8>) {
    let _ = peek_length(&bytes);
    if let Ok(frame) = Frame::parse(&bytes.into()) {
        if let Ok((_, Request::Collect(asked))) = frame.request() {
            drop(decode_floors(&asked.floors));
        }
        if let Ok((_, Request::Covered(asked))) = frame.request() {
            drop(asked.read());
        }
        if let Ok((_, Request::Transact(transact))) = frame.request() {
            drop(transact.read());
        }
        if let Ok((_, Request::Many(many))) = frame.request() {
            drop(many.read());
        }
        if let Ok((_, Request::Batch(batch))) = frame.request() {
            drop(batch.read());
        }
        match frame.reply() {
            Ok((_, Reply::Dumped(dumped))) => drop(dumped.read()),
            Ok((_, Reply::BackedUp(page))) => drop(page.read()),
            Ok((_, Reply::RepairStatus(report))) => drop(report.read()),
            Ok((_, Reply::Moves(report))) => drop(report.read()),
            Ok((_, Reply::Copied(page))) => drop(page.read()),
            Ok((_, Reply::Many(many))) => drop(many.read()),
            Ok((_, Reply::Batched(batched))) => drop(batched.read()),
            Ok((_, Reply::Listed(page))) => drop(page.read()),
            Ok((_, Reply::Scanned(page))) => drop(page.read()),
            _ => (),
        }
    }
}

/// A frame put together by hand, without any of the checks.
fn raw(kind: Kind, flags: u16, header: &[u8], tail: &[u8]) -> Vec<u8> {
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

/// A part of a message, with its length.
fn part(fields: &[u8]) -> Vec<u8> {
    [&(fields.len() as u32).to_le_bytes()[..], fields].concat()
}

fn plain_write() -> Write {
    Write {
        key: Bytes::new(),
        context: Bytes::new(),
        session: None,
        quorum: QuorumRequest::default(),
        ttl_ms: None,
        hops: 0,
        user: 0,
        condition: Condition::None,
        tried: false,
        returning: false,
        operation: Bytes::new(),
    }
}

fn varint(number: u64) -> Vec<u8> {
    postcard::to_stdvec(&number).expect("in memory")
}

fn tail_cap(kind: Kind, flags: u16) -> usize {
    match (kind, flags) {
        (Kind::Write, 0) => OPERATION_TAIL_BYTES_MAX,
        (Kind::StrongWrite, 0) => OPERATION_TAIL_BYTES_MAX,
        (Kind::Transact, 0) => TRANSACTION_TAIL_BYTES_MAX,
        (Kind::Transact, FLAG_REPLY) => MANY_TAIL_BYTES_MAX,
        (Kind::Many | Kind::Batch, 0 | FLAG_REPLY) => MANY_TAIL_BYTES_MAX,
        (Kind::List | Kind::Scan, FLAG_REPLY) => KEYS_TAIL_BYTES_MAX,
        (Kind::Replicate, 0) | (Kind::Write | Kind::Get | Kind::Fetch, FLAG_REPLY) => {
            STATE_TAIL_BYTES_MAX
        }
        (Kind::RepairStatus | Kind::Moves, FLAG_REPLY) | (Kind::Propose, 0) => {
            PARTITIONS_TAIL_BYTES_MAX
        }
        (Kind::View, FLAG_REPLY) | (Kind::Raft, 0 | FLAG_REPLY) => VIEW_TAIL_BYTES_MAX,
        (Kind::Dump | Kind::Copy | Kind::Backup, FLAG_REPLY) => DUMP_TAIL_BYTES_MAX,
        (Kind::BucketChange, 0) | (Kind::Buckets, FLAG_REPLY) => REGISTRY_TAIL_BYTES_MAX,
        (Kind::CompareRoots | Kind::Compare | Kind::Entries | Kind::Covered, 0 | FLAG_REPLY) => {
            COMPARE_TAIL_BYTES_MAX
        }
        (Kind::Collect, 0 | FLAG_REPLY) => FLOORS_TAIL_BYTES_MAX,
        (_, _) => 0,
    }
}

/// Writes a message of this kind with this tail; `None` where messages have no tail at all.
fn write_with_tail(
    kind: Kind,
    flags: u16,
    tail: Bytes,
) -> Option<Result<atoll_wire::frame::Encoded, FrameError>> {
    let request = |request| Some(encode_request(1, &plain_envelope(), &request));
    let reply = |reply| Some(encode_reply(kind, 1, Epoch(1), &reply));
    let key = Bytes::new();
    match (kind, flags) {
        (Kind::Write, 0) => request(Request::Write(Write { operation: tail, ..plain_write() })),
        (Kind::Batch, 0) => request(Request::Batch(Batch { requests: tail })),
        (Kind::Batch, FLAG_REPLY) => reply(Reply::Batched(Batched { replies: tail })),
        (Kind::List, FLAG_REPLY) => {
            let page = Bytes::new();
            reply(Reply::Listed(Listed { page, scanned: 0, partitions: (0, 0), keys: tail }))
        }
        (Kind::Scan, FLAG_REPLY) => {
            let last = Bytes::new();
            reply(Reply::Scanned(Scanned {
                last,
                looked_at: 0,
                doubt: Doubt::No,
                damaged_copies: 0,
                rows: tail,
            }))
        }
        (Kind::StrongWrite, 0) => {
            let write = Write { operation: tail, ..plain_write() };
            request(Request::StrongWrite(write.into()))
        }
        (Kind::Transact, 0) => {
            let (context, tried) = (Bytes::new(), false);
            request(Request::Transact(Transact { context, tried, parts: tail }))
        }
        (Kind::Transact, FLAG_REPLY) => reply(Reply::Many(ManyReply { replies: tail })),
        (Kind::Many, 0) => request(Request::Many(Many { requests: tail })),
        (Kind::Many, FLAG_REPLY) => reply(Reply::Many(ManyReply { replies: tail })),
        (Kind::Replicate, 0) => {
            let (ack, hint_for, state) = (Ack::Written, None, tail);
            request(Request::Replicate(Replicate {
                key,
                ack,
                hint_for,
                event: None,
                floor: Default::default(),
                state,
            }))
        }
        (Kind::View, FLAG_REPLY) => reply(Reply::View(ViewReply { view: tail })),
        (Kind::Write, FLAG_REPLY) => reply(Reply::Written(Stored {
            context: Bytes::new(),
            session: Bytes::new(),
            dot: (1, 0, 1),
            receipt: empty_receipt(),
            returned: Returned { reading: tail, ..Returned::default() },
        })),
        (Kind::Get, FLAG_REPLY) => reply(Reply::Found(Found {
            context: Bytes::new(),
            receipt: empty_receipt(),
            reading: tail,
        })),
        (Kind::Fetch, FLAG_REPLY) => reply(Reply::Fetched(Fetched {
            copied: false,
            fence: 0,
            known: true,
            doubt: Doubt::No,
            trace: None,
            longer: 0,
            same: false,
            promised: None,
            floor: Default::default(),
            state: tail,
        })),
        (Kind::RepairStatus, FLAG_REPLY) => {
            reply(Reply::RepairStatus(RepairReport { partitions: tail }))
        }
        (Kind::Dump, FLAG_REPLY) => reply(Reply::Dumped(Dumped { more: false, rows: tail })),
        (Kind::Backup, FLAG_REPLY) => {
            reply(Reply::BackedUp(BackupPage { rows: tail, ..BackupPage::default() }))
        }
        (Kind::CompareRoots, 0) => request(Request::CompareRoots(CompareRoots { roots: tail })),
        (Kind::Compare, 0) => {
            let (partition, n, level) = (1, 3, 0);
            request(Request::Compare(Compare { partition, n, level, hashes: tail }))
        }
        (Kind::Entries, 0) => {
            let (partition, n, level) = (1, 3, 0);
            request(Request::Entries(Entries { partition, n, level, fingerprints: tail }))
        }
        (Kind::CompareRoots | Kind::Compare, FLAG_REPLY) => {
            reply(Reply::Differing(Differing { which: tail }))
        }
        (Kind::Entries, FLAG_REPLY) => reply(Reply::Unmatched(Unmatched { entries: tail })),
        (Kind::Propose, 0) => request(Request::Propose(Propose { command: tail })),
        (Kind::Moves, FLAG_REPLY) => {
            reply(Reply::Moves(MovesReport { moves: tail, ..MovesReport::default() }))
        }
        (Kind::Raft, 0) => request(Request::Raft(Raft { message: tail })),
        (Kind::Raft, FLAG_REPLY) => reply(Reply::Raft(RaftReply { message: tail })),
        (Kind::Copy, FLAG_REPLY) => reply(Reply::Copied(Dumped { more: false, rows: tail })),
        (Kind::Covered, 0) => request(Request::Covered(Covered { partition: 1, rows: tail })),
        (Kind::BucketChange, 0) => request(Request::BucketChange(BucketChange {
            change: Change::Join,
            asked_ms: 0,
            registry: tail,
        })),
        (Kind::Buckets, FLAG_REPLY) => reply(Reply::Buckets(Buckets { digest: 1, registry: tail })),
        (Kind::Covered, FLAG_REPLY) => reply(Reply::Covering(Covering { which: tail })),
        (Kind::Collect, 0) => request(Request::Collect(Collect {
            step: CollectStep::Fence,
            round: 1,
            partitions: (0, 1),
            obstacle: String::new(),
            floors: tail,
        })),
        (Kind::Collect, FLAG_REPLY) => {
            reply(Reply::Collected(Collected { floors: tail, ..Collected::default() }))
        }
        (_, _) => None,
    }
}

fn whole(parts: Result<atoll_wire::frame::Encoded, FrameError>) -> Bytes {
    parts.expect("within the caps").concat().into()
}

fn plain_envelope() -> Envelope {
    let bucket = BucketId([0; 16]);
    let (epoch, trace, role) = (Epoch(1), false, Role::Node);
    Envelope { epoch, left_ms: 0, operation: 0, bucket, trace, role }
}

fn ballot() -> Ballot {
    Ballot { era: Epoch(300), round: 2, node: NodeId(3), start: u64::MAX }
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
        agreed: None,
    }
}

// Arbitrary messages. The large ones are boxed: unboxed, debug builds overflow the stack of a test thread.

fn any_frame() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        (envelope(), request()).prop_map(|(e, request)| whole(encode_request(1, &e, &request))),
        reply().prop_map(|(kind, reply)| whole(encode_reply(kind, 1, Epoch(1), &reply))),
    ]
}

fn envelope() -> impl Strategy<Value = Envelope> {
    let role = select(&Role::ALL[..]);
    (any::<(u64, u32, u128)>(), any::<[u8; 16]>(), any::<bool>(), role).prop_map(
        |((epoch, left_ms, operation), bucket, trace, role)| Envelope {
            epoch: Epoch(epoch),
            left_ms,
            operation,
            bucket: BucketId(bucket),
            trace,
            role,
        },
    )
}

fn bytes() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..40).prop_map(Bytes::from)
}

fn quorum() -> BoxedStrategy<QuorumRequest> {
    let level = || {
        let count = any::<u8>().prop_map(Level::Count);
        option::of(prop_oneof![count, Just(Level::Quorum), Just(Level::All)])
    };
    let levels = (level(), level(), level(), level(), level());
    (option::of(any::<u8>()), levels, option::of(any::<bool>()))
        .prop_map(|(n, levels, sloppy)| {
            let (r, w, pr, pw, dw) = levels;
            QuorumRequest { n, r, w, pr, pw, dw, sloppy }
        })
        .boxed()
}

fn request() -> impl Strategy<Value = Request> {
    let (lane, ack) = (select(&Lane::ALL[..]), select(&[Ack::Written, Ack::Durable][..]));
    prop_oneof![
        (lane, option::of(any::<u32>()), option::of(any::<[u8; 16]>()), any::<u16>()).prop_map(
            |(lane, node, cluster, speaks)| Request::Hello(Hello { lane, node, cluster, speaks })
        ),
        (any::<(u32, u64)>(), start(), roots()).prop_map(|((node, buckets), start, roots)| {
            Request::Ping(Ping { node, start, roots, buckets })
        }),
        (bytes(), bytes(), any::<u16>(), quorum()).prop_map(|(prefix, page, limit, quorum)| {
            Request::List(List { prefix, page, limit, quorum })
        }),
        (bytes(), quorum()).prop_map(|(key, quorum)| Request::Explain(Explain { key, quorum })),
        Just(Request::Legs(LegsQuery {})),
        bytes().prop_map(|requests| Request::Batch(Batch { requests })),
        (any::<u16>(), bytes(), any::<u16>()).prop_map(|(partition, after, limit)| {
            Request::Scan(Scan { partition, through: after.slice(after.len() / 2..), after, limit })
        }),
        bytes().prop_map(|requests| Request::Many(Many { requests })),
        (bytes(), any::<bool>(), bytes()).prop_map(|(context, tried, parts)| {
            Request::Transact(Transact { context, tried, parts })
        }),
        (bytes(), any::<(u64, u64, bool)>(), bytes()).prop_map(
            |(key, (token, since, commit), operation)| {
                let phase = match since % 5 {
                    0 => Phase::Alone,
                    1 => Phase::Place { anchor: key.clone() },
                    2 => Phase::Commit { others: vec![key.clone(); 3] },
                    3 => Phase::Cancel,
                    _ => Phase::Finish { commit },
                };
                let write = Write { key, operation, ..plain_write() };
                Request::StrongWrite(StrongWrite { token, phase, since, write })
            }
        ),
        any::<u64>().prop_map(|have| Request::View(ViewQuery { have })),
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
                    Request::Write(Write {
                        key,
                        context,
                        session,
                        quorum,
                        ttl_ms,
                        hops,
                        user,
                        condition: match hops % 4 {
                            0 => Condition::None,
                            1 => Condition::Revision(user as u64),
                            2 => Condition::Absent,
                            _ => Condition::Value([hops; 32]),
                        },
                        tried: user % 2 == 1,
                        returning: user % 3 == 1,
                        operation,
                    })
                }
            ),
        (bytes(), option::of(bytes()), quorum(), select(&Repair::ALL[..])).prop_map(
            |(key, session, quorum, repair)| Request::Get(Get {
                key,
                session,
                quorum,
                repair,
                newer_than: None
            })
        ),
        (bytes(), ack, option::of(any::<u32>()), bytes()).prop_map(
            |(key, ack, hint_for, state)| {
                Request::Replicate(Replicate {
                    key,
                    ack,
                    hint_for,
                    event: None,
                    floor: Default::default(),
                    state,
                })
            }
        ),
        (bytes(), any::<(bool, bool)>()).prop_map(|(key, (durable, hints))| {
            let bytes_max = key.len() as u32;
            let (held, ballot) = (hints.then_some([7; 16]), durable.then(ballot));
            Request::Fetch(Fetch { key, durable, hints, bytes_max, held, ballot })
        }),
        of_repair(),
        of_membership(),
        of_buckets(),
    ]
}

/// What is asked about buckets.
fn of_buckets() -> BoxedStrategy<Request> {
    let bucket = || any::<[u8; 16]>().prop_map(BucketId);
    let alteration = (properties(), vec(select(&Property::ALL[..]), 0..4))
        .prop_map(|(set, unset)| Alteration { set, unset });
    let kind = select(&ValueKind::ALL[..]);
    let change = prop_oneof![
        (any::<String>(), kind, option::of(any::<u8>()), properties()).prop_map(
            |(name, kind, n, properties)| Change::Create(Creation { name, kind, n, properties })
        ),
        (bucket(), alteration).prop_map(|(bucket, change)| Change::Alter(bucket, change)),
        bucket().prop_map(Change::Drop),
        Just(Change::Join),
    ];
    prop_oneof![
        (change, bytes()).prop_map(|(change, registry)| Request::BucketChange(BucketChange {
            change,
            asked_ms: 7,
            registry
        })),
        any::<u64>().prop_map(|have| Request::Buckets(BucketsQuery { have })),
    ]
    .boxed()
}

fn properties() -> BoxedStrategy<Properties> {
    let limits = any::<(Option<u32>, Option<u64>, Option<u32>, Option<u16>)>();
    (quorum(), option::of(select(&Repair::ALL[..])), limits)
        .prop_map(|(quorum, repair, (timeout_ms, ttl_ms, value_bytes_max, elements_max))| {
            let QuorumRequest { n: _, r, w, pr, pw, dw, sloppy } = quorum;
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
            }
        })
        .boxed()
}

/// What is asked while the ring changes.
fn of_membership() -> BoxedStrategy<Request> {
    prop_oneof![
        bytes().prop_map(|command| Request::Propose(Propose { command })),
        Just(Request::Moves(MovesQuery {})),
        bytes().prop_map(|message| Request::Raft(Raft { message })),
        (any::<(u16, u64, (u64, u64))>(), bytes()).prop_map(
            |((partition, session, tokens), after)| {
                Request::Copy(Copy { partition, session, tokens, after })
            }
        ),
        (any::<u16>(), bytes())
            .prop_map(|(partition, rows)| Request::Covered(Covered { partition, rows })),
    ]
    .boxed()
}

/// What repair asks.
fn of_repair() -> BoxedStrategy<Request> {
    let place = || any::<(u16, u8, u8)>();
    prop_oneof![
        Just(Request::RepairStatus(RepairQuery {})),
        (option::of(any::<u16>()), any::<bool>()).prop_map(|(partition, accept_loss)| {
            Request::RepairRun(RepairRun { partition, accept_loss })
        }),
        (any::<(u16, bool)>(), bytes()).prop_map(|((partition, hints), after)| {
            Request::Dump(Dump { partition, hints, after })
        }),
        any::<(u128, u32)>().prop_map(|(backup, page)| Request::Backup(Backup {
            backup,
            step: BackupStep::Page(page)
        })),
        option::of(faults())
            .prop_map(|list| Request::Faults(FaultsRequest { list: list.map(Box::new) })),
        (any::<u32>(), start())
            .prop_map(|(node, start)| { Request::Recall(Recall { node, start }) }),
        bytes().prop_map(|roots| Request::CompareRoots(CompareRoots { roots })),
        (place(), bytes()).prop_map(|((partition, n, level), hashes)| {
            Request::Compare(Compare { partition, n, level, hashes })
        }),
        (place(), bytes()).prop_map(|((partition, n, level), fingerprints)| {
            Request::Entries(Entries { partition, n, level, fingerprints })
        }),
    ]
    .boxed()
}

/// Any list, whether it could be obeyed or not.
fn faults() -> BoxedStrategy<FaultList> {
    let when = || {
        let times = any::<(u64, Option<u64>, Option<u64>)>();
        option::of(times.prop_map(|(from_ms, until_ms, every_ms)| When {
            from_ms,
            until_ms,
            every_ms,
        }))
    };
    let chance = || (0..1_000_001u32).prop_map(SeededRng::of_million);
    let chances = (chance(), chance(), chance());
    let numbers = any::<(u32, bool, Option<u32>, Option<u32>, Option<u64>)>();
    let link = (numbers, "[a-z]{0,20}", chances, when()).prop_map(
        |((peer, cut, delay_ms, jitter_ms, bandwidth_bits), name, chances, when)| LinkFault {
            peer: NodeId(peer),
            name,
            cut,
            drop: chances.0,
            delay_ms,
            jitter_ms,
            duplicate: chances.1,
            reorder: chances.2,
            bandwidth_bits,
            when,
        },
    );
    let disk = (any::<u32>(), when()).prop_map(|(slow_ms, when)| DiskFault { slow_ms, when });
    let clock = (any::<i64>(), when()).prop_map(|(ahead_ms, when)| ClockFault { ahead_ms, when });
    let rest = (option::of(disk), option::of(clock));
    let hold = vec(select(atoll_wire::faults::Step::ALL.to_vec()), 0..5);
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

fn start() -> impl Strategy<Value = Start> {
    any::<(u64, u64)>().prop_map(|(number, id)| Start { number, id })
}

fn roots() -> impl Strategy<Value = Roots> {
    any::<(u64, bool, u64)>().prop_map(|(sum, vouched, forgotten)| Roots {
        sum,
        vouched,
        forgotten,
    })
}

fn receipt() -> BoxedStrategy<Receipt> {
    let outcomes = [Outcome::Durable, Outcome::Behind, Outcome::Silent, Outcome::InDoubt];
    let line = (any::<(u32, Option<u32>, u32)>(), select(outcomes.to_vec())).prop_map(
        |((node, stands_in_for, micros), outcome)| ReplicaReport {
            node,
            stands_in_for,
            outcome,
            micros,
        },
    );
    let nodes = || vec(any::<u32>(), 0..4);
    let head = any::<(u64, u32, u8, u8, u8, u8)>();
    (head, vec(line, 0..6), (nodes(), nodes(), nodes()), option::of(trace()))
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
                    agreed: (n % 2 == 1).then(|| {
                        Box::new(Agreement {
                            revision: epoch,
                            before: Some(epoch / 2),
                            sum: (n % 4 == 1).then_some(-7),
                            ballot: ballot(),
                            round_trips: needed,
                        })
                    }),
                }
            },
        )
        .boxed()
}

fn trace() -> impl Strategy<Value = Box<Trace>> {
    let step = any::<(u32, u32, u8, Option<u32>)>().prop_map(|(node, micros, deed, peer)| Step {
        node,
        micros,
        deed: Deed::from(deed),
        peer,
    });
    (vec(step, 0..6), vec(any::<u32>(), 0..3), any::<u16>())
        .prop_map(|(steps, untraced, left_out)| Box::new(Trace { steps, untraced, left_out }))
}

/// What a node knows of a key's place. The settings are such as can be: others are refused.
fn explained() -> BoxedStrategy<Explained> {
    let measured = || {
        option::of(any::<(u32, u32, u32)>().prop_map(|(p50_micros, p99_micros, samples)| {
            Measured { p50_micros, p99_micros, samples }
        }))
    };
    let health = prop_oneof![
        select(vec![Health::Up, Health::Unknown, Health::Silent, Health::InDoubt]),
        any::<String>().prop_map(Health::Down),
    ];
    let replica = (any::<(u32, String, u32)>(), health, (measured(), measured(), measured()))
        .prop_map(|((node, zone, round_trip_micros), health, (fetch, written, durable))| Replica {
            node,
            zone,
            health,
            round_trip_micros,
            fetch,
            written,
            durable,
        });
    let nodes = || vec(any::<u32>(), 0..4);
    let head = any::<(u32, u64, u16, u64, u8)>();
    (head, 1..9_u8, (nodes(), option::of(nodes()), nodes()), vec(replica, 0..4))
        .prop_map(|(head, n, (owners, joining, fallbacks), places)| Explained {
            node: head.0,
            token: head.1,
            partition: head.2,
            changed_in: head.3,
            quorum: Quorum::new(&QuorumRequest::default(), n).expect("n is above 0"),
            bucket_n: head.4,
            owners,
            joining,
            fallbacks,
            places,
        })
        .boxed()
}

fn stored() -> impl Strategy<Value = Stored> {
    (bytes(), bytes(), any::<(u32, u32, u64)>(), receipt(), any::<(u32, u32)>()).prop_map(
        |(context, session, dot, receipt, (added, removed))| {
            let returned = Returned { added, removed, reading: Bytes::new() };
            Stored { context, session, dot, receipt, returned }
        },
    )
}

fn found() -> impl Strategy<Value = Found> {
    (bytes(), receipt(), bytes()).prop_map(|(context, receipt, reading)| Found {
        context,
        receipt,
        reading,
    })
}

/// Times with counts in some of the buckets, drawn from one number.
fn times(drawn: u64) -> Times {
    Times::of(std::array::from_fn(|index| drawn.rotate_left(index as u32) & (drawn >> 32)))
}

fn status() -> BoxedStrategy<NodeStatus> {
    let peer = any::<(u32, bool, u32, u64, String)>().prop_map(|parts| {
        let (node, up, round_trip_micros, hints, reason) = parts;
        PeerStatus { node, up, round_trip_micros, hints, reason }
    });
    let ids = any::<(u32, u32, u64, String, String, String)>();
    let of_repair = any::<(String, String, u32, i64, String)>();
    (ids, of_repair, any::<[u64; 28]>(), vec(peer, 0..4))
        .prop_map(|(ids, of_repair, counts, peers)| NodeStatus {
            node: ids.0,
            incarnation: ids.1,
            epoch: ids.2,
            version: ids.3,
            uptime_ms: counts[0],
            wall_ms: counts[1],
            clock_ahead_ms: of_repair.3,
            clock_problem: of_repair.4,
            resident_bytes: counts[11],
            cpu_micros: counts[12],
            keys: counts[2],
            disk_bytes: counts[3],
            free_bytes: counts[13],
            read_only: ids.4,
            certificate_expires_ms: counts[14],
            certificate_problem: ids.5,
            durable_sequence: counts[4],
            rising: of_repair.0,
            doubt: of_repair.1,
            partitions_in_doubt: of_repair.2,
            keys_in_doubt: counts[17],
            tombstones: counts[18],
            scrubbed: (counts[19], counts[20]),
            scrubs: counts[21],
            hints: counts[5],
            hint_bytes: counts[15],
            hints_refused: counts[6],
            corrupt_records: counts[7],
            repaired: counts[8],
            exchanged: counts[22],
            compared_ms_ago: counts[23],
            writes: counts[9],
            reads: counts[10],
            hedges: counts[16],
            write_times: times(counts[24]),
            read_times: times(counts[25]),
            unmet: counts[26],
            reads_behind: counts[27],
            peers,
            collected: counts[1],
            expired: counts[2],
            collection_lag_ms: counts[3],
            collection_obstacle: counts[4].to_string(),
            quarantined_ranges: counts[5],
            unheard: vec![ids.1; (counts[0] % 3) as usize],
            waits_for: vec![ids.0; (counts[1] % 3) as usize],
        })
        .boxed()
}

fn failure() -> impl Strategy<Value = Failure> {
    let applied = any::<u8>().prop_map(Effect::Applied);
    let effect = prop_oneof![Just(Effect::NotApplied), applied, Just(Effect::Unknown)];
    let numbers = any::<(u8, u8, u32, String)>();
    (select(ErrorCode::ALL), effect, numbers, option::of(receipt())).prop_map(
        |(code, effect, (got, needed, retry_after_ms, detail), receipt)| Failure {
            code,
            effect,
            got,
            needed,
            retry_after_ms,
            detail,
            receipt: receipt.map(Box::new),
        },
    )
}

fn reply() -> impl Strategy<Value = (Kind, Reply)> {
    let welcome = (any::<u32>(), any::<[u8; 16]>(), select(&Role::ALL[..]), any::<u16>()).prop_map(
        |(node, cluster, role, speaks)| Reply::Welcome(Welcome { node, cluster, role, speaks }),
    );
    let pong = (any::<(u32, u64, u64)>(), any::<(u64, u32)>(), roots()).prop_map(
        |((node, start_id, wall_ms), (fence, round_floor), roots)| {
            let buckets = wall_ms ^ 1;
            Reply::Pong(Pong { node, start_id, fence, round_floor, roots, wall_ms, buckets })
        },
    );
    let fetched = (any::<bool>(), select(&Doubt::ALL[..]), option::of(trace()), bytes()).prop_map(
        |(known, doubt, trace, state)| {
            let longer = state.len() as u32;
            let (same, promised) = (!known, known.then(ballot));
            Reply::Fetched(Fetched {
                copied: known,
                fence: longer.into(),
                known,
                doubt,
                trace,
                longer,
                same,
                promised,
                floor: Default::default(),
                state,
            })
        },
    );
    let replicated = (any::<bool>(), option::of(trace()), any::<bool>()).prop_map(
        |(durable, trace, may_be_outdated)| {
            let promised = durable.then(ballot);
            Reply::Replicated(Replicated { durable, trace, may_be_outdated, promised, fence: 7 })
        },
    );
    let of = |kind: Kind| move |reply: Reply| (kind, reply);
    prop_oneof![
        welcome.prop_map(of(Kind::Hello)),
        pong.prop_map(of(Kind::Ping)),
        bytes().prop_map(|view| (Kind::View, Reply::View(ViewReply { view }))),
        status().prop_map(|status| (Kind::Status, Reply::Status(Box::new(status)))),
        (bytes(), any::<u32>(), any::<(u32, u32)>(), bytes()).prop_map(
            |(page, scanned, partitions, keys)| {
                (Kind::List, Reply::Listed(Listed { page, scanned, partitions, keys }))
            }
        ),
        (bytes(), any::<u32>(), select(&Doubt::ALL[..]), bytes()).prop_map(
            |(last, looked_at, doubt, rows)| {
                (
                    Kind::Scan,
                    Reply::Scanned(Scanned {
                        last,
                        looked_at,
                        doubt,
                        damaged_copies: looked_at as u8,
                        rows,
                    }),
                )
            }
        ),
        bytes().prop_map(|replies| (Kind::Many, Reply::Many(ManyReply { replies }))),
        bytes().prop_map(|replies| (Kind::Transact, Reply::Many(ManyReply { replies }))),
        stored().prop_map(|stored| (Kind::StrongWrite, Reply::Written(stored))),
        bytes().prop_map(|replies| (Kind::Batch, Reply::Batched(Batched { replies }))),
        stored().prop_map(|stored| (Kind::Write, Reply::Written(stored))),
        found().prop_map(|found| (Kind::Get, Reply::Found(found))),
        explained().prop_map(|all| (Kind::Explain, Reply::Explained(Box::new(all)))),
        vec(any::<(u32, [u64; 3])>(), 0..4).prop_map(|nodes| {
            let legs = |(node, [fetch, written, durable]): (u32, [u64; 3])| {
                let (fetch, written, durable) = (times(fetch), times(written), times(durable));
                NodeLegs { node, fetch, written, durable }
            };
            let nodes = nodes.into_iter().map(legs).collect();
            (Kind::Legs, Reply::Legs(LegsReport { nodes }))
        }),
        replicated.prop_map(of(Kind::Replicate)),
        fetched.prop_map(of(Kind::Fetch)),
        about_repair(),
        about_membership(),
        about_buckets(),
        (select(&Kind::ALL[..]), failure())
            .prop_map(|(kind, failure)| (kind, Reply::Failed(Box::new(failure)))),
    ]
}

/// What is answered about buckets.
fn about_buckets() -> BoxedStrategy<(Kind, Reply)> {
    let nodes = || vec(any::<u32>(), 0..4);
    let changed = (any::<([u8; 16], bool)>(), nodes(), nodes()).prop_map(
        |((bucket, changed), known, missing)| {
            let bucket = BucketId(bucket);
            Reply::BucketChanged(BucketChanged { bucket, changed, known, missing })
        },
    );
    let all = (any::<u64>(), bytes())
        .prop_map(|(digest, registry)| Reply::Buckets(Buckets { digest, registry }));
    prop_oneof![
        changed.prop_map(|reply| (Kind::BucketChange, reply)),
        all.prop_map(|reply| (Kind::Buckets, reply)),
    ]
    .boxed()
}

/// What repair answers. Tails are any bytes: what is in them is nothing to a frame.
fn about_repair() -> BoxedStrategy<(Kind, Reply)> {
    let of = |kind: Kind| move |reply: Reply| (kind, reply);
    let recalled = (any::<(u32, bool)>(), start()).prop_map(|((round, elsewhere), start)| {
        Reply::Recalled(Recalled { elsewhere, start, round })
    });
    let differing = || bytes().prop_map(|which| Reply::Differing(Differing { which }));
    prop_oneof![
        bytes().prop_map(|partitions| (
            Kind::RepairStatus,
            Reply::RepairStatus(RepairReport { partitions })
        )),
        any::<u32>().prop_map(|partitions| (
            Kind::RepairRun,
            Reply::RepairRun(RepairStarted { partitions })
        )),
        (any::<bool>(), bytes())
            .prop_map(|(more, rows)| (Kind::Dump, Reply::Dumped(Dumped { more, rows }))),
        (any::<(u64, bool)>(), bytes()).prop_map(|((rows_in_all, ends), rows)| (
            Kind::Backup,
            Reply::BackedUp(BackupPage {
                rows_in_all,
                ends,
                status: BackupStatus::default(),
                rows
            })
        )),
        (faults(), any::<u64>()).prop_map(|(list, wall_ms)| (
            Kind::Faults,
            Reply::Faults(Box::new(FaultsReport { list, wall_ms }))
        )),
        recalled.prop_map(of(Kind::Recall)),
        differing().prop_map(of(Kind::CompareRoots)),
        differing().prop_map(of(Kind::Compare)),
        bytes().prop_map(|entries| (Kind::Entries, Reply::Unmatched(Unmatched { entries }))),
    ]
    .boxed()
}

/// What is answered while the ring changes.
fn about_membership() -> BoxedStrategy<(Kind, Reply)> {
    let words = ("[a-z ]{0,20}", "[a-z ]{0,20}");
    let moves = (option::of(any::<u32>()), any::<(u8, u64, u64)>(), words, bytes());
    let moves = moves.prop_map(|(leader, (voters_reachable, strays, hints), words, moves)| {
        let (frozen, voters_wait) = words;
        Reply::Moves(MovesReport {
            leader,
            voters_reachable,
            frozen,
            voters_wait,
            strays,
            hints,
            moves,
        })
    });
    prop_oneof![
        any::<u64>().prop_map(|epoch| (Kind::Propose, Reply::Proposed(Proposed { epoch }))),
        moves.prop_map(|report| (Kind::Moves, report)),
        bytes().prop_map(|message| (Kind::Raft, Reply::Raft(RaftReply { message }))),
        (any::<bool>(), bytes())
            .prop_map(|(more, rows)| (Kind::Copy, Reply::Copied(Dumped { more, rows }))),
        bytes().prop_map(|which| (Kind::Covered, Reply::Covering(Covering { which }))),
    ]
    .boxed()
}

fn dumped_row() -> impl Strategy<Value = DumpedRow> {
    (bytes(), bytes(), option::of(any::<u32>()), any::<bool>(), option::of(bytes())).prop_map(
        |(row, key, hint_for, in_doubt, state)| DumpedRow { row, key, hint_for, in_doubt, state },
    )
}

fn backup_row() -> impl Strategy<Value = BackupRow> {
    (any::<u8>(), vec(any::<u8>(), 1..40), bytes()).prop_map(|(space, row, value)| BackupRow {
        space,
        row: row.into(),
        value,
    })
}

fn partition_repair() -> impl Strategy<Value = PartitionRepair> {
    any::<(u16, u64, bool, u64, u64, u32)>().prop_map(
        |(partition, agreed_ms_ago, in_doubt, keys_repaired, bytes, backlog)| PartitionRepair {
            partition,
            agreed_ms_ago,
            in_doubt,
            keys_repaired,
            bytes,
            backlog,
        },
    )
}
