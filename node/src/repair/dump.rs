//! Raw states of one partition, as they lie on this node's disk: for operators, and for whoever judges a history.
//!
//! Nothing is joined, asked for or repaired here. A page holds what fits into some bytes and may be asked for again with
//! other values in it: rows that are only queued for the disk are not shown. A record that was set aside as damaged, and
//! has no successor yet, is shown as damaged.

use std::collections::BTreeMap;

use atoll_ring::{NodeId, Partition};
use atoll_wire::{Dump, Dumped, DumpedRow, ErrorCode, Failure, Reply, limits::DUMP_ROWS_MAX};
use bytes::Bytes;

use crate::{
    replica::{self, LocalReplica},
    request::failed,
    storage::{Space, StoreError, guard::RowRange, record::Record, rows},
};

/// Bytes of a page, unless a single row has more.
const PAGE_BYTES: usize = 256 << 10;

/// Rows read at once. Few, because each may hold as many bytes as a key may have.
const STEP: usize = 16;

/// Answers a dump.
pub(crate) fn dump(replica: &LocalReplica, dump: &Dump) -> Reply {
    let partitions = replica.cluster.view().partitions().count();
    if u32::from(dump.partition) >= partitions {
        let detail = format!("partition {}: there are 0 to {}", dump.partition, partitions - 1);
        return failed(Failure::refused(ErrorCode::Malformed, detail));
    }
    let partition = Partition(dump.partition);
    let page = match dump.hints {
        false => records(replica, partition, &dump.after),
        true => hints(replica, partition, &dump.after),
    };
    match page {
        Ok(page) => Reply::Dumped(Dumped::of(&page.rows, page.full)),
        Err(error) => failed(replica::stopping(&error)),
    }
}

/// What is gathered of a page.
#[derive(Default)]
struct Page {
    rows: Vec<DumpedRow>,
    bytes: usize,
    /// A row has found no room.
    full: bool,
}

impl Page {
    /// Takes a row, if there is room for it.
    fn add(&mut self, replica: &LocalReplica, data_row: Bytes, row: Bytes, value: Option<&Bytes>) {
        let record = value.and_then(|value| Record::decode(&row, value).ok());
        let state = record.map(|record| record.bytes);
        let bytes = 2 * row.len() + state.as_ref().map_or(0, Bytes::len);
        let none_fits = self.bytes + bytes > PAGE_BYTES || self.rows.len() == DUMP_ROWS_MAX;
        if self.full || (none_fits && !self.rows.is_empty()) {
            self.full = true;
            return;
        }
        self.bytes += bytes;
        self.rows.push(DumpedRow {
            key: rows::bucket_and_key(&data_row).map(|(_, key)| key).unwrap_or_default(),
            hint_for: (row.len() > data_row.len())
                .then(|| rows::target_of_hint(&row))
                .flatten()
                .map(|at| at.0),
            in_doubt: replica.doubt.covers(&data_row) || replica.quarantine.covers(&data_row),
            row,
            state,
        });
    }
}

/// The own records, and those set aside that have no successor.
fn records(
    replica: &LocalReplica,
    partition: Partition,
    after: &Bytes,
) -> Result<Page, StoreError> {
    let (prefix, whole) = (partition.0.to_be_bytes(), RowRange::of_partition(partition));
    let mut page = Page::default();
    let mut after = after.clone();
    while !page.full {
        let found = replica.disk.scan(Space::Data, &prefix, behind(&after), STEP)?;
        let last = found.last().map(|(row, _)| row.clone()).filter(|_| found.len() == STEP);
        let mut both: BTreeMap<Bytes, Option<Bytes>> = replica
            .quarantine
            .keys_of(partition, &after, DUMP_ROWS_MAX + 1)
            .into_iter()
            .filter(|row| last.as_ref().is_none_or(|last| row <= last))
            .map(|row| (row, None))
            .collect();
        // A quarantined range appears as a damaged row at its end.
        let rest =
            RowRange { after: after.clone(), last: last.clone().unwrap_or(whole.last.clone()) };
        let ranges = replica.quarantine.overlapping(&whole).into_iter();
        let ranges = ranges.filter(|range| range.loss.copies().is_some());
        let ends = ranges.map(|range| range.rows.last.min(whole.last.clone()));
        both.extend(ends.filter(|end| rest.contains(end)).map(|end| (end, None)));
        both.extend(found.into_iter().map(|(row, value)| (row, Some(value))));
        for (row, value) in both {
            page.add(replica, row.clone(), row, value.as_ref());
        }
        match last {
            Some(last) => after = last,
            None => break,
        }
    }
    Ok(page)
}

/// What is kept for the members, one after the other.
fn hints(replica: &LocalReplica, partition: Partition, after: &Bytes) -> Result<Page, StoreError> {
    let mut page = Page::default();
    let mut after = after.clone();
    let mut members: Vec<NodeId> =
        replica.cluster.view().members().iter().map(|member| member.id).collect();
    members.sort();
    for member in members {
        let prefix = rows::hint(member, &partition.0.to_be_bytes());
        if !after.is_empty() && after[..] > prefix[..] && !after.starts_with(&prefix) {
            continue; // of an earlier page
        }
        if !after.starts_with(&prefix) {
            after = Bytes::new();
        }
        while !page.full {
            let found = replica.disk.scan(Space::Hints, &prefix, behind(&after), STEP)?;
            let Some((last, _)) = found.last() else { break };
            after = last.clone();
            for (row, value) in &found {
                page.add(replica, rows::data_of_hint(row), row.clone(), Some(value));
            }
        }
    }
    Ok(page)
}

fn behind(after: &Bytes) -> Option<&[u8]> {
    (!after.is_empty()).then_some(&after[..])
}
