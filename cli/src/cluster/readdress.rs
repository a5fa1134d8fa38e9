//! `atoll cluster alter --address`: a machine comes back elsewhere, and the others must look for its node there.
//!
//! In this order: the node is stopped, the ring learns the new address, the node is started with it. So no node is ever looked
//! for where another process could answer for it, and a copy of a directory cannot take the place of the original.

use std::net::SocketAddr;

use atoll_client::NodeId;
use atoll_ring::Command;

use crate::{
    change::{self, confirm, is_heard, propose, statuses, view_of},
    exit::{Failed, Result},
    output::{self, Format, object},
};

/// Records the new address of a stopped node. `yes` skips the confirmation.
pub async fn run(
    node: NodeId,
    address: SocketAddr,
    yes: bool,
    cluster: Option<&str>,
    format: Format,
) -> Result<()> {
    if address.port() == 0 || address.ip().is_unspecified() || address.ip().is_multicast() {
        return Err(Failed::unchanged(format!("{node} cannot be reached at {address}"))
            .hint("the address that the other hosts use"));
    }
    let client = change::connect(cluster).await?;
    let view = client.view();
    if view.members().len() == 1 {
        return Err(Failed::unchanged(format!(
            "{node} is the only node: there are no others to be told"
        ))
        .hint(format!("stop it, write listen = \"{address}\" into its node.toml, and start it")));
    }
    if is_heard(node, &statuses(&client, &view).await) {
        return Err(Failed::unchanged(format!("{node} runs where it is"))
            .hint(format!("stop {node}, then the same again in some seconds")));
    }
    if !yes {
        let now = view.member(node).map_or("nowhere".into(), |member| member.address.to_string());
        confirm(&format!("{node} is at {now}. Look for it at {address} from now on?"))?;
    }
    let epoch = propose(&client, &Command::Readdress { node, address }).await?;
    view_of(&client, epoch).await?;
    client.close().await;
    let document = object! {
        schema: "atoll.cluster-readdress/v1",
        node: node.to_string(),
        address: address.to_string(),
        epoch: epoch.0,
    };
    let said = format!(
        "\x1b[1m{node} is looked for at {address}\x1b[0m, epoch {epoch}. Write this into its node.toml, then start \
         it:\n  listen = \"{address}\""
    );
    output::answer(format, &document, epoch, said);
    Ok(())
}
