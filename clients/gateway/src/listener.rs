//! Accepts connections, and closes those that are dead, stalled or in the way of new ones.
//!
//! | event | result |
//! |---|---|
//! | connection limit reached | another connection is closed; see `quota/connections.rs` |
//! | TLS handshake incomplete after 10 s | connection closed |
//! | client reads nothing for 30 s | connection closed |
//! | client's host silent for 60 s | connection closed |
//! | panic while serving | connection closed |

use std::{
    io,
    net::SocketAddr,
    panic::AssertUnwindSafe,
    pin::{Pin, pin},
    task::{Context, Poll},
    time::Duration,
};

use atoll_transport::Https;
use futures_util::{FutureExt as _, future::BoxFuture};
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::watch,
    task::JoinSet,
    time::{Sleep, sleep, timeout},
};

use crate::quota::{
    Quotas,
    connections::{ConnectionHandle, ConnectionSlot},
    window::adjust_window,
};

/// The length of the kernel's queue of connections that have not been accepted yet.
pub(crate) const BACKLOG: i32 = 8192;

/// TCP keepalive probes start after half of this time. A connection is closed when probes or data
/// have not been acknowledged for this long.
const DEAD_PEER_TIMEOUT: Duration = Duration::from_secs(60);

/// The unsent bytes that the kernel may hold per connection. By default it takes megabytes, which
/// would not be charged to a client that does not read.
#[cfg(target_os = "linux")]
const UNSENT_BYTES_MAX: u32 = 64 << 10;

/// The timeout of a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The time after which a connection is closed if the client reads nothing.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The time for which open connections still accept requests after the port has closed. It covers
/// requests that are in transit, and lets busy HTTP clients learn that their connection ends.
pub(crate) const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// The delay after a failed accept, e.g. when the process is out of file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// A connection, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// Runs `serve` for each connection until `stop` completes. It then stops accepting, sets `closing`
/// and waits for the connections to end. Dropping the future closes them.
pub(crate) async fn accept<Served: Future<Output = ()> + Send + 'static>(
    listener: TcpListener,
    tls: Option<Https>,
    closing: &watch::Sender<bool>,
    stop: impl Future<Output = ()>,
    serve: impl FnOnce(Box<dyn Socket>, ConnectionHandle) -> Served + Clone + Send + Sync + 'static,
) {
    let mut connections = JoinSet::new();
    let mut background = JoinSet::new(); // aborted when this function returns
    background.spawn(adjust_window(Quotas::of_process().clone()));
    if let Some(tls) = &tls {
        background.spawn(tls.clone().watch_files());
    }
    #[expect(clippy::async_yields_async, reason = "the caller spawns the admitted connection")]
    let start = |socket: TcpStream, peer: SocketAddr| {
        let tls = tls.clone();
        let serve = serve.clone();
        async move {
            if let Err(error) = configure(&socket) {
                tracing::debug!(%error, "cannot set the options of a connection");
            }
            let slot = Quotas::of_process().admit(peer.ip()).await;
            let connection = slot.handle();
            Box::pin(supervise(slot, async move {
                let socket = WriteTimeoutStream { socket, deadline: None };
                if let Some(socket) = handshake(tls, socket).await {
                    serve(socket, connection).await;
                }
            })) as BoxFuture<'static, ()>
        }
    };
    let mut stop = pin!(stop);
    loop {
        let accepted = tokio::select! { biased;
            () = &mut stop => break,
            Some(_) = connections.join_next() => continue,
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok((socket, peer)) => drop(connections.spawn(start(socket, peer).await)),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    let queued = close_listener(listener);
    closing.send_replace(true);
    for (socket, peer) in queued {
        connections.spawn(start(socket, peer).await);
    }
    while connections.join_next().await.is_some() {}
}

/// Closes a listener and returns the connections in its queue. The kernel would reset them,
/// although their clients may already have sent a request.
fn close_listener(listener: TcpListener) -> Vec<(TcpStream, SocketAddr)> {
    let Ok(listener) = listener.into_std() else { return Vec::new() };
    let accept = || {
        let (socket, peer) = listener.accept().ok()?;
        socket.set_nonblocking(true).ok()?;
        Some((TcpStream::from_std(socket).ok()?, peer))
    };
    std::iter::from_fn(accept).take(BACKLOG as usize).collect()
}

/// Runs the future that owns a connection until it completes or panics, or until the connection is
/// evicted. Everything that the future has reserved is released when it is dropped.
pub(crate) async fn supervise(mut slot: ConnectionSlot, served: impl Future<Output = ()>) {
    let has_panicked = tokio::select! { biased;
        () = slot.evicted() => false,
        outcome = AssertUnwindSafe(served).catch_unwind() => outcome.is_err(),
    };
    if has_panicked {
        slot.handle().quotas().record_panic("a connection");
    }
}

/// Sets the TCP options of an accepted connection.
fn configure(socket: &TcpStream) -> io::Result<()> {
    let socket = SockRef::from(socket);
    socket.set_tcp_nodelay(true)?;
    let keepalive = TcpKeepalive::new().with_time(DEAD_PEER_TIMEOUT / 2);
    socket.set_tcp_keepalive(&keepalive.with_interval(DEAD_PEER_TIMEOUT / 6).with_retries(3))?;
    #[cfg(target_os = "linux")]
    {
        // keepalive alone does not apply while data, such as a heartbeat, is unacknowledged
        socket.set_tcp_user_timeout(Some(DEAD_PEER_TIMEOUT))?;
        socket.set_tcp_notsent_lowat(UNSENT_BYTES_MAX)?;
    }
    Ok(())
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
    deadline: Option<Pin<Box<Sleep>>>,
}

impl WriteTimeoutStream {
    fn with_timeout<T>(
        &mut self,
        context: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.deadline = None;
            return result;
        }
        self.deadline
            .get_or_insert_with(|| Box::pin(sleep(WRITE_TIMEOUT)))
            .poll_unpin(context)
            .map(|()| Err(io::ErrorKind::TimedOut.into()))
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

    use tokio::time::Instant;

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
