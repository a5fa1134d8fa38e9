//! The membership log: elections, agreement, error reports, and protection against double voting
//! after data loss.
//!
//! The tests use the real node and the real Raft group, in virtual time over an in-memory network.

mod group;
mod leadership;

use std::time::Duration;

use atoll_node::{MembershipLog as _, MembershipProposeError, storage::Keyspace};
use atoll_ring::{ClusterId, Epoch, MembershipCommand, NodeId, Rejected};
use atoll_wire::{ErrorCode, Reply, WriteEffect};
use bytes::Bytes;
use group::{CLUSTER, RaftGroup, register};

const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);

/// The initial voters elect a leader. A proposal sent to any node reaches every view, and a
/// follower reports which node leads.
#[tokio::test(start_paused = true)]
async fn accepted_proposal_reaches_the_view_of_every_node() {
    let group = RaftGroup::start(4).await;
    let leader = group.leader().await;
    for (number, id) in group.up().into_iter().enumerate() {
        let command = register(u8::try_from(number).expect("the number is small"));
        if id != leader {
            let elsewhere = group.propose_at(id, command.clone()).await;
            assert!(
                matches!(elsewhere, Err(MembershipProposeError::NotLeader(_))),
                "{elsewhere:?}"
            );
        }
        let epoch = group.propose(id, &command).await.expect("all nodes are up");
        assert_eq!(epoch, Epoch(2 + number as u64));
        assert!(group.epoch(leader) >= epoch.0, "the leader has the new epoch");
    }
    group.until_epoch(Epoch(5)).await;
    let views: Vec<_> = group.up().iter().map(|id| group.node(*id).view()).collect();
    assert!(views.iter().all(|view| *view == views[0] && view.members().len() == 8));
    let status = group.log_status(leader);
    assert_eq!((status.leader, status.is_leader), (Some(leader), true));
    assert_eq!((status.voters_reachable, status.frozen.as_str()), (3, ""));
}

/// Regression test: with syncs of 1.2 s and three syncs per entry, no leader was ever elected,
/// because candidates timed out while the other voters were still persisting their votes.
#[tokio::test(start_paused = true)]
async fn voters_with_slow_disks_agree() {
    let group = RaftGroup::start_with_sync_time(3, Duration::from_millis(1200)).await;
    let leader = group.leader().await;
    for number in 1..=8 {
        let result = group.propose_at(leader, register(number)).await;
        assert_eq!(result, Ok(Epoch(1 + u64::from(number))));
    }
    assert_eq!(group.leader().await, leader, "no new election was needed");
}

/// It does not consume an epoch, and the error gives the reason.
#[tokio::test(start_paused = true)]
async fn a_rejected_command_changes_nothing() {
    let group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    assert_eq!(group.propose_at(leader, register(1)).await, Ok(Epoch(2)));
    let again = group.propose_at(leader, register(1)).await;
    assert_eq!(again, Err(Rejected::IdTaken { node: NodeId(101) }.into()));
    let refused = group.propose(N1, &register(1)).await.expect_err("the id is taken");
    assert_eq!((refused.code, refused.effect), (ErrorCode::RingRejected, WriteEffect::NotApplied));
    assert_eq!(group.propose_at(leader, register(2)).await, Ok(Epoch(3)));
}

#[tokio::test(start_paused = true)]
async fn concurrent_proposals_are_applied_in_sequence() {
    let group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    let (first, second) =
        tokio::join!(group.propose_at(leader, register(1)), group.propose_at(leader, register(2)));
    let mut epochs = [first.expect("accepted"), second.expect("accepted")];
    epochs.sort();
    assert_eq!(epochs, [Epoch(2), Epoch(3)]);
}

/// The new leader has all committed entries, and the old one returns as a follower.
#[tokio::test(start_paused = true)]
async fn new_leader_is_elected_when_the_leader_crashes() {
    let mut group = RaftGroup::start(3).await;
    let first = group.leader().await;
    group.propose_at(first, register(1)).await.expect("all nodes are up");
    group.crash(first).await;
    let second = group.leader().await;
    assert_ne!(first, second);
    assert_eq!(group.propose_at(second, register(2)).await, Ok(Epoch(3)));
    group.boot(first).await;
    group.until_epoch(Epoch(3)).await;
    assert_eq!(group.propose(first, &register(3)).await, Ok(Epoch(4)));
}

/// Data remains available without a Raft majority.
///
/// Proposals are rejected with the reason, while reads and writes continue. When a majority is
/// restored the ring can change again, and the rejected proposals have had no effect.
#[tokio::test(start_paused = true)]
async fn without_a_majority_the_ring_is_frozen_and_data_is_not() {
    let mut group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, register(1)).await.expect("all nodes are up");
    let others: Vec<NodeId> = group.up().into_iter().filter(|id| *id != leader).collect();
    for other in &others {
        group.crash(*other).await;
    }
    group.put_and_get(leader, "at once").await.expect("data does not wait");
    let frozen = group.propose_at(leader, register(2)).await;
    let reason = format!("only 1 of 3 Raft voters ({leader}) is reachable");
    assert_eq!(frozen, Err(MembershipProposeError::Frozen(reason.clone())));
    let refused = group.propose(leader, &register(2)).await.expect_err("no majority");
    assert_eq!((refused.code, refused.effect), (ErrorCode::RingFrozen, WriteEffect::NotApplied));
    let status = group.log_status(leader);
    assert_eq!(status.frozen, reason);
    assert_eq!((status.is_leader, status.voters_reachable), (false, 1));
    group.put_and_get(leader, "later").await.expect("data does not wait");

    group.crash(leader).await;
    group.boot(leader).await;
    assert_eq!(group.epoch(leader), 2, "it serves from the view on its disk");
    group.put_and_get(leader, "after a start, alone").await.expect("data does not wait");

    group.boot(others[0]).await;
    group.leader().await;
    assert_eq!(group.propose(leader, &register(2)).await, Ok(Epoch(3)));
}

/// Regression test: any certificate holder could permanently stop every node with a vote request
/// for the maximum term. Raft messages are now accepted only from voters, only on their own behalf,
/// and only with plausible terms.
#[tokio::test(start_paused = true)]
async fn forged_raft_term_is_rejected() {
    let group = RaftGroup::start(4).await;
    let leader = group.leader().await;
    let voters = group.node(leader).view().voters().to_vec();
    let voter = *voters.iter().find(|id| **id != leader).expect("there are three voters");
    let other =
        group.up().into_iter().find(|id| !voters.contains(id)).expect("one node is not a voter");
    for (from, candidate) in [(other, other), (other, voter), (voter, leader), (voter, voter)] {
        let result =
            group.log(leader).handle_message(from, vote(leader, candidate, u64::MAX)).await;
        assert!(result.is_err(), "{from} for {candidate}: {result:?}");
    }
    group
        .log(leader)
        .handle_message(voter, vote(leader, voter, 2))
        .await
        .expect("a plausible term");
    let leader = group.leader().await;
    assert_eq!(group.propose_at(leader, register(1)).await, Ok(Epoch(2)));
}

/// Regression test: a compromised member could change the ring by claiming to forward an operator's
/// request.
#[tokio::test(start_paused = true)]
async fn member_cannot_propose_on_behalf_of_others() {
    let group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    let member = group.up().into_iter().find(|id| *id != leader).expect("three are up");
    let bogus_address = "127.0.0.1:9".parse().expect("an address");
    let announce = |node| MembershipCommand::Announce {
        node,
        address: "elsewhere:9".parse().expect("an address"),
        client_address: None,
    };
    for command in [
        MembershipCommand::Readdress { node: leader, address: bogus_address },
        announce(leader),
        register(1),
        MembershipCommand::Cancel,
    ] {
        let reply = group.propose_as_node(member, leader, &command).await;
        let Reply::Failed(refusal) = reply else { panic!("{command} was accepted: {reply:?}") };
        assert_eq!(refusal.effect, WriteEffect::NotApplied);
    }
    assert_eq!(group.propose(member, &register(2)).await, Ok(Epoch(2)));
    let reply = group.propose_as_node(member, leader, &announce(member)).await;
    assert!(matches!(reply, Reply::Proposed(_)), "a member may announce itself: {reply:?}");
}

/// Encodes a Raft vote request. All incarnations are 0, so voter IDs equal node IDs.
fn vote(to: NodeId, candidate: NodeId, term: u64) -> Bytes {
    let (version, vote_request_tag, is_committed, last_entry) = (1u8, 1u8, false, None::<()>);
    let request = (vote_request_tag, term, u64::from(candidate.0), is_committed, last_entry);
    let request = postcard::to_vec(&request).expect("plain data");
    [&[version][..], &u64::from(to.0).to_be_bytes(), &request].concat().into()
}

/// It soon steps down, and proposals sent to it are not applied.
#[tokio::test(start_paused = true)]
async fn isolated_leader_commits_nothing() {
    let group = RaftGroup::start(3).await;
    let old = group.leader().await;
    group.isolate(old);
    let refused = group.propose_at(old, register(1)).await;
    assert!(matches!(refused, Err(MembershipProposeError::Frozen(_))), "{refused:?}");
    let new = group
        .until("another leads", |group| {
            group.up().into_iter().find(|id| *id != old && group.log_status(*id).is_leader)
        })
        .await;
    assert!(!group.log_status(old).is_leader);
    assert_eq!(group.propose_at(new, register(2)).await, Ok(Epoch(2)));
    group.network.heal_all();
    group.until_epoch(Epoch(2)).await;
    assert_eq!(group.node(old).view(), group.node(new).view());
    assert!(group.node(old).view().member(NodeId(101)).is_none());
}

/// The nodes restart with all committed entries and continue.
#[tokio::test(start_paused = true)]
async fn committed_entries_survive_a_power_loss_of_all_voters() {
    let mut group = RaftGroup::start(3).await;
    for round in 0..3u8 {
        let leader = group.leader().await;
        let epoch = group.propose_at(leader, register(round)).await.expect("all nodes are up");
        assert_eq!(epoch, Epoch(2 + u64::from(round)));
        for id in [N1, N2, N3] {
            group.crash(id).await;
        }
        for id in [N1, N2, N3] {
            group.boot(id).await;
        }
        assert!(group.epoch(leader) >= epoch.0, "the leader had the entry on its disk");
    }
    let leader = group.leader().await;
    assert_eq!(group.propose_at(leader, register(9)).await, Ok(Epoch(5)));
}

/// A node that missed the removed entries receives the view instead.
#[tokio::test(start_paused = true)]
async fn long_log_is_compacted() {
    let mut group = RaftGroup::start(4).await;
    let four = NodeId(4);
    // It is not a voter, so its incarnation can be raised as often as needed to fill the log.
    group.crash(four).await;
    let mut leader = group.leader().await;
    let down_voter = group.up().into_iter().find(|id| *id != leader).expect("two others");
    group.crash(down_voter).await;
    let mut epoch = Epoch(1);
    for number in 0..400u32 {
        let command = MembershipCommand::Incarnation { node: four, incarnation: number + 1 };
        loop {
            match group.propose_at(leader, command.clone()).await {
                Ok(committed) => break epoch = committed,
                Err(reason) => {
                    assert!(matches!(reason, MembershipProposeError::Frozen(_)), "{reason:?}");
                    leader = group.leader().await;
                }
            }
        }
    }
    let entries = |id: NodeId| {
        let rows = group.store(id).synced(Keyspace::Meta);
        rows.iter().filter(|(row, _)| row.starts_with(b"raft/log/")).count()
    };
    assert!(entries(leader) < 256, "{} entries", entries(leader));
    group.boot(down_voter).await;
    group.until_epoch(epoch).await;
    let other =
        group.up().into_iter().find(|id| ![leader, down_voter].contains(id)).expect("three");
    group.crash(other).await; // The majority now needs the node that was down.
    let command = MembershipCommand::Incarnation { node: four, incarnation: 401 };
    let next = group.propose_until_accepted(leader, &command).await;
    assert_eq!(next, Epoch(epoch.0 + 1));
}

/// A voter that is down for a long time is replaced. A former voter stops running Raft and
/// redirects proposals. The leader can remove itself from the voters.
#[tokio::test(start_paused = true)]
async fn voters_can_be_replaced() {
    let mut group = RaftGroup::start(4).await;
    let leader = group.leader().await;
    let four = NodeId(4);
    assert_eq!(group.node(four).view().voters(), [N1, N2, N3]);
    assert!(matches!(
        group.propose_at(four, register(0)).await,
        Err(MembershipProposeError::NotLeader(_))
    ));
    let replaced = group
        .up()
        .into_iter()
        .find(|id| ![leader, four].contains(id))
        .expect("another voter exists");
    group.crash(replaced).await;
    group
        .until("n4 votes", |group| {
            let view = group.node(four).view();
            (view.voters().contains(&four) && !view.voters().contains(&replaced)).then_some(())
        })
        .await;
    group.boot(replaced).await;
    let epoch = group.propose_until_accepted(replaced, &register(1)).await;
    group.until_epoch(epoch).await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    let result = group.propose_at(replaced, register(2)).await;
    assert!(matches!(result, Err(MembershipProposeError::NotLeader(_))), "{result:?}");
    assert!(group.log(replaced).status().leader.is_none(), "it runs no Raft");

    let leader = group.leader().await;
    let voters = group.node(leader).view().voters().to_vec();
    let last = voters.into_iter().find(|id| *id != leader).expect("there are three voters");
    group.log(leader).set_voters(vec![last]).await.expect("all nodes are up");
    // It remains leader for about one heartbeat. An entry that it appended during that time would
    // permanently exclude it from the group.
    let mut was_redirected = false;
    for _ in 0..500 {
        match group.log(leader).set_voters(vec![last, leader]).await {
            Err(MembershipProposeError::Frozen(_)) => {
                tokio::time::sleep(Duration::from_millis(20)).await
            }
            other => {
                assert!(
                    matches!(other, Err(MembershipProposeError::NotLeader(by)) if by == last),
                    "{other:?}"
                );
                was_redirected = true;
                break;
            }
        }
    }
    assert!(was_redirected, "the last voter leads");
    group.propose_until_accepted(leader, &register(3)).await;
    group.log(last).set_voters(vec![last, leader]).await.expect("the former leader follows again");
}

/// Two of three voters are permanently lost. The third continues alone after an operator's recovery
/// command, which the ring records.
#[tokio::test(start_paused = true)]
async fn operator_can_recover_from_a_lost_majority() {
    let mut group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, register(1)).await.expect("all nodes are up");
    group.until_epoch(Epoch(2)).await;
    for id in [N1, N2, N3] {
        group.crash(id).await;
    }
    let other = ClusterId([8; 16]);
    let refused = group.recover(N1, other).await.expect_err("another cluster");
    assert!(refused.to_string().contains("belongs to cluster"), "{refused}");
    assert_eq!(group.recover(N1, CLUSTER).await, Ok(Epoch(4)));
    group.boot(N1).await;
    assert_eq!(group.leader().await, N1);
    assert_eq!(group.node(N1).view().voters(), [N1]);
    assert_eq!(group.propose_at(N1, register(2)).await, Ok(Epoch(5)));
    group.crash(N1).await;
    group.boot(N1).await;
    group.leader().await;
    assert_eq!(group.propose_at(N1, register(3)).await, Ok(Epoch(6)));
}

/// The log is recovered on a node that never voted. The surviving voters have longer logs with
/// higher terms, which they must discard.
#[tokio::test(start_paused = true)]
async fn surviving_voters_follow_a_log_recovered_from_a_non_voter() {
    let mut group = RaftGroup::start(6).await;
    let leader = group.leader().await;
    for number in 1..=3 {
        group.propose_at(leader, register(number)).await.expect("all nodes are up");
    }
    group.until_epoch(Epoch(4)).await;
    let voters = group.node(leader).view().voters().to_vec();
    let outsider = group.up().into_iter().find(|id| !voters.contains(id)).expect("five vote");
    let (lost, survivors) = voters.split_at(3);
    for id in lost.iter().chain([&outsider]) {
        group.crash(*id).await;
    }
    tokio::time::sleep(Duration::from_secs(20)).await; // Failed elections raise the terms.
    group.recover(outsider, CLUSTER).await.expect("the node has a view");
    group.boot(outsider).await;

    let new_voters = [survivors, &[outsider]].concat();
    let mut attempts = 0;
    while let Err(error) = group.log(outsider).set_voters(new_voters.clone()).await {
        attempts += 1;
        assert!(attempts < 30, "the survivors cannot become voters: {error}");
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    let last = group.propose_until_accepted(outsider, &register(4)).await;
    group.crash(outsider).await;
    let leader = group.leader().await;
    assert!(group.propose_until_accepted(leader, &register(5)).await > last);
    let view_of = |id: &NodeId| group.node(*id).view().encode();
    let agree = |_: &RaftGroup| (view_of(&survivors[0]) == view_of(&survivors[1])).then_some(());
    group.until("the survivors have the same view", agree).await;
}

/// A wiped voter gets a new voter ID from the log and rejoins as a new member, first as a learner
/// and then as a voter. It never uses its former ID again.
#[tokio::test(start_paused = true)]
async fn wiped_voter_votes_under_a_new_voter_id() {
    let mut group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, register(1)).await.expect("all nodes are up");
    let wiped = group.up().into_iter().find(|id| *id != leader).expect("two others");
    let third = group.up().into_iter().find(|id| ![leader, wiped].contains(id)).expect("three");
    let id_row = bytes::Bytes::from_static(b"raft/id");
    let before = group.store(wiped).synced_row(Keyspace::Meta, &id_row).expect("it voted");
    group.wipe(wiped).await;
    group.boot(wiped).await;
    group
        .until("it has a new voter ID", |group| {
            let view = group.node(leader).view();
            (view.member(wiped).expect("a member").incarnation == 1).then_some(())
        })
        .await;
    group
        .until("it follows the log again", |group| {
            group.store(wiped).synced_row(Keyspace::Meta, &id_row)
        })
        .await;
    let after = group.store(wiped).synced_row(Keyspace::Meta, &id_row).expect("it votes");
    assert_ne!(before, after, "another member");

    // A message for its former voter ID, as a candidate would send it: version, member, then
    // arbitrary bytes.
    let former = [&[1][..], &u64::from(wiped.0).to_be_bytes(), &[0; 40]].concat();
    let refused = group.log(wiped).handle_message(leader, former.into()).await;
    let refused = refused.expect_err("the message is rejected unparsed");
    assert!(refused.contains("another voter ID"), "{refused}");

    // Its vote counts: with the third voter down, it and the leader form a majority.
    tokio::time::sleep(Duration::from_secs(5)).await;
    group.crash(third).await;
    let leader = group.leader().await;
    group.propose_until_accepted(leader, &register(2)).await;
    let up = [leader, wiped];
    assert!(up.contains(&group.leader().await));
}

/// Two of three voters are wiped. They serve data immediately but cannot get new voter IDs, because
/// that needs the lost majority. Since all three are reachable, no vote can exist elsewhere, so the
/// log restarts automatically from the newest view and readmits all of them.
#[tokio::test(start_paused = true)]
async fn log_restarts_automatically_after_a_majority_of_voters_is_wiped() {
    let mut group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, register(1)).await.expect("all nodes are up");
    group.until_epoch(Epoch(2)).await;
    let wiped: Vec<NodeId> = group.up().into_iter().filter(|id| *id != leader).collect();
    for id in &wiped {
        group.wipe(*id).await;
    }
    for id in &wiped {
        group.boot(*id).await;
        group.put_and_get(*id, "at once").await.expect("data does not wait");
    }
    let voters = group
        .until("all vote again", |group| {
            let view = group.node(leader).view();
            (view.epoch() > Epoch(4) && view.voters().len() == 3).then(|| view.voters().to_vec())
        })
        .await;
    assert_eq!(voters, [N1, N2, N3]);
    let last = group.propose_until_accepted(N1, &register(2)).await;
    group.until_epoch(last).await;
    let view = group.node(leader).view();
    assert_eq!(view.members().len(), 5, "entries committed before the wipe are preserved");
    group.crash(leader).await;
    group.propose_until_accepted(wiped[0], &register(3)).await; // The two form a majority.
}

/// As above, but the third voter is down. It may have newer entries or be part of a majority
/// elsewhere, so the log waits for its return or for an operator.
#[tokio::test(start_paused = true)]
async fn log_restarts_only_when_all_voters_are_reachable() {
    let mut group = RaftGroup::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, register(1)).await.expect("all nodes are up");
    group.until_epoch(Epoch(2)).await;
    let wiped: Vec<NodeId> = group.up().into_iter().filter(|id| *id != leader).collect();
    group.crash(leader).await;
    for id in &wiped {
        group.wipe(*id).await;
    }
    for id in &wiped {
        group.boot(*id).await;
    }
    tokio::time::sleep(Duration::from_secs(120)).await;
    assert!(wiped.iter().all(|id| group.epoch(*id) < 3 && !group.log_status(*id).is_leader));
    group.boot(leader).await;
    group.propose_until_accepted(wiped[0], &register(2)).await;
}

/// One rolled-back disk causes no stale read.
///
/// A follower loses an entry that only it and the leader had. The epoch of that entry must not be
/// given to another change, whether the leader is reachable at the follower's start or not.
#[tokio::test(start_paused = true)]
async fn rolled_back_voter_does_not_lose_a_committed_entry() {
    use atoll_node::UnverifiedStart::{Serve, Wait};
    for (mode, is_leader_up) in [(Wait, false), (Wait, true), (Serve, false), (Serve, true)] {
        let mut group = RaftGroup::start(3).await;
        group.unverified_start = mode;
        let leader = group.leader().await;
        group.until_epoch(group.propose_until_accepted(leader, &register(1)).await).await;
        let others: Vec<NodeId> = group.up().into_iter().filter(|id| *id != leader).collect();
        let (follower, lagging) = (others[0], others[1]);
        let copy = group.store(follower).copy();
        group.isolate(lagging);
        let committed = group.propose_until_accepted(leader, &register(2)).await;
        group.roll_back(follower, copy).await;
        if !is_leader_up {
            group.crash(leader).await;
        }
        group.network.heal_all();
        group.boot(follower).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        if !is_leader_up {
            group
                .propose(follower, &register(3))
                .await
                .expect_err("the follower waits for the leader");
            group.boot(leader).await;
        }
        group.leader().await;
        assert!(group.propose_until_accepted(follower, &register(4)).await > committed);
    }
}

/// An isolated voter does not depose the leader, and a draining leader has a successor.
///
/// Without the handover, the followers would wait for the leader's lease and an election timeout.
#[tokio::test(start_paused = true)]
async fn draining_leader_has_a_successor_before_it_stops() {
    for (size, leading_for) in [(3, 0), (3, 10), (5, 0), (5, 10)] {
        let mut group = RaftGroup::start(size).await;
        let leader = group.leader().await;
        group.propose_at(leader, register(1)).await.expect("all nodes are up");
        tokio::time::sleep(Duration::from_millis(leading_for * 1000 + 100)).await;
        assert!(group.node(leader).drain_requests(Duration::from_secs(20)).await);
        group.crash(leader).await;
        let names_itself = |id: &NodeId| group.log_status(*id).leader == Some(*id);
        let successor = group.up().into_iter().find(names_itself);
        let successor = successor.unwrap_or_else(|| panic!("{size} nodes, {leading_for} s"));
        assert_eq!(group.propose_at(successor, register(2)).await, Ok(Epoch(3)));
    }
}

/// Every link has the round-trip time of distant datacenters, or one above the heartbeat interval.
#[tokio::test(start_paused = true)]
async fn distant_voters_elect_a_leader_and_keep_it() {
    for round_trip in [300, 800].map(Duration::from_millis) {
        let mut group = RaftGroup::start(5).await;
        for (from, to) in group.up().into_iter().flat_map(|a| (1..=5).map(move |b| (a, NodeId(b))))
        {
            if from != to {
                group.network.set_delay(from, to, round_trip / 2);
            }
        }
        group.crash(group.leader().await).await;
        let leader = group.leader().await;
        for number in 1..=8 {
            group.propose_at(leader, register(number)).await.expect("a majority is up");
        }
        assert_eq!(group.leader().await, leader, "no new election was needed");
    }
}
