//! The Rust client that others embed.
//!
//! [`Client::connect`] takes a [`Profile`] (addresses of any nodes, and who we are), learns the view from the first node
//! that answers, and keeps connections to all members. Each request goes to an owner of its key; the owner coordinates.
//! Every answer brings the values or the effect, a context to hand back with the next write, and a receipt.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use atoll_client::{Client, Options, Profile};
//!
//! let client = Client::connect(&Profile::load("profile.toml".as_ref())?).await?;
//! let read = client.get(b"cart:7", &Options::default()).await?;
//! client.put(b"cart:7", "two apples", read.context.as_ref(), &Options::default()).await?;
//! client.close().await;
//! # Ok(())
//! # }
//! ```

mod buckets;
mod connect;
mod error;
mod in_flight;
mod keys;
mod lock;
mod log;
mod many;
mod operator;
mod options;
mod probe;
mod profile;
mod request;
mod retries;
mod ring;
mod seeds;
mod seen;
mod send;
mod session;
mod strong;
mod throttle;
mod transaction;
mod watch;

pub use atoll_antientropy::{
    Actor, Context, ContextToken, Dot, Field, FieldChange, Increment, Kind, Operation, Reading,
    Sibling,
};
pub use atoll_paxos::{Condition, LockNumber};
pub use atoll_ring::{Because, Consistency, Level, Loss, NodeId, QuorumRequest, Tolerance, View};
pub use atoll_wire::{
    Agreement, BucketChanged, BucketId, Deed, Dump, Dumped, DumpedRow, Effect, ErrorCode, Expected,
    Explained, Failure, Health, LegsReport, Measured, MoveReport, MovesReport, NodeLegs,
    NodeStatus, Outcome, PartitionRepair, PeerStatus, Promise, Receipt, Remains, Repair, Replica,
    ReplicaReport, RowKind, Step, Times, Trace,
};

pub use atoll_wire::bucket;
pub use connect::Client;
pub use error::{ConnectError, Obstacle, RequestError};
pub use keys::KeysPage;
pub use lock::{Holder, Lock, LockError};
pub use log::{Entry, Log, Page};
pub use many::KeyChange;
pub use options::{Options, TIMEOUT, Ttl};
pub use probe::{StalenessPoint, StalenessProbe};
pub use profile::{Profile, ProfileError, ProfileFile};
pub use request::{After, Explanation, GetReply, ReadReply, Value, WriteReply};
pub use ring::ProposeError;
pub use seen::{Missed, Seen};
pub use session::{
    SESSION_KEYS_MAX, Session, SessionState,
    file::{SessionFile, SessionFileError},
};
pub use transaction::Transaction;
pub use watch::Watch;

/// The example in README.md is compiled as a test.
#[cfg(doctest)]
#[doc = include_str!("../../../README.md")]
struct Readme;
