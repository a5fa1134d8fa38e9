//! Deliberate bugs, switched on one by one: a net that catches nothing has holes.
//!
//! Each bug must be caught by one of the fixed seeds. A process of its own looks for it, because a bug may well make a node
//! stop at one of its assertions, and in a release build that ends the process; it counts as caught, too. Bugs of a ring
//! that changes are looked for with the fault `ring` alone, two of them with the model of [`crate::kv679`].

use std::{
    env, io,
    process::{Command, Stdio},
};

use atoll_node::mutation::Mutation;

use crate::faults::Kind;

/// The fixed seeds.
pub const SEEDS: std::ops::RangeInclusive<u64> = 1..=100;

/// More fixed seeds, for bugs that take a rare coincidence.
const MORE_SEEDS: std::ops::RangeInclusive<u64> = 301..=400;

/// And for the rarest ones.
const RAREST_SEEDS: std::ops::RangeInclusive<u64> = 431..=480;

/// For bugs that one seed in some hundred meets, with the faults that suit them.
const MANY_SEEDS: std::ops::RangeInclusive<u64> = 1..=800;

/// Two homes of one key, each of which takes the other for dead at the right moment.
const DUELS: &str = "delay,pause,flapping,isolated";

/// With these an owner that has lost its memory is soon asked without those who know better.
const LOSSES: &str = "wipe,isolated,flapping,loss";

/// The word for people.
pub fn word(mutation: Mutation) -> &'static str {
    match mutation {
        Mutation::IgnoreRevocation => "ignore-revocation",
        Mutation::CheckAccessOnce => "check-access-once",
        Mutation::SkipAccessBarrier => "skip-access-barrier",
        Mutation::TrustLostAccess => "trust-lost-access",
        Mutation::IgnoreSuspension => "ignore-suspension",
        Mutation::SkipFsync => "skip-fsync",
        Mutation::ReuseDot => "reuse-dot",
        Mutation::DotOutsideTurn => "dot-outside-turn",
        Mutation::ExtendFromRecord => "extend-from-record",
        Mutation::TrustOldNotes => "trust-old-notes",
        Mutation::DropHintEarly => "drop-hint-early",
        Mutation::ReplyWithRecord => "reply-with-record",
        Mutation::CountDoubt => "count-doubt",
        Mutation::TrustOtherRole => "trust-other-role",
        Mutation::BackupWithoutPause => "backup-without-pause",
        Mutation::BackupIgnoresExpiry => "backup-ignores-expiry",
        Mutation::BackupIgnoresCoverage => "backup-ignores-coverage",
        Mutation::DeleteWithoutEvent => "delete-without-event",
        Mutation::ForgetLease => "forget-lease",
        Mutation::FallbackIsOwner => "fallback-is-owner",
        Mutation::EmptyIsTruth => "empty-is-truth",
        Mutation::AckEarly => "ack-early",
        Mutation::NewerClockWins => "newer-clock-wins",
        Mutation::SkipFence => "skip-fence",
        Mutation::FenceOthersOnly => "fence-others-only",
        Mutation::SpeakOfViewEarly => "speak-of-view-early",
        Mutation::CountJoining => "count-joining",
        Mutation::ReadOldOnly => "read-old-only",
        Mutation::SkipBarrier => "skip-barrier",
        Mutation::DeleteEarly => "delete-early",
        Mutation::AcceptDeadSession => "accept-dead-session",
        Mutation::EnterEmpty => "enter-empty",
        Mutation::ReuseActor => "reuse-actor",
        Mutation::TrustCopy => "trust-copy",
        Mutation::IgnoreMemory => "ignore-memory",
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
        Mutation::KeepOutline => "keep-outline",
        Mutation::StopReplayAtDamage => "stop-replay-at-damage",
        Mutation::HideDamagedBlock => "hide-damaged-block",
        Mutation::NoPrepare => "no-prepare",
        Mutation::IgnoreOwnPromise => "ignore-own-promise",
        Mutation::ReadUnfinished => "read-unfinished",
        Mutation::RepairAgainstPromise => "repair-against-promise",
        Mutation::VoteAsBefore => "vote-as-before",
        Mutation::VoteAfterOne => "vote-after-one",
        Mutation::RefusedIsNotApplied => "refused-is-not-applied",
        Mutation::RaiseSince => "raise-since",
        Mutation::OneMajority => "one-majority",
        Mutation::EarlyNotMet => "early-not-met",
        Mutation::CopyObeysPromise => "copy-obeys-promise",
        Mutation::ForgetOutcomeEarly => "forget-outcome-early",
        Mutation::FinishEarly => "finish-early",
        Mutation::CancelHereOnly => "cancel-here-only",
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
        Mutation::SkipComparison => "skip-comparison",
        Mutation::FloorForAbsentOnly => "floor-for-absent-only",
        Mutation::FloorFirst => "floor-first",
        Mutation::CopyWithoutFloor => "copy-without-floor",
        Mutation::KeepFloor => "keep-floor",
        Mutation::DamagedIsCollected => "damaged-is-collected",
        Mutation::DamagedRangeIsAbsent => "damaged-range-is-absent",
        Mutation::DamagedMetadataIsAbsent => "damaged-metadata-is-absent",
        Mutation::ListingSkipsDamage => "listing-skips-damage",
        Mutation::ExpireAll => "expire-all",
        Mutation::ExpireAlone => "expire-alone",
        Mutation::CollectWithoutFence => "collect-without-fence",
        Mutation::FloorAgainstOwners => "floor-against-owners",
        Mutation::ForgetFloor => "forget-floor",
    }
}

/// The bug of this word.
///
/// # Errors
/// There is none; the words there are.
pub fn of_word(text: &str) -> Result<Mutation, String> {
    let found = Mutation::ALL.into_iter().find(|mutation| word(*mutation) == text);
    found.ok_or_else(|| {
        let words: Vec<&str> = Mutation::ALL.into_iter().map(word).collect();
        format!("no deliberate bug is called {text:?}; there are {}", words.join(", "))
    })
}

/// Where a bug is looked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Where {
    /// In the fixed seeds with all faults, with registers alone.
    Everywhere,
    /// In the same, with values of all kinds and with sessions.
    Kinds,
    /// In the same, with strong keys as well.
    Strong,
    /// In the fixed seeds with changes of the ring, and no other faults.
    Ring,
    /// In the fixed seeds with this fault alone.
    With(Kind),
    /// In the fixed seeds with all faults, while tombstones are collected.
    Collection,
    /// In the fixed seeds with strong keys and backups, and no other faults.
    Backup,
    /// In the scenario of [`crate::access`].
    Access,
    /// In the model of one key.
    Model,
    /// Nowhere: too few seeds meet what it breaks. A story in `tests/` plays it.
    Story,
}

/// Whether a bug is one of strong keys: others are looked for without them.
pub fn is_of_strong(mutation: Mutation) -> bool {
    matches!(place(mutation), Where::Strong | Where::Backup) || is_of_recovery(mutation)
}

/// Returns true for a bug in recovery after a start. It is looked for with nodes that wait.
pub fn is_of_recovery(mutation: Mutation) -> bool {
    use Mutation::{
        CopyIsVote, RecoverFromOne, SkipPromiseTransfer, SkipRecovery, SkipRestartFence,
    };
    [SkipRecovery, RecoverFromOne, SkipPromiseTransfer, SkipRestartFence, CopyIsVote]
        .contains(&mutation)
}

/// Whether a bug is one of watches: others are looked for without watchers.
pub fn is_of_watches(mutation: Mutation) -> bool {
    matches!(mutation, Mutation::WatchRepeats | Mutation::WatchKeepsFirst)
}

/// Where this one is looked for.
pub fn place(mutation: Mutation) -> Where {
    match mutation {
        Mutation::StopReplayAtDamage | Mutation::HideDamagedBlock => Where::With(Kind::Corruption),
        Mutation::IgnoreRevocation
        | Mutation::CheckAccessOnce
        | Mutation::SkipAccessBarrier
        | Mutation::TrustLostAccess
        | Mutation::IgnoreSuspension => Where::Access,
        Mutation::TrustOtherRole => Where::Model,
        Mutation::BackupWithoutPause
        | Mutation::BackupIgnoresExpiry
        | Mutation::BackupIgnoresCoverage => Where::Backup,
        Mutation::FenceOthersOnly
        | Mutation::VoteAfterOne
        | Mutation::SkipRecovery
        | Mutation::RecoverFromOne
        | Mutation::SkipPromiseTransfer
        | Mutation::SkipRestartFence
        | Mutation::CopyIsVote
        | Mutation::SkipWitnesses
        | Mutation::TrustCopy
        | Mutation::IgnoreMemory
        | Mutation::AnchorAtDamagedKey
        | Mutation::MovedRecordIsVote
        | Mutation::RefusedIsNotApplied
        | Mutation::RaiseSince
        | Mutation::OneMajority
        | Mutation::EarlyNotMet
        | Mutation::ReuseLostRevisions
        | Mutation::ReuseDroppedRevisions
        | Mutation::ForgetHighWater
        | Mutation::ReuseLogOffsets
        | Mutation::WatchLostRevision
        | Mutation::CopyObeysPromise
        | Mutation::ForgetOutcomeEarly
        | Mutation::TrustView => Where::Story,
        Mutation::SameCounters => Where::With(Kind::Rollback),
        Mutation::TwoProcesses => Where::With(Kind::Twin),
        Mutation::ForgetLease
        | Mutation::SkipFence
        | Mutation::SpeakOfViewEarly
        | Mutation::CountJoining
        | Mutation::ReadOldOnly
        | Mutation::SkipBarrier
        | Mutation::DeleteEarly
        | Mutation::AcceptDeadSession
        | Mutation::EnterEmpty => Where::Ring,
        Mutation::ForgetSession
        | Mutation::CountTwice
        | Mutation::RemoveUnseen
        | Mutation::OwnSetContext
        | Mutation::KeepOutline => Where::Kinds,
        Mutation::NoPrepare
        | Mutation::IgnoreOwnPromise
        | Mutation::ReadUnfinished
        | Mutation::RepairAgainstPromise
        | Mutation::VoteAsBefore
        | Mutation::FinishEarly
        | Mutation::CancelHereOnly
        | Mutation::ReadPastIntent
        | Mutation::CheckWithoutHold
        | Mutation::WatchRepeats
        | Mutation::WatchKeepsFirst
        | Mutation::IgnoreToken => Where::Strong,
        Mutation::GracePeriod | Mutation::SkipComparison => Where::Collection,
        Mutation::CollectPartlyCovered
        | Mutation::IgnoreHints
        | Mutation::FloorForAbsentOnly
        | Mutation::FloorFirst
        | Mutation::CopyWithoutFloor
        | Mutation::KeepFloor
        | Mutation::DamagedIsCollected
        | Mutation::DamagedRangeIsAbsent
        | Mutation::DamagedMetadataIsAbsent
        | Mutation::ListingSkipsDamage
        | Mutation::ExpireAll
        | Mutation::CollectWithoutFence
        | Mutation::FloorAgainstOwners
        | Mutation::ForgetFloor
        | Mutation::ExpireAlone => Where::Story,
        Mutation::ReuseActor
        | Mutation::SkipFsync
        | Mutation::ReuseDot
        | Mutation::DotOutsideTurn
        | Mutation::ExtendFromRecord
        | Mutation::TrustOldNotes
        | Mutation::DropHintEarly
        | Mutation::ReplyWithRecord
        | Mutation::CountDoubt
        | Mutation::DeleteWithoutEvent
        | Mutation::FallbackIsOwner
        | Mutation::EmptyIsTruth
        | Mutation::AckEarly
        | Mutation::NewerClockWins => Where::Everywhere,
    }
}

/// Looks for one bug with a process of its own. What caught it, or nothing.
///
/// # Errors
/// The process could not be run, or ended otherwise than it should.
pub fn look_for(mutation: Mutation, jobs: usize) -> io::Result<Option<String>> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["--mutation", word(mutation), "--jobs", &jobs.to_string(), "--until-broken"]);
    let seeds = match mutation {
        Mutation::KeepOutline | Mutation::EmptyIsTruth | Mutation::ReadUnfinished => MORE_SEEDS,
        Mutation::IgnoreOwnPromise | Mutation::VoteAsBefore => MANY_SEEDS,
        Mutation::EnterEmpty => RAREST_SEEDS,
        _ => SEEDS,
    };
    let seeds = format!("{}..{}", seeds.start(), seeds.end());
    match place(mutation) {
        Where::Story => {
            return Ok(Some("nothing here: not looked for, see the stories in tests/".into()));
        }
        Where::Model => command.args(["--scenario", "kv679"]),
        Where::Everywhere | Where::Collection => {
            command.args(["--registers-only", "--seeds", &seeds])
        }
        Where::Strong if mutation == Mutation::IgnoreOwnPromise => {
            command.args(["--seeds", &seeds, "--faults", DUELS])
        }
        Where::Strong if mutation == Mutation::VoteAsBefore => {
            command.args(["--seeds", &seeds, "--faults", LOSSES])
        }
        Where::Kinds | Where::Strong | Where::Access => command.args(["--seeds", &seeds]),
        Where::Backup => command.args(["--seeds", &seeds, "--faults", Kind::Backup.word()]),
        Where::Ring => {
            let ring = Kind::Ring.word();
            command.args(["--registers-only", "--seeds", &seeds, "--faults", ring])
        }
        Where::With(fault) => {
            command.args(["--registers-only", "--seeds", &seeds, "--faults", fault.word()])
        }
    };
    let output = command.stderr(Stdio::null()).output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let caught = text.lines().find_map(|line| line.strip_prefix(CAUGHT)).map(str::to_owned);
    match (output.status.code(), caught) {
        (Some(0), None) => Ok(None),
        (Some(1), Some(by)) => Ok(Some(by)),
        (code, _) => Err(io::Error::other(format!("the search ended with {code:?}: {text}"))),
    }
}

/// What the line begins with in which a process says what it has caught.
pub const CAUGHT: &str = "caught: ";
