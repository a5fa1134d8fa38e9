//! `atoll lock`: runs a command under a distributed lock.

use std::{io::IsTerminal as _, process::ExitStatus, time::Duration};

use atoll_client::{Client, Lock, LockError, LockHolder, Options};
use clap::{Args as ClapArgs, Subcommand};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::{
    process::{Child, Command},
    signal::{self, unix::SignalKind},
    time::{Instant, sleep_until, timeout_at},
};

use crate::{
    exit::{CliError, CliResult, Exit},
    interrupt::Interrupt,
    name::ByteName,
    output::{self, OutputFormat, object},
    receipt::{self, RequestClass},
    request::connect,
    shell,
};

/// Run a command while holding a distributed lock.
///
/// A lock is a lease stored in a key of a strong bucket. It is renewed while the command runs and
/// released when the command exits. If the holder crashes, a waiting client acquires the lock after
/// observing it unchanged for one TTL.
///
/// A paused holder may continue to act after its lease has expired. To guard against this, pass
/// ATOLL_LOCK_TOKEN, a fencing token that increases with each holder, to the protected resource,
/// and have it reject older tokens (see --fencing-token).
#[derive(ClapArgs)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "\
Examples:
  atoll lock nightly --bucket locks -- ./backup.sh           fail if a live client holds the lock
  atoll lock nightly --bucket locks --wait -- ./backup.sh    wait for the lock
  atoll lock nightly --bucket locks --wait 5m --ttl 30s -- ./backup.sh
  atoll lock show nightly --bucket locks                     show the holder
  atoll lock break nightly --bucket locks                    force the release of the lock

Exits with the exit code of the command, with 8 if another client holds the lock, or with 14 if the
lock was lost or could not be renewed and the command was terminated.")]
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

    /// Wait for the lock for up to TIME, or indefinitely if TIME is omitted
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, num_args = 0..=1)]
    wait: Option<Option<Duration>>,

    /// Command to run, after `--`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    run: Vec<String>,
}

#[derive(Subcommand)]
enum LockCommand {
    /// Show the holder of a lock; exit with 3 if it is free
    Show(LockSelector),
    /// Force the release of a lock
    Break(LockSelector),
}

/// The arguments that identify a lock.
#[derive(ClapArgs)]
struct LockSelector {
    /// Lock name
    key: ByteName,

    /// Strong bucket that stores the lock
    #[arg(long, value_name = "NAME")]
    bucket: String,
}

/// Runs the command.
pub async fn run(args: LockArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    match args.command {
        Some(LockCommand::Show(selector)) => show(selector, cluster, format).await,
        Some(LockCommand::Break(selector)) => break_lock(selector, cluster, format).await,
        None => hold(args, cluster).await,
    }
}

async fn hold(args: LockArgs, cluster: Option<&str>) -> CliResult<()> {
    if !(TTL_MIN..=TTL_MAX).contains(&args.ttl) {
        return Err(CliError::refused("--ttl must be between 1 second and 1 day")
            .hint("the default is --ttl 15s"));
    }
    let (Some(key), Some(bucket)) = (args.key, args.bucket) else {
        unreachable!("clap requires the key and the bucket")
    };
    let mut interrupt = Interrupt::install()?;
    let mut signals = ForwardedSignals::install()?;
    let client = connect(cluster).await?;
    let options = Options { bucket: Some(bucket), ..Options::default() };
    require_strong_bucket(&client, &options).await?;
    let deadline = Instant::now()
        + match args.wait {
            None => Duration::ZERO,
            Some(time) => time.unwrap_or(WAIT_MAX).min(WAIT_MAX),
        };
    let name = format!("{} (process {})", hostname(), std::process::id());
    let lock = client.lock(key.as_bytes(), &name, args.ttl, deadline, &options);
    let lock = tokio::select! {
        lock = lock => lock.map_err(|error| lock_error(&key, error))?,
        () = interrupt.next() => return Err(CliError::silent(Exit::Interrupted)),
    };
    // On a terminal the child stays in the foreground process group, so that it can read input and
    // receive Ctrl-C. Otherwise it gets its own group, so that it can be terminated together with
    // its descendants.
    let has_own_group = !std::io::stdin().is_terminal();
    let mut command = Command::new(&args.run[0]);
    command
        .args(&args.run[1..])
        .env("ATOLL_LOCK_TOKEN", lock.token().to_string())
        .env("ATOLL_LOCK_KEY", key.to_string())
        .envs(shell::child_env(cluster))
        .kill_on_drop(true);
    if has_own_group {
        command.process_group(0);
    }
    let exit_result = match command.spawn() {
        Ok(child) => {
            while_held(lock, ChildProcess::new(child, has_own_group), args.ttl, &mut signals).await
        }
        Err(error) => {
            drop(lock.release().await);
            Err(CliError::refused(format!("cannot run `{}`: {error}", args.run[0])))
        }
    };
    client.close().await;
    let status = exit_result?;
    match status.code() {
        Some(0) => Ok(()),
        code => std::process::exit(code.unwrap_or(Exit::Interrupted as i32)),
    }
}

/// Renews the lock until the command exits. If no renewal succeeds within two thirds of the TTL,
/// measured from when the last successful one was sent, the command is terminated before another
/// client can acquire the lock.
async fn while_held(
    mut lock: Lock<'_>,
    mut process: ChildProcess,
    ttl: Duration,
    signals: &mut ForwardedSignals,
) -> CliResult<ExitStatus> {
    let wait_error =
        |error| CliError::new(Exit::Other, format!("cannot wait for the command: {error}"));
    let mut renew_at = lock.holds_until() - ttl / 3 * 2;
    let (reason, hint) = loop {
        let renewal_deadline = lock.holds_until() - ttl / 3;
        tokio::select! { biased;
            status = process.child.wait() => {
                let status = status.map_err(wait_error)?;
                if !lock.release().await.unwrap_or(false) {
                    output::warn("the lock could not be released or was no longer held; it will \
                                  expire after its TTL");
                }
                return Ok(status);
            }
            () = sleep_until(renewal_deadline) => {
                break ("could not be renewed", "use a longer --ttl to tolerate longer outages");
            }
            // keep the lock until the command exits, however long that takes
            signal = signals.next() => process.send_signal(signal),
            renewed = async {
                sleep_until(renew_at).await;
                lock.renew().await
            } => match renewed {
                Ok(true) => renew_at = lock.holds_until() - ttl / 3 * 2,
                Ok(false) => break ("was lost", "it was released with `atoll lock break`, or this \
                     process did not renew it in time"),
                Err(_) => renew_at = Instant::now() + RENEW_RETRY_DELAY,
            },
        }
    };
    process.terminate(lock.holds_until()).await.map_err(wait_error)?;
    let message = format!("the lock {reason}, so the command was terminated");
    Err(CliError::new(Exit::LockLost, message).hint(hint))
}

/// The command that runs under the lock.
struct ChildProcess {
    child: Child,
    /// The child's own process group, if it has one. The group may outlive the child.
    group: Option<Pid>,
}

impl ChildProcess {
    fn new(child: Child, has_own_group: bool) -> ChildProcess {
        let group = pid(&child).filter(|_| has_own_group);
        ChildProcess { child, group }
    }

    /// Sends a signal to the child and, if possible, to its descendants.
    fn send_signal(&self, signal: Signal) {
        let _ignored = match (self.group, pid(&self.child)) {
            (Some(group), _) => kill_process_group(group, signal),
            (None, Some(child)) if signal != Signal::INT => kill_process(child, signal),
            (None, _) => Ok(()), // the terminal delivers Ctrl-C to the child directly
        };
    }

    /// Terminates the child before the lease expires: SIGTERM, a short grace period, then SIGKILL.
    async fn terminate(mut self, before: Instant) -> std::io::Result<()> {
        self.send_signal(Signal::TERM);
        let until = before.min(Instant::now() + GRACE_PERIOD);
        let exit_result = timeout_at(until, self.child.wait()).await;
        self.send_signal(Signal::KILL);
        match exit_result {
            Ok(exit_result) => exit_result.map(drop),
            Err(_) => self.child.wait().await.map(drop),
        }
    }
}

/// Returns the process ID, or `None` if the child has exited.
fn pid(child: &Child) -> Option<Pid> {
    child.id().and_then(|id| Pid::from_raw(id.cast_signed()))
}

/// The signals that are forwarded to the child.
struct ForwardedSignals([(Signal, signal::unix::Signal); 3]);

impl ForwardedSignals {
    fn install() -> CliResult<ForwardedSignals> {
        let failed =
            |error| CliError::new(Exit::Other, format!("cannot listen for signals: {error}"));
        let listen = |forwarded, kind: SignalKind| -> CliResult<_> {
            Ok((forwarded, signal::unix::signal(kind).map_err(failed)?))
        };
        Ok(ForwardedSignals([
            listen(Signal::INT, SignalKind::interrupt())?,
            listen(Signal::TERM, SignalKind::terminate())?,
            listen(Signal::HUP, SignalKind::hangup())?,
        ]))
    }

    async fn next(&mut self) -> Signal {
        let [interrupt, terminate, hangup] = &mut self.0;
        tokio::select! { biased;
            _ = interrupt.1.recv() => interrupt.0,
            _ = terminate.1.recv() => terminate.0,
            _ = hangup.1.recv() => hangup.0,
        }
    }
}

async fn show(
    selector: LockSelector,
    cluster: Option<&str>,
    format: OutputFormat,
) -> CliResult<()> {
    let client = connect(cluster).await?;
    let options = Options { bucket: Some(selector.bucket), ..Options::default() };
    require_strong_bucket(&client, &options).await?;
    let holder = client.lock_holder(selector.key.as_bytes(), &options).await;
    client.close().await;
    let key = selector.key;
    let Some(LockHolder { name, token, ttl, .. }) =
        holder.map_err(|error| lock_error(&key, error))?
    else {
        return Err(CliError::new(Exit::NotFound, format!("lock `{key}` is not held")));
    };
    let document = object! {
        schema: "atoll.lock/v1",
        key: &key,
        holder: &name,
        token: token.to_string(), // many JSON parsers would round the number
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
    };
    let summary = format!(
        "`{key}` is held by {name} with fencing token {token}; it expires if it is not renewed for \
         {}",
        humantime::format_duration(ttl)
    );
    output::print_result(
        format,
        &document,
        format_args!("{name}\t{token}\t{}", ttl.as_millis()),
        summary,
    );
    Ok(())
}

async fn break_lock(
    selector: LockSelector,
    cluster: Option<&str>,
    format: OutputFormat,
) -> CliResult<()> {
    let client = connect(cluster).await?;
    let options = Options { bucket: Some(selector.bucket), ..Options::default() };
    require_strong_bucket(&client, &options).await?;
    let key = selector.key;
    let broken = client.break_lock(key.as_bytes(), &options).await;
    client.close().await;
    let Some(holder) = broken.map_err(|error| lock_error(&key, error))? else {
        return Err(CliError::new(Exit::NotFound, format!("lock `{key}` is not held")));
    };
    let document = object! { schema: "atoll.lock-break/v1", key: &key, holder: &holder.name, token: holder.token.to_string() };
    let summary = format!(
        "released the lock held by {}, which will notice at its next renewal; until then it uses \
         fencing token {}",
        holder.name, holder.token
    );
    output::print_result(format, &document, holder.token, summary);
    Ok(())
}

async fn require_strong_bucket(client: &Client, options: &Options) -> CliResult<()> {
    let is_strong = client.is_strong(options).await;
    match is_strong.map_err(|error| receipt::failure(RequestClass::StrongRead, &error))? {
        true => Ok(()),
        false => Err(CliError::refused("locks require a strong bucket")
            .hint("atoll bucket create locks --kind strong")),
    }
}

fn lock_error(key: &ByteName, error: LockError) -> CliError {
    match error {
        LockError::Held(holder) => {
            let message =
                format!("`{key}` is held by {} with fencing token {}", holder.name, holder.token);
            CliError::new(Exit::Conflict, message).hint(format!(
                "use a longer --wait; if the holder has crashed, run `atoll lock break {key} \
                 --bucket NAME`"
            ))
        }
        LockError::NotALock { revision } => {
            let message =
                format!("`{key}` contains a value that is not a lock (revision {revision})");
            CliError::new(Exit::Conflict, message)
                .hint("use another key, or a dedicated bucket for locks")
        }
        LockError::Request(error) => receipt::failure(RequestClass::StrongWrite, &error),
    }
}

/// Returns the host name of this machine.
fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// With a shorter TTL, a slow disk could cause locks to be lost.
const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

const WAIT_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// The delay before a failed renewal is retried.
const RENEW_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The time between SIGTERM and SIGKILL.
const GRACE_PERIOD: Duration = Duration::from_secs(2);
