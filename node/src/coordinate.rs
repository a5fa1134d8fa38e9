//! The request coordinator: what a node does for a client. One file per operation, the same parts in the same order.
//!
//! [`write`] is the story of a put and of a delete, its second half in [`replicate`]; [`get`] is that of a read. Both begin with
//! a [`Place`]: where the key lives, as one view sees it. [`response_tracker`] counts the votes on a write, [`forward`] gives one to
//! another node, [`fallbacks`] says who takes the seat of an owner that is out of reach, and [`local_write`] is the local step of a
//! write.

use std::{sync::Arc, time::Duration};

use atoll_antientropy::{Context, ContextToken, Dot, INTERVALS_MAX, Kind, TokenError};
use atoll_ring::{Epoch, NodeId, Owners, Partition, Quorum, QuorumRequest, Token, View};
use atoll_wire::{
    BucketId, Effect, Envelope, ErrorCode, Failure,
    bucket::{Definition, Entry},
    limits::KEY_BYTES_MAX,
};
use bytes::Bytes;
use tokio::time::Instant;

use crate::{
    coordinate::trace::Traced,
    node::{Due, Local},
    storage::rows,
    testing::mutation::{self, Mutation},
    threads::Scope,
};

pub(crate) mod batch;
pub(crate) mod explain;
pub(crate) mod fair_share;
pub(crate) mod fallbacks;
mod forward;
pub(crate) mod get;
pub(crate) mod hedge;
pub(crate) mod list;
pub(crate) mod load_shedding;
mod local_write;
pub(crate) mod many;
pub(crate) mod peer_latency;
mod read_before_write;
mod replicate;
pub(crate) mod request_stats;
mod response_tracker;
pub(crate) mod session_quota;
mod step;
pub(crate) mod trace;
pub(crate) mod write;

/// Where a key lives.
#[derive(Clone)]
pub(crate) struct Place {
    pub(crate) view: Arc<View>,
    pub(crate) partition: Partition,
    pub(crate) bucket: BucketId,
    /// What the bucket's values are.
    pub(crate) kind: Kind,
    pub(crate) key: Bytes,
    pub(crate) row: Bytes,
    entry: Arc<Entry>,
}

impl Place {
    /// Where this key lives, or why it can live nowhere.
    pub(crate) fn of(node: &Local, bucket: BucketId, key: Bytes) -> Result<Self, Failure> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            let detail = format!("a key has 1 to {KEY_BYTES_MAX} bytes, this one {}", key.len());
            return Err(Failure::refused(ErrorCode::KeyLength, detail));
        }
        let view = node.view();
        let entry = node.buckets().living(bucket)?;
        let kind = entry.definition.kind;
        let token = Token::of(&bucket.0, &key);
        let partition = view.partition(token);
        let row = rows::data(partition, token, bucket, &key);
        Ok(Place { view, partition, bucket, kind, key, row, entry })
    }

    /// Where the keys of a bucket in this partition live.
    pub(crate) fn of_partition(
        node: &Local,
        bucket: BucketId,
        partition: Partition,
    ) -> Result<Self, Failure> {
        let place = Place::of(node, bucket, Bytes::from_static(b"any"))?;
        Ok(Place { partition, key: Bytes::new(), row: Bytes::new(), ..place })
    }

    /// The same key as the node's present view sees it.
    pub(crate) fn anew(&self, node: &Local) -> Self {
        Place { view: node.view(), ..self.clone() }
    }

    /// The scope in which the key is worked on.
    pub(crate) fn scope(&self) -> Scope {
        Scope::Partition(self.partition)
    }

    /// With which view this was planned.
    pub(crate) fn epoch(&self) -> Epoch {
        self.view.epoch()
    }

    /// Whether the partition has changed since, as far as this node knows by now.
    pub(crate) fn is_stale(&self, node: &Local) -> bool {
        self.epoch() < node.view().last_changed(self.partition)
    }

    /// The envelope of a message that belongs to this plan.
    pub(crate) fn envelope(&self, node: &Local, due: Due) -> Envelope {
        let envelope = node.envelope_for(due.deadline, due.operation, self.bucket);
        Envelope { epoch: self.epoch(), trace: matches!(due.traced, Traced::As(_)), ..envelope }
    }

    /// Where the key lies on the ring.
    pub(crate) fn token(&self) -> Token {
        Token::of(&self.bucket.0, &self.key)
    }

    /// Copies the bucket keeps.
    pub(crate) fn bucket_n(&self) -> u8 {
        self.definition().n
    }

    /// What the bucket is: its kind, and the properties it had when the request began.
    pub(crate) fn definition(&self) -> &Definition {
        &self.entry.definition
    }

    /// The first `n` owners.
    pub(crate) fn owners(&self, n: u8) -> Owners<'_> {
        self.view.owners(self.partition).first(n)
    }

    /// Those of them that a read asks: all.
    pub(crate) fn owners_to_read(&self, n: u8) -> Owners<'_> {
        match self.owners(n) {
            Owners::Joint { old, .. } if mutation::is_on(Mutation::ReadOldOnly) => Owners::One(old),
            owners => owners,
        }
    }

    /// The owner that stands first, wherever the partition may be moving to: the first of the old ones.
    pub(crate) fn first_owner(&self) -> NodeId {
        self.owners(1).all()[0]
    }

    /// The context in a token, if it is this key's.
    pub(crate) fn open(&self, node: &Local, token: Bytes) -> Result<Context, Failure> {
        if token.is_empty() {
            return Ok(Context::new());
        }
        let cluster = self.view.cluster().0;
        ContextToken::from(token).open(node.secret(), &cluster, &self.bucket.0, &self.key).map_err(
            |error| {
                let code = match error {
                    TokenError::OtherCluster => ErrorCode::ContextOtherCluster,
                    TokenError::OtherKey => ErrorCode::ContextOtherKey,
                    TokenError::Malformed | TokenError::Forged | TokenError::TooLong => {
                        ErrorCode::ContextMalformed
                    }
                };
                Failure::refused(code, format!("{error}; read the key again to get one"))
            },
        )
    }

    /// The token of a context; empty if there is nothing in it.
    ///
    /// Each crash of an owner may leave an interval, and a client can hand back so many. Of a register's longer context it gets
    /// what replaces the values that are there, `alive`. For other kinds it gets none: what is taken away without one is looked
    /// up first.
    pub(crate) fn seal(&self, node: &Local, context: &Context, alive: &[Dot]) -> Bytes {
        let abridged;
        let context = match context.intervals() > INTERVALS_MAX {
            false => context,
            true if self.kind == Kind::Register => {
                abridged = context.abridged(INTERVALS_MAX, alive);
                &abridged
            }
            true => return Bytes::new(),
        };
        if context.is_empty() {
            return Bytes::new();
        }
        let cluster = self.view.cluster().0;
        ContextToken::seal(node.secret(), &cluster, &self.bucket.0, &self.key, context)
            .as_bytes()
            .clone()
    }
}

/// What a request needs, what it leaves out being as the bucket has it.
pub(crate) fn quorum(request: &QuorumRequest, place: &Place) -> Result<Quorum, Failure> {
    let Definition { n, properties, .. } = place.definition();
    Quorum::new(&properties.fill(request, *n), *n)
        .map_err(|error| Failure::refused(ErrorCode::BadQuorum, error.to_string()))
}

pub(crate) fn check_value(value: &Bytes, place: &Place) -> Result<(), Failure> {
    let bytes_max = place.definition().properties.value_bytes_max();
    if value.len() > bytes_max {
        let (name, bytes) = (&place.definition().name, value.len());
        let detail = format!(
            "a value in the bucket `{name}` has at most {bytes_max} bytes, this one {bytes}"
        );
        return Err(Failure::refused(ErrorCode::ValueTooLarge, detail));
    }
    Ok(())
}

/// The partition has changed again and again, and the request has been planned as often as it may.
pub(crate) fn planned_in_vain(effect: Effect) -> Failure {
    let detail = format!(
        "the key's partition has changed its owners under the request, which is planned at most {PLANS_MAX} times; try \
         again (`atoll ring moves` shows what moves)"
    );
    let retry_after_ms = 100;
    Failure { effect, retry_after_ms, ..Failure::refused(ErrorCode::StaleView, detail) }
}

/// Why too few have answered, if others know what we do not.
pub(crate) const LEFT_BEHIND: &str = "because others know a newer view of the ring, which has not come here; try again, or through another node";

/// How often a request is planned, the first time included. A move changes its partition twice, so this is enough for one
/// that begins and ends under a request, and the beginning of the next.
pub(crate) const PLANS_MAX: usize = 4;

/// Microseconds since the start of a request, as they stand in a receipt.
pub(crate) fn micros(started: Instant, now: Instant) -> u32 {
    u32::try_from(now.saturating_duration_since(started).as_micros()).unwrap_or(u32::MAX)
}

/// Share of a request's time after which an owner that has not answered is treated as out of reach: a quarter. A fallback
/// then still has most of the time.
pub(crate) const SILENCE_SHARE: u32 = 4;

/// How long the error of a request that is lost waits for answers that are on their way.
const LOST_PATIENCE: Duration = Duration::from_millis(100);

/// The longest a single hop may wait: an idle connection is given up a second later.
pub(crate) const HOP_LIMIT: Duration = Duration::from_secs(4);
