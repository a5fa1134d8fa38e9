//! Who is let in: the checks before anything else is looked at.
//!
//! A door on a loopback address can be reached by every page that a browser on this machine has open. A page of a stranger may send requests
//! to it under the stranger's own name (DNS rebinding), so a `Host` that is not ours is refused, and so is an `Origin` that is not the door
//! itself. And whoever comes must have a token, also from this machine.

use std::{net::IpAddr, sync::Arc};

use crate::tokens::{Grant, Tokens};
use atoll_transport::Https;
use atoll_wire::Right;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, uri::Authority};

use crate::http::{problem::Problem, resources::Needs};

/// The names under which the door is asked.
pub(crate) struct Hosts {
    /// Besides `localhost` and the addresses of the loopback.
    others: Vec<String>,
    /// Its certificate names the door too.
    https: Option<Https>,
}

impl Hosts {
    pub(crate) fn new(others: Vec<String>, https: Option<Https>) -> Self {
        Hosts { others, https }
    }

    /// Refuses requests that are meant for somebody else, or come from the page of a stranger.
    pub(crate) fn check(&self, headers: &HeaderMap) -> Result<(), Problem> {
        let host = text(headers, &header::HOST)?.unwrap_or_default();
        let authority = host.parse::<Authority>().ok();
        let name = authority.as_ref().map_or(host, Authority::host);
        let name = name.trim_start_matches('[').trim_end_matches(']');
        if authority.is_none() || !self.has(name) {
            let detail = format!(
                "`{host}` is no name of this door. If it should be one, start it with --host {name}"
            );
            return Err(forbidden("foreign host", detail));
        }
        let Some(origin) = text(headers, &header::ORIGIN)? else { return Ok(()) };
        let from = origin.split_once("://").map_or(origin, |(_, authority)| authority);
        match from == host {
            true => Ok(()),
            false => {
                Err(forbidden("foreign origin", format!("pages of `{origin}` may not ask here")))
            }
        }
    }

    fn has(&self, host: &str) -> bool {
        let address = host.parse::<IpAddr>();
        host.eq_ignore_ascii_case("localhost")
            || address.is_ok_and(|address| address.is_loopback())
            || self.others.iter().any(|other| other.eq_ignore_ascii_case(host))
            || self.https.as_ref().is_some_and(|https| https.names(host))
    }
}

/// Finds out who asks, and whether he may. `None`: it does not matter.
pub(crate) fn grant(
    tokens: &Tokens,
    headers: &HeaderMap,
    needs: Needs,
    bucket: &str,
) -> Result<Option<Arc<Grant>>, Problem> {
    let right = match needs {
        Needs::Nothing => return Ok(None),
        Needs::Token => None,
        Needs::Right(right) => Some(right),
    };
    let said = text(headers, &header::AUTHORIZATION)?;
    let token = said
        .and_then(|said| said.split_once(' '))
        .and_then(|(scheme, token)| scheme.eq_ignore_ascii_case("bearer").then_some(token.trim()));
    let session = cookie(headers)?;
    let Some(token) = token.or(session) else {
        let detail = "send a token: `Authorization: Bearer TOKEN`. `atoll serve token create NAME` makes one";
        return Err(unauthorized("no token", detail, "Bearer realm=\"atoll\""));
    };
    let grant = tokens.find(token).ok_or_else(unknown_token)?;
    if let Some(right) = right {
        check(&grant, right, bucket)?;
    }
    Ok(Some(grant))
}

/// Checks that the token of a request that has waited is still valid and still meets its needs.
pub(crate) fn check_again(
    tokens: &Tokens,
    earlier: Option<&Grant>,
    needs: Needs,
    bucket: &str,
) -> Result<(), Problem> {
    let Some(earlier) = earlier else { return Ok(()) };
    let grant = tokens.find_again(earlier).ok_or_else(unknown_token)?;
    match needs {
        Needs::Right(right) => check(&grant, right, bucket),
        Needs::Nothing | Needs::Token => Ok(()),
    }
}

fn unknown_token() -> Problem {
    let detail = "nobody has this token: it was revoked, or is over, or was never given";
    unauthorized("unknown token", detail, "Bearer realm=\"atoll\", error=\"invalid_token\"")
}

/// The token in the cookie of the console. Browsers send it from our own pages only (`SameSite=Strict`), and [`Hosts::check`] sees to the
/// pages of other ports, which count as the same site.
fn cookie(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let (name, said) = (cookie_name(headers), text(headers, &header::COOKIE)?);
    let mut all = said.unwrap_or_default().split("; ").filter_map(|one| one.split_once('='));
    Ok(all.find(|(other, _)| *other == name).map(|(_, token)| token))
}

/// Browsers do not tell the ports of a machine apart, so that of the door is in the name.
pub(crate) fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let port = host.and_then(|host| host.parse::<Authority>().ok()?.port_u16());
    format!("atoll-{}", port.unwrap_or(443))
}

/// Refuses what a token does not allow.
fn check(grant: &Grant, right: Right, bucket: &str) -> Result<(), Problem> {
    match grant.allows(right, bucket) {
        true => Ok(()),
        false => {
            let detail = format!("the token `{}` may not {right} `{bucket}`", grant.name);
            Err(forbidden("not permitted", detail))
        }
    }
}

fn forbidden(title: &'static str, detail: String) -> Problem {
    Problem::new(StatusCode::FORBIDDEN, title, detail)
}

fn unauthorized(title: &'static str, detail: &str, challenge: &'static str) -> Problem {
    let problem = Problem::new(StatusCode::UNAUTHORIZED, title, detail);
    problem.with(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge))
}

/// The text of a header that may be there once.
pub(crate) fn text<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'a str>, Problem> {
    let mut all = headers.get_all(name).iter();
    let (first, second) = (all.next(), all.next());
    if second.is_some() {
        return Err(Problem::bad_request(format!("the header `{name}` is there twice")));
    }
    let text = first.map(HeaderValue::to_str).transpose();
    text.map_err(|_| Problem::bad_request(format!("the header `{name}` is no plain text")))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What a browser, curl and a proxy send passes; what DNS rebinding and foreign pages send does not.
    #[test]
    fn strangers_are_refused() {
        let hosts = Hosts::new(vec!["shop.example".into()], None);
        let check = |host: &str, origin: Option<&str>, expected: bool| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, host.parse().expect("a header"));
            if let Some(origin) = origin {
                headers.insert(header::ORIGIN, origin.parse().expect("a header"));
            }
            assert_eq!(hosts.check(&headers).is_ok(), expected, "{host}, {origin:?}");
        };
        check("127.0.0.1:7480", None, true);
        check("localhost", None, true);
        check("LocalHost:8080", None, true);
        check("[::1]:7480", None, true);
        check("shop.example", Some("https://shop.example"), true);
        check("localhost:7480", Some("http://localhost:7480"), true);
        check("evil.example:7480", None, false);
        check("127.0.0.1.evil.example", None, false);
        check("localhost@evil.example", None, false);
        check("10.0.0.1:7480", None, false);
        check("", None, false);
        check("localhost:7480", Some("http://localhost:3000"), false);
        check("localhost:7480", Some("http://evil.example"), false);
        check("localhost:7480", Some("null"), false);
        assert!(hosts.check(&HeaderMap::new()).is_err(), "without a host it is for nobody");
    }
}
