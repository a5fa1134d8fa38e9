//! How a Redis key is stored as a CRDT: from a reading to an [`Entry`], and from an [`Edit`] to an operation. Pure.
//!
//! In a bucket of the kind `map` a key has these fields:
//!
//! ```text
//!  s  lww      a string
//!  h  map      a hash: per name an lww and a counter, like s and n
//!  e  set      a set
//!  z  map      a sorted set: per member an lww with the score
//!  n  counter  what INCR has added since the last SET; a number is s + n
//!  x  lww      when the key expires, in milliseconds since 1970; empty: never
//! ```
//!
//! Concurrent writes of different types leave several of them. The first in this order is shown.
//!
//! **Generations.** A write to an expired key removes the old fields and, in the same operation, writes a field with another
//! name: `n1` after `n`, then `n` again. Resetting `n` and counting there would lose increments: of two clients that both find
//! the key expired, the second would reset what the first has counted. Readers merge all generations.
//!
//! **Overflow.** A removed lww leaves a tombstone, which counts towards the 1,000 fields of its map. When the cluster refuses
//! a name for that, names go to the generation `h0` or `z0` as registers, which leave none. Registers are the second choice:
//! concurrent writers leave a sibling each, and the first write of a key would need a strict read.

use std::collections::BTreeMap;

use atoll_client::{Field, FieldChange, Increment, Kind, Operation, ReadReply, Reading, Sibling};
use bytes::Bytes;

use super::strong;
use crate::redis::{
    arguments::integer,
    error::{Error, Result},
    keys::{Collection, Edit, Elements, Entry, Value},
};

type Fields = [(Field, Reading)];

/// All generations of a field: the letter that their names begin with, and their kind.
#[derive(Clone, Copy)]
struct Family(&'static str, Kind);

const STRING: Family = Family("s", Kind::Lww);
const COUNTER: Family = Family("n", Kind::Counter);
const EXPIRY: Family = Family("x", Kind::Lww);

/// What a read found, expired or not.
pub(super) fn entry(read: &ReadReply) -> Option<Entry> {
    read.context.as_ref()?; // a counter that was never written reads as 0
    entry_of(&read.reading)
}

pub(super) fn entry_of(reading: &Reading) -> Option<Entry> {
    let lasting = |value| Entry { value, expires_ms: None };
    let string = |sibling: &Sibling| Entry {
        value: Value::String(sibling.value.clone()),
        expires_ms: sibling.expires_ms.and_then(|end| end.try_into().ok()),
    };
    match reading {
        Reading::Map(fields) => entry_of_map(fields),
        Reading::Strong { value, .. } => value.as_ref().map(strong::decode),
        Reading::Lww(latest) => latest.as_ref().map(string),
        Reading::Register(siblings) => siblings.iter().max_by_key(|one| one.written_ms).map(string),
        Reading::Counter(_) => scalar([reading]).map(Value::String).map(lasting),
        Reading::Set(_) => collection(Collection::Set, [reading]).map(lasting),
        Reading::Flag(_) | Reading::Max(_) => None,
    }
}

fn entry_of_map(fields: &Fields) -> Option<Entry> {
    let readings = |family: Family| family.among(fields).map(|(_, reading)| reading);
    let string = || scalar(readings(STRING).chain(readings(COUNTER))).map(Value::String);
    let value = if readings(STRING).next().is_some() {
        string()
    } else {
        let mut types = [Collection::Hash, Collection::Set, Collection::SortedSet].into_iter();
        types.find_map(|of| collection(of, readings(Family::of(of)))).or_else(string)
    };
    let expires_ms = scalar(readings(EXPIRY)).and_then(|end| integer(&end).ok());
    Some(Entry { value: value?, expires_ms })
}

/// The latest string among these plus all counters. A string that is no number hides the counters.
fn scalar<'a>(readings: impl IntoIterator<Item = &'a Reading>) -> Option<Bytes> {
    let (mut latest, mut counted) = (None, None);
    for reading in readings {
        match reading {
            Reading::Lww(Some(one)) => latest = latest.max(Some((one.written_ms, &one.value))),
            Reading::Register(all) => {
                latest = latest.max(all.iter().map(|one| (one.written_ms, &one.value)).max());
            }
            Reading::Counter(count) => counted = Some(count.saturating_add(counted.unwrap_or(0))),
            _ => {}
        }
    }
    let base = latest.map(|(_, value)| value);
    let sum = counted.and_then(|counted| {
        counted.checked_add(base.map_or(Ok(0), |base| integer::<i64>(base)).ok()?.into())
    });
    sum.map(|sum| sum.to_string().into()).or_else(|| base.cloned())
}

fn collection<'a>(
    of: Collection,
    generations: impl IntoIterator<Item = &'a Reading>,
) -> Option<Value> {
    let mut parts: BTreeMap<&Bytes, Vec<&Reading>> = BTreeMap::new();
    for generation in generations {
        if let Reading::Set(members) = generation {
            parts.extend(members.iter().map(|member| (member, Vec::new())));
        }
        for (field, reading) in fields_of(generation) {
            parts.entry(&field.name).or_default().push(reading);
        }
    }
    let element = |(name, parts): (&Bytes, _)| (name.clone(), scalar(parts).unwrap_or_default());
    let elements: Elements = parts.into_iter().map(element).collect();
    (!elements.is_empty()).then_some(Value::Collection(of, elements))
}

/// The operation that makes `edit` of what was `read`. `clears`: the key did not exist before the edit or does not after it,
/// so whatever else is stored goes.
pub(super) fn operation(edit: &Edit, read: &Reading, clears: bool) -> Result<Operation> {
    match (edit, read.kind()) {
        (Edit::Delete, _) => Ok(Operation::Clear),
        (_, Kind::Map) => Ok(update(edit, fields_of(read), clears, false)),
        (Edit::Set(string, _), Kind::Lww | Kind::Register) => Ok(put(string.clone())),
        (Edit::Increment(by), Kind::Counter) => Ok(increment(*by)),
        (Edit::Insert(Collection::Set, new), Kind::Set) => Ok(add(new)),
        (Edit::Remove(Collection::Set, names), Kind::Set) => Ok(Operation::Remove(names.clone())),
        (_, kind) => Err(Error::from(format!(
            "WRONGTYPE this database is a bucket of the kind `{kind}`; one of the kind `map` takes this command"
        ))),
    }
}

/// What to send after [`operation`] was refused for too many fields. None if the edit has no other place.
pub(super) fn overflow(edit: &Edit, read: &Reading, clears: bool) -> Option<Operation> {
    matches!(edit, Edit::Insert(Collection::Hash | Collection::SortedSet, _))
        .then(|| update(edit, fields_of(read), clears, true))
}

/// The removal of what was read of a map, field by field. None if there is a counter in it: its reset would take increments
/// that were not read, and would leave a tombstone of the same size for ever.
pub(super) fn purge(read: &Reading) -> Option<Operation> {
    let removal = |(field, reading): &(Field, Reading)| match field.kind {
        Kind::Counter | Kind::Max => None,
        Kind::Map => Some((field.clone(), FieldChange::Change(purge(reading)?))),
        _ => Some((field.clone(), FieldChange::Remove)),
    };
    fields_of(read).iter().map(removal).collect::<Option<_>>().map(Operation::Update)
}

/// Whether it is a number without an expiry that is counted where [`blind_increment`] counts.
pub(super) fn is_plain_number(reading: &Reading) -> bool {
    let mut fields = fields_of(reading).iter();
    (reading.kind() == Kind::Counter || fields.any(|(field, _)| *field == COUNTER.field(0)))
        && entry_of(reading).is_some_and(|entry| match entry {
            Entry { value: Value::String(sum), expires_ms: None } => integer::<i64>(&sum).is_ok(),
            _ => false,
        })
}

/// An increment for a key that was not read.
pub(super) fn blind_increment(kind: Kind, by: i64) -> Operation {
    match kind {
        Kind::Counter => increment(by),
        _ => update(&Edit::Increment(by), &[], false, false),
    }
}

fn update(edit: &Edit, fields: &Fields, clears: bool, is_full: bool) -> Operation {
    // removals first: a later change of the same field takes their place
    let mut changes = BTreeMap::new();
    if clears || matches!(edit, Edit::Set(..) | Edit::Delete) {
        changes.extend(fields.iter().map(|(field, _)| (field.clone(), FieldChange::Remove)));
    }
    let mut change = |field, operation| changes.insert(field, FieldChange::Change(operation));
    let expiry = |end: &Option<i64>| put(end.map(|end| end.to_string()).unwrap_or_default().into());
    match edit {
        Edit::Delete => {}
        Edit::Set(string, end) => {
            // always both, so that the winner of concurrent SETs does not get the loser's expiry
            change(STRING.field(0), put(string.clone()));
            change(EXPIRY.field(0), expiry(end));
        }
        Edit::Expire(end) => {
            change(EXPIRY.field(0), expiry(end));
        }
        Edit::Increment(by) => {
            change(COUNTER.target(fields, clears), increment(*by));
        }
        Edit::IncrementField(name, by) => {
            let counter = Field { name: name.clone(), kind: Kind::Counter };
            let update = Operation::Update(vec![(counter, FieldChange::Change(increment(*by)))]);
            change(Family::of(Collection::Hash).target(fields, clears), update);
        }
        Edit::Insert(Collection::Set, new) => {
            change(Family::of(Collection::Set).target(fields, clears), add(new));
        }
        Edit::Remove(Collection::Set, names) => {
            for (field, _) in Family::of(Collection::Set).among(fields) {
                change(field.clone(), Operation::Remove(names.clone()));
            }
        }
        Edit::Insert(of, new) => {
            let overflow = Family::of(*of).overflow();
            let (target, kind) = if is_full || fields.iter().any(|(field, _)| *field == overflow) {
                (overflow, Kind::Register)
            } else {
                (Family::of(*of).target(fields, clears), Kind::Lww)
            };
            let mut nested = removals(*of, fields, |name| clears || new.contains_key(name));
            // the others are cleared as a whole
            nested.retain(|generation, _| !clears || *generation == target);
            let target = nested.entry(target).or_default();
            for (name, value) in new.clone() {
                target.insert(Field { name, kind }, FieldChange::Change(put(value)));
            }
            changes.extend(nested.into_iter().map(nested_update));
        }
        Edit::Remove(of, names) => {
            let nested = removals(*of, fields, |name| names.contains(name));
            changes.extend(nested.into_iter().map(nested_update));
        }
    }
    Operation::Update(changes.into_iter().collect())
}

type Changes = BTreeMap<Field, FieldChange>;

/// Per generation of a hash or sorted set, the removal of what it holds under some names.
fn removals(
    of: Collection,
    fields: &Fields,
    goes: impl Fn(&Bytes) -> bool,
) -> BTreeMap<Field, Changes> {
    let mut nested: BTreeMap<Field, Changes> = BTreeMap::new();
    for (generation, reading) in Family::of(of).among(fields) {
        for (field, _) in fields_of(reading).iter().filter(|(field, _)| goes(&field.name)) {
            nested
                .entry(generation.clone())
                .or_default()
                .insert(field.clone(), FieldChange::Remove);
        }
    }
    nested
}

fn nested_update((field, changes): (Field, Changes)) -> (Field, FieldChange) {
    (field, FieldChange::Change(Operation::Update(changes.into_iter().collect())))
}

impl Family {
    fn of(collection: Collection) -> Family {
        match collection {
            Collection::Hash => Family("h", Kind::Map),
            Collection::Set => Family("e", Kind::Set),
            Collection::SortedSet => Family("z", Kind::Map),
        }
    }

    fn field(self, generation: usize) -> Field {
        let Family(letter, kind) = self;
        let name =
            if generation == 0 { letter.into() } else { format!("{letter}{generation}").into() };
        Field { name, kind }
    }

    fn overflow(self) -> Field {
        Field { name: format!("{}0", self.0).into(), kind: self.1 }
    }

    fn among(self, fields: &Fields) -> impl Iterator<Item = &(Field, Reading)> {
        fields.iter().filter(move |(field, _)| {
            let digits = field.name.strip_prefix(self.0.as_bytes());
            field.kind == self.1
                && digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_digit))
        })
    }

    /// The generation to write to: one that stays, or else the first that is not being removed.
    fn target(self, fields: &Fields, clears: bool) -> Field {
        let first = self.among(fields).find(|(field, _)| *field != self.overflow());
        if let Some((field, _)) = first.filter(|_| !clears) {
            return field.clone();
        }
        let is_free = |new: &Field| fields.iter().all(|(field, _)| field != new);
        (0..).map(|generation| self.field(generation)).find(is_free).expect("fields are finite")
    }
}

fn fields_of(reading: &Reading) -> &Fields {
    if let Reading::Map(fields) = reading { fields } else { &[] }
}

fn put(value: Bytes) -> Operation {
    Operation::Put { value, expires_ms: None }
}

fn add(members: &Elements) -> Operation {
    Operation::Add(members.keys().cloned().collect())
}

/// The coordinator adds it up. A session per connection would stay in the counter for ever.
fn increment(by: i64) -> Operation {
    Operation::Increment(Increment::Once(by))
}

#[cfg(test)]
mod tests;
