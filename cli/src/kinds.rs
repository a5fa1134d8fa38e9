//! Values that merge: what users do with each kind beside put, get and del.
//!
//! | command | kind | concurrent changes |
//! |---|---|---|
//! | `counter` | counter | add up, each once |
//! | `set` | set | an add wins over a remove that had not seen it |
//! | `flag` | flag | on wins over an off that had not seen it |
//! | `max` | max | the greatest number stays |
//! | `map` | map | each field as its kind says |
//!
//! `atoll get` reads every kind; `atoll del` deletes every kind but `max`.

use atoll_client::{ContextToken, Kind, Operation, WriteReply};
use atoll_output::choices::parse_context;
use clap::{Args, Subcommand};

use crate::{
    exit::{Exit, Failed, Result},
    name::Name,
    output::Format,
    put, reading,
    request::Choices,
    session_client::SessionClient,
};

pub mod map;

/// What can be done with a counter.
#[derive(Subcommand)]
#[command(after_help = "\
Examples:
  atoll bucket create visits --kind counter
  atoll counter incr home --bucket visits
  atoll counter incr home 5 --bucket visits --session mine   what the session reads next includes it
  atoll counter get home --bucket visits -r 1

  atoll counter incr home --bucket visits --operation $(openssl rand -hex 16)   may be repeated: counts once

Counting needs no files: the cluster adds up. An increment that ended `unknown` may have counted, so do not repeat it, unless
it had a number (--operation): with the same number it counts once, however often it is sent. A counter remembers 10,000 numbers.")]
pub enum CounterCommand {
    /// Add to a counter
    Incr(ByArgs),
    /// Subtract from a counter
    Decr(ByArgs),
    /// Read a counter
    Get(KeyArgs),
}

/// What can be done with a set.
#[derive(Subcommand)]
#[command(after_help = "\
Examples:
  atoll bucket create tags --kind set
  atoll set add photo:7 sea sunset --bucket tags
  atoll set rem photo:7 sunset --bucket tags     reads first, strictly, and removes what it saw
  atoll set has photo:7 sea --bucket tags        exits 3 if it has not
  atoll set members photo:7 --bucket tags")]
pub enum SetCommand {
    /// Add elements
    Add(ElementsArgs),
    /// Remove elements, as far as they are seen: one that is added meanwhile stays
    Rem(ElementsArgs),
    /// Whether an element is in the set; exits 3 if not
    Has(HasArgs),
    /// All elements
    Members(KeyArgs),
}

/// What can be done with a flag.
#[derive(Subcommand)]
#[command(after_help = "\
Examples:
  atoll bucket create switches --kind flag
  atoll flag on dark-mode --bucket switches
  atoll flag get dark-mode --bucket switches")]
pub enum FlagCommand {
    /// Switch it on
    On(KeyArgs),
    /// Switch it off, as far as it is seen: somebody who switches it on meanwhile wins
    Off(KeyArgs),
    /// Read it
    Get(KeyArgs),
}

/// What can be done with a maximum.
#[derive(Subcommand)]
#[command(after_help = "\
Examples:
  atoll bucket create highscores --kind max
  atoll max put ann 4200 --bucket highscores
  atoll max get ann --bucket highscores")]
pub enum MaxCommand {
    /// Offer a number: it stays if it is the greatest
    Put(NumberArgs),
    /// Read it
    Get(KeyArgs),
}

/// A key.
#[derive(Args)]
pub struct KeyArgs {
    /// The key
    key: Name,
    #[command(flatten)]
    choices: Choices,
}

/// A key and how much.
#[derive(Args)]
pub struct ByArgs {
    /// The key
    key: Name,
    /// How much
    #[arg(default_value_t = 1, value_parser = clap::value_parser!(i64).range(0..))]
    by: i64,
    /// For a strong key: the context of a read before the first attempt, the same in each repetition
    #[arg(long, value_name = "CONTEXT", value_parser = parse_context, requires = "operation")]
    context: Option<ContextToken>,
    #[command(flatten)]
    choices: Choices,
}

/// A key and a number.
#[derive(Args)]
pub struct NumberArgs {
    /// The key
    key: Name,
    /// The number, of 64 bits
    #[arg(allow_negative_numbers = true)]
    number: i64,
    #[command(flatten)]
    choices: Choices,
}

/// A key and elements of its set.
#[derive(Args)]
pub struct ElementsArgs {
    /// The key
    key: Name,
    /// The elements
    #[arg(required = true)]
    elements: Vec<Name>,
    #[command(flatten)]
    choices: Choices,
}

/// A key and an element.
#[derive(Args)]
pub struct HasArgs {
    /// The key
    key: Name,
    /// The element
    element: Name,
    #[command(flatten)]
    choices: Choices,
}

/// Runs `atoll counter`.
pub async fn counter(command: CounterCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    let (sign, ByArgs { key, by, context, choices }) = match command {
        CounterCommand::Incr(args) => (1, args),
        CounterCommand::Decr(args) => (-1, args),
        CounterCommand::Get(args) => return read(args, Kind::Counter, cluster, format).await,
    };
    let once = Operation::Increment(atoll_client::Increment::Once(sign * by));
    let mut caller = SessionClient::connect(&choices, cluster).await?;
    caller.options.returning = true;
    let counted = caller.change(&key, &once, context.as_ref()).await;
    caller.close().await;
    put::show("atoll.change/v1", "counted", &key, &counted?, &caller.telling(format))
}

/// Runs `atoll set`.
pub async fn set(command: SetCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    let bytes = |elements: Vec<Name>| elements.iter().map(Name::bytes).collect();
    match command {
        SetCommand::Add(ElementsArgs { key, elements, choices }) => {
            change(&key, Operation::Add(bytes(elements)), "added to", &choices, cluster, format)
                .await
        }
        SetCommand::Rem(ElementsArgs { key, elements, choices }) => {
            let remove = Operation::Remove(bytes(elements));
            change(&key, remove, "removed from", &choices, cluster, format).await
        }
        SetCommand::Has(args) => has(args, cluster).await,
        SetCommand::Members(args) => read(args, Kind::Set, cluster, format).await,
    }
}

/// Runs `atoll flag`.
pub async fn flag(command: FlagCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    match command {
        FlagCommand::On(KeyArgs { key, choices }) => {
            change(&key, Operation::Enable, "switched on", &choices, cluster, format).await
        }
        FlagCommand::Off(KeyArgs { key, choices }) => {
            change(&key, Operation::Disable, "switched off", &choices, cluster, format).await
        }
        FlagCommand::Get(args) => read(args, Kind::Flag, cluster, format).await,
    }
}

/// Runs `atoll max`.
pub async fn max(command: MaxCommand, cluster: Option<&str>, format: Format) -> Result<()> {
    match command {
        MaxCommand::Put(NumberArgs { key, number, choices }) => {
            change(&key, Operation::Raise(number), "offered to", &choices, cluster, format).await
        }
        MaxCommand::Get(args) => read(args, Kind::Max, cluster, format).await,
    }
}

async fn change(
    key: &Name,
    operation: Operation,
    deed: &str,
    choices: &Choices,
    cluster: Option<&str>,
    format: Format,
) -> Result<()> {
    let mut caller = SessionClient::connect(choices, cluster).await?;
    caller.options.returning = true;
    let changed: Result<WriteReply> = caller.change(key, &operation, None).await;
    caller.close().await;
    put::show("atoll.change/v1", deed, key, &changed?, &caller.telling(format))
}

async fn read(args: KeyArgs, kind: Kind, cluster: Option<&str>, format: Format) -> Result<()> {
    let caller = SessionClient::connect(&args.choices, cluster).await?;
    let read = caller.read(&args.key).await;
    caller.close().await;
    let read = read?;
    reading::expect(kind, &read)?;
    reading::show("atoll.get/v1", &args.key, &read, &caller.telling(format))
}

/// Says yes or no, and ends with 0 or 3.
async fn has(args: HasArgs, cluster: Option<&str>) -> Result<()> {
    let caller = SessionClient::connect(&args.choices, cluster).await?;
    let read = caller.read(&args.key).await;
    caller.close().await;
    let read = read?;
    reading::expect(Kind::Set, &read)?;
    let atoll_client::Reading::Set(elements) = &read.reading else {
        unreachable!("a set was expected")
    };
    let has = elements.iter().any(|element| element == args.element.as_bytes());
    println!("{}", if has { "yes" } else { "no" });
    match has {
        true => Ok(()),
        false => Err(Failed::silent(Exit::NotFound)),
    }
}
