//! One key with one value: a consensus register among its owners. No log, no election, no clock.
//!
//! Each key is decided by itself (CASPaxos: Rystsov, *CASPaxos: Replicated State Machines without logs*, 2018). A change takes the record that a
//! majority of the owners has, makes the next one from it, and is done when a majority has accepted that. Majorities overlap, so
//! there is one order of changes, and every read sees the latest.
//!
//! ```text
//!   home                                     owners
//!    │  prepare(ballot) ─────────────────────▶│ promise: nothing older is accepted from here on
//!    │◀──────────────────────── their records │      a home that was the last to change the key leaves this out
//!    │  the greatest record, changed          │
//!    │  accept(record) ──────────────────────▶│ keep it, unless something newer was promised
//!    │◀─────────────────────────── "accepted" │
//!    ▼  a majority: answer
//! ```
//!
//! | what | who | where |
//! |---|---|---|
//! | [`Ballot`], [`Stamp`] | the order of everything | `ballot.rs` |
//! | [`Record`], [`Request`], [`Outcome`] | what is kept, wanted and answered; each request counts once | `record.rs`, `request.rs` |
//! | [`Acceptor`] | an owner: what it has promised and accepted | `acceptor.rs` |
//! | [`Home`], [`Promises`] | the node that changes a key | `home.rs` |
//! | [`Reading`] | a read: the same from a majority, or it is brought there first | `reading.rs` |
//! | [`Phase`], [`Intent`] | several keys changed as one | `transaction.rs` |
//! | [`LockNumber`] | fencing tokens, and which lock they are from | `token.rs` |
//! | [`Majority`], [`Recovery`] | enough owners, in both sets while the partition moves; enough others for one that has lost its memory | `majority.rs` |
//!
//! **Not here**: messages, disks, time. Whoever drives these types has to keep four promises, and `tests/histories` breaks each of them to see that it
//! matters. An owner answers after the commit that holds what it says. No two starts of a node have the same number. The home
//! looks at its own promise in the same breath in which it makes the next record. And *not applied* is said only of a request for which no
//! `accept` was ever sent by anybody.
//!
//! Nodes drive it in `node/src/strong`.
//!
//! ```
//! use atoll_ring::{Epoch, NodeId, Owners};
//! use atoll_paxos::{Acceptor, Change, Condition, Home, Majority, Outcome, Plan, Promises, Record, Request, Verdict};
//!
//! let ids = [NodeId(1), NodeId(2), NodeId(3)];
//! let mut owners: [Acceptor; 3] = Default::default();
//!
//! // n1 has not changed the key before, so it asks a majority first
//! let Plan::Prepare(ballot) = Home::plan(&owners[0], owners[0].promised(), Epoch(1), ids[0], 0) else { panic!() };
//! let mut promises = Promises::of(Majority::among(Owners::One(&ids)), Record::default());
//! for n in [0, 1] {
//!     promises.promised(ids[n], owners[n].prepare(ballot).expect("nothing else was promised"));
//! }
//! assert_eq!(promises.verdict(), Verdict::Won);
//!
//! // a seat is booked if nobody has it
//! let request = Request::new(77, 0, Condition::Absent, Change::Put("ann".into()));
//! let (record, outcomes) = Home::default().next(ballot, promises.base(), &[request], 0);
//! let mut accepted = Majority::among(Owners::One(&ids));
//! for n in [0, 1] {
//!     owners[n].accept(&record).expect("nothing else was promised");
//!     accepted.agree(ids[n]);
//! }
//! assert_eq!(accepted.verdict(), Verdict::Won);
//! assert_eq!(outcomes, [Ok(Outcome::Done { revision: 1, before: 0, sum: None })]);
//! ```

mod acceptor;
mod ballot;
mod home;
mod majority;
mod reading;
mod record;
mod request;
mod token;
mod transaction;

pub use acceptor::{Acceptor, Refused, Stamped};
pub use ballot::{Ballot, Stamp};
pub use home::{Home, Memory, Plan, Promises};
pub use majority::{Majority, Recovery, Verdict};
pub use reading::{Reading, Step};
pub use record::{Glance, Record};
pub use request::{Change, Condition, Outcome, Phase, Request, Unanswerable};
pub use token::LockNumber;
pub use transaction::{Committed, Intent, Standing};
