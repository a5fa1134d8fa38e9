//! What a node still holds of deleted data: every row of one key, or the counts of a bucket.

use atoll_antientropy::Lifetime;
use atoll_wire::{BucketId, Remains, RemainsQuery, Reply, RowKind};
use bytes::Bytes;

use crate::{
    replica::{self, LocalReplica, Own, buckets::of_row, floors::KeyFloor, stopping},
    request::failed,
    storage::{Space, StoreError, rows, summary::Summary},
};

/// Rows looked at to count expired values. Nobody else runs meanwhile.
const ROWS_MAX: usize = 20_000;

pub(crate) fn answer(replica: &LocalReplica, bucket: BucketId, asked: &RemainsQuery) -> Reply {
    let remains = match asked.key.is_empty() {
        true => of_bucket(replica, bucket),
        false => of_key(replica, &replica::row_of(&replica.cluster, bucket, &asked.key).1),
    };
    remains.map_or_else(|error| failed(stopping(&error)), Reply::Remains)
}

fn of_bucket(replica: &LocalReplica, bucket: BucketId) -> Result<Remains, StoreError> {
    let (trees, now_ms) = (&replica.trees, replica.clock.wall_ms());
    let (mut expired, mut rows_left) = (0, ROWS_MAX);
    let has_expired = |(row, said): &&(Bytes, Bytes)| {
        of_row(row) == bucket && kind_of(Summary::read(said).lifetime, now_ms) == RowKind::Expired
    };
    for partition in replica.cluster.view().partitions().all() {
        if rows_left > 0 && trees.next_expiry_ms(partition) <= now_ms {
            let prefix = partition.0.to_be_bytes();
            let page = replica.disk.scan_queued(Space::Digests, &prefix, None, rows_left)?;
            rows_left -= page.len();
            expired += page.iter().filter(has_expired).count() as u64;
        }
    }
    let tombstones = trees.tombstones(Some(bucket));
    Ok(Remains {
        tombstones: tombstones.to_collect,
        permanent_tombstones: tombstones.permanent,
        expired,
        more_expired: rows_left == 0,
        ..Remains::default()
    })
}

fn of_key(replica: &LocalReplica, row: &Bytes) -> Result<Remains, StoreError> {
    let (disk, mut found) = (&replica.disk, Vec::new());
    let mut add =
        |kind, value: Option<Bytes>| found.extend(value.map(|it| (kind, it.len() as u64)));
    let record = disk.get(Space::Data, row)?;
    match Own::of(row, record.clone()) {
        Own::Known(own) => add(kind_of(own.state.lifetime(), replica.clock.wall_ms()), record),
        Own::Missing | Own::Corrupt => add(RowKind::Damaged, record),
    }
    for target in replica.hints.targets() {
        add(RowKind::Hint(target.0), disk.get(Space::Hints, &rows::hint(target, row))?);
    }
    let damaged = disk.get(Space::Quarantine, row)?;
    add(RowKind::Damaged, damaged.or(replica.quarantine.covers(row).then(Bytes::new)));
    Ok(Remains { rows: found, floor: KeyFloor::of(replica, row).held, ..Remains::default() })
}

fn kind_of(lifetime: Lifetime, now_ms: u64) -> RowKind {
    match lifetime {
        Lifetime::Expires(end) if end <= now_ms => RowKind::Expired,
        Lifetime::Alive | Lifetime::Expires(_) => RowKind::Value,
        Lifetime::Tombstone => RowKind::Tombstone,
        Lifetime::PermanentTombstone => RowKind::PermanentTombstone,
    }
}
