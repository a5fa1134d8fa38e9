//! Formats the result of a read for each kind of value.

use atoll_client::{
    Kind, NodeId, ReadReply,
    ReadValue::{self, Counter, Flag, Lww, Map, Max, Register, Set, Strong},
    Sibling,
};
use atoll_output::{
    key,
    reading::format_timestamp,
    text::{display_value, encode_line},
};
use itertools::Itertools;

use crate::{
    CliError, CliResult, Exit, Report, cells,
    name::{ByteName, RowName},
    terminal::{
        causality,
        output::{self, OutputFormat},
        receipt::{self, OutputOptions, RequestClass},
    },
};

/// Returns the result of a read, which has exit code 3 if the key has no value.
pub fn report(
    schema: &'static str,
    name: &RowName,
    read: &ReadReply,
    options: &OutputOptions,
) -> Report {
    let format = options.format;
    // a large value is rendered only in the format that is printed
    let (plain, table) = match format {
        OutputFormat::Json => Default::default(),
        OutputFormat::Plain => (terminated(lines(&read.value)), String::new()),
        OutputFormat::Table => (String::new(), table(&read.value, options.verbose)),
    };
    let expiry = read.expires_ms.filter(|_| format == OutputFormat::Table);
    let shows_clock = options.verbose && format != OutputFormat::Json;
    let clock = if shows_clock { causality::clock_lines(read) } else { Vec::new() };
    let report = Report::verbatim(&key::read(schema, name, read), plain, table)
        .notes(expiry.map(|end_ms| format!("expires {}", format_timestamp(end_ms))))
        .notes(clock.into_iter().map(output::dim))
        .notes(receipt::notes(RequestClass::Read, &read.receipt, options));
    // an empty counter reads as 0 and an empty flag as off, so they always have a value
    if matches!(read.value, Counter(_) | Flag(_)) || !read.value.is_absent() {
        return report;
    }
    let reason = match &read.value {
        Strong { revision: 1.., .. } => "deleted or expired",
        Strong { .. } => "never written, or deleted and garbage-collected",
        Set(_) => "the set is empty",
        _ if read.context.is_some() => "deleted or expired",
        _ => "never written, or deleted and garbage-collected",
    };
    report.failing(Some(match format {
        OutputFormat::Json => CliError::silent(Exit::NotFound),
        _ => CliError::new(Exit::NotFound, format!("`{name}` has no value ({reason})")),
    }))
}

/// Joins lines, each with a newline.
pub fn terminated(lines: impl IntoIterator<Item = String>) -> String {
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Fails if the value is not of the kind that the command expects.
pub fn require_kind(kind: Kind, actual_kind: Kind) -> CliResult {
    if actual_kind == kind {
        return Ok(());
    }
    let message =
        format!("the bucket's kind is `{actual_kind}`, but this command requires `{kind}`");
    Err(CliError::refused(message)
        .hint("use `atoll get KEY`, which reads any kind, or select another bucket with --bucket"))
}

/// Formats a complete value on one line.
pub fn single_line(read_value: &ReadValue) -> String {
    match read_value {
        Register(_) | Lww(_) | Strong { .. } => {
            byte_values(read_value).map(encode_line).join(" | ")
        }
        Map(_) => paths(read_value, "").iter().map(|leaf| leaf.join("=")).join(", "),
        Set(elements) => {
            elements.iter().map(|element| ByteName::from(element).in_list()).join(", ")
        }
        other => lines(other).join(", "),
    }
}

/// Formats the value as tab-separated lines.
fn lines(read_value: &ReadValue) -> Vec<String> {
    let sibling_line =
        |sibling: &Sibling| format!("{}\t{}", sibling.dot, encode_line(&sibling.value));
    match read_value {
        Register(_) | Lww(_) => causality::versions(read_value).iter().map(sibling_line).collect(),
        Counter(value) => vec![value.to_string()],
        Set(elements) => output::strings(elements.iter().map(ByteName::from)),
        Flag(on) => vec![if *on { "on" } else { "off" }.into()],
        Max(value) => output::strings(value),
        Strong { revision, value, .. } => {
            value.iter().map(|value| format!("{revision}\t{}", encode_line(value))).collect()
        }
        Map(_) => paths(read_value, "").iter().map(|leaf| leaf.join("\t")).collect(),
    }
}

/// Returns the byte strings of a register, a last-write-wins value or a strong key.
fn byte_values(read_value: &ReadValue) -> impl Iterator<Item = &[u8]> {
    let strong = match read_value {
        Strong { value, .. } => value.as_deref(),
        _ => None,
    };
    causality::versions(read_value).iter().map(|sibling| &sibling.value[..]).chain(strong)
}

fn table(read_value: &ReadValue, with_versions: bool) -> String {
    match read_value {
        Register(siblings) if siblings.len() > 1 => {
            let table = siblings_table(siblings, with_versions);
            let count = siblings.len();
            format!("{table}{count} siblings, written concurrently; a put replaces them all\n")
        }
        Register(_) | Lww(_) | Strong { .. } => {
            terminated(byte_values(read_value).map(display_value))
        }
        Map(fields) if !fields.is_empty() => {
            output::render(OutputFormat::Table, &["FIELD", "VALUE"], &paths(read_value, ""))
        }
        other => terminated(lines(other)),
    }
}

/// Formats the siblings, numbered from 1, with their coordinator and write time. `with_versions`
/// adds the dot of each sibling and the siblings that are concurrent with it.
pub fn siblings_table(siblings: &[Sibling], with_versions: bool) -> String {
    let headings = ["#", "VALUE", "NODE", "WRITTEN", "CONCURRENT WITH", "DOT"];
    let columns = if with_versions { headings.len() } else { headings.len() - 2 };
    let row = |(number, sibling): (usize, &Sibling)| {
        let mut row = cells![
            number,
            display_value(&sibling.value),
            NodeId(sibling.dot.actor.node),
            format_timestamp(sibling.written_ms),
            causality::concurrent_with(number, siblings.len()),
            sibling.dot
        ];
        row.truncate(columns);
        row
    };
    let rows = (1..).zip(siblings).map(row).collect_vec();
    output::render(OutputFormat::Table, &headings[..columns], &rows)
}

/// Returns the path and value of each leaf of a map. `path` is empty for the outermost map.
fn paths(read_value: &ReadValue, path: &str) -> Vec<Vec<String>> {
    let values = match read_value {
        Map(fields) => {
            let separator = if path.is_empty() { "" } else { "/" };
            let leaves = fields.iter().flat_map(|(field, value)| {
                let name = ByteName::from(&field.name).in_path();
                paths(value, &format!("{path}{separator}{name}:{}", field.kind))
            });
            return leaves.collect();
        }
        Register(_) | Lww(_) => byte_values(read_value).map(encode_line).collect(),
        other => lines(other),
    };
    vec![cells![path, values.join(", ")]]
}
