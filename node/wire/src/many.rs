//! Several single-key requests in one frame, each with its own result.
//!
//! ```text
//!  per request                                     per reply
//!  +----------------------+----------------+      +----------------------+----------------+
//!  | header (one part)    | operation      |      | header (one part)    | value          |
//!  | ID, length, request  | raw bytes      |      | length, reply        | raw bytes      |
//!  +----------------------+----------------+      +----------------------+----------------+
//! ```
//!
//! All keys in a frame belong to the envelope's bucket. The requests are independent: one may
//! succeed while the next fails.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{
    Failure, GetRequest, ReadResponse, Reply, WriteRequest, WriteResponse, limits::MANY_MAX, parts,
    tails::take_bytes,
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManyReply {
    /// Tail: one [`Reply`] per request; see [`ManyReply::decode_replies`].
    #[serde(skip)]
    pub replies: Bytes,
}

#[derive(Serialize, Deserialize)]
enum ReplyHeader {
    Written(WriteResponse),
    Found(ReadResponse),
    Failed(Box<Failure>),
}

impl ManyRequest {
    /// Encodes the given requests, at most [`MANY_MAX`].
    pub fn new(requests: &[ManyItem]) -> Self {
        assert!(requests.len() <= MANY_MAX, "at most {MANY_MAX} requests in one frame");
        let mut out = Vec::new();
        for ManyItem { operation, request } in requests {
            let tail = match request {
                KeyRequest::Write(write) => &write.operation[..],
                KeyRequest::Get(_) => &[],
            };
            out = parts::write(&(operation, length(tail), request), out)
                .expect("serializing to memory cannot fail");
            out.extend_from_slice(tail);
        }
        ManyRequest { requests: out.into() }
    }

    /// Decodes the requests. Returns `None` if they are malformed or too many.
    pub fn decode_items(&self) -> Option<Vec<ManyItem>> {
        let mut remaining = self.requests.clone();
        let mut requests = Vec::new();
        while !remaining.is_empty() {
            if requests.len() == MANY_MAX {
                return None;
            }
            let (operation, bytes, mut request): (u128, u32, KeyRequest) =
                parts::take(&mut remaining)?;
            let tail = take_bytes(&mut remaining, bytes)?;
            match &mut request {
                KeyRequest::Write(write) => write.operation = tail,
                KeyRequest::Get(_) if tail.is_empty() => {}
                KeyRequest::Get(_) => return None,
            }
            requests.push(ManyItem { operation, request });
        }
        Some(requests)
    }
}

impl ManyReply {
    /// Creates an empty reply.
    pub fn new() -> Self {
        ManyReply { replies: Bytes::new() }
    }

    /// Encodes the given replies in order. Panics if one is not a write, read or failure reply.
    pub fn from_replies(replies: &[Reply]) -> Self {
        assert!(replies.len() <= MANY_MAX, "at most {MANY_MAX} replies in one frame");
        let mut out = Vec::new();
        for reply in replies {
            let (head, tail) = match reply {
                Reply::Written(response) => (ReplyHeader::Written(response.clone()), Bytes::new()),
                Reply::Found(response) => {
                    (ReplyHeader::Found(response.clone()), response.reading.clone())
                }
                Reply::Failed(failure) => {
                    (ReplyHeader::Failed(failure.clone()), failure.released_write.clone())
                }
                other => panic!("{other:?} is not a reply to a write or a read"),
            };
            out = parts::write(&(length(&tail), head), out)
                .expect("serializing to memory cannot fail");
            out.extend_from_slice(&tail);
        }
        ManyReply { replies: out.into() }
    }

    /// Decodes the replies. Returns `None` if they are malformed or too many.
    pub fn decode_replies(&self) -> Option<Vec<Reply>> {
        let mut remaining = self.replies.clone();
        let mut replies = Vec::new();
        while !remaining.is_empty() {
            if replies.len() == MANY_MAX {
                return None;
            }
            let (bytes, head): (u32, ReplyHeader) = parts::take(&mut remaining)?;
            let tail = take_bytes(&mut remaining, bytes)?;
            replies.push(match head {
                ReplyHeader::Found(response) => {
                    Reply::Found(ReadResponse { reading: tail, ..response })
                }
                ReplyHeader::Failed(failure) => {
                    Reply::Failed(Box::new(Failure { released_write: tail, ..*failure }))
                }
                _ if !tail.is_empty() => return None,
                ReplyHeader::Written(response) => Reply::Written(response),
            });
        }
        Some(replies)
    }
}

impl Default for ManyReply {
    fn default() -> Self {
        Self::new()
    }
}

fn length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).expect("a frame is below 4 GiB")
}
