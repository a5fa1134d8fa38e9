//! Emulates the message encoding of adjacent versions.

use atoll_wire::{
    frame::{EncodedFrame, FIXED_BYTES},
    limits::HEADER_BYTES_MAX,
};
use bytes::Bytes;

/// The version whose encoding a node emulates.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WireVersion {
    /// This version.
    #[default]
    Current,
    /// An earlier version without the newest fields. Trailing zeros in each part are omitted.
    Earlier,
    /// A later version that appends unknown fields.
    Later,
}

impl WireVersion {
    /// All variants.
    pub const ALL: [WireVersion; 3] =
        [WireVersion::Current, WireVersion::Earlier, WireVersion::Later];

    /// Re-encodes a frame as this version would.
    pub(super) fn reencode(self, frame: EncodedFrame) -> EncodedFrame {
        let [head, tail] = &frame;
        let (fixed, header) = head.split_at(FIXED_BYTES);
        let (length, parts) = header.split_first_chunk().expect("a header has two parts");
        let (first, body) = parts.split_at(u32::from_le_bytes(*length) as usize);
        let (first, body) = match self {
            WireVersion::Current => return frame,
            WireVersion::Earlier => (without_zeros(first).to_vec(), without_zeros(body).to_vec()),
            WireVersion::Later => ([first, &APPENDED].concat(), [body, &APPENDED].concat()),
        };
        let length = u32::try_from(first.len()).expect("it fits into a header");
        let header = [&length.to_le_bytes()[..], &first, &body].concat();
        if header.len() > HEADER_BYTES_MAX {
            return frame;
        }
        let mut head = [fixed, &header].concat();
        let length =
            u32::try_from(head.len() - 4 + tail.len()).expect("frame size limits are below 4 GiB");
        head[..4].copy_from_slice(&length.to_le_bytes());
        let length = u16::try_from(header.len()).expect("HEADER_BYTES_MAX fits");
        head[FIXED_BYTES - 2..FIXED_BYTES].copy_from_slice(&length.to_le_bytes());
        [Bytes::from(head), tail.clone()]
    }
}

/// The unknown fields that a later version appends.
const APPENDED: [u8; 7] = *b"\x01later\xff";

fn without_zeros(part: &[u8]) -> &[u8] {
    let end = part.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
    &part[..end]
}
