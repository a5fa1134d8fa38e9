//! Per-connection state and command processing: authentication, authorization, MULTI and dispatch.

use std::{
    collections::BTreeSet,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use atoll_client::{Kind, Options, QuorumRequest, Ttl};
use atoll_wire::Right;
use bytes::Bytes;
use itertools::Itertools as _;
use parking_lot::Mutex;

use super::clock::now_ms;
use crate::{
    quota::{Pool, connections::ConnectionHandle},
    redis::{
        RedisGateway,
        arguments::{apply_leading_options, integer, sets_staleness_bound},
        commands::{
            CommandAction::{Data, Listing, Session, Stateless, Transaction, Unauthenticated},
            CommandCall, TransactionCommand,
        },
        error::{CommandResult, ErrorKind, RedisError, RedisResult},
        gateway::check_database,
        pipeline::PipelineState,
        reply::{RespReply, RespVersion},
        scripting::ConnectionScripts,
        store::{
            DatabaseHandle,
            history::ConnectionHistory,
            strong::{COMMAND_TIMEOUT, KeyVersions, check_key_count, start_timeout},
        },
    },
    tokens::TokenGrant,
};

/// The last reply of a connection whose token is no longer valid.
pub(crate) const TOKEN_ENDED: RedisError =
    RedisError::new("NOAUTH the token was revoked or has expired");

const TOKENS_UNAVAILABLE: &str = "the gateway cannot check tokens with the cluster";

pub(crate) struct RedisSession<'a> {
    pub(crate) gateway: &'a RedisGateway,
    pub(crate) connection: ConnectionHandle,
    pub(crate) id: usize,
    pub(crate) protocol: RespVersion,
    /// The grant of the connection's token, as of the last command.
    pub(crate) login: Option<Arc<TokenGrant>>,
    pub(crate) database: usize,
    /// The token's default options with the ATOLL.USE overrides applied.
    pub(crate) options: Options,
    /// True if ATOLL.USE has set the staleness bound in `options`.
    pub(crate) is_bound_explicit: bool,
    pub(crate) labels: ClientLabels,
    pub(crate) multi: Option<QueuedTransaction>,
    pub(crate) watched: KeyVersions,
    pub(crate) history: Mutex<ConnectionHistory>,
    pub(crate) pipeline: Mutex<PipelineState>,
    pub(crate) has_quit: bool,
    /// Becomes true when the client has gone, so that its waiting commands are dropped.
    pub(crate) is_abandoned: Arc<AtomicBool>,
    scripts: ConnectionScripts,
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
    calls: Vec<Arc<CommandCall>>,
    /// The database after the queued SELECT commands.
    selected: usize,
    /// The database of the watched keys and the queued data commands, if there are any.
    target: Option<usize>,
    pub(crate) bytes: usize,
    /// A command could not be queued, so EXEC will fail.
    is_aborted: bool,
    /// MULTI itself was rejected. Clients send their commands without waiting for that reply, and
    /// those must not run individually.
    is_rejected: bool,
}

impl<'a> RedisSession<'a> {
    pub(crate) fn new(gateway: &'a RedisGateway, connection: ConnectionHandle, id: usize) -> Self {
        RedisSession {
            gateway,
            connection,
            id,
            protocol: RespVersion::Resp2,
            login: None,
            database: 0,
            options: Options::default(),
            is_bound_explicit: false,
            labels: ClientLabels::default(),
            multi: None,
            watched: KeyVersions::new(),
            history: Mutex::default(),
            pipeline: Mutex::default(),
            has_quit: false,
            is_abandoned: Arc::default(),
            scripts: ConnectionScripts::default(),
            sequence: 0,
        }
    }

    /// Fetches the token in an AUTH or HELLO command from the cluster.
    pub(crate) async fn look_up_token(&self, argv: &[Bytes]) -> RedisResult {
        let is = |argument: &Bytes, name: &str| argument.eq_ignore_ascii_case(name.as_bytes());
        let token = match argv {
            [name, .., token] if is(name, "AUTH") => Some(token),
            [name, options @ ..] if is(name, "HELLO") => {
                options.windows(3).find(|option| is(&option[0], "AUTH")).map(|option| &option[2])
            }
            _ => None,
        };
        let Some(token) = token.and_then(|token| str::from_utf8(token).ok()) else { return Ok(()) };
        self.gateway.tokens.prepare(token).await.map_err(|_| self.tokens_unavailable())
    }

    /// Returns the error for a token that cannot be checked. After `LOADING` at any position,
    /// redis-py sends the whole pipeline again, so that code is safe only before the first command.
    fn tokens_unavailable(&self) -> RedisError {
        match self.login {
            Some(_) => ErrorKind::TryAgain.constant(TOKENS_UNAVAILABLE),
            None => format!("LOADING {TOKENS_UNAVAILABLE}").into(),
        }
    }

    /// Returns true if the connection's token has been revoked or has expired.
    pub(crate) fn has_token_ended(&self) -> bool {
        self.login.as_ref().is_some_and(|grant| self.gateway.tokens.has_ended(grant))
    }

    /// Finds the command, and checks its arity and that the token allows it.
    pub(crate) fn admit(&mut self, mut argv: Vec<Bytes>) -> RedisResult<CommandCall> {
        self.sequence += 1;
        self.gateway.commands_total.fetch_add(1, Relaxed);
        // keep the login, because clients do not authenticate again on an open connection
        if self.login.is_some()
            && self.gateway.tokens.is_unavailable()
            // without MULTI, the commands of its transaction could run individually
            && !argv[0].eq_ignore_ascii_case(b"MULTI")
        {
            return Err(self.tokens_unavailable());
        }
        // look the token up for every command, so that revocation affects open connections
        if let Some(grant) = &mut self.login {
            let Some(current) = self.gateway.tokens.revalidate(grant) else {
                self.has_quit = true;
                return Err(TOKEN_ENDED);
            };
            *grant = current;
        }
        self.connection.identify(self.login.as_ref().map(|grant| grant.name.as_str()));
        let mut options = self.options.clone();
        let mut is_bound_explicit = self.is_bound_explicit;
        if argv[0].eq_ignore_ascii_case(b"ATOLL.WITH") {
            is_bound_explicit |= sets_staleness_bound(&options, &argv[1..]);
            argv = apply_leading_options(&mut options, &argv[1..])?.to_vec();
        }
        let mut call = CommandCall::new(argv, options, self.sequence)?;
        call.is_bound_explicit = is_bound_explicit;
        if matches!(call.command.action, Unauthenticated(_)) {
            return Ok(call);
        }
        let grant = self.login.as_ref().ok_or(RedisError::NO_AUTH)?;
        let database = self.multi.as_ref().map_or(self.database, |multi| multi.selected);
        let bucket = &self.gateway.databases[database];
        if grant.allows(Right::Read, bucket) {
            let is_queued = self.multi.is_some();
            self.gateway.scripts.admit(&mut call, grant, bucket, &mut self.scripts, is_queued);
        }
        check_permission(grant, call.right(), bucket)?;
        Ok(call)
    }

    /// Returns true unless the selected database is known not to be strong.
    pub(crate) async fn orders_pipelines(&self) -> bool {
        let bucket = self.gateway.client.bucket_named(&self.gateway.databases[self.database]).await;
        !bucket.is_ok_and(|(_, definition)| definition.kind != Kind::Strong)
    }

    /// Runs one or more of the first `calls`, which are data commands on any keys, so that they
    /// take effect in order. Returns their replies.
    pub(crate) async fn run_next_step(&self, calls: &[Arc<CommandCall>]) -> Vec<CommandResult> {
        let calls = leading_alike(calls);
        loop {
            let Some(step) = self.pipeline.lock().combine(calls) else { break };
            let combined = &calls[..step.commands];
            let run = async { self.store(&calls[0]).await?.run_combined(combined).await };
            match self.while_permitted(combined, run).await {
                Ok(replies) => {
                    self.pipeline.lock().complete(step, replies.len());
                    self.record_replies(replies.iter());
                    return replies;
                }
                Err(error) if error.is_uncertain() => {
                    self.pipeline.lock().record_unavailable();
                    return vec![Err(error); combined.len()];
                }
                Err(_) => self.pipeline.lock().shrink(step),
            }
        }
        let same_keys = calls.iter().take_while(|call| call.keys().eq(calls[0].keys())).count();
        let replies = self.run_leading(&calls[..same_keys]).await;
        let mut pipeline = self.pipeline.lock();
        match &replies[0] {
            Err(error) if error.is_transient() || error.is_uncertain() => {
                pipeline.record_unavailable();
            }
            Ok(_) | Err(_) => pipeline.grow(1),
        }
        replies
    }

    /// Runs one or more of the first `calls`, which are data commands that name the same keys, and
    /// returns their replies.
    pub(crate) async fn run_leading(&self, calls: &[Arc<CommandCall>]) -> Vec<CommandResult> {
        let calls = leading_alike(calls);
        let run = pin!(async {
            loop {
                let store = self.store(&calls[0]).await?;
                let outcome = store.run_leading(calls).await;
                // a script may have written before it failed
                let is_script = store.kind == Kind::Strong && calls[0].is_evaluation();
                let error = match outcome.as_deref() {
                    Err(error) => error,
                    Ok([Err(error), others @ ..])
                        if !is_script
                            && others.iter().all(|it| it.as_ref().err() == Some(error)) =>
                    {
                        error
                    }
                    Ok(_) => break outcome,
                };
                if !Box::pin(self.is_error_outdated(&store, error)).await {
                    break outcome;
                }
            }
        });
        let outcome = self.while_permitted(calls, run).await;
        self.record_replies(outcome.iter().flatten());
        outcome.unwrap_or_else(|error| vec![Err(error); calls.len()])
    }

    /// Returns true if a command should run again, because it has failed without effect and the
    /// error is based on outdated buckets: its own has another TTL or has lost the database's name,
    /// or the error recommends the wrong database.
    async fn is_error_outdated(&self, store: &DatabaseHandle<'_>, error: &RedisError) -> bool {
        if error.is_uncertain() {
            return false;
        }
        let client = &self.gateway.client;
        let name = &self.gateway.databases[self.database];
        let Ok((_, mut current)) = client.bucket_named(name).await else { return false };
        if store
            .options
            .assumed_bucket_ttl
            .is_some_and(|assumed| assumed != Ttl::of_bucket(&current))
        {
            return true;
        }
        if error.is_strong_required() {
            // No node may have seen the command.
            current = client.revised_bucket(name, &current).await.unwrap_or(current);
        }
        let has_new_advice = error.is_strong_required() && self.gateway.update_first_strong().await;
        has_new_advice || (!error.is_transient() && current.id() != store.bucket)
    }

    /// Records the size of the largest successful reply, which weights the token's next commands.
    fn record_replies<'r>(&self, replies: impl Iterator<Item = &'r CommandResult>) {
        if let Some(bytes) = replies.flatten().map(RespReply::bytes).max() {
            self.connection.account().record_response(bytes);
        }
    }

    /// Runs the work of some commands once the cluster has capacity for their keys. Checks the
    /// token before and afterward, since it may be revoked while a command waits.
    async fn while_permitted<T>(
        &self,
        calls: &[Arc<CommandCall>],
        work: impl Future<Output = RedisResult<T>>,
    ) -> RedisResult<T> {
        let _busy = self.connection.busy();
        let keys = calls.iter().flat_map(|call| call.keys()).dedup().count();
        let _slot = self.connection.account().acquire(Pool::Requests, keys).await;
        let right = calls.iter().filter_map(|call| call.right()).max();
        self.recheck_permission(right)?;
        let outcome = work.await;
        match self.recheck_permission(right) {
            Ok(()) => outcome,
            Err(denied) if right > Some(Right::Read) => Err(RedisError::uncertain(denied)),
            Err(denied) => Err(denied),
        }
    }

    fn recheck_permission(&self, right: Option<Right>) -> RedisResult {
        let grant = self
            .login
            .as_ref()
            .and_then(|grant| self.gateway.tokens.revalidate(grant))
            .ok_or(RedisError::NO_AUTH)?;
        check_permission(&grant, right, &self.gateway.databases[self.database])
    }

    /// Runs or queues the result of [`RedisSession::admit`] while no other command of the
    /// connection runs.
    pub(crate) async fn run_alone(&mut self, admitted: RedisResult<CommandCall>) -> CommandResult {
        if admitted.as_ref().err() == Some(&RedisError::arity("EXEC")) {
            self.multi = None;
            self.watched.clear();
            return Err(RedisError::new(
                "EXECABORT Transaction discarded because of: wrong number of arguments for \
                 'exec' command",
            ));
        }
        if let Some(multi) = &mut self.multi
            && !admitted.as_ref().is_ok_and(|call| call.command.is_never_queued())
        {
            return admitted
                .and_then(|call| multi.queue(call, self.gateway.databases.len()))
                .inspect_err(|_| multi.is_aborted = true);
        }
        let calls @ [call] = &[Arc::new(admitted?)];
        match call.command.action {
            Unauthenticated(run) | Session(run) => run(self, call.arguments()),
            Stateless(run) => run(call.arguments(), now_ms(&self.gateway.client)),
            Data(..) => self.run_leading(calls).await.pop().expect("at least one command runs"),
            Listing(listing) => {
                let run = async { listing.run(&self.store(call).await?, call.arguments()).await };
                self.while_permitted(calls, run).await
            }
            Transaction(step) => self.transaction(step, call).await,
        }
    }

    async fn transaction(&mut self, step: TransactionCommand, call: &CommandCall) -> CommandResult {
        use TransactionCommand::*;
        match (step, self.multi.is_some()) {
            (Multi, true) => Err(RedisError::new("ERR MULTI calls can not be nested")),
            (Watch, true) => Err(RedisError::new("ERR WATCH inside MULTI is not allowed")),
            (Exec, false) => Err(RedisError::new("ERR EXEC without MULTI")),
            (Discard, false) => Err(RedisError::new("ERR DISCARD without MULTI")),
            (Multi, false) => {
                let outcome = self.strong_store(call).await.map(|_| RespReply::OK);
                self.multi = Some(QueuedTransaction {
                    is_rejected: outcome.is_err(),
                    selected: self.database,
                    target: (!self.watched.is_empty()).then_some(self.database),
                    ..QueuedTransaction::default()
                });
                outcome
            }
            (Watch, false) => {
                let mut new: BTreeSet<&Bytes> = call.arguments().iter().collect();
                new.retain(|key| !self.watched.contains_key(*key));
                check_key_count(self.watched.len() + new.len())?;
                let versions = self.strong_store(call).await?.load(new).await?.versions();
                self.watched.extend(versions);
                Ok(RespReply::OK)
            }
            (Discard, true) => {
                self.multi = None;
                self.watched.clear();
                Ok(RespReply::OK)
            }
            (Exec, true) => {
                let watched = std::mem::take(&mut self.watched);
                let multi = self
                    .multi
                    .take()
                    .filter(|multi| !multi.is_aborted && !multi.is_rejected)
                    .ok_or("EXECABORT Transaction discarded because of previous errors.")?;
                self.execute(multi, watched, call).await
            }
        }
    }

    /// Runs the data commands of a transaction and then, if it has committed, its other commands.
    async fn execute(
        &mut self,
        multi: QueuedTransaction,
        watched: KeyVersions,
        exec: &CommandCall,
    ) -> CommandResult {
        let mut stored = multi.calls.clone();
        stored.retain(|call| !matches!(call.command.action, Session(_)));
        let selected = self.database;
        self.database = multi.target.unwrap_or(selected);
        let run = async { self.strong_store(exec).await?.transact(&stored, watched).await };
        let outcome = self.while_permitted(&stored, run).await;
        self.record_replies(outcome.iter().flatten().flatten());
        self.database = selected;
        let Some(replies) = outcome? else { return Ok(RespReply::NullArray) };
        let mut replies = replies.into_iter();
        Ok(RespReply::array(multi.calls.iter().map(|call| match call.command.action {
            Session(run) => run(self, call.arguments()),
            _ => replies.next().expect("one reply per command"),
        })))
    }

    async fn store(&self, call: &CommandCall) -> RedisResult<DatabaseHandle<'_>> {
        let RedisSession { gateway, history, .. } = self;
        let name = &gateway.databases[self.database];
        let (mut bucket, mut definition) =
            gateway.client.bucket_named(name).await.map_err(RedisError::from_read)?;
        if check_database(&definition).is_err()
            && let Some(revised) = Box::pin(gateway.client.revised_bucket(name, &definition)).await
        {
            bucket = revised.id();
            definition = revised;
        }
        check_database(&definition).map_err(RedisError::unsupported)?;
        let api_token = self.login.as_ref().map(|grant| grant.hash);
        let mut options = Options { bucket: Some(name.clone()), api_token, ..call.options.clone() };
        if definition.kind == Kind::Strong {
            // a strong read is never stale, so it meets the token's default bound
            let relaxed = options.max_staleness.take().or(options.downgrade_after.take());
            if relaxed.is_some() && call.is_bound_explicit {
                return Err(format!(
                    "ERR database {} is strong, and its reads are never stale; use \
                     `max-staleness none` and `downgrade-after none`, or select a database that is \
                     not strong",
                    self.database
                )
                .into());
            }
            // strong buckets always use a majority, and the token's options apply to all databases
            let datacenter = options.quorum.datacenter;
            options.quorum = QuorumRequest { datacenter, ..QuorumRequest::default() };
            let configured =
                Duration::from_millis(definition.properties.timeout_ms.unwrap_or(0).into());
            options.timeout.get_or_insert(configured.max(COMMAND_TIMEOUT));
        }
        let default_ttl = Ttl::of_bucket(&definition);
        // The gateway computes the expiry times of such keys.
        options.assumed_bucket_ttl = definition.kind.expires_as_a_whole().then_some(default_ttl);
        let retry_time = match options.timeout {
            Some(timeout) if self.pipeline.lock().may_wait() => start_timeout(timeout),
            Some(_) | None => Duration::ZERO,
        };
        Ok(DatabaseHandle {
            gateway,
            connection: &self.connection,
            bucket,
            kind: definition.kind,
            default_ttl,
            options,
            history,
            sequence: call.sequence,
            is_abandoned: &self.is_abandoned,
            started: None,
            retry_time,
        })
    }

    async fn strong_store(&self, call: &CommandCall) -> RedisResult<DatabaseHandle<'_>> {
        loop {
            let store = self.store(call).await?;
            if store.kind == Kind::Strong {
                return Ok(store);
            }
            let error = self.gateway.strong_required_error(call.command.name);
            if !self.is_error_outdated(&store, &error).await {
                return Err(error);
            }
        }
    }
}

impl QueuedTransaction {
    fn queue(&mut self, call: CommandCall, databases: usize) -> CommandResult {
        if self.is_rejected {
            return Err(RedisError::unsupported(
                "MULTI was rejected, so commands are ignored until EXEC or DISCARD",
            ));
        }
        match call.command.action {
            Data(..) if *self.target.get_or_insert(self.selected) != self.selected => {
                return Err(RedisError::unsupported("a transaction can use only one database"));
            }
            Session(_) if call.command.name == "SELECT" => {
                let index = integer(&call.arguments()[0]).ok().filter(|index| *index < databases);
                self.selected = index.unwrap_or(self.selected);
            }
            Data(..) | Stateless(_) | Session(_) => {}
            _ => return Err(RedisError::new("ERR Command not allowed inside a transaction")),
        }
        self.bytes += size_of::<CommandCall>() + size_of_val(call.arguments());
        self.bytes += call.argument_bytes();
        self.calls.push(Arc::new(call));
        Ok(RespReply::Status("QUEUED"))
    }
}

/// Returns the first commands that have the same options, and may therefore share requests.
fn leading_alike(calls: &[Arc<CommandCall>]) -> &[Arc<CommandCall>] {
    // a script may be slow, so it must not delay the replies to ordinary commands before it
    let class = |call: &CommandCall| {
        let Options { quorum, via, timeout, max_staleness, downgrade_after, .. } = call.options;
        let is_explicit = max_staleness.or(downgrade_after).map(|_| call.is_bound_explicit);
        let bound = (max_staleness, downgrade_after, is_explicit);
        (call.is_evaluation(), quorum, via, timeout, bound)
    };
    let alike = calls.iter().take_while(|call| class(call) == class(&calls[0])).count();
    &calls[..alike]
}

/// Checks that the token has `right` on the bucket, if the command needs one.
fn check_permission(grant: &TokenGrant, right: Option<Right>, bucket: &str) -> RedisResult {
    let Some(right) = right.filter(|right| !grant.allows(*right, bucket)) else { return Ok(()) };
    let remedy = format!("create a token with `atoll serve token create NAME --allow {right}`");
    Err(ErrorKind::NotPermitted.error(format_args!(
        "token `{}` has no {right} permission on bucket `{bucket}`; {remedy}",
        grant.name
    )))
}
