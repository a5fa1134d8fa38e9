//! What a command is, and a call of one. [`table`] lists them all; the other modules have what they do.
//!
//! The function of a command gets the arguments behind its name. The table has checked their number, so it may index them.

mod client;
mod collections;
mod expiry;
mod listing;
mod locks;
mod server;
mod sorted_sets;
mod strings;
mod table;

use std::{iter::StepBy, slice::Iter};

use atoll_client::Options;
use atoll_wire::Right;
use bytes::Bytes;

use crate::redis::{
    arguments::integer,
    error::{Error, Result},
    keys::Keys,
    reply::Reply,
    session::Session,
};
use listing::Listing;

pub(crate) struct Command {
    pub(crate) name: &'static str,
    /// As COMMAND tells it: the number of words, the name included. Negative: at least so many.
    arity: i8,
    pub(crate) action: Action,
}

type OnSession = fn(&mut Session<'_>, &[Bytes]) -> Result<Reply>;
type OnKeys = fn(&mut Keys<'_>, &[Bytes]) -> Result<Reply>;

#[derive(Clone, Copy)]
pub(crate) enum Action {
    /// Concerns the connection, and needs no token.
    Open(OnSession),
    Session(OnSession),
    Stateless(fn(&[Bytes]) -> Result<Reply>),
    /// Reads or changes the keys that it names. If it fails, it has edited none.
    Data(Access, KeysAt, OnKeys),
    Listing(Listing),
    Transaction(Transaction),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    Read,
    /// A write that merges with concurrent ones.
    Write,
    /// A write that depends on what it has read: strong buckets only.
    Ordered,
}

/// Which arguments are keys.
#[derive(Clone, Copy)]
pub(crate) enum KeysAt {
    First,
    FirstTwo,
    All,
    EveryOther,
    /// The argument at this index says how many keys follow it.
    Counted(usize),
}

#[derive(Clone, Copy)]
pub(crate) enum Transaction {
    Multi,
    Exec,
    Discard,
    Watch,
}

/// A command with as many arguments as it takes.
pub(crate) struct Call {
    pub(crate) command: &'static Command,
    words: Vec<Bytes>,
    pub(crate) options: Options,
    /// Its number in its connection.
    pub(crate) sequence: u64,
}

impl Command {
    /// What the token must allow in the selected database.
    pub(crate) fn right(&self) -> Option<Right> {
        match self.action {
            Action::Listing(Listing::Flush | Listing::Purge) => Some(Right::Manage),
            Action::Data(Access::Write | Access::Ordered, ..) => Some(Right::Write),
            Action::Data(Access::Read, ..)
            | Action::Listing(_)
            | Action::Transaction(Transaction::Watch) => Some(Right::Read),
            Action::Open(_)
            | Action::Session(_)
            | Action::Stateless(_)
            | Action::Transaction(_) => None,
        }
    }

    pub(crate) fn is_never_queued(&self) -> bool {
        matches!(self.action, Action::Transaction(_)) || matches!(self.name, "QUIT" | "RESET")
    }
}

impl Call {
    pub(crate) fn new(words: Vec<Bytes>, options: Options, sequence: u64) -> Result<Call> {
        let command = table::find(words.first().ok_or(Error::SYNTAX)?)?;
        let least = usize::from(command.arity.unsigned_abs());
        if words.len() < least || (command.arity > 0 && words.len() > least) {
            return Err(Error::arity(command.name));
        }
        Ok(Call { command, words, options, sequence })
    }

    pub(crate) fn arguments(&self) -> &[Bytes] {
        &self.words[1..]
    }

    pub(crate) fn keys(&self) -> StepBy<Iter<'_, Bytes>> {
        let arguments = self.arguments();
        let Action::Data(_, at, _) = self.command.action else { return [].iter().step_by(1) };
        let (keys, step) = match at {
            KeysAt::First => (&arguments[..1], 1),
            KeysAt::FirstTwo => (&arguments[..2], 1),
            KeysAt::All => (arguments, 1),
            KeysAt::EveryOther => (arguments, 2),
            KeysAt::Counted(index) => (counted_keys(&arguments[index..]).unwrap_or_default().0, 1),
        };
        keys.iter().step_by(step)
    }

    pub(crate) fn is_on_data(&self) -> bool {
        matches!(self.command.action, Action::Data(..))
    }

    pub(crate) fn writes(&self) -> bool {
        self.command.right() > Some(Right::Read)
    }

    /// The key and the step, if it is a well-formed increment of a string.
    pub(crate) fn increment(&self) -> Option<(&Bytes, i64)> {
        match (self.command.name, self.arguments()) {
            ("INCR", [key]) => Some((key, 1)),
            ("DECR", [key]) => Some((key, -1)),
            ("INCRBY", [key, by]) => Some((key, integer(by).ok()?)),
            ("DECRBY", [key, by]) => Some((key, strings::negated(by).ok()?)),
            _ => None,
        }
    }

    /// Runs it on keys in memory, among which are all of [`Call::keys`].
    pub(crate) fn run(&self, keys: &mut Keys<'_>) -> Result<Reply> {
        match self.command.action {
            Action::Data(access, _, run) => {
                if access == Access::Ordered {
                    keys.need_order(self.command.name)?;
                }
                run(keys, self.arguments())
            }
            Action::Stateless(run) => run(self.arguments()),
            _ => unreachable!("{} is neither queued nor sent to a store", self.command.name),
        }
    }
}

/// Splits `numkeys key... rest...` into the keys and the rest.
fn counted_keys(arguments: &[Bytes]) -> Result<(&[Bytes], &[Bytes])> {
    let split = arguments[1..].split_at_checked(integer(&arguments[0])?);
    split.ok_or(Error::new("ERR Number of keys can't be greater than number of args"))
}
