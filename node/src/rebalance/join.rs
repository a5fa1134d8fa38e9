//! A page is joined into the own copy: all its rows in one batch.

use atoll_antientropy::{Kind, Replica};
use atoll_ring::Token;
use atoll_wire::{Ack, DumpedRow, limits::KEY_BYTES_MAX};
use bytes::Bytes;

use super::job::Job;
use crate::{
    cluster::Cluster,
    replica::{
        self, LocalReplica,
        buckets::of_row,
        fence,
        floors::KeyFloor,
        strong::{Kept, moves, owner},
    },
    storage::{Space, Write, commit::Ticket, record::Record, rows},
};

/// Why rows were not joined.
pub(super) enum Refused {
    /// The copy is not wanted any more.
    Over,
    /// There is no room, the storage failed, or a floor is awaited.
    NotNow,
    /// These are no rows of this partition, or no states.
    Nonsense,
}

/// Joins some rows of a page. From the look at the view to the queued batch nobody else runs: what arrives late, of a
/// session that is over, changes nothing. The ticket is good when reads of the store see them.
pub(super) fn join(
    replica: &LocalReplica,
    job: &Job,
    page: &[DumpedRow],
) -> Result<Ticket, Refused> {
    if !job.is_wanted(replica) {
        return Err(Refused::Over);
    }
    replica.takes_writes().map_err(|_| Refused::NotNow)?;
    let states = page.iter().filter_map(|one| Some((&one.row, one.state.as_ref()?)));
    let mut incoming = Vec::with_capacity(page.len());
    for (row, state) in states {
        let bucket = of_row(row);
        if replica.buckets.is_dropped(bucket) {
            continue; // the source has not heard
        }
        if !is_of(&replica.cluster, job, row)
            || incoming.last().is_some_and(|(last, _)| *last >= row)
        {
            return Err(Refused::Nonsense);
        }
        if !fence::keeps(replica, job.partition, bucket) {
            return Err(Refused::Nonsense);
        }
        incoming.push((row, replica.decoded(bucket, state).ok_or(Refused::Nonsense)?));
    }
    let mut writes = Vec::with_capacity(2 * incoming.len());
    let (view, mut is_whole) = (replica.cluster.view(), true);
    for (row, incoming) in incoming {
        if incoming.kind() == Kind::Strong {
            let n = replica.buckets.copies(of_row(row));
            if !moves::sources(&view, replica.cluster.id, job.partition, n).is_empty() {
                let copied = owner::copied(replica, row, Kept(incoming));
                writes.extend(copied.map_err(|_| Refused::NotNow)?);
            }
            continue;
        }
        let incoming = Replica::from(incoming);
        if !KeyFloor::of(replica, row).is_irrelevant_to(&incoming) {
            is_whole &= replica::join(replica, row, incoming, Ack::Written).is_ok();
            continue;
        }
        let incoming = incoming.state;
        let own = replica::read(replica, row).map_err(|_| Refused::NotNow)?;
        let (note, before, state) = match own {
            None => (None, None, incoming),
            Some(record) => {
                if record.state.covers(&incoming) {
                    continue;
                }
                let before = record.summary();
                let Record { note, state: mut own, .. } = record;
                own.join(incoming);
                (note, Some(before), own)
            }
        };
        let sealed = Record::of(row, note.as_ref(), &state);
        let after = sealed.summary;
        let row = &Bytes::copy_from_slice(row); // a slice would keep the whole page in the engine's memory
        replica.trees.update(row, before, Some(after));
        writes.push(Write { space: Space::Data, row: row.clone(), value: Some(sealed.value) });
        writes.push(after.write(row));
    }
    let written = replica.disk.write(writes, Ack::Written); // in any case: the trees have them
    if is_whole { Ok(written) } else { Err(Refused::NotNow) }
}

/// Whether this is the name of a row of the job's partition.
fn is_of(cluster: &Cluster, job: &Job, row: &Bytes) -> bool {
    let Some((bucket, key)) = rows::bucket_and_key(row) else { return false };
    let token = Token::of(&bucket.0, &key);
    !key.is_empty()
        && key.len() <= KEY_BYTES_MAX
        && cluster.view().partition(token) == job.partition
        && rows::data(job.partition, token, bucket, &key) == *row
}
