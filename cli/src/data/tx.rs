//! `atoll tx`: updates or reads several strong keys atomically.

use atoll_client::{
    ConsensusResult, ErrorCode, Options, ReadReply, RequestError, Transaction, Ttl,
};
use atoll_output::{
    key::{self, EntryName},
    options::{parse_fencing_token, parse_operation, parse_ttl},
};
use clap::{Args, Subcommand};
use itertools::Itertools;
use serde::Serialize;

use crate::{
    CliError, CliResult, Context, Report,
    data::{only_if::ConditionFlags, statements},
    name::RowName,
    object,
    terminal::{
        reading,
        receipt::{self, RequestClass},
    },
};

/// Update or read several strong keys atomically.
///
/// Each statement applies to one key and is split using shell quoting rules, except that a JSON
/// object or array needs no quotes. If a condition fails,
/// nothing is changed and the error names the statement's key. Concurrent readers see either all
/// changes or none. The keys may be in different strong buckets.
#[derive(Args)]
#[command(after_help = "\
Statements (one per line; lines that start with # are ignored):
  put KEY VALUE     write a value; base64:aGk= decodes to hi
  del KEY           delete the key
  incr KEY [BY]     add to a number; BY may be negative
  check KEY         only check a condition
  get KEY           read a snapshot; cannot be combined with the other statements
Each statement may have one condition: --if-revision REVISION, --if-absent, --if-value VALUE or
--if-at-least NUMBER. A put or an incr may have its own --ttl. In a sorted bucket, each statement
names its row with --sort. A statement with --bucket applies to that bucket.

Examples:
  atoll tx --bucket accounts -e 'incr ann -30 --if-at-least 30' -e 'incr ben 30'
  atoll tx --bucket orders -e 'put 1001 pen' -e 'incr pen -1 --if-at-least 1 --bucket stock'
  atoll tx --bucket orders -e 'get 1001' -e 'get pen --bucket stock'
  atoll tx transfer.txt --bucket accounts
  atoll tx - --bucket rooms <<END
  put 12A ann --if-absent
  put 12B ben --if-absent
  check sale-closed --if-absent
  END

To make a transaction safe to retry after an unknown outcome, pass the same --operation to each
attempt.

Exits with 0 if the transaction committed, and with 8 if a condition failed. With -o json, a
failure prints a document whose `entry` identifies the statement, counted from 0.")]
pub struct TxArgs {
    #[command(flatten)]
    source: statements::StatementSource,

    /// Strong bucket of the statements that name none; it also stores the operation ID
    #[arg(long, value_name = "NAME")]
    bucket: String,

    /// Fencing token of the lock that guards this transaction; rejected if a key has seen a greater
    /// one
    #[arg(long, value_name = "TOKEN", value_parser = parse_fencing_token, hide_short_help = true)]
    fencing_token: Option<u64>,

    /// Operation ID for idempotent retries, up to 32 hex digits. Attempts with the same ID within
    /// 10 minutes take effect once and report the same result
    #[arg(long, value_name = "HEX", value_parser = parse_operation, hide_short_help = true)]
    operation: Option<u128>,

    /// Time to live of the written values, e.g. 1h; "forever" disables expiry [default: the
    /// bucket's TTL]
    #[arg(long, value_name = "DURATION|forever", value_parser = parse_ttl)]
    ttl: Option<Ttl>,

    /// Transaction timeout
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = humantime::parse_duration)]
    timeout: std::time::Duration,
}

/// The key of a statement.
#[derive(Args)]
struct TxKey {
    #[command(flatten)]
    name: RowName,
    #[arg(long)]
    bucket: Option<String>,
}

#[derive(Subcommand)]
enum TxStatement {
    Get {
        #[command(flatten)]
        key: TxKey,
    },
    Put {
        #[command(flatten)]
        key: TxKey,
        #[arg(allow_negative_numbers = true)]
        value: String,
        #[arg(long, value_parser = parse_ttl)]
        ttl: Option<Ttl>,
        #[command(flatten)]
        only_if: ConditionFlags,
    },
    Del {
        #[command(flatten)]
        key: TxKey,
        #[command(flatten)]
        only_if: ConditionFlags,
    },
    Incr {
        #[command(flatten)]
        key: TxKey,
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        #[arg(long, value_parser = parse_ttl)]
        ttl: Option<Ttl>,
        #[command(flatten)]
        only_if: ConditionFlags,
    },
    Check {
        #[command(flatten)]
        key: TxKey,
        #[command(flatten)]
        only_if: ConditionFlags,
    },
}

/// Runs the command.
pub async fn run(args: TxArgs, cx: &Context) -> CliResult<Report> {
    let text = statements::read(&args.source)?;
    let statements = parse_statements(&text)?;
    let reads = statements.iter().filter(|it| matches!(it, TxStatement::Get { .. })).count();
    if reads > 0 && (reads < statements.len() || args.fencing_token.is_some()) {
        let message = "`get` cannot be combined with other statements or a fencing token";
        let hint = "read the keys first, then change them with --if-revision";
        return Err(CliError::unchanged(message).hint(hint));
    }
    let name = |TxKey { name, bucket }: &TxKey| EntryName {
        bucket: bucket.as_ref().unwrap_or(&args.bucket).clone(),
        name: name.clone(),
    };
    let keys = statements.iter().map(TxStatement::key).map(name).collect_vec();
    let client = cx.connect().await?;
    let options = Options {
        bucket: Some(args.bucket),
        token: args.fencing_token.unwrap_or(0),
        operation: args.operation.filter(|_| reads == 0),
        timeout: Some(args.timeout),
        ttl: args.ttl.unwrap_or_default(),
        ..Options::default()
    };
    let class = if reads > 0 { RequestClass::StrongRead } else { RequestClass::Transact };
    let failed = |index, error| failure_report(class, &keys, index, &error);
    for (index, EntryName { bucket, name }) in keys.iter().enumerate() {
        let options = Options { bucket: Some(bucket.clone()), ..options.clone() };
        if let Err(error) = client.check_row(&name.row(), &options).await {
            return Ok(failed(Some(index), error));
        }
    }
    let outcome = if reads > 0 {
        let addresses = keys.iter().map(EntryName::address).collect_vec();
        client
            .snapshot_across(&addresses, &options)
            .await
            .map(|reads| snapshot_report(&keys, &reads))
    } else {
        let transaction = statements.iter().try_fold(client.transaction(), add_statement)?;
        transaction.commit(&options).await.map(|results| commit_report(&keys, &results))
    };
    Ok(outcome.unwrap_or_else(|error| failed(error.entry(), error)))
}

/// Parses the statements of a transaction.
fn parse_statements(text: &str) -> CliResult<Vec<TxStatement>> {
    let hint =
        "use put KEY VALUE, del KEY, incr KEY BY, check KEY or get KEY; see `atoll tx --help`";
    let statements = statements::parse(text, hint)?;
    if statements.is_empty() {
        Err(CliError::refused("the transaction has no statements"))
    } else {
        Ok(statements)
    }
}

fn add_statement<'a>(
    transaction: Transaction<'a>,
    statement: &TxStatement,
) -> CliResult<Transaction<'a>> {
    let TxKey { name, bucket } = statement.key();
    let row = &name.row();
    let transaction = match statement {
        TxStatement::Put { value, ttl, only_if, .. } => {
            let value = statements::decode_value(name, value)?;
            transaction.put(row, value).ttl(ttl.unwrap_or_default()).only_if(only_if.condition())
        }
        TxStatement::Del { only_if, .. } => transaction.delete(row).only_if(only_if.condition()),
        TxStatement::Incr { by, ttl, only_if, .. } => {
            transaction.add(row, *by).ttl(ttl.unwrap_or_default()).only_if(only_if.condition())
        }
        TxStatement::Check { only_if, .. } => transaction.check(row, only_if.condition()),
        TxStatement::Get { .. } => unreachable!("`run` reads a snapshot instead"),
    };
    Ok(bucket.iter().fold(transaction, Transaction::in_bucket))
}

fn commit_report(keys: &[EntryName], results: &[Option<ConsensusResult>]) -> Report {
    let cells = results.iter().map(|consensus| {
        let revision = consensus.map(|consensus| consensus.revision.to_string());
        let sum = consensus.and_then(|consensus| consensus.sum).map(|sum| sum.to_string());
        [revision, sum].map(Option::unwrap_or_default)
    });
    table(&key::transaction_result(keys, results), keys, "SUM", cells)
        .changed("the transaction was committed")
}

fn snapshot_report(keys: &[EntryName], reads: &[ReadReply]) -> Report {
    let cells = reads.iter().map(|read| {
        let revision = read.receipt.revision();
        let value = (!read.value.is_absent()).then(|| reading::single_line(&read.value));
        [revision.to_string(), value.unwrap_or_default()]
    });
    table(&key::snapshot(keys, reads), keys, "VALUE", cells)
}

/// Lists each key with its revision and one further column. The bucket and the sort key are shown
/// only if they are needed.
fn table(
    document: &impl Serialize,
    keys: &[EntryName],
    last_heading: &'static str,
    cells: impl Iterator<Item = [String; 2]>,
) -> Report {
    let bucket = keys.iter().any(|key| key.bucket != keys[0].bucket).then_some("BUCKET");
    let sort = keys.iter().any(|key| key.name.sort.is_some()).then_some("SORT");
    let rows = keys.iter().zip(cells).map(|(key, cells)| {
        let no_sort_key = sort.filter(|_| key.name.sort.is_none()).map(|_| String::new());
        let columns = key.name.columns(no_sort_key.into_iter().chain(cells));
        bucket.map(|_| key.bucket.clone()).into_iter().chain(columns).collect()
    });
    let headings = [bucket.as_slice(), &["KEY"], sort.as_slice(), &["REVISION", last_heading]];
    Report::table(document, &headings.concat(), rows, "")
}

/// Reports a failure. `index` is that of the statement that has caused it.
fn failure_report(
    class: RequestClass,
    keys: &[EntryName],
    index: Option<usize>,
    error: &RequestError,
) -> Report {
    let document = object! {
        schema: "atoll.tx-error/v1",
        error: error.label(),
        ?code: error.code().map(ErrorCode::number),
        detail: error.to_string(),
        ?effect: class.writes().then(|| error.effect().to_string()),
        ?entry: key::failed_entry(keys, index, error.revision()),
    };
    Report::default().with_document(&document).failing(Some(receipt::failure(class, error)))
}

impl TxStatement {
    fn key(&self) -> &TxKey {
        match self {
            TxStatement::Get { key }
            | TxStatement::Put { key, .. }
            | TxStatement::Del { key, .. }
            | TxStatement::Incr { key, .. }
            | TxStatement::Check { key, .. } => key,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_use_shell_quoting_and_errors_name_the_line() {
        let statements =
            parse_statements("# a transfer\n\nput note 'two words' --if-absent\nincr ann -30\n");
        let statements = statements.expect("valid statements");
        assert!(matches!(&statements[0], TxStatement::Put { value, .. } if value == "two words"));
        assert!(matches!(&statements[1], TxStatement::Incr { by: -30, .. }));
        for bad in ["put a", "drop a", "put a 'b", "incr a b", "del a --if-absent --if-revision 3"]
        {
            let failed = parse_statements(&format!("check a\n{bad}")).err().expect(bad);
            assert!(failed.message.contains("line 2"), "{bad}: {failed:?}");
        }
        assert!(parse_statements("# nothing\n").is_err());
    }
}
