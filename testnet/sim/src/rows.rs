//! The sorted buckets of [`SimProfile::Rows`](crate::profile::SimProfile::Rows).
//!
//! In this profile, the registers of the default bucket and all strong keys are rows of one key,
//! with their names as sort keys. A page promises, for each row that it covers, what a get could
//! have returned. The history therefore records it as one get per covered row, absent rows
//! included, and a batch as one write per row, so that all checkers apply to them unchanged.

use std::collections::BTreeMap;

use atoll_transport::rng::SeededRng;
use atoll_wire::{
    bucket::Layout,
    range::{Interval, Intervals, RangeReply, RangeRequest, RangeRow, page_boundary},
    row_key,
};
use bytes::Bytes;

use crate::{cluster::REGISTER_BUCKET, world::SimWorld};

/// Returns the layout that the profile gives to a bucket.
pub fn layout(bucket: &str) -> Layout {
    match bucket {
        REGISTER_BUCKET => Layout { index: Some(Layout::WHOLE_VALUE.into()), ..Layout::sorted() },
        "strong" => Layout::sorted(),
        _ => Layout::default(),
    }
}

/// Returns the record key of the row with this sort key.
pub fn record_key(sort_key: &str) -> Bytes {
    row_key::encode(b"k\0", sort_key.as_bytes())
}

/// Selects the first page of a random range over rows with these sort keys.
pub(crate) fn draw_request(rng: &mut SeededRng, sort_keys: &[String]) -> RangeRequest {
    let mut bounds: Vec<Bytes> = (0..3).map(|_| rng.choose(sort_keys).into()).collect();
    bounds.sort();
    let between =
        |from: &Bytes, to: Option<&Bytes>| Interval { from: from.clone(), to: to.cloned() };
    let list = match rng.below(4) {
        0 => vec![between(&bounds[0], Some(&bounds[2]))],
        1 => vec![between(&bounds[0], Some(&bounds[1])), Interval::single(&bounds[2])],
        _ => vec![Interval::default()],
    };
    RangeRequest {
        key: record_key(""),
        limit: rng.choose(&[1, 2, 3, 4, 100]),
        intervals: Intervals { list, reverse: rng.happens(500) }.encode(),
        ..RangeRequest::default()
    }
}

/// Returns the sort keys that a page may cover.
pub(crate) fn requested(request: &RangeRequest) -> Intervals {
    let intervals = Intervals::decode(&request.intervals).expect("valid intervals");
    if request.page.is_empty() { intervals } else { intervals.after(&page_boundary(&request.page)) }
}

/// Checks the order, bounds and size of a page. Returns the sort keys that it covers, and its rows.
pub(crate) fn check_page(
    world: &mut SimWorld,
    request: &RangeRequest,
    page: &RangeReply,
) -> (Intervals, BTreeMap<Bytes, RangeRow>) {
    world.stats.pages += 1;
    let end = (!page.next.is_empty()).then(|| page_boundary(&page.next));
    let covered = requested(request).before(end.as_ref());
    let rows = RangeRow::decode_all(&page.rows).expect("valid rows");
    let sort_keys: Vec<&Bytes> = rows.iter().map(|row| &row.sort_key).collect();
    if !sort_keys.is_sorted_by(|a, b| if covered.reverse { a > b } else { a < b })
        || !sort_keys.iter().all(|sort_key| covered.contains(sort_key))
        || rows.len() > request.limit.into()
        || rows.len() as u64 != page.count
        || (end.is_some() && covered.list.is_empty())
    {
        world.report_violation(format!("invalid page {sort_keys:?} for {covered:?}"));
    }
    (covered, rows.into_iter().map(|row| (row.sort_key.clone(), row)).collect())
}
