//! Runs a host without data as a candidate: answers the other hosts, surveys them, and carries out
//! the steps that [`decide`] returns.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_node::{
    membership::bootstrap::{
        Answer, Candidate, Contact, Host, Inquiry, Parameters, Response, Step, Survey, decide,
    },
    storage::directory::{DataDirectory, DirectoryError},
};
use atoll_ring::{Address, ClusterId, Epoch, Member, MemberState, NodeId, View};
use atoll_transport::{Caller, Handler, HandlerReply, Identity, Renewal};
use atoll_wire::{Envelope, ErrorCode, Failure, Request};
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::Instant, time::sleep};

use super::{
    FoundingObstacle, InitialGrants, Start,
    state::Stored,
    survey::{Report, Surveyor},
};
use crate::{
    config::{ConfigError, NodeConfig},
    listen,
    run::{CLOSE_TIMEOUT, NodeRunError, check_removed, founding::INITIAL_WRITERS},
};

/// The pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(200);

/// The time for which a candidate listens before it may found a cluster. A running member that no
/// `join` list names calls within this time; see [`member`](super::member).
const LISTEN_TIME: Duration = Duration::from_secs(5);

/// The time for which a founder keeps answering, so that the others can see its promise. Without
/// it, they would have to wait until it has started as a member.
const FOUNDING_DELAY: Duration = Duration::from_secs(1);

/// The interval at which an unchanged reason for waiting is logged again.
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The candidate's state, shared between its rounds and its listener.
struct Listener {
    state: Mutex<Candidate>,
    wildcard: ClusterId,
}

impl Listener {
    fn remember(&self, contact: Contact) {
        let known = &mut self.state.lock().known;
        if known.as_ref().is_none_or(|known| contact.cluster <= known.cluster) {
            *known = Some(contact);
        }
    }
}

impl Handler for Listener {
    fn node(&self) -> NodeId {
        NodeConfig::UNASSIGNED
    }

    fn cluster(&self) -> ClusterId {
        self.wildcard
    }

    fn epoch(&self) -> Epoch {
        Epoch(0)
    }

    fn handle(self: Arc<Self>, _: Caller, _: Envelope, request: Request) -> HandlerReply {
        let Request::Inquire(inquiry) = request else {
            let detail =
                "this host is not a member of a cluster yet; its log says what it waits for";
            let failure = Failure::refused(ErrorCode::Starting, detail);
            return Failure { retry_after_ms: 1000, ..failure }.into();
        };
        if let Ok(Inquiry::Expected { sender, .. }) = Inquiry::decode(&inquiry)
            && self.wildcard.matches(sender.cluster)
        {
            self.remember(sender);
        }
        HandlerReply::Ready(Response::Candidate(Box::new(self.state.lock().clone())).to_reply())
    }
}

/// Listens as a candidate until the host has founded or entered a cluster. `node` is its ID, if
/// that is already determined. The caller must hold the data directory's lock.
pub(super) async fn run(
    config: &NodeConfig,
    identity: &Identity,
    node: Option<NodeId>,
    wildcard: ClusterId,
    obstacle: Option<FoundingObstacle>,
    on_wait: &dyn Fn(&str),
) -> Result<Start, NodeRunError> {
    let address = listen::advertised(config, None).await;
    tracing::info!(%address, "the data directory is empty; looking for a cluster");
    let mut state = initial_state(config, node, address, wildcard)?;
    // An earlier promise remains valid, because the other founders may have kept theirs.
    if obstacle.is_some() {
        state.parameters = None;
    }
    let listener = Arc::new(Listener { state: Mutex::new(state), wildcard });
    let quic = listen::bind(config, identity, None).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(Renewal::new(quic.clone(), identity, None).run_with(|| {}));
    tasks.spawn({
        let quic = quic.clone();
        let listener = listener.clone();
        async move { quic.serve(listener).await }
    });
    let surveyor = Surveyor::new(quic.clone());
    let start = rounds(config, &listener, &surveyor, obstacle, on_wait).await;
    quic.close(CLOSE_TIMEOUT).await;
    tasks.shutdown().await;
    if let Err(error) = quic.release_ports() {
        tracing::warn!(%error, "the listen ports stay in use until all connections have ended");
    }
    start
}

fn initial_state(
    config: &NodeConfig,
    node: Option<NodeId>,
    address: Address,
    wildcard: ClusterId,
) -> Result<Candidate, DirectoryError> {
    let settings = &config.bootstrap;
    let has_served = DataDirectory::has_served(&config.data);
    let stored = Stored::load(&config.data)?;
    let (ticket, promise) = stored.promise.filter(|_| !has_served).unzip();
    Ok(Candidate {
        host: Host {
            ticket: ticket.unwrap_or_else(rand::random),
            node,
            address,
            client_address: config.advertise_clients.clone(),
            datacenter: settings.datacenter,
            zone: settings.zone.clone(),
            weight: settings.weight,
        },
        parameters: settings.expect.map(|expect| Parameters {
            expect,
            replicas: settings.replicas.clone(),
            partitions: settings.partitions.count(),
            wildcard,
            version: env!("CARGO_PKG_VERSION").into(),
        }),
        join: config.join.clone(),
        founders: Vec::new(),
        promise,
        known: stored.known,
    })
}

async fn rounds(
    config: &NodeConfig,
    listener: &Listener,
    surveyor: &Surveyor,
    obstacle: Option<FoundingObstacle>,
    on_wait: &dyn Fn(&str),
) -> Result<Start, NodeRunError> {
    let started = Instant::now();
    let mut logged = (String::new(), Instant::now());
    let save = |me: &Candidate| {
        let promise = me.promise.clone().map(|proposal| (me.host.ticket, proposal));
        Stored { promise, known: me.known.clone(), node: me.host.node }.save(&config.data)
    };
    let mut saved_cluster = None;
    loop {
        // The default depends on names that may not have resolved before.
        let address = listen::advertised(config, None).await;
        let before = {
            let mut me = listener.state.lock();
            if me.promise.is_none() && me.host.address != address {
                me.host.address = address;
                me.host.ticket = rand::random();
            }
            me.clone()
        };
        let (survey, mut reports) = surveyor.survey(&before).await;
        let mut me = listener.state.lock().clone(); // A member may have called in the meantime.
        #[expect(clippy::disallowed_methods, reason = "there is no cluster yet")]
        let now_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis();
        let new_cluster = (started.elapsed() >= LISTEN_TIME)
            .then(|| listener.wildcard.instance(now_ms, rand::random()));
        let reason = match decide(&me, &survey, new_cluster) {
            Step::Wait { reason, founders } => {
                listener.state.lock().founders = founders;
                match obstacle.as_ref().filter(|_| me.known.is_none() && me.promise.is_none()) {
                    Some(obstacle) if new_cluster.is_some() && is_alone(config, &me, &survey) => {
                        return Err(obstacle.to_error(&config.data));
                    }
                    Some(obstacle) => format!("{reason}. {}", obstacle.describe(&config.data)),
                    None => reason,
                }
            }
            step @ (Step::Promise(_) | Step::Withdraw) => {
                me.promise = match step {
                    Step::Promise(proposal) => Some(proposal),
                    _ => None,
                };
                match &me.promise {
                    // Every founder fails here, before any has promised an impossible cluster.
                    Some(proposal) => drop(proposal.view().map_err(cannot_found)?),
                    None => me.host.ticket = rand::random(),
                }
                save(&me)?;
                let mut state = listener.state.lock();
                state.host = me.host;
                state.promise = me.promise;
                continue;
            }
            Step::Found(proposal) => {
                let (node, _) = proposal
                    .members()
                    .find(|(_, host)| host.ticket == me.host.ticket)
                    .expect("a host promises only proposals that contain it");
                let cluster = proposal.cluster;
                let founders = proposal.founders.len();
                tracing::info!(%cluster, %node, founders, "founded the cluster");
                if founders > 1 {
                    sleep(FOUNDING_DELAY).await;
                }
                let view = proposal.view().map_err(cannot_found)?;
                let writers = INITIAL_WRITERS.map(|name| name.parse().expect("a valid name"));
                return Ok(Start::new(node, view, true, InitialGrants::Founding(writers.into())));
            }
            Step::Enter(contact) => {
                let report = reports.remove(&contact.cluster).expect("a member has answered");
                listener.remember(contact);
                match enter(config, &me, report, surveyor).await? {
                    Ok(start) => {
                        let mut me = listener.state.lock().clone();
                        me.host.node = Some(start.node);
                        save(&me)?;
                        if start.is_first {
                            let Start { cluster, node, .. } = start;
                            tracing::info!(%cluster, %node, "registered as a new member");
                        }
                        return Ok(start);
                    }
                    Err(reason) => reason,
                }
            }
        };
        let me = listener.state.lock().clone();
        let known_cluster = me.known.as_ref().map(|contact| contact.cluster);
        if known_cluster != saved_cluster {
            save(&me)?;
            saved_cluster = known_cluster;
        }
        on_wait(&reason);
        if reason != logged.0 || logged.1.elapsed() >= REPORT_INTERVAL {
            tracing::info!("{reason}");
            logged = (reason, Instant::now());
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// Returns true if the settings describe a single node, and `join` leads to no other host.
fn is_alone(config: &NodeConfig, me: &Candidate, survey: &Survey) -> bool {
    let leads_here = |answer: &Answer| {
        !answer.candidates.is_empty()
            && answer.candidates.iter().all(|other| other.host.ticket == me.host.ticket)
    };
    match config.bootstrap.expect {
        Some(expect) => expect == 1 && survey.0.values().all(leads_here),
        None => DataDirectory::has_served(&config.data) && survey.0.is_empty(),
    }
}

fn cannot_found(reason: String) -> ConfigError {
    ConfigError::Setting(format!("cannot found a cluster with these settings: {reason}"))
}

/// Takes the place of the member with this host's ID or address, or else registers a new member.
/// The inner error is a reason to wait.
async fn enter(
    config: &NodeConfig,
    me: &Candidate,
    Report { view, is_address_up }: Report,
    surveyor: &Surveyor,
) -> Result<Result<Start, String>, NodeRunError> {
    let cluster = view.cluster();
    let address = &me.host.address;
    let member = match me.host.node {
        Some(node) => check_removed(&view, node).map(|()| view.member(node))?,
        None => match find_own_member(config, me, &view, surveyor).await {
            Ok(member) => member,
            Err(reason) => return Ok(Err(reason)),
        },
    };
    // If the ID is known, another member that was last registered at this address is irrelevant.
    let is_address_up = is_address_up
        && (me.host.node.is_none() || member.is_some_and(|member| member.address == *address));
    Ok(match member.map(|member| (member.id, member.state)) {
        Some((node, MemberState::Dead)) => {
            Err(format!("waiting for the removal of {node}, which was declared dead at {address}"))
        }
        Some((node, _)) if is_address_up => Err(format!(
            "waiting for {node} to be reported as down; if it is running, give this host another \
             `advertise` address"
        )),
        Some((node, _)) => {
            tracing::warn!(%cluster, %node, "this host is a member whose data directory was lost");
            Ok(Start::new(node, view, false, InitialGrants::Stored))
        }
        None if me.host.datacenter.is_none() && view.default_datacenter().is_err() => {
            let choices = view.datacenter_names(view.member_datacenters());
            let reason = format!(
                "the cluster has several datacenters: set `datacenter` to one of {choices}, or to \
                 a new name"
            );
            return Err(ConfigError::Setting(reason).into());
        }
        None => {
            let registered = surveyor.register(me, &view).await;
            registered.map(|(node, view)| Start::new(node, view, true, InitialGrants::FromPeers))
        }
    })
}

/// Returns the member whose address is this host's or leads to it. The error is a reason to wait.
async fn find_own_member<'a>(
    config: &NodeConfig,
    me: &Candidate,
    view: &'a View,
    surveyor: &Surveyor,
) -> Result<Option<&'a Member>, String> {
    let own = &me.host.address;
    if let Some(member) = view.members().iter().find(|member| member.address == *own) {
        let is_stable =
            own.name().is_some() || !config.is_advertise_guessed || config.join.contains(own);
        if !is_stable {
            check_others_present(member, view, surveyor).await?;
        }
        return Ok(Some(member));
    }
    let mut silent_name = None;
    for (member, answer) in view.members().iter().zip(surveyor.query_members(view, own).await) {
        if answer.candidates.iter().any(|other| other.host.ticket == me.host.ticket) {
            return Ok(Some(member));
        }
        let is_silent = answer.candidates.is_empty() && answer.members.is_empty();
        if is_silent && member.address.name().is_some() && member.state != MemberState::Dead {
            silent_name = Some(member);
        }
    }
    // The name may be this host's own, with a DNS record that has not been updated yet.
    match silent_name.filter(|_| config.is_advertise_guessed && !config.join.contains(own)) {
        Some(Member { id, address, .. }) => Err(format!(
            "waiting for {address} to respond, because this host could be {id}; to add it as a new \
             member now, set `advertise`"
        )),
        None => Ok(None),
    }
}

/// Checks that every member except `member` responds at its registered address. Otherwise the IP
/// addresses may have been reassigned: this host could be one of the absent members, and taking the
/// ID of `member` would lock out a replica that still has its data. The error is a reason to wait.
async fn check_others_present(
    member: &Member,
    view: &View,
    surveyor: &Surveyor,
) -> Result<(), String> {
    let Member { id, address, .. } = member;
    for (other, answer) in view.members().iter().zip(surveyor.query_members(view, address).await) {
        let is_present = answer.members.iter().any(|contact| contact.address == other.address);
        if other.id != *id && other.state != MemberState::Dead && !is_present {
            return Err(format!(
                "waiting for {} to return, because this host has the last IP address of {id} but \
                 could be either node; to replace one of them now, set `node` to its ID",
                other.id
            ));
        }
    }
    Ok(())
}
