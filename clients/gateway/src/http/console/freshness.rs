//! Measures how soon a read sees a write. `console/freshness.js` shows the result.

use std::time::Duration;

use atoll_client::{
    Client, Kind, Options, StalenessPoint, StalenessProbe,
    bucket::{BucketSpec, Properties},
};
use atoll_output::{
    freshness::{self, DELAYS_US, ProbeDelayStats},
    object,
    traffic::RecentTraffic,
};
use futures_util::future::join_all;
use serde::Serialize;
use tokio::sync::Mutex;

use crate::http::problem::{HttpProblem, HttpResult};

const DURATION: Duration = Duration::from_secs(10);
const PROBES_PER_S: u32 = 200;

/// The bucket that holds the probes' keys. They are reused by the next measurement.
const BUCKET: &str = "console-probes";

/// The number of buckets whose traffic is requested at once.
const BUCKETS_PER_BATCH: usize = 32;

/// Runs one measurement at a time, because two would overwrite each other's keys.
#[derive(Default)]
pub(crate) struct Freshness {
    running: Mutex<()>,
}

impl Freshness {
    /// Runs the probes and returns a summary, one point per delay and the chart as HTML.
    pub(crate) async fn measure(
        &self,
        client: &Client,
        options: Options,
    ) -> HttpResult<impl Serialize + use<>> {
        let _running = self
            .running
            .try_lock()
            .map_err(|_| HttpProblem::busy("another measurement is running"))?;
        let failed = HttpProblem::before_write;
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
        let micros = |time: Duration| time.as_micros() as u64;
        let stats = |it: &StalenessPoint| {
            let fresh = (it.reads - it.stale).into();
            ProbeDelayStats::new(micros(it.delay), micros(it.actual_delay), it.reads.into(), fresh)
        };
        let points: Vec<ProbeDelayStats> = points.iter().map(stats).collect();
        Ok(object! {
            title: freshness::headline(&points),
            failed: failures,
            figure: freshness::figure(&points, &[]).map(|figure| figure.to_string()),
            points,
        })
    }
}

/// Returns the recent traffic and its staleness for each bucket in use that the caller may read.
pub(crate) async fn traffic(
    client: &Client,
    may_read: impl Fn(&str) -> bool,
) -> HttpResult<impl Serialize + 'static> {
    let registry =
        client.poll_buckets(Duration::from_secs(1)).await.map_err(HttpProblem::from_read)?;
    let live =
        registry.user_entries().filter(|(_, it)| !it.dropped && it.definition.kind != Kind::Strong);
    let names = live.map(|(_, entry)| entry.definition.name.to_string());
    let describe = async |bucket: String| {
        let traffic = RecentTraffic::fetch(client, &bucket).await?;
        let mix = traffic.to_string();
        let staleness = traffic.staleness.to_string();
        Some(object! { bucket, mix, staleness, traffic })
    };
    let names: Vec<String> = names.filter(|name| name != BUCKET && may_read(name)).collect();
    let mut buckets = Vec::new();
    for batch in names.chunks(BUCKETS_PER_BATCH) {
        buckets.extend(join_all(batch.iter().cloned().map(describe)).await.into_iter().flatten());
    }
    Ok(object! { buckets })
}
