//! Resolves the bucket of a run and adapts the settings to it.
//!
//! In a **strong** bucket, a key has one value, agreed by a majority of its owners. There are no
//! quorum options and writes need no context, so every worker writes every key without reading
//! first. A read-modify-write is conditional on the revision that it read. If another write came
//! first, the condition fails, which counts as a [conflict](crate::Conflicts) and not as a failure.

use atoll_client::{
    Client, ErrorCode, Kind, QuorumRequest, RequestError,
    bucket::{BucketId, Definition},
};
use atoll_ring::Quorum;

use crate::{BenchError, RunSettings, SettingsError};

/// The properties of a bucket that the load generator needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BenchBucket {
    /// The ID, which determines the placement of keys.
    pub id: BucketId,
    /// The replication factor.
    pub copies: u8,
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
            super::create_bucket(client, (name, kind, None)).await?;
            run.bucket = Some(name.into());
        }
        let (bucket, run) = match &run.bucket {
            None => {
                let copies = client.view().bucket_n();
                (
                    BenchBucket { id: BucketId::default_bucket(copies), copies, is_strong: false },
                    run.clone(),
                )
            }
            Some(name) => {
                let (id, definition) =
                    client.bucket_named(name).await.map_err(BenchError::NoBucket)?;
                let is_strong = definition.kind == Kind::Strong;
                (BenchBucket { id, copies: definition.n, is_strong }, run.for_bucket(&definition)?)
            }
        };
        Quorum::new(&run.quorum, bucket.copies).map_err(BenchError::Quorum)?;
        Ok((bucket, run))
    }
}

impl RunSettings {
    /// Returns the effective settings in this bucket.
    fn for_bucket(&self, bucket: &Definition) -> Result<RunSettings, SettingsError> {
        let needed = self.requests.bucket().map(|(_, kind)| kind);
        let is_plain = matches!(bucket.kind, Kind::Register | Kind::Strong);
        if !needed.map_or(is_plain, |needed| needed == bucket.kind) {
            let needed = needed.map_or("register or strong".into(), |kind| kind.to_string());
            return Err(SettingsError::Kind { kind: bucket.kind, needed });
        }
        match bucket.kind {
            Kind::Strong => {
                let unsupported = [
                    (self.quorum != QuorumRequest::default(), STRONG_QUORUM_ERROR),
                    (self.probing.is_some(), STRONG_PROBES_ERROR),
                    (self.history.is_some(), STRONG_HISTORY_ERROR),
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
const STRONG_PROBES_ERROR: &str = "every read returns all acknowledged writes, so there is nothing \
                                   to probe; remove the probe options";
const STRONG_HISTORY_ERROR: &str =
    "benchmark histories cannot record revisions yet; remove --history";

/// Returns true if a conditional write failed because the key changed after it was read.
pub(crate) fn is_conflict(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure) if failure.code == ErrorCode::ConditionNotMet)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_client::{
        ConsistencyLevel,
        bucket::{BucketName, Properties},
    };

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
            generation: 0,
            properties,
        };
        run.for_bucket(&definition).map_err(|error| error.to_string())
    }

    /// Unsupported settings are rejected with a reason, and all writers can share one key.
    #[test]
    fn strong_bucket_rejects_quorum_probe_and_history_settings() {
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
        refused(RunSettings { probing: Some(probing), ..one_key.clone() }, "nothing to probe");
        refused(RunSettings { history: Some("h".into()), ..one_key }, "revisions");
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
