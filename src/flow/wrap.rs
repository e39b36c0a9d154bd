//! Line wrapping and truncation of labels, measured in terminal columns.

use unicode_width::UnicodeWidthChar;

/// The columns that `c` takes. The limit of two lets every character fit into a wrapped line.
pub(super) fn char_width(c: char) -> usize {
    c.width().unwrap_or(1).min(2)
}

pub(super) fn width(text: &str) -> usize {
    text.chars().map(char_width).sum()
}

/// The longest prefix that fits into `columns`.
fn prefix(text: &str, columns: usize) -> &str {
    let mut used = 0;
    let end = text.char_indices().find(|(_, c)| {
        used += char_width(*c);
        used > columns
    });
    end.and_then(|(end, _)| text.get(..end)).unwrap_or(text)
}

/// Shortens `text` to `columns`, with `…` at the end if it was longer.
#[must_use]
pub fn cut(text: &str, columns: usize) -> String {
    if prefix(text, columns).len() == text.len() {
        return text.to_owned();
    }
    format!("{}…", prefix(text, columns.saturating_sub(1)))
}

/// Splits `text` into lines of at most `columns`, after a space or slash where possible. There is
/// at least one line.
pub(super) fn wrap(mut text: &str, columns: usize) -> Vec<&str> {
    let mut lines = Vec::new();
    loop {
        let fitting = prefix(text, columns.max(2));
        if fitting.len() == text.len() {
            lines.push(text);
            return lines;
        }
        let (line, rest) =
            text.split_at(fitting.rfind([' ', '/']).map_or(fitting.len(), |at| at + 1));
        lines.push(line.trim_end());
        text = rest;
    }
}
