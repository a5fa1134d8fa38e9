//! `atoll cluster restore --bucket`: restores one bucket from a backup into a running cluster.
//!
//! A thread reads the bucket with [`BackupBucket`] and writes it to a pipe as an export, which the
//! code of `atoll import` reads. The keys are therefore new writes, which no earlier delete hides.

use std::{
    io::{self, BufWriter, Write},
    sync::mpsc,
};

use atoll_client::{Client, Options, RequestError};
use atoll_export::{ExportEntry, ExportHeader, ExportLine};
use atoll_node::backup::{
    bucket::{BackupBucket, BackupBucketError, BackupEntry},
    file::BackupFileError,
    set::BackupSet,
};
use atoll_wire::bucket::{BucketSpec, Definition};
use clap::Args;

use super::restore::refused;
use crate::{
    exit::{CliError, CliResult, Exit},
    export::entry_line,
    failure::read_error,
    import::import_from,
    name::RowName,
    output::OutputFormat,
    request::connect,
};

/// The options of `atoll cluster restore` that restore one bucket.
#[derive(Args)]
pub struct BucketRestoreArgs {
    /// Restore only this bucket, into the running cluster
    #[arg(long, value_name = "NAME",
          conflicts_with_all = ["config", "testnet", "set_aside", "highest_revision", "AccessArgs"])]
    pub(super) bucket: Option<String>,

    /// Restore the bucket under this name [default: its name in the backup]
    #[arg(long = "as", value_name = "NAME", requires = "bucket")]
    target: Option<String>,

    /// Restore into a bucket that exists, replacing the keys that are in the backup
    #[arg(long, requires = "bucket")]
    overwrite: bool,

    /// Restore although subdirectories of nodes are missing; writes and deletes that only those
    /// nodes had are lost
    #[arg(long, requires = "bucket")]
    allow_missing_nodes: bool,
}

/// The number of corrupt keys and partitions that an error names.
const LOSSES_NAMED_MAX: usize = 10;

/// The keys and partitions that were corrupt on their nodes when the backup was taken.
#[derive(Default)]
struct BucketLosses {
    count: u64,
    names: Vec<String>,
}

/// The reason why the export of the bucket has ended early.
enum BucketExportError {
    Backup(BackupFileError),
    /// The import has failed and closed the pipe.
    Closed,
}

impl From<BackupFileError> for BucketExportError {
    fn from(error: BackupFileError) -> Self {
        BucketExportError::Backup(error)
    }
}

/// Restores the bucket `name`.
pub(super) async fn run(
    set: BackupSet,
    name: &str,
    args: &BucketRestoreArgs,
    cluster: Option<&str>,
    format: OutputFormat,
) -> CliResult<()> {
    let missing = set.nodes().filter(|node| !set.node_dir(*node).exists());
    let missing: Vec<String> = missing.map(|node| node.to_string()).collect();
    if !missing.is_empty() && !args.allow_missing_nodes {
        let message = format!(
            "cannot restore `{name}`: the backup lacks the subdirectories of {}, so acknowledged \
             writes and deletes may be missing",
            missing.join(", ")
        );
        return Err(refused(message)
            .hint("copy them into the backup directory, or pass --allow-missing-nodes"));
    }
    let bucket = BackupBucket::open(&set, name).map_err(open_error)?;
    let target = args.target.clone().unwrap_or_else(|| bucket.definition().name.as_str().into());
    let (input, output) = io::pipe().map_err(|error| refused(format!("no pipe: {error}")))?;
    let client = connect(cluster).await?;
    if let Err(error) = prepare_target(&client, bucket.definition(), &target, args).await {
        client.close().await;
        return Err(error);
    }
    let (sender, exported) = mpsc::channel();
    std::thread::spawn(move || {
        let mut output = BufWriter::new(output);
        // The result is sent before the import can see the end of its input.
        let result = export(&set, &bucket, &mut output);
        let keys = result.as_ref().ok().map(|(keys, _)| *keys);
        drop(sender.send(result));
        if keys.is_some() {
            drop(write_line(&mut output, ExportLine::End { keys }));
        }
    });
    let imported = import_from(input, client, &target, format).await;
    match (exported.try_recv(), imported) {
        (Ok(Err(BucketExportError::Backup(error))), _) => {
            let message = format!("{error}\n  `{target}` is restored only in part");
            Err(CliError::new(Exit::Other, message).hint(
                "use another copy of this backup, or move that node's subdirectory away and pass \
                 --allow-missing-nodes; then repeat the command with --overwrite",
            ))
        }
        (_, Err(error)) => Err(error.hint("correct the cause, then repeat with --overwrite")),
        (Ok(Ok((_, BucketLosses { count: count @ 1.., names }))), Ok(())) => {
            let message = format!(
                "{count} keys or partitions were already corrupt on their nodes and are missing or \
                 incomplete, among them:\n  {}\n  all other keys are restored",
                names.join("\n  ")
            );
            Err(CliError::new(Exit::Other, message).hint("an earlier backup may have them"))
        }
        (_, Ok(())) => Ok(()),
    }
}

/// Creates the target bucket with the definition in the backup, or checks that an existing one may
/// be used.
async fn prepare_target(
    client: &Client,
    source: &Definition,
    target: &str,
    args: &BucketRestoreArgs,
) -> CliResult<()> {
    let kind = source.kind;
    match client.bucket_named(target).await {
        Ok((_, existing)) if existing.kind != kind => {
            let message = format!(
                "the bucket in the backup is of kind `{kind}`, but `{target}` is of kind `{}`",
                existing.kind
            );
            Err(refused(message).hint("restore it under another name with --as NAME"))
        }
        Ok((id, _)) if id.is_sorted() != source.layout.sorted => {
            let message = format!("only one of `{target}` and the bucket in the backup is sorted");
            Err(refused(message).hint("restore it under another name with --as NAME"))
        }
        Ok(_) if args.overwrite => Ok(()),
        Ok(_) => Err(refused(format!("the bucket `{target}` exists")).hint(
            "restore it under another name with --as NAME, or pass --overwrite to replace the \
             keys that are in the backup",
        )),
        Err(RequestError::Bucket(_)) => {
            let (name, properties) = (target.to_owned(), source.properties);
            let datacenters = source.datacenters.names();
            let mut spec = BucketSpec {
                name,
                kind,
                n: None,
                datacenters,
                layout: source.layout.clone(),
                properties,
            };
            // If a datacenter is missing, the node reports it with the valid choices.
            let largest = spec.placement(client.view().datacenters()).ok();
            spec.n = largest.map(|(n, _)| n.min(source.n));
            client.create_bucket_as_stored(spec, &Options::default()).await.map_err(|error| {
                read_error(error).hint("create the bucket yourself, then pass --overwrite")
            })?;
            eprintln!("created the bucket `{target}`");
            Ok(())
        }
        Err(error) => Err(read_error(error)),
    }
}

/// Writes the header and the entries of an export. Returns the number of entries.
fn export(
    set: &BackupSet,
    bucket: &BackupBucket,
    output: &mut impl Write,
) -> Result<(u64, BucketLosses), BucketExportError> {
    let definition = bucket.definition();
    let is_sorted = definition.layout.sorted;
    let header = ExportHeader {
        bucket: definition.name.as_str().into(),
        bucket_id: definition.id().to_string(),
        kind: definition.kind,
        sorted: is_sorted,
        index: definition.layout.index.clone(),
        feed: definition.layout.feed,
        datacenters: definition.datacenters.names().iter().map(ToString::to_string).collect(),
        taken_ms: set.manifest().taken_ms,
    };
    write_line(output, ExportLine::Header(header))?;
    // The import skips and counts the keys that have expired since the backup.
    let (mut keys, mut losses) = (0, BucketLosses::default());
    for partition in set.view().partitions().all() {
        bucket.read_partition(partition, |entry| {
            let lost = match entry {
                BackupEntry::Key(key, state) => {
                    let Some(entry) = ExportEntry::from_state(key, &state, set.manifest().taken_ms)
                    else {
                        return Ok(());
                    };
                    keys += 1;
                    return write_line(output, entry_line(entry, is_sorted));
                }
                BackupEntry::CorruptKey(key) => {
                    format!("key `{}`", RowName::from_record_key(&key, is_sorted))
                }
                BackupEntry::CorruptPartition(partition) => format!("partition {}", partition.0),
            };
            losses.count += 1;
            losses.names.extend((losses.names.len() < LOSSES_NAMED_MAX).then_some(lost));
            Ok(())
        })?;
    }
    Ok((keys, losses))
}

fn write_line(output: &mut impl Write, line: ExportLine) -> Result<(), BucketExportError> {
    let mut bytes = Vec::new();
    line.encode(&mut bytes);
    output.write_all(&bytes).map_err(|_| BucketExportError::Closed)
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
    refused(error.to_string()).hint(hint)
}
