//! Per-connection state and command processing: authentication, authorization, MULTI and dispatch.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering::Relaxed},
};

use parking_lot::Mutex;

use crate::{
    quota::{Pool, connections::ConnectionHandle},
    tokens::TokenGrant,
};
use atoll_client::{Kind, Options, QuorumRequest};
use atoll_wire::Right;
use bytes::Bytes;

use crate::redis::{
    RedisGateway,
    arguments::apply_leading_options,
    commands::{CommandAction, CommandCall, TransactionCommand},
    error::{RedisError, RedisResult},
    reply::{RespReply, RespVersion},
    store::{
        DatabaseHandle,
        history::ConnectionHistory,
        strong::{KeyVersions, check_key_count},
    },
};

/// The maximum number of commands between MULTI and EXEC.
const QUEUED_MAX: usize = 1000;

pub(crate) struct RedisSession<'a> {
    pub(crate) gateway: &'a RedisGateway,
    pub(crate) connection: ConnectionHandle,
    pub(crate) id: usize,
    pub(crate) protocol: RespVersion,
    /// The token, and its grant as of the last command.
    pub(crate) login: Option<(String, Arc<TokenGrant>)>,
    pub(crate) database: usize,
    /// The token's default options with the ATOLL.USE overrides applied.
    pub(crate) options: Options,
    pub(crate) labels: ClientLabels,
    pub(crate) multi: Option<QueuedTransaction>,
    pub(crate) watched: KeyVersions,
    pub(crate) history: Mutex<ConnectionHistory>,
    pub(crate) has_quit: bool,
    sequence: u64,
}

/// The names that the client has set with CLIENT SETNAME and SETINFO.
#[derive(Default)]
pub(crate) struct ClientLabels {
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) version: String,
}

/// The commands queued since MULTI.
#[derive(Default)]
pub(crate) struct QueuedTransaction {
    calls: Vec<CommandCall>,
    pub(crate) bytes: usize,
    /// A command could not be queued, so EXEC will fail.
    is_aborted: bool,
    /// MULTI itself was rejected. Clients send their commands without waiting for that reply, and
    /// those must not run individually.
    is_rejected: bool,
}

impl<'a> RedisSession<'a> {
    pub(crate) fn new(gateway: &'a RedisGateway, connection: ConnectionHandle) -> Self {
        RedisSession::with_id(
            gateway,
            connection,
            gateway.connections_total.fetch_add(1, Relaxed) + 1,
        )
    }

    pub(crate) fn with_id(
        gateway: &'a RedisGateway,
        connection: ConnectionHandle,
        id: usize,
    ) -> Self {
        RedisSession {
            gateway,
            connection,
            id,
            protocol: RespVersion::Resp2,
            login: None,
            database: 0,
            options: Options::default(),
            labels: ClientLabels::default(),
            multi: None,
            watched: KeyVersions::new(),
            history: Mutex::default(),
            has_quit: false,
            sequence: 0,
        }
    }

    /// Finds the command, and checks its arity and that the token allows it.
    pub(crate) fn admit(&mut self, mut argv: Vec<Bytes>) -> RedisResult<CommandCall> {
        self.sequence += 1;
        self.gateway.commands_total.fetch_add(1, Relaxed);
        // look the token up for every command, so that revocation affects open connections
        // keep the login, because clients do not authenticate again on an open connection
        if self.login.is_some() && self.gateway.tokens.is_unavailable() {
            return Err(RedisError::new("LOADING the gateway cannot load its token file"));
        }
        self.login = self
            .login
            .take()
            .and_then(|(token, _)| self.gateway.tokens.find(&token).map(|grant| (token, grant)));
        self.connection.identify(self.login.as_ref().map(|(_, grant)| grant.name.as_str()));
        let mut options = self.options.clone();
        if argv[0].eq_ignore_ascii_case(b"ATOLL.WITH") {
            argv = apply_leading_options(&mut options, &argv[1..])?.to_vec();
        }
        let call = CommandCall::new(argv, options, self.sequence)?;
        if matches!(call.command.action, CommandAction::Unauthenticated(_)) {
            return Ok(call);
        }
        let (_, grant) = self.login.as_ref().ok_or(RedisError::NO_AUTH)?;
        let bucket = &self.gateway.databases[self.database];
        match call.command.right().filter(|right| !grant.allows(*right, bucket)) {
            None => Ok(call),
            Some(right) => Err(not_permitted(grant, right, bucket)),
        }
    }

    pub(crate) async fn run_data_command(&self, call: CommandCall) -> RedisResult<RespReply> {
        self.while_permitted(call.command.right(), async {
            self.store(&call).await?.run(&call).await
        })
        .await
    }

    /// Checks the token before and after `work`, since it may be revoked while a command waits.
    async fn while_permitted<T>(
        &self,
        right: Option<Right>,
        work: impl Future<Output = RedisResult<T>>,
    ) -> RedisResult<T> {
        let _busy = self.connection.busy();
        let _slot = self.connection.account().acquire(Pool::Requests, 1).await;
        self.recheck_permission(right)?;
        let outcome = work.await;
        match self.recheck_permission(right) {
            Ok(()) => outcome,
            Err(denied) if right > Some(Right::Read) => Err(RedisError::uncertain(denied.0)),
            Err(denied) => Err(denied),
        }
    }

    fn recheck_permission(&self, right: Option<Right>) -> RedisResult<()> {
        let grant =
            self.login.as_ref().and_then(|(_, grant)| self.gateway.tokens.revalidate(grant));
        let (grant, bucket) =
            (grant.ok_or(RedisError::NO_AUTH)?, &self.gateway.databases[self.database]);
        match right.filter(|right| !grant.allows(*right, bucket)) {
            None => Ok(()),
            Some(right) => Err(not_permitted(&grant, right, bucket)),
        }
    }

    /// Runs or queues the result of [`RedisSession::admit`] while no other command of the
    /// connection runs.
    pub(crate) async fn run_alone(
        &mut self,
        admitted: RedisResult<CommandCall>,
    ) -> RedisResult<RespReply> {
        if let Some(multi) = &mut self.multi
            && !admitted.as_ref().is_ok_and(|call| call.command.is_never_queued())
        {
            return admitted
                .and_then(|call| multi.queue(call))
                .inspect_err(|_| multi.is_aborted = true);
        }
        let call = admitted?;
        match call.command.action {
            CommandAction::Unauthenticated(run) | CommandAction::Session(run) => {
                run(self, call.arguments())
            }
            CommandAction::Stateless(run) => run(call.arguments()),
            CommandAction::Data(..) => self.run_data_command(call).await,
            CommandAction::Listing(listing) => {
                let run = async { listing.run(&self.store(&call).await?, call.arguments()).await };
                self.while_permitted(call.command.right(), run).await
            }
            CommandAction::Transaction(step) => self.transaction(step, &call).await,
        }
    }

    async fn transaction(
        &mut self,
        step: TransactionCommand,
        call: &CommandCall,
    ) -> RedisResult<RespReply> {
        match (step, self.multi.is_some()) {
            (TransactionCommand::Multi, true) => {
                Err(RedisError::new("ERR MULTI calls can not be nested"))
            }
            (TransactionCommand::Watch, true) => {
                Err(RedisError::new("ERR WATCH inside MULTI is not allowed"))
            }
            (TransactionCommand::Exec, false) => Err(RedisError::new("ERR EXEC without MULTI")),
            (TransactionCommand::Discard, false) => {
                Err(RedisError::new("ERR DISCARD without MULTI"))
            }
            (TransactionCommand::Multi, false) => {
                let outcome = self.strong_store(call).await.map(|_| RespReply::OK);
                self.multi = Some(QueuedTransaction {
                    is_rejected: outcome.is_err(),
                    ..QueuedTransaction::default()
                });
                outcome
            }
            (TransactionCommand::Watch, false) => {
                let mut new: BTreeSet<&Bytes> = call.arguments().iter().collect();
                new.retain(|key| !self.watched.contains_key(*key));
                check_key_count(self.watched.len() + new.len())?;
                let versions = self.strong_store(call).await?.load(new).await?.versions();
                self.watched.extend(versions);
                Ok(RespReply::OK)
            }
            (TransactionCommand::Discard, true) => {
                (self.multi, self.watched) = (None, KeyVersions::new());
                Ok(RespReply::OK)
            }
            (TransactionCommand::Exec, true) => {
                let watched = std::mem::take(&mut self.watched);
                let multi =
                    self.multi.take().filter(|multi| !multi.is_aborted && !multi.is_rejected);
                let multi = multi.ok_or(RedisError::new(
                    "EXECABORT Transaction discarded because of previous errors.",
                ))?;
                let right = multi.calls.iter().filter_map(|call| call.command.right()).max();
                let run =
                    async { self.strong_store(call).await?.transact(&multi.calls, &watched).await };
                let replies = self.while_permitted(right, run).await?;
                Ok(replies.map_or(RespReply::NullArray, RespReply::array))
            }
        }
    }

    async fn store(&self, call: &CommandCall) -> RedisResult<DatabaseHandle<'_>> {
        let RedisSession { gateway, history, .. } = self;
        let name = &gateway.databases[self.database];
        let (bucket, definition) =
            gateway.client.bucket_named(name).await.map_err(RedisError::from_read)?;
        let mut options = Options { bucket: Some(name.clone()), ..call.options.clone() };
        if definition.kind == Kind::Strong {
            // strong buckets always use a majority, and the token's options apply to all databases
            options.quorum = QuorumRequest::default();
        }
        Ok(DatabaseHandle {
            gateway,
            connection: &self.connection,
            bucket,
            kind: definition.kind,
            options,
            history,
            sequence: call.sequence,
        })
    }

    async fn strong_store(&self, call: &CommandCall) -> RedisResult<DatabaseHandle<'_>> {
        let store = Some(self.store(call).await?).filter(|store| store.kind == Kind::Strong);
        store.ok_or_else(|| self.gateway.strong_required_error(call.command.name))
    }
}

impl QueuedTransaction {
    fn queue(&mut self, call: CommandCall) -> RedisResult<RespReply> {
        if self.is_rejected {
            return Err(RedisError::unsupported(
                "MULTI was rejected, so commands are ignored until EXEC or DISCARD",
            ));
        }
        if !matches!(call.command.action, CommandAction::Data(..) | CommandAction::Stateless(_)) {
            return Err(RedisError::new("ERR Command not allowed inside a transaction"));
        }
        if self.calls.len() == QUEUED_MAX {
            return Err(RedisError::unsupported(format!(
                "a transaction can have at most {QUEUED_MAX} commands"
            )));
        }
        self.bytes += size_of::<CommandCall>() + size_of_val(call.arguments());
        self.bytes += call.arguments().iter().map(Bytes::len).sum::<usize>();
        self.calls.push(call);
        Ok(RespReply::Status("QUEUED"))
    }
}

fn not_permitted(grant: &TokenGrant, right: Right, bucket: &str) -> RedisError {
    let remedy = format!("create a token with `atoll serve token create NAME --allow {right}`");
    format!(
        "NOPERM token `{}` has no {right} permission on bucket `{bucket}`; {remedy}",
        grant.name
    )
    .into()
}
