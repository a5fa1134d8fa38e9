//! Mutation testing: deliberate bugs, to see that the simulator finds them. None of this exists in a real build.
//!
//! With the feature `mutations`, which only the simulator asks for, one bug at a time can be switched on for the current
//! thread. Without it [`is_on`] is a constant `false`, and the wrong code is not compiled in.

#[cfg(not(feature = "mutations"))]
use atoll_antientropy::{Context, Operation, Refused, Stamp, State};

/// One deliberate bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Mutation {
    /// A request with a revoked certificate is served.
    IgnoreRevocation,
    /// Access is checked when a request arrives, and not again while it waits.
    CheckAccessOnce,
    /// Data is sent to a peer that may have missed a removal of access.
    SkipAccessBarrier,
    /// A node that has lost its disk serves users before it has heard a peer's grants.
    TrustLostAccess,
    /// Users are served after a restore whose grants no operator has confirmed.
    IgnoreSuspension,
    /// A write is acknowledged as fsynced and is not.
    SkipFsync,
    /// After a start counters are given again from the beginning of their lease.
    ReuseDot,
    /// The own record is read before the key's turn, and another write may come in between.
    DotOutsideTurn,
    /// An event extends from the newest of ours in the record, not from the note.
    ExtendFromRecord,
    /// Notes from before an unclean start are trusted.
    TrustOldNotes,
    /// A hint is dropped when it is sent, not when its owner has it fsynced.
    DropHintEarly,
    /// The reply to a put covers the whole record.
    ReplyWithRecord,
    /// An answer of an owner in doubt counts towards r.
    CountDoubt,
    /// Notes from another role are trusted.
    TrustOtherRole,
    /// A node takes its backup snapshot without pausing commits, and confirms it regardless.
    BackupWithoutPause,
    /// A node confirms its backup snapshot although the pause expired and commits were applied.
    BackupIgnoresExpiry,
    /// A backup is taken although a majority of the owners of a strong key is left out.
    BackupIgnoresCoverage,
    /// A delete has no event of its own.
    DeleteWithoutEvent,
    /// Leases go with the partition.
    ForgetLease,
    /// A fallback's answer counts as an owner's.
    FallbackIsOwner,
    /// A node that has lost its data answers "not found" as if it knew.
    EmptyIsTruth,
    /// The client hears "stored" one acknowledgement too early.
    AckEarly,
    /// A join keeps the state with the newer events, whole.
    NewerClockWins,
    /// What was planned before a partition changed is not refused.
    SkipFence,
    /// It is refused from others, and not in the coordinator's own step.
    FenceOthersOnly,
    /// A view is spoken of before it is on stable storage.
    SpeakOfViewEarly,
    /// A joining owner's acknowledgement counts as one of the old owners'.
    CountJoining,
    /// While a partition is joint only its old owners are read.
    ReadOldOnly,
    /// A move is finished, and copied, without the leaving owner having seen that it began.
    SkipBarrier,
    /// A former owner deletes what it holds before a new one has it fsynced.
    DeleteEarly,
    /// A copy that was made in another move counts.
    AcceptDeadSession,
    /// An owner that enters the first owners, as many as a bucket has copies, counts before it has copied.
    EnterEmpty,
    /// A node that has lost memory goes on under the incarnation that it had.
    ReuseActor,
    /// A node that finds nobody to ask goes on as if its directory were what it left behind, and counters do not jump.
    TrustCopy,
    /// A later start that a peer remembers is ignored.
    IgnoreMemory,
    /// A node that has lost memory counts as an owner by the view that it found.
    TrustView,
    /// Counters go on where the disk says, and do not jump at a start.
    SameCounters,
    /// A process that starts under the name of another one is not told.
    TwoProcesses,
    /// A replica counts towards quorums after a start without having synchronized.
    SkipRecovery,
    /// A replica counts after a start when it has synchronized with one other owner.
    RecoverFromOne,
    /// A recovering replica does not take over its peers' promises.
    SkipPromiseTransfer,
    /// A coordinator counts a vote that a replica cast before it restarted.
    SkipRestartFence,
    /// A record that was copied during recovery counts as accepted.
    CopyIsVote,
    /// A strong record that a new owner receives in a partition move counts as accepted.
    MovedRecordIsVote,
    /// A node that stopped cleanly votes without having heard from its witnesses.
    SkipWitnesses,
    /// A transaction places its intents although its anchor is damaged on a majority.
    AnchorAtDamagedKey,
    /// What a session has seen is ignored.
    ForgetSession,
    /// A session's increment that is repeated counts again.
    CountTwice,
    /// A removal takes what its writer had not seen.
    RemoveUnseen,
    /// An addition to a set claims all that its coordinator knows.
    OwnSetContext,
    /// What is known of a record in memory outlives what was written over it.
    KeepOutline,
    /// WAL replay treats the first corrupt batch as the end of the log.
    StopReplayAtDamage,
    /// The storage engine treats a corrupt table block as empty.
    HideDamagedBlock,
    /// A home that changes a strong key for the first time asks nobody for promises.
    NoPrepare,
    /// A home does not look at what it has promised itself meanwhile.
    IgnoreOwnPromise,
    /// A read of a strong key tells what it found before a majority has it.
    ReadUnfinished,
    /// A repair brings a strong key to owners that have promised more.
    RepairAgainstPromise,
    /// An owner that has lost its memory votes on strong keys at once.
    VoteAsBefore,
    /// An owner that has lost its memory votes when it has heard one other owner.
    VoteAfterOne,
    /// A change that no majority has accepted is called *not applied*.
    RefusedIsNotApplied,
    /// A first attempt is taken to be as recent as what the node has heard.
    RaiseSince,
    /// While a partition moves, a change needs one majority of old and new owners together.
    OneMajority,
    /// A failed condition is answered before a majority has accepted the record.
    EarlyNotMet,
    /// A joining owner does not copy a record that is older than its promise.
    CopyObeysPromise,
    /// An anchor may forget a commit before the other keys know of it.
    ForgetOutcomeEarly,
    /// The other keys of a transaction are told that it is committed before its anchor has decided.
    FinishEarly,
    /// A transaction that is in somebody's way is cancelled at that key alone.
    CancelHereOnly,
    /// A read does not ask what became of the transaction that holds a key.
    ReadPastIntent,
    /// A transaction looks at the keys that it does not change, and does not hold them.
    CheckWithoutHold,
    /// The token of a lock is not compared.
    IgnoreToken,
    /// A watcher is woken with the revision that it has already.
    WatchRepeats,
    /// What a node has shown of a watched key is never replaced.
    WatchKeepsFirst,
    /// The revision floor stays where it is when the loss of strong keys is accepted.
    ReuseLostRevisions,
    /// The revision floor stays where it is when a bucket is re-created.
    ReuseDroppedRevisions,
    /// A node does not report how far its revisions are above the floor.
    ForgetHighWater,
    /// The conditions with which logs allocate and write entries ignore the revision floor.
    ReuseLogOffsets,
    /// A watch waits silently on a revision that the key has not reached.
    WatchLostRevision,
    /// A tombstone is removed after a while, whoever has it.
    GracePeriod,
    /// A tombstone is removed when some of its events are under the floor.
    CollectPartlyCovered,
    /// A round does not wait for hints and for the rows of former owners.
    IgnoreHints,
    /// A round raises floors without comparing the owners.
    SkipComparison,
    /// The floor is not asked where a key was written anew.
    FloorForAbsentOnly,
    /// An owner takes another's floor before it has compared its records.
    FloorFirst,
    /// A new owner copies the records and not the floor.
    CopyWithoutFloor,
    /// A former owner keeps its floor.
    KeepFloor,
    /// The floor holds for a key whose record was damaged.
    DamagedIsCollected,
    /// Keys in a quarantined range count as intact, so those that were lost read as absent.
    DamagedRangeIsAbsent,
    /// A damaged metadata row is treated as missing, not repaired from its mirror.
    DamagedMetadataIsAbsent,
    /// A listing omits damaged and quarantined keys.
    ListingSkipsDamage,
    /// Expiry deletes all that the record knows.
    ExpireAll,
    /// An owner removes a record with an expired value, and tells nobody.
    ExpireAlone,
    /// Members go on taking changes under the floors that a round has proposed.
    CollectWithoutFence,
    /// The floor also keeps out a value that an owner with the same floor holds.
    FloorAgainstOwners,
    /// A floor is not stored: after a restart nothing is remembered of what was collected.
    ForgetFloor,
}

impl Mutation {
    /// All of them.
    pub const ALL: [Mutation; 94] = [
        Mutation::IgnoreRevocation,
        Mutation::CheckAccessOnce,
        Mutation::SkipAccessBarrier,
        Mutation::TrustLostAccess,
        Mutation::IgnoreSuspension,
        Mutation::SkipFsync,
        Mutation::ReuseDot,
        Mutation::DotOutsideTurn,
        Mutation::ExtendFromRecord,
        Mutation::TrustOldNotes,
        Mutation::DropHintEarly,
        Mutation::ReplyWithRecord,
        Mutation::CountDoubt,
        Mutation::TrustOtherRole,
        Mutation::BackupWithoutPause,
        Mutation::BackupIgnoresExpiry,
        Mutation::BackupIgnoresCoverage,
        Mutation::DeleteWithoutEvent,
        Mutation::ForgetLease,
        Mutation::FallbackIsOwner,
        Mutation::EmptyIsTruth,
        Mutation::AckEarly,
        Mutation::NewerClockWins,
        Mutation::SkipFence,
        Mutation::FenceOthersOnly,
        Mutation::SpeakOfViewEarly,
        Mutation::CountJoining,
        Mutation::ReadOldOnly,
        Mutation::SkipBarrier,
        Mutation::DeleteEarly,
        Mutation::AcceptDeadSession,
        Mutation::EnterEmpty,
        Mutation::ReuseActor,
        Mutation::TrustCopy,
        Mutation::IgnoreMemory,
        Mutation::TrustView,
        Mutation::SameCounters,
        Mutation::TwoProcesses,
        Mutation::SkipRecovery,
        Mutation::RecoverFromOne,
        Mutation::SkipPromiseTransfer,
        Mutation::SkipRestartFence,
        Mutation::CopyIsVote,
        Mutation::MovedRecordIsVote,
        Mutation::SkipWitnesses,
        Mutation::AnchorAtDamagedKey,
        Mutation::ForgetSession,
        Mutation::CountTwice,
        Mutation::RemoveUnseen,
        Mutation::OwnSetContext,
        Mutation::KeepOutline,
        Mutation::StopReplayAtDamage,
        Mutation::HideDamagedBlock,
        Mutation::NoPrepare,
        Mutation::IgnoreOwnPromise,
        Mutation::ReadUnfinished,
        Mutation::RepairAgainstPromise,
        Mutation::VoteAsBefore,
        Mutation::VoteAfterOne,
        Mutation::RefusedIsNotApplied,
        Mutation::RaiseSince,
        Mutation::OneMajority,
        Mutation::EarlyNotMet,
        Mutation::CopyObeysPromise,
        Mutation::ForgetOutcomeEarly,
        Mutation::FinishEarly,
        Mutation::CancelHereOnly,
        Mutation::ReadPastIntent,
        Mutation::CheckWithoutHold,
        Mutation::IgnoreToken,
        Mutation::WatchRepeats,
        Mutation::WatchKeepsFirst,
        Mutation::ReuseLostRevisions,
        Mutation::ReuseDroppedRevisions,
        Mutation::ForgetHighWater,
        Mutation::ReuseLogOffsets,
        Mutation::WatchLostRevision,
        Mutation::GracePeriod,
        Mutation::CollectPartlyCovered,
        Mutation::IgnoreHints,
        Mutation::SkipComparison,
        Mutation::FloorForAbsentOnly,
        Mutation::FloorFirst,
        Mutation::CopyWithoutFloor,
        Mutation::KeepFloor,
        Mutation::DamagedIsCollected,
        Mutation::DamagedRangeIsAbsent,
        Mutation::DamagedMetadataIsAbsent,
        Mutation::ListingSkipsDamage,
        Mutation::ExpireAll,
        Mutation::ExpireAlone,
        Mutation::CollectWithoutFence,
        Mutation::FloorAgainstOwners,
        Mutation::ForgetFloor,
    ];
}

#[cfg(feature = "mutations")]
mod switch {
    use std::cell::Cell;

    use atoll_antientropy::{Context, Increment, Kind, Operation, Refused, Stamp, State};

    use super::Mutation;

    thread_local! {
        static ON: Cell<Option<Mutation>> = const { Cell::new(None) };
    }

    /// Switches one bug on for this thread, or all off.
    pub fn set(mutation: Option<Mutation>) {
        ON.set(mutation);
    }

    /// Whether this bug is on.
    pub fn is_on(mutation: Mutation) -> bool {
        ON.get() == Some(mutation)
    }

    /// What a change makes of a state, if a bug is on that gets this wrong.
    pub(crate) fn wrong_delta(
        state: &State,
        operation: &Operation,
        seen: Option<&Context>,
        stamp: &Stamp,
    ) -> Option<Result<State, Refused>> {
        Some(match (ON.get()?, operation) {
            (Mutation::DeleteWithoutEvent, Operation::Clear) => {
                Ok(nothing_left(state.kind(), seen?))
            }
            (Mutation::CountTwice, Operation::Increment(Increment::Session { .. })) => {
                state.change(&Operation::Increment(Increment::Once(1)), seen, stamp)
            }
            (Mutation::RemoveUnseen, Operation::Remove(_)) => state.change(operation, None, stamp),
            (Mutation::OwnSetContext, Operation::Add(_)) => {
                state.change(operation, seen, stamp).map(|mut claims| {
                    claims.join(nothing_left(state.kind(), state.context()));
                    claims
                })
            }
            _ => return None,
        })
    }

    /// All of this is gone, and nothing else is said.
    fn nothing_left(kind: Kind, seen: &Context) -> State {
        let nothing = State::unknown(kind).encode(); // the kind, an empty context, and what else there is
        let mut bytes = vec![nothing[0]];
        seen.encode_into(&mut bytes);
        bytes.extend_from_slice(&nothing[2..]);
        State::decode(&bytes.into()).expect("a context and nothing else are a state")
    }
}

#[cfg(feature = "mutations")]
pub(crate) use switch::wrong_delta;
#[cfg(feature = "mutations")]
pub use switch::{is_on, set};

/// Whether this bug is on: never.
#[cfg(not(feature = "mutations"))]
pub(crate) const fn is_on(_: Mutation) -> bool {
    false
}

/// What a change makes of a state, if a bug is on that gets this wrong: never.
#[cfg(not(feature = "mutations"))]
pub(crate) const fn wrong_delta(
    _: &State,
    _: &Operation,
    _: Option<&Context>,
    _: &Stamp,
) -> Option<Result<State, Refused>> {
    None
}
