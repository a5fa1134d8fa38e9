//! What is done to a testnet while `atoll bench run` loads it.
//!
//! `--fault 'at 20s partition n1,n2 n3,n4,n5 for 10s'` is a moment, a command of `atoll testnet`, and how long it shall last. So
//! whatever can be typed there can be said here. Everything is read and looked up before the load begins. The load knows when
//! something is due and says so; in the end the testnet is left as it was found, whatever has become of the run.

use std::{future::pending, str::FromStr, time::Duration};

use atoll_bench::{Edge, Fault};
use atoll_testnet::{
    Condition, Event, Home, Launcher, Node, Outage, Testnet, certificates,
    faults::{self, Standing},
    start,
};
use atoll_wire::FaultList;
use clap::{Parser, Subcommand as _};

pub use super::up::Interrupt;
use super::{
    TestnetCommand,
    fault::{FaultCommand, Wanted},
    launcher,
};
use crate::exit::{Exit, Failed};

/// One `--fault` as it was typed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    at: Duration,
    lasts: Option<Duration>,
    /// A command of `atoll testnet`, or of `atoll testnet fault`.
    command: Vec<String>,
}

impl FromStr for Said {
    type Err = String;

    fn from_str(text: &str) -> Result<Said, String> {
        let form = || "such as: at 20s partition n1,n2 n3,n4,n5 for 10s".to_owned();
        let time = |text: &str| humantime::parse_duration(text).map_err(|_| form());
        let words: Vec<&str> = text.split_whitespace().collect();
        let ["at", at, command @ ..] = &words[..] else { return Err(form()) };
        let (command, lasts) = match command {
            [command @ .., "for", lasts] => (command, Some(time(lasts)?)),
            command => (command, None),
        };
        if command.is_empty() || lasts.is_some_and(|lasts| lasts.is_zero()) {
            return Err(form());
        }
        if command.contains(&"--for") && !command.contains(&"--every") {
            return Err("say how long at the end and without dashes: … for 10s".into());
        }
        let command = command.iter().map(|word| (*word).to_owned()).collect();
        Ok(Said { at: time(at)?, lasts, command })
    }
}

/// All that shall be done to a testnet, and how it was before.
pub struct Deeds {
    testnet: Testnet,
    launcher: Launcher,
    plan: Vec<Fault>,
    /// By the index in the plan.
    deeds: Vec<Deed>,
    /// Who ran.
    ran: Vec<Node>,
    /// What was broken on purpose; `None` if the nodes are not told anything.
    broken: Option<Vec<Standing>>,
}

/// Something that can be done, and whom it is about.
enum Deed {
    /// What nodes are told; they know themselves when it is over.
    Break(Box<Wanted>),
    /// Of processes.
    Outage(Outage, Vec<Node>),
    /// And what they shall bear from then on.
    Restart(Vec<Node>, Launcher),
    /// Of certificates.
    Expire(Vec<Node>),
}

/// A command line without the program and `testnet`.
#[derive(Parser)]
#[command(no_binary_name = true)]
struct Typed {
    #[command(subcommand)]
    command: TestnetCommand,
}

impl Deeds {
    /// Reads what was said, and looks whether it can be done to the testnet that is meant.
    ///
    /// # Errors
    /// It cannot: no such command or node, or nodes that do not let themselves be broken.
    pub async fn prepare(cluster: Option<&str>, said: &[Said]) -> Result<Deeds, Failed> {
        let home = Home::find()?;
        // `atoll testnet env` names the cluster by its profile
        let profile = |cluster| home.resolve(cluster).ok()?.canonicalize().ok();
        let (names, meant) = (home.names()?, profile(cluster));
        let name =
            names.iter().find(|name| meant.is_some() && profile(Some(name.as_str())) == meant);
        let testnet = Testnet::open(&home, name.map(String::as_str).or(cluster))?;
        let (mut plan, mut deeds) = (Vec::new(), Vec::new());
        for Said { at, lasts, command } in said {
            deeds.push(deed(&home, testnet.name(), command, *lasts).await?);
            let lasts = match deeds.last() {
                Some(Deed::Restart(..)) => Some(Duration::from_millis(1)), // over as soon as it is done
                _ => *lasts,
            };
            plan.push(Fault { at: *at, lasts, what: command.join(" ") });
        }
        let nodes = testnet.nodes();
        let tells = deeds.iter().any(|deed| matches!(deed, Deed::Break(_) | Deed::Expire(_)));
        let broken = match tells {
            true => Some(faults::read(&testnet, &nodes).await?),
            false => None,
        };
        let mut ran = Vec::new();
        for node in nodes {
            if let Condition::Running(_) = node.condition()? {
                ran.push(node);
            }
        }
        Ok(Deeds { testnet, launcher: launcher()?, plan, deeds, ran, broken })
    }

    /// For the load, which says when it is time.
    pub fn plan(&self) -> &[Fault] {
        &self.plan
    }

    /// Does what is due.
    ///
    /// # Errors
    /// Why it cannot be done, in a sentence.
    pub async fn due(&self, index: usize, edge: Edge) -> Result<(), String> {
        let done = match edge {
            Edge::Begin => self.begin(&self.deeds[index]).await,
            Edge::End => self.end(&self.deeds[index]).await,
        };
        done.map_err(|failed| failed.what)
    }

    async fn begin(&self, deed: &Deed) -> Result<(), Failed> {
        if let Deed::Break(wanted) = deed {
            return wanted.carry_out(None).await;
        }
        let _lock = self.testnet.lock(self.launcher.lock_limit()).await?;
        match deed {
            Deed::Break(_) => {} // done above, with a lock of its own
            Deed::Outage(outage, nodes) => {
                outage.begin(nodes, &self.launcher, &mut quietly).await?
            }
            Deed::Restart(nodes, launcher) => {
                Outage::Stop.begin(nodes, &self.launcher, &mut quietly).await?;
                Outage::Stop.end(&self.testnet, launcher, nodes)?;
            }
            Deed::Expire(nodes) => {
                certificates::expire(&self.testnet, nodes, &mut quietly).await?;
            }
        }
        Ok(())
    }

    async fn end(&self, deed: &Deed) -> Result<(), Failed> {
        let _lock = self.testnet.lock(self.launcher.lock_limit()).await?;
        match deed {
            Deed::Break(_) | Deed::Restart(..) => {}
            Deed::Outage(outage, nodes) => outage.end(&self.testnet, &self.launcher, nodes)?,
            Deed::Expire(nodes) => certificates::renew(&self.testnet, nodes, &mut quietly).await?,
        }
        Ok(())
    }

    /// Leaves the testnet as it was found: who ran runs and is ready, and what is broken was broken before.
    ///
    /// # Errors
    /// Something stays as it is.
    pub async fn undo(&self) -> Result<(), Failed> {
        let _lock = self.testnet.lock(self.launcher.lock_limit()).await?;
        for deed in &self.deeds {
            match deed {
                Deed::Outage(Outage::Pause, nodes) => {
                    Outage::Pause.end(&self.testnet, &self.launcher, nodes)?;
                }
                Deed::Expire(nodes) => {
                    certificates::renew(&self.testnet, nodes, &mut quietly).await?;
                }
                Deed::Break(_) | Deed::Outage(..) | Deed::Restart(..) => {}
            }
        }
        start::begin(&self.testnet, &self.launcher, &self.ran)?;
        if let Some(before) = &self.broken {
            let put = |node, list: &mut FaultList| {
                if let Some(before) = before.iter().find(|standing| standing.node == node) {
                    *list = before.list.clone();
                }
            };
            // before anybody is waited for: who is cut off may not become ready
            let (limit, nodes) = (self.launcher.ready_limit, self.testnet.nodes());
            faults::change_within(limit, &self.testnet, &nodes, put).await?;
        }
        let (ran, never) = (self.ran.clone(), pending());
        Ok(start::start(&self.testnet, &self.launcher, ran, never, &mut quietly).await?)
    }
}

/// What a command means for the testnet of this name.
async fn deed(
    home: &Home,
    name: &str,
    command: &[String],
    lasts: Option<Duration>,
) -> Result<Deed, Failed> {
    let said = command.join(" ");
    let refused = |what: &str| Failed::new(Exit::Refused, format!("--fault {said:?}: {what}"));
    let mut words: Vec<String> = command.to_vec();
    if !TestnetCommand::has_subcommand(&words[0]) {
        words.insert(0, "fault".into());
    }
    words.extend(["--name".into(), name.into()]);
    let is_told = words[0] == "fault" && words[1] != "certs";
    if let (true, Some(lasts)) = (is_told, lasts) {
        words.extend(["--for".into(), humantime::format_duration(lasts).to_string()]);
    }
    let typed = Typed::try_parse_from(words).map_err(|error| {
        let error = error.to_string();
        let first = error.lines().next().unwrap_or_default();
        refused(first.trim_start_matches("error: ")).hint("atoll testnet fault --help")
    })?;
    Ok(match typed.command {
        TestnetCommand::Kill(nodes) => Deed::Outage(Outage::Kill, nodes.choose(home).await?.nodes),
        TestnetCommand::Stop(nodes) => Deed::Outage(Outage::Stop, nodes.choose(home).await?.nodes),
        TestnetCommand::Wipe(nodes) => Deed::Outage(Outage::Wipe, nodes.choose(home).await?.nodes),
        TestnetCommand::Pause(nodes) => {
            Deed::Outage(Outage::Pause, nodes.choose(home).await?.nodes)
        }
        TestnetCommand::Restart(_) if lasts.is_some() => {
            return Err(refused("a restart takes as long as it takes").hint("stop n2 for 5s"));
        }
        TestnetCommand::Restart(args) => {
            args.faults.faults()?; // refused here rather than by each node
            let launcher = Launcher { node_arguments: args.faults.to_arguments(), ..launcher()? };
            Deed::Restart(args.nodes.choose(home).await?.nodes, launcher)
        }
        TestnetCommand::Fault(FaultCommand::Certs(command)) => {
            Deed::Expire(command.expiring(home).await?)
        }
        TestnetCommand::Fault(command) => Deed::Break(Box::new(Wanted::find(home, command).await?)),
        _ => {
            return Err(refused("that is nothing that goes wrong in the midst of a run").hint(
                "kill, stop, pause, restart, wipe, or what `atoll testnet fault --help` shows",
            ));
        }
    })
}

fn quietly(_: Event) {}

#[cfg(test)]
mod tests {
    use super::*;

    /// A moment, a command, and how long: in this order, and only the last may be missing.
    #[test]
    fn what_can_be_said() {
        let parse = |text: &str| {
            let said = text.parse::<Said>().ok()?;
            Some((said.at.as_secs(), said.lasts.map(|it| it.as_secs()), said.command.join(" ")))
        };
        let said = |at, lasts, command: &str| Some((at, lasts, command.to_owned()));
        assert_eq!(
            parse("at 20s partition n1,n2 n3,n4,n5 for 10s"),
            said(20, Some(10), "partition n1,n2 n3,n4,n5")
        );
        assert_eq!(parse("at 1m30s restart n2"), said(90, None, "restart n2"));
        let again = "flaky 5% --for 1s --every 5s";
        assert_eq!(parse(&format!("at 0s {again}")), said(0, None, again));
        for wrong in [
            "",
            "kill n1",
            "at 20s",
            "at 20 kill n1",
            "at 20s for 10s",
            "at 20s kill n1 for 0s",
            "at 20s kill n1 for ever",
            "at 20s minority --for 10s",
        ] {
            assert_eq!(parse(wrong), None, "{wrong:?}");
        }
    }
}
