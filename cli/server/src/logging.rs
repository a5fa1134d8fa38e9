//! Log output of nodes and gateways, as text or as one JSON object per line.
//!
//! The format is selected before anything can fail, because in the JSON format it also applies to
//! usage errors, fatal errors and panics.

#![expect(clippy::disallowed_methods, reason = "the time is only shown")]

use std::{
    fmt,
    io::Write as _,
    sync::atomic::{AtomicBool, Ordering},
    time::SystemTime,
};

use atoll_node_process::config::LogFormat;
use serde_json::{Map, Value};
use tracing::{
    Event, Level, Subscriber,
    field::{Field, Visit},
    level_filters::LevelFilter,
};
use tracing_subscriber::{
    Layer,
    filter::Targets,
    layer::{Context, SubscriberExt as _},
    util::SubscriberInitExt as _,
};

/// The filter that the setting `log` modifies. openraft logs every vote, and logs every failed
/// message to an unreachable voter twice per second. The node logs the relevant outcome once
/// itself.
const DEFAULT_FILTER: &str = "info,openraft=error,openraft::replication=off";

static IS_JSON: AtomicBool = AtomicBool::new(false);

/// Returns true if standard error must contain only JSON objects.
pub fn is_json() -> bool {
    IS_JSON.load(Ordering::Relaxed)
}

/// Selects the format of everything that is written to standard error from now on.
pub(crate) fn select_format(format: LogFormat) {
    IS_JSON.store(format == LogFormat::Json, Ordering::Relaxed);
}

/// Selects the format that `--log-format` or `ATOLL_LOG_FORMAT` requests, and applies it to panics.
/// Call this before the arguments are parsed. An invalid format is reported later.
pub fn select_early_format() {
    let arguments: Vec<String> =
        std::env::args_os().map(|argument| argument.to_string_lossy().into_owned()).collect();
    let flag = arguments.iter().enumerate().find_map(|(index, argument)| {
        match argument.strip_prefix("--log-format")? {
            "" => arguments.get(index + 1).cloned(),
            rest => rest.strip_prefix('=').map(str::to_owned),
        }
    });
    let format = flag.or_else(|| variable("ATOLL_LOG_FORMAT"));
    select_format(format.and_then(|format| format.parse().ok()).unwrap_or_default());
    let print_text = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if is_json() { write_json(Level::ERROR, &panic.to_string()) } else { print_text(panic) }
    }));
}

fn variable(name: &str) -> Option<String> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty())?;
    Some(value.to_string_lossy().into_owned())
}

/// Sends log records to standard error as `ATOLL_LOG` and `ATOLL_LOG_FORMAT` specify.
///
/// # Errors
/// One of the variables is invalid.
pub fn init_from_environment() -> Result<(), String> {
    if let Some(format) = variable("ATOLL_LOG_FORMAT") {
        select_format(format.parse().map_err(|reason| {
            format!("invalid value {format:?} for ATOLL_LOG_FORMAT: {reason}")
        })?);
    }
    init(variable("ATOLL_LOG").as_deref())
}

/// Sends the log records that pass the filter to standard error, in the selected format.
pub(crate) fn init(filter: Option<&str>) -> Result<(), String> {
    let filter = parse_filter(filter.unwrap_or_default())?;
    let text = tracing_subscriber::fmt::layer()
        .with_writer(std::io::stderr)
        .with_target(false)
        .with_ansi(false)
        // These would go to stderr, where a full disk would terminate the node.
        .log_internal_errors(false);
    let (text, json) = if is_json() { (None, Some(JsonLayer)) } else { (Some(text), None) };
    tracing_subscriber::registry().with(filter).with(text).with(json).init();
    Ok(())
}

/// Parses directives of the form `LEVEL` or `MODULE=LEVEL`. [`Targets`] would accept a misspelled
/// level as the name of a module, and then log nothing.
fn parse_filter(filter: &str) -> Result<Targets, String> {
    let directives = DEFAULT_FILTER.split(',').chain(filter.split(',')).map(str::trim);
    directives.filter(|directive| !directive.is_empty()).try_fold(
        Targets::new(),
        |all, directive| {
            let (module, level) = directive.split_once('=').unwrap_or(("", directive));
            match level.parse::<LevelFilter>().ok().filter(|_| !level.is_empty()) {
                Some(level) if module.is_empty() => Ok(all.with_default(level)),
                Some(level) => Ok(all.with_target(module, level)),
                None => Err(format!(
                    "invalid value {directive:?} for the setting `log` (ATOLL_LOG): expected off, \
                 error, warn, info, debug, trace or MODULE=LEVEL"
                )),
            }
        },
    )
}

/// Writes a message of the command line as one JSON object. A prefix such as `error: ` becomes the
/// level.
pub fn write_text(text: &str) {
    match text.split_once(": ") {
        Some(("error", message)) => write_json(Level::ERROR, message),
        Some(("warning", message)) => write_json(Level::WARN, message),
        _ => write_json(Level::INFO, text.trim_start()),
    }
}

/// Writes a message to standard error as one JSON object, regardless of the filter.
pub(crate) fn write_json(level: Level, message: &str) {
    write_record(level, Map::from_iter([("message".into(), message.trim_end().into())]));
}

fn write_record(level: Level, mut record: Map<String, Value>) {
    let time = humantime::format_rfc3339_micros(SystemTime::now().max(SystemTime::UNIX_EPOCH));
    record.insert("timestamp".into(), time.to_string().into());
    record.insert("level".into(), level.as_str().into());
    // One write keeps the lines of different threads apart. A failure must not stop the process.
    let _ = std::io::stderr().write_all(format!("{}\n", Value::Object(record)).as_bytes());
}

struct JsonLayer;

impl<S: Subscriber> Layer<S> for JsonLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let mut fields = JsonFields(Map::from_iter([("message".into(), "".into())]));
        event.record(&mut fields);
        fields.0.entry("target").or_insert_with(|| event.metadata().target().into());
        write_record(*event.metadata().level(), fields.0);
    }
}

struct JsonFields(Map<String, Value>);

impl JsonFields {
    fn insert(&mut self, field: &Field, value: impl Into<Value>) {
        self.0.insert(field.name().into(), value.into());
    }
}

impl Visit for JsonFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.insert(field, format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_modifies_the_default_and_rejects_unknown_levels() {
        let filter = parse_filter("warn, atoll_node::gc=debug").unwrap();
        assert!(filter.would_enable("atoll_node::gc", &Level::DEBUG));
        assert!(!filter.would_enable("atoll_node::run", &Level::INFO));
        assert!(!filter.would_enable("openraft::core", &Level::WARN));
        for invalid in ["verbose", "info,atoll_node=loud", "atoll_node="] {
            assert!(parse_filter(invalid).is_err(), "{invalid}");
        }
    }
}
