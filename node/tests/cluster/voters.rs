//! The membership log as nodes use it: it elects, agrees, says why it cannot, and never lets a forgotten vote count twice.
//!
//! Everything runs on virtual time over a network in memory, with the real node and the real Raft group.

mod group;

use std::time::Duration;

use atoll_node::{MembershipLog as _, NotProposed, storage::Space};
use atoll_ring::{ClusterId, Command, Epoch, NodeId, Rejected};
use atoll_wire::{Effect, ErrorCode, Reply};
use bytes::Bytes;

use group::{CLUSTER, Group, invite};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);

/// The first voters elect one of them. What it takes in becomes everybody's view, whoever was asked; who does not lead says
/// who does.
#[tokio::test(start_paused = true)]
async fn a_proposal_becomes_everybodys_view() {
    let group = Group::start(4).await;
    let leader = group.leader().await;
    for (number, id) in group.up().into_iter().enumerate() {
        let command = invite(u8::try_from(number).expect("few"));
        if id != leader {
            let elsewhere = group.propose_at(id, command.clone()).await;
            assert!(matches!(elsewhere, Err(NotProposed::LedBy(_))), "{elsewhere:?}");
        }
        let epoch = group.ask(id, &command).await.expect("all are there");
        assert_eq!(epoch, Epoch(2 + number as u64));
        assert!(group.epoch(leader) >= epoch.0, "whoever proposed has it");
    }
    group.until_epoch(Epoch(5)).await;
    let views: Vec<_> = group.up().iter().map(|id| group.node(*id).view()).collect();
    assert!(views.iter().all(|view| *view == views[0] && view.invitations().len() == 4));
    let standing = group.standing(leader);
    assert_eq!((standing.leader, standing.leads), (Some(leader), true));
    assert_eq!((standing.voters_reachable, standing.frozen.as_str()), (3, ""));
}

/// Processors that others have taken make disks slow. With a sync of 1.2 s, three in a row for one entry, nobody was ever
/// elected: those who stood for election grew impatient while the others still wrote down whom they had voted for.
#[tokio::test(start_paused = true)]
async fn voters_with_slow_disks_agree() {
    let group = Group::start_on(3, Duration::from_millis(1200)).await;
    let leader = group.leader().await;
    for number in 1..=8 {
        let taken = group.propose_at(leader, invite(number)).await;
        assert_eq!(taken, Ok(Epoch(1 + u64::from(number))));
    }
    assert_eq!(group.leader().await, leader, "nobody else had to be chosen");
}

/// A command that does not fit changes nothing, uses up no epoch, and says why.
#[tokio::test(start_paused = true)]
async fn a_rejected_command_changes_nothing() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    assert_eq!(group.propose_at(leader, invite(1)).await, Ok(Epoch(2)));
    let again = group.propose_at(leader, invite(1)).await;
    assert_eq!(again, Err(Rejected::IdTaken { node: NodeId(101) }.into()));
    let refused = group.ask(ONE, &invite(1)).await.expect_err("the id is taken");
    assert_eq!((refused.code, refused.effect), (ErrorCode::RingRejected, Effect::NotApplied));
    assert_eq!(group.propose_at(leader, invite(2)).await, Ok(Epoch(3)));
}

/// Two at once: both are taken, one after the other.
#[tokio::test(start_paused = true)]
async fn two_proposals_at_once_have_an_order() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let (one, two) =
        tokio::join!(group.propose_at(leader, invite(1)), group.propose_at(leader, invite(2)));
    let mut epochs = [one.expect("taken"), two.expect("taken")];
    epochs.sort();
    assert_eq!(epochs, [Epoch(2), Epoch(3)]);
}

/// The leader dies: another one takes over, with everything that was agreed on; the old one comes back as a follower.
#[tokio::test(start_paused = true)]
async fn another_leads_when_the_leader_dies() {
    let mut group = Group::start(3).await;
    let first = group.leader().await;
    group.propose_at(first, invite(1)).await.expect("all are there");
    group.crash(first).await;
    let second = group.leader().await;
    assert_ne!(first, second);
    assert_eq!(group.propose_at(second, invite(2)).await, Ok(Epoch(3)));
    group.boot(first).await;
    group.until_epoch(Epoch(3)).await;
    assert_eq!(group.ask(first, &invite(3)).await, Ok(Epoch(4)));
}

/// Without a majority nothing is agreed on, and the refusal says why; data is served as ever. When one more comes back the
/// ring can be changed again, and what was refused has left no trace.
#[tokio::test(start_paused = true)]
async fn without_a_majority_the_ring_is_frozen_and_data_is_not() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, invite(1)).await.expect("all are there");
    let others: Vec<NodeId> = group.up().into_iter().filter(|id| *id != leader).collect();
    for other in &others {
        group.crash(*other).await;
    }
    group.put_and_get(leader, "at once").await.expect("data does not wait");
    let frozen = group.propose_at(leader, invite(2)).await;
    let said = format!("1 of 3 voters reachable: {leader}");
    assert_eq!(frozen, Err(NotProposed::Frozen(said.clone())));
    let refused = group.ask(leader, &invite(2)).await.expect_err("no majority");
    assert_eq!((refused.code, refused.effect), (ErrorCode::RingFrozen, Effect::NotApplied));
    let standing = group.standing(leader);
    assert_eq!(standing.frozen, format!("ring frozen at epoch 2: {said}"));
    assert_eq!((standing.leads, standing.voters_reachable), (false, 1));
    group.put_and_get(leader, "later").await.expect("data does not wait");

    group.crash(leader).await;
    group.boot(leader).await;
    assert_eq!(group.epoch(leader), 2, "it serves from the view on its disk");
    group.put_and_get(leader, "after a start, alone").await.expect("data does not wait");

    group.boot(others[0]).await;
    group.leader().await;
    assert_eq!(group.ask(leader, &invite(2)).await, Ok(Epoch(3)));
}

/// One message ended every node for ever: a vote in the last term that a number can name, from whoever had a certificate. Now
/// voters alone are heard, each for itself, and not when they name terms that no election can have come to.
#[tokio::test(start_paused = true)]
async fn a_forged_term_ends_nobody() {
    let group = Group::start(4).await;
    let leader = group.leader().await;
    let voters = group.node(leader).view().voters().to_vec();
    let voter = *voters.iter().find(|id| **id != leader).expect("three vote");
    let other = group.up().into_iter().find(|id| !voters.contains(id)).expect("one does not");
    for (from, candidate) in [(other, other), (other, voter), (voter, leader), (voter, voter)] {
        let heard = group.log(leader).hear(from, vote(leader, candidate, u64::MAX)).await;
        assert!(heard.is_err(), "{from} for {candidate}: {heard:?}");
    }
    group.log(leader).hear(voter, vote(leader, voter, 2)).await.expect("a term that can be");
    let leader = group.leader().await;
    assert_eq!(group.propose_at(leader, invite(1)).await, Ok(Epoch(2)));
}

/// A member that was taken over could change the ring if it said that an operator had asked it: nobody speaks for others.
#[tokio::test(start_paused = true)]
async fn a_member_does_not_speak_for_others() {
    let group = Group::start(3).await;
    let leader = group.leader().await;
    let member = group.up().into_iter().find(|id| *id != leader).expect("three are up");
    let away = "127.0.0.1:9".parse().expect("an address");
    for command in [Command::Readdress { node: leader, address: away }, invite(1), Command::Cancel]
    {
        let reply = group.ask_as_node(member, leader, &command).await;
        let Reply::Failed(refusal) = reply else { panic!("{command} was taken: {reply:?}") };
        assert_eq!(refusal.effect, Effect::NotApplied);
    }
    assert_eq!(group.ask(member, &invite(2)).await, Ok(Epoch(2)));
}

/// The bytes with which somebody asks for a vote. Incarnations are 0, so members are numbered like nodes.
fn vote(to: NodeId, candidate: NodeId, term: u64) -> Bytes {
    let (version, asks_for_vote, is_committed, last_entry) = (1u8, 1u8, false, None::<()>);
    let question = (asks_for_vote, term, u64::from(candidate.0), is_committed, last_entry);
    let question = postcard::to_stdvec(&question).expect("plain data");
    [&[version][..], &u64::from(to.0).to_be_bytes(), &question].concat().into()
}

/// A leader that is cut off does not believe in itself for long, and what it is asked then is not done.
#[tokio::test(start_paused = true)]
async fn a_leader_that_is_cut_off_agrees_on_nothing() {
    let group = Group::start(3).await;
    let old = group.leader().await;
    group.isolate(old);
    let refused = group.propose_at(old, invite(1)).await;
    assert!(matches!(refused, Err(NotProposed::Frozen(_))), "{refused:?}");
    let new = group
        .until("another leads", |group| {
            group.up().into_iter().find(|id| *id != old && group.standing(*id).leads)
        })
        .await;
    assert!(!group.standing(old).leads);
    assert_eq!(group.propose_at(new, invite(2)).await, Ok(Epoch(2)));
    group.network.mend_all();
    group.until_epoch(Epoch(2)).await;
    assert_eq!(group.node(old).view(), group.node(new).view());
    assert!(!group.node(old).view().invitations().iter().any(|open| open.node == NodeId(101)));
}

/// All nodes lose power at once. They come back with what was agreed on, and go on.
#[tokio::test(start_paused = true)]
async fn a_power_loss_of_all_loses_nothing() {
    let mut group = Group::start(3).await;
    for round in 0..3u8 {
        let leader = group.leader().await;
        let epoch = group.propose_at(leader, invite(round)).await.expect("all are there");
        assert_eq!(epoch, Epoch(2 + u64::from(round)));
        for id in [ONE, TWO, THREE] {
            group.crash(id).await;
        }
        for id in [ONE, TWO, THREE] {
            group.boot(id).await;
        }
        assert!(group.epoch(leader) >= epoch.0, "whoever proposed had it on its disk");
    }
    let leader = group.leader().await;
    assert_eq!(group.propose_at(leader, invite(9)).await, Ok(Epoch(5)));
}

/// The log is cut when it grows, and whoever was away gets the view instead.
#[tokio::test(start_paused = true)]
async fn a_long_log_is_cut() {
    let mut group = Group::start(4).await;
    let four = NodeId(4);
    group.crash(four).await; // it does not vote, and may get as many numbers as the log needs entries
    let mut leader = group.leader().await;
    let away = group.up().into_iter().find(|id| *id != leader).expect("two others");
    group.crash(away).await;
    let mut epoch = Epoch(1);
    for number in 0..400u32 {
        let command = Command::Incarnation { node: four, incarnation: number + 1 };
        loop {
            match group.propose_at(leader, command.clone()).await {
                Ok(made) => break epoch = made,
                Err(why) => {
                    assert!(matches!(why, NotProposed::Frozen(_)), "{why:?}");
                    leader = group.leader().await;
                }
            }
        }
    }
    let entries = |id: NodeId| {
        let rows = group.store(id).synced(Space::Meta);
        rows.iter().filter(|(row, _)| row.starts_with(b"raft/log/")).count()
    };
    assert!(entries(leader) < 256, "{} entries", entries(leader));
    group.boot(away).await;
    group.until_epoch(epoch).await;
    let other = group.up().into_iter().find(|id| ![leader, away].contains(id)).expect("three");
    group.crash(other).await; // so that the one that was away is needed
    let command = Command::Incarnation { node: four, incarnation: 401 };
    let next = group.until_taken(leader, &command).await;
    assert_eq!(next, Epoch(epoch.0 + 1));
}

/// A voter that is gone for long is replaced, and one that is out runs no Raft and passes on what it is asked. Whoever leads
/// may vote itself out.
#[tokio::test(start_paused = true)]
async fn voters_are_exchanged() {
    let mut group = Group::start(4).await;
    let leader = group.leader().await;
    let four = NodeId(4);
    assert_eq!(group.node(four).view().voters(), [ONE, TWO, THREE]);
    assert!(matches!(group.propose_at(four, invite(0)).await, Err(NotProposed::LedBy(_))));
    let out = group.up().into_iter().find(|id| ![leader, four].contains(id)).expect("two");
    group.crash(out).await;
    group
        .until("n4 votes", |group| {
            let view = group.node(four).view();
            (view.voters().contains(&four) && !view.voters().contains(&out)).then_some(())
        })
        .await;
    group.boot(out).await;
    let epoch = group.until_taken(out, &invite(1)).await;
    group.until_epoch(epoch).await;
    tokio::time::sleep(Duration::from_secs(15)).await;
    let asked = group.propose_at(out, invite(2)).await;
    assert!(matches!(asked, Err(NotProposed::LedBy(_))), "{asked:?}");
    assert!(group.log(out).standing().leader.is_none(), "it runs no Raft");

    let leader = group.leader().await;
    let voters = group.node(leader).view().voters().to_vec();
    let last = voters.into_iter().find(|id| *id != leader).expect("three vote");
    group.log(leader).set_voters(vec![last]).await.expect("all are there");
    // it goes on to lead for about a heartbeat; what it put into the log then would end its part in the group for good
    let mut led = false;
    for _ in 0..500 {
        match group.log(leader).set_voters(vec![last, leader]).await {
            Err(NotProposed::Frozen(_)) => tokio::time::sleep(Duration::from_millis(20)).await,
            more => {
                assert!(matches!(more, Err(NotProposed::LedBy(by)) if by == last), "{more:?}");
                led = true;
                break;
            }
        }
    }
    assert!(led, "the last voter leads");
    group.until_taken(leader, &invite(3)).await;
    group.log(last).set_voters(vec![last, leader]).await.expect("the former leader follows again");
}

/// Two of three voters are lost for good. The third goes on alone when its operator says so, and the ring remembers that.
#[tokio::test(start_paused = true)]
async fn a_lost_majority_is_recovered_by_decision() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, invite(1)).await.expect("all are there");
    group.until_epoch(Epoch(2)).await;
    for id in [ONE, TWO, THREE] {
        group.crash(id).await;
    }
    let other = ClusterId([8; 16]);
    let refused = group.recover(ONE, other).await.expect_err("another cluster");
    assert!(refused.to_string().contains("and not of"), "{refused}");
    assert_eq!(group.recover(ONE, CLUSTER).await, Ok(Epoch(4)));
    group.boot(ONE).await;
    assert_eq!(group.leader().await, ONE);
    assert_eq!(group.node(ONE).view().voters(), [ONE]);
    assert_eq!(group.propose_at(ONE, invite(2)).await, Ok(Epoch(5)));
    group.crash(ONE).await;
    group.boot(ONE).await;
    group.leader().await;
    assert_eq!(group.propose_at(ONE, invite(3)).await, Ok(Epoch(6)));
}

/// A voter loses its disk. It gets another number from the log, and is another member of the group: first it learns, then it
/// votes. Under its former number it never says anything again.
#[tokio::test(start_paused = true)]
async fn a_wiped_voter_votes_under_a_new_name() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, invite(1)).await.expect("all are there");
    let wiped = group.up().into_iter().find(|id| *id != leader).expect("two others");
    let third = group.up().into_iter().find(|id| ![leader, wiped].contains(id)).expect("three");
    let id_row = bytes::Bytes::from_static(b"raft/id");
    let before = group.store(wiped).synced_row(Space::Meta, &id_row).expect("it voted");
    group.wipe(wiped).await;
    group.boot(wiped).await;
    group
        .until("it has another number", |group| {
            let view = group.node(leader).view();
            (view.member(wiped).expect("a member").incarnation == 1).then_some(())
        })
        .await;
    group
        .until("it follows the log again", |group| {
            group.store(wiped).synced_row(Space::Meta, &id_row)
        })
        .await;
    let after = group.store(wiped).synced_row(Space::Meta, &id_row).expect("it votes");
    assert_ne!(before, after, "another member");

    // a message for its former number, as a candidate would send it: version, member, and then anything
    let former = [&[1][..], &u64::from(wiped.0).to_be_bytes(), &[0; 40]].concat();
    let refused = group.log(wiped).hear(leader, former.into()).await;
    let refused = refused.expect_err("not even looked at");
    assert!(refused.contains("another number"), "{refused}");

    // it counts: with the third gone, it and the leader are a majority
    tokio::time::sleep(Duration::from_secs(5)).await;
    group.crash(third).await;
    let leader = group.leader().await;
    group.until_taken(leader, &invite(2)).await;
    let up = [leader, wiped];
    assert!(up.contains(&group.leader().await));
}

/// Two of three voters lose their disks. All serve at once, and nobody can get another number to vote with, because that takes
/// the majority that is lost. But all three are there, so there is no vote anywhere else: the log begins anew by itself, from the
/// newest view, and takes everybody in again.
#[tokio::test(start_paused = true)]
async fn a_log_whose_voters_have_lost_their_votes_begins_anew() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, invite(1)).await.expect("all are there");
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
    assert_eq!(voters, [ONE, TWO, THREE]);
    let last = group.until_taken(ONE, &invite(2)).await;
    group.until_epoch(last).await;
    let view = group.node(leader).view();
    assert_eq!(view.invitations().len(), 2, "what was agreed on before is there");
    group.crash(leader).await;
    group.until_taken(wiped[0], &invite(3)).await; // the two are a majority
}

/// The same while the third voter is away: it may know more, and two of its kind elsewhere might agree on something. That takes a
/// person's decision, or its return.
#[tokio::test(start_paused = true)]
async fn a_log_begins_anew_only_when_all_voters_are_there() {
    let mut group = Group::start(3).await;
    let leader = group.leader().await;
    group.propose_at(leader, invite(1)).await.expect("all are there");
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
    assert!(wiped.iter().all(|id| group.epoch(*id) < 3 && !group.standing(*id).leads));
    group.boot(leader).await;
    group.until_taken(wiped[0], &invite(2)).await;
}

/// A follower loses an entry that only it and the leader had. The epoch of that entry must not be
/// given to another change, whether the leader is reachable at the follower's start or not.
#[tokio::test(start_paused = true)]
async fn rolled_back_voter_does_not_lose_a_committed_entry() {
    use atoll_node::UnverifiedStart::{Serve, Wait};
    for (mode, is_leader_up) in [(Wait, false), (Wait, true), (Serve, true)] {
        let mut group = Group::start(3).await;
        group.unverified_start = mode;
        let leader = group.leader().await;
        group.until_epoch(group.until_taken(leader, &invite(1)).await).await;
        let others: Vec<NodeId> = group.up().into_iter().filter(|id| *id != leader).collect();
        let (follower, lagging) = (others[0], others[1]);
        let copy = group.store(follower).copy();
        group.isolate(lagging);
        let committed = group.until_taken(leader, &invite(2)).await;
        group.roll_back(follower, copy).await;
        if !is_leader_up {
            group.crash(leader).await;
        }
        group.network.mend_all();
        group.boot(follower).await;
        tokio::time::sleep(Duration::from_secs(20)).await;
        if !is_leader_up {
            group.ask(follower, &invite(3)).await.expect_err("the follower waits for the leader");
            group.boot(leader).await;
        }
        group.leader().await;
        assert!(group.until_taken(follower, &invite(4)).await > committed);
    }
}
