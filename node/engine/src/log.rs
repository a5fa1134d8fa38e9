//! The write-ahead log (WAL): batches in order, in segments.
//!
//! ```text
//!   log-N:    header | directory | long values | padding to 8 bytes | header ...
//!   keys-N:   header | directory | padding | header ...
//!
//!   header:   magic 4 | offset in log-N u32 | directory length u32 | length of the values u32 |
//!             batch number u64 | last synced batch u64 | directory checksum u64 | checksum u64
//! ```
//!
//! Numbers are little endian. The directory lists each row as the length of its key (u16), the key
//! and an [`EncodedValue`], which holds a short value or the checksum of a long one.
//!
//! `keys-N` is a second copy of the headers and directories, so that no single fault loses a key.
//! It is written lazily, is never synced on the write path, and is removed when its segment is no
//! longer needed for replay. It also holds *markers*: headers without rows that record how far the
//! log is synced. Markers let replay distinguish corruption from a torn write.
//!
//! The header checksum depends on the segment number and on the store's random salt. Therefore
//! neither a stored value nor the old content of a recycled file can be mistaken for a batch. Files
//! are recycled because a file that is already allocated is cheaper to sync.

use std::{
    ops::Range,
    sync::{Arc, LazyLock, OnceLock},
};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::{
    EngineDir, EngineError, EngineFile, EngineResult,
    damage::correct_bit,
    files::{BufferedReader, read_checked},
    io_error,
    key::{BatchRow, EncodedValue, INLINE_BYTES_MAX, RowKey, StoredValue, ValuePointer, row_bytes},
};

/// One file of the WAL.
pub(crate) struct Segment {
    pub number: u32,
    pub file: Arc<dyn EngineFile>,
    seed: u64,
    /// The first sync error. It is retained because the OS reports it only once.
    sync_error: Mutex<Option<EngineError>>,
    /// The end offset of its batches, set when the segment is closed.
    end: OnceLock<u64>,
    condition: Mutex<SegmentCondition>,
}

/// The worst fault found in a segment. It decides what happens to the file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum SegmentCondition {
    /// The file is recycled when it is no longer needed.
    Intact,
    /// The live values are moved out, and the file is kept for a while as `damaged-log-N`.
    Damaged,
    /// The file may hold batches that could not be replayed. It is kept as `unreplayed-log-N`.
    Unreplayed,
}

/// A position in the WAL between two batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WalPosition {
    pub segment: u32,
    pub offset: u64,
    /// The number of the last batch before it.
    pub batch: u64,
}

/// The two files that hold a segment's headers and directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SegmentFile {
    Log,
    Keys,
}

/// The type of a record, stored as the last byte of the magic number.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WalRecordKind {
    Batch = b'B' as isize,
    /// A marker: the log is synced up to `synced`.
    Synced = b'S' as isize,
    /// A marker: additionally, the segment has no later batch.
    End = b'E' as isize,
}

/// The header of a batch, or a marker.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WalHeader {
    pub kind: WalRecordKind,
    offset: u32,
    directory_bytes: u32,
    value_bytes: u32,
    pub number: u64,
    /// The last batch that was on stable storage when this header was written.
    pub synced: u64,
    directory_checksum: u64,
}

const MAGIC: [u8; 3] = *b"ATL";
const HEADER_BYTES: usize = 48;
const CHECKSUM_OFFSET: usize = 40;
pub(crate) const ALIGNMENT: u64 = 8;

/// The buffer size for writing a large batch.
const WRITE_CHUNK_BYTES: usize = 1 << 20;

impl WalHeader {
    fn encode(&self, seed: u64) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..3].copy_from_slice(&MAGIC);
        bytes[3] = self.kind as u8;
        let u32_fields =
            [self.offset, self.directory_bytes, self.value_bytes].map(u32::to_le_bytes);
        bytes[4..16].copy_from_slice(u32_fields.as_flattened());
        let u64_fields = [self.number, self.synced, self.directory_checksum].map(u64::to_le_bytes);
        bytes[16..CHECKSUM_OFFSET].copy_from_slice(u64_fields.as_flattened());
        let checksum = xxh3_64(&bytes[..CHECKSUM_OFFSET]) ^ seed;
        bytes[CHECKSUM_OFFSET..].copy_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Returns the seed with which the bytes are a valid header.
    fn seed_of(bytes: &[u8]) -> Option<u64> {
        let seed = || xxh3_64(&bytes[..CHECKSUM_OFFSET]) ^ u64_at(bytes, CHECKSUM_OFFSET);
        bytes.starts_with(&MAGIC).then(seed)
    }

    fn decode(bytes: &[u8], seed: u64) -> Option<WalHeader> {
        WalHeader::seed_of(bytes).filter(|actual| *actual == seed)?;
        let mut kinds =
            [WalRecordKind::Batch, WalRecordKind::Synced, WalRecordKind::End].into_iter();
        let kind = kinds.find(|kind| *kind as u8 == bytes[3])?;
        let [offset, directory_bytes, value_bytes] = [4, 8, 12].map(|at| u64_at(bytes, at) as u32);
        let [number, synced, directory_checksum] = [16, 24, 32].map(|at| u64_at(bytes, at));
        Some(WalHeader {
            kind,
            offset,
            directory_bytes,
            value_bytes,
            number,
            synced,
            directory_checksum,
        })
    }

    /// Returns the size of the record in one of the two files, without padding.
    fn bytes(&self, source: SegmentFile) -> u64 {
        let values = if source == SegmentFile::Log { self.value_bytes } else { 0 };
        HEADER_BYTES as u64 + u64::from(self.directory_bytes) + u64::from(values)
    }

    /// Returns the offset of the record that follows this one, given this one's offset.
    pub fn next(&self, source: SegmentFile, at: u64) -> u64 {
        (at + self.bytes(source)).next_multiple_of(ALIGNMENT)
    }

    /// Returns the offset in `log-N` at which the batch ends, without padding.
    pub fn end(&self) -> u64 {
        u64::from(self.offset) + self.bytes(SegmentFile::Log)
    }

    /// Reads the directory of the batch whose header is at `at`. Returns `None` if the directory is
    /// corrupt, unless `correct_errors` is set and the fault is a single bit.
    pub fn rows(
        &self,
        reader: &mut BufferedReader,
        at: u64,
        correct_errors: bool,
    ) -> Option<Vec<(RowKey, StoredValue)>> {
        let is_valid = |bytes: &[u8]| xxh3_64(bytes) == self.directory_checksum;
        let mut bytes = reader.get(at + HEADER_BYTES as u64, self.directory_bytes as usize)?;
        let mut corrected;
        if !is_valid(bytes) {
            corrected = correct_errors.then(|| bytes.to_vec())?;
            correct_bit(&mut corrected, is_valid)?;
            bytes = &corrected;
        }
        let mut rows = Vec::new();
        while let Some((length, rest)) = bytes.split_first_chunk() {
            let (key, rest) = rest.split_at(u16::from_le_bytes(*length).into());
            let (value, rest) = EncodedValue::split(rest);
            rows.push((RowKey::new(key), value.decode()));
            bytes = rest;
        }
        Some(rows)
    }
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

impl Segment {
    pub fn new(number: u32, salt: u64, file: Arc<dyn EngineFile>) -> Segment {
        let seed = salt.wrapping_add(u64::from(number));
        let condition = Mutex::new(SegmentCondition::Intact);
        Segment {
            number,
            file,
            seed,
            sync_error: Mutex::default(),
            end: OnceLock::new(),
            condition,
        }
    }

    /// Recovers the store's salt from the first header in one of the files of segment `number`.
    pub fn recover_salt(file: &dyn EngineFile, number: u32) -> Option<u64> {
        let seed = WalHeader::seed_of(BufferedReader::new(file).get(0, HEADER_BYTES)?)?;
        Some(seed.wrapping_sub(u64::from(number)))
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

    pub fn condition(&self) -> SegmentCondition {
        *self.condition.lock()
    }

    /// Records a fault. The condition never improves.
    pub fn degrade(&self, to: SegmentCondition) {
        let mut condition = self.condition.lock();
        *condition = to.max(*condition);
    }

    pub fn sync(&self) -> EngineResult<()> {
        let mut sync_error = self.sync_error.lock();
        if sync_error.is_none() {
            *sync_error = self.file.sync().map_err(io_error("sync the write-ahead log")).err();
        }
        sync_error.clone().map_or(Ok(()), Err)
    }

    /// Returns the file length, which may include preallocated space.
    pub fn bytes(&self) -> EngineResult<u64> {
        self.file.bytes().map_err(io_error("get the size of a write-ahead log segment"))
    }

    /// Reads a long value and verifies its checksum.
    ///
    /// # Errors
    /// A description of the fault.
    pub fn value(&self, pointer: ValuePointer) -> Result<Bytes, String> {
        let mut value = vec![0; pointer.length as usize];
        read_checked(&*self.file, &mut value, pointer.offset.into(), |value| {
            pointer.matches(value)
        })
        .inspect_err(|_| self.degrade(SegmentCondition::Damaged))?;
        Ok(value.into())
    }

    /// Returns a long value if it is in the page cache and intact.
    pub fn cached_value(&self, pointer: ValuePointer) -> Option<Bytes> {
        let mut value = vec![0; pointer.length as usize];
        let is_read = self.file.read_cached_at(&mut value, pointer.offset.into());
        (is_read && pointer.matches(&value)).then(|| value.into())
    }

    /// Writes a batch at a position and queues the copy of its header and directory. Returns the
    /// stored value of each row and the end offset of the batch.
    pub fn append(
        &self,
        at: WalPosition,
        synced: u64,
        changes: &[BatchRow],
        buffer: &mut Vec<u8>,
        key_log: &Mutex<KeyLog>,
    ) -> EngineResult<(Vec<StoredValue>, u64)> {
        let values = changes.iter().filter_map(|(_, value)| *value);
        let values = values.filter(|value| value.len() > INLINE_BYTES_MAX);
        let value_bytes: usize = values.clone().map(<[u8]>::len).sum();
        let size =
            |(key, value): &BatchRow| row_bytes(key.as_bytes().len(), value.map(<[u8]>::len));
        let directory_bytes: usize = changes.iter().map(size).sum();
        let length = HEADER_BYTES + directory_bytes + value_bytes;
        if u32::try_from(at.offset + length as u64).is_err() {
            return Err(EngineError::new(format!(
                "a batch of {length} bytes is too large for the write-ahead log"
            )));
        }

        buffer.clear();
        buffer.resize(HEADER_BYTES, 0);
        let mut next_value = at.offset as u32 + (HEADER_BYTES + directory_bytes) as u32;
        let mut stored_values = Vec::with_capacity(changes.len());
        for (key, value) in changes {
            let key = key.as_bytes();
            let stored = match value {
                None => StoredValue::Tombstone,
                Some(value) if value.len() <= INLINE_BYTES_MAX => {
                    StoredValue::Inline(value[..].into())
                }
                Some(value) => {
                    let offset = next_value;
                    let length = value.len() as u32;
                    next_value += length;
                    let checksum = ValuePointer::checksum_of(value);
                    StoredValue::Separated(ValuePointer {
                        segment: self.number,
                        offset,
                        length,
                        checksum,
                        head: *value.first_chunk().expect("a long value"),
                    })
                }
            };
            buffer.extend_from_slice(&(key.len() as u16).to_le_bytes());
            buffer.extend_from_slice(key);
            stored.encode(buffer);
            stored_values.push(stored);
        }
        let header = WalHeader {
            kind: WalRecordKind::Batch,
            offset: at.offset as u32,
            directory_bytes: directory_bytes as u32,
            value_bytes: value_bytes as u32,
            number: at.batch + 1,
            synced,
            directory_checksum: xxh3_64(&buffer[HEADER_BYTES..]),
        };
        buffer[..HEADER_BYTES].copy_from_slice(&header.encode(self.seed));
        key_log.lock().push(buffer)?;

        let mut offset = at.offset;
        let mut write = |bytes: &[u8]| {
            let written = self.file.write_at(bytes, offset);
            offset += bytes.len() as u64;
            written.map_err(io_error("write to the write-ahead log"))
        };
        for value in values {
            if buffer.len() + value.len() > WRITE_CHUNK_BYTES {
                write(buffer)?;
                buffer.clear();
            }
            if value.len() > WRITE_CHUNK_BYTES {
                write(value)?
            } else {
                buffer.extend_from_slice(value)
            }
        }
        write(buffer)?;
        Ok((stored_values, header.next(SegmentFile::Log, at.offset)))
    }

    pub fn write_zeros(&self, range: Range<u64>) -> EngineResult<()> {
        static ZEROS: LazyLock<Vec<u8>> = LazyLock::new(|| vec![0; 512 << 10]);
        let write =
            |at: u64| self.file.write_at(&ZEROS[..ZEROS.len().min((range.end - at) as usize)], at);
        let written = range.clone().step_by(ZEROS.len()).try_for_each(write);
        written.map_err(io_error("write to the write-ahead log"))
    }

    /// Returns the header at an offset if it is intact.
    pub fn header(
        &self,
        reader: &mut BufferedReader,
        source: SegmentFile,
        at: u64,
    ) -> Option<WalHeader> {
        self.decode(reader.get(at, HEADER_BYTES)?, source, at)
    }

    fn decode(&self, bytes: &[u8], source: SegmentFile, at: u64) -> Option<WalHeader> {
        let header = WalHeader::decode(bytes, self.seed)?;
        (source == SegmentFile::Keys || u64::from(header.offset) == at).then_some(header)
    }

    /// Returns all headers from an offset to the end of the file, each with its offset. The search
    /// corrects a flipped bit in a header, and steps over any other damage.
    pub fn headers(
        &self,
        reader: &mut BufferedReader,
        source: SegmentFile,
        from: u64,
    ) -> Vec<(WalHeader, u64)> {
        let mut headers = Vec::new();
        let mut at = from;
        let mut expected = from;
        while let Some(bytes) = reader.get(at, HEADER_BYTES) {
            let mut header = self.decode(bytes, source, at);
            if header.is_none() && at == expected {
                let mut bytes = bytes.to_vec();
                correct_bit(&mut bytes, |bytes| self.decode(bytes, source, at).is_some());
                header = self.decode(&bytes, source, at);
            }
            match header {
                Some(header) => {
                    headers.push((header, at));
                    at = header.next(source, at);
                    expected = at;
                }
                None => at += ALIGNMENT,
            }
        }
        headers
    }
}

/// Returns a long value if it is intact.
pub(crate) fn read_value<'a>(
    reader: &'a mut BufferedReader,
    pointer: ValuePointer,
) -> Option<&'a [u8]> {
    reader
        .get(pointer.offset.into(), pointer.length as usize)
        .filter(|value| pointer.matches(value))
}

/// The writer of `keys-N` for the current segment.
pub(crate) struct KeyLog {
    pub number: u32,
    file: Arc<dyn EngineFile>,
    seed: u64,
    pending: Vec<u8>,
    /// Bytes in the file.
    pub written: u64,
    /// The batch number in the last marker.
    marked: u64,
    /// The length of the file at its last sync.
    synced_bytes: u64,
}

impl KeyLog {
    /// Pending records are written when they reach this size, and by [`KeyLog::tick`].
    const PENDING_BYTES_MAX: usize = 64 << 10;

    /// The unsynced size at which a tick syncs the file, so that closing the segment is quick.
    const UNSYNCED_BYTES_MAX: u64 = 4 << 20;

    pub fn name(number: u32) -> String {
        format!("keys-{number:010}")
    }

    /// Creates the file. The name of the segment must be durable already, because replay takes a
    /// `keys-N` without a `log-N` for data loss.
    pub fn create(dir: &dyn EngineDir, segment: &Segment, synced: u64) -> EngineResult<KeyLog> {
        let number = segment.number;
        let seed = segment.seed;
        let name = KeyLog::name(number);
        let file = dir.create(&name).and_then(|file| dir.sync().map(|()| file));
        let file = file.map_err(io_error(format!("create {name}")))?;
        let pending = Vec::new();
        Ok(KeyLog { number, file, seed, pending, written: 0, marked: synced, synced_bytes: 0 })
    }

    fn push(&mut self, record: &[u8]) -> EngineResult<()> {
        self.pending.extend_from_slice(record);
        self.pending.resize(self.pending.len().next_multiple_of(ALIGNMENT as usize), 0);
        if self.pending.len() >= Self::PENDING_BYTES_MAX { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> EngineResult<()> {
        let written = self.file.write_at(&self.pending, self.written);
        match written.map_err(io_error(format_args!("write keys-{:010}", self.number))) {
            Ok(()) => self.written += self.pending.len() as u64,
            Err(error) if error.is_full => {} // only redundancy is lost
            Err(error) => return Err(error),
        }
        self.pending.clear();
        Ok(())
    }

    fn mark(&mut self, kind: WalRecordKind, synced: u64) -> EngineResult<()> {
        let header = WalHeader {
            kind,
            offset: 0,
            directory_bytes: 0,
            value_bytes: 0,
            number: synced,
            synced,
            directory_checksum: xxh3_64(&[]),
        };
        self.pending.extend_from_slice(&header.encode(self.seed));
        self.marked = synced;
        self.write()
    }

    /// Writes the pending records and a marker. Syncs the file if there was nothing to write, which
    /// means that the engine is idle, or if much is unsynced.
    pub fn tick(key_log: &Mutex<KeyLog>, synced: u64) -> EngineResult<()> {
        let mut key_log = key_log.lock();
        let mut unsynced_max = 0;
        if synced > key_log.marked || !key_log.pending.is_empty() {
            let synced = synced.max(key_log.marked);
            key_log.mark(WalRecordKind::Synced, synced)?;
            unsynced_max = Self::UNSYNCED_BYTES_MAX;
        }
        if key_log.written - key_log.synced_bytes <= unsynced_max {
            return Ok(());
        }
        key_log.synced_bytes = key_log.written;
        let file = key_log.file.clone();
        drop(key_log); // writers do not wait for the sync
        sync_keys(&*file)
    }

    /// Durably records that the segment ends with this batch, which must be synced.
    pub fn finish(&mut self, last: u64) -> EngineResult<()> {
        self.mark(WalRecordKind::End, last)?;
        sync_keys(&*self.file)
    }
}

fn sync_keys(file: &dyn EngineFile) -> EngineResult<()> {
    file.sync().map_err(io_error("sync the key copy of the write-ahead log"))
}
