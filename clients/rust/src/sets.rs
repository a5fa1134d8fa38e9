//! Sets of any size. A set is a key of a sorted bucket of flags, with one row for each element.
//!
//! An enable-wins flag for each element is the add-wins rule of a set, so the nodes need no notion
//! of sets. [`Client::read`] and [`Client::change`] translate requests that name only the key.

use atoll_antientropy::{ContextToken, Kind, Operation, ReadValue};
use atoll_wire::{
    ErrorCode, Failure, WriteEffect,
    bucket::{BucketSpec, Definition},
    limits::ROWS_MAX,
    range::RangeContent,
    row_key,
};
use bytes::Bytes;

use crate::{
    BatchReply, Client, Options, Range, RangePage, ReadReply, RequestError, Row, RowChange,
    Session, UpdatedValue, WriteReply,
};

/// The maximum size of a set that [`Client::read`] returns, which bounds its memory to about 10 MB.
/// [`Client::range`] and [`Client::count`] work on sets of any size.
pub const SET_READ_ELEMENTS_MAX: usize = 10_000;

/// Returns true if the bucket stores sets as rows.
pub fn is_set_bucket(bucket: &Definition) -> bool {
    bucket.kind == Kind::Flag && bucket.layout.sorted
}

/// Returns the kind under which users know a bucket.
pub fn public_kind(bucket: &Definition) -> Kind {
    if is_set_bucket(bucket) { Kind::Set } else { bucket.kind }
}

/// Returns the definition with which the nodes store a new bucket.
pub(crate) fn stored_spec(mut spec: BucketSpec) -> Result<BucketSpec, RequestError> {
    let detail = if spec.kind != Kind::Set {
        return Ok(spec);
    } else if spec.properties.elements_max.is_some() {
        "the size of a set is not limited; omit the element limit, which applies to maps"
    } else if spec.layout.index.is_some() {
        "the elements of a set have no values to index; omit --index"
    } else {
        (spec.kind, spec.layout.sorted) = (Kind::Flag, true);
        return Ok(spec);
    };
    Err(RequestError::refused(ErrorCode::BadBucket, detail))
}

/// The rows of one set, accessed directly or in a session.
struct SetRows<'a, 'client> {
    client: &'a Client,
    session: Option<&'a mut Session<'client>>,
    key: &'a [u8],
    options: Options,
    /// The reply to the latest write.
    written: Option<WriteReply>,
    added: u32,
    removed: u32,
}

impl Client {
    /// Returns true if a set contains an element. The cost does not depend on the size of the set.
    ///
    /// # Errors
    /// See [`RequestError`]. Fails with `wrong kind` if the bucket does not hold sets.
    pub async fn contains(
        &self,
        key: impl AsRef<[u8]>,
        element: impl AsRef<[u8]>,
        options: &Options,
    ) -> Result<bool, RequestError> {
        let options = &Options { downgrade_after: None, ..options.clone() };
        match self.read(Row::new(key, element), options).await?.value {
            ReadValue::Flag(is_present) => Ok(is_present),
            other => {
                let detail =
                    format!("the bucket holds values of kind `{}`, not sets", other.kind());
                Err(RequestError::refused(ErrorCode::WrongKind, detail))
            }
        }
    }

    /// Returns true if a name refers to a whole set instead of one record.
    pub(crate) async fn names_set(
        &self,
        row: &Row,
        options: &Options,
    ) -> Result<bool, RequestError> {
        Ok(!row.has_sort_key && is_set_bucket(self.bucket(options).await?.definition()))
    }

    /// Reads all elements of a set. Its expiry time is that of the last element to expire.
    pub(crate) async fn read_set(
        &self,
        key: &[u8],
        session: Option<&mut Session<'_>>,
        options: &Options,
    ) -> Result<ReadReply, RequestError> {
        let mut set = SetRows::new(self, session, key, options);
        let (mut range, mut elements, mut end_ms) =
            (Range::all().limit(ROWS_MAX), Vec::new(), Some(0));
        let mut downgraded = None;
        loop {
            let RangePage { rows, next, receipt, .. } = set.page(&range).await?;
            let receipt = downgraded.take().unwrap_or(receipt);
            for row in rows {
                end_ms = end_ms.zip(row.expires_ms).map(|(last, own)| own.max(last));
                elements.push(row.sort_key);
            }
            if elements.len() > SET_READ_ELEMENTS_MAX {
                let detail = format!(
                    "cannot read a set of more than {SET_READ_ELEMENTS_MAX} elements at once; read \
                     it in pages, as a range of rows or with `atoll set members`"
                );
                return Err(RequestError::refused(ErrorCode::TooManyElements, detail));
            }
            if next.is_none() {
                let expires_ms = end_ms.filter(|_| !elements.is_empty());
                return Ok(ReadReply {
                    value: ReadValue::Set(elements),
                    context: None,
                    expires_ms,
                    receipt,
                });
            }
            (range.page, downgraded) = (next, Some(receipt).filter(|it| it.downgraded));
        }
    }

    /// Applies an operation to the rows of a set. The reply has the receipt of the last write and
    /// an empty context.
    pub(crate) async fn change_set(
        &self,
        key: &[u8],
        operation: &Operation,
        context: Option<&ContextToken>,
        session: Option<&mut Session<'_>>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        if context.is_some_and(|it| !it.as_bytes().is_empty() && *it != ContextToken::CURRENT) {
            let detail = "a set has no context; omit it, or name one element as the sort key";
            return Err(RequestError::refused(ErrorCode::BadOperation, detail));
        }
        // Only the reply to a batch counts the rows that have changed.
        let is_counted = session.is_none();
        let mut set = SetRows::new(self, session, key, options);
        let outcome = match operation {
            Operation::Add(elements) => set.change(elements, Operation::Enable).await,
            Operation::Remove(elements) => set.change(elements, Operation::Disable).await,
            Operation::Clear | Operation::Touch => set.change_all(operation).await,
            _ => {
                let detail = "the bucket holds values of kind `set`; add or remove elements";
                Err(RequestError::refused(ErrorCode::WrongKind, detail))
            }
        };
        let SetRows { written, added, removed, .. } = set;
        let Some(written) = written else {
            outcome?;
            let detail = "the set has no elements";
            return Err(RequestError::refused(ErrorCode::NothingToDelete, detail));
        };
        outcome.map_err(partly_applied)?;

        let after = (options.returning && is_counted).then(|| {
            let present = if let Operation::Add(elements) = operation {
                distinct(elements)
            } else {
                Vec::new()
            };
            UpdatedValue { value: ReadValue::Set(present), added, removed, expires_ms: None }
        });
        Ok(WriteReply { context: Bytes::new().into(), session: None, after, ..written })
    }
}

impl<'a, 'client> SetRows<'a, 'client> {
    fn new(
        client: &'a Client,
        session: Option<&'a mut Session<'client>>,
        key: &'a [u8],
        options: &Options,
    ) -> Self {
        // One ID cannot name several writes, and these are safe to repeat without one.
        let options = Options { operation: None, ..options.clone() };
        SetRows { client, session, key, options, written: None, added: 0, removed: 0 }
    }

    async fn page(&mut self, range: &Range) -> Result<RangePage, RequestError> {
        match &mut self.session {
            Some(session) => session.range(self.key, range, &self.options).await,
            None => self.client.range(self.key, range, &self.options).await,
        }
    }

    /// Changes any number of named elements. If one is invalid, none is changed.
    async fn change(
        &mut self,
        elements: &[Bytes],
        operation: Operation,
    ) -> Result<(), RequestError> {
        let Some(longest) = elements.iter().max_by_key(|element| element.len()) else {
            let detail = "the operation names no element";
            return Err(RequestError::refused(ErrorCode::BadOperation, detail));
        };
        let bucket = self.client.bucket(&self.options).await?;
        row_key::check(&Row::new(self.key, longest), bucket.definition())?;
        for elements in distinct(elements).chunks(ROWS_MAX) {
            let changes: Vec<_> = elements
                .iter()
                .map(|element| RowChange::new(element.clone(), operation.clone()))
                .collect();
            self.write(&changes).await?;
        }
        Ok(())
    }

    /// Changes every element that the read before a removal finds.
    async fn change_all(&mut self, operation: &Operation) -> Result<(), RequestError> {
        self.options = self.options.before_write();
        let mut range = Range::all().limit(ROWS_MAX).content(RangeContent::BeforeRemoval);
        loop {
            let RangePage { rows, next, .. } = self.page(&range).await?;
            let changes = RowChange::for_each(rows, operation);
            self.write(&changes).await?;
            if next.is_none() {
                return Ok(());
            }
            range.page = next;
        }
    }

    /// Writes a batch or, because a session needs the context of each row, one row at a time.
    async fn write(&mut self, changes: &[RowChange]) -> Result<(), RequestError> {
        let (key, options) = (self.key, &self.options);
        if let Some(session) = &mut self.session {
            for RowChange { sort_key, operation, context } in changes {
                let row = Row::new(key, sort_key);
                self.written =
                    Some(session.change_record(&row, operation, context.as_ref(), options).await?);
            }
        } else if !changes.is_empty() {
            let BatchReply { added, removed, dot, receipt } =
                self.client.batch(key, changes, options).await?;
            self.added = self.added.saturating_add(added);
            self.removed = self.removed.saturating_add(removed);
            self.written = Some(WriteReply {
                context: Bytes::new().into(),
                session: None,
                dot,
                receipt,
                after: None,
            });
        }
        Ok(())
    }
}

fn distinct(elements: &[Bytes]) -> Vec<Bytes> {
    let mut elements = elements.to_vec();
    elements.sort_unstable();
    elements.dedup();
    elements
}

/// Converts the error of a later write, which must not claim that nothing was applied.
pub(crate) fn partly_applied(error: RequestError) -> RequestError {
    let code = match &error {
        RequestError::Throttled => ErrorCode::Overloaded,
        RequestError::TimedOut { .. } => ErrorCode::DeadlinePassed,
        RequestError::Session(_) => ErrorCode::TooManyElements,
        other => other.code().unwrap_or(ErrorCode::NoOwnerReachable),
    };
    let detail =
        format!("only some of the elements were changed; the next request failed: {error}");
    Failure { effect: WriteEffect::Unknown, ..Failure::refused(code, detail) }.into()
}
