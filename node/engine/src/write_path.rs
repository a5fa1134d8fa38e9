//! The write path: appends batches to the WAL and the memtable, and switches to new ones.

use std::sync::{Arc, atomic::Ordering};

use crate::{
    EngineDir, EngineResult,
    engine::EngineCore,
    io_error,
    key::BatchRow,
    log::{KeyLog, Segment, WalPosition},
    memtable::Memtable,
};

/// The write position of the WAL.
pub(crate) struct WalWriter {
    pub segment: Arc<Segment>,
    pub position: WalPosition,
    /// The preallocated length of the segment file.
    file_bytes: u64,
    buffer: Vec<u8>,
    /// The number of bytes appended since the current memtable was created.
    pub memtable_wal_bytes: u64,
    /// The size at which the segment is closed.
    segment_bytes: u64,
}

impl WalWriter {
    pub fn new(segment: Arc<Segment>, position: WalPosition, segment_bytes: u64) -> WalWriter {
        let (file_bytes, buffer, memtable_wal_bytes) = Default::default();
        WalWriter { segment, position, file_bytes, buffer, memtable_wal_bytes, segment_bytes }
    }
}

/// The number of steps in which a new segment is zero-filled ahead of the writes: 512 KiB each by
/// default.
const ZERO_FILL_STEPS: u64 = 128;

/// The maximum number of segments that a memtable may span; one per 32 in the store, up to this.
/// This bounds crash replay, and lets segments be reclaimed when the memtable fills slowly.
const SEGMENTS_MAX: usize = 4;

/// The number of memtables waiting for a flush above which writers stall.
const IMMUTABLE_MEMTABLES_MAX: usize = 2;

impl EngineCore {
    /// Appends a batch and makes it visible to reads. A failure stops all writes, because the next
    /// batch would follow a partial one.
    pub fn append(&self, log: &mut WalWriter, changes: Vec<BatchRow>) -> EngineResult<()> {
        if log.position.offset >= log.segment_bytes {
            self.begin_segment(log).inspect_err(|error| self.fail(error))?;
        }
        let synced = self.synced.load(Ordering::Acquire);
        debug_assert!(synced <= log.position.batch, "only a written batch can be synced");
        assert!(log.segment.end().is_none(), "a closed segment receives no batch");
        assert_eq!(log.position.segment, log.segment.number, "the position is in the open segment");
        let appended =
            log.segment.append(log.position, synced, &changes, &mut log.buffer, &self.key_log);
        let (stored_values, end) = appended.inspect_err(|error| self.fail(error))?;
        assert!(end > log.position.offset, "a batch never overwrites another");
        assert_eq!(stored_values.len(), changes.len(), "the log stores every row of a batch");
        self.zero_fill(log, end).inspect_err(|error| self.fail(error))?;
        log.memtable_wal_bytes += end - log.position.offset;
        log.position = WalPosition { offset: end, batch: log.position.batch + 1, ..log.position };
        let version = self.version();
        let memtable = &version.memtables[0];
        for ((key, _), stored) in changes.into_iter().zip(stored_values) {
            memtable.put(key, stored);
        }
        let is_full = memtable.bytes() >= self.settings.memtable_bytes_for(&version);
        let segments_max = (version.segments.len() / 32).clamp(1, SEGMENTS_MAX);
        if is_full || memtable.segment_count() > segments_max {
            self.close_memtable(log);
            if self.version().memtables.len() > IMMUTABLE_MEMTABLES_MAX + 1 {
                let signal = &self.maintenance_signal;
                let flushed = signal.stall(|| signal.wait_for_flush(self, IMMUTABLE_MEMTABLES_MAX));
                flushed.inspect_err(|error| self.fail(error))?;
            }
        }
        Ok(())
    }

    /// Preallocates the file after a batch that extended it. The next syncs then write no metadata
    /// and take a third less time. Large batches skip this, because they would gain nothing and
    /// write everything twice.
    fn zero_fill(&self, log: &mut WalWriter, end: u64) -> EngineResult<()> {
        let step = self.settings.segment_bytes / ZERO_FILL_STEPS;
        if end <= log.file_bytes || end - log.position.offset > step / 4 {
            return Ok(());
        }
        log.file_bytes = end + step;
        match log.segment.write_zeros(end..log.file_bytes) {
            Err(error) if error.is_full => Ok(()), // the batch itself was written
            written => written,
        }
    }

    /// Closes the current segment, so that it can be reclaimed once the memtables are flushed.
    pub fn end_segment(&self) -> EngineResult<()> {
        let mut log = self.log()?;
        self.begin_segment(&mut log).inspect_err(|error| self.fail(error))?;
        self.begin_memtable(&mut log);
        Ok(())
    }

    /// Has the rows of a corrupt segment flushed, so that garbage collection can release it.
    pub fn retire_segment(&self, segment: &Segment) -> EngineResult<()> {
        match segment.end() {
            None => self.end_segment()?,
            Some(_) => self.close_memtable(&mut *self.log()?),
        }
        self.maintenance_signal.wake();
        Ok(())
    }

    /// Switches the WAL to a new segment.
    fn begin_segment(&self, log: &mut WalWriter) -> EngineResult<()> {
        log.segment.sync()?;
        self.synced.fetch_max(log.position.batch, Ordering::AcqRel);
        self.key_log.lock().finish(log.position.batch)?;
        log.segment.close(log.position.offset);
        let number = log.segment.number + 1;
        let spare = self.spare_segments.lock().pop();
        log.segment = create_segment(&*self.dir, number, self.salt, spare)?;
        let key_log = KeyLog::create(&*self.dir, &log.segment, log.position.batch)?;
        *self.key_log.lock() = key_log;
        log.file_bytes = log.segment.bytes()?;
        log.segment_bytes = self.settings.segment_bytes_for(&self.version());
        log.position = WalPosition { segment: number, offset: 0, batch: log.position.batch };
        self.version().memtables[0].add_segment(log.segment.clone());
        self.update_version(|version| {
            let replaced = Arc::make_mut(&mut version.segments).insert(number, log.segment.clone());
            debug_assert!(replaced.is_none(), "the number of a segment is never reused");
        });
        Ok(())
    }

    /// Switches to a new memtable unless the current one is empty.
    pub fn close_memtable(&self, log: &mut WalWriter) {
        if self.version().memtables[0].len() > 0 {
            self.begin_memtable(log);
        }
    }

    pub fn begin_memtable(&self, log: &mut WalWriter) {
        log.memtable_wal_bytes = 0;
        self.version().memtables[0].close(log.position);
        self.update_version(|version| {
            version.memtables.insert(0, Memtable::new(log.segment.clone()))
        });
        self.maintenance_signal.wake();
    }

    pub fn sync(&self) -> EngineResult<()> {
        let log = self.log()?;
        let segment = log.segment.clone();
        let batch = log.position.batch;
        drop(log);
        segment.sync()?; // earlier segments were synced when they became full
        self.synced.fetch_max(batch, Ordering::AcqRel);
        if batch >= self.first_applied.load(Ordering::Acquire) {
            let had_loss = self.manifest.lock().lost.take().is_some();
            if had_loss {
                self.install(|_| {})?;
            }
        }
        Ok(())
    }
}

/// Creates an empty segment from a new or recycled file.
pub(crate) fn create_segment(
    dir: &dyn EngineDir,
    number: u32,
    salt: u64,
    spare: Option<String>,
) -> EngineResult<Arc<Segment>> {
    let name = Segment::name(number);
    let file = match spare {
        Some(spare) => match dir.rename(&spare, &name) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => dir.create(&name),
            renamed => renamed.and_then(|()| dir.open(&name)),
        },
        None => dir.create(&name),
    };
    let file = file.and_then(|file| dir.sync().map(|()| file));
    Ok(Arc::new(Segment::new(number, salt, file.map_err(io_error(format!("create {name}")))?)))
}
