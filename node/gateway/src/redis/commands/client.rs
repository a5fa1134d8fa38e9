//! Connection commands: handshake, database selection, quorum options and receipts.

use bytes::Bytes;

use super::server::{REDIS_VERSION, unknown_subcommand};
use crate::redis::{
    arguments::{apply_all_options, integer, keyword, parse_options},
    error::{RedisError, RedisResult},
    reply::{RespReply, RespVersion},
    session::{ClientLabels, RedisSession},
};

/// The maximum length of a client or library name.
const LABEL_BYTES_MAX: usize = 256;

/// `AUTH [name] token`. Clients without a configured user name send `default`.
pub(super) fn auth(session: &mut RedisSession<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let (name, token) = match args {
        [token] => (&b"default"[..], token),
        [name, token] => (&name[..], token),
        _ => return Err(RedisError::SYNTAX),
    };
    let token = str::from_utf8(token).unwrap_or_default();
    let grant = session.gateway.tokens.find(token);
    let grant = grant.filter(|grant| name == b"default" || name == grant.name.as_bytes());
    let grant = grant
        .ok_or(RedisError::new("WRONGPASS invalid username-password pair or user is disabled."))?;
    session.options = parse_options(&grant.options)
        .map_err(|reason| format!("ERR invalid default options in the token: {reason}"))?;
    session.connection.identify(Some(&grant.name));
    session.login = Some((token.to_owned(), grant));
    Ok(RespReply::OK)
}

/// `HELLO [2 | 3 [AUTH name token] [SETNAME name]]`
pub(super) fn hello(session: &mut RedisSession<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let (protocol, mut options) = match args {
        [] => (session.protocol, args),
        [version, rest @ ..] if version == "2" => (RespVersion::Resp2, rest),
        [version, rest @ ..] if version == "3" => (RespVersion::Resp3, rest),
        _ => return Err(RedisError::new("NOPROTO unsupported protocol version")),
    };
    while let [option, values @ ..] = options {
        options = match (keyword(option).as_str(), values) {
            ("AUTH", [_, _, rest @ ..]) => auth(session, &values[..2]).map(|_| rest)?,
            ("SETNAME", [name, rest @ ..]) => {
                set_label(&mut session.labels.name, name).map(|_| rest)?
            }
            _ => return Err(RedisError::SYNTAX),
        };
    }
    session.login.as_ref().ok_or(RedisError::NO_AUTH)?;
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

pub(super) fn client(session: &mut RedisSession<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let RedisSession { id, database, protocol, login, labels, .. } = session;
    let ClientLabels { name, library, version } = labels;
    match (keyword(&args[0]).as_str(), &args[1..]) {
        ("ID", []) => Ok(RespReply::from(*id)),
        ("GETNAME", []) => Ok((!name.is_empty()).then(|| RespReply::text(name)).into()),
        ("SETNAME", [text]) => set_label(name, text),
        ("SETINFO", [attribute, text]) if keyword(attribute) == "LIB-NAME" => {
            set_label(library, text)
        }
        ("SETINFO", [attribute, text]) if keyword(attribute) == "LIB-VER" => {
            set_label(version, text)
        }
        ("INFO", []) => {
            let user = login.as_ref().map_or("", |(_, grant)| &grant.name).replace(' ', "_");
            let resp = *protocol as u8;
            Ok(RespReply::text(format!(
                "id={id} name={name} db={database} user={user} resp={resp} lib-name={library} \
                 lib-ver={version}\n"
            )))
        }
        (other, _) => Err(unknown_subcommand(other, "ID, GETNAME, SETNAME, SETINFO and INFO")),
    }
}

fn set_label(label: &mut String, text: &[u8]) -> RedisResult<RespReply> {
    if text.len() > LABEL_BYTES_MAX || !text.iter().all(u8::is_ascii_graphic) {
        return Err(format!(
            "ERR a name must be at most {LABEL_BYTES_MAX} ASCII characters, without spaces"
        )
        .into());
    }
    *label = String::from_utf8_lossy(text).into_owned();
    Ok(RespReply::OK)
}

pub(super) fn select(session: &mut RedisSession<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    let index = integer(&args[0])?;
    if index >= session.gateway.databases.len() {
        return Err(RedisError::new(
            "ERR DB index is out of range; add databases with `atoll serve --databases`",
        ));
    }
    if index != session.database && !session.watched.is_empty() {
        return Err(RedisError::unsupported(
            "cannot switch databases while keys are watched: run UNWATCH first",
        ));
    }
    session.database = index;
    Ok(RespReply::OK)
}

pub(super) fn unwatch(session: &mut RedisSession<'_>, _: &[Bytes]) -> RedisResult<RespReply> {
    session.watched.clear();
    Ok(RespReply::OK)
}

pub(super) fn reset(session: &mut RedisSession<'_>, _: &[Bytes]) -> RedisResult<RespReply> {
    *session = RedisSession::with_id(session.gateway, session.connection.clone(), session.id);
    Ok(RespReply::Status("RESET"))
}

pub(super) fn quit(session: &mut RedisSession<'_>, _: &[Bytes]) -> RedisResult<RespReply> {
    session.has_quit = true;
    Ok(RespReply::OK)
}

/// Replies immediately, because each write has already waited for `w` replicas.
pub(super) fn wait(session: &mut RedisSession<'_>, args: &[Bytes]) -> RedisResult<RespReply> {
    args.iter().try_for_each(|number| integer::<u64>(number).map(drop))?;
    Ok(session.history.get_mut().extra_copies().into())
}

/// `ATOLL.USE [option...]`: sets the connection's options to the token's defaults plus these
/// overrides.
pub(super) fn use_options(
    session: &mut RedisSession<'_>,
    args: &[Bytes],
) -> RedisResult<RespReply> {
    let (_, grant) = session.login.as_ref().ok_or(RedisError::NO_AUTH)?;
    session.options = apply_all_options(parse_options(&grant.options).unwrap_or_default(), args)?;
    Ok(RespReply::OK)
}

pub(super) fn receipt(session: &mut RedisSession<'_>, _: &[Bytes]) -> RedisResult<RespReply> {
    Ok(session.history.get_mut().receipt().map(RespReply::text).into())
}
