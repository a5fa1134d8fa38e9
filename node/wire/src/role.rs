//! Who may say what.
//!
//! A certificate carries roles; a frame names the one its sender speaks in. The receiver checks both: the role must be
//! in the certificate, and the table below must allow it to send the message.

use std::fmt;

use atoll_paxos::Phase;
use serde::{Deserialize, Serialize};

use crate::{Change, Kind, Request};

/// In which capacity a message is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Role {
    /// A member of the ring.
    Node,
    /// Somebody who reads and writes data.
    Client,
    /// Somebody who runs the cluster; may also do what a client may.
    Operator,
}

impl Role {
    /// All roles.
    pub const ALL: [Role; 3] = [Role::Node, Role::Client, Role::Operator];

    /// May this role send a request of this kind? The table of all messages ([`crate::messages`]) says so. Of a change of buckets
    /// more is asked by [`Role::may_ask`].
    pub fn may_send(self, kind: Kind) -> bool {
        kind.senders().contains(&self)
    }

    /// The same for a request that has been read: what changes buckets depends on how.
    ///
    /// Who may change which bucket is data ([`crate::access`]); who may do what is for operators alone.
    pub fn may_ask(self, request: &Request) -> bool {
        let of_change = match request {
            Request::BucketChange(asked) => match &asked.change {
                Change::Create(_) | Change::Alter(..) | Change::Drop(_) => self != Role::Node,
                Change::Join => self == Role::Node,
                Change::Access(_) => self == Role::Operator,
            },
            Request::StrongWrite(asked) => asked.phase == Phase::Alone || self == Role::Node,
            _ => true,
        };
        of_change && self.may_send(request.kind())
    }

    /// The word used in certificates, settings and messages.
    pub fn word(self) -> &'static str {
        match self {
            Role::Node => "node",
            Role::Client => "client",
            Role::Operator => "operator",
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.word())
    }
}

/// The roles in a certificate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Roles(u8);

impl Roles {
    /// These roles and no others.
    pub fn of(roles: &[Role]) -> Self {
        roles.iter().fold(Roles(0), |all, role| Roles(all.0 | 1 << *role as u8))
    }

    /// Whether the certificate carries this role.
    pub fn contains(self, role: Role) -> bool {
        self.0 & 1 << role as u8 != 0
    }

    /// Whether a request of this kind may come from this certificate, in whichever role: known before the request is
    /// read.
    pub fn may_send(self, kind: Kind) -> bool {
        Role::ALL.into_iter().any(|role| self.contains(role) && role.may_send(kind))
    }
}
