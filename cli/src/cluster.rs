//! `atoll cluster`: a cluster on several machines, its credentials and its members.
//!
//! The credentials lie in a folder that is made once; then it gives out and renews certificates, and talks to no node: what is
//! made is copied to its host by whoever runs the cluster ([`atoll_pki::cluster`] says what the folder holds). The
//! members change while the cluster runs: `token` and `join` let nodes in, the wishes in [`crate::change::change_request`] move
//! data and let nodes go, `recover` is for the day on which most voters are lost. `backup` and [`restore`] are for the
//! day on which a disk is, or all of them.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use atoll_client::NodeId;
use atoll_pki::{
    Cluster, ClusterError, Plan, Renewed, Valid,
    cluster::{CLIENT, OPERATOR},
    credentials::PROFILE,
};
use atoll_ring::{Member, MemberState, Partitions, Wish};
use atoll_transport::{Issued, renewal::LOOK_EVERY};
use atoll_wire::{Principal, Role};
use clap::{Args, Subcommand, ValueEnum, ValueHint};
use futures_util::FutureExt as _;

use crate::{
    change::change_request::{AlterArgs, ChangeOptions},
    ending::Ending,
    exit::{Failed, Result},
    output::{self, Format, cells, object},
};

mod access;
mod backup;
mod credentials;
mod join;
mod readdress;
mod recover;
mod removals;
pub mod restore;
pub mod restore_access;
mod today;
mod token;

/// A cluster on several machines: its credentials, its members, and changes of both
#[derive(Subcommand)]
#[command(after_help = "\
Settings and certificates, also while no node runs:
  atoll cluster init prod --node 10.0.0.1:7400 --node 10.0.0.2:7400 --node 10.0.0.3:7400
  atoll cluster client-cert prod --name alice
  atoll cluster renew prod n2                then copy prod/n2/node.pem over the old one on n2's host
  atoll cluster renew prod --all
  atoll cluster users prod                   who has a certificate, and until when

Who may do what, while it runs:
  atoll cluster grant alice write carts
  atoll cluster grants
  atoll cluster revoke alice                 her certificates are good for nothing from now on

Members, while it runs; each change shows its plan and asks:
  atoll cluster token prod --out n4.join     where the authority's key is; bring n4.join to the new host
  atoll cluster join n4.join --listen 10.0.0.4:7400 --dir /etc/atoll/n4
                                             there; says how to start the node, then joins it
  atoll cluster leave n2                     gives away all it owns, then it is gone
  atoll cluster leave --dead n2              remove a node that will not come back
  atoll cluster replace n2 --with n4         n4, which has registered, takes exactly its place
  atoll cluster alter n2 --weight 3          change its weight, zone or address
  atoll cluster leave n2 --dry-run           show the plan without committing it
  atoll status                               members, their shares, voters and data movement

Data:
  atoll cluster backup /backups/monday       of running nodes
  atoll cluster restore /backups/monday --config /etc/atoll/n2/node.toml
                                             one node; a whole cluster, other machines, a testnet: restore --help")]
pub enum ClusterCommand {
    /// Make a cluster: authority, secret, first view, a folder for each node, the first two users
    Init(InitArgs),
    /// Give a user a certificate and a profile
    ClientCert(ClientCertArgs),
    /// Sign certificates again; nodes take them without a restart
    Renew(RenewArgs),
    /// Who has a certificate, and until when
    Users(access::UsersArgs),
    /// Let a user do something with buckets
    #[command(after_help = "\
Examples:
  atoll cluster grant ann write carts orders
  atoll cluster grant ann read 'shop-*'           all whose names begin so, those to come as well
  atoll cluster grant @shop manage 'shop-*'       a role; manage: create, alter and drop them
  atoll cluster grant ann @shop                   ann has all that the role has
  atoll cluster ungrant @everybody write '*'      from now on only what was granted

write includes read, manage includes both. In a new cluster every user may write everywhere. Operators may do
everything. It holds at once, on every node that can be reached.")]
    Grant(access::GrantArgs),
    /// Take away what was granted
    #[command(after_help = "\
Examples:
  atoll cluster ungrant ann write carts
  atoll cluster ungrant ann @shop")]
    Ungrant(access::GrantArgs),
    /// Who may do what
    #[command(after_help = "\
Examples:
  atoll cluster grants
  atoll cluster grants ann

Whoever is no operator is shown their own grants.")]
    Grants {
        /// Only of this user or role
        who: Option<Principal>,
        /// After a restore: accept these grants and revocations, and serve users again
        #[arg(long, conflicts_with = "who")]
        confirm: bool,
    },
    /// Revoke certificates and close their connections
    Revoke(access::RevokeArgs),
    /// Let one node in: write the file with which it joins
    Token(token::TokenArgs),
    /// Make this host a node, with a file from `token`; or let a registered node have its share
    Join(join::JoinArgs),
    /// Remove a node after moving its data to the others
    #[command(after_help = "\
Examples:
  atoll cluster leave n2 --wait
  atoll cluster leave --dead n2

The node serves requests until all its data has moved. Then it is removed, its process exits, and its ID is
never reused. The change is refused if fewer nodes than replicas would remain.

With --dead, the other nodes rebuild its partitions from their own replicas, and writes that only this node
had acknowledged are lost. This is refused while the node is reachable. If it comes back, it is told to stop.")]
    Leave {
        /// The node, e.g. n2
        node: NodeId,
        /// The node is permanently lost; do not wait for it to hand off its data
        #[arg(long)]
        dead: bool,
        /// The options of the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Replace a node with one that has registered
    #[command(after_help = "\
Examples:
  atoll cluster join n6.join --listen 10.0.0.6:7400 --dir /etc/atoll/n6 --later     on the new host
  atoll cluster replace n2 --with n6
  atoll cluster replace n2 --with n6 --dead                                         n2 does not come back")]
    Replace {
        /// The node to remove, e.g. n2
        old: NodeId,
        /// The node that takes its place, registered with `atoll cluster join FILE --later`
        #[arg(long = "with", value_name = "NEW")]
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
  atoll cluster alter n2 --address 10.0.0.9:7400

To change an address, stop the node, run this command, set `listen` in its node.toml, and start it. No data
moves, and clients learn the new address automatically. A majority of the voters must be reachable.

If all addresses change at once, edit node.toml and view.json on each host instead (only node.toml for a
single node), and set ATOLL_SEEDS=IP:PORT for clients. The addresses of a testnet cannot be changed.")]
    Alter(AlterArgs),
    /// Even out the placement of data, or change the number of replicas
    #[command(after_help = "\
Examples:
  atoll cluster rebalance                    e.g. after a cancelled change
  atoll cluster rebalance --replicas 4

Existing buckets keep their number of copies; additional owners are used by buckets with a higher N.")]
    Rebalance {
        /// The new number of owners of each partition: from the initial number to the number of nodes
        #[arg(long, value_name = "N")]
        replicas: Option<u8>,
        /// The options of the change.
        #[command(flatten)]
        options: ChangeOptions,
    },
    /// Take a consistent backup of a running cluster, or verify a backup
    Backup(backup::BackupArgs),
    /// Make nodes of a backup: one, all, or a testnet
    Restore(restore::RestoreArgs),
    /// Write the credentials of a cluster once more, for nodes that are restored at other addresses
    Credentials(credentials::CredentialsArgs),
    /// Most voters are lost for good: go on from what one node knows
    Recover(recover::RecoverArgs),
}

/// What a new cluster shall be.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll cluster init prod --node 10.0.0.1:7400,zone=a --node 10.0.0.2:7400,zone=b --node n7=10.0.0.3:7400,zone=c

Addresses are UDP and are those by which the nodes reach each other; names are not looked up. Nodes without a
name are n1, n2 and so on by their place. Partitions cannot be changed later; nodes come and go, and move
(`atoll cluster token`, `join`, `leave`, `alter`).")]
pub struct InitArgs {
    /// The folder to make; it must be empty or not there
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    folder: PathBuf,

    /// A node; repeat it for each
    #[arg(long = "node", value_name = "[NAME=]IP:PORT[,zone=ZONE][,weight=N]", required = true)]
    nodes: Vec<NodeArg>,

    /// Copies of each key
    #[arg(long, value_name = "N", default_value_t = 3)]
    replicas: u8,

    /// Partitions of the ring, a power of two
    #[arg(long, value_name = "Q", default_value_t = Partitions::DEFAULT.count())]
    partitions: u32,

    /// How many days the first certificates are good
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    days: u32,

    /// If a replica is unreachable after a node's start: `serve` trusts the node's disk, `wait` keeps
    /// it out of strong and strict quorums. Written to each node.toml
    #[arg(long, value_name = "serve|wait", default_value_t)]
    unverified_start: atoll_node::UnverifiedStart,
}

/// A new user.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll cluster client-cert prod --name alice
  atoll get greeting --cluster prod/users/alice/profile.toml

The folder it makes is all that the user needs; hand it over on a way that nobody can read. What she may do is said
while the cluster runs (`atoll cluster grant`), and so is that a certificate was stolen (`atoll cluster revoke`).

Its profile names the nodes that there are now: they are asked. If none answers, it names those that are known
from DIR. Each use of a profile brings it up to date, unless the file is read-only.")]
pub struct ClientCertArgs {
    /// The folder of the cluster
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    folder: PathBuf,

    /// Who it is for; grants are given to this name
    #[arg(long)]
    name: String,

    /// What the user may do
    #[arg(long, value_enum, default_value_t)]
    role: UserRole,

    /// How many days it is good
    #[arg(long, value_name = "DAYS", default_value_t = 90)]
    days: u32,

    /// Where to write it [default: DIR/users/NAME]
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    out: Option<PathBuf>,
}

/// Whose certificates are signed again.
#[derive(Args)]
#[command(after_help = "\
Each certificate is replaced in its place, with the same names and the same key: the key need not be here, and
nothing secret has to be copied. A node looks at its files every two seconds, so copying the new certificate
over the old one is all. It checks the new one and keeps the old if it is of no use; `atoll status` says so.
With --new-keys the key is replaced as well; copy the key first, then the certificate.")]
pub struct RenewArgs {
    /// The folder of the cluster
    #[arg(value_name = "DIR", value_hint = ValueHint::DirPath)]
    folder: PathBuf,

    /// Nodes, such as n2, and users, such as client
    #[arg(value_name = "NAME")]
    names: Vec<String>,

    /// All nodes and users in the folder
    #[arg(long, conflicts_with = "names")]
    all: bool,

    /// How many days from now they are good
    #[arg(long, value_name = "DAYS", default_value_t = 365)]
    days: u32,

    /// Make new keys too: somebody may have seen the old ones
    #[arg(long)]
    new_keys: bool,
}

/// What a user may do.
#[derive(Clone, Copy, Default, ValueEnum)]
enum UserRole {
    /// What was granted
    #[default]
    Client,
    /// Everything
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

/// A node as it stands on the command line.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeArg {
    id: Option<NodeId>,
    address: SocketAddr,
    zone: String,
    weight: u32,
}

impl std::str::FromStr for NodeArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let first = parts.next().unwrap_or_default();
        let (id, address) = match first.split_once('=') {
            None => (None, first),
            Some((name, address)) => {
                (Some(name.parse().map_err(|e: atoll_ring::IdError| e.to_string())?), address)
            }
        };
        let address = address.parse().map_err(|_| {
            format!(
                "{address:?} is not IP:PORT, such as 10.0.0.1:7400 or [fd00::1]:7400; names are not looked up"
            )
        })?;
        let mut node = NodeArg { id, address, zone: "z1".into(), weight: 1 };
        for part in parts {
            match part.split_once('=') {
                Some(("zone", zone)) if !zone.is_empty() => node.zone = zone.to_owned(),
                Some(("weight", weight)) => {
                    node.weight =
                        weight.parse().map_err(|_| format!("weight={weight} is no number"))?;
                }
                Some(_) | None => {
                    return Err(format!("{part:?}: after the address come zone=ZONE and weight=N"));
                }
            }
        }
        Ok(node)
    }
}

impl ClusterCommand {
    /// Whether it talks to nodes, so that it matters to which.
    pub fn talks(&self) -> bool {
        !matches!(
            self,
            ClusterCommand::Init(_)
                | ClusterCommand::Renew(_)
                | ClusterCommand::Credentials(_)
                | ClusterCommand::Restore(_)
        )
    }
}

/// Runs the command.
pub async fn run(command: ClusterCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    match command {
        ClusterCommand::Init(args) => init(args, format),
        ClusterCommand::ClientCert(args) => client_cert(args, cluster, format).boxed_local().await,
        ClusterCommand::Renew(args) => renew(args, cluster, format).boxed_local().await,
        ClusterCommand::Users(args) => access::users(args, cluster, format).boxed_local().await,
        ClusterCommand::Grant(args) => access::grant(args, cluster, format).boxed_local().await,
        ClusterCommand::Ungrant(args) => access::ungrant(args, cluster, format).boxed_local().await,
        ClusterCommand::Grants { confirm: true, .. } => {
            access::confirm(cluster, format).boxed_local().await
        }
        ClusterCommand::Grants { who, .. } => {
            access::show(who, cluster, format).boxed_local().await
        }
        ClusterCommand::Revoke(args) => access::revoke(args, cluster, format).boxed_local().await,
        ClusterCommand::Token(args) => token::run(args, cluster, format).boxed_local().await,
        ClusterCommand::Join(args) => join::run(args, cluster, format).boxed_local().await,
        ClusterCommand::Leave { node, dead, options } => {
            let wish = if dead { Wish::RemoveDead { node } } else { Wish::Leave { node } };
            options.apply(wish, cluster, format).boxed_local().await
        }
        ClusterCommand::Replace { old, new, dead, options } => {
            options.apply(Wish::Replace { old, new, dead }, cluster, format).boxed_local().await
        }
        ClusterCommand::Alter(AlterArgs { node, address: Some(address), options, .. }) => {
            readdress::run(node, address, options.commit.yes, cluster, format).boxed_local().await
        }
        ClusterCommand::Alter(args) => {
            args.options.apply(args.wish()?, cluster, format).boxed_local().await
        }
        ClusterCommand::Rebalance { replicas, options } => {
            let wish = replicas.map_or(Wish::Rebalance, |replicas| Wish::Replicas { replicas });
            options.apply(wish, cluster, format).boxed_local().await
        }
        ClusterCommand::Backup(args) => backup::run(args, cluster, format).boxed_local().await,
        ClusterCommand::Restore(args) => restore::run(args, format).boxed_local().await,
        ClusterCommand::Credentials(args) => credentials::run(args, format),
        ClusterCommand::Recover(args) => recover::run(&args, cluster, format).boxed_local().await,
    }
}

fn init(args: InitArgs, format: Format) -> Result<()> {
    let InitArgs { folder, nodes, replicas, partitions, days, unverified_start } = args;
    let partitions = Partitions::new(partitions).map_err(Failed::refused)?;
    let valid = Valid::days(days)?;
    let members = members(nodes);
    let plan = Plan { members, replicas, partitions, valid };
    let (cluster, warnings) = Cluster::create(&folder, plan)?;
    cluster.add_node_setting("unverified_start", &unverified_start.to_string())?;
    warnings.into_iter().for_each(output::warn);
    let expires = expires_in(days);
    let view = cluster.view();
    let nodes = view.members().iter().map(|member| {
        object! {
            node: member.id.to_string(),
            address: member.address.to_string(),
            zone: &member.zone,
            directory: cluster.node_folder(member.id),
        }
    });
    let document = object! {
        schema: "atoll.cluster-init/v1",
        cluster: view.cluster().to_string(),
        directory: &folder,
        expires: &expires,
        nodes: nodes.collect::<Vec<_>>(),
        users: [OPERATOR, CLIENT].map(|name| object! {
            name,
            profile: cluster.user_folder(name).join(PROFILE),
        }),
    };
    if format == Format::Table {
        println!(
            "\x1b[1mmade {}\x1b[0m, cluster {}: {} copies of each key, {} partitions\n",
            folder.display(),
            view.cluster(),
            view.replicas(),
            view.partitions().count()
        );
    }
    let rows = view.members().iter().map(|member| {
        let Member { id, address, zone, .. } = member;
        cells![id, address, zone, cluster.node_folder(*id).display()]
    });
    let beneath = what_next(&cluster, &folder, &expires);
    output::table(format, &document, &["NODE", "ADDRESS", "ZONE", "FOLDER"], rows, &beneath);
    Ok(())
}

fn what_next(cluster: &Cluster, folder: &Path, expires: &str) -> String {
    let first = &cluster.view().members()[0];
    let profile =
        |user: &str| absolute(&cluster.user_folder(user).join(PROFILE)).display().to_string();
    format!(
        "
Next:
  1. Copy atolld, atoll and each folder to its host, so that only the node's user can read the folder:
       ssh {ip} mkdir -p /etc/atoll
       scp -rp {folder} {ip}:/etc/atoll/
  2. Start the node there. With --first-start this once, later without it:
       atolld run --config /etc/atoll/{node}/node.toml --first-start
  3. Ask them how they are:
       export ATOLL_CLUSTER={operator}
       atoll status
     Who only reads and writes takes {client}
     Every user may write in every bucket until you say otherwise: atoll cluster grant --help

Take \x1b[1m{key}\x1b[0m off this machine and keep it safe: whoever has it can make nodes and operators of
this cluster. It is needed only to give out and renew certificates. They expire on {expires};
`atoll status` speaks of it 30 days before:
       atoll cluster renew {dir} --all",
        folder = cluster.node_folder(first.id).display(),
        ip = first.address.ip(),
        node = first.id,
        operator = profile(OPERATOR),
        client = profile(CLIENT),
        key = cluster.authority_key().display(),
        dir = folder.display(),
    )
}

async fn client_cert(args: ClientCertArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let ClientCertArgs { folder, name, role, days, out } = args;
    let valid = Valid::days(days)?;
    let credentials = Cluster::open(&folder)?;
    let issue = || Ok(credentials.issue_user(&name, role.roles(), valid, out.as_deref())?);
    let made = today::issue_and_try(&credentials, cluster, issue).await?;
    let (profile, expires) = (made.join(PROFILE), expires_in(days));
    let document = object! {
        schema: "atoll.cluster-client-cert/v1",
        name,
        profile: &profile,
        expires: &expires,
    };
    let said = format!(
        "made {}, good until {expires}\n  export ATOLL_CLUSTER={}",
        made.display(),
        absolute(&profile).display()
    );
    output::answer(format, &document, format!("{}\t{expires}", profile.display()), said);
    Ok(())
}

async fn renew(args: RenewArgs, at: Option<&str>, format: Format) -> Result<()> {
    let RenewArgs { folder, names, all, days, new_keys } = args;
    let valid = Valid::days(days)?;
    let cluster = Cluster::open(&folder)?;
    let names = if all { cluster.names()? } else { names };
    if names.is_empty() {
        let known = cluster.names()?.join(", ");
        return Err(Failed::refused("whose certificate? Name nodes or users, or say --all")
            .hint(format!("there are {known}")));
    }
    let issued = cluster.issued()?;
    let has_users =
        issued.iter().any(|one| !one.roles.contains(Role::Node) && names.contains(&one.name));
    if (has_users || new_keys) && access::access_of(&cluster, at).await.is_none() {
        output::warn(
            "the cluster does not answer, so only the revocations recorded in this folder are \
             known; check `atoll cluster users` before you hand these certificates out",
        );
    }
    let access = removals::load_near(&cluster.authority_key(), cluster.view().cluster());
    let is_revoked = |one: &Issued| one.is_revoked(&access);
    // whoever else has the key of somebody who was revoked would be let in again
    let last = |name: &String| issued.iter().rfind(|one| one.name == *name);
    let (kept_out, names): (Vec<String>, Vec<String>) =
        names.iter().cloned().partition(|name| !new_keys && last(name).is_some_and(is_revoked));
    for name in &kept_out {
        output::warn(format!(
            "{name} was revoked, and is not renewed but with another key: atoll cluster renew {} {name} --new-keys",
            folder.display()
        ));
    }
    let renewed = cluster.renew(&names, valid, new_keys)?;
    let date = |one: &Renewed| Ending::at(one.expires).date();
    let documents = renewed.iter().map(|one| {
        object! {
            name: &one.name,
            certificate: &one.certificate,
            ?key: one.key.as_ref(),
            expires: date(one),
        }
    });
    let document =
        object! { schema: "atoll.cluster-renew/v1", renewed: documents.collect::<Vec<_>>() };
    let rows = renewed.iter().map(|one| cells![one.name, date(one), one.certificate.display()]);
    let order = match new_keys {
        true => "Copy each key to its host, then the certificate",
        false => "The keys are the old ones. Copy each certificate over the old one on its host",
    };
    let within = LOOK_EVERY.as_secs();
    let mut beneath =
        format!("\n{order}; a running node takes it within {within} s, without a restart.");
    let still_good = issued.iter().filter(|one| one.until > SystemTime::now() && !is_revoked(one));
    for old in still_good.filter(|old| new_keys && names.contains(&old.name)) {
        beneath += &format!(
            "\nWho has the old key of {} is let in until {}. When the new one is in use: atoll cluster revoke {}",
            old.name,
            Ending::at(old.until).date(),
            old.serial
        );
    }
    output::table(format, &document, &["NAME", "EXPIRES", "CERTIFICATE"], rows, &beneath);
    Ok(())
}

/// Nodes without a name take the number of their place.
fn members(nodes: Vec<NodeArg>) -> Vec<Member> {
    (1..)
        .zip(nodes)
        .map(|(place, node)| Member {
            id: node.id.unwrap_or(NodeId(place)),
            incarnation: 0,
            address: node.address,
            zone: node.zone,
            weight: node.weight,
            state: MemberState::Active,
        })
        .collect()
}

/// For a variable that is read in other folders too.
fn absolute(path: &Path) -> PathBuf {
    std::path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

fn expires_in(days: u32) -> String {
    Ending::at(SystemTime::now() + Duration::from_secs(u64::from(days) * 86_400)).date()
}

impl From<ClusterError> for Failed {
    fn from(error: ClusterError) -> Self {
        Failed::refused(&error).hint_if(error.hint())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node on the command line: what may be left out, and what is refused with what it should be.
    #[test]
    fn nodes_on_the_command_line() {
        let parse = |text: &str| text.parse::<NodeArg>();
        let node = parse("10.0.0.1:7400").unwrap();
        assert_eq!((node.id, &*node.zone, node.weight), (None, "z1", 1));
        let node = parse("n7=[fd00::1]:7400,weight=3,zone=east").unwrap();
        assert_eq!((node.id, &*node.zone, node.weight), (Some(NodeId(7)), "east", 3));
        for (text, word) in [
            ("10.0.0.1", "IP:PORT"),
            ("host1:7400", "names are not looked up"),
            ("", "IP:PORT"),
            ("seven=10.0.0.1:7400", "seven"),
            ("10.0.0.1:7400,rack=7", "rack=7"),
            ("10.0.0.1:7400,zone=", "zone="),
            ("10.0.0.1:7400,weight=much", "weight=much"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(word), "{error:?} does not speak of {word}");
        }
        let nodes = ["10.0.0.1:1", "n7=10.0.0.2:1", "10.0.0.3:1"].map(|text| parse(text).unwrap());
        let ids: Vec<u32> = members(nodes.into()).iter().map(|member| member.id.0).collect();
        assert_eq!(ids, [1, 7, 3]);
    }
}
