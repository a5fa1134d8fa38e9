//! Tests that probes against fake nodes detect when a write becomes visible.

use std::{sync::atomic::Ordering, time::Duration};

use atoll_bench::{BenchReport, LoadPace, PROBE_RATE_DEFAULT, Probes, Probing, RunSettings, run};

use crate::fake_cluster::{FakeCluster, FakeFault};

/// Runs until the nodes have served `reads` reads, however long that takes.
fn probed(fault: FakeFault, probing: Probing, reads: u64) -> (BenchReport, Probes) {
    let settings = RunSettings {
        length: Duration::from_secs(3600),
        warmup: Duration::ZERO,
        pace: LoadPace::Closed(Some(8)),
        keys: 40,
        value_bytes: 100,
        timeout: Duration::from_secs(30),
        probing: Some(probing),
        ..RunSettings::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let report = runtime.block_on(async {
        let nodes = FakeCluster::start(fault);
        let enough = async {
            while nodes.reads.load(Ordering::Relaxed) < reads {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let report = run(&settings, &nodes.profile, enough).await.unwrap();
        let created = if settings.is_without_load() { 1 } else { 2 };
        assert_eq!(nodes.temporary_buckets(), (0, created), "an interrupted run drops them too");
        report
    });
    let probes = report.probes.clone().expect("probing was enabled");
    (report, probes)
}

fn probes_at(after: &[Duration], rate: u32) -> Probing {
    Probing { after: after.into(), rate: Some(rate), alone: true, ..Probing::default() }
}

/// Each delay also receives its share of the probes.
#[test]
fn correct_cluster_is_fresh_at_every_delay() {
    let times = [0, 100, 2500].map(Duration::from_micros);
    let (report, probes) = probed(FakeFault::None, probes_at(&times, 1000), 1000);
    assert_eq!((report.reads.count, report.writes.count), (0, 0), "there was no load");
    assert_eq!((probes.failed, probes.skipped), (0, 0));
    assert_eq!(probes.after.iter().map(|probed| probed.t_us).collect::<Vec<_>>(), [0, 100, 2500]);
    for probed in &probes.after {
        assert!(probed.reads > 50 && probed.fresh == probed.reads, "{probed:?}");
        assert!(probed.sent_us >= probed.t_us, "{probed:?}");
    }
}

/// One of three nodes lags, so a third of the immediate probes are stale, whichever node
/// coordinated the write. After the lag, none is stale.
#[test]
fn lagging_node_is_stale_only_at_delays_below_its_lag() {
    // The lag is long, so that an immediate probe is within it even on a loaded machine.
    let lag = Duration::from_secs(2);
    let (_, probes) =
        probed(FakeFault::OneLagsBehind(lag), probes_at(&[Duration::ZERO, 2 * lag], 500), 3500);
    let [immediate, later] = probes.after[..] else { panic!("{probes:?}") };
    let share = immediate.share().unwrap();
    assert!((0.5..0.8).contains(&share), "{immediate:?}");
    assert!(
        immediate.confidence_interval.low < share && share < immediate.confidence_interval.high,
        "{immediate:?}"
    );
    assert!(later.reads > 100 && later.fresh == later.reads, "{later:?}");
}

/// No probe is counted in the load's statistics.
#[test]
fn probes_under_load_are_rate_limited() {
    let (report, probes) = probed(FakeFault::None, Probing::default(), 4000);
    let (operations, started) =
        (report.reads.count + report.writes.count, probes.writes + probes.failed);
    let planned = (report.seconds * f64::from(PROBE_RATE_DEFAULT)) as u64;
    assert!(
        (1..=2 * planned + 2).contains(&started),
        "{started} probes for {operations} operations, {planned} planned"
    );
    assert_eq!(report.staleness.checked, report.reads.count);
}

#[test]
fn writes_that_never_become_visible_are_never_fresh() {
    let (_, probes) = probed(FakeFault::EmptyReads, probes_at(&[Duration::ZERO], 1000), 2000);
    assert!(probes.writes > 0 && probes.after[0].fresh == 0);
}
