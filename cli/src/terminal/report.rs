//! The result of a command, from which each output format is derived.

use std::fmt::Display;

use serde::Serialize;

use crate::{
    CliError, CliResult, Exit,
    terminal::{
        output::{self, OutputFormat},
        stdio,
    },
};

/// The result of a command. The default prints nothing, for a command that has streamed its output.
///
/// | format | stdout |
/// |---|---|
/// | JSON | the document |
/// | plain | the rows without headings, then the plain text |
/// | table | the preface, the rows with headings, then the summary |
#[derive(Default)]
#[must_use]
pub struct Report {
    /// The document, or the reason why it has no JSON form.
    json: Option<serde_json::Result<String>>,
    plain: String,
    preface: String,
    headings: Vec<&'static str>,
    rows: Vec<Vec<String>>,
    summary: String,
    /// Lines for stderr, which follow the result.
    notes: Vec<String>,
    /// Like `notes`, but omitted if the format is JSON.
    remarks: Vec<String>,
    /// The change that the command has made, to be named if the output cannot be written.
    change: Option<String>,
    failure: Option<CliError>,
}

impl Report {
    /// Creates a short result: `document` as JSON, `plain` for scripts or `summary` for people.
    pub fn new(document: &impl Serialize, plain: impl Display, summary: impl Display) -> Report {
        Report::verbatim(document, format!("{plain}\n"), format!("{summary}\n"))
    }

    /// Like [`Report::new`], for texts that are empty or already end with a newline.
    pub fn verbatim(document: &impl Serialize, plain: String, summary: String) -> Report {
        Report { plain, summary, ..Report::default() }.with_document(document)
    }

    /// Creates the result of a write, whose summary is `OK:` and the description of the change.
    pub fn written(document: &impl Serialize, plain: impl Display, change: String) -> Report {
        Report::new(document, plain, format!("OK: {change}")).changed(change)
    }

    /// Creates a tabular result. `footer` follows the table and may be empty.
    pub fn table(
        document: &impl Serialize,
        headings: &[&'static str],
        rows: impl IntoIterator<Item = Vec<String>>,
        footer: &str,
    ) -> Report {
        let summary = if footer.is_empty() { String::new() } else { format!("{footer}\n") };
        Report::verbatim(document, String::new(), summary).rows(headings, rows)
    }

    /// Adds rows, which precede the plain text and the summary.
    pub fn rows(
        self,
        headings: &[&'static str],
        rows: impl IntoIterator<Item = Vec<String>>,
    ) -> Report {
        Report { headings: headings.to_vec(), rows: rows.into_iter().collect(), ..self }
    }

    /// Replaces the JSON document.
    pub fn with_document(self, document: &impl Serialize) -> Report {
        Report { json: Some(atoll_output::try_pretty(document)), ..self }
    }

    /// Adds a paragraph above the table.
    pub fn preface(self, text: impl Display) -> Report {
        Report { preface: format!("{text}\n\n"), ..self }
    }

    /// Omits the headings if there are no rows.
    pub fn without_empty_table(self) -> Report {
        if self.rows.is_empty() { self.rows(&[], []) } else { self }
    }

    /// Adds lines for stderr.
    pub fn notes(mut self, lines: impl IntoIterator<Item = String>) -> Report {
        self.notes.extend(lines);
        self
    }

    /// Adds lines for stderr that repeat the document, and are therefore omitted with JSON.
    pub fn remarks(mut self, lines: impl IntoIterator<Item = String>) -> Report {
        self.remarks.extend(lines);
        self
    }

    /// Adds warnings for stderr.
    pub fn warnings(self, messages: impl IntoIterator<Item = impl Display>) -> Report {
        self.notes(messages.into_iter().map(output::warning))
    }

    /// Records that the command has changed data. If the output cannot be written, the error then
    /// states that this change was made.
    pub fn changed(self, change: impl Into<String>) -> Report {
        Report { change: Some(change.into()), ..self }
    }

    /// Makes the command fail after the result has been printed, if an error is given.
    pub fn failing(self, failure: Option<CliError>) -> Report {
        Report { failure, ..self }
    }

    /// Returns true if the command ends with the exit code for a missing value.
    pub(crate) fn is_not_found(&self) -> bool {
        self.failure.as_ref().is_some_and(|error| error.exit == crate::Exit::NotFound)
    }

    /// Makes the command exit with a code, and without a message, unless `is_success`.
    pub fn exit_unless(self, is_success: bool, exit: Exit) -> Report {
        self.failing((!is_success).then(|| CliError::silent(exit)))
    }

    /// Prints the result and its notes.
    pub fn print(&self, format: OutputFormat) {
        let rows = || {
            if self.headings.is_empty() {
                String::new()
            } else {
                output::render(format, &self.headings, &self.rows)
            }
        };
        match format {
            OutputFormat::Json => self.json.iter().flatten().for_each(|json| println!("{json}")),
            OutputFormat::Plain => print!("{}{}", rows(), self.plain),
            OutputFormat::Table => print!("{}{}{}", self.preface, rows(), self.summary),
        }
        let remarks = self.remarks.iter().filter(|_| format != OutputFormat::Json);
        self.notes.iter().chain(remarks).for_each(|line| eprintln!("{line}"));
    }

    /// Prints the result and returns the outcome of the command.
    pub fn finish(self, format: OutputFormat) -> CliResult {
        self.print(format);
        self.failure.map_or(Ok(()), Err)?;
        if let (OutputFormat::Json, Some(Err(error))) = (format, self.json) {
            let message =
                format!("the command succeeded, but its result has no JSON form: {error}");
            return Err(CliError::other(message));
        }
        self.change.map_or(Ok(()), stdio::check_output)
    }
}
