//! Model check of partition moves (`old` → `joint` → `new`): a read never misses a previously
//! acknowledged write, however stale the nodes' views are. The search is exhaustive for up to four
//! owners: every target owner list, every n, r and w with r + w > n, coordinators at every past
//! view, and every order of steps. See docs/internals/membership.md.
//!
//! Views and quorum counting use the real code ([`View::apply`], [`QuorumTally`], [`copies`]); the
//! model adds the nodes' behavior. Disabling any one protocol rule makes it find a missed write.
//!
//! [`View::apply`]: atoll_ring::View::apply
//! [`QuorumTally`]: atoll_ring::QuorumTally
//! [`copies`]: atoll_ring::copies

mod path;
mod world;

use path::{JointCounting, ViewHistory};
use world::{AfterDeath, Barrier, CORRECT_RULES, MoveModel, MoveModelStep, MoveRules, Quorums};

/// Returns all possible target owner lists. Each slot keeps its owner or goes to another owner or a
/// non-owner. Non-owners are interchangeable, so they are used in order.
fn all_targets(old: &[usize], others: &[usize]) -> Vec<Vec<usize>> {
    let mut targets = vec![vec![]];
    for _ in old {
        let longer = |target: Vec<usize>| {
            let next_spare = others.iter().find(|node| !target.contains(node));
            let choices = old.iter().filter(|node| !target.contains(node)).chain(next_spare);
            choices.map(|node| [&target[..], &[*node]].concat()).collect::<Vec<_>>()
        };
        targets = targets.into_iter().flat_map(longer).collect();
    }
    targets.retain(|target| target != old);
    targets
}

/// Returns the target lists that change one slot or swap two owners.
fn small_change_targets(old: &[usize], others: &[usize]) -> Vec<Vec<usize>> {
    let changed = |target: &Vec<usize>| old.iter().zip(target).filter(|(a, b)| a != b).count();
    let mut targets = all_targets(old, others);
    targets.retain(|row| {
        changed(row) == 1 || changed(row) == 2 && row.iter().all(|n| old.contains(n))
    });
    targets
}

fn spare_nodes(replicas: usize) -> Vec<usize> {
    (replicas..2 * replicas).collect()
}

/// Returns all histories with a single move.
fn single_moves(replicas: usize) -> Vec<ViewHistory> {
    let start = ViewHistory::new(replicas);
    let targets = all_targets(&start.final_owners(), &spare_nodes(replicas));
    targets.iter().map(|row| start.clone().begin(row).finish()).collect()
}

/// Returns histories with two consecutive moves. The second may return to former owners.
fn double_moves(
    replicas: usize,
    targets_for: fn(&[usize], &[usize]) -> Vec<Vec<usize>>,
) -> Vec<ViewHistory> {
    with_second_move(replicas, targets_for, |history, row| history.begin(row).finish())
}

/// Returns histories with a cancelled move followed by another move, possibly the same one.
fn cancelled_moves(
    replicas: usize,
    targets_for: fn(&[usize], &[usize]) -> Vec<Vec<usize>>,
) -> Vec<ViewHistory> {
    with_second_move(replicas, targets_for, |history, row| history.begin(row).cancel())
}

fn with_second_move(
    replicas: usize,
    targets_for: fn(&[usize], &[usize]) -> Vec<Vec<usize>>,
    first: impl Fn(ViewHistory, &[usize]) -> ViewHistory,
) -> Vec<ViewHistory> {
    let start = ViewHistory::new(replicas);
    let mut histories = Vec::new();
    for row in targets_for(&start.final_owners(), &spare_nodes(replicas)) {
        let middle = first(start.clone(), &row);
        let current = middle.final_owners();
        // Former owners and new nodes are not interchangeable, so try both kinds first.
        let is_former_owner = |node: &usize| *node < replicas || row.contains(node);
        let (former, new): (Vec<usize>, Vec<usize>) =
            (0..2 * replicas).filter(|node| !current.contains(node)).partition(is_former_owner);
        let mut targets = targets_for(&current, &[&former[..], &new].concat());
        targets.extend(targets_for(&current, &[&new[..], &former].concat()));
        targets.sort();
        targets.dedup();
        histories.extend(targets.iter().map(|target| middle.clone().begin(target).finish()));
    }
    histories
}

/// Returns histories in which a leaving owner dies during the move.
fn leaving_owner_deaths(
    replicas: usize,
    targets_for: fn(&[usize], &[usize]) -> Vec<Vec<usize>>,
) -> Vec<ViewHistory> {
    let mut histories = Vec::new();
    let start = ViewHistory::new(replicas);
    for row in targets_for(&start.final_owners(), &spare_nodes(replicas)) {
        for leaver in start.final_owners().into_iter().filter(|node| !row.contains(node)) {
            histories.push(start.clone().begin(&row).declare_dead(leaver, None).finish());
            histories.push(start.clone().begin(&row).declare_dead(leaver, None).cancel());
        }
    }
    histories
}

/// Returns histories in which a remaining owner dies during the move and is replaced afterwards.
fn remaining_owner_deaths(
    replicas: usize,
    targets_for: fn(&[usize], &[usize]) -> Vec<Vec<usize>>,
) -> Vec<ViewHistory> {
    let mut histories = Vec::new();
    let start = ViewHistory::new(replicas);
    for row in targets_for(&start.final_owners(), &spare_nodes(replicas)) {
        for slot in (0..replicas).filter(|slot| row[*slot] == *slot) {
            // The successor may be an owner that has just left.
            let former_owners = (0..replicas).filter(|node| !row.contains(node));
            let new = (replicas..2 * replicas).find(|node| !row.contains(node));
            for successor in former_owners.chain(new) {
                let mut target = row.clone();
                target[slot] = successor;
                let history = start.clone().begin(&row).declare_dead(slot, Some(&target));
                histories.push(history.finish().begin_replacement().finish());
            }
        }
    }
    histories
}

/// Returns histories in which an owner dies and another node takes its slot.
fn replaced_dead(replicas: usize) -> Vec<ViewHistory> {
    (0..replicas)
        .map(|slot| {
            let start = ViewHistory::new(replicas);
            let mut row = start.final_owners();
            row[slot] = replicas;
            start.declare_dead(slot, Some(&row)).begin_replacement().finish()
        })
        .collect()
}

/// Returns histories that add one owner and then remove any one owner.
fn grow_then_shrink(replicas: usize) -> Vec<ViewHistory> {
    let start = ViewHistory::new(replicas);
    let more: Vec<usize> = (0..=replicas).collect();
    let middle = start.begin(&more).finish();
    let mut histories = Vec::new();
    for removed in 0..=replicas {
        let remaining: Vec<usize> = more.iter().copied().filter(|node| *node != removed).collect();
        let mut all = all_targets(&remaining, &[]);
        all.push(remaining);
        histories.extend(all.iter().map(|row| middle.clone().begin(row).finish()));
    }
    histories
}

/// Returns histories that reduce the owner count and then restore it, with former or new owners in
/// any order. Buckets keep the original replication factor.
fn shrink_then_grow(replicas: usize, min_replicas: usize) -> Vec<ViewHistory> {
    let start = ViewHistory::grown(min_replicas, replicas);
    let mut histories = Vec::new();
    for remaining in permutations(min_replicas, &start.final_owners()) {
        let middle = start.clone().begin(&remaining).finish();
        let removed = (0..replicas).filter(|node| !remaining.contains(node));
        let others: Vec<usize> = removed.chain([replicas]).collect();
        for more in permutations(replicas - min_replicas, &others) {
            histories.push(middle.clone().begin(&[&remaining[..], &more].concat()).finish());
        }
    }
    histories
}

/// Returns all ordered selections of `length` of these nodes.
fn permutations(length: usize, nodes: &[usize]) -> Vec<Vec<usize>> {
    let longer = |row: Vec<usize>| {
        let others: Vec<&usize> = nodes.iter().filter(|node| !row.contains(node)).collect();
        others.into_iter().map(move |node| [&row[..], &[*node]].concat()).collect::<Vec<_>>()
    };
    (0..length).fold(vec![vec![]], |rows, _| rows.into_iter().flat_map(longer).collect())
}

/// Asserts that no read misses a write in any of these histories.
fn check(label: &str, replicas: usize, histories: &[ViewHistory], all_quorums: bool) {
    let (mut states, mut settings) = (0, 0);
    for history in histories {
        let quorums: Vec<Quorums> = if all_quorums {
            Quorums::all(replicas as u8).collect()
        } else {
            Quorums::tight(replicas as u8).collect()
        };
        for quorums in quorums {
            match MoveModel::explore(history, CORRECT_RULES, quorums) {
                Ok(count) => states += count,
                Err(steps) => panic!("{label}, {quorums:?}\n{history}\n{steps:#?}"),
            }
            settings += 1;
        }
    }
    println!(
        "{label}, {replicas} owners: {} paths, {settings} settings, {states} states",
        histories.len()
    );
    assert!(!histories.is_empty());
}

/// Asserts that under these rules a read misses a write in at least one history.
fn check_finds_violation(rules: MoveRules, histories: &[ViewHistory]) -> Vec<MoveModelStep> {
    let (mut broken, mut settings, mut first) = (0, 0, None);
    for history in histories {
        let replicas = (history.nodes() / 2) as u8;
        for quorums in Quorums::tight(replicas) {
            settings += 1;
            if let Err(steps) = MoveModel::explore(history, rules, quorums) {
                broken += 1;
                first.get_or_insert((steps, quorums, history));
            }
        }
    }
    let (steps, quorums, history) =
        first.unwrap_or_else(|| panic!("no violation found with {rules:?}"));
    println!("{broken} of {settings} settings: {history}, {quorums:?}: {steps:?}");
    steps
}

/// Requests need both quorums during a move.
#[test]
fn single_move_never_hides_an_acked_write() {
    for replicas in 1..=3 {
        check("one move", replicas, &single_moves(replicas), true);
    }
    check("one move", 4, &single_moves(4), false);
}

/// Requests need both quorums during a move.
#[test]
fn consecutive_moves_never_hide_an_acked_write() {
    check("two moves", 1, &double_moves(1, all_targets), true);
    check("two moves", 2, &double_moves(2, all_targets), true);
    check("two moves", 3, &double_moves(3, small_change_targets), true);
    check("two moves", 4, &double_moves(4, small_change_targets), false);
}

#[test]
fn move_after_cancel_never_hides_an_acked_write() {
    check("a cancelled move", 1, &cancelled_moves(1, all_targets), true);
    check("a cancelled move", 2, &cancelled_moves(2, all_targets), true);
    check("a cancelled move", 3, &cancelled_moves(3, small_change_targets), true);
    check("a cancelled move", 4, &cancelled_moves(4, small_change_targets), false);
}

/// Adding an owner does not affect buckets with a smaller replication factor.
#[test]
#[ignore = "slow"]
fn adding_then_removing_a_replica_never_hides_an_acked_write() {
    for replicas in 1..=3 {
        check("one more and one less", replicas, &grow_then_shrink(replicas), true);
    }
}

/// A bucket whose N temporarily exceeds the owner count keeps its guarantee once the count is
/// restored.
#[test]
#[ignore = "slow"]
fn removing_then_adding_replicas_never_hides_an_acked_write() {
    check("one less and one more", 2, &shrink_then_grow(2, 1), true);
    check("one less and one more", 3, &shrink_then_grow(3, 2), true);
    check("two less and two more", 3, &shrink_then_grow(3, 1), true);
    check("one less and one more", 4, &shrink_then_grow(4, 3), false);
}

/// The data of a dead owner is rebuilt from the others.
///
/// A write stored only on the lost disk is lost. A write with other copies stays visible and
/// reaches the new owners.
#[test]
fn owner_death_never_hides_a_surviving_write() {
    for replicas in 2..=3 {
        check(
            "death of a leaving owner",
            replicas,
            &leaving_owner_deaths(replicas, all_targets),
            false,
        );
        check("a dead owner", replicas, &replaced_dead(replicas), false);
    }
    check("death of a leaving owner", 4, &leaving_owner_deaths(4, small_change_targets), false);
    check("a dead owner", 4, &replaced_dead(4), false);
    check("death of a remaining owner", 2, &remaining_owner_deaths(2, all_targets), false);
    check("death of a remaining owner", 3, &remaining_owner_deaths(3, small_change_targets), false);
}

/// Checks the larger state spaces. Takes several minutes in release mode.
#[test]
#[ignore = "minutes: cargo test --release -p atoll-ring moves:: -- --ignored --nocapture"]
fn large_state_spaces_never_hide_an_acked_write() {
    check("one move", 4, &single_moves(4), true);
    check("two moves", 3, &double_moves(3, all_targets), false);
    check("a cancelled move", 3, &cancelled_moves(3, all_targets), false);
    check("death of a remaining owner", 3, &remaining_owner_deaths(3, all_targets), false);
}

/// Without the fence, a coordinator that missed the move writes to former owners.
#[test]
fn write_is_missed_without_the_epoch_fence() {
    check_finds_violation(MoveRules { fence: false, ..CORRECT_RULES }, &single_moves(2));
}

/// If only a majority of the old owners knows of the move, the leaving owner may keep accepting
/// writes after its data was copied.
#[test]
fn write_is_missed_if_leaving_owner_is_unaware_of_the_move() {
    check_finds_violation(
        MoveRules { barrier: Barrier::Majority, ..CORRECT_RULES },
        &single_moves(3),
    );
    check_finds_violation(
        MoveRules { barrier: Barrier::Disabled, ..CORRECT_RULES },
        &single_moves(1),
    );
}

/// A joint read of only the old owners misses writes that only the new owners have accepted.
#[test]
fn joint_reads_need_both_sets() {
    check_finds_violation(
        MoveRules { reads: JointCounting::OldOnly, ..CORRECT_RULES },
        &single_moves(2),
    );
}

/// Counting a joining replica as an ordinary ack loses acknowledged writes.
#[test]
fn write_is_missed_if_joining_node_counts_as_ordinary_owner() {
    check_finds_violation(
        MoveRules { writes: JointCounting::SingleSet, ..CORRECT_RULES },
        &single_moves(2),
    );
    check_finds_violation(
        MoveRules { reads: JointCounting::SingleSet, ..CORRECT_RULES },
        &single_moves(2),
    );
}

/// A copy made for a cancelled move lacks the writes made since.
#[test]
fn write_is_missed_if_copy_from_cancelled_move_is_reused() {
    check_finds_violation(
        MoveRules { copies_per_move: false, ..CORRECT_RULES },
        &cancelled_moves(1, all_targets),
    );
}

/// One other owner cannot substitute for a dead one: with w = 2 of 3, the write may be on the dead
/// owner and the third.
#[test]
fn write_is_missed_if_one_source_substitutes_for_dead_owner() {
    check_finds_violation(
        MoveRules { after_death: AfterDeath::AnyOther, ..CORRECT_RULES },
        &leaving_owner_deaths(3, all_targets),
    );
}

/// A new slot is empty but counts towards read quorums, for example with w = 2 of 2 and r = 1 after
/// a period with a single owner.
#[test]
fn write_is_missed_if_new_slot_is_not_populated() {
    check_finds_violation(
        MoveRules { copy_to_new_slots: false, ..CORRECT_RULES },
        &shrink_then_grow(2, 1),
    );
    check_finds_violation(
        MoveRules { copy_to_new_slots: false, ..CORRECT_RULES },
        &shrink_then_grow(3, 2),
    );
}

/// A write with w = 1 may be stored only in the removed slot. No owner has it until it is handed
/// off, and the next change may start before that.
#[test]
fn write_is_missed_if_removed_slot_is_not_copied() {
    check_finds_violation(
        MoveRules { copy_removed_slots: false, ..CORRECT_RULES },
        &shrink_then_grow(2, 1),
    );
    check_finds_violation(
        MoveRules { copy_removed_slots: false, ..CORRECT_RULES },
        &shrink_then_grow(3, 2),
    );
}

/// A node that is declared dead but still reachable by a stale coordinator keeps answering it. The
/// other nodes cannot detect this, so operators must declare a node dead only if it is down.
#[test]
fn write_is_missed_if_node_declared_dead_keeps_serving() {
    check_finds_violation(
        MoveRules { dead_nodes_stay_down: false, ..CORRECT_RULES },
        &leaving_owner_deaths(2, all_targets),
    );
}
