//! The time by which Redis keys and API tokens expire: the [cluster time](ClusterTime). It is
//! global because a process serves one cluster.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use atoll_client::{Client, ClusterTime};
use tokio::sync::Mutex;

/// The age from which a command waits for a new report of the time. The token store receives one
/// every half second while the gateway is in use.
const STALE_AGE: Duration = Duration::from_secs(10);

const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

static TIME: OnceLock<Arc<ClusterTime>> = OnceLock::new();

/// The end of the last request for a report, even if it failed. The command that sends the request
/// holds the lock, so that the others wait for it.
static REQUESTED: Mutex<Option<Instant>> = Mutex::const_new(None);

/// Makes the gateways use the time of this client's cluster.
pub(crate) fn follow(client: &Client) {
    TIME.get_or_init(|| client.time().clone());
}

/// Returns the cluster time in milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    TIME.get().map_or_else(|| ClusterTime::default().now_ms(), |time| time.now_ms())
}

/// Requests a report of the time unless there is a recent one, or a recent request has failed.
pub(crate) async fn ensure_recent(client: &Client) {
    if client.time().age().is_none_or(|age| age > STALE_AGE) {
        let mut requested = REQUESTED.lock().await;
        if requested.is_none_or(|at| at.elapsed() > STALE_AGE) {
            drop(Box::pin(client.poll_buckets(REPORT_TIMEOUT)).await);
            *requested = Some(Instant::now());
        }
    }
}
