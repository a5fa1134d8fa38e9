//! Reads the logs of several nodes in timestamp order.
//!
//! Each log line starts with a timestamp. A line without one, such as a panic or a configuration
//! error, stays after the line that precedes it.
//!
//! [`LogReader::read`] sorts only the lines that are new since the last call, so a later call can
//! return an earlier line of another node. [`LogMerger`] delays lines briefly to prevent this.

use std::{
    fs,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::PathBuf,
    time::Duration,
};

use atoll_ring::NodeId;
use atoll_transport::small_file::if_found;
use tokio::time::Instant;

use crate::{files::FileError, node::TestnetNode, poll};

/// A line of a log.
pub struct LogLine {
    /// The node that wrote the line.
    pub node: NodeId,
    /// The line's timestamp, or that of the previous line. Empty if there is none.
    pub time: String,
    /// The text, without the line terminator.
    pub text: String,
}

impl LogLine {
    /// Returns the text without its leading timestamp.
    pub fn message(&self) -> &str {
        match leading_timestamp(&self.text) {
            Some(time) => {
                self.text.split_once(time).map_or("", |(_, message)| message.trim_start())
            }
            None => &self.text,
        }
    }
}

/// Reads the logs of several nodes incrementally.
pub struct LogReader {
    tails: Vec<LogTail>,
}

impl LogReader {
    /// Creates a reader positioned at the start of each log.
    pub fn new(nodes: &[TestnetNode]) -> LogReader {
        let tail = |node: &TestnetNode| LogTail {
            node: node.id,
            path: node.log(),
            offset: 0,
            partial_line: Vec::new(),
            time: String::new(),
        };
        LogReader { tails: nodes.iter().map(tail).collect() }
    }

    /// Returns the complete lines written since the last call, sorted by timestamp.
    ///
    /// # Errors
    /// A log cannot be read. One that does not exist yet has no lines.
    pub fn read(&mut self) -> Result<Vec<LogLine>, FileError> {
        let mut lines = Vec::new();
        for tail in &mut self.tails {
            let texts = tail.read().map_err(FileError::context("read", &tail.path))?;
            for text in texts {
                if let Some(timestamp) = leading_timestamp(&text) {
                    timestamp.clone_into(&mut tail.time);
                }
                lines.push(LogLine { node: tail.node, time: tail.time.clone(), text });
            }
        }
        lines.sort_by(|a, b| a.time.cmp(&b.time));
        Ok(lines)
    }
}

struct LogTail {
    node: NodeId,
    path: PathBuf,
    offset: u64,
    /// An incomplete last line.
    partial_line: Vec<u8>,
    /// The most recent timestamp.
    time: String,
}

/// Follows logs and returns their lines in timestamp order.
pub struct LogMerger {
    logs: LogReader,
    /// The time for which a line waits for earlier ones.
    delay: Duration,
    /// Sorted by timestamp, each with the time at which it was read.
    buffered: Vec<(Instant, LogLine)>,
}

impl LogMerger {
    /// Creates a merger for the given logs.
    pub fn new(logs: LogReader, delay: Duration) -> LogMerger {
        LogMerger { logs, delay, buffered: Vec::new() }
    }

    /// Waits for more lines, and for any lines that might precede them.
    ///
    /// # Errors
    /// As [`LogReader::read`].
    pub async fn next(&mut self) -> Result<Vec<LogLine>, FileError> {
        loop {
            let now = Instant::now();
            let read = self.logs.read()?;
            self.buffer(read, now);
            let ready = self.take_ready(now);
            if !ready.is_empty() {
                return Ok(ready);
            }
            poll::pause().await;
        }
    }

    fn buffer(&mut self, lines: Vec<LogLine>, now: Instant) {
        self.buffered.extend(lines.into_iter().map(|line| (now, line)));
        self.buffered.sort_by(|(_, a), (_, b)| a.time.cmp(&b.time));
    }

    /// Removes and returns the last line that was delayed long enough, and all lines before it.
    fn take_ready(&mut self, now: Instant) -> Vec<LogLine> {
        let count = self
            .buffered
            .iter()
            .rposition(|(received_at, _)| now >= *received_at + self.delay)
            .map_or(0, |last| last + 1);
        self.buffered.drain(..count).map(|(_, line)| line).collect()
    }
}

/// The time for which a line is delayed. Nodes write a line immediately after timestamping it, and
/// all logs are read within milliseconds. A line can still be out of order if its node was paused
/// between these steps.
pub const REORDER_DELAY: Duration = Duration::from_millis(300);

impl LogTail {
    fn read(&mut self) -> io::Result<Vec<String>> {
        let Some(mut file) = if_found(fs::File::open(&self.path))? else { return Ok(Vec::new()) };
        if file.metadata()?.len() < self.offset {
            self.offset = 0; // the log was truncated
            self.partial_line.clear();
        }
        file.seek(SeekFrom::Start(self.offset))?;
        self.offset += file.read_to_end(&mut self.partial_line)? as u64;
        let end = self.partial_line.iter().rposition(|byte| *byte == b'\n').map_or(0, |at| at + 1);
        let complete = self.partial_line.drain(..end);
        Ok(String::from_utf8_lossy(complete.as_slice()).lines().map(str::to_owned).collect())
    }
}

/// Returns the leading timestamp, e.g. `2026-11-21T02:01:00.123456Z`, which may be colored.
fn leading_timestamp(line: &str) -> Option<&str> {
    let plain = line.strip_prefix("\x1b[2m").unwrap_or(line);
    let token = plain.split([' ', '\x1b']).next()?;
    let dated = token.len() >= 20 && token.starts_with("20") && token.as_bytes()[10] == b'T';
    dated.then_some(token)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use atoll_ring::ClusterId;

    use super::*;
    use crate::{spec::SpecOverrides, testnet::Testnet};

    /// Also covers lines without a timestamp, incomplete lines and a truncated log.
    #[test]
    fn logs_are_merged_in_timestamp_order() {
        let dir = tempfile::tempdir().unwrap();
        let overrides =
            SpecOverrides { nodes: Some(2), replicas: Some(1), ..SpecOverrides::default() };
        let spec = overrides.resolve(ClusterId([7; 16])).unwrap().0;
        let nodes = Testnet::new(dir.path().to_owned(), spec).nodes();
        let mut logs = LogReader::new(&nodes);
        let append = |node: usize, text: &str| {
            fs::create_dir_all(nodes[node].dir()).unwrap();
            let log = fs::OpenOptions::new().create(true).append(true).open(nodes[node].log());
            log.unwrap().write_all(text.as_bytes()).unwrap();
        };
        let check = |logs: &mut LogReader, expected: &[&str]| {
            let lines = logs.read().unwrap();
            let lines: Vec<String> =
                lines.iter().map(|line| format!("{} {}", line.node, line.text)).collect();
            assert_eq!(lines, expected);
        };
        check(&mut logs, &[]);
        append(0, "2026-11-21T02:00:01.000000Z a\n2026-11-21T02:00:03.000000Z c\n  because\nha");
        append(1, "2026-11-21T02:00:02.000000Z b\n");
        check(
            &mut logs,
            &[
                "n1 2026-11-21T02:00:01.000000Z a",
                "n2 2026-11-21T02:00:02.000000Z b",
                "n1 2026-11-21T02:00:03.000000Z c",
                "n1   because",
            ],
        );
        append(0, "lf\n");
        check(&mut logs, &["n1 half"]);
        check(&mut logs, &[]);
        fs::write(nodes[0].log(), "again\n").unwrap();
        check(&mut logs, &["n1 again"]);
    }

    #[test]
    fn merger_delays_lines_just_long_enough_to_reorder_them() {
        let mut merger = LogMerger::new(LogReader::new(&[]), REORDER_DELAY);
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let log_line = |node, time: &str| LogLine {
            node: NodeId(node),
            time: time.to_owned(),
            text: format!("{time} of n{node}"),
        };
        let ready_texts = |merger: &mut LogMerger, ms| -> Vec<String> {
            merger.take_ready(at(ms)).into_iter().map(|line| line.text).collect()
        };
        merger.buffer(vec![log_line(1, "02"), log_line(1, "04")], at(0));
        merger.buffer(vec![log_line(2, "01"), log_line(2, "03")], at(200));
        assert!(ready_texts(&mut merger, 299).is_empty());
        merger.buffer(vec![log_line(3, "05")], at(299));
        assert_eq!(ready_texts(&mut merger, 300), ["01 of n2", "02 of n1", "03 of n2", "04 of n1"]);
        assert!(ready_texts(&mut merger, 598).is_empty());
        assert_eq!(ready_texts(&mut merger, 599), ["05 of n3"]);
    }

    #[test]
    fn message_strips_timestamp_if_present() {
        let message = |text: &str| {
            let line = LogLine { node: NodeId(1), time: String::new(), text: text.to_owned() };
            line.message().to_owned()
        };
        assert_eq!(message("2026-11-21T02:00:01.000000Z  INFO ready"), "INFO ready");
        assert_eq!(message("thread panicked"), "thread panicked");
        assert_eq!(message("  because"), "  because");
    }
}
