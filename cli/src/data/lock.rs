//! `atoll lock`: runs a command under a distributed lock.

use std::{ffi::OsString, sync::Arc, time::Duration};

use atoll_client::{Client, LockError, LockHolder, LockRequest, LockStatus, Options};
use clap::{Args, Subcommand};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::{
    CliError, CliResult, Context, Exit, Report,
    data::supervisor::{JobDeadline, JobEvent, SupervisedJob, Supervisor},
    name::ByteName,
    object,
    terminal::{
        output,
        receipt::{self, RequestClass},
        shell,
    },
};

/// Run a command while holding a distributed lock.
///
/// A lock is a lease stored in a key of a strong bucket. It is renewed until every process in the
/// command's process group has exited, and then released. Signals are forwarded to that group. If
/// the holder crashes, the lock expires after its TTL. Waiting clients are served in order.
///
/// A holder whose machine is paused may continue to act after its lease has expired. To guard
/// against this, pass ATOLL_LOCK_TOKEN, a fencing token that increases with each holder, to the
/// protected resource, and have it reject older tokens (see --fencing-token).
#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "\
Examples:
  atoll lock nightly --bucket locks -- ./backup.sh           fail at once if the lock is held
  atoll lock nightly --bucket locks --wait -- ./backup.sh    wait for the lock
  atoll lock nightly --bucket locks --wait 5m --ttl 30s -- ./backup.sh
  atoll lock show nightly --bucket locks                     show the holder and the waiters
  atoll lock break nightly --bucket locks                    force the release of the lock

Exits with the exit code of the command, with 128 + N after signal N, with 126 if the command cannot
be executed and with 127 if it is not found. Exits with 8 if another client holds the lock or is
ahead in the queue, and with 14 if the lock was lost and the command was terminated.")]
pub struct LockArgs {
    #[command(subcommand)]
    command: Option<LockCommand>,

    /// Lock name
    #[arg(required = true)]
    key: Option<ByteName>,

    /// Strong bucket that stores the lock
    #[arg(long, value_name = "NAME", required = true)]
    bucket: Option<String>,

    /// Lease duration: the lock expires if it is not renewed within this time; from 1s to 1 day
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = humantime::parse_duration)]
    ttl: Duration,

    /// Wait for the lock for up to TIME, or indefinitely if TIME is omitted [default: do not wait]
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, num_args = 0..=1)]
    wait: Option<Option<Duration>>,

    /// Command to run, after `--`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    run: Vec<OsString>,
}

#[derive(Subcommand)]
enum LockCommand {
    /// Show the holder and the waiters of a lock; exit with 3 if it is free
    Show(LockSelector),
    /// Force the release of a lock
    Break(LockSelector),
}

/// The arguments that identify a lock.
#[derive(Args)]
struct LockSelector {
    /// Lock name
    key: ByteName,

    /// Strong bucket that stores the lock
    #[arg(long, value_name = "NAME")]
    bucket: String,
}

/// Runs the command.
pub async fn run(args: LockArgs, cx: &Context) -> CliResult<Report> {
    match args.command {
        Some(LockCommand::Show(selector)) => show(selector, cx).await,
        Some(LockCommand::Break(selector)) => break_lock(selector, cx).await,
        None => hold(args, cx).await,
    }
}

async fn hold(args: LockArgs, cx: &Context) -> CliResult<Report> {
    if !LockRequest::TTL_RANGE.contains(&args.ttl) {
        return Err(CliError::refused("--ttl must be between 1 second and 1 day")
            .hint("the default is --ttl 15s"));
    }
    let (Some(key), Some(bucket)) = (args.key, args.bucket) else {
        unreachable!("clap requires the key and the bucket")
    };
    let wait = args.wait.map_or(Duration::ZERO, |time| time.unwrap_or(WAIT_MAX).min(WAIT_MAX));
    let name = format!("{} (process {})", hostname(), std::process::id());
    let request = LockRequest::new(name, args.ttl, Instant::now() + wait);
    let give_up_at = Instant::now() + (wait + WAIT_OVERRUN).max(WAIT_MIN);
    let mut supervisor = Supervisor::install()?;
    let cancelled = async |supervisor: &mut Supervisor| {
        tokio::select! {
            () = supervisor.interrupted() => {}
            () = sleep_until(give_up_at), if !wait.is_zero() => {}
        }
    };
    let not_acquired = |supervisor: &Supervisor, error| {
        supervisor.exit_if_interrupted();
        lock_error(&key, error)
    };
    let (client, options) = tokio::select! {
        connected = connect(&bucket, cx) => connected?,
        () = cancelled(&mut supervisor) => {
            return Err(not_acquired(&supervisor, LockError::Cancelled));
        }
    };
    let cancel = cancelled(&mut supervisor);
    let result = match client.acquire_lock(key.as_bytes(), &request, &options, cancel).await {
        Ok(lock) => {
            let job = supervisor.start(&args.run, |command| {
                command.env("ATOLL_LOCK_TOKEN", lock.token().to_string());
                command.env("ATOLL_LOCK_KEY", key.to_string()).envs(shell::child_env(cx.cluster()))
            });
            let ttl = lock.holder().ttl;
            let lease = HeldLease {
                client: &client,
                key: &key,
                options: &options,
                token: lock.token(),
                ttl,
                start: lock.holds_until() - ttl,
            };
            match job {
                Ok(job) => lease.run(job).await,
                Err(error) => {
                    lease.release().await;
                    Err(error)
                }
            }
        }
        Err(error) => Err(not_acquired(&supervisor, error)),
    };
    let _ = timeout(CLOSE_TIMEOUT, cx.close()).await;
    supervisor.exit(result?)
}

/// The lease of a lock that this process holds. In fractions of the TTL from its start:
///
/// ```text
///   1/3   renew, with another concurrent attempt every 1/9 in case a node does not respond
///   2/3   send SIGTERM to the job
///   3/4   the watchdog sends SIGTERM, if this process has been stopped
///   9/10  send SIGKILL at the latest
///   1     another client may acquire the lock
/// ```
struct HeldLease<'a> {
    client: &'a Client,
    key: &'a ByteName,
    options: &'a Options,
    token: u64,
    ttl: Duration,
    /// The time at which the last successful renewal was started.
    start: Instant,
}

impl HeldLease<'_> {
    fn at(&self, numerator: u32, denominator: u32) -> Instant {
        self.start + self.ttl * numerator / denominator
    }

    /// Renews the lease until the job has ended, releases the lock and returns the job's exit code.
    async fn run(mut self, mut job: SupervisedJob<'_>) -> CliResult<i32> {
        let HeldLease { client, key, options, token, ttl, .. } = self;
        let renew = |started_at: Instant| async move {
            (started_at, client.renew_lock(key.as_bytes(), token, options).await)
        };
        let mut renewals = FuturesUnordered::new();
        let mut renew_at = self.at(1, 3);
        // A paused job does no harm, so it may wait for a renewal even if the lease has expired.
        let mut give_up_at = Instant::now() + ttl;
        let (reason, hint) = loop {
            if Instant::now() < self.at(1, 2) || give_up_at <= self.at(2, 3) {
                give_up_at = self.at(2, 3);
                let terminate_at = self.at(3, 4);
                let kill_at = self.at(9, 10);
                job.run_until(Some(JobDeadline { terminate_at, kill_at }));
            }
            let event = tokio::select! { biased;
                () = sleep_until(give_up_at) => None,
                event = job.next() => Some(event),
                Some((started_at, renewed)) = renewals.next() => {
                    match renewed {
                        Ok(Some(_)) => {
                            self.start = started_at;
                            renew_at = self.at(1, 3);
                            renewals.clear();
                        }
                        Ok(None) => break ("was lost", "it was released with `atoll lock break`, \
                            or it expired while this process was suspended"),
                        Err(_) => renew_at = renew_at.min(Instant::now() + RETRY_DELAY),
                    }
                    continue;
                }
                () = sleep_until(renew_at) => {
                    renewals.push(renew(Instant::now()));
                    renew_at = Instant::now() + ttl / 9;
                    continue;
                }
            };
            match event {
                Some(JobEvent::Paused) => give_up_at = Instant::now() + ttl,
                // After the deadline, it may be the watchdog that ended the job.
                Some(JobEvent::Ended(code)) if Instant::now() < give_up_at => {
                    drop((job, renewals));
                    if !self.release().await {
                        output::warn(
                            "the lock was no longer held, or could not be released and will \
                             expire after its TTL",
                        );
                    }
                    return Ok(code);
                }
                _ => {
                    break (
                        "could not be renewed",
                        "use a longer --ttl to tolerate longer outages",
                    );
                }
            }
        };
        drop(renewals);
        if job.terminate(self.at(9, 10)).await {
            let _ = timeout(CLOSE_TIMEOUT, self.release()).await;
        }
        let message = format!("the lock {reason}, so the command was terminated");
        Err(CliError::new(Exit::LockLost, message).hint(hint))
    }

    /// Releases the lock, retrying for a limited time. Returns false if that failed or the lock had
    /// been lost.
    async fn release(&self) -> bool {
        let attempts = async {
            let mut is_retry = false;
            loop {
                match self.client.release_lock(self.key.as_bytes(), self.token, self.options).await
                {
                    Ok(was_held) => return was_held || is_retry,
                    Err(_) => is_retry = true,
                }
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(RELEASE_TIMEOUT.min(self.ttl), attempts).await.unwrap_or(false)
    }
}

async fn show(LockSelector { key, bucket }: LockSelector, cx: &Context) -> CliResult<Report> {
    let (client, options) = connect(&bucket, cx).await?;
    let status = client.lock_status(key.as_bytes(), &options).await;
    let LockStatus { holder: Some(holder), remaining, waiters } =
        status.map_err(|error| lock_error(&key, error))?
    else {
        return Err(CliError::new(Exit::NotFound, format!("lock `{key}` is not held")));
    };
    let document = atoll_output::lock::state(&key, Some(&holder), remaining, Some(&waiters));
    let LockHolder { name, token, ttl, .. } = &holder;
    let mut summary = format!(
        "`{key}` is held by {name} with fencing token {token}; it expires in {} unless renewed",
        humantime::format_duration(remaining)
    );
    if !waiters.is_empty() {
        summary += &format!("; waiting: {}", waiters.join(", "));
    }
    let plain = format!("{name}\t{token}\t{}", ttl.as_millis());
    Ok(Report::new(&document, plain, summary))
}

async fn break_lock(LockSelector { key, bucket }: LockSelector, cx: &Context) -> CliResult<Report> {
    let (client, options) = connect(&bucket, cx).await?;
    let broken = client.break_lock(key.as_bytes(), &options).await;
    let Some(holder) = broken.map_err(|error| lock_error(&key, error))? else {
        return Err(CliError::new(Exit::NotFound, format!("lock `{key}` is not held")));
    };
    let document = object! {
        schema: "atoll.lock-break/v1",
        key: &key,
        holder: &holder.name,
        token: holder.token.to_string(),
    };
    let summary = format!(
        "released the lock held by {}, which will notice at its next renewal; until then it uses \
         fencing token {}",
        holder.name, holder.token
    );
    Ok(Report::new(&document, holder.token, summary))
}

/// Connects to the cluster and checks that the bucket is strong.
async fn connect(bucket: &str, cx: &Context) -> CliResult<(Arc<Client>, Options)> {
    let refusal = CliError::refused("locks require a strong bucket");
    cx.connect_strong(bucket, refusal.hint("atoll bucket create locks --kind strong")).await
}

fn lock_error(key: &ByteName, error: LockError) -> CliError {
    match error {
        LockError::Held(holder) => {
            let message =
                format!("`{key}` is held by {} with fencing token {}", holder.name, holder.token);
            CliError::new(Exit::Conflict, message).hint(WAIT_HINT)
        }
        LockError::Reserved(name) => {
            let message = format!("`{key}` is reserved for {name}, which started waiting earlier");
            CliError::new(Exit::Conflict, message).hint(WAIT_HINT)
        }
        LockError::Cancelled => {
            let message = format!("cannot lock `{key}`: the cluster did not respond within --wait");
            CliError::new(Exit::Timeout, message).hint("check the cluster with `atoll status`")
        }
        LockError::NotALock { revision } => {
            let message =
                format!("`{key}` contains a value that is not a lock (revision {revision})");
            CliError::new(Exit::Conflict, message)
                .hint("use another key, or a dedicated bucket for locks")
        }
        LockError::Request(error) => match receipt::failure(RequestClass::StrongWrite, &error) {
            // the usual hint names --timeout, which this command does not have
            failed if failed.exit == Exit::Timeout => failed
                .hint("check the cluster with `atoll status`; --wait retries during an outage"),
            failed => failed,
        },
    }
}

/// Returns the host name of this machine.
fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

const WAIT_HINT: &str = "use --wait, or a longer one; a crashed holder's lock expires by itself";

const WAIT_MAX: Duration = Duration::from_hours(100 * 365 * 24);

/// The time after the end of `--wait` at which an attempt in progress is cancelled.
const WAIT_OVERRUN: Duration = Duration::from_millis(500);

/// The time that connecting and the first attempt may take, however short `--wait` is.
const WAIT_MIN: Duration = Duration::from_secs(2);

/// The delay before a failed renewal or release is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time allowed for optional cleanup, which must not delay the exit during an outage.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);
