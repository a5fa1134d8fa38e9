//! One run of a script.
//!
//! Every run has a new Lua state, so nothing that a script does can affect another one. The state
//! contains no `io`, `os`, `debug` or `package` library, and `sandbox.lua` selects the globals.
//!
//! The interpreter is Lua 5.1.5 without the patches of Redis. Its known defects are unreachable:
//!
//! | Defect | Measure |
//! |---|---|
//! | Unverified bytecode | [`compile`] accepts only text. |
//! | `lua_resume` exits if it is out of memory | See [`UNPROTECTED_MESSAGES`]. |
//! | CVE-2025-49844, the parser's chunk name is collected | [`compile`] holds a reference to it. |
//! | CVE-2025-46819, overflow in long string delimiters | The source has at most 128 KiB. |
//! | CVE-2025-46817, overflow in `unpack` | `sandbox.lua` checks the range. |
//! | CVE-2024-46981, finalizers and collector settings | Scripts can set neither. |
//! | CVE-2025-46818, shared metatables and environments | No state is shared. |
//! | CVE-2022-0543, `package` is reachable | It is not loaded. |
//! | CVE-2022-24834 and CVE-2024-31449 in `cjson`, `cmsgpack` and `bit` | They are safe Rust. |

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use mlua::{
    Error, Function, HookTriggers, Lua, LuaOptions, MultiValue, Result, StdLib, Table, Value,
    VmState, chunk::ChunkMode,
};

use super::{
    api,
    cache::{LuaScript, SOURCE_BYTES_MAX},
    convert::{self, text_field},
    json,
    limits::{MEMORY_BYTES_MAX, RunControl, RunLimits, out_of_memory, stopped},
    msgpack,
    native::{NativeCall, NativeLibrary, caught, register},
    numbers, packing, strings,
};
use crate::redis::{
    error::{CommandResult, RedisError, RedisResult},
    keys::{KeySet, KeySlot},
    reply::{RespReply, RespVersion},
};

/// The number of Lua instructions between two checks of the limits. It is small because one
/// instruction can copy or compare megabytes.
const INSTRUCTIONS_PER_CHECK: u32 = 25;

const CHUNK_NAME: &str = "@user_script";

/// The error messages that `lua_resume` creates outside protected mode, where a failed allocation
/// makes Lua call `exit`. Strings are interned, so holding these avoids the allocation.
const UNPROTECTED_MESSAGES: [&str; 3] =
    ["C stack overflow", "error in error handling", "cannot resume non-suspended coroutine"];

/// The registry key of the original `pcall`.
pub(super) const RAW_PCALL: &str = "pcall";

#[derive(Clone)]
pub(super) struct ScriptInput {
    pub(super) script: Arc<LuaScript>,
    pub(super) keys: Vec<Bytes>,
    pub(super) arguments: Vec<Bytes>,
    /// The error of a write command. `None` if the script may write.
    pub(super) write_error: Option<RedisError>,
}

pub(super) struct ScriptOutcome {
    pub(super) reply: CommandResult,
    /// The keys to commit, even if the reply is an error.
    pub(super) edited: Vec<(Bytes, KeySlot)>,
}

/// The state of a run that library functions share.
pub(super) struct ScriptRun {
    pub(super) input: ScriptInput,
    pub(super) limits: RunLimits,
    /// The declared keys.
    pub(super) keys: RefCell<KeySet<'static>>,
    /// The number of bytes by which the keys have grown.
    pub(super) growth: Cell<isize>,
    /// The protocol that `redis.setresp` has selected.
    pub(super) protocol: Cell<RespVersion>,
    pub(super) random_state: Cell<u64>,
    /// The line of the script that raised the uncaught error.
    error_line: Cell<Option<usize>>,
    /// The latest error that the script has received for a command that only Redis supports. Within
    /// Lua an error has no kind, so this identifies it if the script does not catch it.
    pub(super) last_unsupported: Cell<Option<String>>,
}

/// The functions that only `sandbox.lua` can call.
const HOST: NativeLibrary = &[
    ("check", |call| call.returns(())),
    ("caught", |call| call.returns(caught(call.lua, call.run, call.value(0))?)),
    ("locate", locate),
    ("compile", load_string),
    ("open", open_library),
    ("match_from", strings::match_from),
];

/// Compiles a script without running it.
pub(super) fn check_syntax(script: &LuaScript) -> RedisResult {
    let lua = new_state(StdLib::NONE).map_err(from_interpreter)?;
    compile_script(&lua, script).map(drop)
}

/// Runs a script on `keys`, which must be its declared keys. Calls `done` before it frees the Lua
/// state, so that the client does not wait for that.
pub(super) fn run(
    input: ScriptInput,
    keys: KeySet<'static>,
    control: Arc<RunControl>,
    done: impl FnOnce(ScriptOutcome),
) {
    let run = Rc::new(ScriptRun {
        input,
        limits: RunLimits::new(control),
        keys: RefCell::new(keys),
        growth: Cell::new(0),
        protocol: Cell::new(RespVersion::Resp2),
        random_state: Cell::new(rand::random()),
        error_line: Cell::new(None),
        last_unsupported: Cell::new(None),
    });
    let lua = new_state(StdLib::TABLE | StdLib::STRING | StdLib::MATH);
    let result = lua.as_ref().map_err(Clone::clone).and_then(|lua| evaluate(lua, &run));
    let result = match run.limits.abort_reason() {
        Some(reason) => Err(reason.clone()),
        None => result.map_err(from_interpreter),
    };
    done(match result {
        Err(error) => ScriptOutcome { reply: Err(error), edited: Vec::new() },
        Ok(reply) => {
            let slots = std::mem::take(&mut run.keys.borrow_mut().slots);
            let edited = slots.into_iter().filter(|(_, slot)| slot.edit.is_some()).collect();
            ScriptOutcome { reply, edited }
        }
    });
}

fn new_state(libraries: StdLib) -> Result<Lua> {
    let lua = Lua::new_with(libraries, LuaOptions::new())?;
    lua.set_memory_limit(MEMORY_BYTES_MAX)?;
    Ok(lua)
}

fn from_interpreter(error: Error) -> RedisError {
    match error {
        Error::MemoryError(_) => out_of_memory(),
        Error::CallbackError { cause, .. } => from_interpreter((*cause).clone()),
        other => stopped(format_args!("failed in the interpreter ({other})")),
    }
}

fn evaluate(lua: &Lua, run: &Rc<ScriptRun>) -> Result<CommandResult> {
    let script = match compile_script(lua, &run.input.script) {
        Ok(script) => script,
        Err(error) => return Ok(Err(error)),
    };
    let (environment, protected_call) = create_environment(lua, run)?;
    script.set_environment(environment)?;
    let shared = run.clone();
    // coroutines inherit a global hook
    let triggers = HookTriggers::new().every_nth_instruction(INSTRUCTIONS_PER_CHECK);
    lua.set_global_hook(triggers, move |lua, _| {
        shared.limits.check()?;
        shared.limits.collect_if_due(lua).map(|()| VmState::Continue)
    })?;
    let (has_returned, value): (bool, Value) = protected_call.call(script)?;
    if has_returned {
        return Ok(match convert::to_reply(run, &value)? {
            RespReply::Error(error) => Err(error),
            reply => Ok(reply),
        });
    }
    let message = match caught(lua, run, value)? {
        Value::Table(error) => text_field(&error, "err")?.unwrap_or("ERR unknown error".into()),
        Value::String(text) => format!("ERR {}", convert::line(&text)),
        other => format!("ERR {}", other.to_string()?),
    };
    let is_unsupported = run.last_unsupported.take().as_ref() == Some(&message);
    let digest = &run.input.script.digest;
    let error = RedisError::from(match run.error_line.get() {
        Some(line) => format!("{message} script: {digest}, on {CHUNK_NAME}:{line}."),
        None => message,
    });
    if is_unsupported {
        // Redis would have continued, so the author does not expect only the earlier writes
        return Err(run.limits.abort(error));
    }
    Ok(Err(error))
}

/// Returns the global table of the script and a function that calls it in protected mode.
fn create_environment(lua: &Lua, run: &Rc<ScriptRun>) -> Result<(Table, Function)> {
    static BYTECODE: OnceLock<Vec<u8>> = OnceLock::new();
    let setup = match BYTECODE.get() {
        Some(bytecode) => lua.load(bytecode).set_mode(ChunkMode::Binary).into_function()?,
        None => {
            let setup = compile(lua, include_bytes!("sandbox.lua"), "=sandbox")?;
            BYTECODE.get_or_init(|| setup.dump(false));
            setup
        }
    };
    let globals = lua.globals();
    let host = lua.create_table()?;
    let redis = lua.create_table()?;
    lua.set_named_registry_value(RAW_PCALL, globals.raw_get::<Function>("pcall")?)?;
    lua.set_named_registry_value("messages", UNPROTECTED_MESSAGES)?;
    register(lua, run, &host, HOST)?;
    register(lua, run, &redis, api::REDIS)?;
    register(lua, run, &globals.raw_get("string")?, strings::STRING)?;
    register(lua, run, &globals.raw_get("math")?, numbers::MATH)?;
    let sequence = |items: &[Bytes]| {
        let table = lua.create_table_with_capacity(items.len(), 0)?;
        items.iter().try_for_each(|item| table.raw_push(lua.create_string(item)?)).map(|()| table)
    };
    setup.call((host, redis, sequence(&run.input.keys)?, sequence(&run.input.arguments)?))
}

fn compile_script(lua: &Lua, script: &LuaScript) -> RedisResult<Function> {
    compile(lua, &script.code, CHUNK_NAME).map_err(|error| match error {
        Error::SyntaxError { message, .. } => {
            script.mark_invalid();
            format!("ERR Error compiling script (new function): {message}").into()
        }
        other => from_interpreter(other),
    })
}

/// Compiles source text. Rejects bytecode.
fn compile(lua: &Lua, code: &[u8], name: &str) -> Result<Function> {
    // strings are interned, so this keeps the parser's copy of the name alive
    let _name = lua.create_string(name)?;
    lua.load(code).set_name(name).set_mode(ChunkMode::Text).into_function()
}

/// Implements `loadstring` with the arguments code, chunk name and environment.
fn load_string(call: &NativeCall<'_>) -> Result<MultiValue> {
    let code = call.string(0)?;
    if code.len() > SOURCE_BYTES_MAX {
        return call.returns((Value::Nil, "the chunk is too large"));
    }
    let name = call.string(1)?;
    let name = name[..name.len().min(256)].split(|byte| *byte == 0).next().unwrap_or_default();
    match (compile(call.lua, &code, &String::from_utf8_lossy(name)), call.value(2)) {
        (Ok(function), Value::Table(environment)) => {
            function.set_environment(environment)?;
            call.returns(function)
        }
        (Ok(_), _) => Err(call.bad_argument(2, "table expected")),
        (Err(Error::SyntaxError { message, .. }), _) => call.returns((Value::Nil, message)),
        (Err(other), _) => Err(other),
    }
}

/// The message handler of the script. Records the line of the error and returns the error.
fn locate(call: &NativeCall<'_>) -> Result<MultiValue> {
    let line_at = |level| {
        call.lua.inspect_stack(level, |frame| {
            frame.current_line().filter(|_| frame.source().source.as_deref() == Some(CHUNK_NAME))
        })?
    };
    call.run.error_line.set((1..10).find_map(line_at));
    call.returns(call.value(0))
}

/// Returns the library with the given name, or nothing. Few scripts use these libraries, so they
/// are created on first use.
fn open_library(call: &NativeCall<'_>) -> Result<MultiValue> {
    let name = call.value(0);
    let table = call.lua.create_table()?;
    let library = match name.as_string().map(|name| name.as_bytes()).as_deref() {
        Some(b"bit") => numbers::BIT,
        Some(b"cjson") => table.raw_set("null", Value::NULL).map(|()| json::CJSON)?,
        Some(b"cmsgpack") => msgpack::CMSGPACK,
        Some(b"struct") => packing::STRUCT,
        _ => return call.returns(()),
    };
    register(call.lua, call.run, &table, library)?;
    call.returns(table)
}
