//! WAL replay: rebuilds the rows that are in no table, and steps over damage.
//!
//! Every header records the last batch that was synced when it was written. A fault in a batch up
//! to the highest such number is corruption: replay takes the directory from the other file,
//! indexes unreadable values as damaged rows, and reports a *gap* if both directories are lost.
//!
//! A later batch may never have been synced, so a fault in it is a torn write and ends the log
//! without a report. A single flipped bit is corrected first, because the batch may have been synced
//! just before the crash. The engine cannot distinguish larger faults in such a batch from a torn
//! write; the caller can, if it records its commits elsewhere.
//!
//! Each opening flushes what it has replayed, so replay never has to step over an earlier torn tail.

use std::sync::Arc;

use crate::{
    File, Folder, Mutation, Result, Settings, cannot,
    damage::correct_bit,
    files::{Reader, open_or_missing},
    key::{Key, Place, Slot},
    log::{ALIGNMENT, Condition, Header, KeyLog, Kind, Position, Segment, Source, value_in},
    memtable::Memtable,
};

/// The result of replay.
#[derive(Default)]
pub(crate) struct Replayed {
    /// Oldest first, all closed.
    pub memtables: Vec<Arc<Memtable>>,
    /// The newest gap: the number of memtables that precede it, and its description.
    pub gap: Option<(usize, String)>,
    /// Values that cannot be read. Later rows may have replaced them.
    pub damaged: Vec<(Key, Place)>,
    /// The end of the last batch.
    pub at: Position,
    current: Memtable,
}

/// The headers found in both files of a segment.
struct Scanned<'a> {
    segment: &'a Segment,
    keys: Arc<dyn File>,
    /// Ordered by batch number; each with its file and its offset in that file.
    headers: Vec<(Header, Source, u64)>,
    unreadable_until: u64,
}

/// Replays consecutive segments from a position in the first one, and closes them.
pub(crate) fn replay(
    folder: &dyn Folder,
    segments: &[Arc<Segment>],
    from: Position,
    settings: &Settings,
) -> Result<Replayed> {
    let start = |segment: &Segment| if segment.number == from.segment { from.offset } else { 0 };
    let scanned = segments.iter().map(|segment| scan(folder, segment, start(segment)));
    let scanned: Vec<Scanned> = scanned.collect::<Result<_>>()?;
    let headers = scanned.iter().flat_map(|scanned| &scanned.headers);
    let synced = headers.map(|(header, ..)| header.synced).max().unwrap_or(0);
    let stops_at_damage = settings.mutation == Some(Mutation::StopReplayAtDamage);

    let mut replayed = Replayed { at: from, ..Replayed::default() };
    let mut is_torn = false;
    // A segment that may have lost batches at its end, unless a later batch proves otherwise.
    let mut incomplete = None;
    for Scanned { segment, keys, headers, unreadable_until } in &scanned {
        segment.sync()?; // tables will refer to its values
        let (mut log, mut keys) = (Reader::of(&*segment.file), Reader::of(&**keys));
        let mut end = start(segment);
        for &(header, source, at) in headers {
            let next = replayed.at.batch + 1;
            if is_torn || header.kind != Kind::Batch || header.number < next {
                continue;
            }
            let is_synced = header.number <= synced;
            if source == Source::Keys && !is_synced {
                continue; // the original may be torn
            }
            let reader = if source == Source::Log { &mut log } else { &mut keys };
            let Some(rows) = header.rows(reader, at, !stops_at_damage) else { continue };
            let mut damaged = Vec::new();
            for (key, slot) in &rows {
                if let Slot::Apart(place) = *slot
                    && value_in(&mut log, place).is_none()
                    && (is_synced || !correct_value(segment, &mut log, place)?)
                {
                    damaged.push((key.clone(), place));
                }
            }
            let is_flawed = source == Source::Keys || !damaged.is_empty();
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
                segment.degrade(Condition::Damaged);
            }
            incomplete = None;
            end = header.end().next_multiple_of(ALIGNMENT);
            replayed.at = Position { segment: segment.number, offset: end, batch: header.number };
            replayed.damaged.append(&mut damaged);
            rows.into_iter().for_each(|(key, slot)| replayed.current.put(key, slot));
            if replayed.current.bytes() >= settings.memtable_bytes {
                replayed.close_memtable();
            }
        }
        segment.close(end);
        let last = headers.iter().find(|(header, ..)| header.kind == Kind::End);
        // A power failure can shorten a file, but not below a batch that was synced.
        let batches = headers.iter().map(|(header, ..)| header).filter(|it| it.kind == Kind::Batch);
        let is_cut = batches.filter(|batch| batch.number <= synced).any(|it| it.end() > log.bytes)
            || start(segment) >= log.bytes + ALIGNMENT
            || segment.bytes().is_err();
        // An unreadable sector matters only if another batch may have been in it.
        let is_unreadable = *unreadable_until > end
            && (is_torn
                || headers.iter().any(|(it, ..)| it.number > replayed.at.batch)
                || segment.file.read_at(&mut [0; ALIGNMENT as usize], end).is_err());
        match last {
            Some((last, ..)) if last.number == replayed.at.batch => {
                replayed.at = Position { segment: segment.number + 1, offset: 0, ..replayed.at };
                incomplete = None;
            }
            None if is_cut || (is_unreadable && end < log.bytes) => {
                incomplete = Some(segment.number)
            }
            _ => {}
        }
    }
    let next = replayed.at.batch + 1;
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
    replayed.at.batch = replayed.at.batch.max(synced);
    Ok(replayed)
}

fn lost_batches(first: u64, last: u64) -> String {
    format!("corrupt write-ahead log: batches {first} to {last} are damaged or missing")
}

fn scan<'a>(folder: &dyn Folder, segment: &'a Segment, from: u64) -> Result<Scanned<'a>> {
    let keys = open_or_missing(folder, &KeyLog::name(segment.number))?;
    let mut log = Reader::of(&*segment.file);
    let originals = segment.headers(&mut log, Source::Log, from);
    let copies = segment.headers(&mut Reader::of(&*keys), Source::Keys, 0);
    let originals = originals.into_iter().map(|(header, at)| (header, Source::Log, at));
    let copies = copies.into_iter().map(|(header, at)| (header, Source::Keys, at));
    let mut headers: Vec<_> = originals.chain(copies).collect();
    headers.sort_by_key(|(header, source, _)| (header.number, *source));
    Ok(Scanned { segment, keys, headers, unreadable_until: log.unreadable_until })
}

/// Repairs a value in its file if a single bit is wrong. Returns true on success.
fn correct_value(segment: &Segment, log: &mut Reader, place: Place) -> Result<bool> {
    let Some(value) = log.get(place.offset.into(), place.length as usize) else { return Ok(false) };
    let mut value = value.to_vec();
    let Some(at) = correct_bit(&mut value, |value| place.matches(value)) else { return Ok(false) };
    let written = segment.file.write_at(&value[at..=at], u64::from(place.offset) + at as u64);
    written.map_err(cannot("write to the log"))?;
    segment.sync().map(|()| true)
}

impl Replayed {
    fn close_memtable(&mut self) {
        if self.current.len() > 0 {
            self.current.close(self.at);
            self.memtables.push(Arc::new(std::mem::take(&mut self.current)));
        }
    }

    /// Records a gap between the current position and somewhere in segment `until`.
    fn add_gap(&mut self, segments: &[Arc<Segment>], until: u32, cause: String) {
        self.close_memtable();
        self.gap = Some((self.memtables.len(), cause));
        let affected = self.at.segment..=until;
        for segment in segments.iter().filter(|segment| affected.contains(&segment.number)) {
            segment.degrade(Condition::Unreplayed);
        }
    }
}
