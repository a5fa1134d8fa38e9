//! The owners of a key, their messages, their clients, and the ring that changes under them. Whatever can happen next happens in any order.

use atoll_paxos::{
    Acceptor, Ballot, Change, Condition, Home, Majority, Memory, Outcome, Plan, Promises, Reading,
    Record, Recovery, Request, Stamp, Step, Verdict,
};
use atoll_ring::Epoch;
use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

use crate::histories::{
    bug::Bug,
    judge::{Seen, Told, judge},
    ring::{NODES, View},
};

mod moves;

/// How often a node begins a request anew before it gives up.
const TRIES_MAX: u32 = 3;

/// So little that histories of ten requests are long.
const MEMORY: Memory = Memory { with_record: 2, at_home: 3 };

pub struct World {
    rng: SmallRng,
    bug: Option<Bug>,
    now: usize,
    /// The owners in each era, from the first.
    views: Vec<View>,
    nodes: Vec<Node>,
    messages: Vec<Message>,
    asks: Vec<Ask>,
    told: Vec<Told>,
    next_task: u64,
    /// The greatest step that a client was told.
    heard: u64,
}

struct Node {
    /// What it knows of the ring, on its disk before anything is done by it.
    era: Epoch,
    memory: Acceptor,
    disk: Acceptor,
    start: u64,
    heard: u64,
    /// The highest ballot for which others have refused it.
    refused_by: Ballot,
    home: Home,
    task: Option<Task>,
    /// It has lost its memory.
    recovery: Option<Recovery>,
    /// The last move in which it joined, and whether it has copied all.
    joined: Option<(Epoch, bool)>,
}

/// What a client wants.
struct Ask {
    /// `None`: to read.
    request: Option<Request>,
    began: Option<usize>,
    attempts: u32,
    /// An `accept` may have been sent for it.
    is_tried: bool,
    is_over: bool,
    is_undone: bool,
}

/// A request in work at a node.
struct Task {
    id: u64,
    ask: usize,
    tries: u32,
    /// For which it was planned.
    era: Epoch,
    /// The own part waits for the disk.
    waits: bool,
    phase: Phase,
}

enum Phase {
    Preparing(Ballot, Promises),
    /// A read has no outcome but the record.
    Accepting(Record, Majority, Option<Outcome>),
    Reading(Reading),
}

#[derive(Clone)]
struct Message {
    from: usize,
    to: usize,
    /// The sender's.
    era: Epoch,
    task: u64,
    body: Body,
}

#[derive(Clone)]
enum Body {
    /// A client asks; `from` means nothing.
    Ask(usize),
    Prepare(Ballot),
    Promised(Ballot, Record),
    Accept(Record),
    Accepted(Stamp),
    Fetch,
    Fetched(Record),
    /// A ballot is refused, because of this one.
    Refused(Ballot, Ballot),
    /// An owner that joins, or has lost its memory, wants what another one has.
    Copy,
    Copied(Record),
}

impl Node {
    fn new(era: Epoch) -> Node {
        Node {
            era,
            memory: Acceptor::default(),
            disk: Acceptor::default(),
            start: 0,
            heard: 0,
            refused_by: Ballot::NONE,
            home: Home::with(MEMORY),
            task: None,
            recovery: None,
            joined: None,
        }
    }
}

impl World {
    pub fn new(seed: u64, bug: Option<Bug>) -> World {
        let mut rng = SmallRng::seed_from_u64(seed);
        let asks = (0..rng.random_range(4..10)).map(|number| {
            let request = rng.random_bool(0.65).then(|| {
                let change = match rng.random_bool(0.2) {
                    true => Change::Delete,
                    false => Change::Put(Bytes::from(vec![number])),
                };
                let condition = match rng.random_range(0..6) {
                    0 => Condition::Absent,
                    1 => Condition::Revision(0), // of what it has heard, when it asks
                    _ => Condition::None,
                };
                Request::new(u128::from(number) << 32, 0, condition, change)
            });
            Ask::new(request)
        });
        let asks = asks.collect();
        World {
            rng,
            bug,
            now: 0,
            views: vec![View::first()],
            nodes: NODES.iter().map(|_| Node::new(Epoch(1))).collect(),
            messages: Vec::new(),
            asks,
            told: Vec::new(),
            next_task: 0,
            heard: 0,
        }
    }

    /// Lets things happen for a while, then ends all faults: the key must be readable and writable.
    pub fn run(mut self) -> Result<(), String> {
        for _ in 0..self.rng.random_range(50..300) {
            self.step(true);
        }
        self.nodes.iter_mut().for_each(|node| node.task = None);
        self.messages.clear();
        for _ in 0..600 {
            if self.messages.is_empty() {
                self.copy_what_is_missing();
            }
            self.step(false);
        }
        if !(0..6).any(|_| self.succeeds(true)) || !(0..3).any(|_| self.succeeds(false)) {
            return Err("stuck".into());
        }
        let undone = (0..self.asks.len()).filter(|ask| self.asks[*ask].is_undone);
        judge(&self.told, &undone.collect::<Vec<_>>())
    }

    /// Whether somebody gets through, by now that nothing goes wrong any more. A change may be too old for those who remember little: then its
    /// client hears how far the others are, and may send another one.
    fn succeeds(&mut self, is_change: bool) -> bool {
        let ask = self.asks.len();
        let number = ask as u8;
        let request = is_change.then(|| {
            let change = Change::Put(Bytes::from(vec![number]));
            Request::new(u128::from(number) << 32, 0, Condition::None, change)
        });
        self.asks.push(Ask::new(request));
        let last = self.views.last().expect("one at least");
        let owner = (0..NODES.len()).find(|node| last.contains(*node)).expect("somebody owns it");
        self.send_ask(ask, owner);
        for _ in 0..1000 {
            if !self.asks[ask].is_over {
                self.step(false);
            }
        }
        self.asks[ask].is_over && !self.asks[ask].is_undone
    }

    fn is(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn any_node(&mut self) -> usize {
        self.rng.random_range(0..NODES.len())
    }

    fn step(&mut self, has_faults: bool) {
        self.now += 1;
        let waits = |node: &Node| node.task.as_ref().is_some_and(|task| task.waits);
        let waiting = self.nodes.iter().position(waits);
        match self.rng.random_range(0..100) {
            0..25 if waiting.is_some() => self.sync(waiting.expect("there is one")),
            0..75 if !self.messages.is_empty() => {
                let index = self.rng.random_range(0..self.messages.len());
                let is_ask = matches!(self.messages[index].body, Body::Ask(_)); // clients that repeat one do so knowingly
                let message = match has_faults && !is_ask && self.rng.random_bool(0.05) {
                    true => self.messages[index].clone(),
                    false => self.messages.swap_remove(index),
                };
                self.deliver(message);
            }
            _ if !has_faults => {
                if let Some(node) = waiting {
                    self.sync(node);
                }
            }
            75..79 if !self.messages.is_empty() => {
                let index = self.rng.random_range(0..self.messages.len());
                self.messages.swap_remove(index);
            }
            79..82 => {
                let node = self.any_node();
                self.restart(node);
            }
            82 => self.lose_memory(),
            83..86 => self.change_ring(),
            86..89 => self.copy_what_is_missing(),
            89..91 => {
                let node = self.any_node();
                if let Some(task) = self.nodes[node].task.take() {
                    self.give_up(task.ask);
                }
            }
            _ => {
                // also somebody who was not told yet, or that it is unknown: at the same node or another one
                let ask = self.rng.random_range(0..self.asks.len());
                let node = self.any_node();
                let attempts_max = if self.asks[ask].request.is_none() { 1 } else { 3 };
                if !self.asks[ask].is_over && self.asks[ask].attempts < attempts_max {
                    self.send_ask(ask, node);
                }
            }
        }
    }

    fn send_ask(&mut self, ask: usize, to: usize) {
        let (now, heard) = (self.now, self.heard);
        let lifts = self.is(Bug::RaisedSince);
        let asked = &mut self.asks[ask];
        if let Some(request) = &mut asked.request
            && (asked.began.is_none() || lifts)
        {
            request.since = heard;
        }
        if asked.began.is_none()
            && let Some(Request { condition: Condition::Revision(wanted), .. }) = &mut asked.request
        {
            *wanted = self.told.iter().map(|told| told.revision).max().unwrap_or(0);
        }
        asked.began.get_or_insert(now);
        asked.attempts += 1;
        asked.is_tried |= asked.attempts > 1; // from here on nobody can know
        self.send(to, to, 0, Body::Ask(ask));
    }

    fn send(&mut self, from: usize, to: usize, task: u64, body: Body) {
        let era = self.nodes[from].era;
        self.messages.push(Message { from, to, era, task, body });
    }

    // ---- a node and its disk

    fn sync(&mut self, node: usize) {
        self.nodes[node].disk = self.nodes[node].memory.clone();
        self.own_part(node);
    }

    /// The own copy answers like every owner.
    fn own_part(&mut self, node: usize) {
        let Some(mut task) = self.nodes[node].task.take() else { return };
        if std::mem::take(&mut task.waits) {
            let record = self.nodes[node].memory.record().clone();
            match &mut task.phase {
                Phase::Preparing(_, promises) => {
                    promises.promised(NODES[node], &record);
                }
                Phase::Accepting(_, majority, _) => {
                    majority.agree(NODES[node]);
                }
                Phase::Reading(reading) => {
                    let next = reading.heard(NODES[node], &record);
                    return self.go_on(node, task, next);
                }
            }
        }
        self.decide(node, task);
    }

    fn restart(&mut self, node: usize) {
        let same = self.is(Bug::SameStart);
        let own = &mut self.nodes[node];
        let task = own.task.take();
        own.memory = own.disk.clone();
        own.start += u64::from(!same);
        (own.heard, own.refused_by, own.home) = (0, Ballot::NONE, Home::with(MEMORY));
        if let Some(task) = task {
            self.give_up(task.ask);
        }
    }

    // ---- the home, and readers

    /// Whether a node may speak for its copy.
    fn is_sure(&self, node: usize) -> bool {
        let own = &self.nodes[node];
        self.view(own.era).contains(node) && own.recovery.is_none()
    }

    fn begin(&mut self, node: usize, ask: usize) {
        let era = self.nodes[node].era;
        let phase = Phase::Reading(Reading::among(self.view(era).owners(), Record::default()));
        self.begin_anew(node, Task { id: 0, ask, tries: 0, era, waits: false, phase });
    }

    fn begin_anew(&mut self, node: usize, mut task: Task) {
        task.tries += 1;
        let is_read = self.asks[task.ask].request.is_none();
        if task.tries > TRIES_MAX || (!is_read && !self.is_sure(node)) {
            return self.give_up(task.ask);
        }
        self.next_task += 1;
        (task.id, task.era) = (self.next_task, self.nodes[node].era);
        // what a home has left half done stays so for readers, if more was promised: then somebody else must end it
        if is_read && (task.tries < TRIES_MAX || !self.is_sure(node)) {
            task.phase =
                Phase::Reading(Reading::among(self.view(task.era).owners(), Record::default()));
            task.waits = self.is_sure(node);
            self.send_to_others(node, task.id, &Body::Fetch);
            self.nodes[node].task = Some(task);
            return;
        }
        let Node { memory, refused_by, start, .. } = &self.nodes[node];
        match Home::plan(memory, *refused_by, task.era, NODES[node], *start) {
            Plan::GoOn(ballot) => {
                let base = self.nodes[node].memory.record().clone();
                self.propose(node, task, ballot, &base);
            }
            Plan::Prepare(ballot) if self.is(Bug::NoPrepare) => {
                let base = self.nodes[node].memory.record().clone();
                self.nodes[node].memory.prepare(ballot).expect("it is higher");
                self.propose(node, task, ballot, &base);
            }
            Plan::Prepare(ballot) => {
                self.nodes[node].memory.prepare(ballot).expect("it is higher");
                let promises = Promises::of(self.majority(task.era), Record::default());
                (task.phase, task.waits) = (Phase::Preparing(ballot, promises), true);
                self.send_to_others(node, task.id, &Body::Prepare(ballot));
                self.nodes[node].task = Some(task);
            }
        }
    }

    /// The key's turn: nothing happens between the look at the own promise and the new record.
    fn propose(&mut self, node: usize, mut task: Task, ballot: Ballot, base: &Record) {
        let ignores = self.is(Bug::OwnPromiseIgnored);
        let mut majority = self.majority(task.era);
        let own = &mut self.nodes[node];
        if task.era != own.era || (own.memory.promised() != ballot && !ignores) {
            return self.begin_anew(node, task);
        }
        let asked = &mut self.asks[task.ask];
        let heard = own.heard;
        let (record, outcomes) = own.home.next(ballot, base, asked.request.as_slice(), heard);
        let Ok(outcome) = outcomes.first().copied().transpose() else {
            self.heard = self.heard.max(record.stamp.step);
            return self.give_up(task.ask);
        };
        own.heard = heard.max(record.stamp.step);
        let accepted = own.memory.accept(&record);
        assert!(accepted.is_ok() || ignores, "it has promised nothing else");
        asked.is_tried = true;
        if let (Some(Outcome::NotMet { .. }), true) = (outcome, self.is(Bug::EarlyNotMet)) {
            return self.answer(task.ask, &record, outcome);
        }
        self.send_to_others(node, task.id, &Body::Accept(record.clone()));
        task.waits = !self.is(Bug::UnsyncedVote);
        if !task.waits {
            majority.agree(NODES[node]);
        }
        task.phase = Phase::Accepting(record, majority, outcome);
        self.nodes[node].task = Some(task);
    }

    fn decide(&mut self, node: usize, task: Task) {
        match &task.phase {
            Phase::Preparing(ballot, promises) => match promises.verdict() {
                Verdict::Won => {
                    let (ballot, base) = (*ballot, promises.base().clone());
                    self.propose(node, task, ballot, &base);
                }
                Verdict::Lost => self.begin_anew(node, task),
                Verdict::Pending => self.nodes[node].task = Some(task),
            },
            Phase::Accepting(record, majority, outcome) => match majority.verdict() {
                Verdict::Won => self.answer(task.ask, record, *outcome),
                Verdict::Lost if self.is(Bug::RefusedIsNotApplied) => {
                    let asked = &mut self.asks[task.ask];
                    if asked.attempts == 1 {
                        (asked.is_over, asked.is_undone) = (true, true);
                    }
                }
                Verdict::Lost => self.begin_anew(node, task),
                Verdict::Pending => self.nodes[node].task = Some(task),
            },
            Phase::Reading(_) => self.nodes[node].task = Some(task),
        }
    }

    fn go_on(&mut self, node: usize, task: Task, next: Step) {
        match next {
            Step::Wait => self.nodes[node].task = Some(task),
            Step::Answer(record) => self.found(task.ask, &record),
            Step::Again => self.begin_anew(node, task),
            Step::Complete(record) if self.is(Bug::NotCompleted) => self.found(task.ask, &record),
            Step::Complete(record) => {
                let Phase::Reading(reading) = &task.phase else { unreachable!("it is a read") };
                let view = self.view(task.era);
                let lacks = |to: &usize| view.contains(*to) && !reading.holds(NODES[*to]);
                for to in (0..NODES.len()).filter(lacks).collect::<Vec<_>>() {
                    self.send(node, to, task.id, Body::Accept(record.clone()));
                }
                self.nodes[node].task = Some(task);
            }
        }
    }

    fn send_to_others(&mut self, from: usize, task: u64, body: &Body) {
        let view = self.view(self.nodes[from].era).clone();
        for to in (0..NODES.len()).filter(|to| *to != from && view.contains(*to)) {
            self.send(from, to, task, body.clone());
        }
    }

    // ---- messages

    fn deliver(&mut self, message: Message) {
        let Message { from, to, era, task, body } = message;
        if let Body::Ask(ask) = body {
            // a node does one thing after the other here
            return match self.nodes[to].task.is_none() && !self.asks[ask].is_over {
                true => self.begin(to, ask),
                false => self.give_up(ask),
            };
        }
        if !(self.is(Bug::CopiedTooEarly) && matches!(body, Body::Copy)) {
            self.adopt(to, era);
        }
        let is_refused = era < self.nodes[to].era || !self.is_sure(to);
        let own = &mut self.nodes[to];
        let reply = match body {
            Body::Prepare(ballot) | Body::Accept(Record { stamp: Stamp { ballot, .. }, .. })
                if is_refused =>
            {
                Body::Refused(ballot, Ballot::NONE)
            }
            Body::Fetch if is_refused => Body::Refused(Ballot::NONE, Ballot::NONE),
            Body::Copy if is_refused => return,
            Body::Prepare(ballot) => match own.memory.prepare(ballot) {
                Ok(record) => Body::Promised(ballot, record.clone()),
                Err(refused) => Body::Refused(ballot, refused.promised),
            },
            Body::Accept(record) => {
                own.heard = own.heard.max(record.stamp.step);
                match own.memory.accept(&record) {
                    Ok(stamp) => Body::Accepted(stamp),
                    Err(refused) => Body::Refused(record.stamp.ballot, refused.promised),
                }
            }
            Body::Fetch => Body::Fetched(own.memory.record().clone()),
            Body::Copy => Body::Copied(own.memory.record().clone()),
            Body::Copied(record) => return self.copied(to, from, era, &record),
            Body::Ask(_)
            | Body::Promised(..)
            | Body::Accepted(_)
            | Body::Fetched(_)
            | Body::Refused(..) => return self.hear(from, to, task, body),
        };
        if !self.is(Bug::UnsyncedAnswer) {
            self.sync(to);
        }
        // an answer belongs to the era of its question
        self.messages.push(Message { from: to, to: from, era, task, body: reply });
    }

    fn hear(&mut self, from: usize, node: usize, task: u64, body: Body) {
        let own = &mut self.nodes[node];
        let Some(mut task) = own.task.take_if(|waiting| waiting.id == task) else { return };
        let owner = NODES[from];
        if let Body::Refused(_, promised) = body {
            own.refused_by = own.refused_by.max(promised);
        }
        match (&mut task.phase, body) {
            (Phase::Preparing(ballot, promises), Body::Promised(promised, record))
                if promised == *ballot =>
            {
                promises.promised(owner, &record);
            }
            (Phase::Preparing(ballot, promises), Body::Refused(refused, _))
                if refused == *ballot =>
            {
                promises.refused(owner);
            }
            (Phase::Accepting(record, majority, _), Body::Accepted(stamp))
                if stamp == record.stamp =>
            {
                majority.agree(owner);
            }
            (Phase::Accepting(record, majority, _), Body::Refused(refused, _))
                if refused == record.stamp.ballot =>
            {
                majority.refuse(owner);
            }
            (Phase::Reading(reading), Body::Fetched(record)) => {
                let next = reading.heard(owner, &record);
                return self.go_on(node, task, next);
            }
            (Phase::Reading(reading), Body::Accepted(_)) => {
                let next = reading.accepted(owner);
                return self.go_on(node, task, next);
            }
            (Phase::Reading(reading), Body::Refused(..)) => {
                let next = reading.refused(owner);
                return self.go_on(node, task, next);
            }
            _ => {}
        }
        self.decide(node, task);
    }

    // ---- what clients hear

    fn give_up(&mut self, ask: usize) {
        let asked = &mut self.asks[ask];
        if !asked.is_over && !asked.is_tried && asked.request.is_some() {
            (asked.is_over, asked.is_undone) = (true, true);
        }
    }

    fn found(&mut self, ask: usize, record: &Record) {
        let value = Some(seen(record.value.as_ref()));
        self.tell(ask, record.revision, value, None);
    }

    fn answer(&mut self, ask: usize, record: &Record, outcome: Option<Outcome>) {
        self.heard = self.heard.max(record.stamp.step);
        match outcome {
            None => self.found(ask, record),
            Some(Outcome::Done { revision, before, .. }) => {
                let value = match &self.asks[ask].request.as_ref().expect("a change").change {
                    Change::Put(value) => seen(Some(value)),
                    Change::Delete | Change::Add(_) | Change::Keep => Seen::Nothing,
                };
                self.tell(ask, revision, Some(value), Some(before));
            }
            Some(Outcome::NotMet { revision } | Outcome::NoNumber { revision }) => {
                self.tell(ask, revision, None, None);
            }
            Some(Outcome::Kept { .. } | Outcome::Outdated { .. }) => {
                unreachable!("nobody keeps a value, or shows a token")
            }
        }
    }

    fn tell(&mut self, ask: usize, revision: u64, value: Option<Seen>, replaced: Option<u64>) {
        let asked = &mut self.asks[ask];
        if std::mem::replace(&mut asked.is_over, true) {
            return; // it has heard that elsewhere
        }
        let condition = asked.request.as_ref().map_or(Condition::None, |r| r.condition);
        let (began, ended) = (asked.began.expect("it was asked"), self.now);
        self.told.push(Told { began, ended, revision, value, replaced, condition });
    }
}

impl Ask {
    fn new(request: Option<Request>) -> Ask {
        let (is_tried, is_over, is_undone) = (false, false, false);
        Ask { request, began: None, attempts: 0, is_tried, is_over, is_undone }
    }
}

fn seen(value: Option<&Bytes>) -> Seen {
    value.map_or(Seen::Nothing, |value| Seen::Of(usize::from(value[0])))
}
