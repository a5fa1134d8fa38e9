//! Tests of the report of a run.

use atoll_antientropy::{Actor, DotEvent};
use atoll_client::NodeStatus;
use atoll_ring::Quorum;
use tokio::time::Instant;

use super::{nodes::StatusSamples, *};
use crate::{
    Arrivals, LoadPace, OpenLoop, ProbeDelayStats, ProbeSample, ReadVerdict,
    staleness::missed::Miss,
};

/// The JSON format is a public interface. A change to the golden file affects all consumers.
#[test]
fn report_json_matches_the_golden_file() {
    let mut stats = LoadStats::default();
    for ms in 1..=100 {
        stats.reads.succeeded(Duration::from_millis(ms), Duration::from_millis(ms / 2));
    }
    stats.reads.errors.insert("timed out", 3);
    stats.writes.succeeded(Duration::from_micros(1500), Duration::from_micros(1500));
    stats.writes.errors.insert("write quorum not met", 2);
    stats.effects.insert("applied on some", 2);
    stats.behind.extend([(1, 3), (2, 1)]);
    stats.coordinators.extend([(1, 60), (3, 40)]);
    (stats.fresh, stats.unwritten, stats.unchecked) = (86, 9, 1);
    (0..90).for_each(|n| stats.visibility.add(Duration::from_millis(n * 2), n >= 4));
    let dot = DotEvent::single(Actor::new(1, 0), 7).dot();
    stats.missed.add(5, vec![Miss { dot, since_ack: Duration::from_millis(4) }]);
    stats.siblings.extend([(1, 85), (2, 3), (4, 2)]);
    (stats.missing, stats.context_reads) = (10, 7);
    let row = stats.time_line.at(Duration::from_millis(1500));
    row.reads.succeeded(Duration::from_millis(2));
    row.writes.failed();
    row.record_verdict(Some(ReadVerdict::Stale(1)));
    let run = RunSettings { length: Duration::from_secs(2), ..RunSettings::default() };
    let mut report = report(&run, Some(0.954), stats);
    report.version = "1.2.3".into();
    let document = serde_json::to_string_pretty(&report).expect("plain data") + "\n";
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/report.json");
    if std::env::var_os("ATOLL_BLESS").is_some_and(|bless| bless == "1") {
        std::fs::write(golden, &document).expect("the repository can be written");
    }
    assert_eq!(document, std::fs::read_to_string(golden).expect("a golden document"));
}

#[test]
fn empty_run_reports_no_statistics() {
    let report = report(&RunSettings::default(), None, LoadStats::default());
    assert_eq!(report.ops_per_s, 0.0);
    assert_eq!(report.reads.latency_ms, None);
    assert_eq!(report.staleness.share, None);
    assert_eq!(report.staleness.behind_mean, None);
    assert_eq!(report.siblings.values_mean, None);
    assert_eq!(report.nodes.cpu_us_per_op, None);
    assert_eq!(report.load_generator.cpu_us_per_op, None);
    assert_eq!(report.load_generator.saturated, None);
    assert_eq!(report.load_generator.warning, None);
}

/// An open loop reports both latency and service time, and warns about late and skipped
/// arrivals.
#[test]
fn open_loop_warns_when_it_falls_behind_schedule() {
    let check = |slip_us: u64, skipped: u64, expected: [&str; 2]| {
        let mut stats = LoadStats::default();
        for _ in 0..100 {
            stats.record_arrival(0, true);
            stats.slip.observe(Duration::from_micros(slip_us));
            stats.reads.succeeded(Duration::from_millis(20), Duration::from_millis(5));
        }
        (0..skipped).for_each(|_| stats.record_arrival(50, false));
        let pace = OpenLoop { rate: 10, arrivals: Arrivals::Poisson, outstanding_max: 50 };
        let run = RunSettings { pace: LoadPace::Open(pace), ..RunSettings::default() };
        let report = report(&run, None, stats);
        assert_eq!(
            (report.configuration.load.as_str(), report.configuration.rate),
            ("open", Some(10))
        );
        assert_eq!(report.configuration.concurrency, None);
        let p50 = |latency: Option<Latency>| latency.map(|it| it.p50.round());
        assert_eq!(p50(report.reads.latency_ms), Some(20.0));
        assert_eq!(p50(report.reads.service_ms), Some(5.0));
        let schedule = report.schedule.expect("an open loop has one");
        assert_eq!((schedule.arrivals, schedule.skipped), (100 + skipped, skipped));
        assert_eq!(schedule.slipped, slip_us > 1000);
        let text = schedule.warnings.join("\n");
        let expected: Vec<&str> = expected.into_iter().filter(|it| !it.is_empty()).collect();
        assert_eq!(schedule.warnings.len(), expected.len(), "{text}");
        assert!(expected.iter().all(|it| text.contains(it)), "{text}");
    };
    check(300, 0, ["", ""]);
    check(1000, 0, ["", ""]);
    check(1500, 0, ["late, by 1.5 ms at p99", ""]);
    check(300, 7, ["7 of 107 arrivals were skipped because 50 operations", ""]);
    check(1500, 7, ["late, by 1.5 ms", "7 of 107"]);
}

/// A read that missed all tracked writes may have missed more.
#[test]
fn missed_count_is_a_lower_bound_at_the_tracking_limit() {
    for (behind, at_least) in [(63, false), (64, true), (65, true)] {
        let mut stats = LoadStats::default();
        stats.behind.insert(behind, 1);
        let report = report(&RunSettings::default(), None, stats);
        assert_eq!(report.staleness.behind_at_least, at_least, "{behind}");
    }
}

/// Returns two status samples in which one node responds and one does not.
fn nodes(length: Duration) -> [StatusSamples; 2] {
    let zero = Instant::now();
    let before = NodeStatus { uptime_ms: 1, cpu_micros: 10_000, ..NodeStatus::default() };
    let after = NodeStatus {
        uptime_ms: 10_001,
        cpu_micros: 15_000,
        reads: 110,
        writes: 3,
        hedges: 4,
        hints: 2,
        ..before.clone()
    };
    let samples = |at, status| {
        let unreachable = Err("timed out".to_owned());
        StatusSamples::from([(NodeId(1), Ok((at, status))), (NodeId(2), unreachable)])
    };
    [samples(zero, before), samples(zero + length, after)]
}

fn report(run: &RunSettings, cpu: Option<f64>, stats: LoadStats) -> BenchReport {
    let cluster = ClusterSummary { id: "0f".repeat(16), epoch: 1, nodes: 5, replicas: 3 };
    let machine = MachineInfo {
        cores: Some(2),
        processor: None,
        memory_bytes: Some(24 << 30),
        os: "linux 6.18".into(),
        arch: "x86_64".into(),
    };
    let quorum = Quorum::new(&run.quorum, 3).expect("valid settings");
    let measurements = RunMeasurements {
        configuration: Configuration::new(run, Some((quorum, quorum)), &Default::default()),
        rounds: None,
        datacenters: Vec::new(),
        elapsed: run.length,
        cpu,
        observed: Observed { nodes: nodes(run.length), ..Observed::default() },
        window: 64,
        overflowed: 0,
        stats,
        probes: Some(Probes {
            writes: 30,
            after: vec![
                ProbeDelayStats::new(0, 12, 10, 7),
                ProbeDelayStats::new(1000, 1040, 20, 20),
            ],
            failed: 1,
            skipped: 0,
            log: vec![ProbeSample {
                acked_us: 81_250,
                after_us: 12,
                written_by: 1,
                read_by: 3,
                fresh: false,
            }],
        }),
    };
    let preload = Some(Preload { keys: run.keys, seconds: 1.25 });
    BenchReport { cluster, machine, preload, ..BenchReport::new(run, measurements) }
}
