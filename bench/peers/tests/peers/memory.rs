//! A store in memory, which takes its time and notes what it is asked.

use std::{cell::RefCell, collections::BTreeMap, rc::Rc, time::Duration};

use async_trait::async_trait;
use atoll_peers::{Peer, PeerError, Promise};
use bytes::Bytes;
use tokio::time::sleep;

/// What the store does, and what was done to it.
#[derive(Clone)]
pub struct Fake {
    /// Before each answer.
    pub takes: Duration,
    /// Whether it says no to everything.
    pub refuses: bool,
    /// Bytes of each value.
    pub values: Rc<RefCell<BTreeMap<Vec<u8>, usize>>>,
    /// What it heard, in the order of its coming.
    pub asked: Rc<RefCell<Vec<String>>>,
}

impl Default for Fake {
    fn default() -> Fake {
        let takes = Duration::from_millis(1);
        Fake { takes, refuses: false, values: Rc::default(), asked: Rc::default() }
    }
}

impl Fake {
    /// What it heard, in the order of its coming.
    pub fn asked(&self) -> Vec<String> {
        self.asked.borrow().clone()
    }

    async fn hears(&self, what: &str, key: &[u8]) -> Result<(), PeerError> {
        self.asked.borrow_mut().push(format!("{what} {}", String::from_utf8_lossy(key)));
        sleep(self.takes).await;
        if self.refuses { Err(PeerError("no".into())) } else { Ok(()) }
    }
}

#[async_trait(?Send)]
impl Peer for Fake {
    async fn another(&self) -> Result<Box<dyn Peer>, PeerError> {
        Ok(Box::new(self.clone()))
    }

    async fn promise(&mut self) -> Result<Promise, PeerError> {
        let version = "1".into();
        Ok(Promise { version, copies: 1, acked_by: 1, fsynced_by: 0, read_from: 1, beside: None })
    }

    async fn put(&mut self, key: &[u8], value: Bytes) -> Result<(), PeerError> {
        self.hears("put", key).await?;
        self.values.borrow_mut().insert(key.to_vec(), value.len());
        Ok(())
    }

    async fn get(&mut self, key: &[u8]) -> Result<Option<usize>, PeerError> {
        self.hears("get", key).await?;
        Ok(self.values.borrow().get(key).copied())
    }
}
