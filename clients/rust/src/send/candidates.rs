//! Orders the possible coordinators of a request, and waits for a connection to one of them.
//!
//! With several datacenters, a request is coordinated in its own unless one of these applies:
//!
//! - The key has no owner there.
//! - No node there can serve it, and the profile sets `remote_failover`.
//! - It reads or writes no key, so that every node gives the same result.
//!
//! Strong keys are no exception: a local owner forwards a write to the key's proposer.

use atoll_antientropy::Kind;
use atoll_ring::{Datacenter, NodeId, OwnerSet, Partition, Replication, View};
use atoll_transport::{CallError, tls::DIAL_TIMEOUT};
use atoll_wire::{Channel, Request};
use bytes::Bytes;
use tokio::time::{Instant, timeout_at};

use super::{MIN_CONNECT_TIMEOUT, REPLY_GRACE, channel_and_retry_policy};
use crate::{Client, Options, buckets::ResolvedBucket, error::attempt_reason, network::NodeLink};

impl Client {
    /// Returns the link for a request. Only a request that names its node uses a relayed link.
    pub(super) fn link_for(&self, node: NodeId, options: &Options) -> Result<NodeLink, CallError> {
        match options.via {
            Some(_) => self.routes.any_link(node),
            None => self.routes.link(node),
        }
    }

    /// Returns the owners of a partition that should coordinate a request, and true if they are
    /// outside its datacenter.
    pub(crate) fn preferred_owners(
        &self,
        view: &View,
        bucket: &ResolvedBucket,
        partition: Partition,
        options: &Options,
    ) -> (Vec<NodeId>, bool) {
        let replication = bucket.definition().replication();
        preferred_owners(view, partition, replication, self.request_datacenter(options))
    }

    /// Returns the possible coordinators in order: the node named in `options`, or else the key's
    /// preferred owners (ordered by distance and load, or by preference), the other nodes of the
    /// request's datacenter, and the remote nodes if the request may leave that datacenter.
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
        let is_initial = |nodes: &[NodeId]| self.routes.network.up(nodes).is_empty();
        if let Some(node) = options.via {
            if self.routes.any_link(node).is_err() {
                let is_initial = is_initial(&members().collect::<Vec<_>>());
                let limit = now + remaining.max(MIN_CONNECT_TIMEOUT);
                let _ = timeout_at(limit, Box::pin(self.routes.reach(node))).await;
                if is_initial {
                    *deadline = Instant::now() + remaining;
                }
            }
            return vec![node];
        }
        let partition = view.partition(bucket.id.token(key));
        let (mut first, is_away) = self.preferred_owners(&view, bucket, partition, options);
        let mut rest: Vec<NodeId> = members().filter(|node| !first.contains(node)).collect();
        let datacenter = self.request_datacenter(options);
        let mut remote: Vec<NodeId> =
            rest.extract_if(.., |node| !is_in(&view, *node, datacenter)).collect();
        let is_confined = !remote.is_empty() && !is_away && !self.may_leave_datacenter(request);
        if is_confined {
            remote.clear();
        }
        let all: OwnerSet = first.iter().chain(&rest).chain(&remote).copied().collect();
        if !self.routes.network.connect(&first)
            && let connected = self.routes.up(&first)
            && connected.len() < first.len()
        {
            let is_initial = connected.is_empty() && is_initial(&all);
            let wait = async {
                // Other nodes can forward the request, so leave them time for that.
                let limit = now + remaining / 4;
                if !connected.is_empty() {
                    return self.routes.wait_for_nearer(&first, limit).await;
                }
                // Forwarding to a distant owner is faster than dialing it.
                if !is_away || self.routes.up(&rest).is_empty() {
                    self.routes.prefer(&first, limit).await;
                }
                // By then each node has accepted, failed or reported that it is busy.
                let limit = now + remaining.max(DIAL_TIMEOUT + REPLY_GRACE);
                let _ = timeout_at(limit, self.routes.first_up(&all)).await;
            };
            Box::pin(wait).await;
            if is_initial {
                *deadline = Instant::now() + remaining;
            }
            first = self.routes.up(&first);
        }
        for nodes in [&mut rest, &mut remote].into_iter().filter(|nodes| !nodes.is_empty()) {
            *nodes = self.routes.up(nodes);
        }
        let is_up = |node: &NodeId| [&first, &rest, &remote].iter().any(|up| up.contains(node));
        for node in all.iter().filter(|node| !is_up(node)) {
            if let Err(error) = self.routes.link(*node) {
                tried.push((node.to_string(), attempt_reason(&error)));
            }
        }
        if first.is_empty() && rest.is_empty() && remote.is_empty() {
            tried.extend(self.routes.seed_failures());
            if is_confined {
                tried.push(("other datacenters".into(), "remote_failover is off".into()));
            }
        }
        // A listing covers all partitions, so the owners of its empty key have no advantage.
        if matches!(request, Request::List(_)) && !is_away {
            first.append(&mut rest);
        }
        // A strong key is written by its first available owner; any other node would only forward
        // the request.
        let is_write = matches!(
            request,
            Request::Write(_)
                | Request::Restore(_)
                | Request::StrongWrite(_)
                | Request::Transact(_)
        );
        let has_proposer = bucket.definition().kind == Kind::Strong && is_write;
        // Increments that share a coordinator return distinct sums.
        let is_returning = matches!(request, Request::Write(write) if write.returning);
        let order = |nodes: &mut [NodeId]| {
            let distance_to = |node| self.routes.distance_at(node, now).unwrap_or_default();
            self.in_flight.order(nodes, distance_to, &mut &self.random);
        };
        if !has_proposer && !is_returning {
            // An embedded gateway reaches its own node without the network.
            let host = self.host_node().filter(|host| self.in_flight.is_responsive(*host, now));
            match first.iter().position(|node| Some(*node) == host) {
                Some(index) => first.swap(0, index),
                None if matches!(request, Request::Get(_)) => {
                    self.in_flight.order_read(&mut first, now, order);
                }
                None => order(&mut first),
            }
        }
        order(&mut rest);
        order(&mut remote);
        let owners = first.len();
        first.extend(rest.into_iter().chain(remote));
        self.routes.move_suspects_last(&mut first, owners, now);
        first
    }

    pub(super) fn may_leave_datacenter(&self, request: &Request) -> bool {
        self.locality.remote_failover || channel_and_retry_policy(request).0 == Channel::Control
    }
}

/// Returns true if a node is in a datacenter. `None` is the only datacenter of the cluster.
fn is_in(view: &View, node: NodeId, datacenter: Option<Datacenter>) -> bool {
    datacenter.is_none_or(|name| view.member(node).is_some_and(|member| member.datacenter == name))
}

/// Returns a partition's owners in a datacenter. If it has none, returns all its owners and true.
fn preferred_owners(
    view: &View,
    partition: Partition,
    replication: Replication,
    datacenter: Option<Datacenter>,
) -> (Vec<NodeId>, bool) {
    let mut owners = view.owners(partition).of(replication).all();
    let is_away = !owners.iter().any(|owner| is_in(view, *owner, datacenter));
    owners.retain(|owner| is_away || is_in(view, *owner, datacenter));
    (owners, is_away)
}

#[cfg(test)]
mod tests {
    use atoll_ring::DatacenterSet;

    use super::*;
    use crate::datacenter::tests::view;

    #[test]
    fn remote_owners_are_preferred_only_if_the_bucket_has_no_local_one() {
        let view = view("ap=0,eu=3,us=1");
        let eu = DatacenterSet::only(view.datacenter_id("eu".parse().unwrap()).unwrap());
        for (n, datacenters, from, expected, is_away) in [
            (3, DatacenterSet::ALL, "eu", "eu eu eu", false),
            (3, DatacenterSet::ALL, "us", "us", false),
            (2, DatacenterSet::ALL, "eu", "eu eu", false),
            (3, eu, "us", "eu eu eu", true),
            (1, DatacenterSet::ALL, "ap", "eu us", true),
        ] {
            for partition in view.partitions().all() {
                let replication = Replication { n, datacenters };
                let preferred = preferred_owners(&view, partition, replication, from.parse().ok());
                let name = |node: &NodeId| view.member(*node).unwrap().datacenter.to_string();
                let mut names: Vec<String> = preferred.0.iter().map(name).collect();
                names.sort();
                assert_eq!((names.join(" ").as_str(), preferred.1), (expected, is_away), "{from}");
            }
        }
    }
}
