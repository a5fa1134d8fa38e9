//! Arguments of commands: numbers, keywords and quorum choices.

use std::str::FromStr;

use atoll_client::Options;
use atoll_output::choices::{QUORUM, choose};
use atoll_ring::Quorum;
use bytes::Bytes;

use crate::redis::error::{Error, Result};

/// Longer than every keyword. It bounds what an error quotes.
const KEYWORD_BYTES_MAX: usize = 64;

/// An integer as Redis reads it: no plus sign, spaces or leading zeros.
pub(crate) fn integer<T: FromStr>(word: &[u8]) -> Result<T> {
    let is_canonical = matches!(word, b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]);
    let text = str::from_utf8(word).ok().filter(|_| is_canonical);
    text.and_then(|text| text.parse().ok()).ok_or(Error::NO_INTEGER)
}

pub(crate) fn float(word: &[u8]) -> Result<f64> {
    let number = str::from_utf8(word).ok().and_then(|text| text.parse::<f64>().ok());
    number.filter(|number| !number.is_nan()).ok_or(Error::new("ERR value is not a valid float"))
}

/// A word in capitals.
pub(crate) fn keyword(word: &[u8]) -> String {
    String::from_utf8_lossy(&word[..word.len().min(KEYWORD_BYTES_MAX)]).to_ascii_uppercase()
}

/// The names and values of a command like MSET.
pub(crate) fn pairs(
    words: &[Bytes],
    command: &str,
) -> Result<impl Iterator<Item = (Bytes, Bytes)>> {
    match words.as_chunks::<2>() {
        (pairs, []) => Ok(pairs.iter().map(|[name, value]| (name.clone(), value.clone()))),
        _ => Err(Error::arity(command)),
    }
}

/// Reads the defaults of a token, such as `r 1 w 2 strict`.
///
/// # Errors
/// What is wrong with them.
pub fn parse_choices(text: &str) -> std::result::Result<Options, String> {
    let words: Vec<Bytes> = text.split_whitespace().map(|word| word.to_owned().into()).collect();
    all_choices(Options::default(), &words)
        .map_err(|error| error.0.trim_start_matches("ERR ").into())
}

/// Applies choices to `options`. Every word must belong to one.
pub(crate) fn all_choices(mut options: Options, words: &[Bytes]) -> Result<Options> {
    let [other, ..] = leading_choices(&mut options, words)? else { return Ok(options) };
    Err(format!("ERR `{}` is no choice; there are {}, sloppy", keyword(other), QUORUM.join(", "))
        .into())
}

/// Applies the choices that `words` begin with, and returns the rest.
pub(crate) fn leading_choices<'a>(
    options: &mut Options,
    mut words: &'a [Bytes],
) -> Result<&'a [Bytes]> {
    while let [name, rest @ ..] = words {
        let name = keyword(name).to_lowercase();
        if name == "strict" || name == "sloppy" {
            options.quorum.sloppy = Some(name == "sloppy");
            words = rest;
        } else if QUORUM.contains(&name.as_str()) {
            let value = keyword(rest.first().ok_or_else(|| format!("ERR `{name}` needs a value"))?);
            choose(options, &name, &value.to_lowercase())
                .map_err(|why| format!("ERR `{name}`: {why}"))?;
            words = &rest[1..];
        } else {
            break;
        }
    }
    Quorum::check(&options.quorum).map_err(|why| format!("ERR {why}"))?;
    Ok(words)
}
