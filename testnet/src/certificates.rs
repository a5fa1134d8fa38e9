//! Expires and renews the certificates of nodes.
//!
//! The expiry is real. The testnet's CA reissues the node's certificate with a validity of a few
//! seconds, and the node loads it like any renewed certificate. After it expires, peers and clients
//! refuse new connections. A connection established with an earlier certificate continues until
//! that certificate expires.

use std::{
    path::PathBuf,
    time::{Duration, SystemTime},
};

use atoll_cli::{
    admin::pki::credentials::{CA, NODE_CERTIFICATE, NODE_KEY},
    exit::{CliError, CliResult},
};
use atoll_ring::NodeId;
use atoll_transport::{Identity, renewal::RELOAD_INTERVAL};

use crate::{
    credentials, failed, node::TestnetNode, pid_file::ProcessCondition, poll, probe::NodeProbe,
    start::Launcher, testnet::Testnet,
};

/// Makes the certificates of the nodes expire and waits until they have, which takes a few seconds
/// for running nodes. The testnet's lock must be held.
pub async fn expire(testnet: &Testnet, launcher: &Launcher, nodes: &[TestnetNode]) -> CliResult {
    let authority = credentials::open_authority(testnet)?;
    let mut running = Vec::new();
    let mut pending = Vec::new();
    for node in nodes {
        if has_expired(testnet, node)? {
            continue;
        }
        pending.push(node);
        match node.condition()? {
            ProcessCondition::Paused(_) => {
                let message = format!("{} is paused and cannot reload its certificate", node.id);
                let hint = format!("atoll testnet resume {} --name {}", node.id, testnet.name());
                return Err(CliError::refused(message).hint(hint));
            }
            ProcessCondition::Running(_) => running.push(node),
            ProcessCondition::Stopped | ProcessCondition::Dead => {}
        }
    }
    let probe = NodeProbe::open(testnet)?;
    let mut expiry = SystemTime::now();
    for node in &pending {
        let is_running = running.iter().any(|other| other.id == node.id);
        let validity = if is_running { SHORT_VALIDITY } else { Duration::from_secs(1) };
        expiry = expiry.max(authority.renew(&certificate(node), None, validity).map_err(failed)?);
    }
    for node in &running {
        if let Err(reason) = wait_until_loaded(&probe, node, expiry).await {
            for node in &pending {
                authority.renew(&certificate(node), None, credentials::VALIDITY).map_err(failed)?;
            }
            return Err(not_loaded(testnet, node.id, &reason));
        }
    }
    let end_of_last_second = expiry + Duration::from_secs(1);
    let remaining = end_of_last_second.duration_since(SystemTime::now()).unwrap_or_default();
    tokio::time::sleep(remaining).await;
    for node in &running {
        if !is_unreachable(&probe, node).await {
            let message = format!(
                "the certificate of {} has expired, but the node still accepts connections",
                node.id
            );
            return Err(failed(message).hint(format!(
                "atoll testnet logs {} --name {}",
                node.id,
                testnet.name()
            )));
        }
    }
    for node in nodes {
        launcher.report_node(node.id, "now uses an expired certificate");
    }
    Ok(())
}

/// Issues valid certificates for the nodes and waits until the running ones use them. The testnet's
/// lock must be held.
pub async fn renew(testnet: &Testnet, launcher: &Launcher, nodes: &[TestnetNode]) -> CliResult {
    let authority = credentials::open_authority(testnet)?;
    let probe = NodeProbe::open(testnet)?;
    for node in nodes {
        authority.renew(&certificate(node), None, credentials::VALIDITY).map_err(failed)?;
    }
    for node in nodes {
        if node.is_running()? {
            probe
                .until_ready(node, RELOAD_INTERVAL + RESPONSE_TIMEOUT)
                .await
                .map_err(|reason| not_loaded(testnet, node.id, &reason))?;
        }
        launcher.report_node(node.id, "now uses a valid certificate");
    }
    Ok(())
}

/// Returns the nodes whose certificates have expired.
///
/// # Errors
/// A certificate cannot be read.
pub fn expired(testnet: &Testnet) -> CliResult<Vec<TestnetNode>> {
    let mut expired = Vec::new();
    for node in testnet.nodes() {
        if has_expired(testnet, &node)? {
            expired.push(node);
        }
    }
    Ok(expired)
}

pub(crate) fn has_expired(testnet: &Testnet, node: &TestnetNode) -> CliResult<bool> {
    let key = node.dir().join(NODE_KEY);
    Ok(Identity::load(&testnet.dir().join(CA), &certificate(node), &key).map_err(failed)?.expires()
        < SystemTime::now())
}

fn not_loaded(testnet: &Testnet, node: NodeId, reason: &str) -> CliError {
    failed(format!("{node} did not load its new certificate: {reason}"))
        .hint(format!("atoll testnet logs {node} --name {}", testnet.name()))
}

fn certificate(node: &TestnetNode) -> PathBuf {
    node.dir().join(NODE_CERTIFICATE)
}

/// Waits until the node reports a certificate that expires by `expiry`. Fails once that time has
/// passed.
async fn wait_until_loaded(
    probe: &NodeProbe,
    node: &TestnetNode,
    expiry: SystemTime,
) -> Result<(), String> {
    let mut reason = "it did not respond".to_owned();
    while let Ok(remaining) = expiry.duration_since(SystemTime::now()) {
        match probe.query_status(node, remaining).await {
            Ok(status) => {
                let reported_expiry =
                    SystemTime::UNIX_EPOCH + Duration::from_millis(status.certificate_expires_ms);
                if reported_expiry <= expiry {
                    return Ok(());
                }
                reason = match status.certificate_problem.as_str() {
                    "" => "it still uses its previous certificate".to_owned(),
                    problem => problem.to_owned(),
                };
            }
            Err(error) => reason = error,
        }
        poll::pause().await;
    }
    Err(reason)
}

/// Returns true if connections to the node fail. Retries, because each process checks the expiry
/// against the clock independently.
async fn is_unreachable(probe: &NodeProbe, node: &TestnetNode) -> bool {
    for _ in 0..MAX_ATTEMPTS {
        if probe.query_status(node, Duration::from_secs(1)).await.is_err() {
            return true;
        }
        poll::pause().await;
    }
    false
}

/// The validity of a certificate that is meant to expire. It must exceed [`RELOAD_INTERVAL`], the
/// node's reload interval, with a margin for a busy machine.
const SHORT_VALIDITY: Duration = Duration::from_secs(6);

/// Time allowed for a node to respond after it has reloaded its certificate.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_ATTEMPTS: u32 = 50;
