//! The middleware that fetches a request's token from the cluster before the request is authorized,
//! and ends an event stream when that token ends.

use axum::{
    body::Body,
    extract::{Request, State},
    http::{Method, StatusCode, header},
    middleware::Next,
    response::{IntoResponse as _, Response},
};
use futures_util::StreamExt as _;

use crate::{
    http::{
        events::{accepts_events, problem_stream},
        guard,
        problem::HttpProblem,
        response::EVENT_STREAM,
    },
    tokens::TokenStore,
};

/// Runs a request after the store has looked up its token.
pub(crate) async fn with_token(
    State(tokens): State<TokenStore>,
    mut request: Request,
    next: Next,
) -> Response {
    let is_probe = matches!(request.uri().path(), "/livez" | "/readyz");
    let Some(token) = guard::presented_token(request.headers())
        .ok()
        .flatten()
        .filter(|_| !is_probe)
        .map(str::to_owned)
    else {
        return next.run(request).await;
    };
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    let wants_events = is_read && accepts_events(request.headers());
    let is_known = tokens.prepare(&token).await.is_ok();
    if !is_known {
        // only a public resource may be served
        request.headers_mut().remove(header::AUTHORIZATION);
        request.headers_mut().remove(header::COOKIE);
    }
    let response = next.run(request).await;
    if !is_known && response.status() == StatusCode::UNAUTHORIZED {
        // the token may be valid, so the client must retry instead of discarding it
        let problem = HttpProblem::tokens_unavailable(is_read);
        return if wants_events { problem_stream(&problem) } else { problem.into_response() };
    }
    if response.headers().get(header::CONTENT_TYPE).is_none_or(|kind| kind != EVENT_STREAM) {
        return response;
    }
    match tokens.find(&token) {
        Some(grant) => response.map(|body| {
            Body::from_stream(body.into_data_stream().take_until(tokens.wait_for_end(grant)))
        }),
        None => response, // the stream checks the token before each event
    }
}
