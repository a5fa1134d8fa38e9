//! The lines that `mget -o plain` prints and `mput -` reads: `KEY<TAB>VALUE[<TAB>expires=TIME]`.
//! In a sorted bucket, a column with the sort key follows the key.

use std::time::UNIX_EPOCH;

use atoll_client::{ExportEntry, ExportSibling, ExportValue, Kind, ReadReply, ReadValue};
use atoll_output::reading::format_timestamp;
use bytes::Bytes;

use crate::{
    name::{ByteName, RowName},
    terminal::reading,
};

const EXPIRES_PREFIX: &str = "expires=";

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
        line.extend(expires_ms.map(|ms| format!("{EXPIRES_PREFIX}{}", format_timestamp(ms))));
        line
    };
    match &read.value {
        ReadValue::Register(siblings) => siblings
            .iter()
            .map(|sibling| line(reading::encode_line(&sibling.value), sibling.expires_ms))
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
        let (key, mut rest) = split(line, b'\t', "a tab")?;
        let mut key = RowName::from(key);
        if has_sort_key {
            if !rest.contains(&b'\t') {
                return Err("expected KEY<TAB>SORT<TAB>VALUE, because the bucket is sorted".into());
            }
            let (sort, value) = split(rest, b'\t', "a tab")?;
            (key.sort, rest) = (Some(sort), value);
        }
        let (value, expires_ms) = split_expiry(rest).unwrap_or((rest, None));
        let value = match kind {
            Kind::Set => value.to_vec(),
            _ => reading::decode_line(value).map_err(|error| {
                format!("the value of `{key}` starts with base64: but is not valid base64: {error}")
            })?,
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

/// Parses a line of the form `KEY<TAB>SORT`.
pub fn parse_row_name(line: &[u8]) -> Result<RowName, String> {
    if !line.contains(&b'\t') {
        return Err("expected KEY<TAB>SORT or --sort, because the bucket is sorted".into());
    }
    let (key, sort) = split(line, b'\t', "a tab")?;
    Ok(RowName { key, sort: Some(ByteName::parse(sort)?) })
}

fn split<'a>(text: &'a [u8], separator: u8, name: &str) -> Result<(ByteName, &'a [u8]), String> {
    let Some(index) = text.iter().position(|byte| *byte == separator) else {
        let start: String = String::from_utf8_lossy(text).chars().take(60).collect();
        return Err(format!(
            "invalid pair `{start}`: expected a key and a value separated by {name}"
        ));
    };
    Ok((ByteName::parse(&text[..index])?, &text[index + 1..]))
}

/// Splits off the last column if it is an expiry time. Any other tab is part of the value.
fn split_expiry(text: &[u8]) -> Option<(&[u8], Option<u64>)> {
    let index = text.iter().rposition(|byte| *byte == b'\t')?;
    let time = str::from_utf8(&text[index + 1..]).ok()?.strip_prefix(EXPIRES_PREFIX)?;
    let since_epoch = humantime::parse_rfc3339(time).ok()?.duration_since(UNIX_EPOCH).ok()?;
    Some((&text[..index], u64::try_from(since_epoch.as_millis()).ok()))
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
    fn only_a_valid_last_column_is_an_expiry_time() {
        let check = |line: &str, value: &'static str, expires_ms| {
            let pair = InputPair::from_line(line.as_bytes(), Kind::Lww, false).expect(line);
            assert_eq!((pair.value, pair.expires_ms), (Bytes::from(value), expires_ms));
        };
        check("k\ta\tb\texpires=1970-01-01T00:00:01.250Z", "a\tb", Some(1250));
        check("k\ta\texpires=soon", "a\texpires=soon", None);
        check("k\texpires=1970-01-01T00:00:01Z", "expires=1970-01-01T00:00:01Z", None);
    }
}
