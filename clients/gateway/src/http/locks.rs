//! Locks: POST acquires, PUT renews, DELETE releases and GET shows a lock.
//!
//! All state is in the cluster, so each request may go to a different gateway. The fencing token
//! identifies a holder, and the `Idempotency-Key` identifies an acquisition across requests.

use std::time::Duration;

use atoll_client::{LockError, LockHolder, LockRequest, Options, Ttl};
use atoll_output::lock::state;
use atoll_wire::Right;
use axum::{
    http::StatusCode,
    response::{IntoResponse as _, Response},
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep},
};

use crate::http::{
    keys::linearizable,
    problem::{HttpProblem, HttpResult, RequestKind},
    request::GatewayRequest,
};

/// The default lease duration, the same as on the command line.
const DEFAULT_TTL: Duration = Duration::from_secs(15);

/// The longest wait of one request.
const WAIT_MAX: Duration = Duration::from_secs(60 * 60);

/// The interval at which a waiting request checks that its access token is still valid.
const ACCESS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Handles POST: acquires the lock.
pub(crate) async fn acquire(request: GatewayRequest) -> HttpResult {
    require_strong_bucket(&request)?;
    let query = &request.query;
    let ttl = match query.options.ttl {
        Ttl::BucketDefault => DEFAULT_TTL,
        Ttl::For(ttl) if LockRequest::TTL_RANGE.contains(&ttl) => ttl,
        _ => return Err(HttpProblem::bad_request("`ttl` must be between 1 second and 1 day")),
    };
    if query.wait > WAIT_MAX {
        let detail = "`wait` must be at most 1h; to wait longer, repeat it with `keep-place`";
        return Err(HttpProblem::bad_request(detail));
    }
    let id = request.options()?.operation;
    if query.keep_place && id.is_none() {
        let detail = "`keep-place` requires an `Idempotency-Key`, which identifies the waiter";
        return Err(HttpProblem::bad_request(detail));
    }
    let name = query.holder.as_deref().unwrap_or("an HTTP client");
    let parameters = LockRequest {
        id,
        keep_place: query.keep_place,
        ..LockRequest::new(name, ttl, Instant::now() + query.wait)
    };
    let permit = if query.wait.is_zero() { None } else { Some(request.usage.begin_stream()?) };
    // This future is dropped if the client disconnects, but the task must still leave the queue.
    let (sender, receiver) = oneshot::channel();
    tokio::spawn(async move {
        wait_for_lock(&request, &parameters, sender).await;
        drop(permit);
    });
    receiver.await.expect("the task sends a response unless it panics")
}

async fn wait_for_lock(
    request: &GatewayRequest,
    parameters: &LockRequest,
    mut sender: oneshot::Sender<HttpResult>,
) {
    let revoked = async {
        while request.check_right(Right::Write).is_ok() {
            sleep(ACCESS_CHECK_INTERVAL).await;
        }
    };
    let cancel = async {
        tokio::select! {
            () = sender.closed() => {}
            () = revoked => {}
            () = request.gateway.closed(), if !request.query.wait.is_zero() => {}
        }
    };
    // `ttl` is the lease's, not the stored value's
    let options = &Options { ttl: Ttl::BucketDefault, ..request.query.options.clone() };
    let key = &request.target.key;
    match request.gateway.client.acquire_lock(key, parameters, options, cancel).await {
        Ok(lock) => {
            let response = granted(request, lock.holder(), lock.holds_until());
            // With an ID, a retry may be about to report that it holds the lock.
            if sender.send(Ok(response)).is_err() && parameters.id.is_none() {
                let _ = lock.release().await;
            }
        }
        Err(error) => drop(sender.send(Err(problem(RequestKind::Write, error)))),
    }
}

/// Handles PUT: renews the lease.
pub(crate) async fn renew(request: &GatewayRequest) -> HttpResult {
    let token = fencing_token(request)?;
    let started_at = Instant::now();
    let holder = request
        .gateway
        .client
        .renew_lock(&request.target.key, token, &request.query.options)
        .await
        .map_err(HttpProblem::from_write)?
        .ok_or_else(|| lost(token))?;
    Ok(granted(request, &holder, started_at + holder.ttl))
}

/// Handles DELETE: releases the lock.
pub(crate) async fn release(request: &GatewayRequest) -> HttpResult {
    let token = fencing_token(request)?;
    let client = &request.gateway.client;
    match client.release_lock(&request.target.key, token, &request.query.options).await {
        Ok(true) => Ok(StatusCode::NO_CONTENT.into_response()),
        Ok(false) => Err(lost(token)),
        Err(error) => Err(HttpProblem::from_write(error)),
    }
}

/// Handles GET: shows the holder and the waiters.
pub(crate) async fn show(request: &GatewayRequest) -> HttpResult {
    require_strong_bucket(request)?;
    let status = request
        .gateway
        .client
        .lock_status(&request.target.key, &request.query.options)
        .await
        .map_err(|error| problem(RequestKind::Read, error))?;
    let waiters = Some(status.waiters.as_slice());
    Ok(linearizable(&state(&request.key(), status.holder.as_ref(), status.remaining, waiters)))
}

fn granted(request: &GatewayRequest, holder: &LockHolder, until: Instant) -> Response {
    let remaining = until.saturating_duration_since(Instant::now());
    linearizable(&state(&request.key(), Some(holder), remaining, None))
}

fn require_strong_bucket(request: &GatewayRequest) -> HttpResult<()> {
    request.require_strong("locks require a strong bucket")
}

fn fencing_token(request: &GatewayRequest) -> HttpResult<u64> {
    require_strong_bucket(request)?;
    match request.query.options.token {
        0 => Err(HttpProblem::bad_request("`token` is required: the fencing token of the holder")),
        token => Ok(token),
    }
}

fn conflict(title: &'static str, detail: String) -> HttpProblem {
    HttpProblem::new(StatusCode::CONFLICT, title, detail)
}

fn lost(token: u64) -> HttpProblem {
    let detail = format!(
        "the lock is not held with fencing token {token}: it was released, or it expired and \
         another client acquired it"
    );
    conflict("lock lost", detail)
}

fn problem(request_kind: RequestKind, error: LockError) -> HttpProblem {
    match &error {
        LockError::Held(LockHolder { name, .. }) | LockError::Reserved(name) => {
            conflict("lock held", error.to_string()).with_field("holder", Some(name.as_str()))
        }
        LockError::NotALock { .. } => conflict("not a lock", error.to_string()),
        // The dispatcher reports a revoked token, and a disconnected client gets no response.
        LockError::Cancelled => HttpProblem::busy("the gateway is shutting down"),
        LockError::Request(error) => HttpProblem::from_error(request_kind, error),
    }
}
