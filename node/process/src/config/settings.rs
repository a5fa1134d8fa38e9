//! The mechanism behind the settings: their table, their value types and their three sources.
//!
//! Every source supplies text. A flag overrides an environment variable, which overrides the
//! configuration file. The help and the reference page are generated from the same table.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use atoll_ring::{Address, Datacenter, NodeId, ReplicaCounts};
use atoll_transport::small_file::{self, SETTINGS_BYTES_MAX};

use super::{
    ConfigError, FORMAT, LogFormat, MonitoringListen, SETTINGS, UnverifiedStart, environment,
};

/// The description of one setting.
#[derive(Debug)]
pub struct Setting {
    /// The key in the configuration file, such as `scrub_days`.
    pub name: &'static str,
    /// The placeholder for a value in the help, such as `N` or `PATH`.
    pub value_name: &'static str,
    /// True if the value is a list.
    pub is_list: bool,
    pub(super) doc: &'static str,
}

impl Setting {
    /// Returns the name of the flag, without the leading dashes.
    pub fn flag(&self) -> String {
        self.name.replace('_', "-")
    }

    /// Returns the name of the environment variable.
    pub fn variable(&self) -> String {
        format!("{}{}", environment::PREFIX, self.name.to_uppercase())
    }

    /// Returns the meaning of the setting, and the description of its default if it has one.
    pub fn description(&self) -> (&'static str, Option<&'static str>) {
        match self.doc.trim().rsplit_once(" Default: ") {
            Some((meaning, default)) => (meaning, Some(default.trim_end_matches('.'))),
            None => (self.doc.trim(), None),
        }
    }

    /// Returns true if the value is `true` or `false`, so that the flag needs no value.
    pub fn is_switch(&self) -> bool {
        self.value_name == bool::NAME
    }

    pub(super) fn is_path(&self) -> bool {
        self.value_name == PathBuf::NAME
    }
}

/// Declares the struct of all settings, and derives [`SETTINGS`] and the parser from its fields.
macro_rules! define_settings {
    (struct $file:ident { $($(#[doc = $doc:literal])+ $name:ident: Option<$value:ty>,)* }) => {
        struct $file {
            $($name: Option<$value>,)*
        }

        /// All settings of a node.
        pub const SETTINGS: &[Setting] = &[$(Setting {
            name: stringify!($name),
            value_name: <$value as settings::Value>::NAME,
            is_list: <$value as settings::Value>::IS_LIST,
            doc: concat!($($doc),+),
        },)*];

        impl $file {
            fn parse(mut sources: Sources) -> Result<Self, ConfigError> {
                sources.check()?;
                Ok($file { $($name: sources.value(stringify!($name))?,)* })
            }
        }
    };
}
pub(super) use define_settings as settings;

/// The type of a setting.
pub(super) trait Value: Sized {
    /// See [`Setting::value_name`].
    const NAME: &'static str;
    const IS_LIST: bool = false;

    /// Parses a value. A relative path is resolved against `dir`.
    fn parse(text: &str, dir: &Path) -> Result<Self, String>;
}

impl Value for String {
    const NAME: &'static str = "TEXT";

    fn parse(text: &str, _: &Path) -> Result<Self, String> {
        Ok(text.to_owned())
    }
}

macro_rules! from_str_values {
    ($($value:ty => $name:literal,)*) => {$(
        impl Value for $value {
            const NAME: &'static str = $name;

            fn parse(text: &str, _: &Path) -> Result<Self, String> {
                text.parse::<$value>().map_err(|error| error.to_string())
            }
        }
    )*};
}

from_str_values! {
    u32 => "N",
    u64 => "N",
    usize => "N",
    Address => "HOST:PORT",
    Datacenter => "NAME",
    ReplicaCounts => "N|NAME=N,...",
    atoll_transport::CongestionControl => "cubic|bbr",
    LogFormat => "text|json",
    MonitoringListen => "IP:PORT|off",
    NodeId => "NODE",
    SocketAddr => "IP:PORT",
    UnverifiedStart => "serve|wait|trust-disk",
}

impl Value for bool {
    const NAME: &'static str = "true|false";

    fn parse(text: &str, _: &Path) -> Result<Self, String> {
        match text {
            "true" | "1" => Ok(true),
            "false" | "0" => Ok(false),
            _ => Err("expected `true` or `false`".into()),
        }
    }
}

impl Value for Duration {
    const NAME: &'static str = "DURATION";

    fn parse(text: &str, _: &Path) -> Result<Self, String> {
        humantime::parse_duration(text)
            .map_err(|_| "expected a duration such as 500ms or 5s".into())
    }
}

impl Value for byte_unit::Byte {
    const NAME: &'static str = "SIZE";

    fn parse(text: &str, _: &Path) -> Result<Self, String> {
        Self::parse_str(text, true).map_err(|_| "expected a size such as 512MiB or 4GiB".into())
    }
}

impl Value for PathBuf {
    const NAME: &'static str = "PATH";

    fn parse(text: &str, dir: &Path) -> Result<Self, String> {
        Ok(dir.join(text))
    }
}

impl<T: Value> Value for Vec<T> {
    const NAME: &'static str = T::NAME;
    const IS_LIST: bool = true;

    fn parse(text: &str, dir: &Path) -> Result<Self, String> {
        let items = text.split(|c: char| c == ',' || c.is_whitespace());
        items.filter(|item| !item.is_empty()).map(|item| T::parse(item, dir)).collect()
    }
}

/// The unparsed value of a setting.
struct Supplied {
    text: String,
    /// The flag, variable or key that supplied it, for error messages.
    origin: String,
    /// The directory against which a relative path is resolved.
    dir: PathBuf,
}

/// The settings that the user has supplied, before they are parsed. Later sources override earlier
/// ones.
#[derive(Default)]
pub struct Sources {
    values: BTreeMap<&'static str, Supplied>,
    /// The first error. Reading continues after it, so that it can be logged in the right format.
    error: Option<ConfigError>,
}

impl Sources {
    /// Adds a configuration file. Relative paths in it are resolved against its directory.
    #[must_use]
    pub fn file(self, path: &Path) -> Self {
        match small_file::read_text(path, SETTINGS_BYTES_MAX) {
            Ok(text) => self.toml(&text, path),
            Err(source) => self.failed(ConfigError::Read { path: path.into(), source }),
        }
    }

    pub(super) fn toml(mut self, text: &str, path: &Path) -> Self {
        let malformed = |reason: String| ConfigError::Malformed {
            path: path.into(),
            reason: small_file::truncate_message(reason),
        };
        let mut table: toml::Table = match text.parse() {
            Ok(table) => table,
            Err(error) => return self.failed(malformed(format!("{error}"))),
        };
        self = match table.remove("format").as_ref().and_then(toml::Value::as_integer) {
            Some(FORMAT) => self,
            Some(other) => self.failed(malformed(format!(
                "unsupported format {other}; this version reads format {FORMAT}"
            ))),
            None => self.failed(malformed(format!("the file must begin with `format = {FORMAT}`"))),
        };
        let dir = path.parent().unwrap_or(Path::new(""));
        for (key, value) in table {
            let Some(setting) = SETTINGS.iter().find(|setting| setting.name == key) else {
                let advice = suggestion(&key, SETTINGS.iter().map(|setting| setting.name.into()));
                self = self.failed(malformed(format!("unknown setting `{key}`{advice}")));
                continue;
            };
            self = match toml_text(&value, setting.is_list) {
                Some(text) => self.with(setting, text, format!("{key} in {}", path.display()), dir),
                None => self.failed(malformed(format!("`{key}` must be {}", setting.value_name))),
            };
        }
        self
    }

    /// Adds the `ATOLL_*` variables of an environment, such as [`std::env::vars_os`].
    #[must_use]
    pub fn environment(
        mut self,
        variables: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Self {
        for assignment in environment::assignments(variables) {
            self = match assignment {
                Ok((setting, variable, text)) => self.with(setting, text, variable, Path::new("")),
                Err(reason) => self.failed(ConfigError::Setting(reason)),
            };
        }
        self
    }

    /// Adds the value of a flag. The items of a list are separated by commas.
    #[must_use]
    pub fn flag(self, setting: &Setting, text: &str) -> Self {
        self.with(setting, text.into(), format!("--{}", setting.flag()), Path::new(""))
    }

    /// Returns the unparsed value of a setting, even if a source is invalid.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(|supplied| supplied.text.as_str())
    }

    fn with(mut self, setting: &Setting, text: String, origin: String, dir: &Path) -> Self {
        // Later messages would quote the secret as the name of a missing file.
        let is_hex_secret = blake3::Hash::from_hex(text.trim()).is_ok();
        if setting.is_path() && (is_hex_secret || text.contains("-----BEGIN")) {
            let reason = format!("{origin} must be the path of a file, not its content");
            return self.failed(ConfigError::Setting(reason));
        }
        self.values.insert(setting.name, Supplied { text, origin, dir: dir.into() });
        self
    }

    fn failed(mut self, error: ConfigError) -> Self {
        self.error.get_or_insert(error);
        self
    }

    pub(super) fn check(&mut self) -> Result<(), ConfigError> {
        self.error.take().map_or(Ok(()), Err)
    }

    pub(super) fn value<T: Value>(&self, name: &str) -> Result<Option<T>, ConfigError> {
        let Some(Supplied { text, origin, dir }) = self.values.get(name) else { return Ok(None) };
        T::parse(text, dir).map(Some).map_err(|reason| {
            let message = format!("invalid value {text:?} for {origin}: {reason}");
            ConfigError::Setting(small_file::truncate_message(message))
        })
    }
}

/// Converts a TOML value to the text that a flag would have.
fn toml_text(value: &toml::Value, is_list: bool) -> Option<String> {
    match value {
        toml::Value::String(text) => Some(text.clone()),
        toml::Value::Integer(number) => Some(number.to_string()),
        toml::Value::Boolean(switch) => Some(switch.to_string()),
        toml::Value::Array(items) if is_list => {
            let items: Option<Vec<_>> = items.iter().map(|item| toml_text(item, false)).collect();
            Some(items?.join(","))
        }
        _ => None,
    }
}

/// Returns the end of the message about an unknown name: the most similar known name, if any.
pub(super) fn suggestion(unknown: &str, known: impl Iterator<Item = String>) -> String {
    let distances = known.map(|name| (strsim::damerau_levenshtein(unknown, &name), name));
    let is_similar = |(distance, name): &(usize, String)| {
        *distance <= 2 || name.starts_with(unknown) || unknown.starts_with(name.as_str())
    };
    match distances.filter(is_similar).min() {
        Some((_, name)) => format!("; did you mean `{name}`?"),
        None => "; `atolld run --help` lists the settings".into(),
    }
}

/// Returns the error for a setting that has no value and no default.
pub(super) fn missing(name: &str) -> String {
    let flag = name.replace('_', "-");
    let variable = name.to_uppercase();
    format!(
        "the setting `{name}` is required: pass --{flag}, set ATOLL_{variable}, or add it to the \
         configuration file"
    )
}
