//! The state of a connection, and the way of a command through it: authentication, authorization, MULTI, dispatch.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use parking_lot::Mutex;

use crate::tokens::Grant;
use atoll_client::{Kind, Options, QuorumRequest};
use atoll_wire::Right;
use bytes::Bytes;

use crate::redis::{
    Door,
    arguments::leading_choices,
    commands::{Action, Call, Transaction},
    error::{Error, Result},
    reply::{Protocol, Reply},
    store::{
        Store,
        history::History,
        strong::{Versions, check_key_count},
    },
};

/// Most commands between MULTI and EXEC.
const QUEUED_MAX: usize = 1000;

pub(crate) struct Session<'a> {
    pub(crate) door: &'a Door,
    pub(crate) id: usize,
    pub(crate) protocol: Protocol,
    /// The token, and what it stood for at the last command.
    pub(crate) login: Option<(String, Arc<Grant>)>,
    pub(crate) database: usize,
    /// The token's defaults, and ATOLL.USE on top of them.
    pub(crate) options: Options,
    pub(crate) labels: Labels,
    pub(crate) multi: Option<Multi>,
    pub(crate) watched: Versions,
    pub(crate) history: Mutex<History>,
    pub(crate) has_quit: bool,
    sequence: u64,
}

/// What the client says about itself.
#[derive(Default)]
pub(crate) struct Labels {
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) version: String,
}

/// The commands since MULTI.
#[derive(Default)]
pub(crate) struct Multi {
    calls: Vec<Call>,
    pub(crate) bytes: usize,
    /// A command could not be queued, so EXEC will fail.
    is_aborted: bool,
    /// MULTI itself was refused. Clients send their commands without waiting for that reply, and those must not run one by one.
    is_refused: bool,
}

impl<'a> Session<'a> {
    pub(crate) fn new(door: &'a Door) -> Self {
        Session::with_id(door, door.connections_total.fetch_add(1, Relaxed) + 1)
    }

    pub(crate) fn with_id(door: &'a Door, id: usize) -> Self {
        Session {
            door,
            id,
            protocol: Protocol::Resp2,
            login: None,
            database: 0,
            options: Options::default(),
            labels: Labels::default(),
            multi: None,
            watched: Versions::new(),
            history: Mutex::default(),
            has_quit: false,
            sequence: 0,
        }
    }

    /// Finds the command, and checks its arity and that the token allows it.
    pub(crate) fn admit(&mut self, mut words: Vec<Bytes>) -> Result<Call> {
        self.sequence += 1;
        self.door.commands_total.fetch_add(1, Relaxed);
        // each time, so that a revocation reaches connections that are open
        self.login = self
            .login
            .take()
            .and_then(|(token, _)| self.door.tokens.find(&token).map(|grant| (token, grant)));
        let mut options = self.options.clone();
        if words[0].eq_ignore_ascii_case(b"ATOLL.WITH") {
            words = leading_choices(&mut options, &words[1..])?.to_vec();
        }
        let call = Call::new(words, options, self.sequence)?;
        if matches!(call.command.action, Action::Open(_)) {
            return Ok(call);
        }
        let (_, grant) = self.login.as_ref().ok_or(Error::NO_AUTH)?;
        let bucket = &self.door.databases[self.database];
        match call.command.right().filter(|right| !grant.allows(*right, bucket)) {
            None => Ok(call),
            Some(right) => Err(not_permitted(grant, right, bucket)),
        }
    }

    pub(crate) async fn run_on_data(&self, call: Call) -> Result<Reply> {
        self.while_permitted(call.command.right(), async {
            self.store(&call).await?.run(&call).await
        })
        .await
    }

    /// Checks the token before and after `work`, since it may be revoked while a command waits.
    async fn while_permitted<T>(
        &self,
        right: Option<Right>,
        work: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        self.check_again(right)?;
        let outcome = work.await;
        match self.check_again(right) {
            Ok(()) => outcome,
            Err(refusal) if right > Some(Right::Read) => Err(Error::uncertain(refusal.0)),
            Err(refusal) => Err(refusal),
        }
    }

    fn check_again(&self, right: Option<Right>) -> Result<()> {
        let grant = self.login.as_ref().and_then(|(_, grant)| self.door.tokens.find_again(grant));
        let (grant, bucket) = (grant.ok_or(Error::NO_AUTH)?, &self.door.databases[self.database]);
        match right.filter(|right| !grant.allows(*right, bucket)) {
            None => Ok(()),
            Some(right) => Err(not_permitted(&grant, right, bucket)),
        }
    }

    /// Runs or queues what [`Session::admit`] returned, while no other command of the connection runs.
    pub(crate) async fn run_alone(&mut self, admitted: Result<Call>) -> Result<Reply> {
        if let Some(multi) = &mut self.multi
            && !admitted.as_ref().is_ok_and(|call| call.command.is_never_queued())
        {
            return admitted
                .and_then(|call| multi.queue(call))
                .inspect_err(|_| multi.is_aborted = true);
        }
        let call = admitted?;
        match call.command.action {
            Action::Open(run) | Action::Session(run) => run(self, call.arguments()),
            Action::Stateless(run) => run(call.arguments()),
            Action::Data(..) => self.run_on_data(call).await,
            Action::Listing(listing) => {
                let run = async { listing.run(&self.store(&call).await?, call.arguments()).await };
                self.while_permitted(call.command.right(), run).await
            }
            Action::Transaction(step) => self.transaction(step, &call).await,
        }
    }

    async fn transaction(&mut self, step: Transaction, call: &Call) -> Result<Reply> {
        match (step, self.multi.is_some()) {
            (Transaction::Multi, true) => Err(Error::new("ERR MULTI calls can not be nested")),
            (Transaction::Watch, true) => Err(Error::new("ERR WATCH inside MULTI is not allowed")),
            (Transaction::Exec, false) => Err(Error::new("ERR EXEC without MULTI")),
            (Transaction::Discard, false) => Err(Error::new("ERR DISCARD without MULTI")),
            (Transaction::Multi, false) => {
                let outcome = self.strong_store(call).await.map(|_| Reply::OK);
                self.multi = Some(Multi { is_refused: outcome.is_err(), ..Multi::default() });
                outcome
            }
            (Transaction::Watch, false) => {
                let mut new: BTreeSet<&Bytes> = call.arguments().iter().collect();
                new.retain(|key| !self.watched.contains_key(*key));
                check_key_count(self.watched.len() + new.len())?;
                let versions = self.strong_store(call).await?.load(new).await?.versions();
                self.watched.extend(versions);
                Ok(Reply::OK)
            }
            (Transaction::Discard, true) => {
                (self.multi, self.watched) = (None, Versions::new());
                Ok(Reply::OK)
            }
            (Transaction::Exec, true) => {
                let watched = std::mem::take(&mut self.watched);
                let multi =
                    self.multi.take().filter(|multi| !multi.is_aborted && !multi.is_refused);
                let multi = multi.ok_or(Error::new(
                    "EXECABORT Transaction discarded because of previous errors.",
                ))?;
                let right = multi.calls.iter().filter_map(|call| call.command.right()).max();
                let run =
                    async { self.strong_store(call).await?.transact(&multi.calls, &watched).await };
                let replies = self.while_permitted(right, run).await?;
                Ok(replies.map_or(Reply::NullArray, Reply::array))
            }
        }
    }

    async fn store(&self, call: &Call) -> Result<Store<'_>> {
        let Session { door, history, .. } = self;
        let name = &door.databases[self.database];
        let (bucket, definition) = door.client.bucket_named(name).await.map_err(Error::of_read)?;
        let mut options = Options { bucket: Some(name.clone()), ..call.options.clone() };
        if definition.kind == Kind::Strong {
            options.quorum = QuorumRequest::default(); // always a majority; one token serves all databases
        }
        Ok(Store { door, bucket, kind: definition.kind, options, history, sequence: call.sequence })
    }

    async fn strong_store(&self, call: &Call) -> Result<Store<'_>> {
        let store = Some(self.store(call).await?).filter(|store| store.kind == Kind::Strong);
        store.ok_or_else(|| self.door.needs_order(call.command.name))
    }
}

impl Multi {
    fn queue(&mut self, call: Call) -> Result<Reply> {
        if self.is_refused {
            return Err(Error::refused("MULTI was refused, so nothing runs until EXEC or DISCARD"));
        }
        if !matches!(call.command.action, Action::Data(..) | Action::Stateless(_)) {
            return Err(Error::new("ERR Command not allowed inside a transaction"));
        }
        if self.calls.len() == QUEUED_MAX {
            return Err(Error::refused(format!("a transaction has at most {QUEUED_MAX} commands")));
        }
        self.bytes += size_of::<Call>() + size_of_val(call.arguments());
        self.bytes += call.arguments().iter().map(Bytes::len).sum::<usize>();
        self.calls.push(call);
        Ok(Reply::Status("QUEUED"))
    }
}

fn not_permitted(grant: &Grant, right: Right, bucket: &str) -> Error {
    let way_out = format!("`atoll serve token create NAME --may {right}` makes one that may");
    format!("NOPERM the token `{}` may not {right} `{bucket}`; {way_out}", grant.name).into()
}
