//! `atoll ring`: who owns what, what moves, and changes in two steps.
//!
//! [`plan`] writes a plan and commits it later, `moves` shows how far a change is and stops it, `history` what the ring
//! has gone through.

use std::sync::Arc;

use atoll_client::Client;
use atoll_output::ring;
use atoll_ring::{Member, NodeId, Partition, Token, View};
use clap::Subcommand;

use crate::{
    exit::Result,
    failure::unanswered,
    name::Name,
    output::{self, Format, cells, object},
    request::connect,
};

mod history;
mod moves;
pub mod plan;

/// Who owns what, what moves, and plans for changing it.
#[derive(Subcommand)]
pub enum RingCommand {
    /// The members and how much each owns
    Show,
    /// The owners of a key, in order, and who would stand in for them
    #[command(after_help = "\
Examples:
  atoll ring lookup cart:7
  atoll ring lookup cart:7 --bucket carts      its first N owners")]
    Lookup {
        /// The key
        key: Name,

        /// The bucket: its name, or NAME@ID
        #[arg(long, value_name = "NAME", default_value = "default")]
        bucket: String,
    },
    /// Commit a plan saved with `atoll cluster ... --dry-run`; refused if the ring has changed since
    Commit(plan::CommitArgs),
    /// What moves now, and who holds it up
    Moves(moves::MovesArgs),
    /// Stop what moves: what has not arrived stays where it is
    Cancel(moves::CancelArgs),
    /// What the ring has gone through, epoch by epoch
    History(history::HistoryArgs),
}

/// Runs the command.
pub async fn run(command: RingCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    match command {
        RingCommand::Show => show(&*view_now(cluster).await?, format),
        RingCommand::Lookup { key, bucket } => lookup(cluster, key, &bucket, format).await?,
        RingCommand::Commit(args) => plan::commit(args, cluster, format).await?,
        RingCommand::Moves(args) => moves::run(&args, cluster, format).await?,
        RingCommand::Cancel(args) => moves::cancel(args, cluster, format).await?,
        RingCommand::History(args) => history::run(&args, cluster, format).await?,
    }
    Ok(())
}

async fn view_now(cluster: Option<&str>) -> Result<Arc<View>> {
    let client = connect(cluster).await?;
    let view = client.view();
    client.close().await;
    Ok(view)
}

fn show(view: &View, format: Format) {
    ring::warnings(view).iter().for_each(output::warn);
    let shares = ring::shares(view);
    let rows = shares.iter().map(|share| {
        let Member { id, address, zone, weight, .. } = share.member;
        let part = format!("{:.1} %", share.part * 100.0);
        cells![id, address, zone, weight, share.partitions, part, share.first_of]
    });
    let headings = ["NODE", "ADDRESS", "ZONE", "WEIGHT", "PARTITIONS", "SHARE", "FIRST OF"];
    let beneath = format!(
        "\n{} partitions with {} copies each, epoch {}, cluster {}",
        view.partitions().count(),
        view.replicas(),
        view.epoch().0,
        view.cluster()
    );
    output::table(format, &ring::document(view), &headings, rows, &beneath);
}

/// Where a key lies.
pub struct Owners {
    /// The view it was looked up in.
    pub view: Arc<View>,
    /// Its token.
    pub token: Token,
    /// Its partition.
    pub partition: Partition,
    /// Its owners, in order.
    pub owners: Vec<NodeId>,
}

/// Looks up a key of a bucket in the view that the client has.
///
/// # Errors
/// There is no such bucket, or nobody says.
pub async fn owners(client: &Client, key: &Name, bucket: &str) -> Result<Owners> {
    let found = client.bucket_named(bucket).await;
    let (id, definition) = found.map_err(unanswered)?;
    let view = client.view();
    let token = Token::of(&id.0, key.as_bytes());
    let partition = view.partition(token);
    let owners = view.owners(partition).first(definition.n).all();
    Ok(Owners { view, token, partition, owners })
}

async fn lookup(cluster: Option<&str>, key: Name, bucket: &str, format: Format) -> Result<()> {
    let client = connect(cluster).await?;
    let found = owners(&client, &key, bucket).await;
    client.close().await;
    let Owners { view, token, partition, owners } = found?;
    let names = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect::<Vec<_>>();
    let fallbacks: Vec<NodeId> =
        view.preference(partition).filter(|node| !owners.contains(node)).collect();
    let (owners, fallbacks) = (names(&owners), names(&fallbacks));
    let (token, partition) = (format!("{:016x}", token.0), partition.0);
    let document = object! {
        schema: "atoll.ring-lookup/v1",
        key: &key,
        token: &token,
        partition,
        epoch: view.epoch().0,
        owners: &owners,
        fallbacks: &fallbacks,
    };
    let said = format!(
        "\
key        {key}
token      {token}
partition  {partition}
owners     {}
fallbacks  {}",
        owners.join(", "),
        fallbacks.join(", ")
    );
    output::answer(format, &document, owners.join("\t"), said);
    Ok(())
}
