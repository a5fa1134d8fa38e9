//! The table of all commands. Dispatch, authorization, pipelining and COMMAND all read it.

use std::{collections::HashMap, sync::LazyLock};

use super::{
    CommandAction::{self, Listing, Session, Stateless, Unauthenticated},
    CommandSpec, DataHandler,
    KeyAccess::{self, Ordered, Read, Write},
    KeyPositions::{self, All, Counted, EveryOther, First, FirstAndCounted, FirstTwo},
    Selector, TransactionCommand, bitmaps, client,
    collections::{self, named},
    expiry::{self, ExpiryFormat},
    listing::ListingCommand,
    server,
    set_algebra::{
        self,
        SetOperation::{Difference, Intersection, Union},
        SetOutput::{Count, Reply, Store},
    },
    sorted_sets::{
        self,
        RangeBy::{Name, Rank, Score},
    },
    strings,
};
use crate::redis::{
    arguments::{integer, keyword, quotable},
    error::{ErrorKind, RedisError, RedisResult},
    keys::CollectionType::{Hash, Set, SortedSet},
    reply::RespReply,
    scripting,
    selection::Selection,
};

// The selections that several commands share. `a` is the arguments, starting with the key.
const NAMED_MEMBERS: Selector = |a| named(Set, &a[1..], 1);
const NAMED_FIELDS: Selector = |a| named(Hash, &a[1..], 1);
const ASSIGNED_FIELDS: Selector = |a| named(Hash, &a[1..], 2);
const NAMED_SCORES: Selector = |a| named(SortedSet, &a[1..], 1);
const WHOLE_SETS: Selector = |_| Some(Selection::All(&[Set]));
const WHOLE_HASH: Selector = |_| Some(Selection::All(&[Hash]));
const WHOLE_SETS_OR_SORTED_SETS: Selector = |_| Some(Selection::All(&[Set, SortedSet]));

/// All supported commands. In the closures, `k` is the loaded keys and `a` is the arguments.
/// A command that uses elements must declare them with `loads`, unless it is `Ordered`.
#[rustfmt::skip]
pub(super) static COMMANDS: &[CommandSpec] = &[
    data("GET", 2, Read, First, |k, a| Ok(k.at(&a[0]).string()?.into())),
    data("MGET", -2, Read, All, strings::mget),
    data("STRLEN", 2, Read, First, |k, a| Ok(strings::string_or_empty(k, &a[0])?.len().into())),
    data("GETRANGE", 4, Read, First, strings::getrange),
    data("SUBSTR", 4, Read, First, strings::getrange),
    data("SET", -3, Write, First, strings::set),
    data("SETEX", 4, Write, First, |k, a| strings::setex(k, a, ExpiryFormat::EX)),
    data("PSETEX", 4, Write, First, |k, a| strings::setex(k, a, ExpiryFormat::PX)),
    data("MSET", -3, Write, EveryOther, strings::mset),
    data("GETEX", -2, Write, First, expiry::getex),
    data("INCR", 2, Write, First, |k, a| strings::incr(k, a, 1)),
    data("DECR", 2, Write, First, |k, a| strings::incr(k, a, -1)),
    data("INCRBY", 3, Write, First, |k, a| strings::incr(k, a, integer(&a[1])?)),
    data("DECRBY", 3, Write, First, |k, a| strings::incr(k, a, strings::negated(&a[1])?)),
    data("SETNX", 3, Ordered, First, strings::msetnx),
    data("MSETNX", -3, Ordered, EveryOther, strings::msetnx),
    data("GETSET", 3, Ordered, First, strings::getset),
    data("GETDEL", 2, Ordered, First, strings::getdel),
    data("APPEND", 3, Ordered, First, strings::append),
    data("SETRANGE", 4, Ordered, First, strings::setrange),
    data("INCRBYFLOAT", 3, Ordered, First, strings::incrbyfloat),
    data("GETBIT", 3, Read, First, bitmaps::getbit),
    data("BITCOUNT", -2, Read, First, bitmaps::bitcount),
    data("SETBIT", 4, Ordered, First, bitmaps::setbit),

    data("SADD", -3, Write, First, collections::sadd).loads(NAMED_MEMBERS),
    data("SREM", -3, Write, First, |k, a| collections::remove(k, a, Set)).loads(NAMED_MEMBERS),
    data("SCARD", 2, Read, First, |k, a| collections::len(k, a, Set))
        .loads(|_| Some(Selection::Count(Set))),
    data("SISMEMBER", 3, Read, First, |k, a| collections::contains(k, a, Set)).loads(NAMED_MEMBERS),
    data("SMISMEMBER", -3, Read, First, collections::smismember).loads(NAMED_MEMBERS),
    data("SRANDMEMBER", -2, Read, First, |k, a| collections::random(k, a, Set))
        .loads(|a| collections::random_selection(a, Set)),
    data("SSCAN", -3, Read, First, |k, a| collections::scan(k, a, Set))
        .loads(|a| collections::scan_selection(a, Set)),
    data("SMEMBERS", 2, Read, First, |k, a| Union.reply(k, a)).loads(WHOLE_SETS),
    data("SUNION", -2, Read, All, |k, a| Union.reply(k, a)).loads(WHOLE_SETS),
    data("SINTER", -2, Read, All, |k, a| Intersection.reply(k, a)).loads(WHOLE_SETS),
    data("SDIFF", -2, Read, All, |k, a| Difference.reply(k, a)).loads(WHOLE_SETS),
    data("SINTERCARD", -3, Read, Counted(0), set_algebra::sintercard).loads(WHOLE_SETS),
    data("SPOP", -2, Ordered, First, collections::spop),
    data("SMOVE", 4, Ordered, FirstTwo, collections::smove),
    data("SUNIONSTORE", -3, Ordered, All, |k, a| Union.store(k, a)),
    data("SINTERSTORE", -3, Ordered, All, |k, a| Intersection.store(k, a)),
    data("SDIFFSTORE", -3, Ordered, All, |k, a| Difference.store(k, a)),

    data("HSET", -4, Write, First, collections::hset).loads(ASSIGNED_FIELDS),
    data("HMSET", -4, Write, First, collections::hmset).loads(ASSIGNED_FIELDS),
    data("HINCRBY", 4, Write, First, collections::hincrby).loads(ASSIGNED_FIELDS),
    data("HDEL", -3, Write, First, |k, a| collections::remove(k, a, Hash)).loads(NAMED_FIELDS),
    data("HGET", 3, Read, First, |k, a| Ok(k.at(&a[0]).elements(Hash)?.get(&a[1]).into()))
        .loads(NAMED_FIELDS),
    data("HMGET", -3, Read, First, |k, a| collections::values(k, a, Hash)).loads(NAMED_FIELDS),
    data("HGETALL", 2, Read, First, collections::hgetall).loads(WHOLE_HASH),
    data("HKEYS", 2, Read, First, |k, a| Ok(RespReply::array(k.at(&a[0]).elements(Hash)?.keys())))
        .loads(WHOLE_HASH),
    data("HVALS", 2, Read, First, |k, a| Ok(RespReply::array(k.at(&a[0]).elements(Hash)?.values())))
        .loads(WHOLE_HASH),
    data("HLEN", 2, Read, First, |k, a| collections::len(k, a, Hash))
        .loads(|_| Some(Selection::Count(Hash))),
    data("HEXISTS", 3, Read, First, |k, a| collections::contains(k, a, Hash)).loads(NAMED_FIELDS),
    data("HSTRLEN", 3, Read, First, collections::hstrlen).loads(NAMED_FIELDS),
    data("HRANDFIELD", -2, Read, First, |k, a| collections::random(k, a, Hash))
        .loads(|a| collections::random_selection(a, Hash)),
    data("HSCAN", -3, Read, First, |k, a| collections::scan(k, a, Hash))
        .loads(|a| collections::scan_selection(a, Hash)),
    data("HSETNX", 4, Ordered, First, collections::hsetnx),
    data("HINCRBYFLOAT", 4, Ordered, First, collections::hincrbyfloat),

    data("ZADD", -4, Write, First, |k, a| sorted_sets::zadd(k, a, false))
        .loads(|a| named(SortedSet, &a[2..], 2)),
    data("ZREM", -3, Write, First, |k, a| collections::remove(k, a, SortedSet)).loads(NAMED_SCORES),
    data("ZREMRANGEBYRANK", 4, Write, First, |k, a| Rank.remove(k, a))
        .loads(|a| Rank.selection(a, false)),
    data("ZREMRANGEBYSCORE", 4, Write, First, |k, a| Score.remove(k, a))
        .loads(|a| Score.selection(a, false)),
    data("ZREMRANGEBYLEX", 4, Write, First, |k, a| Name.remove(k, a))
        .loads(|a| Name.selection(a, false)),
    data("ZCARD", 2, Read, First, |k, a| collections::len(k, a, SortedSet))
        .loads(|_| Some(Selection::Count(SortedSet))),
    data("ZSCORE", 3, Read, First, sorted_sets::zscore).loads(NAMED_SCORES),
    data("ZMSCORE", -3, Read, First, |k, a| collections::values(k, a, SortedSet))
        .loads(NAMED_SCORES),
    data("ZRANK", -3, Read, First, |k, a| sorted_sets::zrank(k, a, false))
        .loads(|a| Some(Selection::Rank { member: a[1].clone(), reverse: false })),
    data("ZREVRANK", -3, Read, First, |k, a| sorted_sets::zrank(k, a, true))
        .loads(|a| Some(Selection::Rank { member: a[1].clone(), reverse: true })),
    data("ZCOUNT", 4, Read, First, |k, a| Score.count(k, a))
        .loads(|a| Score.count_selection(a)),
    data("ZLEXCOUNT", 4, Read, First, |k, a| Name.count(k, a))
        .loads(|a| Name.count_selection(a)),
    data("ZRANGE", -4, Read, First, sorted_sets::zrange).loads(sorted_sets::zrange_selection),
    data("ZREVRANGE", -4, Read, First, |k, a| Rank.range(k, a, true))
        .loads(|a| Rank.selection(a, true)),
    data("ZRANGEBYSCORE", -4, Read, First, |k, a| Score.range(k, a, false))
        .loads(|a| Score.selection(a, false)),
    data("ZREVRANGEBYSCORE", -4, Read, First, |k, a| Score.range(k, a, true))
        .loads(|a| Score.selection(a, true)),
    data("ZRANGEBYLEX", -4, Read, First, |k, a| Name.range(k, a, false))
        .loads(|a| Name.selection(a, false)),
    data("ZREVRANGEBYLEX", -4, Read, First, |k, a| Name.range(k, a, true))
        .loads(|a| Name.selection(a, true)),
    data("ZRANDMEMBER", -2, Read, First, |k, a| collections::random(k, a, SortedSet))
        .loads(|a| collections::random_selection(a, SortedSet)),
    data("ZSCAN", -3, Read, First, |k, a| collections::scan(k, a, SortedSet))
        .loads(|a| collections::scan_selection(a, SortedSet)),
    data("ZUNION", -3, Read, Counted(0), |k, a| Union.sorted(k, a, Reply))
        .loads(WHOLE_SETS_OR_SORTED_SETS),
    data("ZINTER", -3, Read, Counted(0), |k, a| Intersection.sorted(k, a, Reply))
        .loads(WHOLE_SETS_OR_SORTED_SETS),
    data("ZDIFF", -3, Read, Counted(0), |k, a| Difference.sorted(k, a, Reply))
        .loads(WHOLE_SETS_OR_SORTED_SETS),
    data("ZINTERCARD", -3, Read, Counted(0), |k, a| Intersection.sorted(k, a, Count))
        .loads(WHOLE_SETS_OR_SORTED_SETS),
    data("ZINCRBY", 4, Ordered, First, |k, a| sorted_sets::zadd(k, a, true)),
    data("ZPOPMIN", -2, Ordered, First, |k, a| sorted_sets::zpop(k, a, false)),
    data("ZPOPMAX", -2, Ordered, First, |k, a| sorted_sets::zpop(k, a, true)),
    data("ZRANGESTORE", -5, Ordered, FirstTwo, sorted_sets::zrangestore),
    data("ZUNIONSTORE", -4, Ordered, FirstAndCounted, |k, a| Union.sorted(k, a, Store)),
    data("ZINTERSTORE", -4, Ordered, FirstAndCounted, |k, a| Intersection.sorted(k, a, Store)),
    data("ZDIFFSTORE", -4, Ordered, FirstAndCounted, |k, a| Difference.sorted(k, a, Store)),

    data("DEL", -2, Write, All, expiry::del),
    data("UNLINK", -2, Write, All, expiry::del),
    data("EXISTS", -2, Read, All, expiry::exists),
    data("TOUCH", -2, Read, All, expiry::exists),
    data("TYPE", 2, Read, First, |k, a| Ok(RespReply::Status(k.at(&a[0]).type_name()))),
    data("EXPIRE", -3, Write, First, |k, a| ExpiryFormat::EX.expire(k, a)),
    data("PEXPIRE", -3, Write, First, |k, a| ExpiryFormat::PX.expire(k, a)),
    data("EXPIREAT", -3, Write, First, |k, a| ExpiryFormat::EXAT.expire(k, a)),
    data("PEXPIREAT", -3, Write, First, |k, a| ExpiryFormat::PXAT.expire(k, a)),
    data("TTL", 2, Read, First, |k, a| ExpiryFormat::EX.ttl(k, a)),
    data("PTTL", 2, Read, First, |k, a| ExpiryFormat::PX.ttl(k, a)),
    data("EXPIRETIME", 2, Read, First, |k, a| ExpiryFormat::EXAT.ttl(k, a)),
    data("PEXPIRETIME", 2, Read, First, |k, a| ExpiryFormat::PXAT.ttl(k, a)),
    data("PERSIST", 2, Write, First, expiry::persist),
    data("RENAME", 3, Ordered, FirstTwo, expiry::rename),
    data("RENAMENX", 3, Ordered, FirstTwo, expiry::renamenx),
    data("COPY", -3, Ordered, FirstTwo, expiry::copy),
    other("SCAN", -2, Listing(ListingCommand::Scan)),
    other("KEYS", 2, Listing(ListingCommand::Keys)),
    other("RANDOMKEY", 1, Listing(ListingCommand::Random)),
    other("DBSIZE", 1, Listing(ListingCommand::Count)),
    other("FLUSHDB", -1, Listing(ListingCommand::Flush)),

    data("DELIFEQ", 3, Ordered, First, strings::delifeq),
    data("EVAL", -3, Ordered, Counted(1), scripting::reject),
    data("EVALSHA", -3, Ordered, Counted(1), scripting::reject),
    data("EVAL_RO", -3, Read, Counted(1), scripting::reject),
    data("EVALSHA_RO", -3, Read, Counted(1), scripting::reject),
    data("SCRIPT", -2, Read, KeyPositions::NoKeys, scripting::reject),
    other("MULTI", 1, CommandAction::Transaction(TransactionCommand::Multi)),
    other("EXEC", 1, CommandAction::Transaction(TransactionCommand::Exec)),
    other("DISCARD", 1, CommandAction::Transaction(TransactionCommand::Discard)),
    other("WATCH", -2, CommandAction::Transaction(TransactionCommand::Watch)),
    other("UNWATCH", 1, Session(client::unwatch)),

    other("AUTH", -2, Unauthenticated(client::auth)),
    other("HELLO", -1, Unauthenticated(client::hello)),
    other("RESET", 1, Unauthenticated(client::reset)),
    other("QUIT", -1, Unauthenticated(client::quit)),
    other("SELECT", 2, Session(client::select)),
    other("CLIENT", -2, Session(client::client)),
    other("WAIT", 3, Session(client::wait)),
    other("ATOLL.USE", -1, Session(client::use_options)),
    other("ATOLL.RECEIPT", 1, Session(client::receipt)),
    other("PING", -1, Stateless(|a, _| server::ping(a))),
    other("ECHO", 2, Stateless(|a, _| Ok(RespReply::from(&a[0])))),
    // No client can subscribe. Some libraries publish in the script that releases a lock.
    other("PUBLISH", 3, Stateless(|_, _| Ok(RespReply::Integer(0)))),
    other("SPUBLISH", 3, Stateless(|_, _| Ok(RespReply::Integer(0)))),
    other("TIME", 1, Stateless(server::time)),
    other("COMMAND", -1, Stateless(|a, _| server::command(a))),
    other("INFO", -1, Session(server::info)),
    other("CONFIG", -2, Session(server::config)),
];

/// Unsupported Redis commands, grouped by reason.
const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "Atoll has no lists or streams; use `atoll log` for an ordered log",
        "LPUSH RPUSH LPUSHX RPUSHX LPOP RPOP LMPOP LRANGE LLEN LINDEX LINSERT LSET LREM LTRIM LPOS \
         LMOVE RPOPLPUSH XADD XREAD XREADGROUP XRANGE XREVRANGE XLEN XDEL XTRIM XGROUP XACK XINFO",
    ),
    (
        "Atoll has no pub/sub or blocking commands; use `atoll watch` to follow a key",
        "SUBSCRIBE PSUBSCRIBE SSUBSCRIBE UNSUBSCRIBE PUNSUBSCRIBE PUBSUB MONITOR BLPOP \
         BRPOP BLMPOP BLMOVE BRPOPLPUSH BZPOPMIN BZPOPMAX BZMPOP",
    ),
    ("Atoll does not store function libraries; use EVAL", "FUNCTION FCALL FCALL_RO"),
    (
        "use the `atoll` CLI to manage nodes, buckets, tokens and backups",
        "ACL CLUSTER REPLICAOF SLAVEOF FAILOVER SAVE BGSAVE SHUTDOWN FLUSHALL SWAPDB",
    ),
];

pub(super) fn find(spelling: &[u8]) -> RedisResult<&'static CommandSpec> {
    static BY_NAME: LazyLock<HashMap<&str, &CommandSpec>> =
        LazyLock::new(|| COMMANDS.iter().map(|command| (command.name, command)).collect());
    let name = keyword(spelling);
    BY_NAME.get(name.as_str()).copied().ok_or_else(|| {
        match UNSUPPORTED
            .iter()
            .find(|(_, names)| names.split(' ').any(|candidate| candidate == name))
        {
            Some((reason, _)) => {
                RedisError::unsupported(format!("{name} is not supported: {reason}"))
            }
            None => ErrorKind::UnknownCommand.error(format_args!(
                "unknown command '{}'; see docs/develop/redis.md for the supported commands",
                quotable(spelling)
            )),
        }
    })
}

const fn data(
    name: &'static str,
    arity: i8,
    access: KeyAccess,
    positions: KeyPositions,
    run: DataHandler,
) -> CommandSpec {
    other(name, arity, CommandAction::Data(access, positions, run))
}

const fn other(name: &'static str, arity: i8, action: CommandAction) -> CommandSpec {
    CommandSpec { name, arity, action, select: |_| None }
}

impl CommandSpec {
    const fn loads(self, select: Selector) -> CommandSpec {
        CommandSpec { select, ..self }
    }
}

#[cfg(test)]
mod tests {
    use atoll_client::Options;
    use bytes::Bytes;
    use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng, seq::IndexedRandom as _};

    use super::*;
    use crate::redis::{commands::CommandCall, keys::KeySet};

    #[test]
    fn manual_lists_every_command() {
        let manual = include_str!("../../../../../docs/develop/redis.md");
        let manual_tokens: Vec<&str> = manual.split([' ', '`', ',']).collect();
        let unsupported = UNSUPPORTED.iter().flat_map(|(_, names)| names.split(' '));
        for name in COMMANDS.iter().map(|command| command.name).chain(unsupported) {
            assert!(manual_tokens.contains(&name), "{name}");
        }
    }

    /// For any arguments, a command does not panic, accesses only the keys declared in the table,
    /// and edits none if it fails or is declared as a read.
    #[test]
    fn commands_access_only_their_declared_keys() {
        let vocabulary = "0 1 2 0 1 2 0 1 2 -1 -3 a  9223372036854775807 -9223372036854775808 inf -inf \
                    nan (1 [a - + * NX XX GT GET EX PXAT KEEPTTL IFEQ LIMIT COUNT MATCH WITHVALUES \
                    WITHSCORES BYSCORE BYLEX REV INCR CH WEIGHTS AGGREGATE MIN REPLACE BIT \
                    1e308";
        let vocabulary: Vec<&str> = vocabulary.split(' ').collect();
        let mut rng = SmallRng::seed_from_u64(1);
        let mut stored = HashMap::new();
        for _ in 0..300_000 {
            let mut line = vec![COMMANDS.choose(&mut rng).unwrap().name];
            line.extend((0..rng.random_range(0..7)).map(|_| vocabulary.choose(&mut rng).unwrap()));
            let call = CommandCall::new(
                line.iter().copied().map(Bytes::from).collect(),
                Options::default(),
                0,
            );
            let Some(call) = call.ok().filter(CommandCall::is_data_command) else { continue };
            let mut keys =
                KeySet { slots: Default::default(), now_ms: 1, non_strong_gateway: None };
            for key in call.keys() {
                keys.slots.entry(key.clone()).or_default().entry =
                    stored.get(key).cloned().flatten();
            }
            call.selection();
            let may_edit = call.run(&mut keys).is_ok() && call.writes();
            for (key, slot) in keys.slots {
                assert!(may_edit || slot.edit.is_none(), "{line:?}");
                let before = stored.insert(key, slot.entry.clone()).flatten();
                assert!(slot.edit.is_some() || before == slot.entry, "{line:?}");
            }
        }
    }
}
