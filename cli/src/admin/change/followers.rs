//! Raises the N of the buckets that *follow* the replica count: those that used all replicas before
//! the count was raised.
//!
//! A bucket can be altered only after the new replicas have been placed. The command therefore
//! waits for the moves, and then commits one alteration for each new N.

use std::{collections::BTreeMap, sync::Arc};

use atoll_client::{Client, View};
use atoll_output::buckets::{BucketWarning, qualified_name};
use atoll_ring::{Alteration, ConsistencyLevel, RebalancePlan, RingBucket, TopologyChange};
use itertools::Itertools;
use serde::Serialize;

use super::{CommitOptions, NODE_TIMEOUT, StalePlanPolicy, commit_plan, registry, statuses, watch};
use crate::{CliError, CliResult, object};

/// The alterations that complete a change of the replica counts.
#[derive(Default)]
pub struct Followers {
    alterations: Vec<Alteration>,
}

impl Followers {
    /// Finds the buckets that a change of `view` raises. There are none if `keep_n` is true.
    ///
    /// # Errors
    /// The buckets cannot be read, or an unfinished alteration prevents further ones.
    pub async fn find(
        client: &Arc<Client>,
        view: &View,
        change: &TopologyChange,
        keep_n: bool,
    ) -> CliResult<Followers> {
        if keep_n || !matches!(change, TopologyChange::Replicas { .. }) {
            return Ok(Followers::default());
        }
        let after = view.with_change(change)?;
        let registry = registry(client, &statuses(client, view).await).await?;
        let mut by_n: BTreeMap<u8, Vec<_>> = BTreeMap::new();
        for (id, entry) in registry.user_entries() {
            let bucket = id.on_ring(&entry.definition);
            let is_live = !entry.dropped && !entry.is_staged;
            // Strict numbers would stop overlapping, so the operator must choose them anew.
            let properties = &entry.definition.properties;
            let mut levels = [properties.r, properties.w].into_iter().flatten();
            let has_strict_numbers =
                properties.sloppy == Some(false) && !levels.all(ConsistencyLevel::is_named);
            let follows = is_live && !has_strict_numbers;
            if let Some(n) = raised_n(view, &after, bucket).filter(|_| follows) {
                by_n.entry(n).or_default().push((qualified_name(&registry, id, entry), bucket));
            }
        }
        if !by_n.is_empty() && view.alteration_progress().is_some() {
            let message = "cannot raise the N of the buckets while an alteration is unfinished";
            return Err(CliError::unchanged(message)
                .hint("finish it with `atoll ring resume --wait`, or pass --keep-n"));
        }
        let alteration = |(n, mut buckets): (u8, Vec<_>)| {
            buckets.sort();
            Alteration { buckets, n: Some(n), datacenters: None }
        };
        Ok(Followers { alterations: by_n.into_iter().map(alteration).collect() })
    }

    /// Returns true if no bucket is raised.
    pub fn is_empty(&self) -> bool {
        self.alterations.is_empty()
    }

    /// Removes the warnings that these alterations resolve.
    pub fn resolve(&self, warnings: &mut Vec<BucketWarning>) {
        let is_raised =
            |name: &String| self.alterations.iter().flat_map(names).any(|it| it == name);
        warnings.retain(|it| it.problem != "fewer_copies" || !it.buckets.iter().all(is_raised));
    }

    /// Returns the lines for the plan.
    pub fn notes(&self) -> impl Iterator<Item = String> {
        self.alterations.iter().map(|alteration| {
            let command = alteration.command();
            format!("then `{command}` follows, unless you pass --keep-n")
        })
    }

    /// Returns the new N and the names of the buckets of each alteration.
    pub fn document(&self) -> Vec<impl Serialize + use<>> {
        let entry = |alteration: &Alteration| {
            object! { n: alteration.n, buckets: names(alteration).cloned().collect_vec() }
        };
        self.alterations.iter().map(entry).collect()
    }

    /// Waits for the committed `change` of the view `before`, and then commits the alterations.
    /// Returns once the last one is committed or, with `commit.wait`, complete.
    ///
    /// # Errors
    /// The change or an alteration was cancelled, or an alteration cannot be committed.
    pub async fn raise(
        &self,
        client: &Arc<Client>,
        before: &View,
        change: &TopologyChange,
        commit: CommitOptions,
    ) -> CliResult {
        let commands = self.alterations.iter().map(Alteration::command).join("\n  ");
        eprintln!(
            "Waiting for the new replicas before raising the buckets. If this is interrupted, run \
             after the moves:\n  {commands}"
        );
        let raised = Followers::commit_each(client, before, change, commit).await;
        raised.map_err(|error| {
            let message = format!(
                "the replica count has changed, but not every bucket was raised: {}",
                error.message
            );
            CliError::other(message)
                .hint(format!("check `atoll status`, and then run:\n  {commands}"))
        })
    }

    async fn commit_each(
        client: &Arc<Client>,
        before: &View,
        change: &TopologyChange,
        commit: CommitOptions,
    ) -> CliResult {
        watch::until_complete(client, change).await?;
        // A bucket may have been dropped during the moves.
        let Followers { alterations } = Followers::find(client, before, change, false).await?;
        let mut remaining = alterations.len();
        for alteration in alterations {
            let view = client.refresh(NODE_TIMEOUT).await;
            let change = TopologyChange::Replication(alteration);
            let plan = RebalancePlan::new(&view, &change)?;
            let epoch = commit_plan(client, &plan, StalePlanPolicy::Replan, true).await?;
            eprintln!("committed as epoch {epoch}: {change}");
            client.wait_for_epoch(epoch, super::VIEW_TIMEOUT).await;
            remaining -= 1;
            if commit.wait || remaining > 0 {
                watch::until_complete(client, &change).await?;
            }
        }
        Ok(())
    }
}

fn names(alteration: &Alteration) -> impl Iterator<Item = &String> {
    alteration.buckets.iter().map(|(name, _)| name)
}

/// Returns the new N of a bucket that follows the replica counts from `before` to `after`.
///
/// If the counts stay the same, the command repeats one that was interrupted, and the N of
/// `default` shows the earlier count.
fn raised_n(before: &View, after: &View, bucket: RingBucket) -> Option<u8> {
    let replication = before.replication(bucket).to;
    let has_followed = if before.replica_counts() == after.replica_counts() {
        replication.n == before.replication(before.default_bucket()).to.n
    } else {
        replication.n >= before.max_replicas_in(replication.datacenters)
    };
    let n = after.max_replicas_in(replication.datacenters);
    (has_followed && replication.n < n).then_some(n)
}
