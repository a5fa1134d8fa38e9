//! The request options and the progress display that `atoll export` and `atoll import` share.

use std::{
    io,
    io::IsTerminal as _,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use atoll_client::{BulkClient, Client, ConsistencyLevel, Kind, Options, ReadRepairMode, Ttl};
use clap::Args;
use indicatif::{ProgressBar, ProgressStyle};

use crate::{
    CliResult, Context,
    request::{QuorumFlags, check_timeout},
};

/// The maximum length of a line: the largest state, if JSON escapes each byte in six characters.
pub const LINE_BYTES_MAX: usize = 128 << 20;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval between progress lines if stderr is not a terminal.
const LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The options of the requests of an export or import.
#[derive(Args)]
#[command(next_help_heading = "Request options")]
pub struct TransferFlags {
    #[command(flatten)]
    quorum: QuorumFlags,

    /// Timeout of each request, at most 60s [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    timeout: Option<Duration>,
}

impl TransferFlags {
    /// Connects to the selected cluster.
    pub async fn connect(&self, cx: &Context) -> CliResult<Arc<Client>> {
        cx.connect_in(self.quorum.request().datacenter, self.timeout).await
    }

    /// Opens a bucket. Unless the flags say otherwise, requests are strict and reads need at least
    /// a majority in each datacenter, because a fallback or a stale replica would report keys as
    /// missing, and so would a datacenter that has not yet received another one's local writes.
    pub async fn open(
        &self,
        client: Arc<Client>,
        bucket: &str,
        repair: ReadRepairMode,
        ttl: Ttl,
    ) -> CliResult<Arc<BulkClient>> {
        check_timeout(self.timeout)?;
        let (_, definition) = client.bucket_named(bucket).await?;
        let mut quorum = self.quorum.request();
        let is_strong = definition.kind == Kind::Strong;
        if !is_strong {
            quorum.sloppy.get_or_insert(false);
        }
        if !is_strong && quorum.r.is_none() {
            let defaults = Options { quorum, ..Options::in_bucket(bucket) };
            let filled = client.quorum(&defaults).await?;
            let view = client.view();
            let stored = view.replication(definition.on_ring()).wider().datacenters;
            // A named level stays correct if the bucket is altered during the transfer.
            quorum.r = Some(match view.populated_datacenters().intersection(stored).len() {
                // A bucket whose reads ask all replicas may acknowledge writes on a single one.
                _ if filled.r() == filled.replicas() => ConsistencyLevel::All,
                0 | 1 if filled.r() > filled.replicas() / 2 + 1 => {
                    ConsistencyLevel::Count(filled.r())
                }
                0 | 1 => ConsistencyLevel::Quorum,
                _ => ConsistencyLevel::EachQuorum,
            });
        }
        let options = Options {
            quorum,
            repair: (!is_strong).then_some(repair),
            timeout: self.timeout.or(Some(DEFAULT_TIMEOUT)),
            // Without a TTL, the default would keep the expiry time of a counter or a map.
            ttl: definition.properties.ttl_ms.map_or(Ttl::Forever, |_| ttl),
            ..Options::in_bucket(bucket)
        };
        Ok(Arc::new(BulkClient::new(client, options).await?))
    }
}

/// Returns the extension of a file in lower case, apart from `.gz`.
pub fn extension(path: &Path) -> String {
    let name = path.to_string_lossy().to_lowercase();
    let name = Path::new(name.trim_suffix(".gz"));
    name.extension().unwrap_or_default().to_string_lossy().into()
}

/// Parses the character between the cells of a table.
pub fn parse_delimiter(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | br"\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character other than a quote, or `tab`"),
    }
}

/// The progress on stderr: one redrawn line on a terminal, otherwise a line every few seconds.
pub struct TransferProgress {
    verb: &'static str,
    unit: &'static str,
    bar: Option<ProgressBar>,
    started_at: Instant,
    next_log_at: Instant,
}

impl TransferProgress {
    /// Starts the clock. `verb` is in the past tense, e.g. "exported".
    pub fn start(verb: &'static str) -> TransferProgress {
        let style = ProgressStyle::with_template("{msg}").expect("valid template");
        let bar = io::stderr().is_terminal().then(|| ProgressBar::no_length().with_style(style));
        let started_at = Instant::now();
        TransferProgress {
            verb,
            unit: "keys",
            bar,
            started_at,
            next_log_at: started_at + Duration::from_secs(1),
        }
    }

    /// Like [`TransferProgress::start`], for work on the rows of one key.
    pub fn for_rows(verb: &'static str) -> TransferProgress {
        TransferProgress { unit: "rows", ..TransferProgress::start(verb) }
    }

    /// Shows the keys that this process has handled, and the completed share if it is known.
    pub fn update(&mut self, keys: u64, share: Option<f64>) {
        let rate = keys as f64 / self.seconds().max(0.001);
        let share = share.map_or_default(|share| format!(", {:.0}% done", share * 100.0));
        let text = format!("{} {keys} {}, {rate:.0} per second{share}", self.verb, self.unit);
        match &self.bar {
            Some(bar) => bar.set_message(text),
            None if Instant::now() >= self.next_log_at => {
                self.next_log_at = Instant::now() + LOG_INTERVAL;
                eprintln!("{text}");
            }
            None => {}
        }
    }

    /// Removes the line from the terminal, and returns the elapsed seconds.
    pub fn finish(self) -> f64 {
        self.bar.iter().for_each(ProgressBar::finish_and_clear);
        self.seconds()
    }

    fn seconds(&self) -> f64 {
        self.started_at.elapsed().as_millis() as f64 / 1000.0
    }
}
