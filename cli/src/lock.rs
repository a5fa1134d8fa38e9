//! `atoll lock`: one at a time, whoever asks and wherever.

use std::{io::IsTerminal as _, process::ExitStatus, time::Duration};

use atoll_client::{Client, Holder, Lock, LockError, Options};
use clap::{Args as ClapArgs, Subcommand};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use tokio::{
    process::{Child, Command},
    signal::{self, unix::SignalKind},
    time::{Instant, sleep_until, timeout_at},
};

use crate::{
    exit::{Exit, Failed, Result},
    interrupt::Interrupt,
    name::Name,
    output::{self, Format, object},
    receipt::{self, Asked},
    request::connect,
    shell,
};

/// Run a command while nobody else holds a lock.
///
/// A lock is a key of a strong bucket. It is renewed while the command runs, and given back when that ends. If its holder dies it is free after
/// its time to live, and whoever asks waits for so long to find out. A holder that was only paused may believe longer than that, so let what it writes to compare ATOLL_LOCK_TOKEN, which rises
/// with each holder, and refuse a smaller one than it has seen.
#[derive(ClapArgs)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
#[command(after_help = "\
Examples:
  atoll lock nightly --bucket locks -- ./backup.sh           refused if somebody else has it, and lives
  atoll lock nightly --bucket locks --wait -- ./backup.sh    waits for its turn
  atoll lock nightly --bucket locks --wait 5m --ttl 30s -- ./backup.sh
  atoll lock show nightly --bucket locks                     who has it
  atoll lock break nightly --bucket locks                    takes it away from a holder that is gone for good

Exit codes: that of the command; 8 somebody else has the lock; 14 the lock was lost, or could not be renewed, and the
command was ended.")]
pub struct Args {
    #[command(subcommand)]
    command: Option<LockCommand>,

    /// The lock
    #[arg(required = true)]
    key: Option<Name>,

    /// The bucket, a strong one
    #[arg(long, value_name = "NAME", required = true)]
    bucket: Option<String>,

    /// How long the lock stays with a holder that gives no word of life
    #[arg(long, value_name = "TIME", default_value = "15s", value_parser = humantime::parse_duration)]
    ttl: Duration,

    /// Wait while somebody else has it; for ever, if no time is given
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration, num_args = 0..=1)]
    wait: Option<Option<Duration>>,

    /// What to run, behind `--`
    #[arg(last = true, required = true, value_name = "COMMAND")]
    run: Vec<String>,
}

#[derive(Subcommand)]
enum LockCommand {
    /// Who holds a lock; exits 3 if it is free
    Show(Which),
    /// Take a lock away from its holder, whoever that is
    Break(Which),
}

/// Which lock.
#[derive(ClapArgs)]
struct Which {
    /// The lock
    key: Name,

    /// The bucket, a strong one
    #[arg(long, value_name = "NAME")]
    bucket: String,
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    match args.command {
        Some(LockCommand::Show(which)) => show(which, cluster, format).await,
        Some(LockCommand::Break(which)) => take_away(which, cluster, format).await,
        None => hold(args, cluster).await,
    }
}

async fn hold(args: Args, cluster: Option<&str>) -> Result<()> {
    if !(TTL_MIN..=TTL_MAX).contains(&args.ttl) {
        return Err(Failed::refused("a lock lives for a second at least, and for a day at most")
            .hint("--ttl 15s is what others take"));
    }
    let (Some(key), Some(bucket)) = (args.key, args.bucket) else {
        unreachable!("clap asks for them")
    };
    let mut interrupt = Interrupt::expect()?;
    let mut signals = Signals::expect()?;
    let client = connect(cluster).await?;
    let options = Options { bucket: Some(bucket), ..Options::default() };
    strong(&client, &options).await?;
    let deadline = Instant::now()
        + match args.wait {
            None => Duration::ZERO,
            Some(time) => time.unwrap_or(FOR_EVER).min(FOR_EVER),
        };
    let name = format!("{} (process {})", host(), std::process::id());
    let lock = client.lock(key.as_bytes(), &name, args.ttl, deadline, &options);
    let lock = tokio::select! {
        lock = lock => lock.map_err(|error| refused(&key, error))?,
        () = interrupt.next() => return Err(Failed::silent(Exit::Interrupted)),
    };
    // with a terminal it stays in the foreground, where it can read and hears Ctrl-C; else it and all that it starts can be ended together
    let is_group = !std::io::stdin().is_terminal();
    let mut command = Command::new(&args.run[0]);
    command
        .args(&args.run[1..])
        .env("ATOLL_LOCK_TOKEN", lock.token().to_string())
        .env("ATOLL_LOCK_KEY", key.to_string())
        .envs(shell::ours(cluster))
        .kill_on_drop(true);
    if is_group {
        command.process_group(0);
    }
    let ended = match command.spawn() {
        Ok(child) => while_held(lock, Running::new(child, is_group), args.ttl, &mut signals).await,
        Err(error) => {
            drop(lock.release().await);
            Err(Failed::refused(format!("`{}` cannot be run: {error}", args.run[0])))
        }
    };
    client.close().await;
    let status = ended?;
    match status.code() {
        Some(0) => Ok(()),
        code => std::process::exit(code.unwrap_or(Exit::Interrupted as i32)),
    }
}

/// Renews the lock until the command has ended. If it cannot be renewed for two thirds of its time to live, counted from when the last renewal
/// was sent, the command is ended while nobody else can have the lock yet.
async fn while_held(
    mut lock: Lock<'_>,
    mut running: Running,
    ttl: Duration,
    signals: &mut Signals,
) -> Result<ExitStatus> {
    let waits =
        |error| Failed::new(Exit::Other, format!("the command cannot be waited for: {error}"));
    let mut renew_at = lock.holds_until() - ttl / 3 * 2;
    let (why, hint) = loop {
        let give_up = lock.holds_until() - ttl / 3;
        tokio::select! { biased;
            status = running.child.wait() => {
                let status = status.map_err(waits)?;
                if !lock.release().await.unwrap_or(false) {
                    output::warn("the lock could not be given back, or was not ours any more; it runs out by itself");
                }
                return Ok(status);
            }
            () = sleep_until(give_up) => {
                break ("could not be renewed", "a longer --ttl bears longer failures");
            }
            // it may take its time, and has the lock until it ends
            signal = signals.next() => running.tell(signal),
            renewed = async {
                sleep_until(renew_at).await;
                lock.renew().await
            } => match renewed {
                Ok(true) => renew_at = lock.holds_until() - ttl / 3 * 2,
                Ok(false) => break ("was taken away", "somebody has said `atoll lock break`, or this holder was silent for too long"),
                Err(_) => renew_at = Instant::now() + RENEW_AGAIN,
            },
        }
    };
    running.end(lock.holds_until()).await.map_err(waits)?;
    let what = format!("the lock {why}, so the command was ended");
    Err(Failed::new(Exit::LockLost, what).hint(hint))
}

/// The command.
struct Running {
    child: Child,
    /// The process group that it leads, if it has one of its own. That may outlive it.
    group: Option<Pid>,
}

impl Running {
    fn new(child: Child, is_group: bool) -> Running {
        let group = pid(&child).filter(|_| is_group);
        Running { child, group }
    }

    /// Sends it a signal, and to all that it has started, if that is possible.
    fn tell(&self, signal: Signal) {
        let _it_has_ended = match (self.group, pid(&self.child)) {
            (Some(group), _) => kill_process_group(group, signal),
            (None, Some(child)) if signal != Signal::INT => kill_process(child, signal),
            (None, _) => Ok(()), // it hears Ctrl-C itself
        };
    }

    /// Ends it while nobody else can have the lock. It may tidy up, for a moment.
    async fn end(mut self, before: Instant) -> std::io::Result<()> {
        self.tell(Signal::TERM);
        let until = before.min(Instant::now() + TIDY_LIMIT);
        let ended = timeout_at(until, self.child.wait()).await;
        self.tell(Signal::KILL);
        match ended {
            Ok(ended) => ended.map(drop),
            Err(_) => self.child.wait().await.map(drop),
        }
    }
}

/// The number of a process that has not ended.
fn pid(child: &Child) -> Option<Pid> {
    child.id().and_then(|id| Pid::from_raw(id.cast_signed()))
}

/// What we are told to do, and hand on.
struct Signals([(Signal, signal::unix::Signal); 3]);

impl Signals {
    fn expect() -> Result<Signals> {
        let failed =
            |error| Failed::new(Exit::Other, format!("cannot listen for signals: {error}"));
        let listen = |ours, kind: SignalKind| -> Result<_> {
            Ok((ours, signal::unix::signal(kind).map_err(failed)?))
        };
        Ok(Signals([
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

async fn show(which: Which, cluster: Option<&str>, format: Format) -> Result<()> {
    let client = connect(cluster).await?;
    let options = Options { bucket: Some(which.bucket), ..Options::default() };
    strong(&client, &options).await?;
    let holder = client.lock_holder(which.key.as_bytes(), &options).await;
    client.close().await;
    let key = which.key;
    let Some(Holder { name, token, ttl, .. }) = holder.map_err(|error| refused(&key, error))?
    else {
        return Err(Failed::new(Exit::NotFound, format!("the lock `{key}` is free")));
    };
    let document = object! {
        schema: "atoll.lock/v1",
        key: &key,
        holder: &name,
        token: token.to_string(), // many readers of JSON would round the number
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
    };
    let said = format!(
        "`{key}` is held by {name}, with token {token}; whoever waits gets it when the holder has been silent for {}",
        humantime::format_duration(ttl)
    );
    output::answer(format, &document, format_args!("{name}\t{token}\t{}", ttl.as_millis()), said);
    Ok(())
}

async fn take_away(which: Which, cluster: Option<&str>, format: Format) -> Result<()> {
    let client = connect(cluster).await?;
    let options = Options { bucket: Some(which.bucket), ..Options::default() };
    strong(&client, &options).await?;
    let key = which.key;
    let broken = client.break_lock(key.as_bytes(), &options).await;
    client.close().await;
    let Some(holder) = broken.map_err(|error| refused(&key, error))? else {
        return Err(Failed::new(Exit::NotFound, format!("the lock `{key}` is free")));
    };
    let document = object! { schema: "atoll.lock-break/v1", key: &key, holder: &holder.name, token: holder.token.to_string() };
    let said = format!(
        "taken away from {}, which hears of it with its next word of life; what it does until then has token {}",
        holder.name, holder.token
    );
    output::answer(format, &document, holder.token, said);
    Ok(())
}

async fn strong(client: &Client, options: &Options) -> Result<()> {
    let is_strong = client.is_strong(options).await;
    match is_strong.map_err(|error| receipt::failure(Asked::ReadAgreed, &error))? {
        true => Ok(()),
        false => {
            Err(Failed::refused("a lock needs a strong bucket: elsewhere two may both have it")
                .hint("atoll bucket create locks --kind strong"))
        }
    }
}

fn refused(key: &Name, error: LockError) -> Failed {
    match error {
        LockError::Held(holder) => {
            let what = format!("`{key}` is held by {}, with token {}", holder.name, holder.token);
            Failed::new(Exit::Conflict, what)
                .hint(format!("a longer --wait; `atoll lock break {key} --bucket NAME`, if its holder is gone for good"))
        }
        LockError::NoLock { revision } => {
            let what = format!("`{key}` holds something else than a lock, at revision {revision}");
            Failed::new(Exit::Conflict, what).hint("another key, or a bucket for locks alone")
        }
        LockError::Request(error) => receipt::failure(Asked::Agree, &error),
    }
}

/// What this machine calls itself.
fn host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Below that a slow disk would lose locks.
const TTL_MIN: Duration = Duration::from_secs(1);
const TTL_MAX: Duration = Duration::from_secs(24 * 60 * 60);

const FOR_EVER: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// After a renewal that failed.
const RENEW_AGAIN: Duration = Duration::from_millis(200);

/// For a command that is told to end.
const TIDY_LIMIT: Duration = Duration::from_secs(2);
