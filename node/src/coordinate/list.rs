//! Listing the keys of a bucket, a page at a time: a full scan, and its cost is bounded page by page.
//!
//! Keys have no order of their own in a ring, so a listing goes through all partitions, one after the other. Of each so many
//! owners are asked as a read would ask ([`scan`] is their part), and what they hold is laid side by side: where all agree,
//! that is it; where they differ the key is read as any other. So a page knows every key that a read of the same r would
//! find, at the moment when its partition was looked at. It is no snapshot: a key that is written behind the page is missing.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_ring::{NodeId, Partition, Quorum};
use atoll_wire::{
    BucketId, Doubt, Envelope, ErrorCode, Failure, Lane, List, Listed, PageToken, Repair, Reply,
    Request, Scan, Scanned, ScannedRow,
    limits::{LIST_KEYS_MAX, SCAN_ROWS_MAX},
};
use bytes::Bytes;
use futures_util::future::join_all;

use super::{
    Coordinator,
    get::{Reader, read_state},
};
use crate::{
    mutation::{self, Mutation},
    replica::{self, LocalReplica, buckets::of_row, fence, place::Place},
    request::{Due, failed},
    storage::{Space, guard::RowRange, record::Record, rows},
};

/// Rows that owners may look at for one page. A bucket of a few keys in a large store takes many pages.
const PAGE_ROWS_MAX: u32 = 20_000;

/// Bytes of records that an owner reads for one answer. Whether a key has a value can be told from its record alone.
const SCAN_BYTES_MAX: usize = 4 << 20;

/// Rows that an owner reads at once. Few, because each may hold as many bytes as a key may have.
const STEP: usize = 16;

/// Answers with a page.
pub(crate) async fn list(coordinator: &Arc<Coordinator>, list: &List, due: Due) -> Reply {
    match try_list(coordinator, list, due).await {
        Ok(listed) => Reply::Listed(listed),
        Err(failure) => failed(failure),
    }
}

async fn try_list(
    coordinator: &Arc<Coordinator>,
    list: &List,
    due: Due,
) -> Result<Listed, Failure> {
    let scope = PageToken::scope(coordinator.cluster.view().cluster(), due.bucket);
    let page = PageToken::decode(&list.page, scope, &list.prefix)
        .map_err(|error| Failure::refused(ErrorCode::BadPage, error.to_string()))?;
    let count = coordinator.cluster.view().partitions().count();
    let limit = usize::from(list.limit).clamp(1, LIST_KEYS_MAX);
    let started = coordinator.clock.now();
    let half = started + due.deadline.saturating_duration_since(started) / 2;
    let (mut keys, mut scanned, mut at) = (Vec::new(), 0, page);
    while u32::from(at.partition) < count {
        let partition = Partition(at.partition);
        let side = side_by_side(coordinator, list, partition, &at.after, due).await?;
        scanned += side.looked_at;
        let mut cut = None;
        for (row, alive) in side.rows {
            let (_, key) = rows::bucket_and_key(&row).expect("it was looked at");
            if alive && key.starts_with(&list.prefix) {
                keys.push(key);
            }
            if keys.len() == limit {
                cut = Some(row);
                break;
            }
        }
        at = match (cut, side.complete_to) {
            (Some(last), _) | (None, Some(last)) => PageToken { after: last, ..at },
            (None, None) if u32::from(at.partition) + 1 == count => {
                let (page, partitions) = (Bytes::new(), (count, count));
                return Ok(Listed { page, scanned, partitions, keys: Listed::tail(&keys) });
            }
            (None, None) => PageToken { partition: at.partition + 1, after: Bytes::new() },
        };
        if keys.len() == limit || scanned >= PAGE_ROWS_MAX || coordinator.clock.now() >= half {
            break;
        }
    }
    Ok(Listed {
        page: at.encode(scope, &list.prefix),
        scanned,
        partitions: (u32::from(at.partition), count),
        keys: Listed::tail(&keys),
    })
}

/// What owners of a partition hold, as one list.
struct Side {
    /// Keys in the order of their rows, and whether they have a value.
    rows: Vec<(Bytes, bool)>,
    /// How far the list is complete, if there may be more.
    complete_to: Option<Bytes>,
    looked_at: u32,
}

async fn side_by_side(
    coordinator: &Arc<Coordinator>,
    list: &List,
    partition: Partition,
    after: &Bytes,
    due: Due,
) -> Result<Side, Failure> {
    // any key of the partition stands for its owners
    let place = Place::of_partition(&coordinator.replica, due.bucket, partition)?;
    let quorum = super::quorum(&list.quorum, &place)?;
    let answers = ask_enough(&coordinator.replica, &place, &quorum, after, due).await?;
    let looked_at = answers.values().map(|answer| answer.looked_at).sum();
    let ends = answers.values().filter(|answer| !answer.last.is_empty());
    let complete_to: Option<Bytes> = ends.map(|answer| answer.last.clone()).min();
    let mut said: BTreeMap<Bytes, Vec<(bool, ScannedRow)>> = BTreeMap::new();
    let have_all_told = have_all_told(&place, &answers);
    let counts = |answer: &Scanned| have_all_told || is_counted(&place, &quorum, answer);
    let counted = answers.values().filter(|answer| counts(answer)).count();
    for answer in answers.into_values() {
        let counts = counts(&answer);
        let rows = answer.read().ok_or_else(|| {
            Failure::refused(ErrorCode::Internal, "an owner told of rows that are none")
        })?;
        for row in rows {
            let fits = rows::bucket_and_key(&row.row).is_some_and(|(own, _)| own == due.bucket);
            if fits && complete_to.as_ref().is_none_or(|end| row.row <= *end) {
                said.entry(row.row.clone()).or_default().push((counts, row));
            }
        }
    }
    let mut all = Vec::with_capacity(said.len());
    for (row, said) in said {
        let first = &said[0].1;
        let all_say_so = said.iter().filter(|(counts, _)| *counts).count() == counted;
        let is_damaged = first.digest == ScannedRow::DAMAGED;
        let agree =
            all_say_so && !is_damaged && said.iter().all(|(_, one)| one.digest == first.digest);
        let alive = match agree {
            true => first.alive,
            false => has_value(coordinator, &place, quorum, &row, due).await?,
        };
        all.push((row, alive));
    }
    Ok(Side { rows: all, complete_to, looked_at })
}

/// Reads a key of which owners say different things.
async fn has_value(
    coordinator: &Arc<Coordinator>,
    place: &Place,
    quorum: Quorum,
    row: &Bytes,
    due: Due,
) -> Result<bool, Failure> {
    let (_, key) = rows::bucket_and_key(row).expect("it was looked at");
    let place = Place { key, row: row.clone(), ..place.clone() };
    let to_know = atoll_antientropy::Context::new();
    let reader = Reader { quorum, repair: Repair::Async, in_session: false, to_know };
    let state = read_state(coordinator, &place, reader, due).await?.state;
    Ok(state.has_value(coordinator.clock.wall_ms()))
}

/// The answers of r owners, in each owner set if the partition moves; those of owners in doubt beside them.
async fn ask_enough(
    replica: &LocalReplica,
    place: &Place,
    quorum: &Quorum,
    after: &Bytes,
    due: Due,
) -> Result<BTreeMap<NodeId, Scanned>, Failure> {
    let owners = place.owners_to_read(quorum.n());
    let (mut order, sets) = (owners.all(), owners.sets());
    order.sort_by_key(|owner| {
        let (state, distance) = replica.cluster.failure_detector.rank(*owner);
        (*owner != replica.cluster.id, state, distance)
    });
    let mut answers: BTreeMap<NodeId, Scanned> = BTreeMap::new();
    let mut tried: BTreeSet<NodeId> = BTreeSet::new();
    loop {
        let mut wanted = BTreeSet::new();
        for set in &sets {
            let has = |owner: &&NodeId| {
                answers.get(owner).is_some_and(|answer| is_counted(place, quorum, answer))
            };
            let missing = usize::from(quorum.r()).saturating_sub(set.iter().filter(has).count());
            let next = order.iter().filter(|owner| set.contains(owner) && !tried.contains(*owner));
            wanted.extend(next.take(missing).copied());
            if missing > 0
                && order.iter().all(|owner| !set.contains(owner) || tried.contains(owner))
            {
                if have_all_told(place, &answers) {
                    return Ok(answers);
                }
                let is_damaged = |owner: &NodeId| {
                    answers.get(owner).is_some_and(|answer| answer.doubt == Doubt::Damaged)
                };
                if set.iter().all(is_damaged) {
                    let detail = format!(
                        "cannot list partition {0}: a key range is damaged on every replica. If this \
                         persists, `atoll repair run {0} --accept-loss` accepts what is left",
                        place.partition
                    );
                    return Err(Failure::refused(ErrorCode::Corrupt, detail));
                }
                let detail = format!(
                    "{} of {} owners of partition {} have told what they hold; try again, or ask for fewer with -r (`atoll \
                     status` shows who is away)",
                    set.iter().filter(has).count(),
                    quorum.r(),
                    place.partition
                );
                return Err(Failure::refused(ErrorCode::ReadQuorumNotMet, detail));
            }
        }
        if wanted.is_empty() {
            return Ok(answers);
        }
        tried.extend(&wanted);
        let asked = wanted.into_iter().map(|owner| ask(replica, place, owner, after, due));
        answers.extend(join_all(asked).await.into_iter().flatten());
    }
}

/// Returns true if an owner's answer counts towards the quorum, by the same rules as in a read.
fn is_counted(place: &Place, quorum: &Quorum, answer: &Scanned) -> bool {
    match answer.doubt {
        Doubt::No => true,
        Doubt::Partial if place.meets_only_majorities(quorum) => true,
        Doubt::Partial | Doubt::Unheard => quorum.of_read().owners == 0,
        Doubt::Forgetful | Doubt::Damaged => false,
    }
}

/// Whether every owner has told what it holds, and has lost nothing of it by damage: nobody can know more, see
/// [`super::get`].
fn have_all_told(place: &Place, answers: &BTreeMap<NodeId, Scanned>) -> bool {
    let told =
        |owner: NodeId| answers.get(&owner).is_some_and(|answer| answer.doubt != Doubt::Damaged);
    place.owners(place.bucket_n()).all().into_iter().all(told)
}

/// The answer of one owner; none if it gives none.
async fn ask(
    replica: &LocalReplica,
    place: &Place,
    owner: NodeId,
    after: &Bytes,
    due: Due,
) -> Option<(NodeId, Scanned)> {
    let limit = u16::try_from(SCAN_ROWS_MAX).expect("it fits");
    let asked =
        Scan { partition: place.partition.0, after: after.clone(), limit, through: Bytes::new() };
    let envelope = place.envelope(&replica.cluster, due);
    let reply = match owner == replica.cluster.id {
        true => scan(replica, &envelope, &asked),
        false if replica.cluster.failure_detector.is_down(owner) => return None,
        false => {
            let call =
                replica.cluster.transport.call(owner, Lane::Bulk, envelope, Request::Scan(asked));
            let answer = tokio::time::timeout_at(due.deadline, call).await.ok()?;
            replica.cluster.failure_detector.learn(owner, &answer);
            answer.ok()?.1
        }
    };
    match reply {
        Reply::Scanned(scanned) => Some((owner, scanned)),
        _ => None,
    }
}

/// An owner's part: what it holds of a bucket in a partition, from a row on.
pub(crate) fn scan(replica: &LocalReplica, envelope: &Envelope, scan: &Scan) -> Reply {
    match try_scan(replica, envelope.bucket, envelope, scan) {
        Ok(scanned) => Reply::Scanned(scanned),
        Err(failure) => failed(failure),
    }
}

fn try_scan(
    replica: &LocalReplica,
    bucket: BucketId,
    envelope: &Envelope,
    scan: &Scan,
) -> Result<Scanned, Failure> {
    let partition = Partition(scan.partition);
    if !replica.cluster.view().partitions().contains(partition) {
        let detail = format!("there is no partition {partition}");
        return Err(Failure::refused(ErrorCode::Malformed, detail));
    }
    fence::of_others(&replica.cluster, partition, envelope.epoch)?;
    fence::owners_only(replica, partition, bucket)?;
    let limit = usize::from(scan.limit).clamp(1, SCAN_ROWS_MAX);
    let now_ms = replica.clock.wall_ms();
    let prefix = partition.0.to_be_bytes();
    let (mut found, mut looked_at, mut bytes) = (BTreeMap::new(), 0, 0);
    let mut after = scan.after.clone();
    let mut last = loop {
        let behind = (!after.is_empty()).then_some(&after[..]);
        let page = replica.disk.scan(Space::Data, &prefix, behind, STEP);
        let page = page.map_err(|error| replica::stopping(&error))?;
        let is_last = page.len() < STEP;
        for (row, value) in page {
            after = row.clone();
            looked_at += 1;
            bytes += value.len();
            let own = rows::bucket_and_key(&row).is_some_and(|(own, _)| own == bucket);
            if !own {
                continue;
            }
            let listed = match Record::decode(&row, &value) {
                Ok(Record { state, .. }) => (state.has_value(now_ms), state.digest()),
                Err(_) => (false, ScannedRow::DAMAGED),
            };
            found.insert(row, listed);
        }
        if is_last {
            break Bytes::new();
        }
        if found.len() + STEP > limit || bytes >= SCAN_BYTES_MAX || looked_at >= PAGE_ROWS_MAX {
            break after;
        }
    };
    // A damaged key is listed as such, which makes the coordinator read it from the replicas.
    let mut rest = RowRange::of_partition(partition);
    rest.after = rest.after.max(scan.after.clone());
    if !last.is_empty() {
        rest.last = last.clone();
    }
    let quarantined = replica.quarantine.keys_of(partition, &scan.after, usize::MAX).into_iter();
    let quarantined = quarantined.filter(|row| of_row(row) == bucket && rest.contains(row));
    found.extend(quarantined.map(|row| (row, (false, ScannedRow::DAMAGED))));
    let skips_damage = mutation::is_on(Mutation::ListingSkipsDamage);
    let found = found.into_iter().map(|(row, (alive, digest))| ScannedRow { row, alive, digest });
    let mut found: Vec<ScannedRow> =
        found.filter(|it| !skips_damage || it.digest != ScannedRow::DAMAGED).collect();
    if found.len() > limit {
        found.truncate(limit);
        last = found[limit - 1].row.clone();
    }
    let has_range = replica.quarantine.has_range(&rest, replica.buckets.copies(bucket));
    let doubt = match () {
        () if has_range && !skips_damage => Doubt::Damaged,
        () if replica.doubt.covers_partition(partition) => Doubt::Forgetful,
        () => crate::replica::doubt_since_start(replica, partition, envelope.bucket),
    };
    Ok(Scanned { last, looked_at, doubt, damaged_copies: 0, rows: Scanned::tail(&found) })
}
