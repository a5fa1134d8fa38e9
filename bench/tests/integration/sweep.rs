//! Tiny sweeps against nodes that pretend.

use std::{cell::Cell, future::pending, time::Duration};

use atoll_bench::{Run, RunError, Sweep, SweepReport, sweep};

use crate::standin::{Fault, StandIn};

fn tiny(r: &[u8]) -> Sweep {
    let work = Run {
        length: Duration::from_millis(500),
        warmup: Duration::ZERO,
        keys: 64,
        value_bytes: 100,
        ..Run::default()
    };
    Sweep { work, n: vec![3], r: r.into(), w: vec![2], rates: vec![200, 400], overload: false }
}

fn swept(
    settings: &Sweep,
    stop: impl Future<Output = ()>,
    say: impl FnMut(String),
) -> Result<SweepReport, RunError> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(async {
        let nodes = StandIn::start(Fault::None);
        sweep(settings, &nodes.profile, stop, say).await
    })
}

/// Each setting that can be has a row with all rates, the others are named, and what fails is worked out by arithmetic.
#[test]
fn each_setting_has_its_row() {
    let report = swept(&tiny(&[1, 2, 4]), pending(), drop).unwrap();
    assert!(!report.interrupted);
    let settings: Vec<_> = report.rows.iter().map(|row| (row.n, row.r, row.w)).collect();
    assert_eq!(settings, [(3, 1, 2), (3, 2, 2)]);
    assert_eq!(report.skipped.iter().map(|it| it.r).collect::<Vec<_>>(), [4]);
    for row in &report.rows {
        assert_eq!(row.steps.iter().map(|step| step.rate).collect::<Vec<_>>(), [200, 400]);
        assert!(row.steps.contains(&row.knee) && row.knee.ops_per_s > 0.0, "{row:?}");
        let at_once = row.fresh_at_0.expect("probes read at once first");
        assert!(at_once.reads > 0 && at_once.fresh == at_once.reads, "{at_once:?}");
        assert_eq!((row.may_fail.read, row.may_fail.without_loss), (Some(3 - row.r), 1));
    }
    assert!(report.rows.iter().any(|row| row.on_front));
    let document = serde_json::to_string(&report).unwrap();
    let read: SweepReport = serde_json::from_str(&document).unwrap();
    assert_eq!((read.schema.as_str(), read.rows), ("atoll.bench-sweep/v1", report.rows));
}

/// Stopped while the second setting is measured: the first one is reported. Stopped before: there is nothing to report.
#[test]
fn an_interrupted_sweep_reports_what_it_has() {
    let second = Cell::new(false);
    let until_second = async {
        while !second.get() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    let say = |what: String| second.set(second.get() || what.starts_with("2 of 2"));
    let report = swept(&tiny(&[1, 2]), until_second, say).unwrap();
    assert!(report.interrupted);
    assert_eq!(report.rows.iter().map(|row| row.r).collect::<Vec<_>>(), [1]);
    assert!(matches!(swept(&tiny(&[1]), async {}, drop), Err(RunError::Interrupted)));
}

#[test]
fn overload_sweep_measures_every_rate_and_reads_keys_back() {
    let rates = vec![200, 400, 200];
    let settings = Sweep { overload: true, rates: rates.clone(), ..tiny(&[]) };
    let report = swept(&settings, pending(), drop).unwrap();
    let [row] = &report.rows[..] else { panic!("r defaults to a majority: {:?}", report.rows) };
    assert_eq!(row.overload.iter().map(|step| step.arriving_per_s).collect::<Vec<_>>(), rates);
    for step in &row.overload {
        assert!(step.goodput_per_s > 0.0 && step.goodput_per_s <= step.sent_per_s, "{step:?}");
        let read_back = step.read_back.expect("every step is verified");
        assert_eq!((read_back.keys, read_back.lost), (64, 0));
    }
}
