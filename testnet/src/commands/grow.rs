//! `atoll testnet add` and `atoll testnet decommission`: change the size of a running testnet.
//!
//! Each combines three steps of a production cluster: issue a certificate, start and join; or
//! leave, wait and stop. The plan is printed but needs no confirmation.

use std::sync::Arc;

use atoll_cli::{
    change::{self, CommitOptions, NODE_TIMEOUT, StalePlanPolicy, change_request},
    exit::{CliError, CliResult, Exit},
    output::{self, OutputFormat, object},
    request::connect_as,
};
use atoll_client::{Client, NodeId, Profile};
use atoll_ring::{Datacenter, MemberState, RebalancePlan, TopologyChange};
use atolld::FaultArgs;
use clap::Args;

use super::{TestnetNameArg, launcher, messages::print_event, up::Interrupt};
use crate::{
    AddError, Launcher, ProcessCondition, StateDir, Testnet,
    failure::{credentials_error, start_error},
    grow,
};

/// Arguments of `testnet add`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  atoll testnet add                   add a node to the zone with the fewest nodes
  atoll testnet add --zone z4
  atoll testnet add --datacenter us
  atoll testnet add --datacenter ap && atoll cluster replicas ap=1      a new datacenter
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
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,

    #[command(flatten)]
    testnet: TestnetNameArg,

    #[command(flatten)]
    faults: FaultArgs,
}

/// Arguments of `testnet decommission`.
#[derive(Args, Debug)]
#[command(after_help = "\
Example:
  atoll testnet decommission n2

The node hands off its partitions while it continues to serve requests, and is then stopped. Its
files are kept, and its ID is never reused. For a dead node, run `atoll cluster leave --dead n2`
first.")]
pub struct DecommissionArgs {
    /// The node to remove, e.g. n2 or 2
    #[arg(value_name = "NODE")]
    node: NodeId,

    #[command(flatten)]
    testnet: TestnetNameArg,
}

/// Adds a node.
pub async fn add(state_dir: &StateDir, args: AddArgs, format: OutputFormat) -> CliResult<()> {
    args.faults.faults()?; // validate before starting the node
    let zone = args.zone.as_deref().map(change_request::parse_zone).transpose()?;
    let mut testnet = args.testnet.open(state_dir)?;
    let launcher = Launcher { node_arguments: args.faults.to_arguments(), ..launcher()? };
    let (during_start, during_moves) = (Interrupt::install()?, Interrupt::install()?);
    let client = client(&testnet).await?;
    check_no_moves(&client)?;
    let mut on_event = print_event;
    let added = grow::add(
        state_dir,
        &mut testnet,
        &launcher,
        &client,
        grow::NodeLocation { datacenter: args.datacenter, zone },
        during_start.wait(),
        &mut on_event,
    );
    let node = added.await.map_err(add_error)?;
    client.refresh(NODE_TIMEOUT).await;
    let result =
        commit_and_wait(&client, TopologyChange::Join { node: node.id }, format, during_moves)
            .await;
    let view = client.view();
    let epoch = view.epoch().0;
    client.close().await;
    result?;
    if view.datacenter_id(node.datacenter).is_some_and(|id| view.replicas_in(id) == 0) {
        let name = node.datacenter;
        let nodes = testnet.nodes().iter().filter(|node| node.datacenter == name).count().min(3);
        eprintln!("{name} has no replicas yet; to add them: atoll cluster replicas {name}={nodes}");
    }
    let (id, address) = (node.id, node.address);
    let document = object! {
        schema: "atoll.testnet-add/v1",
        node: id.to_string(),
        address: address.to_string(),
        datacenter: node.datacenter,
        zone: &node.zone,
        log: node.log(),
        epoch,
    };
    let count = testnet.nodes().len();
    let summary = format!("\x1b[1m{id} joined\x1b[0m at {address}; the testnet has {count} nodes");
    output::print_result(format, &document, format!("{id}\t{address}"), summary);
    Ok(())
}

/// Decommissions a node.
pub async fn decommission(
    state_dir: &StateDir,
    args: DecommissionArgs,
    format: OutputFormat,
) -> CliResult<()> {
    let mut testnet = args.testnet.open(state_dir)?;
    let node = args.node;
    let launcher = launcher()?;
    let was_removed = testnet.membership_changes().gone.contains(&node);
    let testnet_node =
        match testnet.all_nodes().into_iter().find(|testnet_node| testnet_node.id == node) {
            Some(testnet_node) if was_removed => testnet_node, // repeating the command is allowed
            Some(_) | None => testnet.select(&[node])?.remove(0),
        };
    let interrupt = Interrupt::install()?;
    let client = client(&testnet).await?;
    let view = client.view();
    if let Some(member) = view.member(node) {
        if !matches!(testnet_node.condition()?, ProcessCondition::Running(_)) {
            let message = format!(
                "cannot decommission {node}: it is not running and cannot hand off its data"
            );
            return Err(CliError::unchanged(message).hint(format!(
                "atoll testnet start {node}; or, if it is lost: atoll cluster leave --dead {node}"
            )));
        }
        let leave_change = TopologyChange::Leave { node };
        match member.state {
            // The node is already leaving, so only wait.
            MemberState::Leaving | MemberState::Dead => {
                let completion = change::watch::until_complete(&client, &leave_change);
                tokio::select! { biased;
                    () = interrupt.wait() => return Err(interrupted_error()),
                    gone = completion => gone?,
                }
            }
            MemberState::Joining | MemberState::Active => {
                commit_and_wait(&client, leave_change, format, interrupt).await?;
            }
        }
    }
    let epoch = client.view().epoch().0;
    client.close().await;
    grow::retire(&mut testnet, &launcher, node, &mut print_event).await?;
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
    output::print_result(format, &document, node, summary);
    Ok(())
}

/// Commits a topology change and waits until all partitions have moved. Prints progress only in
/// table format.
async fn commit_and_wait(
    client: &Arc<Client>,
    topology_change: TopologyChange,
    format: OutputFormat,
    interrupt: Interrupt,
) -> CliResult<()> {
    let view = client.view();
    let plan =
        RebalancePlan::new(&view, &topology_change).map_err(|reason| change::rejected(&reason))?;
    let commit = CommitOptions { yes: true, wait: true };
    let commit_future = async {
        match format {
            OutputFormat::Table => {
                let stale = StalePlanPolicy::Replan;
                change::show_and_commit(client, &view, &plan, stale, commit, format).await
            }
            // The caller prints a single document at the end.
            OutputFormat::Json | OutputFormat::Plain => {
                change::commit_plan(client, &plan, StalePlanPolicy::Replan, true).await?;
                change::watch::until_complete(client, &topology_change).await
            }
        }
    };
    tokio::select! { biased;
        () = interrupt.wait() => Err(interrupted_error()),
        commit_future = commit_future => commit_future,
    }
}

fn interrupted_error() -> CliError {
    CliError::new(
        Exit::Interrupted,
        "interrupted; the committed change continues in the background",
    )
    .hint("atoll ring moves --watch, or atoll ring cancel")
}

async fn client(testnet: &Testnet) -> CliResult<Arc<Client>> {
    let profile = Profile::load(&testnet.profile()).map_err(CliError::refused)?;
    let client = Arc::new(connect_as(&profile).await?);
    client.refresh(NODE_TIMEOUT).await;
    Ok(client)
}

/// Fails if partitions are moving. A new node could not join then, so this is checked before it is
/// registered.
fn check_no_moves(client: &Client) -> CliResult<()> {
    match change::watch::remaining_moves(&client.view()) {
        0 => Ok(()),
        moves => Err(change::rejected(&atoll_ring::Rejected::Busy { moves })),
    }
}

fn add_error(error: AddError) -> CliError {
    let message = error.to_string();
    match error {
        AddError::Open(error) => error.into(),
        AddError::Up(error) => error.into(),
        AddError::File(error) => error.into(),
        AddError::Credentials(error) => credentials_error(&error),
        AddError::NoAuthority => {
            CliError::refused(message).hint("atoll testnet down && atoll testnet up")
        }
        AddError::TooMany | AddError::NoPorts(_) => CliError::refused(message),
        AddError::Start { node, source } => {
            let failed = start_error(&source);
            let message =
                format!("{node} owns no partitions and did not start: {}", failed.message);
            CliError { message, ..failed }.hint(format!(
                "run `atoll testnet add` again to continue; to remove the node: atoll testnet \
                 start {node} && atoll testnet decommission {node}"
            ))
        }
    }
}
