//! The messages with which a host without data founds or enters a cluster, and a member's answers.
//!
//! Such a host is a *candidate*. [`decide`] contains its logic, and `run/bootstrap` performs the
//! I/O. `docs/internals/membership.md` describes the protocol.
//!
//! Any node certificate may send them. They are the tail of an [`InquiryMessage`], in postcard.

use std::sync::Arc;

use atoll_ring::{
    Address, ClusterId, Datacenter, Member, MemberState, MembershipCommand, NodeId, Partitions,
    ReplicaCounts, Replicas, View,
};
use atoll_transport::{Caller, holder::CANDIDATE};
use atoll_wire::{ErrorCode, Failure, Reply, Request, membership::InquiryMessage};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::membership::Membership;

pub(crate) mod decide;
#[cfg(test)]
mod model;

/// A random number that stands for one candidate's offer to found a cluster. A candidate promises
/// at most one proposal per ticket. A restart without a promise, a wipe or a withdrawal replaces
/// it.
pub(crate) type Ticket = u128;

/// The settings on which all founders must agree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Parameters {
    pub(crate) expect: u32,
    pub(crate) replicas: Option<ReplicaCounts>,
    pub(crate) partitions: u32,
    /// Derived from the cluster secret.
    pub(crate) wildcard: ClusterId,
    /// Each founder computes the initial placement, so all must run the same code.
    pub(crate) version: String,
}

/// A host as a future member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Host {
    pub(crate) ticket: Ticket,
    /// The ID, if the certificate or the settings determine it.
    pub(crate) node: Option<NodeId>,
    pub(crate) address: Address,
    pub(crate) client_address: Option<Address>,
    /// `None` means the only datacenter of an existing cluster, or the default in a new one.
    pub(crate) datacenter: Option<Datacenter>,
    pub(crate) zone: String,
    pub(crate) weight: u32,
}

/// A proposed cluster. It is founded once every founder has promised it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proposal {
    pub(crate) cluster: ClusterId,
    pub(crate) parameters: Parameters,
    /// Sorted by address.
    pub(crate) founders: Vec<Host>,
}

/// The replica count in each datacenter of a new cluster, unless that has fewer founders.
const DEFAULT_REPLICAS: u8 = 3;

impl Proposal {
    /// Returns each founder with its ID. Founders without one take the lowest unused IDs in order.
    pub(crate) fn members(&self) -> impl Iterator<Item = (NodeId, &Host)> {
        let is_unused = |id: &NodeId| self.founders.iter().all(|host| host.node != Some(*id));
        let mut unused = (1..).map(NodeId).filter(is_unused);
        self.founders.iter().map(move |host| {
            (host.node.or_else(|| unused.next()).expect("the sequence is infinite"), host)
        })
    }

    /// Computes the initial view. The error is a human-readable reason.
    pub(crate) fn view(&self) -> Result<View, String> {
        let members = self.members().map(|(id, host)| Member {
            id,
            incarnation: 0,
            address: host.address.clone(),
            client_address: host.client_address.clone(),
            datacenter: host.datacenter.unwrap_or_default(),
            zone: host.zone.clone(),
            weight: host.weight,
            state: MemberState::Active,
        });
        let members: Vec<Member> = members.collect();
        let replicas = match &self.parameters.replicas {
            Some(counts) => counts.for_new_cluster(&members).map_err(|error| error.to_string())?,
            None => members.iter().fold(Replicas::default(), |mut counts, member| {
                let count = counts.0.entry(member.datacenter).or_default();
                *count = DEFAULT_REPLICAS.min(*count + 1);
                counts
            }),
        };
        let partitions = Partitions::new(self.parameters.partitions).map_err(|e| e.to_string())?;
        let created = View::create_with(self.cluster, partitions, &replicas, members);
        created.map(|(view, _)| view).map_err(|error| error.to_string())
    }
}

/// A cluster and the advertised address of one of its members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Contact {
    pub(crate) cluster: ClusterId,
    pub(crate) address: Address,
}

impl Contact {
    /// Returns true if this cluster was founded before another one with the same credentials.
    pub(crate) fn precedes(&self, other: ClusterId) -> bool {
        self.cluster.wildcard() == other.wildcard() && self.cluster < other
    }
}

/// The state of a candidate, all of which it reports to the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Candidate {
    pub(crate) host: Host,
    /// `None` if it must not found a cluster.
    pub(crate) parameters: Option<Parameters>,
    pub(crate) join: Vec<Address>,
    /// The founders that its last survey found, or none if it found an obstacle.
    pub(crate) founders: Vec<Ticket>,
    /// Stored on disk with the ticket before it is reported.
    pub(crate) promise: Option<Proposal>,
    /// The oldest cluster that it has heard from. Stored on disk.
    pub(crate) known: Option<Contact>,
}

/// A request of the bootstrap protocol.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Inquiry {
    /// Asks for the receiver's state on behalf of the host that advertises this address.
    State(Address),
    /// Tells the receiver that the sender's cluster expects a member at `address`.
    Expected { sender: Contact, address: Address },
    /// Asks the leader of the membership log to register a new member.
    Register(Host),
}

/// The response to an [`Inquiry`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Response {
    Candidate(Box<Candidate>),
    Member {
        contact: Contact,
        /// The encoded view; empty in the response to [`Inquiry::Expected`].
        view: Vec<u8>,
        /// True if a running member advertises the address in [`Inquiry::State`].
        is_address_up: bool,
    },
    /// The ID of the new member, and an encoded view that contains it.
    Registered(NodeId, Vec<u8>),
    Refused(String),
}

impl Inquiry {
    pub(crate) fn encode(&self) -> InquiryMessage {
        InquiryMessage {
            message: postcard::to_stdvec(self).expect("serialization cannot fail").into(),
        }
    }

    pub(crate) fn decode(request: &InquiryMessage) -> Result<Inquiry, Failure> {
        postcard::from_bytes(&request.message)
            .map_err(|_| Failure::refused(ErrorCode::Malformed, "cannot decode the inquiry"))
    }
}

impl Response {
    pub(crate) fn to_reply(&self) -> Reply {
        let message = postcard::to_stdvec(self).expect("serialization cannot fail");
        Reply::Inquired(InquiryMessage { message: message.into() })
    }
}

/// Answers an inquiry as a member. An older cluster that expects a member at this node's address is
/// reported to `older_cluster`.
pub(crate) async fn answer(
    membership: Arc<Membership>,
    older_cluster: watch::Sender<Option<Contact>>,
    caller: Caller,
    inquiry: Inquiry,
) -> Response {
    let (cluster, view) = (&membership.cluster, membership.cluster.view());
    let Some(me) = view.member(cluster.id) else {
        return Response::Refused(format!("{} was removed from the ring", cluster.id));
    };
    let contact = Contact { cluster: view.cluster(), address: me.address.clone() };
    match inquiry {
        Inquiry::State(address) => {
            let is_up = |id| id == cluster.id || cluster.failure_detector.is_up(id);
            let is_address_up =
                view.members().iter().any(|member| member.address == address && is_up(member.id));
            Response::Member { contact, view: view.encode(), is_address_up }
        }
        Inquiry::Expected { sender, address } => {
            let is_removed =
                caller.holder.name.parse().is_ok_and(|node| view.removal_epoch(node).is_some());
            if sender.precedes(view.cluster()) && address == me.address && !is_removed {
                older_cluster.send_replace(Some(sender));
            }
            Response::Member { contact, view: Vec::new(), is_address_up: false }
        }
        Inquiry::Register(host) => match register(&membership, &caller, host).await {
            Ok(node) => Response::Registered(node, cluster.view().encode()),
            Err(reason) => Response::Refused(reason),
        },
    }
}

/// Returns the request with which a host that has the certificate of `node` asks the leader for its
/// registration. The simulator, which has no sockets, sends it on behalf of its new machines.
#[must_use]
pub fn registration_request(
    node: NodeId,
    address: Address,
    datacenter: Datacenter,
    zone: String,
) -> Request {
    let (node, datacenter) = (Some(node), Some(datacenter));
    let host = Host { ticket: 0, node, address, client_address: None, datacenter, zone, weight: 1 };
    Request::Inquire(Inquiry::Register(host).encode())
}

/// Registers a host. A repeated request cannot add a second member, because the log accepts each
/// address only once.
///
/// The certificate is the host's permission: it is either one for an ID that was never used, or
/// that of a candidate, which only a node issuer signs. The certificate of a current or former
/// member therefore cannot add a node.
async fn register(membership: &Membership, caller: &Caller, host: Host) -> Result<NodeId, String> {
    let Host { node: fixed, address, datacenter, zone, weight, .. } = host;
    if fixed != caller.node || (fixed.is_none() && caller.holder.name != CANDIDATE) {
        return Err("the certificate does not permit this registration".into());
    }
    let view = membership.cluster.view();
    if let Some(member) = view.members().iter().find(|member| member.address == address) {
        return Err(format!("{} is registered at {address}", member.id));
    }
    let datacenter = datacenter.map_or_else(|| view.default_datacenter(), Ok);
    let datacenter = datacenter.map_err(|error| error.to_string())?;
    let node = fixed.or_else(|| view.next_id()).ok_or("all node IDs are used")?;
    let command = MembershipCommand::Register { node, address, datacenter, zone, weight };
    membership.log.propose(command).await.map_err(|error| error.to_string())?;
    membership.cluster.failure_detector.request_pings();
    Ok(node)
}
