//! The resource usage of this process. Each function returns `None` on a system without the `/proc`
//! file system of Linux.

use std::{fs, time::Duration};

/// Returns the resident memory in bytes.
pub fn resident_bytes() -> Option<u64> {
    memory_bytes("VmRSS:")
}

/// Returns the size of the address space in bytes.
pub fn virtual_bytes() -> Option<u64> {
    memory_bytes("VmSize:")
}

fn memory_bytes(field: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let value = status.lines().find_map(|line| line.strip_prefix(field))?;
    Some(value.trim().strip_suffix(" kB")?.parse::<u64>().ok()? << 10)
}

/// Returns the user plus system CPU time, which Linux reports in ticks of 10 ms.
pub fn cpu_time() -> Option<Duration> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    // The program name, in parentheses, may contain spaces. User and system time are the 12th and
    // 13th fields after it.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    let ticks: Option<u64> = times.map(|ticks| ticks.parse::<u64>().ok()).sum();
    Some(Duration::from_millis(ticks? * 10))
}

/// Returns the number of open file descriptors.
pub fn open_files() -> Option<usize> {
    // The listing includes its own descriptor.
    Some(fs::read_dir("/proc/self/fd").ok()?.count().saturating_sub(1))
}
