//! `atoll del`: delete exactly what was seen.

use atoll_client::{ContextToken, Operation};
use atoll_output::choices::parse_context;
use clap::Args as ClapArgs;

use crate::{
    exit::Result,
    name::Name,
    only_if::{OnlyIf, UnderLock},
    output::Format,
    put,
    request::Choices,
    session_client::SessionClient,
};

/// Delete what is stored under a key.
///
/// The coordinator reads the key first, so many owners that every acknowledged write is seen, and deletes exactly what it saw: a value written meanwhile by somebody else stays. With --context
/// it deletes what that context stands for.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll del cart:7
  atoll del 12A --bucket seats --if-value ann      in a strong bucket
  atoll del cart:7 --context \"$(atoll get cart:7 -o json | jq -r .context)\"")]
pub struct Args {
    /// The key
    key: Name,

    /// What to delete: the context of an earlier get or put
    #[arg(long, value_name = "CONTEXT", value_parser = parse_context)]
    context: Option<ContextToken>,

    #[command(flatten)]
    only_if: OnlyIf,

    #[command(flatten)]
    under: UnderLock,

    #[command(flatten)]
    choices: Choices,
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    let mut caller = SessionClient::connect(&args.choices, cluster).await?;
    args.only_if.choose(args.under, &mut caller.options);
    let deleted = caller.change(&args.key, &Operation::Clear, args.context.as_ref()).await;
    caller.close().await;
    put::show("atoll.del/v1", "deleted", &args.key, &deleted?, &caller.telling(format))
}
