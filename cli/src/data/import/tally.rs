//! Counts the outcomes of an import, reports its problems, and saves its position.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use atoll_client::{BulkClient, public_kind};
use atoll_migrate::Outcome;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{ImportArgs, saved_position::PositionFile};
use crate::{
    CliError, CliResult, Context, Report,
    admin::pki::files,
    data::transfer::TransferProgress,
    name::RowName,
    object,
    terminal::output::{self, OutputFormat},
};

/// The number of problems that are shown if a file has all of them, and that a document lists.
const SHOWN_MAX: u64 = 10;
const LISTED_MAX: usize = 1000;

/// What a run does with a difference.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Mode {
    /// It writes the key.
    Import,
    /// It counts the key.
    DryRun,
    /// It reports the key as a problem.
    Verify,
}

/// The place of a record in its source.
#[derive(Default, Serialize)]
pub struct Origin {
    /// The file, if there are several.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<u64>,
    #[serde(flatten)]
    pub key: Option<RowName>,
    /// The text of the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub record: Option<String>,
}

#[derive(Serialize)]
struct Problem {
    reason: String,
    #[serde(flatten)]
    origin: Origin,
}

/// The numbers of keys by [`Outcome`], in this run.
#[derive(Clone, Copy, Default)]
pub struct Counts {
    equal: u64,
    missing: u64,
    different: u64,
    extra: u64,
    expired: u64,
    rejected: u64,
    /// The keys whose requests have failed, which ends the run.
    pub failed: u64,
}

/// The state from which a run can continue.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct Checkpoint<P> {
    position: P,
    problems: u64,
    /// The length of the file of rejects.
    rejects_bytes: u64,
}

/// The state of a run whose source has positions of the type `P`.
pub struct Tally<P> {
    pub mode: Mode,
    pub counts: Counts,
    /// The position at which this run began.
    pub start: P,
    format: OutputFormat,
    /// The state after the last record before which all are done.
    done: Checkpoint<P>,
    problems: u64,
    listed: Vec<Problem>,
    rejects: Option<RejectsFile>,
    position_file: PositionFile,
    progress: TransferProgress,
}

/// A file that is created for its first line.
struct RejectsFile {
    path: PathBuf,
    file: Option<File>,
    bytes: u64,
}

impl<P: Copy + Default + PartialEq + Serialize + DeserializeOwned> Tally<P> {
    /// Begins or resumes a run. `source` distinguishes it from other runs on this bucket, and
    /// `name` begins the default name of its file of rejects.
    pub fn start(
        args: &ImportArgs,
        source: &str,
        name: &Path,
        bulk: &BulkClient,
        cx: &Context,
    ) -> CliResult<Tally<P>> {
        let mode = args.mode();
        let cluster = bulk.client().view().cluster();
        let position_file =
            PositionFile::new(&format!("{mode:?} {source} {cluster} {}", bulk.bucket().0));
        let done: Checkpoint<P> = position_file.load().filter(|_| args.resume).unwrap_or_default();
        if done.position == P::default() {
            position_file.remove(); // it belongs to an earlier attempt
        }
        let name = name.file_name().filter(|name| *name != "-").unwrap_or("import".as_ref());
        let default =
            (mode == Mode::Import).then(|| Path::new(name).with_added_extension("rejects.jsonl"));
        let rejects = args.rejects.clone().or(default);
        let real = |path: &Path| path.canonicalize().ok();
        if let Some(rejects) = rejects.as_deref().and_then(real)
            && args.sources.iter().any(|source| real(source).as_ref() == Some(&rejects))
        {
            return Err(CliError::unchanged("the file of rejects would overwrite the input"));
        }
        let verb = if mode == Mode::Import { "imported" } else { "compared" };
        Ok(Tally {
            mode,
            counts: Counts::default(),
            start: done.position,
            format: cx.format,
            done,
            problems: done.problems,
            listed: Vec::new(),
            rejects: rejects.map(|path| RejectsFile {
                path,
                file: None,
                bytes: done.rejects_bytes,
            }),
            position_file,
            progress: TransferProgress::start(verb),
        })
    }

    /// Counts a key.
    ///
    /// # Errors
    /// It is a problem, and the file of rejects cannot be written.
    pub fn record(&mut self, outcome: Outcome, origin: impl FnOnce() -> Origin) -> CliResult {
        let Counts { equal, missing, different, extra, expired, rejected, .. } = &mut self.counts;
        let differs = |reason: &str| (self.mode == Mode::Verify).then(|| reason.to_owned());
        let (count, reason) = match outcome {
            Outcome::Equal => (equal, None),
            Outcome::Expired => (expired, None),
            Outcome::Missing => (missing, differs("the bucket lacks the key")),
            Outcome::Different => {
                (different, differs("the bucket has another value or expiry time"))
            }
            Outcome::Extra => (extra, differs("the source lacks the key")),
            Outcome::Rejected(reason) => (rejected, Some(reason)),
        };
        *count += 1;
        reason.map_or(Ok(()), |reason| self.report(Problem { reason, origin: origin() }))
    }

    fn report(&mut self, mut problem: Problem) -> CliResult {
        self.problems += 1;
        if let Some(rejects) = &mut self.rejects {
            rejects.append(&problem).map_err(|error| {
                let message = format!("cannot write to {}: {error}", rejects.path.display());
                CliError::other(message).hint("name another file with --rejects")
            })?;
        }
        let Origin { file, line, key, .. } = &problem.origin;
        let line = line.map(|it| format!("line {it}"));
        let key = key.as_ref().map(|it| format!("`{it}`"));
        let place = output::list([file.clone(), line, key].into_iter().flatten());
        match (self.format, &self.rejects) {
            (OutputFormat::Json, _) => {}
            (_, None) => println!("{place}: {}", problem.reason),
            _ if self.problems <= SHOWN_MAX => output::warn(format!("{place}: {}", problem.reason)),
            _ => {}
        }
        if self.listed.len() < LISTED_MAX {
            problem.origin.record = None;
            self.listed.push(problem);
        }
        Ok(())
    }

    /// Records that all keys up to a position are done.
    pub fn advance(&mut self, position: P) {
        let rejects_bytes = self.rejects.as_ref().map_or(0, |rejects| rejects.bytes);
        self.done = Checkpoint { position, problems: self.problems, rejects_bytes };
    }

    /// Returns the position up to which all keys are done.
    pub fn position(&self) -> P {
        self.done.position
    }

    /// Shows the progress, and saves the position from time to time.
    pub async fn show_progress(&mut self, share: Option<f64>) {
        self.progress.update(self.counts.keys(), share);
        self.position_file.save_periodically(&self.done).await;
    }

    /// Ends the run. `details` are further fields of the document.
    pub async fn finish(
        mut self,
        bulk: &BulkClient,
        details: impl Serialize,
        error: Option<CliError>,
    ) -> Report {
        let seconds = self.progress.finish();
        match error {
            Some(_) if self.done.position == P::default() => {}
            Some(_) => self.position_file.save(&self.done).await,
            None => self.position_file.remove(),
        }
        let Tally { mode, counts, problems, .. } = self;
        let definition = bulk.bucket().1;
        let bucket = &definition.name;
        let writes = mode == Mode::Import;
        let rejects = self.rejects.filter(|_| problems > 0).map(|it| it.path.display().to_string());
        let document = object! {
            schema: "atoll.import/v1",
            bucket,
            kind: public_kind(definition),
            mode,
            complete: error.is_none() && problems == 0,
            keys: counts.keys(),
            written: if writes { counts.missing + counts.different } else { 0 },
            deleted: if writes { counts.extra } else { 0 },
            unchanged: counts.equal,
            expired: counts.expired,
            rejected: counts.rejected,
            failed: counts.failed,
            ?missing: (!writes).then_some(counts.missing),
            ?different: (!writes).then_some(counts.different),
            ?extra: (!writes).then_some(counts.extra),
            ?rejects_file: rejects.as_ref(),
            // the first 1,000 of this run
            problems: &self.listed,
            ..details,
            seconds,
        };
        if error.is_some() {
            return Report::default().with_document(&document).failing(error);
        }
        let (verb, preposition) = if writes { ("imported", "into") } else { ("compared", "with") };
        let mut summary = format!(
            "{verb} {} keys {preposition} `{bucket}`: {}",
            counts.keys(),
            counts.describe(mode)
        );
        if self.start != P::default() {
            summary += "; resumed an interrupted run";
        }
        let verdict = match mode {
            Mode::Import => "were rejected",
            Mode::DryRun => "would be rejected",
            Mode::Verify => "differ between the source and the bucket",
        };
        let failure = CliError::other(format!("{problems} records {verdict}"))
            .hint_if(rejects.as_ref().map(|path| format!("{path} lists them with their reasons")));
        let report = Report::new(&document, counts.keys(), summary);
        let report = if writes { report.changed("the import has ended") } else { report };
        report.failing((problems > 0).then_some(failure))
    }
}

impl Counts {
    /// Returns the number of the source's keys that fit and have not expired.
    pub fn keys(&self) -> u64 {
        self.equal + self.missing + self.different
    }

    /// Returns the counts as a phrase.
    pub fn describe(&self, mode: Mode) -> String {
        let Counts { equal, missing, different, extra, expired, rejected, .. } = self;
        let (mut text, extra_name) = match mode {
            Mode::Import => {
                (format!("{} written, {equal} unchanged", missing + different), "deleted")
            }
            Mode::DryRun => (
                format!("{missing} to add, {different} to replace, {equal} unchanged"),
                "to delete",
            ),
            Mode::Verify => {
                (format!("{equal} equal, {missing} missing, {different} different"), "extra")
            }
        };
        text += &format!(", {expired} skipped as expired");
        for (count, name) in [(extra, extra_name), (rejected, "rejected")] {
            text.extend((*count > 0).then(|| format!(", {count} {name}")));
        }
        text
    }
}

impl RejectsFile {
    fn append(&mut self, problem: &Problem) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            None => {
                let mut options = OpenOptions::new();
                let file =
                    options.append(true).create(true).mode(files::SECRET).open(&self.path)?;
                if file.metadata()?.is_file() {
                    self.bytes = self.bytes.min(file.metadata()?.len());
                    file.set_len(self.bytes)?;
                }
                self.file.insert(file)
            }
        };
        let line = atoll_output::compact(problem) + "\n";
        self.bytes += line.len() as u64;
        file.write_all(line.as_bytes())
    }
}
