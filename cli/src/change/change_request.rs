//! The arguments of the `atoll cluster` commands that change the ring.

use atoll_client::NodeId;
use atoll_ring::{Address, Rejected, TopologyChange};
use clap::Args;

use super::{CommitOptions, rejected};
use crate::{
    exit::{CliError, CliResult},
    output::OutputFormat,
};

/// The options that control whether and how a topology change is committed.
#[derive(Args, Clone, Copy)]
pub struct ChangeOptions {
    /// Show the plan without committing it; redirect the output to save it for `atoll ring commit`
    #[arg(long, conflicts_with_all = ["yes", "wait"])]
    pub dry_run: bool,

    /// The options of the commit.
    #[command(flatten)]
    pub commit: CommitOptions,
}

impl ChangeOptions {
    /// Plans a change, and commits it unless this is a dry run.
    pub async fn apply(
        self,
        topology_change: TopologyChange,
        cluster: Option<&str>,
        format: OutputFormat,
    ) -> CliResult<()> {
        if self.dry_run {
            return crate::ring::plan::dry_run(&topology_change, cluster, format).await;
        }
        let client = super::connect(cluster).await?;
        let result = super::plan_and_commit(&client, topology_change, self.commit, format).await;
        client.close().await;
        result
    }
}

/// The arguments of `cluster alter`.
#[derive(Args)]
#[command(group = clap::ArgGroup::new("property").required(true))]
pub struct NodeAlterArgs {
    /// Node to alter, e.g. n2
    pub node: NodeId,

    /// Share of the data relative to the other nodes; at least 1
    #[arg(long, group = "property")]
    weight: Option<u32>,

    /// Failure domain, e.g. a rack or availability zone
    #[arg(long, group = "property")]
    zone: Option<String>,

    /// Address at which the other nodes reach this node; the node must be stopped
    #[arg(long, value_name = "HOST:PORT", group = "property", conflicts_with_all = ["dry_run", "wait"])]
    pub address: Option<Address>,

    /// The options of the change.
    #[command(flatten)]
    pub options: ChangeOptions,
}

impl NodeAlterArgs {
    /// Returns the change of weight or zone.
    pub fn topology_change(&self) -> CliResult<TopologyChange> {
        let node = self.node;
        match self.weight {
            Some(0) => Err(rejected(&Rejected::WeightZero { node })),
            Some(weight) => Ok(TopologyChange::Reweight { node, weight }),
            None => Ok(TopologyChange::Rezone {
                node,
                zone: parse_zone(self.zone.as_deref().unwrap_or(""))?,
            }),
        }
    }
}

/// Validates a zone name, which must be usable in tables and on command lines.
pub fn parse_zone(name: &str) -> CliResult<String> {
    let is_valid = (1..=64).contains(&name.len())
        && !name.contains(|letter: char| letter.is_whitespace() || letter.is_control());
    if is_valid {
        Ok(name.to_owned())
    } else {
        let message = format!("invalid zone {name:?}: expected 1 to 64 bytes without spaces");
        Err(CliError::refused(message))
    }
}
