//! Describes the cluster and the load of a run.

use atoll_ring::Datacenter;
use itertools::Itertools;

use crate::{
    Arrivals, BenchReport, Configuration, Distribution, MachineInfo, Workload,
    format::{counted, grouped},
    load::typed::MULTI_GET_KEYS,
    report::round,
};

/// Returns the lines above the results.
pub(super) fn describe(report: &BenchReport) -> Vec<String> {
    let mut lines = describe_load(report);
    lines[0] = format!("{}   {}", store(report), lines[0]);
    lines
}

/// Describes the store, its levels and the keys that the run wrote to it.
pub(super) fn store(report: &BenchReport) -> String {
    let Configuration { n, r, w, dw, .. } = report.configuration;
    let Some(server) = &report.server else {
        let nodes = counted(report.cluster.nodes as u64, "node");
        let scope = if report.operations.is_empty() { "" } else { "by default " };
        return format!("{nodes}   {scope}{}", quorum(&report.configuration));
    };
    let levels = if n == 0 { String::new() } else { format!("   n={n} r={r} w={w} dw={dw}") };
    format!("{server}{levels}   keys {}*", report.key_prefix)
}

/// Returns the lines that describe the load.
pub(super) fn describe_load(report: &BenchReport) -> Vec<String> {
    let run = &report.configuration;
    let mut lines = vec![match report.operations.len() as u64 {
        0 => workload(run),
        count => format!("a workload file with {}", counted(count, "operation")),
    }];
    lines.extend(report.part.map(|part| format!("part {part} of a load")));
    lines.extend(locations(&run.from, &run.read_from));
    let probes = report.probes.as_ref().filter(|_| run.load != "probes");
    let probes =
        probes.map_or_default(|probes| format!("; also {} probes", grouped(probes.writes)));
    lines.push(load_type(run) + &probes);
    lines.push(format!(
        "{:.1} s after {} s of warm-up, seed {}; {}",
        report.seconds,
        run.warmup_s,
        run.seed,
        machine(&report.machine)
    ));
    lines
}

/// Describes where the sessions write and read. Returns `None` with one datacenter.
pub(super) fn locations(from: &[Datacenter], read_from: &[Datacenter]) -> Option<String> {
    let list = |names: &[Datacenter]| names.iter().join(", ");
    (!from.is_empty()).then(|| match read_from {
        [] => format!("clients in {}", list(from)),
        readers => format!("writes from {}, reads from {}", list(from), list(readers)),
    })
}

/// Describes the operations, keys and values. Probes use their own keys.
fn workload(run: &Configuration) -> String {
    let largest =
        run.value_bytes_max.map_or_default(|bytes| format!(" to {}", grouped(bytes as u64)));
    let bytes = match run.workload {
        Some(Workload::Counter | Workload::Set | Workload::Transfers) => String::new(),
        _ => {
            format!(" of {}{largest} bytes", grouped(run.value_bytes as u64))
        }
    };
    if run.load == "probes" {
        return format!("values{bytes}");
    }
    let kind = run.kind.filter(|_| !run.strong).map_or_default(|kind| format!(" ({kind})"));
    let bucket = run.bucket.as_ref().map_or_default(|name| format!(" in `{name}`{kind}"));
    let popularity = match (run.keys, run.distribution) {
        (1, _) => return format!("{}   1 key{bytes}{bucket}", mix(run)),
        (_, Distribution::Hotspot { ops_percent, keys_percent }) => {
            format!("hotspot:{ops_percent}/{keys_percent}")
        }
        (_, distribution) => format!("{distribution:?}").to_lowercase(),
    };
    format!("{}   {} keys{bytes}{bucket}, {popularity}", mix(run), grouped(run.keys.into()))
}

/// Describes the load type and what its latencies include.
fn load_type(run: &Configuration) -> String {
    match (run.rate, run.concurrency) {
        (Some(rate), _) => format!(
            "open loop, {} operations per second {}: latency is measured from the scheduled send \
             time",
            grouped(rate.into()),
            match run.arrivals {
                Some(Arrivals::Uniform) => "at even intervals",
                Some(Arrivals::Poisson) | None => "with Poisson arrivals",
            },
        ),
        (None, Some(concurrency)) => format!(
            "closed loop, concurrency {}: latency excludes waiting to be sent; use --rate N to \
             include it",
            grouped(concurrency.into()),
        ),
        (None, None) => "probes only: a write, then a read at a fixed delay after its ack".into(),
    }
}

/// Describes the operation mix, with its YCSB name if it has one.
fn mix(run: &Configuration) -> String {
    let update_ratio = 1.0 - run.read_ratio - run.insert_ratio - run.rmw_ratio;
    let parts = [
        (run.read_ratio, if run.workload == Some(Workload::E) { "scans" } else { "reads" }),
        (update_ratio, "updates"),
        (run.insert_ratio, "inserts"),
        (run.rmw_ratio, "read-modify-writes"),
    ];
    let parts = parts
        .into_iter()
        .filter(|(share, _)| *share > 0.000_01)
        .map(|(share, label)| format!("{} % {label}", round(share * 100.0, 2)))
        .join(", ");
    match run.workload {
        Some(Workload::Counter) => "counter increments".into(),
        Some(Workload::Set) => "set additions".into(),
        Some(Workload::Mget) => format!("reads of {MULTI_GET_KEYS} keys per request"),
        Some(Workload::Transfers) => "transfers (writes) and snapshots (reads)".into(),
        Some(workload) => format!("ycsb-{}: {parts}", format!("{workload:?}").to_lowercase()),
        None => parts,
    }
}

/// Formats the quorum settings: "n=3 r=1 w=1 dw=1 strict". A strong bucket always uses a majority.
fn quorum(run: &Configuration) -> String {
    if run.strong {
        return format!("strong: majority of {} out of {} owners", run.w, run.n);
    }
    let owners = if run.sloppy && run.pw + run.max_staleness_ms.map_or(run.pr, |_| 0) > 0 {
        format!(" pr={} pw={}", run.pr, run.pw)
    } else {
        String::new()
    };
    let sloppy = if run.sloppy { "sloppy" } else { "strict" };
    let bound = run.max_staleness_ms.map_or_default(|ms| format!(" max-staleness={ms}ms"));
    let r = run.read_level.clone().unwrap_or_else(|| run.r.to_string());
    let w = run.write_level.clone().unwrap_or_else(|| run.w.to_string());
    format!("n={} r={r} w={w}{owners} dw={} {sloppy}{bound}", run.n, run.dw)
}

/// Describes the cores, CPU, memory and operating system, where known.
fn machine(machine: &MachineInfo) -> String {
    let parts = [
        machine.cores.map(|cores| format!("{cores} cores")),
        machine.processor.clone(),
        machine.memory_bytes.map(|bytes| format!("{:.0} GiB", bytes as f64 / f64::from(1 << 30))),
        Some(format!("{} {}", machine.os, machine.arch)),
    ];
    parts.iter().flatten().join(", ")
}
