//! The lines that `mget -o plain` prints and `mput -` reads: `KEY<TAB>VALUE[<TAB>expires=TIME]`.
//! In a sorted bucket, a column with the sort key follows the key.

use atoll_client::{ExportEntry, ExportSibling, ExportValue, Kind, ReadReply, ReadValue};
use atoll_output::{
    reading::format_timestamp,
    text::{decode_line, encode_line, last_tab, unquote_cell},
};
use bytes::Bytes;

use crate::{
    name::{ByteName, RowName},
    terminal::reading,
};

const EXPIRES: &str = "expires";

/// A key with the value to write, in the syntax of the bucket's kind.
#[derive(Debug, PartialEq, Eq)]
pub struct InputPair {
    pub key: RowName,
    pub value: Bytes,
    pub expires_ms: Option<u64>,
}

/// Returns the cells of one line per sibling.
pub fn format(key: &RowName, read: &ReadReply) -> Vec<Vec<String>> {
    let line = |value: String, expires_ms: Option<u64>| {
        let mut line = key.columns([value]);
        line.extend(expires_ms.map(|ms| format!("{EXPIRES}={}", format_timestamp(ms))));
        line
    };
    match &read.value {
        ReadValue::Register(siblings) => siblings
            .iter()
            .map(|sibling| line(encode_line(&sibling.value), sibling.expires_ms))
            .collect(),
        other if other.is_absent() => Vec::new(),
        other => {
            let entry = ExportEntry::from_read(key.row().into(), other, read.expires_ms);
            vec![line(reading::single_line(other), entry.and_then(|entry| entry.expires_ms))]
        }
    }
}

impl InputPair {
    /// Parses an argument of the form `KEY=VALUE`.
    pub fn from_argument(argument: &[u8]) -> Result<InputPair, String> {
        let (key, value) = split(argument, b'=', "=")?;
        Ok(InputPair { key: key.into(), value: Bytes::copy_from_slice(value), expires_ms: None })
    }

    /// Parses a line of input for a bucket of this kind.
    pub fn from_line(line: &[u8], kind: Kind, has_sort_key: bool) -> Result<InputPair, String> {
        let (key, mut rest) = split(line, b'\t', "a tab; `atoll import` reads other tables")?;
        let mut key = RowName::from(key);
        if has_sort_key {
            if !rest.contains(&b'\t') {
                return Err("expected KEY<TAB>SORT<TAB>VALUE, because the bucket is sorted".into());
            }
            let (sort, value) = split(rest, b'\t', "a tab")?;
            key.sort = Some(sort);
            rest = value;
        }
        let (value, expires_ms) = split_expiry(without_empty_cells(rest))?;
        let unquoted = unquote_cell(value);
        let value = unquoted.as_deref().unwrap_or(value);
        let value = match kind {
            Kind::Set => value.to_vec(),
            _ => decode_line(&key, value)?,
        };
        Ok(InputPair { key, value: value.into(), expires_ms })
    }

    /// Interprets the value as one of this kind.
    pub fn into_entry(self, kind: Kind) -> Result<ExportEntry, String> {
        let InputPair { key, value, mut expires_ms } = self;
        let invalid = |expected| format!("the value of `{key}` must be {expected}");
        let number = || {
            let number = str::from_utf8(&value).ok().and_then(|text| text.parse::<i64>().ok());
            number.ok_or_else(|| invalid("a signed 64-bit integer"))
        };
        let value = match kind {
            Kind::Register => {
                ExportValue::Register(vec![ExportSibling { value, expires_ms: expires_ms.take() }])
            }
            Kind::Lww => ExportValue::Lww(value),
            Kind::Strong => ExportValue::Strong(value),
            Kind::Counter => ExportValue::Counter(number()?.into()),
            Kind::Max => ExportValue::Max(number()?),
            Kind::Set => {
                let elements = value.split(|byte| *byte == b',').map(|element| {
                    ByteName::parse(element.trim_ascii()).map(|element| element.bytes())
                });
                let mut elements = elements.collect::<Result<Vec<Bytes>, String>>()?;
                elements.sort();
                elements.dedup();
                ExportValue::Set(elements)
            }
            Kind::Flag | Kind::Map => unreachable!("mput rejects these buckets"),
        };
        Ok(ExportEntry { key: key.row().into(), value, expires_ms })
    }
}

/// Returns a line unless it is blank.
///
/// # Errors
/// Its first cell shows that the file is not meant literally.
pub fn check_line(line: &[u8]) -> Result<Option<&[u8]>, &'static str> {
    match line.split(|byte| *byte == b'\t').next().unwrap_or_default() {
        _ if line.trim_ascii().is_empty() => Ok(None),
        key if key.contains(&0) => {
            Err("the key has a zero byte; is the file UTF-16 without a byte order mark?")
        }
        [b'"', .., b'"'] => Err(
            "the key is in quotes; load such a table with `atoll import`, or write a quote as in %%%22",
        ),
        _ => Ok(Some(line)),
    }
}

/// Parses a line that holds a key.
pub fn parse_key(line: &[u8]) -> Result<ByteName, String> {
    ByteName::parse(without_empty_cells(line))
}

/// Removes the tabs with which a spreadsheet fills a short row.
fn without_empty_cells(line: &[u8]) -> &[u8] {
    &line[..line.iter().rposition(|byte| *byte != b'\t').map_or(0, |last| last + 1)]
}

/// Parses a line of the form `KEY<TAB>SORT`.
pub fn parse_row_name(line: &[u8]) -> Result<RowName, String> {
    if !line.contains(&b'\t') {
        return Err("expected KEY<TAB>SORT or --sort, because the bucket is sorted".into());
    }
    let (key, sort) = split(line, b'\t', "a tab")?;
    Ok(RowName { key, sort: Some(parse_key(sort)?) })
}

fn split<'a>(text: &'a [u8], separator: u8, name: &str) -> Result<(ByteName, &'a [u8]), String> {
    let Some(index) = text.iter().position(|byte| *byte == separator) else {
        let start = String::from_utf8_lossy(text);
        return Err(format!(
            "invalid pair `{start:.60}`: expected a key and a value separated by {name}"
        ));
    };
    Ok((ByteName::parse(&text[..index])?, &text[index + 1..]))
}

/// Splits off the last column if it is an expiry time. Any other tab is part of the value.
fn split_expiry(text: &[u8]) -> Result<(&[u8], Option<u64>), String> {
    let Some(index) = last_tab(text) else { return Ok((text, None)) };
    if String::from_utf8_lossy(&text[..index]).to_lowercase().contains("\texpires=") {
        return Err("the expiry time must be the last column".into());
    }
    let column = String::from_utf8_lossy(&text[index + 1..]);
    let time = match column.trim_matches(['"', ' ']).split_once('=') {
        Some((name, time)) if name.trim().eq_ignore_ascii_case(EXPIRES) => time,
        _ => return Ok((text, None)),
    };
    Ok((&text[..index], Some(atoll_migrate::time::parse(time, None)?.max(0).unsigned_abs())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pair_is_split_at_the_first_unescaped_equals_sign() {
        let check = |arg: &str, key: &[u8], value: &'static str| {
            let pair = InputPair::from_argument(arg.as_bytes()).expect(arg);
            assert_eq!((pair.key.key.as_bytes(), &pair.value), (key, &Bytes::from(value)), "{arg}");
        };
        check("a=b=c", b"a", "b=c");
        check("%%a%3Db=c", b"a=b", "c");
        check("%%tmp%0Aa=%%0A", b"tmp\na", "%%0A");
        assert!(InputPair::from_argument(b"a").expect_err("no value").contains("separated by ="));
    }

    #[test]
    fn cells_are_read_as_they_are_meant() {
        let check = |line: &str, value: &'static str, expires_ms| {
            let pair = InputPair::from_line(line.as_bytes(), Kind::Lww, false).expect(line);
            assert_eq!((pair.value, pair.expires_ms), (Bytes::from(value), expires_ms));
        };
        check("k\ta\tb\texpires=1970-01-01T00:00:01.250Z", "a\tb", Some(1250));
        check("k\ta\tExpires=1970-01-01 01:00:02+01:00\t", "a", Some(2000));
        check("k\ta\t\t", "a", None);
        check("k\t\"{\"\"a\"\": 1}\"", "{\"a\": 1}", None);
        check("k\t\"a JSON string\"", "\"a JSON string\"", None);
        for line in [
            "k\ta\texpires=soon",
            "k\ta\texpires=2030-01-01T00:00:00Z\tb",
            "k\ta\texpires=2030-01-01T00:00:00",
        ] {
            assert!(InputPair::from_line(line.as_bytes(), Kind::Lww, false).is_err(), "{line}");
        }
        check("k\texpires=1970-01-01T00:00:01Z", "expires=1970-01-01T00:00:01Z", None);
    }
}
