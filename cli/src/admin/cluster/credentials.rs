//! `atoll cluster credentials`: writes the directory of a new node, or the node directories for
//! restoring a backup at new addresses.
//!
//! Certificates contain no addresses, but configuration files and views do, and they must match on
//! all nodes. For a restore, the command therefore writes all of them in one place, from which they
//! are copied to the hosts.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use atoll_client::NodeId;
use atoll_node_backup::restore_access;
use atoll_ring::{Address, Epoch, Member, MembershipCommand, MembershipEntry};
use clap::{ArgAction, ArgGroup, Args, ValueHint};
use itertools::Itertools;

use super::{NodeArg, access::connect_for_dir, parse, removals};
use crate::{
    CliError, CliResult, Context, Report,
    admin::{
        change::NODE_TIMEOUT,
        pki::{ClusterDir, ValidityDays, files::parent_dir},
    },
    cells, object,
    terminal::output,
};

/// The arguments of `atoll cluster credentials`.
#[derive(Args)]
#[command(group = ArgGroup::new("purpose").args(["add", "backup"]).required(true))]
#[command(after_help = "\
Adding a node with its own certificate:
  atoll cluster credentials prod --add 10.0.0.4:7400,zone=b
  scp -pr prod/n4 10.0.0.4:/etc/atoll/                 then, on that host:
  atolld run --config /etc/atoll/n4/node.toml

The node registers and takes its share of the data when it starts. Hosts that share one credentials
directory need no new certificate. Node IDs are never reused.

Restoring a cluster at new addresses:
  atoll cluster credentials prod --backup /backups/monday --out prod-new \\
      --node n1=10.1.0.1:7400 --node n2=10.1.0.2:7400 --node n3=10.1.0.3:7400
  scp -pr prod-new/n1 /backups/monday 10.1.0.1:        then, on that host:
  atoll cluster restore monday --config n1/node.toml --whole-cluster

Nodes that are not listed keep their addresses. Keep the new directory, which replaces the old one.
Existing user certificates remain valid, but profiles need the new addresses (see
prod-new/users/client/profile.toml).

Run this command on the host with the CA key.")]
pub struct CredentialsArgs {
    /// Cluster directory that contains the CA key
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    /// Write the directory of a new node to DIR/NAME; an unnamed node gets the next unused ID
    #[arg(
        long,
        value_name = "[NAME=]HOST:PORT[,dc=NAME][,zone=ZONE][,weight=N]",
        conflicts_with_all = ["backup", "nodes", "out"]
    )]
    pub(super) add: Option<NodeArg>,

    /// Whether the new node takes its share of the data by itself; use false for a replacement
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, default_value_t = true, conflicts_with = "backup")]
    join_ring: bool,

    /// Backup directory, from which the members are read
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath, requires_all = ["nodes", "out"])]
    backup: Option<PathBuf>,

    /// New address of a node; repeat for each node
    #[arg(long = "node", value_name = "NODE=HOST:PORT", value_parser = parse_node_address)]
    nodes: Vec<(NodeId, Address)>,

    /// Cluster directory to create; must be empty or not exist
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: Option<PathBuf>,

    /// Validity of the new certificates in days
    #[arg(long, default_value_t = 365)]
    days: u32,
}

/// Runs the command.
pub async fn run(args: CredentialsArgs, cx: &Context) -> CliResult<Report> {
    let refused = |message: String| CliError::refused(message).and("nothing was written");
    let validity = ValidityDays::days(args.days)?;
    let cluster = ClusterDir::open(&args.dir)?;
    let (backup, out) = match (args.add, args.backup, args.out) {
        (Some(node), ..) => return add_node(&cluster, node, args.join_ring, validity, cx).await,
        (None, Some(backup), Some(out)) => (backup, out),
        (None, ..) => unreachable!("the parser requires --add, or --backup and --out"),
    };
    let set = super::backup::open(&backup)?;
    let backup_cluster = set.manifest().cluster;
    let cluster_id = cluster.id();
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
        let members = output::list(view.member_ids());
        return Err(refused(format!("{unknown} is not in the backup; its members are {members}")));
    }
    let view = view.with_addresses(|node| addresses.get(&node).cloned());
    // The new certificates must list all revocations, and the new hosts must apply them.
    let mut removed = removals::load_near(&cluster.authority_key(), cluster_id);
    removed.join(&restore_access::in_backup(&set));
    removals::save_in(&args.dir, cluster_id, &removed);
    let cluster = cluster.copy_with_view(&out, view, validity)?;
    let nodes = cluster.members().iter().map(|member| cluster.node_dir(member.id));
    for dir in nodes.chain([out.clone()]) {
        removals::save_in(&dir, cluster_id, &removed);
    }
    let footer = "\nCopy each directory to its host and run: atoll cluster restore BACKUP --config \
                  node.toml --whole-cluster";
    Ok(report(&out, &cluster, cluster.members(), footer))
}

/// Writes the directory of a new node, after checking that the cluster would register it.
async fn add_node(
    cluster: &ClusterDir,
    node: NodeArg,
    join_ring: bool,
    validity: ValidityDays,
    cx: &Context,
) -> CliResult<Report> {
    let client =
        connect_for_dir(cluster, cx).await.map_err(|error| error.and("nothing was written"))?;
    let view = client.refresh(NODE_TIMEOUT).await;
    let datacenter = node
        .datacenter
        .map_or_else(|| view.default_datacenter(), Ok)
        .map_err(|reason| CliError::from(reason).hint("--add HOST:PORT,dc=NAME"))?;
    let member = node.into_member(cluster.next_node(&view)?, datacenter);
    let Member { id: node, address, zone, weight, .. } = member.clone();
    let command = MembershipCommand::Register { node, address, datacenter, zone, weight };
    let entry = MembershipEntry { epoch: Epoch(view.epoch().0 + 1), at_ms: 0, command };
    view.apply(&entry).map_err(CliError::unchanged)?;
    let existing = view.member_datacenters();
    if view.datacenter_id(datacenter).is_none_or(|id| !existing.contains(id)) {
        let existing = view.datacenter_names(existing);
        output::warn(format!("{datacenter} is a new datacenter; the others are: {existing}"));
    }
    let dir = cluster.issue_node(&member, &view, join_ring, validity)?;
    let footer = format!(
        "\nCopy the directory to its host and run: atolld run --config {node}/node.toml\nOnly the \
         node's user may read it."
    );
    Ok(report(parent_dir(&dir), cluster, &[member], &footer))
}

fn report(dir: &Path, cluster: &ClusterDir, members: &[Member], footer: &str) -> Report {
    let nodes = members.iter().map(|member| {
        object! {
            node: member.id.to_string(),
            address: &member.address,
            directory: cluster.node_dir(member.id),
        }
    });
    let document = object! {
        schema: "atoll.cluster-credentials/v1",
        cluster: cluster.id(),
        directory: dir,
        nodes: nodes.collect_vec(),
    };
    let rows = members
        .iter()
        .map(|member| cells![member.id, member.address, cluster.node_dir(member.id).display()]);
    let headings = ["NODE", "ADDRESS", "DIRECTORY"];
    Report::table(&document, &headings, rows, footer)
}

fn parse_node_address(text: &str) -> Result<(NodeId, Address), String> {
    let (node, address) =
        text.split_once('=').ok_or("expected NODE=HOST:PORT, e.g. n1=10.1.0.1:7400")?;
    Ok((parse(node)?, parse(address)?))
}
