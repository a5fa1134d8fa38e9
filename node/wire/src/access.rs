//! Access control: user permissions, which operators can change while the cluster runs.
//!
//! A certificate identifies its holder ([`crate::Role`]). A **grant** gives a user a right on a set
//! of buckets. A role is a group of grants, and a user has the grants of all assigned roles. This
//! state is gossiped with the bucket definitions and needs neither a quorum nor a log: any two
//! states have a deterministic join. A stolen certificate can therefore be revoked on either side
//! of a network partition.
//!
//! ```text
//!   grantee, privilege   ──▶ granted or removed: the later change wins; on a tie, removal wins
//!   a user or a node     ──▶ its revocations, a set that only grows (see [`Revocation`])
//!   a serial number      ──▶ this certificate is revoked
//!   an API token's hash  ──▶ its rights and creator; revoked wins (see [`ApiToken`])
//!   a quota              ──▶ its value or none: the later change wins (see [`Quota`])
//!   a restored backup    ──▶ whether its operator has confirmed its grants; confirmed wins
//! ```

use std::{borrow::Borrow, collections::BTreeMap, num::NonZeroU64, str::FromStr};

use derive_more::Display;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::{
    limits::{GRANTS_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, REGISTRY_ENTRIES_MAX},
    to_postcard,
};

mod quotas;
mod restores;
mod revocation;
mod tokens;

use quotas::QuotaSet;
pub use quotas::{Quota, Tenant};
use revocation::RevocationSet;
pub use revocation::{CertificateSelector, Revocation, RevocationId, Serial};
use tokens::TokenSet;
pub use tokens::{ApiToken, TokenChange, TokenCreator, TokenError, TokenHash, TokenSpec};

/// A permission on a bucket. Each right includes the preceding ones.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display,
)]
#[display("{}", self.as_str())]
pub enum Right {
    /// Read keys and list them.
    Read,
    /// Change and delete keys.
    Write,
    /// Create, alter and drop the bucket.
    Manage,
}

impl Right {
    /// All rights, in ascending order.
    pub const ALL: [Right; 3] = [Right::Read, Right::Write, Right::Manage];

    /// Returns the name used in text and JSON output.
    pub fn as_str(self) -> &'static str {
        match self {
            Right::Read => "read",
            Right::Write => "write",
            Right::Manage => "manage",
        }
    }
}

/// The recipient of a grant: a user (`ann`) or a role (`@shop`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[serde(try_from = "String", into = "String")]
pub struct Principal(String);

/// The name of the role that every user has.
pub const ALL_USERS_ROLE: &str = "@everybody";

impl Principal {
    /// Returns the role that every user has.
    pub fn all_users() -> Self {
        Principal(ALL_USERS_ROLE.into())
    }

    /// Returns the name, including the `@` of a role.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true if this is a role.
    pub fn is_role(&self) -> bool {
        self.0.starts_with('@')
    }
}

impl FromStr for Principal {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let name = text.strip_prefix('@').unwrap_or(text);
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        let is_valid = (1..=PRINCIPAL_BYTES_MAX).contains(&name.len())
            && !name.starts_with('-')
            && name.bytes().all(is_allowed);
        if is_valid { Ok(Principal(text.into())) } else { Err(GrantError::Principal(text.into())) }
    }
}

impl TryFrom<String> for Principal {
    type Error = GrantError;

    fn try_from(text: String) -> Result<Self, GrantError> {
        text.parse()
    }
}

impl From<Principal> for String {
    fn from(principal: Principal) -> String {
        principal.0
    }
}

impl Borrow<str> for Principal {
    fn borrow(&self) -> &str {
        &self.0
    }
}

/// A bucket name, or a name prefix followed by `*`. It also matches buckets that are created later.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BucketPattern(String);

impl BucketPattern {
    /// Returns the pattern that matches all buckets.
    pub fn all() -> Self {
        BucketPattern("*".into())
    }

    /// Returns the pattern as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns true if the pattern matches the bucket name.
    pub fn matches(&self, name: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == self.0,
        }
    }
}

impl FromStr for BucketPattern {
    type Err = GrantError;

    fn from_str(text: &str) -> Result<Self, GrantError> {
        let fits = (1..=NAME_BYTES_MAX).contains(&text.len());
        let is_valid = fits && !text.contains('@') && !text.chars().any(char::is_control);
        if is_valid {
            Ok(BucketPattern(text.into()))
        } else {
            Err(GrantError::Pattern(text.into()))
        }
    }
}

impl TryFrom<String> for BucketPattern {
    type Error = GrantError;

    fn try_from(text: String) -> Result<Self, GrantError> {
        text.parse()
    }
}

impl From<BucketPattern> for String {
    fn from(pattern: BucketPattern) -> String {
        pattern.0
    }
}

/// A privilege assigned to a user or role.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
#[display("{grantee} {privilege}")]
pub struct Grant {
    /// The user or role that receives the privilege.
    pub grantee: Principal,
    /// The right or role that is granted.
    pub privilege: Privilege,
}

/// The content of a grant: a right or a role.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display)]
pub enum Privilege {
    /// A right on the matching buckets.
    #[display("{_0} {}", _1.as_str())]
    Right(Right, BucketPattern),
    /// All privileges of a role.
    Role(Principal),
}

impl Grant {
    /// Returns the grant that lets a user or role write every bucket.
    fn write_all(grantee: Principal) -> Grant {
        Grant { grantee, privilege: Privilege::Right(Right::Write, BucketPattern::all()) }
    }

    /// Validates the grant. Roles can be assigned only to users, not to other roles.
    ///
    /// # Errors
    /// Returns the rule that the grant violates.
    pub fn check(&self) -> Result<(), GrantError> {
        match &self.privilege {
            Privilege::Right(..) => Ok(()),
            Privilege::Role(role) if !role.is_role() => Err(GrantError::NotARole(role.clone())),
            Privilege::Role(role) if role.as_str() == ALL_USERS_ROLE => {
                Err(GrantError::ImplicitRole)
            }
            Privilege::Role(_) if self.grantee.is_role() => Err(GrantError::NestedRole),
            Privilege::Role(_) => Ok(()),
        }
    }
}

/// A change to the access control state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum AccessChange {
    /// Add a grant.
    #[display("grant {_0}")]
    Grant(Grant),
    /// Remove a grant.
    #[display("ungrant {_0}")]
    Ungrant(Grant),
    /// Revoke certificates.
    #[display("revoke {}", _0.certificates)]
    Revoke(Revocation),
    /// Accept the grants of a restored backup. See [`AccessControl::is_suspended`].
    #[display("confirm the restored grants")]
    ConfirmRestore,
    /// Set or remove a quota.
    #[display("set the {_0} to {}", _1.map_or("none".into(), |value| value.to_string()))]
    Quota(Quota, Option<NonZeroU64>),
}

/// Maximum number of changes to one grant. Normal use never reaches it. At the limit, the grant can
/// still be removed, permanently.
const CHANGES_MAX: u64 = 1 << 32;

/// The access control state of a cluster: grants, revocations, API tokens, quotas and restore
/// confirmations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessControl {
    grants: BTreeMap<Grant, GrantState>,
    revoked: RevocationSet,
    /// By backup ID: whether an operator has confirmed the grants that its restore brought back.
    /// It also records who may confirm them; see [`restores`].
    restores: BTreeMap<u128, bool>,
    tokens: TokenSet,
    /// The encoding appends them if there are any.
    #[serde(skip)]
    quotas: QuotaSet,
}

/// The version and status of a grant. The greater value wins in a join.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct GrantState {
    /// Change counter; 0 only in the default state.
    number: u64,
    is_removed: bool,
    /// The node that made the change.
    node: u32,
}

/// The value of [`GrantState::node`] in the changes with which a cluster is founded.
const FOUNDERS: u32 = u32::MAX;

impl Default for AccessControl {
    /// Returns the state that a store or a registry without one stands for: every user may read and
    /// write every bucket. A new cluster starts from [`AccessControl::for_new_cluster`] instead.
    fn default() -> Self {
        let all = Grant::write_all(Principal::all_users());
        let grants = BTreeMap::from([(all, GrantState::default())]);
        let (revoked, restores, tokens, quotas) = Default::default();
        AccessControl { grants, revoked, restores, tokens, quotas }
    }
}

impl AccessControl {
    /// Returns the state of a new cluster, in which `writers` may write every bucket and other
    /// users have no rights. Every later change of these grants wins over it in a join.
    pub fn for_new_cluster(writers: impl IntoIterator<Item = Principal>) -> AccessControl {
        let granted = GrantState { number: 1, is_removed: false, node: FOUNDERS };
        let removed = GrantState { is_removed: true, ..granted };
        let mut grants = BTreeMap::from([(Grant::write_all(Principal::all_users()), removed)]);
        grants.extend(writers.into_iter().map(|writer| (Grant::write_all(writer), granted)));
        AccessControl { grants, ..AccessControl::default() }
    }

    /// Returns a grant that lets every user write every bucket, if there is one.
    pub fn open_grant(&self) -> Option<&Grant> {
        self.grants().find(|grant| match &grant.privilege {
            Privilege::Right(right, buckets) => {
                grant.grantee.as_str() == ALL_USERS_ROLE
                    && *right >= Right::Write
                    && *buckets == BucketPattern::all()
            }
            Privilege::Role(_) => false,
        })
    }

    /// Returns the active grants.
    pub fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.iter().filter(|(_, state)| !state.is_removed).map(|(grant, _)| grant)
    }

    /// Returns the grants that were removed.
    pub fn removed_grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.iter().filter(|(_, state)| state.is_removed).map(|(grant, _)| grant)
    }

    /// Returns only the revocations, the revoked tokens and the grants that operators have removed.
    /// Joining the result into another state never gives a user a right.
    #[must_use]
    pub fn removals(&self) -> AccessControl {
        let mut grants = self.grants.clone();
        grants.retain(|_, state| state.is_removed && state.node != FOUNDERS);
        let tokens = self.tokens.filtered(|_, token| token.is_revoked);
        AccessControl { grants, revoked: self.revoked.clone(), tokens, ..AccessControl::default() }
    }

    /// Returns true if this differs from the default state only in its API tokens and quotas.
    pub fn has_default_grants(&self) -> bool {
        let AccessControl { grants, revoked, restores, .. } = AccessControl::default();
        self.grants == grants && self.revoked == revoked && self.restores == restores
    }

    /// Returns the highest right that the user has on the bucket.
    pub fn right(&self, user: &str, bucket: &str) -> Option<Right> {
        self.matching_grants(user, bucket).map(|(right, _)| right).max()
    }

    /// Returns the grants that give the user a right on the bucket.
    pub fn matching_grants<'a>(
        &'a self,
        user: &'a str,
        bucket: &'a str,
    ) -> impl Iterator<Item = (Right, &'a Grant)> {
        let roles: Vec<&str> = self.roles(user).collect();
        self.grants().filter_map(move |grant| match &grant.privilege {
            Privilege::Right(right, buckets) if buckets.matches(bucket) => {
                let grantee = grant.grantee.as_str();
                (grantee == user || roles.contains(&grantee)).then_some((*right, grant))
            }
            Privilege::Right(..) | Privilege::Role(_) => None,
        })
    }

    fn roles(&self, user: &str) -> impl Iterator<Item = &str> {
        let assigned = self.grants().filter_map(move |grant| match &grant.privilege {
            Privilege::Role(role) if grant.grantee.as_str() == user => Some(role.as_str()),
            Privilege::Role(_) | Privilege::Right(..) => None,
        });
        assigned.chain([ALL_USERS_ROLE])
    }

    /// Returns the subset that applies to one user, including the grants to all users. It
    /// determines that user's permissions and reveals nothing about other users.
    #[must_use]
    pub fn visible_to(&self, user: &str) -> AccessControl {
        let is_own = |creator: &TokenCreator| creator.user == user && !creator.is_operator;
        self.subset(&[user].into(), self.tokens.filtered(|_, token| is_own(&token.creator)))
    }

    /// Returns the names of all principals that have an active grant.
    pub fn grantees(&self) -> Vec<String> {
        self.grants().map(|grant| grant.grantee.to_string()).dedup().collect()
    }

    /// Applies a change made by `node` at `now_ms`. Returns true if the state changed.
    ///
    /// # Errors
    /// Fails without modifying the state if the change is invalid.
    pub fn apply_change(
        &mut self,
        change: &AccessChange,
        node: u32,
        now_ms: u64,
    ) -> Result<bool, GrantError> {
        match change {
            AccessChange::Grant(grant) => self.add_grant(grant, node),
            AccessChange::Ungrant(grant) => self.remove_grant(grant, node),
            AccessChange::Revoke(revocation) => self.revoked.add(revocation, now_ms),
            AccessChange::Quota(quota, value) => self.set_quota(quota, *value),
            AccessChange::ConfirmRestore => {
                let was_suspended = self.is_suspended();
                self.restores.values_mut().for_each(|is_confirmed| *is_confirmed = true);
                Ok(was_suspended)
            }
        }
    }

    fn add_grant(&mut self, grant: &Grant, node: u32) -> Result<bool, GrantError> {
        grant.check()?;
        if let Privilege::Role(role) = &grant.privilege
            && !self.grants().any(|active| active.grantee == *role)
        {
            let roles = self.grantees().into_iter().filter(|name| name.starts_with('@'));
            return Err(GrantError::UnknownRole { role: role.clone(), roles: roles.collect() });
        }
        let before = self.grants.get(grant).copied();
        if before.is_some_and(|state| !state.is_removed) {
            return Ok(false);
        }
        if before.is_none() && self.grants.len() >= GRANTS_MAX {
            return Err(GrantError::TooMany);
        }
        let number = before.unwrap_or_default().number + 1;
        if number > CHANGES_MAX {
            return Err(GrantError::ChangeLimitReached(grant.to_string()));
        }
        self.grants.insert(grant.clone(), GrantState { number, is_removed: false, node });
        Ok(true)
    }

    fn remove_grant(&mut self, grant: &Grant, node: u32) -> Result<bool, GrantError> {
        match self.grants.get_mut(grant) {
            Some(state) if state.is_removed => Ok(false),
            Some(state) => {
                let number = (state.number + 1).min(CHANGES_MAX);
                *state = GrantState { number, is_removed: true, node };
                Ok(true)
            }
            None => {
                let principal = grant.grantee.clone();
                let existing = self.grants().filter(|active| active.grantee == principal);
                let grants: Vec<String> = existing.map(Grant::to_string).collect();
                Err(match grants.is_empty() {
                    true => GrantError::Unknown { principal, grantees: self.grantees() },
                    false => GrantError::NotGranted { principal, grants },
                })
            }
        }
    }

    /// Merges another state into this one.
    pub fn join(&mut self, other: &AccessControl) {
        for (grant, remote) in &other.grants {
            let local = self.grants.entry(grant.clone()).or_insert(*remote);
            *local = (*local).max(*remote);
        }
        self.revoked.join(&other.revoked);
        self.tokens.join(&other.tokens);
        for (quota, remote) in &other.quotas {
            let local = self.quotas.entry(quota.clone()).or_default();
            *local = (*local).max(*remote);
        }
        for (backup, is_confirmed) in &other.restores {
            *self.restores.entry(*backup).or_default() |= is_confirmed;
        }
    }

    /// Returns the canonical encoding.
    pub fn encode(&self) -> Vec<u8> {
        if self.uses_quotas() { to_postcard(&(self, &self.quotas)) } else { to_postcard(self) }
    }

    /// Decodes the output of [`encode`](AccessControl::encode).
    ///
    /// # Errors
    /// Fails if the bytes are malformed or describe an invalid state.
    pub fn decode(bytes: &[u8]) -> Result<AccessControl, GrantError> {
        let (mut access, rest): (AccessControl, _) =
            postcard::take_from_bytes(bytes).map_err(|_| GrantError::Malformed)?;
        if !rest.is_empty() {
            access.quotas = postcard::from_bytes(rest).map_err(|_| GrantError::Malformed)?;
        }
        let count = access.grants.len().max(access.revoked.count()).max(access.restores.len());
        let count = count.max(access.tokens.count()).max(access.quotas.len());
        let exceeds_limit = |state: &GrantState| state.number > CHANGES_MAX;
        if count > REGISTRY_ENTRIES_MAX || access.grants.values().any(exceeds_limit) {
            return Err(GrantError::Malformed);
        }
        access.grants.keys().try_for_each(Grant::check)?;
        Ok(access)
    }
}

/// The reason why an access change was rejected. The state is unchanged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    /// The user or role name is invalid.
    #[error(
        "invalid user or role name `{0}`: use 1 to {PRINCIPAL_BYTES_MAX} letters, digits, `-` and \
         `_`, with the prefix `@` for a role"
    )]
    Principal(String),
    /// The bucket pattern is invalid.
    #[error(
        "invalid bucket pattern `{0}`: use a name (`carts`), a prefix (`shop-*`) or `*` for all \
         buckets"
    )]
    Pattern(String),
    /// A user was given where a role is required.
    #[error(
        "cannot grant `{0}`: it is a user; specify a role (`@{0}`) or a right (read, write or \
         manage)"
    )]
    NotARole(Principal),
    /// The role that all users have cannot be assigned.
    #[error("every user already has the role {ALL_USERS_ROLE}")]
    ImplicitRole,
    /// Roles do not nest.
    #[error("cannot assign a role to another role; grant rights to that role directly")]
    NestedRole,
    /// The role has no grants.
    #[error(
        "unknown role {role}; existing roles: {}. Create it by granting a right: atoll cluster \
         grant {role} read BUCKET",
        roles.join(", ")
    )]
    UnknownRole {
        /// The requested role.
        role: Principal,
        /// The existing roles.
        roles: Vec<String>,
    },
    /// The principal has no grants.
    #[error("{principal} has no grants; users and roles with grants: {}", grantees.join(", "))]
    Unknown {
        /// The requested principal.
        principal: Principal,
        /// The principals that have grants.
        grantees: Vec<String>,
    },
    /// The principal has grants, but not the requested one.
    #[error("{principal} does not have that grant; current grants: {}", grants.join("; "))]
    NotGranted {
        /// The requested principal.
        principal: Principal,
        /// The principal's current grants.
        grants: Vec<String>,
    },
    /// A role was named in a revocation.
    #[error("{0} is a role and has no certificate; specify a user or a serial number")]
    RoleHasNoCertificate(Principal),
    /// The grant's change counter has reached its limit.
    #[error(
        "cannot grant `{0}` again: it has reached the maximum number of changes; use a role or a \
         different bucket pattern"
    )]
    ChangeLimitReached(String),
    /// The limit on grants is reached.
    #[error(
        "the limit of {GRANTS_MAX} grants (including removed ones) is reached; use roles and \
         patterns such as `shop-*`"
    )]
    TooMany,
    /// The limit on revocations is reached.
    #[error("the limit of {GRANTS_MAX} revocations is reached; replace the certificate authority")]
    TooManyRevoked,
    /// The limit on quotas is reached.
    #[error("the limit of {GRANTS_MAX} quotas (including removed ones) is reached")]
    TooManyQuotas,
    /// The encoding is invalid.
    #[error("malformed access control data")]
    Malformed,
}

#[cfg(test)]
mod tests;
