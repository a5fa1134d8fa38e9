//! The rate limits of tokens and the size limits of buckets, through both gateways.

use std::{num::NonZeroU64, time::Duration};

use atoll_client::{NodeId, Options};
use atoll_client_tests::{HttpTestClient, KEYS, VirtualCluster};
use atoll_wire::{AccessChange, Quota, Right, Tenant};

static LARGE: [u8; 40_000] = [b'x'; 40_000];

fn set_quota(cluster: &VirtualCluster, quota: Quota, value: u64) {
    let change = AccessChange::Quota(quota, NonZeroU64::new(value));
    let changed =
        cluster.with_client(async |client| client.change_access(change, &Options::default()).await);
    changed.expect("an operator may set quotas");
    cluster.sleep(Duration::from_millis(200));
}

fn token(name: &str) -> Tenant {
    Tenant::Token(name.into())
}

/// Returns the virtual time that reads take.
fn time_of_reads(cluster: &VirtualCluster, http: &HttpTestClient, count: usize) -> Duration {
    let now = || cluster.with_client(async |_| tokio::time::Instant::now());
    let started = now();
    for _ in 0..count {
        http.get(&format!("{KEYS}a")).assert_status(200);
    }
    now() - started
}

#[test]
fn gateway_waits_for_the_rate_of_a_token_and_spares_other_tokens() {
    let cluster = VirtualCluster::start(3);
    let other = cluster.http();
    let limited = other.with_token(&cluster.token("shop", Right::Write));
    other.put(&format!("{KEYS}a"), b"1").assert_status(200);
    set_quota(&cluster, Quota::Rate(token("shop")), 30);
    let seconds = time_of_reads(&cluster, &limited, 180).as_secs_f64();
    assert!((4.5..6.0).contains(&seconds), "all nodes together allow 30 per second: {seconds} s");
    assert!(time_of_reads(&cluster, &other, 180) < Duration::from_secs(2));

    let usage = cluster.with_client(async |client| {
        let (bucket, _) = client.bucket_named("default").await.expect("it exists");
        let tenants = async |buckets: &[_]| {
            let report = client.node_activity(NodeId(1), buckets, None, Duration::from_secs(1));
            report.await.expect("the node is up").tenants
        };
        assert!(tenants(&[]).await.is_empty(), "a report on some buckets names no tenant");
        tenants(&[bucket]).await[&token("shop")]
    });
    assert!(usage.refused > 0 && usage.cost > 0 && usage.requests > usage.cost, "{usage:?}");
}

#[test]
fn wait_beyond_the_timeout_is_refused_with_its_length() {
    let cluster = VirtualCluster::start(1);
    let http = cluster.http().with_token(&cluster.token("shop", Right::Write));
    set_quota(&cluster, Quota::Rate(token("shop")), 1);
    http.put(&format!("{KEYS}a"), &LARGE).assert_status(200);
    let refused = http.put(&format!("{KEYS}a"), b"2").assert_problem(429, "rate limited");
    let wait_ms = refused.json()["retry_after_ms"].as_u64().expect("a number");
    assert!((3000..=4001).contains(&wait_ms), "five units, less the burst: {wait_ms} ms");
    assert_eq!(refused.header("retry-after"), wait_ms.div_ceil(1000).to_string());
    assert_eq!(refused.json()["effect"], "not applied");
    cluster.sleep(Duration::from_millis(wait_ms));
    http.put(&format!("{KEYS}a"), b"2").assert_status(200);
}

#[test]
fn token_without_a_rate_shares_that_of_its_creator() {
    let cluster = VirtualCluster::start(1);
    let first = cluster.http();
    let second = first.with_token(&cluster.token("second", Right::Write));
    let registry = cluster.with_client(async |it| it.buckets(None, Duration::from_secs(1)).await);
    let registry = registry.expect("the node is up");
    let creator = &registry.access().tokens().values().next().expect("a token").creator.user;
    set_quota(&cluster, Quota::Rate(Tenant::User(creator.clone())), 1);
    first.put(&format!("{KEYS}a"), &LARGE).assert_status(200);
    second.get(&format!("{KEYS}a")).assert_problem(429, "rate limited");
    set_quota(&cluster, Quota::Rate(token("second")), 1000);
    second.get(&format!("{KEYS}a")).assert_status(200);
}

#[test]
fn bucket_above_its_quota_accepts_only_what_frees_space() {
    for kind in ["register", "lww", "strong"] {
        let cluster = VirtualCluster::start(3);
        cluster.create_bucket("files", kind);
        let http = cluster.http();
        let path = |key: &str| format!("/v1/buckets/files/keys/{key}");
        set_quota(&cluster, Quota::Bytes("files".into()), 100_000);
        for key in ["a", "b"] {
            http.put(&path(key), &LARGE).assert_status(200);
        }
        cluster.sleep(Duration::from_secs(5));
        http.put(&path("c"), &LARGE).assert_status(200);
        cluster.sleep(Duration::from_secs(5));
        http.put(&path("d"), b"1").assert_problem(409, "quota exceeded");
        http.get(&path("a")).assert_status(200);
        http.put(&format!("{KEYS}other"), &LARGE).assert_status(200);

        http.request("DELETE", &path("a"), &[], b"").assert_status(200);
        cluster.sleep(Duration::from_secs(5));
        http.put(&path("d"), b"1").assert_status(200);
    }
}

#[test]
fn redis_reports_both_quotas() {
    let cluster = VirtualCluster::start(3);
    let gateway = cluster.redis(&["strong", "map"]);
    let mut client = gateway.client();
    let large = String::from_utf8_lossy(&LARGE);
    for (database, name) in ["strong", "map"].into_iter().enumerate() {
        client.check(&[(&format!("SELECT {database}"), "+OK"), (&format!("SET a {large}"), "+OK")]);
        set_quota(&cluster, Quota::Bytes(name.into()), 20_000);
        cluster.sleep(Duration::from_secs(5));
        let refused = client.command("SET b 1");
        assert!(refused.starts_with("-OOM") && refused.contains("quota"), "{refused}");
        client.check(&[("DEL a", ":1")]);
        cluster.sleep(Duration::from_secs(5));
        client.check(&[("SET b 1", "+OK")]);
    }
    set_quota(&cluster, Quota::Rate(token("gateway-1")), 1);
    client.check(&[("ATOLL.USE timeout 500ms", "+OK")]);
    let replies = Vec::from_iter((0..10).map(|_| client.command("GET b")));
    let is_refusal =
        |reply: &String| reply.starts_with("-TRYAGAIN") && reply.contains("rate limit");
    assert!(replies.iter().any(is_refusal), "{replies:?}");
}

#[test]
fn held_lock_is_renewed_above_the_quota() {
    let cluster = VirtualCluster::start(3);
    cluster.create_bucket("locks", "strong");
    let (options, ttl) = (Options::in_bucket("locks"), Duration::from_secs(60));
    cluster.with_client(async |client| {
        let deadline = tokio::time::Instant::now() + ttl;
        let mut lock =
            client.lock(b"job", "me", ttl, deadline, &options).await.expect("it is free");
        let change = AccessChange::Quota(Quota::Bytes("locks".into()), NonZeroU64::new(1));
        client.change_access(change, &Options::default()).await.expect("an operator may");
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert!(client.lock(b"other", "me", ttl, deadline, &options).await.is_err());
        assert!(lock.renew().await.expect("it needs no space"));
    });
}
