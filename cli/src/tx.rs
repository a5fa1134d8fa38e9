//! `atoll tx`: updates several strong keys atomically.

use std::path::PathBuf;

use atoll_client::{ConsensusResult, Options, Transaction, Ttl};
use atoll_output::{
    key,
    options::{parse_fencing_token, parse_operation, parse_ttl},
};
use clap::{Args as ClapArgs, Subcommand};

use crate::{
    CliError, CliResult, Context, Report, name::RowName, only_if::ConditionFlags, receipt,
    receipt::RequestClass, statements,
};

/// Update several strong keys atomically.
///
/// Each statement applies to one key and is split using shell quoting rules. If a condition fails,
/// nothing is changed and the error names the condition. Concurrent readers see either all changes
/// or none.
#[derive(ClapArgs)]
#[command(after_help = "\
Statements (one per line; lines that start with # are ignored):
  put KEY VALUE     write a value; base64:aGk= decodes to hi
  del KEY           delete the key
  incr KEY [BY]     add to a number; BY may be negative
  check KEY         only check a condition
Each statement may have one condition: --if-revision REVISION, --if-absent, --if-value VALUE or
--if-at-least NUMBER. A put or an incr may have its own --ttl. In a sorted bucket, each statement
names its row with --sort.

Examples:
  atoll tx --bucket accounts -e 'incr ann -30 --if-at-least 30' -e 'incr ben 30'
  atoll tx transfer.txt --bucket accounts
  atoll tx - --bucket rooms <<END
  put 12A ann --if-absent
  put 12B ben --if-absent
  check sale-closed --if-absent
  END

To make a transaction safe to retry after an unknown outcome, pass the same --operation to each
attempt.

Exits with 0 if the transaction committed, and with 8 if a condition failed.")]
pub struct TxArgs {
    /// File with the statements, or - for stdin
    #[arg(required_unless_present = "line", conflicts_with = "line", value_name = "FILE|-")]
    file: Option<PathBuf>,

    /// Statement to execute; may be repeated
    #[arg(short = 'e', long, allow_hyphen_values = true)]
    line: Vec<String>,

    /// Strong bucket that contains the keys
    #[arg(long, value_name = "NAME")]
    bucket: String,

    /// Fencing token of the lock that guards this transaction; rejected if a key has seen a greater
    /// one
    #[arg(long, value_name = "TOKEN", value_parser = parse_fencing_token)]
    fencing_token: Option<u64>,

    /// Operation ID for idempotent retries, up to 32 hex digits. Attempts with the same ID within
    /// 10 minutes take effect once and report the same result
    #[arg(long, value_name = "HEX", value_parser = parse_operation)]
    operation: Option<u128>,

    /// Time to live of the written values, e.g. 1h; "forever" disables expiry [default: the
    /// bucket's TTL]
    #[arg(long, value_name = "DURATION|forever", value_parser = parse_ttl)]
    ttl: Option<Ttl>,

    /// Transaction timeout
    #[arg(long, value_name = "TIME", default_value = "5s", value_parser = humantime::parse_duration)]
    timeout: std::time::Duration,
}

#[derive(Subcommand)]
enum TxStatement {
    Put {
        #[command(flatten)]
        key: RowName,
        #[arg(allow_negative_numbers = true)]
        value: String,
        #[arg(long, value_parser = parse_ttl)]
        ttl: Option<Ttl>,
        #[command(flatten)]
        only_if: ConditionFlags,
    },
    Del {
        #[command(flatten)]
        key: RowName,
        #[command(flatten)]
        only_if: ConditionFlags,
    },
    Incr {
        #[command(flatten)]
        key: RowName,
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
        #[arg(long, value_parser = parse_ttl)]
        ttl: Option<Ttl>,
        #[command(flatten)]
        only_if: ConditionFlags,
    },
    Check {
        #[command(flatten)]
        key: RowName,
        #[command(flatten)]
        only_if: ConditionFlags,
    },
}

/// Runs the command.
pub async fn run(args: TxArgs, cx: &Context) -> CliResult<Report> {
    let text = statements::read(args.file.as_deref(), &args.line)?;
    let statements = parse_statements(&text)?;
    let client = cx.connect().await?;
    let options = Options {
        bucket: Some(args.bucket),
        token: args.fencing_token.unwrap_or(0),
        operation: args.operation,
        timeout: Some(args.timeout),
        ttl: args.ttl.unwrap_or_default(),
        ..Options::default()
    };
    for statement in &statements {
        let checked = client.check_row(&statement.key().row(), &options).await;
        checked.map_err(|error| receipt::failure(RequestClass::Transact, &error))?;
    }
    let transaction = statements.iter().try_fold(client.transaction(), add_statement)?;
    let committed = transaction.commit(&options).await;
    let results = committed.map_err(|error| receipt::failure(RequestClass::Transact, &error))?;
    Ok(report(&statements, &results))
}

/// Parses the statements of a transaction.
fn parse_statements(text: &str) -> CliResult<Vec<TxStatement>> {
    let hint = "use put KEY VALUE, del KEY, incr KEY BY or check KEY; see `atoll tx --help`";
    let statements = statements::parse(text, hint)?;
    match statements.is_empty() {
        true => Err(CliError::refused("the transaction has no statements")),
        false => Ok(statements),
    }
}

fn add_statement<'a>(
    transaction: Transaction<'a>,
    statement: &TxStatement,
) -> CliResult<Transaction<'a>> {
    Ok(match statement {
        TxStatement::Put { key, value, ttl, only_if } => {
            let value = statements::decode_value(key, value)?;
            transaction
                .put(&key.row(), value)
                .ttl(ttl.unwrap_or_default())
                .only_if(only_if.condition())
        }
        TxStatement::Del { key, only_if } => {
            transaction.delete(&key.row()).only_if(only_if.condition())
        }
        TxStatement::Incr { key, by, ttl, only_if } => transaction
            .add(&key.row(), *by)
            .ttl(ttl.unwrap_or_default())
            .only_if(only_if.condition()),
        TxStatement::Check { key, only_if } => transaction.check(&key.row(), only_if.condition()),
    })
}

fn report(statements: &[TxStatement], results: &[Option<ConsensusResult>]) -> Report {
    let keys = || statements.iter().map(TxStatement::key).zip(results);
    let document = key::transaction_result(keys());
    let rows = keys().map(|(key, consensus)| {
        let text = |number: Option<String>| number.unwrap_or_default();
        let revision = text(consensus.map(|consensus| consensus.revision.to_string()));
        let sum = text(consensus.and_then(|consensus| consensus.sum).map(|sum| sum.to_string()));
        key.columns([revision, sum])
    });
    let sort = statements[0].key().sort.as_ref().map(|_| "SORT");
    let headings = [&["KEY"], sort.as_slice(), &["REVISION", "SUM"]].concat();
    Report::table(&document, &headings, rows, "").changed("the transaction was committed")
}

impl TxStatement {
    fn key(&self) -> &RowName {
        match self {
            TxStatement::Put { key, .. }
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
