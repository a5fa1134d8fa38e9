//! Valid random histories pass, and each injected anomaly is detected.

#![expect(
    clippy::ptr_arg,
    reason = "all anomalies share one signature, including those that neither add nor remove an event"
)]

use std::collections::BTreeSet;

use atoll_check::{
    FailureEffect, HistoryEvent, Op, Property, RegisterOperation, RegisterReplica, RegisterReply,
};
use proptest::prelude::*;

use crate::{
    model::{ModelConfig, SplitMix64, history},
    verdict, violated,
};

fn model_config(seed: u64) -> ModelConfig {
    ModelConfig { seed, operations: 80, keys: 2, clients: 4, is_sequential: false }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    /// The checker reports no false violations.
    #[test]
    fn valid_histories_pass(seed: u64) {
        let verdict = verdict(&history(model_config(seed)));
        prop_assert!(verdict.has_final_state && verdict.is_clean(), "{:#?}", verdict.violations);
    }

    /// Each anomaly that can be injected is reported under the right property.
    #[test]
    fn injected_anomalies_are_detected(seed: u64) {
        let valid = history(model_config(seed));
        for anomaly in ANOMALIES {
            let mut tampered = valid.clone();
            if (anomaly.inject)(&mut tampered, &mut SplitMix64(seed)).is_some() {
                let verdict = verdict(&tampered);
                prop_assert!(
                    violated(&verdict).contains(&anomaly.violates),
                    "{}: {:#?}", anomaly.name, verdict.violations
                );
            }
        }
    }
}

/// Ensures that the property test above does not pass vacuously.
#[test]
fn every_anomaly_applies_to_many_histories() {
    for anomaly in ANOMALIES {
        let applicable = (0..200)
            .filter(|seed| {
                (anomaly.inject)(&mut history(model_config(*seed)), &mut SplitMix64(*seed))
                    .is_some()
            })
            .count();
        assert!(applicable >= 20, "{}: in {applicable} of 200", anomaly.name);
    }
}

/// A way to tamper with a history. `inject` returns `None` if the history has no suitable event.
struct Anomaly {
    name: &'static str,
    violates: Property,
    inject: fn(&mut Vec<HistoryEvent>, &mut SplitMix64) -> Option<()>,
}

const ANOMALIES: &[Anomaly] = &[
    Anomaly {
        name: "an acknowledged value is dropped",
        violates: Property::NoLostWrites,
        inject: drop_value,
    },
    Anomaly {
        name: "a replaced value is revived",
        violates: Property::NoResurrection,
        inject: resurrect_value,
    },
    Anomaly {
        name: "the dot of a delete is dropped",
        violates: Property::DotsRetained,
        inject: drop_delete_dot,
    },
    Anomaly {
        name: "two writes share a dot",
        violates: Property::DotsUnique,
        inject: duplicate_dot,
    },
    Anomaly {
        name: "a value is read with another dot",
        violates: Property::DotsUnique,
        inject: swap_dot,
    },
    Anomaly {
        name: "an observed write is reported as not applied",
        violates: Property::ErrorsAccurate,
        inject: report_as_not_applied,
    },
    Anomaly {
        name: "an unwritten value is read",
        violates: Property::NoPhantom,
        inject: add_phantom_value,
    },
    Anomaly {
        name: "a quorum read returns nothing",
        violates: Property::ReadsSeeWrites,
        inject: empty_quorum_read,
    },
    Anomaly {
        name: "a receipt is inaccurate",
        violates: Property::ReceiptsAccurate,
        inject: falsify_receipt,
    },
    Anomaly {
        name: "one owner misses a value",
        violates: Property::Convergence,
        inject: drop_value_on_one_owner,
    },
    Anomaly {
        name: "one owner has an extra dot",
        violates: Property::Convergence,
        inject: extend_one_context,
    },
    Anomaly {
        name: "one owner has nothing",
        violates: Property::Convergence,
        inject: clear_one_record,
    },
    Anomaly {
        name: "one record is corrupt",
        violates: Property::Convergence,
        inject: corrupt_one_record,
    },
    Anomaly { name: "a non-owner has a copy", violates: Property::Convergence, inject: add_orphan },
    Anomaly { name: "a hint is left", violates: Property::Convergence, inject: add_hint },
];

fn drop_value(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let (acked, observed) = (acknowledged(events), observed_by_writers(events));
    let alive = alive(events).into_iter();
    let dropped = pick(alive.filter(|op| acked.contains(op) && !observed.contains(op)), rng)?;
    for record in replicas(events) {
        record.values.retain(|(value, _)| *value != dropped);
    }
    Some(())
}

/// Restores a value that an acknowledged write superseded.
fn resurrect_value(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let acked = acknowledged(events);
    let used: BTreeSet<Op> = events
        .iter()
        .filter_map(|event| match event {
            HistoryEvent::Begin { op, context_from, .. } if acked.contains(op) => *context_from,
            _ => None,
        })
        .collect();
    let observed = events.iter().filter_map(|event| match event {
        HistoryEvent::End { op, reply: RegisterReply::Found { values, .. }, .. }
            if used.contains(op) =>
        {
            values.first().map(|pair| (*op, *pair))
        }
        _ => None,
    });
    let (read, pair) = pick(observed, rng)?;
    let key = key_of(events, read);
    replicas(events).filter(|record| record.key == key).for_each(|record| record.values.push(pair));
    Some(())
}

fn drop_delete_dot(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let deletes: BTreeSet<Op> = events
        .iter()
        .filter_map(|event| match event {
            HistoryEvent::Begin { op, operation: RegisterOperation::Delete, .. } => Some(*op),
            _ => None,
        })
        .collect();
    let acked = events.iter().filter_map(|event| match event {
        HistoryEvent::End { op, reply: RegisterReply::Stored { dot, .. }, .. }
            if deletes.contains(op) =>
        {
            Some((*op, *dot))
        }
        _ => None,
    });
    let (op, (node, incarnation, counter)) = pick(acked, rng)?;
    let key = key_of(events, op);
    for record in replicas(events).filter(|record| record.key == key) {
        record.context.retain(|span| *span != (node, incarnation, counter - 1, counter));
    }
    Some(())
}

fn duplicate_dot(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let acked: Vec<Op> = acknowledged(events).into_iter().collect();
    let first = pick(acked.iter().copied(), rng)?;
    let key = key_of(events, first);
    let others: Vec<Op> =
        acked.into_iter().filter(|op| *op != first && key_of(events, *op) == key).collect();
    let other = pick(others.into_iter(), rng)?;
    let first_dot = events.iter().find_map(|event| match event {
        HistoryEvent::End { op, reply: RegisterReply::Stored { dot, .. }, .. } if *op == first => {
            Some(*dot)
        }
        _ => None,
    })?;
    for event in events.iter_mut() {
        if let HistoryEvent::End { op, reply: RegisterReply::Stored { dot, .. }, .. } = event
            && *op == other
        {
            *dot = first_dot;
        }
    }
    Some(())
}

fn swap_dot(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let acked = acknowledged(events);
    let reads = events.iter_mut().filter_map(|event| match event {
        HistoryEvent::End { reply: RegisterReply::Found { values, .. }, .. } => {
            values.iter_mut().find(|(value, _)| acked.contains(value))
        }
        _ => None,
    });
    pick(reads, rng)?.1 = (9, 9, 9);
    Some(())
}

fn report_as_not_applied(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let surviving: BTreeSet<Op> = alive(events);
    let ends = events.iter_mut().filter_map(|event| match event {
        HistoryEvent::End { op, reply: reply @ RegisterReply::Failed { .. }, .. }
            if surviving.contains(op) =>
        {
            Some(reply)
        }
        _ => None,
    });
    *pick(ends, rng)? =
        RegisterReply::Failed { effect: FailureEffect::NotApplied, code: "refused".into() };
    Some(())
}

fn add_phantom_value(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let reads = events.iter_mut().filter_map(|event| match event {
        HistoryEvent::End { reply: RegisterReply::Found { values, .. }, .. } => Some(values),
        _ => None,
    });
    pick(reads, rng)?.push((1_000_000, (9, 9, 9)));
    Some(())
}

/// Empties a quorum read that follows a quorum put which was never superseded.
fn empty_quorum_read(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let strict: BTreeSet<Op> = events
        .iter()
        .filter_map(|event| match event {
            HistoryEvent::Begin { op, levels, .. } if levels.n == 3 && levels.owners >= 2 => {
                Some(*op)
            }
            _ => None,
        })
        .collect();
    let (alive, observed) = (alive(events), observed_by_writers(events));
    let mut written_keys: BTreeSet<String> = BTreeSet::new();
    let mut candidates = BTreeSet::new();
    for event in events.iter() {
        match event {
            HistoryEvent::End { op, reply: RegisterReply::Stored { .. }, .. }
                if strict.contains(op) && alive.contains(op) && !observed.contains(op) =>
            {
                written_keys.insert(key_of(events, *op));
            }
            HistoryEvent::Begin { op, key, operation: RegisterOperation::Get, .. }
                if strict.contains(op) && written_keys.contains(key) =>
            {
                candidates.insert(*op);
            }
            _ => {}
        }
    }
    let reads = events.iter_mut().filter_map(|event| match event {
        HistoryEvent::End { op, reply: RegisterReply::Found { values, .. }, .. }
            if candidates.contains(op) =>
        {
            Some(values)
        }
        _ => None,
    });
    pick(reads, rng)?.clear();
    Some(())
}

fn falsify_receipt(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let receipts = events.iter_mut().filter_map(|event| match event {
        HistoryEvent::End { reply: RegisterReply::Stored { receipt_error, .. }, .. } => {
            Some(receipt_error)
        }
        _ => None,
    });
    *pick(receipts, rng)? = Some("shows too few owners".into());
    Some(())
}

fn drop_value_on_one_owner(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    pick(replicas(events).filter(|record| !record.values.is_empty()), rng)?.values.pop();
    Some(())
}

fn extend_one_context(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    pick(replicas(events), rng)?.context.push((9, 1, 0, 1));
    Some(())
}

fn clear_one_record(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let record = pick(replicas(events).filter(|record| !record.context.is_empty()), rng)?;
    (record.values, record.context) = (Vec::new(), Vec::new());
    Some(())
}

fn corrupt_one_record(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    pick(replicas(events), rng)?.readable = false;
    Some(())
}

fn add_orphan(events: &mut Vec<HistoryEvent>, rng: &mut SplitMix64) -> Option<()> {
    let mut copy = pick(replicas(events), rng)?.clone();
    (copy.node, copy.owner) = (4, false);
    events.push(HistoryEvent::Replica(copy));
    Some(())
}

fn add_hint(events: &mut Vec<HistoryEvent>, _rng: &mut SplitMix64) -> Option<()> {
    events.push(HistoryEvent::Hints { node: 2, count: 1 });
    Some(())
}

fn pick<T>(candidates: impl Iterator<Item = T>, rng: &mut SplitMix64) -> Option<T> {
    let mut candidates: Vec<T> = candidates.collect();
    (!candidates.is_empty())
        .then(|| candidates.swap_remove(rng.below(candidates.len() as u64) as usize))
}

fn acknowledged(events: &[HistoryEvent]) -> BTreeSet<Op> {
    let acked = events.iter().filter_map(|event| match event {
        HistoryEvent::End { op, reply: RegisterReply::Stored { .. }, .. } => Some(*op),
        _ => None,
    });
    acked.collect()
}

/// Returns the values that writers had observed. A write without a response may have superseded
/// them.
fn observed_by_writers(events: &[HistoryEvent]) -> BTreeSet<Op> {
    let context_sources = events.iter().filter_map(|event| match event {
        HistoryEvent::Begin { context_from, .. } => *context_from,
        _ => None,
    });
    let used: BTreeSet<Op> = context_sources.collect();
    let mut observed = BTreeSet::new();
    for event in events {
        match event {
            HistoryEvent::End { op, reply: RegisterReply::Stored { .. }, .. }
                if used.contains(op) =>
            {
                observed.insert(*op);
            }
            HistoryEvent::End { op, reply: RegisterReply::Found { values, .. }, .. }
                if used.contains(op) =>
            {
                observed.extend(values.iter().map(|(value, _)| *value));
            }
            _ => {}
        }
    }
    observed
}

fn alive(events: &[HistoryEvent]) -> BTreeSet<Op> {
    let records = events.iter().filter_map(|event| match event {
        HistoryEvent::Replica(record) => Some(&record.values),
        _ => None,
    });
    records.flatten().map(|(value, _)| *value).collect()
}

fn replicas(events: &mut [HistoryEvent]) -> impl Iterator<Item = &mut RegisterReplica> {
    events.iter_mut().filter_map(|event| match event {
        HistoryEvent::Replica(record) => Some(record),
        _ => None,
    })
}

fn key_of(events: &[HistoryEvent], wanted: Op) -> String {
    let keys = events.iter().find_map(|event| match event {
        HistoryEvent::Begin { op, key, .. } if *op == wanted => Some(key.clone()),
        _ => None,
    });
    keys.expect("the operation has started")
}
