//! How nodes begin to serve after a start: under the incarnation that they had, or under a new one.
//!
//! The clocks of these machines stand far before 2025, so counters do not jump at a start unless a test sets them: what is
//! proved here, it is proved without clocks.

use std::time::Duration;

use atoll_node::{Faults, HintLimits, Node, UnverifiedStart};
use atoll_ring::{Command, Entry, Epoch, NodeId, Plan, View, Wish};
use atoll_wire::{Effect, ErrorCode, Outcome, limits::TIMEOUT_MS_MAX};

use crate::cluster::{Cluster, DEFAULT, With, blind, lines, r, sloppy_w, values, w};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const ALL: [NodeId; 3] = [ONE, TWO, THREE];

async fn incarnation(cluster: &Cluster, node: NodeId) -> u32 {
    cluster.status(node).await.incarnation
}

/// Restarts a node, so that its peers know of a start that an earlier copy has not seen.
async fn restart(cluster: &mut Cluster, node: NodeId) {
    cluster.crash(node);
    cluster.boot(node).await;
    cluster.settle().await;
}

/// What is on the walls of all machines from now on; a day after the last time.
fn set_clocks(cluster: &Cluster, day: i64) {
    const DAY_MS: i64 = 24 * 3_600_000;
    const IN_2026_MS: i64 = 1_770_000_000_000;
    for node in ALL {
        cluster.clock(node).jump(if day == 0 { IN_2026_MS } else { DAY_MS });
    }
}

/// An emptied node comes back under a new incarnation each time, says why it is in doubt, and the dots of its incarnations are
/// different.
#[tokio::test(start_paused = true)]
async fn each_wipe_is_a_new_incarnation() {
    let mut cluster = Cluster::start(3).await;
    let mut seen = Vec::new();
    for _ in 0..4 {
        let status = cluster.status(ONE).await;
        assert!(!seen.contains(&status.incarnation), "{seen:?}");
        seen.push(status.incarnation);
        let stored = cluster.put(ONE, "k", "v", &blind(), &w(3)).await.expect("up");
        assert_eq!((stored.dot.0, stored.dot.1), (1, status.incarnation));
        cluster.wipe(ONE);
        cluster.boot(ONE).await;
        let status = cluster.status(ONE).await;
        assert!(status.doubt.contains("is empty"), "{}", status.doubt);
        assert_eq!((status.partitions_in_doubt, status.rising.as_str()), (64, ""));
        cluster.settle().await;
    }
    let found = cluster.get(TWO, "k", &r(2)).await.expect("up");
    assert_eq!(values(&found), ["v"; 4], "every incarnation has its own dots");
}

/// Nodes that start together and remember no more of each other than they have count in each other's reads at once, also if they
/// were asked before they served. If one is cut off then, the others are a quorum.
#[tokio::test(start_paused = true)]
async fn nodes_that_start_together_and_agree_count() {
    let mut cluster = Cluster::start(3).await;
    cluster.put(ONE, "k", "v", &blind(), &w(3)).await.expect("up");
    cluster.crash_all(&ALL);
    // one waits for three, and two has long answered and serves
    cluster.network.slow(ONE, THREE, Duration::from_millis(100));
    cluster.boot_all(&ALL).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(cluster.status(ONE).await.unheard, [0; 0]);
    cluster.isolate(THREE);
    let found = cluster.get(TWO, "k", &r(2)).await.expect("two of three are there and count");
    assert_eq!(values(&found), ["v"]);
}

/// A power loss alone takes no incarnation and makes no doubt, whatever was on its way to the disks.
#[tokio::test(start_paused = true)]
async fn a_power_loss_is_no_amnesia() {
    let mut cluster = Cluster::start(3).await;
    for keep in 0..4 {
        for number in 0..10 {
            let with = With { w: Some(1), dw: Some(0), ..DEFAULT };
            cluster.put(ONE, &format!("k{number}"), "v", &blind(), &with).await.expect("up");
        }
        ALL.iter().for_each(|node| cluster.crash_keeping(*node, keep));
        cluster.boot_all(&ALL).await;
        cluster.settle().await;
        for node in ALL {
            let status = cluster.status(node).await;
            assert_eq!((status.incarnation, status.doubt.as_str()), (0, ""), "{node}");
        }
    }
}

/// Nobody has to permit anything: an emptied node that finds nobody, and a log without a majority, serves at once. What it is
/// given then is kept when the others are back, beside what they have. It may be no owner any more, for all that it knows, so it
/// counts as a fallback: a strict write is kept too, and not acknowledged.
#[tokio::test(start_paused = true)]
async fn an_emptied_node_serves_alone() {
    let mut cluster = Cluster::start(3).await;
    cluster.put(TWO, "k", "before", &blind(), &w(3)).await.expect("up");
    cluster.log.set_majority(false);
    cluster.crash_all(&[TWO, THREE]);
    cluster.wipe(ONE);
    cluster.boot(ONE).await;
    assert_ne!(incarnation(&cluster, ONE).await, 0);
    let stored = cluster.put(ONE, "k", "alone", &blind(), &sloppy_w(1)).await.expect("it serves");
    assert_eq!(lines(&stored.receipt)[0], (ONE, Some(ONE), Outcome::Durable));
    let strict = cluster.put(ONE, "k", "strict", &blind(), &w(1)).await.expect_err("no owner");
    assert_eq!((strict.code, strict.effect), (ErrorCode::WriteQuorumNotMet, Effect::Applied(1)));
    assert!(strict.detail.contains("; n1 stored it, but"), "{}", strict.detail);
    cluster.boot_all(&[TWO, THREE]).await;
    cluster.settle().await;
    let found = cluster.get(TWO, "k", &r(3)).await.expect("all are there");
    assert_eq!(values(&found), ["alone", "before", "strict"]);
    cluster.crash_all(&[TWO, THREE]);
    cluster.put(ONE, "k", "owner", &blind(), &w(1)).await.expect("it knows the view again");
}

/// A directory restored from an older copy, with all that lies beside the store, looks whole. Its peers remember a later start.
/// What it wrote after the copy was made is on the other owners, and its next write does not erase it.
#[tokio::test(start_paused = true)]
async fn a_restored_copy_is_noticed_by_the_peers() {
    let mut cluster = Cluster::start(3).await;
    cluster.put(ONE, "k", "before", &blind(), &w(3)).await.expect("up");
    let copy = cluster.backup(ONE);
    restart(&mut cluster, ONE).await;
    cluster.put(ONE, "k", "after", &blind(), &w(3)).await.expect("up");
    cluster.settle().await;
    cluster.crash(ONE);
    cluster.restore(ONE, &copy);
    cluster.boot(ONE).await;
    let status = cluster.status(ONE).await;
    assert_ne!(status.incarnation, 0);
    assert!(status.doubt.contains("remembers a start"), "{}", status.doubt);
    let stored = cluster.put(ONE, "k", "again", &blind(), &w(3)).await.expect("up");
    assert_eq!((stored.dot.0, stored.dot.1), (1, status.incarnation));
    let found = cluster.get(TWO, "k", &r(2)).await.expect("up");
    assert_eq!(values(&found), ["after", "again", "before"]);
}

/// What peers remember outlives them: they have it from pings, and it went to their disks with their own commits.
#[tokio::test(start_paused = true)]
async fn what_peers_remember_of_a_node_is_durable() {
    let mut cluster = Cluster::start(3).await;
    let copy = cluster.backup(ONE);
    restart(&mut cluster, ONE).await;
    cluster.put(ONE, "k", "after", &blind(), &w(3)).await.expect("up");
    cluster.settle().await;
    cluster.put(ONE, "k2", "their next commits", &blind(), &w(3)).await.expect("up");
    cluster.crash_all(&ALL);
    cluster.restore(ONE, &copy);
    cluster.boot_all(&ALL).await;
    assert_ne!(incarnation(&cluster, ONE).await, 0);
    assert_eq!(incarnation(&cluster, TWO).await, 0);
}

/// A journal without its tail is noticed by the mark beside it, with nobody to ask; and once the node has seen to it, the
/// next start goes on.
#[tokio::test(start_paused = true)]
async fn a_lost_tail_is_noticed_by_the_mark_alone() {
    let mut cluster = Cluster::start(3).await;
    let copy = cluster.backup(ONE);
    cluster.put(ONE, "k", "v", &blind(), &w(3)).await.expect("up");
    cluster.crash_all(&ALL);
    cluster.lose_tail(ONE, &copy);
    cluster.boot(ONE).await;
    let status = cluster.status(ONE).await;
    assert!(status.doubt.contains("has lost its newest commits"), "{}", status.doubt);
    cluster.boot_all(&[TWO, THREE]).await;
    cluster.settle().await;
    cluster.crash(ONE);
    cluster.boot(ONE).await;
    let after = cluster.status(ONE).await;
    assert_eq!(after.incarnation, status.incarnation, "it has been seen to");
    assert_eq!(after.partitions_in_doubt, 64, "doubt does not end with a restart");
}

/// A node was restored in place from a backup, and served before it reached its peers. It gave out dots again that they knew,
/// a new value took the dot of an old one, and the old one, which all owners had acknowledged, vanished everywhere. Now what
/// it writes alone is under a new incarnation; when it meets the others it knows that it has lost something, and goes on.
#[tokio::test(start_paused = true)]
async fn a_restored_copy_that_begins_alone_loses_nothing() {
    let mut cluster = Cluster::start(3).await;
    let copy = cluster.backup(ONE);
    restart(&mut cluster, ONE).await;
    cluster.put(ONE, "k", "A", &blind(), &w(3)).await.expect("up");
    cluster.settle().await;
    cluster.crash(ONE);
    cluster.restore(ONE, &copy);
    cluster.isolate(ONE);
    cluster.boot(ONE).await;
    let alone = cluster.status(ONE).await;
    assert_ne!(alone.incarnation, 0);
    cluster.put(ONE, "k", "B", &blind(), &sloppy_w(1)).await.expect("it serves");
    for number in 0..30 {
        // now it has more commits than the others remember
        let with = With { w: Some(1), timeout_ms: 100, ..DEFAULT };
        let _ = cluster.put(ONE, &format!("other{number}"), "v", &blind(), &with).await;
    }
    cluster.rejoin(ONE);
    cluster.settle().await;
    let met = cluster.status(ONE).await;
    assert!(met.doubt.contains("remembers a start"), "{}", met.doubt);
    assert_ne!(met.incarnation, alone.incarnation, "and there may be a copy of the copy");
    cluster.put(ONE, "k", "C", &blind(), &w(3)).await.expect("it serves");
    for node in ALL {
        let found = cluster.get(node, "k", &r(3)).await.expect("all are there");
        assert_eq!(values(&found), ["A", "B", "C"], "{node}");
    }
}

/// Until a peer has said what it remembers, silence means nothing: a strict read that meets a restored copy and one other
/// owner must not miss what the copy had acknowledged.
#[tokio::test(start_paused = true)]
async fn a_copy_does_not_count_before_it_has_heard_its_peers() {
    for delay_ms in 0..40 {
        let mut cluster = Cluster::start(3).await;
        cluster.unverified_start = UnverifiedStart::Wait;
        let copy = cluster.backup(ONE);
        cluster.crash(TWO);
        cluster.put(ONE, "k", "v", &blind(), &w(2)).await.expect("two are there");
        cluster.settle().await;
        cluster.crash_all(&[ONE, THREE]);
        cluster.restore(ONE, &copy);
        cluster.boot(ONE).await;
        cluster.begin(TWO).await;
        tokio::time::sleep(Duration::from_millis(delay_ms * 20)).await;
        for via in [ONE, TWO] {
            if let Ok(found) = cluster.get(via, "k", &r(2)).await {
                assert_eq!(
                    values(&found),
                    ["v"],
                    "{delay_ms} at {via}: both owners have forgotten it"
                );
            }
        }
    }
}

/// Somebody says of an emptied disk that it has never been used. The peers know better.
#[tokio::test(start_paused = true)]
async fn a_first_start_is_believed_only_if_nobody_remembers() {
    let mut cluster = Cluster::start(3).await;
    cluster.put(ONE, "k", "v", &blind(), &w(3)).await.expect("up");
    cluster.settle().await;
    cluster.wipe(ONE);
    cluster.call_new(ONE);
    cluster.boot(ONE).await;
    let status = cluster.status(ONE).await;
    assert_ne!(status.incarnation, 0);
    assert!(status.doubt.contains("remembers"), "{}", status.doubt);
}

/// All nodes are put back to the same moment, and nobody can tell: each remembers of the others just what they have. A client
/// still has a context of a time that is gone. It covers nothing that was written since.
#[tokio::test(start_paused = true)]
async fn a_context_from_before_a_restore_of_all_erases_nothing() {
    let mut cluster = Cluster::start(3).await;
    set_clocks(&cluster, 0);
    cluster.crash_all(&ALL);
    cluster.boot_all(&ALL).await;
    cluster.settle().await;
    cluster.put(ONE, "k", "kept", &blind(), &w(3)).await.expect("up");
    let copies = ALL.map(|node| cluster.backup(node));
    for restarts in 0..2 {
        for number in 0..5 {
            cluster.put(ONE, "k", &format!("gone{number}"), &blind(), &w(3)).await.expect("up");
        }
        let seen = cluster.get(ONE, "k", &r(3)).await.expect("up").context;
        for _ in 0..restarts {
            set_clocks(&cluster, 1);
            cluster.crash_all(&ALL);
            cluster.boot_all(&ALL).await;
        }
        cluster.crash_all(&ALL);
        ALL.iter().zip(&copies).for_each(|(node, copy)| cluster.restore(*node, copy));
        set_clocks(&cluster, 1);
        cluster.boot_all(&ALL).await;
        cluster.settle().await;
        for number in 0..9 {
            cluster.put(ONE, "k", &format!("new{number}"), &blind(), &w(3)).await.expect("up");
        }
        cluster.put(ONE, "k", "late", &seen, &w(3)).await.expect("up");
        let found = cluster.get(TWO, "k", &r(3)).await.expect("up");
        let new: Vec<String> = (0..9).map(|number| format!("new{number}")).collect();
        assert_eq!(values(&found), [&["late".to_owned()][..], &new].concat(), "{restarts}");
    }
}

/// The same with clocks that do not help: whoever coordinates sees that the context knows more of it than it does itself, and
/// refuses it. Once such a node stopped for good.
#[tokio::test(start_paused = true)]
async fn a_context_that_knows_too_much_is_refused() {
    let mut cluster = Cluster::start(3).await;
    let copies = ALL.map(|node| cluster.backup(node));
    restart(&mut cluster, ONE).await; // skips as many counters as the start from the copy will
    for number in 0..9 {
        cluster.put(ONE, "k", &format!("gone{number}"), &blind(), &w(3)).await.expect("up");
    }
    let seen = cluster.get(ONE, "k", &r(3)).await.expect("up").context;
    cluster.crash_all(&ALL);
    ALL.iter().zip(&copies).for_each(|(node, copy)| cluster.restore(*node, copy));
    cluster.boot_all(&ALL).await;
    cluster.settle().await;
    assert_eq!(incarnation(&cluster, ONE).await, 0, "nobody could tell");
    let refused = cluster.put(ONE, "k", "v", &seen, &w(3)).await.expect_err("it knows too much");
    assert_eq!(refused.code, ErrorCode::ContextMalformed);
    assert!(refused.detail.contains("Read the key again"), "{}", refused.detail);
    assert_ne!(incarnation(&cluster, ONE).await, 0);
    cluster.put(ONE, "k", "v", &blind(), &w(3)).await.expect("it goes on");
    let found = cluster.get(TWO, "k", &r(3)).await.expect("up");
    assert_eq!(values(&found), ["v"]);
}

/// All nodes are restored from copies of different moments. They serve as soon as they have heard each other, what any copy held is there, and after a
/// while nobody is in doubt.
#[tokio::test(start_paused = true)]
async fn a_cluster_restored_from_different_moments_serves_at_once() {
    let mut cluster = Cluster::start(3).await;
    let mut copies = Vec::new();
    for node in ALL {
        cluster.put(node, "all", &format!("until {node}"), &blind(), &w(3)).await.expect("up");
        cluster.put(node, &format!("before {node}"), "v", &blind(), &w(3)).await.expect("up");
        cluster.settle().await;
        copies.push(cluster.backup(node));
    }
    cluster.put(ONE, "all", "gone", &blind(), &w(3)).await.expect("up");
    cluster.settle().await;
    cluster.crash_all(&ALL);
    ALL.iter().zip(&copies).for_each(|(node, copy)| cluster.restore(*node, copy));
    cluster.release_exchange();
    cluster.boot_all(&ALL).await;
    tokio::time::sleep(Duration::from_secs(1)).await; // until they have heard each other
    for via in ALL {
        for node in ALL {
            let found = cluster.get(via, &format!("before {node}"), &r(2)).await.expect("at once");
            assert_eq!(values(&found), ["v"], "of {node} via {via}");
        }
        let found = cluster.get(via, "all", &r(2)).await.expect("at once");
        assert_eq!(values(&found), ["until n1", "until n2", "until n3"]);
        let found = cluster.get(via, "never written", &r(2)).await.expect("at once");
        assert_eq!(values(&found), [""; 0]);
        cluster.put(via, "new", &via.to_string(), &blind(), &w(2)).await.expect("at once");
    }
    tokio::time::sleep(Duration::from_millis(3 * u64::from(TIMEOUT_MS_MAX))).await;
    for node in ALL {
        assert_eq!(cluster.status(node).await.partitions_in_doubt, 0, "{node}");
        let found = cluster.get(node, "new", &r(1)).await.expect("up");
        assert_eq!(values(&found), ["n1", "n2", "n3"]);
    }
}

/// A copy of a data directory is started elsewhere while the original serves. It ends before it has acknowledged anything, and
/// the original does not notice.
#[tokio::test(start_paused = true)]
async fn a_copy_beside_its_living_original_ends() {
    let mut cluster = Cluster::start(3).await;
    cluster.put(ONE, "k", "v", &blind(), &w(3)).await.expect("up");
    cluster.settle().await;
    let copy = cluster.backup(ONE);
    let error = cluster.start_beside(ONE, &copy).await.expect_err("it is one too many");
    assert!(error.0.contains("another process serves as n1"), "{error}");
    cluster.settle().await;
    let status = cluster.status(ONE).await;
    assert_eq!((status.incarnation, status.doubt.as_str()), (0, ""));
    cluster.put(ONE, "k", "w", &blind(), &w(3)).await.expect("up");
}

/// What a year costs: a key that is written every week, while all nodes are restarted every week, together or one after the
/// other. Its context has one interval for each node in the end, as on the first day.
#[tokio::test(start_paused = true)]
async fn a_year_of_restarts_leaves_no_trace_in_a_context() {
    for together in [true, false] {
        let mut cluster = Cluster::start(3).await;
        set_clocks(&cluster, 0);
        let mut bytes = Vec::new();
        for _ in 0..52 {
            for node in ALL {
                let seen = cluster.get(node, "k", &r(2)).await.expect("up").context;
                cluster.put(node, "k", "v", &seen, &w(3)).await.expect("up");
            }
            for _ in 0..7 {
                set_clocks(&cluster, 1);
            }
            if together {
                for node in ALL {
                    cluster.stop(node).await;
                }
                cluster.crash_all(&ALL);
                cluster.boot_all(&ALL).await;
            } else {
                for node in ALL {
                    cluster.stop(node).await;
                    cluster.crash(node);
                    cluster.boot(node).await;
                }
            }
            cluster.settle().await;
            let context = cluster.state(ONE, "k").expect("it is there").context().clone();
            assert_eq!(context.intervals(), 3, "{context}");
            bytes.push(context.encode().len());
        }
        println!("together: {together}: {} bytes at first, {} after a year", bytes[0], bytes[51]);
        assert!(bytes[51] <= 3 * (3 + 1 + 7) + 1, "{bytes:?}");
    }
}

/// A cluster of one has nobody who knows what is missing. It says what can be done.
#[tokio::test(start_paused = true)]
async fn a_single_node_without_data_does_not_start() {
    let mut cluster = Cluster::start_of(1, 1, HintLimits::default()).await;
    cluster.put(ONE, "k", "v", &blind(), &w(1)).await.expect("up");
    let backup = cluster.backup(ONE);
    cluster.wipe(ONE);
    let error = cluster.boot_with(ONE, Faults::new()).await.expect_err("nobody knows");
    assert!(error.0.contains("--first-start"), "{error}");
    cluster.crash(ONE);
    cluster.restore(ONE, &backup);
    cluster.boot(ONE).await;
    let found = cluster.get(ONE, "k", &r(1)).await.expect("its data is back");
    assert_eq!(values(&found), ["v"]);
}

/// A node that has not begun to serve is a [`Node`] all the same: it can be stopped in order, and its next start goes on.
#[tokio::test(start_paused = true)]
async fn a_rising_node_can_be_stopped() {
    let mut cluster = Cluster::start(3).await;
    cluster.crash(THREE);
    cluster.wipe(ONE);
    cluster.begin(ONE).await;
    Node::stop(cluster.node(ONE)).await.expect("memory does not fail");
    cluster.crash(ONE);
    cluster.begin(ONE).await;
    cluster.boot(THREE).await;
    cluster.settle().await;
    let status = cluster.status(ONE).await;
    assert_ne!(status.incarnation, 0);
    assert_eq!(status.partitions_in_doubt, 64);
}

/// A node notices that it has lost memory while it takes over a view by which it owns nothing any more. It doubted what it had owned
/// before, and as nobody compares that with it, for ever.
#[tokio::test(start_paused = true)]
async fn a_loss_that_is_noticed_while_the_ring_changes() {
    let mut cluster = Cluster::start(4).await;
    let gone = NodeId(4);
    let mut next = View::clone(&cluster.node(gone).view());
    let apply = |view: &View, command| {
        let epoch = Epoch(view.epoch().0 + 1);
        view.apply(&Entry { epoch, at_ms: 0, command }).expect("it fits")
    };
    let plan = Plan::of(&next, &Wish::Leave { node: gone }).expect("three are left");
    next = apply(&next, plan.command());
    let partitions: Vec<_> = next.wanted().keys().copied().collect();
    next = apply(&next, Command::Begin { partitions });
    let partitions = next.moves().keys().map(|at| (*at, next.last_changed(*at))).collect();
    next = apply(&next, Command::Finish { partitions });
    assert!(next.partitions().all().all(|at| !next.owners(at).contains(gone)));

    cluster.wipe(gone);
    cluster.begin(gone).await;
    let node = cluster.node(gone).clone();
    node.adopt(next, &[], Vec::new()).await.expect("memory");
    cluster.settle().await;
    assert_eq!(cluster.status(gone).await.partitions_in_doubt, 0);
}
