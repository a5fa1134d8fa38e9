//! Compact encoding of the moves of a topology change, which every node fetches after a commit.
//!
//! ```text
//!   1 byte   format number
//!   varint   number of moves
//!   varint   number of owners per target, plus 1; 0 if the targets differ in length
//!   varint   ID of the common node (one that is in most targets), plus 1; 0 if there is none
//!   for each move:
//!     varint   partition number minus that of the previous move
//!     varint   number of owners; present only if the targets differ in length
//!     varint   slot of the common node, plus 1, or 0; present only if there is a common node
//!     varint   for each other slot, the ID of its owner
//! ```
//!
//! A join moves one slot of each affected partition to the same node, whose ID is stored only once.
//! With 1000 nodes and 32,768 partitions, a join moves about 100 partitions and takes 0.8 KB
//! instead of 1.2 KB. Unchanged owners are included, because entries are also stored and displayed
//! without the view that they were planned for.
//!
//! Human-readable formats, such as plan files and histories, use plain maps.

use std::collections::BTreeMap;

use itertools::Itertools;
use serde::de::{DeserializeOwned, Deserializer};
use serde::{Serialize as _, Serializer};

use crate::encoding::{EncodedVisitor, RingDecodeError, strip_format};
use crate::placement::REPLICAS_MAX;
use crate::token::PARTITIONS_MAX;
use crate::{NodeId, Partition, bounded};

/// The target owners of each moving partition.
pub(crate) type Targets = BTreeMap<Partition, Vec<NodeId>>;

/// The format number, which is the first byte of the encoding.
const FORMAT: u8 = 1;

/// Serializes as a map in human-readable formats and as compact bytes otherwise.
pub(crate) fn serialize<S: Serializer>(
    targets: &Targets,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    if serializer.is_human_readable() {
        targets.serialize(serializer)
    } else {
        serializer.serialize_bytes(&encode(targets))
    }
}

/// Deserializes the output of [`serialize`].
pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Targets, D::Error> {
    if deserializer.is_human_readable() {
        bounded::wanted(deserializer)
    } else {
        deserializer
            .deserialize_bytes(EncodedVisitor { expected: "encoded partition moves", decode })
    }
}

fn encode(targets: &Targets) -> Vec<u8> {
    let mut out = vec![FORMAT];
    write_varint(&mut out, targets.len() as u64);
    let mut lengths = targets.values().map(Vec::len);
    let first = lengths.next();
    let length = first.filter(|first| lengths.all(|length| length == *first));
    write_varint(&mut out, length.map_or(0, |length| length as u64 + 1));
    let common = common_node(targets);
    write_varint(&mut out, common.map_or(0, |node| u64::from(node.0) + 1));
    let mut last = 0;
    for (partition, target) in targets {
        write_varint(&mut out, u64::from(partition.0 - last));
        last = partition.0;
        if length.is_none() {
            write_varint(&mut out, target.len() as u64);
        }
        let slot = common.and_then(|node| target.iter().position(|owner| *owner == node));
        if common.is_some() {
            write_varint(&mut out, slot.map_or(0, |slot| slot as u64 + 1));
        }
        let others = target.iter().enumerate().filter(|(index, _)| Some(*index) != slot);
        others.for_each(|(_, owner)| write_varint(&mut out, u64::from(owner.0)));
    }
    out
}

/// Returns the node that occurs in more than half of the targets, if any. Below that threshold,
/// encoding its slot costs more than it saves.
fn common_node(targets: &Targets) -> Option<NodeId> {
    let (count, &node) = targets.values().flatten().sorted().dedup_with_count().max()?;
    (2 * count > targets.len()).then_some(node)
}

fn decode(bytes: &[u8]) -> Result<Targets, RingDecodeError> {
    let rest = &mut strip_format(bytes, FORMAT)?;
    let moves: u32 = read_varint(rest)?;
    if moves > PARTITIONS_MAX {
        return Err(RingDecodeError::Damaged);
    }
    let length = read_varint::<u64>(rest)?.checked_sub(1);
    let common = match read_varint::<u64>(rest)?.checked_sub(1) {
        Some(id) => Some(NodeId(u32::try_from(id).map_err(|_| RingDecodeError::Damaged)?)),
        None => None,
    };
    let mut last = None;
    let mut targets = Targets::new();
    for _ in 0..moves {
        let step: u16 = read_varint(rest)?;
        let is_duplicate = last.is_some() && step == 0;
        let index = last.unwrap_or(0_u16).checked_add(step).filter(|_| !is_duplicate);
        let partition = Partition(index.ok_or(RingDecodeError::Damaged)?);
        last = index;
        let length = match length {
            Some(length) => length,
            None => read_varint::<u64>(rest)?,
        };
        let slot = match common {
            Some(_) => read_varint::<u64>(rest)?.checked_sub(1),
            None => None,
        };
        if length > u64::from(REPLICAS_MAX) || slot.is_some_and(|slot| slot >= length) {
            return Err(RingDecodeError::Damaged);
        }
        let owner = |index: u64| match common {
            Some(node) if Some(index) == slot => Ok(node),
            Some(_) | None => Ok(NodeId(read_varint(rest)?)),
        };
        targets.insert(partition, (0..length).map(owner).collect::<Result<_, RingDecodeError>>()?);
    }
    if !rest.is_empty() {
        return Err(RingDecodeError::Damaged);
    }
    Ok(targets)
}

/// Appends a varint.
fn write_varint(out: &mut Vec<u8>, number: u64) {
    postcard::to_extend(&number, out).expect("writing to memory does not fail");
}

/// Removes a varint from the front of `rest`.
fn read_varint<T: DeserializeOwned>(rest: &mut &[u8]) -> Result<T, RingDecodeError> {
    let (number, remaining) =
        postcard::take_from_bytes(rest).map_err(|_| RingDecodeError::Damaged)?;
    *rest = remaining;
    Ok(number)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn targets(rows: &[(u16, &[u32])]) -> Targets {
        let row = |(index, ids): &(u16, &[u32])| {
            (Partition(*index), ids.iter().map(|id| NodeId(*id)).collect())
        };
        rows.iter().map(row).collect()
    }

    /// The encoding must not change, or stored entries become unreadable. A new encoding needs a
    /// new format number.
    #[test]
    fn encoding_matches_golden_bytes() {
        let check = |rows: &[(u16, &[u32])], bytes: &[u8]| {
            assert_eq!(encode(&targets(rows)), bytes, "{rows:?}");
            assert_eq!(decode(bytes), Ok(targets(rows)));
        };
        check(&[], &[1, 0, 0, 0]);
        // n9 joins in the second slot, in the first slot, and not at all in the third move.
        let join: &[(u16, &[u32])] = &[(3, &[1, 9, 2]), (4, &[9, 3, 4]), (300, &[5, 6, 7])];
        check(join, &[1, 3, 4, 10, 3, 2, 1, 2, 1, 1, 3, 4, 0xa8, 2, 0, 5, 6, 7]);
        // There is no common node, and the owner lists differ in length.
        check(&[(0, &[1, 2]), (1, &[3])], &[1, 2, 0, 0, 0, 2, 1, 2, 1, 1, 3]);
    }

    /// Truncated input, trailing bytes, duplicate partitions, out-of-range slots and excessive
    /// counts are rejected.
    #[test]
    fn malformed_bytes_are_rejected() {
        let good = encode(&targets(&[(3, &[1, 9, 2]), (4, &[9, 1, 3])]));
        for length in 0..good.len() {
            assert_eq!(decode(&good[..length]), Err(RingDecodeError::Damaged), "{length}");
        }
        assert_eq!(decode(&[&good[..], &[0]].concat()), Err(RingDecodeError::Damaged));
        assert_eq!(
            decode(&[&[2], &good[1..]].concat()),
            Err(RingDecodeError::Format { format: 2 })
        );
        for bad in [
            &[1, 2, 2, 0, 3, 1, 0, 1][..],                     // partition 3 twice
            &[1, 1, 2, 2, 3, 2, 1],                            // second slot of a single owner
            &[1, 1, 18, 0, 3],                                 // 17 owners
            &[1, 0xff, 0xff, 0x7f, 2, 0, 1],                   // 2 million moves
            &[1, 1, 2, 0xff, 0xff, 0xff, 0xff, 0xff, 1, 0, 1], // an id of 40 bits
            &[1, 2, 2, 0, 0xff, 0xff, 3, 1, 1, 1],             // partition 65,536
        ] {
            assert_eq!(decode(bad), Err(RingDecodeError::Damaged), "{bad:?}");
        }
        for index in 0..good.len() {
            for bit in 0..8 {
                let mut damaged = good.clone();
                damaged[index] ^= 1 << bit;
                let _ = decode(&damaged); // may succeed or fail, but must not panic
            }
        }
    }

    proptest! {
        /// Any targets survive a round trip, including those that a view would reject.
        #[test]
        fn arbitrary_targets_round_trip(
            rows in prop::collection::btree_map(
                any::<u16>(),
                prop::collection::vec(prop_oneof![0..4_u32, any::<u32>()], 0..=16),
                0..40,
            ),
        ) {
            let targets: Targets = rows
                .into_iter()
                .map(|(index, ids)| (Partition(index), ids.into_iter().map(NodeId).collect()))
                .collect();
            prop_assert_eq!(decode(&encode(&targets)), Ok(targets));
        }
    }
}
