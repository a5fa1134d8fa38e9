//! The owner's side of a listing: returns the keys of one bucket in one partition.
//!
//! Keys are normally listed in their storage order, from the heads of the records. A caller that
//! can keep only a number between pages, such as Redis's SCAN, lists them by ring token instead.

use std::collections::BTreeMap;

use atoll_antientropy::Digest;
use atoll_ring::Partition;
use atoll_wire::{
    BucketId, Envelope, ErrorCode, Failure, ScanReply, ScanRequest, ScannedRow,
    limits::SCAN_ROWS_MAX,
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
    trust::Purpose,
};

/// Maximum number of reads of one page. A read is repeated if corruption was found meanwhile.
const SCAN_ATTEMPTS_MAX: usize = 4;

/// Number of a bucket's keys in a partition up to which a listing by token reads and sorts them
/// all.
const SORTED_ROWS_MAX: usize = 512;

/// The description of a key that the coordinator must read from the replicas, because its head is
/// corrupt or does not show whether it has a value.
const UNKNOWN: (bool, Digest) = (false, ScannedRow::DAMAGED);

/// Handles a scan on an owner: returns a bucket's rows in a partition, starting after a given row.
pub(crate) async fn scan(
    replica: &LocalReplica,
    envelope: &Envelope,
    scan: &ScanRequest,
) -> Result<ScanReply, Failure> {
    let bucket = envelope.bucket;
    let partition = Partition(scan.partition);
    if !replica.cluster.view().partitions().contains(partition) {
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
        let reply = scan_page(replica, partition, bucket, scan).await?;
        check_ownership()?;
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

    let after = whole.after.clone().max(scan.after.clone());
    let page = match scan.by_token {
        false => read_heads(replica, &prefix, Some(after.clone()), limit).await,
        true => read_by_token(replica, partition, &prefix, &after, limit).await,
    }?;
    let covered = RowRange { after, last: page.next.clone().unwrap_or(whole.last) };

    let now_ms = replica.cluster.time.now_ms().ok();
    let describe = |(row, value): (Bytes, Bytes)| {
        let head = RecordHead::read(&row, &value).ok();
        let known = head.and_then(|head| Some((head.has_value(now_ms?)?, head.digest)));
        (row, known.unwrap_or(UNKNOWN))
    };
    let quarantined = status.damaged_keys.iter().map(|row| (row.clone(), UNKNOWN));
    let mut described: Vec<_> = page.rows.into_iter().map(describe).collect();
    if replica.buckets.is_strong(bucket) {
        find_unmarked_intents(replica, partition, &mut described).await;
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
    let (mut found, mut last) = (Vec::from_iter(found), page.next.unwrap_or_default());
    if found.len() > limit {
        found.truncate(limit);
        last = found[limit - 1].row.clone();
    }
    Ok(ScanReply {
        last,
        examined: u32::try_from(found.len()).expect("the limit fits in u32"),
        recovery_status,
        rows: ScannedRow::encode_all(&found),
    })
}

/// Describes the keys that have no value but an intent as unknown. The heads that Atoll 0.2.0 has
/// written do not show intents, and such a key may have been created by a committed transaction.
async fn find_unmarked_intents(
    replica: &LocalReplica,
    partition: Partition,
    described: &mut [(Bytes, (bool, Digest))],
) {
    let mut absent: Vec<_> = described.iter_mut().filter(|(_, (alive, _))| !alive).collect();
    let absent_rows: Vec<Bytes> = absent.iter().map(|(row, _)| row.clone()).collect();
    replica.disk.prefetch(absent_rows).await;
    for (row, description) in &mut absent {
        let value = Scope::Partition(partition).run(|| replica.disk.get(Keyspace::Data, row));
        let record = value.ok().flatten().and_then(|value| StoredRecord::decode(row, &value).ok());
        if record.is_none_or(|record| has_intent(&record.state)) {
            *description = UNKNOWN;
        }
    }
}

async fn read_heads(
    replica: &LocalReplica,
    prefix: &[u8],
    after: Option<Bytes>,
    rows_max: usize,
) -> Result<RowPage, StoreError> {
    let scan = RowScan::new(Keyspace::Data, prefix, after);
    replica.disk.read_page(RowScan { rows_max, heads_only: true, ..scan }).await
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
    let all = read_heads(replica, prefix, None, SORTED_ROWS_MAX).await?;
    if all.next.is_none() {
        return Ok(all);
    }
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
