//! The rows of a table block, with prefix-compressed keys.
//!
//! ```text
//!   row:  2 * shared + has_run | [run length | 8 key bytes] | suffix length | suffix | value
//! ```
//!
//! The lengths are LEB128 numbers. A key begins with `shared` bytes of the previous key. A *run* is
//! a second stretch that equals the previous key, eight bytes later; it compresses keys that have a
//! hash in the middle. A block has few rows, so a lookup searches it linearly.

use crate::key::EncodedValue;

/// The number of key bytes between the shared prefix and a run.
const GAP_BYTES: usize = 8;

/// A suffix of up to this size is copied with one instruction, together with the bytes after it.
const SHORT_BYTES: usize = 16;

/// Returns the length of the common prefix.
pub(super) fn shared_bytes(left: &[u8], right: &[u8]) -> usize {
    let words = left.as_chunks::<8>().0.iter().zip(right.as_chunks::<8>().0);
    let at = 8 * words.take_while(|(left, right)| left == right).count();
    at + left[at..].iter().zip(&right[at..]).take_while(|(left, right)| left == right).count()
}

/// Appends a row. `previous` is the key before it in the block, or empty.
pub(super) fn encode_row(previous: &[u8], key: &[u8], value: EncodedValue, out: &mut Vec<u8>) {
    let mut at = shared_bytes(previous, key);
    let rests = previous.get(at + GAP_BYTES..).zip(key.get(at + GAP_BYTES..));
    let run = rests.map_or(0, |(previous, key)| shared_bytes(previous, key));
    put_number(2 * at + usize::from(run > 1), out);
    if run > 1 {
        put_number(run, out);
        out.extend_from_slice(&key[at..at + GAP_BYTES]);
        at += GAP_BYTES + run;
    }
    put_number(key.len() - at, out);
    out.extend_from_slice(&key[at..]);
    out.extend_from_slice(value.0);
}

fn put_number(mut number: usize, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

/// Decodes the rows of a block with a valid checksum. Malformed content at this point is a bug.
pub(super) struct BlockReader<'a> {
    rest: &'a [u8],
    /// The current key, followed by arbitrary bytes.
    buffer: &'a mut Vec<u8>,
    key_bytes: usize,
}

impl<'a> BlockReader<'a> {
    /// Takes a whole block, with its length and checksum, and a buffer for the current key.
    pub fn new(block: &'a [u8], buffer: &'a mut Vec<u8>) -> BlockReader<'a> {
        let rest = &block[super::LENGTH_BYTES..block.len() - super::CHECKSUM_BYTES];
        BlockReader { rest, buffer, key_bytes: 0 }
    }

    pub fn next_row(&mut self) -> Option<(&[u8], EncodedValue<'a>)> {
        self.advance().map(|(_, value)| (self.key(), value))
    }

    /// Returns the key of the row that was decoded last.
    pub fn key(&self) -> &[u8] {
        &self.buffer[..self.key_bytes]
    }

    /// Decodes the next key. Returns the length of its shared prefix, and its value.
    #[inline(always)]
    fn advance(&mut self) -> Option<(usize, EncodedValue<'a>)> {
        let first = (!self.rest.is_empty()).then(|| self.number())?;
        let mut at = first / 2;
        if first % 2 == 1 {
            let run = self.number();
            let gap = self.take(GAP_BYTES);
            self.buffer[at..at + GAP_BYTES].copy_from_slice(gap);
            at += GAP_BYTES + run;
        }
        let length = self.number();
        self.key_bytes = at + length;
        if self.buffer.len() < self.key_bytes + SHORT_BYTES {
            self.buffer.resize(self.key_bytes + SHORT_BYTES, 0);
        }
        match self.rest.first_chunk::<SHORT_BYTES>() {
            Some(short) if length <= SHORT_BYTES => {
                self.buffer[at..at + SHORT_BYTES].copy_from_slice(short);
            }
            _ => self.buffer[at..at + length].copy_from_slice(&self.rest[..length]),
        }
        let value;
        (value, self.rest) = EncodedValue::split(&self.rest[length..]);
        Some((first / 2, value))
    }

    /// Decodes rows from the start of the block, and returns the value of the first one whose key
    /// is at least `wanted`. The lengths of the shared prefixes decide most comparisons.
    pub fn seek(&mut self, wanted: &[u8]) -> Option<EncodedValue<'a>> {
        // The previous key is smaller than `wanted`, and equals it in this many leading bytes.
        let mut matched = 0;
        loop {
            let (shared, value) = self.advance()?;
            if shared < matched {
                return Some(value);
            } else if shared == matched {
                matched += shared_bytes(&self.key()[matched..], &wanted[matched..]);
                if self.key().get(matched) > wanted.get(matched) || matched == wanted.len() {
                    return Some(value);
                }
            }
        }
    }

    fn take(&mut self, length: usize) -> &'a [u8] {
        self.rest.split_off(..length).expect("a complete row")
    }

    fn number(&mut self) -> usize {
        let mut number = 0;
        let mut shift = 0;
        loop {
            let byte = self.take(1)[0];
            number |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return number;
            }
            shift += 7;
        }
    }
}
