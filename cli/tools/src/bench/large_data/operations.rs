//! The further measurements of the `large-data` workload: listing, dropping, expiry, cold reads,
//! backup and overwrites on a loaded node.

use std::{
    path::Path,
    time::{Duration, Instant},
};

use atoll_bench::large_data::{
    BackgroundReads, DataSet, DataSetClient, MeasuredRow, ReadPattern, ReadResults,
};
use atoll_client::{
    Kind, Options,
    bucket::{BucketSpec, Properties},
};
use atoll_testnet::usage::ProcessUsage;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{
    FREE_BYTES_MIN, LargeDataRun, LoadLimit, failed,
    node::{MeasuredNode, PageCacheLimit},
};
use crate::{
    exit::{CliError, CliResult},
    output,
};

const READ_TIME: Duration = Duration::from_secs(3);
const EXPIRY_TIME: Duration = Duration::from_secs(10);
const TIMEOUT: Duration = Duration::from_secs(60);
const HOT_KEY: ReadPattern = ReadPattern::Gets { keys: 1, concurrency: 1 };

/// Primes above the greatest key count. Multiplying by one permutes the key numbers.
const SHUFFLING_PRIMES: [u128; 2] = [11_400_714_819_323_198_549, 18_446_744_073_709_551_557];

type MeasuredRows = CliResult<Vec<MeasuredRow>>;

impl LargeDataRun {
    /// Adds the further measurements to the last checkpoint, at which the node has `keys` keys.
    pub(super) async fn measure_operations(
        &mut self,
        node: &mut MeasuredNode,
        keys: u32,
        is_last: bool,
    ) -> CliResult<()> {
        node.settle().await?;
        let rows = list_and_drop(node, keys).await;
        self.record(node, "list and drop a bucket", rows).await?;
        let rows = expire(node, keys).await;
        self.record(node, "expiry", rows).await?;
        let rows = cold_reads(node, keys, self.args.page_cache).await;
        self.record(node, "cold reads", rows).await?;
        let backups = self.dir.join("backups");
        let rows = back_up(node, keys, &backups).await;
        let _ = std::fs::remove_dir_all(&backups); // it may not have been created
        self.record(node, "backup", rows).await?;
        // Overwrites would change the disk usage of later checkpoints.
        if is_last && node.data_set == DataSet::Json {
            let rows = overwrite(node, keys, self.load_time).await;
            self.record(node, "overwrites", rows).await?;
        }
        Ok(())
    }

    /// Saves rows. After a failure, restarts the node so that hours of loading are not lost.
    async fn record(
        &mut self,
        node: &mut MeasuredNode,
        name: &'static str,
        rows: MeasuredRows,
    ) -> CliResult<()> {
        let (rows, error) = match rows {
            Ok(rows) => (rows, None),
            Err(error) => (vec![row(name, "FAILED", Value::Null)], Some(error)),
        };
        for row in rows {
            eprintln!("{}: {}: {}", node.data_set.name(), row.name, row.text);
            self.checkpoints().last_mut().expect("a checkpoint was added").rows.push(row);
        }
        self.save()?;
        if let Some(error) = error {
            let message = format!("{name}: {}", error.message);
            output::warn(&message);
            self.first_failure.get_or_insert(CliError { message, ..error });
            node.restart().await?;
        }
        Ok(())
    }
}

fn row(name: &'static str, text: impl ToString, values: Value) -> MeasuredRow {
    MeasuredRow { name, text: text.to_string(), values }
}

fn cost_row(name: &'static str, spent: &ProcessUsage) -> MeasuredRow {
    let ProcessUsage { cpu_s, read_bytes, written_bytes, .. } = *spent;
    let (read, written) = (read_bytes as f64 / 1e6, written_bytes as f64 / 1e6);
    let text = format!("CPU {cpu_s:.2} s, read {read:.1} MB, written {written:.1} MB");
    row(
        name,
        text,
        json!({"cpu_s": cpu_s, "read_bytes": read_bytes, "written_bytes": written_bytes}),
    )
}

fn reads_row(name: &'static str, results: ReadResults) -> MeasuredRow {
    row(name, results, json!(results))
}

fn options(bucket: &str) -> Options {
    Options { bucket: Some(bucket.into()), timeout: Some(TIMEOUT), ..Options::default() }
}

async fn create_bucket(
    node: &MeasuredNode,
    name: &str,
    ttl_ms: Option<u64>,
) -> CliResult<DataSetClient> {
    let properties = Properties { ttl_ms, ..Properties::default() };
    let spec = BucketSpec {
        name: name.into(),
        kind: Kind::Register,
        n: None,
        datacenters: Vec::new(),
        layout: Default::default(),
        properties,
    };
    node.client.client().create_bucket(spec, &options("default")).await.map_err(failed)?;
    node.connect(name).await
}

async fn list_and_drop(node: &MeasuredNode, keys: u32) -> MeasuredRows {
    let name = format!("tiny-{keys}");
    let tiny = create_bucket(node, &name, None).await?;
    tiny.write(10, |index| index as u32, false, |_| true).await.map_err(failed)?;
    let (client, before) = (tiny.client(), node.usage()?);
    let (mut listed, mut page) = (0, None);
    loop {
        let found = client.keys(b"", page.as_ref(), 1000, &options(&name)).await.map_err(failed)?;
        (listed, page) = (listed + found.keys.len(), found.next);
        if page.is_none() {
            break;
        }
    }
    if listed != 10 {
        return Err(failed(format!("the listing has {listed} of 10 keys")));
    }
    let after_listing = node.usage()?;
    let (id, _) = client.bucket_named(&name).await.map_err(failed)?;
    client.drop_bucket(id, &options("default")).await.map_err(failed)?;
    client.close().await;
    sleep(Duration::from_secs(1)).await; // the node purges in the background
    node.settle().await?;
    Ok(vec![
        cost_row("list a bucket of 10 keys", &after_listing.since(&before)),
        cost_row("drop that bucket", &node.usage()?.since(&after_listing)),
    ])
}

async fn expire(node: &MeasuredNode, keys: u32) -> MeasuredRows {
    let brief = create_bucket(node, &format!("brief-{keys}"), Some(1000)).await?;
    let count_expired = async || {
        let status = brief.client().status(node.node.id, TIMEOUT).await;
        status.map(|status| status.expired).map_err(failed)
    };
    let (expired_before, before) = (count_expired().await?, node.usage()?);
    brief.write(1000, |index| index as u32, false, |_| true).await.map_err(failed)?;
    sleep(EXPIRY_TIME).await;
    let deleted = count_expired().await? - expired_before;
    let read_bytes = node.usage()?.since(&before).read_bytes;
    brief.client().close().await;
    let text = format!("{deleted} deleted, read {:.1} MB", read_bytes as f64 / 1e6);
    let values = json!({"deleted": deleted, "read_bytes": read_bytes});
    Ok(vec![row("1,000 keys expire: after 10 s", text, values)])
}

async fn start_reads(node: &MeasuredNode, pattern: ReadPattern) -> BackgroundReads {
    BackgroundReads::start(&node.profile, &node.values, pattern).await
}

async fn timed_reads(node: &MeasuredNode, pattern: ReadPattern) -> CliResult<ReadResults> {
    let started_at = Instant::now();
    node.client.read(pattern, |_| started_at.elapsed() < READ_TIME).await.map_err(failed)
}

async fn hot_key_beside(node: &MeasuredNode, pattern: ReadPattern) -> CliResult<ReadResults> {
    let others = start_reads(node, pattern).await;
    let hot = timed_reads(node, HOT_KEY).await;
    others.stop().await.map_err(failed).and(hot)
}

async fn cold_reads(node: &MeasuredNode, keys: u32, page_cache: usize) -> MeasuredRows {
    let Some(_limit) = PageCacheLimit::apply(node.pid()?, page_cache) else {
        return Ok(vec![row("cold reads", "skipped: no writable memory cgroup", Value::Null)]);
    };
    node.evict_page_cache();
    let cold = |concurrency| ReadPattern::Gets { keys, concurrency };
    let hot_alone = timed_reads(node, HOT_KEY).await?;
    let before = node.usage()?;
    let one = timed_reads(node, cold(1)).await?;
    let bytes_per_get = node.usage()?.since(&before).disk_read_bytes / one.count.max(1) as u64;
    let (many, started_at, mut depth) = (start_reads(node, cold(64)).await, Instant::now(), 0);
    while started_at.elapsed() < READ_TIME {
        depth = depth.max(node.threads_waiting_for_disk()?);
        sleep(Duration::from_millis(20)).await;
    }
    Ok(vec![
        reads_row("hot key alone", hot_alone),
        reads_row("cold gets, 1 in flight", one),
        row("cold get: bytes from disk", bytes_per_get, json!({"bytes": bytes_per_get})),
        reads_row("cold gets, 64 in flight", many.stop().await.map_err(failed)?),
        row("cold gets: most threads waiting for disk", depth, json!({"threads": depth})),
        reads_row("hot key beside cold gets", hot_key_beside(node, cold(64)).await?),
        reads_row("hot key beside a listing", hot_key_beside(node, ReadPattern::Listing).await?),
    ])
}

/// Takes a full backup beside a client, overwrites 1 % of the keys and takes an incremental one.
async fn back_up(node: &MeasuredNode, keys: u32, dir: &Path) -> MeasuredRows {
    if node.free_bytes() < node.disk_bytes() / 4 * 5 + FREE_BYTES_MIN {
        return Ok(vec![row("backup", "skipped: too little disk space", Value::Null)]);
    }
    std::fs::create_dir(dir).map_err(super::file_error("create", dir))?;
    let (full_dir, incremental_dir) = (dir.join("full"), dir.join("incremental"));
    node.evict_page_cache();
    let hot = start_reads(node, HOT_KEY).await;
    let full = run_backup(node, "full backup beside a client", &full_dir, None).await?;
    let hot = hot.stop().await.map_err(failed)?;
    let changed = u64::from(keys).div_ceil(100);
    node.client.write(changed, |at| shuffled(at, keys), true, |_| true).await.map_err(failed)?;
    node.settle().await?;
    let name = "incremental backup after 1 % changed";
    let incremental = run_backup(node, name, &incremental_dir, Some(&full_dir)).await?;
    Ok(vec![full, reads_row("hot key beside that backup", hot), incremental])
}

async fn run_backup(
    node: &MeasuredNode,
    name: &'static str,
    dir: &Path,
    previous: Option<&Path>,
) -> CliResult<MeasuredRow> {
    let mut command = atoll_testnet::start::testnet_command(&node.launcher.program);
    command.args(["cluster", "backup", "-o", "json", "--cluster"]).arg(node.testnet.profile());
    command.arg(dir).kill_on_drop(true);
    if let Some(previous) = previous {
        command.arg("--incremental").arg(previous);
    }
    let started_at = Instant::now();
    let output = command.output().await.map_err(failed)?;
    let seconds = started_at.elapsed().as_secs_f64();
    let summary = serde_json::from_slice::<Value>(&output.stdout).unwrap_or_default();
    let sizes = summary["bytes"].as_u64().zip(summary["copied_bytes"].as_u64());
    let Some((bytes, copied)) = sizes.filter(|_| output.status.success()) else {
        let stderr = String::from_utf8_lossy(&output.stderr);
        return Err(failed(format!("`atoll cluster backup` failed: {}", stderr.trim())));
    };
    let (megabytes, percent) = (copied as f64 / 1e6, 100.0 * copied as f64 / bytes as f64);
    let text = format!("{megabytes:.0} MB ({percent:.1} %), {:.0} MB/s", megabytes / seconds);
    Ok(row(name, text, json!({"bytes": bytes, "copied_bytes": copied, "seconds": seconds})))
}

/// Returns the key at a position of a sequence in which each pass visits all keys in another order.
fn shuffled(position: u64, keys: u32) -> u32 {
    let pass = (position / u64::from(keys)) as usize;
    (u128::from(position) * SHUFFLING_PRIMES[pass % 2] % u128::from(keys)) as u32
}

/// Overwrites each key twice, and samples the disk usage meanwhile.
async fn overwrite(node: &MeasuredNode, keys: u32, time: Duration) -> MeasuredRows {
    let (before, disk_before) = (node.usage()?, node.disk_bytes());
    let (count, mut peak) = (u64::from(keys), disk_before);
    let limit = LoadLimit::new(node, "overwrote", 0, 2 * count, time);
    let work = async {
        // The passes do not overlap, because concurrent writes to a key would leave siblings.
        let (mut puts, mut bytes) = (0, 0);
        while puts < 2 * count && limit.proceeds(puts) {
            let index_of = |at| shuffled(puts + at, keys);
            let pass = node.client.write(count, index_of, true, |at| limit.proceeds(puts + at));
            let pass = pass.await.map_err(failed)?;
            (puts, bytes) = (puts + pass.keys, bytes + pass.bytes);
        }
        node.settle().await.map(|()| (puts as f64, bytes as f64))
    };
    let sample_disk = async {
        loop {
            peak = peak.max(node.disk_bytes());
            sleep(Duration::from_millis(500)).await;
        }
    };
    let (puts, bytes) = tokio::select! { biased;
        written = work => written?,
        never = sample_disk => never,
    };
    let (spent, disk) = (node.usage()?.since(&before), node.disk_bytes());
    let (per_key, cpu_us) = (puts / f64::from(keys), spent.cpu_s * 1e6 / puts);
    let written = spent.written_bytes as f64 / bytes;
    let [disk, peak] = [disk, peak.max(disk)].map(|bytes| bytes as f64 / disk_before as f64);
    Ok(vec![
        row(
            "overwrites",
            format!("{per_key:.1} per key, CPU {cpu_us:.0} us each"),
            json!({"per_key": per_key, "cpu_us": cpu_us}),
        ),
        row(
            "overwrites: written per logical byte",
            format!("{written:.2}"),
            json!({"ratio": written}),
        ),
        row(
            "overwrites: disk / before, and its peak",
            format!("{disk:.2}, {peak:.2}"),
            json!({"ratio": disk, "peak_ratio": peak}),
        ),
    ])
}
