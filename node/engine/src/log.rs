//! The log: batches in order, in segments.
//!
//! ```text
//!  0        4        8                16               24
//!  +--------+--------+----------------+----------------+------ ... ------+----------+
//!  | ATLB   | length | number         | synced         | rows            | checksum |   little endian, padded to 8 bytes
//!  +--------+--------+----------------+----------------+------ ... ------+----------+
//!            of rows  of this batch    the log was safe   per row: 0 removed or 1 written, length of the name u16,
//!                                      up to this one     length of the value u32, name, value
//! ```
//!
//! The checksum covers everything before it. It depends on the segment's number and on a random one of the store. So what an earlier life of the
//! file has left behind the last batch is never taken for one, nor what a value pretends to be: files are used again, because a file that is
//! laid out on the disk costs less to sync.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use crate::{
    Change, EngineError, File, Result, cannot,
    key::{Key, Place, Slot},
};

/// A file of the log.
pub(crate) struct Segment {
    pub number: u32,
    file: Arc<dyn File>,
    seed: u64,
    /// Why a sync has failed. The system says so once, to whoever asks first, and not to the next one.
    failed: Mutex<Option<EngineError>>,
    /// Where its batches end, once the log goes on elsewhere.
    end: OnceLock<u64>,
}

/// A place between two batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Position {
    pub segment: u32,
    pub offset: u64,
    /// The number of the last batch before it.
    pub batch: u64,
}

/// A batch that was read.
pub(crate) struct Batch {
    pub number: u64,
    pub rows: Vec<(Key, Slot)>,
    /// Where it begins and ends.
    pub begin: u64,
    pub end: u64,
    bytes: Bytes,
}

const MAGIC: [u8; 4] = *b"ATLB";
const HEADER_BYTES: usize = 24;
const CHECKSUM_BYTES: usize = 8;
const ROW_HEADER_BYTES: usize = 7;
const ALIGNMENT: u64 = 8;

/// So much is written at a time.
const PIECE_BYTES: usize = 1 << 20;

impl Segment {
    pub fn new(number: u32, salt: u64, file: Arc<dyn File>) -> Segment {
        let seed = salt.wrapping_add(u64::from(number));
        Segment { number, file, seed, failed: Mutex::default(), end: OnceLock::new() }
    }

    pub fn close(&self, end: u64) {
        self.end.set(end).expect("closed once");
    }

    pub fn end(&self) -> Option<u64> {
        self.end.get().copied()
    }

    pub fn name(number: u32) -> String {
        format!("log-{number:010}")
    }

    pub fn sync(&self) -> Result<()> {
        let mut failed = self.failed.lock();
        if failed.is_none() {
            *failed = self.file.sync().map_err(cannot("sync the log")).err();
        }
        failed.clone().map_or(Ok(()), Err)
    }

    /// How long the file is. It may be laid out further than it is used.
    pub fn bytes(&self) -> Result<u64> {
        self.file.bytes().map_err(cannot("look at the log"))
    }

    /// A value that lies here.
    pub fn value(&self, place: Place) -> Result<Bytes> {
        let mut value = vec![0; place.length as usize];
        let read = self.file.read_at(&mut value, u64::from(place.offset));
        read.map_err(cannot("read a value from the log"))?;
        Ok(value.into())
    }

    /// Writes a batch from an offset on. Returns what each row has become, and where the batch ends.
    pub fn append(
        &self,
        at: Position,
        synced: u64,
        changes: &[Change],
        buffer: &mut Vec<u8>,
    ) -> Result<(Vec<Slot>, u64)> {
        buffer.clear();
        let length = changes.iter().map(Change::bytes).sum::<usize>();
        let end = at.offset + (HEADER_BYTES + length + CHECKSUM_BYTES) as u64;
        if u32::try_from(end).is_err() {
            return Err(EngineError::new(format!(
                "a batch of {length} bytes is too large for the log"
            )));
        }
        let mut out = Writer { segment: self, at: at.offset, buffer, hasher: self.hasher() };
        out.put(&MAGIC)?;
        out.put(&(length as u32).to_le_bytes())?;
        out.put(&(at.batch + 1).to_le_bytes())?;
        out.put(&synced.to_le_bytes())?;
        let mut slots = Vec::with_capacity(changes.len());
        for Change { name, value } in changes {
            let length = value.as_ref().map_or(0, Bytes::len);
            out.put(&[u8::from(value.is_some())])?;
            out.put(&(name.len() as u16).to_le_bytes())?;
            out.put(&(length as u32).to_le_bytes())?;
            out.put(name)?;
            let offset = (out.at + out.buffer.len() as u64) as u32;
            slots.push(Slot::of(
                value.as_ref(),
                Place { segment: self.number, offset, length: length as u32 },
            ));
            out.put(value.as_deref().unwrap_or_default())?;
        }
        out.finish()?;
        Ok((slots, end.next_multiple_of(ALIGNMENT)))
    }

    pub fn write_zeros(&self, range: Range<u64>) -> Result<()> {
        let zeros = vec![0; (range.end - range.start) as usize];
        self.file.write_at(&zeros, range.start).map_err(cannot("write to the log"))
    }

    /// The batch that begins there, if a whole one does.
    pub fn read(&self, at: u64, file_bytes: u64) -> Result<Option<Batch>> {
        let failed = || cannot("read the log");
        let left = file_bytes.saturating_sub(at);
        let mut header = [0; HEADER_BYTES];
        if left < (HEADER_BYTES + CHECKSUM_BYTES) as u64 {
            return Ok(None);
        }
        self.file.read_at(&mut header, at).map_err(failed())?;
        let length = u32::from_le_bytes(header[4..8].try_into().expect("four bytes")) as usize;
        if header[..4] != MAGIC || left < (HEADER_BYTES + length + CHECKSUM_BYTES) as u64 {
            return Ok(None);
        }
        let mut bytes = vec![0; length + CHECKSUM_BYTES];
        self.file.read_at(&mut bytes, at + HEADER_BYTES as u64).map_err(failed())?;
        let checksum = bytes.split_off(length);
        let mut hasher = self.hasher();
        hasher.update(&header);
        hasher.update(&bytes);
        if hasher.digest().to_le_bytes()[..] != checksum[..] {
            return Ok(None);
        }
        let number = number_at(&header, 8);
        let bytes = Bytes::from(bytes);
        let rows = self.rows(&bytes, at + HEADER_BYTES as u64);
        let end = at + (HEADER_BYTES + length + CHECKSUM_BYTES) as u64;
        let end = end.next_multiple_of(ALIGNMENT);
        let rows = rows.ok_or_else(|| EngineError::new("a batch is not what it was"))?;
        Ok(Some(Batch { number, rows, begin: at, end, bytes }))
    }

    fn rows(&self, bytes: &Bytes, begin: u64) -> Option<Vec<(Key, Slot)>> {
        let (mut rows, mut at) = (Vec::new(), 0);
        while at < bytes.len() {
            let header = bytes.get(at..at + ROW_HEADER_BYTES)?;
            let name_bytes = usize::from(u16::from_le_bytes(header[1..3].try_into().ok()?));
            let length = u32::from_le_bytes(header[3..7].try_into().ok()?);
            let name_at = at + ROW_HEADER_BYTES;
            let value_at = name_at + name_bytes;
            at = value_at + length as usize;
            let value = (header[0] == 1).then(|| bytes.slice(value_at..at));
            let offset = (begin + value_at as u64) as u32;
            let slot = Slot::of(value.as_ref(), Place { segment: self.number, offset, length });
            rows.push((Key::new(bytes.get(name_at..value_at)?), slot));
        }
        Some(rows)
    }

    /// Whether somewhere behind this place there is a batch that was written when the one after `last` was safe.
    ///
    /// What lies there may be anything, also values that look like batches: little more is read than there is.
    pub fn proves_loss(&self, from: u64, last: u64) -> Result<bool> {
        let file_bytes = self.bytes()?;
        let batches_max = file_bytes / (HEADER_BYTES + CHECKSUM_BYTES) as u64;
        let mut left = 2 * file_bytes;
        let mut piece = vec![0; PIECE_BYTES];
        let mut begin = from.next_multiple_of(ALIGNMENT);
        while begin < file_bytes {
            let length = (file_bytes - begin).min(PIECE_BYTES as u64) as usize;
            let piece = &mut piece[..length];
            self.file.read_at(piece, begin).map_err(cannot("read the log"))?;
            for at in (0..length.saturating_sub(HEADER_BYTES)).step_by(ALIGNMENT as usize) {
                let header = &piece[at..at + HEADER_BYTES];
                if header[..4] != MAGIC {
                    continue;
                }
                let (number, synced) = (number_at(header, 8), number_at(header, 16));
                if synced <= last || number <= synced || number - last > batches_max {
                    continue;
                }
                let bytes =
                    u64::from(u32::from_le_bytes([header[4], header[5], header[6], header[7]]));
                left = left.saturating_sub(bytes);
                if left == 0 {
                    return Ok(false);
                }
                if self.read(begin + at as u64, file_bytes)?.is_some() {
                    return Ok(true);
                }
            }
            // a header may lie across two pieces
            begin += if length < PIECE_BYTES { length } else { length - 2 * HEADER_BYTES } as u64;
        }
        Ok(false)
    }

    fn hasher(&self) -> Xxh3 {
        Xxh3::with_seed(self.seed)
    }
}

fn number_at(header: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(header[at..at + 8].try_into().expect("eight bytes"))
}

impl Batch {
    /// The bytes of a value in this batch.
    pub fn value(&self, place: Place) -> Bytes {
        let at = (u64::from(place.offset) - self.begin) as usize - HEADER_BYTES;
        self.bytes.slice(at..at + place.length as usize)
    }
}

/// Writes piece by piece what belongs to one batch.
struct Writer<'a> {
    segment: &'a Segment,
    /// Where the buffer goes.
    at: u64,
    buffer: &'a mut Vec<u8>,
    hasher: Xxh3,
}

impl Writer<'_> {
    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        if self.buffer.len() + bytes.len() > PIECE_BYTES {
            self.write_out()?;
        }
        if bytes.len() > PIECE_BYTES {
            self.hasher.update(bytes);
            self.write(bytes)?;
            self.at += bytes.len() as u64;
        } else {
            self.buffer.extend_from_slice(bytes);
        }
        Ok(())
    }

    fn write_out(&mut self) -> Result<()> {
        self.hasher.update(self.buffer);
        self.write(self.buffer)?;
        self.at += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }

    fn finish(mut self) -> Result<()> {
        self.hasher.update(self.buffer);
        self.buffer.extend_from_slice(&self.hasher.digest().to_le_bytes());
        self.write(self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    fn write(&self, bytes: &[u8]) -> Result<()> {
        self.segment.file.write_at(bytes, self.at).map_err(cannot("write to the log"))
    }
}

impl Change {
    /// Bytes that it takes in the log.
    fn bytes(&self) -> usize {
        ROW_HEADER_BYTES + self.name.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// Bytes that a row takes in the log.
pub(crate) fn in_log(name_bytes: usize, value_bytes: u32) -> u64 {
    (ROW_HEADER_BYTES + name_bytes) as u64 + u64::from(value_bytes)
}
