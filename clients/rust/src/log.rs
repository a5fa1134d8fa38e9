//! Logs: entries in one order for everybody, and readers that go on where they were.
//!
//! A log is made of strong keys. What was given out or written is never taken back, so all see the same entries under the same numbers.
//!
//! ```text
//!   NAME/last     a number: the last one that was given out
//!   NAME/first    a number: entries before it were trimmed
//!   NAME/12       an entry. Deleted: trimmed, or its writer got a number and never came back
//! ```

use std::time::Duration;

use atoll_antientropy::{Increment, Operation};
use bytes::Bytes;
use tokio::time::timeout;

use crate::{Client, Condition, Options, ReadReply, Reading, RequestError};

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
    /// let mut seen = 0; // kept by whoever reads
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
            let given = self.client.change(&self.last(), &next, None, &self.options).await?;
            let sum = given.receipt.agreed.and_then(|agreed| agreed.sum);
            let number = sum.and_then(|sum| u64::try_from(sum).ok()).ok_or_else(no_log)?;
            let key = self.entry(number);
            match self.client.compare_and_set(&key, 0, value.clone(), &self.options).await {
                Ok(_) => return Ok(number),
                // so much time has passed that readers went on without it
                Err(error) if error.revision().is_some() => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// The entries after a number that are there, in their order; at most so many.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn read(&self, after: u64, max: usize) -> Result<Page, RequestError> {
        let [last, first] = self.bounds().await?;
        let mut page =
            Page { entries: Vec::new(), after: after.max(first.saturating_sub(1)), last };
        while page.after < last && page.entries.len() < max {
            let numbers = page.after + 1..=last.min(page.after + PAGE);
            let keys: Vec<Bytes> = numbers.clone().map(|number| self.entry(number)).collect();
            let found = self.client.read_many(&keys, &self.options).await;
            for (number, found) in numbers.zip(found) {
                match of_strong(&found?)? {
                    (0, _) => return Ok(page), // its writer is about to come
                    (_, Some(_)) if page.entries.len() == max => return Ok(page),
                    (_, Some(value)) => page.entries.push(Entry { number, value }),
                    (_, None) => {}
                }
                page.after = number;
            }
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
        let next = self.entry(page.after + 1);
        let mut watch = self.client.watch(&next, Some(0), &self.options);
        let comes = async { while watch.next().await.is_err() {} };
        if timeout(PATIENCE, comes).await.is_ok() {
            return Ok(());
        }
        let mut next = page.after + 1;
        while next <= page.last {
            let numbers = next..=page.last.min(next + PAGE - 1);
            let keys: Vec<Bytes> = numbers.clone().map(|number| self.entry(number)).collect();
            let found = self.client.read_many(&keys, &self.options).await;
            for (number, found) in numbers.zip(found) {
                if of_strong(&found?)?.0 == 0 {
                    self.close(number).await?;
                }
                next = number + 1;
            }
        }
        Ok(())
    }

    /// Deletes all entries before a number.
    ///
    /// # Errors
    /// See [`RequestError`]. It can be repeated.
    pub async fn trim(&self, before: u64) -> Result<(), RequestError> {
        let [last, first] = self.bounds().await?;
        let before = before.min(last + 1);
        let mut next = first.max(1);
        while next < before {
            let end = before.min(next + PAGE);
            let delete = |number: u64| {
                let key = self.entry(number);
                async move { self.client.delete(&key, None, &self.options).await.map(drop) }
            };
            futures_util::future::try_join_all((next..end).map(delete)).await?;
            self.client.put(&self.first(), end.to_string(), None, &self.options).await?;
            next = end;
        }
        Ok(())
    }

    /// The last number that was given out, and the first that was not trimmed.
    async fn bounds(&self) -> Result<[u64; 2], RequestError> {
        let keys = [self.last(), self.first()];
        let found = self.client.read_many(&keys, &self.options).await;
        let mut bounds = [0; 2];
        for (bound, found) in bounds.iter_mut().zip(found) {
            if let (_, Some(value)) = of_strong(&found?)? {
                let number = std::str::from_utf8(&value).ok().and_then(|text| text.parse().ok());
                *bound = number.ok_or_else(no_log)?;
            }
        }
        Ok(bounds)
    }

    /// Nobody writes this entry any more. If somebody just has, it stays.
    async fn close(&self, number: u64) -> Result<(), RequestError> {
        let options = Options { only_if: Condition::Revision(0), ..self.options.clone() };
        match self.client.delete(&self.entry(number), None, &options).await {
            Err(error) if error.revision().is_none() => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn entry(&self, number: u64) -> Bytes {
        format!("{}/{number}", self.name).into()
    }

    fn last(&self) -> Bytes {
        format!("{}/last", self.name).into()
    }

    fn first(&self) -> Bytes {
        format!("{}/first", self.name).into()
    }
}

/// The revision and the value of a strong key.
fn of_strong(found: &ReadReply) -> Result<(u64, Option<Bytes>), RequestError> {
    match &found.reading {
        Reading::Strong { revision, value } => Ok((*revision, value.clone())),
        other => Err(RequestError::OtherKind(other.kind())),
    }
}

fn no_log() -> RequestError {
    RequestError::Limit(
        "NAME/last or NAME/first holds something else than a number of this log".into(),
    )
}
