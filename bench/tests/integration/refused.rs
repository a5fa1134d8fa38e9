//! Tests client-side throttling against overloaded fake nodes.

use std::sync::Arc;

use atoll_client::{Client, Options, RequestError};

use crate::fake_cluster::{FakeCluster, FakeFault};
use tokio::task::JoinSet;

/// Sends `requests` concurrent requests and returns how many were throttled.
async fn count_throttled(client: &Arc<Client>, requests: usize, options: &Options) -> usize {
    let mut in_flight = JoinSet::new();
    for _ in 0..requests {
        let (client, options) = (client.clone(), options.clone());
        in_flight.spawn(async move { client.get(b"key", &options).await.expect_err("refused") });
    }
    let errors = in_flight.join_all().await;
    errors.iter().filter(|error| matches!(error, RequestError::Throttled)).count()
}

#[tokio::test]
async fn client_throttles_after_overload_errors_unless_disabled() {
    let nodes = FakeCluster::start(FakeFault::TooBusy);
    let client = Arc::new(Client::connect(&nodes.profile).await.unwrap());
    let (plain, unthrottled) =
        (Options::default(), Options { bypass_throttle: true, ..Options::default() });
    assert_eq!(count_throttled(&client, 30, &plain).await, 0, "a few refusals change nothing");
    let mut max_throttled = 0;
    for _ in 0..5 {
        max_throttled = max_throttled.max(count_throttled(&client, 1000, &plain).await);
    }
    assert!(
        (500..1000).contains(&max_throttled),
        "{max_throttled}: a few are still sent, to detect recovery"
    );
    assert_eq!(count_throttled(&client, 1000, &unthrottled).await, 0);
}
