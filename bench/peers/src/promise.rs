//! What a store's answers stand for, in numbers that can be compared.

use std::fmt;

use serde::Serialize;

/// What a store promises with an answer, as far as the server itself tells.
///
/// ```text
///   copies ≥ acked_by ≥ fsynced_by          3 ≥ 2 ≥ 1: of three copies two have an acknowledged put, one has it fsynced
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Promise {
    /// The server's own version.
    pub version: String,
    /// Copies of each value in the end.
    pub copies: u32,
    /// Copies that have a put when it is acknowledged.
    pub acked_by: u32,
    /// Of those, how many have it on stable storage.
    pub fsynced_by: u32,
    /// Copies that take part in a read.
    pub read_from: u32,
    /// What the numbers leave out, if there is something.
    pub beside: Option<String>,
}

impl Promise {
    /// What makes figures of puts, or of gets, incomparable with those of another promise; empty if they are like with
    /// like. How many copies there are in the end is no promise but a cost, and is compared too: one more copy is one
    /// more write.
    pub fn differences(&self, other: &Promise, puts: bool, gets: bool) -> Vec<String> {
        let compared = [
            (true, "copies", self.copies, other.copies),
            (puts, "have a put when it is acknowledged", self.acked_by, other.acked_by),
            (puts, "have fsynced it", self.fsynced_by, other.fsynced_by),
            (gets, "take part in a get", self.read_from, other.read_from),
        ];
        let differ = compared.into_iter().filter(|(counts, _, own, its)| *counts && own != its);
        differ.map(|(_, what, own, its)| format!("{own} {what}, not {its}")).collect()
    }
}

/// The durability mode: `2 of 3 copies, fsynced on 1`.
impl fmt::Display for Promise {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Promise { copies, acked_by, fsynced_by, .. } = self;
        match *fsynced_by {
            0 => write!(f, "{acked_by} of {copies}, in memory"),
            all if all == *acked_by => write!(f, "{acked_by} of {copies}, fsynced"),
            some => write!(f, "{acked_by} of {copies}, fsynced on {some}"),
        }
    }
}
