//! `atoll put`: a value in place of what was there.

use std::io::Read as _;

use atoll_client::{After, ContextToken, Operation, Options, Reading, Seen, Ttl, WriteReply};
use atoll_output::{
    choices::{context_text, parse_context, parse_ttl},
    key,
};
use clap::Args as ClapArgs;

use crate::{
    exit::{Failed, Result},
    name::Name,
    only_if::{OnlyIf, UnderLock},
    output::{self, Format},
    receipt::{self, Asked, Telling},
    request::Choices,
    session_client::SessionClient,
    stdio,
};

/// Store a value.
///
/// Reads the key first and replaces exactly what it saw. With --context it replaces what that context stands for, with
/// --blind nothing: the value then becomes a sibling of whatever is there. In a strong bucket there are no siblings, and nothing is read first.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll put cart:7 'two apples'
  atoll put photo - < photo.jpg
  atoll put cart:7 'three pears' -w all --timeout 200ms
  atoll put cart:7 'four figs' --strict            only owners count: fails rather than let fallbacks stand in
  atoll put otp:ann 4711 --ttl 5m                  is not shown any more after five minutes
  atoll put 12A ann --bucket seats --if-absent     in a strong bucket: of two who try, one gets it, and the other exits 8
  atoll put page new --bucket wiki --token \"$ATOLL_LOCK_TOKEN\"      refused if somebody has taken the lock since
  atoll put cart:7 x --context \"$(atoll get cart:7 -o json | jq -r .context)\"")]
pub struct Args {
    /// The key
    key: Name,

    /// The value, or - to read it from the standard input
    #[arg(allow_negative_numbers = true)]
    value: String,

    /// What to replace: the context of an earlier get, put or del
    #[arg(long, value_name = "CONTEXT", value_parser = parse_context, conflicts_with = "blind")]
    context: Option<ContextToken>,

    /// Replace nothing: do not read first, make a sibling
    #[arg(long)]
    blind: bool,

    /// How long it shall be shown, such as 1h, or never-ending: forever [default: as the bucket says]
    #[arg(long, value_name = "DURATION|forever", value_parser = parse_ttl, default_value = "bucket", hide_default_value = true)]
    ttl: Ttl,

    #[command(flatten)]
    only_if: OnlyIf,

    #[command(flatten)]
    under: UnderLock,

    #[command(flatten)]
    choices: Choices,
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    let value = if args.value == "-" {
        let mut bytes = Vec::new();
        let most = atoll_wire::limits::VALUE_BYTES_MAX as u64 + 1; // one more, to be refused with its reason
        std::io::stdin()
            .take(most)
            .read_to_end(&mut bytes)
            .map_err(|error| Failed::refused(format!("standard input: {error}")))?;
        if bytes.len() as u64 == most {
            let what = format!("the value is longer than {} bytes, the most allowed", most - 1);
            return Err(Failed::refused(what));
        }
        bytes
    } else {
        args.value.into_bytes()
    };
    let mut caller = SessionClient::connect(&args.choices, cluster).await?;
    caller.options.ttl = args.ttl;
    args.only_if.choose(args.under, &mut caller.options);
    let written = async {
        let context = match (args.context, args.blind) {
            (Some(context), _) => Some(context),
            (None, true) => None,
            (None, false) if caller.is_strong().await? => None,
            (None, false) => seen(&caller, args.key.as_bytes()).await?,
        };
        let put = Operation::Put { value: value.into(), expires_ms: None };
        caller.change(&args.key, &put, context.as_ref()).await
    };
    let written = written.await;
    caller.close().await;
    show("atoll.put/v1", "stored", &args.key, &written?, &caller.telling(format))
}

/// The context of what can be seen of a key before it is replaced.
async fn seen(caller: &SessionClient, key: &[u8]) -> Result<Option<ContextToken>> {
    let read = |options: Options| async move { caller.try_read_with(key, &options).await };
    let seen = Seen::before_a_put(&caller.options, read).await;
    let seen = seen.map_err(|error| receipt::failure(Asked::Read, &error))?;
    if let Some(missed) = seen.missed {
        eprintln!("{missed}");
    }
    Ok(seen.context)
}

/// Prints what a write has done.
///
/// # Errors
/// It is done, but this could not be written.
pub fn show(
    schema: &'static str,
    deed: &str,
    key: &Name,
    written: &WriteReply,
    telling: &Telling,
) -> Result<()> {
    let (done, plain) = match &written.receipt.agreed {
        Some(agreed) => {
            let revision = agreed.revision;
            match agreed.sum {
                Some(sum) => {
                    (format!("{deed} `{key}`: {sum}, at revision {revision}"), sum.to_string())
                }
                None => (format!("{deed} `{key}` at revision {revision}"), revision.to_string()),
            }
        }
        None => {
            let (dot, context) = (&written.dot, context_text(&written.context));
            let after = written.after.as_ref().map(summary).unwrap_or_default();
            (format!("{deed} `{key}` as {dot}{after}"), format!("{dot}\t{context}"))
        }
    };
    output::answer(telling.format, &key::written(schema, key, written), plain, &done);
    receipt::print(Asked::Write, &written.receipt, telling);
    stdio::answered(done)
}

/// What a change has left, as the end of a line. Sets and maps may be long, so they are only counted.
fn summary(After { reading, added, removed }: &After) -> String {
    match reading {
        Reading::Set(_) | Reading::Map(_) => format!(": {added} added, {removed} removed"),
        other => format!(": now {}", crate::reading::in_a_line(other)),
    }
}
