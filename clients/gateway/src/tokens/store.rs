//! A running gateway's cache of the tokens that its clients have presented.
//!
//! The gateway asks the cluster about a token when it first sees it, so a new token works at once
//! and the gateway learns nothing about the others. Lookups are batched into rounds, so invalid
//! tokens cannot flood the cluster. While the cache is not empty, the gateway polls one node every
//! [`REFRESH_INTERVAL`]. While tokens are in use, it also asks the other nodes in turn, in case
//! that node is cut off from them. A revocation that the gateway has seen is never undone.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use atoll_client::{Client, NodeId, TokenLookup};
use atoll_wire::{AccessControl, Right, TokenChange, TokenHash, limits::TOKEN_LOOKUPS_MAX};
use futures_util::{
    FutureExt as _, TryFutureExt as _,
    future::{BoxFuture, join_all},
};
use parking_lot::{Mutex, RwLock};
use rand::seq::IndexedRandom as _;
use tokio::{
    sync::{Notify, watch},
    time::{Instant, sleep, sleep_until, timeout},
};

use super::{TOKEN_PREFIX, TokenGrant, generate_token, replicate};

/// The interval at which a gateway asks the cluster whether its tokens have changed.
pub const REFRESH_INTERVAL: Duration = Duration::from_millis(250);

/// The time for which a gateway accepts tokens after its last successful refresh. It then rejects
/// all of them, because it may have missed a revocation. A restart of a node takes less.
pub const STALE_MAX: Duration = Duration::from_secs(60);

/// The minimum time between the starts of two rounds.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(20);

/// The interval at which a further node is asked for revocations.
const CROSS_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout of a query, and of one that only confirms another node's reply.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const SECOND_OPINION_TIMEOUT: Duration = Duration::from_millis(500);

/// The number of further nodes that are asked about a token which the first one does not know.
const SECOND_OPINIONS: usize = 2;

/// The time for which a request waits for the lookup of its token, and for an overdue refresh.
const LOOKUP_WAIT: Duration = Duration::from_secs(5);
const REFRESH_WAIT: Duration = Duration::from_millis(100);

/// The cluster, as far as the store uses it.
trait TokenSource: Send + Sync {
    fn members(&self) -> Vec<NodeId>;

    /// Returns the cluster time in milliseconds since 1970.
    fn now_ms(&self) -> u64;

    /// See [`Client::look_up_tokens`].
    fn look_up<'a>(
        &'a self,
        hashes: &'a [TokenHash],
        known_digest: u64,
        via: Option<NodeId>,
    ) -> BoxFuture<'a, Result<TokenLookup, String>>;

    fn change(&self, change: TokenChange) -> BoxFuture<'_, Result<(), String>>;
}

impl TokenSource for Client {
    fn now_ms(&self) -> u64 {
        self.time().now_ms()
    }

    fn members(&self) -> Vec<NodeId> {
        self.view().member_ids().collect()
    }

    fn look_up<'a>(
        &'a self,
        hashes: &'a [TokenHash],
        known_digest: u64,
        via: Option<NodeId>,
    ) -> BoxFuture<'a, Result<TokenLookup, String>> {
        self.look_up_tokens(hashes, known_digest, via, QUERY_TIMEOUT)
            .map_err(|error| error.to_string())
            .boxed()
    }

    fn change(&self, change: TokenChange) -> BoxFuture<'_, Result<(), String>> {
        replicate(self, change).map_ok(drop).map_err(|error| error.to_string()).boxed()
    }
}

/// A gateway's cache of API tokens. Clones share the cache.
#[derive(Clone)]
pub struct TokenStore(Arc<Shared>);

/// The gateway cannot tell at the moment whether a token is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TokensUnavailable;

struct Shared {
    source: Arc<dyn TokenSource>,
    cache: RwLock<TokenCache>,
    next_round: Mutex<Round>,
    /// Starts the next round early.
    wake: Arc<Notify>,
    /// Signals that the set of valid tokens or their rights have changed.
    changes: watch::Sender<()>,
    /// True if a token was checked since the last cross-check.
    is_in_use: AtomicBool,
}

/// The lookups that wait for one refresh.
#[derive(Default)]
struct Round {
    wanted: BTreeSet<TokenHash>,
    /// Receives true if the refresh succeeds.
    outcome: watch::Sender<Option<bool>>,
}

struct TokenCache {
    /// The valid tokens in `access`.
    grants: BTreeMap<TokenHash, Arc<TokenGrant>>,
    access: AccessControl,
    /// The digest of the registry from which `access` was taken.
    digest: u64,
    refreshed_at: Instant,
    /// True if the last refresh failed.
    is_failing: bool,
}

impl TokenCache {
    fn is_unavailable(&self) -> bool {
        self.refreshed_at.elapsed() > STALE_MAX || self.access.is_suspended()
    }
}

impl TokenStore {
    /// Starts following the tokens of a cluster, until all clones are dropped. Must be called
    /// inside a Tokio runtime.
    pub fn start(client: Arc<Client>) -> TokenStore {
        TokenStore::with_source(client)
    }

    /// Returns a store that accepts only one new token, and that token. It may write all buckets
    /// that the client may, with these default options.
    pub(crate) fn private(client: Arc<Client>, options: String) -> (TokenStore, String) {
        let store = TokenStore::without_refreshes(client);
        let token = generate_token();
        let name = "private".into();
        let all = TokenGrant::unregistered(&token, Right::Write);
        let grant = TokenGrant { name, options, ..all };
        let mut cache = store.0.cache.write();
        cache.grants.insert(grant.hash, Arc::new(grant));
        cache.refreshed_at += Duration::from_secs(u32::MAX.into()); // It cannot become stale.
        drop(cache);
        (store, token)
    }

    fn with_source(source: Arc<dyn TokenSource>) -> TokenStore {
        let TokenStore(shared) = TokenStore::without_refreshes(source);
        tokio::spawn(run_rounds(Arc::downgrade(&shared), shared.wake.clone()));
        tokio::spawn(run_cross_checks(Arc::downgrade(&shared)));
        TokenStore(shared)
    }

    fn without_refreshes(source: Arc<dyn TokenSource>) -> TokenStore {
        let cache = TokenCache {
            grants: BTreeMap::new(),
            access: AccessControl::default(),
            digest: 0,
            refreshed_at: Instant::now(),
            is_failing: false,
        };
        TokenStore(Arc::new(Shared {
            source,
            cache: RwLock::new(cache),
            next_round: Mutex::default(),
            wake: Arc::default(),
            changes: watch::Sender::new(()),
            is_in_use: AtomicBool::new(false),
        }))
    }

    /// Fetches a token from the cluster unless it is cached, so that [`TokenStore::find`] knows it.
    pub(crate) async fn prepare(&self, token: &str) -> Result<(), TokensUnavailable> {
        if !token.starts_with(TOKEN_PREFIX) {
            return Ok(());
        }
        let hash = TokenHash::of(token);
        let is_cached = {
            let cache = self.0.cache.read();
            cache.grants.contains_key(&hash) && !cache.is_unavailable()
        };
        if is_cached {
            self.wait_if_overdue().await;
            return Ok(());
        }
        let mut outcome = {
            let mut round = self.0.next_round.lock();
            if round.wanted.len() >= TOKEN_LOOKUPS_MAX && !round.wanted.contains(&hash) {
                return Err(TokensUnavailable);
            }
            round.wanted.insert(hash);
            round.outcome.subscribe()
        };
        self.0.wake.notify_one();
        let _ = timeout(LOOKUP_WAIT, outcome.changed()).await;
        let has_succeeded = *outcome.borrow() == Some(true);
        (has_succeeded && !self.is_unavailable()).ok_or(TokensUnavailable)
    }

    /// Waits briefly if a refresh is overdue, for example because the process was not scheduled.
    pub(crate) async fn wait_if_overdue(&self) {
        let is_overdue = {
            let cache = self.0.cache.read();
            !cache.is_failing && cache.refreshed_at.elapsed() > 2 * REFRESH_INTERVAL
        };
        if is_overdue {
            let mut outcome = self.0.next_round.lock().outcome.subscribe();
            self.0.wake.notify_one();
            let _ = timeout(REFRESH_WAIT, outcome.changed()).await;
        }
    }

    /// Returns the current grant of a prepared token, or `None` if the token is not valid.
    pub(crate) fn find(&self, token: &str) -> Option<Arc<TokenGrant>> {
        // the lookup uses the hash, so its timing reveals nothing about the token
        self.find_hash(&TokenHash::of(token)).filter(|grant| !grant.is_link)
    }

    /// Returns the current state of a grant that was looked up earlier, or `None` if its token is
    /// no longer valid.
    pub(crate) fn revalidate(&self, earlier: &TokenGrant) -> Option<Arc<TokenGrant>> {
        self.find_hash(&earlier.hash)
    }

    fn find_hash(&self, hash: &TokenHash) -> Option<Arc<TokenGrant>> {
        if !self.0.is_in_use.load(Relaxed) {
            self.0.is_in_use.store(true, Relaxed);
        }
        let cache = self.0.cache.read();
        cache
            .grants
            .get(hash)
            .filter(|grant| !cache.is_unavailable() && !grant.is_expired(self.0.source.now_ms()))
            .cloned()
    }

    /// Returns true if all tokens are rejected, because they could not be refreshed for
    /// [`STALE_MAX`] or because a restored cluster awaits confirmation.
    pub(crate) fn is_unavailable(&self) -> bool {
        self.0.cache.read().is_unavailable()
    }

    /// Returns true if a token that was valid has been revoked or has expired.
    pub(crate) fn has_ended(&self, earlier: &TokenGrant) -> bool {
        !self.0.cache.read().grants.contains_key(&earlier.hash)
    }

    /// Returns a receiver that is notified when [`TokenStore::has_ended`] may have changed.
    pub(crate) fn changes(&self) -> watch::Receiver<()> {
        self.0.changes.subscribe()
    }

    /// Waits until a token is revoked or has expired.
    pub(crate) async fn wait_for_end(self, grant: Arc<TokenGrant>) {
        let _ = self.changes().wait_for(|()| self.has_ended(&grant)).await;
    }

    /// Exchanges a console login link for a session token. Returns `None` if the link is not valid.
    pub(crate) async fn redeem_link(&self, link: &str) -> Option<String> {
        // unauthenticated peers can call this, so send no change for an unknown link
        self.prepare(link).await.ok()?;
        let link = self.find_hash(&TokenHash::of(link)).filter(|grant| grant.is_link)?.hash;
        let token = generate_token();
        let change = TokenChange::Redeem { link, session: TokenHash::of(&token) };
        let redeemed = self.0.source.change(change).await;
        redeemed.inspect_err(|error| tracing::warn!(error, "console login rejected")).ok()?;
        Some(token)
    }
}

async fn run_rounds(shared: Weak<Shared>, wake: Arc<Notify>) {
    let mut was_unavailable = false;
    while let Some(shared) = shared.upgrade() {
        let started_at = Instant::now();
        let Round { wanted, outcome } = std::mem::take(&mut *shared.next_round.lock());
        let refreshed = shared.refresh(wanted).await;
        shared.update(|cache| {
            cache.is_failing = refreshed.is_err();
            if refreshed.is_ok() {
                cache.refreshed_at = Instant::now();
            }
            cache.grants.values().any(|grant| grant.is_expired(shared.source.now_ms()))
        });
        outcome.send_replace(Some(refreshed.is_ok()));
        let is_unavailable = shared.cache.read().is_unavailable();
        match (std::mem::replace(&mut was_unavailable, is_unavailable), refreshed) {
            (was, _) if was == is_unavailable => {}
            (true, _) => tracing::info!("accepting API tokens again"),
            (false, Err(error)) => {
                tracing::error!(error, "cannot refresh the API tokens; rejecting all of them");
            }
            (false, Ok(())) => tracing::warn!(
                "rejecting all API tokens until an operator confirms the restored grants"
            ),
        }
        drop(shared);
        sleep_until(started_at + ROUND_INTERVAL_MIN).await;
        tokio::select! { biased;
            () = wake.notified() => {}
            () = sleep_until(started_at + REFRESH_INTERVAL) => {}
        }
    }
}

async fn run_cross_checks(shared: Weak<Shared>) {
    let mut turn = usize::from(rand::random::<u16>());
    loop {
        sleep(CROSS_CHECK_INTERVAL).await;
        let Some(shared) = shared.upgrade() else { return };
        let hashes = shared.cached_hashes();
        let members = shared.source.members();
        if !shared.is_in_use.swap(false, Relaxed) || hashes.is_empty() || members.is_empty() {
            continue;
        }
        turn += 1;
        let via = Some(members[turn % members.len()]);
        if shared.has_changed(via).await == Ok(true)
            && let Ok((_, _, access)) = shared.fetch(&hashes, via).await
        {
            shared.update(|cache| {
                cache.access.join(&access.removals());
                true
            });
        }
    }
}

impl Shared {
    fn cached_hashes(&self) -> Vec<TokenHash> {
        self.cache.read().grants.keys().copied().collect()
    }

    /// Brings the cached tokens up to date, and adds those of `wanted` that are valid.
    async fn refresh(&self, mut wanted: BTreeSet<TokenHash>) -> Result<(), String> {
        let cached = self.cached_hashes();
        if wanted.is_empty() && (cached.is_empty() || !self.has_changed(None).await?) {
            return Ok(());
        }
        wanted.extend(cached);
        let mut hashes: Vec<TokenHash> = wanted.into_iter().collect();
        let (node, digest, mut access) = self.fetch(&hashes, None).await?;
        hashes.retain(|hash| !access.tokens().contains_key(hash));
        if !hashes.is_empty() {
            // The node may have missed their creation.
            let mut others = self.source.members();
            others.retain(|other| *other != node);
            let others: Vec<NodeId> =
                others.sample(&mut rand::rng(), SECOND_OPINIONS).copied().collect();
            let ask = |other| timeout(SECOND_OPINION_TIMEOUT, self.fetch(&hashes, Some(other)));
            let opinions = join_all(others.into_iter().map(ask)).await;
            for (_, _, opinion) in opinions.into_iter().flatten().flatten() {
                access.join(&opinion);
            }
        }
        // Replace the state instead of joining it, because a restore may have dropped tokens.
        self.update(|cache| {
            access.join(&cache.access.removals());
            cache.access = access;
            cache.digest = digest;
            true
        });
        Ok(())
    }

    async fn has_changed(&self, via: Option<NodeId>) -> Result<bool, String> {
        let digest = self.cache.read().digest;
        Ok(self.source.look_up(&[], digest, via).await?.access.is_some())
    }

    /// Fetches one or more tokens from one node. Returns that node, its digest and their state.
    async fn fetch(
        &self,
        hashes: &[TokenHash],
        via: Option<NodeId>,
    ) -> Result<(NodeId, u64, AccessControl), String> {
        let mut pages = hashes.chunks(TOKEN_LOOKUPS_MAX);
        let first = self.source.look_up(pages.next().unwrap_or_default(), 0, via).await?;
        let mut access = Arc::unwrap_or_clone(first.access.ok_or("the reply is empty")?);
        for page in pages {
            let next = self.source.look_up(page, 0, Some(first.node)).await?;
            access.join(&*next.access.ok_or("the reply is empty")?);
        }
        Ok((first.node, first.digest, access))
    }

    /// Changes the cache, and recomputes the grants if `change` returns true.
    fn update(&self, change: impl FnOnce(&mut TokenCache) -> bool) {
        let mut cache = self.cache.write();
        if !change(&mut cache) {
            return;
        }
        let access = &cache.access;
        let now_ms = self.source.now_ms();
        let valid =
            access.tokens().iter().filter(|(_, token)| access.is_token_valid(token, now_ms));
        let grants: BTreeMap<_, _> = valid
            .map(|(hash, token)| (*hash, Arc::new(TokenGrant::new(*hash, token, access))))
            .collect();
        if grants != cache.grants {
            cache.grants = grants;
            drop(cache);
            self.changes.send_replace(());
        }
    }
}

#[cfg(test)]
mod tests;
