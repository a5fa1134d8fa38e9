//! Tests of concurrent commands on real CRDT states.

use atoll_antientropy::{
    Actor, CrdtState, DotEvent, ExpiryRule, HybridTimestamp, Lifetime, WriteStamp,
};
use atoll_client::Options;

use super::*;
use crate::redis::{
    commands::CommandCall,
    keys::{KeySet, KeySlot},
    reply::RespReply,
};

#[test]
fn concurrent_increments_add_up() {
    check(&["SET k 10"], ["INCRBY k 5", "DECR k"], "GET k", RespReply::text(14));
    check(&["HSET k f 10"], ["HINCRBY k f 1", "HINCRBY k f 2"], "HGET k f", RespReply::text(13));
    check(&["INCRBY k 7"], ["SET k 100", "INCR k"], "GET k", RespReply::text(101));
}

/// A rate limiter at the end of its window: both clients find the key expired, and neither resets
/// the other's count.
#[test]
fn increments_of_an_expired_key_all_count() {
    check(&["INCRBY k 9", "PEXPIRE k 1"], ["INCR k", "INCR k"], "GET k", RespReply::text(2));
    let both = ["HINCRBY k f 1", "HINCRBY k f 1"];
    check(&["HINCRBY k f 9", "PEXPIRE k 1"], both, "HGET k f", RespReply::text(2));
}

#[test]
fn removal_affects_only_observed_writes() {
    check(&["SADD k a"], ["SADD k a", "SREM k a"], "SCARD k", RespReply::Integer(1));
    check(&["SADD k a b"], ["SADD k c", "DEL k"], "SCARD k", RespReply::Integer(1));
    check(&["HSET k f 1"], ["HSET k g 2", "HDEL k f"], "HGET k g", RespReply::text(2));
    check(&["INCRBY k 9"], ["DEL k", "INCR k"], "GET k", RespReply::text(1));
    check(&["SADD k a", "PEXPIRE k 1"], ["SADD k b", "SADD k c"], "SCARD k", RespReply::Integer(2));
}

#[test]
fn last_set_wins_with_its_own_expiry() {
    check(&[], ["SET k a PX 1", "SET k b"], "GET k", RespReply::text("b"));
}

#[test]
fn string_hides_set_and_set_hides_counter() {
    check(&[], ["SET k a", "SADD k b"], "TYPE k", RespReply::Status("string"));
    check(&[], ["SADD k b", "INCR k"], "TYPE k", RespReply::Status("set"));
}

/// Regression test: removed names left tombstones, and after 1,000 of them a hash or sorted set
/// rejected every new name.
#[test]
fn removed_names_do_not_count_toward_the_field_limit() {
    for (add, remove, count) in [("HSET", "HDEL", "HLEN"), ("ZADD", "ZREM", "ZCARD")] {
        let mut state = CrdtState::unknown(Kind::Map);
        let mut now_ms = 1..;
        let mut execute =
            |line: String| run(&line, &state.clone(), &mut state, now_ms.next().unwrap());
        for round in 1..10 {
            assert_eq!(execute(format!("{add} k{}", pairs(round, 500))), RespReply::Integer(500));
            execute(format!("{remove} k{}", pairs(round - 1, 500)));
            assert_eq!(execute(format!("{count} k")), RespReply::Integer(500));
        }
    }
}

#[test]
fn overflow_fields_merge_and_expire() {
    let fill = format!("HSET k{}", pairs(0, 1000));
    let full = [&fill, "DEL k", "HSET k f 1"];
    check(&full, ["HSET k f 3", "HSET k f 2"], "HGET k f", RespReply::text(2));
    check(&full, ["HSET k f 3", "HDEL k f"], "HGET k f", RespReply::text(3));
    let expired = [&full[..], &["PEXPIRE k 1"]].concat();
    check(&expired, ["HSET k g 1", "HSET k h 1"], "HLEN k", RespReply::Integer(2));
}

#[test]
fn nodes_delete_expired_keys_of_every_type_but_no_live_key() {
    for write in ["SET k 1", "INCR k", "HSET k f 1", "HINCRBY k f 1", "SADD k a", "ZADD k 1 a"] {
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

/// Returns `count` numbers unique to the round, each twice: as a name and as its value or score.
fn pairs(round: usize, count: usize) -> String {
    (round * count..).take(count).map(|number| format!(" {number} {number}")).collect()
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
    let existed = slot.exists();
    let mut keys = KeySet {
        slots: [("k".into(), slot)].into(),
        now_ms: now_ms.into(),
        non_strong_gateway: None,
    };
    let argv = line.split(' ').map(|arg| arg.to_owned().into());
    let call = CommandCall::new(argv.collect(), Options::default(), 0);
    let reply = call.expect(line).run(&mut keys).expect(line);
    if let KeySlot { entry, edit: Some(edit) } = keys.at(b"k") {
        let operation = operation(edit, &read_value, !existed || entry.is_none()).expect(line);
        let stamp = stamp(now_ms);
        let rule = match ttl(edit, Kind::Map, Ttl::Forever) {
            Ttl::Until(end_ms) => ExpiryRule::Set(Some(end_ms)),
            Ttl::Forever => ExpiryRule::Set(None),
            _ => ExpiryRule::Keep,
        };
        let change = |operation| {
            coordinator.change_with_expiry(&operation, Some(read.context()), &stamp, rule)
        };
        let delta = change(operation)
            .or_else(|_| change(overflow(edit, &read_value, !existed).expect(line)));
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
