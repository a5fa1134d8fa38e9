//! Test clusters with several datacenters, and changes of their topology.

use std::{sync::Arc, time::Duration};

use atoll_node::{
    SimulatedClock,
    membership::MembershipProposeError,
    storage::{mark::DurableMark, memory::MemoryStore},
};
use atoll_ring::{
    ConsistencyLevel, Datacenter, MemberState, MembershipCommand, NodeId, RebalancePlan,
    TopologyChange,
};

use super::{ClusterSpec, DEFAULT, RequestOptions, TestCluster};

/// Parses the name of a datacenter.
pub fn datacenter(name: &str) -> Datacenter {
    name.parse().expect("a valid datacenter name")
}

/// Returns strict options with this level for reads and writes, for a client in this datacenter.
pub fn at(level: ConsistencyLevel, name: &str) -> RequestOptions {
    RequestOptions { level: Some(level), datacenter: Some(datacenter(name)), ..DEFAULT }
}

impl TestCluster {
    /// Drops the polls for staleness votes, which would otherwise also fetch missed writes.
    pub fn block_polls(&self) {
        let nodes = self.view.members().iter().map(|member| member.id);
        self.network.block_requests(atoll_wire::MessageKind::Changes, nodes.collect());
    }

    /// Starts a cluster with node counts such as `eu=4,us=3` and replica counts such as `eu=3,us=3`
    /// or `3`. Node IDs ascend in the order of `nodes`. `rtt` is the round-trip time between
    /// datacenters; the client reaches every node without delay.
    pub async fn start_datacenters(nodes: &str, replicas: &str, rtt: Duration) -> TestCluster {
        let mut datacenters = Vec::new();
        for item in nodes.split(',') {
            let (name, count) = item.split_once('=').expect("NAME=COUNT");
            let count = count.parse().expect("a node count");
            datacenters.extend(std::iter::repeat_n(datacenter(name), count));
        }
        let replicas = replicas.parse().expect("valid replica counts");
        let spec = ClusterSpec { datacenters, replicas, wan_rtt: rtt, ..ClusterSpec::new(0, 3) };
        TestCluster::start_as(spec).await
    }

    /// Returns the current members of a datacenter.
    pub fn nodes_in(&self, name: &str) -> Vec<NodeId> {
        let head = self.log.shared_head();
        let members = head.members().iter().filter(|it| it.datacenter == datacenter(name));
        members.map(|member| member.id).collect()
    }

    /// Returns the owners of a key in one datacenter.
    pub fn owners_in(&self, name: &str, key: &str) -> Vec<NodeId> {
        let nodes = self.nodes_in(name);
        self.owners(key).into_iter().filter(|owner| nodes.contains(owner)).collect()
    }

    /// Cuts all links between a datacenter and the others, until [`TestCluster::heal`].
    pub fn cut_off(&self, name: &str) {
        self.split(&self.nodes_in(name));
    }

    /// Sets the round-trip time between datacenters.
    pub fn set_wan_rtt(&mut self, rtt: Duration) {
        self.wan_rtt = rtt;
        self.delay_wan_links();
    }

    pub(super) fn delay_wan_links(&self) {
        let head = self.log.shared_head();
        for near in head.members() {
            for far in head.members().iter().filter(|far| far.datacenter != near.datacenter) {
                self.network.set_delay(near.id, far.id, self.wan_rtt / 2);
            }
        }
    }

    /// Registers, starts and joins new nodes. In a new datacenter they own no partitions until
    /// [`TestCluster::set_replicas`].
    pub async fn add_nodes(&mut self, name: &str, count: u32) -> Vec<NodeId> {
        let highest = self.stores.keys().last().expect("a cluster has nodes").0;
        let nodes: Vec<NodeId> = (highest + 1..=highest + count).map(NodeId).collect();
        for &node in &nodes {
            let number = u8::try_from(node.0).expect("a small cluster");
            let register = MembershipCommand::Register {
                node,
                address: ([127, 0, 1, number], 1).into(),
                datacenter: datacenter(name),
                zone: "z1".into(),
                weight: 1,
            };
            self.propose(register).await.expect("the registration is valid");
            self.stores.insert(node, Arc::new(MemoryStore::new()));
            self.marks.insert(node, DurableMark::in_memory());
            #[allow(clippy::disallowed_methods, reason = "the clocks of this test are correct")]
            let now_ms = atoll_node::Clock::wall_ms(self.clock(NodeId(1)));
            self.clocks.insert(node, Arc::new(SimulatedClock::starting_at(now_ms)));
        }
        self.view = self.log.shared_head();
        self.delay_wan_links();
        self.settle().await;
        self.boot_all(&nodes).await;
        for &node in &nodes {
            self.apply_change(TopologyChange::Join { node }).await;
        }
        nodes
    }

    /// Changes replica counts, given as `eu=3,us=0`, and waits for the moves.
    pub async fn set_replicas(&mut self, replicas: &str) {
        let replicas = replicas.parse().expect("valid replica counts");
        self.apply_change(TopologyChange::Replicas { replicas }).await;
    }

    /// Removes the replicas of a datacenter, decommissions its nodes and stops them.
    pub async fn remove_datacenter(&mut self, name: &str) {
        let nodes = self.nodes_in(name);
        self.log.set_leader(self.up().into_iter().find(|node| !nodes.contains(node)));
        self.set_replicas(&format!("{name}=0")).await;
        for node in nodes {
            self.apply_change(TopologyChange::Leave { node }).await;
            self.crash(node);
        }
    }

    /// Crashes all nodes of a datacenter, declares them dead and waits for their removal.
    pub async fn lose_datacenter(&mut self, name: &str) {
        self.crash_all(&self.nodes_in(name));
        let datacenter = datacenter(name);
        self.apply_change(TopologyChange::RemoveDeadDatacenter { datacenter }).await;
    }

    /// Appends a command through the leader. Without one, the first running node becomes leader.
    pub async fn propose(&self, command: MembershipCommand) -> Result<(), MembershipProposeError> {
        let leader = self.log.leader().unwrap_or_else(|| self.up()[0]);
        self.log.handle_for(leader).propose(command).await.map(drop)
    }

    /// Commits a change. It is planned again if the leader has made a change of its own meanwhile.
    pub async fn propose_change(&self, change: TopologyChange) {
        for _ in 0..20 {
            let plan = RebalancePlan::new(&self.log.head(), &change).expect("the change is valid");
            if self.propose(plan.command()).await.is_ok() {
                return;
            }
        }
        panic!("{change:?} was never accepted");
    }

    /// Waits until all moves have finished and all leaving and dead members are removed. Then
    /// updates [`TestCluster::view`].
    pub async fn wait_for_moves(&mut self) {
        for _ in 0..3000 {
            let head = self.log.shared_head();
            let mut states = head.members().iter().map(|member| member.state);
            if head.moves().is_empty()
                && head.scheduled_moves().is_empty()
                && !states.any(|state| matches!(state, MemberState::Leaving | MemberState::Dead))
            {
                self.settle().await;
                self.view = self.log.shared_head();
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        panic!("the moves never finished: {:?}", self.log.head().moves());
    }

    /// Commits a change and waits for its moves.
    pub async fn apply_change(&mut self, change: TopologyChange) {
        self.propose_change(change).await;
        self.wait_for_moves().await;
    }
}
