//! `atoll console`: opens the pages of the HTTP door, by a link that is good once.

use std::{
    env, fs,
    io::{self, IsTerminal as _},
    path::PathBuf,
    process::{Command, Stdio},
};

use atoll_pki::home::{GATEWAY_URL_FILE, Home};
use clap::Args as ClapArgs;

use crate::{
    exit::Result,
    output::{self, Format, object},
    serve::{token_file, unusable},
};

/// Open the console: the cluster in a browser.
///
/// Turn N, R and W, watch a request run over the ring, cut a node off and see a read become stale; see how the nodes are. The pages are served
/// by `atoll serve`, which a testnet starts itself.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll console
  atoll console --print | ssh desk xargs xdg-open       in the browser of another machine, with its port forwarded

The link is good once and for two minutes. Whoever came by it may read and write for 12 hours; `atoll serve token list` shows him, and
`atoll serve token revoke` ends that.")]
pub struct Args {
    /// Where the door is [default: $ATOLL_HTTP, else that of the testnet, else http://127.0.0.1:7480]
    #[arg(long, value_name = "URL")]
    http: Option<String>,

    /// Only print the link
    #[arg(long)]
    print: bool,

    /// The file of the tokens [default: http-tokens.toml beside the profile]
    #[arg(long, value_name = "FILE")]
    tokens: Option<PathBuf>,
}

/// Runs the command.
pub fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    let link = token_file(args.tokens, cluster)?.link().map_err(unusable)?;
    let door = args.http.or_else(|| env::var("ATOLL_HTTP").ok());
    let door = door.or_else(|| testnet_gateway(cluster));
    let door = door.unwrap_or_else(|| "http://127.0.0.1:7480".into());
    let url = format!("{}/ui/enter?link={link}", door.trim_end_matches('/'));
    output::answer(format, &object! { schema: "atoll.console/v1", url: &url }, &url, &url);
    if !args.print && io::stdout().is_terminal() {
        open(&url);
    }
    Ok(())
}

/// Returns the URL of the selected testnet's HTTP gateway, or `None` for any other cluster.
fn testnet_gateway(cluster: Option<&str>) -> Option<String> {
    let home = Home::find().ok()?;
    let testnet = home.entry(&home.pick(cluster).ok()?).ok()?;
    fs::read_to_string(testnet.join(GATEWAY_URL_FILE)).ok()
}

/// In the browser of whoever sits here, if there is one. The link is printed, so it does no harm if there is none.
fn open(url: &str) {
    let opener = if cfg!(target_os = "macos") { "open" } else { "xdg-open" };
    let mut command = Command::new(opener);
    command.arg(url).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    drop(command.spawn());
}
