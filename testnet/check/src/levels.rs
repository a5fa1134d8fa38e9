//! The consistency levels of a request, and which of them overlap.
//!
//! In one datacenter, levels are counts: `a` of the first `n` owners and `b` of the first `m` share
//! an owner if a + b > max(n, m). With several datacenters, levels are compared by name, because
//! the number of owners changes when a datacenter is added or removed:
//!
//! | write \ read | one | local-quorum | local-quorum elsewhere | quorum | each-quorum | all |
//! |---|---|---|---|---|---|---|
//! | one | | | | | | yes |
//! | local-quorum | | yes | | | yes | yes |
//! | quorum | | | | yes | yes | yes |
//! | each-quorum | | yes | yes | yes | yes | yes |
//! | all | yes | yes | yes | yes | yes | yes |
//!
//! These rules deliberately do not use the quorum arithmetic of `atoll-ring`, which they check.

use atoll_ring::{Quorum, QuorumScope, QuorumSize, Threshold};
use serde::{Deserialize, Serialize};

/// The consistency levels of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Levels {
    /// N: the number of owners.
    pub n: u8,
    /// R or W: the number of responses required.
    pub need: u8,
    /// PR or PW: the number that must come from owners. Equals `need` in strict requests.
    pub owners: u8,
    /// DW: the number of acknowledgements that must be fsynced.
    pub durable: u8,
    /// True for a read that returns only when a read quorum of replicas stores its result.
    #[serde(default)]
    pub blocking: bool,
    /// With several datacenters, the owners that certainly answered the read or fsynced the write.
    /// It replaces the counts in all comparisons.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub named: Option<NamedQuorum>,
    /// The staleness bound of a read, in milliseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_staleness_ms: Option<u32>,
}

/// A set of owners in a cluster with several datacenters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NamedQuorum {
    /// Possibly no owner.
    None,
    /// At least one owner.
    One,
    /// A majority of the owners in the datacenter with this ID.
    LocalQuorum(u8),
    /// A majority of all owners.
    Quorum,
    /// A majority of the owners in each datacenter.
    EachQuorum,
    /// Every owner.
    All,
}

/// The owners that certainly took part in a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Participants {
    /// `count` of the first `n` owners.
    Counted {
        count: u8,
        n: u8,
    },
    Named(NamedQuorum),
}

impl Levels {
    /// The levels of a request that needs no response, as a base for other levels.
    pub const NONE: Levels = Levels {
        n: 0,
        need: 0,
        owners: 0,
        durable: 0,
        blocking: false,
        named: None,
        max_staleness_ms: None,
    };

    /// Returns the levels of a read with this quorum.
    #[must_use]
    pub fn for_read(quorum: &Quorum) -> Levels {
        let named = has_named_levels(quorum).then(|| name(quorum.read_requirements().owners));
        Levels { n: quorum.replicas(), need: quorum.r(), owners: quorum.pr(), named, ..Self::NONE }
    }

    /// Returns the levels of a write with this quorum.
    #[must_use]
    pub fn for_write(quorum: &Quorum) -> Levels {
        let need = quorum.w();
        let owners = quorum.pw();
        let durable = quorum.dw();
        let requirements = quorum.write_requirements();
        let named = has_named_levels(quorum).then(|| match requirements.durable {
            durable if durable == requirements.acks => name(requirements.owners),
            durable if !quorum.sloppy() => name(durable),
            _ => NamedQuorum::None,
        });
        Levels { n: quorum.replicas(), need, owners, durable, named, ..Self::NONE }
    }

    /// Returns the owners that certainly answered a read.
    pub(crate) fn answering_owners(&self) -> Participants {
        self.named
            .map_or(Participants::Counted { count: self.owners, n: self.n }, Participants::Named)
    }

    /// Returns the owners that certainly have an acknowledged write on stable storage. In the worst
    /// case, all non-durable acknowledgements came from owners.
    pub(crate) fn durable_owners(&self) -> Participants {
        let count = self.owners.saturating_sub(self.need.saturating_sub(self.durable));
        self.named.map_or(Participants::Counted { count, n: self.n }, Participants::Named)
    }

    /// Returns the owners that certainly answered the read that precedes a removal. It is sloppy
    /// if the removal needs no owner.
    pub(crate) fn owners_read_before_removal(&self) -> Participants {
        match self.named {
            None if self.owners == 0 => Participants::Counted { count: 0, n: self.n },
            None => {
                let count = (self.n / 2 + 1).max((self.n + 1).saturating_sub(self.need));
                Participants::Counted { count, n: self.n }
            }
            Some(NamedQuorum::All) => Participants::Named(NamedQuorum::One),
            Some(NamedQuorum::One) => Participants::Named(NamedQuorum::None),
            Some(majority) => Participants::Named(majority),
        }
    }
}

impl Participants {
    /// Returns true if the request may have involved no owner.
    pub(crate) fn is_empty(self) -> bool {
        matches!(
            self,
            Participants::Counted { count: 0, .. } | Participants::Named(NamedQuorum::None)
        )
    }

    /// Returns true if the two sets certainly share an owner.
    pub(crate) fn overlaps(self, other: Participants) -> bool {
        use NamedQuorum::{All, EachQuorum, LocalQuorum, One, Quorum};
        if self.is_empty() || other.is_empty() {
            return false;
        }
        match (self, other) {
            (Participants::Counted { count: a, n }, Participants::Counted { count: b, n: m }) => {
                u16::from(a) + u16::from(b) > u16::from(n.max(m))
            }
            (Participants::Named(first), Participants::Named(second)) => match (first, second) {
                (All, _) | (_, All) => true,
                (One, _) | (_, One) => false,
                (EachQuorum, _) | (_, EachQuorum) | (Quorum, Quorum) => true,
                (LocalQuorum(here), LocalQuorum(there)) => here == there,
                _ => false,
            },
            _ => false,
        }
    }
}

/// Returns true if the quorum was resolved for a cluster with several datacenters.
fn has_named_levels(quorum: &Quorum) -> bool {
    let levels = [quorum.read_requirements().acks, quorum.write_requirements().acks];
    quorum.replicas() != quorum.n()
        || levels.iter().any(|level| *level != Threshold::count(level.total))
}

fn name(threshold: Threshold) -> NamedQuorum {
    match (threshold.scope, threshold.size) {
        (_, QuorumSize::Count(0)) => NamedQuorum::None,
        (QuorumScope::Global, QuorumSize::All) => NamedQuorum::All,
        (QuorumScope::Global, QuorumSize::Majority) => NamedQuorum::Quorum,
        (QuorumScope::Local(id), QuorumSize::Majority) => NamedQuorum::LocalQuorum(id.0),
        (QuorumScope::Each, QuorumSize::Majority) => NamedQuorum::EachQuorum,
        (_, QuorumSize::Count(_) | QuorumSize::AllBut(_) | QuorumSize::All) => NamedQuorum::One,
    }
}
