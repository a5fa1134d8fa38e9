//! Replies, and their bytes in RESP2 and RESP3.

use std::fmt::{Display, Write as _};

use bytes::{Bytes, BytesMut};

use crate::redis::error::{Error, Result};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

/// A reply with the types of RESP3. RESP2 gets the nearest type that it has.
#[derive(Debug, PartialEq)]
pub(crate) enum Reply {
    Status(&'static str),
    Error(Error),
    Integer(i64),
    Bulk(Bytes),
    /// A sorted set's score, as text.
    Double(Bytes),
    Null,
    /// RESP2 has a second null, for an aborted transaction.
    NullArray,
    Array(Vec<Reply>),
    Set(Vec<Reply>),
    /// Names and values in turns.
    Map(Vec<Reply>),
    /// Names and values in turns; in RESP3 an array of pairs.
    Pairs(Vec<Reply>),
}

impl Reply {
    pub(crate) const OK: Reply = Reply::Status("OK");

    pub(crate) fn text(text: impl ToString) -> Reply {
        Reply::Bulk(text.to_string().into())
    }

    pub(crate) fn array(items: impl IntoIterator<Item: Into<Reply>>) -> Reply {
        Reply::Array(items.into_iter().map(Into::into).collect())
    }

    pub(crate) fn map<'a>(fields: impl IntoIterator<Item = (&'a str, Reply)>) -> Reply {
        Reply::Map(
            fields.into_iter().flat_map(|(name, value)| [Reply::text(name), value]).collect(),
        )
    }

    /// An upper bound of its encoded size. One value may be in it many times, so this is checked before encoding.
    pub(crate) fn bytes(&self) -> usize {
        let held = match self {
            Reply::Status(_) | Reply::Integer(_) | Reply::Null | Reply::NullArray => 0,
            Reply::Error(error) => error.0.len(),
            Reply::Bulk(bytes) | Reply::Double(bytes) => bytes.len(),
            Reply::Array(items) | Reply::Set(items) | Reply::Map(items) | Reply::Pairs(items) => {
                items.iter().map(Reply::bytes).sum()
            }
        };
        size_of::<Reply>() + held
    }

    pub(crate) fn encode(&self, protocol: Protocol, out: &mut BytesMut) {
        let is_resp3 = protocol == Protocol::Resp3;
        let aggregate = |out: &mut BytesMut, tag, length: usize, items: &[Reply]| {
            line(out, tag, length);
            items.iter().for_each(|item| item.encode(protocol, out));
        };
        match self {
            Reply::Status(text) => line(out, '+', text),
            // errors quote arguments, which must not end the line and forge a reply
            Reply::Error(error) => line(out, '-', error.0.replace(char::is_control, " ")),
            Reply::Integer(number) => line(out, ':', number),
            Reply::Double(text) if is_resp3 => line(out, ',', text.escape_ascii()),
            Reply::Bulk(bytes) | Reply::Double(bytes) => {
                line(out, '$', bytes.len());
                out.extend_from_slice(bytes);
                out.extend_from_slice(b"\r\n");
            }
            Reply::Null | Reply::NullArray if is_resp3 => line(out, '_', ""),
            Reply::Null => line(out, '$', -1),
            Reply::NullArray => line(out, '*', -1),
            Reply::Set(items) if is_resp3 => aggregate(out, '~', items.len(), items),
            Reply::Map(items) if is_resp3 => aggregate(out, '%', items.len() / 2, items),
            Reply::Pairs(items) if is_resp3 => {
                line(out, '*', items.len() / 2);
                items.chunks(2).for_each(|pair| aggregate(out, '*', 2, pair));
            }
            Reply::Array(items) | Reply::Set(items) | Reply::Map(items) | Reply::Pairs(items) => {
                aggregate(out, '*', items.len(), items);
            }
        }
    }
}

fn line(out: &mut BytesMut, tag: char, text: impl Display) {
    write!(out, "{tag}{text}\r\n").expect("the buffer grows");
}

impl From<usize> for Reply {
    fn from(count: usize) -> Reply {
        Reply::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }
}

impl From<bool> for Reply {
    fn from(is_so: bool) -> Reply {
        Reply::Integer(is_so.into())
    }
}

impl From<&Bytes> for Reply {
    fn from(bytes: &Bytes) -> Reply {
        Reply::Bulk(bytes.clone())
    }
}

impl<T: Into<Reply>> From<Option<T>> for Reply {
    fn from(value: Option<T>) -> Reply {
        value.map_or(Reply::Null, Into::into)
    }
}

impl From<Result<Reply>> for Reply {
    fn from(outcome: Result<Reply>) -> Reply {
        outcome.unwrap_or_else(Reply::Error)
    }
}
