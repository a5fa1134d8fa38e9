//! The minimum revision, which prevents the reuse of revisions, log offsets and fencing tokens.
//!
//! All three derive from the step counter of strong keys. When the record of a key may be lost
//! (after a restore, an accepted loss or the re-creation of a bucket), its last step is unknown.
//! The cluster then raises the minimum above every step that can have been used, and all later
//! steps are above the minimum. etcd's `--bump-revision` applies the same idea to restores.
//!
//! The minimum revision is part of the bucket registry and is gossiped, stored and backed up with
//! it.

/// A lower bound for new revisions and an estimate of the highest one. Both only increase, and two
/// values merge by taking the maximum of each field.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MinRevision {
    /// Every new revision and log offset is greater than this.
    pub minimum: u64,
    /// A step that has been used. A node updates it when its steps are [`Self::REPORT_EVERY`]
    /// ahead.
    pub high_water: u64,
}

impl MinRevision {
    /// The smallest amount by which a running cluster raises the minimum above the highest known
    /// step.
    pub const GAP: u64 = 1_000_000_000;

    /// The number of steps after which a node updates the high-water mark.
    pub const REPORT_EVERY: u64 = Self::GAP / 4;

    /// The amount by which a restore raises the minimum. It must cover everything that happened
    /// after the backup, including every raise by [`Self::GAP`].
    pub const RESTORE_GAP: u64 = 10_000 * Self::GAP;

    /// The highest revision whose fencing token fits a signed 64-bit integer. It is below 2^53.
    pub const REVISION_MAX: u64 = 8_000_000_000_000_000;

    /// Returns the highest step that is known to be used or skipped.
    #[must_use]
    pub fn highest(self) -> u64 {
        self.minimum.max(self.high_water)
    }

    /// Returns a minimum that is `gap` above all known steps, including the caller's highest,
    /// `step`.
    #[must_use]
    pub fn raised(self, step: u64, gap: u64) -> Self {
        MinRevision { minimum: self.highest().max(step).saturating_add(gap), ..self }
    }

    /// Merges two values.
    #[must_use]
    pub fn joined(self, other: Self) -> Self {
        MinRevision {
            minimum: self.minimum.max(other.minimum),
            high_water: self.high_water.max(other.high_water),
        }
    }

    /// Encodes the minimum and the high-water mark as big-endian integers.
    #[must_use]
    pub fn encode(self) -> [u8; 16] {
        (u128::from(self.minimum) << 64 | u128::from(self.high_water)).to_be_bytes()
    }

    /// Decodes a value. Returns `None` unless there are 16 bytes and both numbers are below 2^62,
    /// which keeps the step counter from overflowing.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let ([minimum, high_water], []) = bytes.as_chunks() else { return None };
        let [minimum, high_water] = [*minimum, *high_water].map(u64::from_be_bytes);
        (minimum.max(high_water) < 1 << 62).then_some(MinRevision { minimum, high_water })
    }
}
