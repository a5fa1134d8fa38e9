//! Several single-key requests in one frame, each with its own result.
//!
//! ```text
//!  per request                                     per reply
//!  +----------------------+----------------+      +----------------------+----------------+
//!  | header (one part)    | operation      |      | header (one part)    | value          |
//!  | ID, request          | length, bytes  |      | reply                | length, bytes  |
//!  +----------------------+----------------+      +----------------------+----------------+
//! ```
//!
//! All keys in a frame belong to the envelope's bucket. The requests are independent: one may
//! succeed while the next fails.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Failure, GetRequest, ReadResponse, Reply, WriteRequest, WriteResponse, limits::MANY_MAX, list,
};

/// A set of independent single-key requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManyRequest {
    /// The encoded [`ManyItem`]s; see [`ManyRequest::decode_items`].
    #[serde(skip)]
    pub requests: Bytes,
}

/// One request in a [`ManyRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManyItem {
    /// The operation ID of this request, as in [`crate::Envelope::operation`].
    pub operation: u128,
    /// The request body.
    pub request: KeyRequest,
}

/// A read or write of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeyRequest {
    /// A write.
    Write(WriteRequest),
    /// A read.
    Get(GetRequest),
}

/// The replies to a [`ManyRequest`], in request order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManyReply {
    /// Tail: one [`Reply`] per request; see [`ManyReply::decode_replies`].
    #[serde(skip)]
    pub replies: Bytes,
}

/// The reply to a transaction has an item for each of its keys.
const REPLIES_MAX: usize = crate::limits::TRANSACTION_KEYS_MAX;

#[derive(Serialize, Deserialize)]
enum ReplyHeader {
    Written(WriteResponse),
    Found(ReadResponse),
    Failed(Box<Failure>),
}

impl ReplyHeader {
    /// The first byte of an encoded [`ReplyHeader::Failed`].
    const FAILED: u8 = 2;
}

impl ManyRequest {
    /// Encodes the given requests, at most [`MANY_MAX`].
    pub fn new(requests: &[ManyItem]) -> Self {
        assert!(requests.len() <= MANY_MAX, "at most {MANY_MAX} requests in one frame");
        let requests = list::encode(requests, |out, ManyItem { operation, request }| {
            out.part((operation, request)).bytes(match request {
                KeyRequest::Write(write) => &write.operation[..],
                KeyRequest::Get(_) => &[],
            })
        });
        ManyRequest { requests }
    }

    /// Decodes the requests. Returns `None` if they are malformed or too many.
    pub fn decode_items(&self) -> Option<Vec<ManyItem>> {
        list::decode(&self.requests, MANY_MAX, |item| {
            let ((operation, mut request), tail) =
                (item.part::<(u128, KeyRequest)>()?, item.bytes()?);
            match &mut request {
                KeyRequest::Write(write) => write.operation = tail,
                KeyRequest::Get(_) if tail.is_empty() => {}
                KeyRequest::Get(_) => return None,
            }
            Some(ManyItem { operation, request })
        })
    }
}

impl ManyReply {
    /// Encodes the given replies in order. Panics if one is not a write, read or failure reply.
    pub fn from_replies(replies: &[Reply]) -> Self {
        assert!(replies.len() <= REPLIES_MAX, "at most {REPLIES_MAX} replies in one frame");
        let replies = list::encode(replies, |out, reply| match reply {
            Reply::Written(response) => out.part(ReplyHeader::Written(response.clone())).bytes(&[]),
            Reply::Found(response) => {
                out.part(ReplyHeader::Found(response.clone())).bytes(&response.reading)
            }
            Reply::Failed(failure) => {
                out.part(ReplyHeader::Failed(failure.clone())).bytes(&failure.released_write)
            }
            other => panic!("{other:?} is not a reply to a write or a read"),
        });
        ManyReply { replies }
    }

    /// Returns the first byte of each reply, without decoding any. Empty if they are malformed.
    pub fn variants(&self) -> Vec<u8> {
        let variants = list::decode(&self.replies, REPLIES_MAX, |item| {
            item.part::<u8>().filter(|_| item.bytes().is_some())
        });
        variants.unwrap_or_default()
    }

    /// Returns the replies that are failures. It decodes no reply if there is none.
    pub fn failures(&self) -> Vec<Reply> {
        let has_failure = self.variants().contains(&ReplyHeader::FAILED);
        let replies = has_failure.then(|| self.decode_replies()).flatten().into_iter().flatten();
        replies.filter(|reply| matches!(reply, Reply::Failed(_))).collect()
    }

    /// Decodes the replies. Returns `None` if they are malformed or too many.
    pub fn decode_replies(&self) -> Option<Vec<Reply>> {
        list::decode(&self.replies, REPLIES_MAX, |item| {
            let (header, tail) = (item.part::<ReplyHeader>()?, item.bytes()?);
            Some(match header {
                ReplyHeader::Found(response) => {
                    Reply::Found(ReadResponse { reading: tail, ..response })
                }
                ReplyHeader::Failed(failure) => {
                    Reply::Failed(Box::new(Failure { released_write: tail, ..*failure }))
                }
                _ if !tail.is_empty() => return None,
                ReplyHeader::Written(response) => Reply::Written(response),
            })
        })
    }
}
