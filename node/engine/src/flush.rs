//! Memtable flushes, and the accounting of the space that their rows free.
//!
//! A flush looks up the rows that it replaces or deletes. It adds their size to the dead bytes of
//! their key range, and subtracts their separated values from the live bytes of their WAL segment.
//! Every row is replaced at most once, and the manifest stores the counts together with the table.
//!
//! Small rows are sampled. The hash of a key selects a threshold below the sampling unit. A row
//! counts only if it is larger than its threshold, and then for at least one unit, which is
//! unbiased (Duffield, Lund and Thorup, *Learn More, Sample Less*, 2005). A value counts the same
//! when it is added and when it is removed. The counts only schedule work; no row is dropped on
//! their evidence.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use crate::{
    EngineDir, EngineResult,
    files::ReadMode,
    filter::key_hash,
    key::{EncodedValue, KeySpan},
    log::WalPosition,
    memtable::Memtable,
    merge::RowMerge,
    ranges::may_contain,
    table::{SsTable, TableWriter},
    version::EngineVersion,
};

/// The number of sampling units in a full segment. A unit is 16 KiB by default, and the standard
/// error of a segment's live bytes is at most 1.6% of a full segment.
const SAMPLES_PER_SEGMENT: u64 = 4 << 10;

/// The effect of a memtable on the use of disk space.
#[derive(Default)]
pub(crate) struct SpaceChanges {
    /// Dead bytes in tables, each near a key. A range may be split before they are applied.
    dead: Vec<(Bytes, u64)>,
    /// The bytes of separated values that it adds to each segment, and that it frees there.
    added: BTreeMap<u32, u64>,
    freed: BTreeMap<u32, u64>,
}

impl SpaceChanges {
    /// Measures a memtable against the tables of a version. Passes each row to `keep`, except
    /// tombstones that delete nothing.
    pub fn measure(
        version: &Arc<EngineVersion>,
        memtable: &Arc<Memtable>,
        segment_bytes: u64,
        mut keep: impl FnMut(&[u8], EncodedValue) -> EngineResult<()>,
    ) -> EngineResult<SpaceChanges> {
        let unit = (segment_bytes / SAMPLES_PER_SEGMENT).max(1);
        let mut changes = SpaceChanges::default();
        let mut buffer = Vec::new();
        let memtables = std::slice::from_ref(memtable);
        for range in version.ranges.iter() {
            let mut largest_rows = BTreeMap::new();
            let mut rows = RowMerge::of_range(version, memtables, &[], &range.span);
            while let Some(Ok(row)) = rows.next_row() {
                let key = row.key;
                let hash = key_hash(row.key);
                if row.value.is_tombstone() && !may_contain(&range.slices, hash) {
                    continue;
                }
                keep(key, row.value)?;
                let threshold = ((hash >> 32) * unit) >> 32;
                let sample = |value: EncodedValue| {
                    let (table_bytes, wal_bytes) = value.sizes(key);
                    let size = table_bytes + wal_bytes;
                    let scale = |bytes| if size < unit { bytes * unit / size } else { bytes };
                    if size > threshold { (scale(table_bytes), scale(wal_bytes)) } else { (0, 0) }
                };
                if let Some(segment) = row.value.segment() {
                    *changes.added.entry(segment).or_default() += sample(row.value).1;
                }
                let mut dead = if row.value.is_tombstone() { row.bytes } else { 0 };
                let largest_row =
                    largest_rows.entry(key.first().copied()).or_insert_with_key(|byte| {
                        range.slices.iter().filter_map(|it| it.table.index.largest_row(*byte)).max()
                    });
                if *largest_row > Some(threshold)
                    && let Ok(Some(old)) = version.find_in(range, key, hash, ReadMode::Blocking)
                    && let old = old.encode_in(&mut buffer)
                    && !old.is_tombstone()
                {
                    dead += sample(old).0;
                    if let Some(segment) = old.segment() {
                        *changes.freed.entry(segment).or_default() += sample(old).1;
                    }
                }
                changes.add_dead(&range.span, key, dead, 4 * unit);
            }
        }
        Ok(changes)
    }

    fn add_dead(&mut self, span: &KeySpan, key: &[u8], bytes: u64, entry_bytes_max: u64) {
        match self.dead.last_mut() {
            _ if bytes == 0 => {}
            Some((near, sum)) if *sum < entry_bytes_max && *near >= span.start => *sum += bytes,
            _ => self.dead.push((Bytes::copy_from_slice(key), bytes)),
        }
    }

    /// Returns the size of the flushed rows and values that the memtable makes obsolete.
    pub fn freed_bytes(&self) -> u64 {
        self.dead.iter().map(|(_, bytes)| bytes).chain(self.freed.values()).sum()
    }

    /// Returns the size of the memtable's separated values.
    pub fn added_bytes(&self) -> u64 {
        self.added.values().sum()
    }
}

/// A memtable that has been written to a table, which is not in the manifest yet.
pub(crate) struct FlushedMemtable {
    table: Option<Arc<SsTable>>,
    changes: SpaceChanges,
    end: WalPosition,
}

impl FlushedMemtable {
    /// Writes a closed memtable as table `number`. All older rows must be in the version's tables.
    pub fn write(
        dir: &dyn EngineDir,
        version: &Arc<EngineVersion>,
        memtable: &Arc<Memtable>,
        number: u32,
        segment_bytes: u64,
    ) -> EngineResult<FlushedMemtable> {
        let end = memtable.end().expect("the memtable is closed");
        let mut writer = TableWriter::new(dir, &version.shared, number, end);
        let add = |key: &[u8], value: EncodedValue| writer.add(key, value);
        let changes = SpaceChanges::measure(version, memtable, segment_bytes, add)?;
        Ok(FlushedMemtable { table: writer.finish()?, changes, end })
    }

    pub fn add_to(&self, version: &mut EngineVersion) {
        for (key, bytes) in &self.changes.dead {
            let index = version.range_of(key);
            Arc::make_mut(&mut version.ranges)[index].dead_bytes += bytes;
        }
        let live_bytes = Arc::make_mut(&mut version.live_bytes);
        for (segment, bytes) in &self.changes.added {
            *live_bytes.entry(*segment).or_default() += bytes;
        }
        for (segment, bytes) in &self.changes.freed {
            live_bytes.entry(*segment).and_modify(|live| *live = live.saturating_sub(*bytes));
        }
        self.table.iter().for_each(|table| version.push_table(table));
        debug_assert!(
            self.end.batch >= version.flushed_until.batch,
            "memtables are flushed in the order of the log"
        );
        version.flushed_until = self.end;
    }
}
