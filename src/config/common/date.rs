//! Date formatting for logs and diagrams.

/// Formats microseconds since the Unix epoch as a UTC date and time.
#[must_use]
pub fn utc(wall: u64) -> String {
    let (seconds, micros) = (wall / 1_000_000, wall % 1_000_000);
    let (days, second) = (seconds / 86_400, seconds % 86_400);
    // Days to a date, with years that begin in March (Hinnant, "chrono-compatible low-level date
    // algorithms").
    let shifted = days + 719_468;
    let era = shifted / 146_097;
    let day = shifted % 146_097;
    let year = (day - day / 1_460 + day / 36_524 - day / 146_096) / 365;
    let of_year = day - (365 * year + year / 4 - year / 100);
    let month = (5 * of_year + 2) / 153;
    let date = of_year - (153 * month + 2) / 5 + 1;
    let month = if month < 10 { month + 3 } else { month - 9 };
    let year = year + era * 400 + u64::from(month <= 2);
    let (hour, minute) = (second / 3_600, second / 60 % 60);
    format!("{year}-{month:02}-{date:02} {hour:02}:{minute:02}:{:02}.{micros:06} UTC", second % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_calendar_dates() {
        assert_eq!(utc(0), "1970-01-01 00:00:00.000000 UTC");
        assert_eq!(utc(951_782_400_000_000), "2000-02-29 00:00:00.000000 UTC");
        assert_eq!(utc(1_700_000_000_123_456), "2023-11-14 22:13:20.123456 UTC");
        assert_eq!(utc(4_107_542_399_999_999), "2100-02-28 23:59:59.999999 UTC");
    }
}
