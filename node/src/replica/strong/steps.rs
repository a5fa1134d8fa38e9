//! How far strong keys have come, as this node has heard.
//!
//! ```text
//!   meta   steps    u64   present after data loss, until the revision floor accounts for the loss
//!   meta   rounds   u64   this node has promised no ballot of this round, or of a later one
//!   meta   round-floor   u64   this node refuses all ballots up to this round, for every key
//! ```

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use atoll_antientropy::{Actor, Context, ContextToken, Event, TokenError};
use atoll_paxos::Ballot;
use atoll_ring::Epoch;
use atoll_wire::{Ack, BucketId, ErrorCode, Failure};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::{
    cluster::Cluster,
    storage::{Space, StoreError, Write, commit::Disk, meta, rows},
};

/// How many rounds are noted in one go.
const ROUNDS: u64 = 256;

/// In the place of a bucket in tokens with steps. No bucket has this id.
const OF_STEPS: BucketId = BucketId([0; 16]);

/// The value of the row `steps` after data loss for which the revision floor was not raised yet.
const PENDING_LOSS: u64 = 1;

/// The value of the row `steps` that a whole-cluster restore writes, having raised the floor itself.
pub(crate) const RESTORED: u64 = 2;

/// The greatest step of any strong key, and the greatest round.
pub(crate) struct Steps {
    heard: AtomicU64,
    rounds: Mutex<u64>,
    /// The value of the row `steps`, or 0.
    loss: AtomicU64,
    /// Whether the floor was raised for an accepted loss or a restore since this node last lost data.
    is_covered: AtomicBool,
    /// Stands in for the promises that a rollback may have erased.
    floor: AtomicU32,
    /// The highest floor that a peer has reported.
    peer_floor: AtomicU32,
}

impl Steps {
    /// What was noted before.
    pub(crate) fn open(disk: &Disk) -> Result<Steps, StoreError> {
        let noted = |row: &'static [u8]| {
            let row = Bytes::from_static(row);
            let value = disk.get(Space::Meta, &row)?;
            value.map_or(Ok(0), |value| meta::open_number(&row, &value))
        };
        Ok(Steps {
            heard: 0.into(),
            rounds: noted(rows::ROUNDS)?.into(),
            loss: noted(rows::STEPS)?.into(),
            is_covered: false.into(),
            floor: u32::try_from(noted(rows::ROUND_FLOOR)?).unwrap_or(u32::MAX).into(),
            peer_floor: 0.into(),
        })
    }

    pub(crate) fn heard(&self) -> u64 {
        self.heard.load(Ordering::Relaxed)
    }

    pub(crate) fn hear(&self, step: u64) {
        self.heard.fetch_max(step, Ordering::Relaxed);
    }

    /// Records that the node has lost data, for [`super::revision_floor`]. The caller must commit
    /// the returned write before the node answers anything else.
    pub(crate) fn note_loss(&self) -> Write {
        let is_restored = self.loss.load(Ordering::Relaxed) == RESTORED;
        let loss = if is_restored { 0 } else { PENDING_LOSS };
        self.is_covered.store(is_restored, Ordering::Relaxed);
        self.loss.store(loss, Ordering::Relaxed);
        meta::write_number(Bytes::from_static(rows::STEPS), loss)
    }

    /// Returns true if the node has lost data and not yet checked whether to raise the floor.
    pub(crate) fn has_pending_loss(&self) -> bool {
        self.loss.load(Ordering::Relaxed) == PENDING_LOSS
    }

    /// Records that the floor accounts for the loss. The raised floor must be queued already.
    pub(crate) fn clear_pending_loss(&self, disk: &Disk) {
        self.loss.store(0, Ordering::Relaxed);
        let write = meta::write_number(Bytes::from_static(rows::STEPS), 0);
        drop(disk.write(vec![write], Ack::Written));
    }

    /// Records that the floor covers all that the node has lost. Returns true if it did before.
    pub(crate) fn mark_covered(&self) -> bool {
        self.is_covered.swap(true, Ordering::Relaxed)
    }

    /// A ballot is about to be promised, in the next commit or later.
    pub(crate) fn note_round(&self, disk: &Disk, ballot: Ballot) {
        let round = u64::from(ballot.round);
        // held until the note is queued: no promise of another partition may overtake it
        let mut noted = self.rounds.lock();
        if *noted <= round {
            *noted = round + ROUNDS;
            disk.along(meta::write_number(Bytes::from_static(rows::ROUNDS), *noted));
        }
    }

    /// At least what this node has promised of a key whose record is damaged.
    pub(crate) fn whatever_was_promised(&self, era: Epoch) -> Ballot {
        Ballot::after_round(era, self.highest_round())
    }

    /// Returns a round above which this node has promised no ballot, for any key.
    pub(crate) fn highest_round(&self) -> u32 {
        u32::try_from(*self.rounds.lock()).unwrap_or(u32::MAX).max(self.floor())
    }

    /// Returns the round up to which this node refuses all ballots; 0 if there is none.
    pub(crate) fn floor(&self) -> u32 {
        self.floor.load(Ordering::Relaxed)
    }

    /// Promises a peer's highest round for all keys. Any prepare that counted a promise which this
    /// node has forgotten also reached one of the peers that it synchronizes with.
    pub(crate) fn raise_floor(&self, disk: &Disk, round: u32) {
        if self.floor.fetch_max(round, Ordering::Relaxed) < round {
            disk.along(meta::write_number(Bytes::from_static(rows::ROUND_FLOOR), round.into()));
        }
    }

    /// Records a peer's floor, so that this node proposes no ballot that the peer would refuse.
    pub(crate) fn hear_floor(&self, round: u32) {
        self.peer_floor.fetch_max(round, Ordering::Relaxed);
    }

    /// Returns the promise that holds for every key of this node.
    pub(crate) fn promised_for_all(&self, era: Epoch) -> Ballot {
        ballot_after(era, self.floor())
    }

    /// Returns the highest promise that a peer is known to hold for every key.
    pub(crate) fn promised_by_peers(&self, era: Epoch) -> Ballot {
        ballot_after(era, self.peer_floor.load(Ordering::Relaxed))
    }

    /// What a client has heard, for its hands: sealed, or anybody could use up all steps there are.
    pub(crate) fn seal(&self, cluster: &Cluster) -> Bytes {
        let event = Event::alone(Actor::new(0, 0), self.heard().max(1));
        let cluster_id = cluster.view().cluster().0;
        ContextToken::seal(&cluster.secret, &cluster_id, &OF_STEPS.0, b"", &event.context())
            .as_bytes()
            .clone()
    }

    /// The step in a client's token; 0 if it has none.
    pub(crate) fn of_token(cluster: &Cluster, token: Bytes) -> Result<u64, Failure> {
        if token.is_empty() {
            return Ok(0);
        }
        let cluster_id = cluster.view().cluster().0;
        let opened = ContextToken::from(token).open(&cluster.secret, &cluster_id, &OF_STEPS.0, b"");
        let context: Context = opened.map_err(|error| {
            let code = match error {
                TokenError::OtherCluster => ErrorCode::ContextOtherCluster,
                TokenError::OtherKey => ErrorCode::ContextOtherKey,
                TokenError::Malformed | TokenError::Forged | TokenError::TooLong => {
                    ErrorCode::ContextMalformed
                }
            };
            let detail = format!(
                "{error}; a strong key needs none, a condition is given as `--if-revision`"
            );
            Failure::refused(code, detail)
        })?;
        Ok(context.iter().map(|known| known.hi).max().unwrap_or(0))
    }
}

fn ballot_after(era: Epoch, floor: u32) -> Ballot {
    if floor == 0 { Ballot::NONE } else { Ballot::after_round(era, floor) }
}
