//! Prevents a vote that a replica cast before a restart from counting in a quorum that completes
//! after the restart.
//!
//! A replica may acknowledge a write, lose it in a rollback, and synchronize with peers that have
//! not received the write yet. A coordinator that then adds a peer's acknowledgement to the old one
//! would count a copy that no longer exists.
//!
//! Each node therefore has a *fence token*, which changes when it starts and when a peer announces
//! a start. Every vote carries its sender's token. A coordinator repeats a round during which it
//! saw any new token. An accepted round thus began after all of its voters' tokens were created, so
//! it contains no vote from a process whose successor had already contacted one of those voters.
//!
//! This replaces the crash vectors of Michael et al. ("Recovering Shared Objects Without Stable
//! Storage", DISC 2017). It needs no stored state and no order among starts.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
};

use atoll_ring::NodeId;

use crate::{
    mutation::{self, Mutation},
    threads::ReadMostly,
};

/// A token that is at most this far below the known one comes from a delayed reply of the same
/// process. The tokens of different processes are random and far apart.
const DELAYED_MAX: u64 = 1 << 16;

/// This node's fence token and the latest token of each peer.
pub(crate) struct RestartFence {
    token: AtomicU64,
    peers: ReadMostly<BTreeMap<NodeId, u64>>,
    changes: AtomicU64,
}

/// The state of a [`RestartFence`] at the beginning of a round.
#[derive(Clone, Copy)]
pub(crate) struct FenceMark(u64);

impl RestartFence {
    /// Creates the fence of the process with this random start ID.
    pub(crate) fn new(start_id: u64) -> Self {
        RestartFence { token: start_id.into(), peers: ReadMostly::default(), changes: 0.into() }
    }

    /// Returns the token for a vote. Call it after reading or changing the record.
    pub(crate) fn token(&self) -> u64 {
        self.token.load(Ordering::SeqCst)
    }

    /// Returns the latest known token of a peer, or 0.
    pub(crate) fn token_of(&self, peer: NodeId) -> u64 {
        self.peers.read().get(&peer).copied().unwrap_or(0)
    }

    /// Changes the token, because a peer has announced a start.
    pub(crate) fn advance(&self) {
        self.token.fetch_add(1, Ordering::SeqCst);
        self.changes.fetch_add(1, Ordering::SeqCst);
    }

    /// Records the token in a peer's reply. Call it before counting the reply.
    pub(crate) fn observe(&self, peer: NodeId, token: u64) {
        let is_known = |latest: &u64| latest.wrapping_sub(token) <= DELAYED_MAX;
        if !self.peers.read().get(&peer).is_some_and(is_known) {
            // Count first: a round that finds the token known must also see the change.
            self.changes.fetch_add(1, Ordering::SeqCst);
            self.peers.write().insert(peer, token);
        }
    }

    /// Marks the beginning of a round. Call it before any vote is requested or cast.
    pub(crate) fn mark(&self) -> FenceMark {
        FenceMark(self.changes.load(Ordering::SeqCst))
    }

    /// Returns true if the round that began at `mark` must be repeated.
    pub(crate) fn has_changed_since(&self, mark: FenceMark) -> bool {
        self.mark().0 != mark.0 && !mutation::is_on(Mutation::SkipRestartFence)
    }
}
