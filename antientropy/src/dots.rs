//! Dot stores, which hold the live dots of a key and their values.
//!
//! All dot stores use the same join: keep a dot if both sides have it, or if one side has it and it
//! is not in the other side's context. A dot that is in the context but not in the store has been
//! removed.
//!
//! ```text
//!   DotSet        { dot, dot }            a flag or element: present while it has a dot
//!   DotFun<V>     { dot -> value, ... }   a register: concurrent values are siblings
//!   DotMap<K, S>  { key -> content, ... } a set (of DotSet), a map (of any content)
//! ```
//!
//! **Positions.** One event may put its dot under several keys of a map, whereas a removal affects
//! only one of them. A replica that receives the removal before the addition must record that the
//! dot is removed *at that position*, without claiming to have received the entire event. A
//! [`DotMap`] therefore stores an *extra context* for the few keys that need one, in addition to
//! the context of its parent:
//!
//! ```text
//!   state        context C                            complete events
//!     map        C + the state's extra context        applies to all keys of the map
//!       key      C + the state's extra context + the key's extra context
//! ```
//!
//! Each position is an ordinary causal CRDT, and so is their product. Extra contexts are dropped
//! when the events arrive, so converged replicas store none.
//!
//! The stores are sorted lists instead of trees: most records have one dot, a one-element list is
//! one small allocation, and a join must visit every local dot anyway.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::fmt::Debug;
use std::ops::DerefMut;

use bytes::Bytes;
use smallvec::SmallVec;

use crate::{
    Actor, CausalContext, Dot,
    codec::{ByteReader, DecodeError, write_bytes, write_list, write_signed, write_varint},
};

/// The content of a state at one position. Equal contents have equal encodings.
///
/// The context arguments are the effective contexts at that position, including extra contexts.
pub(crate) trait CausalContent: Clone + Debug + Eq {
    /// Joins `other` into this content. `joined` is the union of both contexts.
    fn join(
        &mut self,
        own_context: &CausalContext,
        other: Self,
        other_context: &CausalContext,
        joined: &CausalContext,
    );

    /// Joins with an empty side, which removes all dots in `other_context`.
    fn remove_observed(&mut self, other_context: &CausalContext, joined: &CausalContext);

    /// Returns true if a join with `other` would change nothing. Requires that `own_context` covers
    /// `other_context`.
    fn absorbs(
        &self,
        own_context: &CausalContext,
        other: &Self,
        other_context: &CausalContext,
    ) -> bool;

    /// Returns true if all live dots would survive a join with an empty side that has this context.
    fn survives(&self, other_context: &CausalContext) -> bool;

    /// Returns true if this content would add nothing to an empty side that has this context.
    fn is_known(&self, context: &CausalContext) -> bool;

    /// Returns true if every dot is in the context of its position and no event is recorded twice.
    fn is_consistent(&self, context: &CausalContext) -> bool;

    /// Returns true if there is no content.
    fn is_empty(&self) -> bool;

    /// Appends the canonical bytes.
    fn encode(&self, out: &mut Vec<u8>);

    /// Appends the digest input, which is everything except payloads.
    fn encode_digest(&self, out: &mut Vec<u8>);
}

/// The value under a dot, or the key of a map.
///
/// If two replicas have different values for one dot, as happens when a payload is freed, the
/// greater value wins.
pub(crate) trait DotItem: Clone + Debug + Ord {
    /// The minimum encoded size.
    const BYTES_MIN: usize;

    /// Appends the canonical bytes.
    fn encode(&self, out: &mut Vec<u8>);

    /// Appends the digest input other than the dot.
    fn encode_digest(&self, _: &mut Vec<u8>) {}

    /// Decodes the canonical encoding and rejects any other.
    fn decode(reader: &mut ByteReader) -> Result<Self, DecodeError>;
}

/// Arbitrary user values and keys, decoded as zero-copy slices of the input.
impl DotItem for Bytes {
    const BYTES_MIN: usize = 1;

    fn encode(&self, out: &mut Vec<u8>) {
        write_bytes(out, self);
    }

    fn decode(reader: &mut ByteReader) -> Result<Bytes, DecodeError> {
        reader.bytes()
    }
}

/// The empty value under the dots of a flag or set element.
impl DotItem for () {
    const BYTES_MIN: usize = 0;

    fn encode(&self, _: &mut Vec<u8>) {}

    fn decode(_: &mut ByteReader) -> Result<(), DecodeError> {
        Ok(())
    }
}

/// A number written to a maximum.
impl DotItem for i64 {
    const BYTES_MIN: usize = 1;

    fn encode(&self, out: &mut Vec<u8>) {
        write_signed(out, *self);
    }

    fn decode(reader: &mut ByteReader) -> Result<i64, DecodeError> {
        reader.signed()
    }
}

/// A map from dots to values: a multi-value register whose concurrent writes are siblings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DotFun<V> {
    /// Sorted by dot, without duplicates. One entry is stored inline, because that is the common
    /// case and a set has one of these lists per element.
    entries: SmallVec<(Dot, V), 1>,
}

/// A set of dots, representing a flag or element that is present while the set is not empty.
pub(crate) type DotSet = DotFun<()>;

impl<V> DotFun<V> {
    /// Creates a store with a single value.
    pub fn single(dot: Dot, value: V) -> DotFun<V> {
        DotFun { entries: SmallVec::from([(dot, value)]) }
    }

    /// Returns the values in dot order.
    pub fn iter(&self) -> impl Iterator<Item = (&Dot, &V)> {
        self.entries.iter().map(|(dot, value)| (dot, value))
    }

    /// Returns the number of live dots.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns true if this dot is live.
    pub fn contains(&self, dot: &Dot) -> bool {
        find(&self.entries, dot).is_some()
    }

    /// Drops the values whose dots do not satisfy `keep`.
    pub fn retain(&mut self, keep: impl Fn(&Dot) -> bool) {
        self.entries.retain(|(dot, _)| keep(dot));
    }

    /// Returns a store with the same dots and transformed values.
    pub fn map(&self, transform: impl Fn(&V) -> V) -> DotFun<V> {
        let entries = self.entries.iter().map(|(dot, value)| (dot.clone(), transform(value)));
        DotFun { entries: entries.collect() }
    }

    /// Returns a context of exactly the live dots.
    pub fn dots(&self) -> CausalContext {
        let mut context = CausalContext::new();
        for (dot, _) in &self.entries {
            context.add_dot(dot);
        }
        context
    }
}

/// Collects values with distinct dots.
impl<V> FromIterator<(Dot, V)> for DotFun<V> {
    fn from_iter<I: IntoIterator<Item = (Dot, V)>>(values: I) -> DotFun<V> {
        let mut entries = SmallVec::<(Dot, V), 1>::from_iter(values);
        entries.sort_by(|(a, _), (b, _)| a.cmp(b));
        DotFun { entries }
    }
}

impl<V> Default for DotFun<V> {
    fn default() -> DotFun<V> {
        DotFun { entries: SmallVec::new() }
    }
}

impl<V: DotItem> DotFun<V> {
    /// The minimum encoded size of a non-empty store.
    pub const BYTES_MIN: usize = 1 + DOT_BYTES_MIN + V::BYTES_MIN;

    /// Decodes the canonical encoding and rejects any other. The caller checks consistency with the
    /// context.
    pub fn decode(reader: &mut ByteReader) -> Result<Self, DecodeError> {
        let count = reader.count(DOT_BYTES_MIN + V::BYTES_MIN)?;
        let mut entries: SmallVec<(Dot, V), 1> =
            SmallVec::with_capacity(count.min(PREALLOCATED_MAX));
        for _ in 0..count {
            let dot = decode_dot(reader)?;
            if entries.last().is_some_and(|(last, _)| *last >= dot) {
                return Err(DecodeError::Order);
            }
            entries.push((dot, V::decode(reader)?));
        }
        Ok(DotFun { entries })
    }
}

impl<V: DotItem> CausalContent for DotFun<V> {
    fn join(
        &mut self,
        own_context: &CausalContext,
        other: Self,
        other_context: &CausalContext,
        _: &CausalContext,
    ) {
        if self.iter().all(|(dot, _)| other_context.contains(dot) && !other.contains(dot)) {
            *self = other; // the common case: the other side replaces all values
            return self.retain(|dot| !own_context.contains(dot));
        }
        let mut remote = other.entries.into_iter().peekable();
        let mut new = Vec::new();
        self.entries.retain_mut(|(dot, value)| {
            while let Some(entry) = remote.next_if(|(other, _)| *other < *dot) {
                new.push(entry);
            }
            match remote.next_if(|(other, _)| *other == *dot) {
                Some((_, other)) if other > *value => {
                    *value = other;
                    true
                }
                Some(_) => true,
                None => !other_context.contains(dot), // otherwise the other side has removed it
            }
        });
        new.extend(remote);
        new.retain(|(dot, _)| !own_context.contains(dot));
        merge_sorted(&mut self.entries, new);
    }

    fn remove_observed(&mut self, other_context: &CausalContext, _: &CausalContext) {
        if !self.survives(other_context) {
            self.entries.retain(|(dot, _)| !other_context.contains(dot));
        }
    }

    fn absorbs(&self, _: &CausalContext, other: &Self, other_context: &CausalContext) -> bool {
        self.entries.iter().all(|(dot, value)| match find(&other.entries, dot) {
            Some(remote) => remote <= value,
            None => !other_context.contains(dot),
        })
    }

    fn survives(&self, other_context: &CausalContext) -> bool {
        self.entries.iter().all(|(dot, _)| !other_context.contains(dot))
    }

    fn is_known(&self, context: &CausalContext) -> bool {
        self.entries.iter().all(|(dot, _)| context.contains(dot))
    }

    fn is_consistent(&self, context: &CausalContext) -> bool {
        self.is_known(context)
    }

    fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        write_list(out, &self.entries, |out, (dot, value)| {
            encode_dot(dot, out);
            value.encode(out);
        });
    }

    fn encode_digest(&self, out: &mut Vec<u8>) {
        write_list(out, &self.entries, |out, (dot, value)| {
            encode_dot(dot, out);
            value.encode_digest(out);
        });
    }
}

/// A map from keys to contents: the elements of a set or the fields of a map. Empty contents are
/// not stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DotMap<K, S> {
    /// Sorted by key, without duplicates or empty contents.
    entries: Vec<(K, S)>,
    /// The events known at a key but not in the parent context; almost always empty. Sorted by key,
    /// without duplicates or empty contexts. A key may have an extra context but no content if a
    /// removal arrived before the addition.
    extra_contexts: Vec<(K, CausalContext)>,
}

impl<K: DotItem, S: CausalContent> DotMap<K, S> {
    /// Builds a map from strictly ascending entries, omitting empty contents and contexts.
    pub fn from_sorted(
        entries: impl IntoIterator<Item = (K, S)>,
        extra_contexts: impl IntoIterator<Item = (K, CausalContext)>,
    ) -> DotMap<K, S> {
        let entries: Vec<_> = entries.into_iter().filter(|(_, value)| !value.is_empty()).collect();
        let extra_contexts: Vec<_> =
            extra_contexts.into_iter().filter(|(_, value)| !value.is_empty()).collect();
        debug_assert!(entries.is_sorted_by(|(a, _), (b, _)| a < b), "sorted, each key once");
        debug_assert!(extra_contexts.is_sorted_by(|(a, _), (b, _)| a < b), "sorted, each key once");
        DotMap { entries, extra_contexts }
    }

    /// Returns the content of a key.
    pub fn get(&self, key: &K) -> Option<&S> {
        find(&self.entries, key)
    }

    /// Returns the effective context of a key, given the parent context.
    pub fn context_at<'a>(&self, key: &K, parent: &'a CausalContext) -> Cow<'a, CausalContext> {
        effective_context(&self.extra_contexts, key, parent)
    }

    /// Returns the keys and their contents in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &S)> {
        self.entries.iter().map(|(key, value)| (key, value))
    }

    /// Returns the extra context of each key that has one.
    pub fn iter_extra_contexts(&self) -> impl Iterator<Item = (&K, &CausalContext)> {
        self.extra_contexts.iter().map(|(key, extra)| (key, extra))
    }

    /// Modifies the content of each key and drops keys that become empty.
    pub fn update(&mut self, mut change: impl FnMut(&K, &mut S)) {
        self.entries.retain_mut(|(key, value)| {
            change(key, value);
            !value.is_empty()
        });
    }

    /// Returns the number of keys with content.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Decodes the canonical encoding and rejects any other. `content` decodes the content of a
    /// key, which takes at least `content_bytes_min` bytes. The caller checks consistency with the
    /// context.
    pub fn decode(
        reader: &mut ByteReader,
        content_bytes_min: usize,
        mut content: impl FnMut(&mut ByteReader, &K) -> Result<S, DecodeError>,
    ) -> Result<Self, DecodeError> {
        let entries = decode_sorted(reader, K::BYTES_MIN + content_bytes_min, |reader, key| {
            let value = content(reader, key)?;
            if value.is_empty() { Err(DecodeError::Empty) } else { Ok(value) }
        })?;
        let extra_contexts =
            decode_sorted(reader, K::BYTES_MIN + CONTEXT_BYTES_MIN, |reader, _| {
                let context = CausalContext::decode_from(reader)?;
                if context.is_empty() { Err(DecodeError::Empty) } else { Ok(context) }
            })?;
        Ok(DotMap { entries, extra_contexts })
    }
}

/// Reads a list that is sorted by keys.
fn decode_sorted<K: DotItem, T>(
    reader: &mut ByteReader,
    bytes_min: usize,
    mut value: impl FnMut(&mut ByteReader, &K) -> Result<T, DecodeError>,
) -> Result<Vec<(K, T)>, DecodeError> {
    let count = reader.count(bytes_min)?;
    let mut entries: Vec<(K, T)> = Vec::with_capacity(count.min(PREALLOCATED_MAX));
    for _ in 0..count {
        let key = K::decode(reader)?;
        if entries.last().is_some_and(|(last, _)| *last >= key) {
            return Err(DecodeError::Order);
        }
        let value = value(reader, &key)?;
        entries.push((key, value));
    }
    Ok(entries)
}

/// Returns the union of the parent context and the key's extra context.
fn effective_context<'a, K: Ord>(
    extra_contexts: &[(K, CausalContext)],
    key: &K,
    parent: &'a CausalContext,
) -> Cow<'a, CausalContext> {
    if extra_contexts.is_empty() {
        return Cow::Borrowed(parent); // fast path, called for every element
    }
    match find(extra_contexts, key) {
        Some(extra) => Cow::Owned(parent.union(extra)),
        None => Cow::Borrowed(parent),
    }
}

impl<K, S> Default for DotMap<K, S> {
    fn default() -> DotMap<K, S> {
        DotMap { entries: Vec::new(), extra_contexts: Vec::new() }
    }
}

impl<K: DotItem, S: CausalContent> CausalContent for DotMap<K, S> {
    fn join(
        &mut self,
        own_context: &CausalContext,
        other: Self,
        other_context: &CausalContext,
        joined: &CausalContext,
    ) {
        let local_extra = std::mem::take(&mut self.extra_contexts);
        let remote_extra = other.extra_contexts;
        // Returns the local, remote and joined contexts of a key.
        let contexts_at = |key: &K| {
            let local = effective_context(&local_extra, key, own_context);
            let remote = effective_context(&remote_extra, key, other_context);
            let all = match (&local, &remote) {
                (Cow::Borrowed(_), Cow::Borrowed(_)) => Cow::Borrowed(joined),
                _ => Cow::Owned(local.union(&remote)),
            };
            (local, remote, all)
        };
        let prune = |local_only: &mut [(K, S)]| {
            for (key, content) in local_only {
                let (_, other_context, joined) = contexts_at(key);
                content.remove_observed(&other_context, &joined);
            }
        };
        // `other` is usually a delta with one key, so use binary search instead of comparing every
        // key.
        let mut at = 0;
        let mut new = Vec::new();
        for (key, other) in other.entries {
            let position = self.entries[at..].binary_search_by(|(existing, _)| existing.cmp(&key));
            let upto = at + position.unwrap_or_else(|index| index);
            prune(&mut self.entries[at..upto]);
            at = upto;
            if position.is_ok() {
                let (own_context, other_context, joined) = contexts_at(&key);
                self.entries[at].1.join(&own_context, other, &other_context, &joined);
                at += 1;
            } else {
                new.push((key, other));
            }
        }
        prune(&mut self.entries[at..]);
        self.entries.retain(|(_, content)| !content.is_empty());
        new.retain_mut(|(key, content)| {
            let (own_context, _, joined) = contexts_at(key);
            content.remove_observed(&own_context, &joined);
            !content.is_empty()
        });
        merge_sorted(&mut self.entries, new);

        let mut new = Vec::new();
        self.extra_contexts = local_extra;
        for (key, extra) in remote_extra {
            match self.extra_contexts.binary_search_by(|(existing, _)| existing.cmp(&key)) {
                Ok(index) => self.extra_contexts[index].1.join(&extra),
                Err(_) => new.push((key, extra)),
            }
        }
        merge_sorted(&mut self.extra_contexts, new);
        self.prune_extra_contexts(joined);
    }

    fn remove_observed(&mut self, other_context: &CausalContext, joined: &CausalContext) {
        self.entries.retain_mut(|(key, content)| {
            content.remove_observed(
                other_context,
                &effective_context(&self.extra_contexts, key, joined),
            );
            !content.is_empty()
        });
        self.prune_extra_contexts(joined);
    }

    fn absorbs(
        &self,
        own_context: &CausalContext,
        other: &Self,
        other_context: &CausalContext,
    ) -> bool {
        let own_context_at = |key: &K| effective_context(&self.extra_contexts, key, own_context);
        let has_key = |key: &K| find(&self.entries, key).is_some();
        other.extra_contexts.iter().all(|(key, extra)| own_context_at(key).covers(extra))
            && self.entries.iter().all(|(key, content)| {
                let other_context = effective_context(&other.extra_contexts, key, other_context);
                match find(&other.entries, key) {
                    Some(remote) => content.absorbs(&own_context_at(key), remote, &other_context),
                    None => content.survives(&other_context),
                }
            })
            && other
                .entries
                .iter()
                .all(|(key, remote)| has_key(key) || remote.is_known(&own_context_at(key)))
    }

    fn survives(&self, other_context: &CausalContext) -> bool {
        self.entries.iter().all(|(_, content)| content.survives(other_context))
    }

    fn is_known(&self, context: &CausalContext) -> bool {
        self.extra_contexts.iter().all(|(_, extra)| context.covers(extra))
            && self.entries.iter().all(|(_, content)| content.is_known(context))
    }

    fn is_consistent(&self, context: &CausalContext) -> bool {
        self.extra_contexts.iter().all(|(_, extra)| extra.without(context) == *extra)
            && self.entries.iter().all(|(key, content)| {
                content.is_consistent(&effective_context(&self.extra_contexts, key, context))
            })
    }

    fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.extra_contexts.is_empty()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        write_list(out, &self.entries, |out, (key, content)| {
            key.encode(out);
            content.encode(out);
        });
        self.encode_extra_contexts(out);
    }

    /// Includes the keys, because one event may have put its dot under several of them.
    fn encode_digest(&self, out: &mut Vec<u8>) {
        write_list(out, &self.entries, |out, (key, content)| {
            key.encode(out);
            content.encode_digest(out);
        });
        self.encode_extra_contexts(out);
    }
}

impl<K: DotItem, S> DotMap<K, S> {
    /// Removes from the extra contexts all events that the parent context contains.
    fn prune_extra_contexts(&mut self, parent: &CausalContext) {
        self.extra_contexts.retain_mut(|(_, extra)| {
            *extra = extra.without(parent);
            !extra.is_empty()
        });
    }

    fn encode_extra_contexts(&self, out: &mut Vec<u8>) {
        write_list(out, &self.extra_contexts, |out, (key, extra)| {
            key.encode(out);
            extra.encode_into(out);
        });
    }
}

/// Merges sorted entries with new keys into a sorted list. The standard sort merges two sorted runs
/// in linear time.
pub(crate) fn merge_sorted<K: Ord, T>(
    entries: &mut (impl Extend<(K, T)> + DerefMut<Target = [(K, T)]>),
    new: Vec<(K, T)>,
) {
    if new.is_empty() {
        return;
    }
    let is_append = entries.last().is_none_or(|(last, _)| *last < new[0].0);
    entries.extend(new);
    if !is_append {
        entries.sort_by(|(a, _), (b, _)| a.cmp(b));
    }
}

/// Looks up a key in a sorted list.
pub(crate) fn find<'a, K: Ord, T>(entries: &'a [(K, T)], key: &K) -> Option<&'a T> {
    // Most records have one dot, and most deltas one element.
    match entries {
        [] => None,
        [(only, value)] => (only.cmp(key) == Ordering::Equal).then_some(value),
        _ => entries.binary_search_by(|(k, _)| k.cmp(key)).ok().map(|index| &entries[index].1),
    }
}

pub(crate) fn encode_dot(dot: &Dot, out: &mut Vec<u8>) {
    write_varint(out, dot.actor.node.into());
    write_varint(out, dot.actor.incarnation.into());
    write_varint(out, dot.counter);
}

pub(crate) fn decode_dot(reader: &mut ByteReader) -> Result<Dot, DecodeError> {
    let actor = Actor::new(reader.varint_u32()?, reader.varint_u32()?);
    Ok(Dot { actor, counter: reader.varint()? })
}

/// One byte each for the node, incarnation and counter.
pub(crate) const DOT_BYTES_MIN: usize = 3;

/// The encoded size of a context with one interval.
const CONTEXT_BYTES_MIN: usize = 6;

/// The maximum number of items to preallocate, regardless of a list's declared length. This
/// prevents nested lists from each reserving memory for the same remaining input.
pub(crate) const PREALLOCATED_MAX: usize = 16;
