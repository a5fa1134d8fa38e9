//! The monitoring port: `/livez`, `/readyz` and `/metrics` over plain HTTP.
//!
//! It requires no token and accepts any `Host`, so it reveals no keys, values or user names, and
//! the name of a bucket only to an API token that may read it. A connection carries one request. At
//! the connection limit the oldest one is closed, so idle connections cannot keep a probe out.

use std::{collections::VecDeque, net::SocketAddr, sync::Arc, time::Duration};

use atoll_gateway::service::bind_tcp;
use hyper::{
    Method, Request, Response, StatusCode,
    body::Incoming,
    header::{self},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::TokioIo;
use tokio::{
    net::{TcpListener, TcpStream},
    task::{JoinHandle, yield_now},
    time::{sleep, timeout},
};

use crate::process::Process;

const CONNECTIONS_MAX: usize = 32;

/// The lifetime of a connection, which is the default scrape timeout of Prometheus.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a request head.
const HEAD_BYTES_MAX: usize = 16 << 10;

/// The delay after a failed bind or accept.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Serves `socket`, or binds `address` as soon as that is possible. Never returns.
pub(crate) async fn serve(
    process: Arc<Process>,
    address: SocketAddr,
    mut socket: Option<std::net::TcpListener>,
) {
    let mut has_warned = false;
    let listener = loop {
        match socket.take().map_or_else(|| bind_tcp(address), Ok).and_then(TcpListener::from_std) {
            Ok(listener) => break listener,
            Err(_) if has_warned => {}
            Err(error) => tracing::warn!(
                %address,
                %error,
                "cannot open the monitoring port; retrying. Set monitoring_listen to use another"
            ),
        }
        has_warned = true;
        sleep(RETRY_DELAY).await;
    };
    let address = listener.local_addr().unwrap_or(address);
    tracing::info!(%address, "serving /livez, /readyz and /metrics");
    let mut connections: VecDeque<JoinHandle<()>> = VecDeque::new();
    loop {
        let Ok((socket, _)) = listener.accept().await else {
            sleep(RETRY_DELAY).await; // The process is probably out of file descriptors.
            continue;
        };
        connections.retain(|connection| !connection.is_finished());
        if connections.len() == CONNECTIONS_MAX {
            connections.pop_front().expect("the queue is full").abort();
        }
        connections.push_back(tokio::spawn(serve_connection(process.clone(), socket)));
        // Let the connection run before a burst of newer ones can evict it.
        yield_now().await;
    }
}

async fn serve_connection(process: Arc<Process>, socket: TcpStream) {
    let connection = http1::Builder::new()
        .keep_alive(false)
        .half_close(true) // `nc` closes its side after the request
        .max_buf_size(HEAD_BYTES_MAX)
        .serve_connection(TokioIo::new(socket), service_fn(|request| respond(&process, request)));
    // Disconnects and protocol errors affect only this client.
    let _ = timeout(CONNECTION_TIMEOUT, connection).await;
}

async fn respond(
    process: &Process,
    request: Request<Incoming>,
) -> hyper::http::Result<Response<String>> {
    let probe = |result: Result<(), String>| match result {
        Ok(()) => (StatusCode::OK, "ok\n".into()),
        Err(reason) => (StatusCode::SERVICE_UNAVAILABLE, reason + "\n"),
    };
    let mut content_type = "text/plain; charset=utf-8";
    let (status, body) = match request.uri().path() {
        _ if !matches!(*request.method(), Method::GET | Method::HEAD) => {
            (StatusCode::METHOD_NOT_ALLOWED, "use GET or HEAD\n".into())
        }
        "/livez" => probe(process.liveness()),
        "/readyz" => probe(process.readiness()),
        "/metrics" => {
            content_type = atoll_metrics::CONTENT_TYPE;
            (StatusCode::OK, process.metrics(bearer_token(&request)).await)
        }
        _ => (StatusCode::NOT_FOUND, "this port serves /livez, /readyz and /metrics\n".into()),
    };
    let response = Response::builder()
        .status(status)
        .header(header::CONTENT_TYPE, content_type)
        .header(header::CACHE_CONTROL, "no-store")
        .header(header::ALLOW, "GET, HEAD");
    response.body(body)
}

fn bearer_token(request: &Request<Incoming>) -> Option<&str> {
    let (scheme, token) =
        request.headers().get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}
