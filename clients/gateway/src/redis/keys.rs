//! The keys of one command or transaction, in memory.
//!
//! A command changes a key through its [`KeySlot`], which records both the new value and the
//! [`KeyEdit`] that produced it. A strong bucket stores the value. Other buckets store the edit,
//! because edits merge: two increments add up, whereas two sums would not.

use std::collections::BTreeMap;

use atoll_wire::limits::{KEY_BYTES_MAX, REDIS_ROW_NAME_BYTES_MAX};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::redis::{
    RedisGateway,
    arguments::integer,
    error::{RedisError, RedisResult},
    selection::SelectionResult,
};

pub(crate) struct KeySet<'a> {
    pub(crate) slots: BTreeMap<Bytes, KeySlot>,
    /// The cluster time when the keys were read, as a Unix timestamp in milliseconds.
    pub(crate) now_ms: i64,
    /// The gateway that builds the error for [`KeySet::require_strong`]. `None` in a strong bucket.
    pub(crate) non_strong_gateway: Option<&'a RedisGateway>,
}

#[derive(Default)]
pub(crate) struct KeySlot {
    /// `None` if the key does not exist or has expired.
    pub(crate) entry: Option<RedisEntry>,
    /// The last edit. A command that edits a key in two ways needs a strong bucket.
    pub(crate) edit: Option<KeyEdit>,
    /// Set if collections are stored as rows. The entry then has only the selected elements.
    pub(crate) selected: Option<SelectionResult>,
}

/// The value and expiry of a Redis key.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct RedisEntry {
    pub(crate) value: RedisValue,
    pub(crate) expires_ms: Option<i64>,
}

/// Strong buckets store this type with postcard, so the order of fields and variants must not
/// change here or in nested types.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum RedisValue {
    String(Bytes),
    /// Never empty, unless only [selected](KeySlot::selected) elements are loaded.
    Collection(CollectionType, Elements),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum CollectionType {
    Hash,
    Set,
    SortedSet,
}

/// Names with their values. The value is empty in a set, and the score as text in a sorted set.
pub(crate) type Elements = BTreeMap<Bytes, Bytes>;

pub(crate) enum KeyEdit {
    /// Sets a string value and its expiry time.
    Set(Bytes, Option<i64>),
    Delete,
    Expire(Option<i64>),
    Increment(i64),
    IncrementField(Bytes, i64),
    Insert(CollectionType, Elements),
    Remove(CollectionType, Vec<Bytes>),
}

const KEY_NOT_LOADED: &str = "the command table declares which arguments are keys";

impl KeySet<'_> {
    pub(crate) fn at(&self, key: &[u8]) -> &KeySlot {
        self.slots.get(key).expect(KEY_NOT_LOADED)
    }

    pub(crate) fn at_mut(&mut self, key: &[u8]) -> &mut KeySlot {
        self.slots.get_mut(key).expect(KEY_NOT_LOADED)
    }

    /// Fails unless the bucket is strong. In other buckets two owners could each find a condition
    /// met, and both writes would succeed.
    pub(crate) fn require_strong(&self, command: &str) -> RedisResult {
        self.non_strong_gateway
            .map_or(Ok(()), |gateway| Err(gateway.strong_required_error(command)))
    }
}

impl KeySlot {
    pub(crate) fn new(entry: Option<RedisEntry>, now_ms: i64) -> KeySlot {
        let entry = entry.filter(|entry| entry.expires_ms.is_none_or(|end| now_ms < end));
        KeySlot { entry, edit: None, selected: None }
    }

    pub(crate) fn exists(&self) -> bool {
        self.entry.is_some()
    }

    pub(crate) fn expires_ms(&self) -> Option<i64> {
        self.entry.as_ref()?.expires_ms
    }

    fn value(&self) -> Option<&RedisValue> {
        self.entry.as_ref().map(|entry| &entry.value)
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self.value() {
            None => "none",
            Some(RedisValue::String(_)) => "string",
            Some(RedisValue::Collection(CollectionType::Hash, _)) => "hash",
            Some(RedisValue::Collection(CollectionType::Set, _)) => "set",
            Some(RedisValue::Collection(CollectionType::SortedSet, _)) => "zset",
        }
    }

    /// Returns the count or rank that the store has determined without loading the elements.
    pub(crate) fn counted(&self) -> Option<usize> {
        self.selected?.count
    }

    /// Returns the number of loaded elements of a collection, or 0 for any other key.
    pub(crate) fn element_count(&self) -> usize {
        match self.value() {
            Some(RedisValue::Collection(_, elements)) => elements.len(),
            Some(RedisValue::String(_)) | None => 0,
        }
    }

    /// Returns the approximate memory usage of the value.
    pub(crate) fn bytes(&self) -> usize {
        let element =
            |(name, value): (&Bytes, &Bytes)| name.len() + value.len() + 2 * size_of::<Bytes>();
        match self.value() {
            None => 0,
            Some(RedisValue::String(string)) => string.len(),
            Some(RedisValue::Collection(_, elements)) => elements.iter().map(element).sum(),
        }
    }

    pub(crate) fn string(&self) -> RedisResult<Option<&Bytes>> {
        match self.value() {
            None => Ok(None),
            Some(RedisValue::String(string)) => Ok(Some(string)),
            Some(RedisValue::Collection(..)) => Err(RedisError::WRONG_TYPE),
        }
    }

    /// Returns the elements. A missing key is an empty collection of any type.
    pub(crate) fn elements(&self, collection_type: CollectionType) -> RedisResult<&Elements> {
        static EMPTY: Elements = Elements::new();
        match self.value() {
            None => Ok(&EMPTY),
            Some(RedisValue::Collection(actual_type, elements))
                if *actual_type == collection_type =>
            {
                Ok(elements)
            }
            Some(_) => Err(RedisError::WRONG_TYPE),
        }
    }

    pub(crate) fn set(&mut self, string: Bytes, expires_ms: Option<i64>) {
        self.entry = Some(RedisEntry { value: RedisValue::String(string.clone()), expires_ms });
        self.edit = Some(KeyEdit::Set(string, expires_ms));
    }

    /// Deletes the key and returns its previous entry.
    pub(crate) fn delete(&mut self) -> Option<RedisEntry> {
        self.edit = Some(KeyEdit::Delete);
        self.entry.take()
    }

    pub(crate) fn expire(&mut self, expires_ms: Option<i64>, now_ms: i64) {
        if expires_ms.is_some_and(|end| end <= now_ms) {
            self.delete();
        } else if let Some(entry) = &mut self.entry {
            entry.expires_ms = expires_ms;
            self.edit = Some(KeyEdit::Expire(expires_ms));
        }
    }

    pub(crate) fn increment(&mut self, by: i64) -> RedisResult<i64> {
        let sum = add(self.string()?, by, RedisError::NOT_AN_INTEGER)?;
        self.set(sum.to_string().into(), self.expires_ms());
        self.edit = Some(KeyEdit::Increment(by));
        Ok(sum)
    }

    pub(crate) fn increment_field(&mut self, name: &Bytes, by: i64) -> RedisResult<i64> {
        let parse_error = RedisError::new("ERR hash value is not an integer");
        let sum = add(self.elements(CollectionType::Hash)?.get(name), by, parse_error)?;
        self.insert(CollectionType::Hash, [(name.clone(), sum.to_string().into())].into())?;
        self.edit = Some(KeyEdit::IncrementField(name.clone(), by));
        Ok(sum)
    }

    /// Inserts the elements and returns the number of new names.
    pub(crate) fn insert(
        &mut self,
        collection_type: CollectionType,
        new: Elements,
    ) -> RedisResult<usize> {
        let old = self.elements(collection_type)?;
        let added = new.keys().filter(|name| !old.contains_key(*name)).count();
        let name_bytes_max =
            if self.selected.is_none() { KEY_BYTES_MAX } else { REDIS_ROW_NAME_BYTES_MAX };
        if new.keys().any(|name| name.len() > name_bytes_max) {
            return Err(RedisError::unsupported(format!(
                "a member or field name exceeds the limit of {name_bytes_max} bytes"
            )));
        }
        if !new.is_empty() {
            self.change_elements(collection_type, |elements| elements.extend(new.clone()));
            self.edit = Some(KeyEdit::Insert(collection_type, new));
        }
        Ok(added)
    }

    /// Removes the names and returns the number that existed.
    pub(crate) fn remove(
        &mut self,
        collection_type: CollectionType,
        names: &[Bytes],
    ) -> RedisResult<usize> {
        self.elements(collection_type)?;
        let mut names = names.to_vec();
        self.change_elements(collection_type, |elements| {
            names.retain(|name| elements.remove(name).is_some())
        });
        let removed = names.len();
        if removed > 0 {
            self.edit = Some(KeyEdit::Remove(collection_type, names));
        }
        Ok(removed)
    }

    /// Applies `change` to the elements and deletes the key if none remain. The caller must have
    /// checked the type.
    fn change_elements(
        &mut self,
        collection_type: CollectionType,
        change: impl FnOnce(&mut Elements),
    ) {
        let (mut elements, expires_ms) = match self.entry.take() {
            Some(RedisEntry { value: RedisValue::Collection(_, elements), expires_ms }) => {
                (elements, expires_ms)
            }
            _ => (Elements::new(), None),
        };
        change(&mut elements);
        if !elements.is_empty() {
            self.entry = Some(RedisEntry {
                value: RedisValue::Collection(collection_type, elements),
                expires_ms,
            });
        }
    }
}

fn add(number: Option<&Bytes>, by: i64, parse_error: RedisError) -> RedisResult<i64> {
    let number = number.map_or(Ok(0), |number| integer(number)).map_err(|_| parse_error)?;
    by.checked_add(number).ok_or(RedisError::OVERFLOW)
}
