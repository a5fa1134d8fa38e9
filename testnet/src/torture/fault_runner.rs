//! Whoever carries out a plan: does each step when its time has come, undoes it when it is over, and tells what was done.
//!
//! The plan's times count from the beginning. A wipe waits until the cluster is well, and all that comes after it is put off by
//! as long; what does not fit into the time any more is left out. A node that ends though nobody ended it is a finding: it is
//! told, with its last words, and started again.

use std::time::Duration;

use atoll_ring::NodeId;
use atoll_wire::FaultList;
use tokio::time::{Instant, sleep_until};

use super::{
    FaultKind, lists,
    plan::{Plan, Step},
    well::{self, names},
};
use crate::{
    event::Event,
    faults::{self, Effect, Fault, FaultError},
    files::FileError,
    node::Node,
    start::{self, Launcher, StartError},
    stop::{self, Outage},
    testnet::{Lock, OpenError, Testnet},
};

/// Something that happened, for whoever shows and records it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Said {
    /// Of which kind the fault is that has begun; none: something was healed, or put off.
    pub kind: Option<FaultKind>,
    /// In a few words.
    pub text: String,
}

/// A node that ended though nobody had ended it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ended {
    /// Which node.
    pub node: NodeId,
    /// Its last lines.
    pub last_lines: Vec<String>,
}

/// Why a plan cannot be carried out, or not undone.
#[derive(Debug, thiserror::Error)]
pub enum TortureError {
    /// A process or a file.
    #[error(transparent)]
    File(#[from] FileError),
    /// A node does not start, or did not become ready in the end.
    #[error(transparent)]
    Start(#[from] StartError),
    /// Somebody else starts and stops nodes of this testnet, and does not stop doing it.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// Nobody can be asked how the cluster is.
    #[error(transparent)]
    Well(#[from] well::WellError),
    /// A node cannot be told of its faults.
    #[error(transparent)]
    Fault(#[from] FaultError),
}

/// Carries out a plan on a testnet all of whose nodes run.
pub struct FaultRunner<'a> {
    testnet: &'a Testnet,
    launcher: &'a Launcher,
    nodes: Vec<Node>,
    /// What is going on.
    lasting: Vec<Fault>,
    began: Instant,
    /// By how much everything is put off.
    late: Duration,
    /// When the last thing was broken or healed.
    calm_since: Instant,
    ended: Vec<Ended>,
    /// Hears of each deed.
    hear: Box<dyn FnMut(Said) + 'a>,
}

impl<'a> FaultRunner<'a> {
    /// Begins now, and tells `hear` what is done.
    pub fn new(testnet: &'a Testnet, launcher: &'a Launcher, hear: impl FnMut(Said) + 'a) -> Self {
        let now = Instant::now();
        FaultRunner {
            testnet,
            launcher,
            nodes: testnet.nodes(),
            lasting: Vec::new(),
            began: now,
            late: Duration::ZERO,
            calm_since: now,
            ended: Vec::new(),
            hear: Box::new(hear),
        }
    }

    /// Does what the plan says, for so long or until dropped; then [`FaultRunner::undo`] everything that lasts.
    ///
    /// # Errors
    /// See [`TortureError`].
    pub async fn carry_out(&mut self, plan: &Plan, length: Duration) -> Result<(), TortureError> {
        let end = self.began + length;
        let mut coming = plan.steps.iter().peekable();
        let mut lasting: Vec<(Instant, &Step)> = Vec::new();
        loop {
            let over = lasting.iter().map(|(until, _)| *until).min();
            // whatever began late lasts longer than planned
            let next = coming.peek().filter(|step| step.may_begin_beside(&lasting));
            let next = next.map(|step| self.began + step.at + self.late);
            let moment = over.into_iter().chain(next).min().unwrap_or(end).min(end);
            let look = Instant::now() + LOOK_AFTER;
            sleep_until(moment.min(look)).await;
            self.look_after_all().await?;
            let now = Instant::now();
            if now >= end {
                return Ok(());
            }
            for (_, step) in lasting.extract_if(.., |(until, _)| *until <= now) {
                self.heal(&step.fault).await?;
            }
            if next.is_some_and(|next| next <= now) {
                let step = coming.next().expect("it was looked at");
                if step.kind.takes_data() && !self.wait_until_well(end, step).await? {
                    continue;
                }
                if Instant::now() + step.lasts >= end {
                    self.say(format!("{step}: no time is left for it"));
                    continue;
                }
                self.harm(step).await?;
                lasting.push((Instant::now() + step.lasts, step));
            }
        }
    }

    /// Heals everything, starts everybody, and waits until all are ready.
    ///
    /// # Errors
    /// See [`TortureError`]; a node that does not become ready is a finding.
    pub async fn undo(&mut self) -> Result<(), TortureError> {
        let _lock = self.lock().await?;
        stop::resume(&self.nodes, &mut |_| {})?;
        let over = std::mem::take(&mut self.lasting);
        if over.iter().any(|fault| fault.effect.is_listed()) {
            self.tell_all().await?; // before anybody is waited for: who is cut off may not become ready
        }
        let mut heard = Vec::new();
        let mut hear = |event| {
            if let Event::Ready { node, after: Some(_) } = event {
                heard.push(node.to_string());
            }
        };
        let forever = std::future::pending();
        start::start(self.testnet, self.launcher, self.nodes.clone(), forever, &mut hear).await?;
        let started = match heard.is_empty() {
            true => String::new(),
            false => format!("; {} started", heard.join(" ")),
        };
        self.say(format!("all is healed{started}"));
        Ok(())
    }

    /// Tells everybody of the faults that last.
    async fn tell_all(&self) -> Result<(), TortureError> {
        let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
        let put = |node, list: &mut FaultList| lists::put(list, node, &ids, &self.lasting);
        faults::change_within(self.launcher.ready_limit, self.testnet, &self.nodes, put).await?;
        Ok(())
    }

    /// Who ended by itself.
    #[must_use]
    pub fn ended(self) -> Vec<Ended> {
        self.ended
    }

    /// Tells of something that is no new fault.
    fn say(&mut self, text: String) {
        (self.hear)(Said { kind: None, text });
    }

    async fn harm(&mut self, step: &Step) -> Result<(), TortureError> {
        let _lock = self.lock().await?;
        (self.hear)(Said { kind: Some(step.kind), text: step.to_string() });
        self.lasting.push(step.fault.clone());
        if let Effect::Outage(outage) = step.fault.effect {
            let nodes = self.of(&step.fault);
            outage.begin(&nodes, self.launcher, &mut |_| {}).await?;
        } else {
            self.tell_all().await?;
        }
        self.calm_since = Instant::now();
        Ok(())
    }

    async fn heal(&mut self, fault: &Fault) -> Result<(), TortureError> {
        let _lock = self.lock().await?;
        self.lasting.retain(|other| other != fault);
        let text = if let Effect::Outage(outage) = fault.effect {
            // nobody waits: what it means to come up among others that are down is part of the torture
            outage.end(self.testnet, self.launcher, &self.of(fault))?;
            let done = if outage == Outage::Pause { "resumed" } else { "started" };
            format!("{} {done}", names(&fault.groups.concat()))
        } else {
            self.tell_all().await?;
            format!("{fault} is over")
        };
        self.calm_since = Instant::now();
        self.say(text);
        Ok(())
    }

    /// Waits until a disk may be lost. `false`: that did not come about in time.
    async fn wait_until_well(&mut self, end: Instant, step: &Step) -> Result<bool, TortureError> {
        let began = Instant::now();
        let until = (began + WELL_LIMIT).min(end);
        let mut told = String::new();
        loop {
            let amiss = well::amiss(self.testnet, self.calm_since.elapsed()).await?;
            self.look_after_all().await?;
            let Some(amiss) = amiss else { break };
            if Instant::now() >= until {
                self.say(format!(
                    "{step}: left out, because after {:.0?} {amiss}",
                    began.elapsed()
                ));
                self.late += began.elapsed();
                return Ok(false);
            }
            if told.is_empty() {
                self.say(format!("{step}: waits, because {amiss}"));
            }
            told = amiss;
            sleep_until((Instant::now() + WELL_PAUSE).min(until)).await;
        }
        self.late += began.elapsed();
        Ok(true)
    }

    /// Looks whether everybody does what it should.
    async fn look_after_all(&mut self) -> Result<(), TortureError> {
        let is_out = |node: &Node| {
            let mut lasting = self.lasting.iter().filter(|fault| fault.names(node.id));
            lasting.any(|fault| !fault.effect.is_listed())
        };
        let mut gone = Vec::new();
        for node in self.nodes.iter().filter(|node| !is_out(node)) {
            if !node.has_process()? {
                gone.push(node.clone());
            }
        }
        for node in gone {
            self.say(format!("{} ENDED BY ITSELF; it is started", node.id));
            let last_lines = start::last_lines(&node.log(), 0);
            self.ended.push(Ended { node: node.id, last_lines });
            let _lock = self.lock().await?;
            self.launcher.spawn(self.testnet, &node)?;
        }
        Ok(())
    }

    fn of(&self, fault: &Fault) -> Vec<Node> {
        self.nodes.iter().filter(|node| fault.names(node.id)).cloned().collect()
    }

    /// For one deed: somebody may want to look after the testnet meanwhile.
    async fn lock(&self) -> Result<Lock, OpenError> {
        self.testnet.lock(self.launcher.lock_limit()).await
    }
}

impl Step {
    /// Whether it disturbs nothing that lasts.
    fn may_begin_beside(&self, lasting: &[(Instant, &Step)]) -> bool {
        let meets = |(_, other): &(Instant, &Step)| other.fault.overlaps(&self.fault);
        !lasting.iter().any(meets) && (!self.kind.takes_data() || lasting.is_empty())
    }
}

/// How often it is seen whether nodes are as they should be.
const LOOK_AFTER: Duration = Duration::from_millis(500);

/// How long a cluster may take to become well before a disk is taken away: a doubt lasts a minute at least.
const WELL_LIMIT: Duration = Duration::from_secs(120);
const WELL_PAUSE: Duration = Duration::from_millis(500);
