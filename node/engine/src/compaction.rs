//! Compaction: size-tiered merging within each [key range](crate::ranges), in jobs of bounded size.
//!
//! A job merges adjacent tables in one or more ranges. Small slices of many ranges become one file,
//! and a large input becomes several files and splits its range. The *target size* of a file is
//! that of a WAL segment. The lightest job runs first, so a sweep over the largest tables never
//! delays the merging of recent flushes by more than one job.

use std::{
    collections::BTreeMap,
    ops::Range,
    sync::{Arc, atomic::Ordering},
};

use bytes::Bytes;

use crate::{
    EngineResult,
    damage::quarantine_file,
    engine::EngineCore,
    files::ReadFailure,
    filter::key_hash,
    key::KeySpan,
    merge::RowMerge,
    ranges::{KeyRange, TableSlice, may_contain},
    table::{SsTable, TableWriter},
    version::EngineVersion,
};

/// The number of tables in a range from which its newest ones are merged regardless of their sizes.
pub(crate) const DEPTH_TO_MERGE: usize = 14;
/// The number of tables in a range above which writers are slowed down.
pub(crate) const DEPTH_TO_DELAY: usize = 15;
/// The number of tables in a range at which flushes wait for compaction.
pub(crate) const DEPTH_MAX: usize = 20;

/// The size, in target sizes, above which a range is compacted fully and split.
const RANGE_TARGETS_MAX: u64 = 4;

/// A table is negligible beside one that is more than this many times as heavy.
const NEGLIGIBLE_RATIO: u64 = 128;

/// The parts of a job in key order: the index of a range, and the positions of its slices to merge.
type CompactionJob = Vec<(usize, Range<usize>)>;

/// The inputs of the choice of a job.
struct CompactionPlanner<'a> {
    version: &'a EngineVersion,
    target_bytes: u64,
    is_eager: bool,
}

impl CompactionPlanner<'_> {
    fn choose(&self) -> Option<CompactionJob> {
        let is_repaired = |table: &&Arc<SsTable>| table.is_damaged() && self.is_usable(table);
        let repaired = self.version.tables.iter().find(is_repaired);
        let rewrite = |table: &Arc<SsTable>| {
            let ranges = self.version.ranges.iter().enumerate();
            let part = |(index, range): (usize, &KeyRange)| {
                let at = range.table_numbers().position(|number| number == table.number)?;
                Some((index, at..at + 1))
            };
            ranges.filter_map(part).collect()
        };
        repaired.map(rewrite).or_else(|| self.merge()).or_else(|| self.sparse_table().map(rewrite))
    }

    /// Returns false if the table has an unresolved hole. Nothing is merged across such a table,
    /// which preserves the distinction between rows newer and older than the hole.
    fn is_usable(&self, table: &SsTable) -> bool {
        self.version.open_holes(table).is_empty()
    }

    /// Returns the weights of the tables that can be merged with the newest one, newest first.
    fn weights<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = u64> + 'a {
        let usable = range.slices.iter().rev().take_while(|slice| self.is_usable(&slice.table));
        usable.map(|slice| slice.weight)
    }

    /// Returns the largest weight among the newest tables if they are due for a merge: together
    /// they are almost four times as heavy. A row is thus rewritten once per fourfold growth.
    ///
    /// Negligible tables do not count, so that the flush of a few rows, for example after a small
    /// bucket is dropped, does not start a large merge.
    fn due_tier(&self, range: &KeyRange) -> Option<u64> {
        let mut largest = 0;
        let due = self.weights(range).enumerate().find_map(|(position, weight)| {
            largest = weight.max(largest);
            let newest = self.weights(range).take(position + 1);
            let total: u64 = newest.filter(|weight| weight * NEGLIGIBLE_RATIO >= largest).sum();
            (4 * total >= 15 * largest).then_some(largest)
        });
        let is_deep = range.slices.len() >= DEPTH_TO_MERGE && self.weights(range).nth(3).is_some();
        due.or_else(|| self.weights(range).take(4).max().filter(|_| is_deep))
    }

    /// Returns true if all tables of a range should be merged: it is too large, a third of it is
    /// dead (a fifth if the engine is idle), or its tombstones have cost scans as much as that
    /// would.
    fn is_due_fully(&self, range: &KeyRange) -> bool {
        let bytes = range.bytes();
        let tables = range.slices.len();
        let row_bytes: u64 = range.slices.iter().map(TableSlice::row_bytes).sum();
        let skipped = range.skipped_rows.load(Ordering::Relaxed);
        let is_due = (tables > 1 && bytes > RANGE_TARGETS_MAX * self.target_bytes)
            || range.dead_bytes * if self.is_eager { 5 } else { 3 } > row_bytes
            || (skipped > 1024 && 128 * skipped > bytes);
        is_due && tables > 0 && self.weights(range).count() == tables
    }

    /// Chooses the lightest merge that is due, and adds similar ones from other ranges.
    fn merge(&self) -> Option<CompactionJob> {
        let ranges = &self.version.ranges;
        let candidates = ranges.iter().enumerate().filter_map(|(index, range)| {
            let is_urgent = range.bytes() > 2 * RANGE_TARGETS_MAX * self.target_bytes;
            match (self.due_tier(range), self.is_due_fully(range)) {
                (_, true) if is_urgent => Some((0, index, None)),
                (Some(largest), _) => Some((4 * largest, index, Some(largest))),
                (None, is_due) => is_due.then(|| (self.weights(range).sum(), index, None)),
            }
        });
        let (_, first, tier) = candidates.min()?;
        let mut job = CompactionJob::new();
        let mut bytes = 0;
        for index in (first..ranges.len()).chain((0..first).rev()) {
            let range = &ranges[index];
            let tables = ranges[index].slices.len();
            let count = match tier {
                None if self.is_due_fully(range) => tables,
                None => continue,
                // A range that is not due yet joins too, which keeps the ranges in step.
                Some(largest) => {
                    let light = self.weights(range).take_while(|weight| 2 * weight <= 3 * largest);
                    match light.fold((0, 0), |(count, total), weight| (count + 1, total + weight)) {
                        (count, total) if count >= 2 && total >= largest => count,
                        _ => continue,
                    }
                }
            };
            bytes += range.slices[tables - count..].iter().map(|slice| slice.bytes).sum::<u64>();
            if !job.is_empty() && 2 * bytes > 3 * self.target_bytes {
                break;
            }
            job.push((index, tables - count..tables));
        }
        job.sort_by_key(|(index, _)| *index);
        Some(job)
    }

    /// Returns a table of which more than a third is no longer listed by any range.
    fn sparse_table(&self) -> Option<&Arc<SsTable>> {
        let mut listed: BTreeMap<u32, u64> = BTreeMap::new();
        for slice in self.version.ranges.iter().flat_map(|range| &range.slices) {
            *listed.entry(slice.table.number).or_default() += slice.bytes;
        }
        let mut tables = self.version.tables.iter();
        tables.find(|table| 3 * listed[&table.number] < 2 * table.bytes && self.is_usable(table))
    }
}

/// The result of a job.
#[derive(Default)]
struct CompactionOutput {
    /// The numbers of the files that may have been created.
    numbers: Vec<u32>,
    tables: Vec<Arc<SsTable>>,
    /// The first key of each table but the first. Only a job with one part has several tables.
    splits: Vec<Bytes>,
    /// For each part, the uncompressed size of the rows read and of the rows written.
    sizes: Vec<(u64, u64)>,
}

/// Returns the size of the tables that are due for a merge, in bytes.
pub(crate) fn backlog_bytes(core: &EngineCore, version: &EngineVersion) -> u64 {
    let target_bytes = core.settings.segment_bytes;
    let planner = CompactionPlanner { version, target_bytes, is_eager: false };
    let due = |range: &KeyRange| {
        let largest = planner.is_due_fully(range).then_some(u64::MAX).or(planner.due_tier(range));
        let slices = range.slices.iter().rev().take_while(|slice| Some(slice.weight) <= largest);
        slices.map(|slice| slice.bytes).sum::<u64>()
    };
    version.ranges.iter().map(due).sum()
}

/// Runs the next job. Returns true if there was one.
pub(crate) fn compact_next(core: &EngineCore) -> EngineResult<bool> {
    let generation = core.manifest.lock().generation;
    let version = core.version();
    let signal = &core.maintenance_signal;
    let target_bytes = core.settings.segment_bytes;
    let is_eager = signal.is_eager();
    let job = CompactionPlanner { version: &version, target_bytes, is_eager }.choose();
    let Some(job) = job.filter(|_| signal.full_at.load(Ordering::Relaxed) != generation) else {
        signal.set_compaction_stuck(version.depth >= DEPTH_MAX);
        return Ok(false);
    };
    signal.set_compaction_stuck(false);
    debug_assert!(!job.is_empty(), "an empty job would be chosen again forever");
    let inputs = || job.iter().flat_map(|(index, at)| &version.ranges[*index].slices[at.clone()]);
    let mut output = CompactionOutput::default();
    if let Err(error) = write_tables(core, &version, &job, &mut output) {
        output.numbers.iter().for_each(|number| remove_table(core, *number));
        if error.is_full {
            tracing::warn!(error = %error, "not enough disk space for compaction; will retry");
            signal.full_at.store(generation, Ordering::Relaxed);
        } else if error.damage().is_some() {
            // Find all holes now, so that each does not abort a merge of its own.
            let damaged = inputs().find(|slice| !version.open_holes(&slice.table).is_empty());
            damaged.and_then(|slice| slice.table.verify_blocks(0, u64::MAX));
        } else {
            return Err(error);
        }
        return Ok(true);
    }
    core.install(|current| replace_slices(current, &version, &job, &output))?;
    signal.wake();
    let current = core.version();
    let mut inputs: BTreeMap<_, _> = inputs().map(|at| (at.table.number, &at.table)).collect();
    inputs.retain(|number, _| current.tables.iter().all(|table| table.number != *number));
    for (number, table) in inputs {
        if !table.holes().is_empty() {
            quarantine_file(&*core.dir, &SsTable::name(number));
        }
        remove_table(core, number);
    }
    Ok(true)
}

/// Removes the files of a table. If this fails, the next opening removes them.
fn remove_table(core: &EngineCore, number: u32) {
    drop((core.dir.remove(&SsTable::name(number)), core.dir.remove(&SsTable::index_name(number))));
}

fn write_tables(
    core: &EngineCore,
    version: &Arc<EngineVersion>,
    job: &CompactionJob,
    output: &mut CompactionOutput,
) -> EngineResult<()> {
    let inputs = job.iter().flat_map(|(index, at)| &version.ranges[*index].slices[at.clone()]);
    let bytes: u64 = inputs.clone().map(|slice| slice.bytes).sum();
    let end = inputs.map(|slice| slice.table.index.end).max_by_key(|end| end.batch);
    let target = core.settings.segment_bytes;
    let files = if job.len() == 1 { ((bytes + target / 2) / target).max(1) } else { 1 };
    let mut new_writer = || {
        let number = core.next_table.fetch_add(1, Ordering::Relaxed);
        output.numbers.push(number);
        TableWriter::new(&*core.dir, &core.shared, number, end.unwrap_or_default())
    };
    let mut writer = new_writer();
    for (index, at) in job {
        let KeyRange { slices, span, .. } = &version.ranges[*index];
        let mut rows = RowMerge::of_range(version, &[], &slices[at.clone()], span);
        let mut read = 0;
        let mut written = 0;
        while let Some(row) = rows.next_row().transpose().map_err(ReadFailure::into_damage)? {
            read += row.bytes;
            if row.value.is_tombstone() && !may_contain(&slices[..at.start], key_hash(row.key)) {
                continue;
            }
            if (output.splits.len() as u64) < files - 1 && writer.bytes() > bytes / files {
                output.tables.extend(std::mem::replace(&mut writer, new_writer()).finish()?);
                output.splits.push(Bytes::copy_from_slice(row.key));
            }
            writer.add(row.key, row.value)?;
            written += row.value.sizes(row.key).0;
        }
        output.sizes.push((read, written));
    }
    output.tables.extend(writer.finish()?);
    Ok(())
}

/// Replaces the inputs of a job with its output. Since the version `planned`, flushes may have
/// added newer tables; only compaction changes anything else in the ranges.
fn replace_slices(
    version: &mut EngineVersion,
    planned: &EngineVersion,
    job: &CompactionJob,
    output: &CompactionOutput,
) {
    assert_eq!(job.len(), output.sizes.len(), "every part of the job was merged");
    assert!(
        output.splits.is_empty() || job.len() == 1,
        "a split would shift the later ranges of the job"
    );
    let ranges = Arc::make_mut(&mut version.ranges);
    for ((index, at), (read, written)) in job.iter().zip(&output.sizes) {
        let old = &ranges[*index];
        let before = &planned.ranges[*index];
        assert!(
            old.span.start == before.span.start && old.span.end == before.span.end,
            "only compaction changes the ranges"
        );
        assert!(
            old.table_numbers().take(at.end).eq(before.table_numbers().take(at.end)),
            "a flush during the job only appends tables"
        );
        debug_assert!(written <= read, "a merge adds no data");
        let is_full = at.len() == before.slices.len();
        let weight: u64 = old.slices[at.clone()].iter().map(|slice| slice.weight).sum();
        let weight = (u128::from(weight) * u128::from(*written) / u128::from(*read).max(1)) as u64;
        let dropped = if is_full { before.dead_bytes } else { read - written };
        let piece = |number: usize| {
            let start = number.checked_sub(1).map_or(&old.span.start, |at| &output.splits[at]);
            let end = output.splits.get(number).or(old.span.end.as_ref()).cloned();
            let mut range = KeyRange {
                span: KeySpan { start: start.clone(), end },
                slices: Vec::new(),
                dead_bytes: old.dead_bytes.saturating_sub(dropped),
                skipped_rows: if is_full { Arc::default() } else { old.skipped_rows.clone() },
            };
            let merged = output.tables.get(number).filter(|_| *written > 0);
            old.slices[..at.start].iter().for_each(|older| range.push(&older.table, older.weight));
            merged.into_iter().for_each(|table| range.push(table, weight));
            old.slices[at.end..].iter().for_each(|newer| range.push(&newer.table, newer.weight));
            range
        };
        let pieces: Vec<KeyRange> = (0..=output.splits.len()).map(piece).collect();
        ranges.splice(*index..=*index, pieces);
    }
    ranges.dedup_by(|next, range| range.absorb(next));
    version.list_tables();
}
