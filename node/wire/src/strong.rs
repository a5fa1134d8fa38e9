//! What only strong keys are asked: changes under the token of a lock, and of several keys as one.
//!
//! These are messages of their own, and no new fields of older ones: a node that does not know a token would store the value without looking at it.

use atoll_paxos::{Condition, Phase};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Request, Write, limits::TRANSACTION_KEYS_MAX, parts, tails::cut};

/// A change of a strong key that says more than a [`Write`] can.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StrongWrite {
    /// The token of the lock under which this is asked; 0: there is none. The key refuses less than it has seen.
    pub token: u64,
    /// Which step of a transaction this is. Nodes take such steps; everybody else asks for a change by itself.
    pub phase: Phase,
    /// Of such a step: the greatest step of any strong key that the client had heard of when it first asked for the transaction.
    pub since: u64,
    /// The change. Its operation may be empty: the value stays. The last field, because it may grow.
    pub write: Write,
}

/// Changes several keys of a strong bucket, all or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transact {
    /// As [`Write::context`].
    pub context: Bytes,
    /// As [`Write::tried`].
    pub tried: bool,
    /// Tail: [`Part`]s; see [`Transact::read`].
    #[serde(skip)]
    pub parts: Bytes,
}

/// What a transaction wants of one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// The key. The first one's owners decide about all.
    pub key: Bytes,
    /// What must be so.
    pub condition: Condition,
    /// As [`StrongWrite::token`].
    pub token: u64,
    /// The canonical bytes of an operation; empty: the value stays.
    #[serde(skip)]
    pub operation: Bytes,
}

impl Transact {
    /// These, at most [`TRANSACTION_KEYS_MAX`].
    pub fn of(context: Bytes, tried: bool, all: &[Part]) -> Self {
        assert!(all.len() <= TRANSACTION_KEYS_MAX, "at most {TRANSACTION_KEYS_MAX} keys");
        let mut out = Vec::new();
        for part in all {
            let bytes = u32::try_from(part.operation.len()).expect("a frame is below 4 GiB");
            out = parts::write(&(bytes, part), out).expect("plain data");
            out.extend_from_slice(&part.operation);
        }
        Transact { context, tried, parts: out.into() }
    }

    /// Its parts; `None` if the bytes are none, or too many.
    pub fn read(&self) -> Option<Vec<Part>> {
        let mut left = self.parts.clone();
        let mut all = Vec::new();
        while !left.is_empty() {
            if all.len() == TRANSACTION_KEYS_MAX {
                return None;
            }
            let (bytes, part): (u32, Part) = parts::take(&mut left)?;
            all.push(Part { operation: cut(&mut left, bytes)?, ..part });
        }
        Some(all)
    }
}

impl From<Write> for StrongWrite {
    fn from(write: Write) -> Self {
        StrongWrite { token: 0, phase: Phase::Alone, since: 0, write }
    }
}

impl StrongWrite {
    /// Converts it to a request: the shorter [`Write`] if it has no token and no transaction phase.
    pub fn into_request(self) -> Request {
        match self.token == 0 && self.phase == Phase::Alone {
            true => Request::Write(self.write),
            false => Request::StrongWrite(self),
        }
    }
}
