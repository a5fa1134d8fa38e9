//! A k-way merge of memtables and tables over one key span, in either direction.
//!
//! Each source is read a page at a time into a reused buffer, so no row needs an allocation.

use std::{cmp::Ordering, sync::Arc};

use crate::{
    Damage,
    files::{ReadFailure, ReadMode},
    filter::key_hash,
    key::{EncodedValue, KeySpan},
    memtable::Memtable,
    ranges::TableSlice,
    table::{SsTable, TableReader},
    version::EngineVersion,
};

/// The origin of a cursor's rows.
enum RowSource {
    /// A memtable, and the number of rows in its next page; 0 at its end. Paging lets concurrent
    /// writes proceed.
    Memtable(Arc<Memtable>, usize),
    Table(TableReader),
}

/// A position in one source.
struct SourceCursor {
    source: RowSource,
    /// The keys to return. For a memtable, it shrinks with each page.
    span: KeySpan,
    bytes: Vec<u8>,
    /// The offsets in `bytes` of each remaining row's key, value and end. The last row is current.
    rows: Vec<[usize; 3]>,
}

const BUFFER_BYTES_MIN: usize = 1 << 10;
const PAGE_ROWS_MAX: usize = 512;

impl SourceCursor {
    fn row(&self) -> Option<(&[u8], EncodedValue<'_>)> {
        let [key, value, end] = *self.rows.last()?;
        Some((&self.bytes[key..value], EncodedValue(&self.bytes[value..end])))
    }

    /// Reads the next page, which may be empty. Returns `None` at the end.
    fn read_page(
        &mut self,
        is_reverse: bool,
        mode: ReadMode,
    ) -> Option<Result<(), (Arc<SsTable>, ReadFailure)>> {
        self.bytes.clear();
        let add = |key: &[u8], value: EncodedValue| {
            let start = self.bytes.len();
            self.bytes.reserve(BUFFER_BYTES_MIN.saturating_sub(start));
            self.bytes.extend_from_slice(key);
            self.bytes.extend_from_slice(value.0);
            self.rows.push([start, start + key.len(), self.bytes.len()]);
        };
        match &mut self.source {
            RowSource::Memtable(_, 0) => return None,
            RowSource::Memtable(memtable, rows_max) => {
                memtable.read_rows(&self.span, is_reverse, *rows_max, add);
                if self.rows.len() < *rows_max {
                    *rows_max = 0;
                } else {
                    *rows_max = (2 * *rows_max).min(PAGE_ROWS_MAX);
                    self.span = self.span.beyond(self.row()?.0, is_reverse);
                }
                self.rows.reverse();
            }
            RowSource::Table(reader) => {
                if let Err(failure) = reader.read_rows(&self.span, mode, add)? {
                    return Some(Err((reader.table.clone(), failure)));
                }
                if !is_reverse {
                    self.rows.reverse();
                }
            }
        }
        Some(Ok(()))
    }
}

/// Merges sources into the newest version of each key, including tombstones.
///
/// An unresolved hole is returned before the first row in its range. A row of an older source that
/// the hole may have replaced is marked as hidden.
pub(crate) struct RowMerge {
    version: Arc<EngineVersion>,
    is_reverse: bool,
    mode: ReadMode,
    /// Newest first.
    cursors: Vec<SourceCursor>,
    /// The cursors that are at the current key, newest first.
    current: Vec<usize>,
    /// The holes that the sources have reached and the output has not passed.
    holes: Vec<ReachedHole>,
}

struct ReachedHole {
    source: usize,
    table: Arc<SsTable>,
    damage: Damage,
    is_returned: bool,
}

/// The newest version of a key.
pub(crate) struct MergedRow<'a> {
    pub key: &'a [u8],
    pub value: EncodedValue<'a>,
    pub is_hidden: bool,
    pub is_in_table: bool,
    /// The number of versions of the key, and their uncompressed size in tables.
    pub versions: usize,
    pub bytes: u64,
}

impl RowMerge {
    /// Merges memtables, newest first, and slices of a range, oldest first, in ascending order.
    pub fn of_range(
        version: &Arc<EngineVersion>,
        memtables: &[Arc<Memtable>],
        slices: &[TableSlice],
        span: &KeySpan,
    ) -> RowMerge {
        let open = |it: &TableSlice| TableReader::new(it.table.clone(), it.blocks.clone(), false);
        let tables = slices.iter().map(open).collect();
        RowMerge::new(version, memtables, tables, span, false, ReadMode::Blocking)
    }

    /// Takes memtables, newest first, and older tables, oldest first.
    pub fn new(
        version: &Arc<EngineVersion>,
        memtables: &[Arc<Memtable>],
        tables: Vec<TableReader>,
        span: &KeySpan,
        is_reverse: bool,
        mode: ReadMode,
    ) -> RowMerge {
        let tables = tables.into_iter().rev().map(RowSource::Table);
        let memtables = memtables.iter().map(|memtable| RowSource::Memtable(memtable.clone(), 16));
        let cursor =
            |source| SourceCursor { source, span: span.clone(), bytes: vec![], rows: vec![] };
        let cursors: Vec<_> = memtables.chain(tables).map(cursor).collect();
        let current = (0..cursors.len()).collect();
        RowMerge { version: version.clone(), is_reverse, mode, cursors, current, holes: Vec::new() }
    }

    /// Moves the cursors that are at the current key to their next rows.
    fn pass_current_key(&mut self) -> Result<(), ReadFailure> {
        for source in self.current.drain(..) {
            let cursor = &mut self.cursors[source];
            cursor.rows.pop();
            while cursor.rows.is_empty()
                && let Some(page) = cursor.read_page(self.is_reverse, self.mode)
            {
                let Err((table, failure)) = page else { continue };
                let ReadFailure::Damaged(damage) = failure else { return Err(failure) };
                // If an index page is lost, the cursor also passes blocks outside its span.
                let is_in_span =
                    damage.covers(&cursor.span.start) || cursor.span.contains(&damage.first);
                if is_in_span
                    && !self.version.is_resolved(&damage)
                    && self.holes.iter().all(|hole| hole.damage.id != damage.id)
                {
                    self.holes.push(ReachedHole { source, table, damage, is_returned: false });
                }
            }
        }
        Ok(())
    }

    /// Returns the next row. The merge cannot continue after [`ReadFailure::WouldBlock`].
    pub fn next_row(&mut self) -> Option<Result<MergedRow<'_>, ReadFailure>> {
        if let Err(failure) = self.pass_current_key() {
            return Some(Err(failure));
        }
        let mut next = None::<(&[u8], EncodedValue)>;
        let mut bytes = 0;
        for (source, cursor) in self.cursors.iter().enumerate() {
            let Some((key, value)) = cursor.row() else { continue };
            match next.map(|(next, _)| if self.is_reverse { next.cmp(key) } else { key.cmp(next) })
            {
                Some(Ordering::Greater) => continue,
                Some(Ordering::Equal) => {}
                Some(Ordering::Less) | None => {
                    self.current.clear();
                    next = Some((key, value));
                    bytes = 0;
                }
            }
            self.current.push(source);
            bytes += value.sizes(key).0;
        }
        let is_reached = |hole: &Damage| match next {
            Some((key, _)) if self.is_reverse => hole.last.as_ref().is_none_or(|last| key <= last),
            Some((key, _)) => *hole.first <= *key,
            None => true,
        };
        let reached = |hole: &&mut ReachedHole| !hole.is_returned && is_reached(&hole.damage);
        if let Some(hole) = self.holes.iter_mut().find(reached) {
            hole.is_returned = true;
            self.current.clear();
            return Some(Err(ReadFailure::Damaged(hole.damage.clone())));
        }
        let (key, value) = next?;
        let newest = self.current[0];
        self.holes.retain(|hole| !hole.is_returned || hole.damage.covers(key));
        let is_hidden = self.holes.iter().any(|hole| {
            hole.is_returned
                && hole.source < newest
                && hole.table.may_contain(key_hash(key))
                && hole.table.blocks_of(key, ReadMode::Blocking).is_ok_and(|it| !it.is_empty())
        });
        let is_in_table = matches!(self.cursors[newest].source, RowSource::Table(_));
        let versions = self.current.len();
        Some(Ok(MergedRow { key, value, is_hidden, is_in_table, versions, bytes }))
    }
}
