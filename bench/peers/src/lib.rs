//! Runs the same load against Atoll and other stores, and compares the results.
//!
//! ```text
//!   connect to all -> write all keys to each -> A B C  A B C  A B C -> report
//! ```
//!
//! A machine's speed drifts, so the stores are measured alternately, and each ratio compares two
//! measurements from the same round. Each store reports its durability settings as a
//! [`StoreGuarantee`] and is compared with an Atoll configuration that has the same ones. If there
//! is none, the report lists the differences.
//!
//! Key selection, values and the closed loop are those of `atoll bench run`.

pub mod atoll;
pub mod config;
pub mod cql;
pub mod etcd;
mod guarantee;
pub mod load;
pub mod redis;
pub mod report;

use std::{fmt, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;

use crate::config::StoreConfig;
pub use crate::guarantee::StoreGuarantee;

/// The number of rows per key in a run that reads pages.
pub const PAGE_ROWS: u8 = 100;

/// One worker's connection to a store.
#[async_trait(?Send)]
pub trait PeerStore {
    /// Opens a handle for another worker. It shares the connection if the store's client would.
    async fn open_another(&self) -> Result<Box<dyn PeerStore>, PeerError>;

    /// Queries the server for its replication and durability settings.
    async fn guarantee(&mut self) -> Result<StoreGuarantee, PeerError>;

    /// Replaces the value of a key. Each key is written by only one worker.
    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError>;

    /// Returns the length of a key's value, or `None` if the key does not exist.
    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError>;

    /// Sets several keys to one value atomically.
    async fn transact(&mut self, _keys: &[Vec<u8>], _value: Bytes) -> Result<(), PeerError> {
        Err(PeerError("this store does not support `transactions`".into()))
    }

    /// Replaces the value of a row, whose sort key is its number.
    async fn put_row(&mut self, _key: &[u8], _row: u8, _value: Bytes) -> Result<(), PeerError> {
        Err(PeerError("this store does not support `pages`".into()))
    }

    /// Reads `count` rows of a key in order, from the row `first` on, and returns their number.
    async fn page(&mut self, _key: &[u8], _first: u8, _count: u8) -> Result<usize, PeerError> {
        Err(PeerError("this store does not support `pages`".into()))
    }

    /// Closes the handle. Needed only if dropping it does not close the connection.
    async fn close(self: Box<Self>) {}
}

/// Connects the first worker. `timeout` limits each request.
pub async fn connect(
    store: &StoreConfig,
    timeout: Duration,
) -> Result<Box<dyn PeerStore>, PeerError> {
    Ok(match store {
        StoreConfig::Atoll(store) => Box::new(atoll::Atoll::connect(store, timeout).await?),
        StoreConfig::Cql(store) => Box::new(cql::Cql::connect(store, timeout).await?),
        StoreConfig::Etcd(store) => Box::new(etcd::Etcd::connect(store, timeout).await?),
        StoreConfig::Redis(store) => Box::new(redis::Redis::connect(store, timeout).await?),
    })
}

/// An error message from a store or its driver.
///
/// It does not implement `std::error::Error`, so that `?` can convert every type that does.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerError(pub String);

impl fmt::Display for PeerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl<E: std::error::Error> From<E> for PeerError {
    /// Appends the causes that the message does not already include.
    fn from(error: E) -> PeerError {
        let mut text = error.to_string();
        let mut cause = error.source();
        while let Some(error) = cause {
            let reason = error.to_string();
            if !text.contains(&reason) {
                text = format!("{text}: {reason}");
            }
            cause = error.source();
        }
        PeerError(text)
    }
}
