//! What clients want of strong keys: to put on condition, to count, to see.

use atoll_antientropy::{Increment, Operation};
use atoll_paxos::Condition;
use bytes::Bytes;

use crate::history::{
    Op,
    strong::{If, Says, Wish},
};

/// What a client was told last of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    /// The revision.
    pub revision: u64,
    /// The value; none, if there was none.
    pub value: Option<i64>,
}

impl Seen {
    /// What an answer tells of the key as it is now.
    #[must_use]
    pub fn told(op: Op, wish: Wish, says: &Says) -> Option<Seen> {
        match *says {
            Says::Found { revision, value } => Some(Seen { revision, value }),
            Says::Done { revision, sum, .. } => {
                let own = matches!(wish, Wish::Put(_)).then(|| op.cast_signed());
                Some(Seen { revision, value: sum.or(own) })
            }
            Says::Met { .. }
            | Says::NotMet { .. }
            | Says::Outdated
            | Says::Failed { .. }
            | Says::Silence => None,
        }
    }
}

/// Draws what is wanted of a key. `below` gives a random number below the one it is given.
pub fn wish(is_counted: bool, seen: Option<Seen>, mut below: impl FnMut(u64) -> u64) -> Wish {
    if below(1000) < 350 {
        return Wish::Get;
    }
    if is_counted {
        return Wish::Add([1, 1, 2][below(3) as usize]);
    }
    let only_if = match (below(10), seen) {
        (0..=2, Some(seen)) => If::Revision(seen.revision),
        (3, Some(Seen { value: Some(value), .. })) => If::Value(value),
        (4 | 5, _) => If::Absent,
        _ => If::Always,
    };
    if below(1000) < 200 { Wish::Delete(only_if) } else { Wish::Put(only_if) }
}

/// Draws what a transaction wants of a key.
pub fn part(is_counted: bool, seen: Option<Seen>, below: impl FnMut(u64) -> u64) -> Wish {
    match (wish(is_counted, seen, below), seen) {
        (Wish::Get, Some(seen)) => Wish::Check(If::Revision(seen.revision)),
        (Wish::Get, None) => Wish::Check(If::Always),
        (wish, _) => wish,
    }
}

/// The wish of an operation as it is sent; none, if it changes nothing.
pub fn change(op: i64, wish: Wish) -> Option<Operation> {
    Some(match wish {
        Wish::Get | Wish::Check(_) => return None,
        Wish::Put(_) => Operation::Put { value: bytes(op), expires_ms: None },
        Wish::Delete(_) => Operation::Clear,
        Wish::Add(by) => Operation::Increment(Increment::Once(by)),
    })
}

/// What must be so for it.
pub fn condition(wish: Wish) -> Condition {
    let only_if = match wish {
        Wish::Put(only_if) | Wish::Delete(only_if) | Wish::Check(only_if) => only_if,
        Wish::Get | Wish::Add(_) => If::Always,
    };
    match only_if {
        If::Always => Condition::None,
        If::Revision(revision) => Condition::Revision(revision),
        If::Absent => Condition::Absent,
        If::Value(value) => Condition::value(&bytes(value)),
    }
}

/// A number as it is put. Some are long: they begin with zeros.
fn bytes(number: i64) -> Bytes {
    let width = [0, 0, 40, 1000, 8000][number.rem_euclid(5) as usize];
    format!("{number:0width$}").into()
}

/// The number that a value stands for.
///
/// # Panics
/// If it is none: nobody else writes these keys.
pub fn number(value: &[u8]) -> i64 {
    let text = std::str::from_utf8(value).ok();
    text.and_then(|text| text.parse().ok()).expect("clients write numbers")
}
