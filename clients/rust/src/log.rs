//! Logs: entries in one order for everybody, and readers that go on where they were.
//!
//! A log is made of strong keys. What was given out or written is never taken back, so all see the same entries under the same numbers.
//!
//! ```text
//!   NAME/last     a number: the last one that was given out
//!   NAME/first    a number: entries before it were trimmed
//!   NAME/gaps     ranges of numbers that were skipped, one `FROM TO` per line
//!   NAME/12       an entry. Deleted: trimmed, or its writer got a number and never came back
//! ```
//!
//! A number is never used for two entries. After an event that may have lost entries, the cluster's
//! [`RevisionFloor`] is above all numbers issued so far. The next append finds `NAME/last` below
//! the floor, moves it above, and records the gap. A reader whose position lies in a gap has seen
//! entries that are lost, and gets [`ErrorCode::PositionLost`].

use std::{fmt::Display, ops::RangeInclusive, time::Duration};

use atoll_antientropy::{Increment, Operation};
use bytes::Bytes;
use tokio::time::timeout;

use self::layout::{Gap, Layout};
use crate::{
    Client, Condition, ErrorCode, Options, ReadReply, Reading, RequestError, bucket::RevisionFloor,
    strong::step_of,
};

mod layout;

/// How long readers wait for entries whose numbers were given out. Then they go on without them, and the writers take other numbers.
const PATIENCE: Duration = Duration::from_secs(5);

/// Entries read at once, and deleted.
const PAGE: u64 = 100;

/// A log; see [`Client::log`].
pub struct Log<'a> {
    client: &'a Client,
    name: String,
    options: Options,
}

/// An entry of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// From 1. Numbers rise, and some may be left out.
    pub number: u64,
    /// What was appended.
    pub value: Bytes,
}

/// Some entries of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// In their order.
    pub entries: Vec<Entry>,
    /// From where to go on. All up to this one are here, or were left out for ever.
    pub after: u64,
    /// The last number that was given out. Above `after` there is more, or somebody is about to write it.
    pub last: u64,
}

impl Client {
    /// A log in a strong bucket. It comes into being with its first entry.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client::Options;
    ///
    /// let log = client.log("orders", &Options { bucket: Some("logs".into()), ..Options::default() });
    /// log.append("two apples").await?;
    /// let mut seen = log.start().await?; // kept by whoever reads
    /// loop {
    ///     let page = log.wait(seen, 100).await?;
    ///     page.entries.iter().for_each(|entry| println!("{}: {:?}", entry.number, entry.value));
    ///     seen = page.after;
    /// }
    /// # }
    /// ```
    pub fn log(&self, name: &str, options: &Options) -> Log<'_> {
        Log { client: self, name: name.to_owned(), options: options.clone() }
    }
}

impl Log<'_> {
    /// Appends an entry, and gives its number.
    ///
    /// # Errors
    /// See [`RequestError`]. If its effect is unknown, the entry may be there or still come.
    pub async fn append(&self, value: impl Into<Bytes>) -> Result<u64, RequestError> {
        let value = value.into();
        loop {
            let next = Operation::Increment(Increment::Once(1));
            let options = self.only_if(Condition::AtLeastFloor);
            let given = match self.client.change(&self.key("last"), &next, None, &options).await {
                Err(error) if error.revision().is_some() => {
                    self.skip_to_floor().await?;
                    continue;
                }
                given => given?,
            };
            let sum = given.receipt.agreed.and_then(|agreed| agreed.sum);
            let number = sum.and_then(|sum| u64::try_from(sum).ok()).ok_or_else(no_log)?;
            let options = self.only_if(Condition::UnusedSince(number));
            match self.client.put(&self.key(number), value.clone(), None, &options).await {
                Ok(_) => return Ok(number),
                // The floor was raised after the number was allocated.
                Err(error) if error.revision() == Some(0) => self.close(number).await?,
                // so much time has passed that readers went on without it
                Err(error) if error.revision().is_some() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Moves `NAME/last` above the revision floor and records the gap, unless another writer does.
    async fn skip_to_floor(&self) -> Result<(), RequestError> {
        // The rejected increment took a step above the floor, and this read reports that step.
        let last = self.client.read(&self.key("last"), &self.options).await?;
        let step = last.context.as_ref().and_then(|context| step_of(context.as_bytes()));
        let (last_revision, last) = number_of(&last)?;
        let (layout, [_, gaps_revision]) = self.layout_with(last).await?;
        // Writers that were rejected at the same time must not each add a gap.
        let check = self.client.transaction().check(&self.key("last"), Condition::AtLeastFloor);
        match check.commit(&self.options).await {
            Err(error) if error.code() == Some(ErrorCode::ConditionNotMet) => {}
            done => return done.map(drop),
        }
        // If `NAME/last` has lost changes, entries beyond it may have survived.
        let mut from = layout.last;
        while let Some((number, _)) = self
            .entries(from + 1..=from + PAGE)
            .await?
            .into_iter()
            .rfind(|(_, (_, value))| value.is_some())
        {
            from = number;
        }
        let to = from.max(step.unwrap_or(0));
        let mut gaps = layout.gaps;
        gaps.retain(|gap| gap.to > layout.trimmed);
        gaps.push(Gap { from, to });
        let jump = self
            .client
            .transaction()
            .put(&self.key("last"), to.to_string())
            .only_if(Condition::Revision(last_revision))
            .put(&self.key("gaps"), Gap::encode(&gaps))
            .only_if(Condition::Revision(gaps_revision));
        match jump.commit(&self.options).await {
            Err(error) if error.code() == Some(ErrorCode::ConditionNotMet) => Ok(()),
            Err(error) => Err(error),
            // Wake the readers that watch the entry which will now never come.
            Ok(_) if from < to => self.close(from + 1).await,
            Ok(_) => Ok(()),
        }
    }

    /// Returns the position before the oldest entry that was not trimmed.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn start(&self) -> Result<u64, RequestError> {
        Ok(self.layout().await?.0.trimmed)
    }

    /// Returns the position from which a reader can resume after its position `after` was rejected:
    /// it gets all retained entries that it has not seen. Returns `after` if that is valid.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn resume_point(&self, after: u64) -> Result<u64, RequestError> {
        Ok(self.layout().await?.0.nearest(after))
    }

    /// The entries after a number that are there, in their order; at most so many.
    ///
    /// # Errors
    /// See [`RequestError`]. [`ErrorCode::PositionTrimmed`] if entries after `after` were trimmed,
    /// and [`ErrorCode::PositionLost`] if `after` is not a number of this log. Repeating the call
    /// does not help in either case; see [`Log::resume_point`].
    pub async fn read(&self, after: u64, max: usize) -> Result<Page, RequestError> {
        let (layout, _) = self.layout().await?;
        layout.check(&self.name, after)?;
        let mut page =
            Page { entries: Vec::new(), after: layout.skip_gaps(after), last: layout.last };
        let mut has_skipped = false;
        'read: while page.after < page.last && page.entries.len() < max {
            for (number, entry) in self.entries(layout.next(page.after, PAGE)).await? {
                match entry {
                    (0, _) => break 'read, // its writer is about to come
                    (_, Some(_)) if page.entries.len() == max => break 'read,
                    (_, Some(value)) => page.entries.push(Entry { number, value }),
                    (_, None) => has_skipped = true,
                }
                page.after = layout.skip_gaps(number);
            }
        }
        // A deleted entry may be the work of a trim that began after the layout was read.
        if has_skipped {
            self.layout().await?.0.check(&self.name, after)?;
        }
        Ok(page)
    }

    /// The same, and waits until there is one at least. Writers that have got a number and do not come back are waited for once, and all
    /// together.
    ///
    /// # Errors
    /// See [`RequestError`]. The next call goes on.
    pub async fn wait(&self, after: u64, max: usize) -> Result<Page, RequestError> {
        let mut from = after;
        loop {
            let page = self.read(from, max).await?;
            if !page.entries.is_empty() {
                return Ok(page);
            }
            from = page.after;
            self.settle(&page).await?;
        }
    }

    /// Waits for the entry that comes next. If it does not come, all that are missing up to the last number that was given out are left out for ever.
    ///
    /// # Errors
    /// See [`RequestError`]. It can be repeated.
    pub async fn settle(&self, page: &Page) -> Result<(), RequestError> {
        let next = self.key(page.after.saturating_add(1));
        let mut watch = self.client.watch(&next, Some(0), &self.options);
        let comes = async { while watch.next().await.is_err() {} };
        if timeout(PATIENCE, comes).await.is_ok() {
            return Ok(());
        }
        let mut after = page.after;
        if after >= page.last {
            return Ok(());
        }
        let (layout, _) = self.layout().await?;
        layout.check(&self.name, after)?;
        let last = page.last.min(layout.last);
        while layout.skip_gaps(after) < last {
            let numbers = layout.next(after, PAGE);
            let end = last.min(*numbers.end());
            let mut missing = self.entries(*numbers.start()..=end).await?;
            missing.retain(|(_, (revision, _))| *revision == 0);
            // `NAME/gaps` has lost the record of a gap, which is too wide to close entry by entry.
            if missing.len() as u64 == PAGE && last - end > RevisionFloor::GAP / 2 {
                let detail = format!(
                    "cannot read the log `{}` after offset {after}: the record of which offset \
                     follows it was lost. Resume after offset {last}",
                    self.name
                );
                return Err(RequestError::refused(ErrorCode::PositionLost, detail));
            }
            for (number, _) in missing {
                self.close(number).await?;
            }
            after = end;
        }
        Ok(())
    }

    /// Deletes all entries before a number.
    ///
    /// # Errors
    /// See [`RequestError`]. It can be repeated.
    pub async fn trim(&self, before: u64) -> Result<(), RequestError> {
        // `NAME/first` moves before a page is deleted, so that no reader mistakes a trimmed entry
        // for an unused number. An interrupted trim may therefore have left its last page behind.
        let (layout, _) = self.layout().await?;
        self.delete(layout.trimmed.saturating_sub(PAGE) + 1..=layout.trimmed).await?;
        let end = before.saturating_sub(1).min(layout.last);
        loop {
            let (layout, [first_revision, _]) = self.layout().await?;
            let numbers = layout.next(layout.trimmed, PAGE);
            let numbers = *numbers.start()..=end.min(*numbers.end());
            if numbers.is_empty() {
                return Ok(());
            }
            let (key, first) = (self.key("first"), (numbers.end() + 1).to_string());
            match self.client.compare_and_set(&key, first_revision, first, &self.options).await {
                Ok(_) => self.delete(numbers).await?,
                Err(error) if error.revision().is_some() => {} // a concurrent trim
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes the entries in a range that are not deleted yet.
    async fn delete(&self, numbers: RangeInclusive<u64>) -> Result<(), RequestError> {
        let mut entries = self.entries(numbers).await?;
        entries.retain(|(_, (revision, value))| *revision == 0 || value.is_some());
        let deletes = entries.into_iter().map(|(number, _)| async move {
            self.client.delete(&self.key(number), None, &self.options).await
        });
        futures_util::future::try_join_all(deletes).await.map(drop)
    }

    /// Reads the entries in a range, each with its number.
    async fn entries(
        &self,
        numbers: RangeInclusive<u64>,
    ) -> Result<Vec<(u64, Stored)>, RequestError> {
        let keys: Vec<Bytes> = numbers.clone().map(|number| self.key(number)).collect();
        let found = self.client.read_many(&keys, &self.options).await;
        numbers.zip(found).map(|(number, found)| Ok((number, of_strong(&found?)?))).collect()
    }

    /// Reads the layout. Also returns the revisions of `NAME/first` and `NAME/gaps`.
    async fn layout(&self) -> Result<(Layout, [u64; 2]), RequestError> {
        // `NAME/last` is read first, so that the gaps include all that lie below it.
        let (_, last) = number_of(&self.client.read(&self.key("last"), &self.options).await?)?;
        self.layout_with(last).await
    }

    async fn layout_with(&self, last: u64) -> Result<(Layout, [u64; 2]), RequestError> {
        let keys = [self.key("first"), self.key("gaps")];
        let found = self.client.read_many(&keys, &self.options).await;
        let found = found.into_iter().collect::<Result<Vec<_>, _>>()?;
        let ((first_revision, first), (gaps_revision, gaps)) =
            (number_of(&found[0])?, of_strong(&found[1])?);
        let gaps = Gap::decode(&gaps.unwrap_or_default()).ok_or_else(no_log)?;
        Ok((Layout::new(first, last, gaps), [first_revision, gaps_revision]))
    }

    /// Nobody writes this entry any more. If somebody just has, it stays.
    async fn close(&self, number: u64) -> Result<(), RequestError> {
        let options = self.only_if(Condition::Revision(0));
        match self.client.delete(&self.key(number), None, &options).await {
            Err(error) if error.revision().is_none() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn only_if(&self, only_if: Condition) -> Options {
        Options { only_if, ..self.options.clone() }
    }

    fn key(&self, suffix: impl Display) -> Bytes {
        format!("{}/{suffix}", self.name).into()
    }
}

/// The revision and the value of a strong key.
type Stored = (u64, Option<Bytes>);

/// Returns the revision of a strong key and its value as a number; no value is 0.
fn number_of(found: &ReadReply) -> Result<(u64, u64), RequestError> {
    let (revision, value) = of_strong(found)?;
    let Some(value) = value else { return Ok((revision, 0)) };
    let number = std::str::from_utf8(&value).ok().and_then(|text| text.parse::<i64>().ok());
    Ok((revision, number.and_then(|number| number.try_into().ok()).ok_or_else(no_log)?))
}

fn of_strong(found: &ReadReply) -> Result<Stored, RequestError> {
    match &found.reading {
        Reading::Strong { revision, value } => Ok((*revision, value.clone())),
        other => Err(RequestError::OtherKind(other.kind())),
    }
}

fn no_log() -> RequestError {
    RequestError::Limit(
        "NAME/last, NAME/first or NAME/gaps holds a value that the log did not write".into(),
    )
}
