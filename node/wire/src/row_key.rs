//! The record keys of a sorted bucket, which combine a key and a sort key.
//!
//! ```text
//! row     escaped key | 00 01 | sort key
//! batch   escaped key | 00 02               addresses several rows; never stored
//! ```
//!
//! Escaping replaces each 00 by 00 FF, as in FoundationDB's tuple layer. Record keys therefore sort
//! by key and then by sort key, and the keys with a common prefix form one range.

use bytes::Bytes;

use crate::{
    ErrorCode, Failure, RESERVED_KEY_PREFIX,
    bucket::{Definition, Kind},
    limits::{KEY_BYTES_MAX, SORT_KEY_BYTES_MAX},
};

/// The bytes between the key and the sort key of a row.
pub const ROW: [u8; 2] = [0, 1];
const BATCH: [u8; 2] = [0, 2];
const ESCAPED_ZERO: u8 = 0xff;

/// The sort key of the row that holds the first retained offset of a log.
pub const LOG_TRIM_POINT: &str = "atoll/log/first";

/// The sort key of the row that holds the first retained generation of a Redis collection.
pub const COLLECTION_TRIM_POINT: &str = "atoll/generation";

/// The size up to which the change of a trim point counts as a removal.
pub const TRIM_POINT_BYTES_MAX: usize = 128;

/// Returns true if the name ends in the sort key of a *trim point*. Such a row hides other rows of
/// its key before they are deleted, so a node whose disk is full must accept it.
pub fn is_trim_point(name: &[u8]) -> bool {
    [LOG_TRIM_POINT, COLLECTION_TRIM_POINT].iter().any(|sort_key| {
        name.strip_suffix(sort_key.as_bytes()).is_some_and(|key| key.ends_with(&ROW))
    })
}

/// Returns the record key of a row. With an empty sort key, it is a prefix of all rows of the key.
pub fn encode(key: &[u8], sort_key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(key.len() + ROW.len() + sort_key.len());
    escape_into(key, &mut out);
    out.extend_from_slice(&ROW);
    out.extend_from_slice(sort_key);
    out.into()
}

/// Returns the key and the sort key of a row, or `None` if this is not the record key of a row.
pub fn decode(record_key: &Bytes) -> Option<(Bytes, Bytes)> {
    let escaped = escaped_key(record_key);
    let sort_key = record_key[escaped.len()..].strip_prefix(&ROW)?;
    let key = match escaped.contains(&0) {
        false => record_key.slice_ref(escaped),
        true => {
            let is_literal = |index: &usize| *index == 0 || escaped[index - 1] != 0;
            (0..escaped.len()).filter(is_literal).map(|index| escaped[index]).collect()
        }
    };
    Some((key, record_key.slice_ref(sort_key)))
}

/// Returns the prefix of the record keys of all keys that begin with `key`.
pub fn escape(key: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(key.len());
    escape_into(key, &mut out);
    out.into()
}

fn escape_into(key: &[u8], out: &mut Vec<u8>) {
    for byte in key {
        out.push(*byte);
        out.extend((*byte == 0).then_some(ESCAPED_ZERO));
    }
}

/// Returns the part of a record key that decides its placement.
pub fn escaped_key(record_key: &[u8]) -> &[u8] {
    let end = record_key.windows(2).position(|pair| pair[0] == 0 && pair[1] != ESCAPED_ZERO);
    &record_key[..end.unwrap_or(record_key.len())]
}

/// Returns the address of a [batch](crate::row_batch) for the key of a row. It sorts after all rows
/// of this key and before those of the next.
pub fn batch_of(record_key: &[u8]) -> Bytes {
    [escaped_key(record_key), &BATCH].concat().into()
}

/// Returns true if a key of a sorted bucket is the address of a batch.
pub fn is_batch(record_key: &[u8]) -> bool {
    record_key[escaped_key(record_key).len()..] == BATCH
}

/// Returns the record key of a row that has the same key as another row or a batch.
pub fn with_sort_key(record_key: &[u8], sort_key: &[u8]) -> Bytes {
    [escaped_key(record_key), &ROW, sort_key].concat().into()
}

/// Checks that a record key has the form and the length that its bucket requires.
///
/// # Errors
/// `KeyLength`, or `WrongKind` if the bucket is sorted and there is no sort key.
pub fn check(record_key: &[u8], bucket: &Definition) -> Result<(), Failure> {
    let is_reserved = bucket.kind == Kind::Strong && record_key.starts_with(RESERVED_KEY_PREFIX);
    if !bucket.layout.sorted || is_reserved {
        return check_key_length(record_key.len());
    }
    let escaped = escaped_key(record_key);
    let Some(sort_key) = record_key[escaped.len()..].strip_prefix(&ROW) else {
        let detail = format!(
            "bucket `{}` is sorted, so the request needs a sort key, which may be empty (--sort \
             in the CLI, `sort` in HTTP and Python)",
            bucket.name
        );
        return Err(Failure::refused_with_remedy(ErrorCode::WrongKind, detail));
    };
    check_key_length(escaped.iter().filter(|byte| **byte != 0).count())?;
    if sort_key.len() > SORT_KEY_BYTES_MAX {
        let detail = format!(
            "a sort key may have at most {SORT_KEY_BYTES_MAX} bytes, but this one has {}",
            sort_key.len()
        );
        return Err(Failure::refused(ErrorCode::KeyLength, detail));
    }
    Ok(())
}

fn check_key_length(bytes: usize) -> Result<(), Failure> {
    if (1..=KEY_BYTES_MAX).contains(&bytes) {
        return Ok(());
    }
    let detail = format!("a key must have 1 to {KEY_BYTES_MAX} bytes, but this one has {bytes}");
    Err(Failure::refused(ErrorCode::KeyLength, detail))
}
