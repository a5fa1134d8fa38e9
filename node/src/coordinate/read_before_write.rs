//! Read before write: what a coordinator must know of a key before it may change it.
//!
//! Mostly nothing: a put says with its context what it replaces, an addition replaces nothing that it has to know. But who
//! takes something away must know what it is. Without a context the owners are read first, strictly and enough of them that
//! every write acknowledged at the same `w` is seen, and what was found goes; if so many cannot be reached nothing happens.
//! With a context, and in a session, the own copy must know all that the client has seen: if it does not, others are asked
//! until it does.

use atoll_antientropy::{Context, Kind, Operation, Replica};
use atoll_ring::{Level, Quorum, QuorumRequest};
use atoll_wire::{Deed, ErrorCode, Failure, Repair};

use super::{
    get::{Reader, read_state},
    write::Planned,
};

/// What is known beside the own copy when the key's turn comes.
#[derive(Default)]
pub(super) struct PriorRead {
    /// What others hold, if they were asked.
    pub(super) others: Option<Replica>,
    /// What the change may take away; none = all that is known by then.
    pub(super) seen: Option<Context>,
    /// What the writer's session has seen: whoever takes in the change shall know that too.
    pub(super) after: Context,
    /// What the own copy knows together with the others. If it is damaged, that shows only when the key's turn comes.
    pub(super) to_know: Context,
}

impl Planned<'_> {
    /// Looks as far as the change asks for.
    pub(super) async fn read_before(&self) -> Result<PriorRead, Failure> {
        if self.change.expired_by_ms.is_some() {
            return Ok(PriorRead::default());
        }
        let (operation, kind) = (&self.change.operation, self.place.kind);
        let takes_away = operation.takes_away(kind);
        let after = self.session.clone().unwrap_or_default();
        let mut to_know = after.clone();
        if self.context.is_empty() && takes_away {
            let found = self.read_enough(to_know.clone()).await?;
            self.coordinator.traces.note(self.due, Deed::ReadFirst);
            return Ok(PriorRead {
                seen: Some(found.state.context().clone()),
                others: Some(found),
                after,
                to_know,
            });
        }
        // of two values that go by time the later one must be the one that had seen the other
        let by_time = operation.goes_by_time(kind);
        if by_time || (takes_away && !by_context_alone(operation, kind)) {
            to_know.join(&self.context);
        }
        let others = self.read_beyond(&to_know).await?;
        if others.is_some() {
            self.coordinator.traces.note(self.due, Deed::ReadFirst);
        }
        let seen = (!self.context.is_empty()).then(|| self.context.clone());
        Ok(PriorRead { others, seen, after, to_know })
    }

    /// Reads so many owners that every write acknowledged by `w` of them is seen.
    async fn read_enough(&self, to_know: Context) -> Result<Replica, Failure> {
        let (n, w) = (self.quorum.n(), self.quorum.w());
        let r = Level::Count(self.quorum.r().max(n - w + 1));
        let quorum = self.read_quorum(r, false)?;
        let reader = Reader { quorum, repair: Repair::Async, in_session: false, to_know };
        let found = Box::pin(read_state(self.coordinator, &self.place, reader, self.due)).await;
        let found = found.map_err(before_the_removal)?;
        // as of 1970, when nothing had expired: what nobody is shown any more still takes room, and can be deleted
        if matches!(self.change.operation, Operation::Clear) && !found.state.has_value(0) {
            let detail = "the key has no value, so there is nothing to delete";
            return Err(Failure::refused(ErrorCode::NothingThere, detail));
        }
        Ok(found)
    }

    /// Asks others if the own copy does not know all of this.
    async fn read_beyond(&self, to_know: &Context) -> Result<Option<Replica>, Failure> {
        if !self.returns_damaged_copy() {
            if to_know.is_empty() {
                return Ok(None);
            }
            let missing = to_know.without(&self.own_context()?);
            if missing.is_empty() || self.own_floor().held.context().covers(&missing) {
                return Ok(None);
            }
        }
        let quorum = self.read_quorum(Level::Count(1), self.quorum.sloppy())?;
        let to_know = to_know.clone();
        let reader = Reader { quorum, repair: Repair::None, in_session: false, to_know };
        let read =
            Box::pin(read_state(self.coordinator, &self.place, reader, self.due)).await.map(Some);
        read.map_err(|failure| Failure {
            detail: format!("nothing was changed: {}", failure.detail),
            ..failure
        })
    }

    /// Returns true if the reply would show the client a copy that may have lost data, such as a
    /// counter that starts again from zero.
    pub(super) fn returns_damaged_copy(&self) -> bool {
        self.change.request.returning && self.coordinator.replica.quarantine.covers(&self.place.row)
    }

    fn read_quorum(&self, r: Level, sloppy: bool) -> Result<Quorum, Failure> {
        let (n, r, sloppy) = (Some(self.quorum.n()), Some(r), Some(sloppy));
        super::quorum(&QuorumRequest { n, r, sloppy, ..QuorumRequest::default() }, &self.place)
    }
}

/// Whether the context says all there is to say: what lies under dots and goes as a whole.
fn by_context_alone(operation: &Operation, kind: Kind) -> bool {
    let whole = matches!(operation, Operation::Clear | Operation::Disable);
    whole && matches!(kind, Kind::Register | Kind::Set | Kind::Flag)
}

/// The words of a strict read that failed before anything was taken away.
fn before_the_removal(failure: Failure) -> Failure {
    let detail = format!(
        "nothing was changed: the read before the change failed: {}. With a context (`atoll get KEY -o json` shows it) it \
         is not needed",
        failure.detail
    );
    Failure { detail, ..failure }
}
