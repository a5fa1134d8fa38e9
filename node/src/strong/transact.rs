//! Several strong keys changed as one, and what to do about a key that a transaction holds.
//!
//! The steps and their rules are in [`atoll_paxos`] (`transaction.rs`). Each of them is a change of one key, and goes to that key's home as any other
//! one does ([`mod@write`]). The asked node coordinates until the anchor has decided; then the anchor's home tells the other keys.
//!
//! | who meets an intent | does |
//! |---|---|
//! | a change | waits. If the transaction takes too long it is aborted, unless it is committed by then |
//! | a transaction | the same; of two that wait for each other the one that began earlier loses patience first |
//! | a read | asks the anchor: the new value if the transaction is committed, otherwise the old one |

use std::{collections::BTreeSet, pin::pin, sync::Arc, time::Duration};

use atoll_paxos::{Condition, Intent, Phase, Request as Wish, Standing};
use atoll_ring::QuorumRequest;
use atoll_wire::{
    Effect, ErrorCode, Failure, ManyReply, Part, Reply, Stored, StrongWrite, Transact, Write,
    limits::{TRANSACTION_KEYS_MAX, TRANSACTION_NAMES_BYTES_MAX},
};
use bytes::Bytes;
use futures_util::{
    future::join_all,
    stream::{FuturesUnordered, StreamExt as _},
};
use tokio::time::timeout_at;

use super::{Strong, home, read, write};
use crate::{
    cluster::Cluster,
    mutation::{self, Mutation},
    replica::{
        LocalReplica,
        place::Place,
        strong::{Kept, is_strong, owner, steps::Steps},
    },
    request::{Due, HOP_LIMIT, failed, trace::Traced},
    threads::Scope,
};

/// How long somebody waits for a transaction before it is aborted.
const PATIENCE: Duration = Duration::from_millis(200);

/// The same for an earlier transaction that a later one stands in the way of: as long as one usually takes.
const PATIENCE_OF_EARLIER: Duration = Duration::from_millis(5);

/// When an anchor that nobody changes forgets what it has committed.
const FORGET_AFTER: Duration = Duration::from_secs(1);

/// The share of a transaction's time that is kept for the decision: a quarter.
const DECISION_SHARE: u32 = 4;

/// A transaction, for those who take its steps.
#[derive(Clone, Copy)]
struct Transaction {
    id: u128,
    since: u64,
    due: Due,
}

/// Changes several keys, all or none.
pub(crate) async fn transact(strong: Arc<Strong>, asked: Transact, due: Due) -> Reply {
    let began = strong.clock.now();
    match try_transact(&strong, asked, due).await {
        Ok(replies) => {
            strong.request_stats.wrote(strong.clock.now() - began);
            Reply::Many(ManyReply::of(&replies))
        }
        Err(failure) => {
            strong.request_stats.missed(&failure);
            failed(failure)
        }
    }
}

async fn try_transact(
    strong: &Arc<Strong>,
    asked: Transact,
    due: Due,
) -> Result<Vec<Reply>, Failure> {
    let parts = asked.read().ok_or_else(|| {
        let detail = format!(
            "these bytes are no transaction, or one of more than {TRANSACTION_KEYS_MAX} keys"
        );
        Failure::refused(ErrorCode::Malformed, detail)
    })?;
    check(&strong.replica, &parts, due)?;
    let number = due.operation.to_be_bytes();
    let id = blake3::Hasher::new().update(&number).update(&asked.parts).finalize();
    let id = u128::from_be_bytes(*id.as_bytes().first_chunk().expect("32 bytes"));
    let (since, tried) = (Steps::of_token(&strong.cluster, asked.context)?, asked.tried);
    let transaction = Transaction { id, since, due: Due { traced: Traced::No, ..due } };

    let (anchor, others) = parts.split_first().expect("it was checked");
    if !others.is_empty() && !mutation::is_on(Mutation::AnchorAtDamagedKey) {
        let effect = if tried { Effect::Unknown } else { Effect::NotApplied };
        let checked = check_anchor(strong, &anchor.key, transaction.due).await;
        checked.map_err(|failure| Failure { effect, ..of_key(&anchor.key, failure) })?;
    }
    let (placed, failure) = transaction.place(strong, anchor, others).await;
    let keys: Vec<Bytes> = others.iter().map(|part| part.key.clone()).collect();
    let free = |keys: Vec<Bytes>| {
        let coordinator = strong.clone();
        strong.tasks.spawn_in(Scope::Shared, async move {
            drop(transaction.finish(&coordinator, &keys, false).await)
        });
    };
    if mutation::is_on(Mutation::FinishEarly) && failure.is_none() {
        drop(transaction.finish(strong, &keys, true).await);
    }
    let decided = match failure {
        None => {
            let commit = Phase::Commit { others: keys.clone() };
            let committed = transaction.ask(strong, anchor.clone(), commit).await;
            committed.map_err(|failure| of_key(&anchor.key, failure))
        }
        Some(_) => transaction.step(strong, anchor.key.clone(), Phase::Cancel).await,
    };
    match decided {
        // also if something has failed: it may have been committed by an earlier attempt, of which this one has heard only now
        Ok(changed) => {
            let changed = std::iter::once(Some(changed)).chain(placed);
            Ok(parts.iter().zip(changed).map(|(part, stored)| outcome(part, stored)).collect())
        }
        Err(end) if is_aborted(&end) => {
            free(keys);
            let why = failure.filter(|why| !is_aborted(why) && !is_forgotten(why)).unwrap_or(end);
            Err(Failure { effect: Effect::NotApplied, ..why })
        }
        // what the anchor has decided of its own change stays so
        Err(end) if end.code.is_outcome() => {
            free(keys);
            Err(end)
        }
        // who was asked for it alone knows without the anchor that nobody has committed it. If the anchor has not said so, whoever meets the intents
        // asks it: the client may have asked another node for the same meanwhile
        Err(end) if !tried && (failure.is_some() || end.effect == Effect::NotApplied) => {
            if is_forgotten(&end) {
                free(keys);
            }
            let aborted = || Failure::refused(ErrorCode::TransactionAborted, write::ABORTED);
            let why = failure.filter(|why| !is_aborted(why) && !is_forgotten(why));
            Err(Failure { effect: Effect::NotApplied, ..why.unwrap_or_else(aborted) })
        }
        Err(unsure) => Err(Failure { effect: Effect::Unknown, ..unsure }),
    }
}

/// Fails if the anchor is damaged on a majority of its owners. Such an anchor can neither commit
/// nor abort, so the transaction's intents would block its other keys. The owners are asked only if
/// the local record is damaged.
async fn check_anchor(strong: &Arc<Strong>, key: &Bytes, due: Due) -> Result<(), Failure> {
    let is_damaged_here = async {
        let place = Place::of(&strong.replica, due.bucket, key.clone())?;
        let is_owner = place.owners(place.bucket_n()).contains(strong.cluster.id);
        let is_unusable = is_owner && owner::vote(&strong.replica, &place.row).is_err();
        Ok::<_, Failure>(is_unusable && strong.replica.quarantine.covers(&place.row))
    };
    if strong.cluster.scope_of(due.bucket, key).around(is_damaged_here).await? {
        Box::pin(read::agreed(strong, key.clone(), due)).await?;
    }
    Ok(())
}

fn is_aborted(failure: &Failure) -> bool {
    failure.code == ErrorCode::TransactionAborted
}

fn is_forgotten(failure: &Failure) -> bool {
    failure.code == ErrorCode::OutcomeForgotten
}

/// What a transaction may be.
fn check(replica: &LocalReplica, parts: &[Part], due: Due) -> Result<(), Failure> {
    let refuse = |code, detail: String| Err(Failure::refused(code, detail));
    if !is_strong(replica, due.bucket) {
        let detail = "a transaction needs a strong bucket: elsewhere each key is changed by itself";
        return refuse(ErrorCode::WrongKind, detail.into());
    }
    if parts.is_empty() {
        return refuse(ErrorCode::BadOperation, "a transaction has a key at least".into());
    }
    let names: usize = parts.iter().map(|part| part.key.len()).sum();
    if names > TRANSACTION_NAMES_BYTES_MAX {
        let detail = format!(
            "the keys of a transaction have at most {TRANSACTION_NAMES_BYTES_MAX} bytes together, these {names}"
        );
        return refuse(ErrorCode::KeyLength, detail);
    }
    let mut keys = BTreeSet::new();
    for part in parts {
        if !keys.insert(&part.key) {
            let detail = format!(
                "{} stands twice in the transaction; say in one line what shall become of it",
                name(&part.key)
            );
            return refuse(ErrorCode::BadOperation, detail);
        }
        let place = Place::of(replica, due.bucket, part.key.clone())?;
        write::change(&place, &part.operation).map_err(|failure| of_key(&part.key, failure))?;
    }
    replica.takes_change(false)
}

impl Transaction {
    /// Places the changes of all keys but the anchor. Gives what came of those that were placed, and why one was not.
    async fn place(
        self,
        strong: &Arc<Strong>,
        anchor: &Part,
        parts: &[Part],
    ) -> (Vec<Option<Stored>>, Option<Failure>) {
        let now = strong.clock.now();
        let for_decision = self.due.deadline.saturating_duration_since(now) / DECISION_SHARE;
        let due = Due { deadline: self.due.deadline - for_decision, ..self.due };
        let place = |(index, part): (usize, &Part)| {
            let (part, phase) = (part.clone(), Phase::Place { anchor: anchor.key.clone() });
            let transaction = Transaction { due, ..self };
            async move {
                let is_held = !mutation::is_on(Mutation::CheckWithoutHold);
                let (key, is_checked) = (part.key.clone(), part.operation.is_empty());
                let placed = transaction.ask(strong, part, phase).await;
                if !is_held && is_checked {
                    drop(transaction.step(strong, key, Phase::Finish { commit: false }).await);
                }
                (index, placed)
            }
        };
        let mut steps: FuturesUnordered<_> = parts.iter().enumerate().map(place).collect();
        let mut placed = vec![None; parts.len()];
        while let Some((index, answer)) = steps.next().await {
            match answer {
                Ok(stored) => placed[index] = Some(stored),
                Err(failure) => return (placed, Some(of_key(&parts[index].key, failure))),
            }
        }
        (placed, None)
    }

    /// Takes a step that says nothing of the value.
    async fn step(self, strong: &Arc<Strong>, key: Bytes, phase: Phase) -> Result<Stored, Failure> {
        let part = Part { key, condition: Condition::None, token: 0, operation: Bytes::new() };
        self.ask(strong, part, phase).await
    }

    async fn ask(self, strong: &Arc<Strong>, part: Part, phase: Phase) -> Result<Stored, Failure> {
        let write = Write {
            key: part.key,
            context: Bytes::new(),
            session: None,
            quorum: QuorumRequest::default(),
            ttl_ms: None,
            hops: 0,
            user: 0,
            condition: part.condition,
            tried: false,
            returning: false,
            operation: part.operation,
        };
        let scope = strong.cluster.scope_of(self.due.bucket, &write.key);
        let request = StrongWrite { token: part.token, phase, since: self.since, write };
        let due = Due { operation: self.id, ..self.due };
        // a step may meet another transaction, and take a step of that
        match Box::pin(scope.around(write::write(strong, request, due))).await? {
            Reply::Written(stored) => Ok(stored),
            _ => Err(Failure::refused(ErrorCode::Internal, "a step was answered as none is")),
        }
    }

    /// Tells keys that it is decided.
    async fn finish(
        self,
        strong: &Arc<Strong>,
        keys: &[Bytes],
        commit: bool,
    ) -> Result<(), Failure> {
        let finish = |key: &Bytes| self.step(strong, key.clone(), Phase::Finish { commit });
        join_all(keys.iter().map(finish)).await.into_iter().try_for_each(|told| told.map(drop))
    }

    /// Tells the other keys that it is committed. When all know, the anchor may forget it.
    async fn tell(
        self,
        strong: &Arc<Strong>,
        row: &Bytes,
        others: &[Bytes],
    ) -> Result<(), Failure> {
        if mutation::is_on(Mutation::ForgetOutcomeEarly) {
            strong.homes.finished(row, self.id);
        }
        self.finish(strong, others, true).await?;
        strong.homes.finished(row, self.id);
        Ok(())
    }
}

/// A transaction was committed at a key of which this node is the home: the others are told, whoever has asked.
///
/// The other keys finish at a step above `revision`, the anchor's new revision. Backup verification
/// relies on this to distinguish a key that has forgotten the transaction from one that lacks it.
pub(super) fn committed(
    strong: &Arc<Strong>,
    place: &Place,
    wish: &Wish,
    revision: u64,
    others: &[Bytes],
) {
    let (place, others) = (place.clone(), others.to_vec());
    let transaction = Transaction {
        id: wish.id,
        since: wish.since.max(revision),
        due: later(&strong.cluster, &place),
    };
    let home = strong.clone();
    strong.tasks.spawn_in(place.scope(), async move {
        // if not all can be told, they ask when they are needed, or are told when the anchor has no room for more
        if transaction.tell(&home, &place.row, &others).await.is_ok() {
            // the key's next change forgets it. If there is none soon, that is a change by itself
            tokio::time::sleep(FORGET_AFTER).await;
            if home.homes.has_finished(&place.row, transaction.id) {
                drop(home::decide(&home, &place, None, later(&home.cluster, &place)).await);
            }
        }
    });
}

/// Too many transactions were committed at a key of which others may not know: they are told, so that the key may forget them.
pub(super) async fn tell_others(
    strong: &Arc<Strong>,
    place: &Place,
    due: Due,
) -> Result<(), Failure> {
    let record = owner::vote(&strong.replica, &place.row)?.1.record().record()?;
    let tell = |committed: &atoll_paxos::Committed| {
        let (id, others) = (committed.id, committed.others.clone());
        let transaction =
            Transaction { id, since: committed.revision(), due: Due { traced: Traced::No, ..due } };
        async move { transaction.tell(strong, &place.row, &others).await }
    };
    let told = join_all(record.committed().iter().map(tell)).await;
    // one is enough for somebody to go on
    let (told, failed): (Vec<_>, Vec<_>) = told.into_iter().partition(Result::is_ok);
    match failed.into_iter().next() {
        Some(Err(failure)) if told.is_empty() => Err(failure),
        _ => Ok(()),
    }
}

/// Waits until a transaction holds a key no longer, and if that takes too long, ends it.
pub(super) async fn wait_for(
    strong: &Arc<Strong>,
    place: &Place,
    holder: u128,
    wish: &Wish,
    due: Due,
) -> Result<(), Failure> {
    let freed = strong.homes.freed(&place.row);
    let mut freed = pin!(freed.notified());
    freed.as_mut().enable(); // before the look, or it could be freed in between
    let record = owner::vote(&strong.replica, &place.row)?.1.record().record()?;
    let Some(intent) = record.intent().filter(|intent| intent.id == holder) else {
        return Ok(());
    };
    let is_earlier = wish.phase != Phase::Alone && (wish.since, wish.id) < (intent.since, holder);
    let patience = if is_earlier { PATIENCE_OF_EARLIER } else { PATIENCE };
    let until = (strong.clock.now() + patience).min(due.deadline);
    if timeout_at(until, freed).await.is_ok() {
        return Ok(());
    }
    if strong.clock.now() >= due.deadline {
        let detail = "a transaction has held the key all the time";
        return Err(Failure::refused(ErrorCode::DeadlinePassed, detail));
    }
    end(strong, place, intent, due).await
}

/// What a reader is told of a key that a transaction holds; none: it has to read again.
pub(super) async fn see_through(
    strong: &Arc<Strong>,
    place: &Place,
    held: Kept,
    due: Due,
) -> Result<Option<Kept>, Failure> {
    let record = held.record()?;
    let Some(intent) = record.intent() else { return Ok(Some(held)) };
    if mutation::is_on(Mutation::ReadPastIntent) {
        return Ok(Some(held));
    }
    let anchor = read::agreed(strong, intent.anchor.clone(), due).await?.record()?;
    let standing = anchor.standing(intent.id, intent.since);
    if standing == Standing::Committed {
        return Ok(Some(Kept::of(&record.as_intended())));
    }
    look_after(strong, place, intent.id);
    if standing == Standing::NotCommitted {
        return Ok(Some(held));
    }
    // before an anchor forgets that it has committed something this key is told
    let now = read::agreed(strong, place.key.clone(), due).await?.record()?;
    let is_same = now.intent().is_some_and(|now| now.id == intent.id);
    Ok(is_same.then_some(held))
}

/// Ends a transaction that somebody has met, if it holds the key for too long: its coordinator may be gone, and each reader has to ask its anchor.
fn look_after(strong: &Arc<Strong>, place: &Place, holder: u128) {
    if !strong.homes.look_after(&place.row) {
        return; // somebody does already
    }
    let (strong, place) = (strong.clone(), place.clone());
    strong.tasks.clone().spawn_in(place.scope(), async move {
        tokio::time::sleep(PATIENCE).await;
        let due = later(&strong.cluster, &place);
        if let Ok(now) = read::agreed(&strong, place.key.clone(), due).await
            && let Ok(record) = now.record()
            && let Some(intent) = record.intent().filter(|intent| intent.id == holder)
        {
            drop(end(&strong, &place, intent, due).await);
        }
        strong.homes.looked_after(&place.row);
    });
}

/// Ends a transaction that holds a key, if it has not ended, and frees the key.
async fn end(
    strong: &Arc<Strong>,
    place: &Place,
    intent: &Intent,
    due: Due,
) -> Result<(), Failure> {
    let due = Due { traced: Traced::No, ..due };
    let transaction = Transaction { id: intent.id, since: intent.since, due };
    let anchor = intent.anchor.clone();
    if mutation::is_on(Mutation::CancelHereOnly) {
        let anchor = read::agreed(strong, anchor, due).await?.record()?;
        let commit = anchor.standing(intent.id, intent.since) == Standing::Committed;
        let finish = Phase::Finish { commit };
        return transaction.step(strong, place.key.clone(), finish).await.map(drop);
    }
    let (commit, revision) = match transaction.step(strong, anchor, Phase::Cancel).await {
        Ok(stored) => (true, stored.receipt.agreed.map_or(0, |agreed| agreed.revision)),
        // what the anchor has forgotten is no longer wanted: had it been committed, this key had been told before
        Err(Failure {
            code: ErrorCode::TransactionAborted | ErrorCode::OutcomeForgotten, ..
        }) => (false, 0),
        Err(failure) => return Err(failure),
    };
    let transaction = Transaction { since: intent.since.max(revision), ..transaction };
    transaction.step(strong, place.key.clone(), Phase::Finish { commit }).await.map(drop)
}

/// Time for what nobody waits for.
fn later(cluster: &Cluster, place: &Place) -> Due {
    let deadline = cluster.clock.now() + HOP_LIMIT;
    Due { deadline, operation: 0, bucket: place.bucket, traced: Traced::No }
}

/// What is said of one key when all were changed.
fn outcome(part: &Part, stored: Option<Stored>) -> Reply {
    stored.map(Reply::Written).unwrap_or_else(|| {
        let detail = "it was changed by an earlier attempt, and the key has forgotten how";
        failed(of_key(&part.key, Failure::refused(ErrorCode::OutcomeForgotten, detail)))
    })
}

/// A failure that says of which key it speaks.
fn of_key(key: &Bytes, failure: Failure) -> Failure {
    Failure { detail: format!("{}: {}", name(key), failure.detail), ..failure }
}

fn name(key: &Bytes) -> String {
    format!("key `{}`", String::from_utf8_lossy(key))
}
