//! Repeated attempts of one put into a register.
//!
//! If the coordinator of a put fails, the client does not know whether the value was stored, and
//! resends the put to another node. That node decides from the state of the remaining owners:
//!
//! ```text
//!   the value is there                 the first attempt is completed, and no dot is added
//!   the key has not changed since      the value is written again, and the first attempt is
//!   the client's context               cancelled
//!   otherwise                          the first attempt may have been applied and then replaced,
//!                                      so the put is not repeated
//! ```
//!
//! The first attempt may be on the disk of the failed node, or still on its way there. Its dot is
//! unknown, so the second attempt cancels it by its operation ID. A *cancellation* is a dot of the
//! reserved actor [`CANCELLATIONS`], whose counter is a hash of that ID. It spreads with the
//! context like any other dot, and a join drops every value whose ID is cancelled. The second
//! attempt stores its value under a derived ID.

use crate::{
    Actor, COUNTER_MAX, CausalContext, CrdtState, Dot, Operation, cell::ValueCell, dots::DotFun,
    store::ValueStore,
};

/// The actor whose dots are cancellations. No node has this ID.
pub const CANCELLATIONS: Actor = Actor::new(u32::MAX, 0);

/// The maximum number of cancellations that resent puts add to the context of a key.
const CANCELLATIONS_MAX: usize = 64;

/// The difference between the ID of a put and that of its second attempt. It is arbitrary, but far
/// from the small numbers that users choose as IDs.
const SECOND_ATTEMPT_OFFSET: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

fn second_attempt_id(operation_id: u128) -> u128 {
    operation_id.wrapping_add(SECOND_ATTEMPT_OFFSET)
}

/// Returns the counter of the dot that cancels an operation ID.
fn cancellation_counter(operation_id: u128) -> u64 {
    let hash = blake3::hash(&operation_id.to_be_bytes());
    let number = u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("32 bytes"));
    number % COUNTER_MAX + 1
}

impl CausalContext {
    /// Adds the cancellation of an operation ID. A put with this context and that ID becomes the
    /// second attempt.
    pub fn cancel(&mut self, operation_id: u128) {
        self.add_dot(&Dot { actor: CANCELLATIONS, counter: cancellation_counter(operation_id) });
    }

    /// Returns true if the context cancels any operation ID.
    pub fn has_cancellations(&self) -> bool {
        self.last_actor() == Some(CANCELLATIONS)
    }

    /// Returns true if the context cancels this ID. Only an interval of one dot is a cancellation,
    /// because a GC watermark covers all lower counters too.
    pub fn cancels(&self, operation_id: u128) -> bool {
        if !self.has_cancellations() {
            return false;
        }
        let counter = cancellation_counter(operation_id);
        self.iter().any(|interval| {
            interval.actor == CANCELLATIONS && interval.hi == counter && interval.lo == counter - 1
        })
    }

    /// Returns the ID under which a put with this context stores its value.
    pub(crate) fn attempt_id(&self, operation_id: u128) -> u128 {
        if self.cancels(operation_id) { second_attempt_id(operation_id) } else { operation_id }
    }

    /// Drops the values whose operation IDs this context cancels.
    pub(crate) fn drop_cancelled(&self, values: &mut DotFun<ValueCell>) {
        let cancelled = values.iter().filter(|(_, cell)| self.cancels(cell.operation));
        let cancelled: Vec<Dot> = cancelled.map(|(dot, _)| dot.clone()).collect();
        values.retain(|dot| !cancelled.contains(dot));
    }
}

impl ValueCell {
    /// Returns true if an attempt of this operation has written the value. The ID 0 means none.
    pub(crate) fn is_written_by(&self, operation_id: u128) -> bool {
        operation_id != 0
            && (self.operation == operation_id || self.operation == second_attempt_id(operation_id))
    }
}

impl CrdtState {
    /// Returns the dot under which an earlier attempt of a put has stored its value in a register.
    pub fn stored_attempt(&self, put: &Operation, operation_id: u128) -> Option<Dot> {
        let (ValueStore::Register(values), Operation::Put { value, .. }) = (self.store(), put)
        else {
            return None;
        };
        let is_attempt = |cell: &ValueCell| {
            cell.is_written_by(operation_id) && cell.payload.as_ref() == Some(value)
        };
        values.iter().find(|(_, cell)| is_attempt(cell)).map(|(dot, _)| dot.clone())
    }

    /// Returns true if a put with the context `observed` may be written a second time, because this
    /// register shows that its first attempt has not been applied here. That attempt, and any write
    /// that replaced it, would have removed the observed values and added a dot.
    pub fn allows_second_attempt(&self, observed: &CausalContext) -> bool {
        let ValueStore::Register(values) = self.store() else { return false };
        let context = self.context();
        let has_observed_value = values.iter().any(|(dot, _)| observed.contains(dot));
        let cancellations = context.iter().filter(|interval| interval.actor == CANCELLATIONS);
        (has_observed_value || context == observed) && cancellations.count() < CANCELLATIONS_MAX
    }
}
