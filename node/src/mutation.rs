//! Mutation testing: deliberate bugs that verify that the simulator detects them. Production builds
//! contain none of them.
//!
//! With the `mutations` feature, which only tests and the simulator enable, one bug at a time can
//! be switched on for the current thread. Without it, [`is_on`] is always `false` and the faulty
//! code is compiled out.

#[cfg(not(feature = "mutations"))]
use atoll_antientropy::{CausalContext, ChangeError, CrdtState, Operation, WriteStamp};

macro_rules! mutations {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// One deliberate bug.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Mutation { $($(#[$doc])* $name,)* }

        impl Mutation {
            /// All mutations.
            pub const ALL: &[Mutation] = &[$(Mutation::$name,)*];
        }
    };
}

mutations! {
    /// A resent put is written again even if its first attempt may have been replaced.
    ResendAnyPut,
    /// A resent put does not cancel its first attempt.
    KeepFirstAttempt,
    /// An alteration gives a bucket its new owners without copying to them.
    SwitchAtOnce,
    /// In an alteration, the owners that keep a bucket copy nothing.
    NoCopyOnShrink,
    /// In an alteration, the new owners copy only from the first old owner.
    OneSource,
    /// During an alteration, a level becomes one count that is derived from the new N.
    CountsNotLevels,
    /// An altered bucket takes the GC watermark of the buckets with its new replication.
    SharedShard,
    /// The GC shard of an altered bucket does not inherit the previous watermark.
    EmptyWatermark,
    /// A GC round ignores the hints and members of a datacenter that a bucket has left.
    ForgetOldDatacenters,
    /// The Merkle trees are not rebuilt when an alteration moves a bucket to another tree.
    KeepTreesAfterAlter,
    /// A comparison after data loss still counts when an alteration has added a bucket.
    RecoverOldBucketsOnly,
    /// Rows stay in a datacenter that their bucket has left.
    KeepUnpinnedRows,
    /// A query shows a record that an index lists, without checking its value.
    TrustIndex,
    /// A query shows a record that matches, even at another position than that of its value.
    PlaceNotRechecked,
    /// A query uses the entries beyond the nearest end of a member's response.
    NoFrontier,
    /// During a move, a query counts the old and the new owners together.
    AnyTwoInMove,
    /// The value in an intent has no entry in a secondary index.
    IntentNotIndexed,
    /// The value of a map in a secondary index includes its other fields.
    TwoFields,
    /// A member counts in a query although its records or entries are corrupt.
    IndexSkipsDamage,
    /// A feed cursor is a time of writing, kept one second behind the present.
    FeedConfidenceWindow,
    /// A feed cursor is the highest dot of each coordinator.
    FeedHighestDot,
    /// A page of a feed scans only one member.
    FeedOneOwner,
    /// Only the coordinator of a write adds it to its feed index.
    FeedOnlyCoordinatorLogs,
    /// The rows that a move copies get no entry in the feed index.
    FeedCopiesNotLogged,
    /// A feed delivers the state of the owner that listed a row, without a quorum read.
    FeedOwnersState,
    /// A feed delivers a state that is not yet stored on a majority.
    FeedNoBlockingRepair,
    /// A feed passes an entry without including the record of the owner that listed it.
    FeedWithoutReporter,
    /// A feed passes a strong key that an undecided transaction has locked.
    FeedPastIntent,
    /// A node that has lost data accepts the positions in its previous feed index.
    FeedSameLogAfterLoss,
    /// The feed entry of a tombstone is removed with the tombstone.
    FeedNoMarkers,
    /// The feed entry of a corrupt record is removed with the record.
    FeedNoMarkerAfterDamage,
    /// An owner adopts a GC watermark without the delete markers.
    FeedMarkersNotCopied,
    /// Delete markers are dropped, but no cursor is refused.
    FeedNoHorizon,
    /// An owner adopts a GC watermark without the horizon of the feed.
    FeedHorizonNotCopied,
    /// The age of a feed cursor is that of the last stamp that it has passed.
    FeedAgeByStamp,
    /// The age of a feed cursor counts from its last page that had caught up.
    FeedAgeByCatchUp,
    /// A node that enables a feed keeps its horizon.
    FeedEnabledWithoutHorizon,
    /// A node answers scans of an index that it is still building.
    UnbuiltCounts,
    /// An index that is removed and added again is considered complete.
    BuiltSurvivesDrop,
    /// A node that has lost a bucket's definition considers the indexes complete when it learns it.
    RelearnedIndexCounts,
    /// A request with a revoked certificate is served.
    IgnoreRevocation,
    /// Access is checked when a request arrives, and not again while it waits.
    CheckAccessOnce,
    /// Data is sent to a peer that may have missed a removal of access.
    SkipAccessBarrier,
    /// A move that removes the last owners of a pinned bucket is finished.
    StrandPinnedBucket,
    /// A node that has lost its disk serves users before it has received a peer's grants.
    TrustLostAccess,
    /// Users are served after a restore whose grants no operator has confirmed.
    IgnoreSuspension,
    /// A write is acknowledged as durable without an fsync.
    SkipFsync,
    /// After a restart, counters are reassigned from the start of their reservation.
    ReuseDot,
    /// The local record is read before the critical section, so another write can intervene.
    DotOutsideCriticalSection,
    /// An event extends from the node's newest dot in the record instead of from the dot note.
    ExtendFromRecord,
    /// Dot notes written before an unclean start are trusted.
    TrustOldNotes,
    /// A hint is deleted when it is sent instead of when its owner has fsynced it.
    DropHintEarly,
    /// The context returned by a put covers the entire record.
    ReplyWithRecord,
    /// A response from an owner with unverified data counts toward r.
    CountUnverified,
    /// Dot notes written in another role (owner or fallback) are trusted.
    TrustOtherRole,
    /// A node takes its backup snapshot without pausing commits, and confirms it regardless.
    BackupWithoutPause,
    /// A node confirms its backup snapshot although the pause expired and commits were applied.
    BackupIgnoresExpiry,
    /// A backup is taken although a majority of the owners of a strong key is left out.
    BackupIgnoresCoverage,
    /// A delete has no event of its own.
    DeleteWithoutEvent,
    /// Counter reservations are discarded when a partition moves away.
    ForgetReservation,
    /// A relay reports acknowledgements for owners that have not responded.
    RelayVotesForOthers,
    /// A fallback takes the replica slot of an owner in another datacenter.
    ForeignFallback,
    /// The hint for a datacenter is deleted before a majority there has fsynced it.
    DropDatacenterHintEarly,
    /// A fallback's acknowledgement counts as an owner's.
    FallbackIsOwner,
    /// A node that has lost its data returns "not found" as an authoritative result.
    TrustEmptyReplica,
    /// An isolated node keeps its requests until their deadline.
    HoldWhileIsolated,
    /// An isolated node releases a write that it has applied as *not applied*.
    ReleaseAsNotApplied,
    /// A write succeeds with one acknowledgement too few.
    AckEarly,
    /// A join keeps only the state with the newer events instead of merging.
    NewerClockWins,
    /// Requests planned before a partition changed are not rejected.
    SkipFence,
    /// Stale requests are rejected by remote replicas but not in the coordinator's local write.
    FenceOthersOnly,
    /// A view is published before it is on stable storage.
    PublishViewEarly,
    /// A joining owner's acknowledgement counts as one of the old owners'.
    CountJoining,
    /// While a partition is moving, reads query only its old owners.
    ReadOldOnly,
    /// A read at a level that is not local counts only the owners in the coordinator's datacenter.
    ReadOneDatacenter,
    /// A move is copied and finished before the leaving owner has seen it start.
    SkipBarrier,
    /// A former owner deletes its rows before a new owner has fsynced them.
    DeleteEarly,
    /// A copy made during an earlier move counts for the current one.
    AcceptDeadSession,
    /// An owner that moves into a bucket's first N owners counts before it has copied the data.
    CountBeforeCopy,
    /// A node that has lost data keeps its incarnation.
    ReuseActor,
    /// A node that cannot reach any peer assumes that its directory is current, and its counters do
    /// not jump.
    TrustCopy,
    /// A later start reported by a peer is ignored.
    IgnoreLaterStart,
    /// A node that has lost data counts as an owner based on its stored view.
    TrustView,
    /// Counters continue from the stored value instead of jumping at startup.
    SameCounters,
    /// A second process that starts with a node's ID is not detected.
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
    /// A node that stopped cleanly votes without having contacted its witnesses.
    SkipWitnesses,
    /// A restarted node counts without a proof once it has reached a majority of the members.
    TrustDiskByDefault,
    /// A start on the same boot of a host counts as a proof, whatever the store's last commit.
    TrustSameBoot,
    /// A node counts without a proof once a majority of the owners knows of nothing later.
    TrustSilentPeer,
    /// One witness is enough to prove a clean stop.
    TrustAnyWitness,
    /// After a clean stop, the volatile mark is a proof in addition to the witnesses.
    UseBothProofs,
    /// A node with a volatile mark counts without a majority of the owners.
    MarkWithoutOwner,
    /// A node with enough witnesses counts without a majority of the owners.
    WitnessesWithoutOwner,
    /// A process leaves a proof in its volatile mark before it counts itself.
    MarkWhileUnverified,
    /// A peer acknowledges a start before it has synced it.
    AcknowledgeStartUnsynced,
    /// A node without a proof acknowledges writes as an owner before the others know of its start.
    OwnerBeforeAnnouncement,
    /// Owners that have all lost their data serve its keys as absent.
    LostReadsAsAbsent,
    /// The remaining owners of a strong key vote after a majority was declared dead.
    VoteAfterDeadMajority,
    /// A transaction writes its intents although its anchor is corrupt on a majority.
    AnchorAtDamagedKey,
    /// A transaction across buckets is decided at its first key, whose bucket can be dropped.
    AnchorInUserBucket,
    /// A transaction is decided in the datacenters of its most narrowly pinned bucket.
    DecideInNarrowestPin,
    /// The retry of a transaction across buckets is decided at another anchor.
    RetryWithNewAnchor,
    /// An anchor counts a key as notified if it does not know the key's bucket.
    FinishSkipsUnknown,
    /// An anchor keeps a commit record that names a key of a dropped bucket.
    FinishWaitsForDropped,
    /// A commit record names the keys of a pinned bucket outside its datacenters.
    CommitNamesPinnedKeys,
    /// A key list is finished without its keys.
    FinishOnlyKeyList,
    /// A commit takes effect while only the datacenter with most of the anchor's owners stores it.
    CommitWithoutWitness,
    /// Only the first entry of a transaction across buckets needs a grant.
    CheckFirstBucketOnly,
    /// A node creates and alters buckets without the agreement of the others.
    UnorderedBucketChanges,
    /// A change of a bucket is complete however many members lack it.
    EveryChangeIsComplete,
    /// A replica accepts a write from a coordinator that has missed an alteration.
    AcceptStaleDefinition,
    /// The restore of a bucket looks for every anchor in that bucket.
    RestoreIgnoresForeignAnchor,
    /// A prepare succeeds although its bucket has a datacenter that the decision bucket lacks.
    PrepareIgnoresPin,
    /// An alteration adds datacenters without resolving the intents of narrower decision buckets.
    AlterKeepsIntents,
    /// A node becomes a bucket's only owner without reading its records.
    SoleOwnerSkipsScrub,
    /// A session's context is ignored.
    ForgetSession,
    /// A retried session increment is applied twice.
    CountTwice,
    /// A removal also removes elements that its writer had not observed.
    RemoveUnseen,
    /// An addition to a set claims the coordinator's entire context.
    OwnSetContext,
    /// A record's cached causal summary is not invalidated when the record is overwritten.
    StaleCausalCache,
    /// A durable read does not wait for the sync of the record that it returns.
    ReadUnsyncedRecord,
    /// WAL replay treats the first corrupt batch as the end of the log.
    StopReplayAtDamage,
    /// The storage engine treats a corrupt table block as empty.
    HideDamagedBlock,
    /// A proposer skips the prepare phase on its first change of a strong key.
    NoPrepare,
    /// A proposer ignores promises that its own node has made in the meantime.
    IgnoreOwnPromise,
    /// A read of a strong key returns a value before a majority has accepted it.
    ReadUnfinished,
    /// Repair writes a strong key to owners that have promised a higher ballot.
    RepairAgainstPromise,
    /// An owner that has lost data votes on strong keys immediately.
    VoteAfterDataLoss,
    /// An owner that has lost data votes after synchronizing with only one other owner.
    VoteAfterOne,
    /// A change that no majority has accepted is reported as *not applied*.
    RefusedIsNotApplied,
    /// An operation's first attempt is assumed to be as recent as the node's latest known state.
    RaiseSince,
    /// While a partition moves, a change needs only one majority of the old and new owners
    /// combined.
    OneMajority,
    /// A failed condition is reported before a majority has accepted the record.
    EarlyNotMet,
    /// A joining owner does not copy a record that is older than its promise.
    CopyObeysPromise,
    /// A copy that needs all old owners skips those in other datacenters.
    CopyFromOwnDatacenterOnly,
    /// Owners that stay copy no strong records when the number of owners is lowered.
    ShrinkWithoutStrongCopy,
    /// Owners outside a pinned bucket's datacenters copy and keep its rows.
    StoreOutsidePinnedDatacenters,
    /// A replica that has recovered only within its datacenter counts toward every level.
    CountLocalRecoveryEverywhere,
    /// A replica that has synchronized with enough owners for `quorum` counts toward local levels.
    CountPartialRecoveryLocally,
    /// A replica recovers for local levels from owners that have lost data themselves.
    RecoverFromUnverifiedNeighbor,
    /// An anchor may forget a commit before the other keys know of it.
    ForgetOutcomeEarly,
    /// The other keys of a transaction are committed before its anchor has decided.
    FinishEarly,
    /// A conflicting transaction is aborted only at the contended key.
    AbortOneKeyOnly,
    /// A read does not look up the outcome of the transaction that holds a key.
    ReadPastIntent,
    /// A transaction checks its read-only keys without holding them.
    CheckWithoutHold,
    /// A lock's fencing token is not checked.
    IgnoreToken,
    /// A watcher is woken with the revision that it already has.
    WatchRepeats,
    /// A node never updates the value that it returned for a watched key.
    WatchKeepsFirst,
    /// The minimum revision is not raised when the loss of strong keys is accepted.
    ReuseLostRevisions,
    /// The minimum revision is not raised when a bucket is re-created.
    ReuseDroppedRevisions,
    /// A node does not report how far its revisions exceed the minimum revision.
    ForgetHighWater,
    /// The conditions with which logs allocate and write entries ignore the minimum revision.
    ReuseLogOffsets,
    /// A watch waits silently on a revision that the key has not reached.
    WatchLostRevision,
    /// A tombstone is removed after a fixed delay, whether or not all owners have it.
    GracePeriod,
    /// A tombstone is removed when the GC watermark covers only some of its events.
    CollectPartlyCovered,
    /// A GC round does not wait for hints and orphaned rows.
    IgnoreHints,
    /// A GC round covers the dots of a member that is absent.
    CoverAbsentDots,
    /// A GC round runs without a member that has sent no handoff report since a data loss.
    TrustAbsentMember,
    /// Tombstones that act by timestamp are collected while a member is absent.
    CollectStampsWhileAbsent,
    /// A GC round ignores the members of other datacenters.
    CollectWithinDatacenter,
    /// Replicas and anti-entropy treat a pinned bucket as stored in every datacenter.
    IgnorePin,
    /// A GC round raises watermarks without comparing the owners.
    SkipComparison,
    /// The GC watermark is not applied to a key that has been written again.
    WatermarkForAbsentOnly,
    /// An owner adopts a peer's GC watermark before comparing records with it.
    WatermarkBeforeComparison,
    /// A new owner copies the records but not the GC watermark.
    CopyWithoutWatermark,
    /// A former owner keeps its GC watermark.
    KeepWatermark,
    /// The GC watermark is applied to a key whose record was corrupt.
    DamagedIsCollected,
    /// A freshness vote dates from the arrival of the reply instead of the sending of the poll.
    StampVoteAtReceipt,
    /// The change log omits the keys that this node has never written as their coordinator.
    LogOwnWritesOnly,
    /// A freshness vote counts although the peer has reported a change that is missing here.
    IgnorePendingChanges,
    /// A freshness vote for a range counts although a change of one of its rows is missing here.
    RangeIgnoresPendingChanges,
    /// A node collects freshness votes only after a read has needed them.
    PollOnDemandOnly,
    /// One owner answers a range read with a staleness bound, however old its votes are.
    RangeIgnoresVoteAge,
    /// Freshness votes advance across a restart of the peer or an overflow of its change log.
    IgnoreLogGap,
    /// A comparison closes a gap in a change log without a later poll.
    SkipGapConfirmation,
    /// An owner with unverified data gives freshness votes.
    CountUnverifiedVote,
    /// A poll that was sent before a partition changed gets a freshness vote for it.
    SkipPollFence,
    /// Freshness votes remain valid after their partition has changed.
    KeepVotesAcrossEpochs,
    /// The age of a freshness vote has no margin for a slow clock.
    IgnoreClockDrift,
    /// Keys in a quarantined range count as intact, so those that were lost read as absent.
    DamagedRangeIsAbsent,
    /// A corrupt metadata row is treated as missing instead of being repaired from its mirror.
    DamagedMetadataIsAbsent,
    /// A listing omits corrupt and quarantined keys.
    ListingSkipsDamage,
    /// A page with fewer rows than requested is reported as the end of its range.
    RangeShortPageEnds,
    /// A fallback without hints replaces an owner that is down in a range read.
    RangeCountsFallback,
    /// A range read keeps the rows beyond the end of another owner's response.
    RangeWithoutFrontier,
    /// During a move, a scan accepts any r of the old and new owners together.
    ScanPoolsOwnerSets,
    /// An owner with unverified data counts toward the quorum of a range read.
    RangeCountsUnverified,
    /// An owner that has no rows in a range reads its GC watermark some time after the scan.
    RangeWatermarkReadLater,
    /// A range read joins rows without the owners' GC watermarks.
    RangeWithoutWatermarks,
    /// An owner omits corrupt and quarantined rows from a range.
    RangeSkipsDamage,
    /// A read by value shows a row at a position that its value has left.
    RangeTrustsIndex,
    /// A strong range returns the newest copy of a row without writing it back.
    RangeWithoutWriteBack,
    /// A strong range skips a row that has a value on none of the scanned owners.
    RangeSkipsDeletedRows,
    /// The passes of a snapshot are compared without their deleted rows.
    SnapshotIgnoresDeleted,
    /// Expiry deletes all values in the record, not only the expired ones.
    ExpireAll,
    /// An owner removes a record with an expired value without replicating the delete.
    ExpireLocally,
    /// A node computes expiry times from its own wall clock.
    TrustOwnClock,
    /// Members keep accepting changes below the watermarks that a GC round has proposed.
    CollectWithoutFence,
    /// Owners of strong keys do not promise the ballot of the horizon that a GC round has proposed.
    CollectWithoutPromise,
    /// Proposers and acceptors ignore the horizon that replaces collected strong keys.
    IgnoreStrongHorizon,
    /// The GC watermark also rejects a value held by an owner with the same watermark.
    WatermarkAgainstOwners,
    /// The GC watermark is not persisted and is lost on restart.
    ForgetWatermark,
}

/// Like `debug_assert!`, but also checked in the optimized simulator. It is skipped while a
/// mutation is enabled, because a checker must detect that from the results that clients receive.
macro_rules! assert_invariant {
    ($($arguments:tt)+) => {
        if $crate::mutation::checks_invariants() {
            assert!($($arguments)+);
        }
    };
}
pub(crate) use assert_invariant;

/// Returns true if [`assert_invariant`] evaluates its condition.
pub(crate) fn checks_invariants() -> bool {
    cfg_select! {
        feature = "mutations" => switch::is_none_on(),
        _ => cfg!(debug_assertions),
    }
}

#[cfg(feature = "mutations")]
mod switch {
    use std::cell::Cell;

    use atoll_antientropy::{
        CausalContext, ChangeError, CrdtState, Increment, Kind, Operation, WriteStamp,
    };

    use super::Mutation;

    thread_local! {
        static ON: Cell<Option<Mutation>> = const { Cell::new(None) };
    }

    /// Enables one mutation for this thread, or disables all.
    pub fn set(mutation: Option<Mutation>) {
        ON.set(mutation);
    }

    /// Returns true if no mutation is enabled.
    pub(crate) fn is_none_on() -> bool {
        ON.get().is_none()
    }

    /// Returns true if the mutation is enabled.
    pub fn is_on(mutation: Mutation) -> bool {
        ON.get() == Some(mutation)
    }

    /// Returns the faulty delta for a change, if an enabled mutation affects it.
    pub(crate) fn wrong_delta(
        state: &CrdtState,
        operation: &Operation,
        seen: Option<&CausalContext>,
        stamp: &WriteStamp,
    ) -> Option<Result<CrdtState, ChangeError>> {
        Some(match (ON.get()?, operation) {
            (Mutation::DeleteWithoutEvent, Operation::Clear) => {
                Ok(empty_state(state.kind(), seen?))
            }
            (Mutation::CountTwice, Operation::Increment(Increment::Session { .. })) => {
                state.change(&Operation::Increment(Increment::Once(1)), seen, stamp)
            }
            (Mutation::RemoveUnseen, Operation::Remove(_)) => state.change(operation, None, stamp),
            (Mutation::OwnSetContext, Operation::Add(_)) => {
                state.change(operation, seen, stamp).map(|mut claims| {
                    claims.join(empty_state(state.kind(), state.context()));
                    claims
                })
            }
            _ => return None,
        })
    }

    /// Returns a state with the given context and no values.
    fn empty_state(kind: Kind, seen: &CausalContext) -> CrdtState {
        // Layout: the kind, an empty context, then the kind-specific data.
        let nothing = CrdtState::unknown(kind).encode();
        let mut bytes = vec![nothing[0]];
        seen.encode_into(&mut bytes);
        bytes.extend_from_slice(&nothing[2..]);
        CrdtState::decode(&bytes.into()).expect("a state with only a context is valid")
    }
}

#[cfg(feature = "mutations")]
pub(crate) use switch::wrong_delta;
#[cfg(feature = "mutations")]
pub use switch::{is_on, set};

/// Always returns false: mutations are compiled out.
#[cfg(not(feature = "mutations"))]
pub const fn is_on(_: Mutation) -> bool {
    false
}

/// Always returns `None`: mutations are compiled out.
#[cfg(not(feature = "mutations"))]
pub(crate) const fn wrong_delta(
    _: &CrdtState,
    _: &Operation,
    _: Option<&CausalContext>,
    _: &WriteStamp,
) -> Option<Result<CrdtState, ChangeError>> {
    None
}
