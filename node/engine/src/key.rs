//! Row keys, stored values and their encoding.

use xxhash_rust::xxh3::xxh3_64;

/// The key of a row. Its first bytes are stored inline, so most comparisons need no pointer access.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RowKey {
    /// The first 16 bytes, padded with zeros.
    head: u128,
    bytes: Box<[u8]>,
}

impl RowKey {
    pub fn new(bytes: impl Into<Box<[u8]>>) -> RowKey {
        let bytes = bytes.into();
        let mut first = [0; size_of::<u128>()];
        let len = bytes.len().min(first.len());
        first[..len].copy_from_slice(&bytes[..len]);
        RowKey { head: u128::from_be_bytes(first), bytes }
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

/// The latest version of a row in a memtable or table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum StoredValue {
    /// The row was removed.
    Tombstone,
    /// A value of at most [`INLINE_BYTES_MAX`] bytes.
    Inline(Box<[u8]>),
    /// A longer value that is stored in the WAL.
    Separated(ValuePointer),
}

/// The maximum size of an inline value. A pointer to such a value would save little space.
pub(crate) const INLINE_BYTES_MAX: usize = 64;

/// The location and checksum of a value in the WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValuePointer {
    pub segment: u32,
    pub offset: u32,
    pub length: u32,
    pub checksum: u32,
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
const POINTER_BYTES: usize = 16;

/// Returns the encoded size of a row whose value, if any, has the given length.
pub(crate) fn row_bytes(key_bytes: usize, value_bytes: Option<usize>) -> usize {
    let stored_bytes = |bytes| if bytes <= INLINE_BYTES_MAX { 1 + bytes } else { POINTER_BYTES };
    2 + key_bytes + 1 + value_bytes.map_or(0, stored_bytes)
}

/// Appends a row in the encoding that table blocks and WAL directories share.
///
/// ```text
///   length of the key u16  | key  | 0: removed
///                                   1: length u8, value
///                                   2: segment u32, offset u32, length u32, checksum u32
/// ```
pub(crate) fn encode_row(key: &[u8], stored: &StoredValue, out: &mut Vec<u8>) {
    out.extend_from_slice(&(key.len() as u16).to_le_bytes());
    out.extend_from_slice(key);
    match stored {
        StoredValue::Tombstone => out.push(0),
        StoredValue::Inline(value) => {
            out.extend_from_slice(&[1, value.len() as u8]);
            out.extend_from_slice(value);
        }
        StoredValue::Separated(ValuePointer { segment, offset, length, checksum }) => {
            out.push(2);
            for number in [segment, offset, length, checksum] {
                out.extend_from_slice(&number.to_le_bytes());
            }
        }
    }
}

/// Splits an encoded row into its key and the remaining bytes. The caller has verified the
/// checksum.
pub(crate) fn split_key(row: &[u8]) -> (&[u8], &[u8]) {
    row[2..].split_at(usize::from(u16::from_le_bytes([row[0], row[1]])))
}

/// Decodes a row, and returns the bytes that follow it. The caller has verified the checksum.
pub(crate) fn decode_row(row: &[u8]) -> (&[u8], StoredValue, &[u8]) {
    let (key, stored) = split_key(row);
    let number = |at: usize| u32::from_le_bytes(stored[at..at + 4].try_into().expect("four bytes"));
    match stored[0] {
        0 => (key, StoredValue::Tombstone, &stored[1..]),
        1 => {
            let (value, rest) = stored[2..].split_at(usize::from(stored[1]));
            (key, StoredValue::Inline(value.into()), rest)
        }
        _ => {
            let [segment, offset, length, checksum] = [1, 5, 9, 13].map(number);
            let pointer = ValuePointer { segment, offset, length, checksum };
            (key, StoredValue::Separated(pointer), &stored[1 + POINTER_BYTES..])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_prefix_preserves_byte_order() {
        let long = [&[7; 16][..], b"a"].concat();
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
