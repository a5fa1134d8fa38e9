//! A randomized model of recovery after a start, for one key whose owners restart on old disks.
//!
//! Messages are delayed and reordered, and outlive their senders. A disk may return to any
//! earlier copy, repeatedly. At most one owner at a time is rolled back and not yet recovered. The
//! key is an append-only list: every result must extend all results returned before its request.

use std::collections::BTreeMap;

use atoll_paxos::{Acceptor, AcceptorRecovery, Ballot, Stamp, Stamped};
use atoll_ring::{Epoch, NodeId, PartitionOwners};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

const PARTITION_EPOCH: Epoch = Epoch(1);
const STEPS: usize = 600;

/// The rule as implemented, or one deviation from it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum RecoveryRule {
    Wait,
    /// An owner stops waiting for a minority of peers.
    Serve,
    NoRecovery,
    NoPromiseTransfer,
    NoFence,
    TooFewPeers,
    /// A record that was copied during recovery counts as accepted.
    CopyIsVote,
    /// Recovering owners vote as usual, but count only in a quorum that is one larger.
    LargerQuorum,
}

#[derive(Clone, Debug, Default)]
struct AppendList(Stamp, Vec<usize>);

impl Stamped for AppendList {
    fn stamp(&self) -> Stamp {
        self.0
    }
}

#[derive(Clone)]
struct RecoveryNode {
    disk: Acceptor<AppendList>,
    copies: Vec<Acceptor<AppendList>>,
    /// Identifies the process. No part of the protocol compares two of these by age.
    process: u64,
    token: u64,
    tokens: BTreeMap<usize, u64>,
    token_changes: u64,
    recovery: AcceptorRecovery,
    synchronized: usize,
}

#[derive(Clone)]
enum RecoveryRequest {
    Announce,
    Fetch,
    Prepare(Ballot),
    Accept(AppendList),
    Read,
}

#[derive(Clone)]
struct RecoveryVote {
    from: usize,
    token: u64,
    is_recovered: bool,
    disk: Acceptor<AppendList>,
}

/// A request to one or all owners, and the votes received.
struct RecoveryRound {
    node: usize,
    process: u64,
    request: RecoveryRequest,
    token_changes: u64,
    /// The decided length of the list when the request began.
    min_len: usize,
    votes: Vec<RecoveryVote>,
    is_finished: bool,
}

enum RecoveryMessage {
    Request { round: usize, to: usize },
    Vote { round: usize, vote: RecoveryVote },
}

struct RecoveryModel {
    rule: RecoveryRule,
    rng: SmallRng,
    /// The owners, followed by one node that only coordinates reads.
    nodes: Vec<RecoveryNode>,
    owners: Vec<NodeId>,
    rounds: Vec<RecoveryRound>,
    /// Messages, and the step at which each arrives.
    network: Vec<(usize, RecoveryMessage)>,
    step: usize,
    /// The share of proposals that are delayed by up to `slow_steps`. Other messages are delayed
    /// less often.
    slow_percent: u32,
    slow_steps: usize,
    /// The owner that accepted last. It is the most likely to restart.
    last_voter: usize,
    rolled_back: Option<usize>,
    /// The longest list that was returned to a client.
    decided: Vec<usize>,
    is_violated: bool,
}

impl RecoveryModel {
    fn new(rule: RecoveryRule, n: usize, seed: u64) -> RecoveryModel {
        let owners: Vec<NodeId> = (0..).take(n).map(NodeId).collect();
        let mut recovery = AcceptorRecovery::new(owners[0], PartitionOwners::single(&owners));
        owners.iter().for_each(|owner| recovery.copied(*owner));
        let node = RecoveryNode {
            disk: Acceptor::default(),
            copies: vec![Acceptor::default()],
            process: 0,
            token: 0,
            tokens: (0..n).map(|owner| (owner, 0)).collect(),
            token_changes: 0,
            recovery,
            synchronized: n - 1,
        };
        let mut rng = SmallRng::seed_from_u64(seed);
        RecoveryModel {
            rule,
            slow_percent: rng.random_range(30..90),
            slow_steps: rng.random_range(20..200),
            last_voter: 0,
            rng,
            nodes: vec![node; n + 1],
            owners,
            rounds: Vec::new(),
            network: Vec::new(),
            step: 0,
            rolled_back: None,
            decided: Vec::new(),
            is_violated: false,
        }
    }

    fn majority(&self) -> usize {
        self.owners.len() / 2 + 1
    }

    fn is_recovered(&self, node: usize) -> bool {
        match self.rule {
            RecoveryRule::NoRecovery => true,
            RecoveryRule::Serve | RecoveryRule::TooFewPeers => {
                self.nodes[node].synchronized + 1 >= self.majority()
            }
            _ => self.nodes[node].recovery.is_complete(),
        }
    }

    fn send(&mut self, message: RecoveryMessage) {
        let (RecoveryMessage::Request { round, .. } | RecoveryMessage::Vote { round, .. }) =
            &message;
        let slow_percent = match (&self.rounds[*round].request, &message) {
            (RecoveryRequest::Accept(_), RecoveryMessage::Request { .. }) => self.slow_percent,
            _ => self.slow_percent / 8,
        };
        let longest =
            if self.rng.random_range(0..100) < slow_percent { self.slow_steps } else { 2 };
        self.network.push((self.step + self.rng.random_range(1..=longest), message));
    }

    /// Begins a round. A proposer votes first, and stops if it cannot.
    fn start_round(
        &mut self,
        node: usize,
        request: RecoveryRequest,
        min_len: usize,
        only: Option<usize>,
    ) {
        let is_proposal =
            matches!(request, RecoveryRequest::Prepare(_) | RecoveryRequest::Accept(_));
        let RecoveryNode { process, token_changes, .. } = self.nodes[node];
        let round = self.rounds.len();
        let votes = Vec::new();
        self.rounds.push(RecoveryRound {
            node,
            process,
            request,
            token_changes,
            min_len,
            votes,
            is_finished: false,
        });
        if is_proposal && node < self.owners.len() && !self.handle_request(round, node) {
            return;
        }
        for to in 0..self.owners.len() {
            if only.is_none_or(|only| only == to) && !(is_proposal && to == node) {
                self.send(RecoveryMessage::Request { round, to });
            }
        }
    }

    /// Lets an owner handle a request. Returns false if it refuses.
    fn handle_request(&mut self, round: usize, from: usize) -> bool {
        let is_recovered = self.is_recovered(from);
        let may_vote = is_recovered || self.rule == RecoveryRule::LargerQuorum;
        let (node, token) = (&mut self.nodes[from], self.rng.random());
        let responds = match &self.rounds[round].request {
            RecoveryRequest::Announce => {
                (node.token, node.token_changes) = (token, node.token_changes + 1);
                true
            }
            RecoveryRequest::Fetch => true,
            RecoveryRequest::Read => may_vote,
            RecoveryRequest::Prepare(ballot) => may_vote && node.disk.prepare(*ballot).is_ok(),
            RecoveryRequest::Accept(list) if may_vote => node.disk.accept(list).is_ok(),
            RecoveryRequest::Accept(list) => {
                node.disk.recover(list);
                false
            }
        };
        if responds {
            if matches!(self.rounds[round].request, RecoveryRequest::Accept(_)) {
                self.last_voter = from;
            }
            let vote =
                RecoveryVote { from, token: node.token, is_recovered, disk: node.disk.clone() };
            self.send(RecoveryMessage::Vote { round, vote });
        }
        responds
    }

    fn observe(&mut self, node: usize, from: usize, token: u64) {
        let node = &mut self.nodes[node];
        node.token_changes += u64::from(node.tokens.insert(from, token) != Some(token));
    }

    fn is_quorum<'a>(&self, votes: impl Iterator<Item = &'a RecoveryVote> + Clone) -> bool {
        votes.clone().count() > self.majority()
            || votes.filter(|vote| vote.is_recovered).count() >= self.majority()
    }

    fn count_vote(&mut self, index: usize, vote: RecoveryVote) {
        let RecoveryRound { node, process, min_len, is_finished, .. } = self.rounds[index];
        if is_finished || self.nodes[node].process != process {
            return;
        }
        let request = self.rounds[index].request.clone();
        if matches!(request, RecoveryRequest::Announce | RecoveryRequest::Fetch) {
            return self.synchronize(node, &request, &vote);
        }
        self.observe(node, vote.from, vote.token);
        self.rounds[index].votes.push(vote);
        let RecoveryRound { votes, token_changes, .. } = &self.rounds[index];
        let is_fenced = *token_changes != self.nodes[node].token_changes;
        if (is_fenced && self.rule != RecoveryRule::NoFence) || !self.is_quorum(votes.iter()) {
            return;
        }
        let records = votes.iter().map(|vote| vote.disk.record());
        let newest = records.max_by_key(|list| list.0).expect("a quorum").clone();
        let holds = |vote: &&RecoveryVote| {
            vote.disk.record().0 == newest.0
                && (!vote.disk.is_copy() || self.rule == RecoveryRule::CopyIsVote)
        };
        match request {
            RecoveryRequest::Prepare(ballot) => {
                let list = AppendList(Stamp { ballot, step: 0 }, [newest.1, vec![index]].concat());
                self.start_round(node, RecoveryRequest::Accept(list), min_len, None);
            }
            RecoveryRequest::Accept(list) => self.decide(list.1, min_len),
            _ if self.is_quorum(votes.iter().filter(holds)) => self.decide(newest.1, min_len),
            _ => self.start_round(node, RecoveryRequest::Accept(newest), min_len, None),
        }
        self.rounds[index].is_finished = true;
    }

    fn synchronize(&mut self, index: usize, request: &RecoveryRequest, vote: &RecoveryVote) {
        let node = &mut self.nodes[index];
        if let RecoveryRequest::Announce = request {
            let min_ballot = Ballot::after_round(PARTITION_EPOCH, vote.disk.promised().round);
            if self.rule != RecoveryRule::NoPromiseTransfer && min_ballot.round > 0 {
                let _ = node.disk.prepare(min_ballot); // rejected if a higher ballot was promised
            }
            return self.start_round(index, RecoveryRequest::Fetch, 0, Some(vote.from));
        }
        node.disk.recover(vote.disk.record());
        node.recovery.copied(self.owners[vote.from]);
        node.synchronized += 1;
        if node.recovery.is_complete() && self.rolled_back == Some(index) {
            self.rolled_back = None;
        }
    }

    fn decide(&mut self, list: Vec<usize>, min_len: usize) {
        let is_consistent = list.starts_with(&self.decided) || self.decided.starts_with(&list);
        self.is_violated |= !is_consistent || list.len() < min_len;
        if list.len() > self.decided.len() {
            self.decided = list;
        }
    }

    fn restart(&mut self, index: usize, may_roll_back: bool) {
        let node = &mut self.nodes[index];
        if may_roll_back && self.rolled_back.is_none_or(|other| other == index) {
            node.disk = node.copies[self.rng.random_range(0..node.copies.len())].clone();
            self.rolled_back = Some(index);
        }
        (node.process, node.token, node.synchronized) = (self.rng.random(), self.rng.random(), 0);
        node.tokens.clear();
        node.recovery =
            AcceptorRecovery::new(self.owners[index], PartitionOwners::single(&self.owners));
        for peer in (0..self.owners.len()).filter(|peer| *peer != index) {
            self.start_round(index, RecoveryRequest::Announce, 0, Some(peer));
        }
    }

    fn run(mut self, has_rollbacks: bool) -> RecoveryModel {
        let n = self.owners.len();
        while self.step < STEPS && !self.is_violated {
            self.step += 1;
            let step = self.step;
            for (_, message) in
                self.network.extract_if(.., |(at, _)| *at <= step).collect::<Vec<_>>()
            {
                match message {
                    RecoveryMessage::Request { round, to } => drop(self.handle_request(round, to)),
                    RecoveryMessage::Vote { round, vote } => self.count_vote(round, vote),
                }
            }
            let (owner, min_len) = (self.rng.random_range(0..n), self.decided.len());
            match self.rng.random_range(0..100) {
                0 => self.restart(owner, has_rollbacks),
                1..4 => self.restart(self.last_voter, has_rollbacks),
                4 => {
                    let node = &mut self.nodes[owner];
                    node.copies.push(node.disk.clone());
                }
                5..13 => {
                    let node = &self.nodes[owner];
                    let ballot = Ballot::above(
                        node.disk.promised(),
                        PARTITION_EPOCH,
                        self.owners[owner],
                        node.process,
                    );
                    self.start_round(owner, RecoveryRequest::Prepare(ballot), min_len, None);
                }
                13..40 => self.start_round(n, RecoveryRequest::Read, min_len, None),
                // a heartbeat
                _ => (0..=n).for_each(|node| self.observe(node, owner, self.nodes[owner].token)),
            }
        }
        self
    }
}

fn assert_safe(rule: RecoveryRule, has_rollbacks: bool) {
    for n in [3, 5] {
        let mut decided = 0;
        for seed in 0..SAFE_SEEDS {
            let model = RecoveryModel::new(rule, n, seed).run(has_rollbacks);
            assert!(!model.is_violated, "{rule:?}, N={n}, seed {seed}");
            decided += model.decided.len() as u64;
        }
        assert!(decided > 2 * SAFE_SEEDS, "N={n}: only {decided} writes succeeded");
    }
}

fn assert_unsafe(rule: RecoveryRule, n: usize) {
    let seed =
        (0..UNSAFE_SEEDS).find(|seed| RecoveryModel::new(rule, n, *seed).run(true).is_violated);
    println!("{rule:?}, N={n}: first violation in seed {seed:?}");
    assert!(seed.is_some(), "{rule:?}, N={n}: no violation");
}

const SAFE_SEEDS: u64 = 1500;
const UNSAFE_SEEDS: u64 = 20_000;

/// A rollback cannot cause two decisions.
#[test]
fn wait_is_safe_with_rollbacks() {
    assert_safe(RecoveryRule::Wait, true);
}

#[test]
fn serve_is_safe_only_without_rollbacks() {
    assert_safe(RecoveryRule::Serve, false);
    assert_unsafe(RecoveryRule::Serve, 3);
}

#[test]
fn voting_without_recovery_is_unsafe() {
    assert_unsafe(RecoveryRule::NoRecovery, 3);
}

#[test]
fn recovery_without_promises_is_unsafe() {
    assert_unsafe(RecoveryRule::NoPromiseTransfer, 3);
}

#[test]
fn counting_a_vote_of_a_previous_process_is_unsafe() {
    assert_unsafe(RecoveryRule::NoFence, 3);
}

#[test]
fn recovery_from_two_of_four_peers_is_unsafe() {
    assert_unsafe(RecoveryRule::TooFewPeers, 5);
}

#[test]
fn counting_a_copied_record_as_accepted_is_unsafe() {
    assert_unsafe(RecoveryRule::CopyIsVote, 3);
}

#[test]
fn larger_quorum_with_recovering_owners_is_unsafe() {
    assert_unsafe(RecoveryRule::LargerQuorum, 3);
}
