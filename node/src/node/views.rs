//! How a node comes to a new view: to stable storage first, then everywhere at once.
//!
//! A view that is spoken of (every reply carries its epoch) is one that no crash takes back: whoever has said that it knows
//! of a change refuses for ever what was planned before it. Between the fsync and the moment in which all parts follow
//! no other step runs.

use std::sync::Arc;

use atoll_ring::{Entry, Epoch, NodeId, Partition, View};
use atoll_transport::Boxed;
use atoll_wire::Ack;
use bytes::Bytes;

use super::{Node, heartbeat};
use crate::{
    cluster::catch_up,
    membership::{ViewAdopter, startup},
    mutation::{self, Mutation},
    replica::strong::{moves, revision_floor},
    storage::{Space, StoreError, Write, meta, rows},
    threads::Scope,
};

/// Entries that are kept, for whoever is that far behind and for people. A view of all before them is sent instead.
const PASSED_MAX: u64 = 512;

impl ViewAdopter for Node {
    fn adopt_view(
        self: Arc<Self>,
        next: View,
        passed: Vec<Entry>,
        riders: Vec<Write>,
    ) -> Boxed<Result<(), StoreError>> {
        Box::pin(async move { self.adopt(next, &passed, riders).await })
    }
}

impl Node {
    /// Adopts the view of any peer that is ahead. Returns when the storage fails.
    pub(super) async fn follow_views(self: Arc<Self>) {
        loop {
            let (view, passed) = catch_up::next_view(&self.cluster).await;
            if self.adopt(view, &passed, Vec::new()).await.is_err() {
                return;
            }
        }
    }

    /// Takes over a newer view, and what led to it as far as it is known; writes of the log's own go along in the same
    /// commit. Does nothing but those writes if the view is not newer than ours.
    ///
    /// # Errors
    /// The storage failed.
    pub async fn adopt(
        self: &Arc<Self>,
        next: View,
        passed: &[Entry],
        mut riders: Vec<Write>,
    ) -> Result<(), StoreError> {
        let _turn = self.adopting.acquire().await.expect("it is never closed");
        let newer = next.epoch() > self.view().epoch();
        if newer && mutation::is_on(Mutation::SpeakOfViewEarly) {
            self.publish(Arc::new(next.clone()))?;
        }
        if newer {
            let bytes = postcard::to_stdvec(&next).expect("a view is plain data");
            riders.push(meta::write(Bytes::from_static(rows::VIEW), &bytes));
            for gone in (self.view().epoch().0..next.epoch().0).rev() {
                let Some(gone) = (gone + 1).checked_sub(PASSED_MAX) else { break };
                riders.push(Write {
                    space: Space::Meta,
                    row: rows::passed(Epoch(gone)),
                    value: None,
                });
            }
            for entry in passed {
                let bytes = postcard::to_stdvec(entry).expect("an entry is plain data");
                riders.push(meta::write(rows::passed(entry.epoch), &bytes));
            }
        }
        if newer {
            riders.extend(moves::begin_empty(&self.replica, &next)?);
        }
        let mut has_doubted_new = false;
        loop {
            if newer {
                riders.extend(self.replica.doubt.follow(
                    &self.view(),
                    &next,
                    self.cluster.id,
                    self.clock.now(),
                ));
                let is_forgetful = self.cluster.view_confirmation.is_forgetful();
                if is_forgetful && !has_doubted_new && !mutation::is_on(Mutation::TrustView) {
                    riders.extend(startup::doubt_new(&self.replica, &next));
                    has_doubted_new = true;
                }
            }
            if riders.is_empty() {
                break;
            }
            // while this is written the node may notice that it has lost memory, and doubts what it owns by the view before: so once more
            self.replica.disk.write(std::mem::take(&mut riders), Ack::Durable).done().await?;
        }
        if newer { self.publish(Arc::new(next)) } else { Ok(()) }
    }

    /// All parts follow the view, in one step.
    fn publish(self: &Arc<Self>, next: Arc<View>) -> Result<(), StoreError> {
        Scope::Node.assert_held();
        let before = self.cluster.replace_view(next.clone());
        tracing::info!(from = %before.epoch(), to = %next.epoch(), "new view");
        if next.member(self.cluster.id).is_none() {
            let removed = StoreError(match next.removed_since(self.cluster.id) {
                Some(since) => {
                    format!("{} was removed from the ring in epoch {since}", self.cluster.id)
                }
                None => format!("{} is no member of the ring", self.cluster.id),
            });
            self.replica.disk.give_up(removed); // nothing is acknowledged under this id any more
            return Ok(());
        }
        if mutation::is_on(Mutation::ForgetLease) && self.replica.lifecycle.actor().is_some() {
            let keeps = |view: &View, at| view.owners(at).contains(self.cluster.id);
            let lost = |at: &Partition| keeps(&before, *at) && !keeps(&next, *at);
            next.partitions()
                .all()
                .filter(lost)
                .for_each(|at| self.replica.lifecycle.life().leases.forget(at));
        }
        revision_floor::follow_view(&self.replica, &before, &next);
        let members: Vec<_> =
            next.members().iter().map(|member| (member.id, member.address)).collect();
        self.cluster.transport.follow(&members);
        self.coordinator.peer_latencies.follow(|node| next.member(node).is_some());
        let others: Vec<NodeId> =
            members.iter().map(|(id, _)| *id).filter(|id| *id != self.cluster.id).collect();
        self.cluster.failure_detector.follow(&others);
        self.replica.lifecycle.recovery.follow(&before, &next);
        self.cluster.hybrid_clock.follow(&others);
        self.replica.watches.look_at_all();
        self.replica.floors.follow(&next, self.cluster.id);
        self.repair.follow(&next)?;
        for other in others.into_iter().filter(|other| before.member(*other).is_none()) {
            self.tasks.spawn(heartbeat::watch(self.clone(), other));
            if self.replica.lifecycle.actor().is_some() {
                self.care_for(other);
            }
        }
        self.cluster.confirm_view();
        self.cluster.others().into_iter().for_each(|other| self.repair.advance_recovery(other));
        self.cluster.catch_up.changed.notify_waiters();
        Ok(())
    }
}
