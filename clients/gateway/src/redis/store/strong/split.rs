//! Commands and transactions that exceed the limits of a transaction in the cluster.
//!
//! Cache libraries put any number of keys into MGET, MSET, DEL or MULTI. Such commands are divided
//! into one piece per key. Pieces that share a key, directly or through other pieces, form a group,
//! and each group runs as a transaction of its own. A value and its EXPIRE thus stay together.
//!
//! Only [`DIVISIBLE_WRITES`] are divided. A transaction with any other write, such as a transfer
//! between counters, is rejected instead of losing its atomicity.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_wire::limits::{
    KEY_BYTES_MAX, TRANSACTION_KEY_BYTES_MAX, TRANSACTION_KEYS_MAX, TRANSACTION_TAIL_BYTES_MAX,
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream::FuturesUnordered};

use super::{KeyVersions, check_key_count, queue::StrongJob};
use crate::redis::{
    budget::MemoryReservation,
    commands::CommandCall,
    error::{RedisError, RedisResult},
    reply::RespReply,
    store::DatabaseHandle,
};

/// The maximum number of groups of one command that run concurrently.
const CONCURRENT_GROUPS_MAX: usize = 128;

/// An upper bound on the encoding overhead of a transaction per key.
const KEY_OVERHEAD_BYTES: usize = 128;

/// The writes that store or remove given data, so that repeating them completes a partial result.
const DIVISIBLE_WRITES: [&str; 18] = [
    "SET",
    "SETEX",
    "PSETEX",
    "MSET",
    "DEL",
    "UNLINK",
    "EXPIRE",
    "PEXPIRE",
    "EXPIREAT",
    "PEXPIREAT",
    "PERSIST",
    "HSET",
    "HMSET",
    "HDEL",
    "SADD",
    "SREM",
    "ZADD",
    "ZREM",
];

/// A command, or its part for one key.
struct CommandPiece {
    /// The index of the command.
    origin: usize,
    call: Arc<CommandCall>,
}

/// Returns true if the commands are too large for one transaction.
pub(super) fn is_required(calls: &[Arc<CommandCall>]) -> bool {
    let keys: BTreeSet<&Bytes> = calls.iter().flat_map(|call| call.keys()).collect();
    let bytes = calls.iter().flat_map(|call| call.arguments()).map(Bytes::len).sum::<usize>();
    keys.len() > TRANSACTION_KEYS_MAX
        || keys.iter().map(|key| key.len()).sum::<usize>() > TRANSACTION_KEY_BYTES_MAX
        || (keys.len() > 4 && bytes + keys.len() * KEY_OVERHEAD_BYTES > TRANSACTION_TAIL_BYTES_MAX)
}

impl DatabaseHandle<'_> {
    /// Runs the commands in groups. Once a group has started, the others run even if the client
    /// goes away. After a failure, no further group starts.
    pub(super) async fn run_split(
        &self,
        calls: &[Arc<CommandCall>],
    ) -> RedisResult<Vec<RedisResult<RespReply>>> {
        let pieces = pieces(calls)?;
        let groups = groups(&pieces)?;
        let (pieces, mut waiting) = (&pieces, groups.iter());
        let run = |group: &Vec<usize>| {
            let calls: Vec<_> = group.iter().map(|index| pieces[*index].call.clone()).collect();
            let (writes, group) = (calls.iter().any(|call| call.writes()), group.clone());
            let (watched, is_abandoned) = (KeyVersions::new(), Arc::default());
            let job = StrongJob { calls, is_atomic: true, watched, is_abandoned };
            async move { (group, writes, self.submit(job).await) }
        };
        let mut running = FuturesUnordered::new();
        for group in waiting.by_ref().take(CONCURRENT_GROUPS_MAX) {
            running.push(run(group));
        }
        let (mut memory, mut bytes) = (MemoryReservation::new(self.connection), 0);
        let (mut piece_replies, mut failure, mut may_have_written) = (BTreeMap::new(), None, false);
        while let Some((group, writes, outcome)) = running.next().await {
            may_have_written |=
                writes && outcome.as_ref().err().is_none_or(RedisError::is_uncertain);
            let stored = outcome.and_then(|replies| {
                let replies = replies.expect("nothing is watched");
                bytes += replies.iter().flatten().map(RespReply::bytes).sum::<usize>();
                piece_replies.extend(group.into_iter().zip(replies));
                memory.resize(bytes)
            });
            failure = failure.or(stored.err());
            if let Some(group) = waiting.next().filter(|_| failure.is_none()) {
                running.push(run(group));
            }
        }
        match failure {
            Some(error) if may_have_written && !error.is_uncertain() => {
                return Err(RedisError::uncertain(format_args!("some keys failed ({})", error.0)));
            }
            Some(error) => return Err(error),
            None => {}
        }
        let mut replies = Vec::new();
        for (piece, reply) in pieces.iter().zip(piece_replies.into_values()) {
            match replies.get_mut(piece.origin) {
                Some(earlier) => merge_reply(earlier, reply),
                None => replies.push(reply),
            }
        }
        Ok(replies)
    }
}

fn pieces(calls: &[Arc<CommandCall>]) -> RedisResult<Vec<CommandPiece>> {
    let mut pieces = Vec::new();
    for (origin, call) in calls.iter().enumerate() {
        let name = call.command.name;
        if call.writes() && !DIVISIBLE_WRITES.contains(&name) {
            return Err(RedisError::unsupported(format_args!(
                "{name} cannot be part of a command or transaction with more than \
                 {TRANSACTION_KEYS_MAX} keys or 4 MiB, which would not be atomic; use smaller \
                 transactions or a pipeline without MULTI"
            )));
        }
        if call.keys().any(|key| key.is_empty() || key.len() > KEY_BYTES_MAX) {
            let reason = format_args!("a key must have 1 to {KEY_BYTES_MAX} bytes");
            return Err(RedisError::unsupported(reason));
        }
        let (arguments, width) = match (call.command.name, call.arguments()) {
            // one piece that fails in the same way
            ("MSET", arguments) if arguments.len() % 2 == 1 => (&arguments[..3], 3),
            ("MSET", arguments) => (arguments, 2),
            ("MGET" | "DEL" | "UNLINK" | "EXISTS" | "TOUCH", arguments) => (arguments, 1),
            _ => {
                pieces.push(CommandPiece { origin, call: call.clone() });
                continue;
            }
        };
        for arguments in arguments.chunks(width) {
            let argv = [&[Bytes::from(call.command.name)], arguments].concat();
            let call = CommandCall::new(argv, Default::default(), call.sequence)?;
            pieces.push(CommandPiece { origin, call: Arc::new(call) });
        }
    }
    Ok(pieces)
}

/// Returns the indexes of the pieces in each group, in ascending order, using union-find. Fails if
/// a group that writes is still too large.
fn groups(pieces: &[CommandPiece]) -> RedisResult<Vec<Vec<usize>>> {
    fn root(parents: &mut [usize], mut index: usize) -> usize {
        while parents[index] != index {
            parents[index] = parents[parents[index]];
            index = parents[index];
        }
        index
    }
    let (mut parents, mut first_users) = (Vec::from_iter(0..pieces.len()), BTreeMap::new());
    for (index, piece) in pieces.iter().enumerate() {
        for key in piece.call.keys() {
            let other = root(&mut parents, *first_users.entry(key).or_insert(index));
            let own = root(&mut parents, index);
            parents[own] = other;
        }
    }
    let mut groups: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
    for index in 0..pieces.len() {
        groups.entry(root(&mut parents, index)).or_default().push(index);
    }
    for group in groups.values() {
        let calls = || group.iter().map(|index| &pieces[*index].call);
        if calls().any(|call| call.writes()) {
            check_key_count(calls().flat_map(|call| call.keys()).collect::<BTreeSet<_>>().len())?;
        }
    }
    Ok(groups.into_values().collect())
}

/// Adds the reply to a later piece of a command to that of the earlier pieces.
fn merge_reply(earlier: &mut RedisResult<RespReply>, later: RedisResult<RespReply>) {
    match (earlier, later) {
        (Ok(RespReply::Integer(sum)), Ok(RespReply::Integer(count))) => *sum += count,
        (Ok(RespReply::Array(all)), Ok(RespReply::Array(values))) => all.extend(values),
        (earlier @ Ok(_), Err(error)) => *earlier = Err(error),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn grouped(lines: &[&str]) -> RedisResult<Vec<Vec<usize>>> {
        let call = |line: &&str| {
            let argv = line.split(' ').map(|word| word.to_owned().into()).collect();
            Arc::new(CommandCall::new(argv, Default::default(), 0).expect("a valid command"))
        };
        let mut groups = groups(&pieces(&Vec::from_iter(lines.iter().map(call)))?)?;
        groups.sort();
        Ok(groups)
    }

    #[test]
    fn commands_that_share_a_key_stay_in_one_group() {
        let lines = ["MSET a 1 b 2 c 3", "EXPIRE b 9", "SUNION a d", "PING", "SUNION d c"];
        assert_eq!(grouped(&lines), Ok(vec![vec![0, 2, 4, 6], vec![1, 3], vec![5]]));
    }

    #[test]
    fn transaction_that_depends_on_atomicity_is_not_divided() {
        for write in ["INCRBY b 5", "RENAME b c", "SPOP b", "EVAL return 1 b"] {
            let error = grouped(&["SET a 1", write]).expect_err(write);
            assert!(error.0.contains("would not be atomic"), "{error:?}");
        }
    }

    #[test]
    fn indivisible_write_of_too_many_keys_is_rejected() {
        let keys: String = (0..2 * TRANSACTION_KEYS_MAX + 2).map(|key| format!(" {key}")).collect();
        assert!(grouped(&[&format!("MSETNX{keys}")]).is_err());
        assert_eq!(grouped(&[&format!("SUNION{keys}")]), Ok(vec![vec![0]]));
    }
}
