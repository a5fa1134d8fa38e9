//! A client whose requests are refused, against nodes that only pretend.

use std::sync::Arc;

use atoll_client::{Client, Options, RequestError};

use crate::standin::{Fault, StandIn};
use tokio::task::JoinSet;

/// Asks so often at the same time. Gives how many requests were not even sent.
async fn held_back(client: &Arc<Client>, requests: usize, options: &Options) -> usize {
    let mut under_way = JoinSet::new();
    for _ in 0..requests {
        let (client, options) = (client.clone(), options.clone());
        under_way.spawn(async move { client.get(b"key", &options).await.expect_err("refused") });
    }
    let errors = under_way.join_all().await;
    errors.iter().filter(|error| matches!(error, RequestError::HeldBack)).count()
}

/// Nodes that refuse everything for want of time are spared most of what comes next, unless the client insists.
#[tokio::test]
async fn who_is_refused_is_held_back_unless_he_insists() {
    let nodes = StandIn::start(Fault::TooBusy);
    let client = Arc::new(Client::connect(&nodes.profile).await.unwrap());
    let (plain, insists) = (Options::default(), Options { insist: true, ..Options::default() });
    assert_eq!(held_back(&client, 30, &plain).await, 0, "a few refusals change nothing");
    let mut most = 0;
    for _ in 0..5 {
        most = most.max(held_back(&client, 1000, &plain).await);
    }
    assert!((500..1000).contains(&most), "{most}: a few are sent, to see whether it goes on");
    assert_eq!(held_back(&client, 1000, &insists).await, 0);
}
