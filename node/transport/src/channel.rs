//! A channel: one long-lived bidirectional stream of frames, with backpressure.
//!
//! The writer coalesces queued frames into one write, and the reader splits incoming bytes into
//! frames. A stream per request would cost 1.7 times as much.

use atoll_wire::{
    Frame, FrameError,
    frame::{EncodedFrame, FIXED_BYTES, FramePrefix, peek_length},
    limits::CHANNEL_FRAME_BYTES_MAX,
};
use bytes::{Bytes, BytesMut};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::mpsc,
};

/// Maximum number of frames in the writer's queue.
pub(crate) const QUEUE_FRAMES_MAX: usize = 4096;

/// Maximum number of frames taken from the queue at a time.
const GATHER_FRAMES: usize = 64;

/// The number of bytes to coalesce into one stream write.
const GATHER_BYTES: usize = 64 << 10;

/// The size from which a tail is passed to QUIC as it is.
const COPIED_BYTES_MAX: usize = 4 << 10;

/// Writes queued frames until the queue is closed and empty, then finishes the stream. Each frame's
/// permit is released once QUIC has accepted the frame.
pub(crate) async fn write<Permit>(
    mut stream: quinn::SendStream,
    mut queue: mpsc::Receiver<(EncodedFrame, Permit)>,
) -> Result<(), quinn::WriteError> {
    let mut batch = Vec::with_capacity(GATHER_FRAMES);
    while gather(&mut queue, &mut batch).await {
        let parts = batch.iter().flat_map(|(frame, _)| frame).map(Bytes::len);
        let total_bytes: usize = parts.filter(|bytes| *bytes < COPIED_BYTES_MAX).sum();
        let mut out = BytesMut::with_capacity(total_bytes.min(GATHER_BYTES));
        let mut permits = Vec::with_capacity(batch.len());
        for (frame, permit) in batch.drain(..) {
            if !out.is_empty() && out.len() + size(&frame) > GATHER_BYTES {
                stream.write_chunk(out.split().freeze()).await?;
                permits.clear();
            }
            let [head, tail] = frame;
            out.extend_from_slice(&head);
            permits.push(permit);
            if tail.len() < COPIED_BYTES_MAX {
                out.extend_from_slice(&tail);
            } else {
                stream.write_all_chunks(&mut [out.split().freeze(), tail]).await?;
                permits.clear();
            }
        }
        // Not cancel-safe; this task is never used in a select.
        stream.write_chunk(out.freeze()).await?;
    }
    let _ = stream.finish();
    Ok(())
}

/// Passes the items of a queue to another thread in batches, until either side closes.
pub(crate) async fn forward_batches<T>(mut queue: mpsc::Receiver<T>, to: mpsc::Sender<Vec<T>>) {
    let mut batch = Vec::new();
    while gather(&mut queue, &mut batch).await && to.send(std::mem::take(&mut batch)).await.is_ok()
    {
    }
}

/// Waits for the next items of a queue. Returns false once it is closed and empty.
async fn gather<T>(queue: &mut mpsc::Receiver<T>, batch: &mut Vec<T>) -> bool {
    let count = queue.recv_many(batch, GATHER_FRAMES).await;
    // A multi-threaded runtime runs a task right after its waker, which would give each frame its
    // own packet.
    if count < GATHER_FRAMES && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread {
        tokio::task::yield_now().await;
        batch.extend(std::iter::from_fn(|| queue.try_recv().ok()).take(GATHER_FRAMES - count));
    }
    count > 0
}

/// Returns the size of a frame in bytes.
pub(crate) fn size(frame: &EncodedFrame) -> usize {
    frame[0].len() + frame[1].len()
}

/// Returns true if a frame is too large for a channel and needs a dedicated stream.
pub(crate) fn is_large(frame: &EncodedFrame) -> bool {
    size(frame) > CHANNEL_FRAME_BYTES_MAX
}

/// Splits a stream into frames.
///
/// Each frame is copied into its own allocation. If frames shared a buffer, one small, slow request
/// could pin a buffer sixty times its size without being accounted for.
pub(crate) struct FrameReader {
    stream: quinn::RecvStream,
    /// Received bytes that are not yet assigned to a frame.
    chunk: Bytes,
    /// The incomplete next frame.
    partial: Vec<u8>,
    frame_bytes_max: usize,
}

/// An error from reading a frame.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FrameReadError {
    #[error(transparent)]
    Stream(#[from] quinn::ReadError),
    #[error("the peer sent a malformed frame: {0}")]
    Frame(#[from] FrameError),
    #[error("the stream ended inside a frame")]
    Truncated,
}

impl FrameReader {
    /// Creates a reader for a channel. It rejects large frames, which would block those behind
    /// them.
    pub(crate) fn for_channel(stream: quinn::RecvStream) -> Self {
        Self::new(stream, CHANNEL_FRAME_BYTES_MAX)
    }

    /// Creates a reader for a stream that carries one frame, limited only by its kind's maximum
    /// size.
    pub(crate) fn for_single_frame(stream: quinn::RecvStream) -> Self {
        Self::new(stream, usize::MAX)
    }

    fn new(stream: quinn::RecvStream, frame_bytes_max: usize) -> Self {
        FrameReader { stream, chunk: Bytes::new(), partial: Vec::new(), frame_bytes_max }
    }

    /// Returns true if the stream begins with `preface`. Otherwise no data is consumed. It must be
    /// the first call on this reader.
    pub(crate) async fn starts_with(&mut self, preface: &[u8; LENGTH_PREFIX_BYTES]) -> bool {
        while self.partial.len() < preface.len()
            && let Ok(true) = self.read(preface.len() - self.partial.len()).await
        {
            self.partial.extend_from_slice(&std::mem::take(&mut self.chunk));
        }
        self.partial == preface
    }

    /// Returns the stream, positioned after the preface.
    pub(crate) fn into_stream(self) -> quinn::RecvStream {
        self.stream
    }

    /// Reads only the prefix of the next frame. Returns `None` at the end of the stream.
    pub(crate) async fn prefix(&mut self) -> Result<Option<FramePrefix>, FrameReadError> {
        loop {
            if let Some(prefix) = FramePrefix::peek(&self.partial)? {
                return Ok(Some(prefix));
            }
            let missing = FIXED_BYTES - self.partial.len();
            if self.chunk.is_empty() && !self.read(missing).await? {
                return self.end_of_stream();
            }
            let taken = missing.min(self.chunk.len());
            self.partial.extend_from_slice(&self.chunk.split_to(taken));
        }
    }

    /// Reads the next frame. Returns `None` at the end of the stream.
    ///
    /// The declared length is checked against the limits of the kind and the stream. Memory is
    /// allocated as data arrives: at most twice the received bytes, and never more than the frame
    /// size.
    pub(crate) async fn next(&mut self) -> Result<Option<Frame>, FrameReadError> {
        loop {
            let buffered = if self.partial.is_empty() { &self.chunk[..] } else { &self.partial };
            let length = peek_length(buffered)?;
            if let Some(length) = length.filter(|length| *length > self.frame_bytes_max) {
                return Err(FrameError::TooLong { length, cap: self.frame_bytes_max }.into());
            }
            let target_length = length.unwrap_or(LENGTH_PREFIX_BYTES);
            if length.is_some() && self.partial.len() == target_length {
                return Ok(Some(Frame::parse(&std::mem::take(&mut self.partial).into())?));
            }
            if self.chunk.is_empty() && !self.read(GATHER_BYTES).await? {
                return self.end_of_stream();
            }
            if self.partial.is_empty()
                && length.is_none()
                && self.chunk.len() >= LENGTH_PREFIX_BYTES
            {
                continue; // The next frame starts in this chunk.
            }
            let missing = target_length - self.partial.len();
            let taken = missing.min(self.chunk.len());
            if self.partial.capacity() - self.partial.len() < taken {
                let grown = taken.max(self.partial.len()).max(GATHER_BYTES);
                self.partial.reserve_exact(missing.min(grown));
            }
            self.partial.extend_from_slice(&self.chunk.split_to(taken));
        }
    }

    /// Reads and discards the rest of the stream. Stopping the stream instead would fail the
    /// sender's write before it could read the reason.
    pub(crate) async fn discard(&mut self) {
        self.partial = Vec::new();
        while let Ok(true) = self.read(GATHER_BYTES).await {}
    }

    /// Reads up to `bytes_max` bytes. Returns false at the end of the stream.
    async fn read(&mut self, bytes_max: usize) -> Result<bool, FrameReadError> {
        let chunk = self.stream.read_chunk(bytes_max, true).await?;
        self.chunk = chunk.map(|chunk| chunk.bytes).unwrap_or_default();
        Ok(!self.chunk.is_empty())
    }

    fn end_of_stream<T>(&self) -> Result<Option<T>, FrameReadError> {
        if self.partial.is_empty() { Ok(None) } else { Err(FrameReadError::Truncated) }
    }
}

/// The number of leading bytes needed to determine a frame's length.
const LENGTH_PREFIX_BYTES: usize = 8;
