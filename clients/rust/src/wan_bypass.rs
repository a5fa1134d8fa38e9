//! The connections over which a client in a testnet's simulated WAN controls faults.
//!
//! A cut between datacenters also applies to such a client. Over its own connections, it could lose
//! the reply to the request that injects the cut, and could not remove the cut afterwards.

use std::time::Duration;

use atoll_ring::{Member, View};
use tokio::sync::OnceCell;

use crate::{Client, Profile};

/// A second client, which is outside the simulated WAN and connects on first use.
pub(crate) struct WanBypass {
    profile: Profile,
    client: OnceCell<Box<Client>>,
}

impl WanBypass {
    /// Returns `None` if the profile has no simulated WAN.
    pub(crate) fn for_profile(profile: &Profile) -> Option<Self> {
        profile.simulated_wan.is_some().then(|| WanBypass {
            profile: Profile { simulated_wan: None, file: None, ..profile.clone() },
            client: OnceCell::new(),
        })
    }

    /// Returns the client. It connects to the members of `view`, because the seeds of the profile
    /// may have left the cluster.
    ///
    /// # Errors
    /// The reason why it could not connect within `timeout`.
    pub(crate) async fn connect(&self, view: &View, timeout: Duration) -> Result<&Client, String> {
        let connecting = self.client.get_or_try_init(|| async {
            let seeds = view.members().iter().map(Member::address_for_clients).cloned().collect();
            Client::connect(&Profile { seeds, ..self.profile.clone() }).await.map(Box::new)
        });
        match tokio::time::timeout(timeout, connecting).await {
            Ok(Ok(client)) => Ok(client),
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => Err("the connection attempt timed out".to_owned()),
        }
    }

    /// Returns the client if it has connected.
    pub(crate) fn connected(&self) -> Option<&Client> {
        self.client.get().map(Box::as_ref)
    }
}
