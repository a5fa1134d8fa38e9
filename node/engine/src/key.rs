//! The name of a row, and what is known of it.

use xxhash_rust::xxh3::xxh3_64;

/// The name of a row. Its first bytes lie in the name itself, so that most comparisons need not follow a pointer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Key {
    /// The first 16 bytes, filled up with zeros.
    head: u128,
    name: Box<[u8]>,
}

impl Key {
    pub fn new(name: impl Into<Box<[u8]>>) -> Key {
        let name = name.into();
        let mut first = [0; size_of::<u128>()];
        let known = name.len().min(first.len());
        first[..known].copy_from_slice(&name[..known]);
        Key { head: u128::from_be_bytes(first), name }
    }

    pub fn name(&self) -> &[u8] {
        &self.name
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Key) -> std::cmp::Ordering {
        self.head.cmp(&other.head).then_with(|| self.name.cmp(&other.name))
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

/// What the newest change of a row has made of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Slot {
    /// It was removed.
    Gone,
    /// A short value, of [`BESIDE_BYTES_MAX`] at most.
    Beside(Box<[u8]>),
    /// A value that lies in the log.
    Apart(Place),
}

/// Longer values stay in the log. Shorter ones would hardly be shorter as a place.
pub(crate) const BESIDE_BYTES_MAX: usize = 64;

/// Where a value lies in the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Place {
    pub segment: u32,
    pub offset: u32,
    pub length: u32,
    pub checksum: u32,
}

impl Place {
    pub fn checksum_of(value: &[u8]) -> u32 {
        xxh3_64(value) as u32
    }

    /// Returns true if the bytes are the value that was written here.
    pub fn matches(&self, value: &[u8]) -> bool {
        Place::checksum_of(value) == self.checksum
    }
}

/// The encoded size of a [`Place`].
const PLACE_BYTES: usize = 16;

/// Returns the encoded size of a row whose value, if any, has the given length.
pub(crate) fn row_bytes(name_bytes: usize, value_bytes: Option<usize>) -> usize {
    let slot = |bytes| if bytes <= BESIDE_BYTES_MAX { 1 + bytes } else { PLACE_BYTES };
    2 + name_bytes + 1 + value_bytes.map_or(0, slot)
}

/// Appends a row in the encoding that table blocks and WAL directories share.
///
/// ```text
///   length of the name u16 | name | 0: removed
///                                   1: length u8, value
///                                   2: segment u32, offset u32, length u32, checksum u32
/// ```
pub(crate) fn encode_row(name: &[u8], slot: &Slot, out: &mut Vec<u8>) {
    out.extend_from_slice(&(name.len() as u16).to_le_bytes());
    out.extend_from_slice(name);
    match slot {
        Slot::Gone => out.push(0),
        Slot::Beside(value) => {
            out.extend_from_slice(&[1, value.len() as u8]);
            out.extend_from_slice(value);
        }
        Slot::Apart(Place { segment, offset, length, checksum }) => {
            out.push(2);
            for number in [segment, offset, length, checksum] {
                out.extend_from_slice(&number.to_le_bytes());
            }
        }
    }
}

/// Splits an encoded row into its name and the remaining bytes. The caller has verified the
/// checksum.
pub(crate) fn split_name(row: &[u8]) -> (&[u8], &[u8]) {
    row[2..].split_at(usize::from(u16::from_le_bytes([row[0], row[1]])))
}

/// Decodes a row, and returns the bytes that follow it. The caller has verified the checksum.
pub(crate) fn decode_row(row: &[u8]) -> (&[u8], Slot, &[u8]) {
    let (name, slot) = split_name(row);
    let number = |at: usize| u32::from_le_bytes(slot[at..at + 4].try_into().expect("four bytes"));
    match slot[0] {
        0 => (name, Slot::Gone, &slot[1..]),
        1 => {
            let (value, rest) = slot[2..].split_at(usize::from(slot[1]));
            (name, Slot::Beside(value.into()), rest)
        }
        _ => {
            let [segment, offset, length, checksum] = [1, 5, 9, 13].map(number);
            let place = Place { segment, offset, length, checksum };
            (name, Slot::Apart(place), &slot[1 + PLACE_BYTES..])
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Keys are ordered as their names are.
    #[test]
    fn the_head_changes_no_order() {
        let long = [&[7; 16][..], b"a"].concat();
        let names: [&[u8]; 9] =
            [b"", b"\0", b"\0\0", b"\0\x01", b"a", b"a\0", b"a\0\0b", &[7; 16], &long];
        for one in names {
            for other in names {
                assert_eq!(
                    Key::new(one).cmp(&Key::new(other)),
                    one.cmp(other),
                    "{one:?} {other:?}"
                );
            }
        }
    }
}
