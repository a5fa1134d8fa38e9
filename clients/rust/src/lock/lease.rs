//! Leases whose age any client can determine with one look, without a wall clock.
//!
//! A lease records the uptimes of a majority of the lock's owners, read after the holder started
//! its own timer. Another client reads the lease and then the uptimes of a majority. The two
//! majorities share a node, and the difference between its readings is a lower bound of the age of
//! the lease. Uptimes come from monotonic clocks, so skew and steps of wall clocks have no effect.

use std::{fmt, time::Duration};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::timeout;

use super::LockHolder;
use crate::{Client, NodeId};

/// The time after which a lease is stamped with the readings that have arrived.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The maximum number of readings in a lease: the largest number of replicas.
const READINGS_MAX: usize = 16;

/// The uptimes of some nodes, in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Uptimes(pub(super) Vec<(NodeId, u64)>);

impl Uptimes {
    /// Reads the uptimes of a majority of `nodes`, or of as many as respond.
    pub(super) async fn read(client: &Client, nodes: &[NodeId]) -> Uptimes {
        let read = |node: NodeId| async move {
            Some((node, client.status(node, READ_TIMEOUT).await.ok()?.uptime_ms))
        };
        let mut pending: FuturesUnordered<_> = nodes.iter().copied().map(read).collect();
        let mut readings = Vec::new();
        let collect = async {
            while readings.len() <= nodes.len() / 2
                && let Some(reading) = pending.next().await
            {
                readings.extend(reading);
            }
        };
        let _ = timeout(READ_TIMEOUT, collect).await;
        Uptimes(readings)
    }

    /// Returns a lower bound of the time from these readings to the later ones in `now`, or `None`
    /// if they have no node in common.
    fn elapsed(&self, now: &Uptimes) -> Option<Duration> {
        let on_node = |(node, before): &(NodeId, u64)| {
            let (_, after) = now.0.iter().find(|(other, _)| other == node)?;
            // A smaller uptime shows that the node has restarted since. If a restart goes
            // unnoticed, the difference is less than the uptime, which is still a lower bound.
            Some(after.checked_sub(*before).unwrap_or(*after))
        };
        self.0.iter().filter_map(on_node).max().map(Duration::from_millis)
    }
}

/// The claim of a client to a lock or to a place in its queue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LockLease {
    /// The fencing token of a holder, or the ticket of a waiter.
    pub(super) number: u64,
    pub(super) ttl: Duration,
    /// The ID of the acquisition.
    pub(super) id: u128,
    /// Readings taken no earlier than the start of the lease.
    pub(super) start: Uptimes,
    pub(super) name: String,
}

impl LockLease {
    /// Returns an upper bound of the time until the lease expires. `now` must have been read after
    /// the lease.
    pub(super) fn remaining(&self, now: &Uptimes) -> Duration {
        self.ttl.saturating_sub(self.start.elapsed(now).unwrap_or_default())
    }

    /// Adds the readings in `now` if they cannot measure the lease, e.g. because the key has moved
    /// to other nodes. Returns true if the lease has changed and should be stored.
    pub(super) fn make_measurable(&mut self, now: &Uptimes) -> bool {
        let is_needed = !now.0.is_empty() && self.start.elapsed(now).is_none();
        if is_needed {
            self.start.0.splice(..0, now.0.iter().copied());
            self.start.0.truncate(READINGS_MAX);
        }
        is_needed
    }

    pub(super) fn holder(&self) -> LockHolder {
        LockHolder { name: self.name.clone(), token: self.number, ttl: self.ttl }
    }

    /// Parses the output of `Display`.
    pub(super) fn decode(text: &str) -> Option<LockLease> {
        let reading = |text: &str| {
            let (node, ms) = text.split_once(':')?;
            Some((NodeId(node.parse().ok()?), ms.parse().ok()?))
        };
        let mut fields = text.splitn(5, ' ');
        Some(LockLease {
            number: fields.next()?.parse().ok()?,
            ttl: Duration::from_millis(fields.next()?.parse().ok()?),
            id: u128::from_str_radix(fields.next()?, 16).ok()?,
            start: Uptimes(
                fields.next()?.split_terminator(',').map(reading).collect::<Option<_>>()?,
            ),
            name: fields.next()?.to_owned(),
        })
    }
}

/// Formats the lease as `NUMBER TTL_MS ID NODE:UPTIME_MS,... NAME`.
impl fmt::Display for LockLease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let LockLease { number, ttl, id, start, name } = self;
        let readings: Vec<_> =
            start.0.iter().map(|(node, ms)| format!("{}:{ms}", node.0)).collect();
        write!(f, "{number} {} {id:x} {} {name}", ttl.as_millis(), readings.join(","))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    pub(in crate::lock) fn uptimes(readings: &[(u32, u64)]) -> Uptimes {
        Uptimes(readings.iter().map(|(node, ms)| (NodeId(*node), *ms)).collect())
    }

    /// Returns a lease of one second.
    pub(in crate::lock) fn lease(number: u64, id: u128, start: &[(u32, u64)]) -> LockLease {
        let (ttl, name) = (Duration::from_secs(1), "ann at host 7".into());
        LockLease { number, ttl, id, start: uptimes(start), name }
    }

    #[test]
    fn lease_round_trips_through_its_encoding() {
        for start in [&[][..], &[(1, 0), (3, 9000)]] {
            let lease = lease(12, 0xab, start);
            assert_eq!(LockLease::decode(&lease.to_string()), Some(lease));
        }
        assert_eq!(LockLease::decode("12 15000"), None);
    }

    #[test]
    fn age_is_measured_on_common_nodes_and_never_overestimated() {
        let lease = lease(1, 1, &[(1, 5000), (2, 70_000)]);
        let remaining = |now| lease.remaining(&uptimes(now)).as_millis();
        assert_eq!(remaining(&[(2, 70_400), (3, 999_999)]), 600);
        assert_eq!(remaining(&[(1, 6000), (3, 0)]), 0);
        assert_eq!(remaining(&[(2, 300)]), 700, "n2 restarted 300 ms ago");
        assert_eq!(remaining(&[(1, 5900), (2, 300)]), 100, "the best bound counts");
        assert_eq!(remaining(&[(3, 999_999)]), 1000, "no common node");
    }

    #[test]
    fn lease_expires_after_its_key_has_moved_to_other_nodes() {
        let mut lease = lease(1, 1, &[(1, 5000), (2, 5000)]);
        assert!(!lease.make_measurable(&uptimes(&[])));
        assert!(lease.make_measurable(&uptimes(&[(4, 100), (5, 200)])));
        assert!(!lease.make_measurable(&uptimes(&[(5, 700), (6, 0)])));
        assert_eq!(lease.remaining(&uptimes(&[(5, 700)])).as_millis(), 500);
        assert!(lease.remaining(&uptimes(&[(5, 1200)])).is_zero());
    }
}
