//! Deserialization of length-limited collections.
//!
//! Serde reads a whole list before it can be validated, and an empty nested list takes one byte in
//! the input but 24 bytes in memory. The tables of a view are therefore limited to their maximum
//! valid length during deserialization.

use std::collections::BTreeMap;
use std::fmt;
use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::{Deserializer, Error as _, MapAccess, SeqAccess, Visitor};

use crate::{NodeId, Partition, PartitionMove, REPLICAS_MAX};

/// The owners of one partition.
#[derive(Deserialize)]
#[serde(transparent)]
struct OwnerList(#[serde(deserialize_with = "owners")] Vec<NodeId>);

/// Deserializes a list of at most `MAX` entries.
///
/// # Errors
/// Fails at the first entry beyond the limit, or if an entry is invalid.
pub fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Vec<T>, D::Error> {
    deserializer.deserialize_seq(BoundedListVisitor::<T>(MAX, PhantomData))
}

/// Deserializes the owners of one partition.
pub(crate) fn owners<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<NodeId>, D::Error> {
    list::<D, NodeId, { REPLICAS_MAX as usize }>(deserializer)
}

/// Deserializes the owner table, which has at most `MAX` partitions.
pub(crate) fn table<'de, D: Deserializer<'de>, const MAX: usize>(
    deserializer: D,
) -> Result<Vec<Vec<NodeId>>, D::Error> {
    let table = list::<D, OwnerList, MAX>(deserializer)?;
    Ok(table.into_iter().map(|OwnerList(owners)| owners).collect())
}

/// Deserializes the active moves. Rejecting duplicate partitions bounds the size of the map.
pub(crate) fn moves<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<Partition, PartitionMove>, D::Error> {
    deserializer.deserialize_map(MoveMapVisitor(PhantomData))
}

/// Deserializes the target owners of scheduled moves.
pub(crate) fn wanted<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<BTreeMap<Partition, Vec<NodeId>>, D::Error> {
    let moves = deserializer.deserialize_map(MoveMapVisitor::<OwnerList>(PhantomData))?;
    Ok(moves.into_iter().map(|(partition, OwnerList(target))| (partition, target)).collect())
}

struct BoundedListVisitor<T>(usize, PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for BoundedListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a list of at most {} entries", self.0)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut entries: A) -> Result<Vec<T>, A::Error> {
        let mut items = Vec::new();
        while let Some(entry) = entries.next_element()? {
            if items.len() == self.0 {
                return Err(A::Error::invalid_length(items.len() + 1, &self));
            }
            items.push(entry);
        }
        Ok(items)
    }
}

struct MoveMapVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for MoveMapVisitor<T> {
    type Value = BTreeMap<Partition, T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a map with unique partitions as keys")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Self::Value, A::Error> {
        let mut moves = BTreeMap::new();
        while let Some((partition, target)) = entries.next_entry()? {
            if moves.insert(partition, target).is_some() {
                return Err(A::Error::custom(format!("duplicate move for partition {partition}")));
            }
        }
        Ok(moves)
    }
}
