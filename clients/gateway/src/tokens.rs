//! Bearer tokens for the gateways.
//!
//! A token is 32 random bytes encoded as text. The cluster stores its hash with the grants
//! ([`atoll_wire::access`]). The functions of this module create, list and revoke tokens, and a
//! running gateway checks them against its [`TokenStore`].
//!
//! A request needs the permission of the token, of the user who created the token, and of the
//! gateway. The gateway checks the first two, and the cluster checks the gateway's certificate.

use std::{collections::BTreeSet, time::Duration};

use atoll_client::{Client, NodeId, Options, RequestError};
use atoll_wire::{
    AccessControl, ApiToken, BucketPattern, Right, TokenChange, TokenHash, TokenSpec,
    limits::CONSOLE_SESSION_MS,
};
use data_encoding::BASE64URL_NOPAD;
use futures_util::future::join_all;

pub use self::store::{REFRESH_INTERVAL, STALE_MAX, TokenStore};

mod store;

/// The prefix that makes a token recognizable, e.g. in a log.
const TOKEN_PREFIX: &str = "atoll_";

/// The prefix of the names of console login links and sessions.
const SESSION_NAME_PREFIX: &str = "console ";

/// The lifetime of an unused console login link.
const LINK_TTL: Duration = Duration::from_secs(120);

/// The lifetime of a console session.
pub const SESSION_TTL: Duration = Duration::from_millis(CONSOLE_SESSION_MS);

/// The timeout of a change, and of a query to a node that may be down.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// The name and the current permissions of a valid token.
#[derive(Debug, PartialEq, Eq)]
pub struct TokenGrant {
    /// A human-readable name.
    pub name: String,
    /// The initial quorum options of a Redis connection, in `ATOLL.USE` syntax.
    pub options: String,
    /// True if an operator created the token.
    pub is_by_operator: bool,
    /// The user who created the token.
    pub(crate) user: String,
    /// The greatest right that the token can have on a bucket.
    pub(crate) allow: Right,
    pub(crate) hash: TokenHash,
    buckets: Vec<BucketPattern>,
    creator_rights: Vec<(Right, BucketPattern)>,
    until_ms: Option<u64>,
    is_link: bool,
}

impl TokenGrant {
    fn new(hash: TokenHash, token: &ApiToken, access: &AccessControl) -> TokenGrant {
        let TokenSpec { name, allow, buckets, until_ms, options, is_link } = token.spec.clone();
        TokenGrant {
            name,
            options,
            is_by_operator: token.creator.is_operator,
            user: token.creator.user.clone(),
            hash,
            allow,
            buckets,
            creator_rights: access.rights_of(&token.creator),
            until_ms,
            is_link,
        }
    }

    /// Returns a grant on all buckets that the cluster does not know. Its token is its name.
    pub(crate) fn unregistered(name: &str, allow: Right) -> TokenGrant {
        TokenGrant {
            name: name.into(),
            options: String::new(),
            is_by_operator: false,
            user: String::new(),
            hash: TokenHash::of(name),
            allow,
            buckets: vec![BucketPattern::all()],
            creator_rights: vec![(allow, BucketPattern::all())],
            until_ms: None,
            is_link: false,
        }
    }

    /// Returns true if both the token and its creator have `right` on `bucket`.
    pub fn allows(&self, right: Right, bucket: &str) -> bool {
        // `carts@5f0c21aa` is one of several buckets called `carts`
        let bucket = bucket.split('@').next().unwrap_or(bucket);
        let covers =
            |granted: Right, pattern: &BucketPattern| granted >= right && pattern.matches(bucket);
        self.buckets.iter().any(|pattern| covers(self.allow, pattern))
            && self.creator_rights.iter().any(|(granted, pattern)| covers(*granted, pattern))
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        self.until_ms.is_some_and(|until_ms| until_ms <= now_ms)
    }
}

/// The nodes that have stored a change, and those that have not.
#[derive(Clone, Debug)]
pub struct Replication {
    /// The nodes that have the change on stable storage.
    pub stored_on: BTreeSet<NodeId>,
    /// The other members. They receive the change when they become reachable.
    pub missing: BTreeSet<NodeId>,
}

/// Generates a token and stores its hash in the cluster. The token itself is only returned.
///
/// # Errors
/// See [`RequestError`]. The name may already be in use.
pub async fn create(
    client: &Client,
    spec: TokenSpec,
) -> Result<(String, Replication), RequestError> {
    let token = generate_token();
    let replication = replicate(client, TokenChange::Create(TokenHash::of(&token), spec)).await?;
    Ok((token, replication))
}

/// Creates a short-lived, single-use console login code for `/ui/enter`.
///
/// # Errors
/// See [`RequestError`].
pub async fn create_login_link(client: &Client, allow: Right) -> Result<String, RequestError> {
    let spec = TokenSpec {
        name: format!("{SESSION_NAME_PREFIX}{:08x}", rand::random::<u32>()),
        allow,
        buckets: vec![BucketPattern::all()],
        until_ms: time_after(client, LINK_TTL),
        options: String::new(),
        is_link: true,
    };
    Ok(create(client, spec).await?.0)
}

/// Returns the joined access state of all nodes that respond. It has all tokens for an operator,
/// and the user's own tokens otherwise.
///
/// # Errors
/// No node responded.
pub async fn list(client: &Client) -> Result<AccessControl, RequestError> {
    let view = client.view();
    let queries = view.member_ids().map(|node| client.buckets_of(node, QUERY_TIMEOUT));
    let replies = join_all(queries).await;
    let mut registries = replies.iter().flatten();
    let Some(first) = registries.next() else {
        return Ok(AccessControl::clone(client.buckets(None, CHANGE_TIMEOUT).await?.access()));
    };
    let mut all = AccessControl::clone(first.access());
    registries.for_each(|registry| all.join(registry.access()));
    Ok(all)
}

/// Revokes the token with this name. Returns `None` if there is none. Revoking a token again
/// reports which nodes have stored its revocation by now.
///
/// # Errors
/// See [`RequestError`].
pub async fn revoke(client: &Client, name: &str) -> Result<Option<Replication>, RequestError> {
    let access = list(client).await?;
    let mut named: Vec<_> = access.tokens().iter().filter(|(_, t)| t.spec.name == name).collect();
    // Both sides of a network partition may have created a token with this name.
    named.sort_by_key(|(_, token)| token.is_revoked);
    named.truncate(named.iter().filter(|(_, token)| !token.is_revoked).count().max(1));
    let mut all: Option<Replication> = None;
    for (hash, _) in named {
        let mut next = replicate(client, TokenChange::Revoke(*hash)).await?;
        next.missing.extend(all.into_iter().flat_map(|earlier| earlier.missing));
        next.stored_on.retain(|node| !next.missing.contains(node));
        all = Some(next);
    }
    Ok(all)
}

/// Revokes the token of a console session, and returns true on success. Any other token stays
/// valid, because it may be in use elsewhere.
pub(crate) async fn revoke_session(client: &Client, grant: &TokenGrant) -> bool {
    grant.name.starts_with(SESSION_NAME_PREFIX)
        && replicate(client, TokenChange::Revoke(grant.hash)).await.is_ok()
}

/// Makes a change through one node, and repeats it on the nodes which that node could not reach.
async fn replicate(client: &Client, change: TokenChange) -> Result<Replication, RequestError> {
    let options = |via| Options { timeout: Some(CHANGE_TIMEOUT), via, ..Options::default() };
    let first = client.change_token(change.clone(), &options(None)).await?;
    let repetitions = first.missing.iter().map(|node| async {
        let options = Options { timeout: Some(QUERY_TIMEOUT), ..options(Some(NodeId(*node))) };
        client.change_token(change.clone(), &options).await
    });
    let repeated = join_all(repetitions).await;
    let replies = repeated.iter().flatten().chain([&first]);
    let stored_on: BTreeSet<NodeId> =
        replies.flat_map(|reply| reply.acknowledged.iter().copied().map(NodeId)).collect();
    let missing = first
        .missing
        .iter()
        .copied()
        .map(NodeId)
        .filter(|node| !stored_on.contains(node))
        .collect();
    Ok(Replication { stored_on, missing })
}

/// Returns the cluster time at the end of a token's lifetime, in milliseconds since 1970. Returns
/// `None` if it is out of range.
pub fn time_after(client: &Client, lifetime: Duration) -> Option<u64> {
    client.time().now_ms().checked_add(lifetime.as_millis().try_into().ok()?)
}

fn generate_token() -> String {
    format!("{TOKEN_PREFIX}{}", BASE64URL_NOPAD.encode(&rand::random::<[u8; 32]>()))
}
