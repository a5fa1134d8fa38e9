//! Tests of the token cache against simulated nodes, on paused time.

use std::sync::atomic::AtomicUsize;

use atoll_wire::{
    AccessChange, BucketPattern, Grant, Privilege, Right, Serial, TokenCreator, TokenSpec,
};

use super::*;

/// Three nodes that do not gossip. Queries without a node go to the first one that is up.
#[derive(Default)]
struct FakeCluster {
    nodes: Mutex<[(AccessControl, bool); 3]>,
    queries: AtomicUsize,
}

const ALL: &[usize] = &[0, 1, 2];

impl FakeCluster {
    fn start() -> (Arc<FakeCluster>, TokenStore) {
        let cluster = Arc::new(FakeCluster::default());
        (cluster.clone(), TokenStore::with_source(cluster))
    }

    fn apply(&self, nodes: &[usize], change: &TokenChange) -> Result<(), String> {
        let ann = TokenCreator {
            user: "ann".into(),
            aliases: Vec::new(),
            serials: vec![Serial(1)],
            issued_after: Vec::new(),
            is_operator: false,
        };
        nodes.iter().try_for_each(|node| {
            let applied =
                self.nodes.lock()[*node].0.apply_token_change(change, &ann, self.now_ms());
            applied.map(drop).map_err(|error| error.to_string())
        })
    }

    fn create(&self, nodes: &[usize], is_link: bool) -> String {
        let token = generate_token();
        let spec = TokenSpec {
            name: token.clone(),
            allow: Right::Manage,
            buckets: vec!["shop-*".parse().expect("a pattern")],
            until_ms: None,
            options: String::new(),
            is_link,
        };
        self.apply(nodes, &TokenChange::Create(TokenHash::of(&token), spec)).expect("a new name");
        token
    }

    fn revoke(&self, nodes: &[usize], token: &str) {
        self.apply(nodes, &TokenChange::Revoke(TokenHash::of(token))).expect("it exists");
    }

    fn set_down(&self, is_down: bool) {
        self.nodes.lock().iter_mut().for_each(|node| node.1 = is_down);
    }
}

impl TokenSource for FakeCluster {
    fn now_ms(&self) -> u64 {
        atoll_client::ClusterTime::default().now_ms()
    }

    fn members(&self) -> Vec<NodeId> {
        (0..3).map(NodeId).collect()
    }

    fn look_up<'a>(
        &'a self,
        hashes: &'a [TokenHash],
        known_digest: u64,
        via: Option<NodeId>,
    ) -> BoxFuture<'a, Result<TokenLookup, String>> {
        self.queries.fetch_add(1, Relaxed);
        let node = via.unwrap_or(NodeId(0));
        let (access, is_down) = self.nodes.lock()[node.0 as usize].clone();
        let hash = blake3::hash(&access.encode());
        let digest = u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("32 bytes"));
        let access = (digest != known_digest).then(|| Arc::new(access.for_tokens(hashes)));
        let reply =
            if is_down { Err("down".into()) } else { Ok(TokenLookup { node, digest, access }) };
        std::future::ready(reply).boxed()
    }

    fn change(&self, change: TokenChange) -> BoxFuture<'_, Result<(), String>> {
        std::future::ready(self.apply(ALL, &change)).boxed()
    }
}

async fn check(store: &TokenStore, token: &str) -> Result<bool, TokensUnavailable> {
    store.prepare(token).await.map(|()| store.find(token).is_some())
}

#[tokio::test(start_paused = true)]
async fn new_token_works_at_once_and_ends_within_a_refresh_of_its_revocation() {
    let (cluster, store) = FakeCluster::start();
    let (token, missed_by_the_first_node) =
        (cluster.create(ALL, false), cluster.create(&[2], false));
    assert_eq!(check(&store, &token).await, Ok(true));
    assert_eq!(check(&store, &missed_by_the_first_node).await, Ok(true));
    assert_eq!(check(&store, &generate_token()).await, Ok(false));
    let ended = store.clone().wait_for_end(store.find(&token).expect("valid"));
    cluster.revoke(ALL, &token);
    timeout(2 * REFRESH_INTERVAL, ended).await.expect("open streams are notified");
    assert_eq!(check(&store, &token).await, Ok(false));
    assert_eq!(check(&store, &missed_by_the_first_node).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn token_never_exceeds_the_current_grants_of_its_creator() {
    let (cluster, store) = FakeCluster::start();
    let token = cluster.create(ALL, false);
    assert_eq!(check(&store, &token).await, Ok(true));
    let allows = |right, bucket| store.find(&token).expect("valid").allows(right, bucket);
    assert!(allows(Right::Write, "shop-a@5f0c21aa"));
    assert!(!allows(Right::Manage, "shop-a") && !allows(Right::Read, "other"));
    let privilege = Privilege::Right(Right::Write, BucketPattern::all());
    let ungrant =
        AccessChange::Ungrant(Grant { grantee: "@everybody".parse().unwrap(), privilege });
    cluster.nodes.lock()[0].0.apply_change(&ungrant, 1, 0).expect("the default grant");
    sleep(2 * REFRESH_INTERVAL).await;
    assert!(!allows(Right::Read, "shop-a"));
}

#[tokio::test(start_paused = true)]
async fn node_that_missed_a_revocation_neither_hides_nor_undoes_it() {
    let (cluster, store) = FakeCluster::start();
    let token = cluster.create(ALL, false);
    assert_eq!(check(&store, &token).await, Ok(true));
    cluster.revoke(&[2], &token);
    for _ in 0..4 {
        store.find(&token);
        sleep(CROSS_CHECK_INTERVAL).await;
    }
    assert_eq!(check(&store, &token).await, Ok(false));
}

#[tokio::test(start_paused = true)]
async fn gateway_rides_out_a_short_outage_and_then_fails_closed() {
    let (cluster, store) = FakeCluster::start();
    let (token, unseen) = (cluster.create(ALL, false), cluster.create(ALL, false));
    assert_eq!(check(&store, &token).await, Ok(true));
    cluster.set_down(true);
    sleep(STALE_MAX - Duration::from_secs(1)).await;
    assert_eq!(check(&store, &token).await, Ok(true));
    assert_eq!(check(&store, &unseen).await, Err(TokensUnavailable));
    sleep(Duration::from_secs(2)).await;
    assert!(store.find(&token).is_none());
    assert_eq!(check(&store, &token).await, Err(TokensUnavailable));
    cluster.set_down(false);
    assert_eq!(check(&store, &token).await, Ok(true));
}

#[tokio::test(start_paused = true)]
async fn restore_suspends_all_tokens_and_drops_the_later_ones() {
    let (cluster, store) = FakeCluster::start();
    let token = cluster.create(ALL, false);
    let mut backup = cluster.nodes.lock()[0].0.clone();
    let later = cluster.create(ALL, false);
    assert_eq!((check(&store, &token).await, check(&store, &later).await), (Ok(true), Ok(true)));
    backup.suspend(1);
    cluster.nodes.lock().fill((backup.clone(), false));
    sleep(2 * REFRESH_INTERVAL).await;
    assert_eq!(check(&store, &token).await, Err(TokensUnavailable));
    backup.apply_change(&AccessChange::ConfirmRestore, 1, 0).expect("never refused");
    cluster.nodes.lock().fill((backup, false));
    assert_eq!((check(&store, &token).await, check(&store, &later).await), (Ok(true), Ok(false)));
}

#[tokio::test(start_paused = true)]
async fn invalid_tokens_share_their_lookups() {
    let (cluster, store) = FakeCluster::start();
    let guesses: Vec<String> = (0..TOKEN_LOOKUPS_MAX).map(|_| generate_token()).collect();
    let results = join_all(guesses.iter().map(|guess| check(&store, guess))).await;
    assert!(results.iter().all(|result| *result == Ok(false)));
    sleep(STALE_MAX * 2).await;
    assert_eq!(cluster.queries.load(Relaxed), 1 + SECOND_OPINIONS);
}

#[tokio::test(start_paused = true)]
async fn login_link_is_single_use_and_not_a_token() {
    let (cluster, store) = FakeCluster::start();
    let link = cluster.create(ALL, true);
    assert_eq!(check(&store, &link).await, Ok(false));
    let token = store.redeem_link(&link).await.expect("the link is valid");
    assert_eq!(check(&store, &token).await, Ok(true));
    for invalid in [&link, &token, ""] {
        assert_eq!(store.redeem_link(invalid).await, None);
    }
}
