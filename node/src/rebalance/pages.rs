//! The receiving side of streaming: requests pages of rows from a source and joins them.
//!
//! The pages of one range are sequential, and many ranges share the [window](crate::flow::Window).
//! The first page of a range is small, so that the window has room for many small partitions, and
//! each further page is twice as large.
//!
//! A stream of all records may resume from a stored position:
//!
//! ```text
//!   meta   copy/<partition>   session u64 | the last data row that was joined
//! ```

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::{CopyRequest, CopyRows, DumpedRow};
use bytes::Bytes;

use super::{Rebalance, copy::CopyInterruption, job::CopyJob, join::join};
use crate::{
    catalog::{bucket_of_row, gossip},
    cluster::call::Policy,
    replica::LocalReplica,
    storage::{Keyspace, meta, rows},
    testing::faulty_store::MoveStep,
    threads::Scope,
};

/// The size of the first page of a range.
const FIRST_PAGE_BYTES: u32 = 64 << 10;

/// Maximum page size while the sender or the receiver is serving clients. Encoding and encrypting a
/// page cannot be paced.
const PAGE_BYTES_BUSY: u32 = 256 << 10;

/// Timeout for a source's response.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(8);

/// A token range and the progress of copying it.
pub(super) struct RangeCopy {
    selection: CopyRows,
    after: Bytes,
    pub(super) ended: bool,
    pub(super) corrupt_tokens: Vec<u64>,
    /// The size of the next page, unless the load or the window calls for a smaller one.
    page_bytes: u32,
    /// True if the next row may not fit in such a page.
    expects_large_row: bool,
}

impl RangeCopy {
    pub(super) fn new(selection: CopyRows) -> RangeCopy {
        RangeCopy {
            selection,
            after: Bytes::new(),
            ended: false,
            corrupt_tokens: Vec::new(),
            page_bytes: FIRST_PAGE_BYTES,
            expects_large_row: false,
        }
    }
}

/// Streams the partition's records in key order, from the stored position if there is one. Passes
/// the number of keys and bytes of each page to `on_page`.
pub(super) async fn stream_records(
    rebalance: &Rebalance,
    job: &CopyJob,
    source: NodeId,
    on_page: impl Fn(u64, u64),
) -> Result<(), CopyInterruption> {
    let disk = &rebalance.replica.disk;
    let row = rows::copy_position(job.partition);
    let session = job.session.0.to_be_bytes();
    let stored = disk.get(Keyspace::Meta, &row).ok().flatten();
    let mut is_stored = stored.is_some();
    let position = stored.and_then(|sealed| meta::open(&row, &sealed).ok());
    let mut part = RangeCopy::new(CopyRows::AllRecords);
    if let Some(position) = position.filter(|position| position.starts_with(&session)) {
        part.after = position.slice(session.len()..);
    }
    let mut stream_permit = None;
    while !part.ended {
        if part.page_bytes == CopyRequest::PAGE_BYTES_MAX && stream_permit.is_none() {
            stream_permit = Some(rebalance.stream_permits.acquire().await);
        }
        let (keys, bytes) = copy_page(rebalance, job, source, &mut part).await?;
        on_page(keys, bytes);
        part.corrupt_tokens.clear(); // The comparison that follows finds them again.
        if !part.ended {
            let position = meta::write(row.clone(), &[&session[..], &part.after].concat());
            disk.write_behind(vec![position]);
            is_stored = true;
        }
    }
    if is_stored {
        disk.write_behind(vec![meta::removal(row)]);
    }
    Ok(())
}

/// Copies one token range, resuming where it stopped.
pub(super) async fn copy_part(
    rebalance: &Rebalance,
    job: &CopyJob,
    source: NodeId,
    part: &mut RangeCopy,
) -> Result<(), CopyInterruption> {
    while !part.ended {
        copy_page(rebalance, job, source, part).await?;
    }
    Ok(())
}

/// Returns the largest page that this node requests or sends at present.
pub(super) fn page_bytes_max(replica: &LocalReplica) -> u32 {
    if replica.pacer.is_busy() { PAGE_BYTES_BUSY } else { CopyRequest::PAGE_BYTES_MAX }
}

/// Copies the next page of a token range. Returns its number of keys and bytes.
async fn copy_page(
    rebalance: &Rebalance,
    job: &CopyJob,
    source: NodeId,
    part: &mut RangeCopy,
) -> Result<(u64, u64), CopyInterruption> {
    let replica = &rebalance.replica;
    let full = CopyRequest::PAGE_BYTES_MAX as usize;
    let sizes = match part.expects_large_row {
        true => full..=full, // Only the largest size admits a single larger row.
        false => 0..=part.page_bytes.min(page_bytes_max(replica)) as usize,
    };
    let permit = rebalance.window.reserve(0, sizes).await;
    if !job.is_rebuild() {
        rebalance.hold(job.partition, MoveStep::Page).await;
    }
    let bytes_max = permit.bytes as u32;
    let fetched = fetch_page(replica, job, source, part.selection, &part.after, bytes_max).await;
    permit.record_response(fetched.is_ok());
    let (page, more) = fetched?;
    join_page(replica, job, source, &page).await?;
    let unreliable = page.iter().filter(|dumped| dumped.unverified || dumped.state.is_none());
    part.corrupt_tokens
        .extend(unreliable.filter_map(|dumped| Some(rows::token_of_data(&dumped.row)?.0)));
    if let Some(last) = page.last() {
        part.after = Bytes::copy_from_slice(&last.row);
    }
    part.ended = !more;
    part.page_bytes = (2 * part.page_bytes).min(CopyRequest::PAGE_BYTES_MAX);
    part.expects_large_row =
        page.last().is_none_or(|last| bytes_of(last) > FIRST_PAGE_BYTES as usize);
    let keys = page.len() as u64;
    let bytes = page.iter().map(bytes_of).sum::<usize>() as u64;
    rebalance.update_progress(job.partition, job.session, |progress| {
        progress.keys += keys;
        progress.bytes += bytes;
    });
    Ok((keys, bytes))
}

fn bytes_of(row: &DumpedRow) -> usize {
    row.row.len() + row.state.as_ref().map_or(0, Bytes::len)
}

/// Joins a page in slices and waits until it is stored, so that the disk provides backpressure.
async fn join_page(
    replica: &LocalReplica,
    job: &CopyJob,
    source: NodeId,
    page: &[DumpedRow],
) -> Result<(), CopyInterruption> {
    if page.iter().any(|dumped| replica.buckets.is_unknown(bucket_of_row(&dumped.row))) {
        gossip::pull(&replica.buckets, source, replica.clock.now() + CALL_TIMEOUT).await;
    }
    let storage_failed = |_| CopyInterruption::WaitFor(replica.cluster.id);
    let mut ticket = None;
    let mut rest = page;
    while !rest.is_empty() {
        replica.disk.wait_for_room().await.map_err(storage_failed)?;
        let work = replica.pacer.begin().await;
        let mut bytes = 0;
        let bytes_max = replica.pacer.slice_bytes();
        let fits = |dumped: &&DumpedRow| {
            bytes += bytes_of(dumped);
            bytes <= bytes_max
        };
        let (slice, later) = rest.split_at(rest.iter().take_while(fits).count().max(1));
        rest = later;
        replica.disk.prefetch(slice.iter().map(|dumped| dumped.row.clone())).await;
        ticket = Some(Scope::Partition(job.partition).run(|| join(replica, job, source, slice))?);
        work.end().await;
    }
    match ticket {
        Some(ticket) => ticket.done().await.map_err(storage_failed),
        None => Ok(()),
    }
}

/// Fetches a page of rows. Also returns whether more may follow. Unless the page has the largest
/// size, it is empty if the next row does not fit.
pub(super) async fn fetch_page(
    replica: &LocalReplica,
    job: &CopyJob,
    source: NodeId,
    selection: CopyRows,
    after: &Bytes,
    bytes_max: u32,
) -> Result<(Vec<DumpedRow>, bool), CopyInterruption> {
    if !job.is_required(replica) {
        return Err(CopyInterruption::Cancelled);
    }
    let request = CopyRequest {
        partition: job.partition.0,
        session: job.session.0,
        rows: selection,
        bytes_max,
        after: after.clone(),
    };
    let page = replica
        .cluster
        .call(source, request, Policy::BULK.within(CALL_TIMEOUT))
        .await
        .map_err(|failure| CopyInterruption::after_failure(source, &failure))?;
    let rows = page.decode_rows().ok_or(CopyInterruption::WaitFor(source))?;
    let should_continue = match (rows.last(), selection) {
        (None, _) => bytes_max < CopyRequest::PAGE_BYTES_MAX,
        (Some(last), CopyRows::AllRecords | CopyRows::Quarantined) => last.row > *after,
        (Some(last), CopyRows::Tokens(..)) => rows::digest(&last.row) > rows::digest(after),
    };
    if should_continue || !page.more {
        Ok((rows, page.more))
    } else {
        Err(CopyInterruption::WaitFor(source))
    }
}
