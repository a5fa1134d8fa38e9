//! Queries the status of nodes over QUIC with an operator certificate. A node is ready when it
//! responds and serves requests.

use std::{sync::Arc, time::Duration};

use atoll_cli::exit::CliResult;
use atoll_client::Profile;
use atoll_ring::{ClusterId, View, ViewUpdate};
use atoll_transport::{ExpectedPeer, Identity, Link, Quic, peers::SMALL_CLUSTER_MAX};
use atoll_wire::{
    BucketId, Channel, Envelope, NodeStatus, Reply, Request, Role, StatusQuery, ViewQuery,
};
use tokio::{sync::Semaphore, time::timeout};

use crate::{failed, node::TestnetNode, poll, testnet::Testnet};

/// A QUIC endpoint for querying the nodes of a testnet.
#[derive(Clone)]
pub struct NodeProbe {
    quic: Quic,
    cluster: ClusterId,
    /// The factor by which polls are slower and timeouts longer than in a small testnet.
    pub(crate) slowdown: u32,
    /// Limits the concurrent dials of polls in a large testnet, which would otherwise all time out
    /// on a busy machine.
    dials: Arc<Semaphore>,
}

impl NodeProbe {
    /// Opens a socket with the user's certificate. Must be called inside a runtime.
    pub fn open(testnet: &Testnet) -> CliResult<NodeProbe> {
        let profile = Profile::load(&testnet.profile()).map_err(failed)?;
        let identity =
            Identity::load(&profile.ca, &profile.certificate, &profile.key).map_err(failed)?;
        let quic = Quic::bind_outbound(&identity)
            .map_err(|error| failed(format!("cannot open a socket: {error}")))?;
        let slowdown = testnet.nodes().len().div_ceil(SMALL_CLUSTER_MAX).max(1);
        let slowdown = u32::try_from(slowdown).unwrap_or(u32::MAX);
        Ok(NodeProbe {
            quic,
            cluster: profile.cluster,
            slowdown,
            dials: Arc::new(Semaphore::new(2)),
        })
    }

    /// Returns a node's status, or an error message if it is not received within `limit`.
    pub async fn query_status(
        &self,
        node: &TestnetNode,
        limit: Duration,
    ) -> Result<NodeStatus, String> {
        within(limit, async { status(&self.dial(node).await?).await }).await
    }

    /// Sends a request as an operator. Returns the reply, or an error message if it is not received
    /// within `limit`.
    pub(crate) async fn request(
        &self,
        node: &TestnetNode,
        request: Request,
        limit: Duration,
    ) -> Result<Reply, String> {
        within(limit, async { call(&self.dial(node).await?, &request).await }).await
    }

    /// Opens a reusable connection to a node, without a timeout.
    pub(crate) async fn dial(&self, node: &TestnetNode) -> Result<Link, String> {
        let link = self
            .quic
            .dial(node.address, ExpectedPeer::Node(node.id), Role::Operator, None)
            .await
            .map_err(|error| error.to_string())?;
        if link.cluster() != self.cluster {
            return Err(format!(
                "the node belongs to cluster {}, expected {}",
                link.cluster(),
                self.cluster
            ));
        }
        Ok(link)
    }

    /// Like `query_status`, but keeps a working connection in `link` for the next call. With many
    /// nodes, a handshake per poll would take the CPU time that they need to start.
    async fn poll_status(
        &self,
        node: &TestnetNode,
        link: &mut Option<Link>,
        dial_limit: Duration,
    ) -> Result<NodeStatus, String> {
        let connected = match link.take() {
            Some(connected) => connected,
            None if self.slowdown > 1 => {
                let _permit = self.dials.acquire().await.expect("the semaphore is never closed");
                self.dial(node).await?
            }
            None => within(dial_limit, self.dial(node)).await?,
        };
        let status = within(MAX_ATTEMPT_TIMEOUT * self.slowdown, status(&connected)).await?;
        *link = Some(connected);
        Ok(status)
    }

    /// Polls until the node is ready. Returns the last error if `limit` expires.
    pub(crate) async fn until_ready(
        &self,
        node: &TestnetNode,
        limit: Duration,
    ) -> Result<NodeStatus, String> {
        let mut last_error = "no response".to_owned();
        // Packets sent before the node listens are lost and QUIC backs off, so use short attempts.
        // Increase their timeout gradually, because the handshake is slow on a busy machine.
        let mut attempt_timeout = INITIAL_ATTEMPT_TIMEOUT;
        let attempts = async {
            let mut link = None;
            loop {
                match self.poll_status(node, &mut link, attempt_timeout).await {
                    Ok(status) if status.starting_reason.is_empty() => return status,
                    Ok(status) => last_error = format!("not ready yet: {}", status.starting_reason),
                    Err(reason) => last_error = reason,
                }
                attempt_timeout = (attempt_timeout * 5 / 4).min(MAX_ATTEMPT_TIMEOUT);
                self.pause().await;
            }
        };
        timeout(limit, attempts).await.map_err(|_| last_error)
    }

    /// Waits until each node sees all the others as up and has been confirmed by them, or until
    /// `limit` expires. The limit applies to a small testnet and grows with the number of nodes.
    pub(crate) async fn until_connected(&self, nodes: &[TestnetNode], limit: Duration) {
        let all_connected = async {
            for node in nodes {
                let mut link = None;
                while !self.is_connected_to(node, &mut link, nodes).await {
                    self.pause().await;
                }
            }
        };
        let _ = timeout(limit * (2 * self.slowdown - 1), all_connected).await;
    }

    /// Sleeps between two polls of a node, for longer in a larger testnet.
    async fn pause(&self) {
        for _ in 0..self.slowdown {
            poll::pause().await;
        }
    }

    async fn is_connected_to(
        &self,
        node: &TestnetNode,
        link: &mut Option<Link>,
        others: &[TestnetNode],
    ) -> bool {
        let Ok(status) = self.poll_status(node, link, MAX_ATTEMPT_TIMEOUT).await else {
            return false;
        };
        let up = |id: u32| status.peers.iter().any(|peer| peer.node == id && peer.up);
        let is_confirmed = |id: u32| up(id) && !status.unconfirmed.contains(&id);
        others.iter().all(|other| other.id == node.id || is_confirmed(other.id.0))
    }
}

/// Fails if an exchange with a node takes longer than `limit`.
async fn within<T>(
    limit: Duration,
    exchange: impl Future<Output = Result<T, String>>,
) -> Result<T, String> {
    timeout(limit, exchange).await.map_err(|_| "no response")?
}

/// Requests the status of the connected node.
pub(crate) async fn status(link: &Link) -> Result<NodeStatus, String> {
    match call(link, &Request::Status(StatusQuery {})).await? {
        Reply::Status(status) => Ok(*status),
        other => Err(describe_unexpected(other)),
    }
}

/// Returns the reason to report for a reply that is a failure or of the wrong kind.
pub(crate) fn describe_unexpected(reply: Reply) -> String {
    match reply {
        Reply::Failed(failure) => failure.to_string(),
        _ => "unexpected response".into(),
    }
}

/// Requests the ring view of the connected node.
pub(crate) async fn view(link: &Link) -> Result<View, String> {
    match call(link, &Request::View(ViewQuery { known_epoch: 0 })).await? {
        Reply::View(reply)
            if let Ok(ViewUpdate::View(view)) = postcard::from_bytes(&reply.view) =>
        {
            Ok(*view)
        }
        other => Err(describe_unexpected(other)),
    }
}

async fn call(link: &Link, request: &Request) -> Result<Reply, String> {
    // The operation ID stays 0, so that probes do not count as load that throttles repair.
    let envelope =
        Envelope { remaining_ms: 1000, ..Envelope::plain(Role::Operator, BucketId([0; 16])) };
    Ok(link.call(Channel::Control, &envelope, request).await.map_err(|error| error.to_string())?.1)
}

const INITIAL_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(150);
const MAX_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
