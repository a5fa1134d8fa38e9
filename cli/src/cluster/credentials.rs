//! `atoll cluster credentials`: writes the node directories for restoring a backup at new
//! addresses.
//!
//! Certificates contain no addresses, but configuration files and views do, and they must match on
//! all nodes. The command therefore writes all of them in one place, from which they are copied to
//! the hosts.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use atoll_client::NodeId;
use atoll_node::backup::{restore_access, set::BackupSet};
use atoll_ring::Address;
use clap::{Args, ValueHint};

use super::removals;
use crate::{
    exit::{CliError, CliResult},
    output::{self, OutputFormat, cells, object},
    pki::{ClusterDir, ValidityDays},
};

/// The arguments of `atoll cluster credentials`.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll cluster credentials prod --backup /backups/monday --out prod-new \\
      --node n1=10.1.0.1:7400 --node n2=10.1.0.2:7400 --node n3=10.1.0.3:7400
  scp -pr prod-new/n1 /backups/monday 10.1.0.1:        then, on that host:
  atoll cluster restore monday --config n1/node.toml --whole-cluster

Run this command on the host with the CA key. Nodes that are not listed keep their addresses. Keep
the new directory, which replaces the old one. Existing user certificates remain valid, but profiles
need the new addresses (see prod-new/users/client/profile.toml).")]
pub struct CredentialsArgs {
    /// Cluster directory that contains the CA key
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    /// Backup directory, from which the members are read
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    backup: PathBuf,

    /// New address of a node; repeat for each node
    #[arg(long = "node", value_name = "NODE=HOST:PORT", value_parser = parse_node_address, required = true)]
    nodes: Vec<(NodeId, Address)>,

    /// Cluster directory to create; must be empty or not exist
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: PathBuf,

    /// Validity of the new certificates in days
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    days: u32,
}

/// Runs the command.
pub fn run(args: CredentialsArgs, format: OutputFormat) -> CliResult<()> {
    let refused = |message: String| CliError::refused(format!("{message}\n  nothing was written"));
    let validity = ValidityDays::days(args.days)?;
    let cluster = ClusterDir::open(&args.dir)?;
    let set = BackupSet::open(&args.backup)?;
    let (backup_cluster, cluster_id) = (set.manifest().cluster, cluster.id());
    if !cluster_id.matches(backup_cluster) {
        let message = format!(
            "the backup belongs to cluster {backup_cluster}, but {} belongs to cluster \
                 {cluster_id}",
            args.dir.display()
        );
        return Err(
            refused(message).hint("specify the directory of the cluster that was backed up")
        );
    }
    let view = set.view();
    let addresses: BTreeMap<NodeId, Address> = args.nodes.into_iter().collect();
    if let Some(unknown) = addresses.keys().find(|node| view.member(**node).is_none()) {
        let members: Vec<_> = view.members().iter().map(|member| member.id.to_string()).collect();
        let message =
            format!("{unknown} is not in the backup; its members are {}", members.join(", "));
        return Err(refused(message));
    }
    let view = view.with_addresses(|node| addresses.get(&node).cloned());
    // The new certificates must list all revocations, and the new hosts must apply them.
    let mut removed = removals::load_near(&cluster.authority_key(), cluster_id);
    removed.join(&restore_access::in_backup(&set));
    removals::save_in(&args.dir, cluster_id, &removed);
    let cluster = cluster.copy_with_view(&args.out, view, validity)?;
    let nodes = cluster.members().iter().map(|member| cluster.node_dir(member.id));
    for dir in nodes.chain([args.out.clone()]) {
        removals::save_in(&dir, cluster_id, &removed);
    }
    print_result(&args.out, &cluster, format);
    Ok(())
}

fn print_result(dir: &Path, cluster: &ClusterDir, format: OutputFormat) {
    let members = cluster.members();
    let nodes = members.iter().map(|member| {
        object! {
            node: member.id.to_string(),
            address: member.address.to_string(),
            directory: cluster.node_dir(member.id),
        }
    });
    let document = object! {
        schema: "atoll.cluster-credentials/v1",
        cluster: cluster.id().to_string(),
        directory: dir,
        nodes: nodes.collect::<Vec<_>>(),
    };
    let rows = members
        .iter()
        .map(|member| cells![member.id, member.address, cluster.node_dir(member.id).display()]);
    let headings = ["NODE", "ADDRESS", "DIRECTORY"];
    let footer = "\nCopy each directory to its host and run: atoll cluster restore BACKUP --config \
                  node.toml --whole-cluster";
    output::table(format, &document, &headings, rows, footer);
}

fn parse_node_address(text: &str) -> Result<(NodeId, Address), String> {
    let (node, address) =
        text.split_once('=').ok_or("expected NODE=HOST:PORT, e.g. n1=10.1.0.1:7400")?;
    let node = node.parse().map_err(|error: atoll_ring::IdError| error.to_string())?;
    let address = address.parse::<Address>().map_err(|error| error.to_string())?;
    Ok((node, address))
}
