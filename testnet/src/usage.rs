//! The CPU time and I/O of a process, from Linux's `/proc`.

use std::{fs, time::Duration};

/// The time unit of `/proc/PID/stat`, which is part of the Linux ABI.
const TICKS_PER_SECOND: f64 = 100.0;

/// The resources that a process has used since it started.
pub struct ProcessUsage {
    /// User and system CPU time in seconds, with a resolution of 10 ms.
    cpu_s: f64,
    /// The bytes of read and write calls, plus those fetched from the disk.
    io_bytes: u64,
}

impl ProcessUsage {
    /// Returns the usage of a process, or `None` if it has exited or the system has no `/proc`.
    pub fn read(pid: u32) -> Option<ProcessUsage> {
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
        let io = read("io")?;
        let stat = read("stat")?;
        // The program name may contain spaces, so fields are counted from its closing parenthesis.
        let times = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11).take(2);
        let ticks = times.map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>()?;
        let io_bytes =
            number(&io, "rchar:")? + number(&io, "wchar:")? + number(&io, "read_bytes:")?;
        Some(ProcessUsage { cpu_s: ticks as f64 / TICKS_PER_SECOND, io_bytes })
    }

    /// Returns true if the usage since a reading `period` earlier is more than a waiting node needs
    /// for its log and for status requests.
    pub fn was_busy(&self, earlier: &ProcessUsage, period: Duration) -> bool {
        self.io_bytes.saturating_sub(earlier.io_bytes) >= 256 << 10
            || self.cpu_s - earlier.cpu_s >= period.as_secs_f64() / 4.0
    }
}

/// Returns the number that follows `name` at the start of a line.
fn number(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}
