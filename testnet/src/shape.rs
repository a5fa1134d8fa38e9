//! `testnet up --like`: copies the shape of another cluster, but none of its data.
//!
//! The other cluster is only queried. Its members become the settings of the testnet, and its
//! buckets are created when the testnet is running.

use std::{sync::Arc, time::Duration};

use atoll_cli::{
    admin::change::{self, MemberStatus},
    exit::{CliError, CliResult},
    request,
};
use atoll_client::{Client, Options};
use atoll_ring::{Alteration, Datacenter, NodeId, Replicas, TopologyChange, View};
use atoll_wire::bucket::{BucketSpec, Definition, Registry};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{
    grow,
    spec::SpecOverrides,
    testnet::Testnet,
    wan::{self, DatacenterSizes, RoundTripTimes},
};

/// The members, links and buckets of a cluster.
pub(crate) struct ClusterShape {
    view: Arc<View>,
    registry: Arc<Registry>,
    statuses: Vec<MemberStatus>,
}

/// The part of a copied layout that the options of `testnet up` cannot express.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiedLayout {
    /// The replica count of each datacenter.
    pub replicas: Replicas,
    /// The zone of each initial node.
    pub zones: Vec<String>,
    /// The weight of each initial node.
    pub weights: Vec<u32>,
}

impl ClusterShape {
    /// Queries a cluster, given as the name of a testnet or the path of a profile.
    pub(crate) async fn fetch(cluster: &str) -> CliResult<ClusterShape> {
        let client = Arc::new(request::connect_as(&request::profile(Some(cluster))?).await?);
        let view = client.refresh(TIMEOUT).await;
        let registry = client.buckets(None, TIMEOUT).await?;
        let statuses = change::statuses(&client, &view).await;
        client.close().await;
        Ok(ClusterShape { view, registry, statuses })
    }

    /// Completes the options of `up` with the layout of the cluster.
    pub(crate) fn complete(&self, given: SpecOverrides) -> CliResult<SpecOverrides> {
        let view = &self.view;
        let populated = view.datacenters().iter().filter(|entry| entry.replicas > 0);
        let replicas = Replicas(populated.map(|entry| (entry.name, entry.replicas)).collect());
        // Clients are in the first datacenter, so that one must have replicas.
        let mut members = view.living_members().collect_vec();
        members.sort_by_key(|member| {
            (!replicas.0.contains_key(&member.datacenter), view.datacenter_id(member.datacenter))
        });
        let counts = members.iter().map(|member| member.datacenter).dedup_with_count();
        let sizes = DatacenterSizes(counts.map(|(nodes, name)| (name, nodes as u32)).collect());
        let rtt = match given.rtt {
            None if sizes.0.len() > 1 => Some(self.round_trip_times(&sizes)?),
            rtt => rtt,
        };
        let layout = CopiedLayout {
            replicas,
            zones: members.iter().map(|member| member.zone.clone()).collect(),
            weights: members.iter().map(|member| member.weight).collect(),
        };
        Ok(SpecOverrides {
            nodes: Some(sizes.nodes()),
            datacenters: Some(sizes),
            rtt,
            replicas: Some(view.max_replicas()),
            partitions: given.partitions.or(Some(view.partitions().count())),
            layout: Some(layout),
            ..given
        })
    }

    fn round_trip_times(&self, sizes: &DatacenterSizes) -> CliResult<RoundTripTimes> {
        let mut times = Vec::new();
        for pair @ [first, second] in wan::pairs(&sizes.names()) {
            let micros = self.round_trip_micros(pair).ok_or_else(|| {
                let message = format!("the cluster reports no link from {first} to {second}");
                CliError::refused(message).hint("give the round-trip times with --rtt")
            })?;
            times.push(format!("{first}:{second}={}ms", (micros + 500) / 1000));
        }
        times.join(",").parse().map_err(CliError::refused)
    }

    /// Returns the lowest time that a node has measured between two datacenters, which is the one
    /// that load affects least.
    fn round_trip_micros(&self, [first, second]: [Datacenter; 2]) -> Option<u32> {
        let is_in = |node, name| self.view.member(node).is_some_and(|it| it.datacenter == name);
        change::responding(&self.statuses)
            .filter(|(node, _)| is_in(*node, first))
            .flat_map(|(_, status)| &status.peers)
            .filter(|peer| peer.up && peer.round_trip_micros > 0)
            .filter(|peer| is_in(NodeId(peer.node), second))
            .map(|peer| peer.round_trip_micros)
            .min()
    }

    /// Creates the buckets of the cluster in a new testnet.
    pub(crate) async fn create_buckets(&self, testnet: &Testnet) -> CliResult {
        let client = Arc::new(testnet.connect().await?);
        for (_, entry) in self.registry.user_entries() {
            if !entry.dropped && !entry.is_staged {
                self.create_bucket(&client, &entry.definition).await.map_err(|error| {
                    error.and(format!("the bucket `{}` was not copied", entry.definition.name))
                })?;
            }
        }
        client.close().await;
        Ok(())
    }

    async fn create_bucket(&self, client: &Arc<Client>, source: &Definition) -> CliResult {
        let replication = source.replication(&self.view);
        let Definition { name, kind, layout, properties, .. } = source.clone();
        let spec = BucketSpec {
            name: name.to_string(),
            kind,
            n: Some(replication.n.min(self.view.max_replicas_in(replication.datacenters))),
            datacenters: source.pin(&self.view).names(),
            layout,
            properties,
        };
        let options = Options { timeout: Some(TIMEOUT), ..Options::default() };
        if !source.is_default() {
            client.create_bucket_as_stored(spec, &options).await?;
            return Ok(());
        }
        // This bucket exists. It is replaced as in a restore, and the ring sets its replication.
        let everywhere = BucketSpec { n: None, datacenters: Vec::new(), ..spec.clone() };
        let id = client.stage_bucket(everywhere, &options).await?.bucket;
        client.publish_bucket(id, true, 0, &options).await?;
        if spec.n == Some(self.view.max_replicas()) && spec.datacenters.is_empty() {
            return Ok(());
        }
        let (_, definition) = client.bucket_named(&spec.name).await?;
        let alteration = TopologyChange::Replication(Alteration {
            buckets: vec![(spec.name, definition.on_ring())],
            n: spec.n,
            datacenters: Some(spec.datacenters),
        });
        grow::commit_silently(client, &alteration).await
    }
}

/// The timeout of each request to either cluster.
const TIMEOUT: Duration = Duration::from_secs(20);
