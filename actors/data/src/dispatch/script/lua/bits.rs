//! The Lua library `bit`: 32-bit bitwise operations.

use super::budget::{Budget, VALUE_STEPS};
use mlua::{Lua, MultiValue, Table};
use std::rc::Rc;

type BitOperation = fn(u32, u32) -> u32;

/// Converts a number to an integer modulo 2^32.
fn low(number: f64) -> u32 {
    // Small numbers are rounded, as LuaBitOp does. Large ones are reduced first, because the cast
    // would saturate.
    if number.abs() < 9e15 {
        number.round_ties_even() as i64 as u32
    } else {
        (number % 4_294_967_296.0) as i64 as u32
    }
}

/// Converts a result to a Lua number. The `bit` library returns signed 32-bit values.
fn signed(bits: u32) -> f64 {
    f64::from(bits.cast_signed())
}

pub(super) fn library(lua: &Lua, budget: &Rc<Budget>) -> mlua::Result<Table> {
    let bit = lua.create_table()?;
    bit.set("tobit", lua.create_function(|_, x: f64| Ok(signed(low(x))))?)?;
    bit.set("bnot", lua.create_function(|_, x: f64| Ok(signed(!low(x))))?)?;
    bit.set("bswap", lua.create_function(|_, x: f64| Ok(signed(low(x).swap_bytes())))?)?;
    let folds: [(&str, BitOperation); 3] =
        [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, fold) in folds {
        let budget = Rc::clone(budget);
        let function = move |lua: &Lua, (first, rest): (f64, MultiValue)| {
            let mut all = low(first);
            for value in rest {
                // Charge for each argument, because converting a long string to a number is slow.
                budget.spend(VALUE_STEPS)?;
                all = fold(all, low(lua.unpack(value)?));
            }
            Ok(signed(all))
        };
        bit.set(name, lua.create_function(function)?)?;
    }
    let shifts: [(&str, BitOperation); 5] = [
        ("lshift", |x, by| x << by),
        ("rshift", |x, by| x >> by),
        ("arshift", |x, by| (x.cast_signed() >> by).cast_unsigned()),
        ("rol", u32::rotate_left),
        ("ror", u32::rotate_right),
    ];
    for (name, shift) in shifts {
        let function = move |_: &Lua, (x, by): (f64, f64)| Ok(signed(shift(low(x), low(by) & 31)));
        bit.set(name, lua.create_function(function)?)?;
    }
    let tohex = |_: &Lua, (x, digits): (f64, Option<f64>)| {
        let digits = digits.map_or(8, |digits| low(digits).cast_signed());
        let text = format!("{:08x}", low(x));
        let count = usize::try_from(digits.unsigned_abs().min(8)).unwrap_or(8);
        let text = text.get(8 - count..).unwrap_or_default().to_owned();
        Ok(if digits < 0 { text.to_uppercase() } else { text })
    };
    bit.set("tohex", lua.create_function(tohex)?)?;
    Ok(bit)
}
