//! The helper processes of the supervisor. Each is this executable with a reserved first argument.
//!
//! | Argument | Purpose |
//! |---|---|
//! | `__launch` | Stops itself until the job is guarded, then executes the command |
//! | `__watchdog` | Terminates the job at its deadline, or when the supervisor's pipe closes |
//! | `__foreground` | Returns the terminal to the supervisor, with SIGTTOU ignored |

use std::{
    env,
    ffi::OsString,
    fs, io,
    io::Write as _,
    os::unix::process::{CommandExt as _, parent_id},
    path::{Path, PathBuf},
    process,
    process::{Child, Command, ExitCode, Stdio},
    sync::{Arc, mpsc},
    thread,
    time::Duration,
};

use itertools::Itertools;
use rustix::{
    process::{Pid, Signal, getpid, kill_process, kill_process_group},
    time::{ClockId, clock_gettime},
};
use tokio::time::Instant;

use super::{
    GRACE_PERIOD, JobDeadline, POLL_INTERVAL, group_exists, own_group, parse_pid,
    signals::{TERMINATING, unnamed_terminating},
    terminal::ControllingTerminal,
};
use crate::CliError;

const LAUNCH: &str = "__launch";
const WATCHDOG: &str = "__watchdog";
const FOREGROUND: &str = "__foreground";

/// A time that is never reached, in milliseconds.
const NEVER: u64 = u64::MAX;

/// Runs this process as a helper, or returns `None` if its arguments do not select one.
pub fn run_helper() -> Option<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    let helper = arguments.next()?;
    let id = arguments.next()?;
    let id = parse_pid(id.to_str()?);
    match helper.to_str()? {
        LAUNCH => return Some(launch(id, arguments.next()?, arguments)),
        WATCHDOG => guard_job(id),
        FOREGROUND => drop(ControllingTerminal::open(id?)?.set_foreground(id?)),
        _ => return None,
    }
    Some(ExitCode::SUCCESS)
}

/// Returns a path to this executable. On Linux it stays valid after an upgrade replaces the file.
fn executable() -> io::Result<PathBuf> {
    match fs::read_link("/proc/self") {
        Ok(pid) => Ok(Path::new("/proc").join(pid).join("exe")),
        Err(_) => env::current_exe(),
    }
}

fn helper(name: &str, id: i64) -> io::Result<Command> {
    let mut command = Command::new(executable()?);
    command.arg0("atoll").arg(name).arg(id.to_string());
    Ok(command)
}

/// Returns the command that launches a job. The caller appends the job's arguments.
pub(super) fn launcher() -> io::Result<Command> {
    helper(LAUNCH, process::id().into())
}

fn launch(
    supervisor: Option<Pid>,
    program: OsString,
    arguments: impl Iterator<Item = OsString>,
) -> ExitCode {
    let is_supervised = || Pid::from_raw(parent_id().cast_signed()) == supervisor;
    if !(is_supervised() && kill_process(getpid(), Signal::STOP).is_ok() && is_supervised()) {
        return ExitCode::FAILURE;
    }
    let error = Command::new(&program).args(arguments).exec();
    // The exit codes are those of a shell, not that of the error.
    let _ = CliError::refused(format!("cannot run `{}`: {error}", program.display())).report();
    ExitCode::from(if error.kind() == io::ErrorKind::NotFound { 127 } else { 126 })
}

/// Moves a process group to the foreground from the background. That requires ignoring SIGTTOU,
/// which a shell can do but safe Rust cannot.
pub(super) fn move_to_foreground(group: Pid) -> io::Result<()> {
    let mut shell = Command::new("/bin/sh");
    shell.args(["-c", r#"trap '' TTOU TTIN TSTP; exec "$@""#, "sh"]).arg(executable()?);
    shell.arg(FOREGROUND).arg(group.as_raw_nonzero().to_string()).status().map(drop)
}

/// The supervisor's handle to the watchdog. Dropping it makes the watchdog terminate the job.
///
/// Each line on the pipe is `GROUP TERMINATE_AT KILL_AT`, in milliseconds of the monotonic clock.
pub(super) struct JobWatchdog(Option<Child>);

impl JobWatchdog {
    pub(super) fn start() -> io::Result<JobWatchdog> {
        let owner = own_group().map_or(0, |group| group.as_raw_nonzero().get());
        let mut command = helper(WATCHDOG, owner.into())?;
        // In its own group, it survives signals to the groups of the supervisor and the job.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let child = command.spawn()?;
        rustix::io::ioctl_fionbio(child.stdin.as_ref().expect("stdin is piped"), true)?;
        Ok(JobWatchdog(Some(child)))
    }

    pub(super) fn set_deadline(&mut self, group: Pid, deadline: Option<JobDeadline>) {
        // The order of the two clock readings makes any error an early deadline.
        let ms = |at: Instant| {
            monotonic_ms() + at.saturating_duration_since(Instant::now()).as_millis() as u64
        };
        match deadline {
            Some(deadline) => self.send(group, ms(deadline.terminate_at), ms(deadline.kill_at)),
            None => self.send(group, NEVER, NEVER),
        }
    }

    /// Reports a stopped job, which may stay indefinitely but must not run again to handle SIGTERM.
    pub(super) fn set_paused(&mut self, group: Pid) {
        self.send(group, NEVER, 0);
    }

    fn send(&mut self, group: Pid, terminate_at: u64, kill_at: u64) {
        let line = format!("{} {terminate_at} {kill_at}\n", group.as_raw_nonzero());
        if let Some(pipe) = self.0.as_mut().and_then(|child| child.stdin.as_mut()) {
            let _ = pipe.write_all(line.as_bytes()); // the supervisor can do without a watchdog
        }
    }

    /// Records that a child was reaped. If it was the watchdog, its ID must not be used again.
    pub(super) fn note_exit(&mut self, pid: Pid) {
        self.0.take_if(|child| Pid::from_child(child) == pid);
    }

    /// Ends the watchdog without affecting the job.
    pub(super) fn dismiss(&mut self) {
        if let Some(mut child) = self.0.take() {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

fn monotonic_ms() -> u64 {
    let time = clock_gettime(ClockId::Monotonic);
    time.tv_sec as u64 * 1000 + time.tv_nsec as u64 / 1_000_000
}

/// Runs the watchdog for a supervisor in the process group `owner`.
fn guard_job(owner: Option<Pid>) {
    // A service manager signals all processes at once, and the supervisor may be killed later.
    for number in TERMINATING.iter().map(|signal| signal.as_raw()).chain(unnamed_terminating()) {
        let _ = signal_hook::flag::register(number, Arc::default());
    }
    let parse = |line: io::Result<String>| -> Option<(Pid, u64, u64)> {
        let line = line.ok()?;
        let [group, terminate_at, kill_at] = line.split(' ').collect_array()?;
        Some((parse_pid(group)?, terminate_at.parse().ok()?, kill_at.parse().ok()?))
    };
    let (sender, receiver) = mpsc::channel();
    thread::spawn(move || io::stdin().lines().map_while(parse).try_for_each(|it| sender.send(it)));
    let until = |ms: u64| Duration::from_millis(ms.saturating_sub(monotonic_ms()));
    let Ok((group, mut terminate_at, mut kill_at)) = receiver.recv() else { return };
    while let Ok(message) = receiver.recv_timeout(until(terminate_at)) {
        (_, terminate_at, kill_at) = message;
    }
    let kill_at = kill_at.min(monotonic_ms() + GRACE_PERIOD.as_millis() as u64);
    if !until(kill_at).is_zero() {
        let _ = kill_process_group(group, Signal::TERM);
        let _ = kill_process_group(group, Signal::CONT);
    }
    while group_exists(group) && !until(kill_at).is_zero() {
        thread::sleep(POLL_INTERVAL.min(until(kill_at)));
    }
    let _ = kill_process_group(group, Signal::KILL);
    if let Some(terminal) = owner.and_then(ControllingTerminal::open) {
        terminal.reclaim_from(group);
    }
}
