//! The `cmsgpack` library (lua-cmsgpack 0.4).

use mlua::{Error, MultiValue, Result, Table, Value};
use rmp::{
    Marker::{
        self, Array16, Array32, False, FixArray, FixMap, FixNeg, FixPos, FixStr, Map16, Map32,
        Null, Str8, Str16, Str32, True,
    },
    encode,
};

use super::native::{NESTING_MAX, NativeCall, NativeLibrary, as_number};

pub(super) const CMSGPACK: NativeLibrary = &[
    ("pack", pack),
    ("unpack", |call| unpack(call, i64::MAX, 0).map(|(_, values)| values)),
    ("unpack_one", |call| call.returns(unpack(call, 1, call.integer_or(1, 0)?)?)),
    ("unpack_limit", |call| call.returns(unpack(call, call.integer(1)?, call.integer_or(2, 0)?)?)),
];

/// Tables at this depth are packed as nil, which also ends cycles.
const PACKED_DEPTH_MAX: usize = 16;

/// The maximum number of results of a Lua function.
pub(super) const RESULTS_MAX: usize = 8000;

fn pack(call: &NativeCall<'_>) -> Result<MultiValue> {
    if call.values.is_empty() {
        return Err(Error::runtime("bad argument #0 to 'pack' (MessagePack pack needs input.)"));
    }
    let mut packed = Vec::new();
    call.values.iter().try_for_each(|value| pack_value(call, value, 0, &mut packed))?;
    call.returns_string(packed)
}

/// Discards the result of writing to a vector, which cannot fail.
fn written<T, E>(_: std::result::Result<T, E>) {}

fn pack_value(call: &NativeCall<'_>, value: &Value, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    call.run.limits.check_buffer(out.len())?;
    match (value, as_number(value)) {
        (_, Some(number)) if number.fract() == 0.0 && number.abs() < 2f64.powi(63) => {
            written(encode::write_sint(out, number as i64));
        }
        (_, Some(number)) if f64::from(number as f32) == number => {
            written(encode::write_f32(out, number as f32));
        }
        (_, Some(number)) => written(encode::write_f64(out, number)),
        (Value::Boolean(flag), _) => written(encode::write_bool(out, *flag)),
        (Value::String(text), _) => {
            let text = text.as_bytes();
            written(encode::write_str_len(out, text.len() as u32));
            call.append(out, &text)?;
        }
        (Value::Table(table), _) if depth < PACKED_DEPTH_MAX => {
            pack_table(call, table, depth, out)?
        }
        _ => written(encode::write_nil(out)),
    }
    Ok(())
}

fn pack_table(call: &NativeCall<'_>, table: &Table, depth: usize, out: &mut Vec<u8>) -> Result<()> {
    let mut count = 0;
    let mut greatest = 0.0_f64;
    table.for_each(|key: Value, _: Value| {
        let index = as_number(&key).filter(|key| *key >= 1.0 && key.fract() == 0.0);
        count += 1;
        greatest = greatest.max(index.unwrap_or(f64::INFINITY));
        call.run.limits.step(1)
    })?;
    if greatest == f64::from(count) {
        written(encode::write_array_len(out, count));
        return (1..=count)
            .try_for_each(|at| pack_value(call, &table.raw_get(at)?, depth + 1, out));
    }
    written(encode::write_map_len(out, count));
    table.for_each(|key: Value, value: Value| {
        pack_value(call, &key, depth + 1, out)?;
        pack_value(call, &value, depth + 1, out)
    })
}

/// Unpacks up to `limit` values at `offset`. Also returns the next offset, or -1 at the end.
fn unpack(call: &NativeCall<'_>, limit: i64, offset: i64) -> Result<(i64, MultiValue)> {
    let packed = call.string(0)?;
    let length = packed.len();
    if offset < 0 || limit < 0 {
        return Err(Error::runtime(format_args!(
            "Invalid request to unpack with offset of {offset} and limit of {length}."
        )));
    }
    let rest = packed.get(offset as usize..).ok_or_else(|| {
        Error::runtime(format_args!("Start offset {offset} greater than input length {length}."))
    })?;
    let mut reader = MsgpackReader { call, rest };
    let mut values = MultiValue::new();
    while !reader.rest.is_empty() && (values.len() as i64) < limit {
        if values.len() == RESULTS_MAX {
            return Err(Error::runtime("too many results to unpack"));
        }
        values.push_back(reader.value(0)?);
    }
    Ok((if reader.rest.is_empty() { -1 } else { (length - reader.rest.len()) as i64 }, values))
}

struct MsgpackReader<'a> {
    call: &'a NativeCall<'a>,
    rest: &'a [u8],
}

impl<'a> MsgpackReader<'a> {
    fn take(&mut self, count: u64) -> Result<&'a [u8]> {
        self.rest
            .split_off(..count as usize)
            .ok_or_else(|| Error::runtime("Missing bytes in input."))
    }

    /// Reads a big-endian integer of `size` bytes.
    fn unsigned(&mut self, size: u64) -> Result<u64> {
        Ok(self.take(size)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn value(&mut self, depth: usize) -> Result<Value> {
        self.call.run.limits.step(1)?;
        if depth > NESTING_MAX {
            return Err(Error::runtime("Too many nested data structures in input."));
        }
        let marker = Marker::from_u8(self.take(1)?[0]);
        // the number or the length that belongs to the marker
        let field = match marker {
            FixPos(field) | FixStr(field) | FixArray(field) | FixMap(field) => field.into(),
            Marker::U8 | Marker::I8 | Str8 => self.unsigned(1)?,
            Marker::U16 | Marker::I16 | Str16 | Array16 | Map16 => self.unsigned(2)?,
            Marker::U32 | Marker::I32 | Marker::F32 | Str32 | Array32 | Map32 => {
                self.unsigned(4)?
            }
            Marker::U64 | Marker::I64 | Marker::F64 => self.unsigned(8)?,
            _ => 0,
        };
        Ok(match marker {
            Null => Value::Nil,
            True | False => Value::Boolean(marker == True),
            FixPos(_) | Marker::U8 | Marker::U16 | Marker::U32 | Marker::U64 => {
                Value::Number(field as f64)
            }
            FixNeg(number) => Value::Number(number.into()),
            Marker::I8 => Value::Number((field as i8).into()),
            Marker::I16 => Value::Number((field as i16).into()),
            Marker::I32 => Value::Number((field as i32).into()),
            Marker::I64 => Value::Number(field.cast_signed() as f64),
            Marker::F32 => Value::Number(f32::from_bits(field as u32).into()),
            Marker::F64 => Value::Number(f64::from_bits(field)),
            FixStr(_) | Str8 | Str16 | Str32 => {
                Value::String(self.call.lua.create_string(self.take(field)?)?)
            }
            FixArray(_) | Array16 | Array32 => {
                let table = self.call.lua.create_table()?;
                (1..=field).try_for_each(|index| table.raw_set(index, self.value(depth + 1)?))?;
                Value::Table(table)
            }
            FixMap(_) | Map16 | Map32 => {
                let table = self.call.lua.create_table()?;
                for _ in 0..field {
                    table.raw_set(self.value(depth + 1)?, self.value(depth + 1)?)?;
                }
                Value::Table(table)
            }
            _ => return Err(Error::runtime("Bad data format in input.")),
        })
    }
}
