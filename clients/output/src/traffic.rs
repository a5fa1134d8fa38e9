//! The real traffic of a bucket, and the staleness that the nodes have measured for it.

use std::{collections::BTreeMap, fmt, time::Duration};

use atoll_client::{Client, NodeId, TrafficCounts, TrafficReport};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use crate::format::{approximate_ms, counted, grouped, significant};

/// The time that a node has to report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// A node's recent counts are left out if they ended this long before those of another node.
const OUTDATED_MS: u64 = 60_000;

/// Returns the reports of the members that respond.
pub async fn reports(client: &Client, bucket: &str) -> BTreeMap<NodeId, TrafficReport> {
    let nodes: Vec<NodeId> = client.view().member_ids().collect();
    let ask = async |node| Some((node, client.traffic(node, bucket, REPORT_TIMEOUT).await.ok()?));
    join_all(nodes.into_iter().map(ask)).await.into_iter().flatten().collect()
}

/// The requests to a bucket in the latest minute in which it was in use.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RecentTraffic {
    /// The number of successful reads.
    pub reads: u64,
    /// The number of successful writes.
    pub writes: u64,
    /// The time that the counts cover, in seconds.
    pub span_s: u64,
    /// The time since the last request, in seconds.
    pub age_s: u64,
    /// The number of members that did not report, whose requests are missing.
    pub silent_nodes: usize,
    /// The outcomes of the sampled reads.
    pub staleness: SampledStaleness,
}

impl RecentTraffic {
    /// Adds up the reports of all nodes. Returns `None` if no node has served the bucket.
    pub async fn fetch(client: &Client, bucket: &str) -> Option<RecentTraffic> {
        let mut reports = reports(client, bucket).await;
        let silent_nodes = client.view().members().len().saturating_sub(reports.len());
        reports.retain(|_, report| report.recent.reads > 0 || report.recent.writes > 0);
        let age_ms = reports.values().map(|report| report.age_ms).min()?;
        let mut counts = TrafficCounts::default();
        let mut span_ms = 0;
        for report in reports.values().filter(|report| report.age_ms - age_ms < OUTDATED_MS) {
            counts.add(&report.recent);
            span_ms = span_ms.max(report.span_ms);
        }
        Some(RecentTraffic {
            reads: counts.reads,
            writes: counts.writes,
            span_s: span_ms.div_ceil(1000),
            age_s: age_ms / 1000,
            silent_nodes,
            staleness: SampledStaleness::new(&counts),
        })
    }

    /// Returns the fraction of the requests that were reads.
    pub fn read_share(&self) -> f64 {
        self.reads as f64 / (self.reads as f64 + self.writes as f64)
    }
}

/// Describes the mix and the age of the requests.
impl fmt::Display for RecentTraffic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let percent = self.read_share() * 100.0;
        let all = self.reads.saturating_add(self.writes);
        write!(f, "{percent:.0} % reads ({} in {} s", counted(all, "request"), self.span_s)?;
        if self.silent_nodes > 0 {
            write!(f, ", without {} of the nodes", self.silent_nodes)?;
        }
        match Duration::from_secs(self.age_s) {
            age if age.as_secs() < 5 => f.write_str(")"),
            age => write!(f, ", {} ago)", humantime::format_duration(age)),
        }
    }
}

/// The staleness of the reads that the nodes have sampled. See [`TrafficCounts`] for the terms.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct SampledStaleness {
    /// The reads that were compared with the owners.
    pub sampled: u64,
    /// The sampled reads that missed a write acknowledged before they began.
    pub stale: u64,
    /// The sampled reads that an unreachable owner could not check at once.
    pub incomplete: u64,
    /// The estimated fraction of all reads that were stale; `None` without samples.
    pub share: Option<f64>,
    /// The median and the maximum of the time by which a read was stale, in milliseconds.
    pub stale_by_p50_ms: Option<f64>,
    /// See `stale_by_p50_ms`.
    pub stale_by_max_ms: Option<f64>,
}

impl SampledStaleness {
    /// Summarizes the counts of one or more nodes.
    pub fn new(counts: &TrafficCounts) -> SampledStaleness {
        let ms =
            |one_in| Some(significant(counts.stale_by.tail_quantile(one_in)?.as_secs_f64() * 1e3));
        SampledStaleness {
            sampled: counts.sampled,
            stale: counts.stale,
            incomplete: counts.incomplete,
            share: counts.stale_share(),
            stale_by_p50_ms: ms(2),
            stale_by_max_ms: ms(u64::MAX),
        }
    }
}

/// Describes the result in one sentence without a final period.
impl fmt::Display for SampledStaleness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sampled = grouped(self.sampled);
        let stale = grouped(self.stale);
        match self.share.map(|share| share * 100.0) {
            None => return f.write_str("no read was sampled"),
            Some(0.0) => write!(f, "none of {sampled} sampled reads missed an acknowledged write")?,
            Some(percent) => {
                let digits = (1.0 - percent.log10().floor()).clamp(0.0, 4.0) as usize;
                write!(f, "{percent:.digits$} % of reads missed an acknowledged write")?;
                if let Some((median, most)) = self.stale_by_p50_ms.zip(self.stale_by_max_ms) {
                    let [median, most] = [median, most].map(approximate_ms);
                    write!(f, ", typically by {median} ms and at most by {most} ms")?;
                }
                write!(f, " ({stale} of {sampled} samples)")?;
            }
        }
        match self.incomplete {
            0 => Ok(()),
            count => {
                write!(f, "; {} samples could not be compared with every replica", grouped(count))
            }
        }
    }
}
