//! `atoll bucket`: create, list, show, alter and drop buckets.
//!
//! The node that receives a change sends it to all reachable nodes. Each command therefore reports
//! how many nodes have the change; the others receive it when they reconnect.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use atoll_client::{
    BucketChangeReply, Client, ConsistencyLevel, Options, ReadRepairMode,
    bucket::{BucketProperty, BucketSpec, Kind, Layout, Properties, PropertyUpdate, Registry},
};
use atoll_output::{
    buckets::{self, BucketDocument, Propagation, document, short_id},
    conditions::describe,
};
use atoll_ring::{Datacenter, TopologyChange};
use atoll_wire::{Privilege, millis_u32, millis_u64};
use clap::{Args, Subcommand};
use futures_util::{StreamExt as _, stream};
use itertools::Itertools;

use crate::{
    CliError, CliResult, Context, Report,
    admin::{
        change::{confirm, watch},
        residual::DeletedDataStats,
    },
    cells,
    data::get::repair_mode_parser,
    object,
    request::{LevelParser, name_parser},
    terminal::output::{self, OutputFormat},
};

mod builds;
mod replication;

/// The timeout of a request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The subcommands of `atoll bucket`.
#[derive(Subcommand)]
pub enum BucketCommand {
    /// Create a bucket
    #[command(after_help = "\
Examples:
  atoll bucket create carts --kind register
  atoll bucket create clicks --kind counter --n 2
  atoll bucket create pages --kind lww --feed                  with a change feed
  atoll bucket create sessions --kind lww --ttl 1h -w one      values expire after an hour
  atoll bucket create orders --kind map -w all --strict        every write waits for all owners
  atoll bucket create patients --kind map --datacenters eu     stored only in the datacenter eu
  atoll bucket create chat --kind lww --sorted --feed          rows with sort keys
  atoll bucket create scores --kind lww --sorted --index value
                                                               rows that are also ordered by value
  atoll bucket create users --kind lww --add-index email=/email
                                                               JSON documents, for `atoll find`
  atoll put cart:7 'two apples' --bucket carts

The kind and --sorted are fixed; other properties can be altered.
The command succeeds if an identical bucket already exists, and exits with 8 if a different bucket
has the name. If the bucket has been altered, omitted settings are not compared.
A new bucket needs a majority of the members, and the name of a dropped one needs a complete drop.")]
    Create(BucketCreateArgs),
    /// List the buckets, or show one in detail
    #[command(after_help = "\
Examples:
  atoll bucket list
  atoll bucket list --all              include dropped buckets
  atoll bucket list carts              show its properties and which nodes have them
  atoll bucket list carts@5f0c21aa     select one of several buckets with the same name

If an earlier release has created two buckets with the same name, the name refers to the one with
the smaller ID; use NAME@ID for the other.")]
    List {
        /// Bucket to show in detail: NAME or NAME@ID
        #[arg(conflicts_with = "all")]
        name: Option<String>,

        /// Include dropped buckets
        #[arg(long)]
        all: bool,
    },
    /// Change the N, datacenters, request defaults, limits, change feed or indexes of a bucket
    #[command(after_help = "\
Examples:
  atoll bucket alter carts -w all --timeout 2s
  atoll bucket alter carts --unset w --unset timeout      revert to the defaults
  atoll bucket alter default --repair blocking
  atoll bucket alter pages --feed --wait                  add a change feed to the existing rows
  atoll bucket alter scores --index value --wait          add or replace the value index
  atoll bucket alter scores --unset feed --unset index    remove them
  atoll bucket alter orders --add-index recent=/status,/created --wait
                                                          index two fields of JSON values
  atoll bucket alter orders --add-index total=/total:number --drop-index recent
  atoll bucket alter users --add-index city=address/city  index JSON in the map field `address`
  atoll bucket alter default carts --n 3 --wait           keep three copies of each key
  atoll bucket alter accounts --datacenters eu            store the bucket only in eu

--n and --datacenters move data while the bucket stays in use. They need an operator certificate,
show a plan, and appear in `atoll ring moves`. One command either adds or removes owners, so a move
from eu to us goes through `--datacenters eu,us`. The kind and --sorted cannot be changed.

An alteration needs a majority of the members. It exits with 5 if members that it has not reached
could still acknowledge writes under the previous definition; repeat it until it succeeds.")]
    Alter(BucketAlterArgs),
    /// Permanently delete a bucket and all its data
    #[command(after_help = "\
Examples:
  atoll bucket drop carts
  atoll bucket drop carts@5f0c21aa --yes

The data is deleted from every node, including nodes that are currently unreachable. Creating a
bucket with the same name later creates a new, empty bucket.
The command exits with 5 if members that it has not reached could still acknowledge writes to the
bucket; repeat it until it succeeds.")]
    Drop {
        /// Bucket to drop: NAME or NAME@ID
        name: String,

        /// Do not prompt for confirmation
        #[arg(short, long)]
        yes: bool,
    },
}

/// The arguments of `atoll bucket create`.
#[derive(Args)]
pub struct BucketCreateArgs {
    /// Bucket name: 1 to 128 bytes, without control characters or `@`
    name: String,

    /// Data type: register, lww, counter, set, flag, max, map or strong (linearizable)
    #[arg(long)]
    kind: Kind,
    /// Store any number of rows under each key, ordered by a sort key
    #[arg(long)]
    sorted: bool,
    /// Also order the rows of each key by value: `value` for register and lww, or the name of such
    /// a field for map; requires --sorted
    #[arg(long, value_name = "value|FIELD")]
    index: Option<String>,

    #[command(flatten)]
    indexes: IndexFlags,

    /// Replication factor per datacenter [default: the cluster's number of replicas]
    #[arg(short, long)]
    n: Option<u8>,

    /// Store the bucket only in these datacenters, e.g. eu,us [default: every datacenter, including
    /// future ones]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    datacenters: Vec<Datacenter>,

    /// Keep a change feed for `atoll changes`
    #[arg(long)]
    feed: bool,

    #[command(flatten)]
    properties: PropertyFlags,
}

/// The arguments of `atoll bucket alter`.
#[derive(Args)]
pub struct BucketAlterArgs {
    /// Bucket to alter: NAME or NAME@ID
    name: String,

    /// Accepted only to report that it cannot be altered
    #[arg(long, hide = true)]
    kind: Option<Kind>,

    /// Accepted only to report that it cannot be altered
    #[arg(long, hide = true)]
    sorted: bool,

    /// Add or replace the value index of a sorted bucket: `value` for register and lww, or the name
    /// of such a field for map
    #[arg(long, value_name = "value|FIELD")]
    index: Option<String>,

    #[command(flatten)]
    indexes: IndexFlags,

    /// Drop a secondary index; may be repeated
    #[arg(long, value_name = "NAME")]
    drop_index: Vec<String>,

    /// Add a change feed, which begins with the existing rows
    #[arg(long)]
    feed: bool,

    /// Wait until the change is complete on every node, and show the progress; without a change,
    /// wait for earlier ones
    #[arg(long)]
    wait: bool,

    /// Reset a property to its default, or remove the feed or the index; may be repeated
    #[arg(long, value_name = "PROPERTY", value_parser = name_parser(BucketProperty::ALL, BucketProperty::as_str))]
    unset: Vec<BucketProperty>,

    #[command(flatten)]
    replication: replication::ReplicationArgs,

    #[command(flatten)]
    properties: PropertyFlags,
}

/// The secondary indexes that a command adds.
#[derive(Args)]
struct IndexFlags {
    /// Add or replace a secondary index for `atoll find`; may be repeated. PARTS is up to three
    /// JSON pointers, separated by commas, or nothing for the whole value. A part indexes every
    /// string, number and boolean, also in arrays such as /items/*/sku, unless it ends in :string,
    /// :number or :boolean. In a map, the name of the field comes first
    #[arg(long, value_name = "NAME=PARTS", value_parser = parse_index)]
    add_index: Vec<(String, String)>,
}

fn parse_index(text: &str) -> Result<(String, String), &'static str> {
    let (name, parts) = text.split_once('=').ok_or("expected NAME=PARTS, as in `email=/email`")?;
    Ok((name.into(), parts.into()))
}

impl IndexFlags {
    /// Returns the definitions by name, and `None` for each of the `dropped` names.
    fn changes(&self, dropped: &[String]) -> CliResult<BTreeMap<String, Option<String>>> {
        let added = self.add_index.iter().map(|(name, parts)| (name.as_str(), Some(parts.clone())));
        let mut changes = BTreeMap::new();
        for (name, parts) in added.chain(dropped.iter().map(|name| (name.as_str(), None))) {
            if changes.insert(name.to_owned(), parts).is_some() {
                return Err(CliError::unchanged(format!("the index `{name}` is named twice")));
            }
        }
        Ok(changes)
    }
}

/// The bucket properties: limits, and defaults for requests that do not override them.
#[derive(Args)]
#[command(next_help_heading = "Bucket properties")]
pub struct PropertyFlags {
    /// Responses required for a read: a number, one, two, three, quorum, all, local-one,
    /// local-quorum or each-quorum
    #[arg(short, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true)]
    r: Option<ConsistencyLevel>,

    /// Acknowledgements required for a write
    #[arg(short, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true)]
    w: Option<ConsistencyLevel>,

    /// Read responses that must come from owners rather than fallbacks
    #[arg(long, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true, hide_short_help = true)]
    pr: Option<ConsistencyLevel>,

    /// Write acknowledgements that must come from owners rather than fallbacks
    #[arg(long, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true, hide_short_help = true)]
    pw: Option<ConsistencyLevel>,

    /// Write acknowledgements that must be fsynced
    #[arg(long, value_name = "LEVEL", value_parser = LevelParser, hide_possible_values = true, hide_short_help = true)]
    dw: Option<ConsistencyLevel>,

    /// Use a sloppy quorum: fallbacks may substitute for unreachable owners
    #[arg(long, overrides_with = "strict")]
    sloppy: bool,

    /// Use a strict quorum: only owners count
    #[arg(long)]
    strict: bool,

    /// Staleness bound of the reads that choose neither a bound nor -r, e.g. 200ms
    #[arg(long, value_name = "DURATION", value_parser = atoll_output::options::parse_max_staleness)]
    max_staleness: Option<Duration>,

    /// Read repair mode
    #[arg(long, value_name = "MODE", value_parser = repair_mode_parser())]
    repair: Option<ReadRepairMode>,

    /// Request timeout, e.g. 2s
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,

    /// Time to live of values, e.g. 1h; at most 100 years
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,

    /// Maximum value size in bytes, at most 1048576
    #[arg(long, value_name = "BYTES", hide_short_help = true)]
    value_bytes_max: Option<u32>,

    /// Maximum number of fields of a map and of elements of a set in it, at most 1000
    #[arg(long, value_name = "COUNT", hide_short_help = true)]
    elements_max: Option<u16>,

    /// Compression of values above 256 bytes on disk: lz4 or none [default: lz4]
    #[arg(long, value_name = "ALGORITHM", hide_short_help = true)]
    compression: Option<atoll_wire::bucket::Compression>,

    /// Time within which a consumer of the change feed must catch up, from 1s to 365days; the names
    /// of deleted rows are kept that long [default: 24h]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration, hide_short_help = true)]
    feed_retention: Option<Duration>,
}

impl PropertyFlags {
    fn properties(&self) -> Properties {
        let PropertyFlags { r, w, pr, pw, dw, sloppy, strict, repair, .. } = *self;
        Properties {
            r,
            w,
            pr,
            pw,
            dw,
            sloppy: (sloppy || strict).then_some(sloppy),
            repair,
            timeout_ms: self.timeout.map(millis_u32),
            max_staleness_ms: self.max_staleness.map(millis_u32),
            ttl_ms: self.ttl.map(millis_u64),
            value_bytes_max: self.value_bytes_max,
            elements_max: self.elements_max,
            compression: self.compression,
            feed_retention_ms: self.feed_retention.map(millis_u64),
            goals: None,
        }
    }
}

/// Runs the command.
pub async fn run(command: BucketCommand, cx: &Context) -> CliResult<Report> {
    if let BucketCommand::Alter(args) = &command {
        args.check()?;
        if args.replication.is_given() {
            return replication::run(args, cx).await;
        }
    }
    let client = cx.connect().await?;
    match command {
        BucketCommand::Create(args) => create(&client, args).await,
        BucketCommand::List { name: None, all } => list(&client, all, cx.format).await,
        BucketCommand::List { name: Some(name), .. } => show(&client, &name).await,
        BucketCommand::Alter(args) => alter(&client, &args).await,
        BucketCommand::Drop { name, yes } => drop_bucket(&client, &name, yes, cx).await,
    }
}

async fn create(client: &Client, args: BucketCreateArgs) -> CliResult<Report> {
    let properties = args.properties.properties();
    let indexes = args
        .indexes
        .changes(&[])?
        .into_iter()
        .map(|(name, parts)| (name, parts.unwrap_or_default()))
        .collect();
    let BucketCreateArgs { name, kind, n, datacenters, sorted, index, feed, .. } = args;
    let spec = BucketSpec {
        name: name.clone(),
        kind,
        n,
        datacenters,
        layout: Layout { sorted, index, feed, indexes },
        properties,
    };
    let reply = client.create_bucket(spec, &Options::default()).await?;
    let action = if reply.changed { "created" } else { "already exists" };
    Ok(report(client, action, &name, &reply))
}

impl BucketAlterArgs {
    fn update(&self) -> CliResult<PropertyUpdate> {
        Ok(PropertyUpdate {
            set: self.properties.properties(),
            unset: self.unset.clone(),
            feed: self.feed,
            index: self.index.clone(),
            indexes: self.indexes.changes(&self.drop_index)?,
        })
    }

    /// Validates the arguments without contacting the cluster.
    fn check(&self) -> CliResult {
        let immutable = [("kind", self.kind.is_some()), ("sort keys", self.sorted)];
        if let Some((property, _)) = immutable.into_iter().find(|(_, is_given)| *is_given) {
            let message =
                format!("cannot change the {property} of a bucket after it has been created");
            let hint = format!("create a new bucket and copy the data from `{}`", self.name);
            return Err(CliError::refused(message).hint(hint));
        }
        let update = self.update()?;
        let named = PropertyUpdate { unset: Vec::new(), ..update.clone() };
        let effect =
            |it| (Layout::default().with_update(it), Properties::default().with_update(it));
        if effect(&update) != effect(&named) {
            return Err(CliError::unchanged("--unset names a property that the command also sets"));
        }
        self.replication.check()?;
        let has_properties = update != PropertyUpdate::default();
        if has_properties && self.replication.is_given() {
            let message = "--n and --datacenters cannot be combined with other changes";
            return Err(CliError::unchanged(message).hint("run `atoll bucket alter` once for each"));
        }
        if !has_properties && !self.replication.is_given() && !self.wait {
            let message = "no properties to alter were specified";
            return Err(CliError::refused(message).hint("see `atoll bucket alter --help`"));
        }
        Ok(())
    }
}

async fn alter(client: &Arc<Client>, args: &BucketAlterArgs) -> CliResult<Report> {
    let registry = registry_for(client, &args.name).await?;
    let (id, entry) = registry.resolve(&args.name).map_err(CliError::refused)?;
    let reply = client.alter_bucket(id, args.update()?, &Options::default()).await?;
    let action = if reply.changed { "altered" } else { "unchanged" };
    let wait = async {
        let view = client.refresh(REQUEST_TIMEOUT).await;
        if !view.replication(entry.definition.on_ring()).is_settled() {
            let alteration = TopologyChange::ResumeAlteration { reverse: false };
            watch::until_complete(client, &alteration).await?;
        }
        builds::wait(client, &[id]).await
    };
    let failure = if args.wait { wait.await.err() } else { None };
    let mut result = report(client, action, &args.name, &reply);
    if args.wait
        && let Ok(registry) = registry_for(client, &args.name).await
        && let Some(entry) = registry.entry(id)
    {
        let mut bucket = document(&client.view(), &registry, id, entry);
        bucket.fetch_left_out(client, REQUEST_TIMEOUT).await;
        let change = buckets::change(&args.name, &reply);
        let left_out = Some(&bucket.left_out).filter(|it| !it.is_empty());
        result = result
            .with_document(&object! { ..change, ?left_out: left_out })
            .remarks(bucket.describe_left_out());
    }
    Ok(result.failing(failure))
}

async fn drop_bucket(client: &Client, name: &str, yes: bool, cx: &Context) -> CliResult<Report> {
    let registry = registry_for(client, name).await?;
    let (id, entry) = registry.resolve_for_drop(name).map_err(CliError::refused)?;
    if !yes && !entry.dropped {
        let kind = atoll_client::public_kind(&entry.definition);
        let n = entry.definition.replication(&client.view()).n;
        confirm(&format!(
            "Drop bucket `{name}` ({kind}, N={n}, {}) and all its data?",
            short_id(id)
        ))?;
    }
    let reply = client.drop_bucket(id, &Options::default()).await?;
    let action = if reply.changed { "dropped" } else { "already dropped" };
    cx.print(&report(client, action, name, &reply));
    let registry = client.buckets(None, REQUEST_TIMEOUT).await?;
    let mut matching_grants = registry.access().grants().filter(
        |grant| matches!(&grant.privilege, Privilege::Right(_, buckets) if buckets.as_str() == name),
    );
    let grant_list = matching_grants.join("; ");
    if !grant_list.is_empty() {
        output::warn(format!(
            "these grants will also apply to a new bucket with this name: {grant_list}. Remove \
             them with `atoll cluster ungrant`"
        ));
    }
    Ok(Report::default())
}

/// Fetches the definitions, unless the user has no right on this name.
async fn registry_for(client: &Client, name: &str) -> CliResult<Arc<Registry>> {
    client.check_name(name).await?;
    Ok(client.buckets(None, REQUEST_TIMEOUT).await?)
}

/// Describes which nodes have applied a change.
pub fn describe_propagation(client: &Client, propagation: &Propagation) -> String {
    let applied = propagation.known_on.len();
    let members = client.view().members().len();
    let mut text = format!("applied on {applied} of {members} nodes");
    if !propagation.missing.is_empty() {
        let missing = propagation.missing.join(", ");
        text += &format!(
            "\n{missing} could not be reached and will receive the change from the other nodes."
        );
    }
    text
}

/// Returns the result of a bucket change.
fn report(client: &Client, action: &str, name: &str, reply: &BucketChangeReply) -> Report {
    let id = reply.bucket;
    let nodes = buckets::propagation(reply);
    let plain = format!("{id}\t{}\t{}", nodes.known_on.join(","), nodes.missing.join(","));
    let nodes = describe_propagation(client, &nodes);
    let summary = format!("{action}: `{name}` ({}), {nodes}", short_id(id));
    Report::new(&buckets::change(name, reply), plain, summary)
}

fn format_properties(properties: &BTreeMap<&'static str, String>) -> String {
    properties.iter().map(|(name, value)| format!("{name}={value}")).join(" ")
}

/// Formats the kind and the layout, e.g. `lww, sorted, index value`.
fn format_kind(bucket: &BucketDocument) -> String {
    let sorted = if bucket.sorted && bucket.kind != Kind::Set.as_str() { ", sorted" } else { "" };
    let index = bucket.index.as_ref().map_or_default(|index| format!(", index {index}"));
    let feed = if bucket.feed { ", feed" } else { "" };
    let names = bucket.indexes.keys().join(" ");
    let indexes = if names.is_empty() { names } else { format!(", indexes {names}") };
    format!("{}{sorted}{index}{feed}{indexes}", bucket.kind)
}

/// The number of buckets whose indexes a list queries at a time.
const COUNTED_AT_ONCE: usize = 32;

async fn list(client: &Client, all: bool, format: OutputFormat) -> CliResult<Report> {
    let registry = client.buckets(None, REQUEST_TIMEOUT).await?;
    let mut buckets = buckets::documents(&client.view(), &registry, |entry| {
        (all || !entry.dropped) && client.is_listed(&entry.definition)
    });
    let all_builds = client.index_builds(REQUEST_TIMEOUT / 5).await;
    buckets.iter_mut().for_each(|bucket| bucket.set_builds(&all_builds));
    let counts = buckets.iter_mut().map(|it| it.fetch_left_out(client, REQUEST_TIMEOUT / 5));
    stream::iter(Vec::from_iter(counts)).buffer_unordered(COUNTED_AT_ONCE).count().await;
    let state = |bucket: &BucketDocument| match &bucket.altering {
        _ if bucket.dropped => "dropped".into(),
        _ if bucket.incomplete => "incomplete restore".into(),
        Some(altering) => altering.to_string(),
        None if bucket.conflict => "conflict".into(),
        None => {
            builds::summary(&bucket.builds).unwrap_or_else(|| bucket.describe_left_out().join("; "))
        }
    };
    // Plain output has the column at the end, so that the others keep their positions.
    let has_pinned = buckets.iter().any(|bucket| !bucket.datacenters.is_empty());
    let column = has_pinned.then_some(if format == OutputFormat::Plain { 6 } else { 4 });
    let rows = buckets.iter().map(|bucket| {
        let BucketDocument { qualified_name, id, n, datacenters, properties, .. } = bucket;
        let kind = format_kind(bucket);
        let mut row =
            cells![qualified_name, id, kind, n, format_properties(properties), state(bucket)];
        if let Some(column) = column {
            let names = if datacenters.is_empty() { "(all)".into() } else { datacenters.join(",") };
            row.insert(column, names);
        }
        row
    });
    let footer = if buckets.iter().any(|bucket| bucket.conflict) {
        "\nBuckets in conflict were created with the same name by an earlier release. The \
         name refers to the one with the smallest ID; use NAME@ID for the others. Resolve the \
         conflict with `atoll bucket drop`."
    } else {
        ""
    };
    let mut headings = vec!["NAME", "ID", "KIND", "N", "PROPERTIES", ""];
    if let Some(column) = column {
        headings.insert(column, "DATACENTERS");
    }
    Ok(Report::table(&buckets::list(&buckets), &headings, rows, footer))
}

async fn show(client: &Client, name: &str) -> CliResult<Report> {
    let registry = registry_for(client, name).await?;
    let (id, entry) = registry.resolve(name).map_err(CliError::refused)?;
    let bucket = &mut document(&client.view(), &registry, id, entry);
    bucket.set_builds(&client.index_builds(REQUEST_TIMEOUT / 5).await);
    bucket.fetch_left_out(client, REQUEST_TIMEOUT / 5).await;
    let others = registry.live_entries(&bucket.name).into_iter().filter(|(other, _)| *other != id);
    let others =
        others.map(|(other, entry)| buckets::qualified_name(&registry, other, entry)).collect_vec();
    let mut nodes = BTreeMap::new();
    for member in client.view().members() {
        let description = match client.buckets_of(member.id, REQUEST_TIMEOUT / 5).await {
            Ok(node_registry) => match node_registry.entry(id) {
                Some(node_entry) if node_entry.dropped => "dropped".into(),
                Some(node_entry) if node_entry.version == entry.version => "current".into(),
                Some(_) => "other version".into(),
                None => "unknown".into(),
            },
            Err(error) => error.to_string(),
        };
        nodes.insert(member.id.to_string(), description);
    }
    let deleted = DeletedDataStats::for_bucket(client, name).await;
    let definition = buckets::single(bucket);
    let document = object! {
        ..definition,
        // records awaiting garbage collection; operators only
        ?deleted: deleted.as_ref(),
        // other buckets with the same name
        others: &others,
        // per node: current, dropped, other version, unknown, or the request error
        nodes: &nodes,
    };
    let property_text = format_properties(&bucket.properties);
    let plain = format!("{}\t{}\t{}\t{property_text}", bucket.id, format_kind(bucket), bucket.n);
    let has_several = client.view().has_several_datacenters();
    let mut summary = describe_bucket(bucket, has_several, &others, &nodes);
    summary.extend(deleted.iter().map(|deleted| format!("\ndeleted     {}", deleted.summary())));
    Ok(Report::new(&document, plain, summary))
}

fn describe_bucket(
    bucket: &BucketDocument,
    has_several_datacenters: bool,
    others: &[String],
    nodes: &BTreeMap<String, String>,
) -> String {
    let BucketDocument { qualified_name, id, n, generation, properties, .. } = bucket;
    let kind = format_kind(bucket);
    let description = match properties.is_empty() {
        true if bucket.kind == Kind::Strong.as_str() => {
            "none (every request uses a majority of the owners)".into()
        }
        true => "none (the defaults apply)".into(),
        false => format_properties(properties),
    };
    let (current, outdated): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|(_, description)| *description == "current");
    let (owners, datacenters) = match (&bucket.datacenters[..], has_several_datacenters) {
        ([], false) => ("", String::new()),
        ([], true) => (" in each datacenter", "datacenters all\n".into()),
        (pinned, _) => (" in each datacenter", format!("datacenters {}\n", pinned.join(", "))),
    };
    let recreated = match generation {
        0 => String::new(),
        1 => "re-created  once\n".into(),
        _ => format!("re-created  {generation} times\n"),
    };
    let mut text = format!(
        "\
name        {qualified_name}
id          {id}
kind        {kind}
N           {n} (the first owners of each partition{owners})
{datacenters}{recreated}properties  {description}
applied on  {} of {} nodes",
        current.len(),
        nodes.len()
    );
    for (node, description) in outdated {
        text += &format!("\n            {node}: {description}");
    }
    text.extend(bucket.altering.iter().map(|altering| format!("\nstate       {altering}")));
    text.extend(bucket.goals.iter().map(|goals| format!("\ngoals       {}", describe(goals))));
    for (name, parts) in &bucket.indexes {
        text += &format!("\nindex       {name}={parts}");
        text.extend(bucket.left_out.get(name).map(|counts| format!("\n            {counts}")));
    }
    for build in &bucket.builds {
        text += &format!("\nbuild       {}", builds::describe(build));
    }
    if !others.is_empty() {
        text += &format!("\nconflict    same name as {}", others.join(", "));
    }
    text
}
