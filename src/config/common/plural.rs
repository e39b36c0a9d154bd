//! Pluralization of counts in messages.

use std::fmt::Display;

/// Formats a count with a noun that has a regular plural: `1 key`, `2 keys`.
pub fn plural(count: impl Display, noun: &str) -> String {
    match count.to_string().as_str() {
        "1" => format!("1 {noun}"),
        count => format!("{count} {noun}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::plural;

    #[test]
    fn only_one_is_singular() {
        assert_eq!([0, 1, 11].map(|count| plural(count, "key")), ["0 keys", "1 key", "11 keys"]);
    }
}
