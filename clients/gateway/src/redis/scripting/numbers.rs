//! The `bit` library (LuaBitOp 1.0), and random numbers that do not share the C library's state.

use mlua::{MultiValue, Result};

use super::native::{NativeCall, NativeLibrary};

pub(super) const BIT: NativeLibrary = &[
    ("tobit", |call| call.returns(bits(call, 0)?)),
    ("bnot", |call| call.returns(!bits(call, 0)?)),
    ("bswap", |call| call.returns(bits(call, 0)?.swap_bytes())),
    ("band", |call| fold(call, |left, right| left & right)),
    ("bor", |call| fold(call, |left, right| left | right)),
    ("bxor", |call| fold(call, |left, right| left ^ right)),
    ("lshift", |call| shift(call, |bits, by| bits << by)),
    ("rshift", |call| shift(call, |bits, by| (bits.cast_unsigned() >> by).cast_signed())),
    ("arshift", |call| shift(call, |bits, by| bits >> by)),
    ("rol", |call| shift(call, i32::rotate_left)),
    ("ror", |call| shift(call, i32::rotate_right)),
    ("tohex", tohex),
];

pub(super) const MATH: NativeLibrary = &[
    ("random", random),
    ("randomseed", |call| {
        call.run.random_state.set(u64::from(call.integer(0)? as u32) << 16 | 0x330e);
        call.returns(())
    }),
];

/// Rounds an argument to an integer modulo 2^32. Adding 2^52 + 2^51 moves it to the low bits.
fn bits(call: &NativeCall<'_>, index: usize) -> Result<i32> {
    Ok((call.number(index)? + 6_755_399_441_055_744.0).to_bits() as i32)
}

fn fold(call: &NativeCall<'_>, combine: fn(i32, i32) -> i32) -> Result<MultiValue> {
    let step = |result, index| bits(call, index).map(|next| combine(result, next));
    call.returns((1..call.values.len()).try_fold(bits(call, 0)?, step)?)
}

fn shift(call: &NativeCall<'_>, shift: fn(i32, u32) -> i32) -> Result<MultiValue> {
    call.returns(shift(bits(call, 0)?, bits(call, 1)?.cast_unsigned() % 32))
}

fn tohex(call: &NativeCall<'_>) -> Result<MultiValue> {
    let digits = format!("{:08x}", bits(call, 0)?);
    let count = if call.values.len() > 1 { bits(call, 1)? } else { 8 };
    let digits = &digits[8 - count.unsigned_abs().min(8) as usize..];
    call.returns(if count < 0 { digits.to_uppercase() } else { digits.to_owned() })
}

/// Uses the generator of POSIX `lrand48`, so that a seed gives the same numbers as in Redis.
fn random(call: &NativeCall<'_>) -> Result<MultiValue> {
    const MAX: u64 = (1 << 31) - 1;
    let state = call.run.random_state.get().wrapping_mul(0x5_deec_e66d).wrapping_add(11);
    call.run.random_state.set(state);
    let fraction = ((state >> 17 & MAX) % MAX) as f64 / MAX as f64;
    let (low, high) = match call.values.len() {
        0 => return call.returns(fraction),
        1 => (1, call.integer(0)?),
        2 => (call.integer(0)?, call.integer(1)?),
        _ => return Err(mlua::Error::runtime("wrong number of arguments")),
    };
    if low > high {
        return Err(call.bad_argument(call.values.len() - 1, "interval is empty"));
    }
    call.returns((fraction * (high as f64 - low as f64 + 1.0)).floor() + low as f64)
}
