//! A randomized model of hosts that run [`decide`] under crashes, wipes, loss and partitions.
//!
//! Each step performs one query or one decision of one host, so the answers in a survey are from
//! different moments. Every property is also checked against a weakened protocol, which must
//! violate it.

use std::collections::BTreeSet;

use atoll_ring::{Address, ClusterId, NodeId};
use atoll_transport::rng::SeededRng;

use super::{Answer, Candidate, Contact, Host, Parameters, Proposal, Step, Survey, Ticket, decide};

const HOSTS: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Weakness {
    None,
    /// Silent hosts are left out of the founders.
    IgnoresSilence,
    /// A host founds the cluster as soon as it has promised it.
    FoundsAtOnce,
    /// A restart forgets the promise.
    ForgetsPromise,
    /// A promise is never withdrawn.
    NeverWithdraws,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scenario {
    /// Hosts 0 to 2 are listed everywhere, in different ways, and disks are wiped.
    Wipes,
    /// At each start, a host lists itself and at least two others. No disk is wiped.
    ChangingLists,
}

#[derive(Default)]
struct Machine {
    member_of: Option<ClusterId>,
    promise: Option<(Ticket, Proposal)>,
    is_up: bool,
    side: bool,
    process: Option<(Candidate, Survey)>,
}

struct World {
    machines: [Machine; HOSTS],
    rng: SeededRng,
    scenario: Scenario,
    weakness: Weakness,
    has_faults: bool,
    serial: u128,
    /// The hosts that have promised each cluster.
    promised: BTreeSet<(ClusterId, Address)>,
}

fn address(index: usize) -> Address {
    ([127, 0, 0, 1], u16::try_from(index).unwrap() + 1).into()
}

impl World {
    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.rng.below(bound as u64)).unwrap()
    }

    fn unique(&mut self) -> u128 {
        self.serial += 1;
        self.serial
    }

    fn start(&mut self, index: usize) {
        let mut join: BTreeSet<usize> = (0..3).collect();
        if self.scenario == Scenario::Wipes && self.below(2) == 0 {
            join.remove(&index);
        } else if self.scenario == Scenario::ChangingLists && self.has_faults {
            join = BTreeSet::from([index]);
            while join.len() < 3 {
                join.insert(self.below(HOSTS));
            }
            // Usually list a fixed trio, or hardly any cluster would be founded.
            if self.below(8) != 0 {
                let first = index.saturating_sub(self.below(3)).min(HOSTS - 3);
                join = (first..first + 3).collect();
            }
        }
        if self.weakness == Weakness::ForgetsPromise {
            self.machines[index].promise = None;
        }
        let (ticket, promise) = self.machines[index].promise.clone().unzip();
        let (ticket, address) = (ticket.unwrap_or_else(|| self.unique()), address(index));
        let (wildcard, version) = (ClusterId([0; 16]), String::new());
        let expect = if self.scenario == Scenario::Wipes { 1 } else { 3 };
        let zone = "z1".into();
        let candidate = Candidate {
            host: Host {
                ticket,
                node: None,
                address,
                client_address: None,
                datacenter: None,
                zone,
                weight: 1,
            },
            parameters: Some(Parameters {
                expect,
                replicas: None,
                partitions: 8,
                wildcard,
                version,
            }),
            join: join.into_iter().map(self::address).collect(),
            founders: Vec::new(),
            promise,
            known: None,
        };
        let machine = &mut self.machines[index];
        machine.is_up = true;
        machine.process = machine.member_of.is_none().then(|| (candidate, Survey::default()));
    }

    fn query(&mut self, from: usize, to: &Address) -> Answer {
        let is_lost = self.has_faults && self.below(20) == 0;
        let target = &self.machines[usize::from(to.port()) - 1];
        let mut answer = Answer::default();
        if is_lost || !target.is_up || target.side != self.machines[from].side {
            answer.failure = (self.weakness != Weakness::IgnoresSilence).then(|| "silent".into());
        } else if let Some(cluster) = target.member_of {
            answer.members.push(Contact { cluster, address: to.clone() });
        } else {
            answer.candidates.extend(target.process.iter().map(|(other, _)| other.clone()));
        }
        answer
    }

    fn advance(&mut self, index: usize) -> Result<(), String> {
        let Some((mut me, mut survey)) = self.machines[index].process.take() else { return Ok(()) };
        let pending = survey.pending(&me);
        if !pending.is_empty() {
            let to = &pending[self.below(pending.len())];
            survey.0.insert(to.clone(), self.query(index, to));
            self.machines[index].process = Some((me, survey));
            return Ok(());
        }
        let fresh = self.unique();
        let mut step = decide(&me, &survey, Some(ClusterId(fresh.to_be_bytes())));
        if let (Weakness::FoundsAtOnce, Step::Promise(proposal)) = (self.weakness, &step) {
            self.machines[index].member_of = Some(proposal.cluster);
            return Ok(());
        }
        if self.weakness == Weakness::NeverWithdraws && step == Step::Withdraw {
            step = Step::Wait { reason: String::new(), founders: Vec::new() };
        }
        let machine = &mut self.machines[index];
        match step {
            Step::Wait { founders, .. } => me.founders = founders,
            Step::Promise(proposal) => {
                self.promised.insert((proposal.cluster, address(index)));
                machine.promise = Some((me.host.ticket, proposal.clone()));
                me.promise = Some(proposal);
            }
            Step::Withdraw => (machine.promise, me.promise, me.host.ticket) = (None, None, fresh),
            Step::Found(Proposal { cluster, founders, .. }) => {
                machine.member_of = Some(cluster);
                let has_promised =
                    |host: &Host| self.promised.contains(&(cluster, host.address.clone()));
                return founders
                    .iter()
                    .all(has_promised)
                    .then_some(())
                    .ok_or("not unanimous".into());
            }
            Step::Enter(contact) => {
                machine.member_of = Some(contact.cluster);
                return Ok(());
            }
        }
        machine.process = Some((me, Survey::default()));
        Ok(())
    }

    /// Hosts that no list names cannot prevent a second cluster once all listed hosts are wiped.
    /// That case is detected later, so it is excluded here.
    fn clusters(&self) -> BTreeSet<ClusterId> {
        let listed = if self.scenario == Scenario::Wipes { 3 } else { HOSTS };
        self.machines[..listed].iter().filter_map(|machine| machine.member_of).collect()
    }

    fn step(&mut self) -> Result<(), String> {
        let (index, choice) = (self.below(HOSTS), self.below(100));
        let side = self.below(4) == 0;
        let machine = &mut self.machines[index];
        // Faults are aimed at the short time between the promise and the end of the founding.
        let is_critical = machine.promise.is_some() || machine.member_of.is_some();
        match choice {
            _ if !machine.is_up && (choice < 10 || !self.has_faults) => self.start(index),
            _ if !self.has_faults => self.advance(index)?,
            10 => machine.side = side,
            11..=14 => machine.side = false,
            15..=22 if choice == 15 || is_critical => {
                (machine.is_up, machine.process) = (false, None)
            }
            23..=26 if is_critical && self.scenario == Scenario::Wipes => {
                *machine = Machine::default();
            }
            _ => self.advance(index)?,
        }
        if self.clusters().len() > 1 { Err("two clusters".into()) } else { Ok(()) }
    }
}

/// Runs one history. Returns whether a cluster was founded while faults were injected.
fn run(seed: u64, scenario: Scenario, weakness: Weakness) -> Result<bool, String> {
    let mut world = World {
        machines: Default::default(),
        rng: SeededRng::from_seed(seed),
        scenario,
        weakness,
        has_faults: true,
        serial: 0,
        promised: BTreeSet::new(),
    };
    let mut was_founded = false;
    for _ in 0..600 {
        world.step()?;
        was_founded |= !world.clusters().is_empty();
    }
    // The operator restarts every host with the list of hosts 0 to 2.
    world.has_faults = false;
    for machine in &mut world.machines {
        (machine.is_up, machine.side, machine.process) = (false, false, None);
    }
    for _ in 0..3000 {
        world.step()?;
        if world.machines.iter().all(|m| m.member_of.is_some()) {
            return Ok(was_founded);
        }
    }
    Err("stuck".into())
}

fn histories() -> u64 {
    std::env::var("ATOLL_HISTORIES").map_or(100, |count| count.parse().unwrap())
}

#[test]
fn no_history_forms_two_clusters_or_gets_stuck() {
    for scenario in [Scenario::Wipes, Scenario::ChangingLists] {
        let mut founded = 0;
        for seed in 0..histories() {
            let outcome = run(seed, scenario, Weakness::None);
            founded += u64::from(outcome.unwrap_or_else(|e| panic!("{scenario:?}, {seed}: {e}")));
        }
        assert!(founded >= histories() / 10, "{scenario:?}: only {founded} founded under faults");
    }
}

#[test]
fn weakened_protocols_fail() {
    for (weakness, scenario, expected) in [
        (Weakness::IgnoresSilence, Scenario::Wipes, "two clusters"),
        (Weakness::FoundsAtOnce, Scenario::ChangingLists, "two clusters"),
        (Weakness::ForgetsPromise, Scenario::ChangingLists, "two clusters"),
        (Weakness::NeverWithdraws, Scenario::Wipes, "stuck"),
    ] {
        let seed = (0..20_000).find(|seed| run(*seed, scenario, weakness) == Err(expected.into()));
        println!("{weakness:?}: seed {seed:?}");
        assert!(seed.is_some(), "{weakness:?} was not detected");
    }
}

fn candidate(index: usize, join: &[usize]) -> Candidate {
    let (wildcard, version, zone) = (ClusterId([0; 16]), String::new(), "z1".into());
    let (ticket, address) = (index as u128, address(index));
    Candidate {
        host: Host {
            ticket,
            node: None,
            address,
            client_address: None,
            datacenter: None,
            zone,
            weight: 1,
        },
        parameters: Some(Parameters {
            expect: 2,
            replicas: None,
            partitions: 8,
            wildcard,
            version,
        }),
        join: join.iter().copied().map(self::address).collect(),
        founders: vec![0, 1],
        promise: None,
        known: None,
    }
}

#[test]
fn each_obstacle_prevents_a_proposal_and_is_named() {
    fn contact() -> Option<Contact> {
        Some(Contact { cluster: ClusterId([1; 16]), address: address(4) })
    }
    type Change = fn(&mut Candidate, &mut Candidate);
    let outcome = |change: Change| {
        let (mut me, mut other) = (candidate(0, &[1]), candidate(1, &[0]));
        change(&mut me, &mut other);
        let answer = Answer { candidates: vec![other], ..Answer::default() };
        decide(&me, &Survey([(address(1), answer)].into()), Some(ClusterId([2; 16])))
    };
    assert!(matches!(outcome(|_, _| {}), Step::Promise(_)));
    let cases: [(Change, &str); 8] = [
        (|me, _| me.parameters = None, "waiting for a member of the cluster"),
        (|me, _| me.known = contact(), "waiting for a member of cluster 0101"),
        (|_, other| other.known = contact(), "waits for an existing cluster"),
        (|_, other| other.parameters.as_mut().unwrap().partitions = 16, "differs"),
        (|_, other| other.host.address = address(0), "several hosts advertise"),
        (|_, other| other.join.push(address(2)), "waiting for 127.0.0.1:3"),
        (|me, other| [me.host.node, other.host.node] = [Some(NodeId(7)); 2], "the ID n7"),
        (|me, _| me.join.clear(), "leads to only 1"),
    ];
    for (change, expected) in cases {
        let step = outcome(change);
        assert!(
            matches!(&step, Step::Wait { reason, .. } if reason.contains(expected)),
            "{step:?}"
        );
    }
}
