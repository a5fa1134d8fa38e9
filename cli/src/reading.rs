//! What a read has found, as people and programs see it: one way for each kind of value.

use atoll_client::{Kind, NodeId, ReadReply, Reading, Sibling};
use atoll_output::{key, reading::moment};
use data_encoding::{BASE64, DecodeError};

use crate::{
    exit::{Exit, Failed, Result},
    name::Name,
    output::{self, Format, cells},
    receipt::{self, Asked, Telling},
    stdio::steers,
};

/// Prints what was found; exits 3 if there is nothing.
pub fn show(schema: &'static str, name: &Name, read: &ReadReply, telling: &Telling) -> Result<()> {
    let format = telling.format;
    // an empty counter is 0 and an empty flag is off: that is a value
    let may_be_nothing = !matches!(read.reading, Reading::Counter(_) | Reading::Flag(_));
    let nothing = may_be_nothing && read.reading.is_nothing();
    match format {
        Format::Json => output::json(&key::read(schema, name, read)),
        Format::Plain => lines(&read.reading).iter().for_each(|line| println!("{line}")),
        Format::Table => table(&read.reading),
    }
    receipt::print(Asked::Read, &read.receipt, telling);
    if !nothing {
        return Ok(());
    }
    let why = match &read.reading {
        Reading::Strong { revision: 1.., .. } => "deleted",
        Reading::Strong { .. } => "never written",
        _ if read.context.is_some() => "deleted, or expired",
        _ => "never written, or deleted some time ago",
    };
    Err(match format {
        Format::Json => Failed::silent(Exit::NotFound),
        Format::Table | Format::Plain => {
            Failed::new(Exit::NotFound, format!("`{name}` has no value ({why})"))
        }
    })
}

/// Refuses a value of another kind than the command is for.
pub fn expect(kind: Kind, read: &ReadReply) -> Result<()> {
    let found = read.reading.kind();
    if found == kind {
        return Ok(());
    }
    let what = format!("the bucket holds values of the kind `{found}`, not `{kind}`");
    Err(Failed::refused(what).hint("atoll get KEY reads every kind; --bucket names another bucket"))
}

/// All that was found, in one line.
pub fn in_a_line(reading: &Reading) -> String {
    match reading {
        Reading::Register(siblings) => {
            siblings.iter().map(|one| line_of(&one.value)).collect::<Vec<_>>().join(" | ")
        }
        Reading::Lww(value) => value.iter().map(|one| line_of(&one.value)).collect(),
        Reading::Strong { value, .. } => value.iter().map(|value| line_of(value)).collect(),
        Reading::Map(_) => {
            let paths = paths(reading).into_iter().map(|[path, value]| format!("{path}={value}"));
            paths.collect::<Vec<_>>().join(", ")
        }
        other => lines(other).join(", "),
    }
}

/// Each value in a line of its own, as programs take it apart.
pub fn values_in_lines(reading: &Reading) -> Vec<String> {
    match reading {
        Reading::Register(siblings) => siblings.iter().map(|one| line_of(&one.value)).collect(),
        other if other.is_nothing() => Vec::new(),
        other => vec![in_a_line(other)],
    }
}

/// One line per value, tab-separated.
fn lines(reading: &Reading) -> Vec<String> {
    let of_sibling = |sibling: &Sibling| format!("{}\t{}", sibling.dot, line_of(&sibling.value));
    match reading {
        Reading::Register(siblings) => siblings.iter().map(of_sibling).collect(),
        Reading::Lww(value) => value.iter().map(of_sibling).collect(),
        Reading::Counter(value) => vec![value.to_string()],
        Reading::Set(elements) => {
            elements.iter().map(|element| Name::from(element).to_string()).collect()
        }
        Reading::Flag(on) => vec![on_off(*on).into()],
        Reading::Max(value) => value.iter().map(ToString::to_string).collect(),
        Reading::Strong { revision, value } => {
            value.iter().map(|value| format!("{revision}\t{}", line_of(value))).collect()
        }
        Reading::Map(_) => {
            paths(reading).into_iter().map(|[path, value]| format!("{path}\t{value}")).collect()
        }
    }
}

fn table(reading: &Reading) {
    match reading {
        Reading::Register(siblings) if siblings.len() > 1 => {
            siblings_table(siblings);
            println!("{} siblings: a put replaces them all", siblings.len());
        }
        Reading::Register(siblings) => {
            siblings.iter().for_each(|one| println!("{}", shown(&one.value)));
        }
        Reading::Lww(value) => {
            value.iter().for_each(|one| println!("{}", shown(&one.value)));
        }
        Reading::Strong { value, .. } => {
            value.iter().for_each(|value| println!("{}", shown(value)));
        }
        Reading::Map(fields) if !fields.is_empty() => {
            let rows: Vec<Vec<String>> = paths(reading).into_iter().map(Vec::from).collect();
            output::rows(Format::Table, &["FIELD", "VALUE"], &rows);
        }
        Reading::Counter(_)
        | Reading::Set(_)
        | Reading::Flag(_)
        | Reading::Max(_)
        | Reading::Map(_) => {
            lines(reading).iter().for_each(|line| println!("{line}"));
        }
    }
}

/// Siblings with who wrote them, and when.
pub fn siblings_table(siblings: &[Sibling]) {
    let row = |sibling: &Sibling| {
        let (dot, written) = (&sibling.dot, moment(sibling.written_ms));
        cells![dot, NodeId(dot.actor.node), written, shown(&sibling.value)]
    };
    let rows: Vec<Vec<String>> = siblings.iter().map(row).collect();
    output::rows(Format::Table, &["WRITTEN BY", "NODE", "AT", "VALUE"], &rows);
}

/// The leaves of a map, each under its path.
fn paths(reading: &Reading) -> Vec<[String; 2]> {
    let mut found = Vec::new();
    gather(reading, "", &mut found);
    found
}

fn gather(reading: &Reading, path: &str, found: &mut Vec<[String; 2]>) {
    let Reading::Map(fields) = reading else {
        let values = match reading {
            Reading::Register(siblings) => siblings.iter().map(|one| line_of(&one.value)).collect(),
            Reading::Lww(value) => value.iter().map(|one| line_of(&one.value)).collect(),
            other => lines(other),
        };
        found.push([path.to_owned(), values.join(", ")]);
        return;
    };
    for (field, reading) in fields {
        let separator = if path.is_empty() { "" } else { "/" };
        let name = Name::from(&field.name).in_path();
        gather(reading, &format!("{path}{separator}{name}:{}", field.kind), found);
    }
}

fn on_off(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}

/// A value for people: text as it is, anything else in base64.
pub fn shown(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if !text.contains(|c: char| steers(c) && c != '\n' && c != '\t') => text.into(),
        _ => format!("{IN_BASE64}{}", BASE64.encode(value)),
    }
}

/// A value in a line that programs take apart: it holds no line end or tab, and what begins with `base64:` is base64.
pub fn line_of(value: &[u8]) -> String {
    match std::str::from_utf8(value) {
        Ok(text) if !text.contains(steers) && !text.starts_with(IN_BASE64) => text.into(),
        _ => format!("{IN_BASE64}{}", BASE64.encode(value)),
    }
}

/// The value that such a line stands for.
///
/// # Errors
/// It begins with `base64:` and is none.
pub fn value_of(line: &[u8]) -> Result<Vec<u8>, DecodeError> {
    match line.strip_prefix(IN_BASE64.as_bytes()) {
        Some(text) => BASE64.decode(text),
        None => Ok(line.to_vec()),
    }
}

/// What a value begins with that is not printed as it is.
const IN_BASE64: &str = "base64:";

#[cfg(test)]
mod tests {
    use super::*;

    /// What `mget -o plain` prints `mput -` takes, byte for byte, and nothing in it ends a line or steers a terminal.
    #[test]
    fn a_value_in_a_line_is_read_back() {
        let values: [&[u8]; 7] = [
            b"",
            b"plain",
            "\u{e4}\u{1f30d}".as_bytes(),
            b"a\tb\n",
            b"\x1b[2J",
            b"\xff\0",
            b"base64:aGk=",
        ];
        for value in values {
            let line = line_of(value);
            assert!(!line.contains(steers), "{line:?}");
            assert_eq!(value_of(line.as_bytes()).as_deref(), Ok(value), "{line:?}");
        }
        assert!(value_of(b"base64:a").is_err());
    }
}
