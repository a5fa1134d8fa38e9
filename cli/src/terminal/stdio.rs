//! Safe output to stdout and stderr. Everything that the program prints goes through this module.
//!
//! This crate's `print!`, `println!`, `eprint!` and `eprintln!` replace the standard macros, which
//! panic when a write fails: with stdout on a full disk, a value would be stored and the program
//! would then crash. Here the first failure of a stream is recorded and nothing more is written to
//! it, so the output is truncated but has no gaps. [`finish`] converts the failure into an exit
//! code, and [`check_output`] reports that a write succeeded regardless. A closed pipe, e.g. from
//! `head`, is not a failure.
//!
//! Printing does not wait for a slow reader. A command with unbounded output waits
//! in [`is_open`], where it has no request in progress that could time out.
//!
//! Control characters are escaped, except for newlines, tabs, colors and the sequence that redraws
//! a progress line. In untrusted text, colors are escaped too; see [`atoll_output::text`].

use std::{
    borrow::Cow,
    collections::VecDeque,
    fmt, io,
    io::{ErrorKind, IsTerminal as _},
    os::fd::{AsFd, BorrowedFd},
    sync::{Condvar, LazyLock, Mutex, MutexGuard, OnceLock, PoisonError},
};

use anstream::{AutoStream, ColorChoice, adapter::strip_str};
use atoll_output::text::sanitize_styled;
use bytes::Bytes;
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::Errno,
};

use crate::{CliError, CliResult, Exit};

/// Prints to stdout.
#[macro_export]
macro_rules! print {
    ($($text:tt)*) => { $crate::terminal::stdio::out(format_args!($($text)*)) };
}

/// Prints a line to stdout.
#[macro_export]
macro_rules! println {
    () => { $crate::terminal::stdio::out(format_args!("\n")) };
    ($($text:tt)*) => { $crate::terminal::stdio::out(format_args!("{}\n", format_args!($($text)*))) };
}

/// Prints to stderr.
#[macro_export]
macro_rules! eprint {
    ($($text:tt)*) => { $crate::terminal::stdio::err(format_args!($($text)*)) };
}

/// Prints a line to stderr.
#[macro_export]
macro_rules! eprintln {
    () => { $crate::terminal::stdio::err(format_args!("\n")) };
    ($($text:tt)*) => { $crate::terminal::stdio::err(format_args!("{}\n", format_args!($($text)*))) };
}

static OUT: LazyLock<OutputStream> = LazyLock::new(|| OutputStream::new(io::stdout()));
static ERR: LazyLock<OutputStream> = LazyLock::new(|| OutputStream::new(io::stderr()));

/// An output stream and its error state.
struct OutputStream {
    file: Box<dyn AsFd + Send + Sync>,
    has_colors: bool,
    failure: OnceLock<io::Error>,
}

impl OutputStream {
    fn new(file: impl anstream::stream::RawStream + AsFd + Send + Sync + 'static) -> Self {
        let has_colors = AutoStream::choice(&file) != ColorChoice::Never;
        OutputStream { file: Box::new(file), has_colors, failure: OnceLock::new() }
    }

    fn print(&'static self, text: &str) {
        let text = match sanitize_styled(text) {
            Cow::Owned(styled) if !self.has_colors => strip_str(&styled).to_string().into(),
            text => text,
        };
        write(self, text.as_bytes());
    }

    /// Runs `write` unless the stream has already failed.
    fn attempt(&self, write: impl FnOnce() -> io::Result<()>) {
        if self.failure.get().is_none()
            && let Err(error) = write()
        {
            let _ = self.failure.set(error); // keep the first error
        }
    }

    /// Returns the error that caused output to be lost. A broken pipe does not count.
    fn write_error(&self) -> Option<&io::Error> {
        self.failure.get().filter(|error| error.kind() != ErrorKind::BrokenPipe)
    }
}

/// Writes text to stdout, with colors if it is a terminal.
pub fn out(text: fmt::Arguments<'_>) {
    OUT.print(&text.to_string());
}

/// Writes text to stderr, with colors if it is a terminal. In a server that logs JSON, the text
/// becomes one log record.
pub fn err(text: fmt::Arguments<'_>) {
    let text = text.to_string();
    if atolld::logging::is_json() {
        return atolld::logging::write_text(&strip_str(&text).to_string());
    }
    ERR.print(&text);
}

/// Writes bytes to stdout without escaping.
pub fn raw(bytes: &[u8]) {
    write(&OUT, bytes);
}

/// Clears the terminal. This is cursor movement rather than color, so it ignores `NO_COLOR`.
pub fn clear_screen() {
    raw(b"\x1b[H\x1b[J");
}

/// Returns true if stdout is a terminal.
pub fn is_terminal() -> bool {
    io::stdout().is_terminal()
}

/// Waits until the reader has taken all output, and returns true if stdout can still be written.
/// Commands with unbounded output call this between their requests.
pub async fn is_open() -> bool {
    if !is_empty() {
        crate::data::pipeline::unblocked(flush).await;
    }
    is_writable()
}

fn is_writable() -> bool {
    OUT.attempt(check_pipe);
    OUT.failure.get().is_none()
}

/// Fails if the reader has closed the pipe, without having to write to it first.
fn check_pipe() -> io::Result<()> {
    let stdout = io::stdout();
    let mut descriptors = [PollFd::new(&stdout, PollFlags::empty())];
    poll(&mut descriptors, Some(&Timespec::default()))?;
    if descriptors[0].revents().contains(PollFlags::ERR) {
        Err(io::ErrorKind::BrokenPipe.into())
    } else {
        Ok(())
    }
}

/// Completes when stdout is closed. Used by commands that may wait a long time between lines.
pub async fn closed() {
    while is_writable() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1);

/// Fails if the result of a write could not be printed. The error states that the write itself
/// succeeded.
pub fn check_output(outcome: impl fmt::Display) -> CliResult {
    flush();
    if !is_writable()
        && let Some(error) = OUT.write_error()
    {
        let message = format!("{outcome}, but the output could not be written: {error}");
        return Err(CliError::new(Exit::OutputFailed, message));
    }
    Ok(())
}

/// Flushes stdout and returns the final result of the program, treating lost output as a failure.
pub fn finish(result: CliResult) -> CliResult {
    flush();
    let Some(error) = OUT.write_error().or(ERR.write_error()) else { return result };
    match result {
        Ok(()) => {
            let message =
                format!("the command succeeded, but the output could not be written: {error}");
            Err(CliError::new(Exit::OutputFailed, message))
        }
        // the error details were printed to stdout
        Err(failed) if failed.message.is_empty() => {
            Err(CliError { message: format!("the output could not be written: {error}"), ..failed })
        }
        failed => failed,
    }
}

// Writes to stdout and stderr without blocking the command.
//
// A command shares its thread with its connections, timers and leases, so it must not wait in a
// system call for a pager. Output that the reader does not take at once is queued, and another
// thread writes it. Both streams share the queue, which keeps their order if they are the same
// pipe.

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
fn write(stream: &'static OutputStream, mut bytes: &[u8]) {
    let mut backlog = lock_below(WRITES_MAX);
    if backlog.is_empty() {
        stream.attempt(|| write_to(stream.file.as_fd(), &mut bytes, Some(&Timespec::default())));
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

fn is_empty() -> bool {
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
        stream.attempt(|| write_to(stream.file.as_fd(), &mut &bytes[..], None));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_written_after_the_first_failure() {
        let stream = OutputStream::new(io::stdout());
        stream.attempt(|| Ok(()));
        assert!(stream.failure.get().is_none());
        stream.attempt(|| Err(ErrorKind::StorageFull.into()));
        stream.attempt(|| panic!("written after a failure"));
        assert_eq!(stream.write_error().map(io::Error::kind), Some(ErrorKind::StorageFull));
    }

    /// `atoll keys --all | head` must succeed.
    #[test]
    fn broken_pipe_is_not_a_failure() {
        let stream = OutputStream::new(io::stdout());
        stream.attempt(|| Err(ErrorKind::BrokenPipe.into()));
        assert!(stream.failure.get().is_some() && stream.write_error().is_none());
    }
}
