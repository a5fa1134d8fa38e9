//! Row keys, key spans, stored values and their encoding.

use bytes::Bytes;
use smallvec::SmallVec;
use xxhash_rust::xxh3::xxh3_64;

/// The key of a row. A typical key is stored inline, so it needs no allocation or pointer access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RowKey {
    /// The first eight bytes, padded with zeros, which decide most comparisons.
    head: u64,
    bytes: SmallVec<u8, INLINE_KEY_BYTES>,
}

const INLINE_KEY_BYTES: usize = 48;

impl RowKey {
    pub fn new(bytes: &[u8]) -> RowKey {
        RowKey::concat([&[], bytes])
    }

    pub fn concat([prefix, rest]: [&[u8]; 2]) -> RowKey {
        let (mut inline, length) = ([0; INLINE_KEY_BYTES], prefix.len() + rest.len());
        let head = |bytes: &[u8]| u64::from_be_bytes(*bytes.first_chunk().expect("eight bytes"));
        if length > INLINE_KEY_BYTES {
            let bytes = [prefix, rest].concat();
            return RowKey { head: head(&bytes), bytes: bytes.into() };
        }
        inline[..prefix.len()].copy_from_slice(prefix);
        inline[prefix.len()..length].copy_from_slice(rest);
        let mut bytes = SmallVec::from(inline);
        bytes.truncate(length);
        RowKey { head: head(&inline), bytes }
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Ord for RowKey {
    fn cmp(&self, other: &RowKey) -> std::cmp::Ordering {
        self.head.cmp(&other.head).then_with(|| self.bytes.cmp(&other.bytes))
    }
}

impl PartialOrd for RowKey {
    fn partial_cmp(&self, other: &RowKey) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// A row of a batch: its key, and its value unless it is removed.
pub(crate) type BatchRow<'a> = (RowKey, Option<&'a [u8]>);

/// The keys from `start` up to, but not including, `end`. The default is all keys.
#[derive(Clone, Default)]
pub(crate) struct KeySpan {
    pub start: Bytes,
    pub end: Option<Bytes>,
}

impl KeySpan {
    pub fn new(start: &[u8], end: Option<&[u8]>) -> KeySpan {
        KeySpan { start: Bytes::copy_from_slice(start), end: end.map(Bytes::copy_from_slice) }
    }

    pub fn with_prefix(prefix: &[u8]) -> KeySpan {
        let last = prefix.iter().rposition(|byte| *byte < u8::MAX);
        KeySpan::new(prefix, last.map(|at| [&prefix[..at], &[prefix[at] + 1]].concat()).as_deref())
    }

    pub fn is_empty(&self) -> bool {
        !self.contains(&self.start)
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && self.end.as_ref().is_none_or(|end| key < end)
    }

    pub fn intersect(&self, other: &KeySpan) -> KeySpan {
        let end = self.end.iter().chain(&other.end).min().cloned();
        KeySpan { start: (&self.start).max(&other.start).clone(), end }
    }

    /// Returns the part that follows a key in the direction of a scan.
    pub fn beyond(&self, key: &[u8], is_reverse: bool) -> KeySpan {
        self.intersect(&if is_reverse {
            KeySpan::new(&[], Some(key))
        } else {
            KeySpan { start: [key, &[0]].concat().into(), end: None }
        })
    }
}

/// The latest version of a row in a memtable or table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoredValue {
    /// The row was removed.
    Tombstone,
    /// A value of at most [`INLINE_BYTES_MAX`] bytes.
    Inline(SmallVec<u8, 32>),
    /// A longer value that is stored in the WAL.
    Separated(ValuePointer),
}

/// The maximum size of an inline value. For such values, rewriting them in compactions costs less
/// than storing their keys twice and reading the disk twice.
pub(crate) const INLINE_BYTES_MAX: usize = 256;

/// The number of leading bytes of a separated value that are also stored with its key.
pub const HEAD_BYTES: usize = 25;

/// The location and checksum of a value in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValuePointer {
    pub segment: u32,
    pub offset: u32,
    pub length: u32,
    pub checksum: u32,
    pub head: [u8; HEAD_BYTES],
}

impl ValuePointer {
    pub fn checksum_of(value: &[u8]) -> u32 {
        xxh3_64(value) as u32
    }

    /// Returns true if the bytes are the value that was written here.
    pub fn matches(&self, value: &[u8]) -> bool {
        ValuePointer::checksum_of(value) == self.checksum
    }
}

/// The encoded size of a [`ValuePointer`].
const POINTER_BYTES: usize = 16 + HEAD_BYTES;

/// A [`StoredValue`] in the encoding that table blocks and WAL directories share.
///
/// ```text
///   tag u16:  0: removed
///             1: segment u32, offset u32, length u32, checksum u32, head
///         2 + n: a value of n bytes
/// ```
#[derive(Clone, Copy)]
pub(crate) struct EncodedValue<'a>(pub &'a [u8]);

impl<'a> EncodedValue<'a> {
    /// Splits a value off the front of bytes whose checksum the caller has verified.
    pub fn split(bytes: &'a [u8]) -> (EncodedValue<'a>, &'a [u8]) {
        let (value, rest) = bytes.split_at(match EncodedValue(bytes).tag() {
            0 => 2,
            1 => 2 + POINTER_BYTES,
            tag => tag,
        });
        (EncodedValue(value), rest)
    }

    fn tag(self) -> usize {
        u16::from_le_bytes([self.0[0], self.0[1]]).into()
    }

    fn field(self, index: usize) -> u32 {
        u32::from_le_bytes(*self.0[2 + 4 * index..].first_chunk().expect("four bytes"))
    }

    pub fn is_tombstone(self) -> bool {
        self.tag() == 0
    }

    /// Returns the segment that holds a separated value.
    pub fn segment(self) -> Option<u32> {
        (self.tag() == 1).then(|| self.field(0))
    }

    /// Returns the size of the row in a table before prefix compression, and the size that it keeps
    /// in the WAL after a flush.
    pub fn sizes(self, key: &[u8]) -> (u64, u64) {
        let bytes = (2 + key.len() + self.0.len()) as u64;
        (bytes, if self.tag() == 1 { bytes + u64::from(self.field(2)) } else { 0 })
    }

    /// Returns the location of a separated value.
    pub fn pointer(self) -> Option<ValuePointer> {
        (self.tag() == 1).then(|| {
            let [segment, offset, length, checksum] = [0, 1, 2, 3].map(|at| self.field(at));
            let head = *self.0.last_chunk().expect("a pointer ends with the head");
            ValuePointer { segment, offset, length, checksum, head }
        })
    }

    /// Returns a value that is not separated.
    pub fn inline(self) -> &'a [u8] {
        &self.0[2..]
    }

    pub fn decode(self) -> StoredValue {
        match self.pointer() {
            Some(pointer) => StoredValue::Separated(pointer),
            None if self.is_tombstone() => StoredValue::Tombstone,
            None => StoredValue::Inline(self.inline().into()),
        }
    }
}

impl StoredValue {
    /// Appends the [encoding](EncodedValue).
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            StoredValue::Tombstone => out.extend_from_slice(&[0, 0]),
            StoredValue::Inline(value) => {
                out.extend_from_slice(&(2 + value.len() as u16).to_le_bytes());
                out.extend_from_slice(value);
            }
            StoredValue::Separated(ValuePointer { segment, offset, length, checksum, head }) => {
                out.extend_from_slice(&[1, 0]);
                let fields = [*segment, *offset, *length, *checksum].map(u32::to_le_bytes);
                out.extend_from_slice(fields.as_flattened());
                out.extend_from_slice(head);
            }
        }
    }

    /// Replaces the content of a buffer with the encoding.
    pub fn encode_in<'a>(&self, buffer: &'a mut Vec<u8>) -> EncodedValue<'a> {
        buffer.clear();
        self.encode(buffer);
        EncodedValue(buffer)
    }
}

/// Returns the size of a row in a WAL directory, given the length of its value, if any.
pub(crate) fn row_bytes(key_bytes: usize, value_bytes: Option<usize>) -> usize {
    let stored_bytes = |bytes| if bytes <= INLINE_BYTES_MAX { bytes } else { POINTER_BYTES };
    2 + key_bytes + 2 + value_bytes.map_or(0, stored_bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_prefix_preserves_byte_order() {
        let long = [&[7; 48][..], b"a"].concat();
        let keys: [&[u8]; 9] =
            [b"", b"\0", b"\0\0", b"\0\x01", b"a", b"a\0", b"a\0\0b", &[7; 16], &long];
        for left in keys {
            for right in keys {
                assert_eq!(
                    RowKey::new(left).cmp(&RowKey::new(right)),
                    left.cmp(right),
                    "{left:?} {right:?}"
                );
            }
        }
    }
}
