//! Serves HTTP connections and limits what unauthenticated peers can consume.
//!
//! | resource | limit | when exceeded |
//! |---|---|---|
//! | request head | [`HEAD_BYTES_MAX`], within [`HEAD_TIMEOUT`] | 431, connection closed |
//! | idle connection | [`HEAD_TIMEOUT`] | connection closed |
//!
//! Connections are limited in [`crate::listener`], bodies in `request.rs` and event streams in
//! `gateway.rs`.

use std::{pin::pin, sync::Arc, time::Duration};

use axum::Router;
use futures_util::future::BoxFuture;
use hyper::server::conn::http1;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    service::TowerToHyperService,
};
use tokio::{net::TcpListener, sync::watch};

use crate::{
    http::HttpGateway,
    listener::{Socket, accept},
};

/// The maximum size of a request head. A 1 KiB key triples in size when escaped, and a context may
/// be 8 KiB.
const HEAD_BYTES_MAX: usize = 32 << 10;

/// The timeout for receiving a request head, measured from the end of the previous request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(60);

/// The response sent when the connection limit is reached.
const TOO_MANY_CONNECTIONS: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

/// Serves requests until `stop` completes. It then stops accepting connections, ends event streams
/// and waits briefly for requests in progress.
///
/// The futures are boxed so that the gateway is compiled in this crate, which is optimized, and not
/// in the caller's.
pub fn serve(
    gateway: Arc<HttpGateway>,
    listener: TcpListener,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    let router = gateway.clone().router();
    let closing = gateway.closing.subscribe();
    let serve = move |socket| serve_connection(socket, router, closing);
    Box::pin(async move {
        accept(listener, gateway.https.clone(), TOO_MANY_CONNECTIONS, &gateway.closing, stop, serve)
            .await
    })
}

/// Serves all requests on one connection.
async fn serve_connection(
    socket: Box<dyn Socket>,
    router: Router,
    mut closing: watch::Receiver<bool>,
) {
    let connection_future = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), TowerToHyperService::new(router));
    let mut connection_future = pin!(connection_future);
    // disconnects and protocol errors affect only this client
    tokio::select! { biased;
        _ = connection_future.as_mut() => return,
        _ = closing.wait_for(|is_closing| *is_closing) => connection_future.as_mut().graceful_shutdown(),
    }
    let _ = connection_future.await;
}
