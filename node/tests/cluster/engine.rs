//! Damage to a real disk, under the real engine: what comes of it.
//!
//! [`image`] makes a store as a power loss leaves it, damages copies of it and opens them; [`journal`] damages the
//! engine's log in every part of its batches and cuts it everywhere; [`tables`] flips bits in what
//! lies at rest. A flipped bit costs at most one row, which the store reports as damaged. A lost
//! tail is noticed because the commit number is behind the mark. Each test prints what led to what.
//!
//! ```text
//! cargo test -p atoll-node-tests engine:: -- --nocapture
//! ```

mod image;
mod journal;
mod tables;
