//! The text of the receipt of a read with a staleness bound.

use atoll_client::{Receipt, Staleness};

use super::{RequestClass, describe_guarantee, explain_guarantee};

/// Splits a receipt into its proven age and the receipt of the strict read to which it refers.
fn split(receipt: &Receipt) -> (Staleness, Receipt) {
    let mut strict = receipt.clone();
    (strict.staleness.take().expect("a bounded read has a proven age"), strict)
}

/// States the proven age and the writes that the bound covers.
pub(super) fn describe(receipt: &Receipt) -> String {
    let (Staleness { bound_ms, age_micros, from_one_replica }, strict) = split(receipt);
    let source = if from_one_replica { "one replica" } else { "several replicas" };
    let age_ms = age_micros.div_ceil(100) as f64 / 10.0;
    format!(
        "bounded: at most {age_ms:.1} ms stale (bound {bound_ms} ms), from {source}; as of then {}",
        describe_guarantee(RequestClass::Read, &strict)
    )
}

/// Explains how the age was proven.
pub(super) fn explain(receipt: &Receipt) -> String {
    let (staleness, strict) = split(receipt);
    let quorum = explain_guarantee(RequestClass::Read, &strict);
    match staleness.age_micros {
        0 => quorum,
        _ => format!("{quorum}; the other owners responded in advance, through their change logs"),
    }
}
