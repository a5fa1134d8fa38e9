//! Identifies and signals a process that an earlier command started.
//!
//! A PID alone is not sufficient, because it may have been reused. The process must also have the
//! recorded start time (in clock ticks) and the node's configuration path in its command line. On
//! Linux the signal is sent through a pidfd that is opened before this check, so there is no race.
//! Other systems have a window of a few microseconds.

use std::{fs, io, path::PathBuf, process::Command};

use itertools::Itertools;
use rustix::process::{Pid, Signal};

/// A process as recorded in a PID file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TrackedProcess {
    /// The process ID.
    pub pid: u32,
    /// The start time, in the operating system's format.
    started: String,
    /// The path that must appear in its command line.
    config: PathBuf,
}

/// The state of a tracked process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProcessState {
    /// It is running.
    Running,
    /// It is stopped by a signal and can be resumed.
    Paused,
    /// It has exited, or its PID now belongs to another process.
    Gone,
}

impl TrackedProcess {
    /// Identifies a child that has not been reaped, so its PID cannot have been reused.
    pub(crate) fn capture(pid: u32, config: PathBuf) -> Option<TrackedProcess> {
        let started = ProcessInfo::inspect(pid)?.started;
        Some(TrackedProcess { pid, started, config })
    }

    /// Parses the output of [`TrackedProcess::record`]. Returns `None` if it is malformed.
    pub(crate) fn parse(text: &str, config: PathBuf) -> Option<TrackedProcess> {
        let (pid, started) = text.trim_end().split_once(' ')?;
        Some(TrackedProcess { pid: pid.parse().ok()?, started: started.to_owned(), config })
    }

    /// Returns the line for the PID file: the PID and the start time.
    pub(crate) fn record(&self) -> String {
        format!("{} {}\n", self.pid, self.started)
    }

    /// Returns the current state of the process.
    pub fn state(&self) -> ProcessState {
        match ProcessInfo::inspect(self.pid) {
            Some(info) if self.matches_info(&info) => match info.state {
                'Z' | 'X' => ProcessState::Gone,
                'T' | 't' => ProcessState::Paused,
                _ => ProcessState::Running,
            },
            _ => ProcessState::Gone,
        }
    }

    /// Sends a signal after verifying the identity of the process. Returns false if it has exited.
    pub(crate) fn signal(&self, signal: Signal) -> io::Result<bool> {
        let Some(pid) = i32::try_from(self.pid).ok().and_then(Pid::from_raw) else {
            return Ok(false);
        };
        #[cfg(target_os = "linux")]
        let pidfd = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty());
        if self.state() == ProcessState::Gone {
            return Ok(false);
        }
        let by_pid = || rustix::process::kill_process(pid, signal);
        // Old kernels and some containers do not support pidfds.
        #[cfg(target_os = "linux")]
        let sent =
            pidfd.map_or_else(|_| by_pid(), |fd| rustix::process::pidfd_send_signal(fd, signal));
        #[cfg(not(target_os = "linux"))]
        let sent = by_pid();
        match sent {
            Ok(()) => Ok(true),
            Err(rustix::io::Errno::SRCH) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn matches_info(&self, info: &ProcessInfo) -> bool {
        let config = self.config.as_os_str().as_encoded_bytes();
        // On Linux, the child's command line is briefly empty after the spawn returns.
        let has_marker =
            info.command.is_empty() || info.command.windows(config.len()).contains(&config);
        info.started == self.started && has_marker
    }
}

/// Information about a process from the operating system.
#[derive(Debug, PartialEq, Eq)]
struct ProcessInfo {
    started: String,
    state: char,
    command: Vec<u8>,
}

impl ProcessInfo {
    fn inspect(pid: u32) -> Option<ProcessInfo> {
        if fs::exists("/proc/self/stat").unwrap_or(false) {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
            let mut info = ProcessInfo::from_stat(&stat)?;
            info.command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            return Some(info);
        }
        let output = Command::new("ps")
            .args(["-ww", "-o", "stat=", "-o", "lstart=", "-o", "command=", "-p", &pid.to_string()])
            .env("LC_ALL", "C")
            .output()
            .ok()?;
        ProcessInfo::from_ps(&String::from_utf8_lossy(&output.stdout))
    }

    /// Parses `PID (NAME) STATE …`. The thread count is field 20 and the start time is field 22.
    /// The name may contain any character, including `)`.
    ///
    /// The state is that of the main thread. It can be a zombie while another thread is still in an
    /// fsync, and until then the process holds its files and locks.
    fn from_stat(stat: &str) -> Option<ProcessInfo> {
        let mut fields = stat.rsplit_once(')')?.1.split_ascii_whitespace();
        let state = fields.next()?.chars().next()?;
        let threads: u32 = fields.nth(20 - 4)?.parse().ok()?;
        let state = if state == 'Z' && threads > 1 { 'D' } else { state };
        let started = fields.nth(22 - 21)?.to_owned();
        Some(ProcessInfo { started, state, command: Vec::new() })
    }

    /// `STATE WEEKDAY MONTH DAY TIME YEAR COMMAND …`
    fn from_ps(line: &str) -> Option<ProcessInfo> {
        let mut fields = line.split_ascii_whitespace();
        let state = fields.next()?.chars().next()?;
        let started = fields.by_ref().take(5).collect_vec();
        let command = fields.join(" ").into_bytes();
        (started.len() == 5).then(|| ProcessInfo { started: started.join(" "), state, command })
    }
}

#[cfg(test)]
mod tests {
    use std::{
        process::{Child, Stdio},
        time::Duration,
    };

    use super::*;

    /// A process with a fake configuration path in its command line. Killed on drop.
    struct Sleeper(Child);

    impl Sleeper {
        async fn start(marker: &str) -> (Sleeper, TrackedProcess) {
            let child = Command::new("/bin/sh")
                .args(["-c", "while :; do sleep 1; done", marker])
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .unwrap();
            let process = TrackedProcess::capture(child.id(), marker.into()).unwrap();
            let has_command =
                || ProcessInfo::inspect(process.pid).filter(|info| !info.command.is_empty());
            crate::poll::until(Duration::from_secs(10), has_command).await.unwrap();
            (Sleeper(child), process)
        }
    }

    impl Drop for Sleeper {
        fn drop(&mut self) {
            let _ = self.0.kill();
            let _ = self.0.wait();
        }
    }

    /// Simulates PID reuse: a process with a different start time or command line is not signaled.
    #[tokio::test]
    async fn stale_pid_is_never_signaled() {
        let (mut child, process) = Sleeper::start("/testnets/dev/n1/node.toml").await;
        assert_eq!(process.state(), ProcessState::Running);

        let mut stale = process.clone();
        stale.started.push('0');
        assert_eq!(stale.state(), ProcessState::Gone);
        assert!(!stale.signal(Signal::KILL).unwrap());

        for other in ["/testnets/dev/n2/node.toml", "/testnets/two/n1/node.toml"] {
            let other = TrackedProcess { config: other.into(), ..process.clone() };
            assert_eq!(other.state(), ProcessState::Gone);
            assert!(!other.signal(Signal::KILL).unwrap());
        }
        assert!(child.0.try_wait().unwrap().is_none(), "it must have survived");

        assert!(process.signal(Signal::KILL).unwrap());
        child.0.wait().unwrap();
        assert_eq!(process.state(), ProcessState::Gone);
        assert!(!process.signal(Signal::KILL).unwrap());
    }

    #[tokio::test]
    async fn paused_process_exists_and_zombie_does_not() {
        let (mut child, process) = Sleeper::start("node.toml").await;
        let wait_for_state = async |state: ProcessState| {
            let limit = Duration::from_secs(10);
            let reached =
                crate::poll::until(limit, || (process.state() == state).then_some(())).await;
            assert!(reached.is_some(), "{state:?} was expected");
        };
        assert_eq!(process.state(), ProcessState::Running);
        process.signal(Signal::STOP).unwrap();
        wait_for_state(ProcessState::Paused).await;
        process.signal(Signal::CONT).unwrap();
        wait_for_state(ProcessState::Running).await;
        process.signal(Signal::KILL).unwrap();
        wait_for_state(ProcessState::Gone).await; // a zombie until the line below
        child.0.wait().unwrap();
    }

    #[test]
    fn record_round_trips_and_malformed_record_is_rejected() {
        let line = "4711 Fri Nov 21 02:01:00 2026\n";
        let process = TrackedProcess::parse(line, "c".into()).unwrap();
        assert_eq!((process.pid, process.started.as_str()), (4711, "Fri Nov 21 02:01:00 2026"));
        assert_eq!(process.record(), line);
        for text in ["", "12", "x 12", "-1 12"] {
            assert!(TrackedProcess::parse(text, "c".into()).is_none(), "{text:?}");
        }
    }

    #[test]
    fn linux_and_macos_process_listings_are_parsed() {
        let stat = "77 (a) b) S 1 77 77 0 -1 4194560 1 0 0 0 2 3 0 0 20 0 9 0 98127 1 2 3";
        let info = ProcessInfo::from_stat(stat).unwrap();
        assert_eq!((info.state, info.started.as_str()), ('S', "98127"));
        assert_eq!(ProcessInfo::from_stat("77 (a) S 1 77"), None);
        // A killed process with a thread that is still in the kernel has not exited yet.
        for (threads, state) in [("9", 'D'), ("1", 'Z')] {
            let stat = stat.replace(") S ", ") Z ").replace(" 0 9 0 ", &format!(" 0 {threads} 0 "));
            assert_eq!(ProcessInfo::from_stat(&stat).unwrap().state, state);
        }

        let line = "Ss+  Fri Nov 21 02:01:00 2026 /bin/atoll node run --config /x/n1/node.toml\n";
        let info = ProcessInfo::from_ps(line).unwrap();
        assert_eq!((info.state, info.started.as_str()), ('S', "Fri Nov 21 02:01:00 2026"));
        assert_eq!(info.command, b"/bin/atoll node run --config /x/n1/node.toml");
        assert_eq!(ProcessInfo::from_ps(""), None);
    }
}
