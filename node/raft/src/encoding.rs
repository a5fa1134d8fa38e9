//! The votes, log IDs and entries in rows and messages, and their conversion to openraft's types.
//!
//! Postcard encodes fields by position and variants by number, so none of these types may change.

use std::collections::BTreeSet;

use openraft::{
    EntryPayload,
    type_config::alias::{EntryOf, LeaderIdOf, LogIdOf, StoredMembershipOf, VoteOf},
};
use serde::{Deserialize, Serialize};

use crate::{Group, LogPayload, RaftMember};

type Membership = openraft::Membership<u64, openraft::EmptyNode>;

/// A vote for a candidate. A voter replaces its vote only with a greater one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Vote {
    pub(crate) leader: Leader,
    /// True if a majority has granted the vote.
    pub(crate) is_committed: bool,
}

/// A leader or candidate. Those of one term are ordered by their ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Leader {
    pub(crate) term: u64,
    pub(crate) member: RaftMember,
}

/// The identity of an entry. Of two logs, the one whose last ID is greater is more up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogId {
    /// The leader that appended the entry.
    pub(crate) leader: Leader,
    pub(crate) index: u64,
}

/// An entry of the log.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) id: LogId,
    pub(crate) content: EntryContent,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) enum EntryContent {
    /// The first entry of a leader.
    Blank,
    Payload(LogPayload),
    Configuration(Configuration),
}

/// The members of the group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Configuration {
    /// One set of voters, or the old and the new set during a change.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    /// The voters and the learners.
    pub(crate) members: BTreeSet<u64>,
}

/// A configuration and the entry that contained it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct AppliedConfiguration {
    pub(crate) entry: Option<LogId>,
    pub(crate) configuration: Configuration,
}

impl From<LeaderIdOf<Group>> for Leader {
    fn from(leader: LeaderIdOf<Group>) -> Self {
        Leader { term: leader.term, member: RaftMember(leader.node_id) }
    }
}

impl From<Leader> for LeaderIdOf<Group> {
    fn from(leader: Leader) -> Self {
        Self { term: leader.term, node_id: leader.member.0 }
    }
}

impl From<VoteOf<Group>> for Vote {
    fn from(vote: VoteOf<Group>) -> Self {
        Vote { leader: vote.leader_id.into(), is_committed: vote.committed }
    }
}

impl From<Vote> for VoteOf<Group> {
    fn from(vote: Vote) -> Self {
        Self { leader_id: vote.leader.into(), committed: vote.is_committed }
    }
}

impl From<LogIdOf<Group>> for LogId {
    fn from(id: LogIdOf<Group>) -> Self {
        LogId { leader: id.leader_id.into(), index: id.index }
    }
}

impl From<LogId> for LogIdOf<Group> {
    fn from(id: LogId) -> Self {
        Self::new(id.leader.into(), id.index)
    }
}

impl From<EntryOf<Group>> for Entry {
    fn from(entry: EntryOf<Group>) -> Self {
        let content = match entry.payload {
            EntryPayload::Blank => EntryContent::Blank,
            EntryPayload::Normal(payload) => EntryContent::Payload(payload),
            EntryPayload::Membership(members) => EntryContent::Configuration((&members).into()),
        };
        Entry { id: entry.log_id.into(), content }
    }
}

impl From<Entry> for EntryOf<Group> {
    fn from(entry: Entry) -> Self {
        let payload = match entry.content {
            EntryContent::Blank => EntryPayload::Blank,
            EntryContent::Payload(payload) => EntryPayload::Normal(payload),
            EntryContent::Configuration(members) => EntryPayload::Membership(members.into()),
        };
        Self { log_id: entry.id.into(), payload }
    }
}

impl From<&Membership> for Configuration {
    fn from(membership: &Membership) -> Self {
        Configuration {
            voters: membership.get_joint_config().clone(),
            members: membership.nodes().map(|(member, _)| *member).collect(),
        }
    }
}

impl From<Configuration> for Membership {
    fn from(configuration: Configuration) -> Self {
        Membership::new_with_defaults(configuration.voters, configuration.members)
    }
}

impl From<&StoredMembershipOf<Group>> for AppliedConfiguration {
    fn from(stored: &StoredMembershipOf<Group>) -> Self {
        AppliedConfiguration {
            entry: stored.log_id().map(LogId::from),
            configuration: stored.membership().into(),
        }
    }
}

impl From<AppliedConfiguration> for StoredMembershipOf<Group> {
    fn from(applied: AppliedConfiguration) -> Self {
        Self::new(applied.entry.map(LogId::into), applied.configuration.into())
    }
}
