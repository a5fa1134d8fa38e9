//! A testnet for a cluster that exists already: in a backup.
//!
//! The nodes keep their names and get free ports, for those they had may be taken, or were on other machines. What else a
//! testnet writes down when it is made is worked out from the view.

use std::{net::SocketAddr, time::Duration};

use atoll_pki::credentials as single;
use atoll_ring::{Member, NodeId, View};

use crate::{
    claim::claim,
    credentials, files,
    grown::{Added, Grown},
    home::Home,
    node::Node,
    ports::{self, BASE_PORT},
    spec::{Spec, SpecError},
    testnet::{Lock, Testnet},
    up::{UpError, taken_by_others},
};

/// Makes a testnet with the members of this view, at free ports. Its nodes have credentials and no data; none is started.
///
/// # Errors
/// There is a testnet of that name, or the cluster cannot be one.
pub async fn remake(home: &Home, name: &str, view: &View) -> Result<(Testnet, Lock), UpError> {
    let (mut asked, mut grown) = shape(name, view)?;
    let folder = claim(home, name, None)?;
    let lock = Lock::take(&folder, Duration::ZERO).await?;
    if let Some(there) = Spec::load(&folder)? {
        let (written, wished) = (there.cluster.to_string(), view.cluster().to_string());
        let (name, option) = (name.to_owned(), "cluster");
        return Err(SpecError::Contradiction { name, option, wished, written }.into());
    }
    let nodes = asked.nodes + u32::try_from(grown.added.len()).expect("a testnet has few");
    let taken = taken_by_others(home, name)?;
    asked.first_port = ports::first_free(BASE_PORT, nodes, &taken, ports::is_unused)?;
    let later = asked.first_port + u16::try_from(asked.nodes).expect("a testnet has few");
    for (port, added) in (later..).zip(&mut grown.added) {
        added.port = port;
    }
    // what says that it exists is written last, so that this can be repeated
    grown.save(&folder)?;
    let mut testnet = Testnet::new(folder.clone(), asked);
    testnet.reload()?;
    let addresses: Vec<(NodeId, SocketAddr)> =
        testnet.nodes().iter().map(|node| (node.id, node.address)).collect();
    let view =
        view.at(|id| addresses.iter().find(|(node, _)| *node == id).map(|(_, address)| *address));
    single::write_view(&folder, &view)?;
    for node in testnet.nodes() {
        files::make_folder(node.folder())?;
        if testnet.grown().was_added(node.id) {
            single::write_view(node.folder(), &view)?;
        }
    }
    credentials::found(&testnet)?;
    credentials::issue(&testnet)?;
    // a node that finds nothing has lost something
    testnet.nodes().iter().try_for_each(Node::note_was_ready)?;
    testnet.spec().save(&folder)?;
    Ok((testnet, lock))
}

/// What would have led to these members: so many nodes at once, some of which have gone, and others that came later.
fn shape(name: &str, view: &View) -> Result<(Spec, Grown), SpecError> {
    let was_seen = |id: &u32| {
        let id = NodeId(*id);
        view.member(id).is_some() || view.removed_since(id).is_some()
    };
    let nodes = u32::try_from((1..).take_while(was_seen).count()).expect("ids have 32 bits");
    let (first, later): (Vec<&Member>, Vec<&Member>) =
        view.members().iter().partition(|member| member.id.0 <= nodes);
    let zones_fit = |zones: &u32| {
        first.iter().all(|member| member.zone == format!("z{}", (member.id.0 - 1) % zones + 1))
    };
    let asked = Spec::remade(name, view, nodes, (1..=nodes).find(zones_fit).unwrap_or(1))?;
    let added = |member: &Member| Added { node: member.id, port: 0, zone: member.zone.clone() };
    let grown = Grown {
        added: later.into_iter().map(added).collect(),
        gone: (1..=nodes).map(NodeId).filter(|id| view.member(*id).is_none()).collect(),
        adding: None,
    };
    Ok((asked, grown))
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
            zone: (*zone).into(),
            weight: 1,
            state: MemberState::Active,
        };
        let partitions = Partitions::new(16).unwrap();
        let members = members.iter().map(member).collect();
        View::create(ClusterId([7; 16]), partitions, 2, members).unwrap().0
    }

    /// Whoever was a node is one again, under its name and in its zone, at ports of this machine.
    #[tokio::test]
    async fn the_nodes_of_a_view() {
        let folder = tempfile::tempdir().unwrap();
        let home = Home::at(folder.path()).unwrap();
        let view = view(&[(1, "z1"), (2, "z2"), (3, "z1"), (7, "rack")]);
        let (testnet, lock) = remake(&home, "again", &view).await.unwrap();
        let nodes = testnet.nodes();
        let names: Vec<String> =
            nodes.iter().map(|node| format!("{} {}", node.id, node.zone)).collect();
        assert_eq!(names, ["n1 z1", "n2 z2", "n3 z1", "n7 rack"]);
        assert!(nodes.iter().all(|node| node.address.ip().is_loopback()));
        assert!(nodes.iter().all(|node| node.folder().join("node.pem").is_file()));
        drop(lock);
        assert_eq!(Testnet::open(&home, Some("again")).unwrap().nodes().len(), 4);
        assert!(remake(&home, "again", &view).await.is_err(), "it is there");
    }

    /// A cluster whose first nodes are fewer than its copies cannot be written down as a testnet.
    #[test]
    fn not_every_cluster_can_be_a_testnet() {
        let error = shape("x", &view(&[(1, "z1"), (7, "z1")])).unwrap_err();
        assert!(matches!(error, SpecError::Replicas { replicas: 2, nodes: 1 }), "{error}");
    }
}
