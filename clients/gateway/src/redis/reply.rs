//! Replies and their RESP2 and RESP3 encodings.

use core::fmt::NumBuffer;
use std::fmt::{Display, Write as _};

use bytes::{Bytes, BytesMut};

use crate::redis::error::{CommandResult, RedisError};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RespVersion {
    Resp2 = 2,
    Resp3 = 3,
}

/// A reply, using the RESP3 types. For RESP2 it is encoded as the closest available type.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum RespReply {
    Status(&'static str),
    /// The status reply of a script. It contains no line break.
    StatusText(String),
    Error(RedisError),
    Boolean(bool),
    Integer(i64),
    Bulk(Bytes),
    /// A sorted set's score, as text.
    Double(Bytes),
    /// An integer of any size, as text without a line break.
    BigNumber(Bytes),
    /// A text with its format, such as `txt`.
    Verbatim([u8; 3], Bytes),
    Null,
    /// RESP2 has a second null, for an aborted transaction.
    NullArray,
    Array(Vec<RespReply>),
    Set(Vec<RespReply>),
    /// Alternating names and values.
    Map(Vec<RespReply>),
    /// Alternating names and values, encoded as an array of pairs in RESP3.
    Pairs(Vec<RespReply>),
}

impl RespReply {
    pub(crate) const OK: RespReply = RespReply::Status("OK");

    pub(crate) fn text(text: impl ToString) -> RespReply {
        RespReply::Bulk(text.to_string().into())
    }

    pub(crate) fn array(items: impl IntoIterator<Item: Into<RespReply>>) -> RespReply {
        RespReply::Array(items.into_iter().map(Into::into).collect())
    }

    pub(crate) fn map<'a>(fields: impl IntoIterator<Item = (&'a str, RespReply)>) -> RespReply {
        RespReply::Map(
            fields.into_iter().flat_map(|(name, value)| [RespReply::text(name), value]).collect(),
        )
    }

    /// Returns an upper bound on the encoded size. A reply can repeat one value many times, so this
    /// is checked before encoding.
    pub(crate) fn bytes(&self) -> usize {
        let payload = match self {
            RespReply::Error(error) => error.bytes(),
            RespReply::StatusText(text) => text.len(),
            RespReply::Bulk(bytes)
            | RespReply::Double(bytes)
            | RespReply::BigNumber(bytes)
            | RespReply::Verbatim(_, bytes) => bytes.len(),
            RespReply::Array(items)
            | RespReply::Set(items)
            | RespReply::Map(items)
            | RespReply::Pairs(items) => items.iter().map(RespReply::bytes).sum(),
            _ => 0,
        };
        size_of::<RespReply>() + payload
    }

    pub(crate) fn encode(&self, protocol: RespVersion, out: &mut BytesMut) {
        let is_resp3 = protocol == RespVersion::Resp3;
        let aggregate = |out: &mut BytesMut, tag, length: usize, items: &[RespReply]| {
            length_line(out, tag, length);
            items.iter().for_each(|item| item.encode(protocol, out));
        };
        match self {
            RespReply::Status(text) => line(out, '+', text),
            RespReply::StatusText(text) => line(out, '+', text),
            // errors quote arguments, which must not end the line and forge a reply
            RespReply::Error(error) => {
                line(out, '-', error.to_string().replace(char::is_control, " "))
            }
            RespReply::Integer(number) => {
                digit_line(out, b':', number.format_into(&mut NumBuffer::new()))
            }
            RespReply::Double(text) if is_resp3 => line(out, ',', text.escape_ascii()),
            RespReply::Boolean(flag) if is_resp3 => line(out, '#', if *flag { 't' } else { 'f' }),
            RespReply::Boolean(flag) => line(out, ':', u8::from(*flag)),
            RespReply::BigNumber(text) if is_resp3 => line(out, '(', String::from_utf8_lossy(text)),
            RespReply::Verbatim(format, text) if is_resp3 => {
                length_line(out, b'=', format.len() + 1 + text.len());
                for part in [&format[..], b":", text, b"\r\n"] {
                    out.extend_from_slice(part);
                }
            }
            RespReply::Bulk(bytes)
            | RespReply::Double(bytes)
            | RespReply::BigNumber(bytes)
            | RespReply::Verbatim(_, bytes) => {
                length_line(out, b'$', bytes.len());
                out.extend_from_slice(bytes);
                out.extend_from_slice(b"\r\n");
            }
            RespReply::Null | RespReply::NullArray if is_resp3 => line(out, '_', ""),
            RespReply::Null => line(out, '$', -1),
            RespReply::NullArray => line(out, '*', -1),
            RespReply::Set(items) if is_resp3 => aggregate(out, b'~', items.len(), items),
            RespReply::Map(items) if is_resp3 => aggregate(out, b'%', items.len() / 2, items),
            RespReply::Pairs(items) if is_resp3 => {
                length_line(out, b'*', items.len() / 2);
                items.chunks(2).for_each(|pair| aggregate(out, b'*', 2, pair));
            }
            RespReply::Array(items)
            | RespReply::Set(items)
            | RespReply::Map(items)
            | RespReply::Pairs(items) => {
                aggregate(out, b'*', items.len(), items);
            }
        }
    }
}

/// Writes the length that precedes a value, without the cost of `write!`.
fn length_line(out: &mut BytesMut, tag: u8, length: usize) {
    digit_line(out, tag, length.format_into(&mut NumBuffer::new()));
}

fn digit_line(out: &mut BytesMut, tag: u8, digits: &str) {
    out.extend_from_slice(&[tag]);
    out.extend_from_slice(digits.as_bytes());
    out.extend_from_slice(b"\r\n");
}

fn line(out: &mut BytesMut, tag: char, text: impl Display) {
    write!(out, "{tag}{text}\r\n").expect("writing to a BytesMut cannot fail");
}

impl From<usize> for RespReply {
    fn from(count: usize) -> RespReply {
        RespReply::Integer(i64::try_from(count).unwrap_or(i64::MAX))
    }
}

impl From<bool> for RespReply {
    fn from(flag: bool) -> RespReply {
        RespReply::Integer(flag.into())
    }
}

impl From<&Bytes> for RespReply {
    fn from(bytes: &Bytes) -> RespReply {
        RespReply::Bulk(bytes.clone())
    }
}

impl<T: Into<RespReply>> From<Option<T>> for RespReply {
    fn from(value: Option<T>) -> RespReply {
        value.map_or(RespReply::Null, Into::into)
    }
}

impl From<CommandResult> for RespReply {
    fn from(outcome: CommandResult) -> RespReply {
        outcome.unwrap_or_else(RespReply::Error)
    }
}
