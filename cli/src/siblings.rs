//! `atoll siblings`: shows the concurrent values of a key, or resolves them into one.

use atoll_client::{Operation, ReadReply, Reading, Sibling};
use clap::Args as ClapArgs;

use crate::{
    exit::{Exit, Failed, Result},
    name::Name,
    output::Format,
    put, reading,
    receipt::{self, Asked},
    request::Choices,
    session_client::SessionClient,
};

/// The arguments of `atoll siblings`.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll siblings cart:7                      list them, with their dots, writers and times
  atoll siblings cart:7 --keep 2             keep only the second one
  atoll siblings cart:7 --replace 'both'     replace them all with a new value

--keep and --replace read the key and supersede exactly the siblings that were read. A sibling that is
written concurrently is preserved.")]
pub struct SiblingsArgs {
    /// The key
    key: Name,

    /// Resolve the siblings by keeping one: its number in the list, from 1, or its dot
    #[arg(long, value_name = "NUMBER|DOT")]
    keep: Option<String>,

    /// Resolve the siblings by replacing them with this value
    #[arg(long, value_name = "VALUE", conflicts_with = "keep")]
    replace: Option<String>,

    #[command(flatten)]
    choices: Choices,
}

/// Runs `atoll siblings`.
pub async fn siblings(args: SiblingsArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    if args.keep.is_some() || args.replace.is_some() {
        return resolve(args, cluster, format).await;
    }
    let caller = SessionClient::connect(&args.choices, cluster).await?;
    let read = caller.read(&args.key).await;
    caller.close().await;
    let read = read?;
    let siblings = of(&read)?;
    if format == Format::Table && !siblings.is_empty() {
        reading::siblings_table(siblings);
        receipt::print(Asked::Read, &read.receipt, &caller.telling(format));
        return Ok(());
    }
    reading::show("atoll.siblings/v1", &args.key, &read, &caller.telling(format))
}

/// Replaces the siblings with the value given by `--keep` or `--replace`.
async fn resolve(args: SiblingsArgs, cluster: Option<&str>, format: Format) -> Result<()> {
    let caller = SessionClient::connect(&args.choices, cluster).await?;
    let resolved = async {
        let read = caller.read(&args.key).await?;
        let siblings = of(&read)?;
        let (value, expires_ms) = match (&args.replace, &args.keep) {
            (Some(value), _) => (value.clone().into(), None),
            (None, keep) => {
                let kept = chosen(siblings, keep.as_deref().unwrap_or_default(), &args.key)?;
                (kept.value.clone(), kept.expires_ms)
            }
        };
        let put = Operation::Put { value, expires_ms };
        caller.change(&args.key, &put, read.context.as_ref()).await
    };
    let resolved = resolved.await;
    caller.close().await;
    put::show("atoll.put/v1", "resolved", &args.key, &resolved?, &caller.telling(format))
}

fn of(read: &ReadReply) -> Result<&[Sibling]> {
    match &read.reading {
        Reading::Register(siblings) => Ok(siblings),
        other => {
            let what = format!("values of the kind `{}` have no siblings", other.kind());
            Err(Failed::refused(what).hint("atoll get KEY"))
        }
    }
}

fn chosen<'a>(siblings: &'a [Sibling], keep: &str, key: &Name) -> Result<&'a Sibling> {
    if siblings.is_empty() {
        return Err(Failed::new(Exit::NotFound, format!("`{key}` has no value")));
    }
    let by_number =
        keep.parse::<usize>().ok().and_then(|number| siblings.get(number.checked_sub(1)?));
    let by_dot = || siblings.iter().find(|sibling| sibling.dot.to_string() == keep);
    by_number.or_else(by_dot).ok_or_else(|| {
        let what = format!("there is no sibling `{keep}` of `{key}`; it has {}", siblings.len());
        Failed::refused(what).hint(format!("atoll siblings {key}"))
    })
}
