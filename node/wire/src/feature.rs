//! Features that need support from every member of a cluster, such as a new stored format.
//!
//! A feature declares the [protocol](crate::PROTOCOL) version of the release that adds it, and
//! [`RegistryChange::feature`] names it for the changes that use it. The rest is common to all
//! features:
//!
//! 1. The first such change is refused unless every member supports that version. Members are not
//!    asked about a feature of the previous release.
//! 2. The change raises the registry's [minimum protocol](crate::bucket::Registry::min_protocol),
//!    which never decreases.
//! 3. A node raises the format of its data directory before it stores that registry, so that an
//!    older executable refuses the directory. Backups raise their format in the same way.
//! 4. From then on, the node refuses peers with an older protocol.
//!
//! [`RegistryChange::feature`]: crate::RegistryChange::feature

use atoll_ring::NodeId;
use derive_more::Display;

use crate::{ErrorCode, Failure, NodeStatus};

/// The protocol version of Atoll 0.1.0, which is the oldest supported one.
pub const FIRST_PROTOCOL: u16 = 5;

/// The protocol version of the previous release. A rolling upgrade cannot skip a release, so every
/// member has at least this version.
const PREVIOUS_PROTOCOL: u16 = 6;

/// The reason why a node that runs an older release counts as down, and is refused.
pub const TOO_OLD: &str =
    "the cluster uses features that the node's version of Atoll lacks; upgrade the node";

/// A capability that a cluster can use only when all its members support it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    /// The name in error messages, in the plural.
    pub name: &'static str,
    /// The first release that has the feature.
    pub release: &'static str,
    /// The protocol version of that release.
    pub protocol: u16,
}

impl Feature {
    /// [Secondary indexes](crate::bucket::SecondaryIndex).
    pub const SECONDARY_INDEXES: Feature =
        Feature { name: "secondary indexes", release: "0.2.0", protocol: 6 };

    /// The [goals](crate::bucket::Goals) of buckets.
    pub const GOALS: Feature = Feature { name: "stored goals", release: "0.3.0", protocol: 7 };

    /// [Quotas](crate::Quota).
    pub const QUOTAS: Feature = Feature { name: "quotas", release: "0.3.0", protocol: 7 };

    /// The feature with the highest protocol version, which no minimum protocol can exceed.
    pub const NEWEST: Feature = Feature::GOALS;

    /// Returns true if a cluster with this minimum protocol version can use the feature without
    /// asking its members.
    pub fn is_available(self, min_protocol: u16) -> bool {
        self.protocol <= min_protocol.max(PREVIOUS_PROTOCOL)
    }

    /// Checks that all members support the feature, given the status of each one that responded.
    ///
    /// # Errors
    /// `UpgradeRequired`, with the members that are too old or whose version is unknown.
    pub fn check_members(self, members: Vec<(NodeId, Option<NodeStatus>)>) -> Result<(), Failure> {
        let obstacles = members.into_iter().filter_map(|(node, status)| match status {
            Some(status) if status.protocol >= self.protocol => None,
            Some(status) => Some(format!("{node} runs {}", status.version)),
            None => Some(format!("{node} did not report its version")),
        });
        let obstacles = Vec::from_iter(obstacles).join(", ");
        if obstacles.is_empty() {
            return Ok(());
        }
        let Feature { name, release, .. } = self;
        let detail = format!(
            "{name} need Atoll {release} or later on every member, but {obstacles}; try again when \
             `atoll status` shows that every member is up and upgraded"
        );
        Err(Failure::refused(ErrorCode::UpgradeRequired, detail))
    }
}

/// The number that a stored format had in Atoll 0.1.0. Each later protocol version adds one.
#[derive(Clone, Copy, Debug, Display)]
#[display("{_0} to {}", self.number(Feature::NEWEST.protocol))]
pub struct StoredFormat(pub u32);

impl StoredFormat {
    /// Returns the number for the data of a cluster with this minimum protocol version.
    pub fn number(self, min_protocol: u16) -> u32 {
        self.0 + u32::from(min_protocol.saturating_sub(FIRST_PROTOCOL))
    }

    /// Returns true if this release can read the format with this number.
    pub fn is_supported(self, number: i64) -> bool {
        (self.0.into()..=self.number(Feature::NEWEST.protocol).into()).contains(&number)
    }
}
