//! The value that a read returns for a state at a given time.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::{
    CrdtState, DEPTH_MAX, Dot, Kind, MapField,
    cell::ValueCell,
    codec::{
        ByteReader, DecodeError, write_bytes, write_list, write_option, write_signed, write_varint,
    },
    dots::{DOT_BYTES_MIN, DotItem, decode_dot, encode_dot},
    store::ValueStore,
};

/// The client-visible value of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadValue {
    /// The siblings in dot order.
    Register(Vec<Sibling>),
    /// The latest value.
    Lww(Option<Sibling>),
    /// The sum. Increments beyond 64 bits are rejected, but merging replicas can exceed that range.
    Counter(i128),
    /// The elements, in ascending order.
    Set(Vec<Bytes>),
    /// True if the flag is enabled.
    Flag(bool),
    /// The greatest number written.
    Max(Option<i64>),
    /// The visible fields, sorted by name and kind.
    Map(Vec<(MapField, ReadValue)>),
    /// The value of a strong key.
    Strong {
        /// The revision of the value or deletion. It is 0 if the key never had a value, or if its
        /// tombstone was collected.
        revision: u64,
        /// The value.
        value: Option<Bytes>,
        /// The time at which the value expires, in milliseconds since the Unix epoch.
        expires_ms: Option<u64>,
    },
}

/// One value of a register, as returned to a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sibling {
    /// The dot of the write.
    pub dot: Dot,
    /// The write time in milliseconds, by the coordinator's wall clock.
    pub written_ms: u64,
    /// The expiry time in wall clock milliseconds.
    pub expires_ms: Option<u64>,
    /// The value written by the client.
    pub value: Bytes,
}

impl CrdtState {
    /// Returns the value visible at `now_ms`, omitting expired values. If a retried operation wrote
    /// the same value twice, only the smallest dot is returned. Different values with the same
    /// operation ID are both returned.
    pub fn read(&self, now_ms: u64) -> ReadValue {
        self.unexpired_store(now_ms).read(now_ms)
    }

    /// Returns true if the key has a value at `now_ms` that is neither deleted nor expired. A
    /// counter whose increments sum to 0 has a value; a reset counter and a disabled flag do not.
    pub fn has_value(&self, now_ms: u64) -> bool {
        let store = self.unexpired_store(now_ms);
        if let ValueStore::Register(values) = &*store {
            return values.iter().any(|(_, cell)| cell.is_visible(now_ms));
        }
        store.is_alive() && !store.read(now_ms).is_absent()
    }
}

impl ValueStore {
    fn read(&self, now_ms: u64) -> ReadValue {
        match self {
            ValueStore::Register(values) => {
                let mut operations = BTreeSet::new();
                let mut siblings = Vec::with_capacity(1);
                let has_siblings = values.iter().nth(1).is_some();
                for (dot, cell) in values.iter() {
                    let is_duplicate = has_siblings
                        && cell.operation != 0
                        && cell.is_visible(now_ms)
                        && !operations.insert((cell.operation, &cell.payload));
                    if !is_duplicate {
                        siblings.extend(Sibling::from_cell(dot, cell, now_ms));
                    }
                }
                ReadValue::Register(siblings)
            }
            ValueStore::Lww(latest) => ReadValue::Lww(latest.as_ref().and_then(|latest| {
                Sibling::from_cell(&latest.dot, latest.value.as_ref()?, now_ms)
            })),
            ValueStore::Counter(counter) => ReadValue::Counter(counter.value()),
            ValueStore::Set(elements) => {
                ReadValue::Set(elements.iter().map(|(element, _)| element.clone()).collect())
            }
            ValueStore::Flag(_) => ReadValue::Flag(self.is_alive()),
            ValueStore::Max(numbers) => ReadValue::Max(numbers.iter().map(|(_, each)| *each).max()),
            ValueStore::Map(fields) => {
                let visible = |(field, store): (&MapField, &ValueStore)| {
                    let value = store.is_alive().then(|| store.read(now_ms))?;
                    (!value.is_absent()).then(|| (field.clone(), value))
                };
                ReadValue::Map(fields.iter().filter_map(visible).collect())
            }
            ValueStore::Strong(None) => {
                ReadValue::Strong { revision: 0, value: None, expires_ms: None }
            }
            ValueStore::Strong(Some(record)) => {
                let is_live = record.expires_ms.is_none_or(|expires_ms| now_ms < expires_ms);
                ReadValue::Strong {
                    revision: record.revision,
                    value: record.value.clone().filter(|_| is_live),
                    expires_ms: record.expires_ms.filter(|_| is_live),
                }
            }
        }
    }
}

impl Sibling {
    fn from_cell(dot: &Dot, cell: &ValueCell, now_ms: u64) -> Option<Sibling> {
        let value = cell.payload.clone().filter(|_| cell.is_visible(now_ms))?;
        let ValueCell { written_ms, expires_ms, .. } = *cell;
        Some(Sibling { dot: dot.clone(), written_ms, expires_ms, value })
    }

    fn encode(&self, out: &mut Vec<u8>) {
        encode_dot(&self.dot, out);
        write_varint(out, self.written_ms);
        write_option(out, self.expires_ms, write_varint);
        write_bytes(out, &self.value);
    }

    fn decode(reader: &mut ByteReader) -> Result<Sibling, DecodeError> {
        let dot = decode_dot(reader)?;
        let written_ms = reader.varint()?;
        let expires_ms = reader.option(ByteReader::varint)?;
        Ok(Sibling { dot, written_ms, expires_ms, value: reader.bytes()? })
    }
}

/// The minimum size of a dot, two numbers and a length.
const SIBLING_BYTES_MIN: usize = DOT_BYTES_MIN + 3;

impl ReadValue {
    /// Returns the kind of the value.
    pub fn kind(&self) -> Kind {
        match self {
            ReadValue::Register(_) => Kind::Register,
            ReadValue::Lww(_) => Kind::Lww,
            ReadValue::Counter(_) => Kind::Counter,
            ReadValue::Set(_) => Kind::Set,
            ReadValue::Flag(_) => Kind::Flag,
            ReadValue::Max(_) => Kind::Max,
            ReadValue::Map(_) => Kind::Map,
            ReadValue::Strong { .. } => Kind::Strong,
        }
    }

    /// Returns true if there is no value. Counters and flags always have one, which defaults to 0
    /// or false.
    pub fn is_absent(&self) -> bool {
        match self {
            ReadValue::Register(siblings) => siblings.is_empty(),
            ReadValue::Lww(latest) => latest.is_none(),
            ReadValue::Set(elements) => elements.is_empty(),
            ReadValue::Max(greatest) => greatest.is_none(),
            ReadValue::Map(fields) => fields.is_empty(),
            ReadValue::Strong { value, .. } => value.is_none(),
            ReadValue::Counter(_) | ReadValue::Flag(_) => false,
        }
    }

    /// Counts the set elements and map field names, at any depth, that `other` lacks. A nested set
    /// or map counts by its content. A name used with several other kinds counts once.
    pub fn elements_not_in(&self, other: &ReadValue) -> usize {
        match (self, other) {
            (ReadValue::Set(items), ReadValue::Set(other_items)) => {
                items.iter().filter(|element| other_items.binary_search(element).is_err()).count()
            }
            (ReadValue::Set(items), _) => items.len(),
            (ReadValue::Map(items), ReadValue::Map(other_items)) => {
                fields_not_in(items, other_items)
            }
            (ReadValue::Map(items), _) => fields_not_in(items, &[]),
            _ => 0,
        }
    }

    /// Returns the canonical encoding: the kind's number, followed by
    ///
    /// ```text
    ///   register   list of siblings: dot | written | 0, or 1 | expires | value
    ///   lww        0, or 1 | sibling
    ///   counter    16 bytes, big-endian with sign
    ///   set        list of elements, ascending
    ///   flag       0 or 1
    ///   max        0, or 1 | number (with sign)
    ///   map        list of fields, ascending: name | kind | content as in this table
    ///   strong     revision | 0, or 1 | value
    /// ```
    pub fn encode(&self) -> Vec<u8> {
        let value_bytes = match self {
            ReadValue::Register(siblings) => siblings.iter().map(|it| it.value.len()).sum(),
            ReadValue::Lww(Some(Sibling { value, .. }))
            | ReadValue::Strong { value: Some(value), .. } => value.len(),
            _ => 0,
        };
        let mut out = Vec::with_capacity(64 + value_bytes);
        self.append_to(&mut out);
        out
    }

    /// Appends the result of [`ReadValue::encode`].
    pub fn append_to(&self, out: &mut Vec<u8>) {
        out.push(self.kind().number());
        self.encode_into(out);
    }

    fn encode_into(&self, out: &mut Vec<u8>) {
        match self {
            ReadValue::Register(siblings) => {
                write_list(out, siblings, |out, sibling| sibling.encode(out))
            }
            ReadValue::Lww(latest) => {
                write_option(out, latest.as_ref(), |out, latest| latest.encode(out))
            }
            ReadValue::Counter(value) => out.extend_from_slice(&value.to_be_bytes()),
            ReadValue::Set(elements) => {
                write_list(out, elements, |out, element| write_bytes(out, element))
            }
            ReadValue::Flag(is_on) => out.push((*is_on).into()),
            ReadValue::Max(greatest) => write_option(out, *greatest, write_signed),
            ReadValue::Map(fields) => write_list(out, fields, |out, (field, value)| {
                field.encode(out);
                value.encode_into(out);
            }),
            ReadValue::Strong { revision, value, expires_ms } => {
                write_varint(out, *revision);
                write_option(out, value.as_deref(), write_bytes);
                write_option(out, *expires_ms, write_varint);
            }
        }
    }

    /// Decodes the canonical encoding and rejects any other. Values and elements are zero-copy
    /// slices of `input`.
    pub fn decode(input: &Bytes) -> Result<ReadValue, DecodeError> {
        let mut reader = ByteReader::new(input);
        let number = reader.byte()?;
        let kind = Kind::from_number(number).ok_or(DecodeError::Tag(number))?;
        let value = ReadValue::decode_from(&mut reader, kind, 1)?;
        reader.finish()?;
        Ok(value)
    }

    fn decode_from(
        reader: &mut ByteReader,
        kind: Kind,
        depth: usize,
    ) -> Result<ReadValue, DecodeError> {
        Ok(match kind {
            Kind::Register => ReadValue::Register(read_sorted(
                reader,
                SIBLING_BYTES_MIN,
                Sibling::decode,
                |it| &it.dot,
            )?),
            Kind::Lww => ReadValue::Lww(reader.option(Sibling::decode)?),
            Kind::Counter => ReadValue::Counter(reader.u128()? as i128),
            Kind::Set => ReadValue::Set(read_sorted(reader, 1, ByteReader::bytes, |it| it)?),
            Kind::Flag => ReadValue::Flag(reader.flag()?),
            Kind::Max => ReadValue::Max(reader.option(ByteReader::signed)?),
            Kind::Map if depth > DEPTH_MAX => return Err(DecodeError::TooDeep),
            Kind::Map => {
                let entry = |reader: &mut ByteReader| {
                    let field = MapField::decode(reader)?;
                    let value = ReadValue::decode_from(reader, field.kind, depth + 1)?;
                    Ok((field, value))
                };
                ReadValue::Map(read_sorted(reader, MapField::BYTES_MIN + 1, entry, |it| &it.0)?)
            }
            Kind::Strong => ReadValue::Strong {
                revision: reader.varint()?,
                value: reader.option(ByteReader::bytes)?,
                expires_ms: reader.option(ByteReader::varint)?,
            },
        })
    }
}

fn fields_not_in(items: &[(MapField, ReadValue)], other_items: &[(MapField, ReadValue)]) -> usize {
    fn names(fields: &[(MapField, ReadValue)]) -> BTreeSet<&Bytes> {
        let leaves =
            fields.iter().filter(|(field, _)| !matches!(field.kind, Kind::Set | Kind::Map));
        leaves.map(|(field, _)| &field.name).collect()
    }
    let empty = ReadValue::Map(Vec::new());
    let nested = items.iter().map(|(field, value)| {
        let index = other_items.binary_search_by(|(other, _)| other.cmp(field));
        value.elements_not_in(index.map_or(&empty, |index| &other_items[index].1))
    });
    names(items).difference(&names(other_items)).count() + nested.sum::<usize>()
}

/// Reads a list whose items are in strictly ascending order of `key`.
fn read_sorted<'a, T, K: Ord>(
    reader: &mut ByteReader<'a>,
    item_bytes_min: usize,
    item: impl FnMut(&mut ByteReader<'a>) -> Result<T, DecodeError>,
    key: impl Fn(&T) -> &K,
) -> Result<Vec<T>, DecodeError> {
    let count = reader.count(item_bytes_min)?;
    let items = reader.items(count, item)?;
    if items.is_sorted_by(|a, b| key(a) < key(b)) { Ok(items) } else { Err(DecodeError::Order) }
}
