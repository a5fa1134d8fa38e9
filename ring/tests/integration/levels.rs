//! Checks the levels of a cluster with several datacenters against an enumeration of all quorums.

use atoll_ring::{
    ClusterId, Consistency,
    ConsistencyLevel::{self, All, Count, EachQuorum, LocalOne, LocalQuorum},
    Datacenter, DatacenterId, DatacenterSet, Member, NodeId, OwnerList, Partition, PartitionOwners,
    Partitions, Quorum, QuorumError, QuorumOutcome, QuorumRequest, QuorumRequirements, QuorumTally,
    ReplicaVote, Replicas, Replication, Tolerance, View,
};

const MAJORITY: ConsistencyLevel = ConsistencyLevel::Quorum;
const NAMES: [&str; 3] = ["eu", "us", "za"];
const SHAPES: [&[u8]; 6] = [&[3, 3], &[3, 2], &[3, 1], &[2, 2], &[1, 1], &[2, 2, 1]];
const EVERYWHERE: Replication = Replication::everywhere(3);

fn name(index: usize) -> Datacenter {
    NAMES[index].parse().unwrap()
}

/// Returns a view with these replica counts. Datacenter `d` has the nodes from `10 d + 1` on.
fn view(shape: &[u8]) -> View {
    let (mut members, mut replicas) = (Vec::new(), Replicas::default());
    for (index, count) in shape.iter().enumerate() {
        replicas.0.insert(name(index), *count);
        members.extend((1..=u32::from(*count).max(1)).map(|number| Member {
            datacenter: name(index),
            ..crate::placement::ideal::member(10 * index as u32 + number, 0, 1)
        }));
    }
    View::create_with(ClusterId([7; 16]), Partitions::new(1).unwrap(), &replicas, members)
        .unwrap()
        .0
}

fn list(nodes: &[u32]) -> OwnerList {
    nodes.iter().map(|node| (NodeId(*node), DatacenterId((node / 10) as u8))).collect()
}

fn request(level: ConsistencyLevel, datacenter: usize) -> QuorumRequest {
    let (level, datacenter) = (Some(level), Some(name(datacenter)));
    QuorumRequest { r: level, w: level, sloppy: Some(false), datacenter, ..Default::default() }
}

/// Returns every valid level, and each local level once per datacenter.
fn requests(view: &View) -> Vec<QuorumRequest> {
    let global = (1..=view.replicas()).map(Count).chain([MAJORITY, EachQuorum, All]);
    let local = (0..view.datacenters().len())
        .flat_map(|index| [LocalOne, LocalQuorum].map(|level| request(level, index)));
    global.map(|level| request(level, 0)).chain(local).collect()
}

fn resolve(request: &QuorumRequest, view: &View) -> Quorum {
    Quorum::resolve(request, view, EVERYWHERE).unwrap()
}

/// Returns all subsets of these nodes, with one bit per node ID.
fn subsets(nodes: &[NodeId]) -> Vec<u32> {
    let with = |sets: Vec<u32>, node: &NodeId| {
        sets.into_iter().flat_map(|set| [set, set | 1 << node.0]).collect()
    };
    nodes.iter().fold(vec![0], with)
}

/// Returns the sets of owners whose votes satisfy an empty tally.
fn accepted(tally: &QuorumTally, owners: PartitionOwners) -> Vec<u32> {
    let all = owners.all();
    let is_accepted = |set: &u32| {
        let mut tally = tally.clone();
        for owner in all.iter().filter(|owner| set & 1 << owner.0 != 0) {
            tally.add(*owner, ReplicaVote::Durable);
        }
        tally.outcome() == QuorumOutcome::Reached
    };
    subsets(&all).into_iter().filter(is_accepted).collect()
}

fn quorums(requirements: QuorumRequirements, owners: PartitionOwners) -> Vec<u32> {
    accepted(&QuorumTally::new(owners, requirements, false), owners)
}

fn always_intersect(some: &[u32], others: &[u32]) -> bool {
    some.iter().all(|one| others.iter().all(|other| one & other != 0))
}

/// The table in docs/concepts/guarantees.md: a write in eu, and the reads that must see it.
fn documented_table() -> [(QuorumRequest, [(QuorumRequest, bool); 4]); 3] {
    let reads = [(LocalQuorum, 0), (LocalQuorum, 1), (MAJORITY, 0), (EachQuorum, 1)];
    let row = |write, sees: [bool; 4]| {
        let cell = |index: usize| (request(reads[index].0, reads[index].1), sees[index]);
        (request(write, 0), std::array::from_fn(cell))
    };
    [
        row(LocalQuorum, [true, false, false, true]),
        row(MAJORITY, [false, false, true, true]),
        row(EachQuorum, [true, true, true, true]),
    ]
}

/// The documented levels overlap, also during moves.
#[test]
fn documented_table_is_exact_for_equal_datacenters_and_safe_for_others() {
    for shape in SHAPES {
        let view = view(shape);
        for (write, reads) in documented_table() {
            for (read, sees) in reads {
                let actual =
                    Consistency::for_quorums(&resolve(&read, &view), &resolve(&write, &view));
                assert!(actual.is_strict() || !sees, "{shape:?} {write:?} {read:?}");
                assert!(actual.is_strict() == sees || shape != [3, 3], "{write:?} {read:?}");
            }
        }
    }
}

#[test]
fn consistency_matches_enumeration_for_every_pair_of_levels() {
    for shape in SHAPES {
        let view = view(shape);
        let owners = view.owners(Partition(0));
        let list = owners.lists().next().unwrap();
        let levels: Vec<(Quorum, Vec<u32>)> = requests(&view)
            .iter()
            .map(|request| resolve(request, &view))
            .map(|quorum| (quorum, quorums(quorum.write_requirements(), owners)))
            .collect();
        for (read, readers) in &levels {
            assert!(!readers.is_empty());
            for (write, writers) in &levels {
                let expected = always_intersect(readers, writers);
                let actual = Consistency::for_quorums(read, write);
                assert_eq!(actual.is_strict(), expected, "{shape:?} {read:?} {write:?}");
                let (r, w) = (read.read_requirements().owners, write.write_requirements().owners);
                assert_eq!(r.overlaps(w, list), expected, "{shape:?} {read:?} {write:?}");
            }
        }
    }
}

/// The documented levels overlap, also during moves.
///
/// A request under the joint owners overlaps the requests before, during and after the move.
#[test]
fn documented_table_holds_during_moves() {
    let moves: [(&[u32], &[u32]); 6] = [
        (&[1, 2, 3, 11, 12, 13], &[1, 2, 4, 11, 12, 13]),
        (&[1, 2, 3, 11, 12], &[1, 2, 4, 11, 14]),
        (&[1, 2, 3, 11], &[1, 2, 3, 11, 12, 13]),
        (&[1, 2, 3], &[1, 2, 3, 11, 12, 13]),
        (&[1, 2, 11, 12, 13], &[1, 2]),
        (&[1, 2, 3, 11], &[1, 2, 3, 11, 21, 22]),
    ];
    let view = view(&[3, 3]);
    for (old, new) in moves.map(|(old, new)| (list(old), list(new))) {
        let joint = PartitionOwners::Joint { old, new };
        let stages = [PartitionOwners::One(old), joint, PartitionOwners::One(new)];
        for (write, reads) in documented_table() {
            let writing = resolve(&write, &view).write_requirements();
            let writers = stages.map(|owners| quorums(writing, owners));
            assert!(writers.iter().all(|sets| !sets.is_empty()), "{write:?} {joint:?}");
            for (read, _) in reads.into_iter().filter(|(_, sees)| *sees) {
                let reading = resolve(&read, &view).read_requirements();
                let readers = stages.map(|owners| quorums(reading, owners));
                // A datacenter that is being added or removed forms no local quorum.
                let is_in_both =
                    |id| old.datacenters().intersection(new.datacenters()).contains(id);
                assert_eq!(
                    !readers[1].is_empty(),
                    reading.local_datacenter().is_none_or(is_in_both)
                );
                for stage in 0..3 {
                    assert!(always_intersect(&readers[1], &writers[stage]), "{read:?} {write:?}");
                    assert!(always_intersect(&readers[stage], &writers[1]), "{read:?} {write:?}");
                }
            }
        }
    }
}

#[test]
fn read_before_a_removal_overlaps_w_and_is_local_if_w_is() {
    for shape in SHAPES {
        let view = view(shape);
        let owners = view.owners(Partition(0));
        for write in requests(&view) {
            let writing = resolve(&write, &view).write_requirements();
            let writers = quorums(writing, owners);
            for r in [Count(1), LocalQuorum, MAJORITY, EachQuorum] {
                let quorum = resolve(&QuorumRequest { r: Some(r), ..write }, &view);
                let [inherited, explicit] =
                    [false, true].map(|is_explicit| quorum.read_before_removal(is_explicit));
                for read in [inherited, explicit] {
                    let readers = quorums(read.read_requirements(), owners);
                    assert!(
                        !readers.is_empty() && always_intersect(&readers, &writers),
                        "{read:?}"
                    );
                }
                let (asked, actual) = (quorum.read_requirements(), explicit.read_requirements());
                let asked = quorums(asked, owners);
                assert!(
                    quorums(actual, owners).iter().all(|set| asked.contains(set)),
                    "{quorum:?}"
                );
                if let Some(id) = writing.local_datacenter() {
                    for read in [inherited, quorum.read_within_write(), quorum.read_of_one()] {
                        assert_eq!(read.read_requirements().local_datacenter(), Some(id));
                    }
                }
            }
        }
    }
}

/// The view already counts the new datacenter, but this partition has not moved yet.
#[test]
fn read_before_a_removal_is_satisfiable_while_a_datacenter_is_added() {
    let quorum = resolve(&request(Count(2), 0), &view(&[3, 3])).read_before_removal(false);
    let readers = quorums(quorum.read_requirements(), PartitionOwners::One(list(&[1, 2, 3])));
    assert_eq!(readers.iter().map(|set| set.count_ones()).min(), Some(2));
}

#[test]
fn write_back_overlaps_every_later_read_at_the_same_level() {
    for shape in SHAPES {
        let view = view(shape);
        let owners = view.owners(Partition(0));
        for request in requests(&view) {
            let read =
                QuorumTally::new(owners, resolve(&request, &view).read_requirements(), false);
            let holders = accepted(&read.for_write_back(), owners);
            assert!(!holders.is_empty(), "{request:?}");
            assert!(always_intersect(&holders, &accepted(&read, owners)), "{request:?}");
        }
    }
}

/// Each datacenter has the same nodes as above, and eu also has the fallbacks n8 and n9.
#[test]
fn tolerance_matches_enumeration_with_fallbacks_in_one_datacenter() {
    for shape in [&[3, 2][..], &[2, 2, 1]] {
        let view = view(shape);
        let owners = view.owners(Partition(0));
        let fallbacks = [NodeId(8), NodeId(9)];
        let failures = subsets(&[&owners.all()[..], &fallbacks].concat());
        for request in requests(&view) {
            let quorum = resolve(&QuorumRequest { sloppy: Some(true), ..request }, &view);
            let fails = |requirements, down: u32, mut spare: usize| {
                let mut tally = QuorumTally::new(owners, requirements, true);
                for owner in owners.all() {
                    if down & 1 << owner.0 == 0 {
                        tally.add(owner, ReplicaVote::Durable);
                    } else if owner.0 < 10 && spare > 0 {
                        spare -= 1;
                        tally.add_fallback(owner, ReplicaVote::Durable);
                    }
                }
                tally.outcome() != QuorumOutcome::Reached
            };
            let tolerated = |is_fatal: &dyn Fn(u32) -> bool| {
                let fatal = failures.iter().filter(|down| is_fatal(**down));
                fatal.map(|down| down.count_ones() as u8 - 1).min()
            };
            let spare = |down: u32| fallbacks.iter().filter(|node| down & 1 << node.0 == 0).count();
            let read = tolerated(&|down| fails(quorum.read_requirements(), down, 0));
            let write = tolerated(&|down| fails(quorum.write_requirements(), down, spare(down)));
            let holders = quorums(quorum.write_requirements(), owners);
            let loss = holders.iter().map(|set| set.count_ones() as u8 - 1).min();
            let count = |id| if id == DatacenterId(0) { fallbacks.len() } else { 0 };
            let actual = Tolerance::with_fallbacks(owners, &quorum, count, |_| false);
            let actual = (actual.read, actual.write, Some(actual.loss.running));
            assert_eq!(actual, (read, write, loss), "{shape:?} {request:?}");
        }
    }
}

#[test]
fn local_pair_is_labeled_local_strict_and_needs_fsyncs_in_its_datacenter() {
    let view = view(&[3, 3]);
    let [local, each] = [LocalQuorum, EachQuorum].map(|level| resolve(&request(level, 0), &view));
    assert_eq!(Consistency::label(&local, &local), "local-strict");
    assert_eq!(Consistency::label(&local, &each), "strict");
    assert_eq!(Consistency::label(&each, &local), "strict");
    for (dw, after_power_loss) in [(LocalQuorum, true), (Count(1), false), (Count(2), false)] {
        let write = resolve(&QuorumRequest { dw: Some(dw), ..request(EachQuorum, 0) }, &view);
        let expected = Consistency::Strict { r: 2, w: 2, n: 3, after_power_loss };
        assert_eq!(Consistency::for_quorums(&local, &write), expected, "dw={dw}");
    }
}

#[test]
fn invalid_requests_are_refused_with_the_valid_choices() {
    let message = |request: QuorumRequest, shape: &[u8], replication| {
        let error: QuorumError = Quorum::resolve(&request, &view(shape), replication).unwrap_err();
        (error.is_about_datacenter(), error.to_string())
    };
    let unknown = "unknown datacenter za; the cluster's datacenters are: eu, us";
    assert_eq!(message(request(MAJORITY, 2), &[3, 3], EVERYWHERE), (true, unknown.into()));
    let absent = "local-one cannot be used in datacenter us, where the bucket has no replica; use \
                  quorum, or one of these datacenters: eu";
    let pinned = Replication { n: 3, datacenters: DatacenterSet::only(DatacenterId(0)) };
    assert_eq!(message(request(LocalOne, 1), &[3, 3], pinned), (true, absent.into()));
    assert_eq!(message(request(LocalOne, 1), &[3, 0], EVERYWHERE), (true, absent.into()));
    let with_n = QuorumRequest { n: Some(2), ..request(LocalOne, 1) };
    assert_eq!(message(with_n, &[3, 3], pinned), (true, absent.into()));
    let (is_about_datacenter, text) = message(with_n, &[3, 3], EVERYWHERE);
    assert!(!is_about_datacenter && text.contains("several datacenters (eu, us)"), "{text}");
}

/// eu remains after another datacenter's removal, and its replica count is being changed.
#[test]
fn quorum_in_one_datacenter_is_a_majority_of_each_owner_set() {
    let quorum = resolve(&QuorumRequest::default(), &view(&[3, 0]));
    for (old, expected) in [(&[1][..], [1, 2]), (&[1, 2, 3, 4, 5], [3, 2])] {
        let owners = PartitionOwners::Joint { old: list(old), new: list(&[1, 2, 3]) };
        let clauses = quorum.read_requirements().clauses(owners);
        assert_eq!(clauses.iter().map(|clause| clause.acks).collect::<Vec<_>>(), expected);
    }
}

/// A bucket is pinned to a datacenter that is being added or removed. A write that only the new
/// owners acknowledged would be left behind if the move were cancelled.
#[test]
fn no_level_is_met_if_either_owner_set_is_empty() {
    let (view, none, some) = (view(&[3, 3]), list(&[]), list(&[11, 12, 13]));
    for (old, new) in [(none, some), (some, none)] {
        for level in [Count(1), LocalOne, LocalQuorum, MAJORITY, EachQuorum, All] {
            let writing = resolve(&request(level, 1), &view).write_requirements();
            assert!(quorums(writing, PartitionOwners::Joint { old, new }).is_empty(), "{level}");
        }
    }
}
