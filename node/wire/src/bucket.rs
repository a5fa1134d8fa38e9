//! Bucket definitions, and how nodes converge on them without coordination.
//!
//! Data is stored under a hash of the bucket's definition ([`BucketId`]) instead of its name, so
//! two conflicting definitions with the same name never share data. [`definition`] describes a
//! bucket, [`properties`] holds its request defaults, and [`registry`] is the set of all
//! definitions known to a node.
//!
//! Definitions need neither a quorum nor a log: registries can be merged in any order. Registries
//! with the same content have identical encodings.

use std::fmt;

use serde::{Deserialize, Serialize};

pub mod definition;
pub mod min_revision;
pub mod properties;
pub mod registry;
mod stranded;

/// The value kinds, re-exported from `antientropy`.
pub use atoll_antientropy::Kind;
pub use definition::{BucketName, BucketSpec, Definition, DefinitionError, PinnedDatacenters};
pub use min_revision::MinRevision;
pub use properties::{BucketProperty, Compression, Properties, PropertyUpdate};
pub use registry::{
    BucketChangeError, PropertiesVersion, Registry, RegistryEntry, RegistryError,
    ResolveBucketError,
};

/// The ID of a bucket: 16 bytes of the BLAKE3 hash of its name, kind, N, generation and, if it is
/// pinned, its datacenters.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BucketId(pub [u8; 16]);

impl BucketId {
    /// Computes the ID of a definition. `kind` is the name of the kind, `n` is the replication
    /// factor, and `generation` counts re-creations.
    pub fn new(name: &str, kind: &str, n: u8, generation: u32) -> Self {
        let mut hash = blake3::Hasher::new_derive_key("atoll 2026 bucket id");
        for part in [name.as_bytes(), kind.as_bytes(), &[n], &generation.to_le_bytes()] {
            hash.update(&u32::try_from(part.len()).expect("names are short").to_le_bytes());
            hash.update(part);
        }
        let mut id = [0; 16];
        id.copy_from_slice(&hash.finalize().as_bytes()[..16]);
        BucketId(id)
    }

    /// Returns the ID of the same definition when it is pinned to these datacenters.
    #[must_use]
    pub fn pinned_to(self, datacenters: &PinnedDatacenters) -> Self {
        if datacenters.0.is_empty() {
            return self;
        }
        let mut hash = blake3::Hasher::new_derive_key("atoll 2026 pinned bucket id");
        hash.update(&self.0);
        for (id, name) in &datacenters.0 {
            hash.update(&[id.0]).update(name.as_str().as_bytes()).update(&[0]);
        }
        BucketId(*hash.finalize().as_bytes().first_chunk().expect("a hash has 32 bytes"))
    }

    /// Returns the ID of the default bucket, which holds registers and has the cluster's
    /// replication factor.
    pub fn default_bucket(replicas: u8) -> Self {
        Self::new(DEFAULT_BUCKET, "register", replicas, 0)
    }
}

/// The name of the bucket that exists in every cluster.
pub const DEFAULT_BUCKET: &str = "default";

impl fmt::Debug for BucketId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for byte in self.0 {
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}

impl fmt::Display for BucketId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}
