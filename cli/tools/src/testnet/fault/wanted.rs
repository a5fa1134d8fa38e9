//! A fault between its words and its deed.
//!
//! [`Wanted::find`] turns what was typed into nodes and a wish, and refuses what cannot be. [`Wanted::carry_out`] does it, now or
//! later: `bench run --fault` looks first and breaks in the midst of a load. The times of a fault count from the deed.

use atoll_client::NodeId;
use atoll_testnet::{
    FaultError, Home, LinkWish, Node, NodeFault, Selectors, Testnet,
    faults::{self, Shape, Way, links},
};
use atoll_transport::rng::SeededRng as Draws;
use atoll_wire::{
    FaultList,
    faults::{LinkFault, SeededRng, When},
};

use super::{
    Chancy, FaultCommand, How, OneWay,
    nodes::{ClockArgs, DiskCommand},
    now_ms, table,
    words::{Delay, Group},
};
use crate::{
    exit::{Exit, Failed},
    output::Format,
    testnet::{lock, which},
};

/// A fault that can be, and the nodes that it is about. Nothing is broken yet.
pub struct Wanted {
    testnet: Testnet,
    how: How,
    what: What,
}

enum What {
    /// And what that is called.
    Links(LinkWish, &'static str),
    Nodes(Vec<Node>, NodeFault),
}

impl Wanted {
    /// Finds out what is meant, and who.
    ///
    /// # Errors
    /// It cannot be; or the command breaks nothing, or certificates, which no list of faults knows.
    pub async fn find(home: &Home, command: FaultCommand) -> Result<Wanted, Failed> {
        let (what, how) = match command {
            FaultCommand::Partition { groups, how } => {
                let testnet = how.testnet.open(home)?;
                let mut sides = Vec::new();
                for Group(words) in groups {
                    let nodes = match words {
                        None => Vec::new(),
                        Some(words) => which::choose_words(&testnet, vec![words]).await?,
                    };
                    sides.push(nodes.iter().map(|node| node.id).collect());
                }
                (What::Links(LinkWish::Partition(sides), "partition"), how)
            }
            FaultCommand::Isolate { node, oneway, how } => {
                let way = oneway.map(|way| match way {
                    OneWay::In => Way::In,
                    OneWay::Out => Way::Out,
                });
                (What::Links(LinkWish::Isolate(node, way), "isolate"), how)
            }
            FaultCommand::Ring(how) => (shape(Shape::Ring), how),
            FaultCommand::Half(how) => (shape(Shape::Half), how),
            FaultCommand::Bridge(how) => (shape(Shape::Bridge), how),
            FaultCommand::Minority(how) => (shape(Shape::Minority), how),
            FaultCommand::Slow { words, how } => {
                let (delay, between) = slow_words(&words)?;
                let fault = LinkFault {
                    delay_ms: Some(delay.delay_ms),
                    jitter_ms: (delay.jitter_ms > 0).then_some(delay.jitter_ms),
                    ..nothing()
                };
                (bad("slow", fault, between), how)
            }
            FaultCommand::Flaky(chancy) => chancy.wish("flaky", links::flaky),
            FaultCommand::Drop(chancy) => {
                chancy.wish("drop", |chance| LinkFault { drop: Some(chance), ..nothing() })
            }
            FaultCommand::Duplicate(chancy) => chancy
                .wish("duplicate", |chance| LinkFault { duplicate: Some(chance), ..nothing() }),
            FaultCommand::Reorder(chancy) => {
                chancy.wish("reorder", |chance| LinkFault { reorder: Some(chance), ..nothing() })
            }
            FaultCommand::Rate { rate, between, how } => {
                let fault = LinkFault { bandwidth_bits: Some(rate.0), ..nothing() };
                (bad("rate", fault, between), how)
            }
            FaultCommand::Wan3(how) => {
                super::all_ready(&how.testnet.open(home)?).await?;
                (What::Links(LinkWish::Wan3, "wan3"), how)
            }
            FaultCommand::Disk(DiskCommand::Full { nodes, free, how }) => {
                (of_nodes(home, nodes, NodeFault::Free(free), &how).await?, how)
            }
            FaultCommand::Disk(DiskCommand::Slow { nodes, by, how }) => {
                (of_nodes(home, nodes, NodeFault::SlowDisk(by.0), &how).await?, how)
            }
            FaultCommand::Clock(ClockArgs { nodes, off, how }) => {
                (of_nodes(home, nodes, NodeFault::Clock(off.0), &how).await?, how)
            }
            FaultCommand::Certs(_) | FaultCommand::Ls(_) | FaultCommand::Heal(_) => {
                return Err(Failed::new(Exit::Refused, "that breaks neither links nor nodes"));
            }
        };
        let wanted = Wanted { testnet: how.testnet.open(home)?, how, what };
        let when = wanted.how.when(now_ms())?;
        if let What::Links(wish, _) = &wanted.what {
            wanted.plan(wish, when)?;
        }
        Ok(wanted)
    }

    /// Tells the nodes, and then whoever asked, if anybody did.
    ///
    /// # Errors
    /// Some cannot be told; then all are as before, as far as that went.
    pub async fn carry_out(&self, show: Option<Format>) -> Result<(), Failed> {
        let testnet = &self.testnet;
        let _lock = lock(testnet).await?;
        let now_ms = now_ms();
        let when = self.how.when(now_ms)?;
        let (fault, plan, told) = match &self.what {
            What::Nodes(nodes, fault) => {
                let told = faults::change(testnet, nodes, |_, list| fault.put(list, when)).await?;
                let (word, what) = fault.says();
                (format!("{word}: {what}"), None, told)
            }
            What::Links(wish, word) => {
                let plan = self.plan(wish, when)?;
                let edit = |node: NodeId, list: &mut FaultList| {
                    plan.apply(node, list, now_ms);
                    list.seed = self.how.seed.unwrap_or(list.seed);
                };
                let told = faults::change(testnet, &testnet.nodes(), edit).await?;
                ((*word).to_owned(), Some(plan), told)
            }
        };
        if let Some(format) = show {
            table::broken(testnet, fault, plan.as_ref(), when, &told, format);
        }
        Ok(())
    }

    /// What a fault of links means for each node.
    fn plan(&self, wish: &LinkWish, when: Option<When>) -> Result<links::Plan, Failed> {
        self.testnet.select(&named(wish))?;
        let nodes = self.testnet.nodes().into_iter();
        let mut known: Vec<links::Named> = nodes.map(|node| (node.id, node.zone)).collect();
        if let (LinkWish::Shape(_), Some(seed)) = (wish, self.how.seed) {
            shuffle(&mut known, seed);
        }
        Ok(wish.plan(&known, when).map_err(FaultError::from)?)
    }
}

impl Chancy {
    /// What happens with this chance, and when.
    fn wish(self, name: &'static str, fault: impl Fn(SeededRng) -> LinkFault) -> (What, How) {
        (bad(name, fault(self.chance.0), self.between), self.how)
    }
}

async fn of_nodes(
    home: &Home,
    words: Selectors,
    fault: NodeFault,
    how: &How,
) -> Result<What, Failed> {
    if let Some(seed) = how.seed {
        let what = format!("--seed {seed} decides nothing: a disk or a clock has no chance in it");
        return Err(Failed::new(Exit::Refused, what).hint("leave it out"));
    }
    let nodes = which::choose_words(&how.testnet.open(home)?, vec![words]).await?;
    Ok(What::Nodes(nodes, fault))
}

fn shape(shape: Shape) -> What {
    What::Links(LinkWish::Shape(shape), shape.word())
}

fn bad(name: &'static str, fault: LinkFault, between: Vec<NodeId>) -> What {
    What::Links(LinkWish::Bad { name, fault: Box::new(fault), between }, name)
}

/// Who is named: unknown nodes are refused with those there are.
fn named(wish: &LinkWish) -> Vec<NodeId> {
    match wish {
        LinkWish::Partition(groups) => groups.iter().flatten().copied().collect(),
        LinkWish::Isolate(node, _) => vec![*node],
        LinkWish::Bad { between, .. } => between.clone(),
        LinkWish::Shape(_) | LinkWish::Wan3 => Vec::new(),
    }
}

fn shuffle(nodes: &mut [links::Named], seed: u32) {
    let mut draws = Draws::of_seed(seed.into());
    for index in (1..nodes.len()).rev() {
        let other = draws.below(index as u64 + 1);
        nodes.swap(index, usize::try_from(other).unwrap_or(0));
    }
}

fn slow_words(words: &[String]) -> Result<(Delay, Vec<NodeId>), Failed> {
    let refused = |what: String| {
        Failed::new(Exit::Refused, what).hint("atoll testnet fault slow n1 n2 40ms±10ms")
    };
    let (delay, nodes) = words.split_last().expect("one word at least");
    let delay = delay.parse().map_err(|error| refused(format!("{delay:?}: {error}")))?;
    let node = |word: &String| word.parse().map_err(|error| refused(format!("{word:?}: {error}")));
    Ok((delay, nodes.iter().map(node).collect::<Result<_, _>>()?))
}

fn nothing() -> LinkFault {
    LinkFault::to(NodeId(0), "")
}
