//! The client's datacenter, and the quorums that refer to it.
//!
//! The datacenter is the one in the profile, or else the nearest when the client connects. It does
//! not change afterwards, because a read at `local-quorum` need not see an earlier write at
//! `local-quorum` in another datacenter. The exception is a datacenter that the client chose itself
//! and that has left the cluster.

use std::time::Duration;

use atoll_ring::{Datacenter, NodeId, Quorum, QuorumRequest, View};
use derive_more::Display;
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use itertools::Itertools;
use parking_lot::RwLock;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout_at},
};

use crate::{Client, Options, RequestError, buckets::ResolvedBucket, send::is_in};

/// A datacenter within this round-trip time is taken to be the client's own.
const OWN_DATACENTER_MAX: Duration = Duration::from_millis(5);

/// The time for which a client that has found its own datacenter waits for equally near ones.
const TIE_WAIT: Duration = Duration::from_millis(20);

/// The time for which it waits otherwise: this many round trips to the nearest datacenter so far,
/// of which a dial takes four, but at least [`SEARCH_WAIT_MIN`].
const SEARCH_WAIT_ROUND_TRIPS: u32 = 10;
const SEARCH_WAIT_MIN: Duration = Duration::from_millis(200);

/// The minimum interval between the view refreshes that rejected requests cause, and their timeout.
const REFRESH_INTERVAL: Duration = Duration::from_millis(250);
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

/// The client's position in the cluster.
pub(crate) struct Locality {
    datacenter: RwLock<Datacenter>,
    /// True if the profile names the datacenter.
    is_configured: bool,
    pub(crate) remote_failover: bool,
    warning: Option<DistantDatacenter>,
    /// The time of the last view refresh. The lock is held during a refresh.
    refreshed_at: Mutex<Instant>,
}

/// A warning that the client has chosen a distant datacenter while others did not respond.
#[derive(Clone, Debug, Display)]
#[display(
    "using datacenter {chosen}, which is {} ms away; {} did not respond",
    round_trip.as_millis(),
    unreachable.iter().join(", ")
)]
pub struct DistantDatacenter {
    /// The chosen datacenter.
    pub chosen: Datacenter,
    /// The round-trip time to it.
    pub round_trip: Duration,
    /// The datacenters that did not respond, one of which may be nearer.
    pub unreachable: Vec<Datacenter>,
}

impl Locality {
    /// Places a client in the datacenter of the node to which it has connected.
    pub(crate) fn near(node: NodeId, view: &View) -> Locality {
        let member = view.member(node).or(view.members().first());
        Locality {
            datacenter: RwLock::new(member.map(|member| member.datacenter).unwrap_or_default()),
            is_configured: false,
            remote_failover: false,
            warning: None,
            refreshed_at: Mutex::new(Instant::now()),
        }
    }
}

impl Client {
    /// Returns the datacenter that coordinates this client's requests, and to which their local
    /// consistency levels refer, unless [`Options::quorum`] names another one.
    pub fn datacenter(&self) -> Datacenter {
        *self.locality.datacenter.read()
    }

    /// Returns a warning if the client may have chosen the wrong datacenter when it connected.
    pub fn datacenter_warning(&self) -> Option<&DistantDatacenter> {
        self.locality.warning.as_ref()
    }

    /// Returns the quorum settings of `options` as they are sent: with the client's datacenter,
    /// unless they name one or the cluster has only ever had one.
    pub fn quorum_request(&self, options: &Options) -> QuorumRequest {
        QuorumRequest { datacenter: self.request_datacenter(options), ..options.quorum }
    }

    pub(crate) fn request_datacenter(&self, options: &Options) -> Option<Datacenter> {
        options.quorum.datacenter.or_else(|| {
            let is_named = self.locality.is_configured || self.view().datacenters().len() > 1;
            is_named.then(|| self.datacenter())
        })
    }

    /// Returns true if a node is in the datacenter of a request.
    pub(crate) fn is_local(&self, node: NodeId, options: &Options) -> bool {
        is_in(&self.view(), node, self.request_datacenter(options))
    }

    /// Resolves the quorum of a request. Before it rejects the request, it refreshes the view,
    /// because a datacenter may have been added or the bucket altered since the last reply.
    pub(crate) async fn resolve_quorum(
        &self,
        options: &Options,
        bucket: &ResolvedBucket,
    ) -> Result<Quorum, RequestError> {
        options.check_downgrade(bucket.definition())?;
        let resolve = || {
            let (request, view) = (self.quorum_request(options), self.view());
            let transition = view.replication(bucket.on_ring());
            bucket.definition().quorum_during(&request, &view, transition, transition.wider())
        };
        if let Ok(quorum) = resolve() {
            return Ok(quorum);
        }
        Box::pin(self.refresh_view()).await;
        Ok(resolve()?)
    }

    /// Checks for a newer view, at most once per [`REFRESH_INTERVAL`].
    async fn refresh_view(&self) {
        let mut refreshed_at = self.locality.refreshed_at.lock().await;
        if refreshed_at.elapsed() >= REFRESH_INTERVAL {
            let _ = self.query_epoch(REFRESH_TIMEOUT).await;
            *refreshed_at = Instant::now();
        }
    }

    /// Sets the datacenter of a new client: the `configured` one, or else the nearest.
    pub(crate) async fn locate(&mut self, configured: Option<Datacenter>) {
        if let Some(name) = configured {
            (*self.locality.datacenter.get_mut(), self.locality.is_configured) = (name, true);
            return;
        }
        let view = self.view();
        let sites = sites(&view);
        if sites.len() < 2 {
            return;
        }
        self.dial_sites(&sites).await;
        let Some((chosen, round_trip)) = self.nearest_site(&view, &sites) else { return };
        *self.locality.datacenter.get_mut() = chosen;
        let silent = sites.iter().filter(|(_, nodes)| self.routes.up(nodes).is_empty());
        let unreachable: Vec<Datacenter> = silent.map(|(name, _)| *name).collect();
        if round_trip > OWN_DATACENTER_MAX && !unreachable.is_empty() {
            self.locality.warning = Some(DistantDatacenter { chosen, round_trip, unreachable });
        }
    }

    /// Waits for a connection to each datacenter, for as long as a nearer one may yet respond.
    async fn dial_sites(&self, sites: &[Site]) {
        let started_at = Instant::now();
        let unconnected = sites.iter().filter(|(_, nodes)| self.routes.up(nodes).is_empty());
        let mut dials: FuturesUnordered<_> =
            unconnected.map(|(_, nodes)| self.routes.network.first_up(nodes)).collect();
        loop {
            let nearest = sites.iter().filter_map(|(_, nodes)| self.routes.nearest(nodes)).min();
            let wait = match nearest {
                Some(time) if time <= OWN_DATACENTER_MAX => TIE_WAIT,
                time => SEARCH_WAIT_MIN.max(SEARCH_WAIT_ROUND_TRIPS * time.unwrap_or_default()),
            };
            if !matches!(timeout_at(started_at + wait, dials.next()).await, Ok(Some(_))) {
                return;
            }
        }
    }

    fn nearest_site(&self, view: &View, sites: &[Site]) -> Option<(Datacenter, Duration)> {
        let measure = |(name, nodes): &Site| Some((*name, self.routes.nearest(nodes)?));
        choose(view, &sites.iter().filter_map(measure).collect_vec())
    }

    /// Chooses the nearest datacenter again if the one that the client chose has no members left.
    pub(crate) fn leave_removed_datacenter(&self, view: &View) {
        if self.locality.is_configured || !members_in(view, self.datacenter()).is_empty() {
            return;
        }
        let sites = sites(view);
        let nearest = self.nearest_site(view, &sites).map(|(name, _)| name);
        if let Some(name) = nearest.or(sites.first().map(|(name, _)| *name)) {
            let removed = std::mem::replace(&mut *self.locality.datacenter.write(), name);
            tracing::warn!("datacenter {removed} has left the cluster; using datacenter {name}");
        }
    }
}

/// A datacenter and its members.
type Site = (Datacenter, Vec<NodeId>);

/// Returns the datacenters that have members, oldest first.
fn sites(view: &View) -> Vec<Site> {
    let sites = view.datacenters().iter().map(|entry| (entry.name, members_in(view, entry.name)));
    sites.filter(|(_, nodes)| !nodes.is_empty()).collect()
}

fn members_in(view: &View, name: Datacenter) -> Vec<NodeId> {
    view.living_members()
        .filter(|member| member.datacenter == name)
        .map(|member| member.id)
        .collect()
}

/// Chooses the nearest of the `measured` datacenters. Among those within a quarter plus 1 ms of the
/// best time it takes the first that serves local levels, so that successive clients agree.
fn choose(view: &View, measured: &[(Datacenter, Duration)]) -> Option<(Datacenter, Duration)> {
    let best = measured.iter().map(|(_, time)| *time).min()?;
    let limit = best + best / 4 + Duration::from_millis(1);
    let is_serving =
        |name| view.datacenter_id(name).is_some_and(|id| view.serving_datacenters().contains(id));
    let nearest = measured.iter().copied().filter(|(_, time)| *time <= limit);
    nearest.min_by_key(|(name, _)| !is_serving(*name))
}

#[cfg(test)]
pub(crate) mod tests {
    use atoll_ring::{ClusterId, Member, MemberState, Partitions};

    use super::*;

    /// Returns a view with four nodes in each of ap (n1 to n4), eu and us.
    pub(crate) fn view(replicas: &str) -> View {
        let member = |id: u16| Member {
            id: NodeId(id.into()),
            incarnation: 0,
            address: ([127, 0, 0, 1], id).into(),
            client_address: None,
            datacenter: ["ap", "eu", "us"][usize::from(id - 1) / 4].parse().unwrap(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let (partitions, members) = (Partitions::new(8).unwrap(), (1..=12).map(member).collect());
        let replicas = replicas.parse().unwrap();
        View::create_with(ClusterId([7; 16]), partitions, &replicas, members).unwrap().0
    }

    #[test]
    fn nearest_datacenter_is_chosen_and_ties_do_not_depend_on_noise() {
        let view = view("ap=0,eu=3,us=3");
        let chosen = |micros: [u64; 3]| {
            let names = sites(&view).into_iter().map(|(name, _)| name);
            let measured: Vec<_> = names.zip(micros.map(Duration::from_micros)).collect();
            choose(&view, &measured).unwrap().0.to_string()
        };
        assert_eq!(chosen([90_000, 60_000, 200]), "us");
        assert_eq!(chosen([90_000, 40_000, 20_000]), "us");
        assert_eq!(chosen([200, 60_000, 60_000]), "ap", "although it has no replicas yet");
        assert_eq!(chosen([100, 700, 200]), "eu");
        assert_eq!(chosen([30_000, 31_000, 29_000]), "eu");
    }
}
