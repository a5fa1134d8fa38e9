//! Creates a testnet for the cluster in a backup.
//!
//! The nodes keep their IDs but get new ports, because the original ports may be in use or on other
//! machines. The remaining settings are derived from the view.

use std::time::Duration;

use atoll_cli::{admin::pki::credentials as pki_credentials, exit::CliResult};
use atoll_ring::{Datacenter, Member, NodeId, View};

use crate::{
    claim::claim,
    credentials, files,
    membership::{AddedNode, MembershipChanges},
    node::TestnetNode,
    ports,
    spec::{SpecOverrides, TestnetSpec},
    state_dir::StateDir,
    testnet::{Testnet, TestnetLock},
    wan::DatacenterSizes,
};

/// Creates a testnet with the members of `view` on free ports. The nodes have credentials but no
/// data, and are not started.
///
/// # Errors
/// A testnet with this name exists, or the cluster cannot be represented as a testnet.
pub async fn recreate(
    state_dir: &StateDir,
    name: &str,
    view: &View,
) -> CliResult<(Testnet, TestnetLock)> {
    let (mut spec, mut changes) = derive_spec(name, view)?;
    let dir = claim(state_dir, name, None)?;
    let lock = TestnetLock::acquire(&dir, Duration::ZERO).await?;
    if let Some(existing) = TestnetSpec::load(&dir)? {
        return Err(existing.conflict("cluster", view.cluster(), existing.cluster));
    }
    let _reservations = ports::allocate(state_dir, &mut spec, changes.added.len())?;
    let first_added_port = spec.first_port + spec.port_count() as u16;
    for (port, added) in (first_added_port..).zip(&mut changes.added) {
        added.port = port;
    }
    // The spec marks the testnet as existing, so it is written last to allow a retry.
    changes.save(&dir)?;
    let mut testnet = Testnet::new(dir.clone(), spec);
    testnet.reload()?;
    let view = view.with_addresses(|id| Some(testnet.node(id).ok()?.address.into()));
    pki_credentials::write_view(&dir, &view)?;
    for node in testnet.nodes() {
        files::create_private_dir(node.dir())?;
        if testnet.changes.was_added(node.id) {
            pki_credentials::write_view(node.dir(), &view)?;
        }
    }
    credentials::create_cluster_files(&testnet)?;
    credentials::issue(&testnet)?;
    // An empty data directory must count as data loss.
    testnet.nodes().iter().try_for_each(TestnetNode::mark_was_ready)?;
    testnet.spec.save(&dir)?;
    Ok((testnet, lock))
}

/// Derives an initial spec and membership changes that result in the members of `view`.
fn derive_spec(name: &str, view: &View) -> CliResult<(TestnetSpec, MembershipChanges)> {
    let was_member = |id: &u32| {
        let id = NodeId(*id);
        view.member(id).is_some() || view.removal_epoch(id).is_some()
    };
    let nodes = u32::try_from((1..).take_while(was_member).count()).expect("ids have 32 bits");
    let datacenters = initial_datacenters(view, nodes);
    let nodes = datacenters.as_ref().map_or(nodes, DatacenterSizes::nodes);
    let (initial_members, added_members): (Vec<&Member>, Vec<_>) =
        view.members().iter().partition(|member| member.id.0 <= nodes);
    let position = |member: &Member| {
        let index = member.id.0 - 1;
        let location = datacenters.as_ref().and_then(|sizes| sizes.locations().nth(index as usize));
        location.map_or(index, |(_, position)| position)
    };
    let zones_fit = |zones: &u32| {
        initial_members
            .iter()
            .all(|member| member.zone == format!("z{}", position(member) % zones + 1))
    };
    let zones_max = datacenters.as_ref().map_or(nodes, DatacenterSizes::largest);
    let zones = (1..=zones_max).find(zones_fit).unwrap_or(1);
    let largest = datacenters.as_ref().and_then(|sizes| u8::try_from(sizes.largest()).ok());
    let settings = SpecOverrides {
        name: Some(name.to_owned()),
        nodes: Some(nodes),
        datacenters,
        zones: Some(zones),
        replicas: Some(view.max_replicas().min(largest.unwrap_or(u8::MAX))),
        partitions: Some(view.partitions().count()),
        ..SpecOverrides::default()
    };
    let mut spec = settings.to_spec(view.cluster())?;
    spec.allow_faults = false;
    let added = |member: &Member| AddedNode {
        node: member.id,
        port: 0,
        datacenter: member.datacenter,
        zone: member.zone.clone(),
    };
    let changes = MembershipChanges {
        added: added_members.into_iter().map(added).collect(),
        gone: (1..=nodes).map(NodeId).filter(|id| view.member(*id).is_none()).collect(),
        adding: None,
    };
    Ok((spec, changes))
}

/// Returns the longest prefix of n1 to `nodes` in which the nodes of each datacenter are
/// consecutive, or `None` if all members are in the default datacenter.
fn initial_datacenters(view: &View, nodes: u32) -> Option<DatacenterSizes> {
    if view.members().iter().all(|member| member.datacenter == Datacenter::default()) {
        return None;
    }
    let mut sizes = vec![(view.members().first()?.datacenter, 0)];
    for id in (1..=nodes).map(NodeId) {
        // A removed node counts toward the datacenter of its predecessor.
        let datacenter = view.member(id).map(|member| member.datacenter);
        let (current, count) = sizes.last_mut()?;
        match datacenter.filter(|datacenter| datacenter != current) {
            None => *count += 1,
            Some(next) if sizes.iter().any(|(name, _)| *name == next) => break,
            Some(next) => sizes.push((next, 1)),
        }
    }
    Some(DatacenterSizes(sizes))
}

#[cfg(test)]
mod tests {
    use atoll_ring::{ClusterId, MemberState, Partitions};

    use super::*;

    fn view(members: &[(u32, &str)]) -> View {
        let member = |(id, zone): &(u32, &str)| Member {
            id: NodeId(*id),
            incarnation: 2,
            address: ([10, 0, 0, 1], u16::try_from(*id).unwrap()).into(),
            client_address: None,
            datacenter: atoll_ring::Datacenter::default(),
            zone: (*zone).into(),
            weight: 1,
            state: MemberState::Active,
        };
        let partitions = Partitions::new(16).unwrap();
        let members = members.iter().map(member).collect();
        View::create(ClusterId([7; 16]), partitions, 2, members).unwrap().0
    }

    #[tokio::test]
    async fn recreated_nodes_keep_ids_and_zones_on_local_ports() {
        let dir = tempfile::tempdir().unwrap();
        let state_dir = StateDir::at(dir.path()).unwrap();
        let view = view(&[(1, "z1"), (2, "z2"), (3, "z1"), (7, "rack")]);
        let (testnet, lock) = recreate(&state_dir, "again", &view).await.unwrap();
        let nodes = testnet.nodes();
        let names: Vec<String> =
            nodes.iter().map(|node| format!("{} {}", node.id, node.zone)).collect();
        assert_eq!(names, ["n1 z1", "n2 z2", "n3 z1", "n7 rack"]);
        assert!(nodes.iter().all(|node| node.address.ip().is_loopback()));
        assert!(nodes.iter().all(|node| node.dir().join("node.pem").is_file()));
        drop(lock);
        assert_eq!(Testnet::open(&state_dir, Some("again")).unwrap().nodes().len(), 4);
        assert!(recreate(&state_dir, "again", &view).await.is_err(), "it already exists");
    }

    #[test]
    fn interleaved_datacenters_are_kept() {
        let mut members = view(&[(1, "z1"), (2, "z1"), (3, "z1"), (4, "z1")]).members().to_vec();
        for (member, name) in members.iter_mut().zip(["us", "eu", "us", "eu"]) {
            member.datacenter = name.parse().unwrap();
        }
        let partitions = Partitions::new(16).unwrap();
        let (view, _) = View::create(ClusterId([7; 16]), partitions, 2, members).unwrap();
        let (spec, changes) = derive_spec("x", &view).unwrap();
        let names: Vec<String> =
            changes.all_members(&spec).iter().map(|member| member.datacenter.to_string()).collect();
        assert_eq!(names, ["us", "eu", "us", "eu"]);
    }

    #[test]
    fn view_with_fewer_initial_nodes_than_replicas_is_rejected() {
        let error = derive_spec("x", &view(&[(1, "z1"), (7, "z1")])).unwrap_err();
        assert_eq!(error.message, "2 replicas need at least as many nodes, but the testnet has 1");
    }
}
