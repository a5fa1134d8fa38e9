//! The flags of the node's settings, generated from [`SETTINGS`].

use std::path::{Path, PathBuf};

use atoll_node_process::config::{SETTINGS, Setting, Sources};
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches, value_parser};

const CONFIG: &str = "config";

/// The configuration file and the settings on the command line.
#[derive(Debug)]
pub struct SettingArgs {
    config: Option<PathBuf>,
    flags: Vec<(&'static Setting, String)>,
}

impl SettingArgs {
    /// Reads the configuration file and the environment, and applies the flags on top of them.
    pub fn sources(&self) -> Sources {
        let with_overrides = |file: Sources| {
            let sources = file.environment(std::env::vars_os());
            self.flags.iter().fold(sources, |sources, (setting, text)| sources.flag(setting, text))
        };
        let without_file = with_overrides(Sources::default());
        let default = without_file.text("credentials").map(|dir| Path::new(dir).join("node.toml"));
        match self.config.clone().or(default.filter(|path| path.exists())) {
            Some(path) => with_overrides(Sources::default().file(&path)),
            None => without_file,
        }
    }
}

/// The settings that `-h` shows.
const COMMON_SETTINGS: [&str; 12] = [
    "credentials",
    "data",
    "listen",
    "advertise",
    "join",
    "zone",
    "replicas",
    "bootstrap_expect",
    "datacenter",
    "memory_limit",
    "http",
    "redis",
];

fn flag(setting: &'static Setting) -> Arg {
    let (meaning, default) = setting.description();
    let default = default.map_or_default(|text| format!(" [default: {text}]"));
    let arg = Arg::new(setting.name)
        .long(setting.flag())
        .value_name(setting.value_name)
        .help(format!("{}{default} [env: {}]", meaning.trim_end_matches('.'), setting.variable()))
        .hide_short_help(!COMMON_SETTINGS.contains(&setting.name))
        .help_heading("Settings");
    match (setting.is_list, setting.is_switch()) {
        (true, _) => arg.action(ArgAction::Append),
        (_, true) => arg.num_args(0..=1).default_missing_value("true"),
        _ => arg,
    }
}

impl Args for SettingArgs {
    fn augment_args(command: Command) -> Command {
        let config = Arg::new(CONFIG)
            .long(CONFIG)
            .env("ATOLL_CONFIG")
            .value_name("FILE")
            .value_parser(value_parser!(PathBuf))
            .help(
                "Configuration file (TOML). Variables override it, and flags override both \
                 [default: node.toml in the credentials directory, if it exists]",
            );
        command.arg(config).args(SETTINGS.iter().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl FromArgMatches for SettingArgs {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let flags = SETTINGS.iter().filter_map(|setting| {
            let values: Vec<String> = matches.get_many::<String>(setting.name)?.cloned().collect();
            Some((setting, values.join(",")))
        });
        Ok(SettingArgs { config: matches.get_one(CONFIG).cloned(), flags: flags.collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}
