//! Short sweeps against fake nodes.

use std::{cell::Cell, future::pending, time::Duration};

use atoll_bench::{BenchError, RunSettings, SweepReport, SweepSettings, sweep};
use atoll_client::ConsistencyLevel;

use crate::fake_cluster::{FakeCluster, FakeFault};

fn tiny(r: &[u8]) -> SweepSettings {
    let work = RunSettings {
        length: Duration::from_millis(500),
        warmup: Duration::ZERO,
        keys: 64,
        value_bytes: 100,
        ..RunSettings::default()
    };
    SweepSettings {
        workload: work,
        n: vec![3],
        r: r.iter().copied().map(ConsistencyLevel::Count).collect(),
        w: vec![ConsistencyLevel::Count(2)],
        max_staleness: Vec::new(),
        rates: vec![200, 400],
        overload: false,
    }
}

fn run_sweep(
    settings: &SweepSettings,
    stop: impl Future<Output = ()>,
    on_progress: impl FnMut(String),
) -> Result<SweepReport, BenchError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let nodes = FakeCluster::start(FakeFault::None);
        sweep(settings, &nodes.profile, stop, on_progress).await
    })
}

/// Each valid setting has a row with all rates and a computed fault tolerance. Invalid settings are
/// listed as skipped.
#[test]
fn each_setting_has_its_row() {
    let report = run_sweep(&tiny(&[1, 2, 4]), pending(), drop).unwrap();
    assert!(!report.interrupted);
    let settings: Vec<_> = report.rows.iter().map(|row| (row.n, row.r, row.w)).collect();
    assert_eq!(settings, [(3, 1, 2), (3, 2, 2)]);
    assert_eq!(report.skipped.iter().map(|it| it.r).collect::<Vec<_>>(), [4]);
    for row in &report.rows {
        assert_eq!(row.steps.iter().map(|step| step.rate).collect::<Vec<_>>(), [200, 400]);
        assert!(row.steps.contains(&row.knee) && row.knee.ops_per_s > 0.0, "{row:?}");
        let immediate = row.fresh_at_0.expect("the first probe has no delay");
        assert!(immediate.reads > 0 && immediate.fresh == immediate.reads, "{immediate:?}");
        assert_eq!((row.may_fail.read, row.may_fail.without_loss), (Some(3 - row.r), 1));
    }
    assert!(report.rows.iter().any(|row| row.on_front));
    let document = serde_json::to_string(&report).unwrap();
    let read: SweepReport = serde_json::from_str(&document).unwrap();
    assert_eq!((read.schema.as_str(), read.rows), ("atoll.bench-sweep/v2", report.rows));
}

/// A sweep interrupted during the second setting reports the first. One interrupted at the start
/// returns an error.
#[test]
fn interrupted_sweep_reports_the_finished_settings() {
    let second = Cell::new(false);
    let until_second = async {
        while !second.get() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let on_progress = |message: String| second.set(second.get() || message.starts_with("2 of 2"));
    let report = run_sweep(&tiny(&[1, 2]), until_second, on_progress).unwrap();
    assert!(report.interrupted);
    assert_eq!(report.rows.iter().map(|row| row.r).collect::<Vec<_>>(), [1]);
    assert!(matches!(run_sweep(&tiny(&[1]), async {}, drop), Err(BenchError::Interrupted)));
}

#[test]
fn overload_sweep_measures_every_rate() {
    let rates = vec![200, 400, 200];
    let settings = SweepSettings { overload: true, rates: rates.clone(), ..tiny(&[]) };
    let report = run_sweep(&settings, pending(), drop).unwrap();
    let [row] = &report.rows[..] else { panic!("r defaults to a majority: {:?}", report.rows) };
    assert_eq!(row.overload.iter().map(|step| step.arriving_per_s).collect::<Vec<_>>(), rates);
    for step in &row.overload {
        assert!(step.goodput_per_s > 0.0 && step.goodput_per_s <= step.sent_per_s, "{step:?}");
    }
}
