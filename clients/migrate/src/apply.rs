//! Compares the entries of a file with a bucket, and writes the differences.

use atoll_client::{
    BulkClient, ErrorCode, ExportEntry, ExportValue, KeyChange, Operation, ReadReply, RequestError,
    Ttl,
};
use bytes::Bytes;
use futures_util::future::BoxFuture;

use crate::Outcome;

/// The state that a record gives a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Wanted {
    /// The key has a value.
    Entry(ExportEntry),
    /// The key has none, like a flag that is off.
    Absent(Bytes),
}

impl Wanted {
    /// Returns the record key.
    pub fn key(&self) -> &Bytes {
        match self {
            Wanted::Entry(ExportEntry { key, .. }) | Wanted::Absent(key) => key,
        }
    }
}

/// Returns the outcome of each record, which is either a state or the reason for its rejection. If
/// `writes`, every key that is written counts as [different](Outcome::Different).
pub fn apply(
    bulk: &BulkClient,
    records: Vec<Result<Wanted, String>>,
    writes: bool,
) -> BoxFuture<'_, Vec<Result<Outcome, RequestError>>> {
    Box::pin(async move {
        let now_ms = bulk.client().time().now_ms();
        let mut outcomes = vec![Ok(Outcome::Expired); records.len()];
        let mut replaced = (Vec::new(), Vec::new());
        let mut compared = Vec::new();
        for (at, record) in records.into_iter().enumerate() {
            match record {
                Err(reason) => outcomes[at] = Ok(Outcome::Rejected(reason)),
                Ok(Wanted::Entry(entry)) => match entry.unexpired(now_ms) {
                    Some(entry) if writes => replaced.extend([(at, entry)]),
                    live => compared.extend(live.map(|entry| (at, Wanted::Entry(entry)))),
                },
                Ok(absent) => compared.push((at, absent)),
            }
        }
        let (positions, entries): (Vec<usize>, Vec<ExportEntry>) = replaced;
        for (at, written) in positions.into_iter().zip(bulk.replace(&entries).await) {
            outcomes[at] =
                written.map(|reply| reply.map_or(Outcome::Equal, |_| Outcome::Different));
        }
        if compared.is_empty() {
            return outcomes;
        }
        let keys = Vec::from_iter(compared.iter().map(|(_, wanted)| wanted.key().clone()));
        let mut removals = (Vec::new(), Vec::new());
        for ((at, wanted), read) in compared.into_iter().zip(bulk.read(&keys).await) {
            outcomes[at] = read.map(|read| {
                let outcome = compare(bulk, &wanted, &read);
                if writes && outcome != Outcome::Equal {
                    let key = wanted.key().clone();
                    let context = read.context;
                    removals
                        .extend([(at, KeyChange { key, operation: Operation::Clear, context })]);
                }
                outcome
            });
        }
        let (positions, changes): (Vec<usize>, Vec<KeyChange>) = removals;
        for (at, removed) in positions.into_iter().zip(bulk.change(changes).await) {
            outcomes[at] = removed.map(|_| Outcome::Different);
        }
        outcomes
    })
}

fn compare(bulk: &BulkClient, wanted: &Wanted, read: &ReadReply) -> Outcome {
    let stored = ExportEntry::from_read(wanted.key().clone(), &read.value, read.expires_ms);
    // A counter that was never written reads as 0.
    let is_unwritten =
        |it: &ExportEntry| it.value == ExportValue::Counter(0) && read.context.is_none();
    let has_default_ttl =
        bulk.options().ttl == Ttl::BucketDefault && bulk.bucket().1.properties.ttl_ms.is_some();
    match (wanted, stored.filter(|it| !is_unwritten(it))) {
        (Wanted::Absent(_), None) => Outcome::Equal,
        (_, None) => Outcome::Missing,
        (Wanted::Entry(entry), Some(stored))
            if *entry == stored
                || (has_default_ttl && *entry == without_expiry(stored.clone())) =>
        {
            Outcome::Equal
        }
        _ => Outcome::Different,
    }
}

fn without_expiry(mut entry: ExportEntry) -> ExportEntry {
    match &mut entry.value {
        ExportValue::Register(siblings) => siblings.iter_mut().for_each(|it| it.expires_ms = None),
        ExportValue::Map(fields) => *fields = fields.drain(..).map(without_expiry).collect(),
        _ => {}
    }
    ExportEntry { expires_ms: None, ..entry }
}

/// Returns true if a write has failed because of its entry, so that other entries can succeed.
pub fn is_about_entry(error: &RequestError) -> bool {
    use ErrorCode as Code;
    let codes = [
        Code::KeyLength,
        Code::ValueTooLarge,
        Code::BadOperation,
        Code::TooManySiblings,
        Code::TooManyElements,
        Code::TooManySessions,
        Code::CounterOverflow,
        Code::TokenTooOld,
    ];
    matches!(error, RequestError::Limit(_)) || error.code().is_some_and(|it| codes.contains(&it))
}
