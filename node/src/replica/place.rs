//! The location of a key in the ring, according to one view.

use std::sync::Arc;

use atoll_antientropy::{Context, ContextToken, Dot, INTERVALS_MAX, Kind, TokenError};
use atoll_ring::{Epoch, NodeId, Owners, Partition, Token, View};
use atoll_wire::{
    BucketId, Envelope, ErrorCode, Failure,
    bucket::{Definition, Entry},
    limits::KEY_BYTES_MAX,
};
use bytes::Bytes;

use crate::{
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::LocalReplica,
    request::{Due, trace::Traced},
    storage::rows,
    threads::Scope,
};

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
    pub(crate) entry: Arc<Entry>,
}

impl Place {
    /// Where this key lives, or why it can live nowhere.
    pub(crate) fn of(
        replica: &LocalReplica,
        bucket: BucketId,
        key: Bytes,
    ) -> Result<Self, Failure> {
        if key.is_empty() || key.len() > KEY_BYTES_MAX {
            let detail = format!("a key has 1 to {KEY_BYTES_MAX} bytes, this one {}", key.len());
            return Err(Failure::refused(ErrorCode::KeyLength, detail));
        }
        let view = replica.cluster.view();
        let entry = replica.buckets.living(bucket)?;
        let kind = entry.definition.kind;
        let token = Token::of(&bucket.0, &key);
        let partition = view.partition(token);
        let row = rows::data(partition, token, bucket, &key);
        Ok(Place { view, partition, bucket, kind, key, row, entry })
    }

    /// Where the keys of a bucket in this partition live.
    pub(crate) fn of_partition(
        replica: &LocalReplica,
        bucket: BucketId,
        partition: Partition,
    ) -> Result<Self, Failure> {
        let place = Place::of(replica, bucket, Bytes::from_static(b"any"))?;
        Ok(Place { partition, key: Bytes::new(), row: Bytes::new(), ..place })
    }

    /// The same key as the node's present view sees it.
    pub(crate) fn anew(&self, cluster: &Cluster) -> Self {
        Place { view: cluster.view(), ..self.clone() }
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
    pub(crate) fn is_stale(&self, cluster: &Cluster) -> bool {
        self.epoch() < cluster.view().last_changed(self.partition)
    }

    /// The envelope of a message that belongs to this plan.
    pub(crate) fn envelope(&self, cluster: &Cluster, due: Due) -> Envelope {
        let envelope = cluster.envelope_for(due.deadline, due.operation, self.bucket);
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

    /// Returns true if every write that a read with this quorum must see was acknowledged by a
    /// majority of the bucket's owners.
    pub(crate) fn meets_only_majorities(&self, quorum: &atoll_ring::Quorum) -> bool {
        quorum.n() == self.bucket_n() && quorum.of_read().owners <= quorum.n().div_ceil(2)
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
    pub(crate) fn open(&self, cluster: &Cluster, token: Bytes) -> Result<Context, Failure> {
        if token.is_empty() {
            return Ok(Context::new());
        }
        let cluster_id = self.view.cluster().0;
        ContextToken::from(token)
            .open(&cluster.secret, &cluster_id, &self.bucket.0, &self.key)
            .map_err(|error| {
                let code = match error {
                    TokenError::OtherCluster => ErrorCode::ContextOtherCluster,
                    TokenError::OtherKey => ErrorCode::ContextOtherKey,
                    TokenError::Malformed | TokenError::Forged | TokenError::TooLong => {
                        ErrorCode::ContextMalformed
                    }
                };
                Failure::refused(code, format!("{error}; read the key again to get one"))
            })
    }

    /// The token of a context; empty if there is nothing in it.
    ///
    /// Each crash of an owner may leave an interval, and a client can hand back so many. Of a register's longer context it gets
    /// what replaces the values that are there, `alive`. For other kinds it gets none: what is taken away without one is looked
    /// up first.
    pub(crate) fn seal(&self, cluster: &Cluster, context: &Context, alive: &[Dot]) -> Bytes {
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
        let cluster_id = self.view.cluster().0;
        ContextToken::seal(&cluster.secret, &cluster_id, &self.bucket.0, &self.key, context)
            .as_bytes()
            .clone()
    }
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
