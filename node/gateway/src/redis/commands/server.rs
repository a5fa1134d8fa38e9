//! Commands about the server: INFO, CONFIG GET and COMMAND, as client libraries and monitoring tools read them.
//!
//! A figure that the door does not know is left out, not invented.

use std::sync::atomic::Ordering::Relaxed;

use crate::listener::CONNECTIONS_MAX;
use atoll_wire::{Right, limits::VALUE_BYTES_MAX};
use bytes::Bytes;

use super::{
    Action, Call, Command, KeysAt, Transaction,
    table::{COMMANDS, find},
};
use crate::redis::{
    arguments::keyword,
    error::{Error, Result},
    glob::Glob,
    reply::Reply,
    session::Session,
    store::now_ms,
};

/// Clients choose their handshake and their commands by it.
pub(super) const REDIS_VERSION: &str = "7.2.0";

pub(super) fn ping(args: &[Bytes]) -> Result<Reply> {
    match args {
        [] => Ok(Reply::Status("PONG")),
        [message] => Ok(message.into()),
        _ => Err(Error::arity("ping")),
    }
}

pub(super) fn time(_: &[Bytes]) -> Result<Reply> {
    let now_ms = now_ms();
    Ok(Reply::array([now_ms / 1000, now_ms % 1000 * 1000].map(Reply::text)))
}

pub(super) fn info(session: &mut Session<'_>, args: &[Bytes]) -> Result<Reply> {
    let door = session.door;
    let all = format!(
        "# Server\nredis_version:{REDIS_VERSION}\natoll_version:{version}\nredis_mode:standalone\n\
         arch_bits:{bits}\nprocess_id:{pid}\nuptime_in_seconds:{uptime}\n\n\
         # Clients\nconnected_clients:{clients}\nblocked_clients:0\nmaxclients:{CONNECTIONS_MAX}\n\n\
         # Memory\n{memory}maxmemory:0\nmaxmemory_policy:noeviction\n\n\
         # Persistence\nloading:0\n\n\
         # Stats\ntotal_connections_received:{connections}\ntotal_commands_processed:{commands}\n\
         evicted_keys:0\n\n\
         # Replication\nrole:master\nconnected_slaves:0\n\n\
         # Cluster\ncluster_enabled:0\natoll_nodes:{nodes}\n\n\
         # Keyspace\n",
        version = env!("CARGO_PKG_VERSION"),
        memory = resident_bytes().map_or(String::new(), |bytes| format!("used_memory:{bytes}\n")),
        bits = usize::BITS,
        pid = std::process::id(),
        uptime = door.started.elapsed().as_secs(),
        clients = door.closing.receiver_count(),
        connections = door.connections_total.load(Relaxed),
        commands = door.commands_total.load(Relaxed),
        nodes = door.client.view().members().len(),
    );
    let is_wanted = |section: &&str| {
        args.is_empty()
            || args.iter().any(|name| match keyword(name).as_str() {
                "ALL" | "DEFAULT" | "EVERYTHING" => true,
                name => keyword(section.as_bytes()).starts_with(&format!("# {name}\n")),
            })
    };
    let wanted: String = all.split_inclusive("\n\n").filter(is_wanted).collect();
    Ok(Reply::text(wanted.replace('\n', "\r\n")))
}

/// Of the door's process, where the system tells it.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.split_once("VmRSS:")?.1.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

pub(super) fn config(session: &mut Session<'_>, args: &[Bytes]) -> Result<Reply> {
    let subcommand = keyword(&args[0]);
    if subcommand != "GET" || args.len() < 2 {
        return Err(unknown_subcommand(&subcommand, "GET"));
    }
    let patterns: Vec<_> = args[1..].iter().map(|word| Glob::new(word)).collect::<Result<_>>()?;
    let settings = [
        ("appendonly", Reply::text("yes")),
        ("databases", Reply::text(session.door.databases.len())),
        ("maxclients", Reply::text(CONNECTIONS_MAX)),
        ("maxmemory", Reply::text(0)),
        ("maxmemory-policy", Reply::text("noeviction")),
        ("proto-max-bulk-len", Reply::text(VALUE_BYTES_MAX)),
        ("save", Reply::text("")),
        ("timeout", Reply::text(0)),
    ];
    let is_wanted = |name: &str| patterns.iter().any(|pattern| pattern.matches(name.as_bytes()));
    Ok(Reply::map(settings.into_iter().filter(|(name, _)| is_wanted(name))))
}

/// Without DOCS redis-cli falls back to its built-in help.
pub(super) fn command(args: &[Bytes]) -> Result<Reply> {
    let subcommand = args.first().map_or("INFO".into(), |word| keyword(word));
    match (subcommand.as_str(), args.get(1..).unwrap_or_default()) {
        ("INFO", []) => Ok(Reply::array(COMMANDS.iter().map(describe))),
        ("INFO", names) => Ok(Reply::array(names.iter().map(|name| find(name).ok().map(describe)))),
        ("COUNT", []) => Ok(COMMANDS.len().into()),
        ("LIST", []) => Ok(Reply::array(COMMANDS.iter().map(name))),
        ("GETKEYS", words) => {
            Ok(Reply::array(Call::new(words.to_vec(), Default::default(), 0)?.keys()))
        }
        (other, _) => Err(unknown_subcommand(other, "INFO, COUNT, LIST and GETKEYS")),
    }
}

/// Name, arity, flags, first key, last key, step; then ACL categories, tips, key specifications and subcommands, all empty.
fn describe(command: &Command) -> Reply {
    let mut flags = Vec::from_iter(command.right().map(|right| match right {
        Right::Read => Reply::Status("readonly"),
        Right::Write | Right::Manage => Reply::Status("write"),
    }));
    let positions = match command.action {
        Action::Data(_, KeysAt::First, _) => [1, 1, 1],
        Action::Data(_, KeysAt::FirstTwo, _) => [1, 2, 1],
        Action::Data(_, KeysAt::All, _) | Action::Transaction(Transaction::Watch) => [1, -1, 1],
        Action::Data(_, KeysAt::EveryOther, _) => [1, -1, 2],
        Action::Data(_, KeysAt::Counted(_), _) => {
            flags.push(Reply::Status("movablekeys"));
            [0; 3]
        }
        _ => [0; 3],
    };
    let mut parts = vec![name(command), Reply::Integer(command.arity.into()), Reply::Set(flags)];
    parts.extend(positions.map(Reply::Integer));
    parts.resize_with(10, || Reply::Array(Vec::new()));
    Reply::Array(parts)
}

fn name(command: &Command) -> Reply {
    Reply::text(command.name.to_lowercase())
}

pub(super) fn unknown_subcommand(name: &str, known: &str) -> Error {
    format!("ERR unknown subcommand or wrong number of arguments for '{name}'; Atoll has {known}")
        .into()
}
