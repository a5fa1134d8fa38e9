//! `atoll testnet add` and `atoll testnet decommission`: change the size of a running testnet.
//!
//! Each combines three steps of a production cluster: issue a certificate, start and join; or
//! leave, wait and stop. The plan is printed but needs no confirmation.

use std::sync::Arc;

use atoll_cli::{
    Context, Report,
    admin::change::{self, CommitOptions, NODE_TIMEOUT, StalePlanPolicy, change_request},
    exit::{CliError, CliResult, Exit},
    terminal::{
        interrupt::Interrupt,
        output::{OutputFormat, object},
    },
};
use atoll_client::{Client, NodeId};
use atoll_ring::{Datacenter, MemberState, RebalancePlan, TopologyChange};
use clap::Args;

use super::{LaunchArgs, TestnetNameArg};
use crate::{Launcher, StateDir, Testnet, TestnetNode, grow};

/// Arguments of `testnet add`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll testnet add                   add a node to the zone with the fewest nodes
  atoll testnet add --zone z4
  atoll testnet add --datacenter us
  atoll testnet add --datacenter ap && atoll cluster replicas ap=1      a new datacenter
  atoll testnet add --no-join && atoll cluster replace n2 --with n6     a replacement
  atoll bench run & atoll testnet add && atoll testnet add

The node gets the next unused ID and a permanent port. The command starts it, prints the rebalancing
plan and waits until all data has moved. Ctrl-C stops the waiting but not the rebalancing. If the
command is interrupted before the node starts, run it again to continue with the same node.")]
pub struct AddArgs {
    /// Datacenter of the new node; a new datacenter has no replicas until `atoll cluster replicas`
    /// adds them [default: the datacenter with the fewest nodes]
    #[arg(long, value_name = "NAME")]
    datacenter: Option<Datacenter>,

    /// Zone of the new node [default: the zone with the fewest nodes]
    #[arg(long)]
    zone: Option<String>,

    /// Start the node without partitions, for `atoll cluster replace` or `atoll cluster join`
    #[arg(long)]
    no_join: bool,

    #[command(flatten)]
    testnet: TestnetNameArg,

    #[command(flatten)]
    launch: LaunchArgs,
}

/// Arguments of `testnet decommission`.
#[derive(Args)]
#[command(after_help = "\
Example:
  atoll testnet decommission n2

The node hands off its partitions while it continues to serve requests, and is then stopped. Its
files are kept, and its ID is never reused. For a dead node, run `atoll cluster leave --dead n2`
first.")]
pub struct DecommissionArgs {
    /// The node to remove, e.g. n2 or 2
    node: NodeId,

    #[command(flatten)]
    testnet: TestnetNameArg,
}

/// Adds a node.
pub async fn add(state_dir: &StateDir, args: AddArgs, cx: &Context) -> CliResult<Report> {
    let launcher = args.launch.launcher()?;
    let zone = args.zone.as_deref().map(change_request::parse_zone).transpose()?;
    let mut testnet = args.testnet.open(state_dir)?;
    let during_start = Interrupt::install()?;
    let during_moves = Interrupt::install()?;
    let client = client(cx, &testnet).await?;
    let moves = change::watch::remaining_moves(&client.view());
    if moves > 0 {
        return Err(atoll_ring::Rejected::Busy { moves }.into());
    }
    let added = grow::add(
        state_dir,
        &mut testnet,
        &launcher,
        &client,
        grow::NodeLocation { datacenter: args.datacenter, zone },
        during_start.wait(),
    );
    let node = added.await?;
    client.refresh(NODE_TIMEOUT).await;
    if !args.no_join {
        let join = TopologyChange::Join { node: node.id };
        until_interrupted(during_moves, commit_and_wait(&client, &join, cx.format)).await?;
    }
    let view = client.view();
    if view.datacenter_id(node.datacenter).is_some_and(|id| view.replicas_in(id) == 0) {
        let name = node.datacenter;
        let nodes = testnet.nodes().iter().filter(|node| node.datacenter == name).count().min(3);
        eprintln!("{name} has no replicas yet; to add them: atoll cluster replicas {name}={nodes}");
    }
    let TestnetNode { id, address, .. } = node;
    let document = object! {
        schema: "atoll.testnet-add/v1",
        node: id.to_string(),
        address,
        datacenter: node.datacenter,
        zone: &node.zone,
        log: node.log(),
        epoch: view.epoch(),
    };
    let count = testnet.nodes().len();
    let outcome = if args.no_join { "is waiting to join" } else { "joined" };
    let summary =
        format!("\x1b[1m{id} {outcome}\x1b[0m at {address}; the testnet has {count} nodes");
    Ok(Report::new(&document, format!("{id}\t{address}"), summary))
}

/// Decommissions a node.
pub async fn decommission(
    state_dir: &StateDir,
    args: DecommissionArgs,
    cx: &Context,
) -> CliResult<Report> {
    let mut testnet = args.testnet.open(state_dir)?;
    let node = args.node;
    let launcher = Launcher::current()?;
    // A removed node is accepted, so that the command can be repeated.
    let known = testnet.all_nodes().into_iter().find(|other| other.id == node);
    let testnet_node = known.map_or_else(|| testnet.node(node), Ok)?;
    let interrupt = Interrupt::install()?;
    let client = client(cx, &testnet).await?;
    let view = client.view();
    if let Some(member) = view.member(node) {
        if !testnet_node.is_running()? {
            let message = format!(
                "cannot decommission {node}: it is not running and cannot hand off its data"
            );
            return Err(CliError::unchanged(message).hint(format!(
                "atoll testnet start {node} --name {0}; or, if it is lost: atoll cluster leave \
                 --dead {node} --cluster {0}",
                testnet.name()
            )));
        }
        let leave_change = TopologyChange::Leave { node };
        let leave = async {
            match member.state {
                // The node is already leaving, so only wait.
                MemberState::Leaving | MemberState::Dead => {
                    change::watch::until_complete(&client, &leave_change).await
                }
                MemberState::Joining | MemberState::Active => {
                    commit_and_wait(&client, &leave_change, cx.format).await
                }
            }
        };
        until_interrupted(interrupt, leave).await?;
    }
    let epoch = client.view().epoch();
    cx.close().await;
    grow::retire(&mut testnet, &launcher, node).await?;
    let document = object! {
        schema: "atoll.testnet-decommission/v1",
        node: node.to_string(),
        epoch,
        directory: testnet_node.dir(),
    };
    let summary = format!(
        "\x1b[1m{node} was decommissioned\x1b[0m; {} nodes remain. Its files are kept in {}",
        testnet.nodes().len(),
        testnet_node.dir().display()
    );
    Ok(Report::new(&document, node, summary))
}

/// Commits a topology change and waits until all partitions have moved. Prints progress only in
/// table format.
async fn commit_and_wait(
    client: &Arc<Client>,
    topology_change: &TopologyChange,
    format: OutputFormat,
) -> CliResult {
    if format != OutputFormat::Table {
        // The caller prints a single document at the end.
        return grow::commit_silently(client, topology_change).await;
    }
    let view = client.view();
    let plan = RebalancePlan::new(&view, topology_change)?;
    let commit = CommitOptions { yes: true, wait: true, keep_n: false };
    change::show_and_commit(client, &view, &plan, StalePlanPolicy::Replan, commit, format).await
}

async fn until_interrupted(
    interrupt: Interrupt,
    change: impl Future<Output = CliResult>,
) -> CliResult {
    tokio::select! { biased;
        () = interrupt.wait() => {
            let message = "interrupted; the committed change continues in the background";
            Err(CliError::new(Exit::Interrupted, message)
                .hint("atoll ring moves --watch, or atoll ring cancel"))
        }
        outcome = change => outcome,
    }
}

async fn client(cx: &Context, testnet: &Testnet) -> CliResult<Arc<Client>> {
    let client = cx.adopt(testnet.connect().await?);
    client.refresh(NODE_TIMEOUT).await;
    Ok(client)
}
