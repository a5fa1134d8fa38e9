//! The oracle, which tracks causality as plain sets of writes, without dots or contexts.
//!
//! A key is a list of typed *positions*: a register has one for its values, a set has one per
//! element, and a map has one per field or element. A write acts on some positions, so the oracle
//! needs no other knowledge of kinds.

use atoll_antientropy::Dot;

/// A set of writes as a bit mask of their numbers. A history has fewer than 63 writes.
///
/// An increment adds 2 to the power of its number, so a counter's value shows which writes were
/// counted, and a double count appears as a different write.
pub type WriteSet = u64;

/// The type of a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PositionType {
    /// The set of puts that no known write has removed.
    Values,
    /// 1 if there is a live addition, otherwise 0.
    Presence,
    /// The set of increments that have not been reset.
    Count,
}

/// The action of a write on one position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PositionAction {
    /// Writes a value and removes those that the client had seen.
    Put,
    /// Adds presence, replacing the additions known to the coordinator.
    Add,
    /// Removes the writes that the client had seen, or resets those known to the coordinator.
    Remove,
    /// Increments without a session.
    Once,
    /// Increments in a session with this new total.
    Session(WriteSet),
}

/// The actions of one write, each with its position.
pub type WriteActions = Vec<(usize, PositionAction)>;

/// The writes contained in a record or message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ContainedWrites {
    /// The writes that were really joined into it.
    pub truth: WriteSet,
    /// The writes that its counters may include, since a total includes all earlier increments.
    pub counted: WriteSet,
}

impl ContainedWrites {
    pub fn join(&mut self, other: ContainedWrites) {
        self.truth |= other.truth;
        self.counted |= other.counted;
    }
}

/// All writes of a history so far.
pub struct Oracle {
    position_types: Vec<PositionType>,
    writes: Vec<OracleWrite>,
}

struct OracleWrite {
    /// The dot assigned by the scheme under test.
    dot: Dot,
    effects: Vec<PositionEffect>,
}

/// The effect of a write on one position.
struct PositionEffect {
    position: usize,
    action: PositionAction,
    /// The writes that it definitely removes.
    removes: WriteSet,
    /// The writes that it may have removed as part of a total.
    may_remove: WriteSet,
    /// The increments that it definitely includes.
    counts: WriteSet,
}

impl Oracle {
    pub fn new(position_types: Vec<PositionType>) -> Oracle {
        Oracle { position_types, writes: Vec::new() }
    }

    /// Returns the number of the next write.
    pub fn next(&self) -> usize {
        self.writes.len()
    }

    /// Records a write with an optional client context `observed` at a coordinator with `record`.
    /// Returns the writes contained in its delta.
    pub fn add(
        &mut self,
        dot: Dot,
        actions: &WriteActions,
        observed: Option<WriteSet>,
        record: ContainedWrites,
    ) -> ContainedWrites {
        let own = 1 << self.next();
        let mut contained = ContainedWrites { truth: own, counted: 0 };
        let mut effects = Vec::new();
        for &(position, action) in actions {
            let mut effect =
                PositionEffect { position, action, removes: 0, may_remove: 0, counts: 0 };
            match (action, self.position_types[position]) {
                (PositionAction::Remove, PositionType::Count) => {
                    effect.removes = self.counts(position, record.truth);
                    effect.may_remove = record.counted;
                    contained.counted |= record.counted; // counted and reset
                }
                (PositionAction::Put | PositionAction::Remove, _) => {
                    let known = || record.truth | self.removed(position, record.truth);
                    effect.removes = observed.unwrap_or_else(known);
                }
                (PositionAction::Add, _) => effect.removes = self.alive(position, record.truth),
                (PositionAction::Once, _) => {
                    effect.counts = own;
                    contained.counted |= own | record.counted;
                }
                (PositionAction::Session(total), _) => {
                    effect.counts = total;
                    contained.counted |= total;
                }
            }
            if effect.counts != 0 {
                // An increment repeats the reset that its coordinator knows.
                effect.may_remove = self.maybe_removed(position, record.truth);
            }
            effects.push(effect);
        }
        self.writes.push(OracleWrite { dot, effects });
        contained
    }

    /// Returns the lower and upper bound of each position's value for a state with these writes.
    pub fn visible(&self, contained: ContainedWrites) -> Vec<(u64, u64)> {
        let bounds_at = |(position, position_type): (usize, &PositionType)| match position_type {
            PositionType::Values => {
                (self.alive(position, contained.truth), self.alive(position, contained.truth))
            }
            PositionType::Presence => {
                let is_present = u64::from(self.alive(position, contained.truth) != 0);
                (is_present, is_present)
            }
            PositionType::Count => {
                let at_least = self.counts(position, contained.truth)
                    & !self.maybe_removed(position, contained.truth);
                let counted = self.counts(position, !0) & contained.counted;
                (at_least, counted & !self.removed(position, contained.truth))
            }
        };
        self.position_types.iter().enumerate().map(bounds_at).collect()
    }

    /// Returns true if a surviving write is neither visible nor removed by another surviving write.
    pub fn has_lost_write(&self, survived: WriteSet, visible: &[u64]) -> bool {
        self.effects(survived).any(|(number, effect)| {
            let is_visible = match (self.position_types[effect.position], effect.action) {
                (_, PositionAction::Remove) => return false,
                (PositionType::Presence, _) => visible[effect.position] != 0,
                (PositionType::Values | PositionType::Count, _) => {
                    visible[effect.position] & (1 << number) != 0
                }
            };
            let is_own = !matches!(effect.action, PositionAction::Session(_))
                || effect.counts >> number & 1 != 0;
            let removed = self.maybe_removed(effect.position, survived) & (1 << number) != 0;
            is_own && !is_visible && !removed
        })
    }

    /// Returns the writes whose dots satisfy `contains_dot`.
    pub fn claimed(&self, contains_dot: impl Fn(&Dot) -> bool) -> WriteSet {
        let claim =
            |(number, write): (usize, &OracleWrite)| u64::from(contains_dot(&write.dot)) << number;
        self.writes.iter().enumerate().map(claim).fold(0, |all, bit| all | bit)
    }

    /// Returns the puts and additions that no known write has removed.
    fn alive(&self, position: usize, known: WriteSet) -> WriteSet {
        let written = self
            .effects_at(position, known)
            .filter(|(_, effect)| {
                matches!(effect.action, PositionAction::Put | PositionAction::Add)
            })
            .fold(0, |all, (number, _)| all | 1 << number);
        written & !self.removed(position, known)
    }

    fn counts(&self, position: usize, known: WriteSet) -> WriteSet {
        self.effects_at(position, known).fold(0, |all, (_, effect)| all | effect.counts)
    }

    fn removed(&self, position: usize, known: WriteSet) -> WriteSet {
        self.effects_at(position, known).fold(0, |all, (_, effect)| all | effect.removes)
    }

    fn maybe_removed(&self, position: usize, known: WriteSet) -> WriteSet {
        self.effects_at(position, known)
            .fold(0, |all, (_, effect)| all | effect.removes | effect.may_remove)
    }

    fn effects_at(
        &self,
        position: usize,
        known: WriteSet,
    ) -> impl Iterator<Item = (usize, &PositionEffect)> {
        self.effects(known).filter(move |(_, effect)| effect.position == position)
    }

    fn effects(&self, known: WriteSet) -> impl Iterator<Item = (usize, &PositionEffect)> {
        let writes = self.writes.iter().enumerate();
        let known = writes.filter(move |(number, _)| known & (1 << number) != 0);
        known.flat_map(|(number, write)| write.effects.iter().map(move |effect| (number, effect)))
    }
}
