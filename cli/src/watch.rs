//! `atoll watch`: what becomes of strong keys, as it happens.

use std::process::Stdio;

use atoll_client::{Options, ReadReply, Reading, Watch};
use atoll_output::key;
use clap::Args as ClapArgs;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::{io::AsyncWriteExt as _, process::Command};

use crate::{
    exit::{Exit, Failed, Result},
    name::Name,
    output::{self, Format},
    reading,
    receipt::{self, Asked},
    request::connect,
    shell, stdio,
};

/// Follow keys of a strong bucket: each value as soon as its owners agree on it.
///
/// The present values come first. The last value always arrives; if several come at once some may be skipped, and `after` names the
/// revision that was replaced, so it shows.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll watch colour --bucket settings                       until Ctrl-C
  atoll watch colour size --bucket settings -o json          a line of JSON for each value
  atoll watch colour --bucket settings --since 1042          what came after revision 1042
  atoll watch colour --bucket settings --exec 'cat > colour.txt; ./reload'
  atoll watch go --bucket settings --since 0 --count 1       waits until the key has its first value

The command of --exec gets the value on its standard input, and ATOLL_KEY, ATOLL_REVISION and ATOLL_DELETED (1 or
0) in its environment. The next value waits for it.")]
pub struct Args {
    /// The keys
    #[arg(required = true, num_args = 1..=100, value_name = "KEY")]
    keys: Vec<Name>,

    /// The bucket, a strong one
    #[arg(long, value_name = "NAME")]
    bucket: String,

    /// Only what is newer than this revision; 0: than no value at all. A revision belongs to one
    /// key; the command exits 15 if the key has not reached it
    #[arg(long, value_name = "REVISION")]
    since: Option<u64>,

    /// End after so many values
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Run this with the shell for each value
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
}

/// Runs the command.
pub async fn run(args: Args, cluster: Option<&str>, format: Format) -> Result<()> {
    if args.keys.len() > 1 && args.since.is_some_and(|revision| revision > 0) {
        return Err(Failed::refused(
            "--since takes a revision of one key, but several keys were given",
        )
        .hint("run one watch per key, or leave out --since to get the current values first"));
    }
    let client = connect(cluster).await?;
    let options = Options { bucket: Some(args.bucket), ..Options::default() };
    let unanswered = |error| receipt::failure(Asked::ReadAgreed, &error);
    if !client.is_strong(&options).await.map_err(unanswered)? {
        return Err(Failed::refused(
            "only keys of strong buckets can be watched: elsewhere values come in no order",
        )
        .hint("atoll bucket create NAME --kind strong; atoll bucket list shows the kinds"));
    }
    let mut waiting: FuturesUnordered<_> = args
        .keys
        .iter()
        .map(|key| next(key, client.watch(key.as_bytes(), args.since, &options), true))
        .collect();
    let mut left = args.count;
    loop {
        let heard = tokio::select! { biased;
            heard = waiting.next() => heard,
            () = stdio::closed() => break,
        };
        let Some((key, watch, was_live, found)) = heard else { break };
        match &found {
            Ok(found) => {
                if !was_live {
                    output::warn(format_args!("`{key}` is followed again"));
                }
                show(key, found, format);
                // a key that never had a value has nothing to tell
                if let Some(command) = args.exec.as_ref().filter(|_| revisions(found).0 > 0) {
                    execute(command, cluster, key, found).await?;
                }
                left = left.map(|left| left - 1);
            }
            Err(error) => {
                let failed = receipt::failure(Asked::ReadAgreed, error);
                if failed.exit.is_permanent() || error.is_access_denied() {
                    return Err(failed);
                }
                if was_live {
                    output::warn(format_args!(
                        "`{key}` is not followed at the moment: {}",
                        failed.what
                    ));
                }
            }
        }
        if left == Some(0) || !stdio::is_open() {
            break;
        }
        waiting.push(next(key, watch, found.is_ok()));
    }
    drop(waiting);
    client.close().await;
    Ok(())
}

/// The next state of one key, with all that is needed to wait for the one after it.
async fn next<'a>(
    key: &'a Name,
    mut watch: Watch<'a>,
    was_live: bool,
) -> (&'a Name, Watch<'a>, bool, Result<ReadReply, atoll_client::RequestError>) {
    let found = watch.next().await;
    (key, watch, was_live, found)
}

fn show(key: &Name, found: &ReadReply, format: Format) {
    let (revision, before) = revisions(found);
    let Reading::Strong { value, .. } = &found.reading else { return };
    match format {
        Format::Json => output::json_line(&key::watched(key, found)),
        Format::Plain => {
            println!("{key}\t{revision}\t{before}\t{}", reading::in_a_line(&found.reading))
        }
        Format::Table => {
            let value = match value {
                Some(value) => reading::shown(value).trim_end_matches('\n').to_owned(),
                None => "(no value)".into(),
            };
            println!("{key}  revision {revision} after {before}  {value}");
        }
    }
}

/// The revision of a value, and the one that it has replaced.
fn revisions(found: &ReadReply) -> (u64, u64) {
    let agreed = found.receipt.agreed.as_ref();
    agreed.map_or((0, 0), |agreed| (agreed.revision, agreed.before.unwrap_or(0)))
}

async fn execute(
    command: &str,
    cluster: Option<&str>,
    key: &Name,
    found: &ReadReply,
) -> Result<()> {
    let Reading::Strong { revision, value } = &found.reading else { return Ok(()) };
    let failed =
        |error| Failed::new(Exit::Other, format!("the shell cannot run `{command}`: {error}"));
    let mut child = Command::new("sh")
        .args(["-c", command])
        .envs(shell::ours(cluster))
        .env("ATOLL_KEY", key.to_string())
        .env("ATOLL_REVISION", revision.to_string())
        .env("ATOLL_DELETED", if value.is_none() { "1" } else { "0" })
        .stdin(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let mut input = child.stdin.take().expect("it is piped");
    // a command that does not want to read the value need not
    let _ = input.write_all(value.as_deref().unwrap_or_default()).await;
    drop(input);
    let status = child.wait().await.map_err(failed)?;
    if !status.success() {
        output::warn(format_args!("`{command}` ended with {status}; the next value runs it again"));
    }
    Ok(())
}
