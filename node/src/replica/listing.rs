//! The owner's side of a listing: returns the keys of one bucket in consecutive partitions.
//!
//! The first partition may take several pages. The following ones are returned only whole, and only
//! up to the first that has quarantined rows.
//!
//! Keys are normally listed in their storage order, from the heads of the records. A caller that
//! can keep only a number between pages, such as Redis's SCAN, lists them by ring token instead.

use std::collections::BTreeMap;

use atoll_antientropy::Digest;
use atoll_ring::Partition;
use atoll_wire::{
    BucketId, Envelope, ErrorCode, Failure, ScanReply, ScanRequest, ScannedRow,
    limits::SCAN_ROWS_MAX,
    range::{Interval, Intervals},
};
use bytes::Bytes;

use crate::{
    catalog::fence,
    mutation::{self, Mutation},
    replica::{self, LocalReplica},
    storage::{
        Keyspace, RowPage, RowScan, StoreError,
        guard::RowRange,
        record::{HEAD_BYTES, RecordHead, StoredRecord, has_intent},
        rows,
    },
    threads::Scope,
    trust::{Purpose, Rows},
};

/// Maximum number of reads of one page. A read is repeated if corruption was found meanwhile.
const SCAN_ATTEMPTS_MAX: usize = 4;

/// Number of a bucket's keys in a partition up to which a listing by token reads and sorts them
/// all.
const SORTED_ROWS_MAX: usize = 512;

/// Maximum number of following partitions in a reply, whose header must hold their statuses.
const FOLLOWING_MAX: u16 = 4096;

/// The description of a key that the coordinator must read from the replicas, because its head is
/// corrupt or does not show whether it has a value.
const UNKNOWN: (bool, Digest) = (false, ScannedRow::DAMAGED);

/// Handles a scan on an owner: returns a bucket's rows from a position in a partition on.
pub(crate) async fn scan(
    replica: &LocalReplica,
    envelope: &Envelope,
    scan: &ScanRequest,
) -> Result<ScanReply, Failure> {
    let bucket = envelope.bucket;
    let partition = Partition(scan.partition);
    let view = replica.cluster.view();
    if !view.partitions().contains(partition) {
        let detail = format!("partition {partition} does not exist");
        return Err(Failure::refused(ErrorCode::Malformed, detail));
    }
    let check_ownership = || {
        fence::check_remote_plan(&replica.cluster, partition, envelope.epoch)?;
        fence::require_ownership(&replica.buckets, partition, bucket)
    };
    // The page is read without a lock, so the node's condition is sampled before the read. Repairs
    // only improve it, and new corruption makes the scan start again.
    for _ in 0..SCAN_ATTEMPTS_MAX {
        check_ownership()?;
        let corruption = replica.trust.corruption_generation();
        let mut reply = scan_page(replica, partition, bucket, scan).await?;
        check_ownership()?;
        // The following partitions are fenced together: the view must be that of the plan.
        if view.epoch() != envelope.epoch || replica.cluster.view().epoch() != envelope.epoch {
            reply.following.clear();
        }
        if corruption == replica.trust.corruption_generation() {
            return Ok(reply);
        }
    }
    Err(replica::verifying(&replica.cluster))
}

/// Reads one page and describes its keys.
async fn scan_page(
    replica: &LocalReplica,
    partition: Partition,
    bucket: BucketId,
    scan: &ScanRequest,
) -> Result<ScanReply, Failure> {
    let limit = usize::from(scan.limit).clamp(1, SCAN_ROWS_MAX);
    let prefix = rows::data(partition, bucket, &scan.prefix);
    let whole = RowRange::for_partition(partition);
    let purpose = if scan.by_token { Purpose::ListByToken } else { Purpose::List };
    let status = replica.trust.before_scan(partition, bucket, &prefix, purpose);

    let mut list = vec![Interval::prefix(&prefix)];
    let mut following = Vec::new();
    let later = replica.cluster.view().partitions().all().skip(partition.index() + 1);
    for partition in later.take(scan.following.min(FOLLOWING_MAX).into()) {
        let keys = Rows::Bucket(partition, bucket);
        if !replica.trust.counts(keys, Purpose::Record) {
            break;
        }
        following.push(replica.trust.status(keys, Purpose::List));
        if fence::stores_bucket(&replica.buckets, partition, bucket) {
            list.push(Interval::prefix(&rows::data(partition, bucket, &scan.prefix)));
        }
    }

    let resumes = !scan.by_token && !scan.after.is_empty();
    let mut heads = RowScan::new(Keyspace::Data, b"", resumes.then(|| scan.after.clone()));
    heads.rows_max = if scan.by_token { SORTED_ROWS_MAX } else { limit };
    heads.examined_max *= list.len();
    let heads = RowScan { heads_only: true, by_prefix: true, ..heads };
    let mut page = replica.disk.read_intervals(heads, Intervals { list, reverse: false }).await?;
    let after = whole.after.clone().max(scan.after.clone());
    if scan.by_token && page.next.as_ref().is_some_and(|next| whole.contains(next)) {
        following.clear();
        page = read_by_token(replica, partition, &prefix, &after, limit).await?;
    }
    let covered = RowRange { after, last: page.next.clone().unwrap_or(RowRange::ALL.last) };

    let now_ms = replica.cluster.time.now_ms().ok();
    let describe = |(row, value): (Bytes, Bytes)| {
        let head = RecordHead::read(&row, &value).ok();
        let known = head.and_then(|head| Some((head.has_value(now_ms?)?, head.digest)));
        (row, known.unwrap_or(UNKNOWN))
    };
    let quarantined = status.damaged_keys.iter().map(|row| (row.clone(), UNKNOWN));
    let mut described: Vec<_> = page.rows.into_iter().map(describe).collect();
    if replica.buckets.is_strong(bucket) {
        find_unmarked_intents(replica, &mut described).await;
    }
    let mut found: BTreeMap<Bytes, (bool, Digest)> = described
        .into_iter()
        .chain(quarantined)
        .map(|(row, description)| {
            (if scan.by_token { rows::digest(&row) } else { row }, description)
        })
        .filter(|(position, _)| covered.contains(position))
        .collect();

    let skips_damage = mutation::is_on(Mutation::ListingSkipsDamage);
    if skips_damage {
        found.retain(|_, description| *description != UNKNOWN);
    }
    let recovery_status = status.of_page(|range| {
        !skips_damage && (scan.by_token || range.intersection(&covered).is_some())
    });
    let found = found.into_iter().map(|(row, (alive, digest))| ScannedRow { row, alive, digest });
    let mut found = Vec::from_iter(found);
    let mut last = page.next.unwrap_or_default();
    if found.len() > limit {
        found.truncate(limit);
        last = found[limit - 1].row.clone();
    }
    if let Some(incomplete) = rows::partition_of_data(&last) {
        following.truncate(incomplete.index().saturating_sub(partition.index() + 1));
        if incomplete != partition {
            last.clear();
        }
    }
    Ok(ScanReply {
        last,
        examined: u32::try_from(found.len()).expect("the limit fits in u32"),
        recovery_status,
        following,
        rows: ScannedRow::encode_all(&found),
    })
}

/// Describes the keys that have no value but an intent as unknown. The heads that Atoll 0.2.0 has
/// written do not show intents, and such a key may have been created by a committed transaction.
async fn find_unmarked_intents(replica: &LocalReplica, described: &mut [(Bytes, (bool, Digest))]) {
    let mut absent: Vec<_> = described.iter_mut().filter(|(_, (alive, _))| !alive).collect();
    let absent_rows: Vec<Bytes> = absent.iter().map(|(row, _)| row.clone()).collect();
    replica.disk.prefetch(absent_rows).await;
    for (row, description) in &mut absent {
        let partition = rows::partition_of_data(row).expect("the row has a scanned prefix");
        let value = Scope::Partition(partition).run(|| replica.disk.get(Keyspace::Data, row));
        let record = value.ok().flatten().and_then(|value| StoredRecord::decode(row, &value).ok());
        if record.is_none_or(|record| has_intent(&record.state)) {
            *description = UNKNOWN;
        }
    }
}

/// Returns at least the records whose digest row keys lie after `after` and up to the page's
/// `next`.
///
/// The digests of all buckets are interleaved. They are scanned only for a bucket with many keys,
/// so that a small bucket is listed cheaply beside a large one.
async fn read_by_token(
    replica: &LocalReplica,
    partition: Partition,
    prefix: &[u8],
    after: &Bytes,
    limit: usize,
) -> Result<RowPage, StoreError> {
    let scan = RowScan::new(Keyspace::Digests, &partition.0.to_be_bytes(), Some(after.clone()));
    let digests = replica.disk.read_page(scan).await?;
    let names = digests.rows.iter().map(|(row, _)| rows::data_of_digest(row));
    let names: Vec<Bytes> = names.filter(|row| row.starts_with(prefix)).take(limit).collect();
    let next = names.get(limit - 1).map(|row| rows::digest(row)).or(digests.next);
    replica.disk.prefetch(names.iter().cloned()).await;
    let read = |row: Bytes| {
        let value = Scope::Partition(partition).run(|| replica.disk.get(Keyspace::Data, &row))?;
        let head = |value: Bytes| match RecordHead::read(&row, &value) {
            Ok(_) => Bytes::copy_from_slice(&value[..HEAD_BYTES]),
            Err(_) => Bytes::new(),
        };
        let head = value.map(head).unwrap_or_default();
        Ok((row, head))
    };
    Ok(RowPage { rows: names.into_iter().map(read).collect::<Result<_, StoreError>>()?, next })
}
