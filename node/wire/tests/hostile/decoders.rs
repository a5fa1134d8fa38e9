//! The decoders under test, with their round-trip checks and memory limits.

use atoll_antientropy::{
    CausalContext, ClusterSecret, ContextToken, CrdtState, Operation, ReadValue,
};
use atoll_ring::{MEMBERS_MAX, View};
use atoll_wire::{
    CoverageRequest, DumpReply, Frame, InternodeBatch, MovesReport, RepairReport,
    changes::{CHANGES_MAX, ChangesReply, KeyChange, encode_changes},
    frame::{FramePrefix, encode_reply, encode_request, peek_length},
    gc::{decode_watermarks, encode_watermarks},
    limits::{BATCH_MAX, DUMP_ROWS_MAX, HEADER_MEMORY_BYTES_MAX},
};
use bytes::Bytes;
use peak_alloc::PeakAlloc;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Runs every decoder on the bytes. Returns the names of those that accept them, or `-` if none
/// does.
pub fn feed(label: &str, bytes: &Bytes) -> String {
    let mut accepted_by = Vec::new();
    for decoder in DECODERS {
        // Measure only the decoding, not the round-trip check.
        let before = MEMORY.current_usage();
        MEMORY.reset_peak_usage();
        (decoder.read)(bytes);
        let peak = MEMORY.peak_usage().saturating_sub(before);
        let limit = (decoder.memory_max)(bytes.len()) + HARNESS_BYTES;
        assert!(
            peak <= limit,
            "{label}: decoder {} used {peak} bytes, exceeding its limit of {limit}",
            decoder.name
        );
        if (decoder.round_trip)(bytes) {
            accepted_by.push(decoder.name);
        }
    }
    if accepted_by.is_empty() { "-".into() } else { accepted_by.join(" ") }
}

fn decode_changes(tail: &Bytes) -> Option<Vec<KeyChange>> {
    ChangesReply { changes: tail.clone(), ..ChangesReply::default() }.decode_changes()
}

/// An allowance for concurrent allocations by the test harness thread.
const HARNESS_BYTES: usize = 32 << 10;

struct Decoder {
    name: &'static str,
    /// Decodes the input and drops the result.
    read: fn(&Bytes),
    /// Returns the memory limit in bytes for an input of this length.
    memory_max: fn(usize) -> usize,
    /// Decodes, re-encodes and decodes again. Returns false if the input is rejected.
    round_trip: fn(&Bytes) -> bool,
}

const DECODERS: &[Decoder] = &[
    Decoder {
        name: "request",
        read: |bytes| drop(Frame::parse(bytes).map(|frame| frame.request())),
        memory_max: |_| HEADER_MEMORY_BYTES_MAX,
        round_trip: |bytes| {
            let (peeked, head) = (peek_length(bytes), FramePrefix::peek(bytes));
            let Ok(frame) = Frame::parse(bytes) else { return false };
            let head = head.expect("a valid prefix").expect("a complete prefix");
            assert_eq!(peeked, Ok(Some(bytes.len())));
            assert_eq!((head.kind, head.reply, head.id), (frame.kind, frame.reply, frame.id));
            assert_eq!((head.length, frame.length()), (bytes.len(), bytes.len()));
            let Ok((envelope, request)) = frame.request() else { return false };
            let written = encode_request(frame.id, &envelope, &request)
                .expect("a decoded request is encodable")
                .concat();
            let second = Frame::parse(&written.into()).expect("a valid frame");
            assert_eq!(second.request(), Ok((envelope, request)));
            true
        },
    },
    Decoder {
        name: "reply",
        read: |bytes| drop(Frame::parse(bytes).map(|frame| frame.reply())),
        memory_max: |_| HEADER_MEMORY_BYTES_MAX,
        round_trip: |bytes| {
            let Ok(frame) = Frame::parse(bytes) else { return false };
            let Ok((epoch, reply)) = frame.reply() else { return false };
            let written = encode_reply(frame.kind, frame.id, epoch, &reply)
                .expect("a decoded reply is encodable");
            let second = Frame::parse(&written.concat().into()).expect("a valid frame");
            assert_eq!(second.reply(), Ok((epoch, reply)));
            true
        },
    },
    Decoder {
        name: "batch",
        read: |bytes| {
            let batch = InternodeBatch { items: bytes.clone() };
            drop((batch.requests(), batch.replies()));
        },
        // States are slices of the input. Keys, watermarks and failures are decoded like a header.
        memory_max: |bytes| HEADER_MEMORY_BYTES_MAX + 1024 * BATCH_MAX + 64 * bytes,
        round_trip: |bytes| match (InternodeBatch { items: bytes.clone() }).requests() {
            Some(requests) if requests.len() > 1 => {
                assert_eq!(InternodeBatch::of_requests(&requests).requests(), Some(requests));
                true
            }
            _ => false,
        },
    },
    Decoder {
        name: "changes",
        read: |bytes| drop(decode_changes(bytes)),
        memory_max: |_| 3 * size_of::<KeyChange>() * CHANGES_MAX, // The keys are slices of the input.
        round_trip: |bytes| match decode_changes(bytes) {
            Some(changes) => {
                assert_eq!(decode_changes(&encode_changes(changes.clone())), Some(changes));
                !bytes.is_empty()
            }
            None => false,
        },
    },
    Decoder {
        name: "watermarks",
        read: |bytes| drop(decode_watermarks(bytes)),
        memory_max: state_memory_max,
        round_trip: |bytes| match decode_watermarks(bytes) {
            Some(watermarks) => {
                assert_eq!(decode_watermarks(&encode_watermarks(&watermarks)), Some(watermarks));
                !bytes.is_empty()
            }
            None => false,
        },
    },
    Decoder {
        name: "page",
        read: |bytes| drop(DumpReply { more: false, rows: bytes.clone() }.decode_rows()),
        memory_max: page_memory_max,
        round_trip: |bytes| match (DumpReply { more: false, rows: bytes.clone() }).decode_rows() {
            Some(rows) => {
                assert_eq!(DumpReply::new(&rows, false).decode_rows(), Some(rows));
                true
            }
            None => false,
        },
    },
    Decoder {
        name: "report",
        read: |bytes| drop(RepairReport { partitions: bytes.clone() }.decode_partitions()),
        memory_max: report_memory_max,
        round_trip: |bytes| match (RepairReport { partitions: bytes.clone() }).decode_partitions() {
            Some(partitions) => {
                assert_eq!(RepairReport::new(&partitions).decode_partitions(), Some(partitions));
                true
            }
            None => false,
        },
    },
    Decoder {
        name: "moves",
        read: |bytes| drop(moves(bytes).decode_moves()),
        memory_max: moves_memory_max,
        round_trip: |bytes| match moves(bytes).decode_moves() {
            Some(read) => {
                assert_eq!(MovesReport::default().with_moves(&read).decode_moves(), Some(read));
                true
            }
            None => false,
        },
    },
    Decoder {
        name: "covered",
        read: |bytes| drop(CoverageRequest { partition: 0, rows: bytes.clone() }.decode_rows()),
        memory_max: covered_memory_max,
        round_trip: |bytes| match (CoverageRequest { partition: 0, rows: bytes.clone() })
            .decode_rows()
        {
            Some(rows) => {
                let pairs = rows.iter().map(|(row, digest)| (&row[..], *digest));
                assert_eq!(CoverageRequest::new(0, pairs).rows, *bytes);
                true
            }
            None => false,
        },
    },
    Decoder {
        name: "state",
        read: |bytes| drop(CrdtState::decode(bytes)),
        memory_max: nested_memory_max,
        round_trip: |bytes| match CrdtState::decode(bytes) {
            Ok(state) => {
                assert_eq!(state.encode()[..], bytes[..], "{state:?}");
                true
            }
            Err(_) => false,
        },
    },
    Decoder {
        name: "operation",
        read: |bytes| drop(Operation::decode(bytes)),
        memory_max: operation_memory_max,
        round_trip: |bytes| match Operation::decode(bytes) {
            Ok(operation) => {
                assert_eq!(operation.encode()[..], bytes[..], "{operation:?}");
                true
            }
            Err(_) => false,
        },
    },
    Decoder {
        name: "reading",
        read: |bytes| drop(ReadValue::decode(bytes)),
        memory_max: nested_memory_max,
        round_trip: |bytes| match ReadValue::decode(bytes) {
            Ok(value) => {
                assert_eq!(value.encode()[..], bytes[..], "{value:?}");
                true
            }
            Err(_) => false,
        },
    },
    Decoder {
        name: "context",
        read: |bytes| drop(CausalContext::decode(bytes)),
        memory_max: state_memory_max,
        round_trip: |bytes| match CausalContext::decode(bytes) {
            Ok(context) => {
                assert_eq!(context.encode()[..], bytes[..], "{context}");
                true
            }
            Err(_) => false,
        },
    },
    Decoder {
        name: "token",
        read: |bytes| {
            let token = ContextToken::from(bytes.clone());
            drop((token.peek(), token.open(&ClusterSecret([0; 32]), &[0; 16], &[0; 16], b"key")));
        },
        // A token is only parsed up to the size of 1024 intervals.
        memory_max: |length| state_memory_max(length.min(64 << 10)),
        round_trip: |bytes| {
            let token = ContextToken::from(bytes.clone());
            assert!(token.open(&ClusterSecret([1; 32]), &[0; 16], &[0; 16], b"key").is_err());
            match token.peek() {
                Ok(context) => {
                    assert_eq!(context.encode()[..], bytes[13..bytes.len() - 16]);
                    true
                }
                Err(_) => false,
            }
        },
    },
    Decoder {
        name: "view",
        read: |bytes| drop(postcard::from_bytes::<View>(bytes)),
        memory_max: view_memory_max,
        round_trip: |bytes| match postcard::from_bytes::<View>(bytes) {
            Ok(view) => {
                let written = postcard::to_vec(&view).expect("in memory");
                assert_eq!(postcard::from_bytes::<View>(&written), Ok(view));
                true
            }
            Err(_) => false,
        },
    },
    Decoder {
        name: "view.json",
        read: |bytes| drop(serde_json::from_slice::<View>(bytes)),
        memory_max: view_memory_max,
        round_trip: |bytes| match serde_json::from_slice::<View>(bytes) {
            Ok(view) => {
                let written = serde_json::to_string(&view).expect("in memory");
                assert_eq!(serde_json::from_str::<View>(&written).expect("valid JSON"), view);
                true
            }
            Err(_) => false,
        },
    },
];

fn moves(bytes: &Bytes) -> MovesReport {
    MovesReport { moves: bytes.clone(), ..MovesReport::default() }
}

/// An interval expands from at least 2 bytes to 24, and a dot with an empty value from 4 to 48. A
/// growing list briefly holds its old allocation, which is counted in full.
fn state_memory_max(length: usize) -> usize {
    36 * length
}

/// A map field expands from at least 5 bytes to at most 136 (in an operation, from 3 to 128). A
/// growing list briefly holds its old allocation, and each of eight nested lists may reserve 16
/// elements.
fn nested_memory_max(length: usize) -> usize {
    3 * 136 * (length / 5 + 4) + 8 * 16 * 136
}

fn operation_memory_max(length: usize) -> usize {
    3 * 128 * (length / 3 + 4) + 8 * 16 * 128
}

/// A row expands from at least 4 bytes to 112, and a growing list briefly holds its old allocation.
/// The row count is limited per page, and row contents are slices of the input.
fn page_memory_max(length: usize) -> usize {
    3 * 112 * DUMP_ROWS_MAX.min(length / 4 + 4)
}

/// A partition expands from at least 5 bytes to 32. There are at most 65,536.
fn report_memory_max(length: usize) -> usize {
    3 * 32 * (1usize << 16).min(length / 5 + 4)
}

/// A move expands from at least 5 bytes to 64. There is at most one per partition.
fn moves_memory_max(length: usize) -> usize {
    3 * 64 * (1usize << 16).min(length / 5 + 4)
}

/// A row expands from at least 18 bytes to 48. The storage keys are slices of the input.
fn covered_memory_max(length: usize) -> usize {
    3 * 48 * (length / 18 + 4)
}

/// An empty owner list expands from 1 byte to 24, and a growing list briefly holds its old
/// allocation, but all tables together are limited to the size of the largest view. A member
/// expands from at least 14 bytes to 80, plus 64 ring points once all are decoded. There are at
/// most 4096 members.
fn view_memory_max(length: usize) -> usize {
    let members = MEMBERS_MAX.min(length / 14);
    (72 * length).min(10 << 20) + members * (2 * 80 + 64 * 100)
}
