//! Following a strong key: each state that its owners agree on, as soon as there is one.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use crate::{Client, ErrorCode, NodeId, Options, ReadReply, RequestError};

/// How long a node is asked to wait for something newer. A node that is gone without a word is noticed after that.
const WAIT: Duration = Duration::from_secs(10);

/// The pause after an error, the first time and at most.
const PAUSE: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Follows one key; see [`Client::watch`].
pub struct Watch<'a> {
    client: &'a Client,
    key: Bytes,
    options: Options,
    seen: Option<u64>,
    pause: Duration,
    /// The owner that answered last. It follows the key already; another one would have to read it first.
    owner: Option<NodeId>,
}

impl Client {
    /// Follows a key of a strong bucket from after a revision on; without one its present state comes first.
    ///
    /// Revisions rise, and the last state always comes. What came between two is skipped if there was no time for it: the revision before each
    /// value ([`Agreement::before`](crate::Agreement::before) in the receipt) says whether something was.
    ///
    /// ```no_run
    /// # async fn example(client: atoll_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// use atoll_client::Options;
    ///
    /// let options = Options { bucket: Some("settings".into()), ..Options::default() };
    /// let mut colour = client.watch(b"colour", None, &options);
    /// loop {
    ///     match colour.next().await {
    ///         Ok(now) => println!("{:?}", now.reading),
    ///         Err(error) => eprintln!("not live: {error}"), // the next call goes on
    ///     }
    /// }
    /// # }
    /// ```
    pub fn watch(&self, key: &[u8], since: Option<u64>, options: &Options) -> Watch<'_> {
        let key = Bytes::copy_from_slice(key);
        Watch {
            client: self,
            key,
            options: options.clone(),
            seen: since,
            pause: Duration::ZERO,
            owner: None,
        }
    }
}

impl Watch<'_> {
    /// The next state. A call that is given up loses nothing: the next one brings it.
    ///
    /// # Errors
    /// Nobody can say at the moment what there is. The next call asks again, after a pause.
    ///
    /// [`ErrorCode::PositionLost`] means that the last revision seen is no longer in the key's
    /// history. The next call then returns the current state, whose revision is lower.
    pub async fn next(&mut self) -> Result<ReadReply, RequestError> {
        // a sleep of no time lasts until the timer's next millisecond
        if !self.pause.is_zero() {
            sleep(self.pause).await;
        }
        loop {
            let owner = self.owner.take().filter(|owner| self.client.peers.link(*owner).is_ok());
            let options = Options {
                timeout: self.seen.map(|_| WAIT).or(self.options.timeout),
                via: self.options.via.or(owner),
                insist: true,
                ..self.options.clone()
            };
            let found = self.client.read_newer(&self.key, self.seen, &options).await;
            if found.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::PositionLost)) {
                self.seen = None;
                return found;
            }
            // another node may not refuse; a lost connection is told
            if options.via != self.options.via && matches!(found, Err(RequestError::Failed(_))) {
                continue;
            }
            let found = found.inspect_err(|_| {
                self.pause = (self.pause * 2).clamp(PAUSE, PAUSE_MAX);
            })?;
            self.pause = Duration::ZERO;
            let mut owners = found.receipt.replicas.iter().map(|report| report.node);
            self.owner = owners.find(|owner| *owner == found.receipt.coordinator).map(NodeId);
            let revision = found.receipt.agreed.as_ref().map_or(0, |agreed| agreed.revision);
            if self.seen.is_none_or(|seen| revision > seen) {
                self.seen = Some(revision);
                return Ok(found);
            }
        }
    }
}
