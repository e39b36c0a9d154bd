//! Escaping of user data for terminals and logs.
//!
//! Escape sequences in a value could retitle the window, hide lines or inject input, so user data
//! is never printed raw on a terminal.

use std::{borrow::Cow, fmt::Write};

/// Escapes control characters, including newlines.
#[must_use]
pub fn printable(text: &str) -> Cow<'_, str> {
    escaped(text, needs_escape)
}

/// Like [`printable`], but keeps newlines and tabs.
#[must_use]
pub fn printable_lines(text: &str) -> Cow<'_, str> {
    escaped(text, |c| needs_escape(c) && !matches!(c, '\n' | '\t'))
}

/// Escapes the control characters that JSON allows in a string. The JSON keeps its meaning.
#[must_use]
pub fn printable_json(json: &str) -> String {
    let mut shown = String::with_capacity(json.len());
    for c in json.chars() {
        if c >= ' ' && needs_escape(c) {
            // Writing to a string does not fail.
            let _ = write!(shown, "\\u{:04x}", u32::from(c));
        } else {
            shown.push(c);
        }
    }
    shown
}

fn escaped(text: &str, is_escaped: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_escaped) {
        return Cow::Borrowed(text);
    }
    let mut shown = String::with_capacity(text.len() + 16);
    for c in text.chars() {
        if is_escaped(c) { shown.extend(c.escape_default()) } else { shown.push(c) }
    }
    Cow::Owned(shown)
}

/// Quotes and escapes a value as `redis-cli` does, so that distinct values look distinct. Valid
/// non-ASCII text stays readable.
#[must_use]
pub fn quoted(value: &[u8]) -> String {
    let mut shown = String::with_capacity(value.len() + 2);
    shown.push('"');
    for chunk in value.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                '"' | '\\' | '\n' | '\r' | '\t' => shown.extend(c.escape_default()),
                '\x07' => shown.push_str("\\a"),
                '\x08' => shown.push_str("\\b"),
                c if needs_escape(c) => hex(c.encode_utf8(&mut [0; 4]).as_bytes(), &mut shown),
                c => shown.push(c),
            }
        }
        hex(chunk.invalid(), &mut shown);
    }
    shown.push('"');
    shown
}

/// Whether `c` is a control character or a bidirectional override, which can disguise text.
fn needs_escape(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn hex(bytes: &[u8], to: &mut String) {
    for byte in bytes {
        // Writing to a string does not fail.
        let _ = write!(to, "\\x{byte:02x}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn values_are_shown_as_redis_cli_shows_them() {
        for (value, shown) in [
            (b"hello".as_slice(), r#""hello""#),
            (b"", r#""""#),
            (b"\x1b]0;owned\x07", r#""\x1b]0;owned\a""#),
            (b"a\r\n\tb\\\"\x08\0\x7f", r#""a\r\n\tb\\\"\b\x00\x7f""#),
            ("Grüße".as_bytes(), r#""Grüße""#),
            (b"\xff\xc3", r#""\xff\xc3""#),
            // U+009B starts a terminal escape sequence, like `ESC [`.
            ("\u{9b}2J".as_bytes(), r#""\xc2\x9b2J""#),
            ("\u{202e}x".as_bytes(), r#""\xe2\x80\xaex""#),
        ] {
            assert_eq!(quoted(value), shown);
        }
    }

    #[test]
    fn a_line_of_a_log_stays_one_line() {
        assert_eq!(printable("a\nb\u{1b}[2J…"), "a\\nb\\u{1b}[2J…");
        assert!(matches!(printable("Grüße"), Cow::Borrowed(_)));
        assert_eq!(printable_lines("a\n\tb\r\u{1b}[2J"), "a\n\tb\\r\\u{1b}[2J");
    }

    proptest! {
        #[test]
        fn escaped_json_has_the_same_value(text in "[\u{0}-\u{ff}\u{2028}-\u{202e}]*") {
            let json = printable_json(&serde_json::to_string(&text).unwrap());
            prop_assert!(!json.contains(needs_escape));
            prop_assert_eq!(serde_json::from_str::<String>(&json).unwrap(), text);
        }

        #[test]
        fn output_has_no_control_characters(value in any::<Vec<u8>>()) {
            prop_assert!(!quoted(&value).contains(needs_escape));
            prop_assert!(!printable(&String::from_utf8_lossy(&value)).contains(needs_escape));
        }
    }
}
