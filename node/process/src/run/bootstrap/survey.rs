//! Sends the inquiries of the bootstrap protocol to hosts that are known only by their address.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use atoll_node::{
    CallFailure, call_before_start,
    membership::bootstrap::{Answer, Candidate, Inquiry, Response, Survey},
};
use atoll_ring::{Address, ClusterId, NodeId, View};
use atoll_transport::{ExpectedPeer, Link, Quic};
use atoll_wire::Role;
use futures_util::{StreamExt as _, future::join_all, stream};
use parking_lot::Mutex;

/// The timeout for a response that needs no consensus.
pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The maximum number of addresses that are queried at once.
const QUERIES_MAX: usize = 16;

/// Sends one inquiry. The error is a human-readable reason.
pub(super) async fn inquire(
    link: &Link,
    inquiry: &Inquiry,
    timeout: Duration,
) -> Result<Response, String> {
    let reply = call_before_start(link, inquiry.encode(), timeout).await;
    let reply = reply.map_err(|failure| match failure {
        CallFailure::Refused(failure) => failure.detail,
        CallFailure::TimedOut => "no response".into(),
        other => other.to_string(),
    })?;
    match postcard::from_bytes(&reply.message) {
        Ok(Response::Refused(reason)) => Err(reason),
        Ok(response) => Ok(response),
        Err(error) => Err(format!("malformed response: {error}")),
    }
}

/// What the members of one cluster reported in a survey.
pub(super) struct Report {
    /// The newest of their views.
    pub(super) view: View,
    /// True if any of them reaches a running member at this host's address.
    pub(super) is_address_up: bool,
}

/// A candidate's connections to the hosts of its last survey.
pub(super) struct Surveyor {
    quic: Quic,
    links: Mutex<BTreeMap<SocketAddr, Arc<Link>>>,
    reports: Mutex<BTreeMap<ClusterId, Report>>,
}

impl Surveyor {
    pub(super) fn new(quic: Quic) -> Surveyor {
        Surveyor { quic, links: Mutex::default(), reports: Mutex::default() }
    }

    /// Performs the queries of one round.
    pub(super) async fn survey(&self, me: &Candidate) -> (Survey, BTreeMap<ClusterId, Report>) {
        self.links.lock().retain(|_, link| link.is_open());
        let mut survey = Survey::default();
        loop {
            let pending = survey.pending(me);
            if pending.is_empty() {
                return (survey, std::mem::take(&mut *self.reports.lock()));
            }
            let queries = stream::iter(pending).map(|address| async move {
                let answer = self.query(&address, &me.host.address).await;
                (address, answer)
            });
            survey.0.extend(queries.buffer_unordered(QUERIES_MAX).collect::<Vec<_>>().await);
        }
    }

    /// Queries the advertised address of every member.
    pub(super) async fn query_members(&self, view: &View, own: &Address) -> Vec<Answer> {
        let queries = stream::iter(view.members()).map(|member| self.query(&member.address, own));
        let answers = queries.buffered(QUERIES_MAX).collect().await;
        self.reports.lock().clear();
        answers
    }

    /// Queries every host to which an address resolves.
    async fn query(&self, address: &Address, own: &Address) -> Answer {
        let mut answer = Answer::default();
        let sockets = atoll_transport::resolve(address).await.unwrap_or_else(|error| {
            answer.failure = Some(error.to_string());
            Vec::new()
        });
        let inquiry = Inquiry::State(own.clone());
        let responses = join_all(sockets.iter().map(|socket| self.call(*socket, &inquiry))).await;
        for (socket, response) in sockets.iter().zip(responses) {
            let outcome = response.and_then(|response| self.record(response, &mut answer));
            if let Err(reason) = outcome {
                let at = address.name().map_or_default(|_| format!("{}: ", socket.ip()));
                answer.failure.get_or_insert(format!("{at}{reason}"));
            }
        }
        answer
    }

    fn record(&self, response: Response, answer: &mut Answer) -> Result<(), String> {
        match response {
            Response::Candidate(candidate) => answer.candidates.push(*candidate),
            Response::Member { contact, view, is_address_up } => {
                let view = View::decode(&view).map_err(|error| error.to_string())?;
                let mut reports = self.reports.lock();
                let report = match reports.remove(&contact.cluster) {
                    Some(earlier) => Report {
                        view: std::cmp::max_by_key(earlier.view, view, View::epoch),
                        is_address_up: earlier.is_address_up || is_address_up,
                    },
                    None => Report { view, is_address_up },
                };
                reports.insert(contact.cluster, report);
                answer.members.push(contact);
            }
            Response::Registered(..) | Response::Refused(_) => {
                return Err("unexpected reply".into());
            }
        }
        Ok(())
    }

    async fn call(&self, socket: SocketAddr, inquiry: &Inquiry) -> Result<Response, String> {
        let open = self.links.lock().get(&socket).cloned();
        let link = match open {
            Some(link) => link,
            None => {
                let dial = self.quic.dial(socket, ExpectedPeer::AnyNode, Role::Node, None);
                Arc::new(dial.await.map_err(|error| error.to_string())?)
            }
        };
        let response = inquire(&link, inquiry, RESPONSE_TIMEOUT).await;
        match &response {
            Ok(_) => self.links.lock().insert(socket, link),
            Err(_) => self.links.lock().remove(&socket),
        };
        response
    }

    /// Asks each voter in turn to register a host, until the leader does so.
    pub(super) async fn register(
        &self,
        me: &Candidate,
        view: &View,
    ) -> Result<(NodeId, View), String> {
        /// The leader may have to be elected first, and then commits an entry.
        const TIMEOUT: Duration = Duration::from_secs(20);
        let inquiry = Inquiry::Register(me.host.clone());
        let mut reasons = Vec::new();
        for voter in view.voters().iter().filter_map(|voter| view.member(*voter)) {
            let attempt = async {
                let expected = ExpectedPeer::Node(voter.id);
                let link = self
                    .quic
                    .dial(&voter.address, expected, Role::Node, me.host.node)
                    .await
                    .map_err(|error| error.to_string())?;
                if link.cluster() != view.cluster() {
                    return Err(format!("it belongs to cluster {}", link.cluster()));
                }
                match inquire(&link, &inquiry, TIMEOUT).await? {
                    Response::Registered(node, view) => {
                        Ok((node, View::decode(&view).map_err(|error| error.to_string())?))
                    }
                    _ => Err("unexpected reply".to_owned()),
                }
            };
            match attempt.await {
                Ok(registered) => return Ok(registered),
                Err(reason) => reasons.push(format!("{}: {reason}", voter.id)),
            }
        }
        Err(format!("waiting to be registered as a new member ({})", reasons.join("; ")))
    }
}
