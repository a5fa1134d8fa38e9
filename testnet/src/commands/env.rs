//! `atoll testnet env`: prints the paths and addresses of a testnet as shell variables or JSON.
//!
//! Ports and directories never change, so scripts may cache them. `ATOLL_NODES_RUNNING` is only a
//! snapshot.

use atoll_cli::{Report, exit::CliResult, terminal::output::object};
use clap::Args;
use itertools::Itertools;

use super::TestnetNameArg;
use crate::StateDir;

/// Arguments of `testnet env`.
#[derive(Args)]
#[command(after_help = "\
Examples:
  eval \"$(atoll testnet env)\"                pin this shell to the current testnet
  for node in $ATOLL_NODES; do atoll testnet restart \"$node\"; done
  curl -K \"$ATOLL_CURL\" $ATOLL_HTTP/v1/buckets/default/keys/a
  atoll testnet env -o json | jq -r '.nodes[].address'

atoll itself reads ATOLL_CLUSTER, ATOLL_HOME and ATOLL_TESTNET. To unpin the shell, run
`unset ATOLL_CLUSTER ATOLL_TESTNET`.")]
pub struct EnvArgs {
    #[command(flatten)]
    testnet: TestnetNameArg,
}

/// Runs the command.
pub fn run(state_dir: &StateDir, args: &EnvArgs) -> CliResult<Report> {
    let testnet = args.testnet.open(state_dir)?;
    let mut nodes = Vec::new();
    for node in testnet.nodes() {
        let pid = node.condition()?.pid();
        nodes.push((node, pid));
    }
    let documents = nodes.iter().map(|(node, pid)| {
        object! {
            node: node.id.to_string(),
            address: node.address,
            datacenter: node.datacenter,
            zone: &node.zone,
            directory: node.dir(),
            log: node.log(),
            ?pid: *pid,
        }
    });
    let document = object! {
        schema: "atoll.testnet-env/v1",
        name: testnet.name(),
        state_dir: state_dir.path(),
        directory: testnet.dir(),
        profile: testnet.profile(),
        http: testnet.url(),
        http_address: testnet.gateways()[0].http,
        curl: testnet.curl_config(),
        nodes: documents.collect_vec(),
        gateways: testnet.gateway_documents(),
    };
    let running = nodes.iter().filter(|(_, pid)| pid.is_some());
    let mut script = [
        export("HOME", state_dir.path().display()),
        export("TESTNET", testnet.name()),
        export("CLUSTER", testnet.profile().display()),
        export("TESTNET_DIR", testnet.dir().display()),
        export("HTTP", testnet.url()),
        export("CURL", testnet.curl_config().display()),
        export("NODES", nodes.iter().map(|(node, _)| node.id).join(" ")),
        export("NODES_RUNNING", running.map(|(node, _)| node.id).join(" ")),
        export("ADDRESSES", nodes.iter().map(|(node, _)| node.address).join(" ")),
    ]
    .concat();
    for (node, _) in &nodes {
        script += &export(&format!("N{}_ADDRESS", node.id.0), node.address);
        script += &export(&format!("N{}_DIR", node.id.0), node.dir().display());
    }
    Ok(Report::verbatim(&document, script.clone(), script))
}

/// Returns the line that sets the variable `ATOLL_{name}`.
fn export(name: &str, value: impl ToString) -> String {
    format!("export ATOLL_{name}={}\n", shell_quote(&value.to_string()))
}

/// Quotes any string as a single POSIX shell argument.
fn shell_quote(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn quoted_values_round_trip_through_sh() {
        for value in ["plain", "", "two words", "it's", "$(rm) `x` \"y\" \\", "a\nb", "'"] {
            let script = format!("value={}; printf %s \"$value\"", shell_quote(value));
            let output = Command::new("sh").args(["-c", &script]).output().expect("a shell");
            assert_eq!(String::from_utf8_lossy(&output.stdout), value, "{script}");
        }
    }
}
