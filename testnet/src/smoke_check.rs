//! Verifies a newly started testnet with a put and a get through the regular client library.

use std::time::{Duration, Instant};

use atoll_client::{Client, ConsistencyLevel, Options, QuorumRequest, Receipt, RequestError};

use crate::testnet::Testnet;

/// The results of the test put and get.
#[derive(Debug)]
pub struct SmokeCheck {
    /// The W of the put and the R of the get.
    pub quorum: ConsistencyLevel,
    /// The receipt of the put.
    pub put: Receipt,
    /// The latency of the put, as seen by the client.
    pub put_latency: Duration,
    /// The receipt of the get.
    pub get: Receipt,
    /// The latency of the get, as seen by the client.
    pub get_latency: Duration,
}

/// Writes and reads a reserved key, with W=2 and R=2 if there are at least two replicas, or at
/// `local-quorum` if there are several datacenters.
///
/// # Errors
/// Returns a message if connecting or either request fails.
pub(crate) async fn run_smoke_check(testnet: &Testnet) -> Result<SmokeCheck, String> {
    let client = testnet.connect().await.map_err(|error| error.message)?;
    // R=2 and W=2 overlap only for N <= 3.
    let owners = testnet.spec.replicas.min(3);
    let (n, quorum) = if testnet.has_datacenters() {
        (None, ConsistencyLevel::LocalQuorum)
    } else {
        (Some(owners), ConsistencyLevel::Count(owners.min(2)))
    };
    let level = Some(quorum);
    // As at the default levels, nodes that are still recovering count.
    let sloppy = Some(true);
    let options = Options {
        quorum: QuorumRequest { n, r: level, w: level, sloppy, ..QuorumRequest::default() },
        timeout: Some(Duration::from_secs(5)),
        ..Options::default()
    };
    let result = put_and_get(&client, quorum, &options).await;
    client.close().await;
    result.map_err(|error| error.to_string())
}

async fn put_and_get(
    client: &Client,
    quorum: ConsistencyLevel,
    options: &Options,
) -> Result<SmokeCheck, RequestError> {
    // Overwrite the value from the previous start.
    let before = client.get(KEY.as_bytes(), options).await?;
    let start = Instant::now();
    let put = client.put(KEY.as_bytes(), VALUE, before.context.as_ref(), options).await?;
    let put_latency = start.elapsed();
    let start = Instant::now();
    let get = client.get(KEY.as_bytes(), options).await?;
    let get_latency = start.elapsed();
    if !get.values.iter().any(|value| value.dot == put.dot && value.bytes == VALUE) {
        return Err(RequestError::InvalidReply {
            node: format!("n{}", get.receipt.coordinator),
            reason: format!("the get did not return the value just written to {KEY}"),
        });
    }
    Ok(SmokeCheck { quorum, put: put.receipt, put_latency, get: get.receipt, get_latency })
}

/// The key. It is namespaced so that it does not collide with user data.
pub const KEY: &str = "testnet/hello";

/// The value.
pub const VALUE: &str = "hello, reef";
