//! `atoll del`: deletes the observed versions of a key.

use atoll_client::{ContextToken, Operation};
use atoll_output::options::parse_context;
use clap::Args as ClapArgs;

use crate::{
    exit::CliResult,
    name::ByteName,
    only_if::{ConditionFlags, FencingFlags},
    output::OutputFormat,
    put,
    request::RequestFlags,
    session_client::SessionClient,
};

/// Delete a key.
///
/// The coordinator first reads enough owners to see every acknowledged write, then deletes the
/// versions that it read. A concurrent write is not deleted. With --context, the versions in that
/// context are deleted instead.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll del cart:7
  atoll del 12A --bucket rooms --if-value ann      conditional delete in a strong bucket
  atoll del cart:7 --context \"$(atoll get cart:7 -o json | jq -r .context)\"")]
pub struct DelArgs {
    /// Key to delete
    key: ByteName,

    /// Delete only the versions in this causal context, from an earlier get or put
    #[arg(long, value_name = "CONTEXT", value_parser = parse_context)]
    context: Option<ContextToken>,

    #[command(flatten)]
    only_if: ConditionFlags,

    #[command(flatten)]
    fencing: FencingFlags,

    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Runs the command.
pub async fn run(args: DelArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let mut session = SessionClient::connect(&args.request_flags, cluster).await?;
    args.only_if.apply(args.fencing, &mut session.options);
    let deleted = session.change(&args.key, &Operation::Clear, args.context.as_ref()).await;
    session.close().await;
    put::print_write_result(
        "atoll.del/v1",
        "deleted",
        &args.key,
        &deleted?,
        &session.output_options(format),
    )
}
