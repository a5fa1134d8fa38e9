//! `atoll put`: writes a value.

use atoll_client::{
    ContextToken, Operation, Options, PrewriteRead, ReadValue, Ttl, UpdatedValue, WriteReply,
};
use atoll_output::{
    key,
    options::{context_text, parse_context, parse_ttl},
};
use atoll_wire::limits::VALUE_BYTES_MAX;
use clap::Args;

use crate::{
    CliError, CliResult, Context, Report,
    data::{
        only_if::{ConditionFlags, FencingFlags},
        session_client::SessionClient,
    },
    name::RowName,
    request::{RequestFlags, read_value},
    terminal::receipt::{self, OutputOptions, RequestClass},
};

/// Write a value.
///
/// By default, the key is read first and the observed versions are replaced. With --context, the
/// versions in that context are replaced. With --blind, nothing is replaced and the value becomes a
/// sibling of any existing value. Strong buckets have no siblings and skip the read.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll put cart:7 'two apples'
  atoll put photo - < photo.jpg
  atoll put flags -- -value                        a value that starts with - must follow --
  atoll put cart:7 'three pears' -w all --timeout 200ms
  atoll put cart:7 'four figs' --strict            fail instead of writing to fallbacks
  atoll put room:7 hi --sort 0001 --bucket chat    write a row of a sorted bucket
  atoll put otp:ann 4711 --ttl 5m                  expire after five minutes
  atoll put 12A ann --bucket rooms --if-absent     create a strong key; exits with 8 if it exists
  atoll put page new --bucket wiki --fencing-token \"$ATOLL_LOCK_TOKEN\"
                                                   fail if a later lock holder has used the key
  atoll put cart:7 x --context \"$(atoll get cart:7 -o json | jq -r .context)\"")]
pub struct PutArgs {
    #[command(flatten)]
    key: RowName,

    /// Value to write, or - to read it from stdin
    #[arg(allow_negative_numbers = true)]
    value: String,

    /// Replace only the versions in this causal context, from an earlier get, put or del
    #[arg(long, value_parser = parse_context, conflicts_with = "blind")]
    context: Option<ContextToken>,

    /// Write without reading first; an existing value becomes a sibling
    #[arg(long, hide_short_help = true)]
    blind: bool,

    /// Time to live, e.g. 1h; "forever" disables expiry [default: the bucket's TTL]
    #[arg(long, value_name = "DURATION|forever", value_parser = parse_ttl, default_value = "bucket", hide_default_value = true)]
    ttl: Ttl,

    #[command(flatten)]
    only_if: ConditionFlags,

    #[command(flatten)]
    fencing: FencingFlags,

    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Runs the command.
pub async fn run(args: PutArgs, cx: &Context) -> CliResult<Report> {
    let value = read_value(&args.value)?;
    if args.value == "-" && value.len() > VALUE_BYTES_MAX {
        let message = format!("the value exceeds the limit of {VALUE_BYTES_MAX} bytes");
        return Err(CliError::refused(message));
    }
    let mut session = SessionClient::connect(&args.request_flags, cx).await?;
    session.options.ttl = args.ttl;
    args.only_if.apply(args.fencing, &mut session.options);
    let put = Operation::put(value);
    let written = match args.context {
        None if !args.blind && !session.is_strong().await? => {
            replace(&session, &args.key, &put).await?
        }
        given => session.change(&args.key, &put, given.as_ref()).await?,
    };
    Ok(report("atoll.put/v1", "stored", &args.key, &written, &session.output))
}

/// Applies a put that replaces the current values of a key.
async fn replace(session: &SessionClient, key: &RowName, put: &Operation) -> CliResult<WriteReply> {
    let written = session.try_change(key, put, Some(&ContextToken::CURRENT)).await;
    if !written.as_ref().is_err_and(PrewriteRead::may_help) {
        return session.explain_failure(put, written).await;
    }
    let read = |options: Options| async move { session.try_read_with(key, &options).await };
    let pre_read = PrewriteRead::perform(&session.options, read).await?;
    if let Some(missed) = pre_read.missed {
        eprintln!("{missed}");
    }
    session.change(key, put, pre_read.context.as_ref()).await
}

/// Returns the result of a write. Table output includes the dot only if it is verbose.
pub fn report(
    schema: &'static str,
    action: &str,
    key: &RowName,
    written: &WriteReply,
    output_options: &OutputOptions,
) -> Report {
    let (description, plain) = match &written.receipt.consensus {
        Some(consensus) => {
            let revision = consensus.revision;
            match consensus.sum {
                Some(sum) => {
                    (format!("{action} `{key}`: {sum}, at revision {revision}"), sum.to_string())
                }
                None => (format!("{action} `{key}` at revision {revision}"), revision.to_string()),
            }
        }
        None => {
            let dot = &written.dot;
            let context = context_text(&written.context);
            let after = written.after.as_ref().map_or_default(summary);
            let version = if output_options.verbose { format!(" as {dot}") } else { "".into() };
            (format!("{action} `{key}`{version}{after}"), format!("{dot}\t{context}"))
        }
    };
    Report::written(&key::written(schema, key, written), plain, description).notes(receipt::notes(
        RequestClass::Write,
        &written.receipt,
        output_options,
    ))
}

/// Formats the value after a write as a line suffix. Sets and maps can be large and are omitted.
fn summary(updated: &UpdatedValue) -> String {
    match &updated.value {
        ReadValue::Set(_) | ReadValue::Map(_) => String::new(),
        other => format!(": now {}", crate::terminal::reading::single_line(other)),
    }
}
