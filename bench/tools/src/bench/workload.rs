//! The workload options that `bench run` and `bench sweep` share.

use std::{path::Path, rc::Rc, time::Duration};

use atoll_bench::{
    Distribution, Requests, RunSettings, Workload, WorkloadFile,
    parse::{Mix, Sizes, count, distribution, sizes},
};
use atoll_client::Kind;
use atoll_ring::Datacenter;
use atoll_transport::small_file;
use clap::Args;

use crate::exit::CliError;

const FILE_BYTES_MAX: usize = 1 << 20;

/// The requests to send, and the keys and values to use.
#[derive(Args)]
pub struct WorkloadArgs {
    /// A named workload: a to f (YCSB), counter, set, mget or transfers; or a .toml file
    #[arg(long, value_name = "NAME")]
    workload: Option<String>,
    /// Share of reads, the rest are updates: 0 only writes, 1 only reads [default: 0.5]
    #[arg(long, value_name = "SHARE", conflicts_with = "workload")]
    read_ratio: Option<f64>,
    /// Percentage of each kind of operation: read=70,update=20,rmw=5,insert=5
    #[arg(long, value_name = "SHARES", conflicts_with_all = ["workload", "read_ratio"], hide_short_help = true)]
    mix: Option<Mix>,
    /// Number of accounts that each transfer changes, 2 to 10 [default: 2]
    #[arg(long, value_name = "N", hide_short_help = true)]
    accounts_per_transfer: Option<u8>,
    /// An existing bucket to use, in which the keys remain [default: a temporary bucket with the
    /// settings of `default`]
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,
    /// Kind of the temporary bucket: register, lww, map or strong [default: register]
    #[arg(long, conflicts_with = "bucket", hide_short_help = true)]
    kind: Option<Kind>,
    /// Number of keys, e.g. 100k [default: 10k; 1000 for sweeps and for counter, set, mget and
    /// transfers]
    #[arg(long, value_name = "K", value_parser = count)]
    keys: Option<u32>,
    /// Value size, e.g. 64KiB, or a range, e.g. 100..4KiB [default: 1024; 1000 for YCSB; 100 for
    /// mget]
    #[arg(long, value_name = "BYTES", value_parser = sizes)]
    value_bytes: Option<Sizes>,
    /// Key distribution: uniform, zipf, scrambled, latest, hotspot or hotspot:80/20 [default:
    /// uniform]
    #[arg(long, value_name = "DISTRIBUTION", value_parser = distribution)]
    dist: Option<Distribution>,
    /// Datacenters from which to write; the workers are spread over them [default: the client's]
    #[arg(long, value_name = "DATACENTERS", value_delimiter = ',', hide_short_help = true)]
    from: Vec<Datacenter>,
    /// Datacenters from which to read [default: each worker reads where it writes]
    #[arg(long, value_name = "DATACENTERS", value_delimiter = ',', hide_short_help = true)]
    read_from: Vec<Datacenter>,
    /// Timeout of each request
    #[arg(long, value_name = "TIME", default_value = "1s", value_parser = humantime::parse_duration, hide_short_help = true)]
    timeout: Duration,
    /// Random seed; the same seed selects the same keys and operations
    #[arg(long, value_name = "NUMBER", default_value_t = 1, hide_short_help = true)]
    seed: u64,
    /// QUIC connections to each node
    #[arg(long, value_name = "C", default_value_t = 1, hide_short_help = true)]
    connections: u32,
}

impl WorkloadArgs {
    /// Applies the named workload to `base`, and then the other options.
    pub fn apply(self, base: RunSettings) -> Result<RunSettings, CliError> {
        let WorkloadArgs { bucket, mut from, read_from, timeout, seed, connections, .. } = self;
        let mut run = RunSettings { bucket, read_from, timeout, seed, connections, ..base };
        match run.quorum.datacenter.take() {
            Some(_) if !from.is_empty() => {
                return Err(CliError::refused("--datacenter and --from cannot be used together"));
            }
            datacenter => from.extend(datacenter),
        }
        run.from = from;
        run.shape.kind = self.kind;
        match self.workload {
            Some(name) if name.contains(['.', '/']) => {
                if self.kind.is_some() {
                    return Err(CliError::refused(
                        "a workload file names its own kinds; omit --kind",
                    ));
                }
                let file = read_file(name.as_ref())?;
                run.read_ratio = file.read_ratio();
                run.file = Some(file);
            }
            Some(name) => name.parse::<Workload>().map_err(CliError::refused)?.apply(&mut run),
            None => {}
        }
        let holds_values =
            matches!(run.requests, Requests::GetPut | Requests::MultiGet | Requests::Scans);
        if self.kind.is_some() && !(holds_values && run.holds_values()) {
            return Err(CliError::refused("this --kind does not suit the workload"));
        }
        if let Some(count) = self.accounts_per_transfer {
            let Requests::Transfers { accounts } = &mut run.requests else {
                return Err(CliError::refused(
                    "--accounts-per-transfer requires --workload transfers",
                ));
            };
            *accounts = count;
        }
        if let Some(Mix { read, insert, rmw }) = self.mix {
            run.read_ratio = read;
            run.insert_ratio = insert;
            run.rmw_ratio = rmw;
        }
        run.set_sizes(self.value_bytes);
        run.keys = self.keys.unwrap_or(run.keys);
        run.read_ratio = self.read_ratio.unwrap_or(run.read_ratio);
        run.distribution = self.dist.unwrap_or(run.distribution);
        Ok(run)
    }
}

/// Reads a workload file.
pub fn read_file(path: &Path) -> Result<Rc<WorkloadFile>, CliError> {
    let text = small_file::read_text(path, FILE_BYTES_MAX).map_err(|error| error.to_string());
    let file = text.and_then(|text| WorkloadFile::parse(&text));
    file.map(Rc::new).map_err(|cause| CliError::refused(format!("{}: {cause}", path.display())))
}
