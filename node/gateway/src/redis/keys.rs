//! The keys of one command or transaction, in memory.
//!
//! A command changes a key through its [`Slot`], which keeps both the new value and the [`Edit`] that led to it. A strong bucket
//! stores the value. Every other bucket stores the edit, because edits merge: two increments add up, two sums would not.

use std::collections::BTreeMap;

use atoll_wire::limits::{ELEMENTS_MAX, KEY_BYTES_MAX};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::redis::{
    Door,
    arguments::integer,
    error::{Error, Result},
};

pub(crate) struct Keys<'a> {
    pub(crate) slots: BTreeMap<Bytes, Slot>,
    /// The door's wall clock when the keys were read, in milliseconds since 1970.
    pub(crate) now_ms: i64,
    /// The door whose refusal [`Keys::need_order`] returns. None in a strong bucket.
    pub(crate) unordered: Option<&'a Door>,
}

#[derive(Default)]
pub(crate) struct Slot {
    /// None: the key does not exist, or has expired.
    pub(crate) entry: Option<Entry>,
    /// The last edit. A command that edits a key in two ways needs a strong bucket.
    pub(crate) edit: Option<Edit>,
}

/// What a Redis key holds. Strong buckets store it with postcard: keep the order of fields and variants, also of its parts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Entry {
    pub(crate) value: Value,
    pub(crate) expires_ms: Option<i64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Value {
    String(Bytes),
    /// Never empty.
    Collection(Collection, Elements),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Collection {
    Hash,
    Set,
    SortedSet,
}

/// Names with their values. The value is empty in a set, and the score as text in a sorted set.
pub(crate) type Elements = BTreeMap<Bytes, Bytes>;

pub(crate) enum Edit {
    /// A string, and when it expires.
    Set(Bytes, Option<i64>),
    Delete,
    Expire(Option<i64>),
    Increment(i64),
    IncrementField(Bytes, i64),
    Insert(Collection, Elements),
    Remove(Collection, Vec<Bytes>),
}

const LOADED: &str = "the table of commands says which arguments are keys";

impl Keys<'_> {
    pub(crate) fn at(&self, key: &[u8]) -> &Slot {
        self.slots.get(key).expect(LOADED)
    }

    pub(crate) fn at_mut(&mut self, key: &[u8]) -> &mut Slot {
        self.slots.get_mut(key).expect(LOADED)
    }

    /// Refuses outside a strong bucket. There two owners could each find a condition met, and both writes would succeed.
    pub(crate) fn need_order(&self, what: &str) -> Result<()> {
        self.unordered.map_or(Ok(()), |door| Err(door.needs_order(what)))
    }
}

impl Slot {
    pub(crate) fn new(entry: Option<Entry>, now_ms: i64) -> Slot {
        let entry = entry.filter(|entry| entry.expires_ms.is_none_or(|end| now_ms < end));
        Slot { entry, edit: None }
    }

    pub(crate) fn exists(&self) -> bool {
        self.entry.is_some()
    }

    pub(crate) fn expires_ms(&self) -> Option<i64> {
        self.entry.as_ref()?.expires_ms
    }

    fn value(&self) -> Option<&Value> {
        self.entry.as_ref().map(|entry| &entry.value)
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self.value() {
            None => "none",
            Some(Value::String(_)) => "string",
            Some(Value::Collection(Collection::Hash, _)) => "hash",
            Some(Value::Collection(Collection::Set, _)) => "set",
            Some(Value::Collection(Collection::SortedSet, _)) => "zset",
        }
    }

    /// About how much memory the value takes.
    pub(crate) fn bytes(&self) -> usize {
        let element =
            |(name, value): (&Bytes, &Bytes)| name.len() + value.len() + 2 * size_of::<Bytes>();
        match self.value() {
            None => 0,
            Some(Value::String(string)) => string.len(),
            Some(Value::Collection(_, elements)) => elements.iter().map(element).sum(),
        }
    }

    pub(crate) fn string(&self) -> Result<Option<&Bytes>> {
        match self.value() {
            None => Ok(None),
            Some(Value::String(string)) => Ok(Some(string)),
            Some(Value::Collection(..)) => Err(Error::WRONG_TYPE),
        }
    }

    /// A key that does not exist is an empty collection of every type.
    pub(crate) fn elements(&self, of: Collection) -> Result<&Elements> {
        static EMPTY: Elements = Elements::new();
        match self.value() {
            None => Ok(&EMPTY),
            Some(Value::Collection(found, elements)) if *found == of => Ok(elements),
            Some(_) => Err(Error::WRONG_TYPE),
        }
    }

    pub(crate) fn set(&mut self, string: Bytes, expires_ms: Option<i64>) {
        self.entry = Some(Entry { value: Value::String(string.clone()), expires_ms });
        self.edit = Some(Edit::Set(string, expires_ms));
    }

    /// Returns what was there.
    pub(crate) fn delete(&mut self) -> Option<Entry> {
        self.edit = Some(Edit::Delete);
        self.entry.take()
    }

    pub(crate) fn expire(&mut self, expires_ms: Option<i64>, now_ms: i64) {
        if expires_ms.is_some_and(|end| end <= now_ms) {
            self.delete();
        } else if let Some(entry) = &mut self.entry {
            entry.expires_ms = expires_ms;
            self.edit = Some(Edit::Expire(expires_ms));
        }
    }

    pub(crate) fn increment(&mut self, by: i64) -> Result<i64> {
        let sum = add(self.string()?, by, Error::NO_INTEGER)?;
        self.set(sum.to_string().into(), self.expires_ms());
        self.edit = Some(Edit::Increment(by));
        Ok(sum)
    }

    pub(crate) fn increment_field(&mut self, name: &Bytes, by: i64) -> Result<i64> {
        let no_integer = Error::new("ERR hash value is not an integer");
        let sum = add(self.elements(Collection::Hash)?.get(name), by, no_integer)?;
        self.insert(Collection::Hash, [(name.clone(), sum.to_string().into())].into())?;
        self.edit = Some(Edit::IncrementField(name.clone(), by));
        Ok(sum)
    }

    /// Returns how many names are new.
    pub(crate) fn insert(&mut self, of: Collection, new: Elements) -> Result<usize> {
        let old = self.elements(of)?;
        let added = new.keys().filter(|name| !old.contains_key(*name)).count();
        if added > 0 && old.len() + added > usize::from(ELEMENTS_MAX) {
            return Err(Error::refused(format!(
                "a key holds at most {ELEMENTS_MAX} elements: spread them over several keys"
            )));
        }
        if new.keys().any(|name| name.len() > KEY_BYTES_MAX) {
            return Err(Error::refused(format!(
                "a member or field name has at most {KEY_BYTES_MAX} bytes"
            )));
        }
        if !new.is_empty() {
            self.change_elements(of, |elements| elements.extend(new.clone()));
            self.edit = Some(Edit::Insert(of, new));
        }
        Ok(added)
    }

    /// Returns how many names were there.
    pub(crate) fn remove(&mut self, of: Collection, names: &[Bytes]) -> Result<usize> {
        self.elements(of)?;
        let mut names = names.to_vec();
        self.change_elements(of, |elements| names.retain(|name| elements.remove(name).is_some()));
        let removed = names.len();
        if removed > 0 {
            self.edit = Some(Edit::Remove(of, names));
        }
        Ok(removed)
    }

    /// The caller has checked the type. A collection that becomes empty takes its key with it.
    fn change_elements(&mut self, of: Collection, change: impl FnOnce(&mut Elements)) {
        let (mut elements, expires_ms) = match self.entry.take() {
            Some(Entry { value: Value::Collection(_, elements), expires_ms }) => {
                (elements, expires_ms)
            }
            _ => (Elements::new(), None),
        };
        change(&mut elements);
        if !elements.is_empty() {
            self.entry = Some(Entry { value: Value::Collection(of, elements), expires_ms });
        }
    }
}

fn add(number: Option<&Bytes>, by: i64, no_integer: Error) -> Result<i64> {
    let number = number.map_or(Ok(0), |number| integer(number)).map_err(|_| no_integer)?;
    by.checked_add(number).ok_or(Error::OVERFLOW)
}
