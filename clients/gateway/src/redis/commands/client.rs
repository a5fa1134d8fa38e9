//! Connection commands: handshake, database selection, quorum options and receipts.

use bytes::Bytes;

use super::server::{REDIS_VERSION, subcommand_error};
use crate::redis::{
    arguments::{
        apply_all_options, integer, integer_in, keyword, parse_options, quotable,
        sets_staleness_bound,
    },
    error::{CommandResult, RedisError, RedisResult},
    reply::{RespReply, RespVersion},
    session::{ClientLabels, RedisSession},
};

/// The maximum length of a client or library name.
const LABEL_BYTES_MAX: usize = 256;

/// `AUTH [name] token`. Clients without a configured user name send `default`.
pub(super) fn auth(session: &mut RedisSession<'_>, args: &[Bytes]) -> CommandResult {
    let (name, token) = match args {
        [token] => (&b"default"[..], token),
        [name, token] => (&name[..], token),
        _ => return Err(RedisError::SYNTAX),
    };
    let token = str::from_utf8(token).unwrap_or_default();
    let grant = session
        .gateway
        .tokens
        .find(token)
        .filter(|grant| name == b"default" || name == grant.name.as_bytes())
        .ok_or("WRONGPASS invalid username-password pair or user is disabled.")?;
    session.options = parse_options(&grant.options)
        .map_err(|reason| format!("ERR invalid default options in the token: {reason}"))?;
    session.is_bound_explicit = false;
    session.connection.identify(Some(&grant.name));
    session.login = Some(grant);
    Ok(RespReply::OK)
}

/// `HELLO [2 | 3 [AUTH name token] [SETNAME name]]`
pub(super) fn hello(session: &mut RedisSession<'_>, args: &[Bytes]) -> CommandResult {
    let protocol = match args.first().map(|version| integer::<i64>(version)) {
        None => session.protocol,
        Some(Ok(2)) => RespVersion::Resp2,
        Some(Ok(3)) => RespVersion::Resp3,
        Some(Ok(_)) => return Err(RedisError::new("NOPROTO unsupported protocol version")),
        Some(Err(_)) => {
            return Err(RedisError::new("ERR Protocol version is not an integer or out of range"));
        }
    };
    let mut options = args.get(1..).unwrap_or_default();
    let mut credentials = None;
    let mut name = None;
    while let [option, values @ ..] = options {
        match (keyword(option).as_str(), values) {
            ("AUTH", [_, _, rest @ ..]) => (credentials, options) = (Some(&values[..2]), rest),
            ("SETNAME", [text, rest @ ..]) => {
                name = Some(label("Client names", text)?);
                options = rest;
            }
            _ => {
                let option = quotable(option);
                return Err(format!("ERR Syntax error in HELLO option '{option}'").into());
            }
        }
    }
    if let Some(credentials) = credentials {
        auth(session, credentials)?;
    }
    session.login.as_ref().ok_or(
        "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
         <proto> AUTH <user> <pass> option can be used to authenticate the client and select the \
         RESP protocol version at the same time",
    )?;
    if let Some(name) = name {
        session.labels.name = name;
    }
    session.protocol = protocol;
    Ok(RespReply::map([
        ("server", RespReply::text("redis")),
        ("version", RespReply::text(REDIS_VERSION)),
        ("proto", RespReply::Integer(protocol as i64)),
        ("id", session.id.into()),
        ("mode", RespReply::text("standalone")),
        ("role", RespReply::text("master")),
        ("modules", RespReply::Array(Vec::new())),
    ]))
}

pub(super) fn client(session: &mut RedisSession<'_>, args: &[Bytes]) -> CommandResult {
    let RedisSession { id, database, protocol, login, labels, .. } = session;
    let ClientLabels { name, library, version } = labels;
    match (keyword(&args[0]).as_str(), &args[1..]) {
        ("ID", []) => Ok(RespReply::from(*id)),
        ("GETNAME", []) => Ok((!name.is_empty()).then(|| RespReply::text(name)).into()),
        ("SETNAME", [text]) => {
            *name = label("Client names", text)?;
            Ok(RespReply::OK)
        }
        ("SETINFO", [attribute, text]) => {
            let attribute = quotable(attribute);
            match attribute.to_ascii_uppercase().as_str() {
                "LIB-NAME" => *library = label(&attribute, text)?,
                "LIB-VER" => *version = label(&attribute, text)?,
                _ => return Err(format!("ERR Unrecognized option '{attribute}'").into()),
            }
            Ok(RespReply::OK)
        }
        ("INFO", []) => {
            let user = login.as_ref().map_or("", |grant| &grant.name).replace(' ', "_");
            let resp = *protocol as u8;
            Ok(RespReply::text(format!(
                "id={id} name={name} db={database} user={user} resp={resp} lib-name={library} \
                 lib-ver={version}\n"
            )))
        }
        _ => Err(subcommand_error("CLIENT", &args[0], "ID GETNAME SETNAME SETINFO INFO")),
    }
}

/// Validates a client or library name. `subject` names it in errors.
fn label(subject: &str, text: &[u8]) -> RedisResult<String> {
    if !text.iter().all(u8::is_ascii_graphic) {
        let reason = "cannot contain spaces, newlines or special characters.";
        return Err(format!("ERR {subject} {reason}").into());
    }
    if text.len() > LABEL_BYTES_MAX {
        return Err(format!("ERR {subject} cannot be longer than {LABEL_BYTES_MAX} bytes").into());
    }
    Ok(String::from_utf8_lossy(text).into_owned())
}

pub(super) fn select(session: &mut RedisSession<'_>, args: &[Bytes]) -> CommandResult {
    let index = usize::try_from(integer_in(&args[0], i32::MIN.into(), i32::MAX.into())?)
        .ok()
        .filter(|index| *index < session.gateway.databases.len())
        .ok_or("ERR DB index is out of range; add databases with `atoll serve --databases`")?;
    if index != session.database && !session.watched.is_empty() {
        return Err(RedisError::unsupported(
            "cannot switch databases while keys are watched: run UNWATCH first",
        ));
    }
    session.database = index;
    Ok(RespReply::OK)
}

pub(super) fn unwatch(session: &mut RedisSession<'_>, _: &[Bytes]) -> CommandResult {
    session.watched.clear();
    Ok(RespReply::OK)
}

pub(super) fn reset(session: &mut RedisSession<'_>, _: &[Bytes]) -> CommandResult {
    *session = RedisSession::new(session.gateway, session.connection.clone(), session.id);
    Ok(RespReply::Status("RESET"))
}

pub(super) fn quit(session: &mut RedisSession<'_>, _: &[Bytes]) -> CommandResult {
    session.has_quit = true;
    Ok(RespReply::OK)
}

/// Replies immediately, because each write has already waited for `w` replicas.
pub(super) fn wait(session: &mut RedisSession<'_>, args: &[Bytes]) -> CommandResult {
    integer::<i64>(&args[0])?;
    let timeout_ms: i64 =
        integer(&args[1]).map_err(|_| "ERR timeout is not an integer or out of range")?;
    if timeout_ms < 0 {
        return Err(RedisError::new("ERR timeout is negative"));
    }
    Ok(session.history.get_mut().extra_copies().into())
}

/// `ATOLL.USE [option...]`: sets the connection's options to the token's defaults plus these
/// overrides.
pub(super) fn use_options(session: &mut RedisSession<'_>, args: &[Bytes]) -> CommandResult {
    let grant = session.login.as_ref().ok_or(RedisError::NO_AUTH)?;
    let defaults = parse_options(&grant.options).unwrap_or_default();
    let is_bound_explicit = sets_staleness_bound(&defaults, args);
    let options = apply_all_options(defaults, args)?;
    session
        .gateway
        .check_quorum(&options)
        .map_err(|reason| format!("ERR no database allows these options: {reason}"))?;
    session.options = options;
    session.is_bound_explicit = is_bound_explicit;
    Ok(RespReply::OK)
}

pub(super) fn receipt(session: &mut RedisSession<'_>, _: &[Bytes]) -> CommandResult {
    Ok(session.history.get_mut().receipt().map(RespReply::text).into())
}
