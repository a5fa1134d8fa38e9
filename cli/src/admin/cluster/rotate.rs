//! `atoll cluster renew --rotate-ca`: replaces the CA of a running cluster.
//!
//! [`crate::admin::pki::rotation`] changes the files. This module refuses a step until every node
//! and every connected client has loaded the previous one.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_client::{Client, NodeId, NodeStatus};
use atoll_transport::renewal::RELOAD_INTERVAL;
use atoll_wire::{CaId, Role};
use clap::ValueEnum;
use itertools::Itertools;
use tokio::time::{Instant, sleep};

use super::{access, renew};
use crate::{
    CliError, CliResult, Context, Report,
    admin::{
        change::statuses,
        pki::{ClusterDir, RenewedCertificate, ValidityDays, rotation::RotationState},
    },
    object,
    terminal::output,
};

/// The time for which a step waits until files that were just copied are loaded.
const LOAD_TIMEOUT: Duration = RELOAD_INTERVAL.saturating_mul(4);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A step of a CA rotation.
#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum RotationStep {
    /// Create a new CA and trust both
    Add,
    /// Reissue all certificates with the new CA
    Switch,
    /// Stop trusting the old CA
    Finish,
}

/// Runs one step. With `force`, the cluster is not checked first.
pub async fn run(
    step: RotationStep,
    dir: &Path,
    validity: ValidityDays,
    force: bool,
    cx: &Context,
) -> CliResult<Report> {
    let cluster = ClusterDir::open(dir)?;
    match (step, cluster.rotation_state()?) {
        (RotationStep::Switch, RotationState::Added(new))
        | (RotationStep::Finish, RotationState::Switched(new))
            if !force =>
        {
            wait_until_loaded(&cluster, cx, step, new).await?;
        }
        _ => {}
    }
    let mut renewed = Vec::new();
    let shown = dir.display();
    let (name, instructions) = match step {
        RotationStep::Add => {
            cluster.add_ca()?;
            (
                "add",
                format!(
                    "Copy the new ca.pem to every node and user, then run:\n  atoll cluster renew \
                     {shown} --rotate-ca switch"
                ),
            )
        }
        RotationStep::Switch => {
            renewed = switch(&cluster, dir, validity, cx).await?;
            (
                "switch",
                format!(
                    "Copy each directory to its nodes or user, then run:\n  atoll cluster renew \
                     {shown} --rotate-ca finish"
                ),
            )
        }
        RotationStep::Finish => {
            cluster.finish_ca()?;
            (
                "finish",
                format!(
                    "Copy the new ca.pem to every node and user; they then refuse the old CA. \
                     Move {} to secure storage, and destroy the copies of the old key.",
                    cluster.authority_key().display()
                ),
            )
        }
    };
    let (RotationState::Idle(ca) | RotationState::Added(ca) | RotationState::Switched(ca)) =
        cluster.rotation_state()?;
    let document = object! {
        schema: "atoll.cluster-rotate-ca/v1",
        step: name,
        ca: ca.to_string(),
        renewed: renewed.iter().map(renew::document).collect_vec(),
    };
    let mut summary = format!("completed step `{name}` for the new CA {ca} in {shown}");
    for certificate in &renewed {
        summary += &format!("\n  reissued {}", certificate.certificate.display());
    }
    summary += &format!("\n{instructions}");
    Ok(Report::new(&document, format!("{name}\t{ca}"), summary))
}

/// Reissues the certificates that are still valid. Those of users keep their expiry dates.
async fn switch(
    cluster: &ClusterDir,
    dir: &Path,
    validity: ValidityDays,
    cx: &Context,
) -> CliResult<Vec<RenewedCertificate>> {
    let access = renew::known_revocations(cluster, cx, true).await;
    let names = cluster.names()?;
    let now = SystemTime::now();
    let mut validities = BTreeMap::new();
    for name in &names {
        let certificate = cluster.certificate(name)?;
        if renew::is_skipped(&certificate, name, &access, dir) {
            continue;
        }
        let validity = match certificate.until.duration_since(now) {
            _ if certificate.roles.contains(Role::Node) => validity.duration(),
            Ok(remaining) => remaining,
            Err(_) => {
                output::warn(format!("skipping {name}: the certificate has expired"));
                continue;
            }
        };
        validities.insert(name.as_str(), validity);
    }
    let elsewhere: BTreeSet<String> = (cluster.issued()?.into_iter())
        .filter(|issued| issued.until > now && !issued.is_revoked(&access))
        .filter(|issued| !issued.roles.contains(Role::Node) && !names.contains(&issued.name))
        .map(|issued| issued.name)
        .collect();
    let renewed = cluster.switch_ca(|name| validities.get(name).copied())?;
    if !elsewhere.is_empty() {
        output::warn(format!(
            "these users have no directory here and need a new certificate from `atoll cluster \
             client-cert`: {}",
            output::list(elsewhere)
        ));
    }
    Ok(renewed)
}

/// Waits briefly until nothing is in the way of a step, and fails otherwise.
async fn wait_until_loaded(
    cluster: &ClusterDir,
    cx: &Context,
    step: RotationStep,
    new: CaId,
) -> CliResult {
    let blockers = match access::connect_for_dir(cluster, cx).await {
        Ok(client) => poll_blockers(&client, step, new).await,
        Err(_) => vec!["the cluster is unreachable".to_owned()],
    };
    if blockers.is_empty() {
        return Ok(());
    }
    let message = format!(
        "cannot confirm that the previous step is in effect everywhere; nothing was changed\n  {}",
        blockers.join("\n  ")
    );
    Err(CliError::refused(message).hint(
        "copy the files of the previous step and repeat; --force continues and disconnects them",
    ))
}

async fn poll_blockers(client: &Arc<Client>, step: RotationStep, new: CaId) -> Vec<String> {
    let deadline = Instant::now() + LOAD_TIMEOUT;
    loop {
        let statuses = statuses(client, &client.view()).await;
        let found = statuses
            .iter()
            .flat_map(|(node, status)| blockers(*node, status.as_ref(), step, new))
            .collect_vec();
        if found.is_empty() || Instant::now() >= deadline {
            return found;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Describes what a step would cut off at one node.
fn blockers(
    node: NodeId,
    status: Option<&NodeStatus>,
    step: RotationStep,
    new: CaId,
) -> Vec<String> {
    let Some(NodeStatus { trust, .. }) = status else {
        return vec![format!("{node} is unreachable")];
    };
    let problem = |signed_by: Option<CaId>, trusted: &[CaId]| match step {
        _ if !trusted.contains(&new) => Some("does not trust the new CA"),
        RotationStep::Finish if signed_by != Some(new) => Some("has a certificate of the old CA"),
        _ => None,
    };
    let own = problem(trust.signed_by, &trust.trusted).map(|problem| format!("{node} {problem}"));
    let peers = trust.connections.iter().filter_map(|group| {
        let problem = problem(Some(group.signed_by), &group.trusted)?;
        Some(format!("a connection to {node} {problem}: {}", group.names))
    });
    own.into_iter().chain(peers).collect()
}
