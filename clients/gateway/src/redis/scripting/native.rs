//! Arguments and errors of the library functions that are written in Rust.
//!
//! `mlua` raises the error of a Rust function as a userdata, whereas scripts expect a string or a
//! table. [`throw`] therefore stores the value in the registry, and every function that catches
//! errors retrieves it with [`caught`].

use std::{fmt::Display, rc::Rc};

use mlua::{BorrowedBytes, Error, IntoLuaMulti, Lua, MultiValue, Result, Table, Value};

use super::{limits::out_of_memory, sandbox::ScriptRun};

/// The registry key of the value that is being thrown.
const THROWN: &str = "thrown";

/// The maximum nesting of the data that `cjson` and `cmsgpack` process.
pub(super) const NESTING_MAX: usize = 1000;

/// A library function. An [`Error::RuntimeError`] is raised as a string with the caller's position.
type NativeFunction = fn(&NativeCall<'_>) -> Result<MultiValue>;

pub(super) type NativeLibrary = &'static [(&'static str, NativeFunction)];

/// An invocation of a library function. Argument indices start at 0.
pub(super) struct NativeCall<'a> {
    pub(super) lua: &'a Lua,
    pub(super) run: &'a Rc<ScriptRun>,
    pub(super) values: MultiValue,
    name: &'static str,
}

/// Adds the functions of a library to `table`.
pub(super) fn register(
    lua: &Lua,
    run: &Rc<ScriptRun>,
    table: &Table,
    library: NativeLibrary,
) -> Result<()> {
    for &(name, function) in library {
        let run = run.clone();
        let function = lua.create_function(move |lua, values: MultiValue| {
            run.limits.check()?;
            run.limits.collect_if_due(lua)?;
            function(&NativeCall { lua, run: &run, values, name }).or_else(|error| match error {
                Error::RuntimeError(message) => {
                    let message = lua.create_string(caller_position(lua) + &message)?;
                    Err(throw(lua, Value::String(message)))
                }
                other => Err(other),
            })
        })?;
        table.raw_set(name, function)?;
    }
    Ok(())
}

fn caller_position(lua: &Lua) -> String {
    let position = lua.inspect_stack(1, |frame| {
        Some(format!("{}:{}: ", frame.source().short_src?, frame.current_line()?))
    });
    position.flatten().unwrap_or_default()
}

/// Returns the error that raises `value`.
pub(super) fn throw(lua: &Lua, value: Value) -> Error {
    let stored = lua.set_named_registry_value(THROWN, value);
    stored.err().unwrap_or_else(|| Error::external("a Lua value was thrown"))
}

/// Returns the value that a script sees for a caught error. Fails if it must not be caught.
pub(super) fn caught(lua: &Lua, run: &ScriptRun, error: Value) -> Result<Value> {
    run.limits.check()?;
    match &error {
        Value::String(text) if *text == "not enough memory" => {
            Err(run.limits.abort(out_of_memory()))
        }
        Value::Error(error) => {
            let mut error = &**error;
            while let Error::CallbackError { cause, traceback } = error {
                run.limits.count_garbage(traceback.len() + size_of::<Error>());
                error = cause;
            }
            match error {
                Error::ExternalError(_) => lua.named_registry_value(THROWN),
                Error::MemoryError(_) => Err(run.limits.abort(out_of_memory())),
                other => lua.create_string(other.to_string()).map(Value::String),
            }
        }
        _ => Ok(error),
    }
}

/// Returns the value of a number. `mlua` presents whole numbers as integers.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    match value {
        Value::Integer(number) => Some(*number as f64),
        Value::Number(number) => Some(*number),
        _ => None,
    }
}

/// Returns the result of Lua's `type`.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}

impl NativeCall<'_> {
    pub(super) fn value(&self, index: usize) -> Value {
        self.values.get(index).cloned().unwrap_or(Value::Nil)
    }

    pub(super) fn string(&self, index: usize) -> Result<BorrowedBytes> {
        Ok(self
            .lua
            .coerce_string(self.value(index))?
            .ok_or_else(|| self.wrong_type(index, "string"))?
            .as_bytes())
    }

    pub(super) fn number(&self, index: usize) -> Result<f64> {
        self.lua.coerce_number(self.value(index))?.ok_or_else(|| self.wrong_type(index, "number"))
    }

    pub(super) fn integer(&self, index: usize) -> Result<i64> {
        self.number(index).map(|number| number as i64)
    }

    pub(super) fn integer_or(&self, index: usize, default: i64) -> Result<i64> {
        if self.value(index).is_nil() { Ok(default) } else { self.integer(index) }
    }

    pub(super) fn bad_argument(&self, index: usize, reason: impl Display) -> Error {
        Error::runtime(format_args!("bad argument #{} to '{}' ({reason})", index + 1, self.name))
    }

    fn wrong_type(&self, index: usize, expected: &str) -> Error {
        let actual = self.values.get(index).map_or("no value", type_name);
        self.bad_argument(index, format_args!("{expected} expected, got {actual}"))
    }

    pub(super) fn returns(&self, values: impl IntoLuaMulti) -> Result<MultiValue> {
        values.into_lua_multi(self.lua)
    }

    pub(super) fn returns_string(&self, bytes: impl AsRef<[u8]>) -> Result<MultiValue> {
        self.returns(self.lua.create_string(bytes)?)
    }

    /// Appends to a string under construction, within the memory limit.
    pub(super) fn append(&self, buffer: &mut Vec<u8>, bytes: &[u8]) -> Result<()> {
        self.run.limits.check_buffer(buffer.len() + bytes.len())?;
        buffer.extend_from_slice(bytes);
        Ok(())
    }
}
