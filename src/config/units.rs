//! Parsing and formatting of durations and sizes, such as `100ms` and `64KiB`.
//!
//! The usual crates also accept "1month 3days", and read "1M" as a million bytes or as a minute.

use serde::{Deserialize, Deserializer, de::Error as _};
use std::time::Duration;
use toml::Value;

/// Time units in milliseconds. Output uses the first name. Input may use any, in any case.
const TIME: [(&[&str], u64); 4] =
    [(&["ms"], 1), (&["s", "sec"], 1_000), (&["m", "min"], 60_000), (&["h"], 3_600_000)];
/// Size units in bytes. All spellings are binary: `KB` is 1,024 bytes.
const SIZE: [(&[&str], u64); 4] = [
    (&["B", ""], 1),
    (&["KiB", "KB", "K"], 1 << 10),
    (&["MiB", "MB", "M"], 1 << 20),
    (&["GiB", "GB", "G"], 1 << 30),
];

type Units = [(&'static [&'static str], u64)];

/// A duration in the file: "100ms", "0.1s", "1m", "1h".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TimeText(pub(super) Duration);

/// A size in the file: 512, "64KiB", "1mb", "1.5G".
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SizeText(pub(super) usize);

impl<'de> Deserialize<'de> for TimeText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = raw(&Value::deserialize(deserializer)?);
        parse_time(&text).map(TimeText).map_err(D::Error::custom)
    }
}

impl<'de> Deserialize<'de> for SizeText {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = raw(&Value::deserialize(deserializer)?);
        parse_size(&text).map(SizeText).map_err(D::Error::custom)
    }
}

/// Returns the contents of a string, or any other value in TOML syntax.
fn raw(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}

pub fn parse_size(text: &str) -> Result<usize, String> {
    let bytes = parse(text, &SIZE).map_err(|error| match error {
        UnitError::TooLarge => format!("\"{text}\" is too large"),
        UnitError::Other => format!(
            "\"{text}\" is not a size: write a number with its unit, such as \"512B\", \"64KiB\", \
             \"1MiB\" or \"1GiB\""
        ),
    })?;
    Ok(usize::try_from(bytes).unwrap_or(usize::MAX))
}

pub fn parse_time(text: &str) -> Result<Duration, String> {
    parse(text, &TIME).map(Duration::from_millis).map_err(|error| match error {
        UnitError::TooLarge => format!("\"{text}\" is too large"),
        UnitError::Other => format!(
            "\"{text}\" is not a duration: write a number with its unit, such as \"100ms\", \"2s\", \
             \"1m\" or \"1h\""
        ),
    })
}

#[derive(Debug, PartialEq, Eq)]
enum UnitError {
    TooLarge,
    Other,
}

/// Parses a number with one of `units`, and returns it in the smallest unit, rounded down.
fn parse(text: &str, units: &Units) -> Result<u64, UnitError> {
    let text = text.trim();
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(end);
    let (whole, fraction) = number.split_once('.').unwrap_or((number, "0"));
    if whole.is_empty() || fraction.is_empty() || fraction.contains('.') {
        return Err(UnitError::Other);
    }
    let named = |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(unit.trim()));
    let known = units.iter().find(|(names, _)| named(names));
    let (_, factor) = known.ok_or(UnitError::Other)?;
    let whole = whole.parse::<u64>().ok().and_then(|whole| whole.checked_mul(*factor));
    // Ignore decimal places after the ninth: even for GiB they amount to only about one byte.
    let digits = &fraction[..fraction.len().min(9)];
    let scale = 10_u64.pow(u32::try_from(digits.len()).unwrap_or(0));
    let part = digits.parse::<u64>().unwrap_or(0) * factor / scale;
    whole.and_then(|whole| whole.checked_add(part)).ok_or(UnitError::TooLarge)
}

/// Formats a duration in the largest unit that divides it.
pub fn time(duration: Duration) -> String {
    let millis = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    format(millis, &TIME)
}

/// Formats a size in the largest unit that divides it.
pub fn size(bytes: usize) -> String {
    format(u64::try_from(bytes).unwrap_or(u64::MAX), &SIZE)
}

fn format(number: u64, units: &Units) -> String {
    let whole = |(_, factor): &&(&[&str], u64)| number != 0 && number.is_multiple_of(*factor);
    match units.iter().rev().find(whole).or(units.first()) {
        Some((names, factor)) => format!("{}{}", number / factor, names.first().unwrap_or(&"")),
        None => number.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_with_units_are_read() {
        for (text, millis) in [
            ("100ms", 100),
            ("100MS", 100),
            ("2s", 2_000),
            ("0.1s", 100),
            ("1.5 min", 90_000),
            (" 1 h ", 3_600_000),
            ("0.0015s", 1),
        ] {
            assert_eq!(parse(text, &TIME), Ok(millis), "{text}");
        }
        for (text, bytes) in [
            ("65535B", 65_535),
            ("65535", 65_535),
            ("64kb", 65_536),
            ("1M", 1 << 20),
            ("1MB", 1 << 20),
            ("1mib", 1 << 20),
            ("1.5GiB", 3 << 29),
            ("0.123456789012345678901GiB", 132_560_717),
        ] {
            assert_eq!(parse(text, &SIZE), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn other_input_is_rejected() {
        for text in ["", "5", "ms", "-1s", "1.s", ".5s", "1.2.3s", "1ss", "1s 2ms", "1,5s", "١s"] {
            assert_eq!(parse(text, &TIME), Err(UnitError::Other), "{text}");
        }
        for text in ["", "1TB", "1MiBs", "many", "0x10", "1e3"] {
            assert_eq!(parse(text, &SIZE), Err(UnitError::Other), "{text}");
        }
    }

    #[test]
    fn overflow_is_too_large() {
        for text in ["99999999999999999999B", "18446744073709551615GiB"] {
            assert_eq!(parse(text, &SIZE), Err(UnitError::TooLarge), "{text}");
        }
    }

    #[test]
    fn formats_in_the_largest_unit() {
        assert_eq!(time(Duration::from_millis(1_500)), "1500ms");
        assert_eq!(time(Duration::from_secs(3_600)), "1h");
        assert_eq!(time(Duration::ZERO), "0ms");
        assert_eq!(size(65_535), "65535B");
        assert_eq!(size(2 << 20), "2MiB");
    }
}
