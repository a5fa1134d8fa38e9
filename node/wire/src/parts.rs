//! Length-prefixed message parts, which allow messages to gain fields.
//!
//! ```text
//!  0         4
//!  +---------+------------------------+
//!  | length  | fields, postcard       |      length: u32, little endian
//!  +---------+------------------------+
//! ```
//!
//! Postcard writes fields consecutively, without names. A later version may **append** fields to a
//! part, but must not change it otherwise. An older reader ignores the trailing fields. A newer
//! reader treats missing fields as zeros: 0, false, `None`, empty, or the first enum variant.
//! Protocol Buffers use the same rule. The zero value of a new field must therefore preserve the
//! previous behavior.
//!
//! Zero padding does not admit any new input, because a sender could also write the zeros
//! explicitly.

use postcard::{DecodeError, DeserializerError, SerializerError};
use serde::{Serialize, de::DeserializeOwned};

/// The size of the length prefix.
const LENGTH_BYTES: usize = 4;

/// The number of zero bytes that substitute for missing fields. It exceeds what any one version
/// appends.
const PADDING_BYTES: usize = 256;

/// The error of a `Serialize` implementation. Writing to memory does not fail otherwise.
pub(crate) type EncodeError = SerializerError<!, !>;

/// Appends a part.
pub(crate) fn write<T: Serialize + ?Sized>(
    part: &T,
    mut out: Vec<u8>,
) -> Result<Vec<u8>, EncodeError> {
    let start = out.len();
    out.extend([0; LENGTH_BYTES]);
    let mut out = postcard::serialize_with_flavor(part, out)?;
    let length = u32::try_from(out.len() - start - LENGTH_BYTES).expect("a part is below 4 GiB");
    out[start..start + LENGTH_BYTES].copy_from_slice(&length.to_le_bytes());
    Ok(out)
}

/// Decodes a part, without its length prefix, that was written by this or another version.
/// Returns `None` if it is malformed.
pub(crate) fn read<T: DeserializeOwned>(part: &[u8]) -> Option<T> {
    match postcard::from_bytes(part) {
        Err(DeserializerError::Decode(DecodeError::Pop(_))) => {
            postcard::from_bytes(&[part, &[0; PADDING_BYTES]].concat()).ok()
        }
        result => result.ok(),
    }
}

/// Splits off the first part. Returns `None` if it is truncated.
pub(crate) fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk::<LENGTH_BYTES>()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use serde::Deserialize;

    use super::*;
    use crate::list::Reader;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct OldMessage {
        number: u64,
        name: String,
    }

    /// The same message in a later version.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct NewMessage {
        number: u64,
        name: String,
        is_new: bool,
        since: Option<u64>,
        list: Vec<(u32, String)>,
        id: [u8; 16],
    }

    fn encoded(part: &impl Serialize) -> Bytes {
        write(part, Vec::new()).expect("serializing to memory cannot fail").into()
    }

    /// Each version decodes the other's part and the data that follows it.
    #[test]
    fn adjacent_versions_decode_each_others_parts() {
        let before = || OldMessage { number: 300, name: "a".into() };
        let after = NewMessage {
            number: 300,
            name: "a".into(),
            is_new: true,
            since: Some(9),
            list: vec![(1, "b".into())],
            id: [7; 16],
        };
        let mut both = Reader([encoded(&after), encoded(&before())].concat().into());
        assert_eq!(both.part(), Some(before()));
        let absent =
            NewMessage { is_new: false, since: None, list: Vec::new(), id: [0; 16], ..after };
        assert_eq!(both.part(), Some(absent));
        assert!(both.0.is_empty());
    }

    /// A truncated part is rejected even if zero padding would make it decodable.
    #[test]
    fn truncated_part_is_rejected() {
        let complete = encoded(&OldMessage { number: 300, name: "abc".into() });
        for length in 0..complete.len() {
            assert_eq!(Reader(complete.slice(..length)).part::<OldMessage>(), None, "{length}");
        }
    }
}
