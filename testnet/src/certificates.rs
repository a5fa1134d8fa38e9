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

use atoll_cli::pki::credentials::{CA, CA_KEY, NODE_CERTIFICATE, NODE_KEY};
use atoll_ring::NodeId;
use atoll_transport::{
    Authority, AuthorityError, Identity, IdentityError, renewal::RELOAD_INTERVAL,
};

use crate::{
    credentials,
    event::{EventSink, TestnetEvent},
    files::FileError,
    node::TestnetNode,
    pid_file::ProcessCondition,
    poll,
    probe::{NodeProbe, ProbeError},
    testnet::Testnet,
};

/// An error from expiring or renewing a certificate.
#[derive(Debug, thiserror::Error)]
pub enum CertificateError {
    /// The CA's private key is missing.
    #[error("the testnet's CA key is missing: {}", path.display())]
    NoAuthority {
        /// The expected path of the key.
        path: PathBuf,
    },
    /// A paused node cannot reload its certificate. Nothing was changed.
    #[error("{node} is paused and cannot reload its certificate")]
    Paused {
        /// The node.
        node: NodeId,
    },
    /// The node did not load the new certificate. A valid certificate is now in place.
    #[error("{node} did not load its new certificate: {reason}")]
    NotLoaded {
        /// The node.
        node: NodeId,
        /// The cause, as reported by the node.
        reason: String,
    },
    /// The node still accepts connections after its certificate has expired.
    #[error("the certificate of {node} has expired, but the node still accepts connections")]
    StillReachable {
        /// The node.
        node: NodeId,
    },
    /// Signing failed.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// A certificate cannot be loaded.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The status probe cannot be opened.
    #[error(transparent)]
    Probe(#[from] ProbeError),
    /// A PID file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
}

/// Makes the certificates of the nodes expire and waits until they have, which takes a few seconds
/// for running nodes. The testnet's lock must be held.
///
/// # Errors
/// See [`CertificateError`].
pub async fn expire(
    testnet: &Testnet,
    nodes: &[TestnetNode],
    on_event: EventSink<'_>,
) -> Result<(), CertificateError> {
    let authority = authority(testnet)?;
    let already_expired = expired(testnet)?;
    let (mut running, mut pending) = (Vec::new(), nodes.to_vec());
    pending.retain(|node| !already_expired.contains(&node.id));
    for node in &pending {
        match node.condition()? {
            ProcessCondition::Paused(_) => return Err(CertificateError::Paused { node: node.id }),
            ProcessCondition::Running(_) => running.push(node),
            ProcessCondition::Stopped | ProcessCondition::Dead => {}
        }
    }
    let probe = NodeProbe::open(testnet)?;
    let mut expiry = SystemTime::now();
    for node in &pending {
        let is_running = running.iter().any(|other| other.id == node.id);
        let validity = if is_running { SHORT_VALIDITY } else { Duration::from_secs(1) };
        expiry = expiry.max(authority.renew(&certificate(node), None, validity)?);
    }
    for node in &running {
        if let Err(reason) = wait_until_loaded(&probe, node, expiry).await {
            for node in &pending {
                authority.renew(&certificate(node), None, credentials::VALIDITY)?;
            }
            return Err(CertificateError::NotLoaded { node: node.id, reason });
        }
    }
    let end_of_last_second = expiry + Duration::from_secs(1);
    let remaining = end_of_last_second.duration_since(SystemTime::now()).unwrap_or_default();
    tokio::time::sleep(remaining).await;
    for node in &running {
        if !is_unreachable(&probe, node).await {
            return Err(CertificateError::StillReachable { node: node.id });
        }
    }
    for node in nodes {
        on_event(TestnetEvent::CertificateExpired { node: node.id });
    }
    Ok(())
}

/// Issues valid certificates for the nodes and waits until the running ones use them. The testnet's
/// lock must be held.
///
/// # Errors
/// See [`CertificateError`].
pub async fn renew(
    testnet: &Testnet,
    nodes: &[TestnetNode],
    on_event: EventSink<'_>,
) -> Result<(), CertificateError> {
    let authority = authority(testnet)?;
    let probe = NodeProbe::open(testnet)?;
    for node in nodes {
        authority.renew(&certificate(node), None, credentials::VALIDITY)?;
    }
    for node in nodes {
        if let ProcessCondition::Running(_) = node.condition()? {
            let readiness = probe.until_ready(node, RELOAD_INTERVAL + RESPONSE_TIMEOUT).await;
            readiness.map_err(|reason| CertificateError::NotLoaded { node: node.id, reason })?;
        }
        on_event(TestnetEvent::CertificateRenewed { node: node.id });
    }
    Ok(())
}

/// Returns the nodes whose certificates have expired.
///
/// # Errors
/// A certificate cannot be read.
pub fn expired(testnet: &Testnet) -> Result<Vec<NodeId>, CertificateError> {
    let mut expired = Vec::new();
    for node in testnet.nodes() {
        if has_expired(testnet, &node)? {
            expired.push(node.id);
        }
    }
    Ok(expired)
}

pub(crate) fn has_expired(testnet: &Testnet, node: &TestnetNode) -> Result<bool, CertificateError> {
    let key = node.dir().join(NODE_KEY);
    let identity = Identity::load(&testnet.dir().join(CA), &certificate(node), &key)?;
    Ok(identity.expires() < SystemTime::now())
}

fn authority(testnet: &Testnet) -> Result<Authority, CertificateError> {
    let path = testnet.dir().join(CA_KEY);
    if !path.is_file() {
        return Err(CertificateError::NoAuthority { path });
    }
    Ok(Authority::open(&testnet.dir().join(CA), &path)?)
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
