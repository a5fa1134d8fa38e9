//! What becomes of concurrent commands, on real CRDT states.

use atoll_antientropy::{Actor, Event, Hybrid, Stamp, State};
use atoll_client::Options;

use super::*;
use crate::{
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

/// Two commands read the same state and then write: once through one coordinator, once on the two sides of a partition.
#[track_caller]
fn check(
    before: &[&'static str],
    concurrent: [&'static str; 2],
    query: &'static str,
    expected: Reply,
) {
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

fn run(line: &'static str, read: &State, coordinator: &mut State, now_ms: u32) -> Reply {
    let reading = read.read(0);
    let slot = Slot::new(entry_of(&reading), now_ms.into());
    let existed = slot.exists();
    let mut keys =
        Keys { slots: [("k".into(), slot)].into(), now_ms: now_ms.into(), unordered: None };
    let call = Call::new(line.split(' ').map(Bytes::from).collect(), Options::default(), 0);
    let reply = call.expect(line).run(&mut keys).expect(line);
    if let Slot { entry, edit: Some(edit) } = keys.at(b"k") {
        let operation = operation(edit, &reading, !existed || entry.is_none()).expect(line);
        let (event, wall_ms) = (Event::alone(Actor::new(now_ms, 0), 1), now_ms.into());
        let stamp = Stamp { event, at: Hybrid::of(wall_ms, 0), wall_ms, operation: 0 };
        coordinator.join(coordinator.change(&operation, Some(read.context()), &stamp).expect(line));
    }
    reply
}
