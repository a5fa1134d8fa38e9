//! Connection buffering and pipelining.
//!
//! Pipelined commands run in batches. A batch is a sequence of data commands in which no command
//! writes a key that another one uses. They run concurrently and their replies are sent in order.
//! Every other command runs alone.
//!
//! Many clients send a whole pipeline before they read a reply. To avoid a deadlock, the gateway
//! keeps reading while replies are pending, up to its memory budget.

use std::{io, time::Duration};

use crate::{listener::Socket, quota::connections::ConnectionHandle};
use bytes::BytesMut;
use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    time::{Instant, sleep_until, timeout},
};

use crate::redis::{
    RedisGateway,
    budget::MemoryReservation,
    commands::CommandCall,
    error::{RedisError, RedisResult},
    protocol::RespParser,
    reply::RespReply,
    session::RedisSession,
};

/// The maximum number of keys in a batch of several commands.
const BATCH_KEYS_MAX: usize = 32;

/// No new command starts while this many bytes of replies are pending. A few kilobytes of GETs can
/// produce more output than the budget allows.
const OUTPUT_PAUSE_BYTES: usize = 16 << 20;

/// The buffer size of each socket read.
const READ_BYTES: usize = 16 << 10;

/// The time and buffer limits of a connection without a valid token.
const AUTH_TIMEOUT: Duration = Duration::from_secs(60);
const UNAUTHENTICATED_BYTES_MAX: usize = 64 << 10;

/// The time for which input is discarded after the last reply. Closing a socket with unread input
/// would discard that reply.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

struct RedisConnection<'a> {
    session: RedisSession<'a>,
    parser: RespParser,
    input: BytesMut,
    output: BytesMut,
    /// The peak size of `output` since it was last empty. A partial send frees no memory.
    output_peak: usize,
    memory: MemoryReservation,
}

/// Serves a connection until either side ends it.
pub(crate) async fn serve(
    gateway: &RedisGateway,
    socket: Box<dyn Socket>,
    handle: ConnectionHandle,
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(socket);
    let mut connection = RedisConnection {
        session: RedisSession::new(gateway, handle.clone()),
        parser: RespParser::default(),
        input: BytesMut::new(),
        output: BytesMut::new(),
        output_peak: 0,
        memory: MemoryReservation::new(&handle),
    };
    let mut closing = gateway.closing.subscribe();
    let mut auth_deadline = Instant::now() + AUTH_TIMEOUT;
    let mut is_flushed = true;
    while !connection.session.has_quit {
        let is_unauthenticated = connection.session.login.is_none();
        connection.input.reserve(READ_BYTES);
        let mut limited = (&mut reader).take(READ_BYTES as u64);
        let mut received = tokio::select! { biased;
            _ = closing.changed() => break,
            () = sleep_until(auth_deadline), if is_unauthenticated => return Ok(()),
            sent = send(&mut writer, &mut connection.output), if !is_flushed => sent.map(|()| None)?,
            read = limited.read_buf(&mut connection.input) => Some(read?),
        };
        if !is_unauthenticated {
            auth_deadline = Instant::now() + AUTH_TIMEOUT;
        }
        if received == Some(0) && !is_flushed {
            // the client has closed its side, but buffered commands may still be pending
            received = send(&mut writer, &mut connection.output).await.map(|()| None)?;
        }
        let outcome = match received {
            Some(0) => break,
            Some(_) => connection.process_input().await,
            None if connection.input.is_empty() => connection.release_buffers(),
            None => match connection.release_buffers() {
                Ok(()) => connection.process_input().await,
                failed => failed,
            },
        };
        is_flushed = received.is_none() && connection.output.is_empty();
        if let Err(fatal) = outcome {
            RespReply::Error(fatal).encode(connection.session.protocol, &mut connection.output);
            break;
        }
    }
    send(&mut writer, &mut connection.output).await?;
    writer.shutdown().await?;
    timeout(LINGER_TIMEOUT, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await?.map(drop)
}

/// Writes and flushes `output`. Cancel-safe: unwritten bytes remain in `output`.
async fn send(writer: &mut (impl AsyncWrite + Unpin), output: &mut BytesMut) -> io::Result<()> {
    writer.write_all_buf(output).await?;
    writer.flush().await
}

impl RedisConnection<'_> {
    /// Runs the complete commands in the input until [`OUTPUT_PAUSE_BYTES`] of replies are pending.
    /// An error closes the connection.
    async fn process_input(&mut self) -> RedisResult<()> {
        let mut batch = Vec::new();
        while !self.session.has_quit
            && !*self.session.gateway.closing.borrow()
            && self.output.len() < OUTPUT_PAUSE_BYTES
        {
            let argv = match self.parser.next(&mut self.input) {
                Ok(Some(argv)) => argv,
                Ok(None) => break,
                Err(malformed) => return self.run_batch(&mut batch).await.and(Err(malformed)),
            };
            match self.session.admit(argv) {
                Ok(call) if call.is_data_command() && self.session.multi.is_none() => {
                    if !fits_in_batch(&batch, &call) {
                        self.run_batch(&mut batch).await?;
                    }
                    batch.push(call);
                }
                other => {
                    self.run_batch(&mut batch).await?;
                    let reply = Box::pin(self.session.run_alone(other)).await;
                    self.push(&reply.into())?;
                }
            }
        }
        self.run_batch(&mut batch).await?;
        self.update_reservation(0)
    }

    async fn run_batch(&mut self, batch: &mut Vec<CommandCall>) -> RedisResult<()> {
        let replies =
            join_all(batch.drain(..).map(|call| self.session.run_data_command(call))).await;
        replies.into_iter().try_for_each(|reply| self.push(&reply.into()))
    }

    fn push(&mut self, reply: &RespReply) -> RedisResult<()> {
        // the command has run, and so have the others of its batch
        self.update_reservation(reply.bytes()).map_err(|error| RedisError::uncertain(error.0))?;
        reply.encode(self.session.protocol, &mut self.output);
        Ok(())
    }

    /// Frees large buffers. They never shrink, so an idle connection would otherwise keep the
    /// memory of its largest command.
    fn release_buffers(&mut self) -> RedisResult<()> {
        self.output_peak = 0;
        for buffer in [&mut self.input, &mut self.output] {
            if buffer.len() <= READ_BYTES && buffer.try_reclaim(4 * READ_BYTES) {
                *buffer = BytesMut::from(&buffer[..]);
            }
        }
        self.update_reservation(0)
    }

    /// Reserves the connection's current memory usage plus `extra` bytes.
    fn update_reservation(&mut self, extra: usize) -> RedisResult<()> {
        self.output_peak = self.output_peak.max(self.output.len() + extra);
        let queued = self.session.multi.as_ref().map_or(0, |multi| multi.bytes);
        let bytes = self.input.len() + self.parser.bytes + queued + self.output_peak;
        if self.session.login.is_none() && bytes > UNAUTHENTICATED_BYTES_MAX {
            return Err(RedisError::NO_AUTH);
        }
        self.memory.resize(bytes)
    }
}

/// Returns true if a command may run concurrently with a batch.
fn fits_in_batch(batch: &[CommandCall], call: &CommandCall) -> bool {
    let keys: usize = batch.iter().chain([call]).map(|call| call.keys().len().max(1)).sum();
    let conflicts = |other: &CommandCall| {
        (call.writes() || other.writes())
            && call.keys().any(|key| other.keys().any(|other_key| other_key == key))
    };
    keys <= BATCH_KEYS_MAX && !batch.iter().any(conflicts)
}
