//! The `struct` library (version 0.2 by Roberto Ierusalimschy), for a little-endian 64-bit machine.

use mlua::{Error, MultiValue, Result, Value};

use super::{
    convert::truncate,
    msgpack::RESULTS_MAX,
    native::{NativeCall, NativeLibrary, as_number},
};

pub(super) const STRUCT: NativeLibrary = &[("pack", pack), ("unpack", unpack), ("size", size)];

const INTEGER_BYTES_MAX: usize = 32;

struct StructFormat<'a> {
    call: &'a NativeCall<'a>,
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

struct StructField {
    letter: u8,
    /// The size in bytes, or 0 if it depends on the value.
    size: usize,
    /// The number of bytes that precede the field to align it.
    padding: usize,
}

impl<'a> StructFormat<'a> {
    fn new(call: &'a NativeCall<'a>, format: &'a [u8]) -> Self {
        StructFormat { call, rest: format, is_big_endian: false, alignment: 1 }
    }

    fn number_or(&mut self, default: usize) -> Result<usize> {
        let mut number = None;
        while let [digit @ b'0'..=b'9', rest @ ..] = self.rest {
            let next = number.unwrap_or(0) * 10 + usize::from(digit - b'0');
            if i32::try_from(next).is_err() {
                return Err(Error::runtime("integral size overflow"));
            }
            number = Some(next);
            self.rest = rest;
        }
        Ok(number.unwrap_or(default))
    }

    /// Returns the next field, which follows `offset` bytes of data.
    fn next(&mut self, offset: usize) -> Result<Option<StructField>> {
        while let Some(&letter) = self.rest.split_off_first() {
            self.call.run.limits.step(1)?;
            let size = match letter {
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'l' | b'L' | b'T' | b'd' => 8,
                b's' => 0,
                b'c' => self.number_or(1)?,
                b'i' | b'I' => match self.number_or(4)? {
                    size @ ..=INTEGER_BYTES_MAX => size,
                    size => {
                        return Err(Error::runtime(format_args!(
                            "integral size {size} is larger than limit of {INTEGER_BYTES_MAX}"
                        )));
                    }
                },
                option => {
                    self.apply(option)?;
                    continue;
                }
            };
            let alignment = if letter == b'c' { 1 } else { size.clamp(1, self.alignment) };
            let padding = offset.wrapping_neg() & (alignment - 1);
            return Ok(Some(StructField { letter, size, padding }));
        }
        Ok(None)
    }

    fn apply(&mut self, option: u8) -> Result<()> {
        match option {
            b' ' => {}
            b'<' | b'>' => self.is_big_endian = option == b'>',
            b'!' => match self.number_or(8)? {
                alignment if alignment.is_power_of_two() => self.alignment = alignment,
                other => {
                    return Err(Error::runtime(format!("alignment {other} is not a power of 2")));
                }
            },
            _ => {
                let reason = format!("invalid format option '{}'", char::from(option));
                return Err(self.call.bad_argument(0, reason));
            }
        }
        Ok(())
    }

    /// Converts between little-endian order and the selected order.
    fn reorder(&self, mut bytes: Vec<u8>) -> Vec<u8> {
        if self.is_big_endian {
            bytes.reverse();
        }
        bytes
    }
}

fn pack(call: &NativeCall<'_>) -> Result<MultiValue> {
    let format = call.string(0)?;
    let mut format = StructFormat::new(call, &format);
    let mut packed = Vec::new();
    let mut index = 0;
    while let Some(StructField { letter, size, padding }) = format.next(packed.len())? {
        packed.resize(packed.len() + padding, 0);
        index += usize::from(letter != b'x');
        match letter {
            b'x' => call.append(&mut packed, &[0])?,
            b'c' | b's' => {
                let text = call.string(index)?;
                let text = text.get(..if size == 0 { text.len() } else { size });
                let text = text.ok_or_else(|| call.bad_argument(index + 1, "string too short"))?;
                call.append(&mut packed, text)?;
                packed.extend((letter == b's').then_some(0));
            }
            _ => {
                let number = call.number(index)?;
                let bits = match letter {
                    b'f' => (number as f32).to_bits().into(),
                    b'd' => number.to_bits(),
                    _ if number < 0.0 => truncate(number).cast_unsigned(),
                    _ => number as u64,
                };
                let mut bytes = bits.to_le_bytes().to_vec();
                bytes.resize(size, 0);
                call.append(&mut packed, &format.reorder(bytes))?;
            }
        }
    }
    call.returns_string(packed)
}

fn unpack(call: &NativeCall<'_>) -> Result<MultiValue> {
    let format = call.string(0)?;
    let data = call.string(1)?;
    let mut format = StructFormat::new(call, &format);
    let mut values = MultiValue::new();
    let mut offset = match call.integer_or(2, 1)? {
        position @ 1.. => position as usize - 1,
        _ => return Err(call.bad_argument(2, "offset must be 1 or greater")),
    };
    let too_short = || call.bad_argument(1, "data string too short");
    while let Some(StructField { letter, mut size, padding }) = format.next(offset)? {
        if values.len() == RESULTS_MAX {
            return Err(Error::runtime("too many results to unpack"));
        }
        offset += padding;
        let rest = data.get(offset..).ok_or_else(too_short)?;
        if letter == b's' {
            let end = memchr::memchr(0, rest);
            size = end.ok_or_else(|| Error::runtime("unfinished string in data"))? + 1;
        } else if letter == b'c' && size == 0 {
            let previous = values.pop_back().as_ref().and_then(as_number);
            size = previous.ok_or_else(|| Error::runtime("format 'c0' needs a previous size"))?
                as usize;
        }
        let bytes = rest.get(..size).ok_or_else(too_short)?;
        offset += size;
        values.push_back(match letter {
            b'x' => continue,
            b'c' => Value::String(call.lua.create_string(bytes)?),
            b's' => Value::String(call.lua.create_string(&bytes[..size - 1])?),
            _ => Value::Number(number(letter, &format.reorder(bytes.to_vec()))),
        });
    }
    values.push_back(Value::Number(offset as f64 + 1.0));
    Ok(values)
}

/// Decodes a little-endian number.
fn number(letter: u8, bytes: &[u8]) -> f64 {
    let bits = bytes.iter().rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    match letter {
        b'f' => f32::from_bits(bits as u32).into(),
        b'd' => f64::from_bits(bits),
        b'a'..=b'z' => ((bits << unused).cast_signed() >> unused) as f64,
        _ => bits as f64,
    }
}

fn size(call: &NativeCall<'_>) -> Result<MultiValue> {
    let format = call.string(0)?;
    let mut format = StructFormat::new(call, &format);
    let mut total = 0;
    while let Some(field) = format.next(total)? {
        match (field.letter, field.size) {
            (b's', _) => return Err(call.bad_argument(0, "option 's' has no fixed size")),
            (b'c', 0) => return Err(call.bad_argument(0, "option 'c0' has no fixed size")),
            _ => total += field.padding + field.size,
        }
    }
    call.returns(total)
}
