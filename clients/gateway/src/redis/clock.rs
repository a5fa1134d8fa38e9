//! The time by which Redis keys expire: the [cluster time](atoll_client::ClusterTime).

use std::time::Duration;

use atoll_client::Client;
use tokio::{sync::Mutex, time::Instant};

/// The age from which a command waits for a new report of the time. The token store receives one
/// every half second while the gateway is in use.
const STALE_AGE: Duration = Duration::from_secs(10);

const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the cluster time as a Unix timestamp in milliseconds.
pub(crate) fn now_ms(client: &Client) -> i64 {
    i64::try_from(client.time().now_ms()).unwrap_or(i64::MAX)
}

/// A gateway's requests for a report of the time.
#[derive(Default)]
pub(crate) struct TimeReports {
    /// The end of the last request, even if it failed. The command that sends the request holds the
    /// lock, so that the others wait for it.
    requested: Mutex<Option<Instant>>,
}

impl TimeReports {
    /// Requests a report unless there is a recent one, or a recent request has failed.
    pub(crate) async fn ensure_recent(&self, client: &Client) {
        if client.time().age().is_none_or(|age| age > STALE_AGE) {
            let mut requested = self.requested.lock().await;
            if requested.is_none_or(|at| at.elapsed() > STALE_AGE) {
                drop(Box::pin(client.poll_buckets(REPORT_TIMEOUT)).await);
                *requested = Some(Instant::now());
            }
        }
    }
}
