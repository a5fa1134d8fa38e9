//! A builder for handwritten register histories.

use atoll_check::{
    FailureEffect, HistoryDot, HistoryEvent, Levels, Op, RegisterOperation, RegisterReplica,
    RegisterReply, ValueId,
};

/// A strict, durable quorum of two out of three owners.
pub const QUORUM: Levels = Levels { n: 3, need: 2, owners: 2, durable: 2, ..Levels::NONE };
/// One of three owners.
pub const ONE: Levels = Levels { n: 3, need: 1, owners: 1, durable: 1, ..Levels::NONE };
/// A sloppy quorum of two out of three.
pub const SLOPPY: Levels = Levels { n: 3, need: 2, owners: 0, durable: 2, ..Levels::NONE };

/// Returns dot `counter` of node 1.
pub fn dot(counter: u64) -> HistoryDot {
    (1, 1, counter)
}

/// Builds a history of the key `a`.
#[derive(Default)]
pub struct HistoryBuilder {
    pub events: Vec<HistoryEvent>,
    pub last: Op,
    pub levels: Option<Levels>,
}

impl HistoryBuilder {
    /// Sets the levels of the following operations. The default is [`QUORUM`].
    pub fn set_levels(&mut self, levels: Levels) -> &mut Self {
        self.levels = Some(levels);
        self
    }

    pub fn begin(
        &mut self,
        session: u32,
        operation: RegisterOperation,
        context_from: Option<Op>,
    ) -> Op {
        self.last += 1;
        self.events.push(HistoryEvent::Begin {
            op: self.last,
            at_us: self.events.len() as u64,
            session,
            key: "a".into(),
            operation,
            context_from,
            levels: self.levels.unwrap_or(QUORUM),
        });
        self.last
    }

    pub fn end(&mut self, op: Op, reply: RegisterReply) {
        self.events.push(HistoryEvent::End { op, at_us: self.events.len() as u64, reply });
    }

    /// Records a put that is acknowledged with dot `counter` of node 1.
    pub fn put(&mut self, session: u32, context_from: Option<Op>, counter: u64) -> Op {
        let op = self.begin(session, RegisterOperation::Put, context_from);
        self.end(
            op,
            RegisterReply::Stored {
                dot: dot(counter),
                context: true,
                maybe_resent: false,
                receipt_error: None,
            },
        );
        op
    }

    /// Records a failed put.
    pub fn put_fails(
        &mut self,
        session: u32,
        context_from: Option<Op>,
        effect: FailureEffect,
    ) -> Op {
        let op = self.begin(session, RegisterOperation::Put, context_from);
        self.end(op, RegisterReply::Failed { effect, code: "quorum lost".into() });
        op
    }

    pub fn delete(&mut self, session: u32, context_from: Option<Op>, counter: u64) -> Op {
        let op = self.begin(session, RegisterOperation::Delete, context_from);
        self.end(
            op,
            RegisterReply::Stored {
                dot: dot(counter),
                context: true,
                maybe_resent: false,
                receipt_error: None,
            },
        );
        op
    }

    pub fn get(&mut self, session: u32, values: &[(ValueId, HistoryDot)]) -> Op {
        let op = self.begin(session, RegisterOperation::Get, None);
        self.end(op, RegisterReply::Found { values: values.to_vec(), context: true });
        op
    }

    /// Ends the history. Owners 1 to 3 hold these values, with dots 1 to `up_to` of node 1 as their
    /// context.
    pub fn converge_on(&mut self, values: &[(ValueId, HistoryDot)], up_to: u64) -> &mut Self {
        self.converged();
        for node in 1..=3 {
            self.add_replica(node, values, up_to);
        }
        self
    }

    pub fn converged(&mut self) {
        self.events.push(HistoryEvent::Converged { at_us: self.events.len() as u64 });
    }

    pub fn add_replica(&mut self, node: u32, values: &[(ValueId, HistoryDot)], up_to: u64) {
        self.events.push(HistoryEvent::Replica(replica(node, values, up_to)));
    }
}

/// Returns an owner's state whose context has dots 1 to `up_to` of node 1.
pub fn replica(node: u32, values: &[(ValueId, HistoryDot)], up_to: u64) -> RegisterReplica {
    let context = if up_to == 0 { Vec::new() } else { vec![(1, 1, 0, up_to)] };
    let values = values.to_vec();
    RegisterReplica { node, key: "a".into(), owner: true, readable: true, values, context }
}
