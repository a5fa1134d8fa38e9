//! The metrics that every server process exports from its first moment.

use std::time::SystemTime;

use atoll_metrics::{Metric, MetricDescription, counter, gauge, process};
use rustix::process::{Resource, getrlimit};

use super::Process;

const METRICS: &[Metric<Process>] = &[
    gauge("atoll_build_info", "Always 1. The label `version` identifies the build.", |_, out| {
        out.add(&[("version", env!("CARGO_PKG_VERSION"))], 1);
    }),
    gauge("atoll_ready", "Whether /readyz succeeds.", |source, out| {
        out.flag(source.readiness().is_ok());
    }),
    gauge("atoll_draining", "Whether the process is shutting down.", |source, out| {
        out.flag(source.is_draining());
    }),
    counter("process_cpu_seconds_total", "User and system CPU time.", |_, out| {
        process::cpu_time().into_iter().for_each(|time| out.set(time.as_secs_f64()));
    }),
    gauge("process_resident_memory_bytes", "Resident memory.", |_, out| {
        process::resident_bytes().into_iter().for_each(|bytes| out.set(bytes));
    }),
    gauge("process_virtual_memory_bytes", "Size of the address space.", |_, out| {
        process::virtual_bytes().into_iter().for_each(|bytes| out.set(bytes));
    }),
    gauge("process_open_fds", "Open file descriptors.", |_, out| {
        process::open_files().into_iter().for_each(|count| out.set(count));
    }),
    gauge("process_max_fds", "Maximum number of open file descriptors.", |_, out| {
        getrlimit(Resource::Nofile).current.into_iter().for_each(|limit| out.set(limit));
    }),
    gauge("process_start_time_seconds", "Start time as a Unix timestamp.", |source, out| {
        let since_1970 = source.started.duration_since(SystemTime::UNIX_EPOCH);
        out.set(since_1970.unwrap_or_default().as_secs_f64());
    }),
];

pub(crate) fn descriptions() -> Vec<MetricDescription> {
    atoll_metrics::describe(METRICS)
}

pub(super) fn text(process: &Process) -> String {
    atoll_metrics::render(METRICS, process)
}
