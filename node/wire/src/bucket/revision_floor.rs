//! The revision floor, which keeps revisions, log offsets and fencing tokens from being reused.
//!
//! All three derive from the step counter of strong keys. When the record of a key may be gone (a
//! restore, an accepted loss, a re-created bucket), nobody knows the last step that it took. The
//! cluster then raises a floor above every step that can have been taken, and all later steps are
//! above the floor. etcd's `--bump-revision` applies the same idea to restores.
//!
//! The floor is part of the bucket registry: it is gossiped, stored and backed up with it.

/// A lower bound for new revisions and an estimate of the highest one. Both only increase, and two
/// values merge by taking the maximum of each field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionFloor {
    /// Every new revision and log offset is greater than this.
    pub floor: u64,
    /// A step that was taken. A node updates it when its steps are [`Self::REPORT_EVERY`] ahead.
    pub high_water: u64,
}

impl RevisionFloor {
    /// The least by which a running cluster raises the floor above the highest step that it knows of.
    pub const GAP: u64 = 1_000_000_000;

    /// How many steps a node takes before it updates the high-water mark.
    pub const REPORT_EVERY: u64 = Self::GAP / 4;

    /// How far a restore raises the floor. It must cover all that happened after the backup,
    /// including every raise by [`Self::GAP`].
    pub const RESTORE_GAP: u64 = 10_000 * Self::GAP;

    /// The highest revision whose fencing token fits a signed 64-bit integer. It is below 2^53.
    pub const REVISION_MAX: u64 = 8_000_000_000_000_000;

    /// Returns the highest step that is known to be used or skipped.
    #[must_use]
    pub fn highest(self) -> u64 {
        self.floor.max(self.high_water)
    }

    /// Returns a floor `gap` above all known steps, including the caller's highest, `step`.
    #[must_use]
    pub fn raised(self, step: u64, gap: u64) -> Self {
        RevisionFloor { floor: self.highest().max(step).saturating_add(gap), ..self }
    }

    /// Merges two values.
    #[must_use]
    pub fn joined(self, other: Self) -> Self {
        RevisionFloor {
            floor: self.floor.max(other.floor),
            high_water: self.high_water.max(other.high_water),
        }
    }

    /// Encodes the floor and the high-water mark as big-endian integers.
    #[must_use]
    pub fn encode(self) -> [u8; 16] {
        (u128::from(self.floor) << 64 | u128::from(self.high_water)).to_be_bytes()
    }

    /// Decodes a value. Returns `None` unless there are 16 bytes and both numbers are below 2^62,
    /// which keeps the step counter from overflowing.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let ([floor, high_water], []) = bytes.as_chunks() else { return None };
        let [floor, high_water] = [*floor, *high_water].map(u64::from_be_bytes);
        (floor.max(high_water) < 1 << 62).then_some(RevisionFloor { floor, high_water })
    }
}
