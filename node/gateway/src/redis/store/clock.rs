//! The clock for expiry: the median of the nodes' clocks, advanced by the local monotonic clock.
//!
//! All gateways of a cluster therefore agree on the time, whatever their own wall clocks show. A
//! sample is taken as in Cristian, *Probabilistic clock synchronization*, 1989. The clock is global
//! because a process serves one cluster.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use atoll_client::Client;
use futures_util::future::join_all;
use parking_lot::RwLock;
use rand::seq::IteratorRandom as _;

/// The interval between synchronizations.
const SYNC_INTERVAL: Duration = Duration::from_secs(5);

/// The age from which a command waits for a synchronization. It is reached only if the process was
/// stopped or its monotonic clock has jumped.
const STALE_AGE: Duration = Duration::from_secs(10);

const SAMPLE_NODES_MAX: usize = 3;
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);

/// The last reading of the cluster's clock. `None` until a node has answered.
static READING: RwLock<Option<ClockReading>> = RwLock::new(None);

/// The time of the last synchronization, even if it failed.
static ATTEMPTED: RwLock<Option<Instant>> = RwLock::new(None);

/// Held by the command that synchronizes a stale clock, so that the others wait for it.
static CATCHING_UP: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[derive(Clone, Copy)]
struct ClockReading {
    at: Instant,
    unix_ms: i64,
    /// The maximum error that the round trip causes.
    error_ms: i64,
}

impl ClockReading {
    fn unix_ms_at(&self, now: Instant) -> i64 {
        self.unix_ms.saturating_add(millis(now.saturating_duration_since(self.at)))
    }
}

/// Returns the cluster's clock as a Unix timestamp in milliseconds.
pub(crate) fn now_ms() -> i64 {
    match *READING.read() {
        Some(reading) => reading.unix_ms_at(Instant::now()),
        None => millis(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()),
    }
}

/// Keeps the clock synchronized. Never returns.
pub(crate) async fn follow(client: &Client) {
    loop {
        let has_reading = READING.read().is_some();
        tokio::time::sleep(if has_reading { SYNC_INTERVAL } else { SAMPLE_TIMEOUT }).await;
        synchronize(client).await;
    }
}

/// Synchronizes the clock unless that has been done recently.
pub(crate) async fn ensure_recent(client: &Client) {
    let is_stale = || ATTEMPTED.read().is_none_or(|at| at.elapsed() > STALE_AGE);
    if is_stale() {
        let _turn = CATCHING_UP.lock().await;
        if is_stale() {
            Box::pin(synchronize(client)).await;
        }
    }
}

async fn synchronize(client: &Client) {
    // A distant node gives an imprecise sample, and delays the others if it is cut off.
    let members = client.local_members().into_iter();
    let nodes = members.choose_multiple(&mut rand::rng(), SAMPLE_NODES_MAX);
    let sample = |node| async move {
        let sent = Instant::now();
        let status = client.status(node, SAMPLE_TIMEOUT).await.ok()?;
        let half = sent.elapsed() / 2;
        // each node reports its distance from the median of all nodes
        let unix_ms = i64::try_from(status.wall_ms).ok()?.checked_sub(status.clock_ahead_ms)?;
        Some(ClockReading { at: sent + half, unix_ms, error_ms: millis(half) + 1 })
    };
    let samples = join_all(nodes.into_iter().map(sample)).await.into_iter().flatten().collect();
    let (now, mut reading) = (Instant::now(), READING.write());
    *reading = adjusted(*reading, samples, now);
    *ATTEMPTED.write() = Some(now);
}

/// Returns the reading that follows from the median of the samples. An existing reading moves only
/// as far as the sample's error requires, so that slow replies do not disturb the clock.
fn adjusted(
    current: Option<ClockReading>,
    mut samples: Vec<ClockReading>,
    now: Instant,
) -> Option<ClockReading> {
    samples.sort_by_key(|sample| sample.unix_ms_at(now));
    let Some(median) = samples.get(samples.len().saturating_sub(1) / 2) else { return current };
    let measured = median.unix_ms_at(now);
    let own = current.map_or(measured, |current| current.unix_ms_at(now));
    let unix_ms = own
        .clamp(measured.saturating_sub(median.error_ms), measured.saturating_add(median.error_ms));
    Some(ClockReading { at: now, unix_ms, ..*median })
}

fn millis(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_follows_the_median_and_ignores_differences_within_the_error() {
        let at = Instant::now();
        let reading = |unix_ms| ClockReading { at, unix_ms, error_ms: 10 };
        let adjust = |current: Option<i64>, samples: &[i64]| {
            let samples = samples.iter().copied().map(reading).collect();
            adjusted(current.map(reading), samples, at).map(|reading| reading.unix_ms)
        };
        assert_eq!(adjust(None, &[]), None);
        assert_eq!(adjust(None, &[9_000_000, 1000, 1004]), Some(1004));
        assert_eq!(adjust(Some(1000), &[]), Some(1000));
        assert_eq!(adjust(Some(1000), &[1008]), Some(1000));
        assert_eq!(adjust(Some(9_000_000), &[1000, 1004]), Some(1010));
    }
}
