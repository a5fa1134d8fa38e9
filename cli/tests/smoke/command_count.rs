//! The number of commands is limited, so that the program stays easy to learn.

use std::process::Command;

const COMMANDS_MAX: usize = 100;

/// Collects the commands that can be run, at or below `path`. A group that only holds subcommands
/// does not count.
fn collect(path: &[&str], commands: &mut Vec<String>) {
    let mut atoll = Command::new(env!("CARGO_BIN_EXE_atoll"));
    let output = atoll.args(path).arg("--help").output().expect("the program runs");
    assert!(output.status.success(), "{path:?}: {output:?}");
    let help = String::from_utf8(output.stdout).expect("UTF-8");
    let section = |heading: &'static str| {
        let lines = help.lines().skip_while(move |line| !line.starts_with(heading));
        lines.take_while(|line| !line.is_empty())
    };
    if section("Usage:").any(|usage| !usage.ends_with("<COMMAND>")) {
        commands.push(path.join(" "));
    }
    // The top level has several headings.
    let listed = help.lines().take_while(|line| *line != "Options:");
    let listed = listed.skip_while(|line| !path.is_empty() && *line != "Commands:");
    let listed = listed.take_while(|line| path.is_empty() || !line.is_empty());
    let names = listed.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    for name in names.filter(|name| !["", "help"].contains(name)) {
        collect(&[path, &[name]].concat(), commands);
    }
}

#[test]
fn help_lists_at_most_100_commands() {
    let mut commands = Vec::new();
    collect(&[], &mut commands);
    for expected in ["put", "lock", "lock show", "testnet fault add", "bench run"] {
        assert!(commands.iter().any(|command| command == expected), "{expected}: {commands:?}");
    }
    assert!(commands.len() <= COMMANDS_MAX, "{} commands: {commands:?}", commands.len());
}
