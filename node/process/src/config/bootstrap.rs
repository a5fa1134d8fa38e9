//! The settings that apply when a host founds or joins a cluster.

use atoll_ring::{
    Datacenter, MEMBERS_MAX, Partitions, REPLICAS_MAX, ReplicaCounts, ZONE_BYTES_MAX,
};

use super::NodeConfigFile;

/// The settings that a host uses while its data directory is empty. Afterwards, the ring determines
/// their values.
#[derive(Clone, Debug)]
pub struct BootstrapSettings {
    /// The minimum number of founders. `None` means that the host never founds a cluster.
    pub expect: Option<u32>,
    /// The datacenter of the node, if one is set. It must match the ring at every start.
    pub datacenter: Option<Datacenter>,
    /// The failure domain of the node.
    pub zone: String,
    /// The node's share of the data relative to the other nodes. At least 1.
    pub weight: u32,
    /// True if a new member takes its share of the data without waiting for an operator.
    pub join_ring: bool,
    /// The replica counts of a new cluster. `None` means 3 in each datacenter, or all its founders
    /// if they are fewer.
    pub replicas: Option<ReplicaCounts>,
    /// The number of partitions of a new cluster.
    pub partitions: Partitions,
}

impl BootstrapSettings {
    pub(super) fn new(file: &NodeConfigFile) -> Result<Self, String> {
        let expect = file.bootstrap_expect;
        let replicas = file.replicas.clone();
        if let Some(expect) = expect {
            if !(1..=MEMBERS_MAX).contains(&(expect as usize)) {
                return Err(format!("bootstrap_expect = {expect}: must be 1 to {MEMBERS_MAX}"));
            }
            if file.view.is_some() {
                return Err("`bootstrap_expect` cannot be combined with `view`, which already \
                            defines a cluster"
                    .into());
            }
        }
        let replicas_max = expect.unwrap_or(u32::MAX).min(REPLICAS_MAX.into());
        if let Some(replicas) = &replicas
            && !(1..=replicas_max).contains(&replicas.nodes_min().into())
        {
            return Err(format!(
                "replicas = {replicas}: must be 1 to {REPLICAS_MAX} in all, and at most \
                 `bootstrap_expect`"
            ));
        }
        let zone = file.zone.clone().unwrap_or_else(|| "z1".into());
        if !(1..=ZONE_BYTES_MAX).contains(&zone.len()) || zone.contains(char::is_control) {
            return Err(format!("zone = {zone:?}: must be 1 to {ZONE_BYTES_MAX} printable bytes"));
        }
        let weight = file.weight.unwrap_or(1);
        if weight == 0 {
            return Err("weight = 0: must be at least 1".into());
        }
        let partitions = file
            .partitions
            .map_or(Ok(Partitions::DEFAULT), Partitions::new)
            .map_err(|error| format!("invalid `partitions`: {error}"))?;
        Ok(BootstrapSettings {
            expect,
            datacenter: file.datacenter,
            zone,
            weight,
            join_ring: file.join_ring.unwrap_or(true),
            replicas,
            partitions,
        })
    }
}
