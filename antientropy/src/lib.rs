//! How replicas of a key become one. Pure: no clock, no chance, no files, no network.
//!
//! Every replica of a key holds its own copy, and copies drift: messages are late, doubled,
//! reordered or lost, nodes crash and come back with less than they had. This crate says what a
//! copy *is* and how two copies are joined, so that no acknowledged write ever disappears on the
//! way.
//!
//! ```text
//!   dot.rs         Event      one change: who made it, and what is claimed along with it
//!   context.rs     Context    exactly which events are known: per actor disjoint intervals (lo, hi]
//!   kind.rs        Kind       register, lww, counter, set, flag, max, map; strong
//!   operation.rs   Operation  what a client wants done
//!   state.rs       State      (content, context) of any kind, and the one join for all of them
//!   change.rs                 what an operation makes of a state: a delta, which is a state
//!   causal_part.rs CausalPart the same without payloads: enough to replace a value unread
//!   read_view.rs   Reading    what a reader is shown
//!   store.rs                  the content: one of the kinds; dots.rs, cell.rs, counter.rs, agreed.rs: its
//!                             parts
//!   lifetime.rs    Lifetime   how long a record takes space; the delete of what has expired
//!   floor.rs       Floor      what is remembered of collected tombstones, and the join that heeds it
//!   merkle.rs      Tree       which keys of two replicas differ
//! ```
//!
//! Read in that order. Three small things guard the promise from below: [`Standing`] (dot_note.rs)
//! knows how much a coordinator may claim, [`Lease`] (lease.rs) never gives a counter twice, and
//! [`ContextToken`] (context_token.rs) keeps the context of one key from being used on another. `codec.rs`
//! turns all of it into bytes: equal states, equal bytes.
//!
//! The life of two concurrent writes:
//!
//! ```
//! use atoll_antientropy::{Actor, Event, Hybrid, Kind, Operation, Reading, Stamp, State};
//! use bytes::Bytes;
//!
//! let (here, there) = (Actor::new(1, 0), Actor::new(2, 0));
//! let put = |value| Operation::Put { value: Bytes::from_static(value), expires_ms: None };
//! let stamp = |actor, counter| Stamp {
//!     event: Event::alone(actor, counter),
//!     at: Hybrid::of(5_000, 0),
//!     wall_ms: 5_000,
//!     operation: 0,
//! };
//! let nothing = State::unknown(Kind::Register);
//!
//! // Two clients that saw nothing write through two nodes. Each node sends the other its delta.
//! let tea = nothing.change(&put(b"tea"), None, &stamp(here, 1))?;
//! let milk = nothing.change(&put(b"milk"), None, &stamp(there, 1))?;
//! let mut record = State::unknown(Kind::Register);
//! record.join(milk);
//! record.join(tea);
//! assert_eq!(record.siblings(), 2);
//!
//! // A client reads both and writes what it made of them. Only what it saw is replaced.
//! let seen = record.context().clone();
//! record.join(record.change(&put(b"milk tea"), Some(&seen), &stamp(here, 2))?);
//! let Reading::Register(siblings) = record.read(5_000) else { unreachable!() };
//! assert_eq!(siblings.iter().map(|own| &own.value[..]).collect::<Vec<_>>(), [b"milk tea"]);
//! # Ok::<(), atoll_antientropy::Refused>(())
//! ```

#![deny(missing_docs)]

mod agreed;
mod causal_part;
mod cell;
mod change;
mod codec;
mod context;
mod context_token;
mod counter;
mod digest;
mod dot;
mod dot_note;
mod dots;
mod floor;
mod hybrid_clock;
mod kind;
mod lease;
mod lifetime;
mod limits;
pub mod merkle;
mod operation;
mod read_view;
mod refused;
mod state;
mod store;

pub use agreed::Agreed;
pub use causal_part::CausalPart;
pub use change::Stamp;
pub use codec::{DecodeError, Reader, write_bytes, write_varint};
pub use context::{COUNTER_MAX, Context, Interval};
pub use context_token::{ContextToken, INTERVALS_MAX, Secret, TokenError};
pub use digest::Digest;
pub use dot::{Actor, Dot, Event};
pub use dot_note::{DotNote, Standing};
pub use floor::{Floor, Replica};
pub use hybrid_clock::Hybrid;
pub use kind::{Kind, UnknownKind};
pub use lease::Lease;
pub use lifetime::Lifetime;
pub use limits::{
    DEPTH_MAX, ELEMENTS_MAX, FIELDS_MAX, NAME_BYTES_MAX, SESSIONS_FREE, SESSIONS_MAX,
};
pub use operation::{Field, FieldChange, Increment, Operation};
pub use read_view::{Reading, Sibling};
pub use refused::Refused;
pub use state::State;
