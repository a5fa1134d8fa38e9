//! `atoll testnet env`: where a testnet is, as variables of a shell or as a document.
//!
//! Ports and folders of a testnet never move, so what a script has read once stays true. Who runs does not: that is what
//! `ATOLL_NODES_RUNNING` was at this moment.

use std::path::Path;

use atoll_testnet::{Condition, Door, Home, Node, Testnet};
use clap::Args;

use super::Named;
use crate::{
    exit::Result,
    output::{self, Format, object},
};

/// Which testnet.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  eval \"$(atoll testnet env)\"                this shell speaks to this testnet, whatever is started later
  for node in $ATOLL_NODES; do atoll testnet restart \"$node\"; done
  curl -K \"$ATOLL_CURL\" $ATOLL_HTTP/v1/buckets/default/keys/a
  atoll testnet env -o json | jq -r '.nodes[].address'

ATOLL_CLUSTER, ATOLL_HOME and ATOLL_TESTNET are read by atoll itself. unset ATOLL_CLUSTER ATOLL_TESTNET ends it.")]
pub struct EnvArgs {
    #[command(flatten)]
    testnet: Named,
}

/// Runs the command.
pub fn run(home: &Home, args: &EnvArgs, format: Format) -> Result<()> {
    let testnet = args.testnet.open(home)?;
    let mut nodes = Vec::new();
    for node in testnet.nodes() {
        let pid = match node.condition()? {
            Condition::Running(process) | Condition::Paused(process) => Some(process.pid),
            Condition::Stopped | Condition::Dead => None,
        };
        nodes.push((node, pid));
    }
    if format == Format::Json {
        let door = Door::of(&testnet);
        let documents = nodes.iter().map(|(node, pid)| {
            object! {
                node: node.id.to_string(),
                address: node.address.to_string(),
                zone: &node.zone,
                directory: node.folder(),
                log: node.log(),
                ?pid: *pid,
            }
        });
        output::json(&object! {
            schema: "atoll.testnet-env/v1",
            name: testnet.name(),
            home: home.folder(),
            directory: testnet.folder(),
            profile: testnet.profile(),
            http: door.url(),
            curl: door.curl(),
            nodes: documents.collect::<Vec<_>>(),
        });
    } else {
        for (name, value) in variables(home, &testnet, &nodes) {
            println!("export {name}={}", quoted(&value));
        }
    }
    Ok(())
}

fn variables(
    home: &Home,
    testnet: &Testnet,
    nodes: &[(Node, Option<u32>)],
) -> Vec<(String, String)> {
    let door = Door::of(testnet);
    let path = |path: &Path| path.display().to_string();
    let running = nodes.iter().filter(|(_, pid)| pid.is_some());
    let mut variables = vec![
        ("ATOLL_HOME".to_owned(), path(home.folder())),
        ("ATOLL_TESTNET".to_owned(), testnet.name().to_owned()),
        ("ATOLL_CLUSTER".to_owned(), path(&testnet.profile())),
        ("ATOLL_TESTNET_DIR".to_owned(), path(testnet.folder())),
        ("ATOLL_HTTP".to_owned(), door.url()),
        ("ATOLL_CURL".to_owned(), path(&door.curl())),
        ("ATOLL_NODES".to_owned(), list(nodes.iter().map(|(node, _)| node.id))),
        ("ATOLL_NODES_RUNNING".to_owned(), list(running.map(|(node, _)| node.id))),
        ("ATOLL_ADDRESSES".to_owned(), list(nodes.iter().map(|(node, _)| node.address))),
    ];
    for (node, _) in nodes {
        let name = node.id.to_string().to_uppercase();
        variables.push((format!("ATOLL_{name}_ADDRESS"), node.address.to_string()));
        variables.push((format!("ATOLL_{name}_DIR"), path(node.folder())));
    }
    variables
}

fn list(words: impl Iterator<Item = impl ToString>) -> String {
    words.map(|word| word.to_string()).collect::<Vec<_>>().join(" ")
}

/// As one word of any POSIX shell, whatever is in it.
fn quoted(value: &str) -> String {
    format!("'{}'", value.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// A real shell reads back what went in.
    #[test]
    fn a_shell_reads_what_was_meant() {
        for value in ["plain", "", "two words", "it's", "$(rm) `x` \"y\" \\", "a\nb", "'"] {
            let script = format!("value={}; printf %s \"$value\"", quoted(value));
            let output = Command::new("sh").args(["-c", &script]).output().expect("a shell");
            assert_eq!(String::from_utf8_lossy(&output.stdout), value, "{script}");
        }
    }
}
