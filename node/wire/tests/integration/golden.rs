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

mod replies;
mod requests;

use std::{collections::BTreeSet, fs, path::PathBuf, sync::Once};

use atoll_antientropy::{Actor, DotEvent, GcWatermark};
use atoll_paxos::Ballot;
use atoll_ring::{ConsistencyLevel, Epoch, NodeId};
use atoll_wire::{
    AckLevel, BucketId, Channel, Envelope, FaultList, Frame, MessageKind, ReadRepairMode, Reply,
    Request, Role, Shard, WriteEffect,
    faults::{ClockFault, DiskFault, FaultWindow, LinkFault, Probability},
    feed::{FeedPosition, FeedStamp},
    frame::{encode_reply, encode_request},
    gc::encode_watermarks,
};
use bytes::Bytes;

pub(crate) use self::replies::receipt;
use self::{
    replies::{OUTCOMES, failures, replies},
    requests::requests,
};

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
            assert_eq!(postcard::to_vec(variant).expect("in memory")[0], number);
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
        traceparent: None,
        definition: Some(526),
        sent_ms: 527,
        api_token: Some(atoll_wire::TokenHash(*b"the thirty-two bytes of the hash")),
    }
}

// Values that occur in both requests and replies.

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

fn ballot() -> Ballot {
    Ballot { partition_epoch: Epoch(297), round: 9, node: NodeId(12), start: 0x6162_6364_6566_6768 }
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
        altered: Some([7; 16]),
    };
    encode_watermarks(&[(shard, watermark())].into())
}
