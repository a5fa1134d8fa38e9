//! `atoll cluster credentials`: what the nodes of a backup need in writing on other machines.
//!
//! Certificates name nodes and no addresses; settings and views do name them, and every node must have the same. So all of it
//! is written once more, in one place, and copied.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use atoll_client::NodeId;
use atoll_node::backup::{restore_access, set::BackupSet};
use atoll_pki::{Cluster, Valid};
use clap::{Args, ValueHint};

use super::removals;
use crate::{
    exit::{Failed, Result},
    output::{self, Format, cells, object},
};

/// For whom, and where they are now.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll cluster credentials prod --backup /backups/monday --out prod-new \\
      --node n1=10.1.0.1:7400 --node n2=10.1.0.2:7400 --node n3=10.1.0.3:7400
  scp -pr prod-new/n1 /backups/monday 10.1.0.1:        then there:
  atoll cluster restore monday --config n1/node.toml --whole-cluster

It works where the authority's key is. Whoever is not named keeps its address. The new folder takes the place of the
old one: keep it. Users keep their certificates, and need the new addresses: prod-new/users/client/profile.toml")]
pub struct CredentialsArgs {
    /// The folder of the cluster, with the authority's key
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    folder: PathBuf,

    /// The backup, which knows the members
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    backup: PathBuf,

    /// Where a node will be, as the others reach it; repeat it for each
    #[arg(long = "node", value_name = "NODE=IP:PORT", value_parser = moved, required = true)]
    nodes: Vec<(NodeId, SocketAddr)>,

    /// The folder to make; it must be empty or not there
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: PathBuf,

    /// How many days the new certificates are good
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    days: u32,
}

/// Runs the command.
pub fn run(args: CredentialsArgs, format: Format) -> Result<()> {
    let refused = |what: String| Failed::refused(format!("{what}\n  nothing was written"));
    let valid = Valid::days(args.days)?;
    let cluster = Cluster::open(&args.folder)?;
    let set = BackupSet::open(&args.backup)?;
    let (backup, own) = (set.manifest().cluster, cluster.view().cluster());
    if backup != own {
        let what =
            format!("the backup is of cluster {backup}, and {} of {own}", args.folder.display());
        return Err(refused(what).hint("the folder of the cluster that was backed up"));
    }
    let view = set.view();
    let moved: BTreeMap<NodeId, SocketAddr> = args.nodes.into_iter().collect();
    if let Some(stranger) = moved.keys().find(|node| view.member(**node).is_none()) {
        let members: Vec<_> = view.members().iter().map(|member| member.id.to_string()).collect();
        let what = format!("the backup has no {stranger}: its members are {}", members.join(", "));
        return Err(refused(what));
    }
    let view = view.at(|node| moved.get(&node).copied());
    // The new certificates must list all revocations, and the new hosts must apply them.
    let mut removed = removals::load_near(&cluster.authority_key(), own);
    removed.join(&restore_access::in_backup(&set));
    removals::save_in(&args.folder, own, &removed);
    let cluster = cluster.once_more(&args.out, view, valid)?;
    let nodes = cluster.view().members().iter().map(|member| cluster.node_folder(member.id));
    for folder in nodes.chain([args.out.clone()]) {
        removals::save_in(&folder, own, &removed);
    }
    say(&args.out, &cluster, format);
    Ok(())
}

fn say(folder: &Path, cluster: &Cluster, format: Format) {
    let members = cluster.view().members();
    let nodes = members.iter().map(|member| {
        object! {
            node: member.id.to_string(),
            address: member.address.to_string(),
            directory: cluster.node_folder(member.id),
        }
    });
    let document = object! {
        schema: "atoll.cluster-credentials/v1",
        cluster: cluster.view().cluster().to_string(),
        directory: folder,
        nodes: nodes.collect::<Vec<_>>(),
    };
    let rows = members
        .iter()
        .map(|member| cells![member.id, member.address, cluster.node_folder(member.id).display()]);
    let headings = ["NODE", "ADDRESS", "COPY TO ITS HOST"];
    let beneath =
        "\nThen on each host: atoll cluster restore BACKUP --config node.toml --whole-cluster";
    output::table(format, &document, &headings, rows, beneath);
}

fn moved(text: &str) -> Result<(NodeId, SocketAddr), String> {
    let (node, address) = text.split_once('=').ok_or("NODE=IP:PORT, such as n1=10.1.0.1:7400")?;
    let node = node.parse().map_err(|error: atoll_ring::IdError| error.to_string())?;
    let address = address.parse().map_err(|_| {
        format!("{address:?} is not IP:PORT, such as 10.1.0.1:7400; names are not looked up")
    })?;
    Ok((node, address))
}
