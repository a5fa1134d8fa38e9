//! Prints the list of testnets and the result of a wipe.

use atoll_cli::{
    Report,
    exit::CliResult,
    terminal::output::{OutputFormat, cells, object},
};
use itertools::Itertools;

use super::selection::SelectedNodes;
use crate::{ProcessCondition, StateDir, Testnet};

/// Runs `atoll testnet status --all`.
pub fn list(state_dir: &StateDir, format: OutputFormat) -> CliResult<Report> {
    let current = state_dir.current()?;
    let mut documents = Vec::new();
    let mut rows = Vec::new();
    for name in state_dir.names()? {
        let testnet = match Testnet::open(state_dir, Some(&name)) {
            Ok(testnet) => testnet,
            // An unreadable testnet must not hide the others.
            Err(failed) => {
                eprintln!("testnet {name}: {}", failed.message);
                continue;
            }
        };
        let nodes = testnet.nodes();
        let dir = testnet.dir();
        let ports = nodes.iter().map(|node| node.address.port());
        let (first_port, last_port) = ports.minmax().into_option().unwrap_or_default();
        let mut running = 0;
        let mut paused = 0;
        for node in &nodes {
            match node.condition()? {
                ProcessCondition::Running(_) => running += 1,
                ProcessCondition::Paused(_) => paused += 1,
                ProcessCondition::Stopped | ProcessCondition::Dead => {}
            }
        }
        let started_last = current.as_ref() == Some(&name);
        let mut processes = format!("{running}/{}", nodes.len());
        if paused > 0 {
            processes += &format!(", {paused} paused");
        }
        let last = if started_last { "*" } else { "" };
        let ports = format!("{first_port}-{last_port}");
        rows.push(cells![name, last, processes, ports, dir.display()]);
        documents.push(object! {
            name,
            started_last,
            // Excludes paused nodes.
            running,
            // Nodes frozen with SIGSTOP.
            paused,
            nodes: nodes.len(),
            first_port,
            last_port,
            directory: dir.to_owned(),
        });
    }
    let missing = state_dir.all_missing()?;
    for (name, dir) in &missing {
        eprintln!("testnet {name}: {} is missing or empty", dir.display());
    }
    if format == OutputFormat::Table && rows.is_empty() && missing.is_empty() {
        eprintln!("no testnets; create one with `atoll testnet up`");
    }
    let document = object! { schema: "atoll.testnet-list/v1", testnets: documents };
    let headings = ["NAME", "LAST", "RUNNING", "PORTS", "DIRECTORY"];
    Ok(Report::table(&document, &headings, rows, "").without_empty_table())
}

/// Returns the result of `atoll testnet fault add wipe`.
pub fn wiped(selection: &SelectedNodes) -> Report {
    let name = selection.testnet.name();
    let next = format!("atoll testnet restart {} --name {name}", selection.names());
    let document = object! {
        schema: "atoll.testnet-wipe/v1",
        name,
        nodes: selection.list(),
        ?seed: selection.seed,
        next: &next,
    };
    Report::default().with_document(&document).remarks([format!("next: {next}")])
}
