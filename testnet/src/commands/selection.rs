//! The node selection arguments shared by testnet commands.
//!
//! `select` defines the selectors. This module parses them, looks up the owners of
//! keys and prints the selected nodes, so that scripts can see the result of a random selection.

use std::collections::BTreeMap;

use atoll_cli::{
    Report,
    admin::ring,
    exit::{CliError, CliResult},
    name::ByteName,
    terminal::output::object,
};
use atoll_client::NodeId;
use clap::Args;

use super::TestnetNameArg;
use crate::{
    Selector, Selectors, StateDir, Testnet, TestnetNode, gateway::TestnetGateway,
    pid_file::PidFile, select::RandomSample,
};

/// Selects nodes of a testnet.
#[derive(Args, Debug)]
pub struct NodeSelectionArgs {
    #[command(flatten)]
    selector_args: NodeSelectorArgs,

    /// Seed for --random; the same seed selects the same nodes [default: a random seed]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,

    /// The bucket of the key in owners-of:KEY [default: default]
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,

    #[command(flatten)]
    testnet: TestnetNameArg,
}

/// The node selectors. At least one of these arguments is required.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
struct NodeSelectorArgs {
    /// Nodes: n3 or 3, all, minority, majority, a datacenter, zone:ZONE, owners-of:KEY; gateways:
    /// g2, gateways; several select their union
    #[arg(value_name = "NODE")]
    selectors: Vec<Selectors>,

    /// Select every node (same as `all`)
    #[arg(long, conflicts_with = "selectors")]
    all: bool,

    /// Choose COUNT of the given nodes at random, or of all nodes if none is given [default: 1]
    #[arg(long, value_name = "COUNT", num_args = 0..=1, default_missing_value = "1", value_parser = parse_random_count)]
    random: Option<usize>,
}

/// The nodes and gateways that a command applies to.
#[derive(Clone)]
pub struct SelectedNodes {
    /// Their testnet.
    pub testnet: Testnet,
    /// The selected nodes, in testnet order.
    pub nodes: Vec<TestnetNode>,
    /// The selected gateways.
    pub gateways: Vec<TestnetGateway>,
    /// The seed, if the selection was random.
    pub seed: Option<u64>,
}

/// Resolves each group of selectors to nodes. An empty group selects every node.
pub async fn choose_groups(
    testnet: &Testnet,
    groups: Vec<Selectors>,
    random: Option<RandomSample>,
    bucket: Option<&str>,
) -> CliResult<Vec<Vec<TestnetNode>>> {
    let owners = owners(testnet, &Selectors::union(groups.clone()), bucket).await?;
    groups.iter().map(|group| group.choose(testnet, &owners, random)).collect()
}

impl NodeSelectionArgs {
    /// Opens the testnet and resolves the selectors.
    ///
    /// # Errors
    /// A selector is invalid or matches no node.
    pub async fn resolve(self, state_dir: &StateDir) -> CliResult<SelectedNodes> {
        let NodeSelectorArgs { selectors, random, .. } = self.selector_args;
        if let (None, Some(seed)) = (random, self.seed) {
            let message = format!("--seed {seed} has no effect without --random");
            return Err(CliError::refused(message).hint("add --random, or leave it out"));
        }
        let testnet = self.testnet.open(state_dir)?;
        // A random seed is short enough to be typed again.
        let draw = || u64::from(rand::random::<u32>());
        let seed = random.map(|_| self.seed.unwrap_or_else(draw));
        let random = random.zip(seed).map(|(count, seed)| RandomSample { count, seed });
        let mut selectors = Selectors::union(selectors);
        let gateways =
            if random.is_none() { selectors.take_gateways(&testnet)? } else { Vec::new() };
        let are_node_names =
            selectors.0.iter().all(|selector| matches!(selector, Selector::Node(_)));
        // An empty list of selectors would select every node.
        let groups =
            Vec::from_iter((gateways.is_empty() || !selectors.0.is_empty()).then_some(selectors));
        let nodes = choose_groups(&testnet, groups, random, self.bucket.as_deref()).await?.concat();
        let selected = SelectedNodes { testnet, nodes, gateways, seed };
        match seed {
            Some(seed) => eprintln!("chosen with --seed {seed}: {}", selected.names()),
            None if !are_node_names => eprintln!("chosen: {}", selected.names()),
            None => {}
        }
        Ok(selected)
    }
}

impl SelectedNodes {
    /// Returns the processes of the nodes, and then those of the gateways.
    pub(crate) fn processes(&self) -> impl Iterator<Item = PidFile> {
        let gateways = self.gateways.iter().map(TestnetGateway::process);
        self.nodes.iter().map(TestnetNode::process).chain(gateways)
    }

    /// Returns the names separated by spaces, e.g. `n1 n4`.
    pub fn names(&self) -> String {
        self.list().join(" ")
    }

    /// Returns the names of the nodes and gateways.
    pub fn list(&self) -> Vec<String> {
        self.processes().map(|process| process.name).collect()
    }

    /// Returns the result of an action on the nodes. In table format its progress is sufficient.
    pub fn report(&self, action: &str) -> Report {
        let document = object! {
            schema: "atoll.testnet-nodes/v1",
            name: self.testnet.name(),
            action,
            nodes: self.list(),
            ?seed: self.seed,
        };
        let lines = self.list().into_iter().map(|name| name + "\n").collect();
        Report::verbatim(&document, lines, String::new())
    }
}

/// Looks up the current owners of each key in the selection.
async fn owners(
    testnet: &Testnet,
    selection: &Selectors,
    bucket: Option<&str>,
) -> CliResult<BTreeMap<String, Vec<NodeId>>> {
    let mut owners = BTreeMap::new();
    if selection.keys().next().is_none() {
        return match bucket {
            None => Ok(owners),
            Some(_) => {
                Err(CliError::refused("--bucket applies only to the owners-of:KEY selector")
                    .hint("owners-of:KEY --bucket NAME"))
            }
        };
    }
    let client = testnet.connect().await.map_err(|failed| CliError {
        message: format!("cannot look up the owners of a key: {}", failed.message),
        ..failed
    })?;
    for key in selection.keys() {
        let name = ByteName::parse(key.as_bytes()).map_err(CliError::refused)?.into();
        let placement = ring::locate_key(&client, &name, bucket.unwrap_or("default")).await?;
        owners.insert(key.to_owned(), placement.owners);
    }
    client.close().await;
    Ok(owners)
}

/// Parses the value of `--random`.
pub fn parse_random_count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count) if count > 0 => Ok(count),
        Ok(_) => Err("the count must be at least 1".into()),
        Err(_) => Err(format!(
            "expected a count; to select a node, put it before --random: {text} --random"
        )),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser, Debug)]
    struct SelectionCli {
        #[command(flatten)]
        nodes: NodeSelectionArgs,
    }

    /// `--seed` and `--bucket` alone must not be interpreted as selecting all nodes.
    #[test]
    fn node_selector_is_required() {
        let parses = |line: &str| SelectionCli::try_parse_from(line.split(' ')).is_ok();
        for line in ["x n1", "x --all", "x --random", "x n1,n2 --random 1 --seed 3", "x minority"] {
            assert!(parses(line), "{line}");
        }
        for line in ["x --seed 3", "x --bucket b", "x --seed 3 --bucket b", "x --all n1"] {
            assert!(!parses(line), "{line}");
        }
    }
}
