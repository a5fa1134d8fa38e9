//! `atoll console`: opens the web console using a single-use login link.

use std::{
    env, fs,
    io::{self, IsTerminal as _},
    path::PathBuf,
    process::{Command, Stdio},
};

use atoll_pki::state_dir::{GATEWAY_URL_FILE, StateDir};
use clap::Args as ClapArgs;

use crate::{
    exit::CliResult,
    output::{self, OutputFormat, object},
    serve::{token_file, token_file_error},
};

/// Open the web console in a browser.
///
/// The console shows node health, traces requests across the ring, and lets you vary N, R and W and
/// isolate nodes. It is served by `atoll serve`, which a testnet starts automatically.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll console
  atoll console --print | ssh desk xargs xdg-open       open it on another host (forward the port)

The link can be used once and expires after two minutes. It starts a 12-hour session with read and
write access. List sessions with `atoll serve token list` and end them with
`atoll serve token revoke`.")]
pub struct ConsoleArgs {
    /// Gateway URL [default: $ATOLL_HTTP, the testnet's gateway, or http://127.0.0.1:7480]
    #[arg(long, value_name = "URL")]
    http: Option<String>,

    /// Print the link without opening a browser
    #[arg(long)]
    print: bool,

    /// Token file [default: http-tokens.toml next to the profile]
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
}

/// Runs the command.
pub fn run(args: ConsoleArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let link = token_file(args.tokens, cluster)?.create_login_link().map_err(token_file_error)?;
    let gateway = args.http.or_else(|| env::var("ATOLL_HTTP").ok());
    let gateway = gateway.or_else(|| testnet_gateway(cluster));
    let gateway = gateway.unwrap_or_else(|| "http://127.0.0.1:7480".into());
    let url = format!("{}/ui/enter?link={link}", gateway.trim_end_matches('/'));
    output::print_result(format, &object! { schema: "atoll.console/v1", url: &url }, &url, &url);
    if !args.print && io::stdout().is_terminal() {
        open(&url);
    }
    Ok(())
}

/// Returns the URL of the selected testnet's HTTP gateway, or `None` for any other cluster.
fn testnet_gateway(cluster: Option<&str>) -> Option<String> {
    let state_dir = StateDir::find().ok()?;
    let testnet = state_dir.entry(&state_dir.pick(cluster).ok()?).ok()?;
    fs::read_to_string(testnet.join(GATEWAY_URL_FILE)).ok()
}

/// Opens the URL in the local browser. Errors are ignored, because the link has also been printed.
fn open(url: &str) {
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let mut command = Command::new(opener);
    command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    drop(command.spawn());
}
