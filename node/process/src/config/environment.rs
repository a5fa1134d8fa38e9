//! Settings from `ATOLL_*` environment variables.
//!
//! An unknown variable is an error, because a misspelled one would silently have no effect. The
//! exceptions are the variables that other programs define with the same prefix.

use std::{collections::BTreeMap, ffi::OsString, path::Path};

use atoll_transport::small_file::{self, SETTINGS_BYTES_MAX};

use super::{SETTINGS, Setting, settings::suggestion};

pub(super) const PREFIX: &str = "ATOLL_";

/// The suffix of a variable that names a file. For a setting whose value is a path, it is that
/// path. For any other setting, the file contains the value.
const FILE_SUFFIX: &str = "_FILE";

/// The variables, without the prefix, that a node may inherit but that are not settings.
const OTHER_VARIABLES: &[&str] = &[
    // Options of the server.
    "CONFIG",
    "GC_PERIOD",
    "RECOVERY_DELAY",
    // The CLI, the commands that it runs, and the client libraries.
    "CLUSTER",
    "DELETED",
    "HOME",
    "LOCK_KEY",
    "LOCK_TOKEN",
    "REMOTE_FAILOVER",
    "REVISION",
    "SEEDS",
    "SORT",
    "TOKEN",
    // `atoll testnet env` and the deployment files.
    "ADDRESSES",
    "CURL",
    "NODES",
    "NODES_RUNNING",
    "USER",
    // Builds, tests and benchmarks.
    "BIN",
    "BLESS",
    "CHANGES",
    "CLIENTS",
    "EXCHANGE_KEYS",
    "HISTORIES",
    "INSTALLED",
    "IS_RUSTC_WRAPPER",
    "KIND",
    "MOVE_BYTES",
    "OUTER_WRAPPER",
    "PAGES",
    "PEERS",
    "SEED",
];

/// A setting, the variable that sets it, and its value.
type Assignment = (&'static Setting, String, String);

/// Returns the settings in an environment, and an error message for each invalid variable. An empty
/// variable counts as unset.
pub(super) fn assignments(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Vec<Result<Assignment, String>> {
    let variables: BTreeMap<String, OsString> = variables
        .into_iter()
        .map(|(name, value)| (name.to_string_lossy().into_owned(), value))
        .filter(|(name, value)| name.starts_with(PREFIX) && !value.is_empty())
        .collect();
    // `atoll watch --exec` passes the changed key in ATOLL_KEY.
    let is_watched_key = |name| name == "ATOLL_KEY" && variables.contains_key("ATOLL_REVISION");
    variables
        .iter()
        .filter(|(name, value)| {
            !is_watched_key(name.as_str())
                && !is_of_other_program(&name[PREFIX.len()..], &value.to_string_lossy())
        })
        .map(|(name, value)| {
            if variables.contains_key(&format!("{name}{FILE_SUFFIX}")) {
                return Err(format!("{name} and {name}{FILE_SUFFIX} are both set; unset one"));
            }
            assignment(name, value.to_str().ok_or_else(|| format!("{name} is not valid UTF-8"))?)
        })
        .collect()
}

fn assignment(name: &str, value: &str) -> Result<Assignment, String> {
    let find = |name: &str| SETTINGS.iter().find(|setting| setting.variable() == name);
    let (setting, text) = match (find(name), name.strip_suffix(FILE_SUFFIX).and_then(find)) {
        (Some(setting), _) => (setting, value.to_owned()),
        (None, Some(setting)) if setting.is_path() => (setting, value.to_owned()),
        (None, Some(setting)) => {
            let text = small_file::read_text(Path::new(value), SETTINGS_BYTES_MAX)
                .map_err(|error| format!("cannot read {value}, which {name} names: {error}"))?;
            (setting, text.trim().to_owned())
        }
        (None, None) => {
            let advice = suggestion(name, SETTINGS.iter().map(Setting::variable));
            return Err(format!("unknown environment variable {name}{advice}"));
        }
    };
    Ok((setting, name.to_owned(), text))
}

/// Returns true if a variable, given without the prefix, is not meant for the node.
fn is_of_other_program(name: &str, value: &str) -> bool {
    let is_number = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let is_url = value.contains("://");
    let words: Vec<&str> = name.split('_').collect();
    // Kubernetes defines these for every Service whose name begins with `atoll`.
    let is_service_link = (words.last() == Some(&"PORT") && is_url)
        || words.windows(2).any(|pair| matches!(pair, ["SERVICE", "HOST" | "PORT"]))
        || words.windows(3).any(
            |three| matches!(three, ["PORT", port, "TCP" | "UDP" | "SCTP"] if is_number(port)),
        );
    let is_testnet_node = matches!(words[..], [node, "ADDRESS" | "DIR"]
        if node.strip_prefix('N').is_some_and(is_number));
    is_service_link
        || is_testnet_node
        || (name == "HTTP" && is_url) // Clients find the gateway through it.
        || name.starts_with("TEST")
        || OTHER_VARIABLES.contains(&name)
}
