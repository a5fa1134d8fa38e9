//! Accepts connections and limits what unauthenticated peers can consume.
//!
//! | resource | limit | when exceeded |
//! |---|---|---|
//! | connections | [`CONNECTIONS_MAX`] | rejected immediately (with TLS, closed) |
//! | TLS handshake | 10 s; counts as a connection | connection closed |
//! | client that does not read | 30 s | connection closed |

use std::{
    io::{self, Write as _},
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use atoll_transport::Https;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{Instant, Sleep, sleep, timeout},
};

/// The maximum number of concurrent connections.
pub const CONNECTIONS_MAX: usize = 2048;

/// The timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time after which a connection is closed if the client reads nothing.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The grace period for requests in progress at shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay after a failed accept, e.g. when the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A connection, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// Runs `serve` for each connection until `stop` completes. It then stops accepting, sets `closing`
/// and waits briefly for the connections to end. `rejection` is sent to clients that exceed the
/// connection limit.
pub async fn accept<Served: Future<Output = ()> + Send>(
    listener: TcpListener,
    tls: Option<Https>,
    rejection: &[u8],
    closing: &watch::Sender<bool>,
    stop: impl Future<Output = ()>,
    serve: impl FnOnce(Box<dyn Socket>) -> Served + Clone + Send + 'static,
) {
    let mut connections = JoinSet::new();
    let mut renewal = JoinSet::new(); // aborted when this function returns
    if let Some(tls) = &tls {
        renewal.spawn(tls.clone().watch_files());
    }
    let mut stop = pin!(stop);
    loop {
        let accepted = tokio::select! { biased;
            () = &mut stop => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((socket, _)) if connections.len() >= CONNECTIONS_MAX => {
                if tls.is_none() {
                    // not `try_write`: the runtime does not know yet that a new socket is writable
                    let _ = socket.into_std().and_then(|mut socket| socket.write_all(rejection));
                }
            }
            Ok((socket, _)) => {
                let _ = socket.set_nodelay(true); // a failure only costs latency
                let (tls, serve) = (tls.clone(), serve.clone());
                connections.spawn(async move {
                    if let Some(socket) = handshake(tls, WriteTimeoutStream::new(socket)).await {
                        serve(socket).await;
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    drop(listener);
    closing.send_replace(true);
    let _ =
        timeout(SHUTDOWN_TIMEOUT, async { while connections.join_next().await.is_some() {} }).await;
}

/// Performs the TLS handshake, if TLS is enabled. Returns `None` on failure or timeout.
async fn handshake(tls: Option<Https>, socket: impl Socket + 'static) -> Option<Box<dyn Socket>> {
    match tls {
        None => Some(Box::new(socket)),
        Some(tls) => {
            Some(Box::new(timeout(HANDSHAKE_TIMEOUT, tls.accept(socket)).await.ok()?.ok()?))
        }
    }
}

/// A TCP stream whose writes time out if the client stops reading.
struct WriteTimeoutStream {
    socket: TcpStream,
    /// The deadline of the blocked write, if there is one.
    deadline: Pin<Box<Sleep>>,
    is_blocked: bool,
}

impl WriteTimeoutStream {
    fn new(socket: TcpStream) -> Self {
        WriteTimeoutStream { socket, deadline: Box::pin(sleep(WRITE_TIMEOUT)), is_blocked: false }
    }

    fn with_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let was_blocked = std::mem::replace(&mut self.is_blocked, result.is_pending());
        if result.is_ready() {
            return result;
        }
        if !was_blocked {
            self.deadline.as_mut().reset(Instant::now() + WRITE_TIMEOUT);
        }
        self.deadline.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for WriteTimeoutStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for WriteTimeoutStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.with_timeout(context, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.socket).poll_write_vectored(context, bytes);
        self.with_timeout(context, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stalled_tls_handshake_times_out() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let [certificate, key] = ["certificate", "key"].map(|name| dir.path().join(name));
        let generated =
            rcgen::generate_simple_self_signed(["a".to_owned()]).expect("a certificate");
        std::fs::write(&certificate, generated.cert.pem()).expect("writable");
        std::fs::write(&key, generated.signing_key.serialize_pem()).expect("writable");
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600))
            .expect("the test owns the file");
        let https = Https::load(&certificate, &key).expect("valid certificate and key");

        let (socket, _idle_peer) = tokio::io::duplex(1024);
        let started = Instant::now();
        assert!(handshake(Some(https), socket).await.is_none());
        assert_eq!(started.elapsed().as_secs(), HANDSHAKE_TIMEOUT.as_secs());
    }
}
