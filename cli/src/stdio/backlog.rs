//! Writes to stdout and stderr without blocking the command.
//!
//! A command shares its thread with its connections, timers and leases, so it must not wait in a
//! system call for a pager. Output that the reader does not take at once is queued, and another
//! thread writes it. Both streams share the queue, which keeps their order if they are the same
//! pipe.

use std::{
    collections::VecDeque,
    io,
    os::fd::BorrowedFd,
    sync::{Condvar, Mutex, MutexGuard, PoisonError},
};

use bytes::Bytes;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};

use super::OutputStream;

/// The number of queued writes at which a command blocks after all. Commands with unbounded output
/// wait in [`is_open`](super::is_open) long before that.
const WRITES_MAX: usize = 1 << 16;

/// The number of bytes that a writable pipe takes without blocking (`PIPE_BUF`).
const CHUNK_BYTES: usize = if cfg!(target_os = "linux") { 4096 } else { 512 };

type Writes = VecDeque<(&'static OutputStream, Bytes)>;

/// The output that is not completely written. The thread runs exactly while there is some.
static BACKLOG: Mutex<Writes> = Mutex::new(VecDeque::new());
static SHRUNK: Condvar = Condvar::new();

/// Writes the bytes, or queues them if the reader is not ready.
pub(super) fn write(stream: &'static OutputStream, mut bytes: &[u8]) {
    let mut backlog = lock_below(WRITES_MAX);
    if backlog.is_empty() {
        stream.attempt(|| write_to(stream.fd(), &mut bytes, Some(&Timespec::default())));
    }
    if !bytes.is_empty() && stream.failure.get().is_none() {
        backlog.push_back((stream, Bytes::copy_from_slice(bytes)));
        if backlog.len() == 1 {
            std::thread::spawn(drain);
        }
    }
}

/// Blocks until all output has been written or has failed.
pub fn flush() {
    drop(lock_below(1));
}

pub(super) fn is_empty() -> bool {
    lock_below(usize::MAX).is_empty()
}

fn lock_below(writes: usize) -> MutexGuard<'static, Writes> {
    let backlog = BACKLOG.lock().unwrap_or_else(PoisonError::into_inner);
    let waited = SHRUNK.wait_while(backlog, |backlog| backlog.len() >= writes);
    waited.unwrap_or_else(PoisonError::into_inner)
}

fn drain() {
    let mut next = lock_below(usize::MAX).front().cloned();
    while let Some((stream, bytes)) = next {
        stream.attempt(|| write_to(stream.fd(), &mut &bytes[..], None));
        let mut backlog = lock_below(usize::MAX);
        backlog.pop_front();
        next = backlog.front().cloned();
        SHRUNK.notify_all();
    }
}

/// Writes and consumes `bytes` until the descriptor has not been writable for `timeout`. This also
/// works if another process has made the descriptor non-blocking.
pub fn write_to(fd: BorrowedFd, bytes: &mut &[u8], timeout: Option<&Timespec>) -> io::Result<()> {
    while !bytes.is_empty() {
        let length = if timeout.is_some() { bytes.len().min(CHUNK_BYTES) } else { bytes.len() };
        let written = match poll(&mut [PollFd::new(&fd, PollFlags::OUT)], timeout) {
            Ok(0) => break,
            ready => ready.and_then(|_| rustix::io::write(fd, &bytes[..length])),
        };
        match written {
            Ok(count) => *bytes = &bytes[count..],
            Err(Errno::INTR | Errno::AGAIN) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}
