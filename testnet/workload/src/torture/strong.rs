//! Torture requests for strong keys: conditional puts, increments and reads. Each is recorded as
//! one operation, because the client library retries until the outcome is known.

use std::time::Duration;

use atoll_check::{
    FailureEffect,
    generator::strong::{self as generator, ObservedState},
    history::strong::{StrongOperation, StrongResult},
};
use atoll_client::{Client, ConsensusResult, Options, ReadValue, RequestError};
use bytes::Bytes;
use rand::{Rng as _, rngs::SmallRng};
use tokio::time::sleep;

use super::{TortureState, draw::choose, keys::TortureKey};

/// Sends one random operation. Returns the key's resulting state, if the response reveals it.
pub(super) async fn send_random(
    shared: &TortureState,
    client: &Client,
    session: u32,
    key: &TortureKey,
    last_state: Option<ObservedState>,
    rng: &mut SmallRng,
) -> Result<Option<ObservedState>, RequestError> {
    let strong_op = generator::random_operation(key.is_increment_only(), last_state, |end| {
        rng.random_range(0..end)
    });
    let options = Options {
        bucket: key.bucket.map(str::to_owned),
        timeout: Some(Duration::from_millis(choose(rng, &[150, 400, 1000, 2000]))),
        via: rng.random_bool(0.3).then(|| choose(rng, &shared.members)),
        ..Options::default()
    };
    send(shared, client, session, key, strong_op, options).await
}

async fn send(
    shared: &TortureState,
    client: &Client,
    session: u32,
    key: &TortureKey,
    strong_op: StrongOperation,
    options: Options,
) -> Result<Option<ObservedState>, RequestError> {
    let (record, bytes) = (&shared.history_writer, key.bytes.as_bytes());
    let op = record.begin_strong(session, &key.name, strong_op);
    let response = match generator::to_operation(op.cast_signed(), strong_op) {
        None => client.read(bytes, &options).await.map(|reply| read_result(&reply.value)),
        Some(operation) => {
            let options = Options { only_if: generator::to_condition(strong_op), ..options };
            let stored = client.change(bytes, &operation, None, &options).await;
            stored.map(|stored| {
                let commit = stored.receipt.consensus.expect("the key is strong");
                StrongResult::Done {
                    revision: commit.revision,
                    before: commit.previous_revision.expect("a write has a previous revision"),
                    sum: commit.sum,
                }
            })
        }
    };
    record.end_strong(op, &response);
    response.map(|result| ObservedState::from_reply(op, strong_op, &result))
}

/// Writes the strong keys of a generation in one transaction, or reads them in one snapshot.
pub(super) async fn send_transaction(
    shared: &TortureState,
    client: &Client,
    session: u32,
    keys: &[TortureKey],
    rng: &mut SmallRng,
) -> Result<(), RequestError> {
    let reads = rng.random_bool(0.4);
    let draw = |key: &TortureKey| match reads {
        true => StrongOperation::Get,
        false => generator::random_transaction_part(key.is_increment_only(), None, |end| {
            rng.random_range(0..end)
        }),
    };
    let strong_ops: Vec<StrongOperation> = keys.iter().map(draw).collect();
    let options = Options {
        bucket: keys[0].bucket.map(str::to_owned),
        timeout: Some(Duration::from_millis(choose(rng, &[400, 1000, 2000]))),
        via: rng.random_bool(0.3).then(|| choose(rng, &shared.members)),
        ..Options::default()
    };
    let named = keys.iter().map(|key| key.name.clone()).zip(strong_ops.iter().copied());
    let ops = shared.history_writer.begin_transaction(session, &named.collect::<Vec<_>>());
    let results: Result<Vec<StrongResult>, RequestError> = match reads {
        true => {
            let keys: Vec<Bytes> = keys.iter().map(|key| key.bytes.clone().into()).collect();
            let replies = client.snapshot(&keys, &options).await;
            replies.map(|all| all.iter().map(|reply| read_result(&reply.value)).collect())
        }
        false => {
            let mut transaction = client.transaction();
            for ((key, strong_op), op) in keys.iter().zip(&strong_ops).zip(&ops) {
                let (bytes, condition) =
                    (key.bytes.as_bytes(), generator::to_condition(*strong_op));
                transaction = match generator::to_operation(op.cast_signed(), *strong_op) {
                    Some(change) => transaction.change(bytes, &change).only_if(condition),
                    None => transaction.check(bytes, condition),
                };
            }
            let commits = transaction.commit(&options).await;
            commits.map(|all| all.into_iter().map(commit_result).collect())
        }
    };
    for (index, op) in ops.into_iter().enumerate() {
        let result = results.as_ref().map(|results| results[index].clone()).map_err(Clone::clone);
        shared.history_writer.end_transaction_part(op, &result);
    }
    results.map(drop)
}

/// Returns the result for one key of a committed transaction.
fn commit_result(commit: Option<ConsensusResult>) -> StrongResult {
    match commit {
        None => StrongResult::Failed {
            effect: FailureEffect::Unknown,
            code: "result no longer available".into(),
        },
        Some(ConsensusResult { revision, previous_revision: Some(before), sum, .. }) => {
            StrongResult::Done { revision, before, sum }
        }
        Some(ConsensusResult { revision, .. }) => StrongResult::Met { revision },
    }
}

fn read_result(read_value: &ReadValue) -> StrongResult {
    let ReadValue::Strong { revision, value, .. } = read_value else {
        panic!("unexpected value for a strong key: {read_value:?}")
    };
    StrongResult::Found {
        revision: *revision,
        value: value.as_deref().map(generator::decode_number),
    }
}

/// Reads each strong key after all faults are healed, to check keys that have not been read since
/// their last write.
pub(super) async fn read_all(shared: &TortureState, session: u32) {
    let client = &shared.clients[0];
    for generation in 0..=shared.generation() {
        for key in TortureKey::strong(shared, generation) {
            let options = Options {
                bucket: key.bucket.map(str::to_owned),
                timeout: Some(FINAL_READ_TIMEOUT),
                ..Options::default()
            };
            for _ in 0..FINAL_READ_ATTEMPTS {
                let read =
                    send(shared, client, session, &key, StrongOperation::Get, options.clone())
                        .await;
                if read.is_ok() {
                    break;
                }
                // a restarted node first has to synchronize with its peers
                sleep(FINAL_READ_TIMEOUT).await;
            }
        }
    }
}

/// The timeout of one attempt, and the delay between attempts.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of attempts per key.
const FINAL_READ_ATTEMPTS: u32 = 10;
