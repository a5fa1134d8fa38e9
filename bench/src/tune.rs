//! Recommends a setting for a bucket, from the latencies and the traffic that the nodes measure.
//!
//! [`atoll_advice`] predicts every setting, and [`verify`] measures the recommended one.

pub(crate) mod verify;

use std::rc::Rc;

use atoll_advice::{AdviceError, HopSamples, Observation, SampleFilter, WhatIf};
use atoll_client::{Kind, NodeId, Profile};
use atoll_output::traffic::RecentTraffic;
use atoll_ring::Datacenter;
use serde::Serialize;

use crate::{
    Advice, Assessment, BenchError, Goals, Measurement, RunSettings, Setting, SettingsError,
    WorkloadFile, hops::HopPoller, load::sites::Sites,
};

/// The number of recent requests from which their mix is used.
const REQUESTS_MIN: u64 = 50;

/// The question for [`tune`].
pub struct TuneSettings {
    /// The name of the bucket.
    pub bucket: String,
    /// The goals.
    pub goals: Goals,
    /// The fraction of requests that are reads. Default: that of the bucket's recent traffic.
    pub read_share: Option<f64>,
    /// The datacenter of the writers. Default: the client's.
    pub from: Option<Datacenter>,
    /// The datacenter of the readers. Default: that of the writers.
    pub read_from: Option<Datacenter>,
    /// The differences between the cluster to predict and the real one.
    pub what_if: WhatIf,
    /// The load of a verification, whose mix is also the default for `read_share`.
    pub workload: Option<Rc<WorkloadFile>>,
}

/// A recommendation with its basis.
#[derive(Debug, Serialize)]
pub struct TuneReport {
    /// `atoll.tune/v2`.
    pub schema: &'static str,
    /// The name of the bucket.
    pub bucket: String,
    /// Its number of replicas in each datacenter.
    pub n: u8,
    /// The datacenter of the writers. Omitted if the cluster has only one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<Datacenter>,
    /// The datacenter of the readers, likewise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_from: Option<Datacenter>,
    /// The assumed differences from the real cluster, as options. Omitted if there are none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub what_if: String,
    /// The bucket's recent requests and their staleness; `None` if it has had none.
    pub traffic: Option<RecentTraffic>,
    /// The number of latency samples behind the predictions.
    pub samples: u64,
    /// The age of the oldest sample in milliseconds.
    pub samples_age_ms: u32,
    /// The nodes that are down, isolated or unable to write. Settings that need them are left out.
    pub down: Vec<String>,
    /// The faults of the testnet. Omitted if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub conditions: Vec<String>,
    /// The bucket's present default.
    pub current: Setting,
    /// The recommendation.
    #[serde(flatten)]
    pub advice: Advice,
    /// The predictions for all settings.
    pub settings: Vec<Assessment>,
    /// The measurement of the recommended setting, if it was requested. Its `conditions` has the
    /// failures that were injected.
    pub verification: Option<Measurement>,
    /// Whether the caller has made the recommended setting the bucket's default.
    pub applied: bool,
    /// Whether the caller has stored the goals with the bucket.
    pub goals_stored: bool,
    /// The nodes that a verification lets fail, in this order.
    #[serde(skip)]
    pub nodes_to_fail: Vec<NodeId>,
    /// The temporary buckets that could not be dropped. Omitted if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub remaining_buckets: Vec<String>,
}

/// Predicts every setting of a bucket and recommends one. That takes up to four seconds.
///
/// # Errors
/// The bucket is unknown or strong, the assumed cluster is impossible, or too few nodes report
/// latencies; see [`BenchError`].
pub async fn tune(settings: &TuneSettings, profile: &Profile) -> Result<TuneReport, BenchError> {
    // The datacenters of an assumed layout need not exist.
    let existing = |name: Option<Datacenter>| {
        Vec::from_iter(name.filter(|_| settings.what_if.datacenters.is_none()))
    };
    let from = existing(settings.from);
    let read_from = existing(settings.read_from);
    let sites =
        Sites::connect(&RunSettings { from, read_from, ..Default::default() }, profile).await?;
    let observed = observe(settings, &sites, profile).await;
    let traffic = RecentTraffic::fetch(sites.first_client(), &settings.bucket).await;
    sites.close().await;
    let observed = observed?;
    let unavailable = observed.samples.unavailable();
    advise(settings, observed, traffic).map_err(|error| match error {
        AdviceError::Quorum(error) => BenchError::Quorum(error),
        AdviceError::WhatIf(reason) => SettingsError::WhatIf(reason).into(),
        AdviceError::NoSamples if unavailable.is_empty() => {
            BenchError::NoSamples(error.to_string())
        }
        AdviceError::NoSamples => BenchError::NoSamples(format!(
            "these nodes are unavailable: {}",
            unavailable.join(", ")
        )),
    })
}

/// Fetches the bucket and the latencies.
async fn observe(
    settings: &TuneSettings,
    sites: &Sites,
    profile: &Profile,
) -> Result<Observation, BenchError> {
    let client = sites.first_client();
    let name = settings.bucket.as_str();
    let (_, bucket) = client.bucket_named(name).await.map_err(BenchError::NoBucket)?;
    if bucket.kind == Kind::Strong {
        let reason =
            "all reads and writes use a majority and are never stale, so there is nothing to tune";
        return Err(SettingsError::Strong { reason }.into());
    }
    let is_unsynced = SampleFilter::new(&bucket, &settings.goals).is_unsynced;
    let clients = [0, sites.reader(0)].map(|site| sites.client(site, 0));
    let mut samples = HopSamples::default();
    let poller = HopPoller { clients, bucket: name, is_unsynced, since: None };
    poller.poll(&mut samples, true).await;
    // Only on a testnet is this process in the datacenter that it names.
    let named = [settings.from, settings.read_from.or(settings.from)];
    for (round_trips, name) in samples.clients.iter_mut().zip(named) {
        let is_assumed = settings.what_if.datacenters.is_some();
        if name.is_some() && !is_assumed && profile.simulated_wan.is_none() {
            round_trips.clear();
        }
    }
    let [writer, reader] = [0, sites.reader(0)].map(|site| sites.all[site].datacenter);
    Ok(Observation { view: client.view(), bucket, writer, reader, samples })
}

fn advise(
    settings: &TuneSettings,
    real: Observation,
    traffic: Option<RecentTraffic>,
) -> Result<TuneReport, AdviceError> {
    let mut observed = settings.what_if.apply(real)?;
    observed.writer = settings.from.unwrap_or(observed.writer);
    observed.reader = settings.read_from.unwrap_or(observed.writer);
    let current = observed.subject(settings.goals).current()?;
    let all = observed.assess_all(settings.goals)?;
    let mix = traffic.as_ref().filter(|it| it.reads + it.writes >= REQUESTS_MIN);
    let read_share = settings
        .read_share
        .or(settings.workload.as_ref().map(|it| it.read_ratio()))
        .or(mix.map(RecentTraffic::read_share));
    // Even a bucket that is only read or only written should have a good level for the other.
    let read_share = read_share.unwrap_or(0.5).clamp(0.01, 0.99);
    let Observation { view, bucket, writer, reader, samples } = &observed;
    let (from, read_from) = view.has_several_datacenters().then_some((*writer, *reader)).unzip();
    Ok(TuneReport {
        schema: "atoll.tune/v2",
        bucket: settings.bucket.clone(),
        n: bucket.replication(view).n,
        from,
        read_from,
        what_if: settings.what_if.to_string().trim().into(),
        traffic,
        samples: samples.count,
        samples_age_ms: samples.age_ms,
        down: samples.unavailable(),
        conditions: Vec::new(),
        current,
        advice: Advice::new(&all, settings.goals, read_share, Some(current)),
        settings: all,
        verification: None,
        applied: false,
        goals_stored: false,
        nodes_to_fail: observed.nodes_to_fail(),
        remaining_buckets: Vec::new(),
    })
}

#[cfg(test)]
mod tests;
