//! Several strong keys changed as one.
//!
//! ```text
//!   {"changes": [{"key": "ann", "increment": -30, "if-at-least": 30},
//!                {"key": "ben", "increment": 30},
//!                {"key": "note", "put": "rent"},
//!                {"key": "old", "delete": true},
//!                {"key": "closed", "if-absent": true}]}
//! ```
//!
//! The last changes nothing and is there for its condition. Conditions have the names of the command line's.

use std::time::Duration;

use atoll_client::{Condition, Kind, Options, Transaction};
use atoll_output::{choices::parse_context, key::transacted, name::Name};
use axum::{http::StatusCode, response::Response};
use serde::Deserialize;

use crate::http::{
    keys::document,
    operation::{Number, Text, Yes},
    problem::{Asked, Problem},
    request::Request,
};

/// For a transaction of which nobody says how long it may take, as on the command line.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Changes {
    changes: Vec<Change>,
}

/// One key: what becomes of it, and what must be so.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct Change {
    key: Text,
    put: Option<Text>,
    increment: Option<Number<i64>>,
    delete: Option<Yes>,
    if_revision: Option<Number<u64>>,
    if_absent: Option<Yes>,
    if_value: Option<Text>,
    if_at_least: Option<Number<i64>>,
    /// Of a read of this key before the first attempt; see [`Transaction::having_read`].
    context: Option<String>,
}

/// POST of a transaction.
pub(crate) async fn commit(request: &Request) -> Result<Response, Problem> {
    if request.bucket().kind != Kind::Strong {
        let detail = "a transaction needs a strong bucket: elsewhere each key is changed by itself";
        return Err(Problem::new(StatusCode::CONFLICT, "wrong kind", detail));
    }
    let Changes { changes } = serde_json::from_slice(&request.body.bytes).map_err(|error| {
        let detail = format!(
            "a transaction is {{\"changes\": [{{\"key\": \"a\", \"put\": \"b\"}}, …]}}: {error}"
        );
        Problem::bad_request(detail)
    })?;
    let options = request.options()?;
    let options = Options { timeout: options.timeout.or(Some(TIMEOUT)), ..options };
    let keys: Vec<Name> = changes.iter().map(|change| Name::from(&change.key.0)).collect();
    let transaction = request.door.client.transaction();
    let transaction =
        changes.into_iter().try_fold(transaction, add).map_err(Problem::bad_request)?;
    let agreed = transaction.commit(&options).await;
    let agreed = agreed.map_err(|error| Problem::of(Asked::Write, &error))?;
    Ok(document(&transacted(keys.iter().zip(&agreed))))
}

fn add(mut transaction: Transaction<'_>, change: Change) -> Result<Transaction<'_>, String> {
    let Change { key: Text(key), put, increment, delete, .. } = &change;
    let condition = change.condition()?;
    if let Some(context) = &change.context {
        let context = parse_context(context).map_err(|why| format!("`context`: {why}"))?;
        transaction = transaction.having_read(&context);
    }
    let transaction = match (put, increment, delete) {
        (Some(Text(value)), None, None) => transaction.put(key, value.clone()),
        (None, Some(Number(by)), None) => transaction.add(key, *by),
        (None, None, Some(Yes)) => transaction.delete(key),
        (None, None, None) if condition != Condition::None => {
            transaction.check(key, Condition::None)
        }
        (None, None, None) => {
            return Err(format!("`{}` has neither a change nor a condition", Name::from(key)));
        }
        _ => {
            return Err(format!(
                "`{}` is changed in one way: put, increment or delete",
                Name::from(key)
            ));
        }
    };
    Ok(transaction.only_if(condition))
}

impl Change {
    fn condition(&self) -> Result<Condition, String> {
        let all = [
            self.if_revision.map(|Number(revision)| Condition::Revision(revision)),
            self.if_absent.map(|Yes| Condition::Absent),
            self.if_value.as_ref().map(|Text(value)| Condition::value(value)),
            self.if_at_least.map(|Number(least)| Condition::AtLeast(least)),
        ];
        let mut given = all.into_iter().flatten();
        match (given.next(), given.next()) {
            (condition, None) => Ok(condition.unwrap_or_default()),
            _ => Err(format!("`{}` has one condition at most", Name::from(&self.key.0))),
        }
    }
}
