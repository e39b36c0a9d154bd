//! Log line parser, for the format that [`logger`](super::logger) writes.

use simpledynamo_actors::flow::LOG_TARGET;

/// A line of another format, such as a panic message, has only `text`.
#[derive(Debug, PartialEq, Eq)]
pub struct LogLine<'a> {
    /// Without the final `Z`, so that milliseconds and microseconds compare correctly as text.
    pub time: Option<&'a str>,
    pub target: &'a str,
    pub text: &'a str,
}

/// The fields of a line about a message. Keys, including those of entities, keep their quotes and
/// escapes.
#[derive(Debug, PartialEq, Eq)]
pub struct LoggedMessage<'a> {
    /// Separated by commas.
    pub requests: &'a str,
    /// Sender and receiver: `client`, `5554/router` or `"order/7"`.
    pub endpoints: [&'a str; 2],
    pub key: Option<&'a str>,
}

impl<'a> LogLine<'a> {
    pub fn parse(line: &'a str) -> LogLine<'a> {
        let formatted = || {
            let (head, text) = line.split_once(": ")?;
            let mut words = head.split_ascii_whitespace();
            let time = words.next()?.strip_suffix('Z').filter(|time| is_time(time))?;
            Some(LogLine { time: Some(time), target: words.nth(2)?, text })
        };
        formatted().unwrap_or(LogLine { time: None, target: "", text: line })
    }

    /// Whether the line is one of those that `RUST_LOG=flow=debug` enables.
    pub fn is_flow(&self) -> bool {
        self.target == LOG_TARGET
    }

    pub fn message(&self) -> Option<LoggedMessage<'a>> {
        let (requests, rest) = self.text.split_once(' ').filter(|_| self.is_flow())?;
        let (from, rest) = split_field(rest)?;
        let (to, rest) = split_field(rest.strip_prefix(" → ")?)?;
        // A quote inside the remark in parentheses is no key.
        let quoted = rest.find(['"', '(']).and_then(|at| rest.get(at..));
        let key = quoted.filter(|text| text.starts_with('"')).and_then(split_field);
        Some(LoggedMessage { requests, endpoints: [from, to], key: key.map(|(key, _)| key) })
    }
}

fn is_time(text: &str) -> bool {
    let shape = text.bytes().map(|byte| if byte.is_ascii_digit() { b'0' } else { byte });
    shape.clone().eq(*b"0000-00-00T00:00:00.000000") || shape.eq(*b"0000-00-00T00:00:00.000")
}

/// Splits `text` after its first word or quoted string.
fn split_field(text: &str) -> Option<(&str, &str)> {
    if !text.starts_with('"') {
        return text.split_at_checked(text.find(' ')?);
    }
    let mut bytes = text.bytes().enumerate().skip(1);
    loop {
        match bytes.next()? {
            (_, b'\\') => _ = bytes.next(),
            (at, b'"') => return text.split_at_checked(at + 1),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use simpledynamo_actors::flow::ShortKey;

    const HEAD: &str = "2026-01-31T12:00:00.123456Z DEBUG 1 flow:";
    /// Text that is full of the format's delimiters.
    const HOSTILE: &str = r#"( → |: |["\\( a]|.){0,30}"#;

    proptest! {
        #[test]
        fn any_key_is_parsed_whole(key in HOSTILE) {
            let key = format!("{:?}", ShortKey::of(key.as_bytes()));
            let line = format!("{HEAD} 1-2-3 client → 1/router SET {key} v2 (\"a\")");
            let endpoints = ["client", "1/router"];
            let expected = LoggedMessage { requests: "1-2-3", endpoints, key: Some(&key) };
            prop_assert_eq!(LogLine::parse(&line).message(), Some(expected));
        }

        #[test]
        fn any_entity_is_parsed_whole(name in HOSTILE) {
            let name = format!("{name:?}");
            let line = format!("{HEAD} - {name} → {name} send Add, span 1 (failed: {name})");
            let expected = LoggedMessage { requests: "-", endpoints: [&name, &name], key: None };
            prop_assert_eq!(LogLine::parse(&line).message(), Some(expected));
        }

        #[test]
        fn other_text_is_kept_and_causes_no_panic(text in HOSTILE) {
            prop_assert_eq!(LogLine::parse(&text).text, &text);
            LogLine::parse(&format!("{HEAD} - {text}")).message();
        }
    }
}
