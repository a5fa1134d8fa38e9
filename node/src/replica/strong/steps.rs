//! How far strong keys have come, as this node has heard.
//!
//! ```text
//!   meta   steps    u64   all steps that this node gives out are above this: it has lost memory, and with it later ones
//!   meta   rounds   u64   this node has promised no ballot of this round, or of a later one
//! ```

use std::sync::atomic::{AtomicU64, Ordering};

use atoll_antientropy::{Actor, Context, ContextToken, Event, TokenError};
use atoll_paxos::Ballot;
use atoll_ring::Epoch;
use atoll_wire::{BucketId, ErrorCode, Failure};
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

/// The greatest step of any strong key, and the greatest round.
pub(crate) struct Steps {
    heard: AtomicU64,
    rounds: Mutex<u64>,
}

impl Steps {
    /// What was noted before.
    pub(crate) fn open(disk: &Disk) -> Result<Steps, StoreError> {
        let noted = |row: &'static [u8]| {
            let row = Bytes::from_static(row);
            let value = disk.get(Space::Meta, &row)?;
            value.map_or(Ok(0), |value| meta::open_number(&row, &value))
        };
        Ok(Steps { heard: noted(rows::STEPS)?.into(), rounds: noted(rows::ROUNDS)?.into() })
    }

    pub(crate) fn heard(&self) -> u64 {
        self.heard.load(Ordering::Relaxed)
    }

    pub(crate) fn hear(&self, step: u64) {
        self.heard.fetch_max(step, Ordering::Relaxed);
    }

    /// The node has lost memory: revisions that others have seen may be known to nobody any more, if all were set back. So that none is given
    /// out twice steps go on from the clock, in microseconds: nobody takes a million a second for years. The write belongs into the commit before
    /// which nothing is answered.
    pub(crate) fn leap(&self, wall_ms: u64) -> Write {
        self.hear(wall_ms.saturating_mul(1000));
        meta::write_number(Bytes::from_static(rows::STEPS), self.heard())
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
