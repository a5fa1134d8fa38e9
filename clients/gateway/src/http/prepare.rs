//! Prepared increments: counter updates that can be resent freely without filling the counter.
//!
//! An increment is idempotent only as the running total of a session, and a counter keeps every
//! session until it is deleted. Short-lived clients that each start a session would soon reach the
//! limit. The gateway therefore lends them its own sessions, for one increment at a time.
//!
//! ```text
//!   POST …/prepare/home   {"increment": 5}                       changes nothing in the cluster
//!     -> {"bucket": "visits@5f0c…",
//!         "operation": {"increment": {"session": "1f…", "sequence": 8, "total": 42}}}
//!   POST …/keys/home      that operation, at any gateway, any number of times
//! ```
//!
//! A session is lent again only after this gateway has seen its increment acknowledged. The next
//! total therefore includes only acknowledged increments, and a late retry loses to the higher
//! sequence number. A session that is never returned, or that the gateway forgets, is never used
//! again and costs at most one entry in the counter.
//!
//! A total with earlier increments is marked with `"resumes": true`, so that a counter that has
//! been deleted and collected since rejects it instead of counting those increments again.

use std::collections::BTreeMap;

use atoll_client::{BucketId, FieldChange, Increment, Kind, Operation};
use atoll_output::object;
use axum::{
    http::{HeaderName, HeaderValue},
    response::Response,
};
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::http::{
    keys::document,
    operation,
    problem::{HttpProblem, HttpResult, RequestKind},
    request::GatewayRequest,
};

/// The maximum number of sessions that the gateway remembers, at about 150 bytes each.
const SESSIONS_MAX: usize = 1 << 16;

/// The response header that tells the client that this gateway can lend its sessions again.
pub(crate) const PREPARED: HeaderName = HeaderName::from_static("atoll-prepared");

/// The hash of a counter's bucket ID, its key and its path within a map.
type CounterDigest = [u8; 32];

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LoanState {
    Free,
    Lent,
}

type SessionKey = (CounterDigest, LoanState, u128);

/// The counter sessions of a gateway.
#[derive(Default)]
pub(crate) struct CounterSessionPool {
    /// The latest sequence number and total, by counter, state and session ID.
    sessions: Mutex<BTreeMap<SessionKey, (u64, i64)>>,
}

impl CounterSessionPool {
    /// Lends a free or new session, and returns its ID, next sequence number and next total.
    fn lend(&self, counter: CounterDigest, by: i64) -> (u128, u64, i64) {
        let mut sessions = self.sessions.lock();
        let free = (counter, LoanState::Free, 0)..(counter, LoanState::Lent, 0);
        let reusable = sessions.range(free).find_map(|((.., session), (sequence, total))| {
            Some((*session, sequence + 1, total.checked_add(by)?))
        });
        let (session, sequence, total) =
            reusable.unwrap_or_else(|| (rand::random::<u128>().max(1), 1, by));
        sessions.remove(&(counter, LoanState::Free, session));
        if sessions.len() >= SESSIONS_MAX {
            // Evict a random counter's session, so that no access pattern always evicts the same.
            let start = (rand::random(), LoanState::Free, 0);
            if sessions.extract_if(start.., |_, _| true).next().is_none() {
                sessions.pop_first();
            }
        }
        sessions.insert((counter, LoanState::Lent, session), (sequence, total));
        (session, sequence, total)
    }

    /// Frees the session of an acknowledged increment. Returns false unless the session is
    /// currently lent for exactly this increment.
    fn release(&self, counter: CounterDigest, increment: &Increment) -> bool {
        let (Increment::Session { session, sequence, total }
        | Increment::Resumed { session, sequence, total }) = *increment
        else {
            return false;
        };
        let mut sessions = self.sessions.lock();
        let lent = (counter, LoanState::Lent, session);
        let is_lent = sessions.get(&lent) == Some(&(sequence, total));
        if is_lent {
            sessions.remove(&lent);
            sessions.insert((counter, LoanState::Free, session), (sequence, total));
        }
        is_lent
    }

    /// Forgets the free sessions of a counter.
    fn forget(&self, counter: CounterDigest) {
        let free = (counter, LoanState::Free, 0)..(counter, LoanState::Lent, 0);
        self.sessions.lock().extract_if(free, |_, _| true).for_each(drop);
    }
}

/// Handles POST: returns the operation with a lent session in place of each plain increment.
pub(crate) async fn handle(request: &GatewayRequest) -> HttpResult {
    request.check_row(&request.row(), RequestKind::BeforeWrite).await?;
    let body = &request.body.bytes;
    let parsed = operation::parse(body).map_err(HttpProblem::bad_request)?;
    let mut operation: Value = serde_json::from_slice(body)
        .map_err(|error| HttpProblem::bad_request(error.to_string()))?;
    let (id, definition) = request.current_bucket().await.map_err(HttpProblem::before_write)?;
    if matches!(definition.kind, Kind::Counter | Kind::Map) {
        let increments = increments(id, &request.row(), &parsed);
        for (field, (counter, increment)) in
            increment_fields(&mut operation).into_iter().zip(increments)
        {
            if let Increment::Once(by) = increment {
                let (session, sequence, total) =
                    request.gateway.counter_sessions.lend(counter, *by);
                let session = format!("{session:x}");
                let total = total.to_string();
                *field = json!({"session": session, "sequence": sequence, "total": total});
                if sequence > 1 {
                    field["resumes"] = true.into();
                }
            }
        }
    }
    Ok(document(&object! {
        schema: "atoll.prepared/v1",
        // The totals would be wrong in a newer bucket with the same name.
        bucket: format!("{}@{id}", definition.name),
        kind: atoll_client::public_kind(&definition).as_str(),
        operation,
    }))
}

/// Frees the sessions of an acknowledged operation, and reports this in the response.
pub(crate) async fn release(
    request: &GatewayRequest,
    operation: &Operation,
    response: &mut Response,
) {
    if !matches!(request.bucket().kind, Kind::Counter | Kind::Map) {
        return;
    }
    let Ok((id, _)) = request.current_bucket().await else { return };
    for (counter, increment) in increments(id, &request.row(), operation) {
        if request.gateway.counter_sessions.release(counter, increment) {
            response.headers_mut().insert(PREPARED, HeaderValue::from_static("released"));
        }
    }
}

/// Stops lending the sessions of counters that have rejected a resumed session.
pub(crate) async fn forget(request: &GatewayRequest, operation: &Operation) {
    let Ok((id, _)) = request.current_bucket().await else { return };
    for (counter, _) in increments(id, &request.row(), operation) {
        request.gateway.counter_sessions.forget(counter);
    }
}

/// Returns the increments of an operation and their counters, in the order of the request.
fn increments<'a>(
    bucket: BucketId,
    key: &[u8],
    operation: &'a Operation,
) -> Vec<(CounterDigest, &'a Increment)> {
    fn within(parent: CounterDigest, operation: &Operation) -> Vec<(CounterDigest, &Increment)> {
        match operation {
            Operation::Increment(increment) => vec![(parent, increment)],
            Operation::Update(changes) => changes
                .iter()
                .flat_map(|(field, change)| match change {
                    FieldChange::Change(operation) => {
                        let name = [&[field.kind.number()][..], &field.name[..]].concat();
                        within(blake3::keyed_hash(&parent, &name).into(), operation)
                    }
                    FieldChange::Remove => Vec::new(),
                })
                .collect(),
            _ => Vec::new(),
        }
    }
    within(blake3::hash(&[&bucket.0[..], key].concat()).into(), operation)
}

/// Returns the values of the `increment` fields of a valid operation, in the same order as
/// [`increments`].
fn increment_fields(operation: &mut Value) -> Vec<&mut Value> {
    operation
        .as_object_mut()
        .into_iter()
        .flatten()
        .flat_map(|(name, value)| match (name.as_str(), value) {
            ("increment", value) => vec![value],
            ("update", Value::Array(changes)) => {
                changes.iter_mut().flat_map(increment_fields).collect()
            }
            _ => Vec::new(),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOME: CounterDigest = [1; 32];

    fn applied((session, sequence, total): (u128, u64, i64)) -> Increment {
        Increment::Session { session, sequence, total }
    }

    #[test]
    fn session_is_lent_again_only_after_its_increment_is_acknowledged() {
        let pool = CounterSessionPool::default();
        let (first, concurrent) = (pool.lend(HOME, 5), pool.lend(HOME, 1));
        assert_ne!(first.0, concurrent.0);
        assert!(!pool.release([2; 32], &applied(first)), "applied to another counter");
        assert!(!pool.release(HOME, &applied((first.0, 1, 6))), "another total");
        assert!(pool.release(HOME, &applied(first)));
        assert_ne!(pool.lend([2; 32], 1).0, first.0, "another counter");
        assert_ne!(pool.lend(HOME, i64::MAX).0, first.0, "the total would overflow");
        assert_eq!(pool.lend(HOME, 3), (first.0, 2, 8));
        assert!(!pool.release(HOME, &applied(first)), "a late retry");
        assert_ne!(pool.lend(HOME, 1).0, first.0);
    }

    #[test]
    fn number_of_sessions_is_bounded() {
        let pool = CounterSessionPool::default();
        for _ in 0..SESSIONS_MAX + 10 {
            pool.lend(HOME, 1);
        }
        assert_eq!(pool.sessions.lock().len(), SESSIONS_MAX);
    }
}
