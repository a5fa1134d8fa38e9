//! What one reader and writer has seen, key by key.
//!
//! At R = 1 and W = 1 two reads may be answered by two owners of which one is behind. In a session they cannot go back: with
//! each request a session sends what it has seen of the key, and the coordinator asks further owners until the answer
//! knows all of that, or says `session not satisfied`. So, for each key and at any R and W (the four guarantees of Terry and
//! others, "Session guarantees for weakly consistent replicated data", 1994):
//!
//! | guarantee | because |
//! |---|---|
//! | read your writes | the event of each own write is part of what must be known |
//! | monotonic reads | so is all that a read was answered with |
//! | monotonic writes, writes follow reads | a write is coordinated by a copy that knows all of that, and brings it to the others |
//!
//! A session that lives in memory also makes increments repeatable. It sends its running total of each counter, so the same
//! increment counts once however often it is sent, and one that ended `unknown` becomes certain with the next one of the
//! session. In a file there are no totals, because files are copied and restored: [`counting`] says what that means.
//!
//! A session whose file went back in time, or is used in two places, is another reader. It has seen what its file says, no
//! more, and nothing that it writes or counts is lost.
//!
//! ```no_run
//! # async fn example(client: &atoll_client::Client) -> Result<(), atoll_client::RequestError> {
//! use atoll_client::Options;
//!
//! let mut session = client.session();
//! session.put(b"cart:7", "two apples", &Options::default()).await?;
//! let read = session.get(b"cart:7", &Options::default()).await?; // sees it, whoever answers
//! session.increment(b"visits", 1, &Options::default()).await?; // in a bucket of counters
//! # Ok(())
//! # }
//! ```

pub(crate) mod counting;
pub(crate) mod file;

use std::{collections::BTreeMap, path::Path};

use atoll_antientropy::{ContextToken, Increment, Kind, Operation};
use atoll_wire::{Effect, ErrorCode};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use counting::{Totals, only_counts};

use crate::{
    Client, GetReply, Options, ReadReply, RequestError, SessionFile, SessionFileError, WriteReply,
};

/// Keys a session remembers. It cannot forget one of them and keep its promise, so past that it refuses to read or write
/// others; a new session is cheap. Counting goes on. It adds up as many counters, and leaves further ones to their coordinators.
pub const SESSION_KEYS_MAX: usize = 10_000;

/// One reader and writer. It does one thing after the other: that is what its promises are about.
pub struct Session<'a> {
    client: &'a Client,
    state: SessionState,
    file: Option<SessionFile>,
    /// What it has counted; none if it lies in a file.
    totals: Option<Totals>,
    /// Whether it remembers what it has seen, or counts only.
    remembers: bool,
    unsaved: Option<SessionFileError>,
}

/// What a session is made of; a [`SessionFile`] holds it between two runs of a program.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SessionState {
    /// The cluster it belongs to.
    pub(crate) cluster: [u8; 16],
    /// The token of what it has seen.
    seen: BTreeMap<Name, Bytes>,
}

/// A bucket's id and a key in it.
type Name = ([u8; 16], Bytes);

impl SessionState {
    /// Has seen nothing.
    pub(crate) fn new(cluster: [u8; 16]) -> Self {
        SessionState { cluster, seen: BTreeMap::new() }
    }

    /// What a read or a change of this key must come after, as it travels. An increment of a key for which there is no room
    /// comes after nothing: the session will not read that key, so it cannot miss it there.
    fn seen_before(
        &self,
        name: &Name,
        change: Option<&Operation>,
    ) -> Result<Option<Bytes>, RequestError> {
        match self.has_room_for(name) {
            true => Ok(Some(self.seen.get(name).cloned().unwrap_or_default())),
            false if change.is_some_and(only_counts) => Ok(None),
            false => Err(RequestError::Session(format!(
                "the session has seen {SESSION_KEYS_MAX} keys, as many as it can remember; begin a new one"
            ))),
        }
    }

    fn has_room_for(&self, name: &Name) -> bool {
        self.seen.len() < SESSION_KEYS_MAX || self.seen.contains_key(name)
    }
}

impl Client {
    /// A new session, which lives as long as this value.
    pub fn session(&self) -> Session<'_> {
        let state = SessionState::new(self.view().cluster().0);
        let totals = Some(Totals::new());
        Session { client: self, state, file: None, totals, remembers: true, unsaved: None }
    }

    /// The session in a file, or a new one that is kept there from now on. Nobody else uses the file meanwhile.
    ///
    /// # Errors
    /// See [`SessionFileError`]: the file of another cluster, or no session at all; it is in use.
    pub fn session_in(&self, path: &Path) -> Result<Session<'_>, SessionFileError> {
        let (file, state) = SessionFile::open(path, self.view().cluster().0)?;
        let file = Some(file);
        Ok(Session { client: self, state, file, totals: None, remembers: true, unsaved: None })
    }
}

/// For a session that somebody else remembers, key by key, such as whoever speaks to a server of ours. Who has seen nothing yet hands over an
/// empty token.
impl Client {
    /// Reads what there is under a key. The answer knows all that was seen, and its context is what was seen from now on.
    ///
    /// # Errors
    /// See [`RequestError`]; `session not satisfied` says what is missing.
    pub async fn read_having_seen(
        &self,
        key: &[u8],
        seen: &ContextToken,
        options: &Options,
    ) -> Result<ReadReply, RequestError> {
        self.read_after(key, Some(seen.as_bytes().clone()), options).await
    }

    /// Does what an operation says, after all that was seen; [`WriteReply::seen`] is what was seen from now on.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn change_having_seen(
        &self,
        key: &[u8],
        operation: &Operation,
        context: Option<&ContextToken>,
        seen: &ContextToken,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let seen = Some(seen.as_bytes().clone());
        self.change_after(key, operation, context, seen, options).await
    }
}

impl Session<'_> {
    /// Counts, and remembers nothing of what it has seen.
    #[must_use]
    pub fn for_counting(self) -> Self {
        Session { remembers: false, ..self }
    }

    /// Reads what there is under a key, of whatever kind it is.
    ///
    /// # Errors
    /// See [`RequestError`]; `session not satisfied` says what is missing.
    pub async fn read(&mut self, key: &[u8], options: &Options) -> Result<ReadReply, RequestError> {
        let name = self.name(key, options).await?;
        let seen = match self.remembers {
            true => self.state.seen_before(&name, None)?,
            false => None,
        };
        let reply = self.client.read_after(key, seen, options).await?;
        if let Some(context) = &reply.context {
            self.remember(name, context);
        }
        Ok(reply)
    }

    /// Reads all current values of a key whose values are plain bytes.
    ///
    /// # Errors
    /// As [`Session::read`].
    pub async fn get(&mut self, key: &[u8], options: &Options) -> Result<GetReply, RequestError> {
        self.read(key, options).await?.into_values()
    }

    /// Stores a value in place of everything that this session has seen of the key.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn put(
        &mut self,
        key: &[u8],
        value: impl Into<Bytes>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let put = Operation::Put { value: value.into(), expires_ms: None };
        let context = self.context(key, options).await?;
        self.change(key, &put, context.as_ref(), options).await
    }

    /// Adds to a counter, once.
    ///
    /// # Errors
    /// See [`RequestError`]. If it ends `unknown`, do not repeat it. In a session in memory it has been asked twice then, and the
    /// next increment makes it certain. In a file it stays unknown, unless it had a number ([`Options::operation`]): with the
    /// same number it may be repeated.
    pub async fn increment(
        &mut self,
        key: &[u8],
        by: i64,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let once = Operation::Increment(Increment::Once(by));
        self.change(key, &once, None, options).await
    }

    /// What this session has seen of a key, to be handed to a change that replaces it.
    ///
    /// # Errors
    /// There is no such bucket.
    pub async fn context(
        &self,
        key: &[u8],
        options: &Options,
    ) -> Result<Option<ContextToken>, RequestError> {
        let name = self.name(key, options).await?;
        let seen = self.state.seen.get(&name).filter(|seen| !seen.is_empty());
        Ok(seen.map(|seen| ContextToken::from(seen.clone())))
    }

    /// Does what an operation says, after all that this session has seen of the key. Increments become this session's.
    ///
    /// # Errors
    /// See [`RequestError`].
    pub async fn change(
        &mut self,
        key: &[u8],
        operation: &Operation,
        context: Option<&ContextToken>,
        options: &Options,
    ) -> Result<WriteReply, RequestError> {
        let name = self.name(key, options).await?;
        let seen = match self.remembers {
            true => self.state.seen_before(&name, Some(operation))?,
            false => None,
        };
        let client = self.client;
        let is_strong = client.bucket(options).await?.definition().kind == Kind::Strong;
        let send = async |operation: &Operation| {
            client.change_after(key, operation, context, seen.clone(), options).await
        };
        let outcome = match &mut self.totals {
            Some(totals) if options.operation.is_none() && !is_strong => {
                let (counted, added) = totals.add(&name, operation);
                match send(&counted).await {
                    Err(error) if !added.is_empty() && has_no_room(&error) => {
                        totals.leave_to_coordinators(added);
                        send(&totals.add(&name, operation).0).await
                    }
                    Err(error) if error.effect() == Effect::NotApplied => {
                        totals.take_back(&added);
                        Err(error)
                    }
                    outcome => outcome,
                }
            }
            _ => send(operation).await,
        };
        if let Ok(reply) = &outcome {
            self.remember(name, reply.seen());
        }
        outcome
    }

    /// Why its file is older than the session, if it could not be written. What was asked for was done all the same, and is
    /// remembered as long as this value lives.
    pub fn unsaved(&self) -> Option<&SessionFileError> {
        self.unsaved.as_ref()
    }

    async fn name(&self, key: &[u8], options: &Options) -> Result<Name, RequestError> {
        let bucket = self.client.bucket(options).await?;
        Ok((bucket.id.0, Bytes::copy_from_slice(key)))
    }

    /// An answer is worth more than its memory: if the file cannot be written that is said by [`Session::unsaved`].
    fn remember(&mut self, name: Name, context: &ContextToken) {
        let has_room = self.state.has_room_for(&name);
        if !self.remembers || !has_room || context.as_bytes().is_empty() {
            return;
        }
        self.state.seen.insert(name, context.as_bytes().clone());
        if let Some(file) = &self.file {
            self.unsaved = file.save(&self.state).err();
        }
    }
}

/// Whether a counter refuses another session. It has counted nothing then.
fn has_no_room(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure)
        if failure.code == ErrorCode::TooManySessions && failure.effect == Effect::NotApplied)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A session that has seen 10,000 keys refuses to read another one, and counts on it all the same.
    #[test]
    fn counting_goes_on_in_a_session_that_is_full() {
        let name = |key: usize| ([7; 16], Bytes::from(key.to_string()));
        let mut state = SessionState::new([1; 16]);
        for key in 0..SESSION_KEYS_MAX {
            state.seen.insert(name(key), "token".into());
        }
        let (known, new) = (name(5), name(SESSION_KEYS_MAX));
        let increment = Operation::Increment(Increment::Once(1));
        for change in [None, Some(&Operation::Enable), Some(&increment)] {
            let seen = state.seen_before(&known, change).expect("it is remembered");
            assert_eq!(seen, Some("token".into()));
        }
        assert_eq!(state.seen_before(&new, Some(&increment)).expect("it counts"), None);
        for change in [None, Some(&Operation::Enable)] {
            let refused =
                state.seen_before(&new, change).expect_err("it could not keep its promise");
            assert!(refused.to_string().contains("begin a new one"), "{refused}");
        }
    }
}
