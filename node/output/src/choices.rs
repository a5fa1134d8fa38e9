//! Choices for a request as text: quorums, contexts, numbers of operations, times to live. The same in an argument and in a URL.

use std::time::Duration;

use atoll_client::{ContextToken, Level, NodeId, Options, QuorumRequest, Ttl};
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;

/// The names of the choices that say who answers a read or a write.
pub const QUORUM: &[&str] = &["n", "r", "w", "pr", "pw", "dw", "strict", "timeout", "via"];

/// Sets one of [`QUORUM`] from its text.
pub fn choose(options: &mut Options, name: &str, text: &str) -> Result<(), String> {
    let level = || text.parse::<Level>().map(Some).map_err(|error| error.to_string());
    let QuorumRequest { n, r, w, pr, pw, dw, sloppy } = &mut options.quorum;
    match name {
        "n" => *n = Some(text.parse().map_err(|_| format!("`{text}` is no number of owners"))?),
        "r" => *r = level()?,
        "w" => *w = level()?,
        "pr" => *pr = level()?,
        "pw" => *pw = level()?,
        "dw" => *dw = level()?,
        "strict" => *sloppy = Some(!parse_flag(text)?),
        "timeout" => options.timeout = Some(timeout(text)?),
        "via" => options.via = Some(text.parse::<NodeId>().map_err(|error| error.to_string())?),
        _ => return Err(format!("no such choice; there are {}", QUORUM.join(", "))),
    }
    Ok(())
}

/// `true` or `false`; a flag without a text is true.
pub fn parse_flag(text: &str) -> Result<bool, String> {
    match text {
        "" | "true" => Ok(true),
        "false" => Ok(false),
        _ => Err("true or false".into()),
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    match humantime::parse_duration(text) {
        Ok(time) if time.is_zero() || time > Duration::from_secs(60) => {
            Err("above 0 and at most 60s".into())
        }
        Ok(time) => Ok(time),
        Err(_) => Err("a duration, such as 200ms or 2s".into()),
    }
}

/// A context as text.
pub fn parse_context(text: &str) -> Result<ContextToken, String> {
    let bytes = BASE64URL_NOPAD
        .decode(text.trim().as_bytes())
        .map_err(|error| format!("not a context: {error}; copy it from `atoll get KEY -o json`"))?;
    let token = ContextToken::from(Bytes::from(bytes));
    token.peek().map_err(|error| error.to_string())?;
    Ok(token)
}

/// The number of an operation as text.
pub fn parse_operation(text: &str) -> Result<u128, String> {
    match u128::from_str_radix(text, 16) {
        Ok(number) if number != 0 => Ok(number),
        Ok(_) => Err("0 is no number of an operation; draw one at random".into()),
        Err(_) => {
            Err("up to 32 hexadecimal digits, such as those of `openssl rand -hex 16`".into())
        }
    }
}

/// A time to live as text: above 0, at most a hundred years.
pub fn parse_ttl(text: &str) -> Result<Ttl, String> {
    match text {
        "bucket" => return Ok(Ttl::AsTheBucketSays),
        "forever" => return Ok(Ttl::ForEver),
        _ => {}
    }
    let time = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    match time {
        time if time.as_millis() == 0 => Err("a time to live is above 0".into()),
        time if time > TTL_MAX => {
            Err("a time to live is at most a hundred years; `forever` has no end".into())
        }
        time => Ok(Ttl::For(time)),
    }
}

/// A hundred years of 365 days.
const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// The text of a context.
pub fn context_text(context: &ContextToken) -> String {
    BASE64URL_NOPAD.encode(context.as_bytes())
}

/// The fencing token of a lock. 0 travels as "under no lock" and would pass every fence, so it is refused.
///
/// # Errors
/// What a token is.
pub fn parse_token(text: &str) -> Result<u64, String> {
    let token = text.parse().ok().filter(|token| *token > 0);
    token.ok_or_else(|| "a token is a number above 0: ATOLL_LOCK_TOKEN of `atoll lock`".into())
}
