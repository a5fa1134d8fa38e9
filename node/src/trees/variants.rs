//! The variants of a tree that are compared with owners in other datacenters.
//!
//! The variant for a datacenter holds the tree's keys that are stored there too: those of unpinned
//! buckets, and of the buckets whose pin includes it. Both sides of a comparison thus arrive at the
//! same keys without agreeing on which buckets or pins exist, and a tree has at most one variant
//! per datacenter, however many different pins there are.
//!
//! A variant is copied when the first key would make it differ from its source, so a tree without
//! pinned keys has none. This works for changes in any order, as the replay of the journal needs.

use std::collections::BTreeMap;

use atoll_ring::{DatacenterId, DatacenterSet};

/// The variants of one tree, which all have its depth. The key `None` is the variant with only the
/// unpinned keys, which applies to every datacenter that has none of its own.
pub(super) struct TreeVariants<T>(pub(super) BTreeMap<Option<DatacenterId>, T>);

impl<T> Default for TreeVariants<T> {
    fn default() -> Self {
        TreeVariants(BTreeMap::new())
    }
}

impl<T: Clone> TreeVariants<T> {
    /// Returns the variant for a datacenter, or `None` if it equals the complete tree.
    pub(super) fn get(&self, remote: DatacenterId) -> Option<&T> {
        self.0.get(&Some(remote)).or_else(|| self.0.get(&None))
    }

    /// Applies the change of a key to the `complete` tree and to the variants that hold the key.
    /// For a pinned bucket, `pin` has the other datacenters that store it.
    pub(super) fn apply(
        &mut self,
        complete: &mut T,
        pin: Option<DatacenterSet>,
        change: impl Fn(&mut T),
    ) {
        match pin {
            None => self.0.values_mut().for_each(&change),
            Some(others) => {
                self.0.entry(None).or_insert_with(|| complete.clone());
                for remote in others.iter().map(Some) {
                    if !self.0.contains_key(&remote) {
                        self.0.insert(remote, self.0[&None].clone());
                    }
                    self.0.entry(remote).and_modify(&change);
                }
            }
        }
        change(complete);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A tree is modeled as a sum with one bit per key. Every order of four pins is tried.
    #[test]
    fn variant_holds_exactly_the_keys_that_its_datacenter_stores() {
        let pins = [None, Some(0b000), Some(0b010), Some(0b100), Some(0b110)];
        for choice in 0..pins.len().pow(4) {
            let pin_of = |key: u32| pins[choice / pins.len().pow(key) % pins.len()];
            let pin_of = |key| pin_of(key).map(DatacenterSet);
            let (mut complete, mut variants) = (0u32, TreeVariants::default());
            for key in 0..4 {
                variants.apply(&mut complete, pin_of(key), |sum| *sum += 1 << key);
            }
            assert_eq!((complete, variants.0.is_empty()), (0b1111, choice == 0));
            for remote in [1, 2, 3].map(DatacenterId) {
                let stored = (0..4).filter(|key| pin_of(*key).is_none_or(|it| it.contains(remote)));
                let expected: u32 = stored.map(|key| 1 << key).sum();
                assert_eq!(*variants.get(remote).unwrap_or(&complete), expected, "{choice}");
            }
        }
    }
}
