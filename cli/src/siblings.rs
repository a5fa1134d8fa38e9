//! `atoll siblings`: shows the concurrent values of a key, or resolves them into one.

use atoll_client::{Operation, ReadReply, ReadValue, Sibling};
use clap::Args as ClapArgs;

use crate::{
    causality,
    exit::{CliError, CliResult, Exit},
    name::RowName,
    output::OutputFormat,
    put, reading,
    receipt::{self, RequestClass},
    request::RequestFlags,
    session_client::SessionClient,
};

/// The arguments of `atoll siblings`.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll siblings cart:7                      list them, with the vector clock of the key
  atoll siblings cart:7 --keep 2             keep only the second one
  atoll siblings cart:7 --replace 'both'     replace them all with a new value

--keep and --replace read the key and supersede exactly the siblings that were read. A sibling that
is written concurrently is preserved.")]
pub struct SiblingsArgs {
    #[command(flatten)]
    key: RowName,

    /// Resolve the siblings by keeping one: its number in the list, from 1, or its dot
    #[arg(long, value_name = "NUMBER|DOT")]
    keep: Option<String>,

    /// Resolve the siblings by replacing them with this value
    #[arg(long, value_name = "VALUE", conflicts_with = "keep")]
    replace: Option<String>,

    #[command(flatten)]
    request_flags: RequestFlags,
}

/// Runs `atoll siblings`.
pub async fn siblings(
    args: SiblingsArgs,
    cluster: Option<&str>,
    format: OutputFormat,
) -> CliResult<()> {
    if args.keep.is_some() || args.replace.is_some() {
        return resolve(args, cluster, format).await;
    }
    let session = SessionClient::connect(&args.request_flags, cluster).await?;
    let read = session.read(&args.key).await;
    session.close().await;
    let read = read?;
    let siblings = siblings_of(&read)?;
    if format == OutputFormat::Table && !siblings.is_empty() {
        reading::siblings_table(siblings, true);
        causality::clock_lines(&read).iter().for_each(|line| println!("{line}"));
        receipt::print(RequestClass::Read, &read.receipt, &session.output_options(format));
        return Ok(());
    }
    let output_options = session.output_options(format);
    // A deleted key still has a clock. With --verbose, it is printed with the result.
    if format == OutputFormat::Table && !output_options.verbose {
        causality::clock_lines(&read).iter().for_each(|line| println!("{line}"));
    }
    reading::print_read_result("atoll.siblings/v1", &args.key, &read, &output_options)
}

/// Replaces the siblings with the value given by `--keep` or `--replace`.
async fn resolve(args: SiblingsArgs, cluster: Option<&str>, format: OutputFormat) -> CliResult<()> {
    let session = SessionClient::connect(&args.request_flags, cluster).await?;
    let resolved = async {
        let read = session.read(&args.key).await?;
        let siblings = siblings_of(&read)?;
        let (value, expires_ms) = match (&args.replace, &args.keep) {
            (Some(value), _) => (value.clone().into(), None),
            (None, keep) => {
                let selected =
                    select_sibling(siblings, keep.as_deref().unwrap_or_default(), &args.key)?;
                (selected.value.clone(), selected.expires_ms)
            }
        };
        let put = Operation::Put { value, expires_ms };
        session.change(&args.key, &put, read.context.as_ref()).await
    };
    let resolved = resolved.await;
    session.close().await;
    put::print_write_result(
        "atoll.put/v1",
        "resolved",
        &args.key,
        &resolved?,
        &session.output_options(format),
    )
}

fn siblings_of(read: &ReadReply) -> CliResult<&[Sibling]> {
    match &read.value {
        ReadValue::Register(siblings) => Ok(siblings),
        other => {
            let message = format!("`{}` values have no siblings", other.kind());
            Err(CliError::refused(message).hint("use `atoll get KEY`"))
        }
    }
}

fn select_sibling<'a>(
    siblings: &'a [Sibling],
    keep: &str,
    key: &RowName,
) -> CliResult<&'a Sibling> {
    if siblings.is_empty() {
        return Err(CliError::new(Exit::NotFound, format!("`{key}` has no value")));
    }
    let by_number =
        keep.parse::<usize>().ok().and_then(|number| siblings.get(number.checked_sub(1)?));
    let by_dot = || siblings.iter().find(|sibling| sibling.dot.to_string() == keep);
    by_number.or_else(by_dot).ok_or_else(|| {
        let message =
            format!("`{key}` has no sibling `{keep}`; it has {} siblings", siblings.len());
        CliError::refused(message).hint(format!("atoll siblings {}", key.arguments()))
    })
}
