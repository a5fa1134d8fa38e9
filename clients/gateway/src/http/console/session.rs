//! Starts, shows and ends the session of a browser.

use std::{sync::Arc, time::Duration};

use atoll_output::object;
use atoll_wire::Right;
use axum::{
    extract::{RawQuery, State},
    http::{HeaderMap, HeaderName, header},
    response::{IntoResponse as _, Redirect},
};

use super::authorize;
use crate::{
    http::{
        gateway::HttpGateway, guard, keys::document, problem::HttpResult, resources::RequiredAccess,
    },
    tokens::{self, SESSION_TTL},
};

/// Exchanges a login link for a session cookie. An invalid link redirects to the console too, which
/// reports it, and uses an existing cookie or explains how to log in.
pub(super) async fn log_in(
    State(gateway): State<Arc<HttpGateway>>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
) -> HttpResult {
    gateway.hosts.check(&headers)?;
    if let Some(link) = query.as_deref().and_then(|query| query.strip_prefix("link="))
        && let Some(token) = gateway.tokens.redeem_link(link).await
    {
        let cookie = set_cookie(&gateway, &headers, &token, SESSION_TTL);
        return Ok((cookie, Redirect::to("/ui/")).into_response());
    }
    Ok(Redirect::to("/ui/?link-rejected").into_response())
}

/// Returns the user and the token of the session, and the actions that it permits.
pub(super) async fn show(
    State(gateway): State<Arc<HttpGateway>>,
    headers: HeaderMap,
) -> HttpResult {
    let grant = authorize(&gateway, &headers, RequiredAccess::Token)?;
    let may_measure = grant.allows(Right::Write, "");
    Ok(document(&object! {
        user: &grant.user,
        token: &grant.name,
        read_only: grant.allow < Right::Write,
        may_measure,
        may_isolate: may_measure && grant.is_by_operator,
    }))
}

/// Removes the cookie and revokes the token of the session. The revocation fails if no node is
/// reachable, or if the gateway's certificate is neither an operator's nor the user's.
pub(super) async fn log_out(
    State(gateway): State<Arc<HttpGateway>>,
    headers: HeaderMap,
) -> HttpResult {
    gateway.hosts.check(&headers)?;
    let revoked = match authorize(&gateway, &headers, RequiredAccess::Token) {
        Ok(grant) => tokens::revoke_session(&gateway.client, &grant).await,
        Err(_) => false,
    };
    let cookie = set_cookie(&gateway, &headers, "", Duration::ZERO);
    Ok((cookie, document(&object! { revoked })).into_response())
}

/// Returns the header that sets the session cookie.
fn set_cookie(
    gateway: &HttpGateway,
    headers: &HeaderMap,
    token: &str,
    lifetime: Duration,
) -> [(HeaderName, String); 1] {
    let name = guard::cookie_name(headers);
    let max_age = lifetime.as_secs();
    let is_proxied_tls = headers.get("x-forwarded-proto").is_some_and(|scheme| scheme == "https");
    let secure = if gateway.https.is_some() || is_proxied_tls { "; Secure" } else { "" };
    let cookie =
        format!("{name}={token}; Path=/; Max-Age={max_age}; HttpOnly; SameSite=Strict{secure}");
    [(header::SET_COOKIE, cookie)]
}
