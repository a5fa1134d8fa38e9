//! WAL replay: rebuilds the rows that are in no table, and steps over damage.
//!
//! Every header records the last batch that was synced when it was written. A fault in a batch up
//! to the highest such number is corruption: replay takes the directory from the other file,
//! indexes unreadable values as damaged rows, and reports a *gap* if both directories are lost.
//!
//! A later batch may never have been synced, so a fault in it is a torn write and ends the log
//! without a report. A single flipped bit is corrected first, because the batch may have been
//! synced just before the crash. The engine cannot distinguish larger faults in such a batch from a
//! torn write; the caller can, if it records its commits elsewhere.
//!
//! After a failed sync, Linux keeps the unwritten pages in its cache and marks them as clean, so
//! that reads return them and later syncs skip them. Replay therefore writes every batch again that
//! is not known to be synced, before it adopts any.
//!
//! Each opening flushes what it has replayed, so replay never has to step over an earlier torn
//! tail.

use std::sync::Arc;

use crate::{
    EngineDir, EngineFile, EngineMutation, EngineResult, EngineSettings,
    damage::correct_bit,
    files::{BufferedReader, open_or_missing},
    io_error,
    key::{RowKey, StoredValue, ValuePointer},
    log::{
        ALIGNMENT, KeyLog, Segment, SegmentCondition, SegmentFile, WalHeader, WalPosition,
        WalRecordKind, read_value,
    },
    memtable::Memtable,
};

/// The result of replay.
#[derive(Default)]
pub(crate) struct ReplayResult {
    /// Oldest first, all closed.
    pub memtables: Vec<Arc<Memtable>>,
    /// The newest gap: the number of memtables that precede it, and its description.
    pub gap: Option<(usize, String)>,
    /// Values that cannot be read. Later rows may have replaced them.
    pub damaged: Vec<(RowKey, ValuePointer)>,
    /// The end of the last batch.
    pub position: WalPosition,
    current: Memtable,
}

/// The headers found in both files of a segment.
struct ScannedSegment<'a> {
    segment: &'a Segment,
    keys: Arc<dyn EngineFile>,
    /// Ordered by batch number; each with its file and its offset in that file.
    headers: Vec<(WalHeader, SegmentFile, u64)>,
    unreadable_until: u64,
}

/// Replays consecutive segments from a position in the first one, and closes them.
pub(crate) fn replay(
    dir: &dyn EngineDir,
    segments: &[Arc<Segment>],
    from: WalPosition,
    settings: &EngineSettings,
) -> EngineResult<ReplayResult> {
    let start = |segment: &Segment| if segment.number == from.segment { from.offset } else { 0 };
    let scanned = segments.iter().map(|segment| scan(dir, segment, start(segment)));
    let scanned: Vec<ScannedSegment> = scanned.collect::<EngineResult<_>>()?;
    let headers = scanned.iter().flat_map(|scanned| &scanned.headers);
    let synced = headers.map(|(header, ..)| header.synced).max().unwrap_or(0);
    let stops_at_damage = settings.mutation == Some(EngineMutation::StopReplayAtDamage);

    let mut replayed = ReplayResult { position: from, ..ReplayResult::default() };
    let mut is_torn = false;
    // A segment that may have lost batches at its end, unless a later batch proves otherwise.
    let mut incomplete = None;
    for ScannedSegment { segment, keys, headers, unreadable_until } in &scanned {
        make_durable(segment, headers, synced)?; // tables will refer to its values
        let mut log = BufferedReader::new(&*segment.file);
        let mut keys = BufferedReader::new(&**keys);
        let mut end = start(segment);
        for &(header, source, at) in headers {
            let next = replayed.position.batch + 1;
            if is_torn || header.kind != WalRecordKind::Batch || header.number < next {
                continue;
            }
            let is_synced = header.number <= synced;
            if source == SegmentFile::Keys && !is_synced {
                continue; // the original may be torn
            }
            let reader = if source == SegmentFile::Log { &mut log } else { &mut keys };
            let Some(rows) = header.rows(reader, at, !stops_at_damage) else { continue };
            let mut damaged = Vec::new();
            for (key, stored) in &rows {
                if let StoredValue::Separated(pointer) = *stored
                    && read_value(&mut log, pointer).is_none()
                    && (is_synced || !correct_value(segment, &mut log, pointer)?)
                {
                    damaged.push((key.clone(), pointer));
                }
            }
            let is_flawed = source == SegmentFile::Keys || !damaged.is_empty();
            is_torn = header.number > next.max(synced + 1)
                || (!is_synced && !damaged.is_empty())
                || (stops_at_damage && (is_flawed || header.number > next));
            if is_torn {
                continue;
            }
            if header.number > next {
                replayed.add_gap(segments, segment.number, lost_batches(next, header.number - 1));
            }
            if is_flawed {
                segment.degrade(SegmentCondition::Damaged);
            }
            incomplete = None;
            end = header.end().next_multiple_of(ALIGNMENT);
            replayed.position =
                WalPosition { segment: segment.number, offset: end, batch: header.number };
            replayed.damaged.append(&mut damaged);
            rows.into_iter().for_each(|(key, stored)| replayed.current.put(key, stored));
            if replayed.current.bytes() >= settings.memtable_bytes {
                replayed.close_memtable();
            }
        }
        segment.close(end);
        let last = headers.iter().find(|(header, ..)| header.kind == WalRecordKind::End);
        // A power failure can shorten a file, but not below a batch that was synced.
        let batches = headers
            .iter()
            .map(|(header, ..)| header)
            .filter(|header| header.kind == WalRecordKind::Batch);
        let is_truncated =
            batches.filter(|batch| batch.number <= synced).any(|header| header.end() > log.bytes)
                || start(segment) >= log.bytes + ALIGNMENT
                || segment.bytes().is_err();
        // An unreadable sector matters only if another batch may have been in it.
        let is_unreadable = *unreadable_until > end
            && (is_torn
                || headers.iter().any(|(header, ..)| header.number > replayed.position.batch)
                || segment.file.read_at(&mut [0; ALIGNMENT as usize], end).is_err());
        match last {
            Some((last, ..)) if last.number == replayed.position.batch => {
                replayed.position =
                    WalPosition { segment: segment.number + 1, offset: 0, ..replayed.position };
                incomplete = None;
            }
            None if is_truncated || (is_unreadable && end < log.bytes) => {
                incomplete = Some(segment.number)
            }
            _ => {}
        }
    }
    let next = replayed.position.batch + 1;
    let cause = match incomplete {
        _ if stops_at_damage => None,
        _ if synced >= next => Some(lost_batches(next, synced)),
        Some(number) => Some(format!(
            "corrupt write-ahead log: {} is missing, truncated or unreadable, and may have held \
             batches from {next} on",
            Segment::name(number)
        )),
        None => None,
    };
    if let Some(cause) = cause {
        replayed.add_gap(segments, u32::MAX, cause);
    }
    replayed.close_memtable();
    replayed.position.batch = replayed.position.batch.max(synced);
    Ok(replayed)
}

/// Rewrites the batches of a segment that follow batch `synced`, and syncs the segment.
fn make_durable(
    segment: &Segment,
    headers: &[(WalHeader, SegmentFile, u64)],
    synced: u64,
) -> EngineResult<()> {
    for (header, source, at) in headers {
        if *source == SegmentFile::Log && header.number > synced {
            let rewritten = segment.file.rewrite(*at..header.end());
            rewritten.map_err(io_error("write to the write-ahead log"))?;
        }
    }
    segment.sync()
}

fn lost_batches(first: u64, last: u64) -> String {
    format!("corrupt write-ahead log: batches {first} to {last} are damaged or missing")
}

fn scan<'a>(
    dir: &dyn EngineDir,
    segment: &'a Segment,
    from: u64,
) -> EngineResult<ScannedSegment<'a>> {
    let keys = open_or_missing(dir, &KeyLog::name(segment.number))?;
    let mut log = BufferedReader::new(&*segment.file);
    let originals = segment.headers(&mut log, SegmentFile::Log, from);
    let copies = segment.headers(&mut BufferedReader::new(&*keys), SegmentFile::Keys, 0);
    let originals = originals.into_iter().map(|(header, at)| (header, SegmentFile::Log, at));
    let copies = copies.into_iter().map(|(header, at)| (header, SegmentFile::Keys, at));
    let mut headers: Vec<_> = originals.chain(copies).collect();
    headers.sort_by_key(|(header, source, _)| (header.number, *source));
    Ok(ScannedSegment { segment, keys, headers, unreadable_until: log.unreadable_until })
}

/// Repairs a value in its file if a single bit is wrong. Returns true on success.
fn correct_value(
    segment: &Segment,
    log: &mut BufferedReader,
    pointer: ValuePointer,
) -> EngineResult<bool> {
    let Some(value) = log.get(pointer.offset.into(), pointer.length as usize) else {
        return Ok(false);
    };
    let mut value = value.to_vec();
    let Some(at) = correct_bit(&mut value, |value| pointer.matches(value)) else {
        return Ok(false);
    };
    let written = segment.file.write_at(&value[at..=at], u64::from(pointer.offset) + at as u64);
    written.map_err(io_error("write to the write-ahead log"))?;
    segment.sync().map(|()| true)
}

impl ReplayResult {
    fn close_memtable(&mut self) {
        if self.current.len() > 0 {
            self.current.close(self.position);
            self.memtables.push(Arc::new(std::mem::take(&mut self.current)));
        }
    }

    /// Records a gap between the current position and somewhere in segment `until`.
    fn add_gap(&mut self, segments: &[Arc<Segment>], until: u32, cause: String) {
        self.close_memtable();
        self.gap = Some((self.memtables.len(), cause));
        let affected = self.position.segment..=until;
        for segment in segments.iter().filter(|segment| affected.contains(&segment.number)) {
            segment.degrade(SegmentCondition::Unreplayed);
        }
    }
}
