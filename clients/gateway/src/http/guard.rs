//! Host, origin and token checks, which run before any other request processing.
//!
//! Any web page open in a local browser can reach a gateway on a loopback address, and can do so
//! under the page's own host name (DNS rebinding). The gateway therefore rejects an unknown `Host`
//! and any `Origin` other than its own. Local clients also need a token.
//!
//! A reverse proxy may replace the `Host` with the name of its upstream group, such as `atoll`. No
//! site on the internet has a name without a dot, so these names are accepted. The `Origin` then
//! differs from the `Host`, and the browser's `Sec-Fetch-Site` header or `--host` decides.

use std::{net::IpAddr, sync::Arc};

use crate::tokens::{TokenGrant, TokenStore};
use atoll_transport::Https;
use atoll_wire::Right;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header, uri::Authority};
use itertools::Itertools;

use crate::http::{
    problem::{HttpProblem, HttpResult},
    request::GatewayRequest,
    resources::RequiredAccess,
};

/// The host names that the gateway accepts.
pub(crate) struct AllowedHosts {
    /// The names given with `--host`, each with the port of its origin unless that is the default.
    extra_hosts: Vec<String>,
    /// The TLS certificate, whose names are also accepted.
    https: Option<Https>,
}

impl AllowedHosts {
    pub(crate) fn new(extra_hosts: Vec<String>, https: Option<Https>) -> Self {
        AllowedHosts { extra_hosts, https }
    }

    /// Rejects requests for an unknown host and cross-origin requests.
    pub(crate) fn check(&self, headers: &HeaderMap) -> HttpResult<()> {
        let host = header_text(headers, &header::HOST)?.unwrap_or_default();
        let name = host_name(host).unwrap_or_default();
        if !self.is_allowed(&name) {
            let detail = format!(
                "host `{host}` is not allowed; to allow it, add {name} to the node's \
                 `gateway_hosts`, or run `atoll serve` with --host {name}"
            );
            return Err(forbidden("foreign host", detail));
        }
        let Some(origin) = header_text(headers, &header::ORIGIN)? else { return Ok(()) };
        let from = origin.split_once("://").map_or(origin, |(_, authority)| authority);
        let is_own = from == host
            || self.extra_hosts.iter().any(|other| other.eq_ignore_ascii_case(from))
            || headers.get("sec-fetch-site").is_some_and(|site| site == "same-origin");
        is_own.ok_or_else(|| {
            forbidden(
                "foreign origin",
                format!("cross-origin requests from `{origin}` are not allowed"),
            )
        })
    }

    fn is_allowed(&self, host: &str) -> bool {
        let address = host.parse::<IpAddr>();
        let is_listed =
            |other: &String| host_name(other).as_ref().unwrap_or(other).eq_ignore_ascii_case(host);
        !host.is_empty() && !host.contains(['.', ':'])
            || address.is_ok_and(|address| address.is_loopback())
            || self.extra_hosts.iter().any(is_listed)
            || self.https.as_ref().is_some_and(|https| https.is_valid_for(host))
    }
}

/// Returns the name or address in `host[:port]`.
fn host_name(authority: &str) -> Option<String> {
    let authority = authority.parse::<Authority>().ok()?;
    Some(authority.host().trim_start_matches('[').trim_end_matches(']').to_owned())
}

/// Authenticates the caller and checks the required permission.
pub(crate) fn authorize(
    tokens: &TokenStore,
    headers: &HeaderMap,
    access: RequiredAccess,
    bucket: &str,
) -> HttpResult<Arc<TokenGrant>> {
    let Some(token) = presented_token(headers)? else {
        let detail = "missing `Authorization: Bearer TOKEN` header; create a token with `atoll \
                      serve token create NAME`";
        return Err(unauthorized("no token", detail, "Bearer realm=\"atoll\""));
    };
    let grant = tokens.find(token).ok_or_else(unknown_token)?;
    check(&grant, access, bucket)?;
    Ok(grant)
}

/// Returns the bearer token of a request or, without one, the token in its session cookie.
pub(crate) fn presented_token(headers: &HeaderMap) -> HttpResult<Option<&str>> {
    let token = header_text(headers, &header::AUTHORIZATION)?
        .and_then(|header_value| header_value.split_once(' '))
        .and_then(|(scheme, token)| scheme.eq_ignore_ascii_case("bearer").then_some(token.trim()));
    Ok(token.or(cookie(headers)?))
}

impl GatewayRequest {
    /// Checks that the request's token is still valid and still has the required permission on the
    /// bucket with this name.
    pub(crate) fn check_access(&self, access: RequiredAccess, bucket: &str) -> HttpResult<()> {
        let Some(earlier) = &self.grant else { return Ok(()) };
        let tokens = &self.gateway.tokens;
        let grant = tokens.revalidate(earlier).ok_or_else(|| {
            if tokens.is_unavailable() {
                HttpProblem::tokens_unavailable(
                    !matches!(access, RequiredAccess::Right(right) if right > Right::Read),
                )
            } else {
                unknown_token()
            }
        })?;
        check(&grant, access, bucket)
    }
}

fn unknown_token() -> HttpProblem {
    let detail = "the token is invalid, expired or revoked";
    unauthorized("unknown token", detail, "Bearer realm=\"atoll\", error=\"invalid_token\"")
}

/// Returns the token in the console's session cookie. `SameSite=Strict` stops other sites from
/// sending it. [`AllowedHosts::check`] rejects pages on other ports, which browsers treat as the
/// same site.
fn cookie(headers: &HeaderMap) -> HttpResult<Option<&str>> {
    let name = cookie_name(headers);
    let header_value = header_text(headers, &header::COOKIE)?;
    let mut all =
        header_value.unwrap_or_default().split("; ").filter_map(|pair| pair.split_once('='));
    Ok(all.find(|(other, _)| *other == name).map(|(_, token)| token))
}

/// Returns the name of the session cookie. It includes the port, because browsers share cookies
/// between the ports of a host.
pub(crate) fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok());
    let port = host.and_then(|host| host.parse::<Authority>().ok()?.port_u16());
    format!("atoll-{}", port.unwrap_or(443))
}

/// Fails unless the token has the right on `bucket` that `access` requires.
fn check(grant: &TokenGrant, access: RequiredAccess, bucket: &str) -> HttpResult<()> {
    if let RequiredAccess::Right(right) = access
        && !grant.allows(right, bucket)
    {
        let detail =
            format!("token `{}` has no {right} permission on bucket `{bucket}`", grant.name);
        return Err(forbidden("not permitted", detail));
    }
    Ok(())
}

/// Fails unless an operator has created the token. The gateway's own certificate may be an
/// operator's, so the cluster cannot make this check.
pub(crate) fn check_operator(grant: &TokenGrant) -> HttpResult<()> {
    grant
        .is_by_operator
        .ok_or_else(|| forbidden("not permitted", "this needs the token of an operator".into()))
}

fn forbidden(title: &'static str, detail: String) -> HttpProblem {
    HttpProblem::new(StatusCode::FORBIDDEN, title, detail)
}

fn unauthorized(title: &'static str, detail: &str, challenge: &'static str) -> HttpProblem {
    let problem = HttpProblem::new(StatusCode::UNAUTHORIZED, title, detail);
    problem.with_header(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge))
}

/// Fails if one of these headers is present. `reason` follows its name in the problem's detail.
pub(crate) fn reject_headers(
    headers: &HeaderMap,
    names: &[HeaderName],
    reason: &str,
) -> HttpResult<()> {
    match names.iter().find(|name| headers.contains_key(*name)) {
        None => Ok(()),
        Some(name) => Err(HttpProblem::bad_request(format!("header `{name}` {reason}"))),
    }
}

/// Returns the value of a header that may appear at most once.
pub(crate) fn header_text<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> HttpResult<Option<&'a str>> {
    let value = headers
        .get_all(name)
        .iter()
        .at_most_one()
        .map_err(|_| HttpProblem::bad_request(format!("duplicate header `{name}`")))?;
    value
        .map(HeaderValue::to_str)
        .transpose()
        .map_err(|_| HttpProblem::bad_request(format!("header `{name}` is not printable ASCII")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_hosts_and_foreign_origins_are_rejected() {
        let hosts = AllowedHosts::new(vec!["shop.example".into(), "b.example:8443".into()], None);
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
        check("atoll_upstream", None, true);
        check("127.0.0.1:7480", Some("https://shop.example"), true);
        check("b.example", Some("https://b.example:8443"), true);
        check("shop.example", Some("https://shop.example:3000"), false);
        check("[2001:db8::1]", None, false);
        check("evil.example:7480", None, false);
        check("127.0.0.1.evil.example", None, false);
        check("localhost@evil.example", None, false);
        check("10.0.0.1:7480", None, false);
        check("", None, false);
        check("localhost:7480", Some("http://localhost:3000"), false);
        check("localhost:7480", Some("http://evil.example"), false);
        check("localhost:7480", Some("null"), false);
        assert!(
            hosts.check(&HeaderMap::new()).is_err(),
            "a request without a Host header must be rejected"
        );
    }
}
