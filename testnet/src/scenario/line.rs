//! Splits the command lines of a scenario into arguments with source locations.

use super::{ScenarioError, SourceLocation, Variables};

/// A command line before variable substitution.
#[derive(Clone, Debug)]
pub struct CommandLine {
    /// The arguments. The first is `atoll` or `redis-cli`.
    pub arguments: Vec<CommandArgument>,
}

/// One argument of a command line.
#[derive(Clone, Debug)]
pub struct CommandArgument {
    /// The text, without quotes.
    pub text: String,
    /// Its start in the file.
    pub location: SourceLocation,
}

impl CommandLine {
    /// Splits `text` into arguments. Single and double quotes group characters; nothing else is
    /// special. `source` is the entire file, and `begin..end` is the span of the TOML string that
    /// `text` came from.
    pub(super) fn parse(
        text: &str,
        source: &str,
        (begin, end): (usize, usize),
    ) -> Result<CommandLine, ScenarioError> {
        // Find the text in the source. If it contains escapes, only its start is known.
        let shift =
            source.get(begin..end).and_then(|raw| raw.find(text)).map(|offset| begin + offset);
        let locate = |byte: usize| match shift {
            Some(shift) => SourceLocation::from_offset(source, shift + byte),
            None => SourceLocation::from_offset(source, begin),
        };
        let mut arguments: Vec<CommandArgument> = Vec::new();
        let mut open: Option<(char, usize)> = None;
        let mut in_argument = false;
        for (byte, ch) in text.char_indices() {
            match open {
                Some((quote, _)) if ch == quote => open = None,
                None if ch.is_whitespace() => in_argument = false,
                _ => {
                    if !in_argument {
                        arguments
                            .push(CommandArgument { text: String::new(), location: locate(byte) });
                        in_argument = true;
                    }
                    if open.is_none() && matches!(ch, '\'' | '"') {
                        open = Some((ch, byte));
                    } else if let Some(argument) = arguments.last_mut() {
                        argument.text.push(ch);
                    }
                }
            }
        }
        if let Some((quote, byte)) = open {
            let message = format!("unclosed quote {quote}");
            return Err(ScenarioError { location: locate(byte), message });
        }
        match arguments.first() {
            Some(first) if matches!(first.text.as_str(), "atoll" | "redis-cli") => {
                Ok(CommandLine { arguments })
            }
            _ => Err(ScenarioError {
                location: locate(0),
                message: "a scenario command must start with `atoll` or `redis-cli`".to_owned(),
            }),
        }
    }

    /// Returns the arguments with variables substituted.
    ///
    /// # Errors
    /// A variable is undefined.
    pub fn substitute(&self, values: &Variables) -> Result<Vec<String>, String> {
        self.arguments.iter().map(|argument| values.substitute(&argument.text)).collect()
    }

    /// Returns true if the command has the option `-o json`.
    #[must_use]
    pub fn requests_json(&self) -> bool {
        let texts: Vec<&str> =
            self.arguments.iter().map(|argument| argument.text.as_str()).collect();
        texts.windows(2).any(|pair| matches!(pair, ["-o" | "--output", "json"]))
    }

    /// Joins arguments into a shell command, with quotes where needed.
    #[must_use]
    pub fn to_shell(arguments: &[String]) -> String {
        let plain = |ch: char| ch.is_alphanumeric() || "-_./:=,+@%~^".contains(ch);
        let quoted = arguments.iter().map(|argument| {
            match argument.chars().all(plain) && !argument.is_empty() {
                true => argument.clone(),
                false => format!("'{}'", argument.replace('\'', "'\\''")),
            }
        });
        quoted.collect::<Vec<_>>().join(" ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(text: &str) -> Result<Vec<String>, ScenarioError> {
        let source = format!("run = '''{text}'''");
        let line = CommandLine::parse(text, &source, (6, source.len()))?;
        Ok(line.arguments.into_iter().map(|argument| argument.text).collect())
    }

    /// Quotes may start in the middle of an argument, and an empty argument is preserved.
    #[test]
    fn command_line_is_split_with_shell_quoting() {
        assert_eq!(
            split("atoll put cart 'two apples'").unwrap(),
            ["atoll", "put", "cart", "two apples"]
        );
        assert_eq!(split("atoll  a\"b c\"d ''").unwrap(), ["atoll", "ab cd", ""]);
        assert_eq!(split("atoll it\"'\"s").unwrap(), ["atoll", "it's"]);
        let open = split("atoll put 'x").unwrap_err();
        assert_eq!(open.to_string(), "line 1, column 20: unclosed quote '");
        assert!(split("rm -rf x").unwrap_err().message.contains("must start with `atoll`"));
        assert!(split("").unwrap_err().message.contains("must start with `atoll`"));
    }

    #[test]
    fn arguments_are_quoted_for_the_shell() {
        let arguments = ["atoll", "put", "it's", "two apples", "a=1", ""].map(str::to_owned);
        assert_eq!(CommandLine::to_shell(&arguments), "atoll put 'it'\\''s' 'two apples' a=1 ''");
    }

    #[test]
    fn arguments_have_line_and_column() {
        let source = "[[step]]\nrun = \"atoll gett cart\"\n";
        let line = CommandLine::parse("atoll gett cart", source, (15, source.len())).unwrap();
        assert_eq!(line.arguments[1].location, SourceLocation { line: 2, column: 14 });
    }
}
