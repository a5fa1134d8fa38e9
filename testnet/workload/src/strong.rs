//! Requests for strong keys: reads, conditional writes, increments, transactions and snapshots.
//!
//! A snapshot is recorded as a transaction of reads, so the checker requires one instant for all
//! its keys. All calls with one operation ID are recorded as one operation.

use atoll_check::{
    FailureEffect, Op,
    history::strong::{
        StrongOperation, StrongPrecondition,
        StrongResult::{self, Done, Failed, Found, Met, NoResponse, NotMet, Outdated},
    },
};
use atoll_client::{
    ConsensusResult, ErrorCode, Options, RangeContent, ReadValue, RequestError, operation_shard_key,
};

use self::operations::{ObservedState, decode_strong, to_condition, to_operation};
use crate::{
    Worker,
    keys::{COLLECTED_KEY, Key, OPERATION_SHARD, STRONG_KEYS, operation_shard},
    record,
    rows::{Scan, find_row},
};

pub(crate) mod operations;

/// An operation on one key. A transaction or a snapshot has several.
type Part<'a> = (&'a Key, StrongOperation);

pub(crate) async fn run(mut worker: Worker<'_>, cycles_key: bool) {
    let mut keys = STRONG_KEYS.map(|id| worker.workload.key(id));
    // The key that was observed last, and its state.
    let mut last: Option<(&Key, ObservedState)> = None;
    let mut was_written = false;
    while worker.pause().await {
        if keys[0].bucket.layout.sorted && worker.rng.happens(300) {
            read_page(&mut worker, keys[0]).await;
            continue;
        }
        if cycles_key && worker.rng.happens(400) {
            cycle_collected_key(&mut worker, &mut was_written).await;
            continue;
        }
        let rng = &mut worker.rng;
        keys.swap(0, rng.index(3));
        let key_count = if rng.happens(330) { rng.between(2, 3) as usize } else { 1 };
        let is_snapshot = key_count > 1 && rng.happens(100);
        let parts = Vec::from_iter(keys[..key_count].iter().map(|key| {
            let observed = last.filter(|(last, _)| last.id == key.id).map(|(_, state)| state);
            let is_counter = key.id == STRONG_KEYS[2];
            let operation = match key_count {
                _ if is_snapshot => StrongOperation::Get,
                1 => operations::draw(rng, is_counter, observed),
                _ => operations::draw_for_transaction(rng, is_counter, observed),
            };
            (*key, operation)
        }));
        let options = draw_options(&mut worker, keys[0]);
        let (op, result) = execute(&mut worker, &parts, options).await;
        if let Some(state) = ObservedState::from_reply(op, parts[0].1, &result) {
            last = Some((parts[0].0, state));
        }
    }
}

/// Reads a key through each node. A coordinating owner reads its own record, which detects
/// corruption that a majority of other owners would hide. The faults have ended, so a read that
/// keeps timing out is a violation.
pub(crate) async fn read_through_each_node(worker: &mut Worker<'_>, key: &Key) {
    const ATTEMPTS: u32 = 10;
    for node in worker.environment.nodes() {
        for attempt in 1..=ATTEMPTS {
            let options = Options { via: Some(node), ..key.options(2000) };
            let (_, result) = execute(worker, &[(key, StrongOperation::Get)], options).await;
            if is_outcome(&result) {
                break;
            }
            if attempt == ATTEMPTS
                && let Failed { code, .. } = &result
                && code == ErrorCode::DeadlinePassed.as_str()
            {
                let message = format!("reads of {} through {node} keep timing out", key.id);
                worker.environment.report_violation(message);
            }
            // A restarted node first has to synchronize with its peers.
            tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        }
    }
}

pub(crate) fn draw_options(worker: &mut Worker<'_>, key: &Key) -> Options {
    key.options(worker.rng.choose(&[150, 400, 1000, 2000]))
}

/// Reads [`COLLECTED_KEY`], deletes it if it has a value, and writes it if it has no record.
async fn cycle_collected_key(worker: &mut Worker<'_>, was_written: &mut bool) {
    let key = worker.workload.key(COLLECTED_KEY);
    let options = draw_options(worker, key);
    let next = match execute(worker, &[(key, StrongOperation::Get)], options.clone()).await.1 {
        Found { revision: 0, .. } => {
            if std::mem::take(was_written) {
                worker.environment.count("strong keys found collected");
            }
            StrongOperation::Put(StrongPrecondition::Revision(0))
        }
        Found { value: Some(_), .. } => {
            *was_written = true;
            StrongOperation::Delete(StrongPrecondition::Always)
        }
        _ => return,
    };
    execute(worker, &[(key, next)], options).await;
}

/// Sends and records an operation, a transaction or a snapshot. Returns the ID and the result of
/// its first part.
pub(crate) async fn execute(
    worker: &mut Worker<'_>,
    parts: &[Part<'_>],
    mut options: Options,
) -> (Op, StrongResult) {
    let ops = begin(worker, parts, parts.len() > 1, options.token);
    let is_change = parts[0].1 != StrongOperation::Get;
    if is_change && worker.workload.find(OPERATION_SHARD).is_some() && worker.rng.happens(250) {
        let key = if let [(key, _)] = parts { &key.row[..] } else { &[] };
        let shard = operation_shard();
        let mut ids = u128::from(ops[0]) << 64..;
        options.operation = ids.find(|id| operation_shard_key(*id, key) == shard);
    }
    let mut results = send(worker, parts, &ops, &options).await;
    while options.operation.is_some() && !is_rejected(&results[0]) && worker.rng.happens(600) {
        let repeated = send(worker, parts, &ops, &options).await;
        worker.environment.count("strong changes repeated with their operation ID");
        for (first, again) in results.iter_mut().zip(repeated).filter(|(_, it)| is_outcome(it)) {
            if matches!(first, Done { .. }) && *first != again {
                let violation = format!("operation {} returned {first:?}, then {again:?}", ops[0]);
                worker.environment.report_violation(violation);
            } else if !is_outcome(first) {
                *first = again;
            }
        }
    }
    let first = (ops[0], results[0].clone());
    ops.into_iter().zip(results).for_each(|(op, result)| worker.history().end_strong(op, result));
    first
}

/// Makes one call of the client, and returns the result of each part.
async fn send(
    worker: &mut Worker<'_>,
    parts: &[Part<'_>],
    ops: &[Op],
    options: &Options,
) -> Vec<StrongResult> {
    let client = worker.client;
    let options = worker.with_failover(options);
    let changes = parts.iter().zip(ops).map(|((key, operation), op)| {
        (&key.row, to_operation(op.cast_signed(), *operation), to_condition(*operation))
    });
    let changes = Vec::from_iter(changes);
    let (event, results) = match &changes[..] {
        [(row, None, _)] => {
            let read = client.read(*row, &options).await;
            ("strong reads", read.map(|read| vec![read_result(Some(&read.value))]))
        }
        [(row, Some(change), only_if)] => {
            let options = Options { only_if: *only_if, ..options };
            let stored = client.change(*row, change, None, &options).await;
            ("strong writes", stored.map(|it| vec![commit_result(it.receipt.consensus.as_deref())]))
        }
        _ if parts[0].1 == StrongOperation::Get => {
            let keys =
                parts.iter().map(|(key, _)| (key.bucket.name.as_str(), key.row.clone().into()));
            let reads = client.snapshot_across(&Vec::from_iter(keys), &options).await;
            (
                "snapshots",
                reads.map(|all| all.iter().map(|it| read_result(Some(&it.value))).collect()),
            )
        }
        _ => {
            let mut transaction = client.transaction();
            for ((row, change, only_if), (key, _)) in changes.iter().zip(parts) {
                transaction = match change {
                    Some(change) => transaction.change(row, change).only_if(*only_if),
                    None => transaction.check(row, *only_if),
                }
                .in_bucket(key.bucket.name.as_str());
            }
            let commits = transaction.commit(&options).await;
            (
                "transactions",
                commits.map(|all| all.iter().map(|it| commit_result(it.as_ref())).collect()),
            )
        }
    };
    worker.count(event, &results);
    results.unwrap_or_else(|error| vec![error_result(&error, parts.len() > 1); parts.len()])
}

/// Reads one page of the strong rows.
async fn read_page(worker: &mut Worker<'_>, key: &Key) {
    let mut rows = worker.workload.keys_where(|row| row.bucket.name == key.bucket.name);
    let is_snapshot = worker.rng.happens(400);
    let limits: &[usize] = if is_snapshot { &[100] } else { &[1, 2, 3, 4, 100] };
    let mut scan = Scan::draw(&mut worker.rng, &rows, limits);
    // The checker needs the revisions of tombstones.
    let range = scan.range.content(RangeContent::ValuesAndTombstones);
    scan.range = if is_snapshot { range.snapshot() } else { range };
    rows.retain(|row| scan.is_ahead(row));
    let gets = Vec::from_iter(rows.iter().map(|row| (*row, StrongOperation::Get)));
    let ops = begin(worker, &gets, is_snapshot, 0);
    let options = draw_options(worker, key);
    let page = scan.next_page(worker, key, &options).await.ok();
    for (op, row) in ops.into_iter().zip(rows) {
        let result = match page.as_ref().filter(|_| !scan.is_ahead(row)) {
            Some(page) => read_result(find_row(page, row).and_then(|row| row.value.as_ref())),
            None => NoResponse,
        };
        worker.history().end_strong(op, result);
    }
}

fn begin(worker: &Worker<'_>, parts: &[Part<'_>], is_atomic: bool, token: u64) -> Vec<Op> {
    let named = Vec::from_iter(parts.iter().map(|(key, operation)| (&*key.name, *operation)));
    worker.history().begin_strong(worker.number, &named, is_atomic, token)
}

/// Converts the value of a key, or its absence from a page.
fn read_result(value: Option<&ReadValue>) -> StrongResult {
    let (revision, value) = value.map_or_default(decode_strong);
    Found { revision, value }
}

fn commit_result(commit: Option<&ConsensusResult>) -> StrongResult {
    match commit {
        None => {
            Failed { effect: FailureEffect::Unknown, code: "result no longer available".into() }
        }
        Some(&ConsensusResult { revision, previous_revision: Some(before), sum, .. }) => {
            Done { revision, before, sum }
        }
        Some(&ConsensusResult { revision, .. }) => Met { revision },
    }
}

/// Converts an error. A failed condition of a transaction reports the revision of only one key, so
/// it is recorded as a plain failure.
fn error_result(error: &RequestError, is_transaction: bool) -> StrongResult {
    match record::failure(error).filter(|_| is_transaction) {
        Some((effect, code)) => Failed { effect, code },
        None => record::strong_failure(error),
    }
}

/// Returns true if the keys have decided the result, so that a repetition cannot change it.
fn is_outcome(result: &StrongResult) -> bool {
    match result {
        Failed { code, .. } => code == ErrorCode::ConditionNotMet.as_str(),
        other => *other != NoResponse,
    }
}

/// Returns true if the call has certainly changed nothing.
fn is_rejected(result: &StrongResult) -> bool {
    matches!(result, NotMet { .. } | Outdated | Failed { effect: FailureEffect::NotApplied, .. })
}
