//! The description of a range read.

use atoll_wire::{
    ErrorCode,
    range::{Interval, Intervals, RangeContent},
};
use bytes::Bytes;

use crate::RequestError;

/// A selection of the rows of one key, with the order, size and content of its pages. Sort keys
/// compare as bytes.
///
/// ```
/// let newest = atoll_client::Range::prefix("2026-12").reverse().limit(20);
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Range {
    pub(crate) intervals: Intervals,
    pub(crate) limit: usize,
    pub(crate) content: RangeContent,
    pub(crate) by_value: bool,
    pub(crate) snapshot: bool,
    pub(crate) page: Option<Bytes>,
}

impl Range {
    /// The number of rows in a page, unless [`Range::limit`] changes it.
    pub const DEFAULT_LIMIT: usize = 100;

    /// Selects all rows.
    pub fn all() -> Range {
        Range::intervals(vec![Interval::default()])
    }

    /// Selects the rows whose sort keys begin with `prefix`.
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Range {
        Range::intervals(vec![Interval::prefix(prefix.as_ref())])
    }

    /// Selects the rows from `from`, inclusive, to the end.
    pub fn starting_at(from: impl AsRef<[u8]>) -> Range {
        Range::intervals(vec![Interval { from: Bytes::copy_from_slice(from.as_ref()), to: None }])
    }

    /// Selects the rows from `from`, inclusive, to `to`, exclusive.
    pub fn between(from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Range {
        let [from, to] = [from.as_ref(), to.as_ref()].map(Bytes::copy_from_slice);
        Range::intervals(vec![Interval { from, to: Some(to) }])
    }

    /// Selects 1 to 1,000 rows by their sort keys, which may be repeated and in any order. The
    /// limit is their number.
    pub fn rows(sort_keys: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Range {
        let mut list: Vec<_> =
            sort_keys.into_iter().map(|sort_key| Interval::single(sort_key.as_ref())).collect();
        list.sort_unstable_by(|a, b| a.from.cmp(&b.from));
        list.dedup();
        Range { limit: list.len(), ..Range::intervals(list) }
    }

    /// Selects the rows in 1 to 1,000 ascending, disjoint intervals.
    pub fn intervals(list: Vec<Interval>) -> Range {
        Range {
            intervals: Intervals { list, reverse: false },
            limit: Range::DEFAULT_LIMIT,
            content: RangeContent::Values,
            by_value: false,
            snapshot: false,
            page: None,
        }
    }

    /// Selects rows by the optional arguments of a command or a URL.
    ///
    /// # Errors
    /// `bad range` if there is both a prefix and a bound.
    pub fn from_arguments(
        from: Option<Bytes>,
        to: Option<Bytes>,
        prefix: Option<Bytes>,
    ) -> Result<Range, RequestError> {
        match prefix {
            Some(_) if from.is_some() || to.is_some() => Err(RequestError::refused(
                ErrorCode::BadRange,
                "`prefix` cannot be combined with `from` or `to`; omit one of them".into(),
            )),
            Some(prefix) => Ok(Range::prefix(prefix)),
            None => Ok(Range::intervals(vec![Interval { from: from.unwrap_or_default(), to }])),
        }
    }

    /// Checks that a range delete has either a bound or the option `all`. An empty prefix or lower
    /// bound, such as an unset variable produces, does not count as a bound.
    ///
    /// # Errors
    /// `bad range`.
    pub fn check_for_delete(&self, all: bool) -> Result<(), RequestError> {
        let detail = match (self.intervals.list == [Interval::default()], all) {
            (true, false) => {
                "a range delete needs `from`, `to` or `prefix`; pass `all` to delete every row"
            }
            (false, true) => "`all` deletes every row; omit either it or the bounds",
            _ => return Ok(()),
        };
        Err(RequestError::refused(ErrorCode::BadRange, detail.to_owned()))
    }

    /// Returns the rows in descending order. The bounds keep their meaning.
    pub fn reverse(mut self) -> Range {
        self.intervals.reverse = true;
        self
    }

    /// Sets the maximum number of rows in a page, from 1 to 1,000.
    pub fn limit(self, limit: usize) -> Range {
        Range { limit, ..self }
    }

    /// Sets the data that a page contains. Default: sort keys, values and contexts.
    pub fn content(self, content: RangeContent) -> Range {
        Range { content, ..self }
    }

    /// Applies the bounds and the order to the indexed value instead of the sort key. A row that
    /// changes during the scan may appear twice or not at all.
    pub fn by_value(self) -> Range {
        Range { by_value: true, ..self }
    }

    /// Reads all rows as they were at one instant. The bucket must be strong, and the range must
    /// fit in one page.
    pub fn snapshot(self) -> Range {
        Range { snapshot: true, ..self }
    }

    /// Continues at the [`next`](crate::RangePage::next) of an earlier page of the same range.
    pub fn page(self, page: Option<Bytes>) -> Range {
        Range { page, ..self }
    }
}
