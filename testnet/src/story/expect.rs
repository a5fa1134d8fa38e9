//! What must come of a step, and whether it did.

use serde_json::Value;

use super::{Path, Values, path::plain};

/// What a command printed and how it ended.
#[derive(Clone, Debug, Default)]
pub struct Heard {
    /// Its exit code; `None` if a signal ended it.
    pub code: Option<i32>,
    /// What it printed as its result.
    pub stdout: String,
    /// What it said beside.
    pub stderr: String,
}

/// All that must be so of what was heard.
#[derive(Clone, Debug, Default)]
pub struct Expect {
    /// One of these exit codes.
    pub exit: Vec<i32>,
    /// Its result is exactly this, but for space around it.
    pub is: Option<String>,
    /// Each of these was printed, as result or beside.
    pub says: Vec<String>,
    /// None of these was.
    pub never: Vec<String>,
    /// What stands in its JSON.
    pub json: Vec<(Path, Test)>,
}

/// What must be so of each value at a place in JSON; there must be one.
#[derive(Clone, Debug, PartialEq)]
pub enum Test {
    /// It is this.
    Is(Value),
    /// It is a number, and not below this one.
    AtLeast(f64),
    /// It is a number, and not above this one.
    AtMost(f64),
    /// It is a list with so many elements.
    Count(usize),
    /// It is a text or list with this in it.
    Has(String),
}

impl Expect {
    /// Whether all of it is so.
    ///
    /// # Errors
    /// What is not.
    pub fn check(&self, heard: &Heard, values: &Values) -> Result<(), String> {
        match heard.code {
            Some(code) if self.exit.contains(&code) => {}
            Some(code) => {
                return Err(format!("it ended with exit code {code}, not {}", either(&self.exit)));
            }
            None => return Err("it did not end by itself".to_owned()),
        }
        if let Some(is) = &self.is {
            let (is, got) = (values.fill(is)?, heard.stdout.trim());
            if got != is.trim() {
                return Err(format!("it printed `{got}`, not `{}`", is.trim()));
            }
        }
        let printed = |text: &str| heard.stdout.contains(text) || heard.stderr.contains(text);
        for text in &self.says {
            let text = values.fill(text)?;
            if !printed(&text) {
                return Err(format!("it does not say `{text}`"));
            }
        }
        for text in &self.never {
            let text = values.fill(text)?;
            if printed(&text) {
                return Err(format!("it says `{text}`"));
            }
        }
        if self.json.is_empty() {
            return Ok(());
        }
        let document = document(heard)?;
        self.json.iter().try_for_each(|(path, test)| {
            let way = values.fill(&path.text)?;
            let found = Path::find(&way, &document);
            if found.is_empty() {
                return Err(format!("its JSON has no {way}"));
            }
            found.into_iter().try_for_each(|value| {
                test.check(value, values).map_err(|why| format!("{way} is {value}, not {why}"))
            })
        })
    }

    /// All texts in it that may name values.
    pub(super) fn texts(&self) -> impl Iterator<Item = &str> {
        let json = self.json.iter().flat_map(|(path, test)| {
            let expected = match test {
                Test::Is(Value::String(text)) | Test::Has(text) => Some(text),
                _ => None,
            };
            [Some(&path.text), expected].into_iter().flatten()
        });
        self.is.iter().chain(&self.says).chain(&self.never).chain(json).map(String::as_str)
    }
}

impl Heard {
    /// The one value at a place in the JSON that it printed, as a word.
    ///
    /// # Errors
    /// It is no JSON, or there is not exactly one.
    pub fn take(&self, path: &Path, values: &Values) -> Result<String, String> {
        let (way, document) = (values.fill(&path.text)?, document(self)?);
        match Path::find(&way, &document).as_slice() {
            [value] => Ok(plain(value)),
            [] => Err(format!("its JSON has no {way}")),
            several => Err(format!("its JSON has {} values at {way}, not one", several.len())),
        }
    }
}

impl Test {
    /// Whether a value passes; else what it should be.
    fn check(&self, value: &Value, values: &Values) -> Result<(), String> {
        let number = value.as_f64();
        let (passes, else_what) = match self {
            Test::Is(Value::String(text)) => {
                let text = values.fill(text)?;
                (plain(value) == text, format!("{text:?}"))
            }
            Test::Is(expected) => (value == expected, expected.to_string()),
            Test::AtLeast(least) => {
                (number.is_some_and(|n| n >= *least), format!("{least} or more"))
            }
            Test::AtMost(most) => (number.is_some_and(|n| n <= *most), format!("{most} or less")),
            Test::Count(count) => (
                value.as_array().is_some_and(|all| all.len() == *count),
                format!("{count} of them"),
            ),
            Test::Has(text) => {
                let text = values.fill(text)?;
                let has = match value {
                    Value::Array(all) => all.iter().any(|one| plain(one) == text),
                    other => plain(other).contains(&text),
                };
                (has, format!("one with {text:?} in it"))
            }
        };
        if passes { Ok(()) } else { Err(else_what) }
    }
}

fn document(heard: &Heard) -> Result<Value, String> {
    serde_json::from_str(&heard.stdout).map_err(|_| "it printed no JSON".to_owned())
}

fn either(codes: &[i32]) -> String {
    codes.iter().map(i32::to_string).collect::<Vec<_>>().join(" or ")
}
