//! Datacenters: their names and IDs, replica counts per datacenter, and the replication of a
//! bucket.
//!
//! A datacenter is a set of nodes with low latency between them. Each datacenter holds its own
//! replicas of every partition. Zones are failure domains within a datacenter.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use itertools::Itertools;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::REPLICAS_MAX;

/// The maximum length of a datacenter name, in bytes.
pub const DATACENTER_BYTES_MAX: usize = 31;

/// The maximum number of distinct datacenter names over the lifetime of a cluster.
pub const DATACENTERS_MAX: usize = 32;

/// The name of a datacenter: 1 to 31 lowercase ASCII letters, digits, `-` and `_`, starting with a
/// letter. The default is `dc1`.
///
/// The name is stored inline, so that requests can carry it without an allocation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Datacenter {
    /// Padded with zeros, so that the derived order is the order of the names.
    bytes: [u8; DATACENTER_BYTES_MAX],
    len: std::num::NonZeroU8,
}

impl Datacenter {
    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.bytes[..usize::from(self.len.get())]).expect("a name is ASCII")
    }
}

impl Default for Datacenter {
    fn default() -> Self {
        "dc1".parse().expect("the default name is valid")
    }
}

impl FromStr for Datacenter {
    type Err = DatacenterError;

    fn from_str(text: &str) -> Result<Self, DatacenterError> {
        let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-' | b'_');
        let is_valid = text.len() <= DATACENTER_BYTES_MAX
            && text.starts_with(|first: char| first.is_ascii_lowercase())
            && text.bytes().all(is_allowed);
        let len = u8::try_from(text.len()).ok().and_then(std::num::NonZeroU8::new);
        let Some(len) = len.filter(|_| is_valid) else {
            return Err(DatacenterError::Name { text: text.chars().take(64).collect() });
        };
        let mut bytes = [0; DATACENTER_BYTES_MAX];
        bytes[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Datacenter { bytes, len })
    }
}

impl fmt::Display for Datacenter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl fmt::Debug for Datacenter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

impl Serialize for Datacenter {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for Datacenter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NameVisitor;

        impl serde::de::Visitor<'_> for NameVisitor {
            type Value = Datacenter;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a datacenter name")
            }

            fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<Datacenter, E> {
                text.parse().map_err(E::custom)
            }
        }

        deserializer.deserialize_str(NameVisitor)
    }
}

/// The index of a datacenter in the view's table, below [`DATACENTERS_MAX`]. A name keeps its ID
/// even after the datacenter has been removed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct DatacenterId(pub u8);

impl<'de> Deserialize<'de> for DatacenterId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match u8::deserialize(deserializer)? {
            id if usize::from(id) < DATACENTERS_MAX => Ok(DatacenterId(id)),
            id => Err(D::Error::custom(format_args!("datacenter ID {id} is out of range"))),
        }
    }
}

/// A datacenter as recorded in the view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct DatacenterEntry {
    /// The ID, which equals the entry's position in the table.
    pub id: DatacenterId,
    /// The name.
    pub name: Datacenter,
    /// The number of owners per partition in this datacenter once all moves have completed. It is 0
    /// before the datacenter has been added and after it has been removed.
    pub replicas: u8,
}

/// A set of datacenter IDs, one bit per ID.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct DatacenterSet(pub u32);

impl DatacenterSet {
    /// The empty set.
    pub const EMPTY: DatacenterSet = DatacenterSet(0);

    /// Every datacenter, including those that are added later.
    pub const ALL: DatacenterSet = DatacenterSet(u32::MAX);

    /// Returns the set that contains only this datacenter.
    #[must_use]
    pub fn only(id: DatacenterId) -> DatacenterSet {
        DatacenterSet(1u32.checked_shl(id.0.into()).unwrap_or(0))
    }

    /// Returns true if the set contains this datacenter.
    #[must_use]
    pub fn contains(self, id: DatacenterId) -> bool {
        !self.intersection(DatacenterSet::only(id)).is_empty()
    }

    /// Returns the datacenters that are in both sets.
    #[must_use]
    pub fn intersection(self, other: DatacenterSet) -> DatacenterSet {
        DatacenterSet(self.0 & other.0)
    }

    /// Returns the datacenters that are in either set.
    #[must_use]
    pub fn union(self, other: DatacenterSet) -> DatacenterSet {
        DatacenterSet(self.0 | other.0)
    }

    /// Returns the number of datacenters.
    #[must_use]
    pub fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    /// Returns true if the set contains no datacenter.
    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns the IDs in ascending order.
    pub fn iter(self) -> impl Iterator<Item = DatacenterId> {
        let mut remaining = self.0;
        std::iter::from_fn(move || {
            let lowest =
                u8::try_from(remaining.trailing_zeros()).ok().filter(|_| remaining != 0)?;
            remaining &= remaining - 1;
            Some(DatacenterId(lowest))
        })
    }
}

impl FromIterator<DatacenterId> for DatacenterSet {
    fn from_iter<I: IntoIterator<Item = DatacenterId>>(ids: I) -> Self {
        ids.into_iter().map(DatacenterSet::only).fold(DatacenterSet::EMPTY, DatacenterSet::union)
    }
}

/// The owners of a partition that store a bucket: the first `n` in each of `datacenters`, or all
/// owners of a datacenter that has fewer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Replication {
    /// The replication factor per datacenter.
    pub n: u8,
    /// The datacenters that store the bucket.
    pub datacenters: DatacenterSet,
}

impl Replication {
    /// Returns the replication of a bucket that is stored in every datacenter.
    #[must_use]
    pub const fn everywhere(n: u8) -> Replication {
        Replication { n, datacenters: DatacenterSet::ALL }
    }

    /// Returns true if the bucket is restricted to specific datacenters.
    #[must_use]
    pub fn is_pinned(self) -> bool {
        self.datacenters != DatacenterSet::ALL
    }
}

/// Replica counts by datacenter, written as `eu=3,us=3`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas(pub BTreeMap<Datacenter, u8>);

impl Replicas {
    /// Returns the number of replicas in all datacenters, saturating at 255.
    #[must_use]
    pub fn total(&self) -> u8 {
        self.0.values().fold(0, |total, count| total.saturating_add(*count))
    }
}

impl FromStr for Replicas {
    type Err = DatacenterError;

    /// Parses `NAME=COUNT` pairs that are separated by commas or spaces.
    fn from_str(text: &str) -> Result<Self, DatacenterError> {
        let malformed = |part: &str| DatacenterError::Replicas { text: part.to_owned() };
        let mut counts = BTreeMap::new();
        for part in text.split([',', ' ']).filter(|part| !part.is_empty()) {
            let (name, count) = part.split_once('=').ok_or_else(|| malformed(part))?;
            let name: Datacenter = name.parse()?;
            let count = count.parse().ok().filter(|count| *count <= REPLICAS_MAX);
            if counts.insert(name, count.ok_or_else(|| malformed(part))?).is_some() {
                return Err(DatacenterError::Twice { name });
            }
        }
        if counts.is_empty() { Err(malformed(text)) } else { Ok(Replicas(counts)) }
    }
}

impl fmt::Display for Replicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let pairs = self.0.iter().map(|(name, count)| format!("{name}={count}")).join(",");
        f.pad(&pairs)
    }
}

/// An error from parsing a datacenter name or replica counts.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DatacenterError {
    /// The input is not a valid name.
    #[error(
        "invalid datacenter name {text:?}: use 1 to {DATACENTER_BYTES_MAX} lowercase letters, \
         digits, `-` and `_`, starting with a letter"
    )]
    Name {
        /// The rejected input, truncated to 64 characters.
        text: String,
    },
    /// The input is not a `NAME=COUNT` pair.
    #[error(
        "invalid replica count {text:?}: expected DATACENTER=COUNT with a count from 0 to \
         {REPLICAS_MAX}, such as eu=3,us=3"
    )]
    Replicas {
        /// The rejected input.
        text: String,
    },
    /// A datacenter has two counts.
    #[error("datacenter {name} is listed twice")]
    Twice {
        /// The datacenter.
        name: Datacenter,
    },
}
