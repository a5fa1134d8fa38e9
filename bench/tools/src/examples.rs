//! Checks that the examples and defaults in the help of every command can be parsed.

use clap::{Arg, Command, error::ErrorKind};

/// Stands for `$(...)` and `$VARIABLE`. It is valid as a number, a key and an operation ID.
const SUBSTITUTION: &str = "00000000000000000000000000000001";

fn visit(command: &Command, check: &mut impl FnMut(&Command)) {
    check(command);
    command.get_subcommands().for_each(|subcommand| visit(subcommand, check));
}

/// Splits a line of a shell example into the words of its commands. Two spaces begin the comment.
fn commands_in(line: &str) -> Vec<Vec<String>> {
    let (mut commands, mut word) = (vec![Vec::new()], None::<String>);
    let (mut quote, mut chars) = (None, line.trim().chars().chain([' ']).peekable());
    while let Some(c) = chars.next() {
        match (c, quote) {
            ('\'' | '"', None) => (quote, word) = (Some(c), word.or(Some(String::new()))),
            _ if Some(c) == quote => quote = None,
            ('$', None | Some('"')) => {
                if chars.next_if_eq(&'(').is_some() {
                    let inner: String = chars.by_ref().take_while(|c| *c != ')').collect();
                    commands.splice(..0, commands_in(&inner));
                }
                while chars.next_if(|c| c.is_ascii_alphabetic() || *c == '_').is_some() {}
                word.get_or_insert_default().push_str(SUBSTITUTION);
            }
            (' ' | '|' | '&' | ';' | '<' | '>', None) => {
                commands.last_mut().unwrap().extend(word.take());
                match c {
                    ' ' if chars.peek() == Some(&' ') => break,
                    ' ' => {}
                    _ => commands.push(Vec::new()),
                }
            }
            _ => word.get_or_insert_default().push(c),
        }
    }
    commands
}

#[test]
fn every_example_in_the_help_is_parsed() {
    let (atoll, mut count, mut failures) = (crate::all_commands(), 0, Vec::new());
    visit(&atoll, &mut |command| {
        let texts = [command.get_after_help(), command.get_after_long_help()];
        let text: String = texts.into_iter().flatten().map(|text| format!("{text}\n")).collect();
        let text = text.split("\\\n").map(str::trim_start).collect::<String>();
        for line in text.lines().filter(|line| line.starts_with("  ")) {
            for mut words in commands_in(line) {
                let is_prefix = |word: &&String| {
                    ["do", "until"].contains(&word.as_str()) || word.starts_with("ATOLL_")
                };
                words.drain(..words.iter().take_while(is_prefix).count());
                match words.first().map(String::as_str) {
                    Some("atoll") => {}
                    Some("atolld") => words.insert(1, "node".into()),
                    _ => continue,
                }
                if words.contains(&"TOKEN".into()) || words.contains(&"--context".into()) {
                    words.truncate(words.len() - 2); // Only a cluster can issue these values.
                }
                count += 1;
                match atoll.clone().try_get_matches_from(words) {
                    Err(error) if error.kind() != ErrorKind::DisplayHelp => {
                        failures.push(format!("{line}\n{error}"));
                    }
                    _ => {}
                }
            }
        }
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(count > 300, "only {count} examples were found");
}

/// Covers the values that an option's description states as text: those after `[default: ` and
/// `e.g. `, if they start with a digit, and defaults that consist of one word.
#[test]
fn every_value_in_the_description_of_an_option_is_valid() {
    let (mut count, mut failures) = (0, Vec::new());
    visit(&crate::all_commands(), &mut |command| {
        for arg in command.get_arguments().filter(|arg| arg.get_action().takes_values()) {
            let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
            let stated = ["[default: ", "e.g. "].into_iter().filter_map(|mark| {
                let (_, rest) = help.split_once(mark)?;
                let (value, rest) = rest.split_at(rest.find([' ', ']', ';']).unwrap_or(rest.len()));
                let is_number = value.starts_with(|c: char| c.is_ascii_digit())
                    && ![" %", " to "].iter().any(|prose| rest.starts_with(prose));
                let is_value = is_number || (mark != "e.g. " && !rest.starts_with(' '));
                is_value.then(|| value.trim_matches([',', '.', '`']).to_owned())
            });
            let defaults = arg.get_default_values().iter();
            for value in stated.chain(defaults.map(|value| value.to_string_lossy().into_owned())) {
                let alone = Arg::new("value").value_parser(arg.get_value_parser().clone());
                let alone = Command::new("x").arg(alone.value_delimiter(arg.get_value_delimiter()));
                count += 1;
                if let Err(error) = alone.try_get_matches_from(["x", "--", &value]) {
                    failures.push(format!("{} {}: {error}", command.get_name(), arg.get_id()));
                }
            }
        }
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert!(count > 100, "only {count} values were found");
}
