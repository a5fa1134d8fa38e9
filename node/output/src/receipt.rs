//! Who answered, and what the answer stands for; and the steps of a traced request.

use atoll_client::{NodeId, Outcome, Promise, Receipt, Trace};
use serde::Serialize;

use crate::object;

/// The JSON of a write's receipt.
pub fn of_write(receipt: &Receipt) -> impl Serialize + use<> {
    document(receipt, Some(receipt.durable_needed))
}

/// The JSON of a read's receipt.
pub fn of_read(receipt: &Receipt) -> impl Serialize + use<> {
    document(receipt, None)
}

fn document(receipt: &Receipt, durable_needed: Option<u8>) -> impl Serialize + use<> {
    let name = |node: &u32| NodeId(*node).to_string();
    let names = |nodes: &[u32]| nodes.iter().map(name).collect::<Vec<_>>();
    let replicas = receipt.replicas.iter().map(|replica| {
        object! {
            node: name(&replica.node),
            ?stands_in_for: replica.stands_in_for.as_ref().map(name),
            outcome: replica.outcome.word(),
            ?ms: answered(replica.outcome).then(|| f64::from(replica.micros) / 1000.0),
        }
    });
    object! {
        epoch: receipt.epoch.0,
        coordinator: name(&receipt.coordinator),
        n: receipt.n,
        needed: receipt.needed,
        owners_needed: receipt.owners_needed,
        ?durable_needed: durable_needed,
        promise: receipt.promise().word(),
        ?meets: match receipt.promise() {
            Promise::Strict { meets } => Some(meets),
            Promise::Eventual | Promise::Linearizable => None,
        },
        ?revision: receipt.agreed.as_ref().map(|agreed| agreed.revision),
        ?ballot: receipt.agreed.as_ref().map(|agreed| ballot(agreed.ballot)),
        ?round_trips: receipt.agreed.as_ref().map(|agreed| agreed.round_trips),
        replicas: replicas.collect::<Vec<_>>(),
        hinted: names(&receipt.hinted),
        unhinted: names(&receipt.unhinted),
        repaired: names(&receipt.repaired),
        ?trace: receipt.trace.as_deref().map(trace),
    }
}

/// A ballot in short: era, round, node.
pub fn ballot(ballot: atoll_paxos::Ballot) -> String {
    format!("{}.{}.{}", ballot.era, ballot.round, ballot.node)
}

/// Whether the time in a report is that of an answer.
pub fn answered(outcome: Outcome) -> bool {
    match outcome {
        Outcome::Durable
        | Outcome::Written
        | Outcome::Current
        | Outcome::Behind
        | Outcome::Corrupt
        | Outcome::Refused
        | Outcome::KnowsNothing
        | Outcome::HintsFull
        | Outcome::InDoubt => true,
        Outcome::NotAsked | Outcome::Pending | Outcome::Down | Outcome::Silent => false,
    }
}

/// The JSON of a trace.
fn trace(trace: &Trace) -> impl Serialize + use<> {
    let name = |node: u32| NodeId(node).to_string();
    let steps = trace.steps.iter().map(|step| {
        object! {
            node: name(step.node),
            micros: step.micros,
            // never changes its meaning; the words may
            number: step.deed.number(),
            step: step.deed.words(),
            ?peer: step.peer.map(name),
        }
    });
    let untraced: Vec<String> = trace.untraced.iter().map(|node| name(*node)).collect();
    object! {
        steps: steps.collect::<Vec<_>>(),
        ?untraced: (!untraced.is_empty()).then_some(untraced),
        ?left_out: (trace.left_out != 0).then_some(trace.left_out),
    }
}
