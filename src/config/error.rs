//! Configuration errors, with their location in the file.

use std::{
    fmt,
    ops::Range,
    path::{Path, PathBuf},
};

/// Longer lines are not quoted in errors.
const EXCERPT_CHARS_MAX: usize = 300;

/// Displayed as `cluster.toml:7:12: problem: advice`, followed by the line from the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfigError {
    file: PathBuf,
    location: Option<Location>,
    what: String,
}

/// A position in the file. Line and column start at 1, and the column is in characters.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Location {
    line: usize,
    column: usize,
    excerpt: Option<Excerpt>,
}

/// The offending line, and the number of characters to underline.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Excerpt {
    text: String,
    width: usize,
}

/// An error whose byte span has not been converted to a line and column yet.
#[derive(Debug)]
pub(super) struct Finding {
    pub(super) span: Option<Range<usize>>,
    pub(super) what: String,
}

impl ConfigError {
    pub(super) fn of_file(file: &Path, what: impl Into<String>) -> ConfigError {
        ConfigError { file: file.to_owned(), location: None, what: what.into() }
    }

    /// Converts a finding to an error, by locating its byte span in `text`, the file's contents.
    pub(super) fn locate(file: &Path, text: &str, finding: Finding) -> ConfigError {
        let location = finding.span.map(|span| Location::of(text, &span));
        ConfigError { file: file.to_owned(), location, what: finding.what }
    }
}

impl Location {
    fn of(text: &str, span: &Range<usize>) -> Location {
        let before = text.get(..span.start).unwrap_or(text);
        let start = before.rfind('\n').map_or(0, |at| at + 1);
        let rest = text.get(start..).unwrap_or("");
        let column = before.get(start..).unwrap_or("").chars().count() + 1;
        let line_text = rest.lines().next().unwrap_or("");
        let spanned = text.get(span.clone()).and_then(|s| s.lines().next()).unwrap_or("");
        let excerpt = Excerpt {
            // Control characters become spaces, so that the carets line up.
            text: line_text.replace(char::is_control, " "),
            width: spanned.chars().count().max(1),
        };
        Location {
            line: before.matches('\n').count() + 1,
            column,
            excerpt: showable(line_text).then_some(excerpt),
        }
    }
}

/// Whether a line may be quoted: it is short and holds no secret.
fn showable(line: &str) -> bool {
    let hidden = ["secret", "password"].iter().any(|name| line.contains(name));
    !hidden && line.chars().count() <= EXCERPT_CHARS_MAX
}

impl fmt::Display for ConfigError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let file = self.file.display();
        let Some(location) = &self.location else { return write!(f, "{file}: {}", self.what) };
        let Location { line, column, excerpt } = location;
        write!(f, "{file}:{line}:{column}: {}", self.what)?;
        let Some(Excerpt { text, width }) = excerpt else { return Ok(()) };
        writeln!(f, "\n{line:>5} | {text}")?;
        let indent = column - 1;
        write!(f, "      | {:indent$}{}", "", "^".repeat(*width))
    }
}

impl std::error::Error for ConfigError {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_at_line_and_column_in_characters() {
        let text = "a = 1\nä = \"ö\" # here\n";
        let start = text.find("\"ö").unwrap();
        let finding = Finding { span: Some(start..start + 4), what: "wrong: fix it".into() };
        let error = ConfigError::locate(Path::new("c.toml"), text, finding);
        assert_eq!(
            error.to_string(),
            "c.toml:2:5: wrong: fix it\n    2 | ä = \"ö\" # here\n      |     ^^^"
        );
    }

    #[test]
    fn secrets_and_endless_lines_are_not_shown() {
        for text in ["secret = \"abc\"".to_owned(), format!("a = {}", "1".repeat(1_000))] {
            let finding = Finding { span: Some(4..5), what: "wrong".into() };
            let error = ConfigError::locate(Path::new("c.toml"), &text, finding);
            assert_eq!(error.to_string(), "c.toml:1:5: wrong");
        }
    }

    #[test]
    fn end_of_file_has_a_location() {
        let finding = Finding { span: Some(5..5), what: "ends early".into() };
        let error = ConfigError::locate(Path::new("c.toml"), "a = [", finding);
        assert_eq!(error.to_string(), "c.toml:1:6: ends early\n    1 | a = [\n      |      ^");
    }
}
