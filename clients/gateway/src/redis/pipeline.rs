//! Chooses the commands of a pipeline that a strong database runs as one step.
//!
//! Steps run one after another, so the commands take effect in order. A step on different keys is a
//! snapshot or a transaction, which takes a few round trips however many commands it has. Such a
//! step is only an optimization. If it meets a conflict or an error, it has no effect, and the
//! connection continues with smaller steps until each command has its own outcome.

use std::{collections::BTreeSet, sync::Arc};

use tokio::time::Instant;

use crate::redis::{commands::CommandCall, store::strong::COMMAND_TIMEOUT};

/// The maximum number of keys in a combined step. It bounds the concurrent requests of a
/// connection, and the work that a conflict wastes.
const KEYS_MAX: usize = 64;

/// Commands are combined only if they would otherwise need this many steps.
const SAVED_STEPS_MIN: usize = 3;

/// This many consecutive reads are not combined with writes, because a transaction would lock their
/// keys. After a conflict, no read is.
const SEPARATE_READS_MIN: usize = 4;

/// The divisor of the size of a combined step after a failure.
const SHRINK_DIVISOR: usize = 4;

/// The recent outcomes of a connection's pipelined commands.
pub(crate) struct PipelineState {
    /// The current limit on the keys of a combined step.
    keys_max: usize,
    /// The time at which a command of the current pipeline last found its keys unavailable.
    unavailable_at: Option<Instant>,
}

/// The first commands of a pipeline, which are to run as one snapshot or transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CombinedStep {
    pub(crate) commands: usize,
    pub(crate) keys: usize,
}

impl Default for PipelineState {
    fn default() -> Self {
        PipelineState { keys_max: KEYS_MAX, unavailable_at: None }
    }
}

impl PipelineState {
    /// Returns the next combined step, or `None` if the first command should run by itself.
    pub(crate) fn combine(&self, calls: &[Arc<CommandCall>]) -> Option<CombinedStep> {
        let reads = if self.keys_max == KEYS_MAX { SEPARATE_READS_MIN } else { 1 };
        let starts_reads = |index: usize| calls[index..].iter().take(reads).all(|it| !it.writes());
        let is_snapshot = starts_reads(0);
        let mut step = CombinedStep::default();
        let mut keys = BTreeSet::new();
        let mut saved_steps = 0;
        for (index, call) in calls.iter().enumerate() {
            let ends_step = if is_snapshot { call.writes() } else { starts_reads(index) };
            keys.extend(call.keys());
            if ends_step || keys.len() > self.keys_max {
                break;
            }
            saved_steps += usize::from(index == 0 || !call.keys().eq(calls[index - 1].keys()));
            step = CombinedStep { commands: index + 1, keys: keys.len() };
        }
        (saved_steps >= SAVED_STEPS_MIN).then_some(step)
    }

    /// Allows larger steps after one on this many keys has ended.
    pub(crate) fn grow(&mut self, keys: usize) {
        self.keys_max = KEYS_MAX.min(self.keys_max + keys);
    }

    /// Adapts the limit to a step that has succeeded for this many of its commands. A round stops
    /// early after large replies or slow scripts, and has then read the other keys in vain.
    pub(crate) fn complete(&mut self, step: CombinedStep, commands: usize) {
        if commands < step.commands {
            self.keys_max = step.keys * commands / step.commands;
        } else {
            self.grow(step.keys);
        }
    }

    /// Limits the next steps to a part of one that has failed.
    pub(crate) fn shrink(&mut self, failed: CombinedStep) {
        self.keys_max = failed.keys / SHRINK_DIVISOR;
    }

    pub(crate) fn record_unavailable(&mut self) {
        self.unavailable_at = Some(Instant::now());
    }

    /// Returns false if a command should fail as soon as it finds its keys unavailable, because an
    /// earlier one has waited in vain. Otherwise the waits would add up until the client times out
    /// and sends the whole pipeline again.
    pub(crate) fn may_wait(&self) -> bool {
        self.unavailable_at.is_none_or(|at| at.elapsed() >= COMMAND_TIMEOUT)
    }

    /// Records that all received commands have run.
    pub(crate) fn end(&mut self) {
        self.unavailable_at = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(pipeline: &str) -> Vec<Arc<CommandCall>> {
        let call = |line: &str| {
            let argv = line.split(' ').map(|word| word.to_owned().into()).collect();
            Arc::new(CommandCall::new(argv, Default::default(), 0).expect("a valid command"))
        };
        pipeline.split("; ").map(call).collect()
    }

    #[test]
    fn commands_are_combined_only_if_that_saves_steps_and_locks_few_keys() {
        for (pipeline, commands) in [
            ("INCR a; INCR b", None),
            ("INCR a; INCR a; GET a; INCR a", None),
            ("INCR a; GET b; GET c", None),
            ("INCR a; EXPIRE a 9; GET b; INCR c; GET d", Some(4)),
            ("GET a; GET b; GET c; GET d; INCR e", Some(4)),
            ("INCR a; INCR b; INCR c; GET d; GET e; GET f; GET g; INCR h", Some(3)),
        ] {
            let step = PipelineState::default().combine(&calls(pipeline));
            assert_eq!(step.map(|step| step.commands), commands, "{pipeline}");
        }
    }

    #[test]
    fn failures_lead_to_single_commands_and_successes_restore_the_size() {
        let pipeline = Vec::from_iter((0..100).map(|key| format!("INCR {key}")));
        let calls = calls(&pipeline.join("; "));
        let mut state = PipelineState::default();
        let mut sizes = Vec::new();
        while let Some(step) = state.combine(&calls) {
            sizes.push(step.keys);
            state.shrink(step);
        }
        assert_eq!(sizes, [KEYS_MAX, 16, 4]);
        for _ in 0..7 {
            state.grow(state.combine(&calls).map_or(1, |step| step.keys));
        }
        assert_eq!(state.combine(&calls).map(|step| step.keys), Some(KEYS_MAX));
    }
}
