//! `atoll testnet check`: reads a recorded history, waits for the replicas to converge, collects
//! their final state and runs the `atoll-check` checker. [`verdict`] prints the result.
//! `testnet torture` uses both modules.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, BufWriter, ErrorKind, Write as _},
    path::{Path, PathBuf},
    time::Duration,
};

use atoll_check::{
    CheckResult, Checker, HistoryEvent, HistoryLineError, ViolationContext, read_history,
    write_event,
};
use atoll_cli::{
    Context, Report,
    exit::{CliError, CliResult, Exit},
};
use atoll_client::{Client, Profile};
use clap::Args;

use crate::convergence::{ConvergenceWaiter, FinalState};

pub mod verdict;

use verdict::CheckReport;

/// Arguments of `testnet check`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll bench run --for 60s --history run.jsonl    record a history; kill nodes during the run
  atoll testnet start n2                           all nodes must be up for the check
  atoll testnet check run.jsonl                    check the history against the cluster
  atoll testnet check run.jsonl --save full.jsonl  also save the final state of the replicas
  atoll testnet check full.jsonl                   repeat the check without a cluster
  atoll testnet check run.jsonl --cluster prod/users/operator/profile.toml

Checked properties: no acknowledged write is lost, no overwritten or deleted value reappears, reads
return only written values, every dot belongs to a known write and is unique, `not applied` errors
are accurate, overlapping quorums see each other's writes, receipts are accurate, and all owners
converge. On a violation, the operations around the first one are printed.

A history that includes the final state, such as one from `atoll testnet torture`, is checked
offline. Otherwise the command needs an operator certificate, which a testnet's profile includes.

Exit codes: 0 no violations, 2 invalid arguments or history, 4 cannot connect, 5 a node did not
respond, 11 a property was violated.")]
pub struct CheckArgs {
    /// A history file from `atoll bench run --history`
    file: PathBuf,

    /// Do not connect to a cluster; skips checks that need the final state if the history lacks it
    #[arg(long, conflicts_with_all = ["wait", "save"])]
    offline: bool,

    /// Maximum time to wait for the replicas to converge
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = humantime::parse_duration)]
    wait: Duration,

    /// Write the history and the final state to a new file
    #[arg(long, value_name = "OUT")]
    save: Option<PathBuf>,
}

/// Runs the command.
pub async fn run(args: CheckArgs, cx: &Context) -> CliResult<Report> {
    let mut checker = load_history(&args.file)?;
    let final_state = match (args.offline, checker.has_final_state()) {
        (false, true) if args.save.is_some() => {
            let message = format!("{} already includes the final state", args.file.display());
            return Err(CliError::refused(message).hint("run the command without --save"));
        }
        (true, _) | (_, true) => None,
        (false, false) => {
            // The final state is collected from all nodes, without the delay of a simulated WAN.
            let client = cx.connect_as(&Profile { simulated_wan: None, ..cx.profile()? }).await?;
            let final_state = collect_final_state(&mut checker, &client, args.wait).await?;
            cx.close().await;
            if let Some(out) = &args.save {
                save(&args.file, &final_state.events, out)?;
            }
            Some(final_state)
        }
    };
    let verdict = checker.verdict();
    let final_events = final_state.as_ref().map_or_default(|final_state| &final_state.events[..]);
    let violation_context = first_violation_context(&verdict, &args.file, final_events)?;
    CheckReport {
        history: &args.file,
        final_state: final_state.as_ref(),
        verdict: &verdict,
        window: violation_context.as_ref(),
    }
    .print(cx.format);
    Ok(Report::default().exit_unless(verdict.is_clean(), Exit::Violated))
}

/// Returns a checker that has processed the history in `file`.
pub fn load_history(file: &Path) -> CliResult<Checker> {
    let mut checker = Checker::new();
    let mut lines = BufReader::new(File::open(file).map_err(|error| read_error(file, &error))?);
    if lines.fill_buf().is_ok_and(<[u8]>::is_empty) {
        return Err(CliError::refused(format!("{} is empty", file.display())));
    }
    checker.observe_file(lines).map_err(|error| invalid_history_error(file, &error))?;
    Ok(checker)
}

/// Returns the operations around the first violation. `final_events` are events that are not in the
/// file.
pub fn first_violation_context(
    verdict: &CheckResult,
    file: &Path,
    final_events: &[HistoryEvent],
) -> CliResult<Option<ViolationContext>> {
    let Some(first) = verdict.first() else { return Ok(None) };
    let lines = File::open(file).map_err(|error| read_error(file, &error))?;
    // The file was parsed successfully before, so every line is valid.
    let events = read_history(BufReader::new(lines)).map_while(Result::ok);
    Ok(Some(ViolationContext::around(first, events.chain(final_events.iter().cloned()))))
}

/// Waits for the replicas to converge, then reads their final state.
/// Adds that state to `checker`, which must not have one yet.
pub async fn collect_final_state(
    checker: &mut Checker,
    client: &Client,
    limit: Duration,
) -> CliResult<FinalState> {
    let convergence = ConvergenceWaiter::new(client, checker).await.map_err(|error| {
        let message = format!("cannot look up the buckets of the history: {error}");
        CliError::new(Exit::Degraded, message).hint("atoll bucket list")
    })?;
    let mut last_reason = String::new();
    let report_waiting = |reason: &str| {
        if last_reason != reason {
            eprintln!("waiting: {reason}");
            reason.clone_into(&mut last_reason);
        }
    };
    let final_state = convergence.wait_for_final_state(limit, report_waiting).await?;
    for event in &final_state.events {
        checker.observe(event).expect("the history has no final state yet");
    }
    Ok(final_state)
}

/// Appends the final state to a history file.
pub fn append(history: &Path, final_events: &[HistoryEvent]) -> io::Result<()> {
    let mut file = BufWriter::new(File::options().append(true).open(history)?);
    final_events.iter().try_for_each(|event| write_event(&mut file, event))?;
    file.flush()
}

fn save(history: &Path, final_events: &[HistoryEvent], out: &Path) -> CliResult {
    let copy_and_append = || {
        io::copy(&mut File::open(history)?, &mut File::create_new(out)?)?;
        append(out, final_events)
    };
    copy_and_append().map_err(|error| {
        let message = format!("cannot write {}: {error}", out.display());
        let hint = "choose another file name; existing files are never overwritten";
        CliError::refused(message)
            .hint_if((error.kind() == ErrorKind::AlreadyExists).then_some(hint))
    })
}

fn read_error(file: &Path, error: &io::Error) -> CliError {
    let failed = CliError::refused(format!("cannot read {}: {error}", file.display()));
    match error.kind() {
        ErrorKind::NotFound => failed.hint("record one with `atoll bench run --history FILE`"),
        _ => failed,
    }
}

fn invalid_history_error(file: &Path, error: &HistoryLineError) -> CliError {
    let failed = CliError::refused(format!("{}: {error}", file.display()));
    match error {
        HistoryLineError::Malformed { .. } => failed.hint(
            "if this is the last line, the recording was interrupted; remove the line and retry",
        ),
        HistoryLineError::Invalid { .. } => {
            failed.hint("histories of different runs cannot be concatenated")
        }
        HistoryLineError::Unreadable { .. } => failed,
    }
}
