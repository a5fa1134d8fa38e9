//! Applies the edit of a command to the rows of its key.

use atoll_client::{Kind, Operation, RowChange, Ttl};
use bytes::Bytes;

use super::{
    KeyRows, StoredRows, change_each,
    format::{self, Generation, Head},
};
use crate::redis::{
    arguments::integer,
    error::{RedisError, RedisResult},
    keys::{CollectionType, KeyEdit},
    store::{layout, now_ms},
};

/// The result of [`KeyRows::apply`].
pub(crate) enum RowsOutcome {
    /// The edit is complete. The number, if any, is the coordinator's count or sum for the reply.
    Done(Option<i64>),
    /// The caller must still apply the edit to the string in the head.
    EditString {
        /// True if a collection has been deleted for it.
        has_deleted: bool,
    },
}

impl KeyRows<'_> {
    /// Applies an edit as far as it concerns a collection.
    pub(crate) async fn apply(
        mut self,
        edit: &KeyEdit,
        stored: &StoredRows,
    ) -> RedisResult<RowsOutcome> {
        let has_elements = stored.collection_type.is_some();
        let inserts = matches!(edit, KeyEdit::Insert(..) | KeyEdit::IncrementField(..));
        let mut head = stored.head.clone();
        self.generation = head.generation;
        if !has_elements && head.deadline_ms().is_some() && !(inserts && self.bucket_ttl.is_some())
        {
            // The deadline has outlived the last element and must not apply to a new value.
            self.change_all(&head.remove_deadlines(), Ttl::BucketDefault).await?;
            head = Head::default();
        }
        let number = match edit {
            KeyEdit::Insert(collection_type, new) => {
                let insert = |(name, value): (&Bytes, &Bytes)| {
                    let has_counter = stored.elements.get(name).is_some_and(|old| old.has_counter);
                    let operation = format::insertion(
                        self.generation,
                        *collection_type,
                        name,
                        value,
                        has_counter,
                    );
                    stored.change(*collection_type, name, operation)
                };
                let changes: Vec<_> = new.iter().map(insert).collect();
                let expires_ms = self.expiry_of_new_rows(head, has_elements).await?;
                let added = self.change_all(&changes, self.insertion_ttl(expires_ms)).await?;
                self.confirm_expiry(changes, expires_ms).await?;
                Some(added)
            }
            KeyEdit::IncrementField(name, by) => {
                let increment = layout::blind_increment(Kind::Map, *by);
                let change = stored.change(CollectionType::Hash, name, increment);
                let expires_ms = self.expiry_of_new_rows(head, has_elements).await?;
                let after = self.change_one(&change, self.insertion_ttl(expires_ms)).await?.after;
                self.confirm_expiry(vec![change], expires_ms).await?;
                after.and_then(|after| integer(&layout::string_in_map(&after.value)?).ok())
            }
            KeyEdit::Remove(collection_type, names) => {
                let remove = |name: &Bytes| stored.change(*collection_type, name, Operation::Clear);
                let changes: Vec<_> = names.iter().map(remove).collect();
                Some(self.change_all(&changes, Ttl::BucketDefault).await?)
            }
            KeyEdit::Expire(end) if has_elements => {
                let extends = head.deadline_ms().is_some_and(|old| end.is_none_or(|new| old < new));
                let exists = Box::pin(self.set_deadline(head, *end)).await?;
                (extends && !exists).then_some(0)
            }
            KeyEdit::Set(..) | KeyEdit::Delete | KeyEdit::Expire(_) | KeyEdit::Increment(_) => {
                // A string can hide elements, which must not appear when it is deleted.
                if has_elements || (stored.is_string && matches!(edit, KeyEdit::Delete)) {
                    Box::pin(self.delete_collection()).await?;
                }
                return Ok(RowsOutcome::EditString { has_deleted: has_elements });
            }
        };
        let may_be_reset = !has_elements || stored.head.reset_ms.is_some();
        if inserts && may_be_reset && self.generation > Generation::FIRST {
            let raised = self.change_one(&self.generation.raise(), Ttl::Forever).await;
            raised.map_err(RedisError::after_write)?;
        }
        Ok(RowsOutcome::Done(number))
    }

    /// Applies the bucket's time to live, if any, and returns the expiry time for inserted rows.
    async fn expiry_of_new_rows(&self, head: Head, exists: bool) -> RedisResult<Option<u64>> {
        let Some(ttl) = self.bucket_ttl else { return Ok(head.expires_ms) };
        let end = now_ms().saturating_add(ttl.as_millis().try_into().unwrap_or(i64::MAX));
        if exists && head.deadline_ms().is_none_or(|old| old >= end) {
            return Ok(head.expires_ms);
        }
        Box::pin(self.set_deadline(head, Some(end))).await?;
        Ok(self.head().await?.expires_ms)
    }

    fn insertion_ttl(&self, expires_ms: Option<u64>) -> Ttl {
        match expires_ms {
            Some(end) => Ttl::Until(end),
            None if self.bucket_ttl.is_some() => Ttl::Forever,
            None => Ttl::BucketDefault, // An explicit value would cost the coordinator a read.
        }
    }

    /// Deletes all elements and the deadline. A collection that needs several batches first ends
    /// its generation, so that no client sees a part of it.
    async fn delete_collection(&self) -> RedisResult<()> {
        let (head, rows) = self.read_if_small().await?;
        let Some(rows) = rows else { return self.delete_generation(head.generation).await };
        let mut changes = change_each(rows, &Operation::Clear);
        changes.extend(head.remove_deadlines());
        self.change_all(&changes, Ttl::BucketDefault).await.map(drop)
    }
}

impl StoredRows {
    fn change(&self, of: CollectionType, name: &[u8], operation: Operation) -> RowChange {
        let context = self.elements.get(name).and_then(|element| element.context.clone());
        let sort_key = self.head.generation.prefix(&format::sort_key(of, name));
        RowChange { sort_key, operation, context }
    }
}
