//! Records a run: the history for the checkers, and a trace for debugging and determinism checks.
//!
//! The trace has one line per fault, request and reply, with the virtual time and the number of
//! messages sent so far. Two runs of one seed are identical if their traces have the same hash,
//! because any divergence eventually changes the message count.

use std::{collections::BTreeSet, fmt, sync::Arc};

use atoll_check::{HistoryEvent, Op, RegisterOperation};
use atoll_transport::memory::Network;
use atoll_wire::micros_u64;
use tokio::time::Instant;

/// Collects the history and the trace of a run.
pub struct Recorder {
    started: Instant,
    network: Arc<Network>,
    lines: Vec<String>,
    events: Vec<HistoryEvent>,
}

/// The recorded history and trace of a finished run.
pub struct RunRecord {
    /// The history, for the checkers.
    pub events: Vec<HistoryEvent>,
    /// The human-readable trace.
    pub lines: Vec<String>,
    /// The hash of the trace, in hexadecimal.
    pub hash: String,
}

impl Recorder {
    /// Starts recording.
    pub fn new(network: Arc<Network>) -> Self {
        Recorder { started: Instant::now(), network, lines: Vec::new(), events: Vec::new() }
    }

    /// Returns the virtual time since the start, in microseconds.
    pub fn now_us(&self) -> u64 {
        micros_u64(self.started.elapsed())
    }

    /// Returns the history so far.
    pub fn events(&self) -> &[HistoryEvent] {
        &self.events
    }

    /// Appends a line to the trace.
    pub fn log(&mut self, message: impl fmt::Display) {
        let now = self.now_us();
        let sent = self.network.traffic().sent;
        let line = format!("{:>10}.{:03} {sent:>8}  {message}", now / 1000, now % 1000);

        self.lines.push(line);
    }

    /// Appends an event to the history and the trace.
    pub fn event(&mut self, event: HistoryEvent) {
        let json = serde_json::to_string(&event).expect("an event is serializable");
        self.log(json);
        self.events.push(event);
    }

    /// Returns the writes and blocking reads that had not completed before `at_us`. Their
    /// responses, which may still be in flight, can acknowledge data stored after that time.
    pub fn pending_since(&self, at_us: u64) -> Vec<Op> {
        let mut pending = BTreeSet::new();
        for event in &self.events {
            match event {
                HistoryEvent::Begin { op, operation, levels, .. }
                    if *operation != RegisterOperation::Get || levels.blocking =>
                {
                    pending.insert(*op);
                }
                HistoryEvent::End { op, at_us: at, .. } if *at < at_us => {
                    pending.remove(op);
                }
                _ => {}
            }
        }
        pending.into_iter().collect()
    }

    /// Ends the recording and returns it.
    pub fn finish(self) -> RunRecord {
        let text = self.lines.join("\n") + "\n";
        let hash = blake3::hash(text.as_bytes()).to_string();
        RunRecord { events: self.events, lines: self.lines, hash }
    }
}
