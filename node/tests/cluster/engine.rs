//! The effects of file corruption on the real storage engine.
//!
//! [`image`] creates a store as a power loss leaves it, and opens corrupted copies of it. [`wal`]
//! corrupts every field of the WAL's batches and truncates it at many positions. [`tables`] flips
//! bits in data at rest. A flipped bit costs at most one row, which the store reports as corrupt. A
//! lost tail is detected because the commit number is behind the durable mark. Each test prints a
//! table of outcomes.
//!
//! ```text
//! cargo test -p atoll-node-tests engine:: -- --nocapture
//! ```

mod image;
mod tables;
mod wal;
