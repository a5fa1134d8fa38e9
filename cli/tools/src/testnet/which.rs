//! Which nodes of which testnet: the arguments that every command about nodes takes, and whom they mean.
//!
//! What the words mean is decided by [`atoll_testnet::select`]. Here they are read, the ring is asked for the owners of keys,
//! and whoever was chosen is named: a script shall not have to guess whom chance has hit.

use std::collections::BTreeMap;

use atoll_client::{NodeId, Profile};
use atoll_testnet::{Home, Node, SeededRng, SelectError, Selection, Selector, Selectors, Testnet};
use clap::Args;

use super::Named;
use crate::{
    exit::{Failed, Result},
    name::Name,
    output::{self, Format, object},
    request::connect_as,
    ring,
};

/// Nodes of which testnet.
#[derive(Args, Debug)]
pub struct Nodes {
    #[command(flatten)]
    which: Which,

    /// Decides what is left to chance: the same seed chooses the same [default: another each time]
    #[arg(long, value_name = "NUMBER")]
    seed: Option<u64>,

    /// The bucket of the key in owners-of:KEY [default: default]
    #[arg(long, value_name = "NAME")]
    bucket: Option<String>,

    #[command(flatten)]
    testnet: Named,
}

/// Some nodes, or all.
#[derive(Args, Debug)]
#[group(required = true, multiple = true)]
struct Which {
    /// Nodes: n3 or 3, all, minority, majority, zone:ZONE, owners-of:KEY; several mean all of them
    #[arg(value_name = "NODE")]
    words: Vec<Selectors>,

    /// Every node, as the word all
    #[arg(long, conflicts_with = "words")]
    all: bool,

    /// Only so many of them, by chance; of every node if none is named [default: 1]
    #[arg(long, value_name = "COUNT", num_args = 0..=1, default_missing_value = "1", value_parser = count)]
    random: Option<usize>,
}

/// Whom a command means.
pub struct Chosen {
    /// Their testnet.
    pub testnet: Testnet,
    /// They, in its order; never none.
    pub nodes: Vec<Node>,
    /// What has decided, if chance has.
    pub seed: Option<u64>,
}

/// Resolves each group of selectors to nodes. An empty group selects every node.
pub async fn choose_groups(
    testnet: &Testnet,
    groups: Vec<Selectors>,
    random: Option<SeededRng>,
    bucket: Option<&str>,
) -> Result<Vec<Vec<Node>>> {
    let words = groups.iter().flat_map(|Selectors(words)| words.clone()).collect();
    let owners = owners(testnet, &Selection { words, random }, bucket).await?;
    let choose = |Selectors(words)| Selection { words, random }.choose(testnet, &owners);
    groups.into_iter().map(choose).collect::<Result<_, _>>().map_err(failed_select)
}

impl Nodes {
    /// Opens the testnet and finds out who is meant.
    ///
    /// # Errors
    /// Nobody is.
    pub async fn choose(self, home: &Home) -> Result<Chosen> {
        if let (None, Some(seed)) = (self.which.random, self.seed) {
            let what = format!("--seed {seed} decides nothing: nothing is left to chance");
            return Err(Failed::refused(what).hint("add --random, or leave it out"));
        }
        let testnet = self.testnet.open(home)?;
        // A random seed is short enough to be typed again.
        let draw = || u64::from(rand::random::<u32>());
        let seed = self.which.random.map(|_| self.seed.unwrap_or_else(draw));
        let random = self.which.random.zip(seed).map(|(count, seed)| SeededRng { count, seed });
        let words: Vec<_> = self.which.words.into_iter().flat_map(|Selectors(all)| all).collect();
        let are_names = words.iter().all(|word| matches!(word, Selector::Node(_)));
        let (groups, bucket) = (vec![Selectors(words)], self.bucket.as_deref());
        let nodes = choose_groups(&testnet, groups, random, bucket).await?.concat();
        let chosen = Chosen { testnet, nodes, seed };
        match seed {
            Some(seed) => eprintln!("chosen with --seed {seed}: {}", chosen.names()),
            None if !are_names => eprintln!("chosen: {}", chosen.names()),
            None => {}
        }
        Ok(chosen)
    }
}

impl Chosen {
    /// `n1 n4`, as they are typed.
    pub fn names(&self) -> String {
        self.list().join(" ")
    }

    /// Each name.
    pub fn list(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.id.to_string()).collect()
    }

    /// Says for programs what was done; people have read it on the way.
    pub fn done(&self, deed: &'static str, format: Format) {
        match format {
            Format::Table => {}
            Format::Plain => self.list().iter().for_each(|name| println!("{name}")),
            Format::Json => output::json(&object! {
                schema: "atoll.testnet-nodes/v1",
                name: self.testnet.name(),
                deed,
                nodes: self.list(),
                ?seed: self.seed,
            }),
        }
    }
}

/// The owners of each key that is spoken of, as the ring stands now.
async fn owners(
    testnet: &Testnet,
    selection: &Selection,
    bucket: Option<&str>,
) -> Result<BTreeMap<String, Vec<NodeId>>> {
    let mut owners = BTreeMap::new();
    if selection.keys().next().is_none() {
        return match bucket {
            None => Ok(owners),
            Some(_) => Err(Failed::refused("--bucket says nothing about these nodes")
                .hint("owners-of:KEY --bucket NAME")),
        };
    }
    let profile = Profile::load(&testnet.profile()).map_err(Failed::refused)?;
    let client = connect_as(&profile).await.map_err(|failed| Failed {
        what: format!("who owns a key is asked of the nodes: {}", failed.what),
        ..failed
    })?;
    for key in selection.keys() {
        let found = match Name::parse(key.as_bytes()) {
            Ok(key) => ring::owners(&client, &key, bucket.unwrap_or("default")).await,
            Err(what) => Err(Failed::refused(what)),
        };
        match found {
            Ok(found) => owners.insert(key.to_owned(), found.owners),
            Err(failed) => {
                client.close().await;
                return Err(failed);
            }
        };
    }
    client.close().await;
    Ok(owners)
}

fn failed_select(error: SelectError) -> Failed {
    let failed = Failed::refused(&error);
    match error {
        SelectError::Node(error) => error.into(),
        SelectError::NoZone { .. } => failed.hint("atoll testnet status shows who stands where"),
        SelectError::NoMinority { .. } => failed.hint("name the node"),
        SelectError::NoOwner { key, .. } => failed.hint(format!("atoll ring lookup {key}")),
        SelectError::TooFew { nodes, .. } => failed.hint(format!("--random {nodes} at most")),
    }
}

/// Parses the value of `--random`.
pub fn count(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count) if count > 0 => Ok(count),
        Ok(_) => Err("at least one".into()),
        Err(_) => {
            Err(format!("not how many; if it is a node, name it before --random: {text} --random"))
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser, Debug)]
    struct Line {
        #[command(flatten)]
        nodes: Nodes,
    }

    /// Somebody must be named: what only says how to choose is no choice, and does not mean all of them.
    #[test]
    fn a_seed_names_nobody() {
        let parses = |words: &str| Line::try_parse_from(words.split(' ')).is_ok();
        for words in ["x n1", "x --all", "x --random", "x n1,n2 --random 1 --seed 3", "x minority"]
        {
            assert!(parses(words), "{words}");
        }
        for words in ["x --seed 3", "x --bucket b", "x --seed 3 --bucket b", "x --all n1"] {
            assert!(!parses(words), "{words}");
        }
    }
}
