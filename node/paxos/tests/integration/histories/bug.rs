//! What whoever drives the register must not leave out, each once left out.

/// A promise that is not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The first change under a ballot goes on from the own record.
    NoPrepare,
    /// A node begins with the same number again.
    SameStart,
    /// Owners answer before the commit.
    UnsyncedAnswer,
    /// The home counts its own vote before the commit.
    UnsyncedVote,
    /// The home counts its own vote although it has promised somebody else something higher.
    OwnPromiseIgnored,
    /// Whoever was refused by a majority says that nothing was done.
    RefusedIsNotApplied,
    /// A read answers with the newest record without bringing it to a majority.
    NotCompleted,
    /// A condition that is not met is answered before a majority has accepted that.
    EarlyNotMet,
    /// A request that is sent again says that its client has heard more meanwhile.
    RaisedSince,
    /// While the owners change, a majority of the old ones is taken for enough.
    OldMajority,
    /// An owner that joins does not take over what is older than its promises.
    CopyObeysPromise,
    /// The former owner is copied before it knows that another one joins.
    CopiedTooEarly,
    /// An owner that has lost its memory speaks at once.
    EmptyVotes,
}

impl Bug {
    pub const ALL: [Bug; 13] = [
        Bug::NoPrepare,
        Bug::SameStart,
        Bug::UnsyncedAnswer,
        Bug::UnsyncedVote,
        Bug::OwnPromiseIgnored,
        Bug::RefusedIsNotApplied,
        Bug::NotCompleted,
        Bug::EarlyNotMet,
        Bug::RaisedSince,
        Bug::OldMajority,
        Bug::CopyObeysPromise,
        Bug::CopiedTooEarly,
        Bug::EmptyVotes,
    ];
}
