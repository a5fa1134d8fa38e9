//! The bucket of a run: how it is found, and what it makes of the settings.
//!
//! In a **strong** bucket a key has one value, on which more than half of its owners agree. There are no levels to choose, and a write
//! needs no context, so every worker writes every key without reading first. What replaces a value on a condition is a
//! read-modify-write: it insists on the revision that it has read. If another one was faster, the condition is not met. That is an
//! answer and no failure, and counts as a [conflict](crate::Conflicts).

use atoll_client::{Client, ErrorCode, Kind, QuorumRequest, RequestError, bucket::Definition};
use atoll_ring::Quorum;

use crate::{Run, RunError, SettingsError};

/// What must be known of a bucket to put load on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bucket {
    /// Copies of each key.
    pub copies: u8,
    /// Whether its owners agree on each change.
    pub is_strong: bool,
}

impl Bucket {
    /// Finds the bucket of a run, and gives the run as it is carried out there.
    ///
    /// # Errors
    /// There is none of that name, or the run asks for what it does not have. Nothing was written.
    pub async fn find(run: &Run, client: &Client) -> Result<(Bucket, Run), RunError> {
        let mut run = run.clone();
        if let (None, Some((name, kind))) = (&run.bucket, run.requests.bucket()) {
            super::create_bucket(client, (name, kind, None)).await?;
            run.bucket = Some(name.into());
        }
        let (bucket, run) = match &run.bucket {
            None => (Bucket { copies: client.view().bucket_n(), is_strong: false }, run.clone()),
            Some(name) => {
                let (_, found) = client.bucket_named(name).await.map_err(RunError::NoBucket)?;
                let is_strong = found.kind == Kind::Strong;
                (Bucket { copies: found.n, is_strong }, run.inside(&found)?)
            }
        };
        Quorum::new(&run.quorum, bucket.copies).map_err(RunError::Quorum)?;
        Ok((bucket, run))
    }
}

impl Run {
    /// The run as it is carried out in this bucket.
    fn inside(&self, bucket: &Definition) -> Result<Run, SettingsError> {
        let needed = self.requests.bucket().map(|(_, kind)| kind);
        let is_plain = matches!(bucket.kind, Kind::Register | Kind::Strong);
        if !needed.map_or(is_plain, |needed| needed == bucket.kind) {
            let needed = needed.map_or("register or strong".into(), |kind| kind.to_string());
            return Err(SettingsError::Kind { kind: bucket.kind, needed });
        }
        match bucket.kind {
            Kind::Strong => {
                let chosen = [
                    (self.quorum != QuorumRequest::default(), LEVELS),
                    (self.probing.is_some(), PROBES),
                    (self.history.is_some(), HISTORY),
                ];
                match chosen.into_iter().find(|(is_chosen, _)| *is_chosen) {
                    Some((_, why)) => Err(SettingsError::Strong { why }),
                    None => Ok(Run { shared_keys: true, ..self.clone() }),
                }
            }
            _ => {
                self.check_writers()?;
                let quorum = bucket.properties.fill(&self.quorum, bucket.n);
                Ok(Run { quorum, ..self.clone() })
            }
        }
    }
}

const LEVELS: &str = "more than half of the owners agree on each change and every read sees it, so n, r, w, pr, pw, dw, sloppy and \
                      strict have no meaning; leave them out";
const PROBES: &str =
    "every read sees every acknowledged write, however soon it comes, so there is nothing to probe";
const HISTORY: &str =
    "the history of a run has no words for revisions yet, so nobody could judge it";

/// Whether a write was answered with: the key has changed since you read it.
pub(crate) fn is_conflict(error: &RequestError) -> bool {
    matches!(error, RequestError::Failed(failure) if failure.code == ErrorCode::ConditionNotMet)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use atoll_client::{
        Level,
        bucket::{Name, Properties},
    };

    use super::*;
    use crate::{Pace, Probing};

    fn inside(kind: Kind, run: &Run) -> Result<Run, String> {
        let properties = Properties { r: Some(Level::Count(1)), ..Properties::default() };
        let properties = if kind == Kind::Strong { Properties::default() } else { properties };
        let definition = Definition {
            name: Name::try_from("b".to_owned()).unwrap(),
            kind,
            n: 3,
            generation: 0,
            properties,
        };
        run.inside(&definition).map_err(|error| error.to_string())
    }

    /// What a strong bucket does not have is refused with the reason, and one key is enough for all writers.
    #[test]
    fn a_strong_bucket_has_no_levels() {
        let one_key = Run { keys: 1, bucket: Some("b".into()), ..Run::default() };
        one_key.check().unwrap();
        assert!(inside(Kind::Strong, &one_key).unwrap().shared_keys);
        let refused = |run: Run, why: &str| {
            let said = inside(Kind::Strong, &run).unwrap_err();
            assert!(said.starts_with("the bucket is strong: ") && said.contains(why), "{said}");
        };
        for quorum in [
            QuorumRequest { n: Some(3), ..QuorumRequest::default() },
            QuorumRequest { w: Some(Level::All), ..QuorumRequest::default() },
            QuorumRequest { sloppy: Some(true), ..QuorumRequest::default() },
        ] {
            refused(Run { quorum, ..one_key.clone() }, "no meaning");
        }
        let probing = Probing { after: vec![Duration::ZERO], ..Probing::default() };
        refused(Run { probing: Some(probing), ..one_key.clone() }, "nothing to probe");
        refused(Run { history: Some("h".into()), ..one_key }, "revisions");
    }

    /// Elsewhere each writer needs a key, and what is not chosen is as the bucket has it.
    #[test]
    fn an_eventual_bucket_has_its_own_defaults() {
        let run = Run { bucket: Some("b".into()), ..Run::default() };
        assert_eq!(inside(Kind::Register, &run).unwrap().quorum.r, Some(Level::Count(1)));
        let few = Run { keys: 7, pace: Pace::Closed(Some(8)), ..run.clone() };
        assert!(inside(Kind::Register, &few).unwrap_err().contains("7 keys cannot be divided"));
        assert!(inside(Kind::Counter, &run).unwrap_err().contains("counter"));
    }
}
