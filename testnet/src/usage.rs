//! The CPU time, I/O and memory of a process, from Linux's `/proc`.

use std::{fs, time::Duration};

/// The time unit of `/proc/PID/stat`, which is part of the Linux ABI.
const TICKS_PER_SECOND: f64 = 100.0;

/// The resources that a process has used since it started.
#[derive(Clone, Copy, Debug, Default)]
pub struct ProcessUsage {
    /// User and system CPU time in seconds, with a resolution of 10 ms.
    pub cpu_s: f64,
    /// The bytes that read calls returned, from the page cache or the disk.
    pub read_bytes: u64,
    /// The bytes passed to write calls.
    pub written_bytes: u64,
    /// The number of read calls.
    pub read_calls: u64,
    /// The bytes fetched from the disk.
    pub disk_read_bytes: u64,
    /// The current resident memory.
    pub rss_bytes: u64,
    /// The highest resident memory so far.
    pub peak_rss_bytes: u64,
}

impl ProcessUsage {
    /// Returns the usage of a process, or `None` if it has exited or the system has no `/proc`.
    #[must_use]
    pub fn read(pid: u32) -> Option<ProcessUsage> {
        let read = |file| fs::read_to_string(format!("/proc/{pid}/{file}")).ok();
        let (io, status, stat) = (read("io")?, read("status")?, read("stat")?);
        // The program name may contain spaces, so fields are counted from its closing parenthesis.
        let times = stat.rsplit_once(')')?.1.split_ascii_whitespace().skip(11).take(2);
        let ticks = times.map(|ticks| ticks.parse::<u64>().ok()).sum::<Option<u64>>()?;
        Some(ProcessUsage {
            cpu_s: ticks as f64 / TICKS_PER_SECOND,
            read_bytes: number(&io, "rchar:")?,
            written_bytes: number(&io, "wchar:")?,
            read_calls: number(&io, "syscr:")?,
            disk_read_bytes: number(&io, "read_bytes:")?,
            rss_bytes: number(&status, "VmRSS:")? * 1024,
            peak_rss_bytes: number(&status, "VmHWM:")? * 1024,
        })
    }

    /// Returns the usage since an earlier reading. The memory is that of the later one.
    #[must_use]
    pub fn since(&self, earlier: &ProcessUsage) -> ProcessUsage {
        ProcessUsage {
            cpu_s: self.cpu_s - earlier.cpu_s,
            read_bytes: self.read_bytes.saturating_sub(earlier.read_bytes),
            written_bytes: self.written_bytes.saturating_sub(earlier.written_bytes),
            read_calls: self.read_calls.saturating_sub(earlier.read_calls),
            disk_read_bytes: self.disk_read_bytes.saturating_sub(earlier.disk_read_bytes),
            ..*self
        }
    }

    /// Returns true if this usage within `period` is more than a waiting node needs for its log and
    /// for status requests.
    pub(crate) fn is_busy(&self, period: Duration) -> bool {
        let bytes = self.read_bytes + self.written_bytes + self.disk_read_bytes;
        bytes >= 256 << 10 || self.cpu_s >= period.as_secs_f64() / 4.0
    }
}

/// Returns the number that follows `name` at the start of a line.
fn number(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_ascii_whitespace().next()?.parse().ok()
}
