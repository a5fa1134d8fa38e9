//! The codec of all lists in tails.
//!
//! A list is a concatenation of items without a count. An item consists of [parts](crate::parts),
//! which may gain fields, and of byte strings. A tail can be a thousand times larger than a header,
//! so the memory needed to decode it is bounded here: every list has a maximum number of items, and
//! byte strings are slices of the frame instead of copies.

use bytes::{Buf as _, Bytes};
use serde::{Serialize, de::DeserializeOwned};

use crate::parts;

/// The maximum length of a list with one item per partition.
pub(crate) const PARTITIONS_MAX: usize = 1 << 16;

/// Encodes a list.
pub(crate) fn encode<T>(
    items: impl IntoIterator<Item = T>,
    write_item: impl FnMut(Writer, T) -> Writer,
) -> Bytes {
    items.into_iter().fold(Writer(Vec::new()), write_item).0.into()
}

/// Decodes a list. Returns `None` if an item is malformed or there are too many.
pub(crate) fn decode<T>(
    tail: &Bytes,
    items_max: usize,
    read_item: impl FnMut(&mut Reader) -> Option<T>,
) -> Option<Vec<T>> {
    decode_sorted(tail, items_max, read_item, |_, _| true)
}

/// Like [`decode`], and also returns `None` as soon as an item does not precede the next one.
pub(crate) fn decode_sorted<T>(
    tail: &Bytes,
    items_max: usize,
    mut read_item: impl FnMut(&mut Reader) -> Option<T>,
    precedes: fn(&T, &T) -> bool,
) -> Option<Vec<T>> {
    let (mut reader, mut items) = (Reader(tail.clone()), Vec::new());
    while !reader.0.is_empty() && items.len() < items_max {
        let is_next = |item: &T| items.last().is_none_or(|last| precedes(last, item));
        let item = read_item(&mut reader).filter(is_next)?;
        items.push(item);
    }
    reader.0.is_empty().then_some(items)
}

/// A list that is being encoded.
pub(crate) struct Writer(pub(crate) Vec<u8>);

impl Writer {
    /// Appends a part.
    pub(crate) fn part(self, part: impl Serialize) -> Writer {
        Writer(parts::write(&part, self.0).expect("serializing to memory cannot fail"))
    }

    /// Appends a byte string with its length.
    pub(crate) fn bytes(self, bytes: &[u8]) -> Writer {
        self.raw(&length(bytes).to_le_bytes()).raw(bytes)
    }

    /// Appends a byte string whose length the reader knows.
    pub(crate) fn raw(mut self, bytes: &[u8]) -> Writer {
        self.0.extend_from_slice(bytes);
        self
    }
}

/// The rest of a list that is being decoded. Each method returns `None` if the rest is malformed.
pub(crate) struct Reader(pub(crate) Bytes);

impl Reader {
    /// Reads a part.
    pub(crate) fn part<T: DeserializeOwned>(&mut self) -> Option<T> {
        let (part, rest) = parts::split(&self.0)?;
        let (value, consumed) = (parts::read(part)?, self.0.len() - rest.len());
        self.0.advance(consumed);
        Some(value)
    }

    /// Reads a byte string with its length.
    pub(crate) fn bytes(&mut self) -> Option<Bytes> {
        let length = u32::from_le_bytes(self.array()?);
        self.raw(length as usize)
    }

    /// Reads a byte string of a known length.
    pub(crate) fn raw(&mut self, length: usize) -> Option<Bytes> {
        (length <= self.0.len()).then(|| self.0.split_to(length))
    }

    /// Reads a field of a fixed size.
    pub(crate) fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let array = *self.0.first_chunk()?;
        self.0.advance(N);
        Some(array)
    }
}

/// Returns the length of a byte string in a frame.
pub(crate) fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("a frame is below 4 GiB")
}
