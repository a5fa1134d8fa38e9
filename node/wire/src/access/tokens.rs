//! API tokens, with which the clients of a gateway authenticate.
//!
//! The cluster stores only the hash of a token, which is also its identity: the entry of a hash can
//! be revoked but never replaced, so no concurrent or repeated creation undoes a revocation. Every
//! user may create tokens, because a token records its creator and is limited to that user's
//! current rights.
//!
//! The entry of a revoked token is kept until the token would have expired. Expired entries are
//! dropped when room is needed, by raising a horizon below which no state keeps any.

use std::collections::{BTreeMap, BTreeSet};

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::{AccessControl, BucketPattern, Privilege, RevocationId, Right, Serial};
use crate::{
    limits::{
        CONSOLE_SESSION_MS, PRINCIPAL_BYTES_MAX, TOKEN_BYTES_MAX, TOKENS_MAX, TOKENS_PER_USER_MAX,
    },
    to_postcard,
};

/// The BLAKE3 hash of a token. Only its first four bytes are displayed, because the full hash of a
/// console link can redeem it.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Display,
)]
#[display("{:02x}{:02x}{:02x}{:02x}", _0[0], _0[1], _0[2], _0[3])]
pub struct TokenHash(pub [u8; 32]);

impl TokenHash {
    /// Hashes a token.
    pub fn of(token: &str) -> TokenHash {
        TokenHash(*blake3::hash(token.as_bytes()).as_bytes())
    }

    /// Returns a shorter number that identifies the token.
    pub fn id(&self) -> u128 {
        u128::from_le_bytes(crate::hash_prefix(self.0.into()))
    }
}

/// The properties of a token that its creator chooses.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenSpec {
    /// A name that no other valid token has.
    pub name: String,
    /// The right on the buckets.
    pub allow: Right,
    /// The buckets that the right applies to.
    pub buckets: Vec<BucketPattern>,
    /// The expiry time in milliseconds since 1970, if any.
    pub until_ms: Option<u64>,
    /// The initial quorum options of a Redis connection, in `ATOLL.USE` syntax.
    pub options: String,
    /// True for a console login link, which can only be exchanged for a session token, once.
    pub is_link: bool,
}

/// The certificate with which a token was created. Revoking it also ends the token.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct TokenCreator {
    /// The user name, to which grants refer.
    pub user: String,
    /// Other names by which the certificate can be revoked.
    pub aliases: Vec<String>,
    /// The serial numbers of the certificate and of its intermediate CAs.
    pub serials: Vec<Serial>,
    /// The revocations that the certificate lists.
    pub issued_after: Vec<RevocationId>,
    /// True if the certificate has the operator role.
    pub is_operator: bool,
}

impl TokenCreator {
    fn names(&self) -> impl Iterator<Item = &str> {
        [&self.user].into_iter().chain(&self.aliases).map(String::as_str)
    }

    /// Returns true if both are the same user without the operator role.
    fn is_same_user(&self, other: &TokenCreator) -> bool {
        self.user == other.user && !self.is_operator && !other.is_operator
    }
}

/// The entry of a token. The greater value wins in a join, so a revocation does.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ApiToken {
    /// True if the token was revoked, or is a link that was used.
    pub is_revoked: bool,
    /// Its name, rights and expiry.
    pub spec: TokenSpec,
    /// Its creator.
    pub creator: TokenCreator,
}

impl ApiToken {
    /// Returns true if the token has expired at this time in milliseconds since 1970.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        self.spec.until_ms.is_some_and(|until_ms| until_ms <= now_ms)
    }
}

/// A change to the API tokens. Repeating it has no further effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Display)]
pub enum TokenChange {
    /// Create a token.
    #[display("create token {_0} ({})", _1.name)]
    Create(TokenHash, TokenSpec),
    /// Exchange a console link for a session token with the same rights and creator.
    #[display("exchange console link {link} for token {session}")]
    Redeem {
        /// The link. Knowing it is the only permission needed.
        link: TokenHash,
        /// The new token.
        session: TokenHash,
    },
    /// Revoke a token. Only its creator and operators may.
    #[display("revoke token {_0}")]
    Revoke(TokenHash),
}

/// The reason why a token change was rejected. No valid token has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The name is empty, too long, or not printable.
    #[error("invalid token name: use 1 to {PRINCIPAL_BYTES_MAX} bytes of printable text")]
    Name,
    /// A valid token has this name.
    #[error("token `{0}` already exists; revoke it first or choose another name")]
    NameInUse(String),
    /// The entry is too large.
    #[error(
        "the token's definition exceeds {TOKEN_BYTES_MAX} bytes; use fewer buckets, or a pattern \
         such as `shop-*`"
    )]
    TooLarge,
    /// The token would expire before the horizon.
    #[error("the token's expiry time has already passed; check this machine's clock")]
    Expired,
    /// The token does not exist, or the caller may not change it.
    #[error("the token does not exist, was already used, or belongs to another user")]
    Unknown,
    /// A limit on the number of entries is reached.
    #[error(
        "the limit of {0} tokens is reached; a revoked token counts until its expiry time, so \
         create tokens with --for"
    )]
    TooMany(usize),
}

/// All tokens, including the revoked ones.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TokenSet {
    entries: BTreeMap<TokenHash, ApiToken>,
    /// The entries that expire at or before this time have been dropped.
    horizon_ms: u64,
}

impl TokenSet {
    pub(super) fn join(&mut self, other: &TokenSet) {
        for (hash, remote) in &other.entries {
            if self.entries.get(hash).is_none_or(|local| local < remote) {
                self.entries.insert(*hash, remote.clone());
            }
        }
        self.raise_horizon(other.horizon_ms);
    }

    /// Returns the entries for which `keep` returns true.
    pub(super) fn filtered(&self, keep: impl Fn(&TokenHash, &ApiToken) -> bool) -> TokenSet {
        let kept = self.entries.iter().filter(|(hash, token)| keep(hash, token));
        let entries = kept.map(|(hash, token)| (*hash, token.clone())).collect();
        TokenSet { entries, horizon_ms: self.horizon_ms }
    }

    pub(super) fn count(&self) -> usize {
        self.entries.len()
    }

    fn raise_horizon(&mut self, horizon_ms: u64) {
        self.horizon_ms = self.horizon_ms.max(horizon_ms);
        self.entries.retain(|_, token| !token.is_expired(self.horizon_ms));
    }

    /// Fails if the creator may not add an entry. The last quarter is reserved for operators.
    fn check_room(&self, creator: &TokenCreator) -> Result<(), TokenError> {
        let own = self.entries.values().filter(|token| token.creator.is_same_user(creator));
        let limit = if creator.is_operator { TOKENS_MAX } else { TOKENS_MAX / 4 * 3 };
        (own.count() < TOKENS_PER_USER_MAX).ok_or(TokenError::TooMany(TOKENS_PER_USER_MAX))?;
        (self.entries.len() < limit).ok_or(TokenError::TooMany(limit))
    }

    /// Adds an entry, and revokes the others with its name, which the caller has found invalid.
    fn insert(&mut self, hash: TokenHash, token: ApiToken, now_ms: u64) -> Result<(), TokenError> {
        if token.is_expired(self.horizon_ms) {
            return Err(TokenError::Expired);
        }
        if to_postcard(&token).len() > TOKEN_BYTES_MAX {
            return Err(TokenError::TooLarge);
        }
        if self.check_room(&token.creator).is_err() {
            // Raise the horizon no further than needed, in case the clock is ahead.
            let expired = self.entries.values().filter(|other| other.is_expired(now_ms));
            self.raise_horizon(expired.filter_map(|other| other.spec.until_ms).max().unwrap_or(0));
            self.check_room(&token.creator)?;
        }
        for other in self.entries.values_mut() {
            other.is_revoked |= other.spec.name == token.spec.name;
        }
        self.entries.insert(hash, token);
        self.raise_horizon(0);
        Ok(())
    }
}

impl AccessControl {
    /// Returns all tokens, including revoked and expired ones.
    pub fn tokens(&self) -> &BTreeMap<TokenHash, ApiToken> {
        &self.tokens.entries
    }

    /// Returns true if the certificate with which a token was created is revoked.
    pub fn is_creator_revoked(&self, token: &ApiToken) -> bool {
        let TokenCreator { serials, issued_after, .. } = &token.creator;
        token
            .creator
            .names()
            .any(|name| serials.iter().any(|serial| self.is_revoked(name, *serial, issued_after)))
    }

    /// Returns true if a token is neither expired nor revoked, directly or with its creator.
    pub fn is_token_valid(&self, token: &ApiToken, now_ms: u64) -> bool {
        !token.is_revoked && !token.is_expired(now_ms) && !self.is_creator_revoked(token)
    }

    /// Returns the current rights of a token's creator.
    pub fn rights_of(&self, creator: &TokenCreator) -> Vec<(Right, BucketPattern)> {
        if creator.is_operator {
            return vec![(Right::Manage, BucketPattern::all())];
        }
        let grantees: Vec<&str> = self.roles(&creator.user).chain([&*creator.user]).collect();
        let own = self.grants().filter(|grant| grantees.contains(&grant.grantee.as_str()));
        own.filter_map(|grant| match &grant.privilege {
            Privilege::Right(right, buckets) => Some((*right, buckets.clone())),
            Privilege::Role(_) => None,
        })
        .collect()
    }

    /// Returns true if a token is usable, and both it and its creator may read the bucket.
    pub fn may_token_read(&self, hash: &TokenHash, bucket: &str, now_ms: u64) -> bool {
        self.tokens().get(hash).is_some_and(|token| {
            !token.spec.is_link
                && !self.is_suspended()
                && self.is_token_valid(token, now_ms)
                && token.spec.buckets.iter().any(|pattern| pattern.matches(bucket))
                && self.rights_of(&token.creator).iter().any(|(_, it)| it.matches(bucket))
        })
    }

    /// Returns the subset that a gateway needs to check these tokens: their entries, and the grants
    /// and revocations of their creators.
    #[must_use]
    pub fn for_tokens(&self, hashes: &[TokenHash]) -> AccessControl {
        let hashes: BTreeSet<&TokenHash> = hashes.iter().collect();
        let tokens = self.tokens.filtered(|hash, _| hashes.contains(hash));
        let users = tokens.entries.values().map(|token| token.creator.user.as_str());
        self.subset(&users.collect(), tokens.clone())
    }

    /// Returns the grants of these users and the given tokens, with the revocations of their
    /// creators and of all nodes.
    pub(super) fn subset(&self, users: &BTreeSet<&str>, tokens: TokenSet) -> AccessControl {
        let roles = users.iter().flat_map(|user| self.roles(user));
        let grantees: BTreeSet<&str> = roles.chain(users.iter().copied()).collect();
        let grants =
            self.grants.iter().filter(|(grant, _)| grantees.contains(grant.grantee.as_str()));
        let grants = grants.map(|(grant, state)| (grant.clone(), *state)).collect();
        let creators = tokens.entries.values().flat_map(|token| token.creator.names()).collect();
        let revoked = self.revoked.visible(&creators);
        AccessControl {
            grants,
            revoked,
            restores: self.restores.clone(),
            tokens,
            quotas: BTreeMap::new(),
        }
    }

    /// Applies a change that `caller` requests at `now_ms`. Returns true if the state changed.
    ///
    /// # Errors
    /// See [`TokenError`].
    pub fn apply_token_change(
        &mut self,
        change: &TokenChange,
        caller: &TokenCreator,
        now_ms: u64,
    ) -> Result<bool, TokenError> {
        let (hash, token) = match change {
            TokenChange::Create(hash, _) | TokenChange::Redeem { session: hash, .. }
                if self.tokens().contains_key(hash) =>
            {
                return Ok(false);
            }
            TokenChange::Create(hash, spec) => {
                let name = &spec.name;
                if !(1..=PRINCIPAL_BYTES_MAX).contains(&name.len())
                    || name.chars().any(char::is_control)
                {
                    return Err(TokenError::Name);
                }
                let mut namesakes = self.tokens().values().filter(|other| other.spec.name == *name);
                if namesakes.any(|other| self.is_token_valid(other, now_ms)) {
                    return Err(TokenError::NameInUse(name.clone()));
                }
                (hash, ApiToken { is_revoked: false, spec: spec.clone(), creator: caller.clone() })
            }
            TokenChange::Redeem { link, session } => {
                let is_usable =
                    |link: &&ApiToken| link.spec.is_link && self.is_token_valid(link, now_ms);
                let link = self.tokens().get(link).filter(is_usable).ok_or(TokenError::Unknown)?;
                let until_ms = Some(now_ms.saturating_add(CONSOLE_SESSION_MS));
                let spec = TokenSpec { until_ms, is_link: false, ..link.spec.clone() };
                (session, ApiToken { spec, ..link.clone() }) // It supersedes the link by name.
            }
            TokenChange::Revoke(hash) => {
                let token = self.tokens.entries.get_mut(hash);
                let token = token
                    .filter(|token| caller.is_operator || token.creator.is_same_user(caller))
                    .ok_or(TokenError::Unknown)?;
                return Ok(!std::mem::replace(&mut token.is_revoked, true));
            }
        };
        self.tokens.insert(*hash, token, now_ms).map(|()| true)
    }
}

#[cfg(test)]
mod tests;
