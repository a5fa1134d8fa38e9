//! The exported form of a key, and its conversion from a read value or a stored state.

use atoll_antientropy::{CrdtState, Kind, ReadValue, Sibling};
use bytes::Bytes;

/// A key of a bucket, or a field of a map, with its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportEntry {
    /// The key, or the name of the field.
    pub key: Bytes,
    /// The value.
    pub value: ExportValue,
    /// The expiry time in milliseconds since the Unix epoch. Always `None` for a register, whose
    /// siblings expire separately.
    pub expires_ms: Option<u64>,
}

/// A value without causal metadata. Lists are sorted and not empty, so equal values compare equal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExportValue {
    /// The siblings of a register. Two siblings may be equal.
    Register(Vec<ExportSibling>),
    /// The latest value.
    Lww(Bytes),
    /// The sum of the increments.
    Counter(i128),
    /// The distinct elements of a set.
    Set(Vec<Bytes>),
    /// An enabled flag. A disabled flag has no value.
    Flag,
    /// The greatest number written.
    Max(i64),
    /// The fields of a map, sorted by name and kind.
    Map(Vec<ExportEntry>),
    /// The value of a strong key.
    Strong(Bytes),
}

/// One value of a register.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ExportSibling {
    /// The bytes that the client wrote.
    pub value: Bytes,
    /// The expiry time in milliseconds since the Unix epoch.
    pub expires_ms: Option<u64>,
}

impl ExportValue {
    /// Returns the kind of the value.
    pub fn kind(&self) -> Kind {
        match self {
            ExportValue::Register(_) => Kind::Register,
            ExportValue::Lww(_) => Kind::Lww,
            ExportValue::Counter(_) => Kind::Counter,
            ExportValue::Set(_) => Kind::Set,
            ExportValue::Flag => Kind::Flag,
            ExportValue::Max(_) => Kind::Max,
            ExportValue::Map(_) => Kind::Map,
            ExportValue::Strong(_) => Kind::Strong,
        }
    }
}

impl ExportEntry {
    /// Converts a stored state. Returns `None` if the key is deleted or has expired by `now_ms`.
    pub fn from_state(key: Bytes, state: &CrdtState, now_ms: u64) -> Option<ExportEntry> {
        let convert = || ExportEntry::from_read(key, &state.read(now_ms), state.expires_ms(now_ms));
        state.has_value(now_ms).then(convert)?
    }

    /// Converts the result of a read. Returns `None` if the key has no value. `expires_ms` is
    /// the expiry time of a key that [expires as a whole](Kind::expires_as_a_whole).
    pub fn from_read(
        key: Bytes,
        read: &ReadValue,
        mut expires_ms: Option<u64>,
    ) -> Option<ExportEntry> {
        let value = match read {
            _ if read.is_absent() => return None,
            ReadValue::Register(siblings) => {
                let convert = |Sibling { value, expires_ms, .. }: &Sibling| ExportSibling {
                    value: value.clone(),
                    expires_ms: *expires_ms,
                };
                let mut siblings: Vec<ExportSibling> = siblings.iter().map(convert).collect();
                siblings.sort();
                ExportValue::Register(siblings)
            }
            ReadValue::Lww(latest) => {
                let latest = latest.as_ref()?;
                expires_ms = latest.expires_ms;
                ExportValue::Lww(latest.value.clone())
            }
            ReadValue::Counter(sum) => ExportValue::Counter(*sum),
            ReadValue::Set(elements) => ExportValue::Set(elements.clone()),
            ReadValue::Flag(is_on) => is_on.then_some(ExportValue::Flag)?,
            ReadValue::Max(greatest) => ExportValue::Max((*greatest)?),
            ReadValue::Map(fields) => ExportValue::Map(
                fields
                    .iter()
                    .filter_map(|(field, value)| {
                        ExportEntry::from_read(field.name.clone(), value, None)
                    })
                    .collect(),
            ),
            ReadValue::Strong { value, expires_ms: end_ms, .. } => {
                expires_ms = *end_ms;
                ExportValue::Strong(value.clone()?)
            }
        };
        Some(ExportEntry { key, value, expires_ms })
    }

    /// Removes the siblings and fields that have expired by `now_ms`. Returns `None` if nothing
    /// remains.
    pub fn unexpired(mut self, now_ms: u64) -> Option<ExportEntry> {
        let is_live = |expires_ms: Option<u64>| expires_ms.is_none_or(|end| now_ms < end);
        let has_content = match &mut self.value {
            ExportValue::Register(siblings) => {
                siblings.retain(|sibling| is_live(sibling.expires_ms));
                !siblings.is_empty()
            }
            ExportValue::Map(fields) => {
                *fields = fields.drain(..).filter_map(|field| field.unexpired(now_ms)).collect();
                !fields.is_empty()
            }
            _ => true,
        };
        (has_content && is_live(self.expires_ms)).then_some(self)
    }
}
