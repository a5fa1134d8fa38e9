//! The cursor of a change feed, and the filter to which it is bound.

use std::collections::BTreeMap;

use atoll_ring::{NodeId, Partitions};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{FeedFilter, FeedPosition, FeedRequest, FeedStamp};
use crate::{
    BucketId, ErrorCode, Failure,
    bucket::Definition,
    limits::{KEY_BYTES_MAX, ROWS_MAX},
    row_key,
};

/// The size of the checksum at the start of an encoded cursor.
const CHECKSUM_BYTES: usize = 8;

/// A consumer's progress. Any node can continue from it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FeedCursor {
    /// A time up to which the consumer has received every delete that affects its copy, in
    /// milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// True if the page that returned this cursor had caught up.
    pub caught_up: bool,
    /// The position in each member's index.
    pub positions: BTreeMap<NodeId, FeedPosition>,
    /// During the first scan of a member's index: the stamp after which the new changes begin, and
    /// a second position among these. It lets the consumer receive deletes before they expire.
    pub lookahead: BTreeMap<NodeId, (FeedStamp, FeedPosition)>,
    /// True if the next page continues at the second positions.
    pub looks_ahead: bool,
}

impl FeedCursor {
    /// Returns the position at which the next page continues in a member's index.
    pub fn position(&self, node: NodeId) -> Option<FeedPosition> {
        let ahead = self.lookahead.get(&node).filter(|_| self.looks_ahead);
        ahead.map(|(_, position)| position).or(self.positions.get(&node)).copied()
    }

    /// Moves that position. A first scan that reaches the new changes skips those that the second
    /// position has passed.
    pub fn advance(&mut self, node: NodeId, mut position: FeedPosition) {
        match self.lookahead.get_mut(&node) {
            Some((_, ahead)) if self.looks_ahead => return *ahead = position,
            Some((start, ahead)) if position.stamp >= *start => {
                position = std::cmp::max_by_key(*ahead, position, |it| it.stamp);
                self.lookahead.remove(&node);
            }
            Some(_) | None => {}
        }
        self.positions.insert(node, position);
    }

    /// Encodes the cursor for the bucket called `name`. `scope` is the result of
    /// [`PageToken::scope`](crate::PageToken::scope).
    pub fn encode(&self, name: &str, scope: BucketId, request: &FeedRequest) -> Bytes {
        let body = postcard::to_stdvec(&(scope, self)).expect("serializing to memory cannot fail");
        [&checksum(name, request, &body)[..], &body].concat().into()
    }

    /// Decodes a cursor.
    ///
    /// # Errors
    /// `BadPage` if it is damaged or was encoded with another name or filter, and `PositionLost` if
    /// only its scope differs.
    pub fn decode(
        bytes: &[u8],
        name: &str,
        scope: BucketId,
        request: &FeedRequest,
    ) -> Result<Self, Failure> {
        let parts = bytes.split_first_chunk::<CHECKSUM_BYTES>();
        let intact = parts.filter(|(sum, body)| **sum == checksum(name, request, body));
        match intact.and_then(|(_, body)| postcard::from_bytes::<(BucketId, Self)>(body).ok()) {
            Some((issued_in, cursor)) if issued_in == scope => Ok(cursor),
            Some(_) => {
                let detail = format!(
                    "the cursor belongs to an earlier bucket `{name}` or to another cluster. \
                     Discard your copy and read the feed again without a cursor"
                );
                Err(Failure::refused(ErrorCode::PositionLost, detail))
            }
            None => {
                let detail = "the cursor is damaged or belongs to another bucket, key, prefix or \
                              part; omit it to read the feed from the start";
                Err(Failure::refused(ErrorCode::BadPage, detail))
            }
        }
    }
}

fn checksum(name: &str, request: &FeedRequest, body: &[u8]) -> [u8; CHECKSUM_BYTES] {
    let part = request.part.unwrap_or((1, 1));
    let input = postcard::to_stdvec(&(name, &request.key, &request.prefix, part, body));
    let hash = blake3::hash(&input.expect("serializing to memory cannot fail"));
    *hash.as_bytes().first_chunk().expect("a hash has 32 bytes")
}

impl FeedRequest {
    /// Validates the request and returns the records that it selects.
    ///
    /// # Errors
    /// `WrongKind` if the bucket lacks a feed or sort keys, `KeyLength`, or `BadRange` for an
    /// invalid limit or part.
    pub fn filter(
        &self,
        bucket: &Definition,
        partitions: Partitions,
    ) -> Result<FeedFilter, Failure> {
        let bad_range = |detail: String| Err(Failure::refused(ErrorCode::BadRange, detail));
        if !bucket.layout.feed {
            let detail = format!(
                "bucket `{}` has no change feed; create a bucket with --feed to follow its changes",
                bucket.name
            );
            return Err(Failure::refused(ErrorCode::WrongKind, detail));
        }
        if !(1..=ROWS_MAX).contains(&usize::from(self.limit)) {
            return bad_range(format!("invalid limit: a page has 1 to {ROWS_MAX} changes"));
        }
        if self.prefix.len() > KEY_BYTES_MAX {
            let bytes = self.prefix.len();
            let detail = format!(
                "a prefix may have at most {KEY_BYTES_MAX} bytes, but this one has {bytes}"
            );
            return Err(Failure::refused(ErrorCode::KeyLength, detail));
        }
        let is_sorted = bucket.layout.sorted;
        if let Some(key) = &self.key {
            if self.part.is_some() {
                return bad_range("a key cannot be divided into parts; omit one of them".into());
            }
            if !self.prefix.is_empty() {
                bucket.require_sorted()?;
            }
            let prefix = if is_sorted { row_key::encode(key, &self.prefix) } else { key.clone() };
            row_key::check(&prefix, bucket)?;
            let only = partitions.for_token(bucket.id().token(&prefix)).0;
            return Ok(FeedFilter { partitions: (only, only), prefix, is_exact: !is_sorted });
        }
        let (number, count) = self.part.unwrap_or((1, 1));
        if u32::from(count) > partitions.count() || !(1..=count).contains(&number) {
            return bad_range(format!(
                "invalid part {number}/{count}: use 1/N to N/N, where N is at most {}",
                partitions.count()
            ));
        }
        let end_of = |part: u16| partitions.count() * u32::from(part) / u32::from(count);
        let [first, last] = [end_of(number - 1), end_of(number) - 1]
            .map(|partition| u16::try_from(partition).expect("a partition number fits in u16"));
        let prefix = if is_sorted { row_key::escape(&self.prefix) } else { self.prefix.clone() };
        Ok(FeedFilter { partitions: (first, last), prefix, is_exact: false })
    }
}
