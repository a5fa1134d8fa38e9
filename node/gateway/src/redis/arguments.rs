//! Parsers for command arguments: numbers, keywords and quorum options.

use std::str::FromStr;

use atoll_client::Options;
use atoll_output::options::{QUORUM, set_option};
use atoll_ring::Quorum;
use bytes::Bytes;

use crate::redis::error::{RedisError, RedisResult};

/// A length limit that exceeds every keyword. It bounds the input quoted in errors.
const KEYWORD_BYTES_MAX: usize = 64;

/// Parses an integer as Redis does: no plus sign, spaces or leading zeros.
pub(crate) fn integer<T: FromStr>(arg: &[u8]) -> RedisResult<T> {
    let is_canonical = matches!(arg, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let text = str::from_utf8(arg).ok().filter(|_| is_canonical);
    text.and_then(|text| text.parse().ok()).ok_or(RedisError::NOT_AN_INTEGER)
}

pub(crate) fn float(arg: &[u8]) -> RedisResult<f64> {
    let number = str::from_utf8(arg).ok().and_then(|text| text.parse::<f64>().ok());
    number
        .filter(|number| !number.is_nan())
        .ok_or(RedisError::new("ERR value is not a valid float"))
}

/// Converts an argument to an upper-case keyword.
pub(crate) fn keyword(arg: &[u8]) -> String {
    String::from_utf8_lossy(&arg[..arg.len().min(KEYWORD_BYTES_MAX)]).to_ascii_uppercase()
}

/// Splits the arguments of a command such as MSET into names and values.
pub(crate) fn pairs(
    argv: &[Bytes],
    command: &str,
) -> RedisResult<impl Iterator<Item = (Bytes, Bytes)>> {
    match argv.as_chunks::<2>() {
        (pairs, []) => Ok(pairs.iter().map(|[name, value]| (name.clone(), value.clone()))),
        _ => Err(RedisError::arity(command)),
    }
}

/// Parses the default request options of a token, such as `r 1 w 2 strict`.
///
/// # Errors
/// Fails if an option is unknown or has an invalid value.
pub fn parse_options(text: &str) -> std::result::Result<Options, String> {
    let argv: Vec<Bytes> = text.split_whitespace().map(|arg| arg.to_owned().into()).collect();
    apply_all_options(Options::default(), &argv)
        .map_err(|error| error.0.trim_start_matches("ERR ").into())
}

/// Applies `argv` to `options`. Fails if an argument is not an option.
pub(crate) fn apply_all_options(mut options: Options, argv: &[Bytes]) -> RedisResult<Options> {
    let [other, ..] = apply_leading_options(&mut options, argv)? else { return Ok(options) };
    Err(format!(
        "ERR unknown option `{}`; expected one of {}, sloppy",
        keyword(other),
        QUORUM.join(", ")
    )
    .into())
}

/// Applies the options at the start of `argv` and returns the remaining arguments.
pub(crate) fn apply_leading_options<'a>(
    options: &mut Options,
    mut argv: &'a [Bytes],
) -> RedisResult<&'a [Bytes]> {
    while let [name, rest @ ..] = argv {
        let name = keyword(name).to_lowercase();
        if name == "strict" || name == "sloppy" {
            options.quorum.sloppy = Some(name == "sloppy");
            argv = rest;
        } else if QUORUM.contains(&name.as_str()) {
            let value =
                keyword(rest.first().ok_or_else(|| format!("ERR `{name}` requires a value"))?);
            set_option(options, &name, &value.to_lowercase())
                .map_err(|reason| format!("ERR `{name}`: {reason}"))?;
            argv = &rest[1..];
        } else {
            break;
        }
    }
    Quorum::check(&options.quorum).map_err(|reason| format!("ERR {reason}"))?;
    Ok(argv)
}
