//! `atoll watch`: streams the changes of strong keys.

use std::{collections::HashSet, future::pending, process::Stdio};

use atoll_client::{ReadReply, ReadValue, Watch};
use atoll_output::{key, text::display_value};
use clap::Args;
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use tokio::{io::AsyncWriteExt as _, process::ChildStdin};

use crate::{
    CliError, CliResult, Context, Report,
    data::supervisor::Supervisor,
    name::{ByteName, RowName},
    terminal::{
        failure::{check_retry, strong_read_error},
        output::{self, OutputFormat},
        reading,
        receipt::{self, RequestClass},
        shell, stdio,
    },
};

/// Watch strong keys for changes.
///
/// Prints the current values, then each committed change. The latest value is always delivered, but
/// intermediate ones may be skipped if they change quickly. The `after` field is the revision that
/// was replaced, so that gaps can be detected.
#[derive(Args)]
#[command(after_help = "\
Examples:
  atoll watch colour --bucket settings                       run until Ctrl-C
  atoll watch colour size --bucket settings -o json          print one JSON line per change
  atoll watch colour --bucket settings --since 1042          start after revision 1042
  atoll watch a b --bucket settings --since a=7 --since b=9  resume several keys
  atoll watch colour --bucket settings --exec 'cat > colour.txt; ./reload'
  atoll watch go --bucket settings --since 0 --count 1       wait for the key's first value

The --exec command receives the value on stdin, and ATOLL_KEY, ATOLL_REVISION and ATOLL_DELETED
(1 or 0) in its environment. The next change is processed when the command's whole process group has
exited. A signal is forwarded to that group and ends the watch, with exit code 128 + N. With
--sort, the command also receives ATOLL_SORT.")]
pub struct WatchKeysArgs {
    /// Keys to watch, at most 100
    #[arg(required = true, num_args = 1..=100, value_name = "KEY")]
    keys: Vec<ByteName>,
    /// Sort key of the row to watch under each key, in a sorted bucket
    #[arg(long, allow_negative_numbers = true)]
    sort: Option<ByteName>,

    /// Strong bucket that contains the keys
    #[arg(long, value_name = "NAME")]
    bucket: String,

    /// Resume a key after this revision; may be repeated. Revisions are per key, so with several
    /// keys, name the key; 0 waits for a first value. Exits with 15 if the key has not reached the
    /// revision [default: print the current value first]
    #[arg(long, value_name = "[KEY=]REVISION", value_parser = parse_since)]
    since: Vec<(Option<ByteName>, u64)>,

    /// Stop after N values
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,

    /// Shell command to run for each value
    #[arg(long, value_name = "COMMAND")]
    exec: Option<String>,
}

/// Runs the command.
pub async fn run(args: WatchKeysArgs, cx: &Context) -> CliResult<Report> {
    let positions = start_positions(&args.keys, &args.since)?;
    let refusal = CliError::refused("watch requires a strong bucket").hint(
        "create one with `atoll bucket create NAME --kind strong`; `atoll bucket list` shows the \
         kinds",
    );
    let (client, options) = cx.connect_strong(&args.bucket, refusal).await?;
    let name = |key| RowName { key, sort: args.sort.clone() };
    let keys: Vec<RowName> = args.keys.into_iter().map(name).collect();
    client.check_row(&keys[0].row(), &options).await.map_err(strong_read_error)?;
    // The keys that have had a value. For them, revision 0 is a deletion that was collected.
    let resumed = keys.iter().zip(&positions).filter(|(_, since)| **since > Some(0));
    let mut written: HashSet<&RowName> = resumed.map(|(key, _)| key).collect();
    let mut pending_watches: FuturesUnordered<_> = keys
        .iter()
        .zip(positions)
        .map(|(key, since)| next_update(key, client.watch(&key.row(), since, &options), true))
        .collect();
    let mut exec = match &args.exec {
        Some(command) => Some((command, Supervisor::install()?.exit_on_signal_between_jobs()?)),
        None => None,
    };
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
                show(key, read_reply, cx.format);
                if read_reply.receipt.revision() > 0 {
                    written.insert(key);
                }
                // do not run the command for a key that was never written
                if let Some((command, supervisor)) = &mut exec
                    && written.contains(key)
                {
                    execute(supervisor, command, cx.cluster(), key, read_reply).await?;
                }
                remaining = remaining.map(|remaining| remaining - 1);
            }
            Err(error) => {
                let failed = receipt::failure(RequestClass::StrongRead, error);
                let warning = format!("cannot watch `{key}`, retrying");
                check_retry(error, failed, was_live.then_some(warning.as_str()))?;
            }
        }
        if remaining == Some(0) || !stdio::is_open().await {
            break;
        }
        pending_watches.push(next_update(key, watch, read_reply.is_ok()));
    }
    Ok(Report::default())
}

fn parse_since(text: &str) -> Result<(Option<ByteName>, u64), String> {
    let (key, revision) = text.rsplit_once('=').map_or((None, text), |(key, at)| (Some(key), at));
    let key = key.map(|key| ByteName::parse(key.as_bytes())).transpose()?;
    Ok((key, revision.parse().map_err(|_| format!("`{revision}` is not a revision number"))?))
}

/// Returns the revision after which each key is watched, or `None` to print its current value.
fn start_positions(
    keys: &[ByteName],
    since: &[(Option<ByteName>, u64)],
) -> CliResult<Vec<Option<u64>>> {
    for (index, (key, _)) in since.iter().enumerate() {
        if let Some(key) = key.as_ref().filter(|key| !keys.contains(key)) {
            return Err(CliError::refused(format!("--since names `{key}`, which is not watched")));
        }
        if since[..index].iter().any(|(earlier, _)| earlier == key) {
            return Err(CliError::refused("--since gives two revisions for the same key")
                .hint("pass --since KEY=REVISION once for each key"));
        }
    }
    let find = |key| since.iter().find(|(named, _)| named.as_ref() == key).map(|(_, at)| *at);
    let mut unnamed = find(None);
    // A later change of another key may have a lower revision, and would be missed.
    if unnamed.take_if(|revision| *revision > 0 && keys.len() > 1).is_some() {
        output::warn(
            "one revision cannot resume several keys, so their current values are printed first; \
             pass --since KEY=REVISION for each key to avoid that",
        );
    }
    Ok(keys.iter().map(|key| find(Some(key)).or(unnamed)).collect())
}

/// Waits for the next state of a key, and returns it with the arguments for the next call.
async fn next_update<'a>(
    key: &'a RowName,
    mut watch: Watch<'a>,
    was_live: bool,
) -> (&'a RowName, Watch<'a>, bool, Result<ReadReply, atoll_client::RequestError>) {
    let read_reply = watch.next().await;
    (key, watch, was_live, read_reply)
}

fn show(key: &RowName, read_reply: &ReadReply, format: OutputFormat) {
    let revision = read_reply.receipt.revision();
    let consensus = read_reply.receipt.consensus.as_ref();
    let before = consensus.and_then(|consensus| consensus.previous_revision).unwrap_or(0);
    let ReadValue::Strong { value, .. } = &read_reply.value else { return };
    match format {
        OutputFormat::Json => output::json_line(&key::watch_event(key, read_reply)),
        OutputFormat::Plain => {
            let key = key.columns([]).join("\t");
            println!("{key}\t{revision}\t{before}\t{}", reading::single_line(&read_reply.value))
        }
        OutputFormat::Table => {
            let value = match value {
                Some(value) => display_value(value).trim_end_matches('\n').to_owned(),
                None => "(no value)".into(),
            };
            println!("{key}  revision {revision} after {before}  {value}");
        }
    }
}

/// Runs the command for one value, until its whole process group has exited.
async fn execute(
    supervisor: &mut Supervisor,
    command: &str,
    cluster: Option<&str>,
    key: &RowName,
    read_reply: &ReadReply,
) -> CliResult {
    let ReadValue::Strong { revision, value, .. } = &read_reply.value else { return Ok(()) };
    let mut job = supervisor.start(&["sh", "-c", command], |command| {
        command
            .envs(shell::child_env(cluster))
            .env("ATOLL_KEY", key.key.to_string())
            .envs(key.sort.iter().map(|sort| ("ATOLL_SORT", sort.to_string())))
            .env("ATOLL_REVISION", revision.to_string())
            .env("ATOLL_DELETED", if value.is_none() { "1" } else { "0" })
            .stdin(Stdio::piped())
    })?;
    let input = ChildStdin::from_std(job.stdin.take().expect("stdin is piped"));
    let mut input =
        input.map_err(|error| CliError::other(format!("cannot use a pipe: {error}")))?;
    let write = async move {
        // the command does not have to read its input
        let _ = input.write_all(value.as_deref().unwrap_or_default()).await;
        drop(input);
        pending().await
    };
    let code = tokio::select! {
        code = job.run_to_end() => code,
        never = write => never,
    };
    supervisor.exit_if_interrupted();
    if code != 0 {
        output::warn(format_args!(
            "`{command}` failed with exit code {code}; it will run again for the next value"
        ));
    }
    Ok(())
}
