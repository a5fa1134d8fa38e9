//! The CAs that the nodes and their connections use.

use std::collections::BTreeMap;

use atoll_wire::{CaId, Serial, TrustStatus};
use serde::Serialize;

use super::ClusterStatus;
use crate::{expiry::CertificateExpiry, object, unless_empty};

impl ClusterStatus {
    /// Describes the CAs of the nodes, with one line for all nodes that use the same ones, and one
    /// for each group of connections that differs from its node. Returns nothing if a single CA has
    /// signed all nodes directly.
    pub fn trust_lines(&self) -> Vec<String> {
        let mut nodes: BTreeMap<String, Vec<String>> = BTreeMap::new();
        let (mut connections, mut is_simple) = (Vec::new(), true);
        for report in &self.nodes {
            let Some(trust) = report.status.as_ref().map(|status| &status.trust) else { continue };
            let Some(signed_by) = trust.signed_by else { continue };
            let node = report.member.id;
            is_simple &= trust.trusted.len() == 1 && trust.issuers.is_empty();
            let description = describe(signed_by, trust.issuers.first(), &trust.trusted);
            nodes.entry(description).or_default().push(node.to_string());
            for group in &trust.connections {
                if (group.signed_by, &group.trusted) != (signed_by, &trust.trusted) {
                    let names = unless_empty(&group.names).map(|names| format!(" ({names})"));
                    let (count, names) = (group.count, names.unwrap_or_default());
                    let description = describe(group.signed_by, None, &group.trusted);
                    connections.push(format!("{count} connected to {node}{names}: {description}"));
                }
            }
        }
        if is_simple && nodes.len() <= 1 && connections.is_empty() {
            return Vec::new();
        }
        let nodes = nodes.iter().map(|(text, nodes)| format!("{}: {text}", nodes.join(", ")));
        nodes.chain(connections).collect()
    }
}

fn describe(signed_by: CaId, issuer: Option<&Serial>, trusted: &[CaId]) -> String {
    let issuer = issuer.map(|serial| format!(" through issuer {serial}")).unwrap_or_default();
    format!("signed by CA {signed_by}{issuer}, trusting {}", to_strings(trusted).join(" and "))
}

fn to_strings(items: &[impl ToString]) -> Vec<String> {
    items.iter().map(ToString::to_string).collect()
}

pub(super) fn document(trust: &TrustStatus) -> impl Serialize {
    let connections = trust.connections.iter().map(|group| {
        object! {
            signed_by: group.signed_by.to_string(),
            trusted: to_strings(&group.trusted),
            count: group.count,
            ?names: unless_empty(&group.names),
        }
    });
    object! {
        trusted: to_strings(&trust.trusted),
        ?signed_by: trust.signed_by.map(|ca| ca.to_string()),
        ?ca_expires: CertificateExpiry::from_node_status(trust.ca_expires_ms).map(|at| at.date()),
        // serial numbers of the intermediate CAs, such as a node issuer
        issuers: to_strings(&trust.issuers),
        connections: connections.collect::<Vec<_>>(),
    }
}
