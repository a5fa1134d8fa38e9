//! Counts the inbound connections by the CAs that their peers use. Before each step of a CA
//! rotation, this shows whether a client still depends on the previous state.

use std::{collections::BTreeMap, sync::Arc};

use atoll_wire::{CaId, ConnectionTrust, trust::REPORTED_CAS_MAX};
use parking_lot::Mutex;

/// Maximum number of groups in a report. A rotation has about three. The connections beyond the
/// limit are reported together, as if they used an unknown CA.
const GROUPS_MAX: usize = 16;

/// Maximum number of names per group, and of characters per name.
const NAMES_MAX: usize = 8;
const NAME_CHARS_MAX: usize = 32;

/// The CA that has signed a peer, the CAs that it trusts, and its name.
type Key = (CaId, Vec<CaId>, String);

/// The number of open connections per [`Key`].
#[derive(Debug, Default)]
pub(crate) struct InboundTrust(Mutex<BTreeMap<Key, u32>>);

/// Counts one connection until it is dropped.
pub(crate) struct InboundTrustEntry {
    table: Arc<InboundTrust>,
    key: Key,
}

impl InboundTrust {
    pub(crate) fn add(
        self: &Arc<Self>,
        signed_by: CaId,
        trusted: &[CaId],
        name: &str,
    ) -> InboundTrustEntry {
        let trusted = trusted.iter().copied().take(REPORTED_CAS_MAX).collect();
        let key: Key = (signed_by, trusted, name.chars().take(NAME_CHARS_MAX).collect());
        *self.0.lock().entry(key.clone()).or_default() += 1;
        InboundTrustEntry { table: self.clone(), key }
    }

    pub(crate) fn report(&self) -> Vec<ConnectionTrust> {
        // The number of connections and the names of their holders.
        type Group<'a> = (u32, Vec<&'a str>);
        let mut groups: BTreeMap<(CaId, &[CaId]), Group> = BTreeMap::new();
        let table = self.0.lock();
        for ((signed_by, trusted, name), connections) in table.iter() {
            let key = Some((*signed_by, &trusted[..]))
                .filter(|key| groups.len() < GROUPS_MAX || groups.contains_key(key));
            let (count, names) = groups.entry(key.unwrap_or((CaId([0; 8]), &[]))).or_default();
            *count += connections;
            if names.len() < NAMES_MAX {
                names.push(name);
            }
        }
        let groups = groups.into_iter().map(|((signed_by, trusted), (count, names))| {
            ConnectionTrust { signed_by, trusted: trusted.into(), count, names: names.join(", ") }
        });
        groups.collect()
    }
}

impl Drop for InboundTrustEntry {
    fn drop(&mut self) {
        let mut table = self.table.0.lock();
        let count = table.get_mut(&self.key).expect("every entry is counted");
        *count -= 1;
        if *count == 0 {
            table.remove(&self.key);
        }
    }
}
