//! Reads a changed row for a consumer.
//!
//! The state comes from a majority and is stored on a majority, so no later read returns an older
//! one. It must also include the record of each *reporter*, an owner whose entry the cursor is
//! about to pass. That owner does not list the record again when a second owner completes its
//! majority.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{CrdtState, Digest, Dot, Kind, WatermarkedState};
use atoll_paxos::Stamped as _;
use atoll_ring::{NodeId, QuorumRequest};
use atoll_wire::{Failure, FetchRequest, GetRequest, ReadRepairMode, feed::FeedRow};
use tokio::time::sleep;

use super::{ChangedRow, unavailable};
use crate::{
    catalog::route::KeyRoute,
    cluster::call::Policy,
    coordinate::{
        self, Coordinator,
        get::{ReadOptions, read_state},
    },
    flow::Backoff,
    mutation::{self, Mutation},
    replica::transfer::{OwnerCopy, fetch_row},
    request::RequestContext,
    storage::strong_state::StrongState,
    strong,
};

/// The first and the longest delay before a row is read again.
const BACKOFF_MIN: Duration = Duration::from_millis(2);
const BACKOFF_MAX: Duration = Duration::from_millis(100);

/// Returns the current state of a row. Must run in the scope of the row's partition.
pub(super) async fn read(
    coordinator: &Arc<Coordinator>,
    row: &ChangedRow,
    ctx: RequestContext,
) -> Result<FeedRow, Failure> {
    let _memory = crate::coordinate::read_memory::reserve_value(coordinator, &row.key, ctx).await?;
    let mut backoff = Backoff::default();
    loop {
        let route = KeyRoute::new(&coordinator.replica.buckets, ctx.bucket, row.key.clone())?;
        let read = RowRead { coordinator, route, ctx };
        if let Some((node, _)) = row.reporters.first()
            && mutation::is_on(Mutation::FeedOwnersState)
            && let Some(own) = Box::pin(read.fetch(*node)).await?
        {
            return read.describe(&own.state);
        }
        let (current, has_intent) = read.majority_state().await?;
        let digest = current.state.digest();
        let cause = if has_intent && row.reporters.iter().any(|(_, listed)| *listed == digest) {
            // The transaction can commit, and be acknowledged, without a change to this record.
            "a transaction has locked a changed key".to_owned()
        } else if let Some(node) = read.find_newer_reporter(row, &current, digest).await? {
            Box::pin(read.spread_from(node)).await;
            format!("a change on {node} has not reached a majority of the owners")
        } else {
            return read.describe(&current.state);
        };
        let delay = backoff.next_delay(BACKOFF_MIN, BACKOFF_MAX);
        if coordinator.clock.now() + delay >= ctx.deadline {
            return Err(unavailable(cause));
        }
        sleep(delay).await;
    }
}

/// One attempt to read a row.
struct RowRead<'a> {
    coordinator: &'a Arc<Coordinator>,
    route: KeyRoute,
    ctx: RequestContext,
}

impl RowRead<'_> {
    /// Returns a strict majority read with blocking repair, whatever the bucket's defaults are.
    fn majority_get(&self) -> GetRequest {
        let key = self.route.key.clone();
        if self.route.kind == Kind::Strong {
            // A strong read always writes back. Blocking repair would also request a Paxos round.
            return GetRequest { key, ..GetRequest::default() };
        }
        let quorum = coordinate::strict_majority(QuorumRequest::default());
        let repair = match mutation::is_on(Mutation::FeedNoBlockingRepair) {
            true => ReadRepairMode::None,
            false => ReadRepairMode::Blocking,
        };
        GetRequest { key, quorum, repair, ..GetRequest::default() }
    }

    /// Returns the state of a majority, and whether it holds the intent of an undecided
    /// transaction.
    async fn majority_state(&self) -> Result<(WatermarkedState, bool), Failure> {
        let (coordinator, get) = (self.coordinator, self.majority_get());
        if self.route.kind == Kind::Strong {
            let read = strong::read::get_with_record(&coordinator.strong, get.key, self.ctx);
            let (_, record) = Box::pin(read).await?;
            let has_intent = record.header().has_intent;
            return Ok((record.0.into(), has_intent && !mutation::is_on(Mutation::FeedPastIntent)));
        }
        let options = ReadOptions::new(coordinate::quorum(&get.quorum, &self.route)?, get.repair);
        Ok((read_state(coordinator, &self.route, options, self.ctx).await?, false))
    }

    /// Returns a reporter that still has the listed record, if `current` does not include it. A
    /// record that has changed again has a later entry.
    async fn find_newer_reporter(
        &self,
        row: &ChangedRow,
        current: &WatermarkedState,
        digest: Digest,
    ) -> Result<Option<NodeId>, Failure> {
        for (node, listed) in &row.reporters {
            // A former owner hands its records off, which gives them entries on the new owners.
            if *listed != digest
                && self.route.owners(self.route.bucket_n()).contains(*node)
                && !mutation::is_on(Mutation::FeedWithoutReporter)
                && let Some(own) = Box::pin(self.fetch(*node)).await?
                && own.state.digest() == *listed
                && !includes(current, own)
            {
                return Ok(Some(*node));
            }
        }
        Ok(None)
    }

    /// Returns the durable record of an owner, or `None` if it is corrupt.
    async fn fetch(&self, owner: NodeId) -> Result<Option<WatermarkedState>, Failure> {
        let request = FetchRequest::durable(self.route.key.clone(), None);
        let terms = self.route.terms(Policy::REQUEST, self.ctx);
        match fetch_row(&self.coordinator.replica, owner, request, terms).await.map(|it| it.copy) {
            Ok(OwnerCopy::State(state)) => Ok(Some(state)),
            Ok(_) => Ok(None),
            Err(_) => Err(unavailable(format!("{owner} did not return a row that it had listed"))),
        }
    }

    /// Lets a reporter coordinate a read, which begins with its own record and stores the result on
    /// a majority. The next local read does the same for this node.
    async fn spread_from(&self, reporter: NodeId) {
        let cluster = &self.coordinator.cluster;
        if reporter != cluster.id {
            let terms = self.route.terms(Policy::REQUEST, self.ctx);
            drop(cluster.call(reporter, self.majority_get(), terms).await);
        }
    }

    /// Describes a state as a get would.
    fn describe(&self, state: &CrdtState) -> Result<FeedRow, Failure> {
        let cluster = &self.coordinator.cluster;
        let (context, now_ms) = if self.route.kind == Kind::Strong {
            // Only a Paxos round expires a strong value.
            (self.coordinator.replica.paxos.seal(cluster), 0)
        } else {
            let dots: Vec<Dot> = state.values().map(|(dot, _)| dot.clone()).collect();
            let context = self.route.seal_context(cluster, state.context(), &dots);
            (context, cluster.time.for_state(state)?)
        };
        Ok(FeedRow {
            key: self.route.key.clone(),
            deleted: !state.has_value(now_ms),
            context,
            expires_ms: state.expires_ms(now_ms),
            reading: state.read(now_ms).encode().into(),
        })
    }
}

/// Returns true if a consumer that has `current` would learn nothing from an owner's record.
fn includes(current: &WatermarkedState, own: WatermarkedState) -> bool {
    if own.state.kind() == Kind::Strong {
        let (current, own) = (StrongState(current.state.clone()), StrongState(own.state));
        // The other owners may have collected a tombstone already.
        return own.stamp() <= current.stamp() || (own.is_collectable() && current.revision() == 0);
    }
    current.covers_events(own.state.context()) && {
        let mut joined = current.clone();
        joined.join(own);
        joined.state.read(0) == current.state.read(0)
    }
}
