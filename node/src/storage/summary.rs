//! What the row of digests says of a record: enough to compare replicas without reading values.
//!
//! ```text
//!  0                       16         17
//!  +-----------------------+----------+---------------------------+
//!  | digest of the state   | lifetime | when it expires, if so    |     lifetime: 0 alive, 1 tombstone,
//!  | 16 bytes              | 1 byte   | milliseconds, u64         |     2 permanent tombstone, 3 expires
//!  +-----------------------+----------+---------------------------+
//! ```
//!
//! It lies in [`Space::Digests`] under the name of the record and is written in the same batch, so no crash comes between
//! them. It has no checksum of its own: a damaged one makes a key look different that is not, and whoever looks at the key
//! then writes it anew.

use atoll_antientropy::{Digest, Lifetime, State};
use bytes::Bytes;

use super::{Space, Write};

/// What is said of one record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Summary {
    /// Equal for equal states.
    pub digest: Digest,
    /// What becomes of it if no client changes it.
    pub lifetime: Lifetime,
}

impl Summary {
    /// Of a state.
    pub fn of(state: &State) -> Summary {
        Summary { digest: state.digest(), lifetime: state.lifetime() }
    }

    /// The same for whoever has its canonical bytes.
    pub fn with(state: &State, bytes: &[u8]) -> Summary {
        Summary { digest: state.digest_with(bytes), lifetime: state.lifetime() }
    }

    /// As it stands in a row. A row of another shape is damaged and reads as if its digest were nothing: different from
    /// every state.
    pub fn read(value: &[u8]) -> Summary {
        let damaged = Summary { digest: Digest([0; 16]), lifetime: Lifetime::Alive };
        let Some((digest, rest)) = value.split_first_chunk() else { return damaged };
        let lifetime = match rest {
            [0] => Lifetime::Alive,
            [1] => Lifetime::Tombstone,
            [2] => Lifetime::PermanentTombstone,
            [3, end @ ..] if let Ok(end) = end.try_into() => {
                Lifetime::Expires(u64::from_be_bytes(end))
            }
            _ => return damaged,
        };
        Summary { digest: Digest(*digest), lifetime }
    }

    /// The write that belongs into the batch of the record.
    pub fn write(&self, row: &Bytes) -> Write {
        let mut value = Vec::with_capacity(25);
        value.extend_from_slice(&self.digest.0);
        match self.lifetime {
            Lifetime::Alive => value.push(0),
            Lifetime::Tombstone => value.push(1),
            Lifetime::PermanentTombstone => value.push(2),
            Lifetime::Expires(end) => value.extend([3].into_iter().chain(end.to_be_bytes())),
        }
        Write { space: Space::Digests, row: row.clone(), value: Some(value.into()) }
    }
}
