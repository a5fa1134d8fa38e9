//! The request history of a connection: contexts for read-your-writes, and receipts for WAIT and
//! ATOLL.RECEIPT.

use std::{collections::BTreeMap, time::Instant};

use atoll_client::{BucketId, ContextToken, NodeId, Receipt, ReplicaOutcome};
use atoll_output::{compact, receipt};
use bytes::Bytes;

/// The maximum size of one generation of written keys, about a thousand short keys. A pooled
/// connection can live for months, so the oldest keys are evicted. Reads of evicted keys have only
/// the quorum's guarantee.
const GENERATION_BYTES_MAX: usize = 224 << 10;

#[derive(Default)]
pub(crate) struct ConnectionHistory {
    /// The newer generation and the older one.
    generations: [BTreeMap<(BucketId, Bytes), LastWrite>; 2],
    newer_bytes: usize,
    /// The sequence number, write flag and receipt of the last command that had a receipt.
    last: Option<(u64, bool, Receipt)>,
    /// The minimum number of fsynced copies among the writes since the last WAIT. It keeps its
    /// value if there has been no write since then.
    copies: Option<usize>,
    has_waited: bool,
}

/// The connection's last write of a key.
#[derive(Clone)]
pub(super) struct LastWrite {
    pub(super) context: ContextToken,
    /// The time until which an increment may skip its read.
    pub(super) blind_until: Option<Instant>,
    /// A range read, which takes no context, uses these instead.
    holders: Option<Holders>,
}

/// The nodes that are known to have a write.
#[derive(Clone, Copy)]
struct Holders {
    coordinator: NodeId,
    /// The number of owners that acknowledged the write.
    copies: u8,
    /// The number of owners at that time.
    n: u8,
}

/// A second read that finds the connection's writes to a collection.
pub(super) enum Repetition {
    /// A read from this number of owners, which overlap with each write. While the bucket's N
    /// changes, the number may be refused; the read then goes through the coordinator.
    FromOwners { count: u8, coordinator: NodeId },
    /// A read through the coordinator of the last write. It is used if an overlap would need all
    /// owners or another datacenter, and is skipped if that node fails.
    Via(NodeId),
}

impl LastWrite {
    pub(super) fn new(
        context: ContextToken,
        blind_until: Option<Instant>,
        receipt: &Receipt,
    ) -> Self {
        let owners = receipt.replicas.iter().filter(|replica| {
            replica.fallback_for.is_none()
                && matches!(replica.outcome, ReplicaOutcome::Durable | ReplicaOutcome::Written)
        });
        let coordinator = NodeId(receipt.coordinator);
        let copies = owners.count() as u8;
        let holders = Some(Holders { coordinator, copies, n: receipt.n });
        LastWrite { context, blind_until, holders }
    }
}

impl ConnectionHistory {
    pub(super) fn last_write(&self, bucket: BucketId, key: &Bytes) -> Option<LastWrite> {
        let name = (bucket, key.clone());
        self.generations.iter().find_map(|generation| generation.get(&name)).cloned()
    }

    pub(super) fn set_last_write(&mut self, bucket: BucketId, key: &Bytes, written: LastWrite) {
        let bytes = |written: &LastWrite| {
            key.len() + written.context.as_bytes().len() + size_of::<(BucketId, Bytes, LastWrite)>()
        };
        let [newer, older] = &mut self.generations;
        self.newer_bytes += bytes(&written);
        // copy, because a listed key is a slice of its whole page
        let replaced = newer.insert((bucket, Bytes::copy_from_slice(key)), written);
        self.newer_bytes -= replaced.as_ref().map_or(0, bytes);
        if self.newer_bytes > GENERATION_BYTES_MAX {
            *older = std::mem::take(newer);
            self.newer_bytes = 0;
        }
    }

    /// Records a write to the rows of a collection. The context remains that of the key's string.
    pub(super) fn set_last_row_write(&mut self, bucket: BucketId, key: &Bytes, receipt: &Receipt) {
        let mut written = LastWrite::new(Bytes::new().into(), None, receipt);
        if let Some(earlier) = self.last_write(bucket, key) {
            written.context = earlier.context;
            // The earlier write may have changed other rows, which a read must also find.
            if let (Some(holders), Some(before)) = (&mut written.holders, earlier.holders)
                && (before.n == holders.n || before.copies <= before.n / 2)
            {
                holders.copies = before.copies.min(holders.copies);
            }
        }
        self.set_last_write(bucket, key, written);
    }

    /// Returns the way to repeat a range read that may have missed a write of this connection.
    pub(super) fn repetition(
        &self,
        bucket: BucketId,
        key: &Bytes,
        read: &Receipt,
    ) -> Option<Repetition> {
        let Holders { coordinator, copies, n } = self.last_write(bucket, key)?.holders?;
        let has_answered = read.replicas.iter().any(|replica| {
            NodeId(replica.node) == coordinator
                && matches!(replica.outcome, ReplicaOutcome::Current | ReplicaOutcome::Behind)
        });
        // One replica may have answered for the whole quorum.
        let is_bounded = read.staleness.is_some();
        // A change of N leaves on a majority what was on one.
        let copies = if n != read.n && copies > n / 2 { read.n / 2 + 1 } else { copies };
        match (read.n.saturating_sub(copies), &read.datacenters) {
            (others, _) if !is_bounded && read.needed > others => None,
            (others, None) if !is_bounded && copies > 1 => {
                Some(Repetition::FromOwners { count: others + 1, coordinator })
            }
            _ => (!has_answered).then_some(Repetition::Via(coordinator)),
        }
    }

    pub(super) fn forget_coordinator(&mut self, bucket: BucketId, key: &Bytes) {
        if let Some(last) = self.last_write(bucket, key) {
            self.set_last_write(bucket, key, LastWrite { holders: None, ..last });
        }
    }

    pub(super) fn record_read(&mut self, sequence: u64, receipt: &Receipt) {
        self.record_receipt(sequence, false, receipt);
    }

    pub(super) fn record_write(&mut self, sequence: u64, receipt: &Receipt) {
        self.record_receipt(sequence, true, receipt);
        self.record_copies(
            receipt
                .replicas
                .iter()
                .filter(|replica| replica.outcome == ReplicaOutcome::Durable)
                .count(),
        );
    }

    /// Records the requests of a round that several connections may have shared.
    pub(super) fn record_round(&mut self, sequence: u64, round: &ConnectionHistory) {
        if let Some((_, is_write, receipt)) = &round.last {
            self.record_receipt(sequence, *is_write, receipt);
        }
        if let Some(copies) = round.copies {
            self.record_copies(copies);
        }
    }

    pub(super) fn record_copies(&mut self, copies: usize) {
        let earlier = self.copies.filter(|_| !self.has_waited);
        self.copies = Some(copies.min(earlier.unwrap_or(copies)));
        self.has_waited = false;
    }

    /// Keeps the receipt with the highest sequence number, since pipelined commands finish in any
    /// order. A command's write takes precedence over its reads, and a downgraded read over others.
    fn record_receipt(&mut self, sequence: u64, is_write: bool, receipt: &Receipt) {
        let rank = (sequence, is_write, receipt.downgraded);
        if self.last.as_ref().is_none_or(|last| (last.0, last.1, last.2.downgraded) <= rank) {
            self.last = Some((sequence, is_write, receipt.clone()));
        }
    }

    /// Returns the reply to WAIT: the number of fsynced copies beyond the first.
    pub(crate) fn extra_copies(&mut self) -> usize {
        self.has_waited = true;
        self.copies.unwrap_or(0).saturating_sub(1)
    }

    /// Returns the last receipt as JSON.
    pub(crate) fn receipt(&self) -> Option<String> {
        self.last.as_ref().map(|(_, is_write, last)| {
            if *is_write {
                compact(&receipt::for_write(last))
            } else {
                compact(&receipt::for_read(last))
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_keys_are_evicted() {
        let (mut history, bucket) = (ConnectionHistory::default(), BucketId([1; 16]));
        let key = |number: u32| Bytes::from(format!("{number:030}"));
        for number in 0..10_000 {
            let context = Bytes::from_static(&[0; 64]).into();
            let written = LastWrite { context, blind_until: None, holders: None };
            history.set_last_write(bucket, &key(number), written);
        }
        assert!((9000..10_000).all(|number| history.last_write(bucket, &key(number)).is_some()));
        assert!((0..7000).all(|number| history.last_write(bucket, &key(number)).is_none()));
    }
}
