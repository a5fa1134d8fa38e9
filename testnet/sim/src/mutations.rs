//! Mutation testing: enables injected bugs one at a time to verify that the simulator detects them.
//!
//! The search for a bug runs seeds until one catches it. It runs in a child process, because a
//! bug may trigger an assertion in a node, which terminates the process in a release build; that
//! also counts as caught. Bugs in topology changes are searched for with only the `ring` fault.

use std::{
    env, io,
    ops::RangeInclusive,
    process::{Command, Stdio},
};

use atoll_node::mutation::Mutation;
use itertools::Itertools;

use crate::{faults::SimFaultKind, profile::SimProfile};

/// The fixed seeds.
pub const SEEDS: RangeInclusive<u64> = 1..=100;

/// The number of seeds after which the search for a bug gives up.
const SEARCHED_SEEDS: u64 = 2000;

/// The seeds at which the searches for the rarer bugs start; all others start at 1. Any change to
/// the simulation can make such a seed useless. The search then continues with the following seeds,
/// and the one that it prints should be entered here.
const FIRST_SEEDS: &[(Mutation, u64)] = &[
    (Mutation::AcceptDeadSession, 132),
    (Mutation::IgnoreOwnPromise, 227),
    (Mutation::ReadUnfinished, 561),
    (Mutation::TrustOldNotes, 126),
    (Mutation::VoteAfterDataLoss, 225),
];

/// Faults that make two proposers of one key each consider the other dead.
const DUELING_PROPOSER_FAULTS: &str = "delay,pause,flapping,isolated";

/// Faults that make a recovering owner receive requests while up-to-date owners are unreachable.
const DATA_LOSS_FAULTS: &str = "wipe,isolated,flapping,loss";

/// Returns the command-line name of a mutation, e.g. `skip-fsync`.
pub fn name(mutation: Mutation) -> String {
    let mut name = String::new();
    for letter in format!("{mutation:?}").chars() {
        if letter.is_ascii_uppercase() && !name.is_empty() {
            name.push('-');
        }
        name.push(letter.to_ascii_lowercase());
    }
    name
}

/// Parses the name of a mutation.
///
/// # Errors
/// Returns a message that lists the valid names if the name is unknown.
pub fn parse_name(text: &str) -> Result<Mutation, String> {
    let found = Mutation::ALL.iter().copied().find(|mutation| name(*mutation) == text);
    found.ok_or_else(|| {
        let names = Mutation::ALL.iter().copied().map(name).join(", ");
        format!("unknown mutation {text:?}; expected one of: {names}")
    })
}

/// The configuration used to search for a mutation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchScope {
    /// Seeds with all faults and only registers.
    Registers,
    /// Seeds with all faults, all kinds of values, and sessions.
    AllKinds,
    /// Like `AllKinds`, with strong keys as well.
    Strong,
    /// Seeds with only this fault.
    SingleFault(SimFaultKind),
    /// Seeds with all faults and tombstone GC.
    Gc,
    /// Seeds with strong keys and backups, and no other faults.
    Backup,
    /// The scenario in [`crate::access`].
    Access,
    /// Seeds of this profile, with only registers.
    Profile(SimProfile),
    /// The default: no search, because too few seeds trigger the bug. A scripted test covers it.
    ScenarioTest,
}

/// Returns true for a bug in strong keys. Searches for other bugs run without strong keys.
pub fn affects_strong_keys(mutation: Mutation) -> bool {
    matches!(search_scope(mutation), SearchScope::Strong | SearchScope::Backup)
        || affects_recovery(mutation)
}

/// Returns true for a bug in recovery after a start.
fn affects_recovery(mutation: Mutation) -> bool {
    use Mutation::{
        CopyIsVote, RecoverFromOne, SkipPromiseTransfer, SkipRecovery, SkipRestartFence,
    };
    matches!(
        mutation,
        SkipRecovery | RecoverFromOne | SkipPromiseTransfer | SkipRestartFence | CopyIsVote
    )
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
        Mutation::TrustOwnClock => SearchScope::Profile(SimProfile::Expiry),
        Mutation::IgnoreRevocation
        | Mutation::CheckAccessOnce
        | Mutation::SkipAccessBarrier
        | Mutation::TrustLostAccess
        | Mutation::IgnoreSuspension => SearchScope::Access,
        Mutation::FeedNoMarkers
        | Mutation::FeedNoHorizon
        | Mutation::FeedOnlyCoordinatorLogs
        | Mutation::FeedOwnersState
        | Mutation::FeedOneOwner => SearchScope::Profile(SimProfile::Feed),
        Mutation::TrustIndex | Mutation::PlaceNotRechecked => {
            SearchScope::Profile(SimProfile::Indexes)
        }
        Mutation::RangeIgnoresVoteAge => SearchScope::Profile(SimProfile::Staleness),
        Mutation::BackupWithoutPause
        | Mutation::BackupIgnoresExpiry
        | Mutation::BackupIgnoresCoverage => SearchScope::Backup,
        Mutation::ReleaseAsNotApplied => SearchScope::SingleFault(SimFaultKind::Isolated),
        Mutation::SameCounters => SearchScope::SingleFault(SimFaultKind::Rollback),
        Mutation::TwoProcesses => SearchScope::SingleFault(SimFaultKind::Twin),
        Mutation::ForgetReservation
        | Mutation::SkipFence
        | Mutation::PublishViewEarly
        | Mutation::ReadOldOnly
        | Mutation::SkipBarrier
        | Mutation::DeleteEarly
        | Mutation::AcceptDeadSession
        | Mutation::CountBeforeCopy => SearchScope::SingleFault(SimFaultKind::Ring),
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
        // `tests/integration/mutations.rs` checks that each of the others has a test.
        _ => SearchScope::ScenarioTest,
    }
}

/// Returns true if a scripted test of `cargo test` covers the mutation instead of a seed.
pub fn is_scripted(mutation: Mutation) -> bool {
    search_scope(mutation) == SearchScope::ScenarioTest
}

/// Searches for a mutation in a child process. Returns the violation that caught it, if any.
///
/// # Errors
/// Fails if the process cannot be started or exits unexpectedly.
pub fn search(mutation: Mutation, jobs: usize) -> io::Result<Option<String>> {
    let mut command = Command::new(env::current_exe()?);
    command.args(["--mutation", &name(mutation), "--jobs", &jobs.to_string(), "--fail-fast"]);
    let known = FIRST_SEEDS.iter().find(|(other, _)| *other == mutation);
    let first = known.map_or(1, |(_, seed)| *seed);
    let seeds = format!("{first}..{}", first + SEARCHED_SEEDS - 1);
    let arguments: &[&str] = match search_scope(mutation) {
        SearchScope::ScenarioTest => return Ok(None),
        SearchScope::Profile(profile) => &["--registers-only", "--profile", &profile.to_string()],
        SearchScope::Registers | SearchScope::Gc => &["--registers-only"],
        SearchScope::Strong if mutation == Mutation::IgnoreOwnPromise => {
            &["--faults", DUELING_PROPOSER_FAULTS]
        }
        SearchScope::Strong if mutation == Mutation::VoteAfterDataLoss => {
            &["--faults", DATA_LOSS_FAULTS]
        }
        SearchScope::AllKinds | SearchScope::Strong | SearchScope::Access => &[],
        SearchScope::Backup => &["--faults", &SimFaultKind::Backup.to_string()],
        SearchScope::SingleFault(fault) => &["--registers-only", "--faults", &fault.to_string()],
    };
    command.args(arguments).args(["--seeds", &seeds]);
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
