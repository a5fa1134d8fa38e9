//! The binary form of a view, used on the wire, in a node's store and in snapshots of the log.
//!
//! It is one byte with the format number, followed by the view's [`ViewDocument`] in postcard.
//! `last_changed` holds ages (the view's epoch minus the value), which are shorter. A view of 1,000
//! nodes and 32,768 partitions with three owners each takes about 330 KB.
//!
//! Decoding has the same length limits and validation as the JSON form.

use serde::{
    Serialize, Serializer,
    de::{Deserialize, Deserializer, Error as _, Visitor},
};

use crate::{
    View,
    document::{ViewDocument, ViewError},
};

/// The first byte of an encoded view.
const FORMAT: u8 = 5;

impl View {
    /// Returns the canonical binary form of the view.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut document = ViewDocument(self.clone());
        swap_epochs_and_ages(&mut document);
        postcard::serialize_with_flavor(&document, vec![FORMAT]).expect("a document is plain data")
    }

    /// Decodes and validates the output of [`View::encode`].
    ///
    /// # Errors
    /// The bytes have another format, are malformed or not canonical, or the view is invalid.
    pub fn decode(bytes: &[u8]) -> Result<View, RingDecodeError> {
        let body = strip_format(bytes, FORMAT)?;
        let mut document: ViewDocument =
            postcard::from_bytes(body).map_err(|_| RingDecodeError::Damaged)?;
        // Postcard accepts padded integers, unsorted maps and trailing bytes.
        let canonical = postcard::serialize_with_flavor(&document, Vec::with_capacity(body.len()));
        if !canonical.is_ok_and(|canonical| canonical == body) {
            return Err(RingDecodeError::Damaged);
        }
        swap_epochs_and_ages(&mut document);
        Ok(View::try_from(document)?)
    }
}

/// Converts `last_changed` from epochs to ages or back. An age greater than the view's epoch wraps
/// around to a future epoch, which validation rejects.
fn swap_epochs_and_ages(ViewDocument(view): &mut ViewDocument) {
    for changed in &mut view.last_changed {
        changed.0 = view.epoch.0.wrapping_sub(changed.0);
    }
}

/// Checks the format number in the first byte and returns the remaining bytes.
pub(crate) fn strip_format(bytes: &[u8], supported: u8) -> Result<&[u8], RingDecodeError> {
    match bytes.split_first() {
        Some((&format, body)) if format == supported => Ok(body),
        Some((&format, _)) => Err(RingDecodeError::Format { format }),
        None => Err(RingDecodeError::Damaged),
    }
}

/// The reason why bytes could not be decoded as a view or as a list of moves.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RingDecodeError {
    /// The format is not the one that this version reads.
    #[error("unsupported format {format}: the data was written by another version of Atoll")]
    Format {
        /// The format number found.
        format: u8,
    },
    /// The bytes are truncated, too long or not canonical, or a number is out of range.
    #[error("the encoded data is corrupt")]
    Damaged,
    /// The bytes are well-formed, but the view is invalid.
    #[error(transparent)]
    View(#[from] ViewError),
}

/// Serializes as a document in human-readable formats and as compact bytes otherwise.
impl Serialize for View {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            ViewDocument(self.clone()).serialize(serializer)
        } else {
            serializer.serialize_bytes(&self.encode())
        }
    }
}

impl<'de> Deserialize<'de> for View {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        if deserializer.is_human_readable() {
            View::try_from(ViewDocument::deserialize(deserializer)?).map_err(D::Error::custom)
        } else {
            deserializer.deserialize_bytes(EncodedVisitor {
                expected: "an encoded view",
                decode: View::decode,
            })
        }
    }
}

/// Deserializes a value that was serialized as bytes in its own format.
pub(crate) struct EncodedVisitor<T> {
    pub expected: &'static str,
    pub decode: fn(&[u8]) -> Result<T, RingDecodeError>,
}

impl<T> Visitor<'_> for EncodedVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.expected)
    }

    fn visit_bytes<E: serde::de::Error>(self, bytes: &[u8]) -> Result<T, E> {
        (self.decode)(bytes).map_err(E::custom)
    }
}
