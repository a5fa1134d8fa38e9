//! Reads the times that people and programs write. It refuses the ambiguous ones.

use std::ops::Range;

pub use chrono::FixedOffset;
use chrono::{DateTime, NaiveDate, NaiveDateTime, NaiveTime};

/// Unix times in seconds from 1973, and in milliseconds from 2001, to 2286. Any other number may be
/// a duration, a date without separators, the day number of a spreadsheet, or in the other unit.
const PLAUSIBLE_SECONDS: Range<f64> = 1e8..1e10;
const PLAUSIBLE_MS: Range<f64> = 1e12..1e13;

/// Parses an ISO 8601 time, or a Unix time in seconds or milliseconds. Returns milliseconds since
/// 1970. `zone` applies to a time that names none.
///
/// # Errors
/// The reason, with the accepted forms.
pub fn parse(text: &str, zone: Option<FixedOffset>) -> Result<i64, String> {
    let text = text.trim();
    let parse_zoned = str::parse::<DateTime<FixedOffset>>;
    if let Ok(number) = text.parse::<f64>() {
        let ms = if PLAUSIBLE_SECONDS.contains(&number) { number * 1000.0 } else { number };
        if PLAUSIBLE_SECONDS.contains(&number) || PLAUSIBLE_MS.contains(&number) {
            return Ok(ms.round() as i64);
        }
    } else if let Ok(time) = parse_zoned(text).or_else(|_| parse_zoned(&format!("{text}:00"))) {
        return Ok(time.timestamp_millis());
    } else if let Some(local) = parse_local(text) {
        let time = zone.and_then(|zone| local.and_local_timezone(zone).single());
        return time.map(|time| time.timestamp_millis()).ok_or_else(|| {
            format!("`{text}` has no time zone; append Z or an offset such as +01:00")
        });
    }
    Err(format!("`{text:.60}` is neither a time such as 2030-01-31T12:00:00Z nor a Unix time"))
}

fn parse_local(text: &str) -> Option<NaiveDateTime> {
    let (date, time) = text.split_once(['T', 't', ' ']).unwrap_or((text, "00:00"));
    // The order of the fields is certain only if the first one has four digits.
    let date = Some(date).filter(|date| date.find('-') == Some(4))?.parse::<NaiveDate>().ok()?;
    Some(date.and_time(time.parse::<NaiveTime>().ok()?))
}

/// Parses `UTC` or an offset such as `+01:00`.
///
/// # Errors
/// The text is neither.
pub fn parse_zone(text: &str) -> Result<FixedOffset, String> {
    let offset = if text.eq_ignore_ascii_case("UTC") { "+00:00" } else { text };
    offset.parse().map_err(|_| "expected UTC or an offset such as +01:00".into())
}

/// Formats a time in UTC with milliseconds, so that the texts sort like the times.
pub(crate) fn format(ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(ms).unwrap_or_default();
    time.to_rfc3339_opts(chrono::SecondsFormat::Millis, true)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_one_instant_are_equal() {
        for text in [
            "2030-01-31T11:00:00Z",
            "2030-01-31t11:00:00.000z",
            " 2030-01-31T12:00:00+01:00",
            "2030-01-31 11:00:00.000000+0000",
            "2030-01-31 11:00:00 UTC",
            "2030-01-31 12:00",
            "2030-01-31 12:00:00+01",
            "1896087600",
            "1896087600000",
        ] {
            assert_eq!(parse(text, parse_zone("+01:00").ok()), Ok(1_896_087_600_000), "{text}");
        }
    }

    #[test]
    fn ambiguous_times_are_refused() {
        let utc = parse_zone("UTC").ok();
        for text in ["01/02/2030", "01-02-30", "3600", "47514", "20300131", "NaN", "-1", "soon"] {
            assert!(parse(text, utc).is_err(), "{text}");
        }
        for text in ["202701311200", "20300131120000", "253402300799"] {
            assert!(parse(text, utc).is_err(), "{text}");
        }
        assert!(parse("2030-01-31", None).unwrap_err().contains("no time zone"));
    }
}
