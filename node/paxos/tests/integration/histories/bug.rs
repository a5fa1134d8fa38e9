//! Deliberate bugs in the code that drives the register.

/// A violation of one protocol rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegisterBug {
    /// The first change under a ballot skips the prepare phase.
    NoPrepare,
    /// A node reuses its start number.
    SameStart,
    /// Owners respond before syncing.
    UnsyncedAnswer,
    /// The proposer counts its own vote before syncing.
    UnsyncedVote,
    /// The proposer counts its own vote although it has promised a higher ballot.
    OwnPromiseIgnored,
    /// A request that a majority refused is reported as not applied.
    RefusedIsNotApplied,
    /// A read returns the newest record without writing it back to a majority.
    NotCompleted,
    /// A failed condition is reported before a majority has accepted the record.
    EarlyNotMet,
    /// A retried request raises its `since`.
    RaisedSince,
    /// During a move, a majority of the old owners is considered sufficient.
    OldMajority,
    /// A joining owner does not copy a record older than its promise.
    CopyObeysPromise,
    /// The leaving owner is copied before it learns of the move.
    CopiedTooEarly,
    /// An owner votes immediately after data loss.
    EmptyVotes,
}

impl RegisterBug {
    pub const ALL: [RegisterBug; 13] = [
        RegisterBug::NoPrepare,
        RegisterBug::SameStart,
        RegisterBug::UnsyncedAnswer,
        RegisterBug::UnsyncedVote,
        RegisterBug::OwnPromiseIgnored,
        RegisterBug::RefusedIsNotApplied,
        RegisterBug::NotCompleted,
        RegisterBug::EarlyNotMet,
        RegisterBug::RaisedSince,
        RegisterBug::OldMajority,
        RegisterBug::CopyObeysPromise,
        RegisterBug::CopiedTooEarly,
        RegisterBug::EmptyVotes,
    ];
}
