//! Formats the receipt of a request: the replica responses and the guarantee achieved.
//!
//! The receipt is one line below the result, or one line per replica with `-v`. See
//! [`crate::terminal::failure`] for failed requests and `steps` for traces.

use std::collections::BTreeMap;

use atoll_client::{
    FieldChange,
    Guarantee::{Bounded, Downgraded, Eventual, Linearizable, LocalStrict, Strict},
    NodeId, Operation, Receipt, ReplicaOutcome, ReplicaReport, Staleness, View,
};
use atoll_output::{
    explain::ms,
    receipt::{ballot, is_response},
};
use itertools::Itertools;

use crate::terminal::{
    output::{self, OutputFormat},
    steps,
};

mod datacenters;

pub use atoll_output::receipt::{for_read, for_write};

pub use crate::terminal::failure::failure;

/// The options for printing a result and its receipt.
#[derive(Clone, Default)]
pub struct OutputOptions {
    /// The output format.
    pub format: OutputFormat,
    /// True to print one line per replica.
    pub verbose: bool,
    /// The zone of each member, for verbose output.
    pub zones: BTreeMap<u32, String>,
}

impl OutputOptions {
    /// Creates the options, taking the zones from `view`.
    pub fn new(format: OutputFormat, verbose: bool, view: &View) -> Self {
        let zones =
            view.members().iter().map(|member| (member.id.0, member.zone.clone())).collect();
        OutputOptions { format, verbose, zones }
    }
}

/// Returns the lines for stderr with the replica responses, the guarantee and any trace. JSON
/// output includes this information in the document instead.
pub fn notes(class: RequestClass, receipt: &Receipt, options: &OutputOptions) -> Vec<String> {
    let guarantee = describe_guarantee(class, receipt);
    let reason = explain_guarantee(class, receipt.achieved().as_ref().unwrap_or(receipt));
    notes_with(guarantee, &reason, receipt, options)
}

/// Like [`notes`], for a page of rows, which has no single revision and never uses a fallback.
pub fn notes_for_page(receipt: &Receipt, output_options: &OutputOptions) -> Vec<String> {
    let guarantee = match receipt.guarantee() {
        Linearizable => "linearizable for each row and each absence",
        Eventual if receipt.achieved().is_none() => {
            "eventual: can miss recent writes (see --strict and -r)"
        }
        _ => return notes(RequestClass::Read, receipt, output_options),
    };
    let reason = format!("{} of {} owners had to respond", receipt.needed, receipt.n);
    notes_with(guarantee.into(), &reason, receipt, output_options)
}

/// Returns the lines that follow a page of a query. Its receipt lists the scanned members.
pub fn notes_for_query(receipt: &Receipt, output_options: &OutputOptions) -> Vec<String> {
    let guarantee = match receipt.guarantee() {
        Eventual => "eventual: can miss recent writes (see --strict and -r)".into(),
        _ => describe_guarantee(RequestClass::Read, receipt),
    };
    let Receipt { needed, n, .. } = receipt;
    let reason = format!("{needed} of {n} owners of every partition had to respond");
    notes_with(guarantee, &reason, receipt, output_options)
}

fn notes_with(
    guarantee: String,
    why: &str,
    receipt: &Receipt,
    options: &OutputOptions,
) -> Vec<String> {
    let mut lines = Vec::new();
    match options.format {
        OutputFormat::Json => return Vec::new(),
        _ if options.verbose => {
            lines.extend(replica_lines(receipt, &options.zones));
            lines.push(format!("{guarantee}: {why}"));
        }
        OutputFormat::Table => lines.extend([line(receipt), guarantee]),
        OutputFormat::Plain => {}
    }
    if let Some(trace) = &receipt.trace {
        lines.extend(steps::lines(trace));
    }
    lines.into_iter().map(output::dim).collect()
}

/// Returns one line per replica: node, zone, role, outcome and latency.
fn replica_lines(receipt: &Receipt, zones: &BTreeMap<u32, String>) -> Vec<String> {
    let rows = receipt
        .replicas
        .iter()
        .map(|replica| {
            let role = match replica.fallback_for {
                Some(owner) if owner == replica.node => "owner (recovering)".into(),
                Some(owner) => format!("fallback for {}", NodeId(owner)),
                None => "owner".into(),
            };
            let time = if is_response(replica.outcome) {
                format!("{:.1} ms", ms(replica.micros))
            } else {
                "-".into()
            };
            let zone = zones.get(&replica.node).map_or("?".into(), String::clone);
            let zone = match receipt.datacenter_of(replica.node) {
                Some(datacenter) => format!("{datacenter}/{zone}"),
                None => zone,
            };
            let outcome = replica.outcome.as_str().into();
            [NodeId(replica.node).to_string(), zone, role, outcome, time]
        })
        .collect_vec();
    let width =
        |column: usize| rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
    let [a, b, c, d, e] = std::array::from_fn(width);
    let mut lines =
        vec![format!("{} coordinated at epoch {}", coordinator(receipt), receipt.epoch)];
    for [node, zone, role, outcome, time] in &rows {
        lines.push(format!("  {node:a$}  {zone:b$}  {role:c$}  {outcome:d$}  {time:>e$}"));
    }
    lines.extend(hints_and_repairs(receipt).map(|rest| format!("  {rest}")));
    lines
}

/// Explains why the request has its guarantee.
fn explain_guarantee(request_class: RequestClass, receipt: &Receipt) -> String {
    let Receipt { n, needed, owners_needed, durable_needed, .. } = *receipt;
    let (this_request, other_request) = if request_class.writes() {
        ("acknowledged this write", "serve a read")
    } else {
        ("served this read", "acknowledged a write")
    };
    let clauses = receipt.datacenters.as_deref().map(datacenters::describe_clauses);
    let mut reason = match receipt.guarantee() {
        LocalStrict { .. } => clauses.unwrap_or_default(),
        Strict { .. } | Eventual if clauses.is_some() => clauses.unwrap_or_default(),
        Strict { overlaps_with } => format!(
            "{owners_needed} + {overlaps_with} > {n}, so the {owners_needed} of {n} owners that \
             {this_request} overlap with any {overlaps_with} that {other_request}"
        ),
        Eventual => {
            format!("{needed} of {n} responses were required, and none had to come from an owner")
        }
        Bounded => explain(receipt),
        Downgraded => "the other replicas were down, or slower than --downgrade-after".into(),
        Linearizable => {
            let consensus = receipt.consensus.as_ref();
            let trips = consensus.map_or(0, |consensus| consensus.round_trips);
            let round_trips =
                if trips == 1 { "1 round trip" } else { &format!("{trips} round trips") };
            match consensus {
                // A key that was never written has neither a value nor a ballot.
                Some(consensus) if request_class.writes() || consensus.revision > 0 => format!(
                    "a majority of the {n} owners has it on disk (ballot {}, {round_trips})",
                    ballot(consensus.ballot)
                ),
                _ => format!("a majority of the {n} owners responded ({round_trips})"),
            }
        }
    };
    if request_class.writes() && durable_needed < needed {
        reason.push_str(&format!(
            "; only {durable_needed} of the {needed} acknowledgements had to be fsynced (--dw), so \
             a cluster-wide power failure may lose the write"
        ));
    }
    reason
}

/// Describes the guarantee that the request achieved.
pub fn describe_guarantee(request_class: RequestClass, receipt: &Receipt) -> String {
    if let Some(strict) = receipt.achieved() {
        let achieved = describe_guarantee(request_class, &strict);
        let (_, overlap) = achieved.split_once(": ").unwrap_or_default();
        return format!("eventual: only owners responded; {overlap}");
    }
    if let Some(text) = datacenters::describe_guarantee(request_class, receipt) {
        return text;
    }
    match receipt.guarantee() {
        LocalStrict { datacenter, .. } => format!("local-strict in {datacenter}"),
        Strict { overlaps_with } if request_class.writes() => {
            format!("strict: visible to every read from {}", owners(overlaps_with))
        }
        Strict { overlaps_with } => {
            format!("strict: reflects every write acknowledged by {}", owners(overlaps_with))
        }
        Bounded => describe(receipt),
        Downgraded => {
            let counts = |it: &&ReplicaReport| {
                matches!(it.outcome, ReplicaOutcome::Current | ReplicaOutcome::Behind)
            };
            let received = receipt.replicas.iter().filter(counts).count();
            let needed = receipt.needed;
            format!("downgraded: returned with {received} of the {needed} required responses")
        }
        Linearizable => {
            let revision = receipt.consensus.as_ref().map_or(0, |consensus| consensus.revision);
            format!(
                "linearizable, revision {revision}: every later read returns this revision or a \
                 newer one"
            )
        }
        Eventual => {
            "eventual: fallbacks may substitute for owners (use --strict to count only owners)"
                .into()
        }
    }
}

fn owners(count: u8) -> String {
    if count == 1 { "an owner".into() } else { format!("{count} owners") }
}

/// Formats a receipt as one line, e.g. `n2 coordinated: n2 durable 0.4 ms, n5 pending`.
pub fn line(receipt: &Receipt) -> String {
    let replicas = match receipt.datacenters.as_deref() {
        Some(datacenters) => datacenters::describe_replicas(receipt, datacenters),
        None => receipt.replicas.iter().map(describe_replica).join(", "),
    };
    let rest = hints_and_repairs(receipt).map_or_default(|rest| format!("; {rest}"));
    format!("{} coordinated: {replicas}{rest}", coordinator(receipt))
}

/// Names the coordinator, with its datacenter if the cluster has several.
fn coordinator(receipt: &Receipt) -> String {
    let place =
        receipt.datacenter_of(receipt.coordinator).map_or_default(|name| format!(" in {name}"));
    format!("{}{place}", NodeId(receipt.coordinator))
}

/// Describes one replica's response, e.g. `n4 for n2 durable 0.9 ms`.
fn describe_replica(replica: &ReplicaReport) -> String {
    let node = match replica.fallback_for {
        Some(owner) if owner == replica.node => format!("{} (recovering)", NodeId(owner)),
        Some(owner) => format!("{} for {}", NodeId(replica.node), NodeId(owner)),
        None => NodeId(replica.node).to_string(),
    };
    let outcome = replica.outcome.as_str();
    if is_response(replica.outcome) {
        format!("{node} {outcome} {:.1} ms", ms(replica.micros))
    } else {
        format!("{node} {outcome}")
    }
}

/// Describes the hints and read repairs that the request caused.
fn hints_and_repairs(receipt: &Receipt) -> Option<String> {
    let parts = [
        ("hints stored for", &receipt.hinted),
        ("hint limit reached for", &receipt.unhinted),
        ("repairing", &receipt.repaired),
    ];
    let text = parts
        .iter()
        .filter(|(_, nodes)| !nodes.is_empty())
        .map(|(label, nodes)| format!("{label} {}", names(nodes)))
        .join("; ");
    (!text.is_empty()).then_some(text)
}

/// Formats node IDs as a comma-separated list of names.
pub fn names(nodes: &[u32]) -> String {
    output::list(nodes.iter().copied().map(NodeId))
}

/// The class of a request, which determines the retry advice in its error message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RequestClass {
    /// A read.
    #[default]
    Read,
    /// A read of a strong key, whose quorum cannot be changed.
    StrongRead,
    /// A put or delete. A retry may create siblings.
    Write,
    /// An increment. A retry may count twice.
    Increment,
    /// An increment with an operation ID. A retry counts once.
    IdempotentIncrement,
    /// An idempotent CRDT operation.
    Idempotent,
    /// A write to a strong key. A retry with the same operation ID is applied once.
    StrongWrite,
    /// A transaction on several strong keys.
    Transact,
}

impl RequestClass {
    /// Classifies a write, given whether it has an operation ID.
    pub fn for_operation(operation: &Operation, has_operation_id: bool) -> Self {
        match operation {
            Operation::Put { .. } | Operation::Clear => RequestClass::Write,
            _ if has_increment(operation) && has_operation_id => RequestClass::IdempotentIncrement,
            _ if has_increment(operation) => RequestClass::Increment,
            Operation::Increment(_)
            | Operation::Add(_)
            | Operation::Remove(_)
            | Operation::Enable
            | Operation::Disable
            | Operation::Raise(_)
            | Operation::Touch
            | Operation::Update(_) => RequestClass::Idempotent,
        }
    }

    /// Returns true if the request modifies data.
    pub fn writes(self) -> bool {
        !matches!(self, RequestClass::Read | RequestClass::StrongRead)
    }
}

/// Returns true if the operation contains an increment.
fn has_increment(operation: &Operation) -> bool {
    match operation {
        Operation::Increment(_) => true,
        Operation::Update(changes) => changes.iter().any(
            |(_, change)| matches!(change, FieldChange::Change(operation) if has_increment(operation)),
        ),
        _ => false,
    }
}

// The text of the receipt of a read with a staleness bound.

/// Splits a receipt into its proven age and the receipt of the strict read to which it refers.
fn split(receipt: &Receipt) -> (Staleness, Receipt) {
    let mut strict = receipt.clone();
    (strict.staleness.take().expect("a bounded read has a proven age"), strict)
}

/// States the proven age and the writes that the bound covers.
fn describe(receipt: &Receipt) -> String {
    let (Staleness { bound_ms, age_micros, from_one_replica }, strict) = split(receipt);
    let source = if from_one_replica { "one replica" } else { "several replicas" };
    let age_ms = age_micros.div_ceil(100) as f64 / 10.0;
    format!(
        "bounded: at most {age_ms:.1} ms stale (bound {bound_ms} ms), from {source}; as of then {}",
        describe_guarantee(RequestClass::Read, &strict)
    )
}

/// Explains how the age was proven.
fn explain(receipt: &Receipt) -> String {
    let (staleness, strict) = split(receipt);
    let quorum = explain_guarantee(RequestClass::Read, &strict);
    match staleness.age_micros {
        0 => quorum,
        _ => format!("{quorum}; the other owners responded in advance, through their change logs"),
    }
}

#[cfg(test)]
mod tests {
    use atoll_client::ReplicaOutcome;
    use atoll_ring::Epoch;

    use super::*;

    fn receipt(owners_needed: u8) -> Receipt {
        let replica_report = |node, fallback_for, outcome, micros| ReplicaReport {
            node,
            fallback_for,
            outcome,
            micros,
        };
        Receipt {
            downgraded: false,
            epoch: Epoch(7),
            coordinator: 2,
            n: 3,
            needed: 2,
            owners_needed,
            durable_needed: 1,
            replicas: vec![
                replica_report(2, None, ReplicaOutcome::Durable, 1900),
                replica_report(31, None, ReplicaOutcome::Down, 0),
                replica_report(4, Some(31), ReplicaOutcome::Durable, 12_340),
            ],
            hinted: vec![31],
            unhinted: vec![],
            repaired: vec![],
            trace: None,
            consensus: None,
            staleness: None,
            datacenters: None,
        }
    }

    #[test]
    fn bounded_read_reports_its_proven_age_and_the_writes_that_it_covers() {
        let staleness =
            atoll_client::Staleness { bound_ms: 200, age_micros: 87_310, from_one_replica: true };
        let receipt = Receipt { staleness: Some(staleness), ..receipt(2) };
        assert_eq!(
            describe_guarantee(RequestClass::Read, &receipt),
            "bounded: at most 87.4 ms stale (bound 200 ms), from one replica; as of then strict: \
             reflects every write acknowledged by 2 owners"
        );
    }

    #[test]
    fn verbose_receipt_has_one_aligned_line_per_replica() {
        let zones = BTreeMap::from([(2, "east".into()), (4, "west".into())]);
        let lines = replica_lines(&receipt(0), &zones);
        assert_eq!(
            lines,
            [
                "n2 coordinated at epoch 7",
                "  n2   east  owner             durable   1.9 ms",
                "  n31  ?     owner             down           -",
                "  n4   west  fallback for n31  durable  12.3 ms",
                "  hints stored for n31",
            ]
        );
    }

    #[test]
    fn guarantee_explanation_states_quorum_overlap_and_durability() {
        let strict = explain_guarantee(RequestClass::Read, &receipt(2));
        assert!(strict.starts_with("2 + 2 > 3"), "{strict}");
        let eventual = explain_guarantee(RequestClass::Idempotent, &receipt(0));
        assert!(eventual.contains("none had to come from an owner"), "{eventual}");
        assert!(eventual.contains("only 1 of the 2 acknowledgements had to be fsynced"));
    }
}
