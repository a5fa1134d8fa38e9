//! Parsers for command arguments: numbers, keywords and quorum options.

use std::{borrow::Cow, str::FromStr};

use atoll_client::Options;
use atoll_output::options::{QUORUM, parse_downgrade_after, parse_max_staleness, set_option};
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

/// Parses a 64-bit integer in the given range.
pub(crate) fn integer_in(arg: &[u8], min: i64, max: i64) -> RedisResult<i64> {
    Some(integer(arg)?).filter(|number| (min..=max).contains(number)).ok_or_else(|| {
        format!("ERR value is out of range, value must between {min} and {max}").into()
    })
}

/// Parses a 64-bit integer that is not negative. Any other argument fails with `error`.
pub(crate) fn unsigned(arg: &[u8], error: &'static str) -> RedisResult<usize> {
    let number = integer::<i64>(arg).ok().and_then(|number| number.try_into().ok());
    number.ok_or(RedisError::new(error))
}

/// Parses a score or an increment. It may be `inf`, but a finite number must not overflow to
/// infinity or underflow to zero.
pub(crate) fn float(arg: &[u8]) -> RedisResult<f64> {
    let is_in_range = |number: &f64| {
        let mut mantissa = arg.iter().take_while(|byte| !b"eEpP".contains(byte));
        number.is_normal()
            || number.is_subnormal()
            || !mantissa.any(|byte| matches!(byte, b'1'..=b'9'))
    };
    strtod(arg).filter(is_in_range).ok_or(RedisError::new("ERR value is not a valid float"))
}

/// Parses a bound of a score range. Redis accepts more here than in [`float`]: leading spaces,
/// overflow, and the empty string, which is 0.
pub(crate) fn score_bound(arg: &[u8]) -> RedisResult<f64> {
    let number = if arg.is_empty() { Some(0.0) } else { strtod(arg.trim_ascii_start()) };
    number.ok_or(RedisError::new("ERR min or max is not a float"))
}

/// Parses a decimal or hexadecimal number in the syntax of C's `strtod`, except for NaN.
fn strtod(arg: &[u8]) -> Option<f64> {
    let text = str::from_utf8(arg).ok()?;
    let hexadecimal = || {
        let magnitude = text.strip_prefix(['+', '-']).unwrap_or(text).to_ascii_lowercase();
        let digits = magnitude.strip_prefix("0x").filter(|digits| !digits.starts_with('+'))?;
        let (mantissa, exponent) = digits.split_once('p').unwrap_or((digits, "0"));
        let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
        let mantissa = u128::from_str_radix(&[whole, fraction].concat(), 16).ok()? as f64;
        let exponent = f64::from(exponent.parse::<i32>().ok()?) - 4.0 * fraction.len() as f64;
        Some(if text.starts_with('-') { -mantissa } else { mantissa } * exponent.exp2())
    };
    text.parse().ok().or_else(hexadecimal).filter(|number: &f64| !number.is_nan())
}

/// Formats a score as Redis 7.2 does: the shortest digits that identify it, with an exponent only
/// if it is very large or very small.
pub(crate) fn format_double(number: f64) -> String {
    if number.is_nan() {
        return "nan".into();
    }
    if number != 0.0 && number.fract() == 0.0 && number.abs() <= (i64::MAX / 2) as f64 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let exponent: i32 = exponent.parse().expect("Rust formats the exponent as an integer");
    let last_digit_exponent = exponent + 1 - mantissa.matches(char::is_numeric).count() as i32;
    if (-6..8).contains(&last_digit_exponent) || exponent.abs() < 4 {
        number.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}

/// Converts an argument to an upper-case keyword.
pub(crate) fn keyword(arg: &[u8]) -> String {
    quotable(arg).to_ascii_uppercase()
}

/// Returns the start of an argument, for use in an error message.
pub(crate) fn quotable(arg: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(&arg[..arg.len().min(KEYWORD_BYTES_MAX)])
}

/// Returns true if these are valid arguments of FLUSHDB or SCRIPT FLUSH.
pub(crate) fn is_flush_mode(args: &[Bytes]) -> bool {
    args.len() <= 1 && args.iter().all(|mode| matches!(keyword(mode).as_str(), "SYNC" | "ASYNC"))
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
pub fn parse_options(text: &str) -> Result<Options, String> {
    let argv: Vec<Bytes> = text.split_whitespace().map(|arg| arg.to_owned().into()).collect();
    apply_all_options(Options::default(), &argv)
        .map_err(|error| error.to_string().trim_start_matches("ERR ").into())
}

/// Applies `argv` to `options`. Fails if an argument is not an option.
pub(crate) fn apply_all_options(mut options: Options, argv: &[Bytes]) -> RedisResult<Options> {
    let [other, ..] = apply_leading_options(&mut options, argv)? else { return Ok(options) };
    Err(format!(
        "ERR unknown option `{}`; expected one of {}, sloppy, max-staleness, downgrade-after",
        keyword(other),
        QUORUM.join(", ")
    )
    .into())
}

/// Returns true if the options at the start of `argv`, applied to `options`, set a staleness bound
/// or allow a downgrade.
pub(crate) fn sets_staleness_bound(options: &Options, argv: &[Bytes]) -> bool {
    let mut options = Options { max_staleness: None, downgrade_after: None, ..options.clone() };
    apply_leading_options(&mut options, argv).is_ok()
        && options.max_staleness.or(options.downgrade_after).is_some()
}

/// Applies the options at the start of `argv` and returns the remaining arguments.
pub(crate) fn apply_leading_options<'a>(
    options: &mut Options,
    mut argv: &'a [Bytes],
) -> RedisResult<&'a [Bytes]> {
    while let [name, rest @ ..] = argv {
        let name = keyword(name).to_lowercase();
        let value = || {
            rest.first()
                .map(|value| keyword(value).to_lowercase())
                .ok_or_else(|| format!("ERR `{name}` requires a value"))
        };
        if name == "strict" || name == "sloppy" {
            options.quorum.sloppy = Some(name == "sloppy");
            argv = rest;
        } else if name == "max-staleness" || name == "downgrade-after" {
            let value = value()?;
            let (option, parse): (_, fn(&str) -> _) = match name.as_str() {
                "max-staleness" => (&mut options.max_staleness, parse_max_staleness),
                _ => (&mut options.downgrade_after, parse_downgrade_after),
            };
            let time = (value != "none").then(|| parse(&value));
            *option = time.transpose().map_err(|reason| format!("ERR `{name}`: {reason}"))?;
            options.ignore_bucket_bound |= name == "max-staleness";
            argv = &rest[1..];
        } else if QUORUM.contains(&name.as_str()) {
            set_option(options, &name, &value()?)
                .map_err(|reason| format!("ERR `{name}`: {reason}"))?;
            argv = &rest[1..];
        } else {
            break;
        }
    }
    Quorum::check(&options.quorum).map_err(|reason| format!("ERR {reason}"))?;
    Ok(argv)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn staleness_bound_is_parsed_and_can_be_removed() {
        let bound = |text| parse_options(text).map(|options| options.max_staleness);
        assert_eq!(bound("MAX-STALENESS 2s r 2"), Ok(Some(std::time::Duration::from_secs(2))));
        assert_eq!(bound("max-staleness 2s max-staleness none"), Ok(None));
        assert!(bound("max-staleness 0s").is_err_and(|error| error.contains("1ms to 24h")));
    }

    /// The expected texts are the replies of Redis 8.8 to ZSCORE.
    #[test]
    fn scores_are_parsed_and_formatted_as_in_redis() {
        for (argument, expected) in [
            ("+1.50", "1.5"),
            ("1e18", "1000000000000000000"),
            ("1e20", "1e+20"),
            ("0.000001", "0.000001"),
            ("0.00001234", "1.234e-5"),
            ("-0x1.8p1", "-3"),
            ("-Infinity", "-inf"),
        ] {
            assert_eq!(float(argument.as_bytes()).map(format_double), Ok(expected.into()));
        }
        for invalid in ["", " 1", "nan", "1e400", "1e-400", "0x", "0x+1", "--1"] {
            assert!(float(invalid.as_bytes()).is_err(), "{invalid}");
        }
    }
}
