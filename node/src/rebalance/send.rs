//! Streaming: the source's part of a bootstrap. Pages of its rows, as they will be when all that is queued is applied.
//!
//! An answer is a promise too: this node's view, fsynced, has the session that is asked about, so it refuses whatever was
//! planned before. A row that is damaged here is sent as such, and the asker waits until it is mended.

use std::{collections::BTreeMap, sync::Arc};

use atoll_ring::{NodeId, Owners, Partition};
use atoll_transport::{Answer, Caller};
use atoll_wire::{
    Copy, Dumped, DumpedRow, ErrorCode, Failure, Reply,
    limits::{DUMP_ROWS_MAX, KEY_BYTES_MAX},
};
use bytes::Bytes;

use super::{Rebalance, job::Job};
use crate::{
    mutation::{self, Mutation},
    replica::{
        self, LocalReplica, Own,
        buckets::of_row,
        fence,
        strong::{is_strong, moves},
    },
    request::failed,
    storage::{Space, StoreError, guard::RowRange, rows},
};

/// Bytes of a page, unless a single row has more; while clients are served, fewer, because a page is made in one go.
const PAGE_BYTES: usize = 1 << 20;
const PAGE_BYTES_BUSY: usize = 32 << 10;

/// Rows read at once: the fewest, and the most when rows are small.
const STEP: usize = 16;
const STEP_MAX: usize = 128;

/// Answers a joining owner that asks for a page of rows.
pub(crate) fn send_page(rebalance: &Arc<Rebalance>, caller: Caller, asked: &Copy) -> Answer {
    let Some(peer) = caller.node else {
        let detail = "only a node copies, and it says who it is";
        return Answer::Now(failed(Failure::refused(ErrorCode::NotPermitted, detail)));
    };
    if let Err(failure) = may_send(&rebalance.replica, peer, asked) {
        return Answer::Now(failed(failure));
    }
    let (rebalance, asked) = (rebalance.clone(), asked.clone());
    Answer::Later(Box::pin(async move {
        let _turn = rebalance.sends().await;
        if let Err(failure) = may_send(&rebalance.replica, peer, &asked) {
            return failed(failure); // while we waited
        }
        let began = rebalance.clock.now();
        let page = match gather(&rebalance, peer, &asked) {
            Ok(page) => page,
            Err(error) => return failed(replica::stopping(&error)),
        };
        if let Err(failure) = may_send(&rebalance.replica, peer, &asked) {
            return failed(failure); // so much was damaged that the whole partition is in doubt
        }
        let session = atoll_ring::Epoch(asked.session);
        rebalance.book(Partition(asked.partition), session, |book| {
            if !book.joins {
                book.keys += page.rows.len() as u64;
                book.bytes += page.bytes as u64;
            }
        });
        super::rest(&rebalance, rebalance.clock.now() - began).await;
        Reply::Copied(Dumped::of(&page.rows, page.full))
    }))
}

/// Whether this node is a source of this copy, now.
fn may_send(replica: &LocalReplica, peer: NodeId, asked: &Copy) -> Result<(), Failure> {
    let (view, partition) = (replica.cluster.view(), Partition(asked.partition));
    let malformed = |detail: String| Failure::refused(ErrorCode::Malformed, detail);
    if !view.partitions().contains(partition) || asked.after.len() > 2 * KEY_BYTES_MAX {
        return Err(malformed("there is no such partition, or row".into()));
    }
    if mutation::is_on(Mutation::SkipBarrier) {
        return Ok(());
    }
    let session = view.last_changed(partition);
    if !view.moves().contains_key(&partition) || session.0 != asked.session {
        let detail = format!(
            "partition {partition} last changed at {session} here, which is not the move of epoch {}",
            asked.session
        );
        return Err(Failure::refused(ErrorCode::StaleView, detail));
    }
    let strong = moves::copies(replica);
    if !Job::of(&view, peer, partition, &strong)
        .is_some_and(|job| job.sources.contains(&replica.cluster.id))
    {
        return Err(malformed(format!("{peer} does not copy from {}", replica.cluster.id)));
    }
    if has_too_little(replica, peer, partition, &strong) {
        let detail = format!(
            "{} has lost its memory, and has not heard from enough other owners what was agreed on about strong keys of partition \
             {partition}; if they have lost theirs too, somebody has to decide: `atoll repair run {partition} --accept-loss`",
            replica.cluster.id
        );
        let failure = Failure::refused(ErrorCode::Corrupt, detail);
        return Err(Failure { retry_after_ms: 1000, ..failure });
    }
    // Only a range that affects a bucket which the peer will store holds up the copy.
    let (rows, copies) = (RowRange::of_partition(partition), view.owners(partition).from_n(peer));
    if replica.doubt.covers_partition(partition)
        || replica.quarantine.has_range(&rows, copies.unwrap_or(0))
        || replica.quarantine.has_unverified_digests(&rows)
    {
        let detail =
            format!("{} may have lost some of partition {partition} itself", replica.cluster.id);
        let failure = Failure::refused(ErrorCode::Corrupt, detail);
        return Err(Failure { retry_after_ms: 1000, ..failure });
    }
    let (view, recovery) = (replica.cluster.view(), &replica.lifecycle.recovery);
    if recovery.doubt(partition, view.owners(partition)) != atoll_wire::Doubt::No {
        let failure = Failure::refused(ErrorCode::Corrupt, recovery.explain());
        return Err(Failure { retry_after_ms: 100, ..failure });
    }
    Ok(())
}

/// Whether this node shall say what was agreed on about strong keys, has lost its memory, and has heard too few others since.
fn has_too_little(
    replica: &LocalReplica,
    peer: NodeId,
    partition: Partition,
    strong: &[u8],
) -> bool {
    let (view, me) = (replica.cluster.view(), replica.cluster.id);
    let is_source = |n: &&u8| moves::sources(&view, peer, partition, **n).contains(&me);
    let mut asked = strong.iter().filter(is_source);
    asked.any(|n| {
        // who joins has nothing to say yet
        let (Owners::One(old) | Owners::Joint { old, .. }) = view.owners(partition).first(*n);
        !replica.doubt.has_heard_enough(me, partition, Owners::One(old))
    })
}

/// What is gathered of a page.
struct Page {
    rows: Vec<DumpedRow>,
    bytes: usize,
    bytes_max: usize,
    /// The largest row so far.
    largest: usize,
    /// There may be more rows than found room.
    full: bool,
}

impl Page {
    /// Takes a row, if there is room for it.
    fn add(
        &mut self,
        replica: &LocalReplica,
        row: Bytes,
        value: Option<Bytes>,
    ) -> Result<(), StoreError> {
        let state = match Own::of(&row, value.clone()) {
            Own::Known(record) => Some(record.bytes),
            Own::Missing => None,
            Own::Corrupt => {
                replica::set_aside(replica, &row, value.unwrap_or_default())?;
                None
            }
        };
        let bytes = row.len() + state.as_ref().map_or(0, Bytes::len);
        let fits = self.bytes + bytes <= self.bytes_max && self.rows.len() < DUMP_ROWS_MAX;
        if self.full || (!fits && !self.rows.is_empty()) {
            self.full = true;
            return Ok(());
        }
        self.bytes += bytes;
        self.largest = self.largest.max(bytes);
        let in_doubt = replica.quarantine.covers(&row);
        self.rows.push(DumpedRow { row, key: Bytes::new(), hint_for: None, in_doubt, state });
        Ok(())
    }

    /// Rows to be read next.
    fn step(&self) -> usize {
        match self.largest {
            0 => STEP,
            largest => ((self.bytes_max - self.bytes) / largest + 1).clamp(STEP, STEP_MAX),
        }
    }
}

/// The next rows of what is asked for, damaged ones included. Nobody else runs meanwhile.
fn gather(rebalance: &Rebalance, peer: NodeId, asked: &Copy) -> Result<Page, StoreError> {
    let partition = Partition(asked.partition);
    let (first, last) = asked.tokens;
    let bytes_max = if super::is_busy(rebalance) { PAGE_BYTES_BUSY } else { PAGE_BYTES };
    let mut page = Page { rows: Vec::new(), bytes: 0, bytes_max, largest: 0, full: false };
    // of a bucket that is dropped, or kept by fewer owners than stand before the asker, nothing is copied
    let view = rebalance.cluster.view();
    let is_wanted = |row: &Bytes| {
        let bucket = of_row(row);
        let is_source = || {
            let n = rebalance.replica.buckets.copies(bucket);
            moves::sources(&view, peer, partition, n).contains(&rebalance.cluster.id)
        };
        !rebalance.replica.buckets.is_dropped(bucket)
            && fence::keeps_as(&rebalance.replica, peer, partition, bucket)
            && (!is_strong(&rebalance.replica, bucket) || is_source())
    };
    let from = rebalance.cluster.view().owners(partition).from_n(peer).unwrap_or(u8::MAX);
    if !rebalance.replica.buckets.any_with_copies(from..u8::MAX) {
        return Ok(page); // who takes a seat that is new is asked for nothing in most clusters
    }
    let mut after = match asked.after.is_empty() {
        true => rows::data_begin(partition, first.min(last)),
        false => asked.after.clone(),
    };
    if first > last {
        let in_doubt =
            rebalance.replica.quarantine.keys_of(partition, &asked.after, DUMP_ROWS_MAX + 1);
        for row in in_doubt.into_iter().filter(is_wanted) {
            let value = rebalance.replica.disk.get(Space::Data, &row)?;
            page.add(&rebalance.replica, row, value)?;
        }
        return Ok(page);
    }
    let prefix = partition.0.to_be_bytes();
    while !page.full {
        let step = page.step();
        let found = rebalance.replica.disk.scan_queued(Space::Data, &prefix, Some(&after), step)?;
        let said =
            rebalance.replica.disk.scan_queued(Space::Digests, &prefix, Some(&after), step)?;
        let last_of = |rows: &[(Bytes, Bytes)]| rows.last().map(|(row, _)| row.clone());
        // behind the last row of a page that is full there may be others
        let ends = [&found, &said].into_iter().filter(|rows| rows.len() == step);
        let reach = ends.filter_map(|rows| last_of(rows)).min();
        let in_reach = |row: &Bytes| reach.as_ref().is_none_or(|reach| row <= reach);
        // of what something is said and that is not there was lost
        for (row, _) in said.iter().filter(|(row, _)| in_reach(row)) {
            if found.binary_search_by(|(record, _)| record.cmp(row)).is_err() {
                replica::set_aside(&rebalance.replica, row, Bytes::new())?;
            }
        }
        let in_doubt = rebalance.replica.quarantine.keys_of(partition, &after, DUMP_ROWS_MAX + 1);
        let mut all: BTreeMap<Bytes, Option<Bytes>> =
            in_doubt.into_iter().filter(in_reach).map(|row| (row, None)).collect();
        let found = found.into_iter().filter(|(row, _)| in_reach(row));
        all.extend(found.map(|(row, value)| (row, Some(value))));
        for (row, value) in all {
            if rows::token_of_data(&row).is_none_or(|token| token.0 > last) {
                return Ok(page);
            }
            if is_wanted(&row) {
                page.add(&rebalance.replica, row, value)?;
            }
        }
        match reach {
            Some(reach) => after = reach,
            None => break,
        }
    }
    Ok(page)
}
