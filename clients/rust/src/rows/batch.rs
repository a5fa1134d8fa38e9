//! Batches and range deletes.

use atoll_antientropy::{ContextToken, Kind, Operation, ReadValue};
use atoll_paxos::ChangeCondition;
use atoll_wire::{
    ErrorCode, Receipt, Reply, Request, WriteEffect, WriteRequest,
    bucket::Definition,
    range::RangeContent,
    row_batch::{self, BatchRow},
    row_key,
};
use bytes::Bytes;
use futures_util::future::join_all;

use crate::{
    Client, Options, Range, RequestError, Row, RowValue,
    many::MAX_CONCURRENT_STRONG_WRITES,
    request::{invalid_reply, token_bytes},
    session::counting::with_operation_id,
};

/// The change of one row in a call to [`Client::batch`].
#[derive(Clone, Debug)]
pub struct RowChange {
    /// The sort key.
    pub sort_key: Bytes,
    /// The operation to apply.
    pub operation: Operation,
    /// The causal context from an earlier read of the row, as for [`Client::change`].
    pub context: Option<ContextToken>,
}

impl RowChange {
    /// Creates a change without a context.
    pub fn new(sort_key: impl Into<Bytes>, operation: Operation) -> RowChange {
        RowChange { sort_key: sort_key.into(), operation, context: None }
    }

    /// Creates a put without a context.
    pub fn put(sort_key: impl Into<Bytes>, value: impl Into<Bytes>) -> RowChange {
        RowChange::new(sort_key, Operation::Put { value: value.into(), expires_ms: None })
    }
}

/// The result of a batch.
#[derive(Clone, Debug)]
pub struct BatchReply {
    /// The number of rows that gained a value, according to the coordinator's copy.
    pub added: u32,
    /// The number of rows that lost their value, according to the coordinator's copy.
    pub removed: u32,
    /// The dot that identifies the write of each row.
    pub dot: crate::Dot,
    /// The replicas that stored all rows.
    pub receipt: Receipt,
}

/// The result of deleting one page of a range.
#[derive(Clone, Debug)]
pub struct DeletedPage {
    /// The number of deleted rows.
    pub deleted: u64,
    /// The token of the next page, for [`Range::page`]; `None` at the end of the range.
    pub next: Option<Bytes>,
}

impl Client {
    /// Changes 1 to 1,000 distinct rows of one key, with at most 4 MiB in total. On success, every
    /// row has `w` copies.
    ///
    /// A batch is not atomic. A reader can see a part of it before it is acknowledged, and a batch
    /// that fails can remain partly applied. Deleting a row that has no value is not an error.
    ///
    /// # Errors
    /// See [`RequestError`]. If one change is invalid, no row is changed. A strong bucket refuses
    /// batches; use a [`Transaction`](crate::Transaction) there.
    pub async fn batch(
        &self,
        key: impl AsRef<[u8]>,
        changes: &[RowChange],
        options: &Options,
    ) -> Result<BatchReply, RequestError> {
        self.send_batch(row_key::encode(key.as_ref(), b""), changes, options).await
    }

    async fn send_batch(
        &self,
        key: Bytes,
        changes: &[RowChange],
        options: &Options,
    ) -> Result<BatchReply, RequestError> {
        let encode = |change: &RowChange| {
            let tagged = options.operation.map(|id| with_operation_id(&change.operation, id));
            BatchRow {
                sort_key: change.sort_key.clone(),
                context: token_bytes(change.context.as_ref()),
                change: tagged.as_ref().unwrap_or(&change.operation).encode().into(),
            }
        };
        let rows: Vec<BatchRow> = changes.iter().map(encode).collect();
        let bucket = self.sorted_bucket(options).await?;
        row_batch::check(&rows, bucket.definition())?;
        if options.only_if != ChangeCondition::None || options.token != 0 {
            let detail = "a batch has no condition or fencing token; use a transaction on a \
                          strong bucket";
            return Err(RequestError::refused(ErrorCode::BadOperation, detail.into()));
        }
        let write = WriteRequest {
            ttl_ms: options.ttl_ms(),
            expires_ms: options.expires_ms(),
            keep_ttl: options.keep_ttl,
            returning: options.returning,
            operation: row_batch::encode(&rows),
            ..WriteRequest::new(row_key::batch_of(&key), options.quorum, &Operation::Touch)
        };
        let request = |_: &Definition| Request::Write(write.clone());
        match self.send_for_key(&key, 0, request, options).await? {
            (_, Reply::Written(stored)) => {
                let (added, removed) = (stored.returned.added, stored.returned.removed);
                let crate::WriteReply { dot, receipt, .. } = crate::request::write_reply(stored);
                Ok(BatchReply { added, removed, dot, receipt })
            }
            (node, _) => Err(invalid_reply(node, "expected the result of a batch")),
        }
    }

    /// Deletes the rows of a range page by page, and returns their number. The operation is not
    /// atomic. After an error, repeat it to delete the remaining rows.
    ///
    /// # Errors
    /// See [`Client::delete_page`].
    pub async fn delete_range(
        &self,
        key: impl AsRef<[u8]>,
        range: &Range,
        options: &Options,
    ) -> Result<u64, RequestError> {
        let (key, mut range, mut total) = (key.as_ref().to_vec(), range.clone(), 0);
        loop {
            let page = self.delete_page(&key, &range, options).await;
            let page = page.map_err(|error| error.after_deleting(total))?;
            total += page.deleted;
            if page.next.is_none() {
                return Ok(total);
            }
            range.page = page.next;
        }
    }

    /// Reads one page of a range as strictly as a delete does, and deletes the versions that it has
    /// read. A row that is written meanwhile survives, except that `lww` values go by their time.
    ///
    /// # Errors
    /// See [`Client::range`] and [`Client::batch`]. A key that holds a log is refused with
    /// `wrong kind`.
    pub async fn delete_page(
        &self,
        key: &[u8],
        range: &Range,
        options: &Options,
    ) -> Result<DeletedPage, RequestError> {
        let bucket = self.sorted_bucket(options).await?;
        let options = &Options { operation: None, max_staleness: None, ..options.clone() };
        let range = range.clone().content(RangeContent::BeforeRemoval);
        let page = self.range(key, &range, options).await?;
        let mut deleted = 0;
        if bucket.definition().kind == Kind::Strong {
            Box::pin(self.check_not_a_log(key, options)).await?;
            for rows in page.rows.chunks(MAX_CONCURRENT_STRONG_WRITES) {
                let deletes: Vec<_> =
                    rows.iter().map(|row| self.delete_unchanged(key, row, options)).collect();
                let outcomes = join_all(deletes).await;
                deleted += outcomes.iter().filter(|it| matches!(it, Ok(true))).count() as u64;
                // A row with an unknown outcome matters more than one that was refused.
                let errors = outcomes.into_iter().filter_map(Result::err);
                if let Some(error) = errors.min_by_key(|it| it.effect() == WriteEffect::NotApplied)
                {
                    return Err(error.after_deleting(deleted));
                }
            }
        } else if !page.rows.is_empty() {
            let delete = |RowValue { sort_key, context, .. }| RowChange {
                sort_key,
                operation: Operation::Clear,
                context,
            };
            let mut changes: Vec<_> = page.rows.into_iter().map(delete).collect();
            // A page by value can show a row twice if it changes during the scan.
            changes.sort_by(|a, b| a.sort_key.cmp(&b.sort_key));
            changes.dedup_by(|a, b| a.sort_key == b.sort_key);
            self.batch(key, &changes, options).await?;
            deleted = changes.len() as u64;
        }
        Ok(DeletedPage { deleted, next: page.next })
    }

    /// Deletes a strong row. Returns false if it has changed since it was read.
    async fn delete_unchanged(
        &self,
        key: &[u8],
        row: &RowValue,
        options: &Options,
    ) -> Result<bool, RequestError> {
        let Some(ReadValue::Strong { revision, .. }) = row.value else { return Ok(false) };
        let options = Options { only_if: ChangeCondition::Revision(revision), ..options.clone() };
        match self.delete(Row::new(key, &row.sort_key), None, &options).await {
            Ok(_) => Ok(true),
            Err(error) => match error.code() {
                Some(ErrorCode::ConditionNotMet | ErrorCode::NothingToDelete) => Ok(false),
                _ => Err(error),
            },
        }
    }
}
