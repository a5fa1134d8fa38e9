//! The limits on an exchange's concurrency and on its share of the CPU.
//!
//! The window grows with the round-trip time to the peer, so that a distant peer is repaired about
//! as fast as a near one. It is halved after each repair that fails, because a slow link may not
//! carry a full window within the request timeout. Time spent waiting for the peer never counts as
//! work.

use std::{future::poll_fn, pin::pin, task::Poll, time::Duration};

use atoll_ring::NodeId;

use super::AntiEntropy;

/// Maximum bytes of states in flight in one exchange.
const BYTES_MAX: usize = 4 << 20;

/// The round-trip time per multiple of the smallest window, and the largest multiple.
const ROUND_TRIP_PER_SCALE: Duration = Duration::from_millis(2);
const SCALE_MAX: usize = 16;

/// Maximum number of times that the window is halved.
const HALVINGS_MAX: u8 = 4;

/// Pause as a multiple of CPU time while the node is serving clients. Limits an exchange to a fifth
/// of one thread.
const PAUSE_PER_WORK: u32 = 4;

/// The CPU time that must accumulate before a pause, and the longest pause.
const WORK_MIN: Duration = Duration::from_millis(2);
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// The amounts that one exchange may have in flight.
#[derive(Clone, Copy)]
pub(super) struct RepairWindow {
    /// Trees that are being descended.
    pub(super) descents: usize,
    /// Leaf cells whose keys are being compared.
    pub(super) leaves: usize,
    /// Groups of up to 64 keys that are being repaired.
    pub(super) groups: usize,
    /// Bytes that those keys have reserved.
    pub(super) bytes: usize,
}

impl AntiEntropy {
    /// Returns the window for the next exchange with a peer.
    pub(super) fn window(&self, peer: NodeId) -> RepairWindow {
        let (_, round_trip_micros) = self.cluster.failure_detector.rank(peer);
        let scale = u128::from(round_trip_micros) / ROUND_TRIP_PER_SCALE.as_micros();
        let scale = usize::try_from(scale).unwrap_or(SCALE_MAX).min(SCALE_MAX);
        let halvings = self.state.lock().peers.get(&peer).map_or(0, |it| it.window_halvings);
        let scale = (scale >> halvings).max(1);
        RepairWindow {
            descents: 16 * scale,
            leaves: 256 * scale.max(4),
            groups: 4 * scale,
            bytes: BYTES_MAX >> halvings,
        }
    }

    /// Doubles the window after a successful repair, and halves it after a failed one.
    pub(super) fn adapt_window(&self, peer: NodeId, has_succeeded: bool) {
        if let Some(peer_state) = self.state.lock().peers.get_mut(&peer) {
            peer_state.window_halvings = match has_succeeded {
                true => peer_state.window_halvings.saturating_sub(1),
                false => (peer_state.window_halvings + 1).min(HALVINGS_MAX),
            };
        }
    }
}

/// Runs an exchange, pausing it in proportion to its CPU time while the node is serving clients.
pub(super) async fn throttled<T>(repair: &AntiEntropy, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    loop {
        let mut worked = Duration::ZERO;
        let slice = poll_fn(|context| {
            let started_at = repair.clock.now();
            let polled = work.as_mut().poll(context);
            worked += repair.clock.now().saturating_duration_since(started_at);
            match polled {
                Poll::Pending if worked >= WORK_MIN => Poll::Ready(None),
                polled => polled.map(Some),
            }
        });
        if let Some(result) = slice.await {
            return result;
        }
        match repair.activity.is_busy(repair.clock.now()) {
            true => tokio::time::sleep((worked * PAUSE_PER_WORK).min(PAUSE_MAX)).await,
            false => tokio::task::yield_now().await,
        }
    }
}
