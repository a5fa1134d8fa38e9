//! Parses a scenario file and reports the first error with its line and column.
//!
//! The file is deserialized into [`ScenarioFile`]. Each step is then validated against the
//! preceding ones: a variable must be defined before it is used, and a load must be started before
//! it is ended.

use std::{collections::BTreeMap, ops::Range, time::Duration};

use serde::Deserialize;
use toml::Spanned;

use super::{
    CommandLine, JsonCheck, JsonPath, Scenario, ScenarioError, ScenarioLength,
    ScenarioRequirements, ScenarioStep, SourceLocation, StepAction, StepExpectation, Variables,
};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ScenarioFile {
    title: String,
    #[serde(default)]
    description: String,
    #[serde(default)]
    testnet: ScenarioRequirements,
    #[serde(default)]
    values: BTreeMap<Spanned<String>, Spanned<toml::Value>>,
    #[serde(default)]
    step: Vec<Spanned<RawStep>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawStep {
    narration: Option<Spanned<String>>,
    run: Option<Spanned<String>>,
    load: Option<Spanned<String>>,
    end: Option<Spanned<String>>,
    #[serde(rename = "await")]
    waits: Option<Spanned<String>>,
    #[serde(rename = "as")]
    name: Option<Spanned<String>>,
    show: Option<Vec<String>>,
    expect: Option<Spanned<RawExpectation>>,
    claim: Option<Spanned<String>>,
    within: Option<Spanned<String>>,
    #[serde(default)]
    capture: BTreeMap<Spanned<String>, Spanned<String>>,
    note: Option<Spanned<String>>,
    only: Option<ScenarioLength>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawExpectation {
    exit: Option<OneOrMore<i32>>,
    equals: Option<String>,
    #[serde(default)]
    contains: OneOrMore<String>,
    #[serde(default)]
    excludes: OneOrMore<String>,
    #[serde(default)]
    json: BTreeMap<String, Spanned<toml::Value>>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum OneOrMore<T> {
    One(T),
    More(Vec<T>),
}

impl Scenario {
    /// Parses and validates a scenario.
    ///
    /// # Errors
    /// Returns the first [`ScenarioError`].
    pub fn parse(name: &str, source: &str) -> Result<Scenario, ScenarioError> {
        let raw: ScenarioFile = toml::from_str(source).map_err(|error| ScenarioError {
            location: SourceLocation::from_offset(
                source,
                error.span().map_or(0, |span| span.start),
            ),
            message: error.message().to_owned(),
        })?;
        let mut values = Vec::new();
        let mut steps = vec![None; raw.step.len()];
        // Each version must be valid without the steps of the other.
        for length in [ScenarioLength::Long, ScenarioLength::Short] {
            let mut parser = ScenarioParser { source, variables: Vec::new(), running: Vec::new() };
            values.clear();
            for (name, value) in &raw.values {
                parser.define_variable(name)?;
                values.push((name.get_ref().clone(), parser.both_lengths(value)?));
            }
            for (step, raw) in steps.iter_mut().zip(&raw.step) {
                if raw.get_ref().only.is_none_or(|only| only == length) {
                    *step = Some(parser.step(raw)?);
                }
            }
            if steps.is_empty() {
                return Err(parser.error_at(0..0, "a scenario needs at least one [[step]]"));
            }
        }
        let steps = steps.into_iter().flatten().collect();
        let ScenarioFile { title, description, testnet: mut requirements, .. } = raw;
        if let Some(sizes) = &requirements.datacenters {
            requirements.nodes = sizes.nodes();
        }
        Ok(Scenario { name: name.to_owned(), title, description, requirements, values, steps })
    }
}

/// The validation state while the steps are parsed.
struct ScenarioParser<'a> {
    source: &'a str,
    /// The defined variables, in order of definition.
    variables: Vec<String>,
    /// Loads that were started and not ended.
    running: Vec<String>,
}

impl ScenarioParser<'_> {
    fn error_at(&self, span: Range<usize>, message: impl Into<String>) -> ScenarioError {
        ScenarioError {
            location: SourceLocation::from_offset(self.source, span.start),
            message: message.into(),
        }
    }

    /// Validates a variable name and defines it.
    fn define_variable(&mut self, name: &Spanned<String>) -> Result<(), ScenarioError> {
        let text = name.get_ref();
        if !Variables::is_name(text) {
            let message = format!(
                "invalid variable name {text:?}: use lowercase letters, digits and _, starting \
                 with a letter"
            );
            return Err(self.error_at(name.span(), message));
        }
        if !self.variables.contains(text) {
            self.variables.push(text.clone());
        }
        Ok(())
    }

    /// Parses a variable's value: either one value, or a table with one for each version.
    fn both_lengths(&self, value: &Spanned<toml::Value>) -> Result<[String; 2], ScenarioError> {
        let as_text = |value: &toml::Value| match value {
            toml::Value::String(text) => Some(text.clone()),
            toml::Value::Integer(number) => Some(number.to_string()),
            _ => None,
        };
        let both = match value.get_ref() {
            toml::Value::Table(each) if each.len() == 2 => {
                each.get("long").and_then(as_text).zip(each.get("short").and_then(as_text))
            }
            single => as_text(single).map(|text| (text.clone(), text)),
        };
        match both {
            Some((long, short)) => Ok([long, short]),
            None => Err(self.error_at(
                value.span(),
                "expected a string or an integer, or { long = …, short = … } with one of these \
                 each",
            )),
        }
    }

    fn step(&mut self, spanned: &Spanned<RawStep>) -> Result<ScenarioStep, ScenarioError> {
        let (step, span) = (spanned.get_ref(), spanned.span());
        for text in [&step.narration, &step.run, &step.load].into_iter().flatten() {
            self.check_variables(text.get_ref(), text.span())?;
        }
        let action = self.action(step, span.clone())?;
        let expect = self.expect(step, &action)?;
        let within = step.within.as_ref().map(|text| self.duration(text)).transpose()?;
        let prints_json = match &action {
            Some(StepAction::Run(line)) => line.requests_json(),
            Some(StepAction::End(_) | StepAction::Await(_)) => true,
            Some(StepAction::Load { .. }) | None => false,
        };
        let needs_json = !step.capture.is_empty() || !expect.json.is_empty();
        if needs_json && !prints_json {
            return Err(self.error_at(
                span,
                "`capture` and `expect.json` need JSON output: add -o json to the command",
            ));
        }
        if within.is_some() && !matches!(action, Some(StepAction::Run(_))) {
            return Err(self.error_at(span, "`within` is allowed only in a `run` step"));
        }
        let mut capture = Vec::new();
        let mut captures: Vec<_> = step.capture.iter().collect();
        captures.sort_by_key(|(name, _)| name.span().start); // file order
        for (name, path) in captures {
            self.check_variables(path.get_ref(), path.span())?;
            self.define_variable(name)?;
            capture.push((name.get_ref().clone(), JsonPath { text: path.get_ref().clone() }));
        }
        for text in [&step.claim, &step.note].into_iter().flatten() {
            self.check_variables(text.get_ref(), text.span())?;
        }
        let owned =
            |text: &Option<Spanned<String>>| text.as_ref().map(|text| text.get_ref().clone());
        Ok(ScenarioStep {
            location: SourceLocation::from_offset(self.source, span.start),
            narration: owned(&step.narration),
            action,
            show: step.show.clone(),
            expect,
            claim: owned(&step.claim),
            within,
            capture,
            note: owned(&step.note),
            only: step.only,
        })
    }

    /// Parses the action of a step, of which there is at most one.
    fn action(
        &mut self,
        step: &RawStep,
        span: Range<usize>,
    ) -> Result<Option<StepAction>, ScenarioError> {
        let RawStep { run, load, end, waits, name, .. } = step;
        let given = [run, load, end, waits].into_iter().flatten().collect::<Vec<_>>();
        if let [_, second, ..] = given.as_slice() {
            let message = "a step can have only one of `run`, `load`, `end` and `await`";
            return Err(self.error_at(second.span(), message));
        }
        if let (Some(name), None) = (name, load) {
            return Err(self.error_at(name.span(), "`as` is allowed only in a `load` step"));
        }
        let action = match (run, load, end.as_ref().or(waits.as_ref())) {
            (Some(run), ..) => StepAction::Run(self.line(run)?),
            (_, Some(load), _) => {
                let Some(name) = name else {
                    return Err(self.error_at(load.span(), "a load needs a name: as = \"clients\""));
                };
                if self.running.contains(name.get_ref()) {
                    let message = format!("load {} is already running", name.get_ref());
                    return Err(self.error_at(name.span(), message));
                }
                self.running.push(name.get_ref().clone());
                StepAction::Load { name: name.get_ref().clone(), line: self.line(load)? }
            }
            (.., Some(load_name)) => {
                let before = self.running.len();
                self.running.retain(|running| running != load_name.get_ref());
                if self.running.len() == before {
                    let message =
                        format!("no load named {} is running at this step", load_name.get_ref());
                    return Err(self.error_at(load_name.span(), message));
                }
                match end {
                    Some(_) => StepAction::End(load_name.get_ref().clone()),
                    None => StepAction::Await(load_name.get_ref().clone()),
                }
            }
            (None, None, None) => {
                if step.expect.is_some() || step.within.is_some() || !step.capture.is_empty() {
                    return Err(self.error_at(
                        span,
                        "`expect`, `within` and `capture` need a step with an action",
                    ));
                }
                return Ok(None);
            }
        };
        Ok(Some(action))
    }

    fn line(&self, text: &Spanned<String>) -> Result<CommandLine, ScenarioError> {
        let span = text.span();
        CommandLine::parse(text.get_ref(), self.source, (span.start, span.end))
    }

    fn expect(
        &self,
        step: &RawStep,
        action: &Option<StepAction>,
    ) -> Result<StepExpectation, ScenarioError> {
        let default_code = match action {
            Some(StepAction::End(_)) => 130,
            _ => 0,
        };
        let Some(spanned) = &step.expect else {
            return Ok(StepExpectation { exit: vec![default_code], ..StepExpectation::default() });
        };
        if let Some(StepAction::Load { .. }) = action {
            return Err(self.error_at(
                spanned.span(),
                "a `load` step cannot have `expect`; put it in the `end` or `await` step",
            ));
        }
        let raw = spanned.get_ref();
        let mut json = Vec::new();
        for (path, test) in &raw.json {
            json.push((JsonPath { text: path.clone() }, self.json_check(test)?));
        }
        let expect = StepExpectation {
            exit: raw.exit.as_ref().map_or(vec![default_code], OneOrMore::all),
            equals: raw.equals.clone(),
            contains: raw.contains.all(),
            excludes: raw.excludes.all(),
            json,
        };
        expect.texts().try_for_each(|text| self.check_variables(text, spanned.span()))?;
        Ok(expect)
    }

    fn json_check(&self, value: &Spanned<toml::Value>) -> Result<JsonCheck, ScenarioError> {
        let toml::Value::Table(table) = value.get_ref() else {
            let json = serde_json::to_value(value.get_ref());
            return json
                .map(JsonCheck::Is)
                .map_err(|error| self.error_at(value.span(), error.to_string()));
        };
        let number = |value: &toml::Value| {
            value.as_float().or_else(|| i32::try_from(value.as_integer()?).ok().map(f64::from))
        };
        let test = match table.iter().collect::<Vec<_>>().as_slice() {
            [(operator, value)] => match operator.as_str() {
                "at_least" => number(value).map(JsonCheck::AtLeast),
                "at_most" => number(value).map(JsonCheck::AtMost),
                "count" => value
                    .as_integer()
                    .and_then(|count| usize::try_from(count).ok())
                    .map(JsonCheck::Count),
                "has" => value.as_str().map(|text| JsonCheck::Has(text.to_owned())),
                _ => None,
            },
            _ => None,
        };
        let message = "expected a value, { at_least = NUMBER }, { at_most = NUMBER }, { count = \
                       NUMBER } or { has = TEXT }";
        test.ok_or_else(|| self.error_at(value.span(), message))
    }

    fn duration(&self, text: &Spanned<String>) -> Result<Duration, ScenarioError> {
        humantime::parse_duration(text.get_ref()).map_err(|error| {
            self.error_at(text.span(), format!("{error}; expected a duration such as 20s"))
        })
    }

    fn check_variables(&self, text: &str, span: Range<usize>) -> Result<(), ScenarioError> {
        let unknown = |name: &&str| !self.variables.iter().any(|variable| variable == name);
        match Variables::names(text).find(unknown) {
            None => Ok(()),
            Some(name) => {
                // Point at the variable if it appears verbatim in the source.
                let offset = self.source[span.clone()].find(&format!("${name}")).unwrap_or(0);
                let defined = match self.variables.as_slice() {
                    [] => "no variables are defined yet".to_owned(),
                    names => format!("defined: ${}", names.join(", $")),
                };
                let message = format!("undefined variable ${name}; {defined}");
                Err(self.error_at(span.start + offset..span.end, message))
            }
        }
    }
}

impl<T: Clone> OneOrMore<T> {
    fn all(&self) -> Vec<T> {
        match self {
            OneOrMore::One(one) => vec![one.clone()],
            OneOrMore::More(all) => all.clone(),
        }
    }
}

impl<T> Default for OneOrMore<T> {
    fn default() -> Self {
        OneOrMore::More(Vec::new())
    }
}
