//! Tests of the order of scores, and of concurrent changes to one row on real CRDT states.

use atoll_antientropy::{
    Actor, CrdtState, DotEvent, ExpiryRule, HybridTimestamp, Lifetime, WriteStamp,
};
use atoll_client::{Options, Ttl};

use super::*;
use crate::redis::{
    commands::CommandCall,
    keys::{KeyEdit, KeySet, KeySlot},
    reply::RespReply,
    store::layout::{entry_from_value, operation, ttl},
};

#[test]
fn indexed_values_sort_by_score_and_preserve_it() {
    let scores = [-f64::INFINITY, f64::MIN, -1.5, -5e-324, 0.0, 5e-324, 0.1, 1e300, f64::INFINITY];
    assert!(scores.is_sorted_by(|a, b| indexed_value(*a, b"\xff") < indexed_value(*b, b"")));
    for score in scores {
        let (text, of) = (Bytes::from(format_double(score)), CollectionType::SortedSet);
        let insertion = insertion(Generation(7), of, b"m", &text, false);
        let state = CrdtState::unknown(Kind::Map).change(&insertion, None, &stamp(1)).unwrap();
        let (sort_key, value) = (Generation(7).prefix(&sort_key(of, b"m")), Some(state.read(1)));
        let row = RowValue { sort_key, value, context: None, expires_ms: None };
        assert_eq!(element(&row), Some(("m".into(), text)));
    }
}

#[test]
fn concurrent_increments_add_up() {
    check(&["SET k 10"], ["INCRBY k 5", "DECR k"], "GET k", RespReply::text(14));
    check(&["INCRBY k 7"], ["SET k 100", "INCR k"], "GET k", RespReply::text(101));
    check(&["INCRBY k 9"], ["DEL k", "INCR k"], "GET k", RespReply::text(1));
}

/// A rate limiter at the end of its window: both clients find the key expired, and neither resets
/// the other's count.
#[test]
fn increments_of_an_expired_key_all_count() {
    check(&["INCRBY k 9", "PEXPIRE k 1"], ["INCR k", "INCR k"], "GET k", RespReply::text(2));
}

#[test]
fn last_set_wins_with_its_own_expiry() {
    check(&[], ["SET k a PX 1", "SET k b"], "GET k", RespReply::text("b"));
}

#[test]
fn nodes_delete_expired_strings_but_no_live_one() {
    for write in ["SET k 1", "INCR k"] {
        for (last, expected) in [
            ("EXISTS k", Lifetime::Tombstone),
            ("PERSIST k", Lifetime::Alive),
            ("SET k 2", Lifetime::Alive),
            ("SET k 2 KEEPTTL", Lifetime::Tombstone),
            ("PEXPIRE k 97", Lifetime::Expires(100)),
        ] {
            let mut state = CrdtState::unknown(Kind::Map);
            for (now_ms, line) in (1..).zip([write, "PEXPIRE k 8", last]) {
                run(line, &state.clone(), &mut state, now_ms);
            }
            if let Some(removal) = state.expire(10, &stamp(10).event) {
                state.join(removal);
            }
            assert_eq!(state.lifetime(), expected, "{write}, {last}");
        }
    }
}

/// Two commands read the same state and then write: once through one coordinator, once on the two
/// sides of a partition.
#[track_caller]
fn check(before: &[&str], concurrent: [&str; 2], query: &str, expected: RespReply) {
    let mut start = CrdtState::unknown(Kind::Map);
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

fn run(line: &str, read: &CrdtState, coordinator: &mut CrdtState, now_ms: u32) -> RespReply {
    let read_value = read.read(now_ms.into());
    let slot =
        KeySlot::new(entry_from_value(&read_value, read.expires_ms(now_ms.into())), now_ms.into());
    let mut keys = KeySet {
        slots: [("k".into(), slot)].into(),
        now_ms: now_ms.into(),
        non_strong_gateway: None,
    };
    let argv = line.split(' ').map(|arg| arg.to_owned().into());
    let call = CommandCall::new(argv.collect(), Options::default(), 0);
    let reply = call.expect(line).run(&mut keys).expect(line);
    if let Some(edit) = &keys.at(b"k").edit {
        let operation = operation(edit, &read_value).expect(line);
        let stamp = stamp(now_ms);
        let rule = match ttl(edit, Kind::Map, Ttl::Forever) {
            Ttl::Until(end_ms) => ExpiryRule::Set(Some(end_ms)),
            Ttl::Forever => ExpiryRule::Set(None),
            _ => ExpiryRule::Keep,
        };
        let delta = coordinator.change_with_expiry(&operation, Some(read.context()), &stamp, rule);
        coordinator.join(delta.expect(line));
    }
    reply
}

fn stamp(now_ms: u32) -> WriteStamp {
    let (event, wall_ms) = (DotEvent::single(Actor::new(now_ms, 0), 1), now_ms.into());
    WriteStamp { event, at: HybridTimestamp::new(wall_ms, 0), wall_ms, operation: 0 }
}

/// Regression test: SET stored a value forever in a map bucket that has a TTL.
#[test]
fn set_without_an_expiry_uses_the_ttl_of_the_bucket() {
    let default_ttl = Ttl::For(std::time::Duration::from_secs(3));
    assert_eq!(ttl(&KeyEdit::Set("v".into(), None), Kind::Map, default_ttl), default_ttl);
    assert_eq!(ttl(&KeyEdit::Expire(None), Kind::Map, default_ttl), Ttl::Forever);
}
