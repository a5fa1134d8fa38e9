//! Commands about the connection: the handshake, the database, quorums and receipts.

use bytes::Bytes;

use super::server::{REDIS_VERSION, unknown_subcommand};
use crate::redis::{
    arguments::{all_choices, integer, keyword, parse_choices},
    error::{Error, Result},
    reply::{Protocol, Reply},
    session::{Labels, Session},
};

/// Longest name of a client or of its library.
const LABEL_BYTES_MAX: usize = 256;

/// `AUTH [name] token`. Clients that were given no name say `default`.
pub(super) fn auth(session: &mut Session<'_>, args: &[Bytes]) -> Result<Reply> {
    let (name, token) = match args {
        [token] => (&b"default"[..], token),
        [name, token] => (&name[..], token),
        _ => return Err(Error::SYNTAX),
    };
    let token = str::from_utf8(token).unwrap_or_default();
    let grant = session.door.tokens.find(token);
    let grant = grant.filter(|grant| name == b"default" || name == grant.name.as_bytes());
    let grant =
        grant.ok_or(Error::new("WRONGPASS invalid username-password pair or user is disabled."))?;
    session.options =
        parse_choices(&grant.choices).map_err(|why| format!("ERR the token's choices: {why}"))?;
    session.login = Some((token.to_owned(), grant));
    Ok(Reply::OK)
}

/// `HELLO [2 | 3 [AUTH name token] [SETNAME name]]`
pub(super) fn hello(session: &mut Session<'_>, args: &[Bytes]) -> Result<Reply> {
    let (protocol, mut options) = match args {
        [] => (session.protocol, args),
        [version, rest @ ..] if version == "2" => (Protocol::Resp2, rest),
        [version, rest @ ..] if version == "3" => (Protocol::Resp3, rest),
        _ => return Err(Error::new("NOPROTO unsupported protocol version")),
    };
    while let [option, values @ ..] = options {
        options = match (keyword(option).as_str(), values) {
            ("AUTH", [_, _, rest @ ..]) => auth(session, &values[..2]).map(|_| rest)?,
            ("SETNAME", [name, rest @ ..]) => {
                label(&mut session.labels.name, name).map(|_| rest)?
            }
            _ => return Err(Error::SYNTAX),
        };
    }
    session.login.as_ref().ok_or(Error::NO_AUTH)?;
    session.protocol = protocol;
    Ok(Reply::map([
        ("server", Reply::text("redis")),
        ("version", Reply::text(REDIS_VERSION)),
        ("proto", Reply::Integer(protocol as i64)),
        ("id", session.id.into()),
        ("mode", Reply::text("standalone")),
        ("role", Reply::text("master")),
        ("modules", Reply::Array(Vec::new())),
    ]))
}

pub(super) fn client(session: &mut Session<'_>, args: &[Bytes]) -> Result<Reply> {
    let Session { id, database, protocol, login, labels, .. } = session;
    let Labels { name, library, version } = labels;
    match (keyword(&args[0]).as_str(), &args[1..]) {
        ("ID", []) => Ok(Reply::from(*id)),
        ("GETNAME", []) => Ok((!name.is_empty()).then(|| Reply::text(name)).into()),
        ("SETNAME", [text]) => label(name, text),
        ("SETINFO", [what, text]) if keyword(what) == "LIB-NAME" => label(library, text),
        ("SETINFO", [what, text]) if keyword(what) == "LIB-VER" => label(version, text),
        ("INFO", []) => {
            let user = login.as_ref().map_or("", |(_, grant)| &grant.name).replace(' ', "_");
            let resp = *protocol as u8;
            Ok(Reply::text(format!(
                "id={id} name={name} db={database} user={user} resp={resp} lib-name={library} lib-ver={version}\n"
            )))
        }
        (other, _) => Err(unknown_subcommand(other, "ID, GETNAME, SETNAME, SETINFO and INFO")),
    }
}

fn label(label: &mut String, text: &[u8]) -> Result<Reply> {
    if text.len() > LABEL_BYTES_MAX || !text.iter().all(u8::is_ascii_graphic) {
        return Err(format!(
            "ERR a name has at most {LABEL_BYTES_MAX} ASCII characters and no spaces"
        )
        .into());
    }
    *label = String::from_utf8_lossy(text).into_owned();
    Ok(Reply::OK)
}

pub(super) fn select(session: &mut Session<'_>, args: &[Bytes]) -> Result<Reply> {
    let index = integer(&args[0])?;
    if index >= session.door.databases.len() {
        return Err(Error::new(
            "ERR DB index is out of range; `atoll serve --databases` names more",
        ));
    }
    if index != session.database && !session.watched.is_empty() {
        return Err(Error::refused("a transaction stays in one database: UNWATCH first"));
    }
    session.database = index;
    Ok(Reply::OK)
}

pub(super) fn unwatch(session: &mut Session<'_>, _: &[Bytes]) -> Result<Reply> {
    session.watched.clear();
    Ok(Reply::OK)
}

pub(super) fn reset(session: &mut Session<'_>, _: &[Bytes]) -> Result<Reply> {
    *session = Session::with_id(session.door, session.id);
    Ok(Reply::Status("RESET"))
}

pub(super) fn quit(session: &mut Session<'_>, _: &[Bytes]) -> Result<Reply> {
    session.has_quit = true;
    Ok(Reply::OK)
}

/// Answers at once: each write has already waited for its `w` copies.
pub(super) fn wait(session: &mut Session<'_>, args: &[Bytes]) -> Result<Reply> {
    args.iter().try_for_each(|number| integer::<u64>(number).map(drop))?;
    Ok(session.history.get_mut().further_copies().into())
}

/// `ATOLL.USE [choice...]`: the token's defaults, and these on top.
pub(super) fn choose(session: &mut Session<'_>, args: &[Bytes]) -> Result<Reply> {
    let (_, grant) = session.login.as_ref().ok_or(Error::NO_AUTH)?;
    session.options = all_choices(parse_choices(&grant.choices).unwrap_or_default(), args)?;
    Ok(Reply::OK)
}

pub(super) fn receipt(session: &mut Session<'_>, _: &[Bytes]) -> Result<Reply> {
    Ok(session.history.get_mut().receipt().map(Reply::text).into())
}
