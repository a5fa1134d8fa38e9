//! `atoll batch`: changes several rows of one key with one request.

use atoll_client::{Operation, RowChange, Ttl};
use atoll_output::{options::parse_ttl, rows};
use clap::{Args, Subcommand};

use crate::{
    CliError, CliResult, Context, Report,
    data::{
        kinds::map::{self, FieldUpdate},
        session_client::SessionClient,
        statements,
    },
    name::ByteName,
    request::RequestFlags,
    terminal::{
        output,
        receipt::{self, RequestClass},
    },
};

/// The arguments of `atoll batch`.
#[derive(Args)]
#[command(after_help = "\
Statements (one per line, with shell quoting; lines that start with # are ignored):
  put SORT VALUE           write a value; base64:aGk= decodes to hi
  del SORT                 delete the row, if it has a value
  incr SORT [BY]           add to a counter; BY may be negative
  on SORT                  enable a flag
  max SORT NUMBER          raise a max register
  update SORT CHANGE...    update the fields of a map, as `atoll map update` does

Examples:
  atoll batch room:7 --bucket chat -e 'put 0002 hello' -e 'del 0001'
  atoll batch room:7 messages.txt --bucket chat

A batch changes 1 to 1000 distinct rows, with at most 4 MiB. On success, every row has W copies.
It is not a transaction: a reader can see a part of it, and a batch that fails can remain partly
applied. In a strong bucket, use `atoll tx`.")]
pub struct BatchArgs {
    /// Key whose rows are changed
    key: ByteName,
    #[command(flatten)]
    source: statements::StatementSource,
    /// Put without reading first; existing values become siblings
    #[arg(long, hide_short_help = true)]
    blind: bool,
    /// Time to live of each written row, e.g. 1h; "forever" disables expiry [default: the bucket's
    /// TTL]
    #[arg(long, value_name = "DURATION|forever", value_parser = parse_ttl)]
    ttl: Option<Ttl>,
    #[command(flatten)]
    request_flags: RequestFlags,
}

#[derive(Subcommand)]
enum BatchStatement {
    Put {
        sort: ByteName,
        #[arg(allow_hyphen_values = true)]
        value: String,
    },
    Del {
        sort: ByteName,
    },
    Incr {
        sort: ByteName,
        #[arg(default_value_t = 1, allow_negative_numbers = true)]
        by: i64,
    },
    On {
        sort: ByteName,
    },
    Max {
        sort: ByteName,
        #[arg(allow_negative_numbers = true)]
        number: i64,
    },
    Update {
        sort: ByteName,
        #[arg(required = true, value_parser = map::parse_change)]
        changes: Vec<FieldUpdate>,
    },
}

/// Runs the command.
pub async fn run(args: BatchArgs, cx: &Context) -> CliResult<Report> {
    args.request_flags.reject_session()?;
    let text = statements::read(&args.source)?;
    let hint = "use put, del, incr, on, max or update with a sort key; see `atoll batch --help`";
    let changes = statements::parse(&text, hint)?.into_iter().map(BatchStatement::into_change);
    let mut changes = changes.collect::<CliResult<Vec<RowChange>>>()?;

    let mut session = SessionClient::connect(&args.request_flags, cx).await?;
    session.options.ttl = args.ttl.unwrap_or_default();
    let SessionClient { client, options, .. } = &session;
    let key = &args.key;
    if !args.blind {
        let missed = client.read_batch_contexts(key.as_bytes(), &mut changes, options).await?;
        missed.into_iter().for_each(output::warn);
    }
    let send = async || client.batch(key.as_bytes(), &changes, options).await;
    let class = request_class(&changes, options.operation.is_some());
    let count = changes.len();
    let reply = session.retry_while_overloaded(send).await;
    let reply = reply.map_err(|error| receipt::failure(class, &error))?;
    let change = format!("changed {} of `{key}`", output::counted(count as u64, "row"));
    let notes = receipt::notes(RequestClass::Write, &reply.receipt, &session.output);
    Ok(Report::written(&rows::batch(key, count, &reply), count, change).notes(notes))
}

/// Returns the class that decides whether the batch may be repeated.
fn request_class(changes: &[RowChange], has_operation_id: bool) -> RequestClass {
    changes
        .iter()
        .map(|change| RequestClass::for_operation(&change.operation, has_operation_id))
        .find(|class| matches!(class, RequestClass::Increment | RequestClass::IdempotentIncrement))
        .unwrap_or(RequestClass::Idempotent)
}

impl BatchStatement {
    fn into_change(self) -> CliResult<RowChange> {
        let (sort, operation) = match self {
            BatchStatement::Put { sort, value } => {
                return Ok(RowChange::put(sort.bytes(), statements::decode_value(&sort, &value)?));
            }
            BatchStatement::Del { sort } => (sort, Operation::Clear),
            BatchStatement::Incr { sort, by } => (sort, Operation::increment(by)),
            BatchStatement::On { sort } => (sort, Operation::Enable),
            BatchStatement::Max { sort, number } => (sort, Operation::Raise(number)),
            BatchStatement::Update { sort, changes } => {
                (sort, map::operation(changes, Vec::new()).map_err(CliError::unchanged)?)
            }
        };
        Ok(RowChange::new(sort.bytes(), operation))
    }
}
