//! Batches, which change several rows of one key with one message and one commit per owner.
//!
//! A batch is an ordinary [`WriteRequest`](crate::WriteRequest) or
//! [`ReplicateRequest`](crate::ReplicateRequest) whose key is a
//! [batch address](crate::row_key::batch_of) and whose tail is a list of rows. It is therefore
//! forwarded, relayed and acknowledged like a single write.

use bytes::Bytes;

use crate::{
    ErrorCode, Failure,
    bucket::{Definition, Kind},
    limits::{ROW_BATCH_BYTES_MAX, ROWS_MAX},
    list,
};

/// One row of a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BatchRow {
    /// The sort key.
    pub sort_key: Bytes,
    /// The writer's context token for the row. Empty between replicas.
    pub context: Bytes,
    /// The encoded operation or, between replicas, the encoded delta.
    pub change: Bytes,
}

/// Encodes rows as a tail.
pub fn encode(rows: &[BatchRow]) -> Bytes {
    list::encode(rows, |out, row| out.bytes(&row.sort_key).bytes(&row.context).bytes(&row.change))
}

/// Decodes a tail. Returns `None` if it is malformed or has more than [`ROWS_MAX`] rows.
pub fn decode(tail: &Bytes) -> Option<Vec<BatchRow>> {
    list::decode(tail, ROWS_MAX, |item| {
        Some(BatchRow { sort_key: item.bytes()?, context: item.bytes()?, change: item.bytes()? })
    })
}

/// Checks a client's batch against the limits.
///
/// # Errors
/// `WrongKind` if the bucket is strong or not sorted. `BadOperation` if the batch is empty, is too
/// large or names a row twice.
pub fn check(rows: &[BatchRow], bucket: &Definition) -> Result<(), Failure> {
    bucket.require_sorted()?;
    if bucket.kind == Kind::Strong {
        let detail = format!(
            "bucket `{}` is strong and accepts no batches; change its rows in a transaction \
             (`atoll tx`)",
            bucket.name
        );
        return Err(Failure::refused_with_remedy(ErrorCode::WrongKind, detail));
    }
    let size = |row: &BatchRow| row.sort_key.len() + row.context.len() + row.change.len();
    let bytes: usize = rows.iter().map(size).sum();
    let mut sort_keys: Vec<&Bytes> = rows.iter().map(|row| &row.sort_key).collect();
    sort_keys.sort_unstable();
    let detail = if !(1..=ROWS_MAX).contains(&rows.len()) {
        format!("a batch must have 1 to {ROWS_MAX} rows, but this one has {}", rows.len())
    } else if bytes > ROW_BATCH_BYTES_MAX {
        format!("the batch has {bytes} bytes (limit {ROW_BATCH_BYTES_MAX}); split it")
    } else if let Some(pair) = sort_keys.windows(2).find(|pair| pair[0] == pair[1]) {
        let sort_key = pair[0][..pair[0].len().min(64)].escape_ascii();
        format!("the batch changes row `{sort_key}` twice; give each row one change")
    } else {
        return Ok(());
    };
    Err(Failure::refused(ErrorCode::BadOperation, detail))
}
