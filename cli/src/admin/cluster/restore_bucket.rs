//! `atoll cluster restore --bucket`: restores one bucket from a backup into a running cluster.
//!
//! The command reads the whole bucket once to check it. It then *stages* a new bucket, which its
//! name does not select, installs the stored records in it, and *publishes* it in one step. Clients
//! therefore see the complete bucket or none of it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use atoll_client::{BulkClient, Client, ConsistencyLevel, Kind, Options, RequestError};
use atoll_node_backup::{
    bucket::{BackupBucket, BackupBucketError, BackupEntry},
    file::BackupFileError,
    set::BackupSet,
};
use atoll_output::buckets;
use atoll_wire::{
    BucketId, RESERVED_KEY_PREFIX,
    bucket::{BucketSpec, Definition, Layout, MinRevision, Properties},
};
use bytes::Bytes;
use clap::Args;
use futures_util::{StreamExt as _, stream};
use tokio::sync::{Semaphore, mpsc};

use super::restore::refused;
use crate::{
    CliError, CliResult, Context, Exit, Report,
    admin::bucket::describe_propagation,
    data::{pipeline::unblocked, transfer::TransferProgress},
    name::RowName,
    object,
    terminal::{failure::read_error, output},
};

/// The options of `atoll cluster restore` that restore one bucket.
#[derive(Args)]
pub struct BucketRestoreArgs {
    /// Restore only this bucket, into the running cluster
    #[arg(long, value_name = "NAME",
          conflicts_with_all = ["config", "testnet", "set_aside", "AccessArgs"])]
    pub(super) bucket: Option<String>,

    /// Restore the bucket under this name [default: its name in the backup]
    #[arg(long = "as", value_name = "NAME", requires = "bucket")]
    target: Option<String>,

    /// Replace a bucket that exists, and drop its data, once the restored one is complete
    #[arg(long, requires = "bucket")]
    overwrite: bool,

    /// Restore although subdirectories of nodes are missing; writes and deletes that only those
    /// nodes had are lost
    #[arg(long, requires = "bucket", hide_short_help = true)]
    allow_missing_nodes: bool,

    /// Restore although keys were already corrupt on their nodes; those keys are lost
    #[arg(long, requires = "bucket", hide_short_help = true)]
    allow_corrupt_keys: bool,
}

/// The number of corrupt keys and partitions that a message names.
const LOSSES_NAMED_MAX: usize = 10;

/// The maximum number of records in flight. A record counts once more for each [`SLOT_BYTES`].
const SLOTS: usize = 64;
const SLOT_BYTES: usize = 256 << 10;

/// The timeout for installing one record, which may have many megabytes.
const RECORD_TIMEOUT: Duration = Duration::from_secs(30);

/// The contents of a bucket in a backup.
#[derive(Default)]
struct BucketSurvey {
    /// The keys and rows that had a value when the backup was taken.
    keys: u64,
    /// All records, including operation IDs and deleted keys.
    records: u64,
    /// The keys and partitions that were corrupt on their nodes, and the names of the first ones.
    losses: u64,
    lost_names: String,
}

/// Restores the bucket `name`. `highest_revision` is the highest that the operator has seen, or 0.
pub(super) async fn run(
    set: BackupSet,
    name: &str,
    args: &BucketRestoreArgs,
    highest_revision: u64,
    cx: &Context,
) -> CliResult<Report> {
    let missing = output::list(set.nodes().filter(|node| !set.has_node_dir(*node)));
    if !missing.is_empty() && !args.allow_missing_nodes {
        let message = format!(
            "cannot restore `{name}`: the backup lacks the subdirectories of {missing}, so \
             acknowledged writes and deletes may be missing"
        );
        return Err(refused(message)
            .hint("copy them into the backup directory, or pass --allow-missing-nodes"));
    }
    let mut bucket = BackupBucket::open(&set, name).map_err(open_error)?;
    let target = args.target.clone().unwrap_or_else(|| bucket.definition().name.as_str().into());
    bucket.is_renamed = target != bucket.definition().name.as_str();
    let bucket = Arc::new(bucket);
    let client = cx.connect().await?;
    let spec =
        target_spec(&client, (bucket.definition(), set.view()), &target, args.overwrite).await?;
    let source = (set.clone(), bucket.clone());
    let allows_loss = args.allow_corrupt_keys;
    let survey = unblocked(move || survey(&source.0, &source.1, allows_loss)).await?;
    // Only the cluster of the backup knows how far its revisions have advanced since.
    let is_same_cluster = set.manifest().cluster == client.view().cluster();
    let gap = if is_same_cluster { 0 } else { MinRevision::RESTORE_GAP };
    let used_revision = highest_revision.max(bucket.highest_revision().saturating_add(gap));

    let options = Options::default();
    let id = client.stage_bucket(spec, &options).await?.bucket;
    let bulk = open_staged(client, &target, id).await?;
    let client = bulk.client();
    let mut progress = TransferProgress::start("restored");
    let installed = install(&set, bucket, &bulk, survey.records, &mut progress).await;
    let seconds = progress.finish();
    if let Err(error) = installed {
        // If this fails too, the next restore of this name drops the staged bucket.
        drop(client.drop_bucket(id, &options).await);
        let error = error.and(format!("nothing was restored; `{target}` is unchanged"));
        return Err(error.hint("correct the cause, then repeat"));
    }
    let published = client.publish_bucket(id, args.overwrite, used_revision, &options).await?;
    let nodes = &buckets::propagation(&published);
    let document = object! {
        schema: "atoll.bucket-restore/v1",
        bucket: &target,
        id: id.to_string(),
        keys: survey.keys,
        corrupt: survey.losses,
        ..nodes,
        seconds,
    };
    let propagation = describe_propagation(client, nodes);
    let summary = format!("restored {} keys into `{target}`, {propagation}", survey.keys);
    Ok(Report::new(&document, survey.keys, summary).changed("the bucket is restored"))
}

/// Returns the definition of the restored bucket, after checking that it may have this name.
async fn target_spec(
    client: &Client,
    (source, backup_view): (&Definition, &atoll_ring::View),
    target: &str,
    overwrite: bool,
) -> CliResult<BucketSpec> {
    let existing = match client.bucket_named(target).await {
        Ok(_) if !overwrite => {
            return Err(refused(format!("the bucket `{target}` exists")).hint(
                "restore it under another name with --as NAME, or pass --overwrite to replace the \
                 bucket and all its data",
            ));
        }
        Ok((_, existing)) => Some(existing),
        Err(RequestError::Bucket(_)) => None,
        Err(error) => return Err(error.into()),
    };
    let Definition { kind, layout, properties, .. } = source.clone();
    let name = target.to_owned();
    let datacenters = source.pin(backup_view).names();
    let n = source.replication(backup_view).n;
    let mut spec = BucketSpec { name, kind, n: None, datacenters, layout, properties };
    let view = client.view();
    if let (Err(_), Some(existing)) = (spec.placement(view.datacenters()), &existing) {
        spec.datacenters = existing.pin(&view).names();
    }
    let (n_max, _) = spec.placement(view.datacenters()).map_err(|error| {
        refused(error).hint(
            "create the bucket in the datacenters that should store it, then pass --overwrite",
        )
    })?;
    if n_max < n {
        output::warn(format!("the cluster allows only N={n_max}; the backup has N={n}"));
    }
    spec.n = Some(n_max.min(n));
    let Some(existing) = existing else { return Ok(spec) };
    replaced_settings(&existing, &spec).iter().for_each(output::warn);
    keep_replication(spec, &existing, &view)
}

/// Describes each setting of a bucket that its replacement lacks or changes.
fn replaced_settings(existing: &Definition, restored: &BucketSpec) -> Vec<String> {
    let settings = |kind: Kind, layout: &Layout, properties: &Properties| {
        let properties = buckets::property_map(properties).into_iter();
        let indexes =
            layout.indexes.iter().map(|(name, parts)| (format!("index {name}"), parts.clone()));
        let mut all = BTreeMap::from_iter(properties.map(|(name, value)| (name.to_owned(), value)));
        all.insert("kind".into(), kind.to_string());
        all.extend(layout.sorted.then(|| ("sort keys".into(), "on".into())));
        all.extend(layout.feed.then(|| ("change feed".into(), "on".into())));
        all.extend(layout.index.clone().map(|index| ("value index".into(), index)));
        all.extend(indexes);
        all
    };
    let before = settings(existing.kind, &existing.layout, &existing.properties);
    let after = settings(restored.kind, &restored.layout, &restored.properties);
    let bucket = &existing.name;
    let names = BTreeSet::from_iter(before.keys().chain(after.keys()));
    let changes = names.into_iter().filter_map(|name| match (before.get(name), after.get(name)) {
        (Some(old), None) => Some(format!("removes the {name} of `{bucket}` ({old})")),
        (None, Some(new)) => Some(format!("sets the {name} of `{bucket}` to {new}")),
        (Some(old), Some(new)) if old != new => {
            Some(format!("changes the {name} of `{bucket}` from {old} to {new}"))
        }
        _ => None,
    });
    changes.map(|change| format!("the restore {change}, as in the backup")).collect()
}

/// Gives the replacement of a bucket that bucket's N and datacenters if an operator has altered
/// them. `default` always keeps them, because the ring records its replication.
fn keep_replication(
    spec: BucketSpec,
    existing: &Definition,
    view: &atoll_ring::View,
) -> CliResult<BucketSpec> {
    if !existing.is_default() && view.class_of(existing.on_ring()).id.is_none() {
        return Ok(spec);
    }
    let current = existing.replication(view);
    let name = &existing.name;
    if existing.is_default() && current.is_pinned() {
        let message = "cannot replace `default` while it is pinned to datacenters";
        return Err(refused(message).hint(
            "restore it under another name with --as NAME, or first run `atoll bucket alter \
             default --datacenters all --wait`",
        ));
    }
    let n = current.n.min(view.max_replicas_in(current.datacenters));
    let kept = BucketSpec { n: Some(n), datacenters: existing.pin(view).names(), ..spec.clone() };
    if kept != spec {
        output::warn(format!(
            "`{name}` keeps its current N={n} and datacenters, which differ from those in the \
             backup; change them with `atoll bucket alter {}`",
            atoll_ring::ShellWord(name)
        ));
    }
    Ok(kept)
}

/// Reads the whole bucket, so that a damaged backup is refused before anything is written.
fn survey(set: &BackupSet, bucket: &BackupBucket, allows_loss: bool) -> CliResult<BucketSurvey> {
    let definition = bucket.definition();
    let mut survey = BucketSurvey::default();
    let mut count = |entry| {
        let lost = match entry {
            BackupEntry::Key(key, state) => {
                let is_reserved =
                    definition.kind == Kind::Strong && key.starts_with(RESERVED_KEY_PREFIX);
                survey.keys += u64::from(!is_reserved && state.has_value(set.manifest().taken_ms));
                survey.records += 1;
                return Ok::<_, BackupFileError>(());
            }
            BackupEntry::CorruptKey(key) => {
                format!("key `{}`", RowName::from_record_key(&key, definition.layout.sorted))
            }
            BackupEntry::CorruptPartition(partition) => format!("partition {}", partition.0),
        };
        if survey.losses < LOSSES_NAMED_MAX as u64 {
            survey.lost_names += &format!("\n  {lost}");
        }
        survey.losses += 1;
        Ok(())
    };
    let read =
        set.view().partitions().all().try_for_each(|at| bucket.read_partition(at, &mut count));
    read.map_err(|error| open_error(error.into()))?;
    let BucketSurvey { losses, lost_names, .. } = &survey;
    let message = format!(
        "{losses} keys or partitions were already corrupt on their nodes and are missing from the \
         backup, among them:{lost_names}"
    );
    match (*losses, allows_loss) {
        (0, _) => {}
        (_, true) => output::warn(message),
        (_, false) => {
            let hint = "use an earlier backup, or pass --allow-corrupt-keys to restore the others";
            return Err(refused(message).hint(hint));
        }
    }
    Ok(survey)
}

/// Opens the staged bucket. A record is synced on a majority of its owners in each datacenter, or
/// on all of them if the bucket's reads rely on that.
async fn open_staged(
    client: Arc<Client>,
    name: &str,
    id: BucketId,
) -> Result<BulkClient, RequestError> {
    let name = format!("{name}@{id}");
    let (_, definition) = client.bucket_named(&name).await?;
    let mut options =
        Options { bucket: Some(name), timeout: Some(RECORD_TIMEOUT), ..Options::default() };
    if definition.kind != Kind::Strong {
        let all = definition.properties.w.filter(|level| *level == ConsistencyLevel::All);
        let level = all.or(Some(ConsistencyLevel::EachQuorum));
        let quorum = &mut options.quorum;
        quorum.w = level;
        quorum.dw = level;
        quorum.sloppy = Some(false);
    }
    BulkClient::new(client, options).await
}

/// Copies all records into the staged bucket.
async fn install(
    set: &BackupSet,
    bucket: Arc<BackupBucket>,
    bulk: &BulkClient,
    records: u64,
    progress: &mut TransferProgress,
) -> CliResult {
    let (sender, mut receiver) = mpsc::channel(SLOTS / 4);
    let partitions = set.view().partitions();
    let reader = tokio::task::spawn_blocking(move || {
        let mut send = |entry| match entry {
            BackupEntry::Key(key, state) => sender
                .blocking_send((key, Bytes::from(state.encode())))
                .map_err(|_| CliError::silent(Exit::Other)),
            BackupEntry::CorruptKey(_) | BackupEntry::CorruptPartition(_) => Ok(()),
        };
        partitions.all().try_for_each(|partition| bucket.read_partition(partition, &mut send))
    });
    let slots = &Semaphore::new(SLOTS);
    let is_sorted = bulk.bucket().0.is_sorted();
    let admit = |(key, state): (Bytes, Bytes)| async move {
        (slots.acquire_many(SLOTS.min(1 + state.len() / SLOT_BYTES) as u32).await, key, state)
    };
    let input = stream::poll_fn(|context| receiver.poll_recv(context)).then(admit);
    let restores = input.map(|(permit, key, state)| async move {
        let restored = bulk.restore(key.clone(), state).await;
        drop(permit);
        restored.map_err(|error| {
            let key = RowName::from_record_key(&key, is_sorted);
            let message = format!("cannot restore `{key}`: {error}");
            CliError::new(read_error(error).exit, message)
        })
    });
    let mut results = std::pin::pin!(restores.buffer_unordered(SLOTS).enumerate());
    while let Some((done, result)) = results.next().await {
        result?;
        progress.update(done as u64 + 1, Some((done + 1) as f64 / records as f64));
    }
    reader.await.expect("the reader does not panic")
}

fn open_error(error: BackupBucketError) -> CliError {
    let hint = match &error {
        BackupBucketError::NotFound { buckets, .. } => {
            format!("the backup has these buckets: {}", buckets.join(", "))
        }
        BackupBucketError::Uncovered(_) => {
            "copy the subdirectories of all nodes into the backup directory".into()
        }
        BackupBucketError::File(_) => {
            "use another copy of this backup, or move that node's subdirectory away and pass \
             --allow-missing-nodes"
                .into()
        }
    };
    refused(error).hint(hint)
}

impl From<BackupFileError> for CliError {
    fn from(error: BackupFileError) -> CliError {
        CliError::other(error)
    }
}
