//! What a connection remembers of its requests: contexts for read-your-writes, and receipts for WAIT and ATOLL.RECEIPT.

use std::{collections::BTreeMap, time::Instant};

use atoll_client::{BucketId, ContextToken, Outcome, Receipt};
use atoll_output::{compact, receipt};
use bytes::Bytes;

/// Most bytes of one generation of written keys: about a thousand short keys. A pooled connection lives for months and must
/// not refuse new keys, so it forgets the oldest. Those are read as the quorum says.
const GENERATION_BYTES_MAX: usize = 192 << 10;

#[derive(Default)]
pub(crate) struct History {
    /// The newer generation and the older one.
    generations: [BTreeMap<(BucketId, Bytes), Written>; 2],
    newer_bytes: usize,
    /// Of the last command that had a receipt: its number, whether it wrote, and the receipt.
    last: Option<(u64, bool, Receipt)>,
    /// The fewest fsynced copies among the writes since the last WAIT, or before it if there was none since.
    copies: Option<usize>,
    has_waited: bool,
}

/// The connection's last write of a key.
#[derive(Clone)]
pub(super) struct Written {
    pub(super) seen: ContextToken,
    /// Until when an increment may skip its read.
    pub(super) blind_until: Option<Instant>,
}

impl History {
    pub(super) fn written(&self, bucket: BucketId, key: &Bytes) -> Option<Written> {
        let name = (bucket, key.clone());
        self.generations.iter().find_map(|generation| generation.get(&name)).cloned()
    }

    pub(super) fn remember(&mut self, bucket: BucketId, key: &Bytes, written: Written) {
        let bytes = |written: &Written| {
            key.len() + written.seen.as_bytes().len() + size_of::<(BucketId, Bytes, Written)>()
        };
        let [newer, older] = &mut self.generations;
        self.newer_bytes += bytes(&written);
        // a copy: a listed key is a slice of its whole page
        let replaced = newer.insert((bucket, Bytes::copy_from_slice(key)), written);
        self.newer_bytes -= replaced.as_ref().map_or(0, bytes);
        if self.newer_bytes > GENERATION_BYTES_MAX {
            (*older, self.newer_bytes) = (std::mem::take(newer), 0);
        }
    }

    pub(super) fn note_read(&mut self, sequence: u64, receipt: &Receipt) {
        self.note(sequence, false, receipt);
    }

    pub(super) fn note_write(&mut self, sequence: u64, receipt: &Receipt) {
        self.note(sequence, true, receipt);
        self.note_copies(
            receipt.replicas.iter().filter(|one| one.outcome == Outcome::Durable).count(),
        );
    }

    pub(super) fn note_copies(&mut self, copies: usize) {
        let earlier = self.copies.filter(|_| !self.has_waited);
        (self.copies, self.has_waited) = (Some(copies.min(earlier.unwrap_or(copies))), false);
    }

    /// Pipelined commands end in any order.
    fn note(&mut self, sequence: u64, wrote: bool, receipt: &Receipt) {
        if self.last.as_ref().is_none_or(|(last, ..)| *last <= sequence) {
            self.last = Some((sequence, wrote, receipt.clone()));
        }
    }

    /// The answer to WAIT: fsynced copies beyond the first.
    pub(crate) fn further_copies(&mut self) -> usize {
        self.has_waited = true;
        self.copies.unwrap_or(0).saturating_sub(1)
    }

    /// The last receipt in JSON.
    pub(crate) fn receipt(&self) -> Option<String> {
        self.last.as_ref().map(|(_, wrote, last)| match wrote {
            true => compact(&receipt::of_write(last)),
            false => compact(&receipt::of_read(last)),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_keys_are_forgotten() {
        let (mut history, bucket) = (History::default(), BucketId([1; 16]));
        let key = |number: u32| Bytes::from(format!("{number:030}"));
        for number in 0..10_000 {
            let seen = Bytes::from_static(&[0; 64]).into();
            history.remember(bucket, &key(number), Written { seen, blind_until: None });
        }
        assert!((9000..10_000).all(|number| history.written(bucket, &key(number)).is_some()));
        assert!((0..7000).all(|number| history.written(bucket, &key(number)).is_none()));
    }
}
