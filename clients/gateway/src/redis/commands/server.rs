//! Server commands used by client libraries and monitoring tools: INFO, CONFIG GET and COMMAND.
//!
//! Statistics that the gateway does not track are omitted.

use std::sync::atomic::Ordering::Relaxed;

use atoll_metrics::process::resident_bytes;
use atoll_wire::{Right, limits::VALUE_BYTES_MAX};
use bytes::Bytes;
use itertools::Itertools;

use super::{
    CommandAction, CommandCall, CommandSpec, KeyPositions, TransactionCommand,
    table::{COMMANDS, find},
};
use crate::redis::{
    arguments::{keyword, quotable},
    error::{CommandResult, RedisError},
    glob::Glob,
    reply::RespReply,
    session::RedisSession,
};

/// The reported Redis version, which clients use to select their handshake and commands.
pub(super) const REDIS_VERSION: &str = "7.2.0";

pub(super) fn ping(args: &[Bytes]) -> CommandResult {
    match args {
        [] => Ok(RespReply::Status("PONG")),
        [message] => Ok(message.into()),
        _ => Err(RedisError::arity("ping")),
    }
}

pub(super) fn time(_: &[Bytes], now_ms: i64) -> CommandResult {
    Ok(RespReply::array([now_ms / 1000, now_ms % 1000 * 1000].map(RespReply::text)))
}

pub(super) fn info(session: &mut RedisSession<'_>, args: &[Bytes]) -> CommandResult {
    let gateway = session.gateway;
    let all = format!(
        "# Server\nredis_version:{REDIS_VERSION}\natoll_version:{version}\nredis_mode:standalone\n\
         arch_bits:{bits}\nprocess_id:{pid}\nuptime_in_seconds:{uptime}\n\n\
         # Clients\nconnected_clients:{clients}\nblocked_clients:0\nmaxclients:{limit}\n\n\
         # Memory\n{memory}maxmemory:0\nmaxmemory_policy:noeviction\n\n\
         # Persistence\nloading:0\n\n\
         # Stats\ntotal_connections_received:{connections}\ntotal_commands_processed:{commands}\n\
         evicted_keys:0\n\n\
         # Replication\nrole:master\nconnected_slaves:0\n\n\
         # Cluster\ncluster_enabled:0\natoll_nodes:{nodes}\n\n\
         # Keyspace\n",
        version = env!("CARGO_PKG_VERSION"),
        memory = resident_bytes().map_or_default(|bytes| format!("used_memory:{bytes}\n")),
        limit = session.connection.quotas().connections.limit,
        bits = usize::BITS,
        pid = std::process::id(),
        uptime = gateway.started.elapsed().as_secs(),
        clients = gateway.closing.receiver_count(),
        connections = gateway.connections_total.load(Relaxed),
        commands = gateway.commands_total.load(Relaxed),
        nodes = gateway.client.view().members().len(),
    );
    let is_wanted = |section: &&str| {
        args.is_empty()
            || args.iter().any(|name| match keyword(name).as_str() {
                "ALL" | "DEFAULT" | "EVERYTHING" => true,
                name => keyword(section.as_bytes()).starts_with(&format!("# {name}\n")),
            })
    };
    let wanted: String = all.split_inclusive("\n\n").filter(is_wanted).collect();
    Ok(RespReply::text(wanted.replace('\n', "\r\n")))
}

pub(super) fn config(session: &mut RedisSession<'_>, args: &[Bytes]) -> CommandResult {
    if keyword(&args[0]) != "GET" || args.len() < 2 {
        return Err(subcommand_error("CONFIG", &args[0], "GET"));
    }
    let patterns = args[1..].iter().map(|arg| arg.to_ascii_lowercase()).collect_vec();
    let patterns: Vec<_> = patterns.iter().map(|arg| Glob::new(arg)).try_collect()?;
    let settings = [
        ("appendonly", RespReply::text("yes")),
        ("databases", RespReply::text(session.gateway.databases.len())),
        ("maxclients", RespReply::text(session.connection.quotas().connections.limit)),
        ("maxmemory", RespReply::text(0)),
        ("maxmemory-policy", RespReply::text("noeviction")),
        ("proto-max-bulk-len", RespReply::text(VALUE_BYTES_MAX)),
        ("save", RespReply::text("")),
        ("timeout", RespReply::text(0)),
    ];
    let is_wanted = |name: &str| patterns.iter().any(|pattern| pattern.matches(name.as_bytes()));
    Ok(RespReply::map(settings.into_iter().filter(|(name, _)| is_wanted(name))))
}

/// Handles COMMAND. DOCS is not supported, so redis-cli falls back to its built-in help.
pub(super) fn command(args: &[Bytes]) -> CommandResult {
    let subcommand = args.first().map_or("INFO".into(), |arg| keyword(arg));
    match (subcommand.as_str(), args.get(1..).unwrap_or_default()) {
        ("INFO", []) => Ok(RespReply::array(COMMANDS.iter().map(describe))),
        ("INFO", names) => {
            Ok(RespReply::array(names.iter().map(|name| find(name).ok().map(describe))))
        }
        ("COUNT", []) => Ok(COMMANDS.len().into()),
        ("LIST", []) => Ok(RespReply::array(COMMANDS.iter().map(name))),
        ("LIST", _) => Err(RedisError::SYNTAX),
        ("GETKEYS", argv @ [name, ..]) => {
            let command = find(name).map_err(|_| "ERR Invalid command specified")?;
            if !matches!(command.action, CommandAction::Data(..)) {
                return Err(RedisError::new("ERR The command has no key arguments"));
            }
            let call = CommandCall::new(argv.to_vec(), Default::default(), 0)
                .map_err(|_| "ERR Invalid number of arguments specified for command")?;
            Ok(RespReply::array(call.keys()))
        }
        _ => Err(subcommand_error("COMMAND", &args[0], "INFO COUNT LIST GETKEYS")),
    }
}

/// Returns the COMMAND INFO entry: name, arity, flags, first key, last key and step, followed by
/// empty ACL categories, tips, key specifications and subcommands.
fn describe(command: &CommandSpec) -> RespReply {
    let mut flags = Vec::from_iter(command.right().map(|right| match right {
        Right::Read => RespReply::Status("readonly"),
        Right::Write | Right::Manage => RespReply::Status("write"),
    }));
    if let CommandAction::Data(_, KeyPositions::Counted(_) | KeyPositions::FirstAndCounted, _) =
        command.action
    {
        flags.push(RespReply::Status("movablekeys"));
    }
    let positions = match command.action {
        CommandAction::Data(_, KeyPositions::First | KeyPositions::FirstAndCounted, _) => [1, 1, 1],
        CommandAction::Data(_, KeyPositions::FirstTwo, _) => [1, 2, 1],
        CommandAction::Data(_, KeyPositions::All, _)
        | CommandAction::Transaction(TransactionCommand::Watch) => [1, -1, 1],
        CommandAction::Data(_, KeyPositions::EveryOther, _) => [1, -1, 2],
        _ => [0; 3],
    };
    let mut parts =
        vec![name(command), RespReply::Integer(command.arity.into()), RespReply::Set(flags)];
    parts.extend(positions.map(RespReply::Integer));
    parts.resize_with(10, || RespReply::Array(Vec::new()));
    RespReply::Array(parts)
}

fn name(command: &CommandSpec) -> RespReply {
    RespReply::text(command.name.to_lowercase())
}

/// Returns the error for a subcommand that is not among the space-separated `supported` ones, or
/// has the wrong number of arguments.
pub(super) fn subcommand_error(command: &str, subcommand: &[u8], supported: &str) -> RedisError {
    let name = quotable(subcommand);
    if supported.split(' ').any(|candidate| candidate.eq_ignore_ascii_case(&name)) {
        return RedisError::arity(&format!("{command}|{name}"));
    }
    let supported = supported.replace(' ', ", ");
    format!("ERR unknown subcommand '{name}'. Atoll supports {command} {supported}").into()
}
