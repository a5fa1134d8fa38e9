//! `explain`: what would happen to a request, from the view, from who is up and from measured latencies. Nothing is sent.

use atoll_ring::{NodeId, Owners};
use atoll_wire::{Explain, Explained, Failure, Health, Replica, Reply};

use crate::{
    coordinate::{Coordinator, fallbacks::Fallbacks, quorum},
    replica::place::Place,
    request::{Due, failed, peer_latency::Leg},
};

/// What this node knows of a key's place.
///
/// `is_in_doubt` returns true for a peer that has reported possible data loss.
pub(crate) fn explain(
    coordinator: &Coordinator,
    asked: &Explain,
    due: Due,
    is_in_doubt: impl Fn(NodeId) -> bool,
) -> Reply {
    match explained(coordinator, asked, due, is_in_doubt) {
        Ok(explained) => Reply::Explained(Box::new(explained)),
        Err(failure) => failed(failure),
    }
}

fn explained(
    coordinator: &Coordinator,
    asked: &Explain,
    due: Due,
    is_in_doubt: impl Fn(NodeId) -> bool,
) -> Result<Explained, Failure> {
    let place = Place::of(&coordinator.replica, due.bucket, asked.key.clone())?;
    let quorum = quorum(&asked.quorum, &place)?;
    let owners = place.owners(quorum.n());
    let fallbacks = Fallbacks::of(&place).all();
    let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect::<Vec<u32>>();
    let (old, joining) = match owners {
        Owners::One(set) => (ids(set), None),
        Owners::Joint { old, new } => (ids(old), Some(ids(new))),
    };
    let all = owners.all().into_iter().chain(fallbacks.iter().copied());
    Ok(Explained {
        node: coordinator.cluster.id.0,
        token: place.token().0,
        partition: place.partition.0,
        changed_in: place.view.last_changed(place.partition).0,
        quorum,
        bucket_n: place.bucket_n(),
        owners: old,
        joining,
        places: all.map(|replica| of(coordinator, &place, replica, is_in_doubt(replica))).collect(),
        fallbacks: ids(&fallbacks),
    })
}

/// One of the nodes, as it is seen from here.
fn of(coordinator: &Coordinator, place: &Place, replica: NodeId, in_doubt: bool) -> Replica {
    let measured = |leg| coordinator.peer_latencies.of(replica, leg);
    let member = place.view.member(replica);
    let (health, round_trip_micros) = match replica == coordinator.cluster.id {
        true if coordinator.replica.doubt.covers(&place.row)
            || coordinator.replica.quarantine.covers(&place.row) =>
        {
            (Health::InDoubt, 0)
        }
        true => (Health::Up, 0),
        false => match coordinator.cluster.failure_detector.health(replica) {
            (Health::Up, time) if in_doubt => (Health::InDoubt, time),
            seen => seen,
        },
    };
    Replica {
        node: replica.0,
        zone: member.map(|member| member.zone.clone()).unwrap_or_default(),
        health,
        round_trip_micros,
        fetch: measured(Leg::Fetch),
        written: measured(Leg::Written),
        durable: measured(Leg::Durable),
    }
}
