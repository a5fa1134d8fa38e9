//! Listing the keys of a bucket, a page at a time.

use atoll_ring::Token;
use atoll_wire::{ErrorCode, List, PageToken, Reply, Request, limits::LIST_KEYS_MAX};
use bytes::Bytes;

use crate::{Client, Options, RequestError, request::nonsense};

/// A page of keys. It took a scan of some partitions; a whole listing scans all of them.
#[derive(Clone, Debug)]
pub struct KeysPage {
    /// Keys that have a value, in the order of the ring.
    pub keys: Vec<Bytes>,
    /// Where the next page begins; none = this was the last. Good as long as the bucket.
    pub next: Option<Bytes>,
    /// Rows that nodes have looked at for it.
    pub scanned: u32,
    /// Partitions that are done.
    pub partitions_done: u32,
    /// Partitions there are.
    pub partitions: u32,
}

/// A cursor is a token of the ring without its lowest bits, so that a double holds it exactly.
const CURSOR_SHIFT: u32 = 12;

/// The fewest keys asked for from a cursor. A page must get past all keys that share its cursor.
const CURSOR_KEYS_MIN: usize = 16;

impl Client {
    /// Like [`Client::keys`], for callers that can keep only a number between pages. Returns about `limit` keys and the next
    /// cursor, which is below 2^52. A listing begins and ends with 0, and has no key twice.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn keys_from(
        &self,
        cursor: u64,
        limit: usize,
        options: &Options,
    ) -> Result<(Vec<Bytes>, u64), RequestError> {
        let bucket = self.bucket(options).await?.id;
        let scope = PageToken::scope(self.view().cluster(), bucket);
        let token = Token(cursor.checked_mul(1 << CURSOR_SHIFT).ok_or_else(|| {
            let detail = format!("no listing returns the cursor {cursor}; start again at 0");
            RequestError::refused(ErrorCode::BadPage, detail)
        })?);
        let from = PageToken::at(self.view().partition(token).0, token.0).encode(scope, b"");
        let mut page = self.keys(b"", Some(&from), limit.max(CURSOR_KEYS_MIN), options).await?;
        let Some(next) = page.next else { return Ok((page.keys, 0)) };
        let next = PageToken::decode(&next, scope, b"").map_err(|error| {
            RequestError::Nonsense { node: "the coordinator".into(), reason: error.to_string() }
        })?;
        let next = next.token(page.partitions) >> CURSOR_SHIFT;
        page.keys.retain(|key| Token::of(&bucket.0, key).0 >> CURSOR_SHIFT < next);
        Ok((page.keys, next))
    }

    /// The next page of the keys that begin with `prefix`, at most [`LIST_KEYS_MAX`] of them; maybe none, because the work for
    /// one page is bounded. `page` is where the page before ended.
    ///
    /// # Errors
    /// See [`RequestError`]. A page of another bucket or prefix is refused.
    pub async fn keys(
        &self,
        prefix: &[u8],
        page: Option<&Bytes>,
        limit: usize,
        options: &Options,
    ) -> Result<KeysPage, RequestError> {
        let list = Request::List(List {
            prefix: Bytes::copy_from_slice(prefix),
            page: page.cloned().unwrap_or_default(),
            limit: u16::try_from(limit.clamp(1, LIST_KEYS_MAX)).expect("it fits"),
            quorum: options.quorum,
        });
        let bucket = self.bucket(options).await?;
        // any node may answer: the partitions are spread over all of them
        let (node, reply) = self.send_about(&bucket, &Bytes::new(), &list, options).await?;
        let Reply::Listed(listed) = reply else { return Err(nonsense(node, "no keys")) };
        Ok(KeysPage {
            keys: listed.read().ok_or_else(|| nonsense(node, "these are no keys"))?,
            next: (!listed.page.is_empty()).then_some(listed.page),
            scanned: listed.scanned,
            partitions_done: listed.partitions.0,
            partitions: listed.partitions.1,
        })
    }
}
