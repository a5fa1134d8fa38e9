//! Validates the `atoll` commands of a scenario and directs them at its testnet.

use atoll_testnet::scenario::{CommandLine, Scenario, ScenarioError};
use clap::Command;

/// Rejects a scenario that uses an unknown command or option, and reports its location.
///
/// Values are not validated, because they may contain variables that are set only at run time.
pub fn check(scenario: &Scenario) -> Result<(), ScenarioError> {
    let mut program = crate::all_commands();
    program.build();
    scenario
        .lines()
        .filter(|line| line.arguments[0].text == "atoll")
        .try_for_each(|line| check_line(&program, line))
}

fn check_line(program: &Command, line: &CommandLine) -> Result<(), ScenarioError> {
    let mut command = program;
    let mut takes_value = false;
    for argument in &line.arguments[1..] {
        let text = argument.text.as_str();
        if std::mem::take(&mut takes_value) {
            continue;
        }
        if text == "--" {
            break;
        }
        let parse_error =
            |message: String| Err(ScenarioError { location: argument.location, message });
        if let Some(option) = text.strip_prefix("--") {
            let (name, has_inline_value) =
                option.split_once('=').map_or((option, false), |(n, _)| (n, true));
            match command.get_arguments().find(|argument| argument.get_long() == Some(name)) {
                Some(argument) => {
                    takes_value = !has_inline_value && argument.get_action().takes_values()
                }
                None => {
                    return parse_error(format!("`{}` has no option --{name}", full_name(command)));
                }
            }
        } else if let Some(short) = text.strip_prefix('-').and_then(|rest| rest.chars().next()) {
            let short_option = command
                .get_arguments()
                .find(|short_option| short_option.get_short() == Some(short));
            takes_value =
                text.len() == 2 && short_option.is_some_and(|k| k.get_action().takes_values());
        } else if command.has_subcommands() && command.get_positionals().next().is_none() {
            command = match command.find_subcommand(text) {
                Some(subcommand) => subcommand,
                None => {
                    let subcommands = command.get_subcommands().map(Command::get_name);
                    let subcommands: Vec<&str> =
                        subcommands.filter(|name| *name != "help").collect();
                    let parent = full_name(command);
                    let message = format!(
                        "`{parent}` has no subcommand {text}; available: {}",
                        subcommands.join(", ")
                    );
                    return parse_error(message);
                }
            };
            if full_name(command) == "atoll testnet scenario" {
                return parse_error("a scenario cannot run another scenario".to_owned());
            }
        }
    }
    Ok(())
}

/// Appends `--name TESTNET` to a testnet command that accepts this option and does not have it yet.
pub fn with_testnet_name(arguments: &[String], testnet: &str) -> Vec<String> {
    let mut program = crate::all_commands();
    program.build();
    let mut command = &program;
    for argument in &arguments[1..] {
        if let Some(subcommand) = command.find_subcommand(argument) {
            command = subcommand;
        }
    }
    let takes_name = full_name(command).starts_with("atoll testnet ")
        && command.get_arguments().any(|argument| argument.get_long() == Some("name"));
    let is_named =
        arguments.iter().any(|argument| argument == "--name" || argument.starts_with("--name="));
    let mut arguments = arguments.to_vec();
    if takes_name && !is_named {
        arguments.extend(["--name".to_owned(), testnet.to_owned()]);
    }
    arguments
}

fn full_name(command: &Command) -> String {
    command.get_bin_name().unwrap_or_else(|| command.get_name()).to_owned()
}

#[cfg(test)]
mod tests {
    use atoll_testnet::scenario::BUILT_IN;

    use super::*;

    fn checked(line: &str) -> Result<(), String> {
        let source = format!("title = 't'\n[[step]]\nrun = \"{line}\"\n");
        let scenario =
            Scenario::parse("x", &source).map_err(|parse_error| parse_error.to_string())?;
        check(&scenario).map_err(|parse_error| parse_error.to_string())
    }

    #[test]
    fn built_in_scenarios_use_only_existing_commands() {
        for (name, file) in BUILT_IN {
            let scenario = Scenario::parse(name, file).expect(name);
            check(&scenario).unwrap_or_else(|parse_error| panic!("{name}: {parse_error}"));
        }
    }

    #[test]
    fn unknown_commands_and_options_are_rejected_with_location() {
        for good in [
            "atoll put cart 'two apples' --via n1 -w 2 --strict",
            "atoll -o json get cart",
            "atoll testnet kill --all",
            "atoll bench run --for 10m -c 8 --history run.jsonl",
            "atoll put -- --odd value",
            "atoll put key -5",
        ] {
            assert_eq!(checked(good), Ok(()));
        }
        for (bad, location, expected) in [
            (
                "atoll gett cart",
                "line 3, column 14",
                "`atoll` has no subcommand gett; available: put, get",
            ),
            (
                "atoll testnet brake n1",
                "line 3, column 22",
                "no subcommand brake; available: up, down",
            ),
            ("atoll get cart --stict", "line 3, column 23", "`atoll get` has no option --stict"),
            ("atoll testnet scenario --tour", "line 3, column 22", "cannot run another"),
            ("atoll testnet scenario x", "line 3, column 22", "cannot run another"),
        ] {
            let refused = checked(bad).unwrap_err();
            assert!(refused.starts_with(location) && refused.contains(expected), "{refused}");
        }
    }

    /// Other commands select the testnet through the environment.
    #[test]
    fn testnet_name_is_appended_only_to_testnet_commands() {
        let with_name = |line: &str| {
            let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
            super::with_testnet_name(&arguments, "s")[1..].join(" ")
        };
        assert_eq!(with_name("atoll testnet kill n1"), "testnet kill n1 --name s");
        assert_eq!(with_name("atoll testnet kill n1 --name t"), "testnet kill n1 --name t");
        assert_eq!(with_name("atoll testnet check run.jsonl"), "testnet check run.jsonl");
        assert_eq!(with_name("atoll put cart kill"), "put cart kill");
    }
}
