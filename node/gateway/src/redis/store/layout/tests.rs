//! What becomes of concurrent commands, on real CRDT states.

use atoll_antientropy::{Actor, Event, Hybrid, Lifetime, Stamp, State};
use atoll_client::Options;

use super::*;
use crate::redis::{
    commands::Call,
    keys::{Keys, Slot},
    reply::Reply,
};

#[test]
fn increments_add_up() {
    check(&["SET k 10"], ["INCRBY k 5", "DECR k"], "GET k", Reply::text(14));
    check(&["HSET k f 10"], ["HINCRBY k f 1", "HINCRBY k f 2"], "HGET k f", Reply::text(13));
    check(&["INCRBY k 7"], ["SET k 100", "INCR k"], "GET k", Reply::text(101));
}

/// A rate limiter at the end of its window: both clients find the key expired, and neither resets the other's count.
#[test]
fn increments_of_an_expired_key_all_count() {
    check(&["INCRBY k 9", "PEXPIRE k 1"], ["INCR k", "INCR k"], "GET k", Reply::text(2));
    let both = ["HINCRBY k f 1", "HINCRBY k f 1"];
    check(&["HINCRBY k f 9", "PEXPIRE k 1"], both, "HGET k f", Reply::text(2));
}

#[test]
fn a_removal_takes_only_what_it_has_seen() {
    check(&["SADD k a"], ["SADD k a", "SREM k a"], "SCARD k", Reply::Integer(1));
    check(&["SADD k a b"], ["SADD k c", "DEL k"], "SCARD k", Reply::Integer(1));
    check(&["HSET k f 1"], ["HSET k g 2", "HDEL k f"], "HGET k g", Reply::text(2));
    check(&["INCRBY k 9"], ["DEL k", "INCR k"], "GET k", Reply::text(1));
    check(&["SADD k a", "PEXPIRE k 1"], ["SADD k b", "SADD k c"], "SCARD k", Reply::Integer(2));
}

#[test]
fn the_last_set_wins_with_its_own_expiry() {
    check(&[], ["SET k a PX 1", "SET k b"], "GET k", Reply::text("b"));
}

#[test]
fn a_string_hides_a_set_and_a_set_hides_a_counter() {
    check(&[], ["SET k a", "SADD k b"], "TYPE k", Reply::Status("string"));
    check(&[], ["SADD k b", "INCR k"], "TYPE k", Reply::Status("set"));
}

/// Removed names left tombstones, and after a thousand a hash or sorted set took no new name, however small it was.
#[test]
fn names_may_come_and_go_without_end() {
    for (add, remove, count) in [("HSET", "HDEL", "HLEN"), ("ZADD", "ZREM", "ZCARD")] {
        let mut state = State::unknown(Kind::Map);
        let mut now_ms = 1..;
        let mut ask = |line: String| run(&line, &state.clone(), &mut state, now_ms.next().unwrap());
        for round in 1..10 {
            assert_eq!(ask(format!("{add} k{}", pairs(round, 500))), Reply::Integer(500));
            ask(format!("{remove} k{}", pairs(round - 1, 500)));
            assert_eq!(ask(format!("{count} k")), Reply::Integer(500));
        }
    }
}

#[test]
fn names_in_the_overflow_merge_and_expire() {
    let fill = format!("HSET k{}", pairs(0, 1000));
    let full = [&fill, "DEL k", "HSET k f 1"];
    check(&full, ["HSET k f 3", "HSET k f 2"], "HGET k f", Reply::text(2));
    check(&full, ["HSET k f 3", "HDEL k f"], "HGET k f", Reply::text(3));
    let expired = [&full[..], &["PEXPIRE k 1"]].concat();
    check(&expired, ["HSET k g 1", "HSET k h 1"], "HLEN k", Reply::Integer(2));
}

/// Two purges read an expired key. The first leaves a tombstone that nodes collect, and the second comes after a new write.
#[test]
fn a_purge_takes_only_what_had_expired() {
    for old in ["SET k a", "HSET k f 1", "SADD k a", "ZADD k 1 a"] {
        for new in [old, "INCR k", "HINCRBY k f 1"] {
            let mut state = State::unknown(Kind::Map);
            run(old, &state.clone(), &mut state, 1);
            run("PEXPIRE k 1", &state.clone(), &mut state, 2);
            let (removal, seen) = (purge(&state.read(0)).expect(old), state.context().clone());
            state.join(state.change(&removal, Some(&seen), &stamp(10)).expect(old));
            assert_eq!(state.lifetime(), Lifetime::Tombstone);
            run(new, &state.clone(), &mut state, 11);
            let written = state.read(0);
            state.join(state.change(&removal, Some(&seen), &stamp(12)).expect(old));
            assert_eq!(state.read(0), written, "{old}, {new}");
            assert_eq!(purge(&written).is_some(), new == old, "counters stay");
        }
    }
}

/// Numbers that no other round has, each twice: as a name and as its value or score.
fn pairs(round: usize, count: usize) -> String {
    (round * count..).take(count).map(|number| format!(" {number} {number}")).collect()
}

/// Two commands read the same state and then write: once through one coordinator, once on the two sides of a partition.
#[track_caller]
fn check(before: &[&str], concurrent: [&str; 2], query: &str, expected: Reply) {
    let mut start = State::unknown(Kind::Map);
    for (now_ms, line) in (1..).zip(before) {
        run(line, &start.clone(), &mut start, now_ms);
    }
    let mut first = start.clone();
    run(concurrent[0], &start, &mut first, 10);
    for mut second in [first.clone(), start.clone()] {
        run(concurrent[1], &start, &mut second, 11);
        second.join(first.clone());
        assert_eq!(run(query, &second.clone(), &mut second, 20), expected, "{concurrent:?}");
    }
}

fn run(line: &str, read: &State, coordinator: &mut State, now_ms: u32) -> Reply {
    let reading = read.read(0);
    let slot = Slot::new(entry_of(&reading), now_ms.into());
    let existed = slot.exists();
    let mut keys =
        Keys { slots: [("k".into(), slot)].into(), now_ms: now_ms.into(), unordered: None };
    let words = line.split(' ').map(|word| word.to_owned().into());
    let call = Call::new(words.collect(), Options::default(), 0);
    let reply = call.expect(line).run(&mut keys).expect(line);
    if let Slot { entry, edit: Some(edit) } = keys.at(b"k") {
        let operation = operation(edit, &reading, !existed || entry.is_none()).expect(line);
        let stamp = stamp(now_ms);
        let change = |operation| coordinator.change(&operation, Some(read.context()), &stamp);
        let delta =
            change(operation).or_else(|_| change(overflow(edit, &reading, !existed).expect(line)));
        coordinator.join(delta.expect(line));
    }
    reply
}

fn stamp(now_ms: u32) -> Stamp {
    let (event, wall_ms) = (Event::alone(Actor::new(now_ms, 0), 1), now_ms.into());
    Stamp { event, at: Hybrid::of(wall_ms, 0), wall_ms, operation: 0 }
}
