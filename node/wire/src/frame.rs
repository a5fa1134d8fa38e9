//! The envelope of bytes around a message.
//!
//! ```text
//!  0        4    5     6       8            16      18            18+h
//!  +--------+----+-----+-------+------------+-------+-------------+------------+
//!  | length | v  | kind| flags | request id |   h   | header      | tail       |
//!  | u32    | u8 | u8  | u16   | u64        |  u16  | two parts   | raw bytes  |
//!  +--------+----+-----+-------+------------+-------+-------------+------------+
//! ```
//!
//! All numbers are little endian. `length` counts what follows it and is checked against the cap of the kind
//! ([`Kind::frame_bytes_max`]) before anything is allocated. The header of a request is the envelope, with its length, and the
//! body, which takes the rest; of a reply the epoch and the body. Each may grow at its end (`parts.rs`). The tail is a slice of
//! the received bytes, never a copy.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use crate::{Kind, limits::HEADER_BYTES_MAX, parts};

pub use crate::messages::{encode_reply, encode_request};

/// Bytes before the header, the length word included.
pub const FIXED_BYTES: usize = 18;

const VERSION: u8 = 1;
pub(crate) const FLAG_REPLY: u16 = 1;
pub(crate) const FLAG_FAILED: u16 = 2;
const FLAGS_KNOWN: u16 = FLAG_REPLY | FLAG_FAILED;

impl Kind {
    /// Most bytes a frame of this kind may have behind its length word.
    pub fn frame_bytes_max(self, reply: bool) -> usize {
        FIXED_BYTES - 4 + HEADER_BYTES_MAX + self.tail_bytes_max(reply)
    }
}

/// Why bytes are no frame, or a frame no message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// Shorter than its own parts.
    #[error("frame is cut short")]
    Short,
    /// Of a protocol version we do not speak.
    #[error("unknown frame version {0}")]
    Version(u8),
    /// Of a kind we do not know.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// Flags we do not know.
    #[error("unknown frame flags {0:#x}")]
    Flags(u16),
    /// Longer than its kind may be.
    #[error("frame of {length} bytes is over the cap of {cap}")]
    TooLong {
        /// What the length word said.
        length: usize,
        /// What its kind may have.
        cap: usize,
    },
    /// The header does not decode to what the kind says.
    #[error("malformed header")]
    Header,
    /// A reply where a request belongs, or the other way round.
    #[error("wrong direction")]
    Direction,
    /// The other side is of an older version that does not know this kind. Nothing was sent.
    #[error(
        "the other side does not know {kind:?} requests yet: it speaks protocol {speaks}, and they came with {since}; update it"
    )]
    TooNew {
        /// What was to be sent.
        kind: Kind,
        /// The first protocol that has it.
        since: u16,
        /// That of the other side.
        speaks: u16,
    },
}

/// A frame taken apart, its header still encoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Frame {
    /// What it is about.
    pub kind: Kind,
    /// Whether it answers.
    pub reply: bool,
    pub(crate) failed: bool,
    /// Which request of the connection.
    pub id: u64,
    header: Bytes,
    pub(crate) tail: Bytes,
}

/// The length and kind at the head of a stream of bytes: enough to decide whether to go on reading.
///
/// `None` = more bytes are needed. The length is of the whole frame, its own word included.
pub fn peek_length(bytes: &[u8]) -> Result<Option<usize>, FrameError> {
    let Some(head) = bytes.get(..8) else { return Ok(None) };
    let length = u32::from_le_bytes([head[0], head[1], head[2], head[3]]) as usize;
    if head[4] != VERSION {
        return Err(FrameError::Version(head[4]));
    }
    let kind = Kind::from_number(head[5]).ok_or(FrameError::Kind(head[5]))?;
    let flags = u16::from_le_bytes([head[6], head[7]]);
    if flags & !FLAGS_KNOWN != 0 {
        return Err(FrameError::Flags(flags));
    }
    let cap = FIXED_BYTES - 4 + HEADER_BYTES_MAX + tail_cap(kind, flags);
    if length > cap {
        return Err(FrameError::TooLong { length, cap });
    }
    if length < FIXED_BYTES - 4 {
        return Err(FrameError::Short);
    }
    Ok(Some(length + 4))
}

/// What the fixed bytes at the beginning of a frame say: enough to refuse it, or to make room for it, before the rest is
/// read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// What it is about.
    pub kind: Kind,
    /// Whether it answers.
    pub reply: bool,
    /// Which request of the connection.
    pub id: u64,
    /// Bytes of the whole frame, its length word included; within the cap of its kind.
    pub length: usize,
}

impl Head {
    /// Reads the head; `None` = more bytes are needed, [`FIXED_BYTES`] in all.
    ///
    /// # Errors
    /// As [`peek_length`], which needs fewer bytes.
    pub fn peek(bytes: &[u8]) -> Result<Option<Head>, FrameError> {
        let Some(length) = peek_length(bytes)? else { return Ok(None) };
        let Some(fixed) = bytes.first_chunk::<FIXED_BYTES>() else { return Ok(None) };
        Ok(Some(Head {
            kind: Kind::from_number(fixed[5]).ok_or(FrameError::Kind(fixed[5]))?,
            reply: u16::from_le_bytes([fixed[6], fixed[7]]) & FLAG_REPLY != 0,
            id: u64::from_le_bytes(fixed[8..16].try_into().expect("eight bytes")),
            length,
        }))
    }
}

/// Most bytes the tail of a frame with these flags may have. A failure has none, whatever was asked.
fn tail_cap(kind: Kind, flags: u16) -> usize {
    if flags & FLAG_FAILED != 0 { 0 } else { kind.tail_bytes_max(flags & FLAG_REPLY != 0) }
}

impl Frame {
    /// Takes one whole frame apart. `bytes` is exactly the frame, its length word included.
    pub fn parse(bytes: &Bytes) -> Result<Frame, FrameError> {
        let length = peek_length(bytes)?.ok_or(FrameError::Short)?;
        if bytes.len() != length {
            return Err(FrameError::Short);
        }
        let kind = Kind::from_number(bytes[5]).ok_or(FrameError::Kind(bytes[5]))?;
        let flags = u16::from_le_bytes([bytes[6], bytes[7]]);
        let id = u64::from_le_bytes(bytes[8..16].try_into().expect("eight bytes"));
        let header_length = usize::from(u16::from_le_bytes([bytes[16], bytes[17]]));
        let reply = flags & FLAG_REPLY != 0;
        if header_length > HEADER_BYTES_MAX {
            return Err(FrameError::TooLong { length: header_length, cap: HEADER_BYTES_MAX });
        }
        let tail_at = FIXED_BYTES + header_length;
        if tail_at > bytes.len() {
            return Err(FrameError::Short);
        }
        let (tail, cap) = (bytes.slice(tail_at..), tail_cap(kind, flags));
        if tail.len() > cap {
            return Err(FrameError::TooLong { length: tail.len(), cap });
        }
        let header = bytes.slice(FIXED_BYTES..tail_at);
        Ok(Frame { kind, reply, failed: flags & FLAG_FAILED != 0, id, header, tail })
    }

    /// Bytes of the whole frame, its length word included.
    pub fn length(&self) -> usize {
        FIXED_BYTES + self.header.len() + self.tail.len()
    }

    /// Decodes the first part and the body.
    pub(crate) fn body<F: DeserializeOwned, B: DeserializeOwned>(
        &self,
    ) -> Result<(F, B), FrameError> {
        let (first, body) = parts::split(&self.header).ok_or(FrameError::Header)?;
        let first = parts::read(first).map_err(|_| FrameError::Header)?;
        Ok((first, parts::read(body).map_err(|_| FrameError::Header)?))
    }
}

/// A message ready to be sent: the part we wrote, and the tail as it was given.
pub type Encoded = [Bytes; 2];

pub(crate) fn encode(
    kind: Kind,
    flags: u16,
    id: u64,
    (first, body): &(impl Serialize, impl Serialize),
    tail: &Bytes,
) -> Result<Encoded, FrameError> {
    let mut out = Vec::with_capacity(192); // a `BytesMut` is extended byte by byte
    out.resize(FIXED_BYTES, 0);
    let out = parts::write(first, out).map_err(|_| FrameError::Header)?;
    let mut out = postcard::to_extend(body, out).map_err(|_| FrameError::Header)?;
    let header_length = out.len() - FIXED_BYTES;
    if header_length > HEADER_BYTES_MAX {
        return Err(FrameError::TooLong { length: header_length, cap: HEADER_BYTES_MAX });
    }
    let cap = tail_cap(kind, flags);
    if tail.len() > cap {
        return Err(FrameError::TooLong { length: tail.len(), cap });
    }
    let length = u32::try_from(out.len() - 4 + tail.len()).expect("caps are far below 4 GiB");
    out[0..4].copy_from_slice(&length.to_le_bytes());
    out[4] = VERSION;
    out[5] = kind.number();
    out[6..8].copy_from_slice(&flags.to_le_bytes());
    out[8..16].copy_from_slice(&id.to_le_bytes());
    let header_length = u16::try_from(header_length).expect("HEADER_BYTES_MAX fits");
    out[16..18].copy_from_slice(&header_length.to_le_bytes());
    Ok([out.into(), tail.clone()])
}
