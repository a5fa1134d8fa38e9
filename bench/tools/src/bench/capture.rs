//! `atoll bench capture`: writes a workload file from the traffic of a cluster.

use std::{path::PathBuf, time::Duration};

use atoll_cli::terminal::interrupt::Interrupt;
use clap::Args;

use super::report_file::ReportFile;
use crate::{
    Context,
    exit::{CliError, CliResult},
};

/// Arguments of `bench capture`.
#[derive(Args)]
pub struct CaptureArgs {
    /// The new file [default: stdout]
    file: Option<PathBuf>,
    /// Time for which to observe the traffic; Ctrl-C ends it early
    #[arg(long = "for", value_name = "TIME", default_value = "30s", value_parser = humantime::parse_duration)]
    length: Duration,
    /// Buckets to include [default: all that you may read]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    bucket: Vec<String>,
}

pub const HELP: &str = "\
Examples:
  atoll bench capture shop.toml
  atoll bench run --workload shop.toml      replay it in temporary buckets

The file has the rate, the mix, the levels and the sizes of the requests, and the names of their
buckets. It has no key and no value.

Exit codes: 0 success, 1 there were no requests, 2 invalid arguments, 4 cannot connect.";

pub async fn capture(args: CaptureArgs, cx: &Context) -> CliResult {
    let file = args.file.as_deref().map(ReportFile::create_new).transpose()?;
    let client = cx.connect().await?;
    let interrupt = Interrupt::install()?;
    for name in &args.bucket {
        client.bucket_named(name).await?;
    }
    let is_selected =
        |name: &str| args.bucket.is_empty() || args.bucket.iter().any(|it| it == name);
    let end = async { drop(tokio::time::timeout(args.length, interrupt.wait()).await) };
    let text = atoll_bench::capture(&client, is_selected, end)
        .await?
        .ok_or(CliError::other("the nodes have sampled no request"))?;
    match file {
        Some(file) => file.write(&text)?,
        None => print!("{text}"),
    }
    Ok(())
}
