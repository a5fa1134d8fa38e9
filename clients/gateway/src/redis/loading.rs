//! Answers Redis commands while the gateway waits for its cluster or for the buckets of its
//! databases.

use std::{io, time::Duration};

use atoll_transport::Https;
use bytes::BytesMut;
use futures_util::future::BoxFuture;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpListener,
    sync::watch,
    time::timeout,
};

use crate::{
    listener::{Socket, accept},
    redis::protocol::RespParser,
};

/// The reply to every command. Client libraries recognize the code and retry.
const LOADING: &[u8] = b"-LOADING the gateway is waiting for the cluster; see its log\r\n";

/// The lifetime of a connection, and the amount of input after which it is closed. No client is
/// authenticated.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(60);
const INPUT_BYTES_MAX: u64 = 64 << 10;

/// Rejects every command until `stop` completes. It then closes the connections, so that their
/// clients reconnect and authenticate.
pub fn serve_loading(
    listener: TcpListener,
    tls: Option<Https>,
    stop: BoxFuture<'_, ()>,
) -> BoxFuture<'_, ()> {
    let (closing, mut is_closing) = watch::channel(false);
    let serve = move |socket, _| async move {
        tokio::select! { biased;
            _ = is_closing.wait_for(|is_closing| *is_closing) => {}
            // a broken socket concerns only its client
            _ = timeout(CONNECTION_TIMEOUT, reject_commands(socket)) => {}
        }
    };
    Box::pin(async move { accept(listener, tls, &closing, stop, serve).await })
}

async fn reject_commands(socket: Box<dyn Socket>) -> io::Result<()> {
    let mut socket = socket.take(INPUT_BYTES_MAX);
    let mut parser = RespParser::default();
    let mut input = BytesMut::new();
    while socket.read_buf(&mut input).await? > 0 {
        while parser.next(&mut input).map_err(|_| io::ErrorKind::InvalidData)?.is_some() {
            socket.get_mut().write_all(LOADING).await?;
        }
        socket.get_mut().flush().await?;
    }
    Ok(())
}
