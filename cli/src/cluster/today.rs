//! Where the nodes of a cluster are today, for whoever gets a profile now: those that the cluster began with may all be gone.

use std::{
    collections::BTreeSet,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use atoll_client::{Client, ConnectError, Obstacle, Profile};
use atoll_pki::{Cluster, credentials};
use atoll_ring::MemberState;

use super::access::access_of;
use crate::{
    change::ANSWER_LIMIT,
    exit::{Exit, Failed, Result},
    output, request,
};

/// The result of connecting with a new certificate.
#[derive(PartialEq, Eq)]
enum Trial {
    Accepted,
    Rejected,
    NoAnswer,
}

/// Creates a user's folder with `issue`, tries the certificate, and returns the folder.
///
/// A certificate must list the revocations of its name. If the cluster knows one that the
/// authority had not recorded, the certificate is issued again. A rejected one is deleted.
pub async fn issue_and_try(
    cluster: &Cluster,
    named: Option<&str>,
    issue: impl Fn() -> Result<PathBuf>,
) -> Result<PathBuf> {
    for _ in 0..2 {
        let user = issue()?;
        let issued = cluster.issued()?.pop();
        let trial = name_nodes(cluster, &user, named).await?;
        if trial == Trial::NoAnswer {
            return Ok(user);
        }
        let access = access_of(cluster, named).await;
        let is_revoked = access.zip(issued).is_some_and(|(access, it)| it.is_revoked(&access));
        if trial == Trial::Accepted && !is_revoked {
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
    let what = "no certificate was issued: this name is revoked, and the cluster's revocations \
                cannot be read with the operator profile in this folder";
    Err(Failed::refused(what).hint("the same with --cluster and a valid operator profile"))
}

/// Writes into the profile of a new user where the nodes are. They are asked with the user's own certificate, wherever the
/// folder of the cluster, or the profile that `--cluster` names, says that one is or was. If none answers, all of that is written.
async fn name_nodes(cluster: &Cluster, user: &Path, named: Option<&str>) -> Result<Trial> {
    let refused = |error: atoll_client::ProfileError| Failed::refused(error);
    let made = Profile::load(&user.join(credentials::PROFILE)).map_err(refused)?;
    let id = made.cluster;
    let mut known = cluster.seeds()?;
    let of_others = named.and_then(|named| request::profile(Some(named)).ok());
    known.extend(of_others.filter(|other| other.cluster == id).into_iter().flat_map(|o| o.seeds));
    let known = known.into_iter().collect();
    let profile = request::also_at(Profile { seeds: known, file: None, ..made })?;
    let (trial, seeds): (Trial, BTreeSet<SocketAddr>) = match Client::connect(&profile).await {
        Ok(client) => {
            let client = Arc::new(client);
            let view = client.refresh(ANSWER_LIMIT).await;
            client.close().await;
            let living = view.members().iter().filter(|member| member.state != MemberState::Dead);
            (Trial::Accepted, living.map(|member| member.address).collect())
        }
        Err(ConnectError::Unreachable { obstacle: Obstacle::Revocation, .. }) => {
            return Ok(Trial::Rejected);
        }
        Err(_) => {
            output::warn(
                "no node answers, so the profile names the addresses that are known here; it \
                 learns today's when it is used. If this name was revoked from another host, the \
                 certificate will be rejected",
            );
            (Trial::NoAnswer, profile.seeds.into_iter().collect())
        }
    };
    credentials::write_profile(user, id, seeds.into_iter().collect())
        .map_err(|error| Failed::new(Exit::Other, error.to_string()))?;
    Ok(trial)
}
