//! Tests of the cluster status: which nodes and links are marked, and whether data is available.

use atoll_ring::{ClusterId, MemberState, Partitions};
use atoll_wire::{PeerStatus, bucket::Definition};
use serde_json::json;

use super::*;

const TWO_OF_THREE: &str = "All data is available: every partition has at least 2 of 3 replicas up";

/// The status responses of a cluster with 64 partitions and three replicas.
struct TestCluster {
    view: View,
    responses: Vec<Result<NodeStatus, DownReason>>,
    bucket_ns: Vec<u8>,
}

impl TestCluster {
    fn new(size: u32) -> TestCluster {
        TestCluster::in_datacenters(&vec!["dc1"; size as usize])
    }

    /// Creates one node for each item.
    fn in_datacenters(datacenters: &[&str]) -> TestCluster {
        let size = u32::try_from(datacenters.len()).unwrap();
        let member = |id: u32| Member {
            id: NodeId(id),
            incarnation: 0,
            address: ([127, 0, 0, 1], 7400 + u16::try_from(id).unwrap()).into(),
            client_address: None,
            datacenter: datacenters[id as usize - 1].parse().unwrap(),
            zone: "z1".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let members = (1..=size).map(member).collect();
        let partitions = Partitions::new(64).unwrap();
        let (view, _) = View::create(ClusterId([1; 16]), partitions, 3, members).unwrap();
        let peer = |node| PeerStatus {
            node,
            up: true,
            round_trip_micros: 200,
            hints: 0,
            reason: String::new(),
        };
        let status = |node| {
            let peers = (1..=size).filter(|other| *other != node).map(peer).collect();
            Ok(NodeStatus { node, peers, ..NodeStatus::default() })
        };
        TestCluster { view, responses: (1..=size).map(status).collect(), bucket_ns: [3].into() }
    }

    fn replications(&self) -> BTreeSet<Replication> {
        self.bucket_ns.iter().copied().map(Replication::everywhere).collect()
    }

    fn status(&mut self, node: u32) -> &mut NodeStatus {
        self.responses[node as usize - 1].as_mut().unwrap()
    }

    /// Makes the pings from each node in `from` to each node in `to` fail.
    fn fail_pings(&mut self, from: &[u32], to: &[u32]) {
        for status in self.responses.iter_mut().flatten().filter(|it| from.contains(&it.node)) {
            for peer in status.peers.iter_mut().filter(|peer| to.contains(&peer.node)) {
                peer.up = false;
            }
        }
    }

    fn cut(&mut self, left: &[u32], right: &[u32]) {
        self.fail_pings(left, right);
        self.fail_pings(right, left);
    }

    fn kill(&mut self, node: u32) {
        self.fail_pings(&[1, 2, 3, 4, 5, 6], &[node]);
        self.responses[node as usize - 1] = Err("no response".into());
    }

    /// Counts the partitions whose first `n` owners include exactly `count` of `nodes`.
    fn partitions_with(&self, n: u8, count: usize, nodes: &[u32]) -> usize {
        let matches = |partition: &_| {
            let owners = self.view.owners(*partition).first(n).all();
            owners.iter().filter(|owner| nodes.contains(&owner.0)).count() == count
        };
        self.view.partitions().all().filter(matches).count()
    }

    fn cluster_status(&self) -> ClusterStatus {
        let (nodes, availability) =
            diagnose(&self.view, self.responses.clone(), &self.replications());
        ClusterStatus {
            view: Arc::new(self.view.clone()),
            nodes,
            availability,
            frozen: None,
            moves: MovesDocument::from_reports(&self.view, &BTreeMap::new()),
            leader: None,
            leader_problem: None,
            voters_reachable: None,
            voters_wait: None,
            removal_wait: None,
            access_warning: None,
            bucket_warnings: Vec::new(),
        }
    }

    /// Checks the nodes that are marked, the failed links and the availability.
    #[track_caller]
    fn assert(&self, expected_findings: &[&str], available: bool, summary: &str) {
        let document = json!(self.cluster_status().document(None, &|_| true));
        let mut findings = Vec::new();
        for node in document["nodes"].as_array().unwrap() {
            let name = node["node"].as_str().unwrap();
            let condition = node["condition"].as_str().unwrap();
            assert_eq!(condition == "healthy", node["reason"].is_null(), "{node}");
            if condition != "healthy" {
                findings.push(format!("{name} {condition}"));
            }
            for peer in node["cannot_reach"].as_array().into_iter().flatten() {
                findings.push(format!("{name} -> {}", peer.as_str().unwrap()));
            }
        }
        assert_eq!(findings, expected_findings);
        assert_eq!(document["healthy"], findings.is_empty());
        assert_eq!(document["availability"]["summary"], summary);
        assert_eq!(document["availability"]["available"], available);
    }
}

#[test]
fn healthy_cluster_has_all_replicas_up() {
    let summary = "All data is available: every partition has all its replicas up";
    TestCluster::new(3).assert(&[], true, summary);
}

#[test]
fn document_names_only_the_buckets_that_the_caller_may_read() {
    let warning = |bucket: &str| BucketWarning {
        problem: "fewer_copies",
        buckets: vec![bucket.into()],
        summary: String::new(),
        command: format!("atoll bucket alter {bucket}"),
    };
    let status = ClusterStatus {
        bucket_warnings: vec![warning("menu"), warning("salaries")],
        removal_wait: Some("salaries is pinned".into()),
        ..TestCluster::new(3).cluster_status()
    };
    let document = json!(status.document(None, &|bucket| bucket == "menu")).to_string();
    assert!(document.contains("menu") && !document.contains("salaries"), "{document}");
}

#[test]
fn one_node_down_marks_only_that_node() {
    let mut cluster = TestCluster::new(5);
    cluster.kill(2);
    cluster.assert(&["n2 unreachable"], true, TWO_OF_THREE);
}

#[test]
fn two_nodes_down_leave_their_common_partitions_without_quorum() {
    let mut cluster = TestCluster::new(5);
    cluster.kill(2);
    cluster.kill(4);
    let count = cluster.partitions_with(3, 2, &[2, 4]);
    let summary = format!("{count} of 64 partitions have no quorum");
    cluster.assert(&["n2 unreachable", "n4 unreachable"], false, &summary);
}

#[test]
fn three_nodes_down_leave_partitions_without_replica() {
    let mut cluster = TestCluster::new(4);
    (1..=3).for_each(|node| cluster.kill(node));
    let count = cluster.partitions_with(3, 0, &[4]);
    let summary =
        format!("{count} of 64 partitions have no replica up, {} more have no quorum", 64 - count);
    cluster.assert(&["n1 unreachable", "n2 unreachable", "n3 unreachable"], false, &summary);
}

#[test]
fn availability_is_unknown_if_no_node_responds() {
    let mut cluster = TestCluster::new(3);
    (1..=3).for_each(|node| cluster.kill(node));
    let marked = ["n1 unreachable", "n2 unreachable", "n3 unreachable"];
    cluster.assert(&marked, false, "Availability is unknown: no node responds");
}

#[test]
fn isolated_node_is_marked_instead_of_its_peers() {
    let mut cluster = TestCluster::new(3);
    cluster.fail_pings(&[1, 3], &[2]);
    cluster.assert(&["n2 isolated"], true, TWO_OF_THREE);
    cluster.fail_pings(&[2], &[1, 3]);
    cluster.assert(&["n2 isolated"], true, TWO_OF_THREE);
}

#[test]
fn failed_link_is_reported_without_marking_a_node() {
    let mut cluster = TestCluster::new(3);
    cluster.fail_pings(&[1], &[3]);
    let summary = "All data is available: every partition has all its replicas up";
    cluster.assert(&["n1 -> n3"], true, summary);
    cluster.fail_pings(&[3], &[1]);
    cluster.assert(&["n1 -> n3", "n3 -> n1"], true, summary);
}

#[test]
fn cut_between_the_last_two_nodes_is_a_link_failure_and_loses_the_quorum() {
    let mut cluster = TestCluster::new(3);
    cluster.kill(2);
    cluster.cut(&[1], &[3]);
    let findings = ["n1 -> n3", "n2 unreachable", "n3 -> n1"];
    cluster.assert(&findings, false, "64 of 64 partitions have no quorum");
}

#[test]
fn network_partition_leaves_a_quorum_on_one_side() {
    let mut cluster = TestCluster::new(4);
    cluster.cut(&[1, 2], &[3, 4]);
    let links = [
        "n1 -> n3", "n1 -> n4", "n2 -> n3", "n2 -> n4", "n3 -> n1", "n3 -> n2", "n4 -> n1",
        "n4 -> n2",
    ];
    cluster.assert(&links, true, TWO_OF_THREE);
}

#[test]
fn starting_node_is_marked_alone_and_is_not_up() {
    let mut cluster = TestCluster::new(3);
    cluster.status(2).starting_reason = "replaying the write-ahead log".into();
    cluster.cut(&[2], &[1, 3]);
    cluster.assert(&["n2 starting"], true, TWO_OF_THREE);
}

#[test]
fn quorum_that_needs_a_recovering_node_is_uncertain() {
    let mut cluster = TestCluster::new(3);
    cluster.status(2).unverified_partitions = 5;
    let summary = "All data is available: every partition has all its replicas up";
    cluster.assert(&["n2 recovering"], true, summary);
    cluster.kill(3);
    let summary = "64 of 64 partitions may have no quorum until recovery ends";
    cluster.assert(&["n2 recovering", "n3 unreachable"], false, summary);
}

#[test]
fn read_only_majority_has_no_write_quorum() {
    let mut cluster = TestCluster::new(3);
    for node in [1, 2] {
        cluster.status(node).read_only = "the disk is full".into();
    }
    let summary = "64 of 64 partitions have no quorum for writes";
    cluster.assert(&["n1 degraded", "n2 degraded"], false, summary);
}

#[test]
fn buckets_with_fewer_replicas_are_counted_separately() {
    let mut cluster = TestCluster::new(3);
    cluster.bucket_ns = [1, 2, 3].into();
    cluster.kill(2);
    let summary = format!(
        "{} of 64 partitions have no replica up in buckets with N = 1; {} of 64 partitions have \
         no quorum in buckets with N = 2; all other buckets are available",
        cluster.partitions_with(1, 1, &[2]),
        cluster.partitions_with(2, 1, &[2]),
    );
    cluster.assert(&["n2 unreachable"], false, &summary);
}

#[test]
fn isolated_node_still_serves_buckets_with_one_replica() {
    let mut cluster = TestCluster::new(3);
    cluster.bucket_ns = [1, 3].into();
    cluster.cut(&[2], &[1, 3]);
    cluster.assert(&["n2 isolated"], true, &format!("{TWO_OF_THREE}, or 1 of 1 with N = 1"));
}

#[test]
fn bucket_with_more_replicas_than_owners_uses_all_owners() {
    let mut cluster = TestCluster::new(3);
    cluster.bucket_ns = [3, 5].into();
    cluster.kill(2);
    cluster.assert(&["n2 unreachable"], true, TWO_OF_THREE);
}

fn reading(r: u8) -> Quorum {
    let r = Some(atoll_ring::ConsistencyLevel::Count(r));
    Quorum::new(&atoll_ring::QuorumRequest { r, ..Default::default() }, 3).unwrap()
}

/// Returns the inputs of `/readyz` and of `atoll_partitions_without_majority` for R = W = 2.
fn unavailable_partitions(cluster: &TestCluster) -> (usize, u32) {
    let status = cluster.cluster_status();
    let without_majority = status.availability.default_bucket().partitions_without_majority();
    (status.partitions_below_quorum(&reading(2), None), without_majority)
}

#[test]
fn responding_nodes_without_links_have_no_quorum() {
    let mut cluster = TestCluster::new(3);
    cluster.cut(&[1], &[2, 3]);
    assert_eq!(unavailable_partitions(&cluster), (0, 0));
    let status = cluster.cluster_status();
    let via = |node| status.partitions_below_quorum(&reading(2), Some(NodeId(node)));
    assert_eq!([1, 2, 3].map(via), [64, 0, 0]);
    assert_eq!(status.partitions_below_quorum(&reading(3), None), 64);
    cluster.cut(&[2], &[3]);
    assert_eq!(unavailable_partitions(&cluster), (64, 64));
}

#[test]
fn read_only_nodes_keep_the_read_quorum() {
    let mut cluster = TestCluster::new(3);
    (1..=3).for_each(|node| cluster.status(node).read_only = "the disk is full".into());
    assert_eq!(unavailable_partitions(&cluster), (0, 0));
    let availability = cluster.cluster_status().availability;
    assert_eq!(availability.default_bucket().partitions_without_write_quorum, 64);
}

/// Builds the reports of nodes that each name a leader and believe that all voters are reachable.
fn raft_reports(leaders: &[(u32, u32)]) -> BTreeMap<NodeId, MovesReport> {
    let report =
        |leader| MovesReport { leader: Some(leader), voters_reachable: 3, ..Default::default() };
    leaders.iter().map(|(node, leader)| (NodeId(*node), report(*leader))).collect()
}

#[test]
fn killed_leader_is_marked_before_its_peers_notice() {
    let mut cluster = TestCluster::new(3);
    cluster.responses[1] = Err("no response".into());
    let (nodes, reports) = (cluster.cluster_status().nodes, raft_reports(&[(1, 2), (3, 2)]));
    assert_eq!(raft_leader(&nodes, &reports), Some((NodeId(2), Some("unreachable"))));
    assert_eq!(voters_reachable(&cluster.view, &nodes, &reports), Some(2));
}

#[test]
fn cut_off_leader_is_marked_until_a_successor_is_known() {
    let mut cluster = TestCluster::new(3);
    let mut reports = raft_reports(&[(1, 1), (2, 1), (3, 1)]);
    reports.get_mut(&NodeId(1)).unwrap().frozen = "no majority".into();
    let nodes = cluster.cluster_status().nodes;
    assert_eq!(raft_leader(&nodes, &reports), Some((NodeId(1), Some("without a majority"))));
    cluster.cut(&[1], &[2, 3]);
    let nodes = cluster.cluster_status().nodes;
    assert_eq!(raft_leader(&nodes, &reports), Some((NodeId(1), Some("isolated"))));
    assert_eq!(raft_leader(&nodes, &raft_reports(&[(2, 1), (3, 3)])), Some((NodeId(3), None)));
}

impl TestCluster {
    fn stop_check(&self, buckets: &[Definition], nodes: &[u32]) -> StopCheck {
        let (members, _) = diagnose(&self.view, self.responses.clone(), &self.replications());
        let nodes: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
        StopCheck::new(&self.view, &members, buckets, &nodes)
    }
}

#[test]
fn stop_is_ok_only_while_the_other_nodes_are_fully_serving() {
    let buckets = [Definition::default_bucket(3)];
    assert!(TestCluster::new(3).stop_check(&buckets, &[1]).is_ok());
    assert_eq!(
        TestCluster::new(3).stop_check(&buckets, &[1, 2]).reasons,
        [
            "64 of 64 partitions would lack the default quorum (N = 3, R = 2, W = 2) in bucket \
             default",
            "the Raft group would have 1 of 3 voters and no majority"
        ]
    );
    type Fault = fn(&mut TestCluster);
    let faults: [(&str, Fault); 7] = [
        ("unreachable", |it| it.kill(2)),
        ("draining", |it| it.status(2).is_draining = true),
        ("draining", |it| it.responses[1] = Err(DownReason::Draining)),
        ("starting", |it| it.status(2).starting_reason = "initializing".into()),
        ("recovering", |it| it.status(2).unconfirmed = vec![3]),
        ("recovering", |it| it.status(2).unverified_partitions = 1),
        ("degraded", |it| it.status(2).read_only = "the disk is full".into()),
    ];
    for (condition, fault) in faults {
        let mut cluster = TestCluster::new(3);
        fault(&mut cluster);
        let check = cluster.stop_check(&buckets, &[1]);
        assert!(!check.is_ok(), "{condition}");
        assert_eq!((check.unavailable[0].0, check.unavailable[0].1), (NodeId(2), condition));
        assert!(cluster.stop_check(&buckets, &[2]).is_ok(), "{condition}");
    }
    let mut cluster = TestCluster::new(3);
    cluster.cut(&[2], &[3]);
    assert!(!cluster.stop_check(&buckets, &[1]).is_ok(), "n2 and n3 cannot form a quorum");
}

#[test]
fn stop_check_covers_every_bucket_and_scheduled_moves() {
    let mut cluster = TestCluster::new(5);
    let single = Definition {
        initial_n: 1,
        kind: atoll_client::Kind::Strong,
        ..Definition::default_bucket(3)
    };
    let lost = cluster.partitions_with(1, 1, &[1]);
    assert_eq!(
        cluster.stop_check(&[single], &[1]).reasons,
        [format!("{lost} of 64 partitions would lack a majority (N = 1) in bucket default")]
    );

    let buckets = [Definition::default_bucket(3)];
    let affected = |cluster: &TestCluster| -> usize {
        let reasons = cluster.stop_check(&buckets, &[1, 2]).reasons;
        reasons[0].split(' ').next().unwrap().parse().unwrap()
    };
    let before = affected(&cluster);
    assert_eq!(before, cluster.partitions_with(3, 2, &[1, 2]));
    let leave = atoll_ring::TopologyChange::Leave { node: NodeId(5) };
    let command = atoll_ring::RebalancePlan::new(&cluster.view, &leave).unwrap().command();
    let entry = atoll_ring::MembershipEntry { epoch: atoll_ring::Epoch(2), at_ms: 0, command };
    cluster.view = cluster.view.apply(&entry).unwrap();
    assert!(affected(&cluster) > before, "n1 and n2 are about to share more partitions");
}

const TWO_DATACENTERS: [&str; 6] = ["eu", "eu", "eu", "us", "us", "us"];

fn available_datacenters(cluster: &TestCluster) -> Vec<String> {
    let datacenters = cluster.cluster_status().availability.datacenters;
    datacenters.iter().filter(|it| it.local.available).map(|it| it.name.to_string()).collect()
}

#[test]
fn datacenters_that_are_cut_off_keep_their_local_quorums() {
    let mut cluster = TestCluster::in_datacenters(&TWO_DATACENTERS);
    cluster.cut(&[1, 2, 3], &[4, 5, 6]);
    assert_eq!(available_datacenters(&cluster), ["eu", "us"]);
    let status = cluster.cluster_status();
    assert_eq!(status.availability.default_bucket().partitions_without_quorum, 64);
    let below = |datacenter: Option<&str>| {
        let datacenter = datacenter.map(|name| name.parse().unwrap());
        let request = atoll_ring::QuorumRequest { datacenter, ..Default::default() };
        let quorum = Quorum::resolve(&request, &cluster.view, Replication::everywhere(3));
        status.partitions_below_quorum(&quorum.unwrap(), None)
    };
    assert_eq!((below(Some("us")), below(None)), (0, 64));
}

/// Four of six replicas remain, which is a majority of all owners.
#[test]
fn loss_of_a_local_quorum_is_reported_and_forbids_a_stop() {
    let mut cluster = TestCluster::in_datacenters(&TWO_DATACENTERS);
    let buckets = [Definition::default_bucket(3)];
    assert!(cluster.stop_check(&buckets, &[1, 4]).is_ok());
    cluster.kill(5);
    assert_eq!(
        cluster.stop_check(&buckets, &[6]).reasons,
        ["64 of 64 partitions would lack the default quorum of clients in us in bucket default"]
    );
    cluster.kill(6);
    assert_eq!(available_datacenters(&cluster), ["eu"]);
    assert!(!cluster.cluster_status().availability.available);
    assert!(cluster.stop_check(&buckets, &[1]).is_ok(), "eu keeps its quorums");
}

#[test]
fn node_that_its_peers_refuse_as_too_old_is_told_to_upgrade() {
    let mut cluster = TestCluster::new(3);
    cluster.cut(&[3], &[1, 2]);
    let reason = atoll_wire::feature::TOO_OLD;
    cluster.status(1).peer_diagnoses.too_old.push(3);
    assert_eq!(cluster.cluster_status().nodes[2].reason.as_deref(), Some(reason));
}
