//! Resolves the bucket of a run and adapts the settings to it.
//!
//! In a **strong** bucket, a key has one value, agreed by a majority of its owners. There are no
//! quorum options and writes need no context, so every worker writes every key without reading
//! first. A read-modify-write is conditional on the revision that it read. If another write came
//! first, the condition fails, which counts as a [conflict](crate::Conflicts) and not as a failure.

use atoll_client::{
    Client, ConsistencyLevel, ErrorCode, Kind, QuorumRequest, RequestError,
    bucket::{BucketId, Definition, Layout},
};
use atoll_ring::{Quorum, Replication, View};

use crate::{
    BenchError, Requests, RunSettings, SettingsError,
    load::sites::{overlaps, strict},
};

/// The properties of a bucket that the load generator needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BenchBucket {
    /// The ID, which determines the placement of keys.
    pub id: BucketId,
    /// The owners that store it.
    pub replication: Replication,
    /// True for a strong bucket.
    pub is_strong: bool,
}

impl BenchBucket {
    /// Looks up the bucket of a run, and returns it with the effective settings.
    ///
    /// # Errors
    /// Fails if the bucket does not exist or does not support the settings. Nothing was written.
    pub async fn find(
        run: &RunSettings,
        client: &Client,
    ) -> Result<(BenchBucket, RunSettings), BenchError> {
        let mut run = run.clone();
        if let (None, Some((name, kind))) = (&run.bucket, run.requests.bucket()) {
            let layout = Layout { sorted: run.requests.uses_rows(), ..Layout::default() };
            let kind = if kind == Kind::Set { Kind::Flag } else { kind }; // One row per element.
            super::create_bucket(client, (name, kind, None), layout).await?;
            run.bucket = Some(name.into());
        }
        let view = client.view();
        let name = match &run.bucket {
            Some(name) => name.as_str(),
            // The checks of these runs depend on the bucket's default levels.
            None if view.has_several_datacenters() || run.max_staleness.is_some() => "default",
            None => {
                let (id, default) =
                    client.bucket_named("default").await.map_err(BenchError::NoBucket)?;
                let replication = default.replication();
                return Ok((BenchBucket { id, replication, is_strong: false }, run));
            }
        };
        let (id, definition) = client.bucket_named(name).await.map_err(BenchError::NoBucket)?;
        if run.max_staleness.is_some() && run.quorum.r.is_none() {
            let request = QuorumRequest { datacenter: Some(client.datacenter()), ..run.quorum };
            run.quorum.r = Some(default_bounded_level(&request, &definition, &view));
        }
        let is_strong = definition.kind == Kind::Strong;
        let bucket = BenchBucket { id, replication: definition.replication(), is_strong };
        Ok((bucket, run.for_bucket(&definition)?))
    }
}

/// Returns the level of a bounded read that names none: `each-quorum`, or `all` if that would not
/// cover the bucket's default writes.
fn default_bounded_level(
    run: &QuorumRequest,
    bucket: &Definition,
    view: &View,
) -> ConsistencyLevel {
    let r = Some(ConsistencyLevel::EachQuorum);
    let request = QuorumRequest { n: run.n, r, datacenter: run.datacenter, ..Default::default() };
    let request =
        strict(&bucket.properties.fill(&request, view.replica_count(bucket.replication())));
    match Quorum::resolve(&request, view, bucket.replication()) {
        Ok(quorum) if !overlaps(&quorum, &quorum) => ConsistencyLevel::All,
        Ok(_) | Err(_) => ConsistencyLevel::EachQuorum,
    }
}

impl RunSettings {
    /// Returns the effective settings in this bucket.
    fn for_bucket(&self, bucket: &Definition) -> Result<RunSettings, SettingsError> {
        let scans = self.requests == Requests::Scans;
        if self.requests.uses_rows() != bucket.layout.sorted {
            return Err(SettingsError::Workload(match self.requests.uses_rows() {
                true => "needs a sorted bucket, or for sets one of kind set",
                false => "does not support a sorted bucket; use --workload e",
            }));
        }
        let needed = self.requests.bucket().map(|(_, kind)| kind);
        let needed = needed.filter(|_| !scans || bucket.kind != Kind::Strong);
        let is_plain = matches!(bucket.kind, Kind::Register | Kind::Strong);
        if !needed.map_or(is_plain, |needed| needed == atoll_client::public_kind(bucket)) {
            let needed = needed.map_or("register or strong".into(), |kind| kind.to_string());
            return Err(SettingsError::Kind { kind: bucket.kind, needed });
        }
        match bucket.kind {
            Kind::Strong => {
                let unsupported = [
                    (self.max_staleness.is_some(), STRONG_STALENESS_ERROR),
                    (self.quorum != QuorumRequest::default(), STRONG_QUORUM_ERROR),
                    (self.probing.is_some(), STRONG_PROBES_ERROR),
                ];
                match unsupported.into_iter().find(|(is_chosen, _)| *is_chosen) {
                    Some((_, reason)) => Err(SettingsError::Strong { reason }),
                    None => Ok(RunSettings { shared_keys: true, ..self.clone() }),
                }
            }
            _ => {
                self.check_writers()?;
                let quorum = bucket.properties.fill(&self.quorum, bucket.n);
                Ok(RunSettings { quorum, ..self.clone() })
            }
        }
    }
}

const STRONG_QUORUM_ERROR: &str = "all reads and writes use a majority, so n, r, w, pr, pw, dw, \
                                   sloppy and strict have no meaning; remove them";
const STRONG_STALENESS_ERROR: &str = "its reads are never stale; remove --max-staleness";
const STRONG_PROBES_ERROR: &str = "every read returns all acknowledged writes, so there is nothing \
                                   to probe; remove the probe options";

/// Returns true if a conditional write failed because the key changed after it was read.
pub(crate) fn is_conflict(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure) if failure.code == ErrorCode::ConditionNotMet)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_client::bucket::{BucketName, Properties};

    use super::*;
    use crate::{LoadPace, Probing};

    fn for_bucket(kind: Kind, run: &RunSettings) -> Result<RunSettings, String> {
        let properties =
            Properties { r: Some(ConsistencyLevel::Count(1)), ..Properties::default() };
        let properties = if kind == Kind::Strong { Properties::default() } else { properties };
        let definition = Definition {
            name: BucketName::try_from("b".to_owned()).unwrap(),
            kind,
            n: 3,
            datacenters: atoll_wire::bucket::PinnedDatacenters::default(),
            layout: Default::default(),
            generation: 0,
            properties,
        };
        run.for_bucket(&definition).map_err(|error| error.to_string())
    }

    /// Unsupported settings are rejected with a reason, and all writers can share one key.
    #[test]
    fn strong_bucket_rejects_quorum_and_probe_settings() {
        let one_key = RunSettings { keys: 1, bucket: Some("b".into()), ..RunSettings::default() };
        one_key.check().unwrap();
        assert!(for_bucket(Kind::Strong, &one_key).unwrap().shared_keys);
        let refused = |run: RunSettings, reason: &str| {
            let message = for_bucket(Kind::Strong, &run).unwrap_err();
            assert!(
                message.starts_with("the bucket is strong: ") && message.contains(reason),
                "{message}"
            );
        };
        for quorum in [
            QuorumRequest { n: Some(3), ..QuorumRequest::default() },
            QuorumRequest { w: Some(ConsistencyLevel::All), ..QuorumRequest::default() },
            QuorumRequest { sloppy: Some(true), ..QuorumRequest::default() },
        ] {
            refused(RunSettings { quorum, ..one_key.clone() }, "no meaning");
        }
        let probing = Probing { after: vec![Duration::ZERO], ..Probing::default() };
        refused(RunSettings { probing: Some(probing), ..one_key }, "nothing to probe");
    }

    /// In other buckets each writer needs its own key, and unset quorums take the bucket's
    /// defaults.
    #[test]
    fn eventual_bucket_supplies_default_quorums() {
        let run = RunSettings { bucket: Some("b".into()), ..RunSettings::default() };
        assert_eq!(
            for_bucket(Kind::Register, &run).unwrap().quorum.r,
            Some(ConsistencyLevel::Count(1))
        );
        let few = RunSettings { keys: 7, pace: LoadPace::Closed(Some(8)), ..run.clone() };
        assert!(for_bucket(Kind::Register, &few).unwrap_err().contains("7 keys cannot be divided"));
        assert!(for_bucket(Kind::Counter, &run).unwrap_err().contains("counter"));
    }
}
