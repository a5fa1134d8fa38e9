//! Atomic transactions on several strong keys.
//!
//! ```text
//!   {"changes": [{"key": "ann", "increment": -30, "if-at-least": 30},
//!                {"key": "ben", "increment": 30},
//!                {"key": "note", "put": "rent", "ttl": "30d"},
//!                {"key": "old", "delete": true},
//!                {"key": "closed", "if-absent": true}]}
//! ```
//!
//! The last entry changes nothing and only checks a condition. Conditions have the same names as on
//! the command line.

use std::time::Duration;

use atoll_client::{ChangeCondition, Kind, Options, Transaction};
use atoll_output::{key::transaction_result, name::RowName, options::parse_ttl};
use axum::{http::StatusCode, response::Response};
use serde::Deserialize;

use crate::http::{
    idempotency::run_to_completion,
    keys::document,
    operation::{JsonBytes, JsonInteger, TrueOnly},
    problem::{HttpProblem, RequestKind},
    request::GatewayRequest,
};

/// The default transaction timeout, the same as on the command line.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TransactionRequest {
    changes: Vec<TransactionEntry>,
}

/// The change and condition for one key.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct TransactionEntry {
    key: JsonBytes,
    sort: Option<JsonBytes>,
    put: Option<JsonBytes>,
    increment: Option<JsonInteger<i64>>,
    delete: Option<TrueOnly>,
    ttl: Option<String>,
    if_revision: Option<JsonInteger<u64>>,
    if_absent: Option<TrueOnly>,
    if_value: Option<JsonBytes>,
    if_at_least: Option<JsonInteger<i64>>,
}

/// Handles the POST request of a transaction.
pub(crate) async fn commit(request: &GatewayRequest) -> Result<Response, HttpProblem> {
    if request.bucket().kind != Kind::Strong {
        let detail = "transactions require a strong bucket";
        return Err(HttpProblem::new(StatusCode::CONFLICT, "wrong kind", detail));
    }
    let TransactionRequest { changes } =
        serde_json::from_slice(&request.body.bytes).map_err(|error| {
            let detail = format!(
                "invalid transaction; expected {{\"changes\": [{{\"key\": \"a\", \"put\": \"b\"}}, \
                 …]}}: {error}"
            );
            HttpProblem::bad_request(detail)
        })?;
    let options = request.options()?;
    let options = Options { timeout: options.timeout.or(Some(DEFAULT_TIMEOUT)), ..options };
    let keys: Vec<RowName> = changes.iter().map(TransactionEntry::name).collect();
    for key in &keys {
        request.check_row(&key.row(), RequestKind::BeforeWrite).await?;
    }
    let (gateway, commit_options) = (request.gateway.clone(), options.clone());
    let commit = async move {
        let transaction = changes.into_iter().try_fold(gateway.client.transaction(), add);
        let outcomes = transaction.map_err(HttpProblem::bad_request)?.commit(&commit_options).await;
        outcomes.map_err(|error| HttpProblem::from_error(RequestKind::Write, &error))
    };
    let outcomes = run_to_completion(request, &options, commit).await?;
    Ok(document(&transaction_result(keys.iter().zip(&outcomes))))
}

fn add(transaction: Transaction<'_>, change: TransactionEntry) -> Result<Transaction<'_>, String> {
    let key = &change.name().row();
    let TransactionEntry { put, increment, delete, .. } = &change;
    let condition = change.condition()?;
    let transaction = match (put, increment, delete) {
        (Some(JsonBytes(value)), None, None) => transaction.put(key, value.clone()),
        (None, Some(JsonInteger(by)), None) => transaction.add(key, *by),
        (None, None, Some(TrueOnly)) => transaction.delete(key),
        (None, None, None) if condition != ChangeCondition::None => {
            transaction.check(key, ChangeCondition::None)
        }
        (None, None, None) => {
            return Err(format!("key `{}` has neither a change nor a condition", change.name()));
        }
        _ => {
            return Err(format!(
                "key `{}` can have only one of put, increment and delete",
                change.name()
            ));
        }
    };
    let ttl = change.ttl.as_deref().map(parse_ttl).transpose();
    let ttl = ttl.map_err(|error| format!("key `{}`: `ttl`: {error}", change.name()))?;
    Ok(transaction.ttl(ttl.unwrap_or_default()).only_if(condition))
}

impl TransactionEntry {
    fn name(&self) -> RowName {
        RowName::new(&self.key.0, self.sort.as_ref().map(|sort| &sort.0))
    }

    fn condition(&self) -> Result<ChangeCondition, String> {
        let all = [
            self.if_revision.map(|JsonInteger(revision)| ChangeCondition::Revision(revision)),
            self.if_absent.map(|TrueOnly| ChangeCondition::Absent),
            self.if_value.as_ref().map(|JsonBytes(value)| ChangeCondition::value(value)),
            self.if_at_least.map(|JsonInteger(min)| ChangeCondition::AtLeast(min)),
        ];
        let mut given = all.into_iter().flatten();
        match (given.next(), given.next()) {
            (condition, None) => Ok(condition.unwrap_or_default()),
            _ => Err(format!("key `{}` can have at most one condition", self.name())),
        }
    }
}
