//! Orders the possible coordinators of a request, and waits for a connection to one of them.

use std::sync::Arc;

use atoll_antientropy::Kind;
use atoll_ring::{NodeId, Token};
use atoll_transport::{CallError, Link, tls::DIAL_TIMEOUT};
use atoll_wire::Request;
use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::{MIN_CONNECT_TIMEOUT, REPLY_GRACE};
use crate::{Client, Options, buckets::ResolvedBucket, error::attempt_reason};

impl Client {
    /// Returns the link for a request. Only a request that names its node uses a relayed link.
    pub(super) fn link_for(&self, node: NodeId, options: &Options) -> Result<Arc<Link>, CallError> {
        match options.via {
            Some(_) => self.routes.any_link(node),
            None => self.routes.link(node),
        }
    }

    /// Returns the possible coordinators in order: the node named in `options`, or else the key's
    /// owners (ordered by load or by preference) followed by all other nodes.
    pub(super) async fn candidates(
        &self,
        bucket: &ResolvedBucket,
        key: &Bytes,
        request: &Request,
        options: &Options,
        deadline: &mut Instant,
        tried: &mut Vec<(String, String)>,
    ) -> Vec<NodeId> {
        let view = self.view();
        let members = || view.members().iter().map(|member| member.id);
        let now = Instant::now();
        let remaining = deadline.saturating_duration_since(now);
        // The initial connection does not count against the request's timeout.
        let is_initial = || self.routes.peers.up(&members().collect::<Vec<_>>()).is_empty();
        if let Some(node) = options.via {
            if self.routes.any_link(node).is_err() {
                let is_initial = is_initial();
                let limit = now + remaining.max(MIN_CONNECT_TIMEOUT);
                let _ = timeout_at(limit, Box::pin(self.routes.reach(node))).await;
                if is_initial {
                    *deadline = Instant::now() + remaining;
                }
            }
            return vec![node];
        }
        let owners = view.owners(view.partition(Token::for_key(&bucket.id.0, key)));
        let mut first = owners.first(bucket.definition().n).all();
        let mut rest: Vec<NodeId> = members().filter(|node| !first.contains(node)).collect();
        let all: Vec<NodeId> = first.iter().chain(&rest).copied().collect();
        self.routes.peers.connect(&first);
        if self.routes.up(&first).is_empty() {
            let is_initial = is_initial();
            let wait = async {
                // Other nodes can forward the request, so leave them time for that.
                self.routes.prefer(&first, now + remaining / 4).await;
                // By then each node has accepted, failed or reported that it is busy.
                let limit = now + remaining.max(DIAL_TIMEOUT + REPLY_GRACE);
                let _ = timeout_at(limit, self.routes.first_up(&all)).await;
            };
            Box::pin(wait).await;
            if is_initial {
                *deadline = Instant::now() + remaining;
            }
        }
        first = self.routes.up(&first);
        rest = self.routes.up(&rest);
        for node in all.iter().filter(|node| !first.contains(node) && !rest.contains(node)) {
            if let Err(error) = self.routes.link(*node) {
                tried.push((node.to_string(), attempt_reason(&error)));
            }
        }
        if first.is_empty() && rest.is_empty() {
            tried.extend(self.routes.seed_failures());
        }
        // A strong key is written by its first available owner; any other node would only forward
        // the request.
        let is_write =
            matches!(request, Request::Write(_) | Request::StrongWrite(_) | Request::Transact(_));
        let has_proposer = bucket.definition().kind == Kind::Strong && is_write;
        // Increments that share a coordinator return distinct sums.
        let is_returning = matches!(request, Request::Write(write) if write.returning);
        if !has_proposer && !is_returning {
            self.in_flight.order_by_load(&mut first, &mut rand::rng());
        }
        self.in_flight.order_by_load(&mut rest, &mut rand::rng());
        first.append(&mut rest);
        // The sort is stable. A suspect node comes last even if it is an owner.
        first.sort_by_key(|node| self.routes.suspected_until(*node));
        first
    }
}
