//! Client operations on a key.
//!
//! Clients send operations instead of states, because only a coordinator may issue dots. The
//! coordinator converts an operation into a delta ([`CrdtState::change`](crate::CrdtState::change))
//! during its local write.

use bytes::Bytes;

use crate::{
    DEPTH_MAX, Kind,
    codec::{
        ByteReader, DecodeError, write_bytes, write_list, write_option, write_signed, write_varint,
    },
    dots::DotItem,
};

/// An update requested by a client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Writes a register or LWW value. In a top-level register, it replaces the values in the
    /// client's context. In a map field, a put without a context replaces the values known to the
    /// coordinator.
    Put {
        /// The value.
        value: Bytes,
        /// The expiry time in milliseconds since the Unix epoch.
        expires_ms: Option<u64>,
    },
    /// Increments or decrements a counter.
    Increment(Increment),
    /// Adds elements to a set. It wins over concurrent removals.
    Add(Vec<Bytes>),
    /// Removes the observed additions of these elements from a set.
    Remove(Vec<Bytes>),
    /// Enables a flag. It wins over concurrent disables.
    Enable,
    /// Disables a flag by removing the observed enables.
    Disable,
    /// Raises a maximum to at least this value.
    Raise(i64),
    /// Changes distinct fields of a map in one event.
    Update(Vec<(MapField, FieldChange)>),
    /// Deletes a value. It removes the observed content of a register, set, flag, max or map,
    /// resets the observed increments of a counter, and writes a timestamped delete to an LWW
    /// value.
    Clear,
    /// Changes only the time to live of a key that [expires as a whole](Kind::expires_as_a_whole).
    Touch,
}

/// A change of a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Increment {
    /// An increment within a client session. It counts once, however often and wherever it is
    /// retried.
    Session {
        /// The session ID, chosen at random by the client.
        session: u128,
        /// The sequence number, which starts at 1 and increases with each change of this counter by
        /// this session.
        sequence: u64,
        /// The session's running total for this counter, including this change. Resets do not
        /// affect it.
        total: i64,
    },
    /// Like `Session`, for a session that has an acknowledged increment in this counter, possibly
    /// older than [`RETRY_WINDOW_MS`](crate::RETRY_WINDOW_MS). It is rejected if the counter does
    /// not know the session, whose total may then include increments that were deleted.
    Resumed {
        /// The session ID.
        session: u128,
        /// The sequence number.
        sequence: u64,
        /// The running total.
        total: i64,
    },
    /// An increment that counts once if it is retried within
    /// [`RETRY_WINDOW_MS`](crate::RETRY_WINDOW_MS), on any node.
    Identified {
        /// The operation ID.
        operation: u128,
        /// The amount.
        by: i64,
    },
    /// An increment without a session. A retry counts again.
    Once(i64),
}

/// A field of a map, identified by both name and kind.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MapField {
    /// The name: at most [`NAME_BYTES_MAX`](crate::NAME_BYTES_MAX) arbitrary bytes.
    pub name: Bytes,
    /// The kind of the field's value.
    pub kind: Kind,
}

/// A change of one map field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldChange {
    /// Applies an operation to the field, creating it if necessary.
    Change(Operation),
    /// Removes the observed content of the field. Equivalent to [`Operation::Clear`].
    Remove,
}

/// The maximum total number of elements and fields in one operation. A field of three encoded bytes
/// takes about a hundred in memory, and no set or map level may exceed a thousand entries.
const ITEMS_MAX: usize = 10_000;

impl Operation {
    /// Returns a put without its own expiry time.
    pub fn put(value: impl Into<Bytes>) -> Operation {
        Operation::Put { value: value.into(), expires_ms: None }
    }

    /// Returns an increment that is counted each time it is applied.
    pub fn increment(by: i64) -> Operation {
        Operation::Increment(Increment::Once(by))
    }

    /// Returns true if the operation and all its nested field changes are valid for this kind.
    pub fn is_valid_for(&self, kind: Kind) -> bool {
        let fields_valid = match self {
            Operation::Update(fields) => fields.iter().all(|(field, change)| match change {
                FieldChange::Change(Operation::Touch) => false,
                FieldChange::Change(operation) => operation.is_valid_for(field.kind),
                FieldChange::Remove => true,
            }),
            _ => true,
        };
        fields_valid && self.applies_to(kind)
    }

    /// Returns true if a retry is harmless on any node, as for increments with a session or an ID
    /// and maxima. A retried set addition could restore an element that was removed in between.
    pub fn is_idempotent(&self) -> bool {
        match self {
            Operation::Increment(Increment::Session { .. } | Increment::Resumed { .. })
            | Operation::Increment(Increment::Identified { .. })
            | Operation::Raise(_) => true,
            Operation::Update(fields) => fields.iter().all(|(_, change)| match change {
                FieldChange::Change(operation) => operation.is_idempotent(),
                FieldChange::Remove => false,
            }),
            Operation::Increment(Increment::Once(_))
            | Operation::Put { .. }
            | Operation::Add(_)
            | Operation::Remove(_)
            | Operation::Enable
            | Operation::Disable
            | Operation::Touch
            | Operation::Clear => false,
        }
    }

    /// Returns true if the operation contains an [`Increment::Resumed`].
    pub fn resumes_session(&self) -> bool {
        match self {
            Operation::Increment(increment) => matches!(increment, Increment::Resumed { .. }),
            Operation::Update(fields) => fields.iter().any(|(_, change)| {
                matches!(change, FieldChange::Change(operation) if operation.resumes_session())
            }),
            _ => false,
        }
    }

    /// Returns true if the operation may write an LWW value and thus depends on the coordinator's
    /// clock.
    pub fn depends_on_clock(&self, kind: Kind) -> bool {
        match self {
            Operation::Put { .. } | Operation::Clear => matches!(kind, Kind::Lww | Kind::Map),
            Operation::Update(fields) => fields.iter().any(|(field, change)| match change {
                FieldChange::Remove => Operation::Clear.depends_on_clock(field.kind),
                FieldChange::Change(operation) => operation.depends_on_clock(field.kind),
            }),
            Operation::Increment(_)
            | Operation::Add(_)
            | Operation::Remove(_)
            | Operation::Enable
            | Operation::Disable
            | Operation::Touch
            | Operation::Raise(_) => false,
        }
    }

    /// Returns true if the operation is valid for this kind, ignoring nested field changes.
    pub(crate) fn applies_to(&self, kind: Kind) -> bool {
        match self {
            Operation::Put { .. } => matches!(kind, Kind::Register | Kind::Lww | Kind::Strong),
            Operation::Increment(Increment::Once(_)) => {
                matches!(kind, Kind::Counter | Kind::Strong)
            }
            Operation::Increment(_) => kind == Kind::Counter,
            Operation::Add(_) | Operation::Remove(_) => kind == Kind::Set,
            Operation::Enable | Operation::Disable => kind == Kind::Flag,
            Operation::Raise(_) => kind == Kind::Max,
            Operation::Update(_) => kind == Kind::Map,
            Operation::Clear => true,
            Operation::Touch => kind.expires_as_a_whole(),
        }
    }

    /// Returns true if the operation removes observed data: a remove, disable, clear, or put into a
    /// register field of a map. Clearing an LWW value is a timestamped write and does not count.
    ///
    /// For such an operation, the coordinator first reads a quorum if the client sent no
    /// context, and otherwise ensures that its state covers the client's context.
    pub fn removes_observed(&self, kind: Kind) -> bool {
        match self {
            Operation::Remove(_) | Operation::Disable => true,
            Operation::Clear => kind != Kind::Lww,
            Operation::Update(fields) => fields.iter().any(|(field, change)| match change {
                FieldChange::Remove => true,
                FieldChange::Change(Operation::Put { .. }) => field.kind == Kind::Register,
                FieldChange::Change(operation) => operation.removes_observed(field.kind),
            }),
            Operation::Put { .. }
            | Operation::Increment(_)
            | Operation::Add(_)
            | Operation::Enable
            | Operation::Touch
            | Operation::Raise(_) => false,
        }
    }

    /// Returns true if the operation consists only of removes, disables and clears. It shrinks the
    /// value, so a node accepts it even when low on disk space.
    pub fn only_removes(&self) -> bool {
        match self {
            Operation::Remove(_) | Operation::Disable | Operation::Clear => true,
            Operation::Update(fields) => fields.iter().all(|(_, change)| match change {
                FieldChange::Remove => true,
                FieldChange::Change(operation) => operation.only_removes(),
            }),
            Operation::Put { .. }
            | Operation::Increment(_)
            | Operation::Add(_)
            | Operation::Enable
            | Operation::Touch
            | Operation::Raise(_) => false,
        }
    }

    /// Returns the name used in messages.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Operation::Put { .. } => "put",
            Operation::Increment(_) => "increment",
            Operation::Add(_) => "add",
            Operation::Remove(_) => "remove",
            Operation::Enable => "enable",
            Operation::Disable => "disable",
            Operation::Raise(_) => "raise",
            Operation::Update(_) => "update",
            Operation::Clear => "clear",
            Operation::Touch => "touch",
        }
    }

    /// Encodes the operation as a tag followed by its arguments. Lists keep the client's order.
    ///
    /// ```text
    ///   1 put                  0 | value, or 1 | expires | value
    ///   2 session increment    session, 16 bytes | sequence number | total (with sign)
    ///   3 increment once       number (with sign)
    ///   4 add     5 remove     list of elements
    ///   6 enable  7 disable
    ///   8 raise                number (with sign)
    ///   9 update               list of: name | kind | 0 (remove), or 1 | operation
    ///  10 clear  11 touch
    ///  12 resumed increment    as 2
    /// ```
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(
            32 + if let Operation::Put { value, .. } = self { value.len() } else { 0 },
        );
        self.encode_into(&mut out);
        out
    }

    fn encode_into(&self, out: &mut Vec<u8>) {
        let list = |out: &mut Vec<u8>, elements: &[Bytes]| {
            write_list(out, elements, |out, element| write_bytes(out, element));
        };
        match self {
            Operation::Put { value, expires_ms } => {
                out.push(1);
                write_option(out, *expires_ms, write_varint);
                write_bytes(out, value);
            }
            Operation::Increment(
                Increment::Session { session, sequence, total }
                | Increment::Resumed { session, sequence, total },
            ) => {
                out.push(if self.resumes_session() { 12 } else { 2 });
                out.extend_from_slice(&session.to_be_bytes());
                write_varint(out, *sequence);
                write_signed(out, *total);
            }
            Operation::Increment(Increment::Identified { operation, by }) => {
                out.push(13);
                out.extend_from_slice(&operation.to_be_bytes());
                write_signed(out, *by);
            }
            Operation::Increment(Increment::Once(number)) => {
                out.push(3);
                write_signed(out, *number);
            }
            Operation::Add(elements) => {
                out.push(4);
                list(out, elements);
            }
            Operation::Remove(elements) => {
                out.push(5);
                list(out, elements);
            }
            Operation::Enable => out.push(6),
            Operation::Disable => out.push(7),
            Operation::Raise(number) => {
                out.push(8);
                write_signed(out, *number);
            }
            Operation::Update(fields) => {
                out.push(9);
                write_list(out, fields, |out, (field, change)| {
                    field.encode(out);
                    match change {
                        FieldChange::Remove => out.push(0),
                        FieldChange::Change(operation) => {
                            out.push(1);
                            operation.encode_into(out);
                        }
                    }
                });
            }
            Operation::Clear => out.push(10),
            Operation::Touch => out.push(11),
        }
    }

    /// Decodes an operation without validating it against a value. Values and elements are
    /// zero-copy slices of `input`.
    pub fn decode(input: &Bytes) -> Result<Operation, DecodeError> {
        let mut reader = ByteReader::new(input);
        let mut items_left = ITEMS_MAX;
        let operation = Operation::decode_from(&mut reader, 1, &mut items_left)?;
        reader.finish()?;
        Ok(operation)
    }

    /// Decodes one nested operation. `items_left` is the remaining budget of elements and fields.
    fn decode_from(
        reader: &mut ByteReader,
        depth: usize,
        items_left: &mut usize,
    ) -> Result<Operation, DecodeError> {
        let mut list = |reader: &mut ByteReader| {
            let count = reader.count(1)?;
            *items_left = items_left.checked_sub(count).ok_or(DecodeError::TooMany)?;
            reader.items(count, ByteReader::bytes)
        };
        Ok(match reader.byte()? {
            1 => {
                let expires_ms = reader.option(ByteReader::varint)?;
                Operation::Put { value: reader.bytes()?, expires_ms }
            }
            2 => Operation::Increment(Increment::Session {
                session: reader.u128()?,
                sequence: reader.varint()?,
                total: reader.signed()?,
            }),
            3 => Operation::Increment(Increment::Once(reader.signed()?)),
            4 => Operation::Add(list(reader)?),
            5 => Operation::Remove(list(reader)?),
            6 => Operation::Enable,
            7 => Operation::Disable,
            8 => Operation::Raise(reader.signed()?),
            9 if depth > DEPTH_MAX => return Err(DecodeError::TooDeep),
            9 => {
                let count = reader.count(MapField::BYTES_MIN + 1)?;
                *items_left = items_left.checked_sub(count).ok_or(DecodeError::TooMany)?;
                Operation::Update(reader.items(count, |reader| {
                    let field = MapField::decode(reader)?;
                    let change =
                        reader.option(|it| Operation::decode_from(it, depth + 1, items_left))?;
                    Ok((field, change.map_or(FieldChange::Remove, FieldChange::Change)))
                })?)
            }
            10 => Operation::Clear,
            11 => Operation::Touch,
            12 => Operation::Increment(Increment::Resumed {
                session: reader.u128()?,
                sequence: reader.varint()?,
                total: reader.signed()?,
            }),
            13 => Operation::Increment(Increment::Identified {
                operation: reader.u128()?,
                by: reader.signed()?,
            }),
            other => return Err(DecodeError::Tag(other)),
        })
    }
}
