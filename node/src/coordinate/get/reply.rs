//! What the client of a read hears: what was found, or why too few have answered.

use std::borrow::Cow;

use atoll_antientropy::{Dot, Floor, Replica, State};
use atoll_ring::{NodeId, OwnerSet};
use atoll_wire::{Effect, ErrorCode, Failure, Found, Outcome, Receipt, Repair, ReplicaReport};
use bytes::Bytes;

use super::{Read, Who, encoded};
use crate::coordinate::{LEFT_BEHIND, response_tracker::BOTH_SETS};

impl Read {
    /// Owners whose answer is not this state, and those whose record is damaged. A hint is not improved.
    pub(super) fn behind(&self, state: &Bytes) -> Vec<NodeId> {
        let answered = self.answers.iter().filter(|(_, answer)| answer.state != state);
        let behind = answered.filter_map(|(who, _)| match who {
            Who::Owner(owner) => Some(*owner),
            Who::StandIn(..) => None,
        });
        let damaged = self.reports.iter().filter(|report| {
            let owner = report.stands_in_for.is_none();
            owner && report.outcome == Outcome::Corrupt && !self.repaired.contains(&report.node)
        });
        let damaged = damaged.map(|report| NodeId(report.node));
        match state.is_empty() {
            true => Vec::new(), // nothing was found that anybody could lack
            false => behind.chain(damaged).collect(),
        }
    }

    /// Joins what came, answers, and mends in the background whoever was behind.
    pub(super) fn found(mut self, joined: Replica) -> Found {
        let state = match &self.answers[..] {
            // the usual case: nothing was joined, so nothing has to be encoded
            [(_, first), rest @ ..] if rest.iter().all(|(_, other)| other == first) => {
                first.state.clone()
            }
            _ => encoded(&joined.state),
        };
        let behind = self.behind(&state);
        let was_behind = self.answers.iter().filter(|(_, answer)| answer.state != state);
        let was_behind: Vec<u32> = was_behind.map(|(who, _)| who.node().0).collect();
        for report in &mut self.reports {
            let was_behind =
                was_behind.contains(&report.node) || self.repaired.contains(&report.node);
            if was_behind && report.outcome == Outcome::Current {
                report.outcome = Outcome::Behind;
            }
        }
        let unfinished = !behind.is_empty() || !self.asked.is_empty();
        let room = match self.reader.repair != Repair::None && unfinished {
            true => self.coordinator.room_to_mend(),
            false => None,
        };
        if room.is_some() {
            self.repaired.extend(behind.iter().map(|owner| owner.0));
        }
        let receipt = match room.is_some() {
            true => self.receipt(),
            false => {
                let replicas = std::mem::take(&mut self.reports); // nobody goes on with them
                Receipt { replicas, ..self.receipt() }
            }
        };

        let reading = joined.state.read(self.coordinator.clock.wall_ms());
        let alive: Vec<Dot> = joined.state.values().map(|(dot, _)| dot.clone()).collect();
        // a session goes on knowing what only floors remember by now, in one interval per actor
        let mut known = Cow::Borrowed(joined.state.context());
        if !known.covers(&self.reader.to_know) {
            let collected = Floor::above(&self.reader.to_know.without(&known));
            known.to_mut().join(collected.context());
        }
        let found = Found {
            context: self.place.seal(&self.coordinator.cluster, &known, &alive),
            receipt,
            reading: reading.encode().into(),
        };
        if let Some(room) = room {
            let coordinator = self.coordinator.clone();
            coordinator.tasks.spawn_in(self.place.scope(), async move {
                self.mend(joined, behind).await;
                drop(room);
            });
        }
        found
    }

    /// The join of all answers. Equal bytes are equal states, so they are decoded once.
    pub(super) fn joined(&self) -> Result<Replica, Failure> {
        let mut joined: Option<Replica> = None;
        for (index, (who, answer)) in self.answers.iter().enumerate() {
            let seen_before = self.answers[..index].iter().any(|(_, earlier)| earlier == answer);
            if seen_before {
                continue;
            }
            let own = self.own.as_ref().filter(|own| own.bytes == answer.state);
            let state = match own {
                Some(own) => own.state.clone(),
                None if answer.state.is_empty() => State::unknown(self.place.kind),
                None => {
                    self.coordinator.replica.decoded(self.place.bucket, &answer.state).ok_or_else(
                        || {
                            let detail =
                                format!("{} sent bytes that are no state of the key", who.node());
                            Failure::refused(ErrorCode::Internal, detail)
                        },
                    )?
                }
            };
            let theirs = Replica { state, floor: answer.floor.clone() };
            match &mut joined {
                Some(joined) => joined.join(theirs),
                None => joined = Some(theirs),
            }
        }
        Ok(joined.unwrap_or_else(|| State::unknown(self.place.kind).into()))
    }

    pub(super) fn receipt(&self) -> Receipt {
        Receipt {
            epoch: self.place.epoch(),
            coordinator: self.coordinator.cluster.id.0,
            n: self.reader.quorum.n(),
            needed: self.reader.quorum.r(),
            owners_needed: self.reader.quorum.pr(),
            durable_needed: 0,
            replicas: self.reports.clone(),
            hinted: Vec::new(),
            unhinted: Vec::new(),
            repaired: self.repaired.clone(),
            trace: None,
            agreed: None,
        }
    }

    /// Whether no owner has an undamaged record: then "not found" would be a lie, and asking again is of no use.
    fn all_damaged(&self) -> Option<Failure> {
        let owners = || self.reports.iter().filter(|report| report.stands_in_for.is_none());
        let damaged = |report: &ReplicaReport| report.outcome == Outcome::Corrupt;
        let none_counts =
            owners().all(|report| damaged(report) || report.outcome == Outcome::InDoubt);
        if self.reader.quorum.n() < self.place.bucket_n() || !none_counts || !self.damaged {
            return None;
        }
        let partition = self.place.partition.0;
        let detail = format!(
            "every copy of this key is damaged. `atoll debug dump {partition} --node NODE` shows what is left of it, and \
             `atoll repair run {partition} --accept-loss` takes that for the truth"
        );
        Some(Failure {
            needed: self.reader.quorum.r(),
            receipt: Some(Box::new(self.receipt())),
            ..Failure::refused(ErrorCode::Corrupt, detail)
        })
    }

    /// Nobody who could be asked knows all that the session has seen.
    pub(super) fn knows_too_little(&self) -> Failure {
        let missing = self.reader.to_know.without(&self.known);
        let heard: Vec<String> =
            self.answers.iter().map(|(who, _)| who.node().to_string()).collect();
        let detail = format!(
            "the session has seen {missing} of this key, and nobody who could be asked knows it by now ({}). What is missing is \
             on nodes that are out of reach, or was acknowledged with --dw below -w and lost in a crash: wait, `atoll status` \
             shows who is away; or begin a new session, which may then read backwards",
            heard.join(", ")
        );
        Failure {
            got: self.tally.acks(),
            needed: self.reader.quorum.r(),
            receipt: Some(Box::new(self.receipt())),
            ..Failure::refused(ErrorCode::SessionNotSatisfied, detail)
        }
    }

    /// Which answers did not count because of doubt, and what to do about it; for the words of an error.
    fn doubters(&self) -> String {
        let named = |nodes: &mut dyn Iterator<Item = NodeId>| {
            nodes.map(|node| node.to_string()).collect::<Vec<_>>().join(" and ")
        };
        let with = |outcomes: &[Outcome]| {
            let reports = self.reports.iter().filter(|report| outcomes.contains(&report.outcome));
            reports.map(|report| NodeId(report.node)).collect::<Vec<_>>()
        };
        let (in_doubt, away) = (with(&[Outcome::InDoubt]), with(&[Outcome::Down, Outcome::Silent]));
        let (unheard, forgetful): (Vec<NodeId>, Vec<NodeId>) =
            in_doubt.into_iter().partition(|node| self.unheard.contains(node));
        let (is_one, unheard) = (forgetful.len() == 1, named(&mut unheard.into_iter()));
        let forgetful = named(&mut forgetful.into_iter());
        let mut words = String::new();
        if !unheard.is_empty() {
            words += &match self.unheard.contains(&self.coordinator.cluster.id) {
                true => format!("; {}", self.coordinator.replica.lifecycle.recovery.explain()),
                false => format!(
                    "; {unheard}: not synchronized with enough replicas since the start, so the \
                     answer does not count (`atoll status` shows which are missing)"
                ),
            };
        }
        if !forgetful.is_empty() {
            words += &match is_one {
                true => format!(
                    "; {forgetful} has lost data, and its answer does not count until it was compared with the other owners: wait, \
                     `atoll repair status` shows how far it is"
                ),
                false => format!(
                    "; {forgetful} have lost data, and their answers do not count until they were compared with the other owners: \
                     wait, `atoll repair status` shows how far they are"
                ),
            };
        }
        if !words.is_empty() && !away.is_empty() {
            words += &format!(
                ". That needs {}: start it, with an empty data directory if need be, or let a new node take its place (`atoll \
                 cluster token`, then `leave --dead`)",
                named(&mut away.into_iter())
            );
        }
        words
    }

    pub(super) fn not_met(mut self, code: ErrorCode) -> Failure {
        if code == ErrorCode::DeadlinePassed {
            for report in &mut self.reports {
                if report.outcome == Outcome::Pending {
                    report.outcome = Outcome::Silent;
                }
            }
        }
        if let Some(failure) = self.all_damaged() {
            return failure;
        }
        let acked = |set: &OwnerSet| {
            let acks = set.iter().filter(|owner| self.tally.has_acked(**owner)).count();
            u8::try_from(acks).expect("a partition has at most 16 owners")
        };
        let got = self.sets.iter().map(acked).min().unwrap_or(0);
        let both = if self.sets.len() > 1 { BOTH_SETS } else { "" };
        let answered = |owner: &&NodeId| {
            self.reports.iter().any(|report| {
                let own = report.node == owner.0 && report.stands_in_for.is_none();
                own && report.outcome == Outcome::Current
            })
        };
        let owners = self.sets.iter().map(|set| set.iter().filter(answered).count());
        let of_owners = match (self.reader.quorum.sloppy(), self.reader.quorum.pr()) {
            (true, pr @ 1..) => {
                format!(", {} of {pr} from owners (--pr)", owners.min().unwrap_or(0))
            }
            (true, 0) | (false, _) => String::new(),
        };
        let when = match code {
            ErrorCode::DeadlinePassed => "in time",
            ErrorCode::StaleView => LEFT_BEHIND,
            _ => "and no more can come",
        };
        Failure {
            code,
            effect: Effect::NotApplied,
            got,
            needed: self.reader.quorum.r(),
            retry_after_ms: 0,
            detail: format!(
                "{got} of {} answers {when}{of_owners}{both}{}",
                self.reader.quorum.r(),
                self.doubters()
            ),
            receipt: Some(Box::new(self.receipt())),
        }
    }
}
