//! Measures how soon a read sees a write. `console/freshness.js` draws the result.

use std::time::Duration;

use atoll_client::{
    Client, Kind, Options, StalenessPoint, StalenessProbe,
    bucket::{BucketSpec, Properties},
};
use atoll_output::object;
use serde::Serialize;
use tokio::sync::Mutex;

use crate::http::problem::{HttpProblem, RequestKind};

/// A claim about 99.9 % of reads needs about 3,000 reads without a stale one.
const DURATION: Duration = Duration::from_secs(10);
const PROBES_PER_S: u32 = 320;

/// Delays from the acknowledgement of a write to the read, in microseconds.
const DELAYS_US: [u64; 12] =
    [0, 100, 200, 500, 1000, 2000, 5000, 10_000, 20_000, 50_000, 100_000, 200_000];

/// The share of fresh reads that the title reports on.
const TARGET: f64 = 0.999;

/// The bucket that holds the probes' keys. They are reused by the next measurement.
const BUCKET: &str = "console-probes";

/// Runs one measurement at a time, because two would overwrite each other's keys.
#[derive(Default)]
pub(crate) struct Freshness {
    running: Mutex<()>,
}

impl Freshness {
    /// Runs the probes and returns a summary and one point per delay.
    pub(crate) async fn measure(
        &self,
        client: &Client,
        options: Options,
    ) -> Result<impl Serialize + use<>, HttpProblem> {
        let busy = |_| HttpProblem::busy("another measurement is running");
        let _running = self.running.try_lock().map_err(busy)?;
        let failed = |error| HttpProblem::from_error(RequestKind::BeforeWrite, &error);
        let bucket = BucketSpec {
            name: BUCKET.to_owned(),
            kind: Kind::Register,
            n: None,
            datacenters: Vec::new(),
            layout: Default::default(),
            properties: Properties::default(),
        };
        client.create_bucket(bucket, &Options::default()).await.map_err(failed)?;
        let probe = StalenessProbe {
            delays: DELAYS_US.map(Duration::from_micros).into(),
            interval: Duration::from_secs(1) / PROBES_PER_S,
            duration: DURATION,
        };
        let options = Options { bucket: Some(BUCKET.to_owned()), ..options };
        let mut points = client.probe_staleness(&probe, &options).await.map_err(failed)?;
        let failures: u32 = points.iter().map(|point| point.failed).sum();
        points.retain(|point| point.reads > 0);
        let document = |point: &StalenessPoint| {
            let (low, high) = fresh_interval(point.reads, point.stale);
            object! {
                delay_ms: milliseconds(point.delay),
                actual_delay_ms: milliseconds(point.actual_delay),
                reads: point.reads,
                stale: point.stale,
                fresh_low: low,
                fresh_high: high,
            }
        };
        Ok(object! {
            title: title(&points),
            failed: failures,
            points: points.iter().map(document).collect::<Vec<_>>(),
        })
    }
}

/// Summarizes the result. The title names a percentage only if there were enough reads to
/// support it with 95 % confidence.
fn title(points: &[StalenessPoint]) -> String {
    if points.is_empty() {
        return "No probe succeeded".into();
    }
    // Pool the delays from the longest one downwards while each meets the target by itself.
    let meets_target = |point: &&StalenessPoint| {
        f64::from(point.reads - point.stale) / f64::from(point.reads) >= TARGET
    };
    let fresh: Vec<_> = points.iter().rev().take_while(meets_target).collect();
    let Some(first) = fresh.last() else {
        return "Some reads are stale for longer than was measured".into();
    };
    let reads: u32 = fresh.iter().map(|point| point.reads).sum();
    let lower_bound = match fresh.iter().map(|point| point.stale).sum() {
        0 => 1.0 - 3.0 / f64::from(reads), // the rule of three
        stale => fresh_interval(reads, stale).0,
    };
    let share = if lower_bound >= TARGET { "99.9 % of reads" } else { "Nearly all reads" };
    match first.delay {
        Duration::ZERO => format!("{share} are fresh immediately"),
        delay => format!("{share} are fresh after {} ms", milliseconds(delay)),
    }
}

/// Returns the 95 % Wilson score interval of the share of fresh reads.
fn fresh_interval(reads: u32, stale: u32) -> (f64, f64) {
    const Z: f64 = 1.959_964;
    let n = f64::from(reads);
    let share = f64::from(reads - stale) / n;
    let center = share + Z * Z / (2.0 * n);
    let radius = Z * (share * (1.0 - share) / n + Z * Z / (4.0 * n * n)).sqrt();
    let bound = |value: f64| (value / (1.0 + Z * Z / n)).clamp(0.0, 1.0);
    (bound(center - radius), bound(center + radius))
}

fn milliseconds(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1000.0
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the title for these numbers of reads and stale reads at 0, 1, 2, ... ms.
    fn title_for(counts: &[(u32, u32)]) -> String {
        let point = |(&(reads, stale), ms): (&(u32, u32), u64)| StalenessPoint {
            delay: Duration::from_millis(ms),
            reads,
            stale,
            ..StalenessPoint::default()
        };
        title(&counts.iter().zip(0..).map(point).collect::<Vec<_>>())
    }

    #[test]
    fn title_claims_only_what_the_sample_supports() {
        assert_eq!(title_for(&[(1600, 0), (1600, 0)]), "99.9 % of reads are fresh immediately");
        assert_eq!(title_for(&[(1600, 9), (1600, 0)]), "Nearly all reads are fresh after 1 ms");
        assert_eq!(title_for(&[(1600, 1), (1600, 1)]), "Nearly all reads are fresh immediately");
        assert!(title_for(&[(9000, 0), (100, 1)]).starts_with("Some reads are stale"));
        assert_eq!(title_for(&[]), "No probe succeeded");
    }

    #[test]
    fn interval_matches_a_published_example() {
        // Newcombe, Statistics in Medicine 17 (1998), table II: 81 of 263.
        let (low, high) = fresh_interval(263, 263 - 81);
        assert!((low - 0.2553).abs() < 1e-4 && (high - 0.3662).abs() < 1e-4, "{low} {high}");
    }
}
