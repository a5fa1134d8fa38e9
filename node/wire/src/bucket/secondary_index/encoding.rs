//! The ordered encoding of index values.
//!
//! ```text
//! value    part [part [part]]
//! part     escaped payload | 00 01               a string, or a value of the declared type
//!          00 00 | tag | escaped payload | 00 01 null, or a boolean or number of an untyped part
//! number   float 8 bytes [| count u32 | digits]  the digits only from 2^53 on
//! ```
//!
//! Payloads are escaped like the key of a [row](crate::row_key), so byte order is the order of the
//! tuples. Within a part, null precedes booleans, numbers and strings, in this order.

use bytes::Bytes;
use serde_json::{from_slice, value::RawValue};

use super::{Part, PartType, SecondaryIndex};
use crate::{range::Interval, row_key};

/// The start of a tagged part. No escaped payload begins with it.
const TAGGED: [u8; 2] = [0, 0];

/// A part that is null or missing.
pub(super) const NULL: &[u8] = &[0, 0, 1, 0, 1];
const BOOLEAN_TAG: u8 = 2;
const NUMBER_TAG: u8 = 3;

/// The magnitude from which several integers have the same float.
const LARGE: f64 = (1u64 << f64::MANTISSA_DIGITS) as f64;
pub(super) const FLOAT_BYTES: usize = 8;

impl Part<'_> {
    /// Returns the types of the values that the part indexes. The first one is that of a bound
    /// which could have several.
    pub(crate) fn types(&self) -> &[PartType] {
        match &self.declared {
            Some(declared) => std::slice::from_ref(declared),
            None if self.pointer.is_empty() => &[PartType::String],
            None => &[PartType::String, PartType::Number, PartType::Boolean],
        }
    }

    /// Returns the bytes that precede the payload of a value of this type.
    fn tag(&self, kind: PartType) -> &'static [u8] {
        match (self.declared, kind) {
            (None, PartType::Boolean) => &[0, 0, BOOLEAN_TAG],
            (None, PartType::Number) => &[0, 0, NUMBER_TAG],
            _ => &[],
        }
    }

    /// Returns the interval of all encodings of this type.
    pub(crate) fn domain(&self, kind: PartType) -> Interval {
        match self.tag(kind) {
            [] => Interval { from: Bytes::from_static(&row_key::ROW), to: None },
            tag => Interval::prefix(tag),
        }
    }

    /// Encodes the content of a string, or the JSON text of a number or a boolean, without the end
    /// of the part. Returns `None` if the text does not have this type.
    pub(crate) fn encode(&self, kind: PartType, text: &[u8]) -> Option<Vec<u8>> {
        let payload = match kind {
            PartType::String => row_key::escape(text),
            PartType::Boolean => vec![1 + u8::from(from_slice::<bool>(text).ok()?)].into(),
            PartType::Number => row_key::escape(&encode_number(text)?),
        };
        Some([self.tag(kind), &payload].concat())
    }

    /// Returns the text of an encoded part as a query would name it, or `None` for null.
    fn describe(&self, encoded: &[u8]) -> Option<String> {
        let (kind, escaped) = match encoded.strip_prefix(&TAGGED) {
            None => (self.types()[0], encoded),
            Some([BOOLEAN_TAG, rest @ ..]) => (PartType::Boolean, rest),
            Some([NUMBER_TAG, rest @ ..]) => (PartType::Number, rest),
            Some(_) => return None,
        };
        let payload = unescape(escaped);
        Some(match kind {
            PartType::String => String::from_utf8_lossy(&payload).into_owned(),
            PartType::Boolean => (payload[..] == [2]).to_string(),
            PartType::Number => describe_number(&payload)?,
        })
    }
}

impl<'a> SecondaryIndex<'a> {
    /// Returns the text of each part of an index value, or `None` where it is null or missing.
    pub fn describe(self, value: &[u8]) -> Vec<Option<String>> {
        self.split(value).map(|(part, encoded)| part.describe(encoded)).collect()
    }

    /// Returns the encoded parts of a value or of a prefix of one, each with its end.
    pub(super) fn split(self, mut value: &[u8]) -> impl Iterator<Item = (Part<'a>, &[u8])> {
        self.parts().map_while(move |part| {
            let start = if value.starts_with(&TAGGED) { TAGGED.len() } else { 0 };
            let end = start + row_key::escaped_key(&value[start..]).len() + row_key::ROW.len();
            let encoded = value.split_off(..end.min(value.len()))?;
            (!encoded.is_empty()).then_some((part, encoded))
        })
    }
}

/// Returns the payload of a part that has no tag.
pub(super) fn unescape(encoded: &[u8]) -> Bytes {
    row_key::decode(&row_key::with_sort_key(encoded, b"")).unwrap_or_default().0
}

/// Encodes a JSON number. An integer is exact at any size, and a fraction or a number with an
/// exponent stands for the nearest float.
fn encode_number(json: &[u8]) -> Option<Vec<u8>> {
    let text = from_slice::<&RawValue>(json).ok()?.get();
    // Adding zero turns -0 into 0. The bits of a negative number are in reverse order.
    let float = text.parse::<f64>().ok()? + 0.0;
    let bits = if float < 0.0 { !float.to_bits() } else { float.to_bits() | 1 << 63 };
    let mut payload = Vec::from(bits.to_be_bytes());
    if float.abs() < LARGE {
        return Some(payload);
    }
    let (whole, fraction) = text.split_once('.').unwrap_or((text, ""));
    let is_integer = !whole.contains(['e', 'E']) && fraction.bytes().all(|digit| digit == b'0');
    let digits = if is_integer {
        whole.trim_start_matches('-').to_owned()
    } else {
        float.is_finite().then(|| format!("{:.0}", float.abs()))?
    };
    let magnitude = u32::try_from(digits.len()).ok()?.to_be_bytes().into_iter();
    payload.extend(magnitude.chain(digits.bytes()).map(|it| if float < 0.0 { !it } else { it }));
    Some(payload)
}

fn describe_number(payload: &[u8]) -> Option<String> {
    let float = float_of(payload)?;
    Some(match payload.get(FLOAT_BYTES + size_of::<u32>()..) {
        None => float.to_string(),
        Some(digits) if float < 0.0 => {
            "-".chars().chain(digits.iter().map(|digit| char::from(!digit))).collect()
        }
        Some(digits) => String::from_utf8_lossy(digits).into_owned(),
    })
}

fn float_of(payload: &[u8]) -> Option<f64> {
    let bits = u64::from_be_bytes(*payload.first_chunk()?);
    Some(f64::from_bits(if bits >> 63 == 1 { bits & !(1 << 63) } else { !bits }))
}

/// Returns true if a float does not identify the number with this payload.
pub(super) fn is_large(payload: &[u8]) -> bool {
    float_of(payload).is_some_and(|float| float.abs() >= LARGE)
}
