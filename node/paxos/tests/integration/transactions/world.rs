//! Keys, coordinators, readers, and the messages between them.

use atoll_check::{
    Event, Judge,
    history::strong::{Decided, If, Says, Wants, Wish},
};
use atoll_paxos::{
    Ballot, Change, Condition, Home, Intent, Memory, Outcome, Phase, Record, Request, Standing,
    Unanswerable,
};
use atoll_ring::{Epoch, NodeId};
use bytes::Bytes;
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

const KEYS: [&str; 3] = ["a", "b", "c"];

/// Keys remember a single transaction that has ended.
const MEMORY: Memory = Memory { with_record: 1, at_home: 1 };

/// A rule that is not kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Bug {
    /// The others are told before the anchor has decided.
    FinishEarly,
    /// Whoever is in the way is cancelled where it is, and not at its anchor.
    CancelHereOnly,
    /// Keys that are not changed are looked at, and not held.
    CheckWithoutHold,
    /// The anchor forgets that it has decided before the others know.
    ForgetEarly,
    /// The client is told before the anchor has decided.
    AnswerEarly,
    /// What the anchor has forgotten is taken for cancelled, also by a client that has asked before.
    ForgottenIsCancelled,
    /// A read does not ask the anchor.
    ReadPastIntent,
    /// The anchor does not remember that its condition was not met.
    ForgetRefusal,
}

impl Bug {
    pub const ALL: [Bug; 8] = [
        Bug::FinishEarly,
        Bug::CancelHereOnly,
        Bug::CheckWithoutHold,
        Bug::ForgetEarly,
        Bug::AnswerEarly,
        Bug::ForgottenIsCancelled,
        Bug::ReadPastIntent,
        Bug::ForgetRefusal,
    ];
}

type Came = Result<Outcome, Unanswerable>;

#[derive(Clone)]
enum Ask {
    /// A step of a transaction.
    Take(Request),
    /// What is there.
    Look,
    /// All keys of a transaction know what became of it.
    Forget(u128),
}

#[derive(Clone)]
enum Answer {
    Took(Came),
    Seen(Box<Record>),
}

#[derive(Clone)]
struct Message {
    task: usize,
    /// Of which attempt: whoever has gone on does not listen.
    turn: u32,
    key: usize,
    ask: Ask,
    answer: Option<Answer>,
}

/// A transaction, for whoever ends it.
#[derive(Clone, Copy, Debug)]
struct Other {
    id: u128,
    since: u64,
    anchor: usize,
    /// Which key it holds.
    at: usize,
}

impl Other {
    fn of(intent: &Intent, at: usize) -> Other {
        let anchor = KEYS.iter().position(|key| key.as_bytes() == &intent.anchor[..]);
        let anchor = anchor.expect("there are no other keys");
        Other { id: intent.id, since: intent.since, anchor, at }
    }
}

#[derive(Clone, Copy, Debug)]
enum At {
    New,
    Placing,
    /// Another transaction is in the way.
    Held(usize),
    Ending(Other),
    Freeing,
    Deciding,
    /// Of a read: what became of the transaction that holds the key?
    Asking(Other),
    /// Nothing that the anchor knows of: does it still hold the key?
    LookingAgain(Other),
    Over,
}

/// Somebody who does something: a coordinator, or a reader of one key.
struct Task {
    /// The first of its operations; the number of the transaction.
    first: u64,
    /// By key: the operation, and what is wanted.
    parts: Vec<(usize, Wish)>,
    /// The task of which this one is a repetition, by another coordinator.
    repeats: Option<usize>,
    since: u64,
    at: At,
    turn: u32,
    placed: Vec<Option<Outcome>>,
    /// One of its steps was taken twice.
    is_doubled: bool,
    seen: Option<Record>,
}

pub struct World {
    chance: SmallRng,
    bug: Option<Bug>,
    keys: Vec<(Home, Record)>,
    tasks: Vec<Task>,
    messages: Vec<Message>,
    events: Vec<Event>,
    /// By task: whether the client was answered.
    told: Vec<bool>,
    now: u64,
    heard: u64,
    last: u64,
}

impl World {
    pub fn new(seed: u64, bug: Option<Bug>) -> World {
        World {
            chance: SmallRng::seed_from_u64(seed),
            bug,
            keys: vec![(Home::with(MEMORY), Record::default()); KEYS.len()],
            tasks: Vec::new(),
            messages: Vec::new(),
            events: Vec::new(),
            told: Vec::new(),
            now: 0,
            heard: 0,
            last: 0,
        }
    }

    /// # Errors
    /// What is wrong with what clients were told.
    pub fn run(mut self) -> Result<(), String> {
        for _ in 0..self.chance.random_range(3..8) {
            let mut keys: Vec<usize> = (0..KEYS.len()).collect();
            keys.rotate_left(self.chance.random_range(0..KEYS.len()));
            keys.truncate(self.chance.random_range(1..=KEYS.len()));
            let reads = self.chance.random_bool(0.3);
            self.add(if reads { vec![keys[0]] } else { keys }, reads);
        }
        let (losses, mut deaths) =
            (self.chance.random_range(0..12), self.chance.random_range(0..3));
        for _ in 0..300 {
            let task = self.chance.random_range(0..self.tasks.len());
            match self.chance.random_range(0..100) {
                0..12 if matches!(self.tasks[task].at, At::New) => self.begin(task),
                12..22 => self.push(task),
                22..24 if deaths > 0 && !matches!(self.tasks[task].at, At::New) => {
                    deaths -= 1;
                    self.tasks[task].at = At::Over;
                }
                24..27 => self.repeat(task),
                _ if self.messages.is_empty() => {}
                _ => {
                    let which = self.chance.random_range(0..self.messages.len());
                    match self.chance.random_range(0..100) {
                        chance if chance < losses => drop(self.messages.swap_remove(which)),
                        chance if chance > 90 => {
                            let copy = self.messages[which].clone();
                            // a node that hands a request on twice says so
                            self.tasks[copy.task].is_doubled |= copy.answer.is_none();
                            self.deliver(copy);
                        }
                        _ => {
                            let message = self.messages.swap_remove(which);
                            self.deliver(message);
                        }
                    }
                }
            }
        }
        self.end()
    }

    /// All coordinators die, and whoever comes next gets through: a reader of each key, and one that changes it.
    fn end(mut self) -> Result<(), String> {
        self.tasks.iter_mut().for_each(|task| task.at = At::Over);
        for (key, reads) in (0..KEYS.len()).flat_map(|key| [(key, true), (key, false)]) {
            self.messages.clear();
            let task = self.tasks.len();
            self.add(vec![key], reads);
            self.begin(task);
            for _ in 0..200 {
                self.push(task);
                let Some(message) = self.messages.pop() else { break };
                self.deliver(message);
            }
            if !self.told[task] {
                return Err(format!("nobody gets through to {}", KEYS[key]));
            }
        }
        let mut judge = Judge::new();
        for event in &self.events {
            judge.hear(event).map_err(|error| error.to_string())?;
        }
        match judge.verdict().violations.first() {
            None => Ok(()),
            Some(violation) => Err(violation.to_string()),
        }
    }

    fn add(&mut self, keys: Vec<usize>, reads: bool) {
        let parts = keys.into_iter().enumerate().map(|(place, key)| {
            let wish = match self.chance.random_range(0..8) {
                _ if reads => Wish::Get,
                0..4 if place > 0 => Wish::Check(If::Always), // its revision is filled in at the beginning
                0 | 1 => Wish::Put(If::Absent),
                2 => Wish::Delete(If::Always),
                _ => Wish::Put(If::Always),
            };
            (key, wish)
        });
        let parts: Vec<(usize, Wish)> = parts.collect();
        let (placed, seen) = (vec![None; parts.len()], None);
        self.tasks.push(Task {
            first: 0,
            parts,
            since: 0,
            repeats: None,
            at: At::New,
            turn: 0,
            placed,
            is_doubled: false,
            seen,
        });
        self.told.push(false);
    }

    fn begin(&mut self, task: usize) {
        self.now += 1;
        let heard = self.heard;
        let revisions: Vec<u64> = self.keys.iter().map(|(_, record)| record.revision).collect();
        let Task { first, parts, since, .. } = &mut self.tasks[task];
        (*first, *since) = (self.last + 1, heard);
        self.last += parts.len() as u64;
        for (op, (key, wish)) in (*first..).zip(parts) {
            if let Wish::Check(only_if) = wish {
                *only_if = If::Revision(revisions[*key]);
            }
            self.events.push(Event::Wants(Wants {
                op,
                at_us: self.now,
                session: u32::try_from(op).expect("a few"),
                key: KEYS[*key].into(),
                wish: *wish,
                with: Some(*first),
                token: None,
            }));
        }
        self.place(task);
    }

    /// The client has no answer, and asks another coordinator for the same.
    fn repeat(&mut self, task: usize) {
        let Task { first, parts, repeats, since, at, .. } = &self.tasks[task];
        let is_read = parts[0].1 == Wish::Get;
        if is_read || repeats.is_some() || matches!(at, At::New) || self.told[task] {
            return;
        }
        let (first, parts, since) = (*first, parts.clone(), *since);
        let (placed, at) = (vec![None; parts.len()], At::New);
        let repeats = Some(task);
        let (turn, is_doubled, seen) = (0, false, None);
        self.tasks.push(Task { first, parts, repeats, since, at, turn, placed, is_doubled, seen });
        self.told.push(false);
        self.place(self.tasks.len() - 1);
    }

    /// Looks at the key, or places all changes but that of the anchor.
    fn place(&mut self, task: usize) {
        let parts = self.tasks[task].parts.clone();
        if parts[0].1 == Wish::Get {
            return self.go(task, At::Placing, vec![(parts[0].0, Ask::Look)]);
        }
        if parts.len() == 1 {
            return self.decide(task, true);
        }
        let anchor = Bytes::from(KEYS[parts[0].0]);
        let place = |part: usize| {
            let phase = Phase::Place { anchor: anchor.clone() };
            (parts[part].0, Ask::Take(self.change(task, part, phase)))
        };
        let asks = (1..parts.len()).map(place).collect();
        self.go(task, At::Placing, asks);
    }

    /// A step with what is wanted of a key.
    fn change(&self, task: usize, part: usize, phase: Phase) -> Request {
        let Task { first, parts, .. } = &self.tasks[task];
        let put = || Change::Put((first + part as u64).to_string().into());
        let (condition, change) = match parts[part].1 {
            Wish::Check(If::Revision(revision)) => (Condition::Revision(revision), Change::Keep),
            Wish::Delete(_) => (Condition::None, Change::Delete),
            Wish::Put(If::Absent) => (Condition::Absent, put()),
            _ => (Condition::None, put()),
        };
        Request { condition, change, ..self.step(task, phase) }
    }

    /// A step of a task's own transaction.
    fn step(&self, task: usize, phase: Phase) -> Request {
        let Task { first, since, .. } = self.tasks[task];
        Request { phase, ..Request::new(first.into(), since, Condition::None, Change::Keep) }
    }

    fn go(&mut self, task: usize, at: At, asks: Vec<(usize, Ask)>) {
        let one = &mut self.tasks[task];
        (one.at, one.turn) = (at, one.turn + 1);
        let turn = one.turn;
        let message = |(key, ask)| Message { task, turn, key, ask, answer: None };
        self.messages.extend(asks.into_iter().map(message));
    }

    /// Whoever waits for another transaction loses patience, or tries again.
    fn push(&mut self, task: usize) {
        let At::Held(key) = self.tasks[task].at else { return };
        match self.keys[key].1.intent() {
            None => self.place(task),
            Some(intent) => {
                let other = Other::of(intent, key);
                self.end_other(task, other);
            }
        }
    }

    fn end_other(&mut self, task: usize, other: Other) {
        let Other { id, since, anchor, .. } = other;
        if self.bug == Some(Bug::CancelHereOnly) {
            let commit = self.keys[anchor].1.standing(id, since) == Standing::Committed;
            return self.free(task, other, commit);
        }
        let cancel = Request::new(id, since, Condition::None, Change::Keep);
        let cancel = Request { phase: Phase::Cancel, ..cancel };
        self.go(task, At::Ending(other), vec![(anchor, Ask::Take(cancel))]);
    }

    fn free(&mut self, task: usize, Other { id, since, at, .. }: Other, commit: bool) {
        let phase = Phase::Finish { commit };
        let finish = Request { phase, ..Request::new(id, since, Condition::None, Change::Keep) };
        self.go(task, At::Freeing, vec![(at, Ask::Take(finish))]);
    }

    fn deliver(&mut self, message: Message) {
        match message.answer {
            None => {
                let answer = Some(self.ask(message.key, &message.ask));
                self.messages.push(Message { answer, ..message });
            }
            Some(answer) if self.tasks[message.task].turn == message.turn => {
                self.hear(message.task, message.key, answer);
            }
            Some(_) => {}
        }
    }

    /// What a key does. Its home is always the same one.
    fn ask(&mut self, key: usize, ask: &Ask) -> Answer {
        let ballot = Ballot::above(Ballot::NONE, Epoch(1), NodeId(1), 1);
        let (home, record) = &mut self.keys[key];
        let requests = match ask {
            Ask::Look => return Answer::Seen(Box::new(record.clone())),
            Ask::Take(request) => std::slice::from_ref(request),
            Ask::Forget(id) => {
                home.finished(*id);
                &[]
            }
        };
        let (next, mut came) = home.next(ballot, record, requests, 0);
        let is_refused = matches!(came.first(), Some(Ok(outcome)) if !outcome.is_done());
        if !(is_refused && self.bug == Some(Bug::ForgetRefusal)) {
            *record = next;
        }
        self.heard = self.heard.max(record.stamp.step);
        let came = came.pop().unwrap_or(Ok(Outcome::Kept { revision: 0 }));
        if let Ask::Take(Request { id, phase: Phase::Commit { others }, .. }) = ask
            && came.is_ok_and(|outcome| outcome.is_done())
            && !others.is_empty()
        {
            self.tell(key, *id, &others.clone());
        }
        Answer::Took(came)
    }

    /// The anchor's home tells the others. It may die over it, which is the same as if the messages were lost.
    fn tell(&mut self, anchor: usize, id: u128, others: &[Bytes]) {
        if self.bug == Some(Bug::ForgetEarly) {
            self.ask(anchor, &Ask::Forget(id));
        }
        let Some(task) = self.tasks.iter().position(|task| u128::from(task.first) == id) else {
            return;
        };
        let finish = self.step(task, Phase::Finish { commit: true });
        let keys: Vec<usize> =
            (0..KEYS.len()).filter(|key| others.iter().any(|other| other == KEYS[*key])).collect();
        let is_told = self.chance.random_bool(0.5);
        for key in keys {
            match is_told {
                true => drop(self.ask(key, &Ask::Take(finish.clone()))),
                false => self.go_alone(key, Ask::Take(finish.clone())),
            }
        }
        if is_told {
            self.ask(anchor, &Ask::Forget(id));
        }
    }

    /// A message whose answer nobody waits for.
    fn go_alone(&mut self, key: usize, ask: Ask) {
        self.messages.push(Message { task: 0, turn: u32::MAX, key, ask, answer: None });
    }

    fn hear(&mut self, task: usize, key: usize, answer: Answer) {
        match (self.tasks[task].at, answer) {
            (At::Placing, Answer::Took(Ok(outcome))) if outcome.is_done() => {
                self.placed(task, key, outcome)
            }
            (At::Placing, Answer::Took(Err(Unanswerable::Held(_)))) => {
                self.tasks[task].at = At::Held(key);
            }
            (At::Placing, Answer::Took(_)) => self.decide(task, false),
            (At::Placing, Answer::Seen(record)) => self.read(task, key, *record),
            (At::Ending(other), Answer::Took(came)) => self.free(task, other, came.is_ok()),
            (At::Freeing, _) => self.place(task),
            (At::Deciding, Answer::Took(Err(Unanswerable::Held(_)))) => {
                self.tasks[task].at = At::Held(key);
            }
            (At::Deciding, Answer::Took(came)) => self.decided(task, came),
            (At::Asking(other), Answer::Seen(anchor)) => {
                let held = self.tasks[task].seen.clone().expect("it was read");
                match anchor.standing(other.id, other.since) {
                    Standing::NotCommitted => self.found(task, &held),
                    Standing::Committed => self.found(task, &held.as_intended()),
                    Standing::Unknown => {
                        self.go(task, At::LookingAgain(other), vec![(other.at, Ask::Look)]);
                    }
                }
            }
            (At::LookingAgain(other), Answer::Seen(now)) => {
                let held = self.tasks[task].seen.clone().expect("it was read");
                match now.intent().is_some_and(|intent| intent.id == other.id) {
                    true => self.found(task, &held),
                    false => self.place(task),
                }
            }
            (_, _) => {}
        }
    }

    fn placed(&mut self, task: usize, key: usize, outcome: Outcome) {
        let one = &mut self.tasks[task];
        let place = one.parts.iter().position(|(of, _)| *of == key).expect("it was asked");
        one.placed[place] = Some(outcome);
        if one.placed[1..].iter().any(Option::is_none) {
            return;
        }
        let parts = one.parts.clone();
        for (key, wish) in &parts[1..] {
            let is_early = self.bug == Some(Bug::FinishEarly);
            let is_unheld =
                self.bug == Some(Bug::CheckWithoutHold) && matches!(wish, Wish::Check(_));
            if is_early || is_unheld {
                let finish = self.step(task, Phase::Finish { commit: is_early });
                self.ask(*key, &Ask::Take(finish));
            }
        }
        if self.bug == Some(Bug::AnswerEarly) {
            self.answer(task, true);
        }
        self.decide(task, true);
    }

    fn decide(&mut self, task: usize, commit: bool) {
        let parts = &self.tasks[task].parts;
        let others = parts[1..].iter().map(|(key, _)| KEYS[*key].into()).collect();
        let decide = match commit {
            true => self.change(task, 0, Phase::Commit { others }),
            false => self.step(task, Phase::Cancel),
        };
        self.go(task, At::Deciding, vec![(parts[0].0, Ask::Take(decide))]);
    }

    fn decided(&mut self, task: usize, came: Came) {
        let was_asked_twice = self.tasks[task].is_doubled
            || self.tasks[task].repeats.is_some()
            || self.tasks.iter().any(|other| other.repeats == Some(task));
        let is_cancelled = match came {
            Err(Unanswerable::Forgotten) => {
                !was_asked_twice || self.bug == Some(Bug::ForgottenIsCancelled)
            }
            Err(_) => true,
            Ok(outcome) => !outcome.is_done(),
        };
        if let Some(outcome) = came.ok().filter(Outcome::is_done) {
            self.tasks[task].placed[0] = Some(outcome);
            self.answer(task, true);
        } else if is_cancelled {
            self.answer(task, false);
            let keys: Vec<usize> =
                self.tasks[task].parts[1..].iter().map(|(key, _)| *key).collect();
            for key in keys {
                let finish = self.step(task, Phase::Finish { commit: false });
                self.go_alone(key, Ask::Take(finish));
            }
        }
        self.tasks[task].at = At::Over;
    }

    fn read(&mut self, task: usize, key: usize, record: Record) {
        match record.intent().map(|intent| Other::of(intent, key)) {
            Some(other) if self.bug != Some(Bug::ReadPastIntent) => {
                self.tasks[task].seen = Some(record);
                self.go(task, At::Asking(other), vec![(other.anchor, Ask::Look)]);
            }
            Some(_) | None => self.found(task, &record),
        }
    }

    fn found(&mut self, task: usize, record: &Record) {
        let number =
            |value: &Bytes| std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        let value = record.value.as_ref().and_then(number);
        let op = self.tasks[task].first;
        self.say(op, Says::Found { revision: record.revision, value });
        self.told[task] = true;
        self.tasks[task].at = At::Over;
    }

    /// The client hears what became of its transaction, from whomever it has asked.
    fn answer(&mut self, task: usize, is_committed: bool) {
        let of = self.tasks[task].repeats.unwrap_or(task);
        if std::mem::replace(&mut self.told[of], true) {
            return;
        }
        let Task { first, placed, .. } = &self.tasks[task];
        let (first, placed) = (*first, placed.clone());
        for (op, outcome) in (first..).zip(placed) {
            self.say(
                op,
                match outcome {
                    _ if !is_committed => {
                        let (effect, code) = (atoll_check::Effect::NotApplied, "aborted".into());
                        Says::Failed { effect, code }
                    }
                    Some(Outcome::Done { revision, before, sum }) => {
                        Says::Done { revision, before, sum }
                    }
                    Some(Outcome::Kept { revision }) => Says::Met { revision },
                    _ => Says::Failed {
                        effect: atoll_check::Effect::Unknown,
                        code: "forgotten".into(),
                    },
                },
            );
        }
    }

    fn say(&mut self, op: u64, reply: Says) {
        self.now += 1;
        self.events.push(Event::Decided(Decided { op, at_us: self.now, reply }));
    }
}
