//! Finds the current node addresses for a new profile, since the cluster's initial nodes may all
//! have been replaced.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_client::{Client, ConnectCause, ConnectError, Profile};
use atoll_pki::{ClusterDir, credentials};
use atoll_ring::MemberState;

use super::access::fetch_access;
use crate::{
    change::NODE_TIMEOUT,
    exit::{CliError, CliResult, Exit},
    output, request,
};

/// The result of connecting with a new certificate.
#[derive(PartialEq, Eq)]
enum CertificateTrial {
    Accepted,
    Rejected,
    NoAnswer,
}

/// Creates a user's directory with `issue`, tests the certificate and returns the directory.
///
/// A certificate must list the revocations of its name. If the cluster knows one that the
/// authority had not recorded, the certificate is issued again. A rejected one is deleted.
pub async fn issue_and_try(
    cluster: &ClusterDir,
    profile_name: Option<&str>,
    issue: impl Fn() -> CliResult<PathBuf>,
) -> CliResult<PathBuf> {
    for _ in 0..2 {
        let user = issue()?;
        let issued = cluster.issued()?.pop();
        let trial = write_seeds(cluster, &user, profile_name).await?;
        if trial == CertificateTrial::NoAnswer {
            return Ok(user);
        }
        let access = fetch_access(cluster, profile_name).await;
        let is_revoked = access.zip(issued).is_some_and(|(access, it)| it.is_revoked(&access));
        if trial == CertificateTrial::Accepted && !is_revoked {
            return Ok(user);
        }
        for file in [
            credentials::USER_CERTIFICATE,
            credentials::USER_KEY,
            credentials::PROFILE,
            credentials::CA,
        ] {
            let _ = fs::remove_file(user.join(file));
        }
    }
    let message = "no certificate was issued: this name is revoked, and the cluster's revocations \
                   cannot be read with the operator profile in this directory";
    Err(CliError::refused(message).hint("rerun with --cluster and a valid operator profile"))
}

/// Writes the current node addresses into a new user's profile. Connects with the user's
/// certificate to the addresses in the cluster directory and in the `--cluster` profile. If no node
/// responds, writes all of those addresses.
async fn write_seeds(
    cluster: &ClusterDir,
    user: &Path,
    profile_name: Option<&str>,
) -> CliResult<CertificateTrial> {
    let refused = |error: atoll_client::ProfileError| CliError::refused(error);
    let new_profile = Profile::load(&user.join(credentials::PROFILE)).map_err(refused)?;
    let id = new_profile.cluster;
    let mut known = cluster.seeds()?;
    let other_profile =
        profile_name.and_then(|profile_name| request::profile(Some(profile_name)).ok());
    known.extend(
        other_profile.filter(|other| other.cluster == id).into_iter().flat_map(|o| o.seeds),
    );
    let known = known.into_iter().collect();
    let profile = request::with_env_seeds(Profile { seeds: known, file: None, ..new_profile })?;
    let (trial, seeds): (CertificateTrial, BTreeSet<SocketAddr>) = match Client::connect(&profile)
        .await
    {
        Ok(client) => {
            let client = Arc::new(client);
            let view = client.refresh(NODE_TIMEOUT).await;
            client.close().await;
            let active = view.members().iter().filter(|member| member.state != MemberState::Dead);
            (CertificateTrial::Accepted, active.map(|member| member.address).collect())
        }
        Err(ConnectError::Unreachable { cause: ConnectCause::Revoked, .. }) => {
            return Ok(CertificateTrial::Rejected);
        }
        Err(_) => {
            output::warn(
                "no node is reachable, so the profile lists the locally known addresses; it is \
                 updated on first use. If this name was revoked from another host, the certificate \
                 will be rejected",
            );
            (CertificateTrial::NoAnswer, profile.seeds.into_iter().collect())
        }
    };
    credentials::write_profile(user, id, seeds.into_iter().collect())
        .map_err(|error| CliError::new(Exit::Other, error.to_string()))?;
    Ok(trial)
}
