//! Describes the local machine and this process's CPU usage.
//!
//! Values are read from `/proc` if it exists. Unknown values are `None` and are printed as "n/a".

use std::{
    fs,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};

/// The hardware and operating system of the load generator.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct MachineInfo {
    /// Cores that this process may use.
    pub cores: Option<usize>,
    /// The processor's name.
    pub processor: Option<String>,
    /// Bytes of main memory.
    pub memory_bytes: Option<u64>,
    /// The operating system, with the kernel's version if known.
    pub os: String,
    /// The architecture.
    pub arch: String,
}

impl MachineInfo {
    /// Returns the description of the local machine.
    pub fn detect() -> MachineInfo {
        let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let os = format!("{} {}", std::env::consts::OS, kernel.trim());
        MachineInfo {
            cores: std::thread::available_parallelism().ok().map(Into::into),
            processor: field("/proc/cpuinfo", "model name"),
            memory_bytes: field("/proc/meminfo", "MemTotal").and_then(|text| kibibytes(&text)),
            os: os.trim().into(),
            arch: std::env::consts::ARCH.into(),
        }
    }
}

/// Measures the cores that this process uses while a run is measured, and not during other turns.
#[derive(Default)]
pub(crate) struct CpuMeter {
    /// The latest sample: its instant, and the measured time and the CPU time until then.
    last: Option<(Instant, Duration, Duration)>,
    used: Duration,
    covered: Duration,
}

impl CpuMeter {
    /// Takes a sample when this much of the run has been measured.
    pub fn sample(&mut self, measured: Duration) {
        let Some(cpu) = cpu_time() else { return };
        if let Some((at, measured_before, cpu_before)) = self.last
            && measured.saturating_sub(measured_before) >= at.elapsed() * 9 / 10
        {
            self.used += cpu - cpu_before;
            self.covered += at.elapsed();
        }
        self.last = Some((Instant::now(), measured, cpu));
    }

    /// Returns the mean number of cores, if the system reports it.
    pub fn cores(&self) -> Option<f64> {
        (!self.covered.is_zero()).then(|| self.used.div_duration_f64(self.covered))
    }
}

/// Returns the user and system CPU time of this process, with a resolution of 10 ms.
fn cpu_time() -> Option<Duration> {
    let ticks = ticks(&fs::read_to_string("/proc/self/stat").ok()?)?;
    Some(Duration::from_millis(ticks * 1000 / TICKS_PER_SECOND))
}

/// The time unit of `/proc/PID/stat`. It is part of the Linux ABI and is 100 on all supported
/// targets.
const TICKS_PER_SECOND: u64 = 100;

/// Returns utime + stime, fields 14 and 15. Field 2 is the program name and may contain any
/// character, so fields are counted from its closing parenthesis.
fn ticks(stat: &str) -> Option<u64> {
    let mut fields = stat[stat.rfind(')')? + 1..].split_ascii_whitespace();
    let user: u64 = fields.nth(11)?.parse().ok()?;
    let system: u64 = fields.next()?.parse().ok()?;
    Some(user + system)
}

/// Returns the value of a `name: value` line in a `/proc` file.
fn field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let line = text.lines().find(|line| line.starts_with(name))?;
    Some(line.split_once(':')?.1.trim().to_owned())
}

fn kibibytes(text: &str) -> Option<u64> {
    text.strip_suffix(" kB")?.parse::<u64>().ok()?.checked_mul(1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_after_the_program_name() {
        let stat = "7 (a (b) c) R 1 2 3 4 5 6 7 8 9 10 140 23 0 0 20 0 1 0 9 9 9";
        assert_eq!(ticks(stat), Some(163));
        assert_eq!(ticks("7 (short) R 1 2"), None);
        assert_eq!(ticks(""), None);
    }

    #[test]
    fn memory_is_read_in_bytes() {
        assert_eq!(kibibytes("25165824 kB"), Some(24 << 30));
        assert_eq!(kibibytes("lots"), None);
    }
}
