//! Where the nodes of a cluster are today, for whoever gets a profile now: those that the cluster began with may all be gone.

use std::{collections::BTreeSet, net::SocketAddr, path::Path, sync::Arc};

use atoll_client::{Client, Profile};
use atoll_pki::{Cluster, credentials};
use atoll_ring::MemberState;

use crate::{
    change::ANSWER_LIMIT,
    exit::{Exit, Failed, Result},
    output, request,
};

/// Writes into the profile of a new user where the nodes are. They are asked with the user's own certificate, wherever the
/// folder of the cluster, or the profile that `--cluster` names, says that one is or was. If none answers, all of that is written.
pub async fn name_nodes(cluster: &Cluster, user: &Path, named: Option<&str>) -> Result<()> {
    let refused = |error: atoll_client::ProfileError| Failed::refused(error);
    let made = Profile::load(&user.join(credentials::PROFILE)).map_err(refused)?;
    let id = made.cluster;
    let mut known = cluster.seeds()?;
    let of_others = named.and_then(|named| request::profile(Some(named)).ok());
    known.extend(of_others.filter(|other| other.cluster == id).into_iter().flat_map(|o| o.seeds));
    let known = known.into_iter().collect();
    let profile = request::also_at(Profile { seeds: known, file: None, ..made })?;
    let seeds: BTreeSet<SocketAddr> = match Client::connect(&profile).await {
        Ok(client) => {
            let client = Arc::new(client);
            let view = client.refresh(ANSWER_LIMIT).await;
            client.close().await;
            let living = view.members().iter().filter(|member| member.state != MemberState::Dead);
            living.map(|member| member.address).collect()
        }
        Err(_) => {
            output::warn(
                "no node answers, so the profile names the addresses that are known here; it \
                 learns today's when it is used",
            );
            profile.seeds.into_iter().collect()
        }
    };
    credentials::write_profile(user, id, seeds.into_iter().collect())
        .map_err(|error| Failed::new(Exit::Other, error.to_string()))
}
