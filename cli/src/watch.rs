//! `atoll watch`: streams the changes of strong keys.

use std::process::Stdio;

use atoll_client::{Options, ReadReply, ReadValue, Watch};
use atoll_output::key;
use clap::Args as ClapArgs;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::{io::AsyncWriteExt as _, process::Command};

use crate::{
    exit::{CliError, CliResult, Exit},
    name::ByteName,
    output::{self, OutputFormat},
    reading,
    receipt::{self, RequestClass},
    request::connect,
    shell, stdio,
};

/// Watch strong keys for changes.
///
/// Prints the current values, then each committed change. The latest value is always delivered, but
/// intermediate ones may be skipped if they change quickly. The `after` field is the revision that
/// was replaced, so that gaps can be detected.
#[derive(ClapArgs)]
#[command(after_help = "\
Examples:
  atoll watch colour --bucket settings                       run until Ctrl-C
  atoll watch colour size --bucket settings -o json          print one JSON line per change
  atoll watch colour --bucket settings --since 1042          start after revision 1042
  atoll watch colour --bucket settings --exec 'cat > colour.txt; ./reload'
  atoll watch go --bucket settings --since 0 --count 1       wait for the key's first value

The --exec command receives the value on stdin, and ATOLL_KEY, ATOLL_REVISION and ATOLL_DELETED
(1 or 0) in its environment. The next change is processed after the command exits.")]
pub struct WatchKeysArgs {
    /// Keys to watch, at most 100
    #[arg(required = true, num_args = 1..=100, value_name = "KEY")]
    keys: Vec<ByteName>,

    /// Strong bucket that contains the keys
    #[arg(long, value_name = "NAME")]
    bucket: String,

    /// Start after this revision; 0 starts with the first value. Revisions are per key, and the
    /// command exits with 15 if the key has not reached this one
    #[arg(long, value_name = "REVISION")]
    since: Option<u64>,

    /// Stop after N values
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Shell command to run for each value
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
}

/// Runs the command.
pub async fn run(
    args: WatchKeysArgs,
    cluster: Option<&str>,
    format: OutputFormat,
) -> CliResult<()> {
    if args.keys.len() > 1 && args.since.is_some_and(|revision| revision > 0) {
        return Err(CliError::refused(
            "--since takes a revision of one key, but several keys were given",
        )
        .hint("run one watch per key, or omit --since to get the current values first"));
    }
    let client = connect(cluster).await?;
    let options = Options { bucket: Some(args.bucket), ..Options::default() };
    let read_error = |error| receipt::failure(RequestClass::StrongRead, &error);
    if !client.is_strong(&options).await.map_err(read_error)? {
        return Err(CliError::refused("watch requires a strong bucket").hint(
            "create one with `atoll bucket create NAME --kind strong`; `atoll bucket list` shows \
             the kinds",
        ));
    }
    let mut pending_watches: FuturesUnordered<_> = args
        .keys
        .iter()
        .map(|key| next_update(key, client.watch(key.as_bytes(), args.since, &options), true))
        .collect();
    let mut remaining = args.count;
    loop {
        let update = tokio::select! { biased;
            update = pending_watches.next() => update,
            () = stdio::closed() => break,
        };
        let Some((key, watch, was_live, read_reply)) = update else { break };
        match &read_reply {
            Ok(read_reply) => {
                if !was_live {
                    output::warn(format_args!("resumed watching `{key}`"));
                }
                show(key, read_reply, format);
                // do not run the command for a key that was never written
                if let Some(command) = args.exec.as_ref().filter(|_| revisions(read_reply).0 > 0) {
                    execute(command, cluster, key, read_reply).await?;
                }
                remaining = remaining.map(|remaining| remaining - 1);
            }
            Err(error) => {
                let failed = receipt::failure(RequestClass::StrongRead, error);
                if failed.exit.is_permanent() || error.is_access_denied() {
                    return Err(failed);
                }
                if was_live {
                    output::warn(format_args!(
                        "cannot watch `{key}`, retrying: {}",
                        failed.message
                    ));
                }
            }
        }
        if remaining == Some(0) || !stdio::is_open() {
            break;
        }
        pending_watches.push(next_update(key, watch, read_reply.is_ok()));
    }
    drop(pending_watches);
    client.close().await;
    Ok(())
}

/// Waits for the next state of a key, and returns it with the arguments for the next call.
async fn next_update<'a>(
    key: &'a ByteName,
    mut watch: Watch<'a>,
    was_live: bool,
) -> (&'a ByteName, Watch<'a>, bool, Result<ReadReply, atoll_client::RequestError>) {
    let read_reply = watch.next().await;
    (key, watch, was_live, read_reply)
}

fn show(key: &ByteName, read_reply: &ReadReply, format: OutputFormat) {
    let (revision, before) = revisions(read_reply);
    let ReadValue::Strong { value, .. } = &read_reply.value else { return };
    match format {
        OutputFormat::Json => output::json_line(&key::watch_event(key, read_reply)),
        OutputFormat::Plain => {
            println!("{key}\t{revision}\t{before}\t{}", reading::single_line(&read_reply.value))
        }
        OutputFormat::Table => {
            let value = match value {
                Some(value) => reading::display_value(value).trim_end_matches('\n').to_owned(),
                None => "(no value)".into(),
            };
            println!("{key}  revision {revision} after {before}  {value}");
        }
    }
}

/// Returns the revision of a value and the revision that it replaced.
fn revisions(read_reply: &ReadReply) -> (u64, u64) {
    let consensus = read_reply.receipt.consensus.as_ref();
    consensus
        .map_or((0, 0), |consensus| (consensus.revision, consensus.previous_revision.unwrap_or(0)))
}

async fn execute(
    command: &str,
    cluster: Option<&str>,
    key: &ByteName,
    read_reply: &ReadReply,
) -> CliResult<()> {
    let ReadValue::Strong { revision, value } = &read_reply.value else { return Ok(()) };
    let failed = |error| CliError::new(Exit::Other, format!("cannot run `{command}`: {error}"));
    let mut child = Command::new("sh")
        .args(["-c", command])
        .envs(shell::child_env(cluster))
        .env("ATOLL_KEY", key.to_string())
        .env("ATOLL_REVISION", revision.to_string())
        .env("ATOLL_DELETED", if value.is_none() { "1" } else { "0" })
        .stdin(Stdio::piped())
        .spawn()
        .map_err(failed)?;
    let mut input = child.stdin.take().expect("stdin is piped");
    // the command does not have to read its input
    let _ = input.write_all(value.as_deref().unwrap_or_default()).await;
    drop(input);
    let status = child.wait().await.map_err(failed)?;
    if !status.success() {
        output::warn(format_args!(
            "`{command}` failed ({status}); it will run again for the next value"
        ));
    }
    Ok(())
}
