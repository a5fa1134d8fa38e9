//! The replication and durability guarantees of a store, as comparable numbers.

use std::fmt;

use serde::Serialize;

/// The guarantees of a store's responses, as reported by the server.
///
/// ```text
///   copies ≥ acked_by ≥ fsynced_by          3 ≥ 2 ≥ 1: 3 replicas, 2 acknowledge, 1 fsyncs
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct StoreGuarantee {
    /// The server version.
    pub version: String,
    /// The replication factor.
    pub copies: u32,
    /// Replicas that have a put when it is acknowledged.
    pub acked_by: u32,
    /// Replicas that have fsynced a put when it is acknowledged.
    pub fsynced_by: u32,
    /// Replicas that take part in a read.
    pub read_from: u32,
    /// Additional information that the numbers do not express.
    pub note: Option<String>,
}

impl StoreGuarantee {
    /// Returns the differences that make put or get results incomparable with those of `other`. The
    /// replication factor is always compared, because each replica adds a write.
    pub fn differences(&self, other: &StoreGuarantee, puts: bool, gets: bool) -> Vec<String> {
        let compared = [
            (true, "replicas", self.copies, other.copies),
            (puts, "acknowledge a put", self.acked_by, other.acked_by),
            (puts, "fsync a put", self.fsynced_by, other.fsynced_by),
            (gets, "take part in a get", self.read_from, other.read_from),
        ];
        let differ = compared
            .into_iter()
            .filter(|(is_relevant, _, own, other_value)| *is_relevant && own != other_value);
        differ
            .map(|(_, label, own, other_value)| format!("{own} {label}, not {other_value}"))
            .collect()
    }
}

/// Formats the durability mode: `2 of 3, fsynced on 1`.
impl fmt::Display for StoreGuarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StoreGuarantee { copies, acked_by, fsynced_by, .. } = self;
        match *fsynced_by {
            0 => write!(f, "{acked_by} of {copies}, in memory"),
            all if all == *acked_by => write!(f, "{acked_by} of {copies}, fsynced"),
            some => write!(f, "{acked_by} of {copies}, fsynced on {some}"),
        }
    }
}
