//! The expectations of a scenario step and their evaluation.

use serde_json::Value;

use super::{JsonPath, Variables, path::plain};

/// The exit code and output of a command.
#[derive(Clone, Debug, Default)]
pub struct StepOutput {
    /// The exit code, or `None` if it was terminated by a signal.
    pub code: Option<i32>,
    /// Standard output.
    pub stdout: String,
    /// Standard error.
    pub stderr: String,
}

/// The conditions that a command's output must meet.
#[derive(Clone, Debug, Default)]
pub struct StepExpectation {
    /// The accepted exit codes.
    pub exit: Vec<i32>,
    /// The exact standard output, ignoring surrounding whitespace.
    pub equals: Option<String>,
    /// Strings that must appear in standard output or standard error.
    pub contains: Vec<String>,
    /// Strings that must not appear in either.
    pub excludes: Vec<String>,
    /// Conditions on the JSON output.
    pub json: Vec<(JsonPath, JsonCheck)>,
}

/// A condition on every value at a JSON path. The path must match at least one value.
#[derive(Clone, Debug, PartialEq)]
pub enum JsonCheck {
    /// Equals this value.
    Is(Value),
    /// Is a number greater than or equal to this.
    AtLeast(f64),
    /// Is a number less than or equal to this.
    AtMost(f64),
    /// Is an array of this length.
    Count(usize),
    /// Is a string or array that contains this text.
    Has(String),
}

impl StepExpectation {
    /// Checks all conditions.
    ///
    /// # Errors
    /// Describes the first condition that is not met.
    pub fn check(&self, output: &StepOutput, values: &Variables) -> Result<(), String> {
        match output.code {
            Some(code) if self.exit.contains(&code) => {}
            Some(code) => {
                return Err(format!(
                    "exit code {code}, expected {}",
                    format_alternatives(&self.exit)
                ));
            }
            None => return Err("the command timed out or was killed by a signal".to_owned()),
        }
        if let Some(equals) = &self.equals {
            let (equals, actual) = (values.substitute(equals)?, output.stdout.trim());
            if actual != equals.trim() {
                return Err(format!("the output is `{actual}`, expected `{}`", equals.trim()));
            }
        }
        let printed = |text: &str| output.stdout.contains(text) || output.stderr.contains(text);
        for text in &self.contains {
            let text = values.substitute(text)?;
            if !printed(&text) {
                return Err(format!("the output does not contain `{text}`"));
            }
        }
        for text in &self.excludes {
            let text = values.substitute(text)?;
            if printed(&text) {
                return Err(format!("the output unexpectedly contains `{text}`"));
            }
        }
        if self.json.is_empty() {
            return Ok(());
        }
        let document = document(output)?;
        self.json.iter().try_for_each(|(path, test)| {
            let filled_path = values.substitute(&path.text)?;
            let matches = JsonPath::find(&filled_path, &document);
            if matches.is_empty() {
                return Err(format!("the JSON output has no {filled_path}"));
            }
            matches.into_iter().try_for_each(|value| {
                test.check(value, values)
                    .map_err(|reason| format!("{filled_path} is {value}, expected {reason}"))
            })
        })
    }

    /// Returns all strings that may contain variables.
    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        let json = self.json.iter().flat_map(|(path, test)| {
            let expected = match test {
                JsonCheck::Is(Value::String(text)) | JsonCheck::Has(text) => Some(text),
                _ => None,
            };
            [Some(&path.text), expected].into_iter().flatten()
        });
        self.equals
            .iter()
            .chain(&self.contains)
            .chain(&self.excludes)
            .chain(json)
            .map(String::as_str)
    }
}

impl StepOutput {
    /// Returns the single value at `path` in the JSON output, as a string.
    ///
    /// # Errors
    /// The output is not JSON, or the path does not match exactly one value.
    pub fn capture(&self, path: &JsonPath, values: &Variables) -> Result<String, String> {
        let (filled_path, document) = (values.substitute(&path.text)?, document(self)?);
        match JsonPath::find(&filled_path, &document).as_slice() {
            [value] => Ok(plain(value)),
            [] => Err(format!("the JSON output has no {filled_path}")),
            several => Err(format!(
                "the JSON output has {} values at {filled_path}, expected one",
                several.len()
            )),
        }
    }
}

impl JsonCheck {
    /// Checks a value. The error describes the expected value.
    fn check(&self, value: &Value, values: &Variables) -> Result<(), String> {
        let number = value.as_f64();
        let (passes, expectation) = match self {
            JsonCheck::Is(Value::String(text)) => {
                let text = values.substitute(text)?;
                (plain(value) == text, format!("{text:?}"))
            }
            JsonCheck::Is(expected) => (value == expected, expected.to_string()),
            JsonCheck::AtLeast(min) => {
                (number.is_some_and(|n| n >= *min), format!("{min} or more"))
            }
            JsonCheck::AtMost(max) => (number.is_some_and(|n| n <= *max), format!("{max} or less")),
            JsonCheck::Count(count) => (
                value.as_array().is_some_and(|all| all.len() == *count),
                format!("an array of length {count}"),
            ),
            JsonCheck::Has(text) => {
                let text = values.substitute(text)?;
                let has = match value {
                    Value::Array(all) => all.iter().any(|element| plain(element) == text),
                    other => plain(other).contains(&text),
                };
                (has, format!("a value that contains {text:?}"))
            }
        };
        if passes { Ok(()) } else { Err(expectation) }
    }
}

fn document(output: &StepOutput) -> Result<Value, String> {
    serde_json::from_str(&output.stdout).map_err(|_| "the output is not JSON".to_owned())
}

fn format_alternatives(codes: &[i32]) -> String {
    codes.iter().map(i32::to_string).collect::<Vec<_>>().join(" or ")
}
