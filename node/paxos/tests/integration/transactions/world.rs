//! Keys, coordinators, readers, and the messages between them.

use atoll_check::{
    Checker, HistoryEvent,
    history::strong::{
        StrongCompletion, StrongInvocation, StrongOperation, StrongPrecondition, StrongResult,
    },
};
use atoll_paxos::{
    Ballot, ChangeCondition, ChangeOutcome, ChangeRequest, DedupLimits, Intent, ProposalError,
    Proposer, RegisterRecord, TransactionPhase, TransactionStatus, ValueChange,
};
use atoll_ring::{Epoch, NodeId};
use bytes::Bytes;
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

const KEYS: [&str; 3] = ["a", "b", "c"];

/// Each key retains only one ended transaction.
const DEDUP_LIMITS: DedupLimits = DedupLimits { in_record: 1, in_proposer: 1 };

/// A violation of one transaction rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TransactionBug {
    /// Intents are applied before the anchor has decided.
    FinishEarly,
    /// A blocking transaction is cancelled at its intent instead of at its anchor.
    CancelHereOnly,
    /// Keys that are only checked are not held.
    CheckWithoutHold,
    /// The anchor drops its decision before the other keys have finished.
    ForgetEarly,
    /// The client gets a response before the anchor has decided.
    AnswerEarly,
    /// An evicted transaction is reported as cancelled, even to a retrying client.
    ForgottenIsCancelled,
    /// A read ignores an intent instead of querying the anchor.
    ReadPastIntent,
    /// The anchor does not record that its condition failed.
    ForgetRefusal,
}

impl TransactionBug {
    pub const ALL: [TransactionBug; 8] = [
        TransactionBug::FinishEarly,
        TransactionBug::CancelHereOnly,
        TransactionBug::CheckWithoutHold,
        TransactionBug::ForgetEarly,
        TransactionBug::AnswerEarly,
        TransactionBug::ForgottenIsCancelled,
        TransactionBug::ReadPastIntent,
        TransactionBug::ForgetRefusal,
    ];
}

type StepResult = Result<ChangeOutcome, ProposalError>;

#[derive(Clone)]
enum ModelKeyRequest {
    /// A step of a transaction.
    Step(ChangeRequest),
    /// A read of the record.
    Read,
    /// A notification that all keys have finished a transaction.
    Forget(u128),
}

#[derive(Clone)]
enum KeyResponse {
    Applied(StepResult),
    Record(Box<RegisterRecord>),
}

#[derive(Clone)]
struct TransactionMessage {
    task: usize,
    /// The attempt number. Responses to earlier attempts are ignored.
    attempt: u32,
    key: usize,
    key_request: ModelKeyRequest,
    response: Option<KeyResponse>,
}

/// A transaction whose intent blocks another request.
#[derive(Clone, Copy, Debug)]
struct BlockingTransaction {
    id: u128,
    since: u64,
    anchor: usize,
    /// The key with the intent.
    intent_key: usize,
}

impl BlockingTransaction {
    fn from_intent(intent: &Intent, intent_key: usize) -> BlockingTransaction {
        let anchor = KEYS.iter().position(|key| key.as_bytes() == &intent.anchor[..]);
        let anchor = anchor.expect("there are no other keys");
        BlockingTransaction { id: intent.id, since: intent.since, anchor, intent_key }
    }
}

#[derive(Clone, Copy, Debug)]
enum TransactionStage {
    New,
    Preparing,
    /// Another transaction has an intent on this key.
    Blocked(usize),
    CancellingBlocker(BlockingTransaction),
    ResolvingIntent,
    Deciding,
    /// A read is querying the anchor of an intent.
    QueryingAnchor(BlockingTransaction),
    /// The anchor does not know the transaction, so the read checks whether the intent still
    /// exists.
    Rereading(BlockingTransaction),
    Finished,
}

/// A transaction coordinator or a single-key reader.
struct TransactionTask {
    /// The ID of its first operation, which is also the transaction ID.
    first_op: u64,
    /// Each key with its operation.
    parts: Vec<(usize, StrongOperation)>,
    /// The task that this one retries at another coordinator.
    retry_of: Option<usize>,
    since: u64,
    stage: TransactionStage,
    attempt: u32,
    outcomes: Vec<Option<ChangeOutcome>>,
    /// True if one of its steps was delivered twice.
    is_duplicated: bool,
    first_read: Option<RegisterRecord>,
}

pub struct TransactionModel {
    rng: SmallRng,
    bug: Option<TransactionBug>,
    keys: Vec<(Proposer, RegisterRecord)>,
    tasks: Vec<TransactionTask>,
    messages: Vec<TransactionMessage>,
    events: Vec<HistoryEvent>,
    /// For each task, whether the client has received a response.
    has_response: Vec<bool>,
    now: u64,
    max_step: u64,
    last_op: u64,
}

impl TransactionModel {
    pub fn new(seed: u64, bug: Option<TransactionBug>) -> TransactionModel {
        TransactionModel {
            rng: SmallRng::seed_from_u64(seed),
            bug,
            keys: vec![
                (Proposer::with_limits(DEDUP_LIMITS), RegisterRecord::default());
                KEYS.len()
            ],
            tasks: Vec::new(),
            messages: Vec::new(),
            events: Vec::new(),
            has_response: Vec::new(),
            now: 0,
            max_step: 0,
            last_op: 0,
        }
    }

    /// # Errors
    /// The responses violate a guarantee.
    pub fn run(mut self) -> Result<(), String> {
        for _ in 0..self.rng.random_range(3..8) {
            let mut keys: Vec<usize> = (0..KEYS.len()).collect();
            keys.rotate_left(self.rng.random_range(0..KEYS.len()));
            keys.truncate(self.rng.random_range(1..=KEYS.len()));
            let reads = self.rng.random_bool(0.3);
            self.add(if reads { vec![keys[0]] } else { keys }, reads);
        }
        let (losses, mut crashes) = (self.rng.random_range(0..12), self.rng.random_range(0..3));
        for _ in 0..300 {
            let task = self.rng.random_range(0..self.tasks.len());
            match self.rng.random_range(0..100) {
                0..12 if matches!(self.tasks[task].stage, TransactionStage::New) => {
                    self.begin(task)
                }
                12..22 => self.resolve_conflict(task),
                22..24
                    if crashes > 0 && !matches!(self.tasks[task].stage, TransactionStage::New) =>
                {
                    crashes -= 1;
                    self.tasks[task].stage = TransactionStage::Finished;
                }
                24..27 => self.retry(task),
                _ if self.messages.is_empty() => {}
                _ => {
                    let which = self.rng.random_range(0..self.messages.len());
                    match self.rng.random_range(0..100) {
                        roll if roll < losses => drop(self.messages.swap_remove(which)),
                        roll if roll > 90 => {
                            let copy = self.messages[which].clone();
                            // A node that forwards a request twice reports this.
                            self.tasks[copy.task].is_duplicated |= copy.response.is_none();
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

    /// Crashes all coordinators, then checks that every key can still be read and written.
    fn end(mut self) -> Result<(), String> {
        self.tasks.iter_mut().for_each(|task| task.stage = TransactionStage::Finished);
        for (key, reads) in (0..KEYS.len()).flat_map(|key| [(key, true), (key, false)]) {
            self.messages.clear();
            let task = self.tasks.len();
            self.add(vec![key], reads);
            self.begin(task);
            for _ in 0..200 {
                self.resolve_conflict(task);
                let Some(message) = self.messages.pop() else { break };
                self.deliver(message);
            }
            if !self.has_response[task] {
                return Err(format!("key {} is blocked", KEYS[key]));
            }
        }
        let mut checker = Checker::new();
        for event in &self.events {
            checker.observe(event).map_err(|error| error.to_string())?;
        }
        match checker.verdict().violations.first() {
            None => Ok(()),
            Some(violation) => Err(violation.to_string()),
        }
    }

    fn add(&mut self, keys: Vec<usize>, reads: bool) {
        let parts = keys.into_iter().enumerate().map(|(index, key)| {
            let operation = match self.rng.random_range(0..8) {
                _ if reads => StrongOperation::Get,
                // `begin` fills in the revision
                0..4 if index > 0 => StrongOperation::Check(StrongPrecondition::Always),
                0 | 1 => StrongOperation::Put(StrongPrecondition::Absent),
                2 => StrongOperation::Delete(StrongPrecondition::Always),
                _ => StrongOperation::Put(StrongPrecondition::Always),
            };
            (key, operation)
        });
        let parts: Vec<(usize, StrongOperation)> = parts.collect();
        let (outcomes, first_read) = (vec![None; parts.len()], None);
        self.tasks.push(TransactionTask {
            first_op: 0,
            parts,
            since: 0,
            retry_of: None,
            stage: TransactionStage::New,
            attempt: 0,
            outcomes,
            is_duplicated: false,
            first_read,
        });
        self.has_response.push(false);
    }

    fn begin(&mut self, task: usize) {
        self.now += 1;
        let max_step = self.max_step;
        let revisions: Vec<u64> = self.keys.iter().map(|(_, record)| record.revision).collect();
        let TransactionTask { first_op, parts, since, .. } = &mut self.tasks[task];
        (*first_op, *since) = (self.last_op + 1, max_step);
        self.last_op += parts.len() as u64;
        for (op, (key, operation)) in (*first_op..).zip(parts) {
            if let StrongOperation::Check(only_if) = operation {
                *only_if = StrongPrecondition::Revision(revisions[*key]);
            }
            self.events.push(HistoryEvent::StrongBegin(StrongInvocation {
                op,
                at_us: self.now,
                session: u32::try_from(op).expect("operation IDs are small"),
                key: KEYS[*key].into(),
                operation: *operation,
                transaction: Some(*first_op),
                token: None,
            }));
        }
        self.prepare(task);
    }

    /// Retries an unanswered transaction at another coordinator.
    fn retry(&mut self, task: usize) {
        let TransactionTask { first_op, parts, retry_of, since, stage, .. } = &self.tasks[task];
        let is_read = parts[0].1 == StrongOperation::Get;
        if is_read
            || retry_of.is_some()
            || matches!(stage, TransactionStage::New)
            || self.has_response[task]
        {
            return;
        }
        let (first_op, parts, since) = (*first_op, parts.clone(), *since);
        let (outcomes, stage) = (vec![None; parts.len()], TransactionStage::New);
        let retry_of = Some(task);
        let (attempt, is_duplicated, first_read) = (0, false, None);
        self.tasks.push(TransactionTask {
            first_op,
            parts,
            retry_of,
            since,
            stage,
            attempt,
            outcomes,
            is_duplicated,
            first_read,
        });
        self.has_response.push(false);
        self.prepare(self.tasks.len() - 1);
    }

    /// Reads the key, or writes intents on all keys except the anchor.
    fn prepare(&mut self, task: usize) {
        let parts = self.tasks[task].parts.clone();
        if parts[0].1 == StrongOperation::Get {
            return self.send_all(
                task,
                TransactionStage::Preparing,
                vec![(parts[0].0, ModelKeyRequest::Read)],
            );
        }
        if parts.len() == 1 {
            return self.decide(task, true);
        }
        let anchor = Bytes::from(KEYS[parts[0].0]);
        let prepare_part = |part: usize| {
            let phase = TransactionPhase::Prepare { anchor: anchor.clone() };
            (parts[part].0, ModelKeyRequest::Step(self.change(task, part, phase)))
        };
        let key_requests = (1..parts.len()).map(prepare_part).collect();
        self.send_all(task, TransactionStage::Preparing, key_requests);
    }

    /// Returns the request for one key of a transaction.
    fn change(&self, task: usize, part: usize, phase: TransactionPhase) -> ChangeRequest {
        let TransactionTask { first_op, parts, .. } = &self.tasks[task];
        let put = || ValueChange::Put((first_op + part as u64).to_string().into());
        let (condition, change) = match parts[part].1 {
            StrongOperation::Check(StrongPrecondition::Revision(revision)) => {
                (ChangeCondition::Revision(revision), ValueChange::Keep)
            }
            StrongOperation::Delete(_) => (ChangeCondition::None, ValueChange::Delete),
            StrongOperation::Put(StrongPrecondition::Absent) => (ChangeCondition::Absent, put()),
            _ => (ChangeCondition::None, put()),
        };
        ChangeRequest { condition, change, ..self.step(task, phase) }
    }

    /// Returns a request without a change for the task's transaction.
    fn step(&self, task: usize, phase: TransactionPhase) -> ChangeRequest {
        let TransactionTask { first_op, since, .. } = self.tasks[task];
        ChangeRequest {
            phase,
            ..ChangeRequest::new(first_op.into(), since, ChangeCondition::None, ValueChange::Keep)
        }
    }

    fn send_all(
        &mut self,
        task: usize,
        stage: TransactionStage,
        key_requests: Vec<(usize, ModelKeyRequest)>,
    ) {
        let state = &mut self.tasks[task];
        (state.stage, state.attempt) = (stage, state.attempt + 1);
        let attempt = state.attempt;
        let message = |(key, key_request)| TransactionMessage {
            task,
            attempt,
            key,
            key_request,
            response: None,
        };
        self.messages.extend(key_requests.into_iter().map(message));
    }

    /// Lets a blocked task cancel the blocking transaction, or retry if the intent is gone.
    fn resolve_conflict(&mut self, task: usize) {
        let TransactionStage::Blocked(key) = self.tasks[task].stage else { return };
        match self.keys[key].1.intent() {
            None => self.prepare(task),
            Some(intent) => {
                let other = BlockingTransaction::from_intent(intent, key);
                self.cancel_blocker(task, other);
            }
        }
    }

    fn cancel_blocker(&mut self, task: usize, other: BlockingTransaction) {
        let BlockingTransaction { id, since, anchor, .. } = other;
        if self.bug == Some(TransactionBug::CancelHereOnly) {
            let commit =
                self.keys[anchor].1.transaction_status(id, since) == TransactionStatus::Committed;
            return self.resolve_intent(task, other, commit);
        }
        let cancel = ChangeRequest::new(id, since, ChangeCondition::None, ValueChange::Keep);
        let cancel = ChangeRequest { phase: TransactionPhase::Cancel, ..cancel };
        self.send_all(
            task,
            TransactionStage::CancellingBlocker(other),
            vec![(anchor, ModelKeyRequest::Step(cancel))],
        );
    }

    fn resolve_intent(
        &mut self,
        task: usize,
        BlockingTransaction { id, since, intent_key, .. }: BlockingTransaction,
        commit: bool,
    ) {
        let phase = TransactionPhase::Finish { commit };
        let finish = ChangeRequest {
            phase,
            ..ChangeRequest::new(id, since, ChangeCondition::None, ValueChange::Keep)
        };
        self.send_all(
            task,
            TransactionStage::ResolvingIntent,
            vec![(intent_key, ModelKeyRequest::Step(finish))],
        );
    }

    fn deliver(&mut self, message: TransactionMessage) {
        match message.response {
            None => {
                let response = Some(self.handle(message.key, &message.key_request));
                self.messages.push(TransactionMessage { response, ..message });
            }
            Some(response) if self.tasks[message.task].attempt == message.attempt => {
                self.on_response(message.task, message.key, response);
            }
            Some(_) => {}
        }
    }

    /// Executes a request at a key, which always has the same proposer.
    fn handle(&mut self, key: usize, key_request: &ModelKeyRequest) -> KeyResponse {
        let ballot = Ballot::above(Ballot::NONE, Epoch(1), NodeId(1), 1);
        let (proposer, record) = &mut self.keys[key];
        let requests = match key_request {
            ModelKeyRequest::Read => return KeyResponse::Record(Box::new(record.clone())),
            ModelKeyRequest::Step(request) => std::slice::from_ref(request),
            ModelKeyRequest::Forget(id) => {
                proposer.mark_finished(*id);
                &[]
            }
        };
        let (next, mut result) = proposer.next(ballot, record, requests, 0);
        let is_refused = matches!(result.first(), Some(Ok(outcome)) if !outcome.is_done());
        if !(is_refused && self.bug == Some(TransactionBug::ForgetRefusal)) {
            *record = next;
        }
        self.max_step = self.max_step.max(record.stamp.step);
        let result = result.pop().unwrap_or(Ok(ChangeOutcome::Unchanged { revision: 0 }));
        if let ModelKeyRequest::Step(ChangeRequest {
            id,
            phase: TransactionPhase::Commit { others },
            ..
        }) = key_request
            && result.is_ok_and(|outcome| outcome.is_done())
            && !others.is_empty()
        {
            self.finish_other_keys(key, *id, &others.clone());
        }
        KeyResponse::Applied(result)
    }

    /// Sends the commit from the anchor's proposer to the other keys. A crash at this point is
    /// equivalent to losing the messages.
    fn finish_other_keys(&mut self, anchor: usize, id: u128, others: &[Bytes]) {
        if self.bug == Some(TransactionBug::ForgetEarly) {
            self.handle(anchor, &ModelKeyRequest::Forget(id));
        }
        let Some(task) = self.tasks.iter().position(|task| u128::from(task.first_op) == id) else {
            return;
        };
        let finish = self.step(task, TransactionPhase::Finish { commit: true });
        let keys: Vec<usize> =
            (0..KEYS.len()).filter(|key| others.iter().any(|other| other == KEYS[*key])).collect();
        let is_delivered = self.rng.random_bool(0.5);
        for key in keys {
            match is_delivered {
                true => drop(self.handle(key, &ModelKeyRequest::Step(finish.clone()))),
                false => self.send_one_way(key, ModelKeyRequest::Step(finish.clone())),
            }
        }
        if is_delivered {
            self.handle(anchor, &ModelKeyRequest::Forget(id));
        }
    }

    /// Sends a message whose response is ignored.
    fn send_one_way(&mut self, key: usize, key_request: ModelKeyRequest) {
        self.messages.push(TransactionMessage {
            task: 0,
            attempt: u32::MAX,
            key,
            key_request,
            response: None,
        });
    }

    fn on_response(&mut self, task: usize, key: usize, response: KeyResponse) {
        match (self.tasks[task].stage, response) {
            (TransactionStage::Preparing, KeyResponse::Applied(Ok(outcome)))
                if outcome.is_done() =>
            {
                self.on_prepared(task, key, outcome)
            }
            (
                TransactionStage::Preparing,
                KeyResponse::Applied(Err(ProposalError::BlockedByIntent(_))),
            ) => {
                self.tasks[task].stage = TransactionStage::Blocked(key);
            }
            (TransactionStage::Preparing, KeyResponse::Applied(_)) => self.decide(task, false),
            (TransactionStage::Preparing, KeyResponse::Record(record)) => {
                self.read(task, key, *record)
            }
            (TransactionStage::CancellingBlocker(other), KeyResponse::Applied(result)) => {
                self.resolve_intent(task, other, result.is_ok())
            }
            (TransactionStage::ResolvingIntent, _) => self.prepare(task),
            (
                TransactionStage::Deciding,
                KeyResponse::Applied(Err(ProposalError::BlockedByIntent(_))),
            ) => {
                self.tasks[task].stage = TransactionStage::Blocked(key);
            }
            (TransactionStage::Deciding, KeyResponse::Applied(result)) => {
                self.on_decided(task, result)
            }
            (TransactionStage::QueryingAnchor(other), KeyResponse::Record(anchor)) => {
                let record = self.tasks[task].first_read.clone().expect("the key was read before");
                match anchor.transaction_status(other.id, other.since) {
                    TransactionStatus::NotCommitted => self.respond_with_record(task, &record),
                    TransactionStatus::Committed => {
                        self.respond_with_record(task, &record.with_intent_applied())
                    }
                    TransactionStatus::Unknown => {
                        self.send_all(
                            task,
                            TransactionStage::Rereading(other),
                            vec![(other.intent_key, ModelKeyRequest::Read)],
                        );
                    }
                }
            }
            (TransactionStage::Rereading(other), KeyResponse::Record(reread)) => {
                let record = self.tasks[task].first_read.clone().expect("the key was read before");
                match reread.intent().is_some_and(|intent| intent.id == other.id) {
                    true => self.respond_with_record(task, &record),
                    false => self.prepare(task),
                }
            }
            (_, _) => {}
        }
    }

    fn on_prepared(&mut self, task: usize, key: usize, outcome: ChangeOutcome) {
        let state = &mut self.tasks[task];
        let index = state
            .parts
            .iter()
            .position(|(part_key, _)| *part_key == key)
            .expect("the key is part of the transaction");
        state.outcomes[index] = Some(outcome);
        if state.outcomes[1..].iter().any(Option::is_none) {
            return;
        }
        let parts = state.parts.clone();
        for (key, operation) in &parts[1..] {
            let is_early = self.bug == Some(TransactionBug::FinishEarly);
            let is_unheld = self.bug == Some(TransactionBug::CheckWithoutHold)
                && matches!(operation, StrongOperation::Check(_));
            if is_early || is_unheld {
                let finish = self.step(task, TransactionPhase::Finish { commit: is_early });
                self.handle(*key, &ModelKeyRequest::Step(finish));
            }
        }
        if self.bug == Some(TransactionBug::AnswerEarly) {
            self.respond(task, true);
        }
        self.decide(task, true);
    }

    fn decide(&mut self, task: usize, commit: bool) {
        let parts = &self.tasks[task].parts;
        let others = parts[1..].iter().map(|(key, _)| KEYS[*key].into()).collect();
        let decide = match commit {
            true => self.change(task, 0, TransactionPhase::Commit { others }),
            false => self.step(task, TransactionPhase::Cancel),
        };
        self.send_all(
            task,
            TransactionStage::Deciding,
            vec![(parts[0].0, ModelKeyRequest::Step(decide))],
        );
    }

    fn on_decided(&mut self, task: usize, result: StepResult) {
        let was_sent_twice = self.tasks[task].is_duplicated
            || self.tasks[task].retry_of.is_some()
            || self.tasks.iter().any(|other| other.retry_of == Some(task));
        let is_cancelled = match result {
            Err(ProposalError::OutcomeEvicted) => {
                !was_sent_twice || self.bug == Some(TransactionBug::ForgottenIsCancelled)
            }
            Err(_) => true,
            Ok(outcome) => !outcome.is_done(),
        };
        if let Some(outcome) = result.ok().filter(ChangeOutcome::is_done) {
            self.tasks[task].outcomes[0] = Some(outcome);
            self.respond(task, true);
        } else if is_cancelled {
            self.respond(task, false);
            let keys: Vec<usize> =
                self.tasks[task].parts[1..].iter().map(|(key, _)| *key).collect();
            for key in keys {
                let finish = self.step(task, TransactionPhase::Finish { commit: false });
                self.send_one_way(key, ModelKeyRequest::Step(finish));
            }
        }
        self.tasks[task].stage = TransactionStage::Finished;
    }

    fn read(&mut self, task: usize, key: usize, record: RegisterRecord) {
        match record.intent().map(|intent| BlockingTransaction::from_intent(intent, key)) {
            Some(other) if self.bug != Some(TransactionBug::ReadPastIntent) => {
                self.tasks[task].first_read = Some(record);
                self.send_all(
                    task,
                    TransactionStage::QueryingAnchor(other),
                    vec![(other.anchor, ModelKeyRequest::Read)],
                );
            }
            Some(_) | None => self.respond_with_record(task, &record),
        }
    }

    fn respond_with_record(&mut self, task: usize, record: &RegisterRecord) {
        let number =
            |value: &Bytes| std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        let value = record.value.as_ref().and_then(number);
        let op = self.tasks[task].first_op;
        self.record_response(op, StrongResult::Found { revision: record.revision, value });
        self.has_response[task] = true;
        self.tasks[task].stage = TransactionStage::Finished;
    }

    /// Records the first response that the client receives for its transaction.
    fn respond(&mut self, task: usize, is_committed: bool) {
        let original = self.tasks[task].retry_of.unwrap_or(task);
        if std::mem::replace(&mut self.has_response[original], true) {
            return;
        }
        let TransactionTask { first_op, outcomes, .. } = &self.tasks[task];
        let (first_op, outcomes) = (*first_op, outcomes.clone());
        for (op, outcome) in (first_op..).zip(outcomes) {
            self.record_response(
                op,
                match outcome {
                    _ if !is_committed => {
                        let (effect, code) =
                            (atoll_check::FailureEffect::NotApplied, "aborted".into());
                        StrongResult::Failed { effect, code }
                    }
                    Some(ChangeOutcome::Done { revision, before, sum }) => {
                        StrongResult::Done { revision, before, sum }
                    }
                    Some(ChangeOutcome::Unchanged { revision }) => StrongResult::Met { revision },
                    _ => StrongResult::Failed {
                        effect: atoll_check::FailureEffect::Unknown,
                        code: "forgotten".into(),
                    },
                },
            );
        }
    }

    fn record_response(&mut self, op: u64, reply: StrongResult) {
        self.now += 1;
        self.events.push(HistoryEvent::StrongEnd(StrongCompletion { op, at_us: self.now, reply }));
    }
}
