//! Pre-votes and leadership transfers, also beside a member that lacks them.

use std::{
    collections::BTreeSet,
    sync::{Arc, Mutex},
    time::Duration,
};

use atoll_node::{
    MembershipLog as _, Node,
    storage::{Keyspace, meta},
};
use atoll_ring::{ClusterId, Epoch, NodeId};
use atoll_transport::{Caller, Handler, HandlerReply};
use atoll_wire::{Envelope, Reply, Request};
use tokio::time::sleep;

use super::group::{RaftGroup, register};

const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);

/// The numbers of the Raft requests.
const VOTE: u8 = 1;
const TIMEOUT_NOW: u8 = 3;

/// Returns the term of the vote on a node's disk.
fn term(group: &RaftGroup, id: NodeId) -> u64 {
    let sealed = group.store(id).get(Keyspace::Meta, b"raft/vote").unwrap().expect("a vote");
    meta::open_value(b"raft/vote", &sealed).unwrap()
}

fn followers(group: &RaftGroup, leader: NodeId) -> Vec<NodeId> {
    group.up().into_iter().filter(|id| *id != leader).collect()
}

/// Drains and stops a node, and returns the node that considers itself the leader at that moment.
async fn drain(group: &mut RaftGroup, id: NodeId) -> Option<NodeId> {
    assert!(group.node(id).drain_requests(DRAIN_TIMEOUT).await);
    group.crash(id).await;
    group.up().into_iter().find(|id| group.log_status(*id).leader == Some(*id))
}

/// An isolated voter does not depose the leader, and a draining leader has a successor.
#[tokio::test(start_paused = true)]
async fn isolated_voter_keeps_its_term_and_does_not_depose_the_leader() {
    let group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.until_epoch(group.propose_until_accepted(leader, &register(1)).await).await;
    sleep(Duration::from_secs(2)).await;
    let isolated = followers(&group, leader)[0];
    let before = term(&group, leader);

    group.isolate(isolated);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(term(&group, isolated), before);

    group.network.heal_all();
    sleep(Duration::from_secs(10)).await;
    assert_eq!(group.log_status(isolated).leader, Some(leader));
    assert_eq!(term(&group, leader), before);
}

#[tokio::test(start_paused = true)]
async fn draining_follower_is_not_made_the_successor() {
    for index in 0..2 {
        let mut group = RaftGroup::start(3).await;
        let leader = group.leader().await;
        group.until_epoch(group.propose_until_accepted(leader, &register(1)).await).await;
        sleep(Duration::from_secs(2)).await;
        let mut others = followers(&group, leader);
        group.log(others.remove(index)).stop_campaigning();
        assert_eq!(drain(&mut group, leader).await, Some(others[0]));
    }
}

/// The successors have restarted, and have appended no entry since.
#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_at_the_end_of_a_rolling_restart() {
    let mut group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.until_epoch(group.propose_until_accepted(leader, &register(1)).await).await;
    for follower in followers(&group, leader) {
        assert_eq!(drain(&mut group, follower).await, Some(leader));
        group.boot(follower).await;
        sleep(Duration::from_secs(3)).await;
    }
    let before = term(&group, leader);
    let successor = drain(&mut group, leader).await.expect("a successor");
    assert_eq!(term(&group, successor), before + 1);
}

/// No running voter has heard from the one that is down, so none knows its version.
#[tokio::test(start_paused = true)]
async fn leadership_is_transferred_while_a_voter_is_down() {
    let mut group = RaftGroup::start(5).await;
    group.until_epoch(group.propose_until_accepted(group.leader().await, &register(1)).await).await;
    for id in group.up() {
        group.crash(id).await;
    }
    for id in (1..=4).map(NodeId) {
        group.boot(id).await;
    }
    let leader = group.leader().await;
    sleep(Duration::from_secs(2)).await;
    drain(&mut group, leader).await.expect("a successor");
}

/// A node that reports the protocol version of Atoll 0.2.0, and records the Raft requests to it.
struct OlderNode {
    node: Arc<Node>,
    requests: Arc<Mutex<BTreeSet<u8>>>,
}

impl Handler for OlderNode {
    fn node(&self) -> NodeId {
        self.node.node()
    }

    fn cluster(&self) -> ClusterId {
        Handler::cluster(&*self.node)
    }

    fn epoch(&self) -> Epoch {
        self.node.epoch()
    }

    fn handle(
        self: Arc<Self>,
        caller: Caller,
        envelope: Envelope,
        request: Request,
    ) -> HandlerReply {
        if let Request::Raft(raft) = &request
            && let [1, _, _, _, _, _, _, _, _, number, ..] = raft.message[..]
        {
            self.requests.lock().unwrap().insert(number);
        }
        let reply = self.node.clone().handle(caller, envelope, request);
        HandlerReply::Deferred(Box::pin(async move {
            let mut reply = match reply {
                HandlerReply::Ready(reply) => reply,
                HandlerReply::Deferred(reply) => reply.await,
            };
            if let Reply::Pong(pong) = &mut reply {
                pong.protocol = 6;
            }
            reply
        }))
    }
}

/// An isolated voter does not depose the leader, and a draining leader has a successor.
#[tokio::test(start_paused = true)]
async fn new_requests_are_sent_only_after_the_last_member_is_upgraded() {
    let mut group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.until_epoch(group.propose_until_accepted(leader, &register(1)).await).await;
    let older = followers(&group, leader)[0];
    let requests = Arc::<Mutex<BTreeSet<u8>>>::default();
    let node = group.node(older).clone();
    group.network.plug(Arc::new(OlderNode { node, requests: requests.clone() }));
    group.log(older).stop_campaigning();
    sleep(Duration::from_secs(2)).await;

    assert_eq!(drain(&mut group, leader).await, None);
    let successor = group.leader().await;
    assert_eq!(requests.lock().unwrap().last(), Some(&VOTE));

    group.boot(leader).await;
    group.crash(older).await;
    group.boot(older).await;
    sleep(Duration::from_secs(5)).await;
    drain(&mut group, successor).await.expect("a successor");
}

/// A leader of Atoll 0.2.0 asks the other voters in ascending order to start an election.
#[tokio::test(start_paused = true)]
async fn voters_take_over_from_a_draining_leader_of_the_last_release() {
    let mut group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.until_epoch(group.propose_until_accepted(leader, &register(1)).await).await;
    sleep(Duration::from_secs(2)).await;
    let is_committed = true;
    let request = (TIMEOUT_NOW, term(&group, leader), u64::from(leader.0), is_committed);
    let request = postcard::to_vec(&request).unwrap();
    group.crash(leader).await;

    let mut has_successor = Vec::new();
    for voter in group.up() {
        let message = [&[1][..], &u64::from(voter.0).to_be_bytes(), &request].concat();
        let response = group.log(voter).handle_message(leader, message.into()).await.unwrap();
        has_successor.push(postcard::from_bytes::<bool>(&response).unwrap());
    }
    assert_eq!(has_successor, [false, true]);
}
