//! Streams any number of keys through a few concurrent batches, for `mget`, `mput`, `export` and
//! `import`.
//!
//! Memory is bounded by the queue of input and the batches in flight. The results are returned in
//! the order of the input. A key is never in two batches at once, so repeated keys are processed in
//! order. Input is read on another thread, so that a slow pipe does not delay replies past their
//! timeout.

use std::{
    collections::{HashSet, VecDeque},
    io::{BufRead as _, BufReader, Read},
    sync::Arc,
};

use atoll_client::BulkClient;
use bytes::Bytes;
use tokio::{sync::mpsc, task::JoinHandle};

use crate::{CliError, CliResult};

/// The maximum number of batches in flight.
const BATCHES_MAX: usize = 4;

/// The size of the input at which a batch is complete.
const BATCH_BYTES: usize = 1 << 20;

/// The size of the read buffer, and thus of a chunk of parsed lines.
const INPUT_BUFFER_BYTES: usize = 256 << 10;

/// One unit of work.
pub struct PipelineItem<T> {
    /// The key, if the item must not overlap with another item for the same key.
    pub exclusive_key: Option<Bytes>,
    /// The approximate size in memory.
    pub bytes: usize,
    pub data: T,
}

/// A queue of chunks of items. An error ends the input.
pub type PipelineInput<T> = mpsc::Receiver<CliResult<Vec<PipelineItem<T>>>>;

/// The function that processes one batch.
type BatchFunction<T, O> = Box<dyn Fn(Arc<BulkClient>, Vec<T>) -> JoinHandle<O>>;

/// The state of one job, which turns batches of `T` into results of type `O`.
pub struct Pipeline<T, O> {
    bulk: Arc<BulkClient>,
    process: BatchFunction<T, O>,
    /// `None` once the input has ended.
    input: Option<PipelineInput<T>>,
    input_error: Option<CliError>,
    waiting: VecDeque<PipelineItem<T>>,
    /// The batches in flight, oldest first, each with its exclusive keys.
    in_flight: VecDeque<(JoinHandle<O>, Vec<Bytes>)>,
    keys_in_flight: HashSet<Bytes>,
}

impl<T: 'static, O: Send + 'static> Pipeline<T, O> {
    pub fn new<F: Future<Output = O> + Send + 'static>(
        bulk: &Arc<BulkClient>,
        input: PipelineInput<T>,
        process: impl Fn(Arc<BulkClient>, Vec<T>) -> F + 'static,
    ) -> Self {
        Pipeline {
            bulk: bulk.clone(),
            process: Box::new(move |bulk, batch| tokio::spawn(process(bulk, batch))),
            input: Some(input),
            input_error: None,
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            keys_in_flight: HashSet::new(),
        }
    }

    /// Returns the result of the next batch, or `None` after the last.
    pub async fn next(&mut self) -> Option<O> {
        loop {
            while self.in_flight.len() < BATCHES_MAX && self.start_batch() {}
            let input = self.input.as_mut().filter(|_| self.waiting.is_empty());
            let oldest = self.in_flight.front_mut().map(|(task, _)| task);
            let wants_input = input.is_some();
            let has_batch = oldest.is_some();
            tokio::select! { biased;
                chunk = async { input?.recv().await }, if wants_input => match chunk {
                    Some(Ok(items)) => self.waiting.extend(items),
                    end => (self.input, self.input_error) = (None, end.and_then(Result::err)),
                },
                result = async { oldest?.await.ok() }, if has_batch => {
                    let (_, keys) = self.in_flight.pop_front().expect("a batch is in flight");
                    keys.iter().for_each(|key| _ = self.keys_in_flight.remove(key));
                    return Some(result.expect("a batch does not panic"));
                }
                else => return None,
            }
        }
    }

    /// Starts no more batches. [`Pipeline::next`] still returns those in flight.
    pub fn stop(&mut self) {
        self.input = None;
        self.input_error = None;
        self.waiting.clear();
    }

    /// Returns the error that ended the input, if any.
    pub fn finish(self) -> CliResult {
        self.input_error.map_or(Ok(()), Err)
    }

    /// Starts a batch of waiting items. Returns false if the next item is missing or must wait.
    fn start_batch(&mut self) -> bool {
        let mut batch = Vec::new();
        let mut keys = Vec::new();
        let mut bytes = 0;
        while batch.len() < self.bulk.batch_keys() && bytes < BATCH_BYTES {
            let Some(item) = self.waiting.front() else { break };
            if let Some(key) = &item.exclusive_key {
                if !self.keys_in_flight.insert(key.clone()) {
                    break;
                }
                keys.push(key.clone());
            }
            bytes += item.bytes;
            batch.extend(self.waiting.pop_front().map(|item| item.data));
        }
        if batch.is_empty() {
            return false;
        }
        self.in_flight.push_back(((self.process)(self.bulk.clone(), batch), keys));
        true
    }
}

/// Returns an input that consists of these items.
pub fn input_from<T>(items: Vec<PipelineItem<T>>) -> PipelineInput<T> {
    let (sender, receiver) = mpsc::channel(1);
    assert!(sender.try_send(Ok(items)).is_ok(), "a new queue has room");
    receiver
}

/// Reads numbered lines of bounded length.
pub struct LineReader {
    input: BufReader<Box<dyn Read + Send>>,
    line: Vec<u8>,
    line_bytes_max: usize,
    number: u64,
    bytes_read: u64,
}

impl LineReader {
    pub fn new(input: impl Read + Send + 'static, line_bytes_max: usize) -> LineReader {
        let input = BufReader::with_capacity(INPUT_BUFFER_BYTES, Box::new(input) as Box<_>);
        LineReader { input, line: Vec::new(), line_bytes_max, number: 0, bytes_read: 0 }
    }

    /// Reads the next line. Returns false at the end of the input.
    pub fn advance(&mut self) -> CliResult<bool> {
        self.line.clear();
        let mut limited = (&mut self.input).take(self.line_bytes_max as u64 + 1);
        let bytes = limited.read_until(b'\n', &mut self.line).map_err(|error| {
            let line = self.number + 1;
            CliError::other(format!("cannot read line {line} of the input: {error}"))
        })?;
        self.number += u64::from(bytes > 0);
        self.bytes_read += bytes as u64;
        if self.number == 1 && !self.is_terminated() && self.line().contains(&b'\r') {
            Err(self.error("the lines end with CR alone; save the file with LF or CRLF"))
        } else if bytes > self.line_bytes_max {
            Err(self.error(format!("longer than {} MiB", self.line_bytes_max >> 20)))
        } else {
            Ok(bytes > 0)
        }
    }

    /// Returns the current line without its line ending, and without the byte order mark of a
    /// concatenated file.
    pub fn line(&self) -> &[u8] {
        let line = self.line.trim_prefix("\u{feff}".as_bytes());
        let line = line.trim_suffix(b"\n");
        line.trim_suffix(b"\r")
    }

    /// Returns true if the current line ends with a newline.
    pub fn is_terminated(&self) -> bool {
        self.line.ends_with(b"\n")
    }

    /// Returns the number of the current line, counted from 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the offset of the end of the current line.
    pub fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Returns the error for a malformed current line.
    pub fn error(&self, cause: impl std::fmt::Display) -> CliError {
        CliError::refused(format!("line {}: {cause}", self.number))
    }

    /// Parses the remaining lines on a new thread. `parse` is called for each line and then, with
    /// `false`, for the end of the input. All items before an error are delivered.
    pub fn into_input<T: Send + 'static, F>(mut self, mut parse: F) -> PipelineInput<T>
    where
        F: FnMut(&LineReader, bool) -> CliResult<Option<PipelineItem<T>>> + Send + 'static,
    {
        let (sender, receiver) = mpsc::channel(2);
        std::thread::spawn(move || {
            let mut chunk = Vec::new();
            loop {
                let parsed = self.advance().and_then(|has_line| {
                    chunk.extend(parse(&self, has_line)?);
                    Ok(has_line)
                });
                let has_more = matches!(parsed, Ok(true));
                // Deliver the items before a read that may block.
                if has_more && self.input.buffer().contains(&b'\n') {
                    continue;
                }
                let is_delivered = sender.blocking_send(Ok(std::mem::take(&mut chunk))).is_ok();
                if let Err(error) = parsed {
                    let _ = sender.blocking_send(Err(error)); // the job may have stopped
                }
                if !is_delivered || !has_more {
                    return;
                }
            }
        });
        receiver
    }
}

/// Runs a function that may block on input or output, while the batches in flight proceed.
pub async fn unblocked<R: Send + 'static>(function: impl FnOnce() -> R + Send + 'static) -> R {
    tokio::task::spawn_blocking(function).await.expect("the function does not panic")
}
