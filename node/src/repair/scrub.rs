//! The scrub: everything on the disk is read once in a while, because damage that nobody reads is found when it is too late.
//!
//! Records and hints are read a few at a time, with pauses so long that all of them take the period. A record that is not
//! what was written is set aside and fetched anew ([`super::quarantine`]), a hint is dropped. The share of time is bounded:
//! if the period is too short for the disk, the scrub takes longer. Small stores are done earlier, for a pause is an hour
//! at most.
//!
//! The position is noted once a minute, so that a node that is restarted often gets through as well:
//!
//! ```text
//!   meta   scrub      space u8 | rows read u64 | rows in all u64 | the last row read
//! ```

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use atoll_wire::Ack;
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use crate::{
    repair::Repair,
    replica::{self, LocalReplica, Own},
    storage::{Space, Store as _, StoreError, meta, record::Record, rows},
};

/// Rows read at once. Few, because each may hold as many bytes as a key may have, and the node does nothing else meanwhile.
const STEP: usize = 16;

/// Bytes of the store's files that each step verifies, in addition to twice the bytes of its rows.
const VERIFY_BYTES_MIN: u64 = 64 << 10;

/// The share of time that reading may take: one part in so many.
const SHARE: u32 = 20;

/// The longest pause between two steps, and the one after a start.
const PAUSE_MAX: Duration = Duration::from_secs(60 * 60);
const FIRST_PAUSE: Duration = Duration::from_secs(60);

/// How often the position is noted.
const NOTE_EVERY: Duration = Duration::from_secs(60);

/// How far it has come; shown in the status.
#[derive(Default)]
pub(crate) struct Scrubbed {
    rows: AtomicU64,
    of: AtomicU64,
    /// Full ones since the start.
    scrubs: AtomicU64,
}

impl Scrubbed {
    /// Rows read by the running scrub, and how many there were when it began.
    pub(crate) fn rows(&self) -> (u64, u64) {
        (self.rows.load(Ordering::Relaxed), self.of.load(Ordering::Relaxed))
    }

    /// Full scrubs since the start.
    pub(crate) fn scrubs(&self) -> u64 {
        self.scrubs.load(Ordering::Relaxed)
    }
}

/// Where a scrub is.
struct Position {
    space: Space,
    /// The last row read; empty = none of this space.
    after: Bytes,
    rows: u64,
    of: u64,
}

impl Position {
    fn beginning(replica: &LocalReplica) -> Position {
        Position { space: Space::Data, after: Bytes::new(), rows: 0, of: rows_of(replica) }
    }

    /// Where the last run was. A damaged note costs a scrub from the beginning and nothing else.
    fn noted(replica: &LocalReplica) -> Result<Position, StoreError> {
        let row = Bytes::from_static(rows::SCRUB);
        let sealed = replica.disk.get(Space::Meta, &row)?;
        let note = sealed.and_then(|sealed| meta::open(&row, &sealed).ok());
        Ok(note.and_then(Position::read).unwrap_or_else(|| Position::beginning(replica)))
    }

    fn read(mut note: Bytes) -> Option<Position> {
        let space = match note.try_get_u8().ok()? {
            0 => Space::Data,
            1 => Space::Hints,
            _ => return None,
        };
        let (rows, of) = (note.try_get_u64().ok()?, note.try_get_u64().ok()?);
        Some(Position { space, after: note, rows, of })
    }

    fn note(&self, replica: &LocalReplica) {
        let mut note = BytesMut::with_capacity(17 + self.after.len());
        note.put_u8(u8::from(self.space == Space::Hints));
        note.put_u64(self.rows);
        note.put_u64(self.of);
        note.put_slice(&self.after);
        let write = meta::write(Bytes::from_static(rows::SCRUB), &note);
        drop(replica.disk.write(vec![write], Ack::Written));
    }
}

/// Reads everything, again and again, each time over this period. For ever.
pub(crate) async fn watch(repair: Arc<Repair>, period: Duration) {
    let Ok(mut position) = Position::noted(&repair.replica) else { return };
    let mut noted_at = repair.clock.now();
    let mut pause = FIRST_PAUSE;
    loop {
        repair.scrubbed.rows.store(position.rows, Ordering::Relaxed);
        repair.scrubbed.of.store(position.of, Ordering::Relaxed);
        tokio::time::sleep(pause).await;
        let began = repair.clock.now();
        let Ok(complete) = step(&repair.replica, &mut position) else {
            return; // the storage has failed, the node stops
        };
        let ended = repair.clock.now();
        if complete {
            repair.scrubbed.scrubs.fetch_add(1, Ordering::Relaxed);
            position = Position::beginning(&repair.replica);
        }
        if complete || ended - noted_at >= NOTE_EVERY {
            position.note(&repair.replica);
            noted_at = ended;
        }
        pause = pause_after(ended - began, period, rows_of(&repair.replica));
    }
}

/// About how many rows are to be read.
fn rows_of(replica: &LocalReplica) -> u64 {
    replica.disk.rows(Space::Data) + replica.disk.rows(Space::Hints)
}

/// How long to wait after a step that took so long, in a scrub of so many rows.
fn pause_after(step: Duration, period: Duration, rows: u64) -> Duration {
    let steps = u32::try_from(rows / STEP as u64 + 1).unwrap_or(u32::MAX);
    (period / steps).max(step * (SHARE - 1)).min(PAUSE_MAX)
}

/// Reads some rows. Whether they were the last.
fn step(replica: &LocalReplica, position: &mut Position) -> Result<bool, StoreError> {
    let read = match position.space {
        Space::Hints => read_hints(replica, &position.after)?,
        Space::Data | Space::Meta | Space::Digests | Space::Quarantine | Space::Mirror => {
            read_records(replica, &position.after)?
        }
    };
    position.rows += read.rows;
    // Indexes, redundant copies and shadowed rows are reached only by checking the files.
    let guard = replica.disk.guard();
    let mut verified = guard.verify(VERIFY_BYTES_MIN + 2 * read.bytes).map(drop);
    if read.last.is_none() && position.space == Space::Hints {
        verified = verified.and_then(|()| guard.check_metadata());
    }
    verified.inspect_err(|error| replica.disk.give_up(error.clone()))?;
    match (read.last, position.space) {
        (Some(last), _) => {
            position.after = last;
            Ok(false)
        }
        (None, Space::Hints) => Ok(true),
        (None, _) => {
            (position.space, position.after) = (Space::Hints, Bytes::new());
            Ok(false)
        }
    }
}

/// What was read in a step.
struct Step {
    rows: u64,
    bytes: u64,
    /// The last row; none = there is no more.
    last: Option<Bytes>,
}

/// Some records with what is said of them: each record must be what was written, what is said of it must fit, and of what
/// something is said there must be a record.
fn read_records(replica: &LocalReplica, after: &Bytes) -> Result<Step, StoreError> {
    let after = (!after.is_empty()).then_some(&after[..]);
    let records = replica.disk.scan(Space::Data, b"", after, STEP)?;
    let said = replica.disk.scan(Space::Digests, b"", after, STEP)?;
    let full = [&records, &said].into_iter().filter(|page| page.len() == STEP);
    let last = full.filter_map(|page| page.last()).map(|(row, _)| row.clone()).min();
    let in_reach = |row: &Bytes| last.as_ref().is_none_or(|last| row <= last);
    let mut rows = 0;
    for (row, value) in records.iter().filter(|(row, _)| in_reach(row)) {
        rows += 1;
        match Own::of(row, Some(value.clone())).record() {
            // looks again: a write that is only queued may have taken its place
            None => drop(replica::read(replica, row)?),
            Some(record) => check_said(replica, row, value, &record)?,
        }
    }
    for (row, _) in said.iter().filter(|(row, _)| in_reach(row)) {
        if records.binary_search_by(|(record, _)| record.cmp(row)).is_err() {
            replica::read(replica, row)?; // sets it aside if it was written and is gone
        }
    }
    Ok(Step { rows, bytes: bytes_of(&records), last })
}

fn bytes_of(page: &[(Bytes, Bytes)]) -> u64 {
    page.iter().map(|(row, value)| (row.len() + value.len()) as u64).sum()
}

/// What is said of a record is said anew if it does not fit: comparisons would find a difference where there is none, or
/// none where there is one.
fn check_said(
    replica: &LocalReplica,
    row: &Bytes,
    value: &Bytes,
    record: &Record,
) -> Result<(), StoreError> {
    let trees = &replica.trees;
    replica::quarantine::verify(replica, row)?; // the record may be the stale one
    let said = trees.summary(row)?;
    let right = record.summary();
    let is_current = || replica.disk.get(Space::Data, row).map(|now| now.as_ref() == Some(value));
    if said != Some(right) && is_current()? {
        replica.count_corrupt();
        tracing::warn!(row = %row.escape_ascii(), "what was said of a record was wrong; it is said anew");
        trees.update(row, said, Some(right));
        drop(replica.disk.write(vec![right.write(row)], Ack::Written));
    }
    Ok(())
}

/// Some hints. A damaged one is dropped.
fn read_hints(replica: &LocalReplica, after: &Bytes) -> Result<Step, StoreError> {
    let after = (!after.is_empty()).then_some(&after[..]);
    let hints = replica.disk.scan(Space::Hints, b"", after, STEP)?;
    for (row, value) in &hints {
        if let Own::Corrupt = Own::of(row, Some(value.clone())) {
            replica.count_corrupt();
            replica.hints.forget(row, value)?;
        }
    }
    let last = hints.last().filter(|_| hints.len() == STEP).map(|(row, _)| row.clone());
    Ok(Step { rows: hints.len() as u64, bytes: bytes_of(&hints), last })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The pauses fill the period, but for small stores, which wait an hour, and for slow disks, which are read for a
    /// twentieth of the time however long it takes.
    #[test]
    fn pauses_fill_the_period_within_the_share() {
        let hours = |hours: u64| Duration::from_secs(hours * 60 * 60);
        let quick = Duration::from_millis(1);
        assert_eq!(pause_after(quick, hours(14 * 24), 0), hours(1));
        assert_eq!(pause_after(quick, hours(14 * 24), 16 * 336 - 1), hours(1));
        let many = pause_after(quick, hours(14 * 24), 100_000_000);
        assert!((193..194).contains(&many.as_millis()), "{many:?}");
        let slow = Duration::from_millis(100);
        assert_eq!(pause_after(slow, hours(24), 100_000_000), 19 * slow);
        assert_eq!(pause_after(quick, hours(24), u64::MAX), 19 * quick);
    }
}
