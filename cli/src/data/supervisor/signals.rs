//! Catches the signals that concern a job.
//!
//! A signal that was ignored when the program started, e.g. by `nohup`, gets no handler, so it
//! stays ignored here and in the job.

use std::{
    future::poll_fn,
    io,
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    task::Poll,
    time::Duration,
};

use rustix::process::{Signal, getpid, kill_current_process_group, kill_process};
use signal_hook::flag;
use tokio::signal::unix::{self, SignalKind};

use super::{exit_code_for, has_job_control};

/// The signals that end a process by default and are forwarded. If any other signal kills this
/// process, the watchdog terminates the job.
pub(super) const TERMINATING: &[Signal] = &[
    Signal::HUP,
    Signal::INT,
    Signal::QUIT,
    Signal::TERM,
    Signal::USR1,
    Signal::USR2,
    Signal::ALARM,
    Signal::VTALARM,
    Signal::PROF,
    Signal::XCPU,
    Signal::XFSZ,
    Signal::ABORT,
    Signal::TRAP,
    Signal::SYS,
    #[cfg(target_os = "linux")]
    Signal::IO,
    #[cfg(target_os = "linux")]
    Signal::POWER,
];

/// The numbers of the remaining such signals, for which rustix has no safe constant: SIGSTKFLT and
/// the real-time signals that the C library leaves to programs.
pub(super) fn unnamed_terminating() -> impl Iterator<Item = i32> {
    [16].into_iter().chain(34..=64).filter(|_| cfg!(target_os = "linux"))
}

/// A signal that this process has received.
#[derive(Clone, Copy)]
pub(super) enum CaughtSignal {
    Terminating(Signal),
    /// One of [`unnamed_terminating`].
    Unnamed(i32),
    /// SIGTSTP, SIGTTIN or SIGTTOU.
    Stop(Signal),
    WindowChanged,
    ChildChanged,
}

/// The signal handlers of the process.
#[derive(Default)]
pub(super) struct SignalListener {
    listeners: Vec<(CaughtSignal, unix::Signal)>,
    /// Bit n - 1 is set if signal n was ignored at startup.
    ignored: u64,
    /// True while no job is running. Stop signals then stop the process as if they had no handler.
    is_idle: Arc<AtomicBool>,
    /// The number of the stop signal to report, or 0. Unlike a listener, this can be cleared.
    pending_stop: Arc<AtomicUsize>,
    /// The number of the last terminating signal, or 0.
    last_terminating: Arc<AtomicUsize>,
    was_continued: Arc<AtomicBool>,
    catches_terminal_stops: bool,
}

impl SignalListener {
    pub(super) fn install() -> io::Result<SignalListener> {
        let mut listener = SignalListener {
            ignored: ignored_signals(),
            is_idle: Arc::new(AtomicBool::new(true)),
            ..SignalListener::default()
        };
        for &signal in TERMINATING {
            if listener.ignored & bit(signal) == 0 {
                let number = signal.as_raw();
                flag::register_usize(number, listener.last_terminating.clone(), number as usize)?;
                listener.listen(signal, CaughtSignal::Terminating(signal))?;
            }
        }
        for number in unnamed_terminating() {
            // Registration fails for a number that the C library has reserved.
            if listener.ignored & (1 << (number - 1)) == 0
                && let Ok(signal) = unix::signal(SignalKind::from_raw(number))
            {
                listener.listeners.push((CaughtSignal::Unnamed(number), signal));
                let is_idle = listener.is_idle.clone();
                flag::register_conditional_shutdown(number, 128 + number, is_idle)?;
            }
        }
        if has_job_control() {
            listener.catch_stop(Signal::TSTP)?;
        }
        listener.listen(Signal::WINCH, CaughtSignal::WindowChanged)?;
        listener.listen(Signal::CHILD, CaughtSignal::ChildChanged)?;
        flag::register(Signal::CONT.as_raw(), listener.was_continued.clone())?;
        Ok(listener)
    }

    /// Makes the terminating signals end the process between jobs, even if it is blocked.
    pub(super) fn exit_while_idle(&self) -> io::Result<()> {
        for (event, _) in &self.listeners {
            let CaughtSignal::Terminating(signal) = *event else { continue };
            let number = signal.as_raw();
            let is_idle = self.is_idle.clone();
            match signal {
                Signal::INT => flag::register_conditional_default(number, is_idle)?,
                _ => flag::register_conditional_shutdown(number, exit_code_for(signal), is_idle)?,
            };
        }
        Ok(())
    }

    pub(super) fn last_terminating(&self) -> Option<Signal> {
        Signal::from_named_raw(self.last_terminating.load(SeqCst) as i32)
    }

    fn listen(&mut self, signal: Signal, event: CaughtSignal) -> io::Result<()> {
        self.listeners.push((event, unix::signal(SignalKind::from_raw(signal.as_raw()))?));
        Ok(())
    }

    fn catch_stop(&mut self, signal: Signal) -> io::Result<()> {
        if self.ignored & bit(signal) != 0 {
            return Ok(());
        }
        let number = signal.as_raw();
        flag::register_usize(number, self.pending_stop.clone(), number as usize)?;
        flag::register_conditional_default(number, self.is_idle.clone())?;
        self.listen(signal, CaughtSignal::Stop(signal))
    }

    /// Catches SIGTTIN and SIGTTOU, which the whole process group receives if one of its members
    /// uses the terminal while the job has it.
    pub(super) fn catch_terminal_stops(&mut self) -> io::Result<()> {
        if !std::mem::replace(&mut self.catches_terminal_stops, true) {
            self.catch_stop(Signal::TTIN)?;
            self.catch_stop(Signal::TTOU)?;
        }
        Ok(())
    }

    /// Selects whether stop signals are reported or stop the process at once.
    pub(super) fn set_job_running(&self, is_running: bool) {
        self.pending_stop.store(0, SeqCst);
        self.is_idle.store(!is_running, SeqCst);
    }

    /// Waits for the next signal. This is cancel safe.
    pub(super) async fn next(&mut self) -> CaughtSignal {
        poll_fn(|context| {
            for (event, listener) in &mut self.listeners {
                while let Poll::Ready(Some(())) = listener.poll_recv(context) {
                    let is_stale = matches!(event, CaughtSignal::Stop(_))
                        && self.pending_stop.swap(0, SeqCst) == 0;
                    if !is_stale {
                        return Poll::Ready(*event);
                    }
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Stops this process, or its whole group, and blocks until it is continued. Returns false if
    /// the kernel discarded the signal because the group is orphaned.
    pub(super) fn suspend(&self, signal: Signal, whole_group: bool) -> bool {
        self.set_job_running(false);
        self.was_continued.store(false, SeqCst);
        let _ = if whole_group {
            kill_current_process_group(signal)
        } else {
            kill_process(getpid(), signal)
        };
        if !self.was_continued.load(SeqCst) {
            std::thread::sleep(Duration::from_millis(100)); // another thread may run the handler
        }
        self.set_job_running(true);
        self.was_continued.load(SeqCst)
    }
}

fn bit(signal: Signal) -> u64 {
    1 << (signal.as_raw() - 1)
}

/// Returns the set of ignored signals. Safe Rust has no access to `sigaction`.
fn ignored_signals() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    if let Some(mask) = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()) {
        return mask;
    }
    // Without /proc, test whether a child survives the signals that `nohup` and `&` ignore.
    let survives = |name: &str| {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", &format!("kill -{name} $$")]).stderr(Stdio::null());
        shell.status().is_ok_and(|status| status.success())
    };
    let hangup = if survives("HUP") { bit(Signal::HUP) } else { 0 };
    hangup | if survives("INT") { bit(Signal::INT) | bit(Signal::QUIT) } else { 0 }
}
