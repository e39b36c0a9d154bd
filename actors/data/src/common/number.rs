//! Parsing and formatting of numbers, as in Redis.
//!
//! Integers must be in canonical form (`string2ll` in Redis's `util.c`). Scores are doubles.
//! `INCRBYFLOAT` and `HINCRBYFLOAT` use the higher precision of `long_double`.

use std::fmt::Write;

/// Parses a canonical 64-bit integer: no plus sign, whitespace, leading zero or `-0`.
#[must_use]
pub fn integer(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let is_negative = digits.len() < text.len();
    if !matches!(digits, [b'1'..=b'9', ..]) {
        return (text == b"0").then_some(0);
    }
    // Accumulate a negative number, because `i64::MIN` has no positive counterpart.
    let negated = digits.iter().try_fold(0_i64, |number, digit| {
        number.checked_mul(10)?.checked_sub(char::from(*digit).to_digit(10)?.into())
    })?;
    if is_negative { Some(negated) } else { negated.checked_neg() }
}

/// Parses a double like `strtod`: `-1.5e3`, `.5`, `inf`. `None` for invalid text, NaN or overflow.
#[must_use]
pub fn read_double(text: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(text).ok()?;
    let number: f64 = text.parse().ok()?;
    let is_inf_literal = text.trim_start_matches(['-', '+']).starts_with(['i', 'I']);
    (!number.is_nan() && (number.is_finite() || is_inf_literal)).then_some(number)
}

/// Formats a double as Redis 7.2 does: as the shortest text that parses back to it.
#[must_use]
pub fn double(number: f64) -> String {
    /// Integral values up to 2^62 are printed as integers.
    const INTEGRAL_MAX: f64 = 4_611_686_018_427_387_904.0;
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number.is_infinite() {
        return if number > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    if number.fract() == 0.0 && number.abs() <= INTEGRAL_MAX {
        // Only the slower float format keeps the sign of zero.
        return if number == 0.0 { format!("{number:.0}") } else { (number as i64).to_string() };
    }
    let scientific = format!("{:e}", number.abs());
    let (mantissa, power) = scientific.split_once('e').unwrap_or((&scientific, "0"));
    let digits = mantissa.replace('.', "");
    let power: i32 = power.parse().unwrap_or(0);
    let count = i32::try_from(digits.len()).unwrap_or(0);
    // `digits × 10^scale` is the number.
    let scale = power - (count - 1);
    let mut text = String::from(if number < 0.0 { "-" } else { "" });
    let zeros = |count: i32| "0".repeat(usize::try_from(count).unwrap_or(0));
    if scale >= 0 && power.abs() < count + 7 {
        text += &digits;
        text += &zeros(scale);
    } else if scale < 0 && (scale > -7 || power.abs() < 4) {
        match usize::try_from(count + scale) {
            Ok(whole @ 1..) => {
                let (whole, fraction) = digits.split_at(whole);
                let _ = write!(text, "{whole}.{fraction}");
            }
            _ => {
                let _ = write!(text, "0.{}{digits}", zeros(-(count + scale)));
            }
        }
    } else {
        let (first, fraction) = digits.split_at(1);
        let point = if fraction.is_empty() { "" } else { "." };
        let sign = if power < 0 { '-' } else { '+' };
        let _ = write!(text, "{first}{point}{fraction}e{sign}{}", power.abs());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn only_canonical_integers_parse() {
        for (text, value) in [
            ("0", 0),
            ("7", 7),
            ("-7", -7),
            ("10", 10),
            ("9223372036854775807", i64::MAX),
            ("-9223372036854775808", i64::MIN),
        ] {
            assert_eq!(integer(text.as_bytes()), Some(value));
        }
        for text in [
            "",
            "-",
            "+7",
            " 7",
            "7 ",
            "07",
            "-07",
            "-0",
            "00",
            "7.0",
            "1e3",
            "0x10",
            "--7",
            "٣",
            "9223372036854775808",
            "-9223372036854775809",
            "7\0",
        ] {
            assert_eq!(integer(text.as_bytes()), None, "{text:?}");
        }
        assert_eq!(integer(&[0xff, 0xfe]), None);
    }

    #[test]
    fn doubles_are_formatted_as_in_redis() {
        for (number, text) in [
            (0.0, "0"),
            (-0.0, "-0"),
            (3.0, "3"),
            (-3.0, "-3"),
            (0.1, "0.1"),
            (1.5, "1.5"),
            (-1.25, "-1.25"),
            (100_000_000.0, "100000000"),
            (1e21, "1e+21"),
            (1.5e300, "1.5e+300"),
            (1e-7, "1e-7"),
            (0.000_001, "0.000001"),
            (1.234e-7, "1.234e-7"),
            (123_456_789.125, "123456789.125"),
            (f64::INFINITY, "inf"),
            (f64::NEG_INFINITY, "-inf"),
            (0.30000000000000004, "0.30000000000000004"),
        ] {
            assert_eq!(double(number), text);
        }
    }

    #[test]
    fn invalid_doubles_are_refused() {
        for (text, number) in [
            ("1", Some(1.0)),
            ("+1.5e3", Some(1500.0)),
            ("inf", Some(f64::INFINITY)),
            ("-Infinity", Some(f64::NEG_INFINITY)),
            ("1e999", None),
            ("nan", None),
            ("", None),
            (" 1", None),
            ("1x", None),
        ] {
            assert_eq!(read_double(text.as_bytes()), number, "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_double_reads_as_it_was_printed(number: f64) {
            prop_assume!(!number.is_nan());
            prop_assert_eq!(read_double(double(number).as_bytes()), Some(number));
        }

        #[test]
        fn exactly_the_printed_integers_parse(value: i64, text in "[-+ 0-9]{0,4}") {
            prop_assert_eq!(integer(value.to_string().as_bytes()), Some(value));
            let canonical = text.parse::<i64>().ok().filter(|read| read.to_string() == text);
            prop_assert_eq!(integer(text.as_bytes()), canonical);
        }
    }
}
