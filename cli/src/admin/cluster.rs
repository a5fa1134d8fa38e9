//! `atoll cluster`: credentials, membership, access control and backups of a cluster.
//!
//! The credentials are stored in a cluster directory that `init` creates (see
//! [`crate::admin::pki::cluster`]). Certificates are issued and renewed from that directory, and
//! the operator copies them to the hosts. Membership changes while the cluster runs: new hosts add
//! themselves, the commands in [`crate::admin::change::change_request`] move data and remove nodes,
//! and `recover` handles the loss of the Raft quorum. `backup` and [`restore`] handle the loss of
//! disks.

#![expect(clippy::disallowed_methods, reason = "certificates and local files use the local clock")]

use std::{
    path::{Path, PathBuf},
    time::SystemTime,
};

use atoll_client::NodeId;
use atoll_ring::{
    Address, Datacenter, Member, MemberState, Partitions, ReplicaCounts, ShellWord, TopologyChange,
};
use atoll_wire::{Principal, Role};
use clap::{Args, Subcommand, ValueEnum, ValueHint};
use futures_util::FutureExt as _;
use itertools::Itertools;

use crate::{
    CliError, CliResult, Context, Report,
    admin::{
        change::change_request::{ChangeOptions, LeaveArgs, NodeAlterArgs, RebalanceArgs},
        pki::{
            ClusterDir, ClusterSpec, ValidityDays,
            cluster::{CLIENT, OPERATOR},
            credentials::PROFILE,
        },
        ring::with_datacenters,
    },
    cells,
    expiry::CertificateExpiry,
    object,
    terminal::output,
};

mod access;
mod backup;
mod credentials;
mod current_seeds;
mod init_shared;
mod ok_to_stop;
mod quota;
mod readdress;
mod recover;
pub mod removals;
mod renew;
pub mod restore;
pub mod restore_access;
mod restore_bucket;
mod rotate;
mod s3;
mod series;

/// Manage cluster membership, certificates, access and backups
#[derive(Subcommand)]
#[command(after_help = "\
Configuration and certificates (no running node required):
  atoll cluster init prod --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400
  atoll cluster client-cert prod --name alice
  atoll cluster credentials prod --add 10.0.0.4:7400
                                             a new node; it joins when it is started
  atoll cluster renew prod n2                then copy prod/n2/node.pem to n2's host
  atoll cluster renew prod --all
  atoll cluster users prod                   list certificates and their expiry dates

Access control:
  atoll cluster grant alice write carts
  atoll cluster grants
  atoll cluster revoke alice                 revoke all of alice's certificates

Membership (each change shows its plan and prompts for confirmation):
  atoll cluster join n4                      give a node with join_ring = false its share
  atoll cluster leave n2                     move its data to the other nodes and remove it
  atoll cluster leave --dead n2              remove a node that is permanently lost
  atoll cluster replace n2 --with n4         move all of n2's partitions to the registered node n4
  atoll cluster alter n2 --weight 3          change its weight, zone or address
  atoll cluster replicas eu=3 us=3           set the replica counts; add or remove a datacenter
  atoll cluster leave n2 --dry-run           show the plan without committing it
  atoll status                               show members, ownership, voters and data movement

Restarts:
  atoll cluster ok-to-stop n2 --wait         wait until n2 can be stopped without failed requests

Backups:
  atoll cluster backup /backups/monday       back up a running cluster
  atoll cluster restore /backups/monday --config /etc/atoll/n2/node.toml
                                             restore one node; see `restore --help` for other cases")]
pub enum ClusterSubcommand {
    /// Create the CA, configuration and certificates of a new cluster
    Init(InitArgs),
    /// Issue a client certificate and profile for a user
    ClientCert(ClientCertArgs),
    /// Renew certificates or replace the CA; nodes reload them without a restart
    Renew(renew::RenewArgs),
    /// List issued certificates and their expiry dates
    Users(access::UsersArgs),
    /// Grant bucket permissions or roles to a user or role, or set quotas
    #[command(after_help = "\
Examples:
  atoll cluster grant ann write carts orders
  atoll cluster grant ann read 'shop-*'           all current and future buckets with this prefix
  atoll cluster grant @shop manage 'shop-*'       let the role create, alter and drop these buckets
  atoll cluster grant ann @shop                   add ann to the role
  atoll cluster grant @everybody read menu        every user has the role @everybody
  atoll cluster grant token:shop --rate 5000      see docs/operate/tenants.md
  atoll cluster grant bucket:carts --bytes 10GiB

write includes read, and manage includes both. A user without a grant has no rights. Operators have
all permissions. A grant takes effect immediately on all reachable nodes.")]
    Grant(access::GrantOrQuotaArgs),
    /// Remove bucket permissions or roles from a user or role
    #[command(after_help = "\
Examples:
  atoll cluster ungrant ann write carts
  atoll cluster ungrant ann @shop")]
    Ungrant(access::GrantArgs),
    /// List grants and revocations
    #[command(after_help = "\
Examples:
  atoll cluster grants
  atoll cluster grants ann

Users who are not operators see only their own grants.")]
    Grants {
        /// Show only the grants of this user or role
        principal: Option<Principal>,
        /// Accept the grants and revocations after a restore, and resume serving users
        #[arg(long, conflicts_with = "principal")]
        confirm: bool,
        /// List the quotas instead
        #[arg(long, conflicts_with_all = ["principal", "confirm"])]
        quotas: bool,
    },
    /// Revoke certificates and close their connections
    Revoke(access::RevokeArgs),
    /// Move a share of the data to a registered node
    #[command(after_help = "\
Examples:
  atoll cluster credentials prod --add 10.0.0.4:7400 --join-ring false
  atolld run --config /etc/atoll/n4/node.toml                       on the new host
  atoll cluster join n4 --dry-run
  atoll cluster join n4 --wait

A new node normally takes its share by itself. This command is for a node with the setting
join_ring = false, so that the plan can be reviewed first.")]
    Join {
        /// Registered node, e.g. n4
        node: NodeId,
        /// The options of the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Remove a node after moving its data to the others
    Leave(LeaveArgs),
    /// Replace a node with a newly registered one
    #[command(after_help = "\
Examples:
  atoll cluster credentials prod --add 10.0.0.6:7400 --join-ring false
  atolld run --config /etc/atoll/n6/node.toml                       on the new host
  atoll cluster replace n2 --with n6
  atoll cluster replace n2 --with n6 --dead                         if n2 is lost")]
    Replace {
        /// Node to remove, e.g. n2
        old: NodeId,
        /// Replacement node, which runs with the setting `join_ring = false`
        #[arg(long = "with")]
        new: NodeId,
        /// The old node is permanently lost; do not wait for it to hand off its data
        #[arg(long)]
        dead: bool,
        /// The options of the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Change the weight, zone or address of a node
    #[command(after_help = "\
Examples:
  atoll cluster alter n2 --weight 3          three times the share of a node of weight 1
  atoll cluster alter n2 --zone rack-b
  atoll cluster alter n2 --address db2.example.com:7400

A node's datacenter cannot be changed; remove the node and add a new one instead.

A node announces a new address by itself when it starts. --address records the address of a stopped node in
advance, which is needed only if the node knows no current address of any other member. No data moves. A
majority of the voters must be reachable. The addresses of a testnet cannot be changed.")]
    Alter(NodeAlterArgs),
    /// Rebalance partitions, or change the number of replicas
    #[command(visible_alias = "replicas")]
    Rebalance(RebalanceArgs),
    /// Check that nodes can be stopped without losing a quorum
    OkToStop(ok_to_stop::OkToStopArgs),
    /// Take a consistent backup of a running cluster, or verify a backup
    Backup(backup::BackupArgs),
    /// Restore a bucket, a node, a cluster or a testnet from a backup
    Restore(restore::RestoreArgs),
    /// Issue the credentials of a new node, or of a cluster to restore at new addresses
    Credentials(credentials::CredentialsArgs),
    /// Recover from the permanent loss of the Raft quorum
    Recover(recover::RecoverArgs),
}

/// The arguments of `atoll cluster init`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster init prod --join a:7400,b:7400,c:7400
  atoll cluster init prod --node 10.0.0.1:7400,zone=a --node 10.0.0.2:7400,zone=b \\
      --node n7=10.0.0.3:7400,zone=c
  atoll cluster init prod --replicas eu=2,us=1 --node 10.0.0.1:7400,datacenter=eu \\
      --node 10.0.0.2:7400,dc=eu --node 10.1.0.1:7400,dc=us

Without --node, every host gets the same directory, DIR/node, and the hosts found the cluster
themselves (see `atoll node run --help`). With --node, each node gets its own directory and
certificate.

Give each node the DNS name or IP address, and the UDP port, at which the other nodes reach it.
Unnamed nodes are named n1, n2, ... by position. The number of partitions cannot be changed later.
Nodes can be added and removed (see `atoll cluster credentials`, `leave` and `alter`).")]
pub struct InitArgs {
    /// Cluster directory to create; must be empty or not exist
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    /// Initial node; repeat for each node
    #[arg(long = "node", value_name = "[NAME=]HOST:PORT[,dc=NAME][,zone=ZONE][,weight=N]")]
    nodes: Vec<NodeArg>,

    /// Comma-separated addresses of the hosts. Written to the profiles and to node/node.toml
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', conflicts_with = "nodes")]
    join: Vec<Address>,

    /// Minimum number of hosts that found the cluster. Written to node/node.toml
    #[arg(long, value_name = "N", conflicts_with = "nodes")]
    bootstrap_expect: Option<std::num::NonZeroU32>,

    /// Number of replicas of each key in each datacenter, or a list such as eu=3,us=2 [default: 3]
    #[arg(long, value_name = "N")]
    replicas: Option<ReplicaCounts>,

    /// Number of ring partitions; must be a power of two [default: 1024]
    #[arg(long, value_name = "Q", hide_short_help = true)]
    partitions: Option<u32>,

    /// Validity of the initial certificates in days
    #[arg(long, default_value_t = 365)]
    days: u32,

    /// Behavior if a replica is unreachable when a node starts: `serve` counts the node in strong
    /// and strict quorums after a crash or a clean stop, `wait` only after a clean stop, and
    /// `trust-disk` always, which is unsafe if a disk is rolled back. Applies to later nodes too
    #[arg(long, value_name = "serve|wait|trust-disk", default_value_t, hide_short_help = true)]
    unverified_start: atoll_node::UnverifiedStart,
}

/// The arguments of `atoll cluster client-cert`.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll cluster client-cert prod --name alice
  atoll get greeting --cluster prod/users/alice/profile.toml

The output directory contains everything that the user needs; transfer it over a secure channel.
Set permissions with `atoll cluster grant`, and revoke a certificate with `atoll cluster revoke`.

The profile lists the addresses of the current members or, if no node responds, the addresses
recorded in DIR. Clients update the profile whenever they connect, unless the file is read-only.")]
pub struct ClientCertArgs {
    /// Cluster directory
    #[arg(value_hint = ValueHint::DirPath)]
    dir: PathBuf,

    /// User name, to which grants refer
    #[arg(long)]
    name: String,

    /// Role of the user
    #[arg(long, value_enum, default_value_t)]
    role: UserRole,

    /// Validity of the certificate in days
    #[arg(long, default_value_t = 90)]
    days: u32,

    /// Output directory [default: DIR/users/NAME]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: Option<PathBuf>,
}

/// The role in a user's certificate.
#[derive(Clone, Copy, Default, ValueEnum)]
enum UserRole {
    /// Only the granted permissions
    #[default]
    Client,
    /// All permissions
    Operator,
}

impl UserRole {
    fn roles(self) -> &'static [Role] {
        match self {
            UserRole::Client => &[Role::Client],
            UserRole::Operator => &[Role::Client, Role::Operator],
        }
    }
}

/// A parsed `--node` argument.
#[derive(Clone, Debug)]
struct NodeArg {
    id: Option<NodeId>,
    address: Address,
    datacenter: Option<Datacenter>,
    zone: String,
    weight: u32,
}

impl NodeArg {
    /// Converts the argument into a member, with defaults for a missing ID or datacenter.
    fn into_member(self, id: NodeId, datacenter: Datacenter) -> Member {
        Member {
            id: self.id.unwrap_or(id),
            incarnation: 0,
            address: self.address,
            client_address: None,
            datacenter: self.datacenter.unwrap_or(datacenter),
            zone: self.zone,
            weight: self.weight,
            state: MemberState::Active,
        }
    }
}

impl std::str::FromStr for NodeArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let first = parts.next().unwrap_or_default();
        let (id, address) = match first.split_once('=') {
            None => (None, first),
            Some((name, address)) => (Some(parse(name)?), address),
        };
        let address = parse(address)?;
        let mut node = NodeArg { id, address, datacenter: None, zone: "z1".into(), weight: 1 };
        for part in parts {
            match part.split_once('=') {
                Some(("zone", zone)) if !zone.is_empty() => node.zone = zone.to_owned(),
                Some(("datacenter" | "dc", name)) => node.datacenter = Some(parse(name)?),
                Some(("weight", weight)) => {
                    node.weight = weight
                        .parse()
                        .map_err(|_| format!("weight={weight} is not a valid number"))?;
                }
                _ => {
                    let expected = "datacenter=NAME, zone=ZONE or weight=N";
                    return Err(format!("invalid option {part:?}: expected {expected}"));
                }
            }
        }
        Ok(node)
    }
}

/// Parses one part of an argument.
fn parse<T: std::str::FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}

impl ClusterSubcommand {
    /// Returns true if the command connects to a cluster, so that `--cluster` applies.
    pub fn connects(&self) -> bool {
        match self {
            ClusterSubcommand::Restore(args) => args.one_bucket.bucket.is_some(),
            ClusterSubcommand::Credentials(args) => args.add.is_some(),
            ClusterSubcommand::Init(_) | ClusterSubcommand::Renew(_) => false,
            _ => true,
        }
    }
}

/// Runs the command.
pub async fn run(command: ClusterSubcommand, cx: &Context) -> CliResult<Report> {
    use ClusterSubcommand as C;
    let running = match command {
        C::Init(args) => return init(args),
        C::ClientCert(args) => client_cert(args, cx).boxed_local(),
        C::Renew(args) => renew::run(args, cx).boxed_local(),
        C::Users(args) => access::users(args, cx).boxed_local(),
        C::Grant(args) => access::grant(args, cx).boxed_local(),
        C::Ungrant(args) => access::ungrant(args, cx).boxed_local(),
        C::Grants { confirm: true, .. } => access::confirm(cx).boxed_local(),
        C::Grants { quotas: true, .. } => quota::list(cx).boxed_local(),
        C::Grants { principal, .. } => access::show(principal, cx).boxed_local(),
        C::Revoke(args) => access::revoke(args, cx).boxed_local(),
        C::Join { node, options } => options
            .apply(TopologyChange::Join { node }, cx)
            .map(move |result| result.map_err(|error| explain_unregistered(node, error)))
            .boxed_local(),
        C::Leave(args) => args.options.apply(args.topology_change(), cx).boxed_local(),
        C::Replace { old, new, dead, options } => {
            options.apply(TopologyChange::Replace { old, new, dead }, cx).boxed_local()
        }
        C::Alter(NodeAlterArgs { node, address: Some(address), options, .. }) => {
            readdress::run(node, address, options.commit.yes, cx).boxed_local()
        }
        C::Alter(args) => args.options.apply(args.topology_change()?, cx).boxed_local(),
        C::Rebalance(args) => args.run(cx).boxed_local(),
        C::OkToStop(args) => ok_to_stop::run(args, cx).boxed_local(),
        C::Backup(args) => backup::run(args, cx).boxed_local(),
        C::Restore(args) => restore::run(args, cx).boxed_local(),
        C::Credentials(args) => credentials::run(args, cx).boxed_local(),
        C::Recover(args) => recover::run(args, cx).boxed_local(),
    };
    running.await
}

/// Replaces the error for an unknown member, because a node that is to join must register first.
fn explain_unregistered(node: NodeId, error: CliError) -> CliError {
    if !error.message.contains(&atoll_ring::Rejected::NoMember { node }.to_string()) {
        return error;
    }
    CliError::unchanged(format!("{node} is not registered"))
        .hint("start the node first; see `atoll cluster credentials --help`")
}

fn init(args: InitArgs) -> CliResult<Report> {
    if args.nodes.is_empty() {
        return init_shared::run(args);
    }
    let InitArgs { dir, nodes, replicas, partitions, days, unverified_start, .. } = args;
    let partitions =
        partitions.map_or(Ok(Partitions::DEFAULT), Partitions::new).map_err(CliError::refused)?;
    let replicas = replicas.unwrap_or(3.into());
    let validity = ValidityDays::days(days)?;
    if let Some(NodeArg { address, .. }) = nodes.iter().find(|node| node.datacenter.is_none())
        && nodes.iter().any(|node| node.datacenter.is_some())
    {
        let message = format!("--node {address} has no datacenter, but other nodes have one");
        return Err(CliError::refused(message).hint(format!("--node {address},datacenter=NAME")));
    }
    let members = members(nodes);
    let (cluster, warnings) =
        ClusterDir::create(&dir, ClusterSpec { members, replicas, partitions, validity })?;
    cluster.add_node_setting("unverified_start", &unverified_start.to_string())?;
    warnings.into_iter().for_each(output::warn);
    let expires = expires_in(validity);
    let view = cluster.view().expect("the directory was created with a view");
    let nodes = view.members().iter().map(|member| {
        object! {
            node: member.id.to_string(),
            address: &member.address,
            datacenter: member.datacenter,
            zone: &member.zone,
            directory: cluster.node_dir(member.id),
        }
    });
    let document = object! {
        schema: "atoll.cluster-init/v1",
        cluster: view.cluster(),
        directory: &dir,
        expires: &expires,
        nodes: nodes.collect_vec(),
        users: initial_users(&cluster),
    };
    let id = view.cluster();
    let replicas = view.replicas();
    let partitions = partitions.count();
    let preface = format!(
        "\x1b[1mcreated {}\x1b[0m, cluster {id}: {replicas} replicas, {partitions} partitions",
        dir.display()
    );
    let rows = view.members().iter().map(|member| {
        let Member { id, address, zone, .. } = member;
        (member, cells![id, address, zone, cluster.node_dir(*id).display()])
    });
    let footer = next_steps(&cluster, &dir, &expires);
    let (headings, rows) = with_datacenters(view, &["NODE", "ADDRESS", "ZONE", "DIRECTORY"], rows);
    Ok(Report::table(&document, &headings, rows, &footer).preface(preface))
}

/// Describes the users of a new cluster.
fn initial_users(cluster: &ClusterDir) -> impl serde::Serialize {
    [OPERATOR, CLIENT].map(|name| object! { name, profile: cluster.user_dir(name).join(PROFILE) })
}

/// Returns a path as a shell word that no command takes for an option or for `HOST:PATH`.
fn local_path(path: &Path) -> ShellWord<String> {
    let text = path.to_string_lossy();
    let is_ambiguous = text.starts_with('-') || text.contains(':');
    let path: &Path = if is_ambiguous { &Path::new(".").join(path) } else { path };
    ShellWord(path.display().to_string())
}

/// Returns the last step of the instructions for a new cluster. `seeds` follows the line that
/// selects the profile.
fn check_step(cluster: &ClusterDir, seeds: &str) -> String {
    let profile = |user| absolute(&cluster.user_dir(user).join(PROFILE));
    format!(
        "3. Check the cluster:
       export ATOLL_CLUSTER={}{seeds}
       atoll status
     Applications that only read and write should use {}
     Further users have no rights until they are granted; see `atoll cluster grant --help`.",
        ShellWord(profile(OPERATOR).display()),
        profile(CLIENT).display(),
    )
}

fn next_steps(cluster: &ClusterDir, cluster_dir: &Path, expires: &str) -> String {
    let first = &cluster.members()[0];
    let ip = first.address.host();
    let bracketed = if ip.contains(':') { format!("[{ip}]") } else { ip.clone() };
    format!(
        "
Next steps:
  1. Copy atolld, atoll and each node directory to its host. Only the node's user may read it:
       ssh {ip} mkdir -p /etc/atoll
       scp -rp {folder} {target}
  2. Start each node. Pass --first-start only the first time:
       atolld run --config /etc/atoll/{node}/node.toml --first-start
  {check}

Move \x1b[1m{key}\x1b[0m to secure offline storage: it can issue node and operator certificates
for this cluster. It is needed only to issue and renew certificates. They expire on {expires};
`atoll status` warns 30 days in advance. To renew them:
       atoll cluster renew {dir} --all",
        folder = local_path(&cluster.node_dir(first.id)),
        target = ShellWord(format!("{bracketed}:/etc/atoll/")),
        node = first.id,
        check = check_step(cluster, ""),
        key = cluster.authority_key().display(),
        dir = local_path(cluster_dir),
    )
}

async fn client_cert(args: ClientCertArgs, cx: &Context) -> CliResult<Report> {
    let ClientCertArgs { dir, name, role, days, out } = args;
    let validity = ValidityDays::days(days)?;
    let credentials = ClusterDir::open(&dir)?;
    let issue = || Ok(credentials.issue_user(&name, role.roles(), validity, out.as_deref())?);
    let user_dir = current_seeds::issue_and_test(&credentials, cx, issue).await?;
    let profile = user_dir.join(PROFILE);
    let expires = expires_in(validity);
    let document = object! {
        schema: "atoll.cluster-client-cert/v1",
        name: &name,
        profile: &profile,
        expires: &expires,
    };
    let mut summary = format!(
        "created {}, valid until {expires}\n  export ATOLL_CLUSTER={}",
        user_dir.display(),
        ShellWord(absolute(&profile).display())
    );
    if matches!(role, UserRole::Client) {
        summary += &format!("\nTo give access, run: atoll cluster grant {name} read|write BUCKET");
    }
    Ok(Report::new(&document, format!("{}\t{expires}", profile.display()), summary))
}

/// Converts the `--node` arguments into members. Unnamed nodes are numbered by position.
fn members(nodes: Vec<NodeArg>) -> Vec<Member> {
    let numbered = (1..).map(NodeId).zip(nodes);
    numbered.map(|(id, node)| node.into_member(id, Datacenter::default())).collect()
}

/// Makes a path absolute, so that it can be used from any working directory.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn expires_in(validity: ValidityDays) -> String {
    CertificateExpiry::at(SystemTime::now() + validity.duration()).date()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_argument_is_parsed_with_defaults_or_rejected() {
        let parse = |text: &str| text.parse::<NodeArg>();
        let node = parse("10.0.0.1:7400").unwrap();
        assert_eq!((node.id, &*node.zone, node.weight), (None, "z1", 1));
        let node = parse("n7=[fd00::1]:7400,weight=3,zone=east").unwrap();
        assert_eq!((node.id, &*node.zone, node.weight), (Some(NodeId(7)), "east", 3));
        for (text, expected) in [
            ("10.0.0.1", "HOST:PORT"),
            ("host 1:7400", "host 1:7400"),
            ("", "HOST:PORT"),
            ("seven=10.0.0.1:7400", "seven"),
            ("10.0.0.1:7400,rack=7", "rack=7"),
            ("10.0.0.1:7400,zone=", "zone="),
            ("10.0.0.1:7400,dc=EU", "datacenter name"),
            ("10.0.0.1:7400,weight=much", "weight=much"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(expected), "{error:?} does not mention {expected}");
        }
        let nodes = ["10.0.0.1:1", "n7=10.0.0.2:1", "10.0.0.3:1"].map(|text| parse(text).unwrap());
        let ids: Vec<u32> = members(nodes.into()).iter().map(|member| member.id.0).collect();
        assert_eq!(ids, [1, 7, 3]);
    }
}
