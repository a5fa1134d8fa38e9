//! Command definitions and invocations. [`table`] lists all commands, and the other modules
//! implement them.
//!
//! A command's function receives the arguments after its name. Their number has been checked
//! against the table, so it may index them.

mod bitmaps;
mod client;
mod collections;
mod expiry;
mod listing;
mod server;
mod set_algebra;
mod sorted_sets;
mod strings;
mod table;

use atoll_client::Options;
use atoll_wire::Right;
use bytes::Bytes;
use listing::ListingCommand;
pub(crate) use strings::index_range;

use crate::redis::{
    arguments::integer,
    error::{CommandResult, RedisError, RedisResult},
    keys::KeySet,
    scripting::ScriptCall,
    selection::Selection,
    session::RedisSession,
};

/// The maximum number of elements that a command loads, counting a key each time it is named.
/// It bounds the time for which one command occupies the gateway's thread.
const INPUT_ELEMENTS_MAX: usize = 250_000;

pub(crate) struct CommandSpec {
    pub(crate) name: &'static str,
    /// The arity as COMMAND reports it: the number of arguments including the name. A negative
    /// value is a minimum.
    arity: i8,
    pub(crate) action: CommandAction,
    select: Selector,
}

/// Returns the elements that a command with these arguments needs. It returns `None` if it needs
/// none, which includes invalid arguments: the command itself reports those.
type Selector = fn(&[Bytes]) -> Option<Selection>;
type SessionHandler = fn(&mut RedisSession<'_>, &[Bytes]) -> CommandResult;
type DataHandler = fn(&mut KeySet<'_>, &[Bytes]) -> CommandResult;

#[derive(Clone, Copy)]
pub(crate) enum CommandAction {
    /// A connection command that requires no token.
    Unauthenticated(SessionHandler),
    Session(SessionHandler),
    /// A function of its arguments and of the cluster time in milliseconds.
    Stateless(fn(&[Bytes], i64) -> CommandResult),
    /// Reads or writes the keys in its arguments. A failed command edits none of them.
    Data(KeyAccess, KeyPositions, DataHandler),
    Listing(ListingCommand),
    Transaction(TransactionCommand),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum KeyAccess {
    Read,
    /// A write that merges with concurrent ones.
    Write,
    /// A write that depends on the value it read. Requires a strong bucket.
    Ordered,
}

/// The positions of the keys among the arguments.
#[derive(Clone, Copy)]
pub(crate) enum KeyPositions {
    First,
    FirstTwo,
    All,
    EveryOther,
    /// The argument at this index is the number of keys that follow it.
    Counted(usize),
    /// A destination key, the number of source keys, and the source keys.
    FirstAndCounted,
    NoKeys,
}

#[derive(Clone, Copy)]
pub(crate) enum TransactionCommand {
    Multi,
    Exec,
    Discard,
    Watch,
}

/// An invocation of a command with a valid number of arguments.
pub(crate) struct CommandCall {
    pub(crate) command: &'static CommandSpec,
    argv: Vec<Bytes>,
    pub(crate) options: Options,
    /// True if a staleness bound in `options` was set by the client and not by its token.
    pub(crate) is_bound_explicit: bool,
    /// The sequence number within the connection.
    pub(crate) sequence: u64,
    /// Set when a script command is admitted.
    pub(crate) script: Option<Box<ScriptCall>>,
}

impl CommandSpec {
    /// Returns the permission that the token needs on the selected database.
    pub(crate) fn right(&self) -> Option<Right> {
        match self.action {
            // cache libraries clear with FLUSHDB, which does no more than SCAN and DEL
            CommandAction::Listing(ListingCommand::Flush)
            | CommandAction::Data(KeyAccess::Write | KeyAccess::Ordered, ..) => Some(Right::Write),
            CommandAction::Data(KeyAccess::Read, ..)
            | CommandAction::Listing(_)
            | CommandAction::Transaction(TransactionCommand::Watch) => Some(Right::Read),
            CommandAction::Unauthenticated(_)
            | CommandAction::Session(_)
            | CommandAction::Stateless(_)
            | CommandAction::Transaction(_) => None,
        }
    }

    pub(crate) fn is_never_queued(&self) -> bool {
        matches!(self.action, CommandAction::Transaction(_))
            || matches!(self.name, "QUIT" | "RESET")
    }
}

impl CommandCall {
    pub(crate) fn new(
        argv: Vec<Bytes>,
        mut options: Options,
        sequence: u64,
    ) -> RedisResult<CommandCall> {
        let command = table::find(argv.first().ok_or(RedisError::SYNTAX)?)?;
        let min = usize::from(command.arity.unsigned_abs());
        if argv.len() < min || (command.arity > 0 && argv.len() > min) {
            return Err(RedisError::arity(command.name));
        }
        // WATCH needs only the right to read, but a write depends on its result.
        if command.right() != Some(Right::Read)
            || matches!(command.action, CommandAction::Transaction(_))
        {
            options = options.before_write();
        }
        Ok(CommandCall { command, argv, options, is_bound_explicit: false, sequence, script: None })
    }

    pub(crate) fn arguments(&self) -> &[Bytes] {
        &self.argv[1..]
    }

    /// Returns the total length of the arguments.
    pub(crate) fn argument_bytes(&self) -> usize {
        self.arguments().iter().map(Bytes::len).sum()
    }

    pub(crate) fn keys(&self) -> std::vec::IntoIter<&Bytes> {
        let arguments = self.arguments();
        let counted = |index: usize| counted_keys(&arguments[index..]).unwrap_or_default().0;
        let keys = match self.command.action {
            CommandAction::Data(_, positions, _) => match positions {
                KeyPositions::NoKeys => Vec::new(),
                KeyPositions::First => vec![&arguments[0]],
                KeyPositions::FirstTwo => vec![&arguments[0], &arguments[1]],
                KeyPositions::All => arguments.iter().collect(),
                KeyPositions::EveryOther => arguments.iter().step_by(2).collect(),
                KeyPositions::Counted(index) => counted(index).iter().collect(),
                KeyPositions::FirstAndCounted => arguments[..1].iter().chain(counted(1)).collect(),
            },
            _ => Vec::new(),
        };
        keys.into_iter()
    }

    pub(crate) fn selection(&self) -> Selection {
        (self.command.select)(self.arguments()).unwrap_or(Selection::NoElements)
    }

    pub(crate) fn is_data_command(&self) -> bool {
        matches!(self.command.action, CommandAction::Data(..))
    }

    /// Returns true if the command runs a script.
    pub(crate) fn is_evaluation(&self) -> bool {
        self.command.name.starts_with("EVAL")
    }

    /// Returns the permission that this call needs. A script that cannot write needs only to read.
    pub(crate) fn right(&self) -> Option<Right> {
        match &self.script {
            Some(script) if !script.may_write() => Some(Right::Read),
            _ => self.command.right(),
        }
    }

    pub(crate) fn writes(&self) -> bool {
        self.right() > Some(Right::Read)
    }

    /// Returns the key and the amount if this is a well-formed increment of a string.
    pub(crate) fn increment(&self) -> Option<(&Bytes, i64)> {
        match (self.command.name, self.arguments()) {
            ("INCR", [key]) => Some((key, 1)),
            ("DECR", [key]) => Some((key, -1)),
            ("INCRBY", [key, by]) => Some((key, integer(by).ok()?)),
            ("DECRBY", [key, by]) => Some((key, strings::negated(by).ok()?)),
            _ => None,
        }
    }

    /// Like [`CommandCall::run`], but also runs scripts, whose edits must be committed even if
    /// they fail.
    pub(crate) async fn execute(&self, keys: &mut KeySet<'_>) -> CommandResult {
        match &self.script {
            Some(script) => Box::pin(script.execute(keys)).await,
            None => self.run(keys),
        }
    }

    /// Runs the command on keys in memory, which must include all of [`CommandCall::keys`].
    pub(crate) fn run(&self, keys: &mut KeySet<'_>) -> CommandResult {
        match self.command.action {
            CommandAction::Data(access, _, run) => {
                if access == KeyAccess::Ordered {
                    keys.require_strong(self.command.name)?;
                }
                let elements = self.keys().map(|key| keys.at(key).element_count());
                check_input_elements(elements.sum())?;
                run(keys, self.arguments())
            }
            CommandAction::Stateless(run) => run(self.arguments(), keys.now_ms),
            _ => unreachable!("{} is neither queued nor sent to a store", self.command.name),
        }
    }
}

pub(crate) fn check_input_elements(elements: usize) -> RedisResult {
    if elements <= INPUT_ELEMENTS_MAX {
        return Ok(());
    }
    Err(RedisError::unsupported(format_args!(
        "one command can read at most {INPUT_ELEMENTS_MAX} elements: use SSCAN, HSCAN, ZSCAN or \
         smaller ranges"
    )))
}

/// Splits `numkeys key... rest...` into the keys and the rest.
pub(crate) fn counted_keys(arguments: &[Bytes]) -> RedisResult<(&[Bytes], &[Bytes])> {
    arguments[1..]
        .split_at_checked(integer(&arguments[0])?)
        .ok_or(RedisError::new("ERR Number of keys can't be greater than number of args"))
}
