//! Locks. `SET key token NX PX ms` takes one; releasing and extending it must compare the token first.
//!
//! Clients do that with Lua scripts. There is no Lua here, so the well-known scripts are recognised and done natively.

use bytes::Bytes;

use super::{counted_keys, expiry::Time};
use crate::redis::{
    error::{Error, Result},
    keys::Keys,
    reply::Reply,
};

/// The script of Redis's manual ("Distributed Locks with Redis"), without white space and with double quotes.
const RELEASE: &[u8] =
    br#"ifredis.call("get",KEYS[1])==ARGV[1]thenreturnredis.call("del",KEYS[1])elsereturn0end"#;

/// The SHA-1 digests of the scripts of redis-py's `Lock`.
const PYTHON_RELEASE: &[u8] = b"c3f8721cbb97f72bc19e972846bd7aaf91901658";
const PYTHON_EXTEND: &[u8] = b"a4e8783852e6b949f9ef3a97212805108459a890";
const PYTHON_REACQUIRE: &[u8] = b"1cac51482acf5858da00f6d685d68f886cd6b6b2";

/// EVAL and EVALSHA. After NOSCRIPT for a digest most clients send the script itself.
pub(super) fn eval(keys: &mut Keys<'_>, args: &[Bytes]) -> Result<Reply> {
    let script = args[0].iter().filter(|byte| !byte.is_ascii_whitespace());
    let script: Vec<u8> = script.map(|&byte| if byte == b'\'' { b'"' } else { byte }).collect();
    let is_done = match (&script[..], counted_keys(&args[1..])?) {
        (RELEASE | PYTHON_RELEASE, ([key], [token])) => release(keys, key, token),
        (PYTHON_REACQUIRE, ([key], [token, ms])) => extend(keys, key, token, ms, keys.now_ms),
        (PYTHON_EXTEND, ([key], [token, ms, replaces])) => match keys.at(key).expires_ms() {
            None => Ok(false),
            Some(end) if replaces == "0" => extend(keys, key, token, ms, end),
            Some(_) => extend(keys, key, token, ms, keys.now_ms),
        },
        _ => Err(Error::new(
            "NOSCRIPT Atoll has no Lua and knows only the lock scripts in docs/redis.md; use WATCH and MULTI",
        )),
    };
    is_done.map(Reply::from)
}

pub(super) fn release(keys: &mut Keys<'_>, key: &Bytes, token: &Bytes) -> Result<bool> {
    Ok(keys.at(key).string()? == Some(token) && keys.at_mut(key).delete().is_some())
}

fn extend(
    keys: &mut Keys<'_>,
    key: &Bytes,
    token: &Bytes,
    ms: &Bytes,
    from_ms: i64,
) -> Result<bool> {
    let (now_ms, slot) = (keys.now_ms, keys.at_mut(key));
    let is_held = slot.string()? == Some(token);
    if is_held {
        slot.expire(Some(Time::PX.moment(ms, from_ms)?), now_ms);
    }
    Ok(is_held)
}
