//! Indexes CRDT operations by key and field.
//!
//! Like [`crate::history_index`], it only rejects malformed histories and checks no consistency
//! property.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    history::{
        FailureEffect, HistoryDot, Levels, Op,
        kinds::{
            CrdtAction, CrdtReplicaState,
            CrdtReply::{self, Failed, Found, NoResponse, Stored},
            CrdtRequest, CrdtResponse, CrdtUpdate, CrdtValue,
        },
    },
    history_index::{EventTime, InvalidHistory, NEVER},
    spans::DotRanges,
    verdict::CheckStats,
};

/// One CRDT operation.
pub(crate) struct CrdtEntry {
    pub op: Op,
    pub session: u32,
    pub key: String,
    pub updates: Vec<CrdtUpdate>,
    pub context: Option<DotRanges>,
    pub levels: Levels,
    pub started: EventTime,
    /// [`NEVER`] if no response was recorded or the outcome is unknown.
    pub ended: EventTime,
    pub reply: CrdtReply,
}

impl CrdtEntry {
    pub fn is_write(&self) -> bool {
        !self.updates.is_empty()
    }

    /// Returns true for a write that has taken or may still take effect.
    pub fn may_have_applied(&self) -> bool {
        self.is_write() && !matches!(self.reply, Failed { effect: FailureEffect::NotApplied, .. })
    }

    pub fn is_certain(&self) -> bool {
        self.is_write()
            && matches!(
                self.reply,
                Stored { .. } | Failed { effect: FailureEffect::Applied(1..), .. }
            )
    }

    pub fn dot(&self) -> Option<HistoryDot> {
        match self.reply {
            Stored { dot } => Some(dot),
            _ => None,
        }
    }

    /// Returns true if this removal certainly observed `change`.
    pub fn has_observed(&self, change: &CrdtEntry) -> bool {
        match (&self.context, change.dot()) {
            (Some(context), Some(dot)) => context.contains(dot),
            // The strict read that precedes the removal must overlap the write.
            (None, Some(_)) => {
                change.ended < self.started
                    && self
                        .levels
                        .owners_read_before_removal()
                        .overlaps(change.levels.durable_owners())
            }
            (_, None) => false,
        }
    }
}

/// An action on one field, with its operation.
pub(crate) type FieldActionRef<'a> = (&'a CrdtEntry, &'a CrdtAction);

/// All CRDT events of a history.
#[derive(Default)]
pub(crate) struct CrdtIndex {
    pub requests: Vec<CrdtEntry>,
    /// The final replica states, by key.
    pub replicas: BTreeMap<String, Vec<CrdtReplicaState>>,
    now: EventTime,
}

impl CrdtIndex {
    pub fn record_request(&mut self, event: &CrdtRequest) -> Result<(), InvalidHistory> {
        if let Some(last) = self.requests.last().filter(|last| last.op >= event.op) {
            return Err(InvalidHistory::NotIncreasing { op: event.op, last: last.op });
        }
        self.now += 1;
        self.requests.push(CrdtEntry {
            op: event.op,
            session: event.session,
            key: event.key.clone(),
            updates: event.updates.clone(),
            context: event.context.as_deref().map(DotRanges::from_ranges),
            levels: event.levels,
            started: self.now,
            ended: NEVER,
            reply: NoResponse,
        });
        Ok(())
    }

    pub fn record_response(&mut self, response: &CrdtResponse) -> Result<(), InvalidHistory> {
        let op = response.op;
        let position = self.requests.binary_search_by_key(&op, |request| request.op);
        let request = &mut self.requests[position.map_err(|_| InvalidHistory::NotStarted(op))?];
        if request.ended != NEVER {
            return Err(InvalidHistory::DuplicateResponse(op));
        }
        if let (Stored { .. }, false) | (Found { .. }, true) = (&response.reply, request.is_write())
        {
            return Err(InvalidHistory::MismatchedResponse(op));
        }
        self.now += 1;
        request.reply = response.reply.clone();
        // A write with an unknown outcome may take effect at any later time.
        if request.is_certain() || !request.may_have_applied() {
            request.ended = self.now;
        }
        Ok(())
    }

    /// Returns the keys of all operations.
    pub fn keys(&self) -> BTreeSet<&str> {
        self.requests.iter().map(|request| request.key.as_str()).collect()
    }

    /// Adds the CRDT operations to the statistics.
    pub fn count(&self, stats: &mut CheckStats) {
        stats.operations += self.requests.len() as u64;
        stats.keys += self.keys().len() as u64;
        stats.records_compared +=
            self.replicas.values().map(|replicas| replicas.len() as u64).sum::<u64>();
        for request in &self.requests {
            *if request.is_write() { &mut stats.changes } else { &mut stats.gets } += 1;
            *match &request.reply {
                Stored { .. } => &mut stats.acknowledged,
                Found { .. } => &mut stats.reads,
                Failed { effect, .. } => stats.failures_mut(*effect),
                NoResponse => &mut stats.unanswered,
            } += 1;
        }
    }

    /// Groups all events by key and field.
    pub fn by_key<'a>(
        &'a self,
        in_session: &'a BTreeSet<u32>,
    ) -> BTreeMap<&'a str, CrdtKeyHistory<'a>> {
        let mut keys: BTreeMap<&str, CrdtKeyHistory<'a>> = BTreeMap::new();
        for request in &self.requests {
            let key = keys.entry(&request.key).or_default();
            key.requests.push(request);
            for update in &request.updates {
                key.fields.entry(&update.path).or_default();
            }
        }
        for (name, replicas) in &self.replicas {
            keys.entry(name).or_default().replicas = replicas;
        }
        for key in keys.values_mut() {
            key.in_session = Some(in_session);
            for request in &key.requests {
                for update in &request.updates {
                    for (path, actions) in &mut key.fields {
                        let cleared =
                            update.action == CrdtAction::Clear && is_below(path, &update.path);
                        if *path == update.path || cleared {
                            actions.push((*request, &update.action));
                        }
                    }
                }
            }
        }
        keys
    }
}

/// All events of one key.
#[derive(Default)]
pub(crate) struct CrdtKeyHistory<'a> {
    /// The operations, in start order.
    pub requests: Vec<&'a CrdtEntry>,
    /// The actions on each field, in order. Clearing a map also applies to each field in it.
    pub fields: BTreeMap<&'a str, Vec<FieldActionRef<'a>>>,
    /// The final replica states.
    pub replicas: &'a [CrdtReplicaState],
    /// The clients that use session guarantees.
    pub in_session: Option<&'a BTreeSet<u32>>,
}

impl<'a> CrdtKeyHistory<'a> {
    /// Returns all successful reads, each with the value of the field if it is present.
    pub fn reads(
        &self,
        path: &'a str,
    ) -> impl Iterator<Item = (&'a CrdtEntry, Option<&'a CrdtValue>)> {
        self.requests.iter().filter_map(move |request| match &request.reply {
            Found { fields: values, .. } => Some((*request, value_at(values, path))),
            _ => None,
        })
    }

    /// Returns true if the operation's client uses session guarantees.
    pub fn is_in_session(&self, request: &CrdtEntry) -> bool {
        self.in_session.is_some_and(|all| all.contains(&request.session))
    }

    /// Returns the final value of the field on each owner with a readable record.
    pub fn final_values(
        &self,
        path: &'a str,
    ) -> impl Iterator<Item = (u32, Option<&'a CrdtValue>)> {
        self.readable_owners().map(move |replica| (replica.node, value_at(&replica.fields, path)))
    }

    /// Returns the final states of the owners that can read their record.
    pub fn readable_owners(&self) -> impl Iterator<Item = &'a CrdtReplicaState> {
        self.replicas.iter().filter(|replica| replica.owner && replica.readable)
    }
}

/// Returns the value at `path`, if present.
fn value_at<'a>(values: &'a [(String, CrdtValue)], path: &str) -> Option<&'a CrdtValue> {
    values.iter().find(|(name, _)| name == path).map(|(_, value)| value)
}

/// Returns true if `path` is inside the map at `ancestor`. Every path is inside the root.
fn is_below(path: &str, ancestor: &str) -> bool {
    path.strip_prefix(ancestor).is_some_and(|rest| ancestor.is_empty() || rest.starts_with('/'))
}
