//! The `redis` library, through which a script runs commands.

use atoll_client::Options;
use bytes::Bytes;
use mlua::{Error, MultiValue, Result, Value};

use super::{
    NOT_IN_SCRIPT,
    cache::sha1_hex,
    convert::{line, to_lua},
    is_script_command,
    limits::stopped,
    native::{NativeCall, NativeLibrary, as_number, throw},
    sandbox::ScriptRun,
};
use crate::redis::{
    arguments::format_double,
    commands::{CommandAction, CommandCall},
    error::{CommandResult, ErrorKind, RedisError, RedisResult},
    keys::KeySet,
    reply::{RespReply, RespVersion},
};

/// The maximum length of a key in an error and of a value in a log message.
const QUOTED_BYTES_MAX: usize = 256;

pub(super) const REDIS: NativeLibrary = &[
    ("call", |call| match command(call)? {
        Ok(reply) => returns_reply(call, &reply),
        Err(error) => Err(raise(call, error)),
    }),
    ("pcall", |call| returns_reply(call, &command(call)?.into())),
    ("error_reply", error_reply),
    ("status_reply", status_reply),
    ("sha1hex", sha1hex),
    ("log", log),
    ("setresp", setresp),
    ("set_repl", set_repl),
    ("acl_check_cmd", acl_check_cmd),
];

const WRONG_ARGUMENTS: RedisError = RedisError::new("ERR wrong number or type of arguments");

fn returns_reply(call: &NativeCall<'_>, reply: &RespReply) -> Result<MultiValue> {
    call.returns(to_lua(call.lua, call.run, reply)?)
}

/// Returns the error that raises the table `{err = ...}`.
fn raise(call: &NativeCall<'_>, error: impl Into<RedisError>) -> Error {
    match to_lua(call.lua, call.run, &RespReply::Error(error.into())) {
        Ok(table) => throw(call.lua, table),
        Err(error) => error,
    }
}

/// Runs the command in the arguments. The outer error aborts the script.
fn command(call: &NativeCall<'_>) -> Result<CommandResult> {
    let command = match parse_command(call)? {
        Ok(command) => command,
        Err(error) => return Ok(Err(error)),
    };
    let ScriptRun { input, limits, growth, .. } = &**call.run;
    let is_allowed =
        matches!(command.command.action, CommandAction::Data(..) | CommandAction::Stateless(_));
    if !is_allowed || is_script_command(command.command.name) {
        return Ok(Err(NOT_IN_SCRIPT));
    }
    if let Some(error) = input.write_error.as_ref().filter(|_| command.writes()) {
        return Ok(Err(error.clone()));
    }
    let mut keys = call.run.keys.borrow_mut();
    if let Some(key) = command.keys().find(|key| !keys.slots.contains_key(*key)) {
        return Err(limits.abort(stopped(format_args!(
            "accessed the undeclared key '{}' (pass every key in KEYS)",
            key[..key.len().min(QUOTED_BYTES_MAX)].escape_ascii()
        ))));
    }
    if !command.writes() {
        return Ok(command.run(&mut keys));
    }
    let size = |keys: &KeySet<'_>| -> isize {
        let written = keys.slots.iter().filter(|(key, _)| command.keys().any(|used| used == *key));
        written.map(|(_, slot)| slot.bytes().cast_signed()).sum()
    };
    let before = size(&keys);
    let reply = command.run(&mut keys);
    growth.set(growth.get() + size(&keys) - before);
    limits.check_buffer(growth.get().max(0).cast_unsigned())?;
    Ok(reply)
}

fn parse_command(call: &NativeCall<'_>) -> Result<RedisResult<CommandCall>> {
    let mut argv = Vec::with_capacity(call.values.len());
    let mut bytes = 0;
    for value in &call.values {
        argv.push(match (value, as_number(value)) {
            (Value::String(text), _) => {
                let text = text.as_bytes();
                bytes += text.len();
                call.run.limits.check_buffer(bytes)?;
                Bytes::copy_from_slice(&text)
            }
            // adding zero removes the sign of -0
            (_, Some(number)) => format_double(number + 0.0).into(),
            _ => {
                return Ok(Err(RedisError::new(
                    "ERR Lua redis lib command arguments must be strings or integers",
                )));
            }
        });
    }
    if argv.is_empty() {
        return Ok(Err(RedisError::new(
            "ERR Please specify at least one argument for this redis lib call",
        )));
    }
    Ok(CommandCall::new(argv, Options::default(), 0).map_err(|error| match error.kind {
        ErrorKind::UnknownCommand => {
            error.kind.constant("Unknown Redis command called from script")
        }
        ErrorKind::Arity => {
            RedisError::new("ERR Wrong number of args calling Redis command from script")
        }
        _ => error,
    }))
}

fn error_reply(call: &NativeCall<'_>) -> Result<MultiValue> {
    let error = match (call.value(0), call.values.len()) {
        (Value::String(text), 1) => {
            let text = line(&text);
            let text = text.trim_prefix('-');
            if text.contains(' ') { text.to_owned() } else { format!("ERR {text}") }.into()
        }
        _ => WRONG_ARGUMENTS,
    };
    returns_reply(call, &RespReply::Error(error))
}

fn status_reply(call: &NativeCall<'_>) -> Result<MultiValue> {
    match (call.value(0), call.values.len()) {
        (Value::String(text), 1) => call.returns(call.lua.create_table_from([("ok", text)])?),
        _ => returns_reply(call, &RespReply::Error(WRONG_ARGUMENTS)),
    }
}

fn sha1hex(call: &NativeCall<'_>) -> Result<MultiValue> {
    if call.values.len() != 1 {
        return Err(raise(call, "ERR wrong number of arguments"));
    }
    let text = call.lua.coerce_string(call.value(0))?.map(|text| text.as_bytes());
    call.returns(sha1_hex(text.as_deref().unwrap_or_default()))
}

/// Logs at the debug level whatever the script asks for, so that it cannot flood the log.
fn log(call: &NativeCall<'_>) -> Result<MultiValue> {
    let problem = match call.integer(0) {
        _ if call.values.len() < 2 => "ERR redis.log() requires two arguments or more.",
        Ok(level @ 0..=3) => {
            let text = call.lua.coerce_string(call.value(1))?.map(|text| text.as_bytes());
            let text = text.as_deref().unwrap_or_default();
            let text = text[..text.len().min(QUOTED_BYTES_MAX)].escape_ascii();
            tracing::debug!(script = call.run.input.script.digest, level, "{text}");
            return call.returns(());
        }
        Ok(_) => "ERR Invalid debug level.",
        Err(_) => "ERR First argument must be a number (log level).",
    };
    Err(raise(call, problem))
}

fn setresp(call: &NativeCall<'_>) -> Result<MultiValue> {
    call.run.protocol.set(match call.integer(0) {
        Ok(2) => RespVersion::Resp2,
        Ok(3) => RespVersion::Resp3,
        _ => return Err(raise(call, "ERR RESP version must be 2 or 3.")),
    });
    call.returns(())
}

/// Validates its argument only. All writes are replicated.
fn set_repl(call: &NativeCall<'_>) -> Result<MultiValue> {
    const INVALID: &str =
        "ERR Invalid replication flags. Use REPL_AOF, REPL_REPLICA, REPL_ALL or REPL_NONE.";
    if matches!(call.integer(0), Ok(0..=3)) { call.returns(()) } else { Err(raise(call, INVALID)) }
}

fn acl_check_cmd(call: &NativeCall<'_>) -> Result<MultiValue> {
    let command = parse_command(call)?.map_err(|error| raise(call, error))?;
    let is_denied = call
        .run
        .input
        .write_error
        .as_ref()
        .is_some_and(|error| error.kind == ErrorKind::NotPermitted);
    call.returns(!(is_denied && command.writes()))
}
