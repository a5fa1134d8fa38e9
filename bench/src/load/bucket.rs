//! Resolves the bucket of a run and adapts the settings to it.
//!
//! Unless a run names a bucket, it creates one like `default` and drops it afterwards. Its probes
//! have a bucket of their own too, so that the nodes' statistics show only the load.
//!
//! In a **strong** bucket, a key has one value, agreed by a majority of its owners. There are no
//! quorum options and writes need no context, so every worker writes every key without reading
//! first. A read-modify-write is conditional on the revision that it read. If another write came
//! first, the condition fails, which counts as a [conflict](crate::Conflicts) and not as a failure.

use std::time::Duration;

use atoll_advice::{overlaps, strict};
use atoll_client::{
    Client, ConsistencyLevel, ErrorCode, Kind, Options, QuorumRequest, RequestError,
    bucket::{BucketId, BucketSpec, DEFAULT_BUCKET, Definition, Properties},
};
use atoll_ring::{Datacenter, NodeId, Quorum, Replication, View};
use atoll_wire::BucketChangeReply;
use futures_util::future::join_all;

use crate::{BenchError, Requests, RunSettings, SettingsError};

/// The properties of a bucket that the load generator needs.
#[derive(Clone, Copy)]
pub(crate) struct BenchBucket {
    /// The owners that store it.
    pub replication: Replication,
    /// True for a strong bucket.
    pub is_strong: bool,
}

/// The buckets that a benchmark has created and must drop.
#[derive(Default)]
pub(crate) struct OwnBuckets(Vec<(BucketId, String)>);

impl OwnBuckets {
    /// Creates a bucket with the replicas and the request defaults of `template`, and returns its
    /// name.
    pub async fn create(
        &mut self,
        client: &Client,
        template: &Definition,
        run: &RunSettings,
    ) -> Result<String, BenchError> {
        let Properties { r, w, pr, pw, dw, sloppy, repair, max_staleness_ms, .. } =
            template.properties;
        let properties =
            Properties { r, w, pr, pw, dw, sloppy, repair, max_staleness_ms, ..Default::default() };
        let name = temporary_name();
        let kind = run.kind();
        // The replicas of a datacenter may have been reduced since the template was created.
        let view = client.view();
        let replication = template.replication(&view);
        let most = view.max_replicas_in(replication.datacenters).max(1);
        let spec = BucketSpec {
            name: name.clone(),
            kind,
            n: Some(replication.n.min(most)),
            datacenters: template.pin(&view).names(),
            layout: run.layout(),
            properties: if kind == Kind::Strong { Properties::default() } else { properties },
        };
        let create = async |options| client.create_bucket(spec.clone(), &options).await;
        let id = change_everywhere(create).await.map_err(BenchError::Bucket)?;
        self.0.push((id, name.clone()));
        Ok(name)
    }

    /// Returns the name and the definition of the bucket that a run names, or else of a new one
    /// like `template`. A run that writes nothing reads `default` itself.
    pub async fn find_or_create(
        &mut self,
        client: &Client,
        run: &RunSettings,
        template: &str,
    ) -> Result<(String, Definition), BenchError> {
        let find = async |name: &str| client.bucket_named(name).await.map_err(BenchError::NoBucket);
        let name = match &run.bucket {
            Some(name) => name.clone(),
            None if !run.preload
                && run.read_ratio == 1.0
                && run.probing.is_none()
                && run.shape.kind.is_none() =>
            {
                DEFAULT_BUCKET.into()
            }
            None => self.create(client, &find(template).await?.1, run).await?,
        };
        let (_, definition) = find(&name).await?;
        Ok((name, definition))
    }

    /// Gives up the responsibility for a bucket, whose data is needed later.
    pub fn keep(&mut self, name: &str) {
        self.0.retain(|(_, own)| own != name);
    }

    /// Drops the buckets, and returns the names of those that could not be dropped.
    pub async fn remove(self, client: &Client) -> Vec<String> {
        let mut remaining = Vec::new();
        for (id, name) in self.0 {
            if change_everywhere(async |options| client.drop_bucket(id, &options).await)
                .await
                .is_err()
            {
                remaining.push(name);
            }
        }
        remaining
    }
}

/// Returns a new name for a temporary bucket.
pub(crate) fn temporary_name() -> String {
    format!("bench-{:08x}", rand::random::<u32>())
}

/// Makes a change to a bucket, and repeats it at each node that did not receive it. Such a node may
/// be cut off from its peers and still serve the load.
async fn change_everywhere(
    change: impl AsyncFn(Options) -> Result<BucketChangeReply, RequestError>,
) -> Result<BucketId, RequestError> {
    let changed = change(Options::default()).await?;
    let via = |node: &u32| Options { via: Some(NodeId(*node)), ..Options::default() };
    join_all(changed.missing.iter().map(|node| change(via(node)))).await;
    Ok(changed.bucket)
}

impl BenchBucket {
    /// Looks up or creates the buckets of a run, and returns that of its load with the effective
    /// settings.
    ///
    /// # Errors
    /// Fails if the bucket does not exist or does not support the settings. Nothing was written.
    pub async fn prepare(
        run: &RunSettings,
        client: &Client,
        own: &mut OwnBuckets,
        template: &str,
    ) -> Result<(BenchBucket, RunSettings), BenchError> {
        let (name, definition) = own.find_or_create(client, run, template).await?;
        let mut run = run.for_bucket(&definition, &client.view(), client.datacenter())?;
        let needs_bucket = !run.is_without_load() || run.bucket.is_some();
        if let Some(probing) = run.probing.as_mut().filter(|probing| probing.bucket.is_none()) {
            probing.bucket = if needs_bucket {
                own.create(client, &definition, &RunSettings::default()).await.ok()
            } else {
                Some(name.clone())
            };
        }
        // A user who may not create a bucket can still ask for probes in the one that was named.
        run.probing.take_if(|probing| probing.bucket.is_none() && probing.is_optional);
        if let Some(probing) = &mut run.probing {
            probing.bucket.get_or_insert(name.clone());
        }
        let replication = definition.replication(&client.view());
        let is_strong = definition.kind == Kind::Strong;
        Ok((BenchBucket { replication, is_strong }, RunSettings { bucket: Some(name), ..run }))
    }
}

/// Returns the level of a bounded read that names none: `each-quorum`, or `all` if that would not
/// cover the writes.
fn default_bounded_level(
    run: &QuorumRequest,
    bucket: &Definition,
    view: &View,
) -> ConsistencyLevel {
    let replication = bucket.replication(view);
    let request = QuorumRequest { r: Some(ConsistencyLevel::EachQuorum), ..*run };
    let request = strict(&bucket.properties.fill(&request, view.replica_count(replication)));
    match Quorum::resolve(&request, view, replication) {
        Ok(quorum) if !overlaps(&quorum, &quorum) => ConsistencyLevel::All,
        _ => ConsistencyLevel::EachQuorum,
    }
}

impl RunSettings {
    /// Returns the effective settings in this bucket.
    pub(crate) fn for_bucket(
        &self,
        bucket: &Definition,
        view: &View,
        datacenter: Datacenter,
    ) -> Result<RunSettings, SettingsError> {
        let mut run = self.clone();
        run.adopt_bucket(atoll_client::public_kind(bucket), bucket.layout.sorted)?;
        run.check_requests()?;
        if bucket.kind == Kind::Strong {
            let probing = self.probing.clone().filter(|probing| !probing.is_optional);
            let reason = if self.max_staleness.is_some() {
                "its reads are never stale; remove --max-staleness"
            } else if self.quorum != QuorumRequest::default() {
                "all reads and writes use a majority, so n, r, w, pr, pw, dw, sloppy and strict \
                 have no meaning; remove them"
            } else if probing.is_some() {
                "every read returns all acknowledged writes, so there is nothing to probe; remove \
                 the probe options"
            } else {
                return Ok(RunSettings { shared_keys: true, probing, ..run });
            };
            return Err(SettingsError::Strong { reason });
        }
        self.check_writers()?;
        let default = bucket
            .properties
            .staleness_bound(None, &self.quorum)
            .filter(|_| self.requests == Requests::GetPut && run.has_contexts());
        let max_staleness =
            self.max_staleness.or(default.map(|ms| Duration::from_millis(ms.into())));
        let mut quorum = self.quorum;
        if max_staleness.is_some() && quorum.r.is_none() {
            let request = QuorumRequest { datacenter: Some(datacenter), ..quorum };
            quorum.r = Some(default_bounded_level(&request, bucket, view));
        }
        let quorum = bucket.properties.fill(&quorum, view.replica_count(bucket.replication(view)));
        Ok(RunSettings { quorum, max_staleness, ..run })
    }
}

/// Returns true if a conditional write failed because the key changed after it was read.
pub(crate) fn is_conflict(error: &RequestError) -> bool {
    error.code() == Some(ErrorCode::ConditionNotMet)
}

#[cfg(test)]
mod tests {
    use atoll_client::bucket::BucketName;

    use super::*;
    use crate::{LoadPace, Probing};

    fn for_bucket(kind: Kind, run: &RunSettings) -> Result<RunSettings, String> {
        let properties =
            Properties { r: Some(ConsistencyLevel::Count(1)), ..Properties::default() };
        let properties = if kind == Kind::Strong { Properties::default() } else { properties };
        let definition = Definition {
            name: BucketName::try_from("b".to_owned()).unwrap(),
            kind,
            initial_n: 3,
            initial_pin: atoll_wire::bucket::PinnedDatacenters::default(),
            layout: Default::default(),
            generation: 0,
            properties,
        };
        let view = crate::load::fixtures::view(&["dc1"; 3]);
        run.for_bucket(&definition, &view, Datacenter::default()).map_err(|error| error.to_string())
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
