//! Date formatting for logs and diagrams.

use jiff::Timestamp;

/// Formats microseconds since the Unix epoch as a UTC date and time. The calendar ends in the
/// year 9999, and later times are shown as its end.
#[must_use]
pub fn utc(wall: u64) -> String {
    let micros = i64::try_from(wall).unwrap_or(i64::MAX);
    let time = Timestamp::from_microsecond(micros).unwrap_or(Timestamp::MAX);
    time.strftime("%F %T%.6f UTC").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_calendar_dates() {
        assert_eq!(utc(0), "1970-01-01 00:00:00.000000 UTC");
        assert_eq!(utc(1_700_000_000_123_456), "2023-11-14 22:13:20.123456 UTC");
        assert!(utc(u64::MAX).starts_with("9999-12-3"));
    }
}
