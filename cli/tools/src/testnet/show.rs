//! All testnets, as a table and as a document; what to do after a wipe.

use atoll_testnet::{Condition, Home, Testnet};

use super::which::Chosen;
use crate::{
    exit::{Failed, Result},
    output::{self, Format, cells, object},
};

/// `atoll testnet ls`.
pub fn ls(home: &Home, format: Format) -> Result<()> {
    let current = home.current()?;
    let (mut documents, mut rows) = (Vec::new(), Vec::new());
    for name in home.names()? {
        let testnet = match Testnet::open(home, Some(&name)).map_err(Failed::from) {
            Ok(testnet) => testnet,
            // one that cannot be read shall not hide the others
            Err(failed) => {
                eprintln!("testnet {name}: {}", failed.what);
                continue;
            }
        };
        let (nodes, folder) = (testnet.nodes(), testnet.folder());
        let ports = nodes.iter().map(|node| node.address.port());
        let (first_port, last_port) = (ports.clone().min().unwrap_or(0), ports.max().unwrap_or(0));
        let (running, paused) = processes(&testnet)?;
        let started_last = current.as_deref() == Some(name.as_str());
        let mut processes = format!("{running}/{}", nodes.len());
        if paused > 0 {
            processes += &format!(", {paused} paused");
        }
        let last = if started_last { "*" } else { "" };
        let ports = format!("{first_port}-{last_port}");
        rows.push(cells![name, last, processes, ports, folder.display()]);
        documents.push(object! {
            name,
            started_last,
            // those that can answer
            running,
            // stopped by a signal: their processes are there and do nothing
            paused,
            nodes: nodes.len(),
            first_port,
            last_port,
            directory: folder.to_owned(),
        });
    }
    let missing = home.all_missing()?;
    for (name, folder) in &missing {
        eprintln!("testnet {name}: {} is not there, or empty", folder.display());
    }
    if format == Format::Table && rows.is_empty() {
        if missing.is_empty() {
            eprintln!("no testnet is known; start one: atoll testnet up");
        }
        return Ok(());
    }
    let document = object! { schema: "atoll.testnet-list/v1", testnets: documents };
    let headings = ["NAME", "LAST", "RUNNING", "PORTS", "DIRECTORY"];
    output::table(format, &document, &headings, rows, "");
    Ok(())
}

/// How many nodes run, and how many are paused.
fn processes(testnet: &Testnet) -> Result<(usize, usize)> {
    let (mut running, mut paused) = (0, 0);
    for node in testnet.nodes() {
        match node.condition()? {
            Condition::Running(_) => running += 1,
            Condition::Paused(_) => paused += 1,
            Condition::Stopped | Condition::Dead => {}
        }
    }
    Ok((running, paused))
}

/// What to do after `atoll testnet fault add wipe`.
pub fn wiped(chosen: &Chosen, format: Format) {
    let name = chosen.testnet.name();
    let next = format!("atoll testnet restart {} --name {name}", chosen.names());
    match format {
        Format::Json => output::json(&object! {
            schema: "atoll.testnet-wipe/v1",
            name,
            nodes: chosen.list(),
            ?seed: chosen.seed,
            next,
        }),
        Format::Table | Format::Plain => eprintln!("next: {next}"),
    }
}
