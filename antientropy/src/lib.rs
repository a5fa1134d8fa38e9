//! CRDT state, causality tracking and Merkle trees. This crate uses no clock, randomness or I/O.
//!
//! Replicas of a key diverge when messages are delayed, duplicated, reordered or lost, and when
//! nodes lose data in a crash. This crate defines the state of a replica and a join of two states
//! that never loses an acknowledged write.
//!
//! ```text
//!   dot.rs           DotEvent       a write's dot and the counter interval that it covers
//!   context.rs       CausalContext  the known events, as disjoint intervals (lo, hi] per actor
//!   kind.rs          Kind           register, lww, counter, set, flag, max, map or strong
//!   operation.rs     Operation      a client's update
//!   state.rs         CrdtState      content and context of any kind, and their join
//!   change.rs                       converts an operation into a delta, which is also a state
//!   attempts.rs                     makes a put that is sent twice take effect once
//!   causal_part.rs   CausalPart     a state without payloads, to overwrite without reading
//!   read_view.rs     ReadValue      the value returned to a client
//!   store.rs         ValueStore     the content of each kind, built from dots.rs, cell.rs,
//!                                   counter.rs and paxos_record.rs
//!   expiry.rs        ExpiryRule     the time to live of a whole key, stored by deadlines.rs
//!   lifetime.rs      Lifetime       record expiry and eligibility for garbage collection
//!   watermark.rs     GcWatermark    the summary that replaces collected tombstones
//!   merkle.rs        MerkleTree     finds the keys that differ between two replicas
//! ```
//!
//! Read the modules in that order. Three more types protect causality: [`ActorState`] determines
//! the interval that an event may cover, [`CounterReservation`] never issues a counter twice, and
//! [`ContextToken`] prevents the context of one key from being used on another. `codec.rs` provides
//! the canonical encoding, in which equal states have equal bytes.
//!
//! An example with two concurrent writes:
//!
//! ```
//! use atoll_antientropy::{
//!     Actor, CrdtState, DotEvent, HybridTimestamp, Kind, Operation, ReadValue, WriteStamp,
//! };
//! use bytes::Bytes;
//!
//! let (n1, n2) = (Actor::new(1, 0), Actor::new(2, 0));
//! let put = |value| Operation::Put { value: Bytes::from_static(value), expires_ms: None };
//! let stamp = |actor, counter| WriteStamp {
//!     event: DotEvent::single(actor, counter),
//!     at: HybridTimestamp::new(5_000, 0),
//!     wall_ms: 5_000,
//!     operation: 0,
//! };
//! let empty = CrdtState::unknown(Kind::Register);
//!
//! // Two clients write without a context through different nodes, which exchange deltas.
//! let tea = empty.change(&put(b"tea"), None, &stamp(n1, 1))?;
//! let milk = empty.change(&put(b"milk"), None, &stamp(n2, 1))?;
//! let mut record = CrdtState::unknown(Kind::Register);
//! record.join(milk);
//! record.join(tea);
//! assert_eq!(record.siblings(), 2);
//!
//! // A client reads both and writes a merged value, replacing only what it read.
//! let context = record.context().clone();
//! record.join(record.change(&put(b"milk tea"), Some(&context), &stamp(n1, 2))?);
//! let ReadValue::Register(siblings) = record.read(5_000) else { unreachable!() };
//! let values: Vec<_> = siblings.iter().map(|sibling| &sibling.value[..]).collect();
//! assert_eq!(values, [b"milk tea"]);
//! # Ok::<(), atoll_antientropy::ChangeError>(())
//! ```

#![deny(missing_docs)]

mod attempts;
mod causal_part;
mod cell;
mod change;
mod change_error;
mod codec;
mod context;
mod context_token;
mod counter;
mod deadlines;
mod digest;
mod dot;
mod dot_note;
mod dots;
mod expiry;
mod hybrid_clock;
mod kind;
mod lifetime;
mod limits;
pub mod merkle;
mod operation;
mod paxos_record;
mod read_view;
mod reissue;
mod reservation;
mod state;
mod store;
mod watermark;

pub use attempts::CANCELLATIONS;
pub use causal_part::CausalPart;
pub use change::WriteStamp;
pub use change_error::ChangeError;
pub use codec::{ByteReader, DecodeError, with_buffer, write_bytes, write_varint};
pub use context::{COUNTER_MAX, CausalContext, DotInterval};
pub use context_token::{ClusterSecret, ContextToken, INTERVALS_MAX, TokenError};
pub use digest::Digest;
pub use dot::{Actor, Dot, DotEvent};
pub use dot_note::{ActorState, DotNote};
pub use expiry::ExpiryRule;
pub use hybrid_clock::HybridTimestamp;
pub use kind::{Kind, UnknownKind};
pub use lifetime::Lifetime;
pub use limits::{
    DEPTH_MAX, ELEMENTS_MAX, FIELDS_MAX, NAME_BYTES_MAX, OPERATION_RETENTION_MS, RETRY_WINDOW_MS,
    SESSIONS_FREE, SESSIONS_MAX,
};
pub use operation::{FieldChange, Increment, MapField, Operation};
pub use paxos_record::{PaxosPosition, PaxosRecord};
pub use read_view::{ReadValue, Sibling};
pub use reservation::CounterReservation;
pub use state::CrdtState;
pub use watermark::{GcWatermark, WatermarkedState};
