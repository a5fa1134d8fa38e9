//! The listener: what strangers can take up is bounded before a request is looked at.
//!
//! | what | bound | past it |
//! |---|---|---|
//! | connections | [`CONNECTIONS_MAX`] | a refusal at once; with TLS the connection ends |
//! | the handshake of TLS | 10 s; it counts as a connection from its start | the connection ends |
//! | a reader that takes nothing | 30 s | the connection ends |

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

/// Most connections at a moment.
pub const CONNECTIONS_MAX: usize = 2048;

/// How long a handshake of TLS may take.
const HANDSHAKE_LIMIT: Duration = Duration::from_secs(10);

/// How long a reader may take nothing of what is sent to him.
const STALLED_LIMIT: Duration = Duration::from_secs(30);

/// How long requests may take to end when the door closes.
const CLOSING_LIMIT: Duration = Duration::from_secs(5);

/// The pause after a failed accept: there are no more file descriptors, for example.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A connection, with or without TLS.
pub trait Socket: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Socket for S {}

/// Runs `serve` for each connection until `stop`. Then it accepts no more, sets `closing`, and gives the connections a moment to end.
/// `full` is sent to whoever is one too many.
pub async fn accept<Served: Future<Output = ()> + Send>(
    listener: TcpListener,
    tls: Option<Https>,
    full: &[u8],
    closing: &watch::Sender<bool>,
    stop: impl Future<Output = ()>,
    serve: impl FnOnce(Box<dyn Socket>) -> Served + Clone + Send + 'static,
) {
    let mut connections = JoinSet::new();
    let mut renewal = JoinSet::new(); // it ends with us
    if let Some(tls) = &tls {
        renewal.spawn(tls.clone().follow_files());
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
                    let _ = socket.into_std().and_then(|mut socket| socket.write_all(full));
                }
            }
            Ok((socket, _)) => {
                let _ = socket.set_nodelay(true); // slower without, and no worse
                let (tls, serve) = (tls.clone(), serve.clone());
                connections.spawn(async move {
                    if let Some(socket) = handshake(tls, Patient::new(socket)).await {
                        serve(socket).await;
                    }
                });
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
    drop(listener);
    closing.send_replace(true);
    let _ =
        timeout(CLOSING_LIMIT, async { while connections.join_next().await.is_some() {} }).await;
}

/// None if the handshake fails or takes too long.
async fn handshake(tls: Option<Https>, socket: impl Socket + 'static) -> Option<Box<dyn Socket>> {
    match tls {
        None => Some(Box::new(socket)),
        Some(tls) => Some(Box::new(timeout(HANDSHAKE_LIMIT, tls.accept(socket)).await.ok()?.ok()?)),
    }
}

/// A socket that gives up a reader who takes nothing.
struct Patient {
    socket: TcpStream,
    /// When to give up, if a write waits.
    until: Pin<Box<Sleep>>,
    waits: bool,
}

impl Patient {
    fn new(socket: TcpStream) -> Self {
        Patient { socket, until: Box::pin(sleep(STALLED_LIMIT)), waits: false }
    }

    fn bounded<T>(
        &mut self,
        context: &mut Context<'_>,
        wrote: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let waited = std::mem::replace(&mut self.waits, wrote.is_pending());
        if wrote.is_ready() {
            return wrote;
        }
        if !waited {
            self.until.as_mut().reset(Instant::now() + STALLED_LIMIT);
        }
        self.until.as_mut().poll(context).map(|()| Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Patient {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for Patient {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.bounded(context, wrote)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let wrote = Pin::new(&mut self.socket).poll_write_vectored(context, bytes);
        self.bounded(context, wrote)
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

    /// Whoever connects and says nothing takes up a place for a moment only.
    #[tokio::test(start_paused = true)]
    async fn a_handshake_is_given_up() {
        let folder = tempfile::tempdir().expect("a folder");
        let [certificate, key] = ["certificate", "key"].map(|name| folder.path().join(name));
        let made = rcgen::generate_simple_self_signed(["a".to_owned()]).expect("a certificate");
        std::fs::write(&certificate, made.cert.pem()).expect("writable");
        std::fs::write(&key, made.signing_key.serialize_pem()).expect("writable");
        std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).expect("ours");
        let https = Https::load(&certificate, &key).expect("good files");

        let (socket, _silent) = tokio::io::duplex(1024);
        let began = Instant::now();
        assert!(handshake(Some(https), socket).await.is_none());
        assert_eq!(began.elapsed().as_secs(), HANDSHAKE_LIMIT.as_secs());
    }
}
