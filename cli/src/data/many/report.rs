//! Prints the outcomes of `mget` and `mput` as they arrive.

use std::mem::take;

use atoll_client::{Receipt, RequestError};

use crate::{
    CliError, CliResult, Exit,
    name::RowName,
    terminal::{
        output::{self, OutputFormat},
        receipt::{self, OutputOptions, RequestClass},
    },
};

/// The number of table rows whose columns are aligned together.
const ALIGNED_ROWS: usize = 1000;

/// The size of the buffered rows at which they are printed even if they are fewer.
const ALIGNED_BYTES: usize = 1 << 20;

/// The number of consecutive failures after which a command stops reading its input. Each failure
/// follows several retries, so a long input would otherwise outlast an outage by hours.
const CONSECUTIVE_FAILURES_MAX: u64 = 1000;

/// The output of one command: a table, plain lines or a single JSON document.
#[derive(Default)]
pub struct KeyReport {
    options: OutputOptions,
    class: RequestClass,
    schema: &'static str,
    heading: &'static str,
    has_sort_keys: bool,
    rows: Vec<Vec<String>>,
    /// JSON text that is not yet printed.
    json: String,
    /// Receipts that follow the buffered rows.
    receipts: Vec<(RowName, Receipt)>,
    has_printed: bool,
    pub keys: u64,
    pub failed: u64,
    /// The number of reads that were downgraded.
    downgraded: u64,
    consecutive_failures: u64,
    /// True if the command must stop because too many consecutive keys have failed.
    pub has_given_up: bool,
    /// The exit code for the first failure.
    exit: Option<Exit>,
}

impl KeyReport {
    /// Creates a report whose second column has this heading.
    pub fn new(
        options: OutputOptions,
        class: RequestClass,
        schema: &'static str,
        heading: &'static str,
    ) -> KeyReport {
        KeyReport { options, class, schema, heading, ..KeyReport::default() }
    }

    /// Adds the outcome of one key, calling only the function that the output format needs.
    pub fn add(
        &mut self,
        key: &RowName,
        outcome: Result<Option<&Receipt>, &RequestError>,
        document: impl FnOnce() -> String,
        rows: impl FnOnce() -> Vec<Vec<String>>,
    ) {
        let is_json = self.options.format == OutputFormat::Json;
        if is_json {
            match self.keys {
                0 => self.json = format!("{{\n  \"schema\": \"{}\",\n  \"keys\": [", self.schema),
                _ => self.json.push(','),
            }
            for line in document().lines() {
                self.json.extend(["\n    ", line]);
            }
        } else {
            self.rows.extend(rows());
        }
        self.keys += 1;
        if let Ok(Some(Receipt { downgraded: true, .. })) = outcome {
            self.downgraded += 1;
            if !is_json {
                output::warn(format!("{key}: the read was downgraded"));
            }
        }
        self.has_sort_keys = key.sort.is_some();
        self.consecutive_failures = if outcome.is_ok() { 0 } else { self.consecutive_failures + 1 };
        self.has_given_up |= self.consecutive_failures >= CONSECUTIVE_FAILURES_MAX;
        match outcome {
            Ok(Some(receipt)) if !is_json && (self.options.verbose || receipt.trace.is_some()) => {
                self.receipts.push((key.clone(), receipt.clone()));
            }
            Ok(_) => {}
            Err(error) => {
                self.failed += 1;
                self.exit.get_or_insert_with(|| receipt::failure(self.class, error).exit);
            }
        }
    }

    /// Prints the outcomes added so far, unless they are table rows that can wait for more.
    pub fn flush(&mut self) {
        let bytes = || self.rows.iter().flatten().map(String::len).sum::<usize>();
        let is_table = self.options.format == OutputFormat::Table;
        if !is_table || self.rows.len() >= ALIGNED_ROWS || bytes() >= ALIGNED_BYTES {
            self.print();
        }
    }

    /// Prints the rest. Fails with the exit code of the first key that failed.
    pub fn finish(&mut self) -> CliResult {
        if self.options.format == OutputFormat::Json && self.keys > 0 {
            self.json.push_str("\n  ]\n}\n");
        }
        self.print();
        let Some(exit) = self.exit else {
            return if self.downgraded == 0 {
                Ok(())
            } else {
                Err(CliError::silent(Exit::Downgraded))
            };
        };
        let mut message =
            format!("{} of {} keys failed; see the errors above", self.failed, self.keys);
        if self.has_given_up {
            message += &format!(
                "\n  stopped after {CONSECUTIVE_FAILURES_MAX} consecutive failures; nothing after \
                 line {} was sent",
                self.keys
            );
        }
        let hint = match exit {
            Exit::Refused => "correct the failed keys, and retry them",
            _ => "retry the failed keys",
        };
        Err(CliError::new(exit, message).hint(hint))
    }

    fn print(&mut self) {
        let format = self.options.format;
        let sort = self.has_sort_keys.then_some("SORT");
        let headings = [&["KEY"], sort.as_slice(), &[self.heading]].concat();
        let json = take(&mut self.json);
        let rows = take(&mut self.rows);
        if !rows.is_empty() {
            output::more_rows(format, &headings, &rows, !self.has_printed);
        }
        self.has_printed = true;
        print!("{json}");
        for (key, receipt) in take(&mut self.receipts) {
            eprintln!("\x1b[2m{key}:\x1b[0m");
            let notes = receipt::notes(self.class, &receipt, &self.options);
            notes.iter().for_each(|line| eprintln!("{line}"));
        }
    }
}
