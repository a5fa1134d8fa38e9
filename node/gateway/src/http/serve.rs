//! The socket: what strangers can take up is bounded before a request is looked at.
//!
//! | what | bound | past it |
//! |---|---|---|
//! | the head of a request | [`HEAD_BYTES_MAX`], within [`HEAD_LIMIT`] | 431; the connection ends |
//! | an idle connection | [`HEAD_LIMIT`] | it ends |
//!
//! Connections are bounded in [`crate::listener`], bodies in `request.rs`, streams of events in `door.rs`.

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
    http::Door,
    listener::{Socket, accept},
};

/// Longest head of a request: a key of 1 KiB is three times as long when it is escaped, and a context may have 8 KiB.
const HEAD_BYTES_MAX: usize = 32 << 10;

/// How long a head may take to arrive, from the end of the request before.
const HEAD_LIMIT: Duration = Duration::from_secs(60);

/// Said to whoever is one too many.
const FULL: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\nRetry-After: 1\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";

/// Answers requests until `stop`. Then it takes no new ones, ends streams of events, and gives the others a moment.
///
/// The futures are boxed so that the gateway is compiled in this crate, which is optimized, and not
/// in the caller's.
pub fn serve(door: Arc<Door>, listener: TcpListener, stop: BoxFuture<'_, ()>) -> BoxFuture<'_, ()> {
    let router = door.clone().router();
    let closing = door.closing.subscribe();
    let serve = move |socket| connection(socket, router, closing);
    Box::pin(
        async move { accept(listener, door.https.clone(), FULL, &door.closing, stop, serve).await },
    )
}

/// One connection, from its first request to its last.
async fn connection(socket: Box<dyn Socket>, router: Router, mut closing: watch::Receiver<bool>) {
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_LIMIT)
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), TowerToHyperService::new(router));
    let mut served = pin!(served);
    // that a caller goes away, or speaks no HTTP, is his affair
    tokio::select! { biased;
        _ = served.as_mut() => return,
        _ = closing.wait_for(|closes| *closes) => served.as_mut().graceful_shutdown(),
    }
    let _ = served.await;
}
