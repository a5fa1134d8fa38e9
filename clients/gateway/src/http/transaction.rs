//! Atomic transactions and snapshots on several strong keys.
//!
//! ```text
//!   {"changes": [{"key": "ann", "increment": -30, "if-at-least": 30},
//!                {"key": "ben", "increment": 30},
//!                {"key": "note", "put": "rent", "ttl": "30d"},
//!                {"key": "old", "delete": true, "bucket": "drafts"},
//!                {"key": "closed", "if-absent": true}]}
//! ```
//!
//! The last entry changes nothing and only checks a condition. Conditions have the same names as on
//! the command line. An entry without `bucket` applies to the bucket in the path.

use std::time::Duration;

use atoll_client::{ChangeCondition, Options, RequestError, Transaction, export::JsonBytes};
use atoll_output::{
    key::{self, EntryName},
    name::RowName,
    options::parse_ttl,
};
use atoll_wire::Right;
use axum::body::HttpBody as _;
use itertools::Itertools;
use serde::Deserialize;

use crate::http::{
    idempotency::run_to_completion,
    keys::linearizable,
    operation::{JsonInteger, TrueOnly},
    problem::{HttpProblem, HttpResult, RequestKind},
    request::GatewayRequest,
    resources::RequiredAccess,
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
    bucket: Option<String>,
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

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SnapshotRequest {
    keys: Vec<SnapshotKey>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SnapshotKey {
    bucket: Option<String>,
    key: JsonBytes,
    sort: Option<JsonBytes>,
}

/// Handles the POST request of a transaction.
pub(crate) async fn commit(request: &GatewayRequest) -> HttpResult {
    request.require_strong("transactions require a strong bucket")?;
    let example = r#"{"changes": [{"key": "a", "put": "b"}, …]}"#;
    let TransactionRequest { changes } = request.json("transaction", example)?;
    let mut options = request.options()?;
    options.timeout.get_or_insert(DEFAULT_TIMEOUT + Transaction::extra_time(changes.len()));
    let keys: Vec<EntryName> =
        changes.iter().map(|change| entry_name(request, &change.bucket, change.name())).collect();
    check_entries(request, &keys, Right::Write, RequestKind::BeforeWrite).await?;
    let gateway = request.gateway.clone();
    let names = keys.clone();
    let commit = async move {
        let outcomes = changes
            .into_iter()
            .try_fold(gateway.client.transaction(), add)
            .map_err(HttpProblem::bad_request)?
            .commit(&options)
            .await;
        outcomes.map_err(|error| problem(RequestKind::Write, &names, error.entry(), &error))
    };
    let outcomes = run_to_completion(request, commit).await;
    check_rights(request, &keys, Right::Write).map_err(HttpProblem::with_unknown_effect)?;
    Ok(linearizable(&key::transaction_result(&keys, &outcomes?)))
}

/// The maximum number of keys of a snapshot, whose values the gateway holds all at once.
pub(crate) const SNAPSHOT_KEYS_MAX: usize = 100;

/// Handles the POST request of a snapshot.
pub(crate) async fn snapshot(request: &GatewayRequest) -> HttpResult {
    let invalid = |cause: String| {
        let expected = r#"{"keys": [{"key": "a"}, {"key": "b", "bucket": "other"}]}"#;
        HttpProblem::bad_request(format!("invalid snapshot; expected {expected}: {cause}"))
    };
    let SnapshotRequest { keys } =
        serde_json::from_slice(&request.body.bytes).map_err(|error| invalid(error.to_string()))?;
    if !(1..=SNAPSHOT_KEYS_MAX).contains(&keys.len()) {
        return Err(invalid(format!("it must have 1 to {SNAPSHOT_KEYS_MAX} keys")));
    }
    let name = |SnapshotKey { bucket, key, sort }: &SnapshotKey| {
        entry_name(request, bucket, RowName::new(&key.0, sort.as_ref().map(|sort| &sort.0)))
    };
    let keys: Vec<EntryName> = keys.iter().map(name).collect();
    check_entries(request, &keys, Right::Read, RequestKind::Read).await?;
    let addresses = keys.iter().map(EntryName::address).collect_vec();
    let reads = request.gateway.client.snapshot_across(&addresses, &request.query.options).await;
    check_rights(request, &keys, Right::Read)?;
    let reads = reads.map_err(|error| problem(RequestKind::Read, &keys, error.entry(), &error))?;
    let response = linearizable(&key::snapshot(&keys, &reads));
    // The response to a POST request cannot be refused later, because it may report a write.
    let bytes = response.body().size_hint().lower() as usize;
    request.usage.reserve_response(bytes)?;
    Ok(response)
}

fn entry_name(request: &GatewayRequest, bucket: &Option<String>, name: RowName) -> EntryName {
    EntryName { bucket: bucket.as_ref().unwrap_or(&request.target.bucket).clone(), name }
}

/// Checks that the token has `right` on every bucket. It may lose it while the request runs.
fn check_rights(request: &GatewayRequest, keys: &[EntryName], right: Right) -> HttpResult<()> {
    keys.iter().enumerate().try_for_each(|(index, name)| {
        request.check_access(RequiredAccess::Right(right), &name.bucket).map_err(|denied| {
            denied.with_field("entry", key::failed_entry(keys, Some(index), None))
        })
    })
}

/// Checks the token's rights, and that each entry names a row of an existing bucket.
async fn check_entries(
    request: &GatewayRequest,
    keys: &[EntryName],
    right: Right,
    kind: RequestKind,
) -> HttpResult<()> {
    check_rights(request, keys, right)?;
    for (index, EntryName { bucket, name }) in keys.iter().enumerate() {
        let options = Options::in_bucket(bucket);
        request
            .gateway
            .client
            .check_row(&name.row(), &options)
            .await
            .map_err(|error| problem(kind, keys, Some(index), &error))?;
    }
    Ok(())
}

fn problem(
    kind: RequestKind,
    keys: &[EntryName],
    index: Option<usize>,
    error: &RequestError,
) -> HttpProblem {
    HttpProblem::from_error(kind, error)
        .with_field("entry", key::failed_entry(keys, index, error.revision()))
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
    let ttl = change
        .ttl
        .as_deref()
        .map(parse_ttl)
        .transpose()
        .map_err(|error| format!("key `{}`: `ttl`: {error}", change.name()))?;
    let transaction = transaction.ttl(ttl.unwrap_or_default()).only_if(condition);
    Ok(change.bucket.into_iter().fold(transaction, Transaction::in_bucket))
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
        all.into_iter()
            .flatten()
            .at_most_one()
            .map(Option::unwrap_or_default)
            .map_err(|_| format!("key `{}` can have at most one condition", self.name()))
    }
}
