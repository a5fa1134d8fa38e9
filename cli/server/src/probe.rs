//! `atolld probe`: a health check for containers that have no shell and no HTTP client.

use std::{
    io::{self, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    process::ExitCode,
    time::Duration,
};

use atoll_node_process::config::{MonitoringAddress, ServerSettings};
use atoll_wire::Exit;
use clap::Args;

use crate::{SettingArgs, report};

/// The timeout for connecting, and again for the response.
const TIMEOUT: Duration = Duration::from_secs(2);

const RESPONSE_BYTES_MAX: u64 = 16 << 10;

/// Check whether the server on this host is live or ready
///
/// Requests /livez or /readyz from the monitoring port, and exits with 0 if the check succeeds and
/// with 1 if it fails. The port is found from `monitoring_listen` and `listen`, which are read as
/// for `atolld run`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atolld probe --ready
  atolld probe --config /etc/atoll/node.toml")]
pub struct ProbeArgs {
    /// Check readiness instead of liveness
    #[arg(long)]
    ready: bool,

    #[command(flatten)]
    settings: SettingArgs,
}

/// Runs the probe and returns the exit code.
pub fn run(args: &ProbeArgs) -> ExitCode {
    let monitoring = match ServerSettings::from_sources(args.settings.sources()) {
        Ok(settings) => settings.monitoring(),
        Err(error) => return report(Exit::Refused, error),
    };
    let Some(MonitoringAddress { mut address, .. }) = monitoring else {
        let reason = "the server cannot be probed, because `monitoring_listen` is off";
        return report(Exit::Refused, reason);
    };
    if address.ip().is_unspecified() {
        address.set_ip(Ipv4Addr::LOCALHOST.into()); // An IPv6 wildcard accepts IPv4 too.
    }
    let error = match get(address, if args.ready { "/readyz" } else { "/livez" }) {
        Ok(response) if response.starts_with("HTTP/1.1 200 ") => {
            let _ = writeln!(io::stdout(), "ok");
            return ExitCode::SUCCESS;
        }
        Ok(response) => match response.split_once("\r\n\r\n") {
            Some((_, reason)) => reason.trim_end().into(),
            None => format!("the response from {address} is not HTTP"),
        },
        Err(error) => format!("no response from the monitoring port {address}: {error}"),
    };
    report(Exit::Other, error)
}

fn get(address: SocketAddr, path: &str) -> io::Result<String> {
    let mut socket = TcpStream::connect_timeout(&address, TIMEOUT)?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
    socket.write_all(request.as_bytes())?;
    let mut response = String::new();
    socket.take(RESPONSE_BYTES_MAX).read_to_string(&mut response)?;
    Ok(response)
}
