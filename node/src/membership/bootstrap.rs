//! The messages with which a host without data founds or enters a cluster, and a member's answers.
//!
//! Such a host is a *candidate*. [`decide`] contains its logic, and `node/process` performs the
//! I/O. `docs/internals/membership.md` describes the protocol.
//!
//! Any node certificate may send them. They are the tail of an [`InquiryMessage`], in postcard.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use atoll_ring::{
    Address, ClusterId, Datacenter, MEMBERS_MAX, Member, MemberState, MembershipCommand, NodeId,
    Partitions, ReplicaCounts, Replicas, View,
};
use atoll_transport::{Caller, holder::CANDIDATE};
use atoll_wire::{ErrorCode, Failure, Reply, Request, membership::InquiryMessage, to_postcard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::membership::Membership;
#[cfg(test)]
mod model;

/// A random number that stands for one candidate's offer to found a cluster. A candidate promises
/// at most one proposal per ticket. A restart without a promise, a wipe or a withdrawal replaces
/// it.
pub type Ticket = u128;

/// The settings on which all founders must agree.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parameters {
    pub expect: u32,
    pub replicas: Option<ReplicaCounts>,
    pub partitions: u32,
    /// Derived from the cluster secret.
    pub wildcard: ClusterId,
    /// Each founder computes the initial placement, so all must run the same code.
    pub version: String,
}

/// A host as a future member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Host {
    pub ticket: Ticket,
    /// The ID, if the certificate or the settings determine it.
    pub node: Option<NodeId>,
    pub address: Address,
    pub client_address: Option<Address>,
    /// `None` means the only datacenter of an existing cluster, or the default in a new one.
    pub datacenter: Option<Datacenter>,
    pub zone: String,
    pub weight: u32,
}

/// A proposed cluster. It is founded once every founder has promised it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    pub cluster: ClusterId,
    pub parameters: Parameters,
    /// Sorted by address.
    pub founders: Vec<Host>,
}

/// The replica count in each datacenter of a new cluster, unless that has fewer founders.
const DEFAULT_REPLICAS: u8 = 3;

impl Proposal {
    /// Returns each founder with its ID. Founders without one take the lowest unused IDs in order.
    pub fn members(&self) -> impl Iterator<Item = (NodeId, &Host)> {
        let mut unused =
            (1..).map(NodeId).filter(|id| self.founders.iter().all(|host| host.node != Some(*id)));
        self.founders.iter().map(move |host| {
            (host.node.or_else(|| unused.next()).expect("the sequence is infinite"), host)
        })
    }

    /// Computes the initial view. The error is a human-readable reason.
    pub fn view(&self) -> Result<View, String> {
        let members: Vec<Member> = self
            .members()
            .map(|(id, host)| Member {
                id,
                incarnation: 0,
                address: host.address.clone(),
                client_address: host.client_address.clone(),
                datacenter: host.datacenter.unwrap_or_default(),
                zone: host.zone.clone(),
                weight: host.weight,
                state: MemberState::Active,
            })
            .collect();
        let replicas = match &self.parameters.replicas {
            Some(counts) => counts.for_new_cluster(&members).map_err(|error| error.to_string())?,
            None => members.iter().fold(Replicas::default(), |mut counts, member| {
                let count = counts.0.entry(member.datacenter).or_default();
                *count = DEFAULT_REPLICAS.min(*count + 1);
                counts
            }),
        };
        let partitions = Partitions::new(self.parameters.partitions).map_err(|e| e.to_string())?;
        Ok(View::create_with(self.cluster, partitions, &replicas, members)
            .map_err(|error| error.to_string())?
            .0)
    }
}

/// A cluster and the advertised address of one of its members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    pub cluster: ClusterId,
    pub address: Address,
}

impl Contact {
    /// Returns true if this cluster was founded before another one with the same credentials.
    pub fn precedes(&self, other: ClusterId) -> bool {
        self.cluster.wildcard() == other.wildcard() && self.cluster < other
    }
}

/// The state of a candidate, all of which it reports to the others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Candidate {
    pub host: Host,
    /// `None` if it must not found a cluster.
    pub parameters: Option<Parameters>,
    pub join: Vec<Address>,
    /// The founders that its last survey found. Empty if it cannot found a cluster yet.
    pub founders: Vec<Ticket>,
    /// Stored on disk with the ticket before it is reported.
    pub promise: Option<Proposal>,
    /// The oldest cluster that it has heard from. Stored on disk.
    pub known: Option<Contact>,
}

/// A request of the bootstrap protocol.
#[derive(Debug, Serialize, Deserialize)]
pub enum Inquiry {
    /// Asks for the receiver's state on behalf of the host that advertises this address.
    State(Address),
    /// Tells the receiver that the sender's cluster expects a member at `address`.
    Expected { sender: Contact, address: Address },
    /// Asks the leader of the membership log to register a new member.
    Register(Host),
}

/// The response to an [`Inquiry`].
#[derive(Debug, Serialize, Deserialize)]
pub enum Response {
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
    pub fn encode(&self) -> InquiryMessage {
        InquiryMessage { message: to_postcard(self).into() }
    }

    pub fn decode(request: &InquiryMessage) -> Result<Inquiry, Failure> {
        postcard::from_bytes(&request.message)
            .map_err(|_| Failure::refused(ErrorCode::Malformed, "cannot decode the inquiry"))
    }
}

impl Response {
    pub fn to_reply(&self) -> Reply {
        Reply::Inquired(InquiryMessage { message: to_postcard(self).into() })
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
    let cluster = &membership.cluster;
    let view = cluster.view();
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
    let host = Host {
        ticket: 0,
        node: Some(node),
        address,
        client_address: None,
        datacenter: Some(datacenter),
        zone,
        weight: 1,
    };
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
    let datacenter = datacenter
        .map_or_else(|| view.default_datacenter(), Ok)
        .map_err(|error| error.to_string())?;
    let node = fixed.or_else(|| view.next_id()).ok_or("all node IDs are used")?;
    let command = MembershipCommand::Register { node, address, datacenter, zone, weight };
    membership.log.propose(command).await.map_err(|error| error.to_string())?;
    membership.cluster.failure_detector.request_pings();
    Ok(node)
}

// The decisions of a candidate, as a pure function of its state and a survey of the other hosts.
//
// A candidate works in rounds. It queries the addresses that [`Survey::pending`] returns until
// there are none, calls [`decide`], and applies the result. Only its own rounds change its
// promise, so every answer in a survey is newer than that promise.

/// The maximum number of addresses in one survey. A larger set never founds a cluster.
const ADDRESSES_MAX: usize = 2 * MEMBERS_MAX;

/// The responses from one address. A name may resolve to several hosts.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    pub candidates: Vec<Candidate>,
    pub members: Vec<Contact>,
    /// The reason that the name did not resolve, or that one of its hosts did not respond.
    pub failure: Option<String>,
}

/// The answers of one round.
#[derive(Clone, Debug, Default)]
pub struct Survey(pub BTreeMap<Address, Answer>);

/// The result of a round.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Start another round. `founders` is the new value of [`Candidate::founders`].
    Wait { reason: String, founders: Vec<Ticket> },
    /// Store this promise on disk.
    Promise(Proposal),
    /// Delete any promise from the disk and draw a new ticket.
    Withdraw,
    /// Start as a founder of the promised cluster.
    Found(Proposal),
    /// Become a new or recovering member of this cluster, a member of which has answered.
    Enter(Contact),
}

impl Survey {
    /// Returns the addresses that remain to be queried in this round.
    pub fn pending(&self, me: &Candidate) -> Vec<Address> {
        let mut addresses = self.listed(me).0;
        let founders = me.promise.iter().flat_map(|proposal| &proposal.founders);
        addresses.extend(founders.map(|founder| &founder.address));
        addresses.extend(me.known.iter().map(|contact| &contact.address));
        addresses.retain(|address| **address != me.host.address && !self.0.contains_key(address));
        addresses.into_iter().take(ADDRESSES_MAX.saturating_sub(self.0.len())).cloned().collect()
    }

    /// Returns the transitive closure of the `join` lists: its addresses, and the other candidates
    /// that answered there. The advertised address of each candidate counts as listed.
    fn listed<'a>(&'a self, me: &'a Candidate) -> (BTreeSet<&'a Address>, Vec<&'a Candidate>) {
        let mut addresses = BTreeSet::new();
        let mut candidates = BTreeMap::new();
        let mut queue: Vec<&Address> = me.join.iter().collect();
        while let Some(address) = queue.pop() {
            if *address == me.host.address || !addresses.insert(address) {
                continue;
            }
            for other in self.0.get(address).into_iter().flat_map(|answer| &answer.candidates) {
                if other.host.ticket != me.host.ticket {
                    queue.extend(other.join.iter().chain([&other.host.address]));
                    candidates.insert(other.host.ticket, other);
                }
            }
        }
        (addresses, candidates.into_values().collect())
    }

    fn candidates(&self) -> impl Iterator<Item = &Candidate> {
        self.0.values().flat_map(|answer| &answer.candidates)
    }

    /// Describes an address that has not answered completely. A host that advertises a name is the
    /// only one behind it, so the name's other addresses (for example IPv6) need not respond.
    fn silence(&self, address: &Address) -> Option<String> {
        let Some(answer) = self.0.get(address) else {
            return Some(format!("{address} (too many addresses)"));
        };
        let has_owner = answer.candidates.iter().any(|other| other.host.address == *address);
        answer.failure.as_ref().filter(|_| !has_owner).map(|reason| format!("{address} ({reason})"))
    }
}

fn wait(reason: String) -> Step {
    Step::Wait { reason, founders: Vec::new() }
}

/// Decides the next step from a complete survey. `new_cluster` is an unused ID for a proposal, or
/// `None` while the members of an existing cluster may not have noticed this candidate yet.
pub fn decide(me: &Candidate, survey: &Survey, new_cluster: Option<ClusterId>) -> Step {
    let members = survey.0.values().flat_map(|answer| &answer.members);
    let answered = members.min_by_key(|contact| contact.cluster);
    // Of equal elements `min_by_key` returns the first, so a member that answered is preferred.
    let oldest = answered.into_iter().chain(&me.known).min_by_key(|contact| contact.cluster);
    match (oldest, &me.promise) {
        (Some(contact), Some(promise)) if contact.cluster == promise.cluster => {
            Step::Found(promise.clone())
        }
        (Some(contact), _) if Some(contact) == answered => Step::Enter(contact.clone()),
        (Some(Contact { cluster, address }), _) => wait(format!(
            "waiting for a member of cluster {cluster}, last seen at {address}; if that cluster \
             is lost for good, empty the data directory"
        )),
        (None, Some(promise)) => follow_promise(me, promise, survey),
        (None, None) => match founders(me, survey) {
            Err(reason) => wait(reason),
            Ok(founders) => agree(me, &founders, new_cluster),
        },
    }
}

/// Founds the promised cluster if all founders have promised it. Withdraws if one never will, but
/// only after all have answered, because a silent one may have founded the cluster.
fn follow_promise(me: &Candidate, promise: &Proposal, survey: &Survey) -> Step {
    let mut silent = Vec::new();
    let mut undecided = Vec::new();
    let mut is_refused = false;
    for founder in promise.founders.iter().filter(|founder| founder.ticket != me.host.ticket) {
        let same = survey.candidates().find(|other| other.host.ticket == founder.ticket);
        let successor = || survey.candidates().find(|other| other.host.address == founder.address);
        let address = founder.address.to_string();
        match same.or_else(successor) {
            // That candidate is about to become a member, or waits for one.
            Some(other) if other.known.is_some() => silent.push(address),
            Some(other) if other.promise.as_ref() == Some(promise) => {}
            Some(other) if other.promise.is_none() && same.is_some() => undecided.push(address),
            Some(_) => is_refused = true,
            None => silent.push(address),
        }
    }
    if silent.is_empty() && is_refused {
        return Step::Withdraw;
    }
    silent.extend(undecided);
    if silent.is_empty() {
        return Step::Found(promise.clone());
    }
    wait(format!("waiting for {} to confirm cluster {}", silent.join(", "), promise.cluster))
}

/// Returns the candidates with which this one may found a cluster, including itself and sorted by
/// address, or the reason why it cannot found one.
fn founders<'a>(me: &'a Candidate, survey: &'a Survey) -> Result<Vec<&'a Candidate>, String> {
    let (addresses, mut all) = survey.listed(me);
    let silent: Vec<String> = addresses.iter().filter_map(|to| survey.silence(to)).collect();
    let Some(parameters) = &me.parameters else {
        let detail =
            if silent.is_empty() { "no listed host is one".into() } else { silent.join(", ") };
        return Err(format!("waiting for a member of the cluster: {detail}"));
    };
    if !silent.is_empty() {
        return Err(format!("waiting for {}", silent.join(", ")));
    }
    all.push(me);
    all.sort_by_key(|candidate| (&candidate.host.address, candidate.host.ticket));
    for (index, other) in all.iter().enumerate() {
        let Host { ticket, node, address, .. } = &other.host;
        let is_there = |answer: &Answer| answer.candidates.iter().any(|c| c.host.ticket == *ticket);
        let earlier = || all[..index].iter().map(|candidate| &candidate.host);
        if other.known.is_some() || other.parameters.is_none() {
            return Err(format!(
                "waiting for {address}, which waits for an existing cluster; its log says why"
            ));
        } else if other.parameters.as_ref() != Some(parameters) {
            return Err(format!(
                "waiting for {address}, which differs in `bootstrap_expect`, `replicas`, \
                 `partitions`, the cluster secret or the version of Atoll"
            ));
        } else if earlier().any(|host| host.address == *address) {
            return Err(format!("several hosts advertise {address}; set `advertise` on each"));
        } else if let Some(node) = node.filter(|_| earlier().any(|host| host.node == *node)) {
            return Err(format!(
                "several hosts have the ID {node}; each needs its own certificate"
            ));
        } else if *ticket != me.host.ticket && !survey.0.get(address).is_some_and(is_there) {
            return Err(format!("a host advertises {address}, but another one answers there"));
        }
    }
    if all.len() < parameters.expect as usize {
        let found = all.len();
        let expect = parameters.expect;
        return Err(format!("waiting for {expect} hosts, but `join` leads to only {found}"));
    }
    Ok(all)
}

/// Promises a proposal that has exactly these founders. The first of them makes the proposal, once
/// all have found the same founders.
fn agree(me: &Candidate, founders: &[&Candidate], new_cluster: Option<ClusterId>) -> Step {
    let (Some(cluster), Some(parameters)) = (new_cluster, me.parameters.clone()) else {
        return wait("waiting briefly for members of an existing cluster to call".into());
    };
    let hosts: Vec<Host> = founders.iter().map(|founder| founder.host.clone()).collect();
    let mut promises = founders.iter().filter_map(|founder| founder.promise.as_ref());
    if let Some(proposal) = promises.find(|proposal| proposal.founders.contains(&me.host)) {
        return if proposal.founders == hosts {
            Step::Promise(proposal.clone())
        } else {
            Step::Withdraw
        };
    }
    let tickets: Vec<Ticket> = hosts.iter().map(|host| host.ticket).collect();
    let disagrees = |other: &&&Candidate| {
        other.host != me.host && (other.promise.is_some() || other.founders != tickets)
    };
    let reason = match founders.iter().find(disagrees) {
        Some(other) => format!("waiting for {} to agree on the founders", other.host.address),
        None if hosts[0] != me.host => format!("waiting for a proposal from {}", hosts[0].address),
        None => return Step::Promise(Proposal { cluster, parameters, founders: hosts }),
    };
    Step::Wait { reason, founders: tickets }
}
