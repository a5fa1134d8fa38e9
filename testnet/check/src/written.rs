//! Embeds the writer's operation ID in a value.
//!
//! The first 8 bytes are the ID in little-endian order, and the rest is filler. This identifies
//! values in responses and on disk.

use crate::history::{Op, ValueId};

/// Encodes and decodes the operation ID in a value.
pub struct ValueCodec;

impl ValueCodec {
    /// The size of the ID in bytes.
    pub const BYTES: usize = 8;

    /// Returns `filler` with its first bytes replaced by the operation ID.
    ///
    /// # Panics
    /// If `filler` is shorter than [`ValueCodec::BYTES`].
    #[must_use]
    pub fn encode(op: Op, filler: &[u8]) -> Vec<u8> {
        let mut value = filler.to_vec();
        value[..ValueCodec::BYTES].copy_from_slice(&op.to_le_bytes());
        value
    }

    /// Returns the operation that wrote `bytes`, or the invalid ID 0 if they are too short.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> ValueId {
        let number = bytes.first_chunk::<{ ValueCodec::BYTES }>();
        number.map_or(0, |bytes| ValueId::from_le_bytes(*bytes))
    }
}
