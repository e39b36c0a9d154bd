//! Software `long double` (x86-64) for `INCRBYFLOAT` and `HINCRBYFLOAT`.
//!
//! Rust has no such type, and `f64` would print 10.5 + 0.1 as 10.59999999999999964. A number is
//! `mantissa × 2^exponent` with a 64-bit mantissa. Parsing, adding and printing (`%.17Lf` without
//! trailing zeros) each round the exact result once, to nearest with ties to even. Every host thus
//! gets the digits of Redis on x86-64: 0.1 + 0.2 is 0.3, and 3000000.1 + 0 is
//! 3000000.09999999999990905.
//!
//! Source: `string2ld` and `ld2string` in Redis's `util.c`, `strtold` and `printf` in glibc.
//!
//! Unlike `strtold`, the parser refuses hexadecimal numbers. Subnormal numbers keep a full
//! mantissa, but print as 0 either way.

use std::cmp::Ordering;

/// The longest input, which limits the parser's work: Redis's `MAX_LONG_DOUBLE_CHARS` minus one.
const TEXT_BYTES_MAX: usize = 5 * 1024 - 1;
/// The number of digits printed after the decimal point.
const FRACTION_DIGITS: u32 = 17;
const FRACTION_SCALE: u128 = 10u128.pow(FRACTION_DIGITS);
/// Numbers of at least `2^BITS_MAX` are infinite.
const BITS_MAX: i64 = 16_384;
/// Numbers up to `2^ZERO_EXPONENT`, half the smallest subnormal, round to zero.
const ZERO_EXPONENT: i64 = -16_446;
/// A decimal exponent beyond this is certainly out of range (the true limits are 4,932 and -4,950),
/// so it is refused before any work.
const POINT_MAX: i64 = 5_000;
/// Decimal digits that fit into a 32-bit limb.
const GROUP_DIGITS: usize = 9;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LongDouble {
    negative: bool,
    size: Magnitude,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Magnitude {
    /// `mantissa × 2^exponent`; the mantissa has its top bit set, or is 0 with exponent 0.
    Finite {
        mantissa: u64,
        exponent: i64,
    },
    Infinite,
}

impl LongDouble {
    pub(crate) const ZERO: LongDouble =
        LongDouble { negative: false, size: Magnitude::Finite { mantissa: 0, exponent: 0 } };

    /// Parses `-1.5e3`, `.5`, `5.`, `+2` or `inf`. `None` if the text is invalid or out of range.
    pub(crate) fn parse(text: &[u8]) -> Option<LongDouble> {
        if text.len() > TEXT_BYTES_MAX {
            return None;
        }
        let (negative, text) = match text {
            [b'-', rest @ ..] => (true, rest),
            [b'+', rest @ ..] => (false, rest),
            _ => (false, text),
        };
        if text.eq_ignore_ascii_case(b"inf") || text.eq_ignore_ascii_case(b"infinity") {
            return Some(LongDouble { negative, size: Magnitude::Infinite });
        }
        let (digits, power) = decimal(text)?;
        let size = nearest(&digits, power)?;
        Some(LongDouble { negative, size })
    }

    pub(crate) fn is_finite(self) -> bool {
        matches!(self.size, Magnitude::Finite { .. })
    }

    /// Adds two numbers. `None` if the sum is infinite or NaN.
    pub(crate) fn checked_add(self, other: LongDouble) -> Option<LongDouble> {
        let (Magnitude::Finite { .. }, Magnitude::Finite { .. }) = (self.size, other.size) else {
            return None;
        };
        let (large, small) =
            if self.order() < other.order() { (other, self) } else { (self, other) };
        let (
            Magnitude::Finite { mantissa, exponent },
            Magnitude::Finite { mantissa: addend, exponent: addend_exponent },
        ) = (large.size, small.size)
        else {
            return None;
        };
        // With 62 guard bits, the bits lost in the shift can only break a rounding tie. The sticky
        // bit shows whether any of them was set.
        const GUARD: u32 = 62;
        let distance = u32::try_from(exponent - addend_exponent).unwrap_or(0);
        let addend = shift_right_sticky(u128::from(addend) << GUARD, distance);
        let wide = u128::from(mantissa) << GUARD;
        let sum = if large.negative == small.negative { wide + addend } else { wide - addend };
        let size = round(sum, exponent - i64::from(GUARD))?;
        let negative = large.negative && sum != 0;
        Some(LongDouble { negative, size })
    }

    /// Returns a sort key for the absolute value: zero first, then by exponent, then by mantissa.
    fn order(self) -> (bool, i64, u64) {
        match self.size {
            Magnitude::Finite { mantissa, exponent } => (mantissa != 0, exponent, mantissa),
            Magnitude::Infinite => (true, i64::MAX, u64::MAX),
        }
    }

    /// Prints with at most 17 digits after the point and no exponent; `0` for both zeros.
    pub(crate) fn print(self) -> String {
        let text = match self.size {
            Magnitude::Infinite => String::from("inf"),
            Magnitude::Finite { mantissa, exponent } if exponent >= 0 => {
                let mut whole = Natural::from(mantissa);
                whole.shift_left(exponent.unsigned_abs());
                whole.print()
            }
            Magnitude::Finite { mantissa, exponent } => fraction(mantissa, exponent.unsigned_abs()),
        };
        if self.negative && text != "0" { format!("-{text}") } else { text }
    }
}

/// Splits `12.50e-3` into its digits and the power of ten of the last one: (1250, -5).
fn decimal(text: &[u8]) -> Option<(Vec<u8>, i64)> {
    let at = text.iter().position(|byte| matches!(byte, b'e' | b'E')).unwrap_or(text.len());
    let (number, tail) = text.split_at_checked(at)?;
    let power = match tail.get(1..) {
        Some(power) => exponent(power)?,
        None => 0,
    };
    let mut parts = number.splitn(2, |byte| *byte == b'.');
    let whole = parts.next().unwrap_or_default();
    let part = parts.next().unwrap_or_default();
    let digits = [whole, part].concat();
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let places = i64::try_from(part.len()).ok()?;
    Some((digits, power.saturating_sub(places)))
}

/// Parses the exponent, saturating on overflow.
fn exponent(text: &[u8]) -> Option<i64> {
    let (sign, digits) = match text {
        [b'-', rest @ ..] => (-1, rest),
        [b'+', rest @ ..] => (1, rest),
        _ => (1, text),
    };
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    let size = digits
        .iter()
        .fold(0i64, |size, digit| size.saturating_mul(10).saturating_add(i64::from(digit - b'0')));
    Some(sign * size)
}

/// Returns the magnitude nearest to `digits × 10^power`. `None` if it is out of range.
fn nearest(digits: &[u8], power: i64) -> Option<Magnitude> {
    let zeros = digits.iter().take_while(|digit| **digit == b'0').count();
    let digits = digits.get(zeros..).unwrap_or_default();
    if digits.is_empty() {
        return Some(LongDouble::ZERO.size);
    }
    let point = power.saturating_add(i64::try_from(digits.len()).ok()?);
    if !(-POINT_MAX..=POINT_MAX).contains(&point) {
        return None;
    }
    let mut numerator = Natural::default();
    for group in digits.chunks(GROUP_DIGITS) {
        let value = group.iter().fold(0, |value, digit| value * 10 + u32::from(digit - b'0'));
        numerator.multiply_add(power_of_ten(group.len() as u64), value);
    }
    let mut denominator = Natural::from(1);
    let scaled = if power < 0 { &mut denominator } else { &mut numerator };
    let mut places = power.unsigned_abs();
    while places > 0 {
        let group = places.min(GROUP_DIGITS as u64);
        scaled.multiply_add(power_of_ten(group), 0);
        places -= group;
    }
    let (quotient, exponent) = divide(numerator, denominator);
    // Ties to even: exactly half the smallest subnormal is zero too.
    let bits = i64::from(u128::BITS - quotient.leading_zeros()) + exponent;
    let tiny = bits <= ZERO_EXPONENT || (bits == ZERO_EXPONENT + 1 && quotient.is_power_of_two());
    if tiny { None } else { round(quotient, exponent) }
}

/// Returns `10^places`. `places` must not exceed [`GROUP_DIGITS`].
fn power_of_ten(places: u64) -> u32 {
    (0..places).fold(1, |power, _| power * 10)
}

/// Divides, and returns `(quotient, exponent)` for the result `quotient × 2^exponent`. The quotient
/// has at least 65 bits, and its lowest bit is set if there is a remainder.
fn divide(mut numerator: Natural, mut denominator: Natural) -> (u128, i64) {
    const STEPS: i64 = 66;
    let (high, low) = (numerator.bits(), denominator.bits());
    numerator.shift_left(low.saturating_sub(high));
    denominator.shift_left(high.saturating_sub(low));
    let mut quotient = 0u128;
    for _ in 0..STEPS {
        let fits = numerator.compare(&denominator).is_ge();
        if fits {
            numerator.subtract(&denominator);
        }
        quotient = quotient << 1 | u128::from(fits);
        numerator.shift_left(1);
    }
    let exponent = i64::try_from(high).unwrap_or(0) - i64::try_from(low).unwrap_or(0);
    let sticky = u128::from(numerator.bits() > 0);
    (quotient << 1 | sticky, exponent - STEPS)
}

/// Rounds `wide × 2^exponent` to a 64-bit mantissa. `None` on overflow.
fn round(wide: u128, exponent: i64) -> Option<Magnitude> {
    if wide == 0 {
        return Some(LongDouble::ZERO.size);
    }
    let bits = u128::BITS - wide.leading_zeros();
    let (mantissa, exponent) = match bits.checked_sub(u64::BITS) {
        None | Some(0) => (wide << (u64::BITS - bits), exponent - i64::from(u64::BITS - bits)),
        Some(excess) => {
            let rounded = half_even(wide, excess);
            let carried = rounded >> u64::BITS;
            (rounded >> carried, exponent + i64::from(excess) + i64::from(carried != 0))
        }
    };
    if exponent + i64::from(u64::BITS) > BITS_MAX {
        return None;
    }
    Some(Magnitude::Finite { mantissa: u64::try_from(mantissa).ok()?, exponent })
}

/// Returns `wide / 2^shift`, rounded to the nearest integer, with ties to even.
fn half_even(wide: u128, shift: u32) -> u128 {
    let Some(half) = shift.checked_sub(1).and_then(|shift| 1u128.checked_shl(shift)) else {
        return if shift == 0 { wide } else { 0 };
    };
    let kept = wide.checked_shr(shift).unwrap_or(0);
    let rest = wide & (half | (half - 1));
    let up = match rest.cmp(&half) {
        Ordering::Less => false,
        Ordering::Equal => kept & 1 == 1,
        Ordering::Greater => true,
    };
    kept + u128::from(up)
}

/// Returns `wide >> shift`, with the lowest bit set if a nonzero bit was shifted out.
fn shift_right_sticky(wide: u128, shift: u32) -> u128 {
    let kept = wide.checked_shr(shift).unwrap_or(0);
    let whole = kept.checked_shl(shift).unwrap_or(0) == wide;
    if whole { kept } else { kept | 1 }
}

/// Prints `mantissa / 2^shift`.
fn fraction(mantissa: u64, shift: u64) -> String {
    // The product is below 2^121, so it fits, and `half_even` returns 0 for any larger shift.
    let scaled = u128::from(mantissa) * FRACTION_SCALE;
    let scaled = half_even(scaled, u32::try_from(shift).unwrap_or(u32::MAX));
    let (whole, part) = (scaled / FRACTION_SCALE, scaled % FRACTION_SCALE);
    let text = format!("{whole}.{part:017}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// A natural number of any size: 32-bit limbs, lowest first, no zero limb on top.
#[derive(Default)]
struct Natural(Vec<u32>);

impl From<u64> for Natural {
    fn from(value: u64) -> Natural {
        let mut natural = Natural(vec![value as u32, (value >> 32) as u32]);
        natural.trim();
        natural
    }
}

impl Natural {
    fn trim(&mut self) {
        while self.0.last() == Some(&0) {
            self.0.pop();
        }
    }

    fn bits(&self) -> u64 {
        let top = self.0.last().map_or(0, |top| u64::from(u32::BITS - top.leading_zeros()));
        top + (self.0.len() as u64).saturating_sub(1) * u64::from(u32::BITS)
    }

    fn multiply_add(&mut self, factor: u32, addend: u32) {
        let mut carry = u64::from(addend);
        for limb in &mut self.0 {
            carry += u64::from(*limb) * u64::from(factor);
            *limb = carry as u32;
            carry >>= u32::BITS;
        }
        if carry > 0 {
            self.0.push(carry as u32);
        }
    }

    fn shift_left(&mut self, by: u64) {
        if self.0.is_empty() {
            return;
        }
        self.multiply_add(1 << (by % u64::from(u32::BITS)), 0);
        let limbs = usize::try_from(by / u64::from(u32::BITS)).unwrap_or(0);
        if limbs > 0 {
            self.0.splice(..0, std::iter::repeat_n(0, limbs));
        }
    }

    fn compare(&self, other: &Natural) -> Ordering {
        let sizes = self.0.len().cmp(&other.0.len());
        sizes.then_with(|| self.0.iter().rev().cmp(other.0.iter().rev()))
    }

    /// Subtracts `other`, which must not be larger.
    fn subtract(&mut self, other: &Natural) {
        let mut borrow = false;
        let others = other.0.iter().copied().chain(std::iter::repeat(0));
        for (limb, other) in self.0.iter_mut().zip(others) {
            let (less, first) = limb.overflowing_sub(other);
            let (less, second) = less.overflowing_sub(u32::from(borrow));
            *limb = less;
            borrow = first || second;
        }
        self.trim();
    }

    fn print(mut self) -> String {
        let group = u64::from(power_of_ten(GROUP_DIGITS as u64));
        let mut groups = Vec::new();
        while !self.0.is_empty() {
            let mut rest = 0u64;
            for limb in self.0.iter_mut().rev() {
                rest = rest << u32::BITS | u64::from(*limb);
                *limb = (rest / group) as u32;
                rest %= group;
            }
            self.trim();
            groups.push(rest);
        }
        let Some(top) = groups.pop() else { return String::from("0") };
        let rest = groups.iter().rev().map(|digits| format!("{digits:0GROUP_DIGITS$}"));
        std::iter::once(top.to_string()).chain(rest).collect()
    }
}

#[cfg(test)]
mod tests;
