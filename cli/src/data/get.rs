//! `atoll get`: reads the current values of a key.

use atoll_client::{ReadRepairMode, ReadReply};
use clap::{Args, builder::TypedValueParser};

use crate::{
    CliError, CliResult, Context, Exit, Report,
    data::{only_if::FencingFlags, session_client::SessionClient},
    name::RowName,
    request::{RequestFlags, StalenessFlags, name_parser},
    terminal::{causality, reading, stdio},
};

/// Read the current values of a key.
///
/// A key has several values (siblings) if they were written concurrently. A put replaces all the
/// siblings that it read.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll get cart:7
  atoll get cart:7 -r 1 --via n3        read one replica through n3: fast, but possibly stale
  atoll get cart:7 --strict             read two owners: sees every write acknowledged by two owners
  atoll get cart:7 --max-staleness 1s   read one replica if it is provably at most 1 s behind
  atoll get cart:7 -r all --downgrade-after 20ms
                                        after 20 ms, settle for the replicas that have responded
  atoll get photo --raw > photo.jpg     write the exact bytes; exits with 8 if there are siblings
  atoll get page --bucket wiki --fencing-token \"$ATOLL_LOCK_TOKEN\"
                                        also reject later writes with an older fencing token")]
pub struct GetArgs {
    #[command(flatten)]
    key: RowName,

    /// Print only the raw bytes of the value; exit with 8 if there are siblings
    #[arg(long)]
    raw: bool,

    /// Exit with 8 if there are siblings
    #[arg(long)]
    no_siblings: bool,

    /// Read repair mode: async repairs stale owners after responding, blocking repairs them first
    /// so that no later quorum read returns older data, none disables it [default: the bucket's
    /// mode, or async]
    #[arg(long, value_name = "MODE", value_parser = repair_mode_parser(), hide_short_help = true)]
    repair: Option<ReadRepairMode>,

    #[command(flatten)]
    staleness: StalenessFlags,

    #[command(flatten)]
    fencing: FencingFlags,

    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Returns the parser for read repair modes.
pub fn repair_mode_parser() -> impl TypedValueParser<Value = ReadRepairMode> {
    name_parser(ReadRepairMode::ALL, ReadRepairMode::as_str)
}

/// Runs the command.
pub async fn run(args: GetArgs, cx: &Context) -> CliResult<Report> {
    let mut session = SessionClient::connect(&args.request_flags, cx).await?;
    session.options.repair = args.repair;
    args.staleness.apply(&mut session.options);
    session.options.token = args.fencing.fencing_token.unwrap_or(0);
    let read = session.read(&args.key).await?;
    let count = causality::versions(&read.value).len();
    if (args.raw || args.no_siblings) && count > 1 {
        let message =
            format!("`{}` has {count} siblings, but a single value was requested", args.key);
        let hint =
            format!("atoll siblings {}", args.key.arguments(session.options.bucket.as_deref()));
        return Err(CliError::new(Exit::Conflict, message).hint(hint));
    }
    session.conclude(if args.raw {
        raw(&args.key, read)
    } else {
        Ok(reading::report("atoll.get/v1", &args.key, &read, &session.output))
    })
}

fn raw(key: &RowName, read: ReadReply) -> CliResult<Report> {
    let read = read.into_values()?;
    let Some(value) = read.values.first() else {
        return Err(CliError::new(Exit::NotFound, format!("`{key}` has no value")));
    };
    if stdio::is_terminal() && atoll_output::text::as_printable(&value.bytes).is_none() {
        let message = format!(
            "the value of `{key}` contains binary data or control characters that are unsafe to \
             print to a terminal"
        );
        return Err(
            CliError::refused(message).hint("redirect the output to a file or pipe, or omit --raw")
        );
    }
    stdio::raw(&value.bytes);
    Ok(Report::default())
}
