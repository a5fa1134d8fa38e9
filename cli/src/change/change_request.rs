//! The arguments of the `atoll cluster` commands that change the ring.

use std::net::SocketAddr;

use atoll_client::NodeId;
use atoll_ring::{Rejected, Wish};
use clap::Args;

use super::{Commit, rejected};
use crate::{
    exit::{Failed, Result},
    output::Format,
};

/// Options that decide whether and how a change is committed.
#[derive(Args, Clone, Copy)]
pub struct ChangeOptions {
    /// Show the plan without committing it; redirect the output to save it for `atoll ring commit`
    #[arg(long, conflicts_with_all = ["yes", "wait"])]
    pub dry_run: bool,

    /// The options of the commit.
    #[command(flatten)]
    pub commit: Commit,
}

impl ChangeOptions {
    /// Plans a change, and commits it unless this is a dry run.
    pub async fn apply(self, wish: Wish, cluster: Option<&str>, format: Format) -> Result<()> {
        if self.dry_run {
            return crate::ring::plan::dry_run(&wish, cluster, format).await;
        }
        let client = super::connect(cluster).await?;
        let done = super::make(&client, wish, self.commit, format).await;
        client.close().await;
        done
    }
}

/// The arguments of `cluster alter`.
#[derive(Args)]
#[command(group = clap::ArgGroup::new("property").required(true))]
pub struct AlterArgs {
    /// The node, e.g. n2
    pub node: NodeId,

    /// Its share of the data relative to the other nodes; at least 1
    #[arg(long, group = "property")]
    weight: Option<u32>,

    /// Its failure domain
    #[arg(long, group = "property")]
    zone: Option<String>,

    /// The address at which the other nodes reach it; the node must be stopped
    #[arg(long, value_name = "IP:PORT", group = "property", conflicts_with_all = ["dry_run", "wait"])]
    pub address: Option<SocketAddr>,

    /// The options of the change.
    #[command(flatten)]
    pub options: ChangeOptions,
}

impl AlterArgs {
    /// Returns the change of weight or zone.
    pub fn wish(&self) -> Result<Wish> {
        let node = self.node;
        match self.weight {
            Some(0) => Err(rejected(&Rejected::WeightZero { node })),
            Some(weight) => Ok(Wish::Reweight { node, weight }),
            None => Ok(Wish::Rezone { node, zone: zone(self.zone.as_deref().unwrap_or(""))? }),
        }
    }
}

/// A zone's name: it stands in tables and on command lines.
pub fn zone(name: &str) -> Result<String> {
    let is_good = (1..=64).contains(&name.len())
        && !name.contains(|letter: char| letter.is_whitespace() || letter.is_control());
    if is_good {
        Ok(name.to_owned())
    } else {
        let what = format!("{name:?} is no zone: 1 to 64 bytes without spaces");
        Err(Failed::refused(what))
    }
}
