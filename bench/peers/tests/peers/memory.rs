//! An in-memory store with a fixed latency that logs its requests.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use async_trait::async_trait;
use atoll_peers::{PeerError, PeerStore, StoreGuarantee};
use bytes::Bytes;
use tokio::time::sleep;

/// The behavior and the contents of the fake store.
#[derive(Clone)]
pub struct FakeStore {
    /// The delay before each response.
    pub latency: Duration,
    /// True if every request fails.
    pub refuses: bool,
    /// The length of each key's value.
    pub values: Rc<RefCell<BTreeMap<Vec<u8>, usize>>>,
    /// The requests received, in order.
    pub requests: Rc<RefCell<Vec<String>>>,
}

impl Default for FakeStore {
    fn default() -> FakeStore {
        let latency = Duration::from_millis(1);
        FakeStore { latency, refuses: false, values: Rc::default(), requests: Rc::default() }
    }
}

impl FakeStore {
    /// Returns the requests received, in order.
    pub fn requests(&self) -> Vec<String> {
        self.requests.borrow().clone()
    }

    async fn handle(&self, operation: &str, key: &[u8]) -> Result<(), PeerError> {
        self.requests.borrow_mut().push(format!("{operation} {}", String::from_utf8_lossy(key)));
        sleep(self.latency).await;
        if self.refuses { Err(PeerError("no".into())) } else { Ok(()) }
    }
}

#[async_trait(?Send)]
impl PeerStore for FakeStore {
    async fn open_another(&self) -> Result<Box<dyn PeerStore>, PeerError> {
        Ok(Box::new(self.clone()))
    }

    async fn guarantee(&mut self) -> Result<StoreGuarantee, PeerError> {
        let version = "1".into();
        Ok(StoreGuarantee {
            version,
            copies: 1,
            acked_by: 1,
            fsynced_by: 0,
            read_from: 1,
            note: None,
        })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        self.handle("put", key).await?;
        self.values.borrow_mut().insert(key.to_vec(), value.len());
        Ok(())
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError> {
        self.handle("get", key).await?;
        Ok(self.values.borrow().get(key).copied())
    }
}
