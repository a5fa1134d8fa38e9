//! How far strong keys have come, as this node has heard.
//!
//! ```text
//!   meta   steps    u64   present after data loss, until the revision floor accounts for the loss
//!   meta   rounds   u64   this node has promised no ballot of this round, or of a later one
//! ```

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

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
        let rounds = *self.rounds.lock();
        Ballot::after_round(era, u32::try_from(rounds).unwrap_or(u32::MAX))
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
