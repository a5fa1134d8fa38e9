//! A small model of a correct cluster that generates random histories.
//!
//! Each key has three owners with exact dot sets. Clients use fresh, stale or no contexts, and
//! every kind of response and failure occurs. The model is not optimized and shares no logic with
//! the checker.

use std::collections::{BTreeMap, BTreeSet};

use atoll_check::{
    FailureEffect, HistoryDot, HistoryEvent, Levels, Op, RegisterOperation, RegisterReplica,
    RegisterReply,
};

/// The state of one key on one owner.
#[derive(Clone, Default)]
struct ModelReplica {
    values: BTreeMap<HistoryDot, Op>,
    context: BTreeSet<HistoryDot>,
}

impl ModelReplica {
    fn join(&mut self, other: &ModelReplica) {
        self.values.retain(|dot, _| other.values.contains_key(dot) || !other.context.contains(dot));
        for (dot, value) in &other.values {
            if !self.context.contains(dot) {
                self.values.insert(*dot, *value);
            }
        }
        self.context.extend(&other.context);
    }
}

/// A client's context, and the operation that returned it.
#[derive(Clone)]
struct ModelContext {
    dots: BTreeSet<HistoryDot>,
    from: Op,
}

struct ModelRequest {
    op: Op,
    client: u32,
    key: usize,
    operation: RegisterOperation,
    levels: Levels,
    token: Option<ModelContext>,
}

/// The parameters of a generated history.
#[derive(Clone, Copy)]
pub struct ModelConfig {
    pub seed: u64,
    pub operations: u64,
    pub keys: usize,
    pub clients: u32,
    /// Every request uses all owners and runs alone, so the session guarantees also hold.
    pub is_sequential: bool,
}

struct ModelCluster {
    rng: SplitMix64,
    config: ModelConfig,
    events: Vec<HistoryEvent>,
    owners: Vec<[ModelReplica; 3]>,
    /// Replication messages in flight, which may be delivered at any time.
    delayed: Vec<(usize, usize, ModelReplica)>,
    tokens: BTreeMap<(u32, usize), ModelContext>,
    counters: [u64; 3],
    in_flight: Vec<ModelRequest>,
    last: Op,
}

/// Runs the model and returns its history, including the final state.
pub fn history(config: ModelConfig) -> Vec<HistoryEvent> {
    let mut model = ModelCluster {
        rng: SplitMix64(config.seed),
        config,
        events: Vec::new(),
        owners: vec![Default::default(); config.keys],
        delayed: Vec::new(),
        tokens: BTreeMap::new(),
        counters: [0; 3],
        in_flight: Vec::new(),
        last: 0,
    };
    while model.last < config.operations {
        let max_in_flight = if config.is_sequential { 1 } else { config.clients as usize };
        match model.rng.below(3) {
            0 if !model.delayed.is_empty() => model.deliver(),
            1 | 0 if !model.in_flight.is_empty() => model.finish(),
            _ if model.in_flight.len() < max_in_flight => model.begin(),
            _ => model.finish(),
        }
    }
    model.end();
    model.events
}

impl ModelCluster {
    fn begin(&mut self) {
        let busy: BTreeSet<u32> = self.in_flight.iter().map(|request| request.client).collect();
        let free: Vec<u32> =
            (1..=self.config.clients).filter(|client| !busy.contains(client)).collect();
        let client = self.rng.choose(&free);
        let key = self.rng.below(self.config.keys as u64) as usize;
        let token = self.tokens.get(&(client, key)).cloned();
        let token = token.filter(|_| self.rng.below(4) > 0);
        let operation = match self.rng.below(8) {
            0..=2 => RegisterOperation::Put,
            3 if token.is_some() => RegisterOperation::Delete,
            _ => RegisterOperation::Get,
        };
        let n = if self.config.is_sequential { 3 } else { self.rng.choose(&[3, 3, 2, 1]) };
        let need =
            if self.config.is_sequential { 3 } else { self.rng.choose(&[1, 2, 2, 3]).min(n) };
        let is_strict = self.config.is_sequential || self.rng.below(3) > 0;
        let levels = Levels {
            n,
            need,
            owners: if is_strict { need } else { 0 },
            durable: need,
            blocking: operation == RegisterOperation::Get && self.rng.below(3) == 0,
            ..Levels::NONE
        };
        self.last += 1;
        let (op, token) = (self.last, token.filter(|_| operation != RegisterOperation::Get));
        self.record(|at_us| HistoryEvent::Begin {
            op,
            at_us,
            session: client,
            key: name(key),
            operation,
            context_from: token.as_ref().map(|token| token.from),
            levels,
        });
        self.in_flight.push(ModelRequest { op, client, key, operation, levels, token });
    }

    fn finish(&mut self) {
        let index = self.rng.below(self.in_flight.len() as u64) as usize;
        let request = self.in_flight.swap_remove(index);
        let reply = match request.operation {
            RegisterOperation::Get => self.read(&request),
            RegisterOperation::Put | RegisterOperation::Delete => self.write(&request),
        };
        if reply != RegisterReply::NoResponse || self.rng.below(2) == 0 {
            self.record(|at_us| HistoryEvent::End { op: request.op, at_us, reply });
        }
    }

    fn read(&mut self, request: &ModelRequest) -> RegisterReply {
        if !self.config.is_sequential && self.rng.below(10) == 0 {
            return RegisterReply::Failed {
                effect: FailureEffect::NotApplied,
                code: "unreachable".into(),
            };
        }
        let responders = self.pick_owners(request.levels.n, request.levels.need);
        let mut joined = ModelReplica::default();
        for owner in &responders {
            joined.join(&self.owners[request.key][*owner]);
        }
        if request.levels.blocking {
            for owner in responders {
                self.owners[request.key][owner].join(&joined);
            }
        }
        let token = ModelContext { dots: joined.context, from: request.op };
        self.tokens.insert((request.client, request.key), token);
        let values = joined.values.into_iter().map(|(dot, value)| (value, dot)).collect();
        RegisterReply::Found { values, context: true }
    }

    fn write(&mut self, request: &ModelRequest) -> RegisterReply {
        let failed = |effect| RegisterReply::Failed { effect, code: "quorum lost".into() };
        let outcome = if self.config.is_sequential { 10 } else { self.rng.below(12) };
        match outcome {
            0 => failed(FailureEffect::NotApplied),
            1 => RegisterReply::NoResponse,
            2 => {
                self.execute(request, 1); // applied, but the response is lost
                RegisterReply::NoResponse
            }
            3 => {
                self.execute(request, 1);
                self.execute(request, 1); // the request was duplicated on the way
                failed(FailureEffect::Unknown)
            }
            4 => {
                self.execute(request, 1);
                failed(FailureEffect::Applied(1))
            }
            _ => {
                let dot = self.execute(request, request.levels.need);
                let mut dots = request.token.clone().map(|token| token.dots).unwrap_or_default();
                dots.insert(dot);
                self.tokens
                    .insert((request.client, request.key), ModelContext { dots, from: request.op });
                RegisterReply::Stored {
                    dot,
                    context: true,
                    maybe_resent: false,
                    receipt_error: None,
                }
            }
        }
    }

    /// Applies a write on `acks` owners now and on the others later.
    fn execute(&mut self, request: &ModelRequest, acks: u8) -> HistoryDot {
        let acking_owners = self.pick_owners(request.levels.n, acks);
        let coordinator = acking_owners[0];
        self.counters[coordinator] += 1;
        let dot = (coordinator as u32 + 1, 1, self.counters[coordinator]);
        let mut delta = ModelReplica::default();
        if let Some(token) = &request.token {
            delta.context.clone_from(&token.dots);
        }
        delta.context.insert(dot);
        if request.operation == RegisterOperation::Put {
            delta.values.insert(dot, request.op);
        }
        for owner in 0..3 {
            if acking_owners.contains(&owner) {
                self.owners[request.key][owner].join(&delta);
            } else {
                self.delayed.push((request.key, owner, delta.clone()));
            }
        }
        dot
    }

    fn pick_owners(&mut self, n: u8, count: u8) -> Vec<usize> {
        let mut candidates: Vec<usize> = (0..usize::from(n)).collect();
        (0..count)
            .map(|_| candidates.swap_remove(self.rng.below(candidates.len() as u64) as usize))
            .collect()
    }

    fn deliver(&mut self) {
        let index = self.rng.below(self.delayed.len() as u64) as usize;
        let (key, owner, delta) = self.delayed.swap_remove(index);
        self.owners[key][owner].join(&delta);
    }

    fn end(&mut self) {
        while !self.in_flight.is_empty() {
            self.finish();
        }
        while !self.delayed.is_empty() {
            self.deliver();
        }
        self.record(|at_us| HistoryEvent::Converged { at_us });
        for key in 0..self.config.keys {
            for owner in 0..3 {
                let state = &self.owners[key][owner];
                let values = state.values.iter().map(|(dot, value)| (*value, *dot)).collect();
                let context =
                    state.context.iter().map(|(node, inc, n)| (*node, *inc, n - 1, *n)).collect();
                self.events.push(HistoryEvent::Replica(RegisterReplica {
                    node: owner as u32 + 1,
                    key: name(key),
                    owner: true,
                    readable: true,
                    values,
                    context,
                }));
            }
        }
        for node in 1..=3 {
            self.events.push(HistoryEvent::Hints { node, count: 0 });
        }
    }

    fn record(&mut self, event: impl FnOnce(u64) -> HistoryEvent) {
        self.events.push(event(self.events.len() as u64));
    }
}

fn name(key: usize) -> String {
    format!("key{key}")
}

/// A seeded RNG: splitmix64 (Steele, Lea and Flood, 2014).
pub struct SplitMix64(pub u64);

impl SplitMix64 {
    pub fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % end
    }

    pub fn choose<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }
}
