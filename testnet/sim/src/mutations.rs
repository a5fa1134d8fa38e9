//! Mutation testing: enables injected bugs one at a time to verify that the simulator detects them.
//!
//! Each bug must be caught by one of the fixed seeds. The search runs in a child process, because a
//! bug may trigger an assertion in a node, which terminates the process in a release build; that
//! also counts as caught. Bugs in topology changes are searched for with only the `ring` fault, and
//! two of them with the model in [`crate::kv679`].

use std::{
    env, io,
    process::{Command, Stdio},
};

use atoll_node::mutation::Mutation;

use crate::faults::SimFaultKind;

/// The fixed seeds.
pub const SEEDS: std::ops::RangeInclusive<u64> = 1..=100;

/// Additional fixed seeds, for bugs that need a rare coincidence.
const MORE_SEEDS: std::ops::RangeInclusive<u64> = 301..=400;

/// Fixed seeds for the rarest bugs.
const RAREST_SEEDS: std::ops::RangeInclusive<u64> = 431..=480;

/// Seeds for bugs that only one in several hundred seeds triggers, even with suitable faults.
const MANY_SEEDS: std::ops::RangeInclusive<u64> = 1..=800;

/// Faults that make two proposers of one key each consider the other dead.
const DUELING_PROPOSER_FAULTS: &str = "delay,pause,flapping,isolated";

/// Faults that make a recovering owner receive requests while up-to-date owners are unreachable.
const DATA_LOSS_FAULTS: &str = "wipe,isolated,flapping,loss";

/// Returns the command-line name of a mutation.
pub fn name(mutation: Mutation) -> &'static str {
    match mutation {
        Mutation::FeedConfidenceWindow => "feed-confidence-window",
        Mutation::FeedHighestDot => "feed-highest-dot",
        Mutation::FeedOneOwner => "feed-one-owner",
        Mutation::FeedOnlyCoordinatorLogs => "feed-only-coordinator-logs",
        Mutation::FeedCopiesNotLogged => "feed-copies-not-logged",
        Mutation::FeedOwnersState => "feed-owners-state",
        Mutation::FeedNoBlockingRepair => "feed-no-blocking-repair",
        Mutation::FeedWithoutReporter => "feed-without-reporter",
        Mutation::FeedPastIntent => "feed-past-intent",
        Mutation::FeedSameLogAfterLoss => "feed-same-log-after-loss",
        Mutation::FeedNoMarkers => "feed-no-markers",
        Mutation::FeedNoMarkerAfterDamage => "feed-no-marker-after-damage",
        Mutation::FeedMarkersNotCopied => "feed-markers-not-copied",
        Mutation::FeedNoHorizon => "feed-no-horizon",
        Mutation::FeedHorizonNotCopied => "feed-horizon-not-copied",
        Mutation::FeedAgeByStamp => "feed-age-by-stamp",
        Mutation::FeedAgeByCatchUp => "feed-age-by-catch-up",
        Mutation::IgnoreRevocation => "ignore-revocation",
        Mutation::CheckAccessOnce => "check-access-once",
        Mutation::SkipAccessBarrier => "skip-access-barrier",
        Mutation::StrandPinnedBucket => "strand-pinned-bucket",
        Mutation::TrustLostAccess => "trust-lost-access",
        Mutation::IgnoreSuspension => "ignore-suspension",
        Mutation::SkipFsync => "skip-fsync",
        Mutation::ReuseDot => "reuse-dot",
        Mutation::DotOutsideCriticalSection => "dot-outside-critical-section",
        Mutation::ExtendFromRecord => "extend-from-record",
        Mutation::TrustOldNotes => "trust-old-notes",
        Mutation::DropHintEarly => "drop-hint-early",
        Mutation::ReplyWithRecord => "reply-with-record",
        Mutation::CountUnverified => "count-unverified",
        Mutation::TrustOtherRole => "trust-other-role",
        Mutation::BackupWithoutPause => "backup-without-pause",
        Mutation::BackupIgnoresExpiry => "backup-ignores-expiry",
        Mutation::BackupIgnoresCoverage => "backup-ignores-coverage",
        Mutation::DeleteWithoutEvent => "delete-without-event",
        Mutation::ForgetReservation => "forget-reservation",
        Mutation::RelayVotesForOthers => "relay-votes-for-others",
        Mutation::ForeignFallback => "foreign-fallback",
        Mutation::DropDatacenterHintEarly => "drop-datacenter-hint-early",
        Mutation::FallbackIsOwner => "fallback-is-owner",
        Mutation::TrustEmptyReplica => "trust-empty-replica",
        Mutation::HoldWhileIsolated => "hold-while-isolated",
        Mutation::ReleaseAsNotApplied => "release-as-not-applied",
        Mutation::AckEarly => "ack-early",
        Mutation::NewerClockWins => "newer-clock-wins",
        Mutation::SkipFence => "skip-fence",
        Mutation::FenceOthersOnly => "fence-others-only",
        Mutation::PublishViewEarly => "publish-view-early",
        Mutation::CountJoining => "count-joining",
        Mutation::ReadOldOnly => "read-old-only",
        Mutation::ReadOneDatacenter => "read-one-datacenter",
        Mutation::SkipBarrier => "skip-barrier",
        Mutation::DeleteEarly => "delete-early",
        Mutation::AcceptDeadSession => "accept-dead-session",
        Mutation::CountBeforeCopy => "count-before-copy",
        Mutation::ReuseActor => "reuse-actor",
        Mutation::TrustCopy => "trust-copy",
        Mutation::IgnoreLaterStart => "ignore-later-start",
        Mutation::TrustView => "trust-view",
        Mutation::SameCounters => "same-counters",
        Mutation::TwoProcesses => "two-processes",
        Mutation::SkipRecovery => "skip-recovery",
        Mutation::RecoverFromOne => "recover-from-one",
        Mutation::SkipPromiseTransfer => "skip-promise-transfer",
        Mutation::SkipRestartFence => "skip-restart-fence",
        Mutation::CopyIsVote => "copy-is-vote",
        Mutation::MovedRecordIsVote => "moved-record-is-vote",
        Mutation::SkipWitnesses => "skip-witnesses",
        Mutation::AnchorAtDamagedKey => "anchor-at-damaged-key",
        Mutation::ForgetSession => "forget-session",
        Mutation::CountTwice => "count-twice",
        Mutation::RemoveUnseen => "remove-unseen",
        Mutation::OwnSetContext => "own-set-context",
        Mutation::StaleCausalCache => "stale-causal-cache",
        Mutation::StopReplayAtDamage => "stop-replay-at-damage",
        Mutation::HideDamagedBlock => "hide-damaged-block",
        Mutation::NoPrepare => "no-prepare",
        Mutation::IgnoreOwnPromise => "ignore-own-promise",
        Mutation::ReadUnfinished => "read-unfinished",
        Mutation::RepairAgainstPromise => "repair-against-promise",
        Mutation::VoteAfterDataLoss => "vote-after-data-loss",
        Mutation::VoteAfterOne => "vote-after-one",
        Mutation::RefusedIsNotApplied => "refused-is-not-applied",
        Mutation::RaiseSince => "raise-since",
        Mutation::OneMajority => "one-majority",
        Mutation::EarlyNotMet => "early-not-met",
        Mutation::CopyObeysPromise => "copy-obeys-promise",
        Mutation::CopyFromOwnDatacenterOnly => "copy-from-own-datacenter-only",
        Mutation::ShrinkWithoutStrongCopy => "shrink-without-strong-copy",
        Mutation::StoreOutsidePinnedDatacenters => "store-outside-pinned-datacenters",
        Mutation::CountLocalRecoveryEverywhere => "count-local-recovery-everywhere",
        Mutation::CountPartialRecoveryLocally => "count-partial-recovery-locally",
        Mutation::RecoverFromUnverifiedNeighbor => "recover-from-unverified-neighbor",
        Mutation::ForgetOutcomeEarly => "forget-outcome-early",
        Mutation::FinishEarly => "finish-early",
        Mutation::AbortOneKeyOnly => "abort-one-key-only",
        Mutation::ReadPastIntent => "read-past-intent",
        Mutation::CheckWithoutHold => "check-without-hold",
        Mutation::IgnoreToken => "ignore-token",
        Mutation::WatchRepeats => "watch-repeats",
        Mutation::WatchKeepsFirst => "watch-keeps-first",
        Mutation::ReuseLostRevisions => "reuse-lost-revisions",
        Mutation::ReuseDroppedRevisions => "reuse-dropped-revisions",
        Mutation::ForgetHighWater => "forget-high-water",
        Mutation::ReuseLogOffsets => "reuse-log-offsets",
        Mutation::WatchLostRevision => "watch-lost-revision",
        Mutation::GracePeriod => "grace-period",
        Mutation::CollectPartlyCovered => "collect-partly-covered",
        Mutation::IgnoreHints => "ignore-hints",
        Mutation::CoverAbsentDots => "cover-absent-dots",
        Mutation::TrustAbsentMember => "trust-absent-member",
        Mutation::CollectStampsWhileAbsent => "collect-stamps-while-absent",
        Mutation::CollectWithinDatacenter => "collect-within-datacenter",
        Mutation::IgnorePin => "ignore-pin",
        Mutation::SkipComparison => "skip-comparison",
        Mutation::WatermarkForAbsentOnly => "watermark-for-absent-only",
        Mutation::WatermarkBeforeComparison => "watermark-before-comparison",
        Mutation::CopyWithoutWatermark => "copy-without-watermark",
        Mutation::KeepWatermark => "keep-watermark",
        Mutation::DamagedIsCollected => "damaged-is-collected",
        Mutation::StampVoteAtReceipt => "stamp-vote-at-receipt",
        Mutation::LogOwnWritesOnly => "log-own-writes-only",
        Mutation::IgnorePendingChanges => "ignore-pending-changes",
        Mutation::RangeIgnoresPendingChanges => "range-ignores-pending-changes",
        Mutation::PollOnDemandOnly => "poll-on-demand-only",
        Mutation::RangeIgnoresVoteAge => "range-ignores-vote-age",
        Mutation::IgnoreLogGap => "ignore-log-gap",
        Mutation::SkipGapConfirmation => "skip-gap-confirmation",
        Mutation::CountUnverifiedVote => "count-unverified-vote",
        Mutation::SkipPollFence => "skip-poll-fence",
        Mutation::KeepVotesAcrossEpochs => "keep-votes-across-epochs",
        Mutation::IgnoreClockDrift => "ignore-clock-drift",
        Mutation::DamagedRangeIsAbsent => "damaged-range-is-absent",
        Mutation::DamagedMetadataIsAbsent => "damaged-metadata-is-absent",
        Mutation::ListingSkipsDamage => "listing-skips-damage",
        Mutation::RangeShortPageEnds => "range-short-page-ends",
        Mutation::RangeCountsFallback => "range-counts-fallback",
        Mutation::RangeWithoutFrontier => "range-without-frontier",
        Mutation::ScanPoolsOwnerSets => "scan-pools-owner-sets",
        Mutation::RangeCountsUnverified => "range-counts-unverified",
        Mutation::RangeWatermarkReadLater => "range-watermark-read-later",
        Mutation::RangeWithoutWatermarks => "range-without-watermarks",
        Mutation::RangeSkipsDamage => "range-skips-damage",
        Mutation::RangeTrustsIndex => "range-trusts-index",
        Mutation::RangeWithoutWriteBack => "range-without-write-back",
        Mutation::RangeSkipsDeletedRows => "range-skips-deleted-rows",
        Mutation::SnapshotIgnoresDeleted => "snapshot-ignores-deleted",
        Mutation::ExpireAll => "expire-all",
        Mutation::ExpireLocally => "expire-locally",
        Mutation::TrustOwnClock => "trust-own-clock",
        Mutation::CollectWithoutFence => "collect-without-fence",
        Mutation::CollectWithoutPromise => "collect-without-promise",
        Mutation::IgnoreStrongHorizon => "ignore-strong-horizon",
        Mutation::WatermarkAgainstOwners => "watermark-against-owners",
        Mutation::ForgetWatermark => "forget-watermark",
    }
}

/// Parses the name of a mutation.
///
/// # Errors
/// Returns a message that lists the valid names if the name is unknown.
pub fn parse_name(text: &str) -> Result<Mutation, String> {
    let found = Mutation::ALL.into_iter().find(|mutation| name(*mutation) == text);
    found.ok_or_else(|| {
        let names: Vec<&str> = Mutation::ALL.into_iter().map(name).collect();
        format!("unknown mutation {text:?}; expected one of: {}", names.join(", "))
    })
}

/// The configuration used to search for a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchScope {
    /// The fixed seeds with all faults and only registers.
    Registers,
    /// The fixed seeds with all faults, all kinds of values, and sessions.
    AllKinds,
    /// Like `AllKinds`, with strong keys as well.
    Strong,
    /// The fixed seeds with topology changes and no other faults.
    Ring,
    /// The fixed seeds with only this fault.
    SingleFault(SimFaultKind),
    /// The fixed seeds with all faults and tombstone GC.
    Gc,
    /// The fixed seeds with strong keys and backups, and no other faults.
    Backup,
    /// The scenario in [`crate::access`].
    Access,
    /// The fixed seeds of the profile `feed`, with only registers.
    Feed,
    /// The fixed seeds of the profile `expiry`, with only registers.
    Expiry,
    /// The fixed seeds of the profile `staleness`, with only registers.
    Staleness,
    /// The single-key model.
    Model,
    /// No search, because too few seeds trigger the bug. A scripted test in `tests/` covers it.
    ScenarioTest,
}

/// Returns true for a bug in strong keys. Searches for other bugs run without strong keys.
pub fn affects_strong_keys(mutation: Mutation) -> bool {
    matches!(search_scope(mutation), SearchScope::Strong | SearchScope::Backup)
        || affects_recovery(mutation)
}

/// Returns true for a bug in recovery after a start. Its search uses `unverified_start = "wait"`.
pub fn affects_recovery(mutation: Mutation) -> bool {
    use Mutation::{
        CopyIsVote, RecoverFromOne, SkipPromiseTransfer, SkipRecovery, SkipRestartFence,
    };
    [SkipRecovery, RecoverFromOne, SkipPromiseTransfer, SkipRestartFence, CopyIsVote]
        .contains(&mutation)
}

/// Returns true for a bug in watches. Searches for other bugs run without watchers.
pub fn affects_watches(mutation: Mutation) -> bool {
    matches!(mutation, Mutation::WatchRepeats | Mutation::WatchKeepsFirst)
}

/// Returns the configuration used to search for a mutation.
pub fn search_scope(mutation: Mutation) -> SearchScope {
    match mutation {
        Mutation::StopReplayAtDamage | Mutation::HideDamagedBlock => {
            SearchScope::SingleFault(SimFaultKind::Corruption)
        }
        Mutation::TrustOwnClock => SearchScope::Expiry,
        Mutation::IgnoreRevocation
        | Mutation::CheckAccessOnce
        | Mutation::SkipAccessBarrier
        | Mutation::TrustLostAccess
        | Mutation::IgnoreSuspension => SearchScope::Access,
        Mutation::FeedNoMarkers
        | Mutation::FeedNoHorizon
        | Mutation::FeedOnlyCoordinatorLogs
        | Mutation::FeedOwnersState
        | Mutation::FeedOneOwner => SearchScope::Feed,
        Mutation::FeedPastIntent
        | Mutation::FeedConfidenceWindow
        | Mutation::FeedHighestDot
        | Mutation::FeedCopiesNotLogged
        | Mutation::FeedNoBlockingRepair
        | Mutation::FeedWithoutReporter
        | Mutation::FeedSameLogAfterLoss
        | Mutation::FeedNoMarkerAfterDamage
        | Mutation::FeedMarkersNotCopied
        | Mutation::FeedHorizonNotCopied
        | Mutation::FeedAgeByCatchUp
        | Mutation::FeedAgeByStamp => SearchScope::ScenarioTest,
        Mutation::RangeIgnoresVoteAge => SearchScope::Staleness,
        Mutation::TrustOtherRole => SearchScope::Model,
        Mutation::BackupWithoutPause
        | Mutation::BackupIgnoresExpiry
        | Mutation::BackupIgnoresCoverage => SearchScope::Backup,
        Mutation::FenceOthersOnly
        | Mutation::VoteAfterOne
        | Mutation::SkipRecovery
        | Mutation::RecoverFromOne
        | Mutation::SkipPromiseTransfer
        | Mutation::SkipRestartFence
        | Mutation::CopyIsVote
        | Mutation::SkipWitnesses
        | Mutation::StrandPinnedBucket
        | Mutation::TrustCopy
        | Mutation::IgnoreLaterStart
        | Mutation::AnchorAtDamagedKey
        | Mutation::MovedRecordIsVote
        | Mutation::RefusedIsNotApplied
        | Mutation::RaiseSince
        | Mutation::OneMajority
        | Mutation::ReadOneDatacenter
        | Mutation::EarlyNotMet
        | Mutation::ReuseLostRevisions
        | Mutation::ReuseDroppedRevisions
        | Mutation::ForgetHighWater
        | Mutation::ReuseLogOffsets
        | Mutation::WatchLostRevision
        | Mutation::CopyObeysPromise
        | Mutation::CopyFromOwnDatacenterOnly
        | Mutation::ShrinkWithoutStrongCopy
        | Mutation::StoreOutsidePinnedDatacenters
        | Mutation::CountLocalRecoveryEverywhere
        | Mutation::CountPartialRecoveryLocally
        | Mutation::RecoverFromUnverifiedNeighbor
        | Mutation::ForgetOutcomeEarly
        | Mutation::TrustView => SearchScope::ScenarioTest,
        Mutation::HoldWhileIsolated => SearchScope::ScenarioTest,
        Mutation::ReleaseAsNotApplied => SearchScope::SingleFault(SimFaultKind::Isolated),
        Mutation::SameCounters => SearchScope::SingleFault(SimFaultKind::Rollback),
        Mutation::TwoProcesses => SearchScope::SingleFault(SimFaultKind::Twin),
        Mutation::ForgetReservation
        | Mutation::SkipFence
        | Mutation::PublishViewEarly
        | Mutation::CountJoining
        | Mutation::ReadOldOnly
        | Mutation::SkipBarrier
        | Mutation::DeleteEarly
        | Mutation::AcceptDeadSession
        | Mutation::CountBeforeCopy => SearchScope::Ring,
        Mutation::ForgetSession
        | Mutation::CountTwice
        | Mutation::RemoveUnseen
        | Mutation::OwnSetContext
        | Mutation::StaleCausalCache => SearchScope::AllKinds,
        Mutation::NoPrepare
        | Mutation::IgnoreOwnPromise
        | Mutation::ReadUnfinished
        | Mutation::RepairAgainstPromise
        | Mutation::VoteAfterDataLoss
        | Mutation::FinishEarly
        | Mutation::AbortOneKeyOnly
        | Mutation::ReadPastIntent
        | Mutation::CheckWithoutHold
        | Mutation::WatchRepeats
        | Mutation::WatchKeepsFirst
        | Mutation::IgnoreToken => SearchScope::Strong,
        Mutation::GracePeriod | Mutation::SkipComparison => SearchScope::Gc,
        Mutation::CollectWithinDatacenter | Mutation::IgnorePin => SearchScope::ScenarioTest,
        Mutation::CollectPartlyCovered
        | Mutation::IgnoreHints
        | Mutation::RelayVotesForOthers
        | Mutation::ForeignFallback
        | Mutation::DropDatacenterHintEarly
        | Mutation::CoverAbsentDots
        | Mutation::TrustAbsentMember
        | Mutation::CollectStampsWhileAbsent
        | Mutation::WatermarkForAbsentOnly
        | Mutation::WatermarkBeforeComparison
        | Mutation::CopyWithoutWatermark
        | Mutation::KeepWatermark
        | Mutation::DamagedIsCollected
        | Mutation::StampVoteAtReceipt
        | Mutation::LogOwnWritesOnly
        | Mutation::IgnorePendingChanges
        | Mutation::RangeIgnoresPendingChanges
        | Mutation::PollOnDemandOnly
        | Mutation::IgnoreLogGap
        | Mutation::SkipGapConfirmation
        | Mutation::CountUnverifiedVote
        | Mutation::SkipPollFence
        | Mutation::KeepVotesAcrossEpochs
        | Mutation::IgnoreClockDrift
        | Mutation::DamagedRangeIsAbsent
        | Mutation::DamagedMetadataIsAbsent
        | Mutation::ListingSkipsDamage
        | Mutation::RangeShortPageEnds
        | Mutation::RangeCountsFallback
        | Mutation::RangeWithoutFrontier
        | Mutation::ScanPoolsOwnerSets
        | Mutation::RangeCountsUnverified
        | Mutation::RangeWatermarkReadLater
        | Mutation::RangeWithoutWatermarks
        | Mutation::RangeSkipsDamage
        | Mutation::RangeTrustsIndex
        | Mutation::RangeWithoutWriteBack
        | Mutation::RangeSkipsDeletedRows
        | Mutation::SnapshotIgnoresDeleted
        | Mutation::ExpireAll
        | Mutation::CollectWithoutFence
        | Mutation::CollectWithoutPromise
        | Mutation::IgnoreStrongHorizon
        | Mutation::WatermarkAgainstOwners
        | Mutation::ForgetWatermark
        | Mutation::ExpireLocally => SearchScope::ScenarioTest,
        Mutation::ReuseActor
        | Mutation::SkipFsync
        | Mutation::ReuseDot
        | Mutation::DotOutsideCriticalSection
        | Mutation::ExtendFromRecord
        | Mutation::TrustOldNotes
        | Mutation::DropHintEarly
        | Mutation::ReplyWithRecord
        | Mutation::CountUnverified
        | Mutation::DeleteWithoutEvent
        | Mutation::FallbackIsOwner
        | Mutation::TrustEmptyReplica
        | Mutation::AckEarly
        | Mutation::NewerClockWins => SearchScope::Registers,
    }
}

/// Returns true if a scripted test of `cargo test` covers the mutation instead of a seed.
pub fn is_scripted(mutation: Mutation) -> bool {
    matches!(search_scope(mutation), SearchScope::ScenarioTest)
}

/// Searches for a mutation in a child process. Returns the violation that caught it, if any.
///
/// # Errors
/// Fails if the process cannot be started or exits unexpectedly.
pub fn search(mutation: Mutation, jobs: usize) -> io::Result<Option<String>> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["--mutation", name(mutation), "--jobs", &jobs.to_string(), "--fail-fast"]);
    let seeds = match mutation {
        Mutation::StaleCausalCache | Mutation::TrustEmptyReplica => MORE_SEEDS,
        Mutation::IgnoreOwnPromise
        | Mutation::VoteAfterDataLoss
        | Mutation::ReadUnfinished
        | Mutation::CountJoining => MANY_SEEDS,
        Mutation::CountBeforeCopy => RAREST_SEEDS,
        _ => SEEDS,
    };
    let seeds = format!("{}..{}", seeds.start(), seeds.end());
    match search_scope(mutation) {
        SearchScope::ScenarioTest => return Ok(None),
        SearchScope::Feed => {
            command.args(["--registers-only", "--seeds", &seeds, "--profile", "feed"])
        }
        SearchScope::Expiry => {
            command.args(["--registers-only", "--seeds", &seeds, "--profile", "expiry"])
        }
        SearchScope::Staleness => {
            command.args(["--registers-only", "--seeds", &seeds, "--profile", "staleness"])
        }
        SearchScope::Model => command.args(["--scenario", "kv679"]),
        SearchScope::Registers | SearchScope::Gc => {
            command.args(["--registers-only", "--seeds", &seeds])
        }
        SearchScope::Strong if mutation == Mutation::IgnoreOwnPromise => {
            command.args(["--seeds", &seeds, "--faults", DUELING_PROPOSER_FAULTS])
        }
        SearchScope::Strong if mutation == Mutation::VoteAfterDataLoss => {
            command.args(["--seeds", &seeds, "--faults", DATA_LOSS_FAULTS])
        }
        SearchScope::AllKinds | SearchScope::Strong | SearchScope::Access => {
            command.args(["--seeds", &seeds])
        }
        SearchScope::Backup => {
            command.args(["--seeds", &seeds, "--faults", SimFaultKind::Backup.as_str()])
        }
        SearchScope::Ring => {
            let ring = SimFaultKind::Ring.as_str();
            command.args(["--registers-only", "--seeds", &seeds, "--faults", ring])
        }
        SearchScope::SingleFault(fault) => {
            command.args(["--registers-only", "--seeds", &seeds, "--faults", fault.as_str()])
        }
    };
    let output = command.stderr(Stdio::null()).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let caught = text.lines().find_map(|line| line.strip_prefix(CAUGHT)).map(str::to_owned);
    match (output.status.code(), caught) {
        (Some(0), None) => Ok(None),
        (Some(1), Some(detector)) => Ok(Some(detector)),
        (code, _) => {
            Err(io::Error::other(format!("mutation search exited with code {code:?}: {text}")))
        }
    }
}

/// The prefix of the output line that reports a violation.
pub const CAUGHT: &str = "caught: ";
