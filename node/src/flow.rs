//! Flow control for background work.
//!
//! | Question                                  | Type        | Instances                          |
//! |-------------------------------------------|-------------|------------------------------------|
//! | When may local work run beside clients?   | [`Pacer`]   | One per node                       |
//! | How much may be in flight between nodes?  | [`Window`]  | One per hint target, per exchange, |
//! |                                           |             | and for all streaming              |
//! | When is failed work tried again?          | [`Backoff`] | One per retried item               |
//!
//! Waiting for another node never uses the pacer's time, so a slow peer holds up only the work
//! that shares a window with it. The local disk provides backpressure through
//! [`CommitQueue::wait_for_room`](crate::storage::commit::CommitQueue::wait_for_room).

mod backoff;
mod congestion;
mod pacer;
mod window;

pub use backoff::Backoff;
pub(crate) use pacer::Pacer;
pub(crate) use window::{Permit, Window};
