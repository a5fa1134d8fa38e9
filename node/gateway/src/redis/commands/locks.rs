//! Locks. `SET key token NX PX ms` acquires a lock; releasing or extending it must compare the
//! token first.
//!
//! Clients do this with Lua scripts. The gateway has no Lua interpreter, so it recognizes the
//! well-known scripts and runs them natively.

use bytes::Bytes;

use super::{counted_keys, expiry::ExpiryFormat};
use crate::redis::{
    error::{RedisError, RedisResult},
    keys::KeySet,
    reply::RespReply,
};

/// The release script from "Distributed Locks with Redis", with whitespace removed and quotes
/// normalized.
const RELEASE: &[u8] =
    br#"ifredis.call("get",KEYS[1])==ARGV[1]thenreturnredis.call("del",KEYS[1])elsereturn0end"#;

/// The SHA-1 digests of the scripts of redis-py's `Lock`.
const PYTHON_RELEASE: &[u8] = b"c3f8721cbb97f72bc19e972846bd7aaf91901658";
const PYTHON_EXTEND: &[u8] = b"a4e8783852e6b949f9ef3a97212805108459a890";
const PYTHON_REACQUIRE: &[u8] = b"1cac51482acf5858da00f6d685d68f886cd6b6b2";

/// Handles EVAL and EVALSHA. After NOSCRIPT for a digest, most clients send the script itself.
pub(super) fn eval(keys: &mut KeySet<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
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
        _ => Err(RedisError::new(
            "NOSCRIPT Atoll does not run Lua and supports only the lock scripts in \
             docs/develop/redis.md; use WATCH and MULTI",
        )),
    };
    is_done.map(RespReply::from)
}

pub(super) fn release(keys: &mut KeySet<'_>, key: &Bytes, token: &Bytes) -> RedisResult<bool> {
    Ok(keys.at(key).string()? == Some(token) && keys.at_mut(key).delete().is_some())
}

fn extend(
    keys: &mut KeySet<'_>,
    key: &Bytes,
    token: &Bytes,
    ms: &Bytes,
    from_ms: i64,
) -> RedisResult<bool> {
    let (now_ms, slot) = (keys.now_ms, keys.at_mut(key));
    let is_held = slot.string()? == Some(token);
    if is_held {
        slot.expire(Some(ExpiryFormat::PX.to_unix_ms(ms, from_ms)?), now_ms);
    }
    Ok(is_held)
}
