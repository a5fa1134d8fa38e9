//! The socket and buffers of a connection.
//!
//! Replies are sent and input is read while commands run. Many clients send a whole pipeline before
//! they read a reply, and send it again if either direction stalls for a few seconds.
//!
//! The end of the input does not mean that the client has gone, because `nc` and similar programs
//! close their side and wait for the replies. A client that has closed its socket resets the
//! connection when it receives the next reply.

use std::{
    future::pending,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use futures_util::FutureExt as _;
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadHalf, WriteHalf},
    sync::watch,
    time::timeout,
};

use crate::{
    listener::Socket,
    redis::{
        budget::MemoryReservation,
        commands::CommandCall,
        error::{RedisError, RedisResult},
        reply::{RespReply, RespVersion},
        session::RedisSession,
    },
};

/// No new command starts while this many bytes of replies are pending. A few kilobytes of GETs can
/// produce more output than the budget allows.
const OUTPUT_PAUSE_BYTES: usize = 16 << 20;

/// The maximum size of the input that is read while earlier commands run.
const READ_AHEAD_BYTES_MAX: usize = 16 << 20;

/// The buffer size of each socket read.
const READ_BYTES: usize = 16 << 10;

/// The buffer limit of a connection without a valid token.
const UNAUTHENTICATED_BYTES_MAX: usize = 64 << 10;

/// The time for which input is discarded after the last reply. Closing a socket with unread input
/// would discard that reply.
const LINGER_TIMEOUT: Duration = Duration::from_secs(2);

/// The time for which an error that clients retry waits for the rest of a pipeline. That is needed
/// only if a packet has ended exactly with the failed command.
const PIPELINE_GAP_MAX: Duration = Duration::from_millis(25);

pub(super) struct ClientStream<'a> {
    reader: ReadHalf<Box<dyn Socket>>,
    writer: WriteHalf<Box<dyn Socket>>,
    pub(super) input: BytesMut,
    output: BytesMut,
    /// The peak size of `output` since it was last empty. A partial send frees no memory.
    output_peak: usize,
    is_flushed: bool,
    is_at_end: bool,
    memory: MemoryReservation,
    /// Becomes true at shutdown, which ends reading ahead.
    closing: &'a watch::Sender<bool>,
    /// The following fields are copies of the session's state; see [`ClientStream::track`].
    is_gone: Arc<AtomicBool>,
    protocol: RespVersion,
    is_authenticated: bool,
    is_redis_py: bool,
    command_bytes: usize,
}

impl<'a> ClientStream<'a> {
    pub(super) fn new(
        socket: Box<dyn Socket>,
        memory: MemoryReservation,
        closing: &'a watch::Sender<bool>,
    ) -> Self {
        let (reader, writer) = tokio::io::split(socket);
        ClientStream {
            reader,
            writer,
            input: BytesMut::new(),
            output: BytesMut::new(),
            output_peak: 0,
            is_flushed: true,
            is_at_end: false,
            memory,
            closing,
            is_gone: Arc::default(),
            protocol: RespVersion::Resp2,
            is_authenticated: false,
            is_redis_py: false,
            command_bytes: 0,
        }
    }

    /// Copies the state that the stream needs while a command has borrowed the session.
    /// `parsed_bytes` is the size of the commands that have left the input but have not run.
    pub(super) fn track(&mut self, session: &RedisSession<'_>, parsed_bytes: usize) {
        session.is_abandoned.fetch_or(self.is_gone(), Relaxed);
        self.is_gone = session.is_abandoned.clone();
        self.protocol = session.protocol;
        self.is_authenticated = session.login.is_some();
        let library = &session.labels.library;
        self.is_redis_py = library.starts_with("redis-py") || library.starts_with("valkey-py");
        self.command_bytes = parsed_bytes + session.multi.as_ref().map_or(0, |multi| multi.bytes);
    }

    /// Returns true if the client will read no more replies.
    pub(super) fn is_gone(&self) -> bool {
        self.is_gone.load(Relaxed)
    }

    /// Returns true if the client will send no more commands.
    pub(super) fn is_at_end(&self) -> bool {
        self.is_at_end
    }

    /// Returns true if replies wait to be sent.
    pub(super) fn has_output(&self) -> bool {
        !self.is_flushed
    }

    pub(super) fn is_full(&self) -> bool {
        self.output.len() >= OUTPUT_PAUSE_BYTES
    }

    /// Waits until the output is sent or, if `may_read` is true, until input arrives. Never
    /// completes if there is nothing to do. Cancel-safe.
    pub(super) async fn transfer(&mut self, may_read: bool) {
        let is_open = !self.is_gone();
        let sends = is_open && !self.is_flushed;
        let reads = is_open && may_read && !self.is_at_end;
        if reads {
            self.input.reserve(READ_BYTES);
        }
        let mut limited = (&mut self.reader).take(READ_BYTES as u64);
        let received = tokio::select! { biased;
            sent = send(&mut self.writer, &mut self.output), if sends => sent.map(|()| None),
            read = limited.read_buf(&mut self.input), if reads => read.map(Some),
            else => pending().await,
        };
        match received {
            Ok(None) => self.release_buffers(),
            Ok(Some(1..)) => {}
            // redis-py closes a connection only as a whole, and then sends the commands again
            Ok(Some(0)) if !self.is_redis_py => self.is_at_end = true,
            Ok(Some(0)) | Err(_) => self.is_gone.store(true, Relaxed),
        }
    }

    /// Runs `work` while sending replies and reading ahead, as far as the budget allows.
    pub(super) async fn transfer_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = pin!(work);
        loop {
            let read_ahead = async {
                let may_read = self.input.len() < READ_AHEAD_BYTES_MAX
                    && !*self.closing.borrow()
                    && self.reserve(self.input.len() + READ_BYTES).is_ok();
                self.transfer(may_read).await;
            };
            tokio::select! { biased;
                outcome = &mut work => return outcome,
                () = read_ahead => {}
            }
        }
    }

    /// Waits until the client has read a full output buffer. To avoid a deadlock with a client that
    /// is still sending, it reads input until the budget is exhausted.
    pub(super) async fn wait_for_capacity(&mut self) -> RedisResult {
        if self.is_full() {
            while !self.is_flushed && !self.is_gone() {
                self.transfer(true).await;
                self.update_reservation(0)?;
            }
        }
        Ok(())
    }

    /// Appends the reply to a command. `call` is `None` unless it is a data command, and
    /// `precedes_write` is true if a command that has left the input behind it may write.
    pub(super) async fn push(
        &mut self,
        mut reply: RespReply,
        call: Option<&CommandCall>,
        precedes_write: bool,
    ) -> RedisResult {
        if let RespReply::Error(error) = &mut reply
            && let Some(replacement) = error.before_pipelined_write()
            && (precedes_write || Box::pin(self.has_further_input()).await)
        {
            *error = replacement;
        }
        let peak = self.output_peak;
        if let Err(excess) = self.update_reservation(reply.bytes()) {
            // The connection stays open if possible, or the client would repeat its pipeline.
            self.output_peak = peak;
            self.update_reservation(0).map_err(RedisError::uncertain)?;
            let has_written = call.is_none_or(CommandCall::writes);
            let error = if has_written { RedisError::uncertain(excess) } else { excess };
            reply = RespReply::Error(error);
        }
        self.encode(&reply, call.is_some_and(CommandCall::is_evaluation));
        Ok(())
    }

    /// Returns true if input follows the commands that were parsed, or arrives in a moment.
    async fn has_further_input(&mut self) -> bool {
        let receive = async {
            while self.input.is_empty() && !self.is_at_end && !self.is_gone() {
                self.transfer(true).await;
            }
        };
        let _ = timeout(PIPELINE_GAP_MAX, receive).await;
        !self.input.is_empty()
    }

    /// Encodes a reply. `is_evaluation` is true for the reply to a script.
    ///
    /// If the gateway could not run a script for redis-py, the error starts with `?` instead of
    /// `-`. After any valid error, django-redis repeats an increment as GET and SET, which loses
    /// concurrent updates, and after a connection error redis-py may send the script again. Only
    /// the exception for an invalid reply reaches the application.
    fn encode(&mut self, reply: &RespReply, is_evaluation: bool) {
        let start = self.output.len();
        reply.encode(self.protocol, &mut self.output);
        self.is_flushed = false;
        if let RespReply::Error(error) = reply
            && is_evaluation
            && self.is_redis_py
            && (error.is_transient() || error.is_uncertain() || error.is_strong_required())
        {
            self.output[start] = b'?';
        }
    }

    /// Sends the remaining replies and the error that ends the connection, if any.
    pub(super) async fn close(mut self, fatal: Option<RedisError>) -> io::Result<()> {
        if self.is_gone() {
            return Ok(());
        }
        if let Some(fatal) = fatal {
            RespReply::Error(fatal).encode(self.protocol, &mut self.output);
        }
        let mut sink = tokio::io::sink();
        // A client may read no reply before it has sent its whole pipeline.
        let discard = tokio::io::copy(&mut self.reader, &mut sink).then(|_| pending());
        tokio::select! { biased;
            sent = send(&mut self.writer, &mut self.output) => sent?,
            () = discard => {}
        }
        self.writer.shutdown().await?;
        timeout(LINGER_TIMEOUT, tokio::io::copy(&mut self.reader, &mut sink)).await?.map(drop)
    }

    /// Frees large buffers after a flush. They never shrink, so an idle connection would otherwise
    /// keep the memory of its largest command.
    fn release_buffers(&mut self) {
        self.output_peak = 0;
        self.is_flushed = true;
        for buffer in [&mut self.input, &mut self.output] {
            if buffer.len() <= READ_BYTES && buffer.try_reclaim(4 * READ_BYTES) {
                *buffer = BytesMut::from(&buffer[..]);
            }
        }
    }

    /// Reserves the connection's current memory usage plus `extra` bytes of output.
    pub(super) fn update_reservation(&mut self, extra: usize) -> RedisResult {
        self.output_peak = self.output_peak.max(self.output.len() + extra);
        self.reserve(self.input.len())
    }

    fn reserve(&mut self, input_bytes: usize) -> RedisResult {
        let bytes = input_bytes + self.command_bytes + self.output_peak;
        if !self.is_authenticated && bytes > UNAUTHENTICATED_BYTES_MAX {
            return Err(RedisError::NO_AUTH);
        }
        self.memory.resize(bytes)
    }
}

/// Writes and flushes `output`. Cancel-safe: unwritten bytes remain in `output`.
async fn send(writer: &mut (impl AsyncWrite + Unpin), output: &mut BytesMut) -> io::Result<()> {
    // `write_all_buf` would use `writev`, which costs more than `send`.
    while !output.is_empty() {
        match writer.write(output).await? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            sent => output.advance(sent),
        }
    }
    writer.flush().await
}
