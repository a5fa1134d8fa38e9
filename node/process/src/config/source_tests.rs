//! Tests of the three sources of settings.

use std::path::Path;

use super::{ConfigError, NodeConfig, SETTINGS, Setting, Sources};

const FILE: &str = "format = 1\nnode = 'n1'\ndata = 'data'\nview = 'view.json'\ncredentials = '.'";

fn sources(file: &str, variables: &[(&str, &str)]) -> Sources {
    let variables = variables.iter().map(|(name, value)| (name.into(), value.into()));
    let text = format!("{FILE}\n{file}");
    Sources::default().toml(&text, Path::new("/etc/node.toml")).environment(variables)
}

fn load(file: &str, variables: &[(&str, &str)]) -> Result<NodeConfig, ConfigError> {
    NodeConfig::from_sources(sources(file, variables))
}

fn setting(name: &str) -> &'static Setting {
    SETTINGS.iter().find(|setting| setting.name == name).unwrap()
}

#[test]
fn flag_overrides_variable_and_variable_overrides_file() {
    let threads = |sources| NodeConfig::from_sources(sources).unwrap().threads.unwrap().get();
    let with_variable = |value| sources("threads = 1", &[("ATOLL_THREADS", value)]);
    assert_eq!(threads(with_variable("")), 1);
    assert_eq!(threads(with_variable("2")), 2);
    assert_eq!(threads(with_variable("2").flag(setting("threads"), "3")), 3);
}

#[test]
fn file_variable_is_a_path_or_names_a_file_with_the_value() {
    let value = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&value, "7\n").unwrap();
    let threads = ("ATOLL_THREADS_FILE", value.path().to_str().unwrap());
    let config = load("", &[("ATOLL_SECRET_FILE", "run/secret"), threads]).unwrap();
    assert_eq!(config.secret, Path::new("run/secret"));
    assert_eq!(config.ca, Path::new("/etc/ca.pem"));
    assert_eq!(config.threads.unwrap().get(), 7);
}

#[test]
fn invalid_input_is_named_and_secrets_are_not_quoted() {
    let secret = "ab".repeat(32);
    for (file, variables, expected) in [
        ("scrub_day = 1", &[][..], "`scrub_day`; did you mean `scrub_days`?"),
        ("threads = [1, 2]", &[], "`threads` must be N"),
        ("", &[("ATOLL_LSITEN", "x")], "ATOLL_LSITEN; did you mean `ATOLL_LISTEN`?"),
        ("", &[("ATOLL_PORT", "7400")], "unknown environment variable ATOLL_PORT"),
        ("", &[("ATOLL_THREADS", "many")], "\"many\" for ATOLL_THREADS"),
        ("", &[("ATOLL_KEY", "a"), ("ATOLL_KEY_FILE", "b")], "both set"),
        ("", &[("ATOLL_LOG_FILE", "/nonexistent")], "ATOLL_LOG_FILE"),
        ("", &[("ATOLL_SECRET", secret.as_str())], "ATOLL_SECRET must be the path"),
    ] {
        let error = load(file, variables).unwrap_err().to_string();
        assert!(error.contains(expected) && !error.contains(&secret), "{error}");
    }
}

#[test]
fn variables_of_kubernetes_and_of_the_cli_are_ignored() {
    let variables = [
        ("ATOLL_SERVICE_HOST", "10.96.0.7"),
        ("ATOLL_SERVICE_PORT_QUIC", "7400"),
        ("ATOLL_PORT", "udp://10.96.0.7:7400"),
        ("ATOLL_PORT_7400_UDP_ADDR", "10.96.0.7"),
        ("ATOLL_HTTP_PORT", "tcp://10.96.0.8:7480"),
        ("ATOLL_HTTP_PORT_7480_TCP_PORT", "7480"),
        ("ATOLL_0_SERVICE_PORT", "7400"),
        ("ATOLL_HTTP", "http://127.0.0.1:7480"),
        ("ATOLL_N12_DIR", "/tmp"),
        ("ATOLL_TESTNET_DIR", "/tmp"),
        ("ATOLL_CLUSTER", "profile.toml"),
        ("ATOLL_KEY", "watched"),
        ("ATOLL_REVISION", "3"),
    ];
    let config = |variables| format!("{:?}", load("", variables).unwrap());
    assert_eq!(config(&variables), config(&[]));
}

#[test]
fn documented_defaults_are_the_actual_defaults() {
    let default = format!("{:?}", load("", &[]).unwrap());
    for setting in SETTINGS {
        let literal = setting.description().1.and_then(|text| text.strip_prefix('`'));
        let literal = literal.and_then(|text| text.strip_suffix('`'));
        if let Some(literal) = literal.filter(|text| !text.contains('`')) {
            let config = NodeConfig::from_sources(sources("", &[]).flag(setting, literal));
            assert_eq!(format!("{:?}", config.unwrap()), default, "{}", setting.name);
        }
    }
}
