//! The CRDT representation of a Redis key. Pure functions convert a read value into a
//! [`RedisEntry`], and a [`KeyEdit`] into an operation.
//!
//! In a bucket of the kind `map` a key has these fields:
//!
//! ```text
//!  s  lww      a string
//!  h  map      a hash: per name an lww and a counter, like s and n
//!  e  set      a set
//!  z  map      a sorted set: per member an lww with the score
//!  n  counter  the sum of increments since the last SET; a number is s + n
//! ```
//!
//! Concurrent writes of different types leave several of these fields. The first one in this order
//! is visible.
//!
//! The expiry is the time to live of the map itself, so the nodes hide and delete expired keys.
//!
//! **Overflow.** A removed lww leaves a tombstone, which counts toward the 1,000 fields of its map.
//! When the cluster rejects a name for that reason, names are written to the field `h0` or
//! `z0` as registers, which leave no tombstone. Registers are only a fallback, because concurrent
//! writers each leave a sibling and the first write of a key would need a strict read.

use std::collections::BTreeMap;

use atoll_client::{
    FieldChange, Increment, Kind, MapField, Operation, ReadReply, ReadValue, Sibling, Ttl,
};
use bytes::Bytes;

use super::strong;
use crate::redis::{
    arguments::integer,
    error::{RedisError, RedisResult},
    keys::{CollectionType, Elements, KeyEdit, RedisEntry, RedisValue},
};

type Fields = [(MapField, ReadValue)];

/// A field and its overflow field, identified by the first letter of their names and their kind.
#[derive(Clone, Copy)]
struct FieldFamily(&'static str, Kind);

const STRING: FieldFamily = FieldFamily("s", Kind::Lww);
const COUNTER: FieldFamily = FieldFamily("n", Kind::Counter);

/// Converts the result of a read into an entry, even if it has expired.
pub(super) fn entry_from_read(read: &ReadReply) -> Option<RedisEntry> {
    read.context.as_ref()?; // a counter that was never written reads as 0
    entry_from_value(&read.value, read.expires_ms)
}

/// Returns true if a read found a value that had expired by `unix_ms`.
pub(super) fn has_expired(read: &ReadReply, unix_ms: i64) -> bool {
    entry_from_read(read).and_then(|entry| entry.expires_ms).is_some_and(|end| end <= unix_ms)
}

/// Converts a value into an entry. `expires_ms` is the expiry time of a key that expires as a
/// whole.
pub(super) fn entry_from_value(
    read_value: &ReadValue,
    expires_ms: Option<u64>,
) -> Option<RedisEntry> {
    let expires_ms = expires_ms.and_then(|end| end.try_into().ok());
    let whole_key = |value| RedisEntry { value, expires_ms };
    let string = |sibling: &Sibling| RedisEntry {
        value: RedisValue::String(sibling.value.clone()),
        expires_ms: sibling.expires_ms.and_then(|end| end.try_into().ok()),
    };
    match read_value {
        ReadValue::Map(fields) => value_from_map(fields).map(whole_key),
        ReadValue::Strong { value, expires_ms, .. } => value.as_ref().map(|value| RedisEntry {
            value: strong::decode(value),
            expires_ms: expires_ms.and_then(|end| end.try_into().ok()),
        }),
        ReadValue::Lww(latest) => latest.as_ref().map(string),
        ReadValue::Register(siblings) => {
            siblings.iter().max_by_key(|candidate| candidate.written_ms).map(string)
        }
        ReadValue::Counter(_) => scalar([read_value]).map(RedisValue::String).map(whole_key),
        ReadValue::Set(_) => collection(CollectionType::Set, [read_value]).map(whole_key),
        ReadValue::Flag(_) | ReadValue::Max(_) => None,
    }
}

fn value_from_map(fields: &Fields) -> Option<RedisValue> {
    let read_values =
        |family: FieldFamily| family.filter_fields(fields).map(|(_, read_value)| read_value);
    let string = || scalar(read_values(STRING).chain(read_values(COUNTER))).map(RedisValue::String);
    if read_values(STRING).next().is_some() {
        string()
    } else {
        let mut types =
            [CollectionType::Hash, CollectionType::Set, CollectionType::SortedSet].into_iter();
        types
            .find_map(|collection_type| {
                collection(
                    collection_type,
                    read_values(FieldFamily::for_collection(collection_type)),
                )
            })
            .or_else(string)
    }
}

/// Returns the latest string plus the sum of all counters. A non-numeric string hides the counters.
fn scalar<'a>(read_values: impl IntoIterator<Item = &'a ReadValue>) -> Option<Bytes> {
    let (mut latest, mut counter_sum) = (None, None);
    for read_value in read_values {
        match read_value {
            ReadValue::Lww(Some(sibling)) => {
                latest = latest.max(Some((sibling.written_ms, &sibling.value)))
            }
            ReadValue::Register(all) => {
                latest = latest
                    .max(all.iter().map(|sibling| (sibling.written_ms, &sibling.value)).max());
            }
            ReadValue::Counter(count) => {
                counter_sum = Some(count.saturating_add(counter_sum.unwrap_or(0)))
            }
            _ => {}
        }
    }
    let base = latest.map(|(_, value)| value);
    let sum = counter_sum.and_then(|counter_sum| {
        counter_sum.checked_add(base.map_or(Ok(0), |base| integer::<i64>(base)).ok()?.into())
    });
    sum.map(|sum| sum.to_string().into()).or_else(|| base.cloned())
}

fn collection<'a>(
    collection_type: CollectionType,
    stored_fields: impl IntoIterator<Item = &'a ReadValue>,
) -> Option<RedisValue> {
    let mut parts: BTreeMap<&Bytes, Vec<&ReadValue>> = BTreeMap::new();
    for stored in stored_fields {
        if let ReadValue::Set(members) = stored {
            parts.extend(members.iter().map(|member| (member, Vec::new())));
        }
        for (field, read_value) in fields_of(stored) {
            parts.entry(&field.name).or_default().push(read_value);
        }
    }
    let element = |(name, parts): (&Bytes, _)| (name.clone(), scalar(parts).unwrap_or_default());
    let elements: Elements = parts.into_iter().map(element).collect();
    (!elements.is_empty()).then_some(RedisValue::Collection(collection_type, elements))
}

/// Returns the operation that applies `edit` to the value in `read`. `clears` is true if the key
/// did not exist before the edit or does not exist after it; all other stored fields are then
/// removed.
pub(super) fn operation(edit: &KeyEdit, read: &ReadValue, clears: bool) -> RedisResult<Operation> {
    match (edit, read.kind()) {
        (KeyEdit::Delete, _) => Ok(Operation::Clear),
        (KeyEdit::Expire(_), Kind::Map | Kind::Counter | Kind::Set) => Ok(Operation::Touch),
        (_, Kind::Map) => Ok(map_update(edit, fields_of(read), clears, false)),
        (KeyEdit::Set(string, _), Kind::Lww | Kind::Register) => Ok(put(string.clone())),
        (KeyEdit::Increment(by), Kind::Counter) => Ok(increment(*by)),
        (KeyEdit::Insert(CollectionType::Set, new), Kind::Set) => Ok(add(new)),
        (KeyEdit::Remove(CollectionType::Set, names), Kind::Set) => {
            Ok(Operation::Remove(names.clone()))
        }
        (_, kind) => Err(RedisError::from(format!(
            "WRONGTYPE this database is a `{kind}` bucket, which does not support the command; \
             see docs/develop/redis.md"
        ))),
    }
}

/// Returns the operation to send after [`operation`] was rejected for too many fields, or `None` if
/// the edit has no overflow representation.
pub(super) fn overflow(edit: &KeyEdit, read: &ReadValue, clears: bool) -> Option<Operation> {
    matches!(edit, KeyEdit::Insert(CollectionType::Hash | CollectionType::SortedSet, _))
        .then(|| map_update(edit, fields_of(read), clears, true))
}

/// Returns the time to live to send with the operation for `edit`.
pub(super) fn ttl(edit: &KeyEdit, kind: Kind, default_ttl: Ttl) -> Ttl {
    match edit {
        KeyEdit::Set(_, Some(end)) | KeyEdit::Expire(Some(end)) => Ttl::Until(end.unsigned_abs()),
        // SET replaces the previous expiry, which the bucket's default would only extend.
        KeyEdit::Set(_, None) if kind.expires_as_a_whole() => default_ttl,
        KeyEdit::Expire(None) if kind.expires_as_a_whole() => Ttl::Forever,
        _ => Ttl::BucketDefault,
    }
}

/// Returns true if the value is a number that is stored in the counter that
/// [`blind_increment`] updates.
pub(super) fn is_plain_number(read_value: &ReadValue) -> bool {
    let mut fields = fields_of(read_value).iter();
    (read_value.kind() == Kind::Counter || fields.any(|(field, _)| *field == COUNTER.field()))
        && entry_from_value(read_value, None).is_some_and(|entry| match entry {
            RedisEntry { value: RedisValue::String(sum), .. } => integer::<i64>(&sum).is_ok(),
            _ => false,
        })
}

/// Returns the operation that increments a key without reading it first.
pub(super) fn blind_increment(kind: Kind, by: i64) -> Operation {
    match kind {
        Kind::Counter => increment(by),
        _ => map_update(&KeyEdit::Increment(by), &[], false, false),
    }
}

fn map_update(edit: &KeyEdit, fields: &Fields, clears: bool, is_full: bool) -> Operation {
    // removals first, so that a later change of the same field replaces them
    let mut changes = BTreeMap::new();
    if clears || matches!(edit, KeyEdit::Set(..) | KeyEdit::Delete) {
        changes.extend(fields.iter().map(|(field, _)| (field.clone(), FieldChange::Remove)));
    }
    let mut change = |field, operation| changes.insert(field, FieldChange::Change(operation));
    match edit {
        KeyEdit::Delete | KeyEdit::Expire(_) => {}
        KeyEdit::Set(string, _) => {
            change(STRING.field(), put(string.clone()));
        }
        KeyEdit::Increment(by) => {
            change(COUNTER.field(), increment(*by));
        }
        KeyEdit::IncrementField(name, by) => {
            let counter = MapField { name: name.clone(), kind: Kind::Counter };
            let update = Operation::Update(vec![(counter, FieldChange::Change(increment(*by)))]);
            change(FieldFamily::for_collection(CollectionType::Hash).field(), update);
        }
        KeyEdit::Insert(CollectionType::Set, new) => {
            change(FieldFamily::for_collection(CollectionType::Set).field(), add(new));
        }
        KeyEdit::Remove(CollectionType::Set, names) => {
            for (field, _) in FieldFamily::for_collection(CollectionType::Set).filter_fields(fields)
            {
                change(field.clone(), Operation::Remove(names.clone()));
            }
        }
        KeyEdit::Insert(collection_type, new) => {
            let overflow = FieldFamily::for_collection(*collection_type).overflow();
            let (target, kind) = if is_full || fields.iter().any(|(field, _)| *field == overflow) {
                (overflow, Kind::Register)
            } else {
                (FieldFamily::for_collection(*collection_type).field(), Kind::Lww)
            };
            let mut nested =
                removals(*collection_type, fields, |name| clears || new.contains_key(name));
            // the other field is removed entirely
            nested.retain(|stored, _| !clears || *stored == target);
            let target = nested.entry(target).or_default();
            for (name, value) in new.clone() {
                target.insert(MapField { name, kind }, FieldChange::Change(put(value)));
            }
            changes.extend(nested.into_iter().map(nested_update));
        }
        KeyEdit::Remove(collection_type, names) => {
            let nested = removals(*collection_type, fields, |name| names.contains(name));
            changes.extend(nested.into_iter().map(nested_update));
        }
    }
    Operation::Update(changes.into_iter().collect())
}

type FieldChanges = BTreeMap<MapField, FieldChange>;

/// Returns, for both fields of a hash or sorted set, the removal of the names that match
/// `should_remove`.
fn removals(
    collection_type: CollectionType,
    fields: &Fields,
    should_remove: impl Fn(&Bytes) -> bool,
) -> BTreeMap<MapField, FieldChanges> {
    let mut nested: BTreeMap<MapField, FieldChanges> = BTreeMap::new();
    for (stored, read_value) in FieldFamily::for_collection(collection_type).filter_fields(fields) {
        for (field, _) in
            fields_of(read_value).iter().filter(|(field, _)| should_remove(&field.name))
        {
            nested.entry(stored.clone()).or_default().insert(field.clone(), FieldChange::Remove);
        }
    }
    nested
}

fn nested_update((field, changes): (MapField, FieldChanges)) -> (MapField, FieldChange) {
    (field, FieldChange::Change(Operation::Update(changes.into_iter().collect())))
}

impl FieldFamily {
    fn for_collection(collection: CollectionType) -> FieldFamily {
        match collection {
            CollectionType::Hash => FieldFamily("h", Kind::Map),
            CollectionType::Set => FieldFamily("e", Kind::Set),
            CollectionType::SortedSet => FieldFamily("z", Kind::Map),
        }
    }

    fn field(self) -> MapField {
        MapField { name: self.0.into(), kind: self.1 }
    }

    fn overflow(self) -> MapField {
        MapField { name: format!("{}0", self.0).into(), kind: self.1 }
    }

    fn filter_fields(self, fields: &Fields) -> impl Iterator<Item = &(MapField, ReadValue)> {
        fields.iter().filter(move |(field, _)| {
            let digits = field.name.strip_prefix(self.0.as_bytes());
            field.kind == self.1
                && digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_digit))
        })
    }
}

fn fields_of(read_value: &ReadValue) -> &Fields {
    if let ReadValue::Map(fields) = read_value { fields } else { &[] }
}

fn put(value: Bytes) -> Operation {
    Operation::Put { value, expires_ms: None }
}

fn add(members: &Elements) -> Operation {
    Operation::Add(members.keys().cloned().collect())
}

/// Returns a sessionless increment, which the coordinator sums. A counter session per connection
/// would remain in the counter permanently.
fn increment(by: i64) -> Operation {
    Operation::Increment(Increment::Once(by))
}

#[cfg(test)]
mod tests;
