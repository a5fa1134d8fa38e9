//! The node's copy of the gateway directory; see [`atoll_wire::gateways`].

use std::collections::BTreeMap;

use atoll_ring::Datacenter;
use atoll_wire::gateways::{
    GATEWAY_TTL, GATEWAY_URL_BYTES_MAX, GATEWAYS_MAX, GatewayEntry, GatewaysReply,
};
use parking_lot::Mutex;
use tokio::time::Instant;

/// The datacenter of each gateway and the time of its latest announcement, by URL.
#[derive(Default)]
pub(super) struct GatewayDirectory(Mutex<BTreeMap<String, (Datacenter, Instant)>>);

impl GatewayDirectory {
    /// Records an announcement, if there is room for it, and returns the current gateways.
    pub(super) fn exchange(&self, announced: Option<GatewayEntry>, now: Instant) -> GatewaysReply {
        let mut entries = self.0.lock();
        entries.retain(|_, (_, announced_at)| now < *announced_at + GATEWAY_TTL);
        if let Some(GatewayEntry { url, datacenter }) = announced
            && url.len() <= GATEWAY_URL_BYTES_MAX
            && (entries.len() < GATEWAYS_MAX || entries.contains_key(&url))
        {
            entries.insert(url, (datacenter, now));
        }
        let entry = |(url, (datacenter, _)): (&String, &(Datacenter, Instant))| GatewayEntry {
            url: url.clone(),
            datacenter: *datacenter,
        };
        GatewaysReply { gateways: entries.iter().map(entry).collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(url: impl ToString) -> Option<GatewayEntry> {
        Some(GatewayEntry { url: url.to_string(), datacenter: Datacenter::default() })
    }

    #[test]
    fn announcement_expires_unless_it_is_repeated() {
        let (directory, start) = (GatewayDirectory::default(), Instant::now());
        directory.exchange(entry("a"), start);
        directory.exchange(entry("b"), start);
        assert_eq!(directory.exchange(entry("b"), start + GATEWAY_TTL / 2).gateways.len(), 2);
        let remaining = directory.exchange(None, start + GATEWAY_TTL).gateways;
        assert_eq!(remaining, Vec::from_iter(entry("b")));
    }

    #[test]
    fn full_directory_renews_its_entries_and_adds_none() {
        let (directory, start) = (GatewayDirectory::default(), Instant::now());
        let too_long = entry("x".repeat(GATEWAY_URL_BYTES_MAX + 1));
        assert_eq!(directory.exchange(too_long, start).gateways, []);
        for number in 0..=GATEWAYS_MAX {
            directory.exchange(entry(number), start);
        }
        let later = start + GATEWAY_TTL / 2;
        assert_eq!(directory.exchange(entry(0), later).gateways.len(), GATEWAYS_MAX);
        let remaining = directory.exchange(None, start + GATEWAY_TTL).gateways;
        assert_eq!(remaining, Vec::from_iter(entry(0)));
    }
}
