//! `atoll cluster join`: adds a node, using the join file that `atoll cluster invite` wrote.
//!
//! The command registers the node, waits until the operator has started it and the other nodes can
//! reach it, and then commits the plan that moves partitions to it. A move therefore never waits
//! for a node that has not been started. The last step can also be run later from any host with
//! `atoll cluster join n4`.

use std::{
    io::IsTerminal as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, SystemTime},
};

use atoll_client::{Client, ConnectCause, ConnectError, NodeId, ProposeError, View};
use atoll_ring::{Address, Datacenter, MemberState, MembershipCommand, Rejected, TopologyChange};
use clap::{Args, ValueHint};
use tokio::time::{Instant, sleep};

use super::absolute;
use crate::{
    change::{
        self, NODE_TIMEOUT,
        change_request::{ChangeOptions, parse_zone},
        proposal_error, rejected, statuses, wait_for_view,
        watch::ProgressLine,
    },
    exit::{CliError, CliResult, Exit},
    output::{self, OutputFormat, object},
    pki::{ExternalCertificate, JoinFile, JoinFileError},
    request::{SEEDS_HINT, cannot_connect, with_env_seeds},
};

/// The arguments of `atoll cluster join`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll cluster join n4.join --listen 10.0.0.4:7400 --zone b --dir /etc/atoll/n4
  atoll cluster join n4.join --listen 10.1.0.4:7400 --datacenter us --dir /etc/atoll/n4
  atoll cluster join n4.join --listen 10.0.0.4:7400 --dir /etc/atoll/n4 --later
  atoll cluster join n4              add an already registered node (requires an operator profile)

The command registers the node, writes its configuration and credentials to DIR, and prints the
command that starts it. Once the node is reachable, the plan is shown and committed after
confirmation. With --later, the command stops after the registration. No data moves to a node
before it is running. The command can be repeated with the same arguments.")]
pub struct JoinArgs {
    /// Join file from `atoll cluster invite`, or a registered node, e.g. n4
    #[arg(value_name = "FILE|NODE", value_hint = ValueHint::FilePath)]
    target: String,

    /// Address at which the other nodes reach the new node (join file only)
    #[arg(long, value_name = "HOST:PORT", conflicts_with = "dry_run")]
    listen: Option<Address>,

    /// Datacenter of the node, which can never be changed; a new name creates one without replicas
    /// (join file only) [default: the cluster's only datacenter]
    #[arg(long, value_name = "NAME", requires = "listen")]
    datacenter: Option<Datacenter>,

    /// Failure domain of the node (join file only) [default: z1]
    #[arg(long, value_name = "ZONE")]
    zone: Option<String>,

    /// Share of the data relative to the other nodes (join file only) [default: 1]
    #[arg(long, value_name = "WEIGHT")]
    weight: Option<u32>,

    /// Node directory to create; must be empty or not exist (join file only)
    #[arg(long, value_name = "DIR", value_hint = ValueHint::DirPath)]
    dir: Option<PathBuf>,

    /// The node's certificate chain from another CA, for a join file from `invite --external`
    #[arg(long, value_name = "FILE", requires_all = ["key", "dir"], value_hint = ValueHint::FilePath)]
    certificate: Option<PathBuf>,

    /// The private key of --certificate
    #[arg(long, value_name = "FILE", requires = "certificate", value_hint = ValueHint::FilePath)]
    key: Option<PathBuf>,

    /// The CA bundle for --certificate [default: a copy of the one in the join file]
    #[arg(long, value_name = "FILE", requires = "certificate", value_hint = ValueHint::FilePath)]
    ca: Option<PathBuf>,

    /// Only register the node and write its directory (join file only)
    #[arg(long)]
    later: bool,

    #[command(flatten)]
    options: ChangeOptions,
}

/// The timeout for the node to be started and become reachable.
const START_TIMEOUT: Duration = Duration::from_secs(600);

/// The time to wait for a registration with an unknown outcome to appear in the view.
const UNKNOWN_OUTCOME_TIMEOUT: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(12);

/// Runs the command.
pub async fn run(args: JoinArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let path = Path::new(&args.target);
    let node = args.target.parse::<NodeId>().ok().filter(|_| !path.exists());
    match (node, &args.listen, &args.dir) {
        (Some(_), Some(_), _) | (Some(_), _, Some(_)) => {
            let message = format!("join file {} does not exist", args.target);
            Err(CliError::refused(message)
                .hint("to add an already registered node, omit --listen and --dir"))
        }
        (Some(node), None, None) => {
            let joined = args.options.apply(TopologyChange::Join { node }, cluster, format).await;
            joined.map_err(|error| explain_unregistered(node, error))
        }
        (None, Some(listen), Some(dir)) => {
            let file = JoinFile::load(path).map_err(|error| join_file_error(&error))?;
            if file.unpacked(dir).is_none() {
                file.check_expiry(SystemTime::now()).map_err(|error| join_file_error(&error))?;
            }
            from_file(&file, listen, dir, &args, format).await
        }
        (None, _, _) => Err(CliError::refused(
            "--listen and --dir are required with a join file; nothing was changed",
        )
        .hint(format!("atoll cluster join {} --listen HOST:PORT --dir DIR", args.target))),
    }
}

/// Replaces the rejection of an unknown node, because not being a member is the reason to join.
fn explain_unregistered(node: NodeId, error: CliError) -> CliError {
    if !error.message.contains(&atoll_ring::Rejected::NoMember { node }.to_string()) {
        return error;
    }
    CliError::unchanged(format!("{node} is not registered")).hint(
        "run `atoll cluster invite --out FILE` and then, on the new host, `atoll cluster join \
         FILE`",
    )
}

async fn from_file(
    file: &JoinFile,
    listen: &Address,
    dir: &Path,
    args: &JoinArgs,
    format: OutputFormat,
) -> CliResult<()> {
    let (node, weight) = (file.node, args.weight.unwrap_or(1));
    check_weight_and_address(node, listen, weight)?;
    let zone = parse_zone(args.zone.as_deref().unwrap_or("z1"))?;
    let external = args.certificate.clone().zip(args.key.clone());
    let external = external.map(|(certificate, key)| ExternalCertificate {
        certificate,
        key,
        ca: args.ca.clone(),
    });
    if file.is_external() && external.is_none() {
        return Err(CliError::unchanged("the join file contains no certificate").hint(format!(
            "pass --certificate FILE --key FILE, valid for node.atoll and {node}.node.atoll"
        )));
    }
    let unpacked = file.unpacked(dir);
    let is_repeated = unpacked.is_some();
    let node_dir = unpacked.map_or_else(|| file.unpack(dir, external.as_ref()), Ok)?;
    let registration = async {
        let profile = with_env_seeds(file.profile(dir))?;
        let client = Client::connect_for_node(&profile, node).await;
        let client = Arc::new(client.map_err(|error| cannot_join(&error))?);
        let mut view = client.refresh(NODE_TIMEOUT).await;
        let registered = view.member(node).map(|member| member.datacenter);
        let datacenter = args.datacenter.or(registered);
        let datacenter = datacenter.map_or_else(|| view.default_datacenter(), Ok);
        let datacenter = datacenter.map_err(|reason| rejected(&reason))?;
        if let Some(registered) = registered.filter(|registered| *registered != datacenter) {
            let message =
                format!("{node} is registered in datacenter {registered}, which is final");
            let hint = format!("run `atoll cluster leave {node}` and start over");
            return Err(CliError::unchanged(message).hint(hint));
        }
        if view.member(node).is_none_or(|member| member.address != *listen) {
            let existing = view.member_datacenters();
            if view.datacenter_id(datacenter).is_none_or(|id| !existing.contains(id)) {
                let existing = view.datacenter_names(existing);
                output::warn(format!(
                    "{datacenter} is a new datacenter; the others are: {existing}"
                ));
            }
            let (invitation, address) = (file.invitation, listen.clone());
            let register =
                MembershipCommand::Register { invitation, node, address, datacenter, zone, weight };
            view = register_node(&client, &register, node, listen).await?;
        }
        Ok((client, view))
    };
    let (client, view) = match registration.await {
        Ok(registered) => registered,
        Err(error) => {
            if !is_repeated {
                node_dir.remove(); // the registration failed, so the directory is useless
            }
            return Err(error);
        }
    };
    let config = node_dir.finish(&view, listen).map_err(|error| {
        let message = format!("{node} is registered, but {error}");
        CliError::new(Exit::Other, message)
            .hint(format!("run `atoll cluster leave {node}` and start over"))
    })?;
    let has_joined = view.member(node).is_some_and(|member| member.state != MemberState::Joining);
    let first_start = if has_joined { "" } else { " --first-start" };
    let start = format!("atolld run --config {}{first_start}", absolute(&config).display());
    let register_only =
        has_joined || args.later || (!args.options.commit.yes && !std::io::stdin().is_terminal());
    if register_only && format != OutputFormat::Table {
        let (epoch, config) = (view.epoch(), absolute(&config));
        let document = object! {
            schema: "atoll.cluster-join/v1",
            node: node.to_string(),
            epoch: epoch.0,
            config: &config,
            start,
        };
        output::print_result(
            format,
            &document,
            format!("{node}\t{epoch}\t{}", config.display()),
            "",
        );
    } else if has_joined {
        eprintln!("{node} has already joined the ring. To start it, run:\n  {start}");
    } else {
        // stdout is reserved for the result of the change
        eprintln!(
            "\x1b[1m{node} is registered\x1b[0m at epoch {} and owns no partitions yet. Start it \
             (--first-start is needed only once):\n  {start}",
            view.epoch()
        );
        if register_only {
            eprintln!("Then run, on any host:\n  atoll cluster join {node}");
        }
    }
    if !register_only {
        wait_until_reachable(&client, node).await?;
        change::plan_and_commit(
            &client,
            TopologyChange::Join { node },
            args.options.commit,
            format,
        )
        .await?;
    }
    client.close().await;
    Ok(())
}

/// Validates the weight and address before anything is written.
fn check_weight_and_address(node: NodeId, address: &Address, weight: u32) -> CliResult<()> {
    if weight == 0 {
        let reason = Rejected::WeightZero { node };
        return Err(CliError {
            hint: Some("use --weight 1 or higher".into()),
            ..rejected(&reason)
        });
    }
    if !address.is_dialable() {
        let message = format!("{node} cannot be reached at {address}; nothing was changed");
        return Err(CliError::refused(message)
            .hint("set --listen to the address at which the other hosts reach this node"));
    }
    Ok(())
}

/// Registers the node and returns a view that contains it.
async fn register_node(
    client: &Arc<Client>,
    register: &MembershipCommand,
    node: NodeId,
    listen: &Address,
) -> CliResult<Arc<View>> {
    match client.propose(register, PROPOSE_TIMEOUT).await {
        Ok(epoch) => wait_for_view(client, epoch).await,
        Err(error @ ProposeError::Unknown(_)) => {
            let deadline = Instant::now() + UNKNOWN_OUTCOME_TIMEOUT;
            loop {
                let view = client.refresh(NODE_TIMEOUT).await;
                if view.member(node).is_some_and(|member| member.address == *listen) {
                    return Ok(view);
                }
                if Instant::now() >= deadline {
                    return Err(proposal_error(&error));
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Err(error) => Err(proposal_error(&error)),
    }
}

/// Waits until a member can reach the node.
async fn wait_until_reachable(client: &Arc<Client>, node: NodeId) -> CliResult<()> {
    let deadline = Instant::now() + START_TIMEOUT;
    let mut line = ProgressLine::new();
    loop {
        let view = client.refresh(NODE_TIMEOUT).await;
        if change::is_reachable(node, &statuses(client, &view).await) {
            line.clear();
            return Ok(());
        }
        if view.member(node).is_none_or(|member| member.state != MemberState::Joining) {
            line.clear();
            return Ok(()); // another operator has changed the node's state; planning reports it
        }
        if Instant::now() >= deadline {
            line.clear();
            let message = format!(
                "timed out waiting for {node} to start; it remains registered and owns no \
                 partitions"
            );
            return Err(CliError::new(Exit::Timeout, message)
                .hint(format!("start it, then run: atoll cluster join {node}")));
        }
        line.update(&format!(
            "waiting for {node} to start (to resume after Ctrl-C: atoll cluster join {node})"
        ));
        sleep(POLL_INTERVAL).await;
    }
}

fn join_file_error(error: &JoinFileError) -> CliError {
    let failed = CliError::unchanged(error);
    match error {
        JoinFileError::Expired { .. } | JoinFileError::Malformed { .. } => failed
            .hint("create a new one on the host with the CA key: atoll cluster invite --out FILE"),
        JoinFileError::Exposed(_) | JoinFileError::Read { .. } => failed,
    }
}

/// Converts a connection error. A node of another cluster presents a different certificate or
/// reports the mismatch.
fn cannot_join(error: &ConnectError) -> CliError {
    let is_foreign = match error {
        ConnectError::Unreachable { cause: ConnectCause::Clock, .. } => false,
        ConnectError::Unreachable { tried, .. } => tried.iter().any(|(_, reason)| {
            reason.contains("certificate") || reason.contains("belongs to cluster")
        }),
        ConnectError::Profile(_)
        | ConnectError::Identity(_)
        | ConnectError::Socket(_)
        | ConnectError::NoSeeds => false,
    };
    if is_foreign {
        let message = format!("this join file belongs to another cluster: {error}");
        return CliError::unchanged(message)
            .hint("create one for this cluster: atoll cluster invite --out FILE");
    }
    let failed = cannot_connect(error, None);
    let hint = match error {
        ConnectError::Unreachable {
            cause: ConnectCause::Clock | ConnectCause::Busy | ConnectCause::Version,
            ..
        } => failed.hint,
        _ => Some(SEEDS_HINT.to_owned()), // the testnet hints do not apply
    };
    CliError { message: format!("{}\n  nothing was changed", failed.message), hint, ..failed }
}
