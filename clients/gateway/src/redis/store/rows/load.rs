//! Reads the rows of a [`Selection`].
//!
//! Named elements and small collections take one request, which also returns the head and reveals
//! rows of another type. Other selections first read the head and the first element. A key that is
//! not in its first generation takes one more request.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use atoll_client::{ContextToken, Interval, Range, RangeContent, RowValue};
use atoll_wire::limits::{REDIS_ROW_NAME_BYTES_MAX, ROWS_MAX};
use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    KeyRows, RowScan,
    format::{self, CURSOR_END, Generation, Head, INDEX, TYPES},
    without_value,
};
use crate::redis::{
    arguments::float,
    budget::MemoryReservation,
    commands::{check_input_elements, index_range},
    error::RedisResult,
    keys::{
        CollectionType::{self, SortedSet},
        Elements, KeyEdit, KeySlot, RedisEntry, RedisValue,
    },
    selection::{MemberBounds, Selection, SelectionResult, Window},
    store::{layout, now_ms},
};

/// The minimum number of elements in a page of a scan or in a random sample.
const PAGE_ELEMENTS_MIN: usize = 16;

/// The time before the [reset](super::purge) of a generation in which writes wait for the reset.
const RESET_MARGIN_MS: u64 = 5000;

/// The memory and the number of elements that one command has loaded.
pub(crate) struct LoadBudget {
    memory: MemoryReservation,
    bytes: usize,
    elements: usize,
}

/// The state of a key's rows before a command, on which its writes are based.
#[derive(Default)]
pub(crate) struct StoredRows {
    pub(super) head: Head,
    /// True if the key has a string, which hides all other rows.
    pub(super) is_string: bool,
    /// The type of the visible collection.
    pub(super) collection_type: Option<CollectionType>,
    /// The loaded elements by name. Empty if the command only reads.
    pub(super) elements: BTreeMap<Bytes, StoredElement>,
}

pub(super) struct StoredElement {
    pub(super) context: Option<ContextToken>,
    pub(super) has_counter: bool,
}

/// The load of one key in progress.
struct Loader<'a> {
    rows: KeyRows<'a>,
    budget: &'a Mutex<LoadBudget>,
    is_for_write: bool,
    stored: StoredRows,
    elements: Elements,
    result: SelectionResult,
}

impl LoadBudget {
    pub(crate) fn new(memory: MemoryReservation) -> LoadBudget {
        LoadBudget { memory, bytes: 0, elements: 0 }
    }

    /// Adds loaded data. Fails if the command exceeds a limit.
    pub(crate) fn charge(&mut self, bytes: usize, elements: usize) -> RedisResult {
        self.bytes += bytes;
        self.elements += elements;
        check_input_elements(self.elements)?;
        self.memory.resize(self.bytes)
    }
}

impl StoredRows {
    /// Returns the state of a key whose head was found to have a string.
    pub(crate) fn of_string() -> StoredRows {
        StoredRows { is_string: true, ..StoredRows::default() }
    }

    /// Returns true if an edit must start a purge: a large collection has expired and none has
    /// begun, or the key is deleted again because an earlier one may have failed.
    pub(crate) fn needs_purge(&self, edit: &KeyEdit) -> bool {
        let Head { generation, has_expired, reset_ms, .. } = self.head;
        let is_unfinished = generation > Generation::FIRST && reset_ms.is_none();
        has_expired
            || (is_unfinished && self.collection_type.is_none() && matches!(edit, KeyEdit::Delete))
    }
}

impl KeyRows<'_> {
    /// Loads the key with the selected elements.
    pub(crate) async fn load(
        self,
        selection: &Selection,
        is_for_write: bool,
        budget: &Mutex<LoadBudget>,
    ) -> RedisResult<(KeySlot, StoredRows)> {
        let (stored, elements, result) = Default::default();
        let mut loader = Loader { rows: self, budget, is_for_write, stored, elements, result };
        loader.select(selection).await?;
        let Loader { stored, elements, result, .. } = loader;
        let head = &stored.head;
        let entry = match (&head.string, stored.collection_type) {
            (Some(string), _) => {
                budget.lock().charge(string.len(), 0)?;
                let expires_ms = head.expires_ms.and_then(|end| end.try_into().ok());
                Some(RedisEntry { value: RedisValue::String(string.clone()), expires_ms })
            }
            (None, collection_type) => collection_type.map(|collection_type| RedisEntry {
                value: RedisValue::Collection(collection_type, elements),
                expires_ms: head.deadline_ms(),
            }),
        };
        Ok((KeySlot { entry, edit: None, selected: Some(result) }, stored))
    }

    /// Returns true if the key's elements, even hidden ones, would exceed this size as one value.
    pub(crate) async fn has_more_bytes_than(&self, bytes_max: usize) -> RedisResult<bool> {
        let (_, mut scan) = self.open(&[Interval::default()], 1).await?;
        let mut bytes = 0;
        while bytes <= bytes_max
            && let Some(page) = scan.next(self, bytes_max + 1).await?
        {
            let elements = page.rows.iter().filter_map(format::element);
            bytes += elements.map(|(name, value)| name.len() + value.len() + 2).sum::<usize>();
        }
        Ok(bytes > bytes_max)
    }

    async fn count(&self, range: Range) -> RedisResult<usize> {
        let mut scan = RowScan::new(range.content(RangeContent::Count));
        let mut count = 0;
        while let Some(page) = scan.next(self, ROWS_MAX).await? {
            count += page.count as usize;
        }
        Ok(count)
    }
}

impl Loader<'_> {
    async fn select(&mut self, selection: &Selection) -> RedisResult {
        match selection {
            Selection::Named(wanted, names) => return self.named(*wanted, names).await,
            Selection::All(wanted) => return self.all(wanted).await,
            Selection::Rank { member, reverse } => return self.rank(member, *reverse).await,
            _ => self.probe().await?,
        }
        let Some(actual) = self.stored.collection_type else { return Ok(()) };
        match *selection {
            Selection::Count(wanted) if wanted == actual => {
                let all = self.rows.range(&format::all_of(actual));
                self.result.count = Some(self.rows.count(all).await?);
            }
            Selection::Page { collection_type, cursor, count } if collection_type == actual => {
                self.scan_page(actual, cursor, count).await?;
            }
            Selection::Sample(wanted, count) if wanted == actual => {
                let [before, after] = format::split_at(actual, rand::random_range(0..CURSOR_END));
                for interval in [after, before] {
                    let missing = count.max(PAGE_ELEMENTS_MIN).saturating_sub(self.elements.len());
                    self.read(self.rows.range(&interval), 0, missing).await?;
                }
            }
            Selection::Ranks { first, last, reverse } if actual == SortedSet => {
                let window = self.window_of_ranks(first, last, reverse).await?;
                self.window(Interval::default(), window).await?;
            }
            Selection::Window(ref bounds, window) if actual == SortedSet => {
                if let Some(interval) = self.index_interval(bounds).await? {
                    self.window(interval, window).await?;
                }
            }
            Selection::CountWithin(ref bounds) if actual == SortedSet => {
                if let Some(interval) = self.index_interval(bounds).await? {
                    let members = self.rows.range(&interval).by_field(INDEX);
                    self.result.count = Some(self.rows.count(members).await?);
                }
            }
            _ => {} // The command needs no elements, or fails because of the type.
        }
        Ok(())
    }

    /// Reads the head and the first element, which determine the type.
    async fn probe(&mut self) -> RedisResult {
        self.stored = StoredRows::default();
        let mut scan = self.open(&[Interval::default()], 1).await?;
        while !self.is_type_known()
            && let Some(page) = scan.next(&self.rows, 1).await?
        {
            self.observe(&page.rows);
        }
        Ok(())
    }

    /// Reads the head and begins a scan of the intervals.
    async fn open(&mut self, intervals: &[Interval], limit: usize) -> RedisResult<RowScan> {
        let (mut head, mut scan) = self.rows.open(intervals, limit).await?;
        let wait_ms = head
            .reset_ms
            .map(|reset| reset.saturating_sub(now_ms(self.rows.client).unsigned_abs()));
        if let Some(wait_ms) = wait_ms.filter(|ms| self.is_for_write && *ms < RESET_MARGIN_MS) {
            tokio::time::sleep(Duration::from_millis(wait_ms + 1)).await;
            self.rows.generation = Generation::FIRST;
            (head, scan) = self.rows.open(intervals, limit).await?;
        }
        if head.generation != self.rows.generation {
            (self.stored, self.elements) = Default::default();
        }
        self.rows.generation = head.generation;
        self.stored.is_string = head.string.is_some();
        self.stored.head = head;
        Ok(scan)
    }

    fn is_type_known(&self) -> bool {
        self.stored.is_string || self.stored.collection_type.is_some()
    }

    /// Takes the type from the next rows of an ascending read.
    fn observe(&mut self, rows: &[RowValue]) {
        if !self.is_type_known() {
            self.stored.collection_type = rows.iter().find_map(format::type_of);
        }
    }

    /// Reads the head and the elements in the intervals. Stops and returns false as soon as the key
    /// turns out not to have a wanted type.
    async fn read_with_head(
        &mut self,
        intervals: &[Interval],
        limit: usize,
        wanted: &[CollectionType],
    ) -> RedisResult<bool> {
        let mut scan = self.open(intervals, limit).await?;
        while let Some(page) = scan.next(&self.rows, limit).await? {
            self.observe(&page.rows);
            let actual = self.stored.collection_type;
            if self.is_type_known() && !actual.is_some_and(|actual| wanted.contains(&actual)) {
                return Ok(false);
            }
            self.keep(&page.rows)?;
            if page.rows.last().and_then(format::type_of).is_some_and(|last| Some(last) != actual) {
                break; // The remaining rows are hidden.
            }
        }
        Ok(true)
    }

    async fn all(&mut self, wanted: &[CollectionType]) -> RedisResult {
        self.read_with_head(&[Interval::default()], ROWS_MAX, wanted).await.map(drop)
    }

    async fn named(&mut self, wanted: CollectionType, names: &[Bytes]) -> RedisResult {
        let names = names.iter().filter(|name| name.len() <= REDIS_ROW_NAME_BYTES_MAX);
        let sort_keys: BTreeSet<_> = names.map(|name| format::sort_key(wanted, name)).collect();
        // The rows before and after those of the wanted type belong to the other types.
        let Interval { from, to } = format::all_of(wanted);
        let mut intervals = vec![Interval { from: Bytes::new(), to: Some(from) }];
        intervals.extend(sort_keys.iter().map(|key| Interval::single(key)));
        let after = to.filter(|_| TYPES.last() != Some(&wanted));
        intervals.extend(after.map(|from| Interval { from, to: None }));
        for part in intervals.chunks(ROWS_MAX - 1) {
            if !self.read_with_head(part, part.len(), &[wanted]).await? {
                break;
            }
        }
        // Elements with other names would hide another type, and would keep the key's expiry.
        let may_expire = self.stored.head.deadline_ms().is_some()
            || self.rows.bucket_ttl.is_some()
            || self.rows.generation > Generation::FIRST;
        let needs_probe = match self.stored.collection_type {
            Some(actual) => actual != wanted,
            None => self.is_for_write && may_expire && !self.is_type_known(),
        };
        if needs_probe { self.probe().await } else { Ok(()) }
    }

    async fn rank(&mut self, member: &Bytes, reverse: bool) -> RedisResult {
        self.named(SortedSet, std::slice::from_ref(member)).await?;
        let Some(score) = self.elements.get(member) else { return Ok(()) };
        let mut bounds = [Bound::Unbounded, Bound::Excluded(member.clone())];
        bounds.rotate_left(reverse.into());
        if let Some(before) = format::names_within(float(score)?, &bounds) {
            self.result.count =
                Some(self.rows.count(self.rows.range(&before).by_field(INDEX)).await?);
        }
        Ok(())
    }

    /// Loads one element more than the page needs. Its position becomes the next cursor.
    async fn scan_page(
        &mut self,
        collection_type: CollectionType,
        cursor: u64,
        count: usize,
    ) -> RedisResult {
        if cursor >= CURSOR_END {
            return Ok(());
        }
        let [_, remaining] = format::split_at(collection_type, cursor);
        let limit = count.clamp(PAGE_ELEMENTS_MIN, ROWS_MAX - 1) + 1;
        let mut scan = RowScan::new(self.rows.range(&remaining));
        // A page that large values have cut short is enough, so that memory stays bounded.
        while self.elements.len() <= PAGE_ELEMENTS_MIN
            && let Some(page) = scan.next(&self.rows, limit - self.elements.len()).await?
        {
            self.keep(&page.rows)?;
        }
        if scan.remaining.is_some() {
            let next = self.elements.keys().map(|name| format::cursor_of(name)).max().unwrap_or(0);
            self.elements.retain(|name, _| format::cursor_of(name) < next);
            self.result.cursor = next;
        }
        Ok(())
    }

    /// Converts ranks to a window. The members are counted only if the ranks refer to different
    /// ends and the window reaches neither end.
    async fn window_of_ranks(&self, first: i64, last: i64, reverse: bool) -> RedisResult<Window> {
        let between = |first: i64, last: i64, reverse| {
            let skip = first as usize;
            let end = last as usize + 1;
            Window { reverse, skip, take: end.saturating_sub(skip) }
        };
        // `!rank` converts a negative rank to the rank in the opposite direction.
        Ok(match (first, last) {
            (0.., 0..) => between(first, last, reverse),
            (..0, ..0) => between(!last, !first, !reverse),
            (0.., -1) => between(first, i64::MAX, reverse),
            (0, ..0) => between(!last, i64::MAX, !reverse),
            _ => {
                let length = self.rows.count(self.rows.range(&format::all_of(SortedSet))).await?;
                let ranks = index_range(first, last, length);
                Window { reverse, skip: ranks.start, take: ranks.len() }
            }
        })
    }

    /// Returns the indexed values within the bounds, or `None` if nothing remains to be read.
    ///
    /// The index orders names only among equal scores. If names are requested and the scores
    /// differ, this loads all members for the command to filter.
    async fn index_interval(&mut self, bounds: &MemberBounds) -> RedisResult<Option<Interval>> {
        let names = match bounds {
            MemberBounds::Scores(scores) => return Ok(format::scores_within(scores)),
            MemberBounds::Names(names) => names,
        };
        let index = self.rows.range(&Interval::default()).by_field(INDEX);
        let lowest = self.rows.first(index.clone(), 1).await?.first().and_then(format::score);
        let highest = self.rows.first(index.reverse(), 1).await?.first().and_then(format::score);
        if lowest == highest {
            return Ok(lowest.and_then(|score| format::names_within(score, names)));
        }
        self.read(self.rows.range(&format::all_of(SortedSet)), 0, usize::MAX).await.map(|()| None)
    }

    async fn window(&mut self, interval: Interval, window: Window) -> RedisResult {
        let members = self.rows.range(&interval).by_field(INDEX);
        let Window { reverse, skip, take } = window;
        self.result.is_range = true;
        self.read(if reverse { members.reverse() } else { members }, skip, take).await
    }

    /// Loads up to `take` elements that follow the first `skip` rows of a range.
    async fn read(&mut self, range: Range, mut skip: usize, mut take: usize) -> RedisResult {
        let mut scan = RowScan::new(range);
        while take > 0
            && let Some(page) = scan.next(&self.rows, skip.saturating_add(take)).await?
        {
            let (skipped, taken) = page.rows.split_at(skip.min(page.rows.len()));
            self.keep(taken)?;
            skip -= skipped.len();
            take = take.saturating_sub(taken.len());
        }
        Ok(())
    }

    /// Adds the rows of the visible type to the loaded elements.
    fn keep(&mut self, rows: &[RowValue]) -> RedisResult {
        let visible = self.stored.collection_type;
        let mut bytes = 0;
        for row in rows.iter().filter(|row| format::type_of(row) == visible) {
            let Some((name, value)) = format::element(row) else { continue };
            bytes += name.len() + value.len() + 2 * size_of::<Bytes>();
            if self.is_for_write {
                let context = without_value(row).context;
                bytes += size_of::<StoredElement>();
                bytes += context.as_ref().map_or(0, |context| context.as_bytes().len());
                let has_counter = row.value.as_ref().is_some_and(layout::has_counter);
                self.stored.elements.insert(name.clone(), StoredElement { context, has_counter });
            }
            self.elements.insert(name, value);
        }
        self.budget.lock().charge(bytes, rows.len())
    }
}
