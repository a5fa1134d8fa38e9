//! A compact, canonical encoding for states that is safe to decode from untrusted input.
//!
//! Each state has exactly one encoding. Encoders produce it because all data is sorted in memory,
//! and decoders reject overlong numbers, unsorted lists and trailing bytes. Thus
//! `decode(x) = Ok(v)` implies `encode(v) = x`, and replicas can compare states by comparing bytes.
//!
//! ```text
//!   number   LEB128: 7 bits per byte, lowest first, top bit = "more follows"; shortest form only
//!            (1 to 10 bytes)
//!   bytes    number of bytes, then the bytes
//!   list     number of items, then the items in ascending order
//! ```
//!
//! Only maps recurse, to a depth of at most [`DEPTH_MAX`](crate::DEPTH_MAX). A list's length is
//! checked against the remaining input *before* memory is allocated.

use std::cell::Cell;

use bytes::{Buf as _, Bytes};

use crate::dots::PREALLOCATED_MAX;

/// The reason why input could not be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ends prematurely or declares more items than it can contain.
    #[error("unexpected end of input")]
    Truncated,
    /// There are bytes after the end of the value.
    #[error("{0} trailing bytes after the end of the value")]
    Trailing(usize),
    /// A number has an overlong encoding or is out of range.
    #[error("a number has an overlong encoding or is out of range")]
    Number,
    /// A list is not in strictly ascending order.
    #[error("a list is unsorted or contains a duplicate")]
    Order,
    /// An interval of a context is empty or adjacent to another one.
    #[error("a context interval is empty or adjacent to another interval")]
    Interval,
    /// There are more items than one message may have.
    #[error("too many items")]
    TooMany,
    /// A nested store or context is present but empty.
    #[error("a nested store or context is empty")]
    Empty,
    /// A live dot is missing from the context, or an event is recorded in two contexts.
    #[error("a dot is not covered by the context, or an event is recorded twice")]
    Uncovered,
    /// A tag or flag is unknown to this version.
    #[error("unknown tag {0:#04x}")]
    Tag(u8),
    /// Maps are nested more than 8 levels deep.
    #[error("maps are nested too deeply")]
    TooDeep,
    /// A counter's reset is newer than its current total.
    #[error("a counter's reset is newer than its current total")]
    Reset,
}

/// Appends a number, in its shortest form.
#[inline]
pub fn write_varint(out: &mut Vec<u8>, number: u64) {
    if number < 0x80 { out.push(number as u8) } else { write_long_varint(out, number) }
}

/// Appends ten bytes and cuts off the surplus, which is faster than appending one at a time.
fn write_long_varint(out: &mut Vec<u8>, number: u64) {
    let end = out.len() + (number.ilog2() / 7) as usize;
    let bytes: [u8; 10] = std::array::from_fn(|index| (number >> (7 * index)) as u8 | 0x80);
    out.extend_from_slice(&bytes);
    out[end] &= 0x7f;
    out.truncate(end + 1);
}

/// Lends an empty buffer for a temporary encoding. Each thread reuses one of up to 16 KiB.
pub fn with_buffer<T>(encode: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    thread_local!(static BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) });
    let mut buffer = BUFFER.take();
    let result = encode(&mut buffer);
    if buffer.capacity() <= 16 << 10 {
        buffer.clear();
        BUFFER.set(buffer);
    }
    result
}

/// Appends a zigzag-encoded number: 0, -1, 1, -2, 2 become 0, 1, 2, 3, 4.
pub(crate) fn write_signed(out: &mut Vec<u8>, number: i64) {
    write_varint(out, (number << 1 ^ number >> 63) as u64);
}

/// Appends a byte string with its length in front.
pub fn write_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    write_varint(out, bytes.len() as u64);
    out.extend_from_slice(bytes);
}

/// Writes the number of items, and then each item.
pub(crate) fn write_list<T>(out: &mut Vec<u8>, items: &[T], write: impl Fn(&mut Vec<u8>, &T)) {
    write_varint(out, items.len() as u64);
    items.iter().for_each(|item| write(out, item));
}

/// Writes a byte that tells whether there is a value, and then the value.
pub(crate) fn write_option<T>(
    out: &mut Vec<u8>,
    value: Option<T>,
    write: impl Fn(&mut Vec<u8>, T),
) {
    out.push(value.is_some().into());
    if let Some(value) = value {
        write(out, value);
    }
}

/// A decoder for untrusted input. Byte strings are returned as zero-copy slices of the input.
#[derive(Debug)]
pub struct ByteReader<'a> {
    /// The unread input.
    rest: &'a [u8],
    /// The buffer that decoded byte strings share. Without one, they are copied.
    input: Option<&'a Bytes>,
}

impl<'a> ByteReader<'a> {
    /// Reads from the start of `input`.
    pub fn new(input: &'a Bytes) -> Self {
        ByteReader { rest: input, input: Some(input) }
    }

    /// Creates a reader that copies byte strings, for input that has none or few.
    pub(crate) fn copying(input: &'a [u8]) -> Self {
        ByteReader { rest: input, input: None }
    }

    /// Returns the number of unread bytes.
    pub fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// Checks that the input has been fully consumed.
    pub fn finish(self) -> Result<(), DecodeError> {
        match self.remaining() {
            0 => Ok(()),
            remaining => Err(DecodeError::Trailing(remaining)),
        }
    }

    /// Reads one byte.
    pub fn byte(&mut self) -> Result<u8, DecodeError> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    /// Reads a byte that must be 0 or 1.
    pub(crate) fn flag(&mut self) -> Result<bool, DecodeError> {
        match self.byte()? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(DecodeError::Tag(other)),
        }
    }

    /// Reads what [`write_option`] wrote.
    pub(crate) fn option<T>(
        &mut self,
        read: impl FnOnce(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Option<T>, DecodeError> {
        self.flag()?.then(|| read(self)).transpose()
    }

    /// Reads a length-prefixed byte string without copying.
    pub fn bytes(&mut self) -> Result<Bytes, DecodeError> {
        let len = self.varint()?;
        self.take(usize::try_from(len).map_err(|_| DecodeError::Truncated)?)
    }

    /// Reads a varint, which must be in its shortest form.
    #[inline]
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        let [byte @ ..0x80, rest @ ..] = self.rest else { return self.long_varint() };
        self.rest = rest;
        Ok((*byte).into())
    }

    fn long_varint(&mut self) -> Result<u64, DecodeError> {
        let mut number = 0u64;
        for (index, &byte) in self.rest.iter().enumerate().take(10) {
            if index == 9 && byte > 1 {
                return Err(DecodeError::Number); // the tenth byte can hold only bit 63
            }
            number |= u64::from(byte & 0x7f) << (7 * index);
            if byte & 0x80 == 0 {
                if byte == 0 && index > 0 {
                    return Err(DecodeError::Number); // overlong encoding
                }
                self.rest.advance(index + 1);
                return Ok(number);
            }
        }
        Err(DecodeError::Truncated)
    }

    /// Reads a varint that must fit in 32 bits.
    pub fn varint_u32(&mut self) -> Result<u32, DecodeError> {
        u32::try_from(self.varint()?).map_err(|_| DecodeError::Number)
    }

    /// Reads a zigzag-encoded number; see `write_signed`.
    pub(crate) fn signed(&mut self) -> Result<i64, DecodeError> {
        let number = self.varint()?;
        Ok((number >> 1) as i64 ^ -((number & 1) as i64))
    }

    /// Reads 16 bytes as a big-endian integer.
    pub(crate) fn u128(&mut self) -> Result<u128, DecodeError> {
        Ok(u128::from_be_bytes(self.array()?))
    }

    /// Reads 8 bytes as a big-endian integer.
    pub(crate) fn u64(&mut self) -> Result<u64, DecodeError> {
        Ok(u64::from_be_bytes(self.array()?))
    }

    /// Reads `N` raw bytes.
    pub(crate) fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let array = *self.rest.first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest.advance(N);
        Ok(array)
    }

    /// Reads the length of a list whose items take at least `item_bytes_min` bytes each. Fails if
    /// the remaining input is too short for that many items.
    pub fn count(&mut self, item_bytes_min: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.varint()?).map_err(|_| DecodeError::Truncated)?;
        if count > self.remaining() / item_bytes_min.max(1) {
            return Err(DecodeError::Truncated);
        }
        Ok(count)
    }

    /// Reads `count` items. The count is untrusted, so little memory is allocated in advance.
    pub(crate) fn items<T>(
        &mut self,
        count: usize,
        mut item: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let mut items = Vec::with_capacity(count.min(PREALLOCATED_MAX));
        for _ in 0..count {
            items.push(item(self)?);
        }
        Ok(items)
    }

    /// Reads `len` bytes without copying.
    pub(crate) fn take(&mut self, len: usize) -> Result<Bytes, DecodeError> {
        let taken = self.rest.split_off(..len).ok_or(DecodeError::Truncated)?;
        Ok(self.input.map_or_else(|| Bytes::copy_from_slice(taken), |input| input.slice_ref(taken)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn varint(bytes: &'static [u8]) -> Result<u64, DecodeError> {
        let mut reader = ByteReader::copying(bytes);
        let number = reader.varint()?;
        reader.finish()?;
        Ok(number)
    }

    /// Checks the values around every length boundary.
    #[test]
    fn varints_round_trip_with_the_expected_length() {
        for bits in 0..64 {
            for number in [(1u64 << bits) - 1, 1 << bits, (1 << bits) + 1, u64::MAX >> bits] {
                let mut out = Vec::new();
                write_varint(&mut out, number);
                assert_eq!(out.len(), (64 - number.leading_zeros()).max(1).div_ceil(7) as usize);
                let mut reader = ByteReader::copying(&out);
                assert_eq!(reader.varint(), Ok(number));
                assert_eq!(reader.finish(), Ok(()));
            }
        }
    }

    #[test]
    fn overlong_oversized_and_truncated_varints_are_rejected() {
        assert_eq!(varint(&[0x00]), Ok(0));
        assert_eq!(varint(&[0x80, 0x00]), Err(DecodeError::Number));
        assert_eq!(varint(&[0xff, 0x80, 0x00]), Err(DecodeError::Number));
        let max = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01];
        assert_eq!(varint(max.to_vec().leak()), Ok(u64::MAX));
        let too_large = [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x02];
        assert_eq!(varint(too_large.to_vec().leak()), Err(DecodeError::Number));
        assert_eq!(varint(&[0xff; 11]), Err(DecodeError::Number));
        assert_eq!(varint(&[0x80]), Err(DecodeError::Truncated));
        assert_eq!(varint(&[]), Err(DecodeError::Truncated));
        assert_eq!(varint(&[0x05, 0x05]), Err(DecodeError::Trailing(1)));
    }

    /// Small values take one byte.
    #[test]
    fn signed_varints_round_trip() {
        for number in [0, -1, 1, 63, -64, 64, i64::MAX, i64::MIN, 1 << 40, -(1 << 40)] {
            let mut out = Vec::new();
            write_signed(&mut out, number);
            assert_eq!(out.len() == 1, (-64..64).contains(&number));
            assert_eq!(ByteReader::copying(&out).signed(), Ok(number));
        }
    }

    /// A few bytes must not be able to trigger a huge allocation.
    #[test]
    fn length_is_validated_before_allocation() {
        let huge = Bytes::from_static(&[0xff, 0xff, 0xff, 0xff, 0x0f, 1, 2, 3]);
        assert_eq!(ByteReader::new(&huge).count(1), Err(DecodeError::Truncated));
        assert_eq!(ByteReader::new(&huge).bytes(), Err(DecodeError::Truncated));
        assert_eq!(
            ByteReader::new(&Bytes::from_static(&[2, 0, 0, 0])).count(2),
            Err(DecodeError::Truncated)
        );
        assert_eq!(ByteReader::new(&Bytes::from_static(&[2, 0, 0, 0, 0])).count(2), Ok(2));
    }
}
