//! Arranges the help: the commands by task, and a short form for `-h`.
//!
//! An option that few users need has `hide_short_help` in its definition.

use clap::Command;

/// The top-level commands under their headings.
const GROUPS: &[(&str, &[&str])] = &[
    ("Try out and tune", &["testnet", "explain", "bench", "tune", "console"]),
    ("Read and write keys", &["put", "get", "del", "mget", "mput", "keys", "siblings"]),
    ("Rows, indexes and change feeds", &["range", "batch", "find", "changes"]),
    ("Data types", &["counter", "set", "flag", "max", "map"]),
    ("Strong buckets", &["tx", "lock", "log", "watch"]),
    ("Manage data", &["bucket", "export", "import"]),
    ("Run a cluster", &["node", "serve", "cluster", "status", "top", "ring", "repair", "debug"]),
    ("Set up a shell", &["completions", "man"]),
];

/// The number of examples that `-h` shows.
const SHORT_EXAMPLES: usize = 3;

/// Applies the layout to the root of a command tree and to all of its subcommands.
pub(crate) fn arrange(program: Command) -> Command {
    let groups = grouped_commands(&program);
    let program = program.mut_subcommands(shorten);
    let styles = program.get_styles();
    let options = format!("{0}Options:{0:#}", styles.get_header());
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{groups}{options}\n{{options}}{{after-help}}"
    );
    program.help_template(template)
}

/// Lists the subcommands under their headings.
fn grouped_commands(program: &Command) -> String {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width = program.get_subcommands().map(|it| it.get_name().len()).max().unwrap_or(0);
    let mut text = String::new();
    for (heading, names) in GROUPS {
        let commands = names.iter().filter_map(|name| program.find_subcommand(name));
        let lines = commands.filter(|command| !command.is_hide_set()).map(|command| {
            let about = command.get_about().map_or_default(ToString::to_string);
            format!("  {literal}{:width$}{literal:#}  {about}\n", command.get_name())
        });
        let lines: String = lines.collect();
        if !lines.is_empty() {
            text += &format!("{header}{heading}:{header:#}\n{lines}\n");
        }
    }
    text
}

/// Leaves the notes of a command to `--help`, except for its first examples.
fn shorten(command: Command) -> Command {
    let command = command.mut_subcommands(shorten);
    let notes = command.get_after_help().map_or_default(ToString::to_string);
    let mut short = first_examples(&notes);
    let has_more = short.trim_end() != notes
        || command.get_arguments().any(|arg| arg.is_hide_short_help_set());
    if !has_more {
        return command;
    }
    short += "Use --help instead of -h for all options and details.";
    let long = command.get_after_long_help().map_or(notes, ToString::to_string);
    command.after_help(short).after_long_help(long)
}

/// Returns the paragraph with the first examples that stand alone on one line, if there are any.
fn first_examples(notes: &str) -> String {
    let lines: Vec<&str> = notes.lines().skip_while(|line| *line != "Examples:").skip(1).collect();
    let is_continued =
        |index: usize| lines.get(index + 1).is_some_and(|next| next.starts_with("   "));
    let examples = lines.iter().enumerate().take_while(|(index, line)| {
        line.starts_with("  atoll ") && !line.ends_with('\\') && !is_continued(*index)
    });
    let examples: String = examples.take(SHORT_EXAMPLES).map(|(_, it)| format!("{it}\n")).collect();
    if examples.is_empty() { examples } else { format!("Examples:\n{examples}\n") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_command_is_in_exactly_one_group() {
        let mut grouped = Vec::from_iter(GROUPS.iter().flat_map(|(_, names)| *names).copied());
        let program = crate::definition();
        let mut defined = Vec::from_iter(program.get_subcommands().map(Command::get_name));
        grouped.sort_unstable();
        defined.sort_unstable();
        assert_eq!(grouped, defined);
    }

    #[test]
    fn short_help_has_the_common_options_and_long_help_has_all() {
        let help = |flag| {
            let parsed = arrange(crate::definition()).try_get_matches_from(["atoll", "put", flag]);
            parsed.expect_err("help is not a result").to_string()
        };
        let (short, long) = (help("-h"), help("--help"));
        for common in ["--ttl <", "-w <", "--bucket <", "--via <", "atoll put cart:7 'two apples'"]
        {
            assert!(short.contains(common) && long.contains(common), "{common}");
        }
        for rare in ["--dw <", "--trace", "--fencing-token <", "expire after five minutes"] {
            assert!(!short.contains(rare) && long.contains(rare), "{rare}");
        }
        assert!(short.contains("Use --help") && !long.contains("Use --help"));
    }
}
