//! Access control: what users may do, as data that operators change while the cluster runs.
//!
//! A certificate says who somebody is ([`crate::Role`]); a **grant** says what a user may do with which buckets. Roles are groups
//! of grants, and a user has those of each role it was given. All of it travels with the definitions of buckets and needs no
//! quorum and no log either: two of these have one join, whoever joins them, so a stolen certificate can be revoked on whichever
//! side of a partition somebody notices.
//!
//! ```text
//!   to whom, what        ──▶ given or taken away: the later change wins, and of two at once the one that takes away
//!   a user or a node     ──▶ its revocations, a set that only grows (see [`Revocation`])
//!   a serial number      ──▶ this certificate is revoked
//!   a restored backup    ──▶ whether an operator has confirmed its grants; confirmed wins
//! ```

use std::{borrow::Borrow, collections::BTreeMap, fmt, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::limits::{GRANTS_MAX, NAME_BYTES_MAX, PRINCIPAL_BYTES_MAX, REGISTRY_ENTRIES_MAX};

mod revocation;

use revocation::Revoked;
pub use revocation::{Certificates, Revocation, RevocationId, Serial};

/// What may be done with a bucket. Each right has those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Right {
    /// Read keys and list them.
    Read,
    /// Change and delete keys.
    Write,
    /// Create, alter and drop the bucket.
    Manage,
}

impl Right {
    /// All of them.
    pub const ALL: [Right; 3] = [Right::Read, Right::Write, Right::Manage];

    /// The word for people and JSON.
    pub fn word(self) -> &'static str {
        match self {
            Right::Read => "read",
            Right::Write => "write",
            Right::Manage => "manage",
        }
    }
}

impl fmt::Display for Right {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// Whom a grant is for: a user, `ann`, or all who have a role, `@shop`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Principal(String);

/// The role that every user has.
pub const EVERYBODY: &str = "@everybody";

impl Principal {
    /// The role that every user has.
    pub fn everybody() -> Self {
        Principal(EVERYBODY.into())
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether it is a role.
    pub fn is_role(&self) -> bool {
        self.0.starts_with('@')
    }
}

impl FromStr for Principal {
    type Err = BadGrant;

    fn from_str(text: &str) -> Result<Self, BadGrant> {
        let name = text.strip_prefix('@').unwrap_or(text);
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
        let is_good = (1..=PRINCIPAL_BYTES_MAX).contains(&name.len())
            && !name.starts_with('-')
            && name.bytes().all(is_plain);
        if is_good { Ok(Principal(text.into())) } else { Err(BadGrant::Principal(text.into())) }
    }
}

impl TryFrom<String> for Principal {
    type Error = BadGrant;

    fn try_from(text: String) -> Result<Self, BadGrant> {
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

impl fmt::Display for Principal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Buckets by name: one, or with `*` at the end all whose names begin so. What does not exist yet is meant too.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct BucketPattern(String);

impl BucketPattern {
    /// All buckets.
    pub fn all() -> Self {
        BucketPattern("*".into())
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether a bucket of this name is meant.
    pub fn covers(&self, name: &str) -> bool {
        match self.0.strip_suffix('*') {
            Some(begin) => name.starts_with(begin),
            None => name == self.0,
        }
    }
}

impl FromStr for BucketPattern {
    type Err = BadGrant;

    fn from_str(text: &str) -> Result<Self, BadGrant> {
        let fits = (1..=NAME_BYTES_MAX).contains(&text.len());
        let is_good = fits && !text.contains('@') && !text.chars().any(char::is_control);
        if is_good { Ok(BucketPattern(text.into())) } else { Err(BadGrant::Pattern(text.into())) }
    }
}

impl TryFrom<String> for BucketPattern {
    type Error = BadGrant;

    fn try_from(text: String) -> Result<Self, BadGrant> {
        text.parse()
    }
}

impl From<BucketPattern> for String {
    fn from(pattern: BucketPattern) -> String {
        pattern.0
    }
}

/// Something that is given to somebody.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Grant {
    /// To whom.
    pub to: Principal,
    /// What.
    pub what: Granted,
}

/// What is given.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Granted {
    /// A right in these buckets.
    Right(Right, BucketPattern),
    /// All that a role has.
    Role(Principal),
}

impl Grant {
    /// Whether it says something: a user is given a role, and a role is given no other one.
    ///
    /// # Errors
    /// The rule that is broken.
    pub fn check(&self) -> Result<(), BadGrant> {
        match &self.what {
            Granted::Right(..) => Ok(()),
            Granted::Role(role) if !role.is_role() => Err(BadGrant::NoRole(role.clone())),
            Granted::Role(role) if role.as_str() == EVERYBODY => Err(BadGrant::EverybodyHasIt),
            Granted::Role(_) if self.to.is_role() => Err(BadGrant::RoleOfRole),
            Granted::Role(_) => Ok(()),
        }
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.what {
            Granted::Right(right, buckets) => write!(f, "{} {right} {}", self.to, buckets.0),
            Granted::Role(role) => write!(f, "{} {role}", self.to),
        }
    }
}

/// A change of who may do what.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AccessChange {
    /// Give this.
    Grant(Grant),
    /// Take this away.
    Ungrant(Grant),
    /// Revoke certificates.
    Revoke(Revocation),
    /// Accept the grants of a restored backup. See [`Access::is_suspended`].
    ConfirmRestore,
}

impl fmt::Display for AccessChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AccessChange::Grant(grant) => write!(f, "grant {grant}"),
            AccessChange::Ungrant(grant) => write!(f, "ungrant {grant}"),
            AccessChange::Revoke(revocation) => write!(f, "revoke {}", revocation.certificates),
            AccessChange::ConfirmRestore => f.write_str("confirm the restored grants"),
        }
    }
}

/// How often a grant may change. Nobody comes so far who does not want to; then it can be taken away still, for good.
const CHANGES_MAX: u64 = 1 << 32;

/// Who may do what.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Access {
    grants: BTreeMap<Grant, Stand>,
    revoked: Revoked,
    /// By backup ID: whether an operator has confirmed the grants that its restore brought back.
    restores: BTreeMap<u128, bool>,
}

/// How a grant stands. The greater one wins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Stand {
    /// Counts changes; 0 = as in every new cluster.
    number: u64,
    is_taken_away: bool,
    /// Who made the change.
    node: u32,
}

impl Default for Access {
    /// Of a new cluster: every user may read and write every bucket.
    fn default() -> Self {
        let what = Granted::Right(Right::Write, BucketPattern::all());
        let all = Grant { to: Principal::everybody(), what };
        let grants = BTreeMap::from([(all, Stand::default())]);
        Access { grants, revoked: Revoked::default(), restores: BTreeMap::new() }
    }
}

impl Access {
    /// What is given now.
    pub fn grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.iter().filter(|(_, stand)| !stand.is_taken_away).map(|(grant, _)| grant)
    }

    /// Returns the grants that were removed.
    pub fn removed_grants(&self) -> impl Iterator<Item = &Grant> {
        self.grants.iter().filter(|(_, stand)| stand.is_taken_away).map(|(grant, _)| grant)
    }

    /// Returns only the revocations and the removed grants. Joining the result into another state
    /// never gives a user a right.
    #[must_use]
    pub fn removals(&self) -> Access {
        let mut grants = self.grants.clone();
        grants.retain(|_, stand| stand.is_taken_away);
        Access { grants, revoked: self.revoked.clone(), restores: BTreeMap::new() }
    }

    /// Returns true if the cluster was restored from a backup without knowledge of later removals,
    /// and no operator has confirmed the grants yet. Only operators and nodes are served meanwhile.
    pub fn is_suspended(&self) -> bool {
        self.restores.values().any(|is_confirmed| !is_confirmed)
    }

    /// Suspends the grants until they are confirmed after this restore of the given backup.
    pub fn suspend(&mut self, backup: u128) {
        self.restores.insert(backup, false);
    }

    /// Forgets past confirmations, which must not count for another restore of the same backup.
    pub fn forget_confirmations(&mut self) {
        self.restores.retain(|_, is_confirmed| !*is_confirmed);
    }

    /// The most that a user may do with a bucket of this name.
    pub fn right(&self, user: &str, bucket: &str) -> Option<Right> {
        self.reasons(user, bucket).map(|(right, _)| right).max()
    }

    /// The grants by which a user may do something with a bucket.
    pub fn reasons<'a>(
        &'a self,
        user: &'a str,
        bucket: &'a str,
    ) -> impl Iterator<Item = (Right, &'a Grant)> {
        let roles: Vec<&str> = self.roles(user).collect();
        self.grants().filter_map(move |grant| match &grant.what {
            Granted::Right(right, buckets) if buckets.covers(bucket) => {
                let to = grant.to.as_str();
                (to == user || roles.contains(&to)).then_some((*right, grant))
            }
            Granted::Right(..) | Granted::Role(_) => None,
        })
    }

    fn roles(&self, user: &str) -> impl Iterator<Item = &str> {
        let given = self.grants().filter_map(move |grant| match &grant.what {
            Granted::Role(role) if grant.to.as_str() == user => Some(role.as_str()),
            Granted::Role(_) | Granted::Right(..) => None,
        });
        given.chain([EVERYBODY])
    }

    /// What concerns a user, and what is everybody's: enough to know what she may do, and nothing about others.
    #[must_use]
    pub fn concerning(&self, user: &str) -> Access {
        let roles: Vec<&str> = self.roles(user).collect();
        let grants = self.grants.iter().filter(|(grant, _)| {
            let to = grant.to.as_str();
            to == user || roles.contains(&to)
        });
        let grants = grants.map(|(grant, stand)| (grant.clone(), *stand)).collect();
        Access { grants, revoked: self.revoked.public(), restores: self.restores.clone() }
    }

    /// Everybody who has something.
    pub fn known(&self) -> Vec<String> {
        let mut known: Vec<String> = self.grants().map(|grant| grant.to.to_string()).collect();
        known.dedup();
        known
    }

    /// Makes a change at this time. Whether anything is different now.
    ///
    /// # Errors
    /// It makes no sense. Nothing is changed.
    pub fn change(
        &mut self,
        change: &AccessChange,
        node: u32,
        now_ms: u64,
    ) -> Result<bool, BadGrant> {
        match change {
            AccessChange::Grant(grant) => self.give(grant, node),
            AccessChange::Ungrant(grant) => self.take_away(grant, node),
            AccessChange::Revoke(revocation) => self.revoked.add(revocation, now_ms),
            AccessChange::ConfirmRestore => {
                let was_suspended = self.is_suspended();
                self.restores.values_mut().for_each(|is_confirmed| *is_confirmed = true);
                Ok(was_suspended)
            }
        }
    }

    fn give(&mut self, grant: &Grant, node: u32) -> Result<bool, BadGrant> {
        grant.check()?;
        if let Granted::Role(role) = &grant.what
            && !self.grants().any(|given| given.to == *role)
        {
            let roles = self.known().into_iter().filter(|known| known.starts_with('@'));
            return Err(BadGrant::UnknownRole { role: role.clone(), roles: roles.collect() });
        }
        let before = self.grants.get(grant).copied();
        if before.is_some_and(|stand| !stand.is_taken_away) {
            return Ok(false);
        }
        if before.is_none() && self.grants.len() >= GRANTS_MAX {
            return Err(BadGrant::TooMany);
        }
        let number = before.unwrap_or_default().number + 1;
        if number > CHANGES_MAX {
            return Err(BadGrant::WornOut(grant.to_string()));
        }
        self.grants.insert(grant.clone(), Stand { number, is_taken_away: false, node });
        Ok(true)
    }

    fn take_away(&mut self, grant: &Grant, node: u32) -> Result<bool, BadGrant> {
        match self.grants.get_mut(grant) {
            Some(stand) if stand.is_taken_away => Ok(false),
            Some(stand) => {
                let number = (stand.number + 1).min(CHANGES_MAX);
                *stand = Stand { number, is_taken_away: true, node };
                Ok(true)
            }
            None => {
                let has = self.grants().filter(|given| given.to == grant.to);
                let has: Vec<String> = has.map(Grant::to_string).collect();
                match has.is_empty() {
                    true => Err(BadGrant::Unknown { who: grant.to.clone(), known: self.known() }),
                    false => Err(BadGrant::NotGiven { who: grant.to.clone(), has }),
                }
            }
        }
    }

    /// Takes over what another one knows.
    pub fn join(&mut self, other: &Access) {
        for (grant, theirs) in &other.grants {
            let ours = self.grants.entry(grant.clone()).or_insert(*theirs);
            *ours = (*ours).max(*theirs);
        }
        self.revoked.join(&other.revoked);
        for (backup, is_confirmed) in &other.restores {
            *self.restores.entry(*backup).or_default() |= is_confirmed;
        }
    }

    /// Canonical bytes.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_stdvec(self).expect("plain data")
    }

    /// Reads what [`encode`](Access::encode) has written.
    ///
    /// # Errors
    /// These bytes are none, or say what cannot be.
    pub fn decode(bytes: &[u8]) -> Result<Access, BadGrant> {
        let access: Access = postcard::from_bytes(bytes).map_err(|_| BadGrant::Malformed)?;
        let count = access.grants.len().max(access.revoked.count()).max(access.restores.len());
        let is_worn = |stand: &Stand| stand.number > CHANGES_MAX;
        if count > REGISTRY_ENTRIES_MAX || access.grants.values().any(is_worn) {
            return Err(BadGrant::Malformed);
        }
        access.grants.keys().try_for_each(Grant::check)?;
        Ok(access)
    }
}

/// What cannot be given or taken away. Nothing was done.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadGrant {
    /// No name of a user or a role.
    #[error(
        "`{0}`: a user has 1 to {PRINCIPAL_BYTES_MAX} letters, digits, `-` and `_`, and a role a `@` before them"
    )]
    Principal(String),
    /// No name of buckets.
    #[error("`{0}` names no buckets: `carts` is one, `shop-*` all that begin so, `*` all")]
    Pattern(String),
    /// A user where a role belongs.
    #[error(
        "`{0}` is a user; what is given to somebody is a role, `@{0}`, or a right: read, write or manage"
    )]
    NoRole(Principal),
    /// The role that everybody has.
    #[error("every user has the role {EVERYBODY} already")]
    EverybodyHasIt,
    /// Roles do not nest.
    #[error("a role is given to users, not to other roles; give this one its own rights")]
    RoleOfRole,
    /// Nothing was given to the role.
    #[error(
        "there is no role {role}; there are {}. Give it a right first: atoll cluster grant {role} read BUCKET",
        roles.join(", ")
    )]
    UnknownRole {
        /// What was asked for.
        role: Principal,
        /// Those that there are.
        roles: Vec<String>,
    },
    /// Nothing was ever given to this one.
    #[error("nothing was given to {who}; something was to {}", known.join(", "))]
    Unknown {
        /// Who was named.
        who: Principal,
        /// Those who were given something.
        known: Vec<String>,
    },
    /// Something else was.
    #[error("{who} was not given that, but: {}", has.join("; "))]
    NotGiven {
        /// Who was named.
        who: Principal,
        /// What that one has.
        has: Vec<String>,
    },
    /// Roles are no users.
    #[error("{0} is a role and has no certificate; name a user, or a serial number")]
    RoleHasNoCertificate(Principal),
    /// It has changed more often than anybody changes it.
    #[error(
        "`{0}` was changed as often as that is possible, and stays taken away; give it to a role, or other names of buckets"
    )]
    WornOut(String),
    /// No room for one more.
    #[error(
        "a cluster remembers at most {GRANTS_MAX} grants, those that were taken away included; use roles, and patterns such as `shop-*`"
    )]
    TooMany,
    /// No room for one more.
    #[error("a cluster remembers at most {GRANTS_MAX} revocations; it is time for a new authority")]
    TooManyRevoked,
    /// Not as we would have written them.
    #[error("these bytes do not say who may do what")]
    Malformed,
}

#[cfg(test)]
mod tests;
