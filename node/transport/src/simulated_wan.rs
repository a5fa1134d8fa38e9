//! Places a client in one datacenter of a testnet.
//!
//! Nodes do not know where their clients are, so the client's socket applies the faults of both
//! directions. It rereads the description of the WAN and the nodes' fault lists while it is open.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use atoll_ring::Datacenter;
use atoll_wire::{FaultList, faults::SimulatedWan};

use crate::{
    Identity, LinkFaults, Quic,
    small_file::{self, SETTINGS_BYTES_MAX},
};

/// The time within which a running client notices a new fault or node.
const RELOAD_INTERVAL: Duration = Duration::from_millis(100);

/// Reads the description of a testnet's WAN.
///
/// # Errors
/// The file cannot be read or is malformed. The message names the file.
pub fn read_simulated_wan(file: &Path) -> io::Result<SimulatedWan> {
    let failed = |reason: String| {
        io::Error::other(format!("cannot read the simulated WAN {}: {reason}", file.display()))
    };
    let text = small_file::read_text(file, SETTINGS_BYTES_MAX);
    SimulatedWan::parse(&text.map_err(|error| failed(error.to_string()))?)
        .map_err(|error| failed(error.to_string()))
}

impl Quic {
    /// Binds an outbound-only endpoint that is located in `datacenter` of the simulated WAN in
    /// `file`, or in the datacenter of its first node. Must be called inside a Tokio runtime.
    ///
    /// # Errors
    /// As [`Quic::bind`] and [`read_simulated_wan`].
    pub fn bind_in_simulated_wan(
        identity: &Identity,
        file: &Path,
        datacenter: Option<Datacenter>,
    ) -> io::Result<Quic> {
        let faults = Arc::new(LinkFaults::for_client());
        reload(&faults, file, datacenter)?;
        tokio::spawn(keep_reloading(Arc::downgrade(&faults), file.to_owned(), datacenter));
        Quic::open_outbound(identity, Some(&faults))
    }
}

async fn keep_reloading(faults: Weak<LinkFaults>, file: PathBuf, datacenter: Option<Datacenter>) {
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;
        let Some(faults) = faults.upgrade() else { return };
        // After an error, such as the removal of the testnet, the previous faults remain.
        let _ = reload(&faults, &file, datacenter);
    }
}

fn reload(faults: &LinkFaults, file: &Path, datacenter: Option<Datacenter>) -> io::Result<()> {
    let wan = read_simulated_wan(file)?;
    let Some(first) = wan.nodes.first() else { return Ok(()) };
    let dir = file.parent().unwrap_or(Path::new(""));
    let mut rules = BTreeMap::new();
    for node in &wan.nodes {
        // A node without faults has no file, and a node reports an invalid file itself.
        let text = small_file::read_text(&dir.join(&node.faults), SETTINGS_BYTES_MAX).ok();
        let list = text.and_then(|text| FaultList::parse(&text).ok());
        rules.extend(list.map(|list| (node.node, list.links)));
    }
    let links = wan.client_links(datacenter.unwrap_or(first.datacenter), &rules);
    let members: Vec<_> = wan.nodes.iter().map(|node| (node.node, node.address)).collect();
    for (faults, rules) in [(Some(faults), links.outbound), (faults.inbound(), links.inbound)] {
        if let Some(faults) = faults {
            faults.set_members(&members);
            faults.set_faults(0, &rules);
        }
    }
    Ok(())
}
