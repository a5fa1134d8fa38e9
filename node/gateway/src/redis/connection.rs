//! One connection: its buffers, and pipelining.
//!
//! Pipelined commands run in batches. A batch is a run of commands on data of which none writes a key that another one names;
//! they run concurrently and are answered in order. Every other command runs alone.
//!
//! Many clients send a whole pipeline before they read a reply. So the door goes on reading while replies wait, up to its
//! memory budget: if it stopped, both sides would wait for ever.

use std::{io, time::Duration};

use crate::listener::Socket;
use bytes::BytesMut;
use futures_util::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    time::{Instant, sleep_until, timeout},
};

use crate::redis::{
    Door,
    budget::Reservation,
    commands::Call,
    error::{Error, Result},
    protocol::Parser,
    reply::Reply,
    session::Session,
};

/// Most keys in a batch of several commands.
const BATCH_KEYS_MAX: usize = 32;

/// No further command begins while so many bytes of replies wait. A few kilobytes of GETs can ask for more than the budget.
const OUTPUT_PAUSE_BYTES: usize = 16 << 20;

/// The room that each read from the socket has.
const READ_BYTES: usize = 16 << 10;

/// How long a connection may stay without a valid token, and how much it may buffer meanwhile.
const STRANGER_LIMIT: Duration = Duration::from_secs(60);
const STRANGER_BYTES_MAX: usize = 64 << 10;

/// How long input is discarded after the last reply. Closing a socket with unread input would discard that reply.
const LINGER_LIMIT: Duration = Duration::from_secs(2);

struct Connection<'a> {
    session: Session<'a>,
    parser: Parser,
    input: BytesMut,
    output: BytesMut,
    /// The most that `output` has held since it was empty. Sending a part frees nothing.
    output_peak: usize,
    memory: Reservation<'a>,
}

/// Serves a connection until either side ends it.
pub(crate) async fn serve(door: &Door, socket: Box<dyn Socket>) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(socket);
    let mut connection = Connection {
        session: Session::new(door),
        parser: Parser::default(),
        input: BytesMut::new(),
        output: BytesMut::new(),
        output_peak: 0,
        memory: door.budget.reserve(),
    };
    let mut closing = door.closing.subscribe();
    let mut stranger_until = Instant::now() + STRANGER_LIMIT;
    let mut is_flushed = true;
    while !connection.session.has_quit {
        let is_stranger = connection.session.login.is_none();
        connection.input.reserve(READ_BYTES);
        let mut limited = (&mut reader).take(READ_BYTES as u64);
        let mut received = tokio::select! { biased;
            _ = closing.changed() => break,
            () = sleep_until(stranger_until), if is_stranger => return Ok(()),
            sent = send(&mut writer, &mut connection.output), if !is_flushed => sent.map(|()| None)?,
            read = limited.read_buf(&mut connection.input) => Some(read?),
        };
        if !is_stranger {
            stranger_until = Instant::now() + STRANGER_LIMIT;
        }
        if received == Some(0) && !is_flushed {
            // the client sends no more, but commands may wait behind the replies
            received = send(&mut writer, &mut connection.output).await.map(|()| None)?;
        }
        let outcome = match received {
            Some(0) => break,
            Some(_) => connection.answer_input().await,
            None if connection.input.is_empty() => connection.release_buffers(),
            None => match connection.release_buffers() {
                Ok(()) => connection.answer_input().await,
                failed => failed,
            },
        };
        is_flushed = received.is_none() && connection.output.is_empty();
        if let Err(fatal) = outcome {
            Reply::Error(fatal).encode(connection.session.protocol, &mut connection.output);
            break;
        }
    }
    send(&mut writer, &mut connection.output).await?;
    writer.shutdown().await?;
    timeout(LINGER_LIMIT, tokio::io::copy(&mut reader, &mut tokio::io::sink())).await?.map(drop)
}

/// Safe to cancel: `output` keeps what was not written.
async fn send(writer: &mut (impl AsyncWrite + Unpin), output: &mut BytesMut) -> io::Result<()> {
    writer.write_all_buf(output).await?;
    writer.flush().await
}

impl Connection<'_> {
    /// Answers the complete commands in the input, up to [`OUTPUT_PAUSE_BYTES`]. An error ends the connection.
    async fn answer_input(&mut self) -> Result<()> {
        let mut batch = Vec::new();
        while !self.session.has_quit
            && !*self.session.door.closing.borrow()
            && self.output.len() < OUTPUT_PAUSE_BYTES
        {
            let words = match self.parser.next(&mut self.input) {
                Ok(Some(words)) => words,
                Ok(None) => break,
                Err(malformed) => return self.run_batch(&mut batch).await.and(Err(malformed)),
            };
            match self.session.admit(words) {
                Ok(call) if call.is_on_data() && self.session.multi.is_none() => {
                    if !fits(&batch, &call) {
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
        self.account(0)
    }

    async fn run_batch(&mut self, batch: &mut Vec<Call>) -> Result<()> {
        let replies = join_all(batch.drain(..).map(|call| self.session.run_on_data(call))).await;
        replies.into_iter().try_for_each(|reply| self.push(&reply.into()))
    }

    fn push(&mut self, reply: &Reply) -> Result<()> {
        // the command has run, and so have the others of its batch
        self.account(reply.bytes()).map_err(|error| Error::uncertain(error.0))?;
        reply.encode(self.session.protocol, &mut self.output);
        Ok(())
    }

    /// Buffers never shrink, so an idle connection would keep the memory of its largest command.
    fn release_buffers(&mut self) -> Result<()> {
        self.output_peak = 0;
        for buffer in [&mut self.input, &mut self.output] {
            if buffer.len() <= READ_BYTES && buffer.try_reclaim(4 * READ_BYTES) {
                *buffer = BytesMut::from(&buffer[..]);
            }
        }
        self.account(0)
    }

    /// Reserves what the connection holds, and `more`.
    fn account(&mut self, more: usize) -> Result<()> {
        self.output_peak = self.output_peak.max(self.output.len() + more);
        let queued = self.session.multi.as_ref().map_or(0, |multi| multi.bytes);
        let bytes = self.input.len() + self.parser.bytes + queued + self.output_peak;
        if self.session.login.is_none() && bytes > STRANGER_BYTES_MAX {
            return Err(Error::NO_AUTH);
        }
        self.memory.resize(bytes)
    }
}

/// Whether a command may run concurrently with a batch.
fn fits(batch: &[Call], call: &Call) -> bool {
    let keys: usize = batch.iter().chain([call]).map(|call| call.keys().len().max(1)).sum();
    let conflicts = |other: &Call| {
        (call.writes() || other.writes())
            && call.keys().any(|key| other.keys().any(|its| its == key))
    };
    keys <= BATCH_KEYS_MAX && !batch.iter().any(conflicts)
}
