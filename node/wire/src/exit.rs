//! The exit codes of all executables. They are a stable interface, like the error codes.

/// The exit code of a failed command. Success is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// Corruption, overload, a read-only node, or any error without a specific code.
    Other = 1,
    /// The request was invalid and nothing was changed: bad arguments, settings, files or topology
    /// change.
    Refused = 2,
    /// The key has no value.
    NotFound = 3,
    /// No node is reachable.
    CannotConnect = 4,
    /// The cluster is partially unavailable or unhealthy.
    Degraded = 5,
    /// Too few owners responded.
    QuorumNotMet = 6,
    /// The request timed out.
    Timeout = 7,
    /// The request conflicts with the stored data.
    Conflict = 8,
    /// `bench show`: a result regressed by more than `--fail-if` allows.
    Regression = 9,
    /// A node stopped because its storage failed.
    StorageFailed = 10,
    /// `testnet check`: a guarantee was violated.
    Violated = 11,
    /// The node was removed from the ring and cannot rejoin with its ID.
    Removed = 12,
    /// The command succeeded, but its output could not be written.
    OutputFailed = 13,
    /// A lock was lost while its command ran.
    LockLost = 14,
    /// A revision or log offset is not in the history of the key or log.
    PositionLost = 15,
    /// Log entries were trimmed before the reader saw them.
    PositionTrimmed = 16,
    /// `cluster ok-to-stop`: a quorum would be lost without the nodes.
    NotOkToStop = 17,
    /// A read returned a result without meeting its level, as `--downgrade-after` allowed.
    Downgraded = 18,
    /// Interrupted from the keyboard.
    Interrupted = 130,
}
