//! Probes against nodes that pretend: do they find out when a write can be seen?

use std::{sync::atomic::Ordering, time::Duration};

use atoll_bench::{OPERATIONS_PER_PROBE, Pace, Probes, Probing, Report, Run, run};

use crate::standin::{Fault, LAG, StandIn};

/// A run that ends when the nodes have answered so many reads, however long a busy machine takes for that.
fn probed(fault: Fault, probing: Probing, reads: u64) -> (Report, Probes) {
    let settings = Run {
        length: Duration::from_secs(3600),
        warmup: Duration::ZERO,
        pace: Pace::Closed(Some(8)),
        keys: 40,
        value_bytes: 100,
        timeout: Duration::from_secs(30),
        probing: Some(probing),
        ..Run::default()
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let report = runtime.block_on(async {
        let nodes = StandIn::start(fault);
        let enough = async {
            while nodes.reads.load(Ordering::Relaxed) < reads {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        run(&settings, &nodes.profile, enough).await.unwrap()
    });
    let probes = report.probes.clone().expect("they were asked for");
    (report, probes)
}

fn at(after: &[Duration], rate: u32) -> Probing {
    Probing { after: after.into(), rate: Some(rate), alone: true }
}

/// A store that keeps its promises shows every write at once, and each time has its share of the probes.
#[test]
fn an_honest_cluster_is_fresh_at_once() {
    let times = [0, 100, 2500].map(Duration::from_micros);
    let (report, probes) = probed(Fault::None, at(&times, 1000), 1000);
    assert_eq!((report.reads.count, report.writes.count), (0, 0), "there was no load");
    assert_eq!((probes.failed, probes.skipped), (0, 0));
    assert_eq!(probes.after.iter().map(|probed| probed.t_us).collect::<Vec<_>>(), [0, 100, 2500]);
    for probed in &probes.after {
        assert!(probed.reads > 50 && probed.fresh == probed.reads, "{probed:?}");
        assert!(probed.sent_us >= probed.t_us, "{probed:?}");
    }
    let from = probes.fresh_from(0.9).unwrap();
    assert_eq!((from.t_us, from.reads, from.certain), (0, probes.writes, true));
}

/// One node of three shows what was there a while ago, and a probe that reads at once meets it in a third of the cases,
/// whoever has coordinated the write. After that while nobody is stale.
#[test]
fn a_node_that_lags_is_found_at_the_times_before_its_lag() {
    let (_, probes) = probed(Fault::OneLagsBehind, at(&[Duration::ZERO, 2 * LAG], 500), 1500);
    let [at_once, later] = probes.after[..] else { panic!("{probes:?}") };
    let share = at_once.share().unwrap();
    assert!((0.5..0.8).contains(&share), "{at_once:?}");
    assert!(at_once.likely.low < share && share < at_once.likely.high, "{at_once:?}");
    assert!(later.reads > 100 && later.fresh == later.reads, "{later:?}");
    assert_eq!(probes.fresh_from(0.9).unwrap().t_us, later.t_us);
}

/// Beside a load the probes are few: about one for so many operations, and in no figure of the load.
#[test]
fn probes_beside_a_load_are_few() {
    let (report, probes) = probed(Fault::None, Probing::default(), 4000);
    let (operations, begun) =
        (report.reads.count + report.writes.count, probes.writes + probes.failed);
    let planned = operations / u64::from(OPERATIONS_PER_PROBE) + (report.seconds * 10.0) as u64; // a slow load has ten per second all the same
    assert!(
        (1..=2 * planned + 2).contains(&begun),
        "{begun} beside {operations}, {planned} planned"
    );
    assert_eq!(report.staleness.judged, report.reads.count);
}

/// Nodes that show nothing: every probe is stale, and nothing is made up about when that ends.
#[test]
fn what_is_never_seen_is_never_fresh() {
    let (_, probes) = probed(Fault::Amnesia, at(&[Duration::ZERO], 1000), 300);
    assert!(probes.writes > 0 && probes.after[0].fresh == 0);
    assert_eq!(probes.fresh_from(0.5), None);
}
