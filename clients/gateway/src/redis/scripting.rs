//! Lua scripts: EVAL, EVALSHA, their read-only forms, and SCRIPT.
//!
//! ```text
//!  cache.rs      the scripts that a token has sent
//!  workers.rs    the threads that run scripts
//!  sandbox.rs    one run in a new Lua state; sandbox.lua defines its globals
//!  limits.rs     the time and memory limits of a run
//!  native.rs     arguments and errors of the library functions that are written in Rust
//!  api.rs        the `redis` library; convert.rs converts between replies and Lua values
//!  strings.rs    string functions that obey the limits; pattern.rs is their matcher
//!  json.rs, msgpack.rs, packing.rs, numbers.rs    `cjson`, `cmsgpack`, `struct`, `bit`, `math`
//! ```
//!
//! Like any data command, a script is a function of its declared keys in memory, and the store
//! commits its edits as one transaction. After a conflict it runs again.
//!
//! Commands of a pipeline can run concurrently and repeatedly, so the cache is read and changed
//! only when a command is admitted, which happens once and in the order of the connection.

mod api;
mod cache;
mod convert;
mod json;
mod limits;
mod msgpack;
mod native;
mod numbers;
mod packing;
mod pattern;
mod sandbox;
mod strings;
#[cfg(test)]
mod tests;
mod workers;

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock, Weak},
    time::{Duration, Instant},
};

use atoll_wire::Right;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, oneshot},
    time::timeout,
};

use crate::{
    redis::{
        arguments::{integer, is_flush_mode, keyword},
        commands::{CommandCall, counted_keys},
        error::{CommandResult, ErrorKind, RedisError, RedisResult},
        keys::{KeySet, KeySlot},
        reply::RespReply,
    },
    tokens::TokenGrant,
};
use cache::{LuaScript, ScriptCache};
use limits::{RunControl, TIME_MAX};
use sandbox::{ScriptInput, ScriptOutcome};
use workers::ScriptWorkers;

/// The maximum number of scripts of one token that run at once.
const RUNNING_PER_TOKEN_MAX: usize = 4;

/// The time limit for waiting for a worker thread.
const WAIT_MAX: Duration = Duration::from_secs(3);

/// No further script of a MULTI starts after its scripts have taken this much time together.
const TRANSACTION_TIME_MAX: Duration = Duration::from_secs(10);

/// The time after its limit at which a script that has not stopped yet is abandoned. A single step,
/// such as compiling, cannot be interrupted.
const ABANDON_AFTER: Duration = Duration::from_millis(500);

/// SCRIPT KILL spares younger scripts, which are most likely about to finish.
const KILLABLE_AFTER: Duration = Duration::from_millis(100);

/// The state of a token is dropped when it has not been used for this long.
const TOKEN_IDLE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

const NO_SCRIPT: RedisError = RedisError::new("NOSCRIPT No matching script. Please use EVAL.");
const NOT_IN_SCRIPT: RedisError =
    RedisError::new("ERR This Redis command is not allowed from script");
pub(crate) const BUSY: RedisError =
    ErrorKind::TryAgain.constant("too many scripts are running; the script changed nothing");

/// The script state of a gateway.
#[derive(Default)]
pub(crate) struct ScriptEngine {
    workers: Arc<ScriptWorkers>,
    /// The state and the time of last use, by token name.
    tokens: Mutex<HashMap<String, (Arc<TokenScripts>, Instant)>>,
}

/// The script state of a token. Tokens cannot see, evict or kill each other's scripts.
struct TokenScripts {
    cache: Mutex<ScriptCache>,
    slots: Arc<Semaphore>,
    running: Mutex<Vec<Weak<RunControl>>>,
    workers: Arc<ScriptWorkers>,
}

/// The script state of a connection.
#[derive(Clone, Default)]
pub(crate) struct ConnectionScripts {
    /// Held while a script runs, so that one pipeline cannot occupy all slots of its token.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// The time that the scripts of the open MULTI have taken.
    transaction_time: Option<Arc<Mutex<Duration>>>,
}

/// An admitted script command.
pub(crate) struct ScriptCall {
    /// An error is reported on execution, because it must not abort a MULTI.
    action: RedisResult<ScriptAction>,
    /// Set if the script was killed or exhausted its time or memory. It then does not run again
    /// when its transaction is repeated.
    final_error: OnceLock<RedisError>,
    token: Arc<TokenScripts>,
    connection: ConnectionScripts,
}

enum ScriptAction {
    Run(ScriptInput),
    Load(Arc<LuaScript>),
    Exists(Vec<Option<Arc<LuaScript>>>),
    Done,
}

impl ScriptEngine {
    /// Prepares a script command of a token that uses `bucket`. Ignores other commands.
    pub(crate) fn admit(
        &self,
        call: &mut CommandCall,
        grant: &TokenGrant,
        bucket: &str,
        connection: &mut ConnectionScripts,
        is_queued: bool,
    ) {
        if !is_queued {
            connection.transaction_time = None;
        }
        if !is_script_command(call.command.name) {
            return;
        }
        let token = self.token(&grant.name);
        let action = match call.command.name {
            "SCRIPT" => token.manage(call.arguments()),
            name => token.prepare(name, call.arguments(), grant.allows(Right::Write, bucket)),
        };
        if is_queued {
            connection.transaction_time.get_or_insert_default();
        }
        let connection = connection.clone();
        call.script =
            Some(Box::new(ScriptCall { action, final_error: OnceLock::new(), token, connection }));
    }

    fn token(&self, name: &str) -> Arc<TokenScripts> {
        let mut tokens = self.tokens.lock();
        if let Some((token, used)) = tokens.get_mut(name) {
            *used = Instant::now();
            return token.clone();
        }
        tokens.retain(|_, (_, used)| used.elapsed() < TOKEN_IDLE_MAX);
        let token = Arc::new(TokenScripts {
            cache: Mutex::default(),
            slots: Arc::new(Semaphore::new(RUNNING_PER_TOKEN_MAX)),
            running: Mutex::default(),
            workers: self.workers.clone(),
        });
        tokens.insert(name.to_owned(), (token.clone(), Instant::now()));
        token
    }
}

/// The handler of the script commands in the command table. Only a script can reach it, because
/// [`CommandCall::execute`] runs these commands for a connection.
pub(crate) fn reject(_: &mut KeySet<'_>, _: &[Bytes]) -> CommandResult {
    Err(NOT_IN_SCRIPT)
}

fn is_script_command(name: &str) -> bool {
    matches!(name, "EVAL" | "EVALSHA" | "EVAL_RO" | "EVALSHA_RO" | "SCRIPT")
}

impl TokenScripts {
    fn prepare(&self, command: &str, args: &[Bytes], may_write: bool) -> RedisResult<ScriptAction> {
        let is_digest = command.starts_with("EVALSHA");
        if is_digest && args[0].len() != 40 {
            return Err(NO_SCRIPT);
        }
        if integer::<i64>(&args[1])? < 0 {
            return Err(RedisError::new("ERR Number of keys can't be negative"));
        }
        let (keys, arguments) = counted_keys(&args[1..])?;
        let script = if is_digest {
            self.cache.lock().find(&args[0]).ok_or(NO_SCRIPT)?
        } else {
            self.cache.lock().insert(&args[0], false)?
        };
        let is_read_only = command.ends_with("_RO");
        if is_read_only && script.declares_writes == Some(true) {
            return Err(RedisError::new(
                "ERR Can not execute a script with write flag using *_ro command.",
            ));
        }
        let write_error = if is_read_only || script.declares_writes == Some(false) {
            Some(RedisError::new("ERR Write commands are not allowed from read-only scripts."))
        } else {
            (!may_write).then_some(ErrorKind::NotPermitted.constant(
                "the script writes, but the token has no write permission on this database",
            ))
        };
        let keys = keys.to_vec();
        let arguments = arguments.to_vec();
        Ok(ScriptAction::Run(ScriptInput { script, keys, arguments, write_error }))
    }

    /// Handles the subcommands of SCRIPT.
    fn manage(&self, args: &[Bytes]) -> RedisResult<ScriptAction> {
        let mut cache = self.cache.lock();
        match (keyword(&args[0]).as_str(), &args[1..]) {
            ("LOAD", [source]) => cache.insert(source, true).map(ScriptAction::Load),
            ("EXISTS", digests @ [_, ..]) => {
                Ok(ScriptAction::Exists(digests.iter().map(|digest| cache.find(digest)).collect()))
            }
            ("FLUSH", mode) => {
                if !is_flush_mode(mode) {
                    return Err(RedisError::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
                }
                *cache = ScriptCache::default();
                Ok(ScriptAction::Done)
            }
            ("KILL", []) => {
                let running = self.running.lock();
                let slow: Vec<_> = running
                    .iter()
                    .filter_map(Weak::upgrade)
                    .filter(|run| run.age() >= KILLABLE_AFTER)
                    .collect();
                if slow.is_empty() {
                    return Err(RedisError::new("NOTBUSY No scripts in execution right now."));
                }
                slow.iter().for_each(|run| run.kill());
                Ok(ScriptAction::Done)
            }
            (name @ ("LOAD" | "EXISTS" | "KILL"), _) => {
                Err(RedisError::arity(&format!("script|{name}")))
            }
            (name, _) => Err(format!(
                "ERR unknown subcommand '{name}'. SCRIPT supports LOAD, EXISTS, FLUSH and KILL."
            )
            .into()),
        }
    }
}

impl ScriptCall {
    /// Returns true if the command can edit its keys.
    pub(crate) fn may_write(&self) -> bool {
        matches!(&self.action, Ok(ScriptAction::Run(input)) if input.write_error.is_none())
    }

    /// Runs the command on keys in memory. Unlike other commands, a script that fails may have
    /// edited keys, and these edits must be committed.
    pub(crate) async fn execute(&self, keys: &mut KeySet<'_>) -> CommandResult {
        match self.action.as_ref().map_err(Clone::clone)? {
            ScriptAction::Run(input) => {
                if let Some(error) = self.final_error.get() {
                    return Err(error.clone());
                }
                self.run(input.clone(), keys).await.inspect_err(|error| {
                    if [limits::KILLED, limits::timed_out(), limits::out_of_memory()]
                        .contains(error)
                    {
                        self.final_error.get_or_init(|| error.clone());
                    }
                })
            }
            ScriptAction::Load(script) => {
                let digest = RespReply::text(&script.digest);
                let script = script.clone();
                let check = move |_, done: oneshot::Sender<_>| {
                    let _ = done.send(sandbox::check_syntax(&script));
                };
                self.on_worker(check).await?.map(|()| digest)
            }
            ScriptAction::Exists(scripts) => Ok(RespReply::array(
                scripts.iter().map(|found| found.as_ref().is_some_and(|found| !found.is_invalid())),
            )),
            ScriptAction::Done => Ok(RespReply::OK),
        }
    }

    async fn run(&self, input: ScriptInput, keys: &mut KeySet<'_>) -> CommandResult {
        keys.require_strong("EVAL")?;
        // the script works on copies, so a script that is stopped changes nothing
        let now_ms = keys.now_ms;
        let copy = |key: &Bytes| (key.clone(), KeySlot::new(keys.at(key).entry.clone(), now_ms));
        let slots = input.keys.iter().map(copy).collect();
        let run = move |control, done: oneshot::Sender<ScriptOutcome>| {
            let keys = KeySet { slots, now_ms, non_strong_gateway: None };
            sandbox::run(input, keys, control, |outcome| drop(done.send(outcome)));
        };
        let outcome = self.on_worker(run).await?;
        for (key, edited) in outcome.edited {
            let slot = keys.at_mut(&key);
            slot.entry = edited.entry;
            slot.edit = edited.edit;
        }
        outcome.reply
    }

    /// Runs `work` on a worker thread and returns the value that it sends.
    async fn on_worker<T: Send + 'static>(
        &self,
        work: impl FnOnce(Arc<RunControl>, oneshot::Sender<T>) + Send + 'static,
    ) -> RedisResult<T> {
        let _turn = self.connection.turn.lock().await;
        let transaction_time = self.connection.transaction_time.as_deref();
        if transaction_time.is_some_and(|time| *time.lock() >= TRANSACTION_TIME_MAX) {
            return Err(RedisError::unsupported(format_args!(
                "the script did not run, because the scripts of this transaction have exceeded \
                 their time limit of {TRANSACTION_TIME_MAX:?}"
            )));
        }
        let started = Instant::now();
        let outcome = async {
            let reserve = self.token.workers.reserve(self.token.slots.clone());
            let worker = timeout(WAIT_MAX, reserve).await.map_err(|_| BUSY)?;
            let control = Arc::new(RunControl::new(TIME_MAX));
            {
                let mut running = self.token.running.lock();
                running.retain(|run| run.strong_count() > 0);
                running.push(Arc::downgrade(&control));
            }
            let (done, outcome) = oneshot::channel();
            worker.start(move || work(control, done)).map_err(|_| BUSY)?;
            let outcome = timeout(TIME_MAX + ABANDON_AFTER, outcome).await;
            outcome.map_err(|_| limits::timed_out())?.map_err(|_| {
                RedisError::new("ERR internal error in the Lua interpreter; nothing was changed")
            })
        }
        .await;
        if let Some(time) = transaction_time {
            *time.lock() += started.elapsed();
        }
        outcome
    }
}
