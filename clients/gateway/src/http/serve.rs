//! Serves HTTP connections and limits what unauthenticated peers can consume.
//!
//! | event | result |
//! |---|---|
//! | request head larger than [`HEAD_BYTES_MAX`] | 431, connection closed |
//! | no complete request head within [`HEAD_TIMEOUT`] | connection closed |
//! | panic in a handler | 500, connection closed |
//!
//! Connections are limited in [`crate::listener`], request bodies in `request.rs` and responses in
//! `response.rs`.

use std::{
    convert::Infallible,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use axum::{
    Router,
    http::{HeaderValue, Method, Request, StatusCode, Version, header},
    response::{IntoResponse as _, Response},
};
use futures_util::{FutureExt as _, future::BoxFuture};
use hyper::{
    body::Incoming,
    server::conn::http1,
    service::{Service as _, service_fn},
};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tokio::{
    net::TcpListener,
    sync::watch,
    time::{Instant, sleep},
};

use crate::{
    http::{
        HttpGateway, calls::CALLS, gateway::with_standard_headers, problem::HttpProblem, response,
    },
    listener::{CLOSE_GRACE, Socket, accept},
    metrics::GATEWAY_METRICS,
    quota::{Quotas, connections::ConnectionHandle},
};

/// The maximum size of a request head. A 1 KiB key triples in size when escaped, and a context may
/// be 8 KiB.
pub(crate) const HEAD_BYTES_MAX: usize = 32 << 10;

/// The timeout for receiving a request head, measured from the end of the previous response. It
/// exceeds the time for which load balancers reuse an idle connection, which is 600 s in Google
/// Cloud, so that they never send a request on a connection that is being closed.
const HEAD_TIMEOUT: Duration = Duration::from_secs(620);

/// Serves requests until `stop` completes. It then stops accepting connections, ends event streams
/// and waits for requests in progress. Dropping the future closes the remaining connections.
///
/// The futures are boxed so that the gateway is compiled in this crate, which is optimized, and not
/// in the caller's.
pub fn serve(
    gateway: Arc<HttpGateway>,
    listener: TcpListener,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    let router = gateway.clone().router();
    let signals = gateway.signals();
    let serve = move |socket, connection| serve_connection(socket, connection, router, signals);
    Box::pin(
        async move { accept(listener, gateway.https.clone(), &gateway.closing, stop, serve).await },
    )
}

/// Serves one connection that was not accepted by a listener, e.g. an in-memory one. It has quotas
/// of its own.
pub fn serve_socket(gateway: Arc<HttpGateway>, socket: Box<dyn Socket>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let slot = Quotas::admit_alone().await;
        let signals = gateway.signals();
        serve_connection(socket, slot.handle(), gateway.router(), signals).await;
    })
}

/// The stages of a shutdown, as a connection sees them.
#[derive(Clone)]
struct ShutdownSignals {
    is_draining: Arc<AtomicBool>,
    closing: watch::Receiver<bool>,
}

impl HttpGateway {
    fn signals(&self) -> ShutdownSignals {
        ShutdownSignals { is_draining: self.is_draining.clone(), closing: self.closing.subscribe() }
    }
}

/// Serves all requests on one connection.
async fn serve_connection(
    socket: Box<dyn Socket>,
    connection: ConnectionHandle,
    router: Router,
    ShutdownSignals { is_draining, mut closing }: ShutdownSignals,
) {
    let service = service_fn(move |request| {
        let is_draining = is_draining.clone();
        respond(router.clone(), connection.clone(), request).map(move |mut response| {
            // `Connection: close` lets the client reconnect without losing a request.
            if is_draining.load(Relaxed) {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(header::CONNECTION, close);
            }
            Ok::<_, Infallible>(response)
        })
    });
    let connection_future = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .writev(true) // hyper must hold the charged bytes of a response, not a copy
        .serve_connection(TokioIo::new(socket), service);
    let mut connection_future = pin!(connection_future);
    let grace_ended = async {
        let _ = closing.wait_for(|is_closing| *is_closing).await;
        sleep(CLOSE_GRACE).await;
    };
    // disconnects and protocol errors affect only this client
    tokio::select! { biased;
        _ = connection_future.as_mut() => return,
        () = grace_ended => {}
    }
    connection_future.as_mut().graceful_shutdown();
    let _ = connection_future.await;
}

/// Passes a request to the router, and charges the response to the client.
async fn respond(
    router: Router,
    connection: ConnectionHandle,
    mut request: Request<Incoming>,
) -> Response {
    let busy = connection.busy();
    let is_read = request.method().is_safe();
    let measured = MeasuredRequest::begin(&request);
    let is_proxied = request.version() == Version::HTTP_10; // the default of nginx
    request.extensions_mut().insert(connection.clone());
    let routed = async { TowerToHyperService::new(router).call(request).await };
    let response = match AssertUnwindSafe(routed).catch_unwind().await {
        Ok(Ok(response)) => response,
        Err(_) => {
            connection.quotas().record_panic("an HTTP request");
            let detail = "the gateway failed to handle the request; its log has the details";
            let problem =
                HttpProblem::new(StatusCode::INTERNAL_SERVER_ERROR, "gateway error", detail)
                    .with_header(header::CONNECTION, HeaderValue::from_static("close"));
            if is_read { problem } else { problem.with_unknown_effect() }.into_response()
        }
    };
    let mut response =
        with_standard_headers(response::charge(response, connection.account(), is_read, busy));
    if is_proxied {
        response::fit_headers_to_proxy(response.headers_mut());
    }
    measured.finish(&response);
    response
}

/// A request that is counted in the metrics when its response is ready, unless it is a probe.
pub(super) struct MeasuredRequest(Option<(Method, Instant)>);

impl MeasuredRequest {
    pub(super) fn begin(request: &Request<Incoming>) -> MeasuredRequest {
        let is_probe = matches!(request.uri().path(), "/livez" | "/readyz");
        MeasuredRequest((!is_probe).then(|| (request.method().clone(), Instant::now())))
    }

    pub(super) fn finish(self, response: &Response) {
        // The calls of a batch are counted instead.
        if let Some((method, started)) = self.0
            && response.headers().get(header::CONTENT_TYPE).is_none_or(|kind| kind != CALLS)
        {
            GATEWAY_METRICS.record_request(&method, response.status(), started.elapsed());
        }
    }
}

#[cfg(test)]
mod tests;
