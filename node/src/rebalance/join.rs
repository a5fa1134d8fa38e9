//! A page is joined into the own copy: all its rows in one batch.

use atoll_antientropy::{Kind, Replica};
use atoll_ring::Token;
use atoll_wire::{Ack, DumpedRow, limits::KEY_BYTES_MAX};
use bytes::Bytes;

use super::job::Job;
use crate::{
    collection::floors::KeyFloor,
    node::Local,
    replica::{self, buckets::of_row, fence},
    storage::{Space, Write, commit::Ticket, record::Record, rows},
    strong::{Kept, moves, owner},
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
pub(super) fn join(node: &Local, job: &Job, page: &[DumpedRow]) -> Result<Ticket, Refused> {
    if !job.is_wanted(node) {
        return Err(Refused::Over);
    }
    node.takes_writes().map_err(|_| Refused::NotNow)?;
    let states = page.iter().filter_map(|one| Some((&one.row, one.state.as_ref()?)));
    let mut incoming = Vec::with_capacity(page.len());
    for (row, state) in states {
        let bucket = of_row(row);
        if node.buckets().is_dropped(bucket) {
            continue; // the source has not heard
        }
        if !is_of(node, job, row) || incoming.last().is_some_and(|(last, _)| *last >= row) {
            return Err(Refused::Nonsense);
        }
        if !fence::keeps(node, job.partition, bucket) {
            return Err(Refused::Nonsense);
        }
        incoming.push((row, node.decoded(bucket, state).ok_or(Refused::Nonsense)?));
    }
    let mut writes = Vec::with_capacity(2 * incoming.len());
    let (view, mut is_whole) = (node.view(), true);
    for (row, incoming) in incoming {
        if incoming.kind() == Kind::Strong {
            let n = node.buckets().copies(of_row(row));
            if !moves::sources(&view, node.id(), job.partition, n).is_empty() {
                let copied = owner::copied(node, row, Kept(incoming));
                writes.extend(copied.map_err(|_| Refused::NotNow)?);
            }
            continue;
        }
        let incoming = Replica::from(incoming);
        if !KeyFloor::of(node, row).is_irrelevant_to(&incoming) {
            is_whole &= replica::join(node, row, incoming, Ack::Written).is_ok();
            continue;
        }
        let incoming = incoming.state;
        let own = replica::read(node, row).map_err(|_| Refused::NotNow)?;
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
        node.repair().trees.update(row, before, Some(after));
        writes.push(Write { space: Space::Data, row: row.clone(), value: Some(sealed.value) });
        writes.push(after.write(row));
    }
    let written = node.disk().write(writes, Ack::Written); // in any case: the trees have them
    if is_whole { Ok(written) } else { Err(Refused::NotNow) }
}

/// Whether this is the name of a row of the job's partition.
fn is_of(node: &Local, job: &Job, row: &Bytes) -> bool {
    let Some((bucket, key)) = rows::bucket_and_key(row) else { return false };
    let token = Token::of(&bucket.0, &key);
    !key.is_empty()
        && key.len() <= KEY_BYTES_MAX
        && node.view().partition(token) == job.partition
        && rows::data(job.partition, token, bucket, &key) == *row
}
