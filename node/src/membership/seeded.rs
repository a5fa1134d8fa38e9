//! A simulated membership log without consensus: one in-process list with injectable failures.
//!
//! It provides the guarantees of a [`MembershipLog`] (a total order, no loss of committed entries,
//! no effect from rejected commands) and nothing more. The leader can change at any time, replies
//! can be lost after a commit, commits are delayed, and nothing commits while the majority is
//! unavailable. Randomness comes from a seed, so a run on tokio's paused clock is reproducible.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use atoll_ring::{Epoch, MembershipCommand, MembershipEntry, NodeId, View};
use atoll_transport::{BoxFuture, rng::SeededRng};
use bytes::Bytes;
use parking_lot::Mutex;

use super::{LogStatus, Membership, MembershipLog, MembershipProposeError};

/// Maximum delay of a commit.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(30);

/// The log of one simulated cluster.
pub struct SeededLog {
    state: Mutex<SeededLogState>,
}

struct SeededLogState {
    head: Arc<View>,
    entries: Vec<MembershipEntry>,
    nodes: BTreeMap<NodeId, Weak<Membership>>,
    leader: Option<NodeId>,
    has_majority: bool,
    /// The number of commits per 1,000 whose reply is lost.
    lost_replies_per_mille: u64,
    rng: SeededRng,
}

impl SeededLog {
    /// Creates a log with the given initial view and no leader.
    pub fn new(first: View, seed: u64) -> Arc<Self> {
        let state = SeededLogState {
            head: Arc::new(first),
            entries: Vec::new(),
            nodes: BTreeMap::new(),
            leader: None,
            has_majority: true,
            lost_replies_per_mille: 0,
            rng: SeededRng::from_seed(seed),
        };
        Arc::new(SeededLog { state: Mutex::new(state) })
    }

    /// Returns one node's handle to the log.
    pub fn handle_for(self: &Arc<Self>, me: NodeId) -> Arc<dyn MembershipLog> {
        Arc::new(SeededLogHandle { log: self.clone(), me })
    }

    /// Returns the latest committed view.
    pub fn head(&self) -> View {
        View::clone(&self.state.lock().head)
    }

    /// Returns the latest committed view without copying it.
    pub fn shared_head(&self) -> Arc<View> {
        self.state.lock().head.clone()
    }

    /// Returns all committed entries.
    pub fn entries(&self) -> Vec<MembershipEntry> {
        self.state.lock().entries.clone()
    }

    /// Returns the entries after the given epoch.
    pub fn entries_since(&self, epoch: Epoch) -> Vec<MembershipEntry> {
        let state = self.state.lock();
        let from = state.entries.partition_point(|entry| entry.epoch <= epoch);
        state.entries[from..].to_vec()
    }

    /// Sets or clears the leader.
    pub fn set_leader(&self, leader: Option<NodeId>) {
        self.state.lock().leader = leader;
    }

    /// Returns the current leader.
    pub fn leader(&self) -> Option<NodeId> {
        self.state.lock().leader
    }

    /// Sets whether a majority of the voters is available.
    pub fn set_majority(&self, is_available: bool) {
        self.state.lock().has_majority = is_available;
    }

    /// Sets the number of commits per 1,000 whose reply is lost.
    pub fn set_reply_loss(&self, per_mille: u64) {
        self.state.lock().lost_replies_per_mille = per_mille;
    }
}

struct SeededLogHandle {
    log: Arc<SeededLog>,
    me: NodeId,
}

impl MembershipLog for SeededLogHandle {
    fn attach(&self, membership: &Arc<Membership>) {
        self.log.state.lock().nodes.insert(self.me, Arc::downgrade(membership));
    }

    fn propose(
        &self,
        command: MembershipCommand,
    ) -> BoxFuture<Result<Epoch, MembershipProposeError>> {
        let log = self.log.clone();
        let me = self.me;
        Box::pin(async move {
            let wait = {
                let mut state = log.state.lock();
                if !state.has_majority {
                    return Err(frozen(&state.head));
                }
                match state.leader {
                    Some(leader) if leader != me => {
                        return Err(MembershipProposeError::NotLeader(leader));
                    }
                    Some(_) => {}
                    None => state.leader = Some(me),
                }
                COMMIT_DELAY_MAX
                    * u32::try_from(state.rng.below(1000)).expect("the value is below 1000")
                    / 1000
            };
            tokio::time::sleep(wait).await;
            // A leader has all committed entries, including those that a previous leader never
            // announced.
            let (head, membership) = {
                let state = log.state.lock();
                (state.head.clone(), state.nodes.get(&me).and_then(Weak::upgrade))
            };
            let unknown = |reason: &str| MembershipProposeError::Unknown(reason.to_owned());
            let membership = membership.ok_or_else(|| unknown("the node is stopping"))?;
            let history = log.entries_since(membership.cluster.view().epoch());
            membership
                .adopt(View::clone(&head), history, Vec::new())
                .await
                .map_err(|error| unknown(&error.to_string()))?;
            let (entry, view, is_delivered) = {
                let mut state = log.state.lock();
                if !state.has_majority {
                    return Err(frozen(&state.head));
                }
                let epoch = Epoch(state.head.epoch().0 + 1);
                let entry = MembershipEntry { epoch, at_ms: epoch.0 * 1000, command };
                let view = state.head.apply(&entry)?;
                state.head = Arc::new(view.clone());
                state.entries.push(entry.clone());
                let is_delivered = state.rng.below(1000) >= state.lost_replies_per_mille;
                (entry, view, is_delivered)
            };
            let epoch = entry.epoch;
            // Later entries may already have been adopted.
            membership
                .adopt(view, vec![entry], Vec::new())
                .await
                .map_err(|error| unknown(&error.to_string()))?;
            if is_delivered { Ok(epoch) } else { Err(unknown("the reply was lost")) }
        })
    }

    fn handle_message(&self, _: NodeId, _: Bytes) -> BoxFuture<Result<Bytes, String>> {
        Box::pin(async { Err("the simulated log does not exchange voter messages".into()) })
    }

    fn status(&self) -> LogStatus {
        let state = self.log.state.lock();
        let frozen =
            if state.has_majority { String::new() } else { frozen(&state.head).to_string() };
        LogStatus {
            leader: state.leader,
            is_leader: state.leader == Some(self.me) && state.has_majority,
            voters_reachable: u8::from(state.has_majority),
            frozen,
        }
    }

    fn set_voters(&self, voters: Vec<NodeId>) -> BoxFuture<Result<(), MembershipProposeError>> {
        let proposed = self.propose(MembershipCommand::Voters { voters });
        Box::pin(async move { proposed.await.map(drop) })
    }

    fn close(&self) -> BoxFuture<()> {
        Box::pin(async {})
    }
}

fn frozen(head: &View) -> MembershipProposeError {
    MembershipProposeError::Frozen(format!(
        "at epoch {}, a majority of the voters is unavailable",
        head.epoch()
    ))
}
